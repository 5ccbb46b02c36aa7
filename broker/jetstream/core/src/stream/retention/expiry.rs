//! Expiry of messages with a per-message TTL.
//!
//! Messages are grouped by due time into slots of a quarter second. A slot is a list of sequences, so a
//! message costs eight bytes, and the earliest slot determines the next tick. A message that is removed
//! earlier stays listed. Sequences are never reused, so the stale entry is harmless. When most entries are
//! stale, a sweep drops them.
//!
//! Ticks remove messages some time after they expire. Until then readers skip them ([`unexpired`]).
//!
//! A slot is checkpointed in pages, so that a slot that grows for hours is not rewritten in full each time.

mod unexpired;

use std::collections::{BTreeMap, BTreeSet};

use levee_protocol::command::Undecodable;
use levee_protocol::time::{Nanos, Timestamp};

use crate::rows::{RowKind, RowReader, StateRow};
use crate::stream::messages::Messages;
use crate::stream::transactions::{Hold, Transactions};

/// Messages are removed up to this much later than they expire.
const SLOT: Nanos = Nanos::from_millis(250);
/// Sequences per checkpoint row.
const PAGE: usize = 512;
/// The minimum number of entries for a sweep of stale ones.
const SWEEP_MIN: u64 = 1024;

/// Messages with a per-message TTL, by due time.
#[derive(Debug, Default)]
pub(crate) struct Expiries {
    slots: BTreeMap<i64, Slot>,
    /// Entries in all slots.
    count: u64,
    dirty: BTreeSet<i64>,
    /// Slot and page of rows that may be obsolete because their slot was removed or shrank.
    obsolete_rows: BTreeSet<(i64, u32)>,
}

/// The messages that are due at the same time.
#[derive(Debug, Default)]
struct Slot {
    /// Ascending. A sequence may appear twice, loaded from a row that was left behind when the slot shrank.
    seqs: Vec<u64>,
    /// The number of leading entries already expired. They stay listed until the whole slot has expired.
    expired: usize,
    /// The number of entries whose rows are up to date.
    written: usize,
}

impl Expiries {
    /// Registers the newest message to expire at `due`.
    pub(crate) fn add(&mut self, seq: u64, due: Timestamp) {
        let number = slot_of(due);
        self.slots.entry(number).or_default().seqs.push(seq);
        self.count += 1;
        self.dirty.insert(number);
    }

    /// The messages in the slot for this time, ascending. Some may have been removed already.
    fn listed(&self, due: Timestamp) -> &[u64] {
        self.slots.get(&slot_of(due)).map_or(&[], |slot| &slot.seqs)
    }

    /// When the earliest slot is due.
    pub(crate) fn next_due(&self) -> Option<Timestamp> {
        self.slots.first_key_value().map(|(number, _)| due_of(*number))
    }

    /// Like [`Self::due`], after moving the messages that a transaction holds back to the slot in which they may be free.
    pub(crate) fn removable(&mut self, transactions: &Transactions, now: Timestamp) -> Option<&[u64]> {
        let (&number, slot) = self.slots.first_key_value().filter(|(number, _)| due_of(**number) <= now)?;
        let is_held = |seq: &u64| transactions.is_held(Hold::Brief, *seq, now);
        if transactions.holds_any(Hold::Brief, now) && slot.seqs[slot.expired..].iter().any(is_held) {
            let mut held: Vec<u64> = self.rewrite(number).extract_if(.., |seq| is_held(seq)).collect();
            let later = self.rewrite(slot_of(Hold::next_end(now)));
            later.append(&mut held);
            // The stable sort merges two ascending runs in linear time.
            later.sort();
        }
        self.due(now)
    }

    /// The newest message of the slot to which a tick at that time has moved the held ones.
    pub(crate) fn last_postponed(&self, ticked: Timestamp) -> Option<u64> {
        self.listed(Hold::next_end(ticked)).last().copied()
    }

    /// The entries of a slot, all of whose rows the next checkpoint replaces.
    fn rewrite(&mut self, number: i64) -> &mut Vec<u64> {
        let slot = self.slots.entry(number).or_default();
        self.obsolete_rows.extend((0..pages(slot.written)).map(|page| (number, page)));
        self.dirty.insert(number);
        (slot.expired, slot.written) = (0, 0);
        &mut slot.seqs
    }

    /// The remaining messages of the earliest slot, ascending, if it is due. Some may have been removed
    /// already. The caller reports how many it processed to [`Self::mark_expired`].
    fn due(&self, now: Timestamp) -> Option<&[u64]> {
        let (number, slot) = self.slots.first_key_value()?;
        (due_of(*number) <= now).then(|| &slot.seqs[slot.expired..])
    }

