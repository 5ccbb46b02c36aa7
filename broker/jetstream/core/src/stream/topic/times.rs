//! Lookups by record time. Producers choose those times, so they are unordered, and the index keeps the highest one of each
//! span of sequences. It stays empty until a stream gets its first such record.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

use levee_protocol::command::Undecodable;
use levee_protocol::ids::Seq;
use levee_protocol::record::RecordRef;
use levee_protocol::time::Timestamp;
use levee_protocol::topic::{producer_time, record_time};

use crate::rows::{RowKind, RowReader, StateRow, number_of_key};
use crate::stream::{MessageView, ReadFailed, StreamMachine};

const SPAN: u64 = if cfg!(test) { 4 } else { 4096 };
/// How much one step of a search reads.
const STEP_BYTES: usize = 4 << 20;

#[derive(Debug, Default)]
pub(crate) struct TimeIndex {
    /// From feature level 3 on.
    pub(crate) is_enabled: bool,
    /// By span, an upper bound for its times in milliseconds. Earlier spans have only stored times, which ascend.
    highest: BTreeMap<u64, i64>,
    dirty: BTreeSet<u64>,
}

impl TimeIndex {
    /// Hot path: adds a stream's newest message. `first` is its oldest.
    #[inline]
    pub(crate) fn append(&mut self, first: u64, seq: u64, record: &RecordRef<'_>) {
        let own = producer_time(record.header).filter(|_| self.is_enabled);
        if own.is_some() || !self.highest.is_empty() {
            self.raise(first, seq, own, record.timestamp.millis());
        }
    }

    fn raise(&mut self, first: u64, seq: u64, own: Option<i64>, stored: i64) {
        let (span, time) = (seq / SPAN, own.unwrap_or(stored));
        let time = match self.highest.last_key_value() {
            Some((last, highest)) if *last == span && *highest >= time => return,
            Some(_) => time,
            // The span may have earlier messages, which were not indexed.
            None => time.max(stored),
        };
        self.highest.insert(span, time);
        self.dirty.insert(span);
        while let Some(oldest) = self.highest.first_entry().filter(|oldest| *oldest.key() < first / SPAN) {
            self.dirty.insert(oldest.remove_entry().0);
        }
    }

    fn row(&self, span: u64) -> StateRow {
        let value = self.highest.get(&span).map(|time| time.to_le_bytes().into());
        StateRow { kind: RowKind::TimeSpan, key: span.to_be_bytes().into(), value }
    }

    pub(crate) fn dirty_rows(&mut self, rows: &mut Vec<StateRow>) {
        rows.extend(std::mem::take(&mut self.dirty).into_iter().map(|span| self.row(span)));
    }

    pub(crate) fn all_rows(&self, rows: &mut Vec<StateRow>) {
        rows.extend(self.highest.keys().map(|span| self.row(*span)));
    }

    pub(crate) fn load_row(&mut self, key: &[u8], value: &[u8]) -> Result<(), Undecodable> {
        let time = i64::from_le_bytes(RowReader::new(RowKind::TimeSpan, value).bytes()?);
        self.highest.insert(number_of_key(RowKind::TimeSpan, key)?, time);
        Ok(())
    }
}

/// A search that takes short steps, between which the stream may change.
#[derive(Debug)]
pub struct TimeSearch {
    /// `None` seeks the highest time.
    at_least: Option<i64>,
    /// Ranges of sequences that are left, each with the bound on its times. The last is next.
    ranges: Vec<(i64, std::ops::Range<u64>)>,
    found: Option<(Seq, i64)>,
}

impl TimeSearch {
    /// Seeks the first record with at least this time in milliseconds, or without one, a record with the highest time.
    pub fn new(
        machine: &StreamMachine,
        view: &dyn MessageView,
        at_least: Option<i64>,
    ) -> Result<Self, ReadFailed> {
        let (messages, index) = (&machine.messages, &machine.messages.times.highest);
        let indexed_from = index.first_key_value().map_or(messages.last + 1, |(span, _)| span * SPAN);
        let unindexed_from = match at_least {
            Some(millis) => machine.first_since(Timestamp(millis.saturating_mul(1_000_000)), view)?.0,
            None => messages.deleted.previous_outside(indexed_from.saturating_sub(1)),
        };
        let spans = index.iter().rev().filter(|(_, highest)| Some(**highest) >= at_least);
        let mut ranges: Vec<_> =
            spans.map(|(span, highest)| (*highest, span * SPAN..(span + 1) * SPAN)).collect();
        ranges.push((i64::MAX, unindexed_from..indexed_from));
        if at_least.is_none() {
            ranges.sort_by_key(|(highest, _)| *highest);
        }
        Ok(Self { at_least, ranges, found: None })
    }

    /// Breaks with the record's sequence and time. A step that fails can be repeated.
    pub fn step(
        &mut self,
        machine: &StreamMachine,
        view: &dyn MessageView,
    ) -> Result<ControlFlow<Option<(Seq, i64)>>, ReadFailed> {
        let Self { at_least, ranges, found } = self;
        let is_final = |found: Option<(Seq, i64)>, bound| {
            found.is_some_and(|(_, time)| at_least.is_some() || time >= bound)
        };
        let Some((bound, range)) = ranges.last_mut().filter(|(bound, _)| !is_final(*found, *bound)) else {
            return Ok(ControlFlow::Break(*found));
        };
        let visible = machine.visible_with_expired().with_uncommitted();
        let Some(from) = visible.next_candidate(Seq(range.start)).filter(|from| from.0 < range.end) else {
            ranges.pop();
            return Ok(ControlFlow::Continue(()));
        };
        let mut bytes = 0;
        visible.scan(from, Seq(u64::MAX), view, |scanned| {
            let seq = scanned.seq;
            if seq.0 >= range.end || bytes >= STEP_BYTES || is_final(*found, *bound) {
                return ControlFlow::Break(());
            }
            if let Some(time) = scanned.record.map(|record| record_time(&record))
                && Some(time) >= *at_least
                && found.is_none_or(|(_, best)| time > best)
            {
                *found = Some((seq, time));
            }
            (range.start, bytes) = (seq.0 + 1, bytes + scanned.bytes);
            ControlFlow::Continue(())
        })?;
        Ok(ControlFlow::Continue(()))
    }
}
