//! Unacked messages that do not occupy a `max_ack_pending` slot.
//!
//! Dead letters that wait to be stored occupy none, so an unavailable dead-letter subject blocks nothing
//! else. If the consumer is configured for it, or its lanes take turns, a nak with a delay also frees the slot. After the delay the
//! message waits for a slot before it is redelivered, so that clients never hold more than `max_ack_pending`
//! messages.
//!
//! A new leader knows the delays but not the freed slots, and treats these as ordinary unacked messages. If its lanes take turns,
//! it frees those with more than an ack wait to go.

use std::collections::BTreeSet;

use levee_protocol::ids::Seq;

/// Maximum number of messages without a slot per consumer, to bound memory. Further ones occupy a slot.
const FREED_MAX: usize = 65_536;

/// Messages that have freed their slot.
#[derive(Debug, Default)]
pub(crate) struct Slots {
    delayed: BTreeSet<Seq>,
    due: BTreeSet<Seq>,
    /// The slots that a trigger has added for its retries.
    pub(super) extra: usize,
}

impl Slots {
    /// The number of free slots, given the limit, the unacked messages and the dead letters among them. A
    /// limit that is not positive means unlimited.
    pub(crate) fn available(&self, max: i64, unacked: u64, dead: usize) -> u64 {
        let Some(max) = u64::try_from(max).ok().filter(|max| *max > 0) else { return u64::MAX };
        let freed = self.delayed.len() + self.due.len() + dead.min(FREED_MAX) + self.extra;
        max.saturating_sub(unacked.saturating_sub(freed as u64))
    }

    /// Frees the slot of a message whose redelivery is delayed.
    pub(crate) fn delay(&mut self, seq: Seq) {
        if self.delayed.len() + self.due.len() < FREED_MAX {
            self.due.remove(&seq);
            self.delayed.insert(seq);
        }
    }

    /// Ends the delay of a message. Returns whether it has to wait for a slot.
    pub(crate) fn is_due(&mut self, seq: Seq) -> bool {
        if self.delayed.remove(&seq) {
            debug_assert!(!self.due.contains(&seq), "a message frees at most one slot");
            self.due.insert(seq);
        }
        self.due.contains(&seq)
    }

    /// Removes a message that occupies a slot again or needs no further delivery.
    pub(crate) fn remove(&mut self, seq: Seq) {
        self.delayed.remove(&seq);
        self.due.remove(&seq);
    }

    /// Messages that wait for a slot to be redelivered.
    pub(crate) fn due(&self) -> &BTreeSet<Seq> {
        &self.due
    }

    /// Makes all messages occupy a slot again. Returns those that are due for redelivery.
    pub(crate) fn clear(&mut self) -> BTreeSet<Seq> {
        self.delayed.clear();
        std::mem::take(&mut self.due)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delayed_and_dead_messages_occupy_no_slot() {
        let mut slots = Slots::default();
        assert_eq!(slots.available(-1, 9, 0), u64::MAX);
        assert_eq!(slots.available(5, 9, 0), 0);
        assert_eq!(slots.available(5, 9, 6), 2);

        slots.delay(Seq(1));
        slots.delay(Seq(2));
        assert_eq!(slots.available(5, 5, 0), 2);
        assert!(slots.is_due(Seq(1)) && !slots.is_due(Seq(3)));
        assert_eq!(slots.available(5, 5, 0), 2, "it waits for a slot");
        slots.remove(Seq(1));
        assert_eq!(slots.available(5, 5, 0), 1);
    }

    #[test]
    fn slots_are_freed_up_to_a_bound() {
        let mut slots = Slots::default();
        for seq in 0..FREED_MAX as u64 + 5 {
            slots.delay(Seq(seq));
        }

        assert_eq!(slots.delayed.len(), FREED_MAX);
        assert_eq!(slots.available(5, FREED_MAX as u64 + 5, 0), 0);
        assert_eq!(Slots::default().available(5, FREED_MAX as u64 + 5, FREED_MAX + 5), 0);
    }
}
