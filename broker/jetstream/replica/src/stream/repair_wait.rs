//! Pauses a read that meets a corrupt block until the first attempt to repair it has ended, and then repeats it.
//!
//! A command holds the stream's lock meanwhile. That takes one round trip and one fsync, and at most
//! [`WAIT_MAX`]. Once an attempt has failed, reads of the block fail at once.

use std::ops::ControlFlow;
use std::time::Duration;

use levee_broker_core::stream::{MessageView, ReadFailed, SubjectSpans};
use levee_protocol::ids::Seq;
use levee_protocol::record::summary::RecordSummary;
use levee_protocol::record::{Record, RecordRef};
use levee_runtime::blocking::run_blocking;
use levee_runtime::clock;
use levee_storage::{Error, RepairState};
use tokio::runtime::{Handle, RuntimeFlavor};

use crate::stream::Replica;

/// Below the time that a client waits for a response.
const WAIT_MAX: Duration = Duration::from_secs(3);

/// A replica's stored messages, with a pause in place of an error where a repair succeeds.
pub(super) struct RepairedMessages<'a>(pub(super) &'a Replica);

impl MessageView for RepairedMessages<'_> {
    fn record(&self, seq: Seq) -> Result<Option<Record>, ReadFailed> {
        self.read(|| self.0.messages.record(seq))
    }

    fn scan(
        &self,
        from: Seq,
        visit: &mut dyn FnMut(Seq, RecordRef<'_>) -> ControlFlow<()>,
    ) -> Result<(), ReadFailed> {
        let mut next = from;
        self.read(|| {
            self.0.messages.scan(next, &mut |seq, record| {
                next = seq.next();
                visit(seq, record)
            })
        })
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
        self.read(|| {
            self.0.messages.summaries(next, &mut |seq, summary| {
                next = seq.next();
                visit(seq, summary)
            })
        })
    }
}

impl RepairedMessages<'_> {
    fn read<T>(&self, mut read: impl FnMut() -> Result<T, Error>) -> Result<T, ReadFailed> {
        let mut deadline = None;
        loop {
            let error = match read() {
                Ok(found) => return Ok(found),
                Err(Error::Lost(_)) => return Err(ReadFailed::Rebuilding),
                Err(Error::Tiered(seq)) => return Err(ReadFailed::Tiered(seq)),
                Err(error) => error,
            };
            let corrupt = error.finding().and_then(|finding| Some((finding.item, finding.sequences?)));
            let Some((item, (first, last))) = corrupt else {
                return Err(ReadFailed::Other(error.to_string()));
            };
            let now = clock::monotonic();
            let left = deadline.get_or_insert_with(|| now + wait_max()).saturating_duration_since(now);
            let wait = || self.0.storage.wait_for_repair(self.0.group_id, item, left);
            match run_blocking(wait).map(|finding| finding.state) {
                None if !left.is_zero() => {}
                Some(RepairState::NoGoodCopy) => return Err(ReadFailed::Lost(first, last)),
                None | Some(_) => return Err(ReadFailed::Repairing(first, last)),
            }
        }
    }
}

/// On a single thread, the repair cannot run while a reader waits.
fn wait_max() -> Duration {
    let is_single =
        Handle::try_current().is_ok_and(|runtime| runtime.runtime_flavor() != RuntimeFlavor::MultiThread);
    if is_single { Duration::ZERO } else { WAIT_MAX }
}
