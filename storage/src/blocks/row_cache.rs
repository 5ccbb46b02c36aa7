//! Cache of block index rows that match the table. A table lookup costs more than reading a message.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use crate::blocks::block_row::BlockRow;

/// A stream may always cache this fraction of the budget: a few thousand rows by default.
const GUARANTEED_SHARES: usize = 32;

/// The bytes that the row caches of a store's streams share.
pub(crate) struct RowBudget {
    used: AtomicUsize,
    max: usize,
}

impl RowBudget {
    pub(crate) fn new(max: usize) -> Arc<Self> {
        Arc::new(Self { used: AtomicUsize::new(0), max })
    }

    fn is_exhausted_for(&self, cached_bytes: usize) -> bool {
        cached_bytes >= self.max / GUARANTEED_SHARES && self.used.load(Ordering::Relaxed) >= self.max
    }
}

/// The cached rows of one stream.
pub(crate) struct RowCache {
    rows: BTreeMap<u64, Arc<BlockRow>>,
    bytes: usize,
    budget: Arc<RowBudget>,
}

impl RowCache {
    pub(crate) fn new(budget: &Arc<RowBudget>) -> Self {
        Self { rows: BTreeMap::new(), bytes: 0, budget: Arc::clone(budget) }
    }

    /// The row whose block holds `seq`.
    pub(crate) fn containing(&self, seq: u64) -> Option<&Arc<BlockRow>> {
        let (_, row) = self.rows.range(..=seq).next_back()?;
        row.contains(seq).then_some(row)
    }

    /// Caches a row. If the cache is full, this stream's rows are evicted first.
    pub(crate) fn insert(&mut self, row: Arc<BlockRow>) {
        if self.budget.is_exhausted_for(self.bytes) {
            self.clear();
        }
        self.remove(row.first_seq);
        let bytes = row.memory_bytes();
        self.bytes += bytes;
        self.budget.used.fetch_add(bytes, Ordering::Relaxed);
        self.rows.insert(row.first_seq, row);
    }

    pub(crate) fn remove(&mut self, first_seq: u64) {
        if let Some(row) = self.rows.remove(&first_seq) {
            let bytes = row.memory_bytes();
            self.bytes -= bytes;
            self.budget.used.fetch_sub(bytes, Ordering::Relaxed);
        }
    }

    /// Removes the rows whose first sequence is in the range.
    pub(crate) fn remove_range(&mut self, first_seqs: Range<u64>) {
        while let Some((&first_seq, _)) = self.rows.range(first_seqs.clone()).next() {
            self.remove(first_seq);
        }
    }

    fn clear(&mut self) {
        self.budget.used.fetch_sub(std::mem::take(&mut self.bytes), Ordering::Relaxed);
        self.rows.clear();
    }
}

impl Drop for RowCache {
    fn drop(&mut self) {
        self.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::blocks::numbers::{Numbers, Runs};

    fn row(first_seq: u64) -> Arc<BlockRow> {
        Arc::new(BlockRow {
            first_seq,
            log_index: first_seq,
            count: 1,
            size: 1,
            plain_size: 1,
            summary_size: 0,
            checksum: 0,
            holes: Runs::default(),
            dead: Numbers::default(),
        })
    }

    #[test]
    fn a_stream_keeps_some_rows_however_many_others_have() {
        let budget = RowBudget::new(1 << 20);
        let row_bytes = row(0).memory_bytes();
        let (all, some) =
            (budget.max.div_ceil(row_bytes), (budget.max / GUARANTEED_SHARES).div_ceil(row_bytes));
        let (mut large, mut small) = (RowCache::new(&budget), RowCache::new(&budget));

        (0..all as u64).for_each(|first_seq| large.insert(row(first_seq)));
        assert!(large.containing(0).is_some());
        (0..some as u64).for_each(|first_seq| small.insert(row(first_seq)));
        assert!(small.containing(0).is_some());
        assert_eq!(budget.used.load(Ordering::Relaxed), (all + some) * row_bytes);

        small.insert(row(some as u64));
        assert!(small.containing(0).is_none(), "its rows were evicted");
        small.insert(row(some as u64));
        drop(large);
        assert_eq!(budget.used.load(Ordering::Relaxed), row_bytes);
        small.remove(some as u64);
        assert_eq!(budget.used.load(Ordering::Relaxed), 0);
    }
}
