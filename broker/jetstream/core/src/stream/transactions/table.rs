//! A stream's open transactions, the latest ended one of each producer, and their checkpoint rows.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use levee_protocol::api::ApiError;
use levee_protocol::command::Undecodable;
use levee_protocol::time::{Nanos, Timestamp};
use levee_protocol::transaction::{OpenTransaction, TransactionId, Verdict};
use prost::Message;

use super::holds::Holds;
use crate::invariants::{Checked, may_scan, require};
use crate::rows::{RowKind, StateRow};

/// An end is kept to refuse the batches that it has overtaken, which are seconds late.
const ENDS_MAX: usize = 10_000;
const END_AGE_MAX: Nanos = Nanos::from_secs(86_400);

/// Empty, and without an allocation, in a stream that never had a transaction.
#[derive(Debug, Default)]
pub(crate) struct Transactions {
    /// Counts the transactions that have opened and ended, since an end takes no sequence.
    pub(crate) version: u64,
    /// The time of the last commit.
    pub(crate) committed_at: Timestamp,
    pub(crate) holds: Holds,
    by_id: BTreeMap<TransactionId, OpenTransaction>,
    /// The open ones, by the sequences of their first records.
    by_first: BTreeSet<(u64, TransactionId)>,
    aborted: BTreeSet<TransactionId>,
    /// The ranges of the aborted ones: by its last sequence, the first of each.
    gaps: BTreeMap<u64, u64>,
    totals: Totals,
    dirty: BTreeSet<TransactionId>,
    /// By producer.
    ends: BTreeMap<u64, End>,
    /// Their producers, oldest end first.
    ends_by_time: BTreeSet<(i64, u64)>,
    dirty_ends: BTreeSet<u64>,
}

/// Sums over the open transactions. They include records that were removed otherwise.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct Totals {
    pub(crate) open: usize,
    pub(crate) ranges: usize,
    pub(crate) count: u64,
    pub(crate) bytes: u64,
}

/// A row of kind `TransactionEnd`. Fields are pinned: never renumber, add at the end.
#[derive(Clone, Copy, PartialEq, Message)]
struct End {
    #[prost(message, required, tag = "1")]
    id: TransactionId,
    #[prost(bool, tag = "2")]
    is_commit: bool,
    #[prost(sint64, tag = "3")]
    at: i64,
}

impl Transactions {
    pub(crate) fn is_empty(&self) -> bool {
        self.by_id.is_empty()
    }

    /// The first record of the oldest open transaction.
    #[inline]
    pub(crate) fn first_seq(&self) -> Option<u64> {
        self.by_first.first().map(|(seq, _)| *seq)
    }

    /// The first record of the oldest transaction that may still commit.
    #[inline]
    pub(crate) fn first_undecided(&self) -> Option<u64> {
        self.by_first.iter().find(|(_, id)| !self.aborted.contains(id)).map(|(seq, _)| *seq)
    }

    /// The last sequence of the aborted range that contains `seq`.
    #[inline]
    pub(crate) fn end_of_gap(&self, seq: u64) -> Option<u64> {
        if self.gaps.is_empty() {
            return None;
        }
        self.gaps.range(seq..).next().filter(|(_, first)| **first <= seq).map(|(last, _)| *last)
    }

    pub(crate) fn totals(&self) -> Totals {
        self.totals
    }

    /// Oldest first.
    pub(crate) fn open(&self) -> impl Iterator<Item = &OpenTransaction> {
        self.by_first.iter().map(|(_, id)| &self.by_id[id])
    }

    pub(crate) fn get(&self, id: TransactionId) -> Option<&OpenTransaction> {
        self.by_id.get(&id)
    }

    pub(crate) fn latest_of(&self, producer: u64) -> Option<&OpenTransaction> {
        self.by_id.range(ids_of(producer)).next_back().map(|(_, open)| open)
    }

    /// Inserts or replaces a transaction.
    pub(crate) fn put(&mut self, open: OpenTransaction) {
        self.remove(open.id);
        self.dirty.insert(open.id);
        self.insert(open);
    }

    /// Drops a transaction, and none of its records.
    pub(crate) fn remove(&mut self, id: TransactionId) -> Option<OpenTransaction> {
        let open = self.unlist(id)?;
        if open.is_aborted {
            for range in &open.ranges {
                self.gaps.remove(&range.last);
            }
        }
        Some(open)
    }

