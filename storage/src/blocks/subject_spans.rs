//! The stored subject spans of a stream (broker/design/reads.md). Their parts are opaque here.
//!
//! ```text
//! block_index := 6 first_seq      -> last_seq u64 | messages u32 | parts u8 | applied_next u64 | crc32c u32
//!              | 7 first_seq part -> last_seq u64 | messages u32 | bytes | crc32c u32
//! ```
//!
//! Spans are derived data, so a snapshot omits them and an unreadable one is deleted. They are written outside of checkpoints.
//! A span that is newer than the checkpoint at a start is deleted too: it lacks messages that are live again until the log is
//! re-applied, and the log of an unsynced group may even continue differently.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use levee_protocol::reader::ByteReader;
use parking_lot::MutexGuard;

use crate::blocks::block_index::{TAG_SPAN, TAG_SPAN_PART, suffix};
use crate::blocks::messages::MessageStore;
use crate::checksummed::{append_checksum, strip_checksum};
use crate::engine::keys::{self, KeyRange, Keyspace, Table};
use crate::engine::{Durability, Scan};
use crate::error::Error;
use crate::version::FORMAT_SUBJECT_SPANS;
use crate::write::batch::Batch;
use crate::write::space::SpaceClass;

/// Identifies a stored span and its contents.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct StoredSpan {
    /// Its first sequence.
    pub first: u64,
    /// Its last sequence.
    pub last: u64,
    /// The number of messages that it lists.
    pub messages: u32,
}

impl StoredSpan {
    /// The start of all its rows, which tells them from those of a span that has replaced it.
    fn head(self) -> Vec<u8> {
        [&self.last.to_le_bytes()[..], &self.messages.to_le_bytes()].concat()
    }
}

/// Where a span's messages were read and when it was finished.
#[derive(Clone, Copy, Debug)]
pub struct SpanOrigin {
    /// [`MessageStore::generation`] before the first message was read.
    pub generation: u32,
    /// The log index up to which the state was applied, exclusive. May be 0 for the state of the last checkpoint.
    pub applied_next: u64,
}

/// The spans of one keyspace, as the table has them once all queued writes are done.
pub(crate) struct SpanTable {
    space: Keyspace,
    /// By their last sequence, with the number of their parts.
    spans: BTreeMap<u64, (StoredSpan, u8)>,
    /// The span whose write is queued, and its parts.
    unwritten: Option<(StoredSpan, Vec<Bytes>)>,
}

impl SpanTable {
    pub(crate) fn empty(space: Keyspace) -> Self {
        Self { space, spans: BTreeMap::new(), unwritten: None }
    }

    fn span_from(&self, seq: u64) -> Option<StoredSpan> {
        self.spans.range(seq..).next().map(|(_, (span, _))| *span)
    }

    /// Removes the spans that overlap an inclusive range, and returns the batch that deletes their rows.
    fn remove(&mut self, first: u64, last: u64) -> Batch {
        let mut batch = Batch::new();
        while let Some(span) = self.span_from(first).filter(|span| span.first <= last)
            && let Some((_, parts)) = self.spans.remove(&span.last)
        {
            delete_rows(&mut batch, self.space, span.first, parts);
        }
        batch
    }
}

impl MessageStore {
    /// Loads the spans. `checkpointed_next` is the log index up to which the last checkpoint is applied, exclusive. Call it
    /// before any entry is applied.
    pub fn load_subject_spans(&self, checkpointed_next: u64) -> Result<(), Error> {
        let mut table = self.spans.lock();
        let (space, mut batch) = (table.space, Batch::new());
        let range = KeyRange { from: space.tagged(TAG_SPAN, 0), to: space.tagged(TAG_SPAN + 1, 0) };
        let mut rows = self.storage.engine().scan(Table::BlockIndex, &range, Scan::Forward);
        while let Some((key, value)) = rows.next()? {
            let first = keys::trailing_number(key).unwrap_or(0);
            match decode(first, value) {
                Some((span, parts, applied_next)) if applied_next <= checkpointed_next => {
                    table.spans.insert(span.last, (span, parts));
                }
                other => delete_rows(&mut batch, space, first, other.map_or(u8::MAX, |(_, parts, _)| parts)),
            }
        }
        drop(rows);
        self.write_spans(table, batch)
    }

    /// The first span that ends at `seq` or later.
    #[must_use]
    pub fn subject_span_from(&self, seq: u64) -> Option<StoredSpan> {
        self.spans.lock().span_from(seq)
    }

    /// Reads a part of a span. `None` if the span is gone. An unreadable span is deleted.
    #[must_use]
    pub fn subject_span_part(&self, span: StoredSpan, part: u8) -> Option<Bytes> {
        let space = {
            let table = self.spans.lock();
            if let Some((_, parts)) = table.unwritten.as_ref().filter(|(unwritten, _)| *unwritten == span) {
                return parts.get(usize::from(part)).cloned();
            }
            table.space
        };
        let row = self.storage.engine().read(Table::BlockIndex, &space.key(&part_suffix(span.first, part)));
        let found = row.ok().flatten().and_then(|row| {
            let bytes = strip_checksum(&row)?.strip_prefix(&span.head()[..])?;
            Some(row.slice_ref(bytes))
        });
        if found.is_none() {
            // A failed store reports itself.
            let _ = self.delete_subject_span(span);
        }
        found
    }

