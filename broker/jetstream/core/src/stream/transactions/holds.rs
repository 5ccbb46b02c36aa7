//! Keeps retention from removing messages that no reader could get yet. Feature level 5.
//!
//! Nothing expires or is evicted from the first record of an open transaction on. After the end, those messages stay for a short time
//! more, so that the readers which have waited for them get all of the transaction. broker/design/kafka.md lists every kind of removal.

use std::collections::BTreeMap;

use levee_protocol::time::{Nanos, Timestamp};

use super::Transactions;
use crate::stream::StreamMachine;

/// A hold lasts for one to two periods. The ends of one period share a hold.
const PERIOD: Nanos = Nanos::from_secs(5);
/// `max_age` can wait longer, because it promises no size. Its hold never lasts for longer than `max_age` itself.
const AGE_PERIOD_MAX: Nanos = Nanos::from_secs(30);

/// The messages that transactions have released a moment ago.
#[derive(Debug, Default)]
pub(crate) struct Holds {
    /// From feature level 5 on.
    pub(crate) is_enabled: bool,
    /// By the time at which a hold ends, the first sequence that it covers.
    pub(crate) age: BTreeMap<i64, u64>,
    pub(crate) brief: BTreeMap<i64, u64>,
    /// The time of the latest release, and the stream's last sequence then. No hold covers a later one.
    pub(crate) released_at: Timestamp,
    pub(crate) released_to: u64,
    /// Since when open transactions have held back more than the stream can afford.
    pub(crate) overfull_since: Option<Timestamp>,
}

/// The removals that a hold suspends.
#[derive(Clone, Copy)]
pub(crate) enum Hold {
    /// `max_age`.
    Age,
    /// `max_msgs`, `max_bytes`, `Nats-TTL` and the expiry of tombstones.
    Brief,
}

impl Hold {
    /// The next time at which a brief hold can end.
    pub(crate) fn next_end(now: Timestamp) -> Timestamp {
        Timestamp(now.0 - now.0 % PERIOD.0).plus(PERIOD)
    }
}

impl Transactions {
    /// When a message may be removed that is due from `due` on. `None` while it is behind an open transaction.
    #[inline]
    pub(crate) fn postponed(&self, hold: Hold, seq: u64, due: Timestamp) -> Option<Timestamp> {
        if self.first_held_open().is_some_and(|first| first <= seq) {
            return None;
        }
        if seq > self.holds.released_to {
            return Some(due);
        }
        let by_end = match hold {
            Hold::Age => &self.holds.age,
            Hold::Brief => &self.holds.brief,
        };
        Some(
            by_end
                .iter()
                .filter(|(_, from)| **from <= seq)
                .map(|(end, _)| Timestamp(*end))
                .fold(due, Ord::max),
        )
    }

    /// Whether a message must stay at `now`. Every removal that no client has requested asks this.
    #[inline]
    pub(crate) fn is_held(&self, hold: Hold, seq: u64, now: Timestamp) -> bool {
        self.postponed(hold, seq, now) != Some(now)
    }

    /// Whether that is true of any sequence.
    pub(crate) fn holds_any(&self, hold: Hold, now: Timestamp) -> bool {
        self.first_held_open().is_some() || self.is_held(hold, self.holds.released_to, now)
    }

    /// The first record of the oldest open transaction, if removals must spare it.
    #[inline]
    pub(crate) fn first_held_open(&self) -> Option<u64> {
        self.first_seq().filter(|_| self.holds.is_enabled)
    }

    /// The ranges that not even a client's purge or delete removes, because the rest of their transaction could commit.
    pub(crate) fn spared(&self) -> impl Iterator<Item = (u64, u64)> {
        let open = self.open().filter(|_| self.holds.is_enabled);
        open.flat_map(|open| &open.ranges).map(|range| (range.first, range.last))
    }
}

impl StreamMachine {
    /// Begins the holds, before a command may release messages to readers.
    pub(super) fn hold_unstable(&mut self) {
        if let Some(first) = self.messages.transactions.first_held_open() {
            self.hold_from(first);
        }
    }

    /// A standby does not get its origin's holds, so it holds all its messages if it has ever had a transaction.
    pub(in crate::stream) fn hold_after_promotion(&mut self) {
        if self.messages.transactions.holds.is_enabled && self.transactions_version() > 0 {
            self.hold_from(0);
        }
    }

    fn hold_from(&mut self, first: u64) {
        let (holds, now) = (&mut self.messages.transactions.holds, self.clock);
        (holds.released_at, holds.released_to) = (now, self.messages.last);
        begin(&mut holds.brief, first, PERIOD, now);
        if let Some(age) = self.settings.as_ref().and_then(|settings| settings.limits.max_age) {
            begin(&mut holds.age, first, Nanos((age.0 / 2).clamp(1, AGE_PERIOD_MAX.0)), now);
        }
    }
}

fn begin(by_end: &mut BTreeMap<i64, u64>, first: u64, Nanos(period): Nanos, now: Timestamp) {
    by_end.retain(|end, _| *end > now.0);
    let from = by_end.entry((now.0 - now.0 % period).saturating_add(2 * period)).or_insert(first);
    *from = first.min(*from);
}
