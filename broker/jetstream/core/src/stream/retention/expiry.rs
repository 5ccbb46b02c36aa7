//! Expiry of messages with a per-message TTL.
//!
//! Messages are grouped by due time into slots of a quarter second, and the end of the earliest slot determines the next tick. A
//! message costs twelve bytes. One that is removed earlier stays listed. Sequences are never reused, so the stale entry is
//! harmless. When most entries are stale, a sweep drops them.
//!
//! Ticks and publishes remove what is due ([`removal`]), and readers skip it until then ([`unexpired`]).
//!
//! A slot is checkpointed in pages, so that a slot that grows for hours is not rewritten in full each time.

mod removal;
mod unexpired;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use levee_protocol::command::Undecodable;
use levee_protocol::feature_level::FeatureLevel;
use levee_protocol::time::{Nanos, Timestamp};

use crate::old_rules::Rules;
use crate::rows::{RowKind, RowReader, StateRow};
use crate::stream::messages::Messages;
use crate::stream::transactions::Hold;
use crate::threshold::Threshold;

/// Messages that no request meets are removed up to this much later than they expire.
const SLOT: Nanos = Nanos::from_millis(250);
/// Sequences per checkpoint row.
const PAGE: usize = 512;
/// The minimum number of entries for a sweep of stale ones.
const SWEEP_MIN: Threshold<u64> = Threshold::new("expiry.stale", 1024, 4);
/// Begins a row in which each sequence is followed by its lead. Other rows begin with a sequence, which is never zero.
const WITH_LEADS: u8 = 0;

/// Messages with a per-message TTL, by due time.
#[derive(Debug, Default)]
pub(crate) struct Expiries {
    slots: BTreeMap<i64, Slot>,
    /// The slot that is being expired, and its remaining entries, the next one last. The others stay listed until the whole slot
    /// has expired, so this can be dropped at any time.
    current: Option<(i64, Vec<Entry>)>,
    /// Entries in all slots.
    pub(crate) count: u64,
    /// The slot at which an unfinished sweep continues. Stored in the state row.
    pub(crate) sweep_from: Option<i64>,
    dirty: BTreeSet<i64>,
    /// Slot and page of rows that may be obsolete because their slot was removed or shrank.
    obsolete_rows: BTreeSet<(i64, u32)>,
}

/// The messages that are due in the same quarter second.
#[derive(Debug, Default)]
struct Slot {
    /// By ascending sequence. One may appear twice, loaded from a row that was left behind when the slot shrank.
    entries: Vec<Entry>,
    /// The greatest lead of the entries.
    lead_max: u32,
    /// The number of entries whose rows are up to date.
    written: usize,
}

#[derive(Clone, Copy, Debug)]
#[repr(C, packed(4))]
struct Entry {
    seq: u64,
    /// The nanoseconds by which the message is due before the end of its slot.
    lead: u32,
}

impl Expiries {
    /// Registers the newest message to expire at `due`, or below feature level 6 at the end of that slot.
    pub(crate) fn add(&mut self, seq: u64, due: Timestamp, level: FeatureLevel) {
        let number = slot_of(due);
        let lead = if level.expires_exactly() { end_of(number).0 - due.0 } else { 0 };
        let lead = u32::try_from(lead).expect("a lead is shorter than a slot");
        self.slots.entry(number).or_default().push(Entry { seq, lead });
        self.current.take_if(|(current, _)| *current == number);
        self.count += 1;
        self.dirty.insert(number);
    }

    /// Whether a message is listed as due by `now`, in one of the slots for the times from `from` to `to`.
    fn is_due(&self, seq: u64, from: Timestamp, to: Timestamp, now: Timestamp) -> bool {
        let mut slots = self.slots.range(slot_of(from)..).take_while(|(number, _)| **number <= slot_of(to));
        slots.any(|(number, slot)| {
            let found = slot.entries.binary_search_by_key(&seq, |entry| entry.seq);
            found.is_ok_and(|at| due_at(*number, slot.entries[at].lead) <= now)
        })
    }

