//! Bounds how far open transactions take a stream beyond its limits. The leader has them aborted. Only if that fails, because
//! no coordinator runs, does the stream refuse writes: it can neither end a transaction by itself nor evict a part of one.

use levee_protocol::time::{Nanos, Timestamp};
use levee_protocol::transaction::{OpenTransaction, TransactionId};

use crate::stream::StreamMachine;
use crate::stream::messages::Messages;
use crate::stream::retention::limits::Limits;

/// Transactions may hold back this much, however low the size limits are.
const HELD_BYTES_MIN: u64 = 64 << 20;
/// Time for several attempts at the abort, and for the election of a coordinator.
const ABORT_TIMEOUT: Nanos = Nanos::from_secs(20);

impl StreamMachine {
    /// The transactions that keep retention from freeing space, if the stream cannot afford to wait for them any longer.
    #[must_use]
    pub fn overfilling_transactions(&self, is_storage_full: bool, now: Timestamp) -> Vec<TransactionId> {
        let by_size = if is_storage_full || self.is_overfull() { self.count_blocking_size() } else { 0 };
        let by_time = if is_storage_full { self.count_blocking_expiry(now) } else { 0 };
        self.open_transactions().take(by_size.max(by_time)).map(|open| open.id).collect()
    }

    /// How many of the oldest transactions hold messages that are past `max_age` or their TTL.
    fn count_blocking_expiry(&self, now: Timestamp) -> usize {
        let is_enabled = self.messages.transactions.holds.is_enabled;
        let Some(settings) = self.settings.as_ref().filter(|_| is_enabled) else { return 0 };
        let postponed = self.expiries.last_postponed(self.ticked);
        let blocks = |open: &&OpenTransaction| {
            postponed.is_some_and(|seq| seq >= open.first_seq().0)
                || settings.limits.max_age.is_some_and(|age| Timestamp(open.opened_at).plus(age) <= now)
        };
        self.open_transactions().take_while(blocks).count()
    }

    /// How many of them hold back more than the size limits allow. It is an estimate for all but the first.
    fn count_blocking_size(&self) -> usize {
        let Some(limits) = self.blocked_limits() else { return 0 };
        let (messages, open) = (&self.messages, self.messages.transactions.totals());
        let average_bytes =
            messages.bytes.saturating_sub(open.bytes) / messages.count.saturating_sub(open.count).max(1);
        let would_block = |later: &&OpenTransaction| {
            let behind = messages.count_from(later.first_seq().0).saturating_sub(open.count);
            limits.exceeded_by(behind, || behind.saturating_mul(average_bytes)).is_some()
        };
        1 + self.open_transactions().skip(1).take_while(would_block).count()
    }

    /// Whether the stream exceeds its size limits by messages that a transaction has just released.
    #[must_use]
    pub fn has_released_excess(&self) -> bool {
        self.shrinks_at().is_some_and(|due| due > self.clock)
    }

    /// Records since when the stream has been overfull, after each command.
    #[inline]
    pub(in crate::stream) fn note_overfull(&mut self) {
        let is_overfull = self.is_overfull();
        let since = &mut self.messages.transactions.holds.overfull_since;
        *since = is_overfull.then_some(since.unwrap_or(self.clock));
    }

    fn is_overfull(&self) -> bool {
        let messages = &self.messages;
        self.blocked_limits().is_some_and(|limits| limits.doubled().are_exceeded(messages))
            && messages.bytes.saturating_sub(messages.transactions.totals().bytes) > HELD_BYTES_MIN
    }

    /// The limits, if they would evict the first record of an open transaction next.
    fn blocked_limits(&self) -> Option<&Limits> {
        let first_open = self.messages.transactions.first_held_open()?;
        let limits = &self.settings.as_ref()?.limits;
        (first_open <= self.messages.first && limits.are_exceeded(&self.messages)).then_some(limits)
    }
}

impl Messages {
    /// Whether the stream has kept growing for longer than the abort of its overfilling transactions should take.
    #[inline]
    pub(crate) fn is_abort_overdue(&self) -> bool {
        let is_overdue = |since: Timestamp| self.last_time.since(since) > ABORT_TIMEOUT;
        self.transactions.holds.overfull_since.is_some_and(is_overdue)
    }
}
