//! Cache of block index rows that match the table. A table lookup costs more than reading a message.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use crate::blocks::block_row::BlockRow;

/// The bytes that a stream may always cache: a few thousand rows.
const BYTES_MIN: usize = 512 << 10;
/// A stream may cache more while the total of all streams is below this.
const BYTES_MAX: usize = 16 << 20;

/// The cached rows of one stream.
pub(crate) struct RowCache {
    rows: BTreeMap<u64, Arc<BlockRow>>,
    bytes: usize,
    /// Bytes of all streams of the store.
    total: Arc<AtomicUsize>,
}

impl RowCache {
    pub(crate) fn new(total: &Arc<AtomicUsize>) -> Self {
        Self { rows: BTreeMap::new(), bytes: 0, total: Arc::clone(total) }
    }

    /// The row whose block holds `seq`.
    pub(crate) fn containing(&self, seq: u64) -> Option<&Arc<BlockRow>> {
        let (_, row) = self.rows.range(..=seq).next_back()?;
        row.contains(seq).then_some(row)
    }

    /// Caches a row. If the cache is full, this stream's rows are evicted first.
    pub(crate) fn insert(&mut self, row: Arc<BlockRow>) {
        if self.bytes >= BYTES_MIN && self.total.load(Ordering::Relaxed) >= BYTES_MAX {
            self.clear();
        }
        self.remove(row.first_seq);
        let bytes = row.memory_bytes();
        self.bytes += bytes;
        self.total.fetch_add(bytes, Ordering::Relaxed);
        self.rows.insert(row.first_seq, row);
    }

    pub(crate) fn remove(&mut self, first_seq: u64) {
        if let Some(row) = self.rows.remove(&first_seq) {
            let bytes = row.memory_bytes();
            self.bytes -= bytes;
            self.total.fetch_sub(bytes, Ordering::Relaxed);
        }
    }

    /// Removes the rows whose first sequence is in the range.
    pub(crate) fn remove_range(&mut self, first_seqs: Range<u64>) {
        while let Some((&first_seq, _)) = self.rows.range(first_seqs.clone()).next() {
            self.remove(first_seq);
        }
    }

    fn clear(&mut self) {
        self.total.fetch_sub(std::mem::take(&mut self.bytes), Ordering::Relaxed);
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
        let total = Arc::default();
        let row_bytes = row(0).memory_bytes();
        let (all, some) = (BYTES_MAX.div_ceil(row_bytes), BYTES_MIN.div_ceil(row_bytes));
        let (mut large, mut small) = (RowCache::new(&total), RowCache::new(&total));

        (0..all as u64).for_each(|first_seq| large.insert(row(first_seq)));
        assert!(large.containing(0).is_some());
        (0..some as u64).for_each(|first_seq| small.insert(row(first_seq)));
        assert!(small.containing(0).is_some());
        assert_eq!(total.load(Ordering::Relaxed), (all + some) * row_bytes);

        small.insert(row(some as u64));
        assert!(small.containing(0).is_none(), "its rows were evicted");
        small.insert(row(some as u64));
        drop(large);
        assert_eq!(total.load(Ordering::Relaxed), row_bytes);
        small.remove(some as u64);
        assert_eq!(total.load(Ordering::Relaxed), 0);
    }
}