    /// When the earliest slot ends.
    pub(crate) fn next_due(&self) -> Option<Timestamp> {
        self.slots.first_key_value().map(|(number, _)| end_of(*number))
    }

    /// Whether an entry is due. It may be stale.
    fn has_due(&self, now: Timestamp) -> bool {
        let Some((number, slot)) = self.slots.first_key_value() else { return false };
        let current = self.current.as_ref().filter(|(current, _)| current == number);
        let next = current.and_then(|(_, remaining)| remaining.last());
        due_at(*number, next.map_or(slot.lead_max, |next| next.lead)) <= now
    }

    /// Like [`Self::due`], after moving the due messages that are held back to the slot in which they may be free. Those are
    /// added to `postponed`.
    fn removable(
        &mut self,
        is_held: impl Fn(u64) -> bool,
        now: Timestamp,
        postponed: &mut Vec<u64>,
    ) -> Option<Vec<u64>> {
        let due = self.due(now)?;
        if !due.iter().any(|seq| is_held(*seq)) {
            return Some(due);
        }
        let number = *self.slots.first_key_value()?.0;
        let slot = self.rewrite(number);
        let held =
            slot.entries.extract_if(.., |entry| due_at(number, entry.lead) <= now && is_held(entry.seq));
        let mut held: Vec<Entry> = held.map(|entry| Entry { lead: 0, ..entry }).collect();
        postponed.extend(held.iter().map(|entry| entry.seq));
        slot.update_lead_max();
        let later = &mut self.rewrite(slot_of(Hold::next_end(now))).entries;
        later.append(&mut held);
        // The stable sort merges two ascending runs in linear time.
        later.sort_by_key(|entry| entry.seq);
        self.due(now)
    }

    /// The newest message of the slot to which a tick at that time has moved the held ones.
    pub(crate) fn last_postponed(&self, ticked: Timestamp) -> Option<u64> {
        self.slots.get(&slot_of(Hold::next_end(ticked)))?.entries.last().map(|entry| entry.seq)
    }

    /// A slot, all of whose rows the next checkpoint replaces.
    fn rewrite(&mut self, number: i64) -> &mut Slot {
        let slot = self.slots.entry(number).or_default();
        self.obsolete_rows.extend((0..pages(slot.written)).map(|page| (number, page)));
        self.dirty.insert(number);
        (self.current, slot.written) = (None, 0);
        slot
    }

    /// The next due messages of the earliest slot, for as long as their sequences ascend. Some may have been removed already. The
    /// caller reports how many it processed to [`Self::mark_expired`].
    fn due(&mut self, now: Timestamp) -> Option<Vec<u64>> {
        let (&number, slot) = self.slots.first_key_value().filter(|_| self.has_due(now))?;
        self.current.take_if(|(current, _)| *current != number);
        let (_, remaining) = self.current.get_or_insert_with(|| {
            let mut entries = slot.entries.clone();
            entries.sort_unstable_by_key(|entry| (entry.lead, Reverse(entry.seq)));
            (number, entries)
        });
        let due = remaining.iter().rev().take_while(|entry| due_at(number, entry.lead) <= now);
        let mut previous = 0;
        let ascends = |seq: &u64| std::mem::replace(&mut previous, *seq) <= *seq;
        Some(due.map(|entry| entry.seq).take_while(ascends).collect())
    }

    /// Marks the first `count` messages that [`Self::due`] returned as removed.
    fn mark_expired(&mut self, count: usize) {
        let Some((_, remaining)) = &mut self.current else { return };
        remaining.truncate(remaining.len() - count);
        if remaining.is_empty()
            && let Some((number, slot)) = self.slots.pop_first()
        {
            self.current = None;
            self.count -= slot.entries.len() as u64;
            self.dirty.remove(&number);
            self.obsolete_rows.extend((0..pages(slot.written)).map(|page| (number, page)));
        }
    }

