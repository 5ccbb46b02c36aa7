//! Copies of the messages that an origin removes between a cut and the moment when they are sent.
//!
//! Without them, a key that is overwritten faster than the link delivers would never reach the standby.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use levee_protocol::feed::Update;
use levee_protocol::ids::Seq;
use levee_protocol::record::{Block, BlockBuilder, Record, RecordRef};
use levee_protocol::time::Timestamp;

use super::seed::{finished, is_full, push};
use crate::mirror::server::{WHOLE_BATCH_BYTES_MAX, continues_batch};
use crate::stream::MessageView;

/// The copies of one feed.
const FEED_BYTES_MAX: usize = 64 << 20;
/// The approximate memory overhead of a copy.
const COPY_BYTES: usize = 256;

/// The memory that a server's feeds share for their copies.
#[derive(Debug)]
pub struct CopyBudget(AtomicUsize);

impl CopyBudget {
    /// A budget of so many bytes.
    #[must_use]
    pub fn new(bytes: usize) -> Self {
        Self(AtomicUsize::new(bytes))
    }

    fn take(&self, bytes: usize) -> bool {
        self.0.try_update(Ordering::Relaxed, Ordering::Relaxed, |left| left.checked_sub(bytes)).is_ok()
    }

    fn give_back(&self, bytes: usize) {
        self.0.fetch_add(bytes, Ordering::Relaxed);
    }
}

impl Default for CopyBudget {
    fn default() -> Self {
        Self::new(4 * FEED_BYTES_MAX)
    }
}

/// The unsent part of a cut. The stream adds to it while it applies commands, and the feed takes from it.
#[derive(Debug)]
pub(crate) struct Retained(Mutex<Copies>);

#[derive(Debug)]
struct Copies {
    /// The unsent sequences of the cut.
    next: u64,
    last: u64,
    records: BTreeMap<u64, Record>,
    bytes: usize,
    budget: Arc<CopyBudget>,
    /// A message could not be copied, so the cut can no longer be reached.
    is_incomplete: bool,
}

impl Retained {
    pub(super) fn new(next: u64, last: u64, budget: Arc<CopyBudget>) -> Self {
        Self(Mutex::new(Copies {
            next,
            last,
            records: BTreeMap::new(),
            bytes: 0,
            budget,
            is_incomplete: false,
        }))
    }

    /// The last sequence of the cut, unless it can no longer be reached.
    pub(super) fn last(&self) -> Option<u64> {
        let copies = self.lock();
        (!copies.is_incomplete).then_some(copies.last)
    }

    /// Copies the unsent messages among `runs`, which `view` still has.
    pub(crate) fn on_removed(
        &self,
        mut runs: impl Iterator<Item = (u64, u64)>,
        erased: &[Seq],
        view: &dyn MessageView,
    ) {
        let mut copies = self.lock();
        if copies.is_incomplete {
            return;
        }
        let unsent = copies.next..=copies.last;
        if erased.iter().any(|seq| unsent.contains(&seq.0)) || !runs.all(|run| copies.copy(run, view)) {
            copies.is_incomplete = true;
            copies.release();
        }
    }

    /// Adds the copies to an update of the live messages, and ends it earlier if it grows too large.
    pub(super) fn complete(&self, update: &mut Update, now: Timestamp) {
        let mut copies = self.lock();
        if copies.records.first_key_value().is_some_and(|(seq, _)| *seq <= update.answer.through) {
            copies.merge(update, now);
        }
        copies.next = update.answer.through + 1;
    }

    fn lock(&self) -> MutexGuard<'_, Copies> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Copies {
    /// False if the messages do not fit, or can not be read now.
    fn copy(&mut self, (first, last): (u64, u64), view: &dyn MessageView) -> bool {
        let (first, last, known) = (first.max(self.next), last.min(self.last), self.records.len());
        let Some(count) = (last + 1).checked_sub(first).filter(|count| *count > 0) else { return true };
        if count > ((FEED_BYTES_MAX - self.bytes) / COPY_BYTES) as u64 {
            return false;
        }
        let read = if count == 1 {
            // A look-up does not read the rest of a large block.
            view.record(Seq(first)).map(|record| {
                if let Some(record) = record {
                    self.add(first, record.borrowed());
                }
            })
        } else {
            view.scan(Seq(first), &mut |seq, record| match seq.0 <= last && self.add(seq.0, record) {
                true => ControlFlow::Continue(()),
                false => ControlFlow::Break(()),
            })
        };
        read.is_ok() && (self.records.len() - known) as u64 == count
    }

    fn add(&mut self, seq: u64, record: RecordRef<'_>) -> bool {
        let bytes = copy_bytes(&record);
        let fits = self.bytes + bytes <= FEED_BYTES_MAX && self.budget.take(bytes);
        if fits {
            self.bytes += bytes;
            self.records.insert(seq, record.copied(Seq(seq)));
        }
        fits
    }

    fn merge(&mut self, update: &mut Update, now: Timestamp) {
        let mut answer = std::mem::take(&mut update.answer);
        let (seqs, sent) = (std::mem::take(&mut answer.seqs), std::mem::take(&mut answer.block));
        let sent = (!seqs.is_empty()).then(|| Block::parse_compared(sent).expect("the block was just built"));
        let records = sent.iter().flat_map(|block| (0..block.count()).map(|at| block.record(at)));
        let (mut live, mut block) = (seqs.into_iter().zip(records).peekable(), BlockBuilder::timed(0));
        loop {
            let end = live.peek().map_or(answer.through, |(seq, _)| *seq);
            let (seq, is_in_batch) =
                if let Some(copy) = self.records.first_entry().filter(|copy| *copy.key() <= end) {
                    let (seq, record) = copy.remove_entry();
                    push(&mut answer, &mut block, seq, &record.borrowed());
                    self.bytes -= copy_bytes(&record.borrowed());
                    self.budget.give_back(copy_bytes(&record.borrowed()));
                    (seq, continues_batch(&record.borrowed()))
                } else if let Some((seq, record)) = live.next() {
                    push(&mut answer, &mut block, seq, &record);
                    (seq, continues_batch(&record))
                } else {
                    break;
                };
            if is_full(&answer, &block) && !(is_in_batch && block.bytes() < WHOLE_BATCH_BYTES_MAX) {
                answer.through = seq;
                break;
            }
        }
        debug_assert!(
            self.records.first_key_value().is_none_or(|(seq, _)| *seq >= answer.through),
            "an update skips no retained message"
        );
        update.seeded = update.seeded.iter().map(|(first, last)| (first, last.min(answer.through))).collect();
        update.answer = finished(answer, block, now);
    }

    fn release(&mut self) {
        self.records = BTreeMap::new();
        self.budget.give_back(std::mem::take(&mut self.bytes));
    }
}

impl Drop for Copies {
    fn drop(&mut self) {
        self.release();
    }
}

fn copy_bytes(record: &RecordRef<'_>) -> usize {
    COPY_BYTES + record.framed_bytes()
}
