//! Zero-loss mode: a committed block is answered only when a standby in the stream's `levee.sync_site` has committed it too.
//!
//! Further blocks are proposed meanwhile, up to the bound on unanswered ones, so the round trip costs latency and no throughput.

use std::time::Duration;

use levee_broker_core::stream::{PublishReply, Reply};
use levee_protocol::api::ApiError;
use tokio::time::Instant;

use crate::jetstream::stream::Replica;
use crate::jetstream::stream::ingest::{Answering, BlockSource, Ingest, Outcome, Refused};
use crate::runtime::clock::monotonic;

/// After this long a publisher gets an error, before its own timeout of five seconds.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(3);

/// A block that is committed here and waits for the standby.
pub(super) struct Unconfirmed {
    source: BlockSource,
    outcome: Outcome,
    /// The highest sequence in its PubAcks.
    seq: u64,
    deadline: Instant,
}

impl Unconfirmed {
    pub(super) fn new(asked: BlockSource, outcome: Outcome) -> Self {
        // A duplicate counts: its first attempt may be the one that was never confirmed.
        let acked = |reply: &PublishReply| match reply {
            PublishReply::Stored { seq, .. } | PublishReply::Duplicate { seq } => seq.0,
            PublishReply::Skipped | PublishReply::Outdated | PublishReply::Rejected(_) => 0,
        };
        let seq = match outcome.as_ref().ok().and_then(|(_, reply)| reply.downcast_ref::<Reply>()) {
            Some(Reply::Publish(replies)) => replies.iter().map(acked).max().unwrap_or(0),
            Some(_) | None => 0,
        };
        Self { source: asked, outcome, seq, deadline: monotonic() + CONFIRM_TIMEOUT }
    }
}

impl Ingest {
    /// A standby has committed more, or the stream's configuration has changed.
    pub(crate) fn on_confirmed(&self) {
        if !self.answering.lock().unconfirmed.is_empty() {
            self.ready.notify_one();
        }
    }

    /// Refuses publishes that could not be confirmed, so that they are not stored either.
    pub(super) fn check_sync_site(&self, replica: &Replica, site: Option<&str>) -> Result<(), ApiError> {
        match site {
            // A fenced stream's own error names the new origin.
            Some(site)
                if !self.standbys.is_reachable(site) && !replica.read(|machine, _| machine.is_frozen()) =>
            {
                Err(ApiError::sync_site_unreachable(site))
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Whether the answer to the next block has to wait.
    pub(super) fn must_confirm(&self, answering: &Answering) -> bool {
        !answering.unconfirmed.is_empty()
            || self.replica.upgrade().is_none_or(|replica| replica.assignment().config.sync_site().is_some())
    }

    /// Makes the blocks ready to be answered that are confirmed or have timed out. Returns when the next one times out.
    pub(super) fn release_confirmed(&self, answering: &mut Answering) -> Option<Instant> {
        answering.unconfirmed.front()?;
        let assignment = self.replica.upgrade()?.assignment();
        let site = assignment.config.sync_site();
        // A stream that has become a standby has lost the key, but not the promise that it made to these publishers.
        let is_async = site.is_none() && !assignment.config.subjects.is_empty();
        let confirmed = site.map_or(0, |site| self.standbys.confirmed_seq(site));
        let now = monotonic();
        while let Some(block) = answering.unconfirmed.pop_front() {
            let outcome = if is_async || block.seq <= confirmed {
                block.outcome
            } else if let Some(site) = site.filter(|_| block.deadline <= now) {
                Err(Refused::With(ApiError::sync_site_unconfirmed(site)))
            } else if site.is_none() {
                Err(Refused::With(ApiError::publish_outcome_unknown()))
            } else {
                let deadline = block.deadline;
                answering.unconfirmed.push_front(block);
                return Some(deadline);
            };
            answering.known.push_back((block.source, outcome));
        }
        None
    }

    /// Leadership has ended. The next leader has the unconfirmed blocks, and acknowledges their retries once they are confirmed.
    pub(super) fn abandon_unconfirmed(&self, answering: &mut Answering) {
        self.release_confirmed(answering);
        for Unconfirmed { source: asked, outcome, seq, .. } in std::mem::take(&mut answering.unconfirmed) {
            answering.known.push_back((asked, if seq == 0 { outcome } else { Err(Refused::OutcomeUnknown) }));
        }
    }
}
