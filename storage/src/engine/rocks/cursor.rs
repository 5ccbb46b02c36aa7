//! Cursors over a table, and over blocks, which are split between their table and the value log.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use rocksdb::{DBRawIterator, ReadOptions};

use super::{RocksEngine, decode_pointer};
use crate::engine::keys::KeyRange;
use crate::engine::{Cursor, Row, Scan};
use crate::error::Error;
use crate::values::{Segments, ValuePin};

const BULK_READAHEAD_BYTES: usize = 2 << 20;

pub(super) struct RocksCursor<'a> {
    iterator: DBRawIterator<'a>,
    how: Scan,
    started: bool,
    /// Whether the iterator is already at the next row.
    is_ahead: bool,
}

impl<'a> RocksCursor<'a> {
    pub(super) fn new(iterator: DBRawIterator<'a>, how: Scan) -> Self {
        Self { iterator, how, started: false, is_ahead: false }
    }

    /// Seeks to the first row now, so that a failure shows before the cursor is handed out.
    pub(super) fn started(mut self) -> Result<Self, Error> {
        self.advance()?;
        self.is_ahead = true;
        Ok(self)
    }

    fn advance(&mut self) -> Result<(), Error> {
        if std::mem::take(&mut self.is_ahead) {
            return Ok(());
        }
        match (self.started, self.how) {
            (false, Scan::Forward | Scan::Bulk) => self.iterator.seek_to_first(),
            (false, Scan::Backward) => self.iterator.seek_to_last(),
            (true, _) if !self.iterator.valid() => return Ok(()),
            (true, Scan::Forward | Scan::Bulk) => self.iterator.next(),
            (true, Scan::Backward) => self.iterator.prev(),
        }
        self.started = true;
        if !self.iterator.valid() {
            // An iterator stops at corruption as it does at the end; only the status distinguishes them.
            self.iterator.status()?;
        }
        Ok(())
    }
}

impl Cursor for RocksCursor<'_> {
    fn next(&mut self) -> Result<Option<Row<'_>>, Error> {
        self.advance()?;
        Ok(self.iterator.item())
    }
}

/// Always bounded: an unbounded iterator walks over the tombstones of other groups.
pub(super) fn read_options(range: &KeyRange, how: Scan) -> ReadOptions {
    let mut options = ReadOptions::default();
    options.set_iterate_lower_bound(range.from.as_slice());
    options.set_iterate_upper_bound(range.to.as_slice());
    if how == Scan::Bulk {
        super::database::disable_perf_counters();
        options.set_readahead_size(BULK_READAHEAD_BYTES);
        // A replay of a large stream must not evict everything else from the cache.
        options.fill_cache(false);
    }
    options
}

/// Merges, in key order, the blocks stored in the table and those stored in the value log.
pub(super) struct BlocksCursor<'a> {
    inline: RocksCursor<'a>,
    pointers: RocksCursor<'a>,
    reader: ValueReader<'a>,
    at: At,
    value: Bytes,
}

/// The cursor that produced the last row.
#[derive(Clone, Copy, Eq, PartialEq)]
enum At {
    Start,
    Inline,
    Pointers,
}

impl<'a> BlocksCursor<'a> {
    /// `reader` must have been created before the iterators.
    pub(super) fn new(inline: RocksCursor<'a>, places: RocksCursor<'a>, reader: ValueReader<'a>) -> Self {
        Self { inline, pointers: places, reader, at: At::Start, value: Bytes::new() }
    }

    fn advance(&mut self) -> Result<(), Error> {
        if self.at != At::Pointers {
            self.inline.advance()?;
        }
        if self.at != At::Inline {
            self.pointers.advance()?;
        }
        // A block that moved between the creation of the two iterators is in both.
        if self.inline.iterator.key().is_some_and(|key| self.pointers.iterator.key() == Some(key)) {
            self.inline.advance()?;
        }
        let backward = self.inline.how == Scan::Backward;
        self.at = match (self.inline.iterator.key(), self.pointers.iterator.key()) {
            (Some(inline), Some(place)) if (inline < place) != backward => At::Inline,
            (Some(_), None) => At::Inline,
            _ => At::Pointers,
        };
        Ok(())
    }
}

impl Cursor for BlocksCursor<'_> {
    fn next(&mut self) -> Result<Option<Row<'_>>, Error> {
        self.advance()?;
        if self.at == At::Inline {
            return Ok(self.inline.iterator.item());
        }
        let Some((key, row)) = self.pointers.iterator.item() else { return Ok(None) };
        self.value = self.reader.read(key, row)?;
        Ok(Some((key, &self.value)))
    }
}

/// Reads the values of one view.
#[derive(Clone)]
pub(super) struct ValueReader<'a> {
    engine: &'a RocksEngine,
    /// Captured before the view, so that segments which cleaning removes stay readable.
    segments: Segments,
    _pin: ValuePin,
}

impl<'a> ValueReader<'a> {
    pub(super) fn new(engine: &'a RocksEngine) -> Self {
        Self { segments: engine.values.segments(), _pin: engine.values.pins().pin(), engine }
    }

    /// Releases all segments but the `needed` ones, and adds those of them that were created just before the
    /// view.
    pub(super) fn keep_only(&mut self, needed: &BTreeSet<u64>) {
        let newest = self.engine.values.segments();
        let segment = |number: &u64| self.segments.get(number).or_else(|| newest.get(number)).cloned();
        let kept = needed.iter().filter_map(|number| Some((*number, segment(number)?)));
        self.segments = Arc::new(kept.collect());
    }

    pub(super) fn read(&self, key: &[u8], row: &[u8]) -> Result<Bytes, Error> {
        let place = decode_pointer(key, row)?;
        let value = match self.segments.get(&place.segment) {
            Some(segment) => self.engine.read_value(key, segment, place).map(Some),
            // The segment was created after the view's segments were captured.
            None => self.engine.values.read(place),
        };
        super::map_read_error(key, place, value)?
            .ok_or_else(|| super::lost_value_error(key, place, "the file is missing"))
    }
}
