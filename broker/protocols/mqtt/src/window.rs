//! A session's unacknowledged deliveries with QoS 1 and 2, by packet id. No I/O.
//!
//! The session's consumer delivers at least once and in order. The window makes that exactly once: it knows the highest
//! sequence that it has taken, so a message at or below it is either in flight under its packet id, or done.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use levee_protocol::history::{Fork, History};

use crate::history::{self, Provenance};

/// The deliveries in flight.
#[derive(Debug)]
pub(crate) struct Window {
    entries: BTreeMap<u16, Entry>,
    /// The packet ids of the consumer's messages.
    by_seq: BTreeMap<u64, u16>,
    /// The sequences of entries that were sent on an earlier connection, and not yet on this one.
    unsent: BTreeSet<u64>,
    last_seq: u64,
    last_id: u16,
    /// Where the sequences are from.
    pub(crate) provenance: Provenance,
    capacity: u16,
}

#[derive(Debug)]
struct Entry {
    /// 0 unless the message is from the session's own consumer.
    seq: u64,
    stage: Stage,
    /// The subject that acknowledges the message to its consumer; may be empty.
    ack: Bytes,
}

/// The packet that a delivery awaits. Persisted: never renumber.
#[derive(Clone, Copy, Debug, Eq, PartialEq, prost::Enumeration)]
pub(crate) enum Stage {
    Puback = 0,
    Pubrec = 1,
    Pubcomp = 2,
}

/// What a message from the session's consumer is.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Arrival {
    New,
    /// It was sent on an earlier connection.
    Unsent {
        id: u16,
        qos: u8,
    },
    /// It was sent on this connection.
    Sent {
        id: u16,
        qos: u8,
    },
    /// The client has it.
    Done,
}

/// Persisted: never renumber.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct SavedWindow {
    #[prost(int64, tag = "1")]
    consumer_created: i64,
    #[prost(uint64, tag = "2")]
    last_seq: u64,
    #[prost(uint32, tag = "3")]
    last_id: u32,
    #[prost(message, repeated, tag = "4")]
    entries: Vec<SavedEntry>,
    #[prost(message, optional, tag = "6")]
    last_fork: Option<Fork>,
    #[prost(message, optional, tag = "7")]
    history: Option<History>,
}

#[derive(Clone, Copy, PartialEq, prost::Message)]
struct SavedEntry {
    #[prost(uint32, tag = "1")]
    id: u32,
    #[prost(uint64, tag = "2")]
    seq: u64,
    #[prost(enumeration = "Stage", tag = "3")]
    stage: i32,
}

impl Window {
    /// At most `capacity` deliveries are unacknowledged on the connection.
    pub(crate) fn new(saved: &SavedWindow, capacity: u16) -> Self {
        let mut window = Self {
            entries: BTreeMap::new(),
            by_seq: BTreeMap::new(),
            unsent: BTreeSet::new(),
            last_seq: saved.last_seq,
            last_id: saved.last_id as u16,
            provenance: Provenance {
                consumer_created: saved.consumer_created,
                last_fork: saved.last_fork,
                history: saved.history.clone(),
            },
            capacity,
        };
        for entry in &saved.entries {
            let (id, seq) = (entry.id as u16, entry.seq);
            let stage = match entry.stage() {
                // Only the consumer's messages can be sent again.
                Stage::Puback if seq == 0 => continue,
                Stage::Pubrec if seq == 0 => Stage::Pubcomp,
                stage => stage,
            };
            if seq > 0 {
                window.by_seq.insert(seq, id);
            }
            if stage != Stage::Pubcomp {
                window.unsent.insert(seq);
            }
            window.entries.insert(id, Entry { seq, stage, ack: Bytes::new() });
        }
        window
    }

    pub(crate) fn saved(&self) -> SavedWindow {
        let entry = |(id, entry): (&u16, &Entry)| SavedEntry {
            id: (*id).into(),
            seq: entry.seq,
            stage: entry.stage.into(),
        };
        SavedWindow {
            consumer_created: self.provenance.consumer_created,
            last_fork: self.provenance.last_fork,
            history: self.provenance.history.clone(),
            last_seq: self.last_seq,
            last_id: self.last_id.into(),
            entries: self.entries.iter().map(entry).collect(),
        }
    }

