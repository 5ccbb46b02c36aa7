//! Copies the readable rows of a range around corrupt blocks.
//!
//! RocksDB merges all files of a column family, and stops with an error wherever an unreadable block could
//! contribute. So every row that it returns is the newest, and a range that it reads to the end is complete.

use rocksdb::{ColumnFamily, WriteBatch, WriteOptions};

use super::super::database::Database;
use super::is_corruption;
use crate::engine::keys::KeyRange;
use crate::engine::{Cursor, Scan};
use crate::error::Error;

const BATCH_BYTES: usize = 4 << 20;
/// The length of the keys that the search for the end of a hole tries.
const KEY_BYTES: usize = 32;

/// One column family in the damaged database and in its replacement.
pub(super) struct FamilyCopy<'a> {
    source: &'a Database,
    from: &'a ColumnFamily,
    target: &'a Database,
    to: &'a ColumnFamily,
    progress: &'a mut dyn FnMut(usize),
}

impl<'a> FamilyCopy<'a> {
    pub(super) fn new(
        source: &'a Database,
        target: &'a Database,
        family: &str,
        progress: &'a mut dyn FnMut(usize),
    ) -> Self {
        Self { source, from: source.named(family), target, to: target.named(family), progress }
    }

    /// Makes the target equal to the source wherever the source is readable, and leaves the rest as it is.
    /// Returns whether all of the range was readable.
    pub(super) fn copy(&mut self, range: &KeyRange) -> Result<bool, Error> {
        let mut rest = range.clone();
        let mut is_whole = true;
        while !self.copy_until_hole(&mut rest)? {
            is_whole = false;
            match self.end_of_hole(&rest)? {
                Some(key) => rest.from = key,
                None => break,
            }
        }
        Ok(is_whole)
    }

    /// Deletes a range from the target.
    pub(super) fn clear(&mut self, from: &[u8], to: &[u8]) -> Result<(), Error> {
        self.replace(from, to, &[])
    }

    /// Copies from the start of `rest`, which it advances. Returns whether it reached the end.
    fn copy_until_hole(&mut self, rest: &mut KeyRange) -> Result<bool, Error> {
        let mut cursor = self.source.rows(self.from, rest, Scan::Bulk);
        let (mut rows, mut bytes) = (Vec::new(), 0);
        loop {
            let is_hole = match cursor.next() {
                Ok(Some((key, value))) => {
                    bytes += key.len() + value.len();
                    rows.push((key.to_vec(), value.to_vec()));
                    false
                }
                Ok(None) => return self.replace(&rest.from, &rest.to, &rows).map(|()| true),
                Err(error) if is_corruption(&error) => true,
                Err(error) => return Err(error),
            };
            if (is_hole || bytes >= BATCH_BYTES)
                && let Some((last, _)) = rows.last()
            {
                let next = [last.as_slice(), &[0]].concat();
                self.replace(&rest.from, &next, &rows)?;
                (rest.from, rows, bytes) = (next, Vec::new(), 0);
            }
            if is_hole {
                return Ok(false);
            }
        }
    }

    fn replace(&mut self, from: &[u8], to: &[u8], rows: &[(Vec<u8>, Vec<u8>)]) -> Result<(), Error> {
        if from >= to {
            return Ok(());
        }
        let mut batch = WriteBatch::default();
        batch.delete_range_cf(self.to, from, to);
        rows.iter().for_each(|(key, value)| batch.put_cf(self.to, key, value));
        (self.progress)(batch.size_in_bytes());
        write_unlogged(self.target, batch)
    }

    /// Finds by bisection a key at which reading works again, after the hole at the start of `rest`.
    fn end_of_hole(&self, rest: &KeyRange) -> Result<Option<Vec<u8>>, Error> {
        let is_readable = |key: &Key| {
            let range = KeyRange { from: key.to_vec(), to: rest.to.clone() };
            match self.source.rows(self.from, &range, Scan::Forward).next() {
                Err(error) if is_corruption(&error) => Ok(false),
                row => row.map(|_| true),
            }
        };
        let (mut bad, mut good) = (padded(&rest.from), before(padded(&rest.to)));
        if good <= bad || good.as_slice() >= rest.to.as_slice() || !is_readable(&good)? {
            return Ok(None);
        }
        loop {
            let middle = middle(&bad, &good);
            if middle == bad {
                return Ok(Some(good.to_vec()));
            }
            *(if is_readable(&middle)? { &mut good } else { &mut bad }) = middle;
        }
    }
}

/// A replacement is worthless until it is complete and flushed, so it needs no write-ahead log.
pub(super) fn write_unlogged(target: &Database, batch: WriteBatch) -> Result<(), Error> {
    let mut options = WriteOptions::default();
    options.disable_wal(true);
    Ok(target.write_opt(batch, &options)?)
}

/// A key as a big-endian number.
type Key = [u8; KEY_BYTES];

fn padded(key: &[u8]) -> Key {
    std::array::from_fn(|at| key.get(at).copied().unwrap_or(0))
}

fn before(mut key: Key) -> Key {
    for byte in key.iter_mut().rev() {
        *byte = byte.wrapping_sub(1);
        if *byte != u8::MAX {
            break;
        }
    }
    key
}

/// The mean, rounded down.
fn middle(low: &Key, high: &Key) -> Key {
    let (mut sum, mut carry) = ([0; KEY_BYTES], 0);
    for at in (0..KEY_BYTES).rev() {
        [carry, sum[at]] = (u16::from(low[at]) + u16::from(high[at]) + u16::from(carry)).to_be_bytes();
    }
    sum.map(|byte| byte >> 1 | std::mem::replace(&mut carry, byte & 1) << 7)
}
