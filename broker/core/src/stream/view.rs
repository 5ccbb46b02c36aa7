//! What rules may read beyond their own state: the messages that were stored before the command at hand.

use std::ops::ControlFlow;

use levee_protocol::ids::Seq;
use levee_protocol::record::outline::RecordOutline;
use levee_protocol::record::{Record, RecordRef};

/// Outlines per time slice: some milliseconds, if they are in memory.
pub(crate) const SCAN_BUDGET: u64 = if cfg!(test) { 4096 } else { 32 << 10 };

/// Stored messages. May still return messages that were removed: the machine knows which ones live.
pub trait MessageView {
    /// The message with this sequence.
    fn record(&self, seq: Seq) -> Result<Option<Record>, ReadFailed>;

    /// Visits stored messages with sequence `from` and above, in order, until the visitor breaks.
    fn scan(
        &self,
        from: Seq,
        visit: &mut dyn FnMut(Seq, RecordRef<'_>) -> ControlFlow<()>,
    ) -> Result<(), ReadFailed>;

    /// The same without what messages say, which costs a store much less to read.
    fn outlines(
        &self,
        from: Seq,
        visit: &mut dyn FnMut(Seq, RecordOutline<'_>) -> ControlFlow<()>,
    ) -> Result<(), ReadFailed> {
        self.scan(from, &mut |seq, record| visit(seq, record.into()))
    }

    /// A search reads so many messages around a question to the subject index, which costs as much: its turn lasts that long.
    fn allow(&self, _messages: u64) {}

    /// How many outlines a budgeted scan may read before it releases the stream. At least one.
    fn scan_budget(&self) -> u64 {
        SCAN_BUDGET
    }
}

/// The disk failed, or what it should hold is not there. Never a rejection: the group stops and says so.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[error("reading stored messages failed: {0}")]
pub struct ReadFailed(pub String);

impl ReadFailed {
    /// A message that lives by the machine's state is not in the store.
    #[must_use]
    pub fn missing(seq: Seq) -> Self {
        Self(format!("message {seq} should be stored and is not"))
    }
}
