//! Keeps limits from removing messages that no reader could get yet. Feature level 5.
//!
//! Nothing is evicted from the first record of an open transaction on. After the end, those messages stay for a short time more, so that
//! the readers which have waited for them get all of the transaction.

use std::collections::BTreeMap;

use levee_protocol::time::{Nanos, Timestamp};

use super::Transactions;

/// A hold lasts for one to two periods, and never for longer than `max_age`. The ends of one period share a hold.
const AGE_PERIOD_MAX: Nanos = Nanos::from_secs(30);
/// Shorter, because the stream grows beyond its limits meanwhile.
const SIZE_PERIOD: Nanos = Nanos::from_secs(5);

/// The messages that transactions have released a moment ago: by the time at which a hold ends, the first sequence that it covers.
#[derive(Debug, Default)]
pub(crate) struct Holds {
    /// From feature level 5 on.
    pub(crate) is_enabled: bool,
    pub(crate) age: BTreeMap<i64, u64>,
    pub(crate) size: BTreeMap<i64, u64>,
}

/// The limits that a hold suspends.
#[derive(Clone, Copy)]
pub(crate) enum Hold {
    /// `max_age`.
    Age,
    /// `max_msgs` and `max_bytes`.
    Size,
}

impl Transactions {
    /// The sequence from which the limits do not apply at `now`.
    pub(crate) fn held_from(&self, hold: Hold, now: Timestamp) -> u64 {
        let released = self.released(hold).iter().filter(|(end, _)| **end > now.0).map(|(_, from)| *from);
        released.chain(self.first_held_open()).min().unwrap_or(u64::MAX)
    }

    /// When a message is evicted that exceeds the limits from `due` on. `None` while it is behind an open transaction.
    pub(crate) fn postponed(&self, hold: Hold, seq: u64, due: Timestamp) -> Option<Timestamp> {
        let ends =
            self.released(hold).iter().filter(|(_, from)| **from <= seq).map(|(end, _)| Timestamp(*end));
        self.first_held_open().is_none_or(|first| seq < first).then(|| ends.fold(due, Ord::max))
    }

    /// Begins the holds, before a command may release messages to readers.
    pub(super) fn hold_unstable(&mut self, max_age: Option<Nanos>, now: Timestamp) {
        if let Some(first) = self.first_held_open() {
            self.hold(first, max_age, now);
        }
    }

    /// A standby does not get its origin's holds. So if it is promoted while one may last, it holds all its messages.
    pub(crate) fn hold_after_promotion(&mut self, max_age: Option<Nanos>, now: Timestamp) {
        let is_recent = self.committed_at.0 > 0 && now.since(self.committed_at).0 < 2 * AGE_PERIOD_MAX.0;
        if self.holds.is_enabled && is_recent {
            self.hold(0, max_age, now);
        }
    }

    fn hold(&mut self, first: u64, max_age: Option<Nanos>, now: Timestamp) {
        begin(&mut self.holds.size, first, SIZE_PERIOD, now);
        if let Some(age) = max_age {
            begin(&mut self.holds.age, first, Nanos((age.0 / 2).clamp(1, AGE_PERIOD_MAX.0)), now);
        }
    }

    /// The first record of the oldest open transaction, if limits and purges must spare it.
    #[inline]
    pub(crate) fn first_held_open(&self) -> Option<u64> {
        self.first_seq().filter(|_| self.holds.is_enabled)
    }

    fn released(&self, hold: Hold) -> &BTreeMap<i64, u64> {
        match hold {
            Hold::Age => &self.holds.age,
            Hold::Size => &self.holds.size,
        }
    }
}

fn begin(by_end: &mut BTreeMap<i64, u64>, first: u64, Nanos(period): Nanos, now: Timestamp) {
    by_end.retain(|end, _| *end > now.0);
    let from = by_end.entry((now.0 - now.0 % period).saturating_add(2 * period)).or_insert(first);
    *from = first.min(*from);
}