    fn unlist(&mut self, id: TransactionId) -> Option<OpenTransaction> {
        let open = self.by_id.remove(&id)?;
        self.by_first.remove(&(open.first_seq().0, id));
        self.aborted.remove(&id);
        self.dirty.insert(id);
        let totals = &mut self.totals;
        (totals.open, totals.ranges) = (totals.open - 1, totals.ranges - open.ranges.len());
        (totals.count, totals.bytes) = (totals.count - open.count, totals.bytes - open.bytes);
        Some(open)
    }

    /// Has the records of a transaction removed.
    pub(crate) fn abort(&mut self, id: TransactionId) {
        if let Some(open) = self.remove(id) {
            self.put(OpenTransaction { is_aborted: true, ..open });
        }
    }

    pub(crate) fn has_aborted(&self) -> bool {
        !self.aborted.is_empty()
    }

    /// Lends out an aborted transaction. Its gaps stay, because there may be millions and a tick removes only a few.
    pub(super) fn take_aborted(&mut self) -> Option<OpenTransaction> {
        let id = *self.aborted.first()?;
        self.unlist(id)
    }

    /// Takes it back after the removal of its first `done` ranges, and perhaps of the start of the next one.
    pub(super) fn return_aborted(&mut self, mut aborted: OpenTransaction, done: usize) {
        for range in aborted.ranges.drain(..done) {
            self.gaps.remove(&range.last);
        }
        if let Some(next) = aborted.ranges.first() {
            self.gaps.insert(next.last, next.first);
            self.list(aborted);
        }
    }

    /// Fails if this transaction, or a later one of its producer, has ended.
    pub(super) fn check_not_ended(&self, id: TransactionId) -> Result<(), ApiError> {
        match self.ends.get(&id.producer) {
            Some(end) if end.id.epoch > id.epoch => Err(ApiError::producer_epoch_stale(id.epoch)),
            Some(end) if end.id >= id => Err(ApiError::transaction_ended()),
            _ if self.aborted.contains(&id) => Err(ApiError::transaction_ended()),
            _ => Ok(()),
        }
    }

    /// The epoch of a producer's latest ended transaction.
    pub(super) fn ended_epoch(&self, producer: u64) -> Option<u32> {
        self.ends.get(&producer).map(|end| end.id.epoch)
    }

    /// Known only for the latest ended transaction of a producer.
    pub(super) fn verdict_of(&self, id: TransactionId) -> Option<Verdict> {
        let end = self.ends.get(&id.producer).filter(|end| end.id == id)?;
        Some(if end.is_commit { Verdict::Commit } else { Verdict::Abort })
    }

    pub(crate) fn mark_ended(&mut self, id: TransactionId, verdict: Verdict, now: Timestamp) {
        if self.ends.get(&id.producer).is_some_and(|end| end.id >= id) {
            return;
        }
        self.insert_end(End { id, is_commit: verdict == Verdict::Commit, at: now.0 });
        self.dirty_ends.insert(id.producer);
        while let Some((at, oldest)) = self.ends_by_time.first().copied()
            && (self.ends.len() > ENDS_MAX || now.since(Timestamp(at)) > END_AGE_MAX)
        {
            self.ends_by_time.pop_first();
            self.ends.remove(&oldest);
            self.dirty_ends.insert(oldest);
        }
    }

    pub(crate) fn dirty_rows(&mut self, rows: &mut Vec<StateRow>) {
        rows.extend(std::mem::take(&mut self.dirty).into_iter().map(|id| self.row(id)));
        rows.extend(std::mem::take(&mut self.dirty_ends).into_iter().map(|producer| self.end_row(producer)));
    }

    pub(crate) fn all_rows(&self, rows: &mut Vec<StateRow>) {
        rows.extend(self.by_id.keys().map(|id| self.row(*id)));
        rows.extend(self.ends.keys().map(|producer| self.end_row(*producer)));
    }

    pub(crate) fn load_row(&mut self, value: &[u8]) -> Result<(), Undecodable> {
        let open = OpenTransaction::decode(value);
        self.insert(open.map_err(|error| Undecodable(format!("Transaction row: {error}")))?);
        Ok(())
    }

    pub(crate) fn load_end(&mut self, value: &[u8]) -> Result<(), Undecodable> {
        self.insert_end(
            End::decode(value).map_err(|error| Undecodable(format!("TransactionEnd row: {error}")))?,
        );
        Ok(())
    }

