//! Keeps `max_age` from removing messages that no reader could get yet. Feature level 5.
//!
//! Nothing ages out from the first record of an open transaction on. After the end, those messages stay for a short time more, so that
//! the readers which have waited for them get all of the transaction.

use std::collections::BTreeMap;

use levee_protocol::time::{Nanos, Timestamp};

use super::Transactions;

/// A hold lasts for one to two periods, and never for longer than `max_age`. The ends of one period share a hold.
const PERIOD_MAX: Nanos = Nanos::from_secs(30);

/// The messages that transactions have released a moment ago.
#[derive(Debug, Default)]
pub(crate) struct AgeHolds {
    /// From feature level 5 on.
    pub(crate) is_enabled: bool,
    /// By the time at which a hold ends, the first sequence that it covers.
    pub(crate) by_end: BTreeMap<i64, u64>,
}

impl Transactions {
    /// The sequence from which `max_age` does not apply at `now`.
    pub(crate) fn held_from(&self, now: Timestamp) -> u64 {
        let released = self.holds.by_end.iter().filter(|(end, _)| **end > now.0).map(|(_, from)| *from);
        released.chain(self.first_held_open()).min().unwrap_or(u64::MAX)
    }

    /// When a message ages out that reaches `max_age` at `due`. `None` while it is behind an open transaction.
    pub(crate) fn postponed(&self, seq: u64, due: Timestamp) -> Option<Timestamp> {
        let ends = self.holds.by_end.iter().filter(|(_, from)| **from <= seq).map(|(end, _)| Timestamp(*end));
        self.first_held_open().is_none_or(|first| seq < first).then(|| ends.fold(due, Ord::max))
    }

    /// Begins a hold, before a command may release messages to readers.
    pub(super) fn hold_unstable(&mut self, max_age: Option<Nanos>, now: Timestamp) {
        self.holds.by_end.retain(|end, _| *end > now.0);
        if let Some((first, age)) = self.first_held_open().zip(max_age) {
            let period = (age.0 / 2).clamp(1, PERIOD_MAX.0);
            let end = (now.0 - now.0 % period).saturating_add(2 * period);
            self.holds.by_end.entry(end).or_insert(first);
        }
    }

    fn first_held_open(&self) -> Option<u64> {
        self.first_seq().filter(|_| self.holds.is_enabled)
    }
}
