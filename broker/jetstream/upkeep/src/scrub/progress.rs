//! The state of one pass, which the pass updates and request handlers read.

use levee_protocol::api::scrub::{LISTED_MAX, PassState, ScrubPass, ScrubRequest};
use levee_protocol::ids::GroupId;
use levee_protocol::time::Timestamp;
use levee_runtime::tasks::Stop;
use parking_lot::Mutex;

pub(super) struct Progress {
    /// The group of the stream in its scope, or of one of that stream's partitions. `None` for all data.
    pub(super) only: Option<GroupId>,
    report: Mutex<ScrubPass>,
    ended: Stop,
}

impl Progress {
    pub(super) fn new(only: Option<GroupId>, scope: ScrubRequest, started: Timestamp) -> Self {
        let report = Mutex::new(ScrubPass { scope, started, ..ScrubPass::default() });
        Self { only, report, ended: Stop::new() }
    }

    pub(super) fn report(&self) -> ScrubPass {
        self.report.lock().clone()
    }

    pub(super) fn update(&self, change: impl FnOnce(&mut ScrubPass)) {
        change(&mut self.report.lock());
    }

    /// Records a check that could not be made.
    pub(super) fn skip(&self, reason: String) {
        let mut report = self.report.lock();
        if report.skipped.len() < LISTED_MAX {
            tracing::warn!("scrub: {reason}");
            report.skipped.push(reason);
        } else {
            report.skipped_omitted += 1;
        }
    }

    /// Begins a part of the work that was estimated at `estimate` bytes.
    pub(super) fn part(&self, estimate: u64) -> Part<'_> {
        Part { progress: self, left: estimate }
    }

    pub(super) fn is_running(&self) -> bool {
        !self.ended.is_stopped()
    }

    /// Ends the pass, unless it has ended.
    pub(super) fn end(&self, state: PassState, now: Timestamp) {
        let mut report = self.report.lock();
        if report.ended.is_none() {
            (report.state, report.ended) = (state, Some(now));
        }
        self.ended.stop();
    }

    /// Waits for [`Self::end`]. Cancel safe.
    pub(super) async fn ended(&self) {
        self.ended.stopped().await;
    }
}

/// A part of a pass. It adds exactly its estimate to the work done, so the progress ends at the total.
pub(super) struct Part<'a> {
    progress: &'a Progress,
    left: u64,
}

impl Part<'_> {
    pub(super) fn advance(&mut self, bytes: u64) {
        let bytes = bytes.min(self.left);
        self.left -= bytes;
        self.progress.update(|report| report.work_done += bytes);
    }

    pub(super) fn finish(mut self) {
        self.advance(self.left);
    }
}