    /// Stores a span in place of those in its range, unless a snapshot has replaced the messages that it was built from. No
    /// entry may be applied during the call. Call [`wait_for_subject_spans`](Self::wait_for_subject_spans) before the next one.
    pub fn put_subject_span(
        self: &Arc<Self>,
        span: StoredSpan,
        parts: Vec<Vec<u8>>,
        origin: SpanOrigin,
    ) -> Result<(), Error> {
        let count = u8::try_from(parts.len()).expect("a span has few parts");
        self.storage.admit(SpaceClass::Messages, parts.iter().map(|part| part.len() as u64).sum())?;
        let is_known_format = self.storage.format() >= FORMAT_SUBJECT_SPANS;
        let mut table = self.spans.lock();
        if !is_known_format || table.space.generation != origin.generation {
            return Ok(());
        }
        let (group, head) = (table.space.group, span.head());
        let mut batch = table.remove(span.first, span.last);
        let row = append_checksum([&head[..], &[count], &origin.applied_next.to_le_bytes()].concat());
        batch.put(group, Table::BlockIndex, &suffix(TAG_SPAN, span.first), &row);
        for (part, bytes) in (0..count).zip(&parts) {
            let row = append_checksum([&head[..], &bytes[..]].concat());
            batch.put(group, Table::BlockIndex, &part_suffix(span.first, part), &row);
        }
        table.spans.insert(span.last, (span, count));
        table.unwritten = Some((span, parts.into_iter().map(Bytes::from).collect()));
        let store = Arc::downgrade(self);
        batch.on_written(move || {
            if let Some(store) = store.upgrade() {
                store.spans.lock().unwritten.take_if(|(unwritten, _)| *unwritten == span);
            }
        });
        self.write_spans(table, batch)
    }

    /// Blocks until the changes to spans are written.
    pub fn wait_for_subject_spans(&self) -> Result<(), Error> {
        self.storage.caught_up()
    }

    /// Deletes a span, if it is still there.
    pub fn delete_subject_span(&self, span: StoredSpan) -> Result<(), Error> {
        self.delete_span_if(span.first, |stored| stored == span)
    }

    /// Changes whenever spans are deleted without being replaced.
    #[must_use]
    pub fn subject_span_deletions(&self) -> u64 {
        self.span_deletions.load(Ordering::Relaxed)
    }

    /// Changes when a snapshot replaces the messages.
    #[must_use]
    pub fn generation(&self) -> u32 {
        self.spans.lock().space.generation
    }

    /// Deletes the span that contains a sequence, if there is one and it is `unwanted`.
    pub(crate) fn delete_span_if(
        &self,
        seq: u64,
        unwanted: impl FnOnce(StoredSpan) -> bool,
    ) -> Result<(), Error> {
        let mut table = self.spans.lock();
        if !table.span_from(seq).is_some_and(|span| span.first <= seq && unwanted(span)) {
            return Ok(());
        }
        self.span_deletions.fetch_add(1, Ordering::Relaxed);
        let batch = table.remove(seq, seq);
        self.write_spans(table, batch)
    }

    /// Queues a change under the lock, so that the table changes in the same order as its copy in memory.
    fn write_spans(&self, table: MutexGuard<'_, SpanTable>, mut batch: Batch) -> Result<(), Error> {
        // A removed group's number may be in use again, with other messages.
        let is_open =
            self.storage.opened_group(self.group.id).is_some_and(|open| Arc::ptr_eq(&open, &self.group));
        if batch.is_empty() || !is_open {
            return Ok(());
        }
        batch.require_space(table.space);
        self.storage.enqueue(batch, Durability::Ordered)?;
        drop(table);
        self.storage.kick();
        Ok(())
    }
}

/// A span, the number of its parts and its `applied_next`.
fn decode(first: u64, value: &[u8]) -> Option<(StoredSpan, u8, u64)> {
    let mut fields = ByteReader::new(strip_checksum(value)?);
    let span = StoredSpan { first, last: fields.u64_le()?, messages: fields.u32_le()? };
    let decoded = (span, fields.u8()?, fields.u64_le()?);
    fields.end()?;
    (first <= span.last).then_some(decoded)
}

/// Deletes by key, because a range tombstone slows every later read of the table.
fn delete_rows(batch: &mut Batch, space: Keyspace, first: u64, parts: u8) {
    batch.delete(space.group, Table::BlockIndex, &suffix(TAG_SPAN, first));
    (0..parts).for_each(|part| batch.delete(space.group, Table::BlockIndex, &part_suffix(first, part)));
}

fn part_suffix(first: u64, part: u8) -> [u8; 10] {
    let mut key = [part; 10];
    key[..9].copy_from_slice(&suffix(TAG_SPAN_PART, first));
    key
}
