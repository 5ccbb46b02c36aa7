//! The state machine's read access to the messages stored before the current command.

use std::ops::ControlFlow;

use levee_protocol::api::skip::name_sequences;
use levee_protocol::ids::Seq;
use levee_protocol::record::summary::RecordSummary;
use levee_protocol::record::{Record, RecordRef};

use crate::stream::{SubjectSpans, WantedTally};
use crate::threshold::Threshold;

/// Outlines per time slice: some milliseconds, if they are in memory.
pub(crate) const SCAN_BUDGET: Threshold<u64> =
    Threshold::new("scan.budget", if cfg!(test) { 4096 } else { 32 << 10 }, 4);

/// Stored messages. May still return removed messages; the state machine knows which are live.
pub trait MessageView {
    /// The message with this sequence.
    fn record(&self, seq: Seq) -> Result<Option<Record>, ReadFailed>;

    /// Visits stored messages with sequence `from` and above, in order, until the visitor breaks.
    fn scan(
        &self,
        from: Seq,
        visit: &mut dyn FnMut(Seq, RecordRef<'_>) -> ControlFlow<()>,
    ) -> Result<(), ReadFailed>;

    /// Like `scan`, but without message contents, which makes it much cheaper for a store.
    fn outlines(
        &self,
        from: Seq,
        visit: &mut dyn FnMut(Seq, RecordSummary<'_>) -> ControlFlow<()>,
    ) -> Result<(), ReadFailed> {
        self.scan(from, &mut |seq, record| visit(seq, record.into()))
    }

    /// The subject spans that are stored with the messages.
    fn subject_spans(&self) -> Option<&dyn SubjectSpans> {
        None
    }

    /// Charges work that costs as much as this many outlines to the scan budget. Fails if the search must yield, to resume at
    /// `next`.
    fn spend_scan_budget(&self, _outlines: u64, _next: Seq) -> Result<(), ReadFailed> {
        Ok(())
    }

    /// Raises the scan budget to at least this many messages, to match the cost of a subject index lookup
    /// that the search makes.
    fn raise_scan_budget(&self, _messages: u64) {}

    /// How many outlines a budgeted scan may read before it releases the stream. At least one.
    fn scan_budget(&self) -> u64 {
        SCAN_BUDGET.get()
    }

    /// Fails with [`ReadFailed::Uncached`] if the reader builds this tally, and then repeats the read. Otherwise the query
    /// examines the subjects in one piece.
    fn miss_tally(&self, _wanted: WantedTally) -> Result<(), ReadFailed> {
        Ok(())
    }

    /// If this read is being repeated, the stream's first and last sequence at its first attempt.
    fn first_bounds(&self) -> Option<(Seq, Seq)> {
        None
    }
}

impl dyn MessageView + '_ {
    /// If `error` is that of an uncached message, has these stored messages loaded with it, which saves attempts.
    pub fn load_also(&self, error: &ReadFailed, seqs: impl Iterator<Item = Seq>) {
        if error.is_uncached() {
            seqs.for_each(|seq| drop(self.record(seq)));
        }
    }
}

/// The disk failed or expected data is missing. Never a rejection: the group stops and reports the error.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
pub enum ReadFailed {
    /// The messages from the first to the last sequence are corrupt here, and may yet be repaired.
    #[error("corruption in {} is being repaired", name_sequences(&[(*.0, *.1)]))]
    Repairing(Seq, Seq),
    /// The messages from the first to the last sequence are corrupt on every replica.
    #[error("corruption in {}, and no replica has a good copy; see `levee skip`", name_sequences(&[(*.0, *.1)]))]
    Lost(Seq, Seq),
    /// The replica has lost rows of its store, and is about to be rebuilt.
    #[error("this replica is being rebuilt")]
    Rebuilding,
    /// The contents of the message with this sequence are in the object store. Apply rules read only its outline.
    #[error("message {0} is in the object store")]
    Tiered(Seq),
    /// The message is not in memory. The reader releases the stream's lock, loads it, and repeats the read.
    #[error("a stored message is not in memory")]
    Uncached,
    /// Any other failure, with its cause.
    #[error("reading stored messages failed: {0}")]
    Other(String),
}

impl ReadFailed {
    /// Whether this is [`Self::Uncached`].
    #[must_use]
    pub const fn is_uncached(&self) -> bool {
        matches!(self, Self::Uncached)
    }

    /// The error for a live message that is missing from the store.
    #[must_use]
    pub fn missing(seq: Seq) -> Self {
        Self::Other(format!("message {seq} should be stored and is not"))
    }
}