    /// The packet ids whose PUBREL awaits a PUBCOMP, in the order of their messages.
    pub(crate) fn released(&self) -> Vec<u16> {
        let released = self.entries.iter().filter(|(_, entry)| entry.stage == Stage::Pubcomp);
        let mut ids: Vec<u16> = released.map(|(id, _)| *id).collect();
        ids.sort_by_key(|id| self.entries[id].seq);
        ids
    }

    /// Forgets the sequences after `common_seq`, which may name other messages now. Returns the packet ids that need a
    /// PUBREL, or `None` if all sequences hold.
    pub(crate) fn rewind(&mut self, common_seq: u64) -> Option<Vec<u16>> {
        if common_seq == history::ALL {
            return None;
        }
        let lost = self.unsent.split_off(&(common_seq + 1));
        let kept = std::mem::replace(&mut self.unsent, lost);
        let released = self.drop_unsent_before(u64::MAX);
        self.unsent = kept;
        self.last_seq = self.last_seq.min(common_seq);
        for id in self.by_seq.split_off(&(common_seq + 1)).into_values() {
            self.entries.entry(id).and_modify(|entry| (entry.seq, entry.ack) = (0, Bytes::new()));
        }
        Some(released)
    }

    pub(crate) fn capacity(&self) -> u16 {
        self.capacity
    }

    /// The free slots.
    pub(crate) fn room(&self) -> usize {
        usize::from(self.capacity).saturating_sub(self.entries.len() - self.unsent.len())
    }

    pub(crate) fn has_capacity(&self) -> bool {
        self.room() > 0
    }