    /// Drops stale entries once there are at least twice as many entries as live messages. From feature level 6 on, a call stops
    /// after the slot that completes a step, and the next publish or tick continues.
    pub(crate) fn sweep(&mut self, messages: &Messages) {
        if self.sweep_from.is_none() && (self.count < SWEEP_MIN.get() || self.count / 2 < messages.count) {
            return;
        }
        let mut left = if messages.sweeps.is_enabled { messages.sweeps.step } else { u64::MAX };
        let mut emptied = Vec::new();
        for (number, slot) in self.slots.range_mut(self.sweep_from.take().unwrap_or(i64::MIN)..) {
            if left == 0 {
                self.sweep_from = Some(*number);
                break;
            }
            let before = slot.entries.len();
            left = left.saturating_sub(before as u64);
            slot.entries.retain(|entry| messages.is_live(entry.seq));
            slot.update_lead_max();
            self.count -= (before - slot.entries.len()) as u64;
            self.current.take_if(|(current, _)| *current == *number);
            emptied.extend(slot.entries.is_empty().then_some(*number));
            if slot.entries.len() < before {
                // Lists all pages, because the slot's length at the next checkpoint is not known yet.
                self.obsolete_rows.extend((0..pages(slot.written)).map(|page| (*number, page)));
                slot.written = 0;
                self.dirty.insert(*number);
            }
        }
        for number in emptied {
            self.slots.remove(&number);
        }
    }

    pub(crate) fn dirty_rows(&mut self, rows: &mut Vec<StateRow>) {
        for (number, page) in std::mem::take(&mut self.obsolete_rows) {
            if self.slots.get(&number).is_none_or(|slot| pages(slot.entries.len()) <= page) {
                rows.push(StateRow::delete(RowKind::Expiry, &key(number, page)));
            }
        }
        for number in std::mem::take(&mut self.dirty) {
            let Some(slot) = self.slots.get_mut(&number) else { continue };
            rows.extend(slot.rows(number, slot.written / PAGE));
            slot.written = slot.entries.len();
        }
    }

    pub(crate) fn all_rows(&self, rows: &mut Vec<StateRow>) {
        rows.extend(self.slots.iter().flat_map(|(number, slot)| slot.rows(*number, 0)));
    }

    /// Loads one row, in any order.
    pub(crate) fn load_row(&mut self, key: &[u8], value: &[u8]) -> Result<(), Undecodable> {
        let mut reader = RowReader::new(RowKind::Expiry, key);
        let number = u64::from_be_bytes(reader.bytes()?).cast_signed();
        let with_leads = value.strip_prefix(&[WITH_LEADS]);
        let mut reader = RowReader::new(RowKind::Expiry, with_leads.unwrap_or(value));
        let slot = self.slots.entry(number).or_default();
        let mut seq = 0_u64;
        while !reader.is_empty() {
            seq = seq.checked_add(reader.number()?).ok_or_else(|| reader.corrupt())?;
            let lead = if with_leads.is_some() { reader.number()? } else { 0 };
            let lead = u32::try_from(lead).ok().filter(|lead| i64::from(*lead) < SLOT.0);
            slot.push(Entry { seq, lead: lead.ok_or_else(|| reader.corrupt())? });
            self.count += 1;
        }
        Ok(())
    }

    /// Finishes loading after the last row.
    pub(crate) fn loaded(&mut self) {
        for slot in self.slots.values_mut() {
            slot.entries.sort_unstable_by_key(|entry| entry.seq);
            slot.written = slot.entries.len();
        }
    }
}

impl Slot {
    fn push(&mut self, entry: Entry) {
        self.lead_max = self.lead_max.max(entry.lead);
        self.entries.push(entry);
    }

    fn update_lead_max(&mut self) {
        self.lead_max = self.entries.iter().map(|entry| entry.lead).max().unwrap_or(0);
    }

