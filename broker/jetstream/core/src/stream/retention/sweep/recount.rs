//! A purge that keeps a small part of the stream counts that part in steps, and then removes the rest without reading it.
//!
//! Only the progress is replicated. A replica that was loaded meanwhile counts up to there again.

use std::ops::ControlFlow;

use foldhash::HashMap;

use crate::stream::index::subjects::IndexedMessage;
use crate::stream::messages::{Messages, Removals, indexed_bytes};
use crate::stream::reads::Reads;
use crate::stream::retention::purge::seq_after;
use crate::stream::view::ReadFailed;

/// At least this many messages must go for each one that stays.
const REMOVED_PER_KEPT_MIN: u64 = 4;
/// A step counts this many messages for each one that it could remove.
const COUNTED_PER_REMOVED: u64 = 2;

/// How far the kept messages are counted.
#[derive(Debug)]
pub(crate) struct Recount {
    /// The last counted sequence.
    pub(super) through: u64,
    /// How many messages were live up to there.
    pub(super) count: u64,
    totals: Totals,
}

/// What this replica has read.
#[derive(Debug, Default)]
struct Totals {
    through: u64,
    count: u64,
    bytes: u64,
    subjects: HashMap<Box<[u8]>, Kept>,
}

/// The kept messages of one subject.
#[derive(Debug)]
struct Kept {
    first: u64,
    count: u64,
    newest: IndexedMessage,
}

impl Recount {
    pub(crate) fn new(through: u64, count: u64) -> Self {
        Self { through, count, totals: Totals::default() }
    }

    /// Whether counting is still a correct and quick way to remove the messages up to `last`.
    pub(super) fn is_viable(&self, messages: &Messages, last: u64) -> bool {
        let kept = messages.count_from(last + 1);
        (1..=(messages.count - kept) / REMOVED_PER_KEPT_MIN).contains(&kept)
            && messages.live_within(last + 1, self.through) == self.count
            && messages.subjects.len() as u64 <= messages.sweeps.whole_max()
            && messages.tier.last().0 <= last
            && !messages.keep_history
            && !messages.sweeps.suspend_size_limits()
            && !messages.has_many_runs(last)
    }

    /// Counts further. At the stream's end, it removes the messages up to `last` and returns true.
    pub(super) fn step(
        &mut self,
        messages: &mut Messages,
        last: u64,
        reads: &Reads<'_>,
        removals: &mut Removals,
    ) -> Result<bool, ReadFailed> {
        self.through = seq_after(messages, self.through + 1, COUNTED_PER_REMOVED * messages.sweeps.step) - 1;
        self.count = messages.live_within(last + 1, self.through);
        let from = self.totals.through.max(last) + 1;
        self.totals.add(messages, from, self.through, reads)?;
        if self.totals.count != self.count {
            return Err(ReadFailed::Other(format!(
                "messages between {from} and {} should be stored and are not",
                self.through
            )));
        }
        if self.through < messages.last {
            return Ok(false);
        }
        for (first, last) in messages.deleted.runs_outside(messages.first, last) {
            removals.push(first, last);
        }
        messages.advance_to(last + 1);
        messages.log_start.truncate_below(last + 1);
        // Of no messages, which resets the totals too.
        messages.rebuild_index(0, reads)?;
        std::mem::take(&mut self.totals).install(messages);
        Ok(true)
    }
}

impl Totals {
    fn add(
        &mut self,
        messages: &Messages,
        from: u64,
        through: u64,
        reads: &Reads<'_>,
    ) -> Result<(), ReadFailed> {
        self.through = through;
        let Some(from) = messages.next_live(from) else { return Ok(()) };
        reads.scan(from, &mut |seq, record| {
            if (from..=through).contains(&seq) && messages.is_live(seq) {
                let bytes = record.stored_bytes(messages.storage);
                let newest = IndexedMessage { seq, bytes: indexed_bytes(bytes) };
                self.count += 1;
                self.bytes += bytes;
                if let Some(kept) = self.subjects.get_mut(record.subject) {
                    (kept.count, kept.newest) = (kept.count + 1, newest);
                } else {
                    self.subjects.insert(record.subject.into(), Kept { first: seq, count: 1, newest });
                }
            }
            if seq < through { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        })
    }

    /// Fills an empty index.
    fn install(self, messages: &mut Messages) {
        (messages.count, messages.bytes, messages.first_time_unknown) = (self.count, self.bytes, true);
        let mut subjects: Vec<_> = self.subjects.into_iter().collect();
        subjects.sort_unstable_by_key(|(_, kept)| kept.newest.seq);
        for (subject, kept) in subjects {
            let (position, ..) = messages.subjects.stored(&subject, kept.newest, false);
            let entry = &mut messages.subjects.entries[position as usize];
            (entry.first, entry.count) = (kept.first, kept.count);
        }
    }
}