    /// Checks the table of a stream that ends at `last`.
    pub(crate) fn check(&self, last: u64) -> Checked {
        require(self.ends.len() == self.ends_by_time.len(), "every end of a transaction expires")?;
        if !may_scan(self.totals.ranges) {
            return Ok(());
        }
        let (mut rebuilt, mut ranges) = (Self::default(), Vec::new());
        for open in self.by_id.values() {
            require(
                !open.ranges.is_empty() && open.ranges.is_sorted_by_key(|range| range.first),
                "an open transaction has records, in order",
            )?;
            ranges.extend(open.ranges.iter().map(|range| (range.first, range.last)));
            rebuilt.insert(open.clone());
        }
        ranges.sort_unstable();
        require(
            ranges.iter().all(|(from, to)| from <= to && *to <= last),
            "transactions are within the stream",
        )?;
        require(ranges.is_sorted_by(|a, b| a.1 < b.0), "a record is in at most one transaction")?;
        require(
            (self.totals, &self.by_first, &self.aborted, &self.gaps)
                == (rebuilt.totals, &rebuilt.by_first, &rebuilt.aborted, &rebuilt.gaps),
            "the totals and indexes agree with the open transactions",
        )
    }

    fn insert(&mut self, open: OpenTransaction) {
        if open.is_aborted {
            self.gaps.extend(open.ranges.iter().map(|range| (range.last, range.first)));
        }
        self.list(open);
    }

    fn list(&mut self, open: OpenTransaction) {
        let totals = &mut self.totals;
        (totals.open, totals.ranges) = (totals.open + 1, totals.ranges + open.ranges.len());
        (totals.count, totals.bytes) = (totals.count + open.count, totals.bytes + open.bytes);
        self.by_first.insert((open.first_seq().0, open.id));
        self.aborted.extend(open.is_aborted.then_some(open.id));
        self.by_id.insert(open.id, open);
    }

    fn insert_end(&mut self, end: End) {
        let producer = end.id.producer;
        if let Some(earlier) = self.ends.insert(producer, end) {
            self.ends_by_time.remove(&(earlier.at, producer));
        }
        self.ends_by_time.insert((end.at, producer));
    }

    fn row(&self, id: TransactionId) -> StateRow {
        let key =
            [&id.producer.to_be_bytes()[..], &id.epoch.to_be_bytes(), &id.number.to_be_bytes()].concat();
        StateRow { kind: RowKind::Transaction, key, value: self.get(id).map(Message::encode_to_vec) }
    }

    fn end_row(&self, producer: u64) -> StateRow {
        let value = self.ends.get(&producer).map(Message::encode_to_vec);
        StateRow { kind: RowKind::TransactionEnd, key: producer.to_be_bytes().into(), value }
    }
}

fn ids_of(producer: u64) -> RangeInclusive<TransactionId> {
    TransactionId { producer, epoch: 0, number: 0 }..=TransactionId {
        producer,
        epoch: u32::MAX,
        number: u64::MAX,
    }
}

#[cfg(test)]
mod tests {
    use levee_protocol::transaction::SeqRange;

    use super::*;
    use crate::invariants::assert_noticed;

    fn open(producer: u64, seqs: &[u64]) -> OpenTransaction {
        let ranges = seqs.iter().map(|&seq| SeqRange { first: seq, last: seq }).collect();
        OpenTransaction { id: *ids_of(producer).start(), ranges, ..OpenTransaction::default() }
    }

    #[test]
    fn each_planted_fault_is_noticed() {
        let valid = || {
            let mut table = Transactions::default();
            table.put(open(1, &[1, 3]));
            table.mark_ended(TransactionId::default(), Verdict::Commit, Timestamp(1));
            table
        };

        assert_noticed(
            valid,
            |it| it.check(4),
            &[
                ("expires", |it| it.ends_by_time.clear()),
                ("has records", |it| it.put(open(2, &[]))),
                ("in order", |it| it.put(open(2, &[4, 2]))),
                ("at most one", |it| it.put(open(2, &[2, 3]))),
                ("totals", |it| it.totals.bytes += 1),
                ("indexes", |it| it.by_first.clear()),
                ("indexes", |it| it.gaps.extend([(1, 1)])),
                ("indexes", |it| it.aborted.extend([TransactionId::default()])),
            ],
        );
    }
}