    /// Marks the next `count` messages of the earliest slot as removed.
    pub(crate) fn mark_expired(&mut self, count: usize) {
        let Some(mut first) = self.slots.first_entry() else { return };
        let slot = first.get_mut();
        slot.expired += count;
        if slot.expired < slot.seqs.len() {
            return;
        }
        let (number, slot) = first.remove_entry();
        self.count -= slot.seqs.len() as u64;
        self.dirty.remove(&number);
        self.obsolete_rows.extend((0..pages(slot.written)).map(|page| (number, page)));
    }

    /// Drops stale entries once there are at least twice as many entries as live messages.
    pub(crate) fn sweep(&mut self, messages: &Messages) {
        if self.count < SWEEP_MIN || self.count / 2 < messages.count {
            return;
        }
        let mut count = 0;
        for (number, slot) in &mut self.slots {
            let before = slot.seqs.len();
            slot.seqs.retain(|seq| messages.is_live(*seq));
            slot.expired = 0;
            count += slot.seqs.len() as u64;
            if slot.seqs.len() < before {
                // Lists all pages, because the slot's length at the next checkpoint is not known yet.
                self.obsolete_rows.extend((0..pages(slot.written)).map(|page| (*number, page)));
                slot.written = 0;
                self.dirty.insert(*number);
            }
        }
        self.slots.retain(|_, slot| !slot.seqs.is_empty());
        self.count = count;
    }

    pub(crate) fn dirty_rows(&mut self, rows: &mut Vec<StateRow>) {
        for (number, page) in std::mem::take(&mut self.obsolete_rows) {
            if self.slots.get(&number).is_none_or(|slot| pages(slot.seqs.len()) <= page) {
                rows.push(StateRow::delete(RowKind::Expiry, &key(number, page)));
            }
        }
        for number in std::mem::take(&mut self.dirty) {
            let Some(slot) = self.slots.get_mut(&number) else { continue };
            rows.extend(slot.rows(number, slot.written / PAGE));
            slot.written = slot.seqs.len();
        }
    }

    pub(crate) fn all_rows(&self, rows: &mut Vec<StateRow>) {
        rows.extend(self.slots.iter().flat_map(|(number, slot)| slot.rows(*number, 0)));
    }

    /// Loads one row, in any order.
    pub(crate) fn load_row(&mut self, key: &[u8], value: &[u8]) -> Result<(), Undecodable> {
        let mut reader = RowReader::new(RowKind::Expiry, key);
        let number = u64::from_be_bytes(reader.bytes()?).cast_signed();
        let mut reader = RowReader::new(RowKind::Expiry, value);
        let slot = self.slots.entry(number).or_default();
        let mut seq = 0_u64;
        while !reader.is_empty() {
            seq = seq.checked_add(reader.number()?).ok_or_else(|| reader.corrupt())?;
            slot.seqs.push(seq);
            self.count += 1;
        }
        Ok(())
    }

    /// Finishes loading after the last row.
    pub(crate) fn loaded(&mut self) {
        for slot in self.slots.values_mut() {
            slot.seqs.sort_unstable();
            slot.written = slot.seqs.len();
        }
    }
}

impl Slot {
    fn rows(&self, number: i64, from_page: usize) -> impl Iterator<Item = StateRow> {
        self.seqs.chunks(PAGE).enumerate().skip(from_page).map(move |(page, seqs)| {
            let mut value = Vec::with_capacity(seqs.len() * 2 + 8);
            let mut before = 0;
            for seq in seqs {
                prost::encoding::encode_varint(seq - before, &mut value);
                before = *seq;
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

fn due_of(number: i64) -> Timestamp {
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
    use levee_protocol::command::entry::StreamCommand;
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
            let due = expiries.due(Timestamp(now))?.to_vec();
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
            expiries.add(seq, due);
        }

        assert_eq!(expiries.next_due(), Some(Timestamp(1250 * 1_000_000)));
        assert!(take(&mut expiries, 1249 * 1_000_000).is_empty());
        assert_eq!(take(&mut expiries, 1250 * 1_000_000), [[3, 6, 9]]);
        expiries.mark_expired(3);
        assert_eq!(expiries.due(Timestamp(i64::MAX)), Some(&[10][..]), "the rest of a slot");
        assert_eq!(take(&mut expiries, i64::MAX), [vec![10], vec![2, 5, 8]]);
        assert_eq!((expiries.count, expiries.next_due()), (0, None));
    }

    #[test]
    fn rows_written_along_the_way_load_as_the_same_slots() {
        let mut expiries = Expiries::default();
        let mut rows = BTreeMap::new();
        for seq in 1..=4000_u64 {
            let second = if seq % 5 == 0 { (seq / 100).cast_signed() } else { 100 };
            expiries.add(seq, Timestamp(second * 1_000_000_000));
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
    }
}