    fn rows(&self, number: i64, from_page: usize) -> impl Iterator<Item = StateRow> {
        self.entries.chunks(PAGE).enumerate().skip(from_page).map(move |(page, entries)| {
            // No entry has a lead below feature level 6, so those rows keep their format.
            let has_leads = entries.iter().any(|entry| entry.lead > 0);
            let mut value = Vec::with_capacity(entries.len() * 6 + 8);
            value.extend(has_leads.then_some(WITH_LEADS));
            let mut before = 0;
            for &Entry { seq, lead } in entries {
                prost::encoding::encode_varint(seq - before, &mut value);
                if has_leads {
                    prost::encoding::encode_varint(lead.into(), &mut value);
                }
                before = seq;
            }
            StateRow::put(
                RowKind::Expiry,
                &key(number, u32::try_from(page).expect("sequences fit memory")),
                value,
            )
        })
    }
}

fn slot_of(due: Timestamp) -> i64 {
    due.0.div_euclid(SLOT.0) + i64::from(due.0.rem_euclid(SLOT.0) > 0)
}

fn due_at(number: i64, lead: u32) -> Timestamp {
    end_of(number).plus(Nanos(-i64::from(lead)))
}

fn end_of(number: i64) -> Timestamp {
    Timestamp(number.saturating_mul(SLOT.0))
}

fn pages(seqs: usize) -> u32 {
    u32::try_from(seqs.div_ceil(PAGE)).expect("sequences fit memory")
}

