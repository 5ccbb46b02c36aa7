//! Reads the pointers that the [tallies](crate::values::tallies) need: all of them once after a start, in steps, and then those
//! in the ranges that have changed.
//!
//! A count takes the changes that writes have recorded, and creates its iterator, while no write runs. So the tallies that it keeps
//! and those that it reads describe the same moment.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};

use rocksdb::{DBRawIterator, ReadOptions};

use super::database::{Database, disable_perf_counters};
use super::{PointerVisitor, RocksEngine, decode_pointer};
use crate::engine::Row;
use crate::error::Error;
use crate::values::tallies::{Accuracy, PointerRange, Position, RANGE_POINTERS, RangeTally, Tallies};
use crate::values::{Census, ValuePointer};

/// The ranges that one step of the first count reads.
const RANGES_PER_STEP: usize = 4;
/// The pointers that a pass reads because of single deletions. As many new ones start a pass, so that they do not pile up.
const POINTERS_PER_PASS: usize = 64 * RANGE_POINTERS;

/// Decodes the row of a pointer, given its key. `None` skips it, and leaves its range outdated.
type Decode<'a> = dyn FnMut(&[u8], &[u8]) -> Result<Option<ValuePointer>, Error> + 'a;

/// What the thread that cleans knows of the pointers.
#[derive(Default)]
pub(super) struct Counts {
    tallies: Tallies,
    /// The database that was counted. A salvage changes pointers without a write.
    database: Weak<Database>,
    /// The segments that were reported as missing or truncated.
    lost: BTreeSet<u64>,
}

impl RocksEngine {
    /// Takes a step through the pointers that were never read, and reports the dangling ones. Returns whether any are left.
    pub(crate) fn count_unread(&self) -> Result<bool, Error> {
        let counts = &mut *self.counts.lock();
        self.mark_changes(counts);
        if counts.tallies.written_pointers() >= POINTERS_PER_PASS {
            self.request_pass();
        }
        if counts.tallies.unread().is_none() {
            return Ok(false);
        }
        self.with_database(|_| {
            let no_write = self.writes.write();
            let db = self.mark_changes(counts);
            let (mut reader, segments) = (PointerReader::new(&db), self.values.segments());
            drop(no_write);
            for _ in 0..RANGES_PER_STEP {
                let Some(range) = counts.tallies.unread() else { break };
                // A pointer that does not decode is reported by the read of its block.
                let (tally, rest) = reader.count(range, &mut |_, row| {
                    Ok(ValuePointer::decode(row)
                        .inspect(|place| self.check_pointer(*place, &segments, &mut counts.lost)))
                })?;
                counts.tallies.record(range.start, tally, rest);
            }
            Ok(counts.tallies.unread().is_some())
        })
    }

    /// Seals the full segments, and counts the live bytes of all. Calls `between` after each range that it reads.
    pub(super) fn count_live(&self, between: &mut dyn FnMut()) -> Result<Census, Error> {
        let counts = &mut *self.counts.lock();
        self.with_database(|_| {
            self.values.seal_full();
            let mut census = self.values.census();
            let no_write = self.writes.write();
            let db = self.mark_changes(counts);
            let mut reader = PointerReader::new(&db);
            drop(no_write);
            if counts.tallies.begin_pass(POINTERS_PER_PASS) {
                self.request_pass();
            }
            let mut from = Position::default();
            while let Some(range) = counts.tallies.next_outdated(from) {
                let (tally, rest) =
                    reader.count(range, &mut |key, row| decode_pointer(key, row).map(Some))?;
                counts.tallies.record(range.start, tally, rest);
                from = range.start;
                between();
            }
            counts.tallies.live().for_each(|(segment, bytes)| census.count(segment, bytes));
            Ok(census)
        })
    }

    /// Visits the pointers of the ranges in which the last count has found these segments. The next one reads them again.
    pub(super) fn each_pointer_near(
        &self,
        segments: &BTreeSet<u64>,
        visit: &mut PointerVisitor<'_>,
    ) -> Result<(), Error> {
        let ranges = self.counts.lock().tallies.outdate_segments(segments);
        self.with_database(|db| {
            let mut reader = PointerReader::new(db);
            for range in &ranges {
                reader.skip_to(range.start);
                while let Some((key, row)) = reader.row_before(range.end)? {
                    visit(key, decode_pointer(key, row)?)?;
                    reader.rows.next();
                }
            }
            Ok(())
        })
    }

    /// Returns the database that the tallies now belong to.
    fn mark_changes(&self, counts: &mut Counts) -> Arc<Database> {
        let (db, changes) = (self.db(), std::mem::take(&mut *self.pointer_changes.lock()));
        if counts.database.as_ptr() != Arc::as_ptr(&db) {
            (counts.database, counts.tallies) = (Arc::downgrade(&db), Tallies::default());
        }
        counts.tallies.mark(&changes);
        db
    }
}

/// Reads ascending ranges of pointers as they were at its creation.
struct PointerReader<'a> {
    rows: DBRawIterator<'a>,
    is_started: bool,
}

impl<'a> PointerReader<'a> {
    fn new(db: &'a Database) -> Self {
        disable_perf_counters();
        let mut options = ReadOptions::default();
        options.fill_cache(false);
        Self { rows: db.raw_iterator_cf_opt(db.pointers(), options), is_started: false }
    }

    /// Counts a range. If that has grown too large, also returns where its rest begins.
    fn count(
        &mut self,
        range: PointerRange,
        decode: &mut Decode<'_>,
    ) -> Result<(RangeTally, Option<Position>), Error> {
        let (mut live, mut pointers, mut accuracy) = (BTreeMap::<u64, u64>::new(), 0, Accuracy::Exact);
        let (mut last, mut rest) = (range.start, None);
        self.skip_to(range.start);
        while let Some((key, row)) = self.row_before(range.end)? {
            let position = Position::of(key);
            if pointers >= RANGE_POINTERS && position > last {
                rest = Some(position);
                break;
            }
            match decode(key, row)? {
                Some(place) => *live.entry(place.segment).or_default() += u64::from(place.len),
                None => accuracy = Accuracy::Outdated,
            }
            last = position;
            pointers += 1;
            self.rows.next();
        }
        Ok((RangeTally { accuracy, pointers, live: live.into_iter().collect() }, rest))
    }

    /// Never seeks back, or each emptied range would step over the tombstones of all that follow it.
    fn skip_to(&mut self, start: Position) {
        if !self.is_started || self.rows.key().is_some_and(|key| Position::of(key) < start) {
            self.is_started = true;
            self.rows.seek(start.first_key());
        }
    }

    fn row_before(&self, end: Option<Position>) -> Result<Option<Row<'_>>, Error> {
        let row = self.rows.item();
        if row.is_none() {
            // An iterator stops at corruption as it does at the end.
            self.rows.status()?;
        }
        Ok(row.filter(|(key, _)| end.is_none_or(|end| Position::of(key) < end)))
    }
}

#[cfg(test)]
mod tests;
