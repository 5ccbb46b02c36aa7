//! Detects that a replica cannot read its stored messages, so that its group moves leadership to one that can
//! (broker/design/raft.md). Corrupt blocks and records are left to the repair, which marks the replica itself.
//!
//! The first failed read marks the replica and is then retried in the background. The mark is cleared when
//! that read succeeds: the fault was transient, the message was removed or tiered, or a snapshot replaced it.

use std::ops::ControlFlow;
use std::sync::{Arc, Weak};
use std::time::Duration;

use levee_broker_core::stream::{MessageView, ReadFailed, SubjectSpans};
use levee_protocol::ids::Seq;
use levee_protocol::record::summary::RecordSummary;
use levee_protocol::record::{Record, RecordRef};
use levee_raft::Group;
use levee_runtime::blocking::run_blocking;
use levee_runtime::tasks;
use levee_storage::MessageStore;

use crate::stream::Replica;
use crate::stream::repair_wait::RepairedMessages;

const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// A replica's stored messages, with failed reads reported to its group.
pub(super) struct MonitoredMessages<'a>(pub(super) &'a Replica);

/// A read that failed, and where.
#[derive(Clone, Copy)]
enum FailedRead {
    Record(Seq),
    Scan(Seq),
    Outlines(Seq),
}

impl MessageView for MonitoredMessages<'_> {
    fn record(&self, seq: Seq) -> Result<Option<Record>, ReadFailed> {
        let record = RepairedMessages(self.0).record(seq);
        record.map_err(|error| self.report(FailedRead::Record(seq), error))
    }

    fn scan(
        &self,
        from: Seq,
        visit: &mut dyn FnMut(Seq, RecordRef<'_>) -> ControlFlow<()>,
    ) -> Result<(), ReadFailed> {
        let mut next = from;
        let scanned = RepairedMessages(self.0).scan(from, &mut |seq, record| {
            next = Seq(seq.0 + 1);
            visit(seq, record)
        });
        scanned.map_err(|error| self.report(FailedRead::Scan(next), error))
    }

    fn subject_spans(&self) -> Option<&dyn SubjectSpans> {
        Some(self.0)
    }

    fn outlines(
        &self,
        from: Seq,
        visit: &mut dyn FnMut(Seq, RecordSummary<'_>) -> ControlFlow<()>,
    ) -> Result<(), ReadFailed> {
        let mut next = from;
        let scanned = RepairedMessages(self.0).outlines(from, &mut |seq, outline| {
            next = Seq(seq.0 + 1);
            visit(seq, outline)
        });
        scanned.map_err(|error| self.report(FailedRead::Outlines(next), error))
    }
}

impl MonitoredMessages<'_> {
    /// Returns the error for clients. That of the store may name files.
    fn report(&self, read: FailedRead, error: ReadFailed) -> ReadFailed {
        let ReadFailed::Other(cause) = &error else { return error };
        self.mark_unreadable(read, cause);
        ReadFailed::Other("the server's log has the cause".to_owned())
    }

    fn mark_unreadable(&self, read: FailedRead, error: &str) {
        let Some(group) = self.0.group.get() else { return };
        if !group.set_unreadable(true) {
            return;
        }
        let stream = self.0.assignment().config.name.clone();
        tracing::error!("this server's replica of stream '{stream}' cannot read its messages: {error}");
        tasks::spawn(
            "repeat a failed read",
            retry(read, Arc::downgrade(&self.0.messages), group.clone(), stream),
        );
    }
}

/// Runs until the read succeeds or the replica is closed.
async fn retry(read: FailedRead, messages: Weak<MessageStore>, group: Group, stream: String) {
    loop {
        tokio::time::sleep(RETRY_INTERVAL).await;
        let Some(messages) = messages.upgrade() else { break };
        if run_blocking(|| read.succeeds(&messages)) {
            tracing::info!("this server's replica of stream '{stream}' reads its messages again");
            break;
        }
    }
    group.set_unreadable(false);
}

impl FailedRead {
    fn succeeds(self, messages: &Arc<MessageStore>) -> bool {
        let read = match self {
            Self::Record(seq) => messages.record(seq).map(drop),
            Self::Scan(from) => messages.scan(from, &mut |_, _| ControlFlow::Break(())),
            Self::Outlines(from) => messages.summaries(from, &mut |_, _| ControlFlow::Break(())),
        };
        matches!(read, Ok(()) | Err(levee_storage::Error::Tiered(_)))
    }
}
