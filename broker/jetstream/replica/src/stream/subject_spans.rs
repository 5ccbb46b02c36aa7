//! Builds a replica's subject spans in the background, and serves them to searches (broker/design/reads.md).
//!
//! Hot path: a batch of applied entries costs one comparison. A stream has a task only while its spans may be out of date.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use levee_broker_core::stream::{ReadFailed, SpanDraft, SpanPlan, SubjectSpan, SubjectSpans};
use levee_runtime::blocking::run_blocking;
use levee_runtime::{clock, tasks};
use levee_storage::{SpanOrigin, StoredSpan};

use crate::consumer::ScanPermits;
use crate::stream::{RELOADING, Replica, StoredMessages, read_failed};

/// The pause before each round, in which a work queue removes most of its messages.
const ROUND_INTERVAL: Duration = Duration::from_secs(1);
/// A stream that stores more messages in that pause is busy. It gets one long span in each round, so that its publishers
/// lose almost no CPU time, and the rest later.
const BUSY_MESSAGES: u64 = 32 << 10;
/// The pause after a failure, such as a corrupt block or a full disk.
const RETRY_INTERVAL: Duration = Duration::from_secs(60);

/// Starts the task that builds a stream's spans whenever there may be work for it.
pub(super) struct SpanBuilder {
    task: Arc<Task>,
    /// The revision of the stream and the number of deleted spans at the last request.
    requested_at: Option<((u64, u64, bool), u64)>,
}

struct Task {
    /// Weak, so that a closed replica can be opened again.
    replica: Weak<Replica>,
    permits: Arc<ScanPermits>,
    /// Set when there may be new work since the current round began.
    requested: AtomicBool,
    running: AtomicBool,
}

/// Why a round has ended early.
enum Stop {
    Closed,
    Failed(ReadFailed),
}

impl SpanBuilder {
    pub(super) fn new(replica: &Arc<Replica>, permits: Arc<ScanPermits>) -> Self {
        let (requested, running) = Default::default();
        let task = Arc::new(Task { replica: Arc::downgrade(replica), permits, requested, running });
        let mut builder = Self { task, requested_at: None };
        builder.on_applied(replica);
        builder
    }

    /// Requests a round if the stream has changed enough since the last request.
    pub(super) fn on_applied(&mut self, replica: &Replica) {
        let revision = replica.machine.read().span_revision();
        let now = revision.map(|revision| (revision, replica.messages.subject_span_deletions()));
        if std::mem::replace(&mut self.requested_at, now) == now {
            return;
        }
        self.task.requested.store(true, Ordering::SeqCst);
        if !self.task.running.swap(true, Ordering::SeqCst) {
            tasks::spawn("build subject spans", Arc::clone(&self.task).run());
        }
    }
}

impl Task {
    async fn run(self: Arc<Self>) {
        loop {
            match self.round().await {
                Ok(true) => {}
                Ok(false) => continue,
                Err(Stop::Closed) => return,
                Err(Stop::Failed(error)) => {
                    let group = self.replica.upgrade().map(|replica| replica.group_id.0);
                    tracing::debug!(group, "cannot index the subjects of messages yet: {error}");
                    tokio::time::sleep(RETRY_INTERVAL).await;
                    continue;
                }
            }
            self.running.store(false, Ordering::SeqCst);
            // A request in between saw `running` set and relies on this task.
            if !self.requested.load(Ordering::SeqCst) || self.running.swap(true, Ordering::SeqCst) {
                return;
            }
        }
    }

    /// Builds the missing spans. False if some are left for the next round.
    async fn round(&self) -> Result<bool, Stop> {
        let before = self.last_seq()?;
        tokio::time::sleep(ROUND_INTERVAL).await;
        self.requested.store(false, Ordering::SeqCst);
        loop {
            let drafts = self.with_replica(next_drafts)?;
            if drafts.is_empty() {
                return Ok(true);
            }
            for draft in drafts {
                let is_busy = self.last_seq()?.saturating_sub(before) > BUSY_MESSAGES;
                if is_busy && draft.is_short() {
                    return Ok(false);
                }
                if !self.build(draft).await? || is_busy {
                    return Ok(false);
                }
            }
        }
    }

    /// A node builds one span at a time, and pauses for as long as it has worked. Returns whether it was stored.
    async fn build(&self, mut draft: SpanDraft) -> Result<bool, Stop> {
        // The semaphore is never closed.
        let _permit = self.permits.subject_spans.acquire().await;
        let generation = self.with_replica(|replica| Ok(replica.messages.generation()))?;
        loop {
            let begun = clock::monotonic();
            let is_complete = self
                .with_replica(|replica| run_blocking(|| draft.advance(&StoredMessages(&replica.messages))))?;
            tokio::time::sleep(clock::monotonic() - begun).await;
            if is_complete {
                return self.with_replica(|replica| run_blocking(|| store(replica, draft, generation)));
            }
        }
    }

    fn last_seq(&self) -> Result<u64, Stop> {
        self.with_replica(|replica| Ok(replica.read(|machine, _| machine.last_seq().0)))
    }

    fn with_replica<T>(&self, work: impl FnOnce(&Replica) -> Result<T, ReadFailed>) -> Result<T, Stop> {
        let replica = self.replica.upgrade().ok_or(Stop::Closed)?;
        work(&replica).map_err(Stop::Failed)
    }
}

/// Deletes the obsolete spans, and returns the next ones to build.
fn next_drafts(replica: &Replica) -> Result<Vec<SpanDraft>, ReadFailed> {
    let SpanPlan { obsolete, drafts } = replica.read(|machine, _| machine.plan_spans(replica));
    for span in obsolete {
        replica.messages.delete_subject_span(stored(span)).map_err(read_failed)?;
    }
    Ok(drafts)
}

/// Stores a draft whose messages were all read from this generation. False if a snapshot replaces them.
fn store(replica: &Replica, draft: SpanDraft, generation: u32) -> Result<bool, ReadFailed> {
    let is_stored = replica.read(|machine, _| {
        let applied_next = replica.applied_next.load(Ordering::Acquire);
        if applied_next == RELOADING || replica.messages.generation() != generation {
            return Ok(false);
        }
        let lacking = || ReadFailed::Other("the store lacks live messages".into());
        let (span, parts) = draft.finish(machine).ok_or_else(lacking)?;
        let origin = SpanOrigin { generation, applied_next };
        replica.messages.put_subject_span(stored(span), parts, origin).map(|()| true).map_err(read_failed)
    })?;
    replica.messages.wait_for_subject_spans().map_err(read_failed)?;
    Ok(is_stored)
}

impl SubjectSpans for StoredMessages<'_> {
    fn span_from(&self, seq: u64) -> Option<SubjectSpan> {
        let StoredSpan { first, last, messages } = self.0.subject_span_from(seq)?;
        Some(SubjectSpan { first, last, messages })
    }

    fn part(&self, span: SubjectSpan, part: u8) -> Option<Bytes> {
        self.0.subject_span_part(stored(span), part)
    }
}

impl SubjectSpans for Replica {
    fn span_from(&self, seq: u64) -> Option<SubjectSpan> {
        StoredMessages(&self.messages).span_from(seq)
    }

    fn part(&self, span: SubjectSpan, part: u8) -> Option<Bytes> {
        StoredMessages(&self.messages).part(span, part)
    }
}

fn stored(SubjectSpan { first, last, messages }: SubjectSpan) -> StoredSpan {
    StoredSpan { first, last, messages }
}

#[cfg(test)]
mod tests;