fn key(number: i64, page: u32) -> [u8; 12] {
    let mut key = [0; 12];
    key[..8].copy_from_slice(&number.cast_unsigned().to_be_bytes());
    key[8..].copy_from_slice(&page.to_be_bytes());
    key
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use levee_protocol::api::StreamConfig;
    use levee_protocol::command::StreamCommand;
    use levee_protocol::ids::Seq;
    use levee_protocol::record::BlockBuilder;

    use super::*;
    use crate::testing::Bench;

    fn unlimited() -> StreamConfig {
        StreamConfig {
            name: "S".into(),
            subjects: vec!["s".into()],
            max_msgs: -1,
            max_bytes: -1,
            max_msgs_per_subject: -1,
            allow_msg_ttl: true,
            ..StreamConfig::default()
        }
    }

    /// Drains all due entries, one slot at a time.
    fn take(expiries: &mut Expiries, now: i64) -> Vec<Vec<u64>> {
        let next = || {
            let due = expiries.due(Timestamp(now))?;
            expiries.mark_expired(due.len());
            Some(due)
        };
        std::iter::from_fn(next).collect()
    }

    #[test]
    fn due_messages_are_returned_in_order_and_never_early() {
        let mut expiries = Expiries::default();
        for seq in 1..=10_u64 {
            let due = Timestamp((1000 + (seq % 3).cast_signed() * 1000) * 1_000_000 + 1);
            expiries.add(seq, due, FeatureLevel(5));
        }

        assert_eq!(expiries.next_due(), Some(Timestamp(1250 * 1_000_000)));
        assert!(take(&mut expiries, 1249 * 1_000_000).is_empty());
        assert_eq!(take(&mut expiries, 1250 * 1_000_000), [[3, 6, 9]]);
        assert_eq!(expiries.due(Timestamp(i64::MAX)), Some(vec![1, 4, 7, 10]));
        expiries.mark_expired(3);
        assert_eq!(expiries.due(Timestamp(i64::MAX)), Some(vec![10]), "the rest of a slot");
        assert_eq!(take(&mut expiries, i64::MAX), [vec![10], vec![2, 5, 8]]);
        assert_eq!((expiries.count, expiries.next_due()), (0, None));
    }

    #[test]
    fn the_messages_of_one_slot_are_due_at_their_own_times() {
        let mut expiries = Expiries::default();
        for (seq, due) in (1..).zip([30, 10, 20, 10, 40]) {
            expiries.add(seq, Timestamp(due), FeatureLevel(6));
        }

        assert!(take(&mut expiries, 9).is_empty());
        assert_eq!(take(&mut expiries, 10), [[2, 4]]);
        assert!(!expiries.has_due(Timestamp(19)));
        assert_eq!(take(&mut expiries, 40), [vec![3], vec![1, 5]]);
        assert_eq!((expiries.count, expiries.next_due()), (0, None));
    }

    #[test]
    fn rows_written_along_the_way_load_as_the_same_slots() {
        let mut expiries = Expiries::default();
        let mut rows = BTreeMap::new();
        for seq in 1..=4000_u64 {
            let second = if seq % 5 == 0 { (seq / 100).cast_signed() } else { 100 };
            let level = if seq < 1000 { FeatureLevel(5) } else { FeatureLevel(6) };
            expiries.add(seq, Timestamp(second * 1_000_000_000 - seq.cast_signed() % 7), level);
            if seq % 300 == 0 {
                take(&mut expiries, (seq / 200).cast_signed() * 1_000_000_000);
                let mut dirty = Vec::new();
                expiries.dirty_rows(&mut dirty);
                for row in dirty {
                    match row.value {
                        Some(value) => rows.insert(row.key, value),
                        None => rows.remove(&row.key),
                    };
                }
                let mut loaded = Expiries::default();
                rows.iter().for_each(|(key, value)| loaded.load_row(key, value).unwrap());
                loaded.loaded();
                let all = |expiries: &Expiries| {
                    let mut rows = Vec::new();
                    expiries.all_rows(&mut rows);
                    rows
                };
                assert_eq!(all(&loaded), all(&expiries));
                assert_eq!(loaded.count, expiries.count);
            }
        }
    }

    #[test]
    fn a_slot_that_is_swept_twice_between_checkpoints_leaves_no_rows_behind() {
        let now = Timestamp(0);
        let mut bench = Bench::default();
        bench.apply(&StreamCommand::Configure {
            now,
            created: now,
            revision: 1,
            config: Box::new(unlimited()),
        });
        let mut block = BlockBuilder::default();
        for _ in 0..6000 {
            block.push(b"s", b"NATS/1.0\r\nNats-TTL: 1h\r\n\r\n", b"");
        }
        bench.apply(&StreamCommand::Publish(block.finish(now)));
        bench.checkpoint();

        for (seqs, left) in [(1..=4000, 2000), (4001..=5000, 1000)] {
            for seq in seqs {
                bench.apply(&StreamCommand::DeleteMessage { now, seq: Seq(seq) });
            }
            bench.apply(&StreamCommand::Tick { now });
            assert_eq!(bench.machine.expiries.count, left);
        }
        bench.checkpoint();
        assert_eq!(bench.loaded().all_rows(), bench.machine.all_rows());
    }

    #[test]
    fn a_message_that_rows_list_twice_is_removed_once() {
        let mut bench = Bench::default();
        let now = Timestamp(0);
        bench.apply(&StreamCommand::Configure {
            now,
            created: now,
            revision: 1,
            config: Box::new(unlimited()),
        });
        let mut block = BlockBuilder::default();
        (0..3).for_each(|_| block.push(b"s", b"", b""));
        bench.apply(&StreamCommand::Publish(block.finish(now)));
        let expiries = &mut bench.machine.expiries;
        expiries.load_row(&key(0, 0), &[1, 1]).unwrap();
        expiries.load_row(&key(0, 1), &[2]).unwrap();
        expiries.loaded();

        bench.apply(&StreamCommand::Tick { now });
        let state = bench.machine.state();
        assert_eq!((state.messages, state.first_seq, bench.machine.next_tick()), (1, Seq(3), None));
    }

    #[test]
    fn corrupt_rows_are_rejected() {
        assert!(Expiries::default().load_row(&[0; 3], &[1]).is_err());
        assert!(Expiries::default().load_row(&key(1, 0), &[0xff]).is_err());
        assert!(Expiries::default().load_row(&key(1, 0), &[WITH_LEADS, 1]).is_err());
    }
}