    /// Whether the session's own consumer may be waiting for an ack before it delivers more.
    pub(crate) fn holds_back_consumer(&self) -> bool {
        self.by_seq.len() >= usize::from(self.capacity)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Whether a new delivery gets a slot and a packet id.
    pub(crate) fn accepts_new(&self) -> bool {
        self.has_capacity() && self.entries.len() < usize::from(u16::MAX)
    }

    pub(crate) fn has_unsent(&self) -> bool {
        !self.unsent.is_empty()
    }

    pub(crate) fn is_new(&self, seq: u64) -> bool {
        seq > self.last_seq
    }

    pub(crate) fn classify(&self, seq: u64) -> Arrival {
        let Some((&id, entry)) = self.by_seq.get(&seq).and_then(|id| self.entries.get_key_value(id)) else {
            return if self.is_new(seq) { Arrival::New } else { Arrival::Done };
        };
        let qos = if entry.stage == Stage::Puback { 1 } else { 2 };
        match entry.stage {
            Stage::Pubcomp => Arrival::Done,
            Stage::Puback | Stage::Pubrec if self.unsent.contains(&seq) => Arrival::Unsent { id, qos },
            Stage::Puback | Stage::Pubrec => Arrival::Sent { id, qos },
        }
    }

    /// Records that a new message is sent with QoS 0 or not at all.
    pub(crate) fn skip(&mut self, seq: u64) {
        self.last_seq = self.last_seq.max(seq);
    }

    /// Assigns a packet id to a new delivery. Requires [`Self::accepts_new`].
    pub(crate) fn insert(&mut self, seq: u64, qos: u8, ack: Bytes) -> u16 {
        loop {
            self.last_id = self.last_id.checked_add(1).unwrap_or(1);
            if !self.entries.contains_key(&self.last_id) {
                break;
            }
        }
        let stage = if qos == 1 { Stage::Puback } else { Stage::Pubrec };
        self.entries.insert(self.last_id, Entry { seq, stage, ack });
        if seq > 0 {
            self.by_seq.insert(seq, self.last_id);
            self.skip(seq);
        }
        self.last_id
    }

    /// Records that a delivery is sent again.
    pub(crate) fn resend(&mut self, id: u16, ack: Bytes) {
        if let Some(entry) = self.entries.get_mut(&id) {
            entry.ack = ack;
            self.unsent.remove(&entry.seq);
        }
    }

    /// Ends the deliveries of earlier connections below `seq` that the consumer has not repeated: they were acknowledged, or
    /// have expired. Returns the packet ids that need a PUBREL, because the client may still hold them.
    pub(crate) fn drop_unsent_before(&mut self, seq: u64) -> Vec<u16> {
        let mut released = Vec::new();
        while let Some(first) = self.unsent.first().copied().filter(|first| *first < seq) {
            self.unsent.remove(&first);
            let Some(&id) = self.by_seq.get(&first) else { continue };
            if self.release(id).is_some() {
                released.push(id);
            } else {
                self.remove(id);
            }
        }
        released
    }

    /// Handles a PUBREC. Returns the subject that acknowledges the message, or `None` if the id has no QoS 2 delivery.
    pub(crate) fn release(&mut self, id: u16) -> Option<Bytes> {
        let entry = self.entries.get_mut(&id).filter(|entry| entry.stage != Stage::Puback)?;
        entry.stage = Stage::Pubcomp;
        self.unsent.remove(&entry.seq);
        Some(std::mem::take(&mut entry.ack))
    }

    /// Ends a delivery if it awaits this packet. Returns the subject that acknowledges the message.
    pub(crate) fn complete(&mut self, id: u16, awaited: Stage) -> Option<Bytes> {
        self.entries.get(&id).filter(|entry| entry.stage == awaited)?;
        self.remove(id)
    }

    pub(crate) fn remove(&mut self, id: u16) -> Option<Bytes> {
        let entry = self.entries.remove(&id)?;
        self.by_seq.remove(&entry.seq);
        self.unsent.remove(&entry.seq);
        Some(entry.ack)
    }

    /// The ack subjects of the unacknowledged messages.
    pub(crate) fn acks(&self) -> impl Iterator<Item = &Bytes> {
        self.entries.values().map(|entry| &entry.ack).filter(|ack| !ack.is_empty())
    }

    /// Those of shared subscriptions.
    pub(crate) fn shared_acks(&self) -> impl Iterator<Item = &Bytes> {
        self.entries.values().filter(|entry| entry.seq == 0 && !entry.ack.is_empty()).map(|entry| &entry.ack)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sent(capacity: u16, deliveries: &[(u64, u8)]) -> Window {
        let mut window = Window::new(&SavedWindow::default(), capacity);
        for (seq, qos) in deliveries {
            window.insert(*seq, *qos, Bytes::new());
        }
        window
    }

    #[test]
    fn a_resumed_window_repeats_packet_ids_and_drops_what_the_client_has() {
        let mut before = sent(10, &[(5, 1), (6, 2), (7, 2), (8, 1)]);
        before.release(2);
        before.complete(4, Stage::Puback);

        let after = Window::new(&before.saved(), 10);

        assert_eq!(after.released(), [2]);
        assert_eq!(
            [5, 6, 7, 8, 9].map(|seq| after.classify(seq)),
            [
                Arrival::Unsent { id: 1, qos: 1 },
                Arrival::Done,
                Arrival::Unsent { id: 3, qos: 2 },
                Arrival::Done,
                Arrival::New
            ]
        );
    }

    #[test]
    fn deliveries_that_the_consumer_does_not_repeat_are_released() {
        let mut window = Window::new(&sent(10, &[(5, 1), (6, 2), (7, 2)]).saved(), 10);

        assert_eq!(window.drop_unsent_before(7), [2]);

        assert_eq!([5, 6].map(|seq| window.classify(seq)), [Arrival::Done; 2]);
        assert_eq!(window.classify(7), Arrival::Unsent { id: 3, qos: 2 });
    }

    #[test]
    fn a_rewind_keeps_the_common_deliveries_and_frees_the_later_sequences() {
        let mut window = Window::new(&sent(10, &[(5, 2), (6, 2), (7, 1)]).saved(), 10);

        assert_eq!(window.rewind(5), Some(vec![2]));

        let arrivals = [5, 6, 7].map(|seq| window.classify(seq));
        assert_eq!(arrivals, [Arrival::Unsent { id: 1, qos: 2 }, Arrival::New, Arrival::New]);
    }

    #[test]
    fn a_qos_2_delivery_holds_its_slot_until_pubcomp() {
        let mut window = sent(1, &[(5, 2)]);

        window.complete(1, Stage::Puback);
        window.release(1);
        assert!(!window.accepts_new());
        window.complete(1, Stage::Pubcomp);

        assert!(window.accepts_new());
    }

    #[test]
    fn packet_ids_wrap_around_those_in_use() {
        let mut window = sent(10, &[(1, 1)]);
        window.last_id = u16::MAX;

        assert_eq!(window.insert(2, 1, Bytes::new()), 2);
    }
}
