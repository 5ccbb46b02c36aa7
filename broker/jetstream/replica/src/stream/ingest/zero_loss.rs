//! Zero-loss mode: a committed block is answered only when a standby in the stream's `levee.sync_site` has committed it too.
//!
//! Further blocks are proposed meanwhile, up to the bound on unanswered ones, so the round trip costs latency and no throughput.

use std::time::Duration;

use levee_broker_core::stream::Reply;
use levee_protocol::api::site::DIVERGED_FROM_KEY;
use levee_protocol::api::{ApiError, StreamConfig};
use levee_runtime::clock::monotonic;
use tokio::time::Instant;

use crate::stream::Replica;
use crate::stream::ingest::compose::acked_seq;
use crate::stream::ingest::{Answering, BlockSource, Ingest, Outcome, Refused};

/// After this long a publisher gets an error, before its own timeout of five seconds.
pub(crate) const CONFIRM_TIMEOUT: Duration = Duration::from_secs(3);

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
        let seq = match outcome.as_ref().ok().and_then(|(_, reply)| reply.downcast_ref::<Reply>()) {
            Some(Reply::Publish(replies)) => {
                replies.iter().filter_map(acked_seq).max().map_or(0, |seq| seq.0)
            }
            Some(_) | None => 0,
        };
        Self { source: asked, outcome, seq, deadline: monotonic() + CONFIRM_TIMEOUT }
    }
}

impl Ingest {
    /// A standby has committed more, or the stream's configuration has changed.
    pub fn on_confirmed(&self) {
        self.confirmed.notify_waiters();
        if !self.answering.lock().unconfirmed.is_empty() {
            self.ready.notify_one();
        }
    }

    /// Whether the messages up to `seq` are as safe as the stream's mode promises.
    pub fn is_confirmed(&self, replica: &Replica, seq: u64) -> bool {
        is_safe(replica, |site| seq <= self.standbys.confirmed_seq(site))
    }

    /// Waits until [`is_confirmed`](Self::is_confirmed), for the leader's own writes. Fails at once without a standby.
    pub async fn until_confirmed(
        &self,
        replica: &Replica,
        seq: u64,
        deadline: Instant,
    ) -> Result<(), ApiError> {
        self.until_safe(replica, deadline, |site| seq <= self.standbys.confirmed_seq(site)).await
    }

    /// The same for the ends of transactions that have been applied, which take no sequence.
    pub(crate) async fn until_ends_confirmed(&self, replica: &Replica) -> Result<(), ApiError> {
        let version = replica.read(|machine, _| machine.transactions_version());
        let has_it = |site: &str| version <= self.standbys.confirmed_transactions(site);
        self.until_safe(replica, monotonic() + CONFIRM_TIMEOUT, has_it).await
    }

    async fn until_safe(
        &self,
        replica: &Replica,
        deadline: Instant,
        has_it: impl Fn(&str) -> bool,
    ) -> Result<(), ApiError> {
        loop {
            // Created before the check, so that a confirmation in between is not missed.
            let confirmed = self.confirmed.notified();
            if is_safe(replica, &has_it) {
                return Ok(());
            }
            let assignment = replica.assignment();
            let site = assignment.config.sync_site().ok_or_else(ApiError::not_available)?;
            if !self.standbys.is_reachable(site)
                || tokio::time::timeout_at(deadline, confirmed).await.is_err()
            {
                return Err(ApiError::sync_site_unconfirmed(site));
            }
        }
    }

    /// Refuses publishes that could not be confirmed, so that they are not stored either.
    pub(crate) fn check_sync_site(&self, replica: &Replica, config: &StreamConfig) -> Result<(), ApiError> {
        match config.sync_site() {
            // A resent message may have reached the site that took over.
            None if is_set_aside(config) => Err(ApiError::publish_outcome_unknown()),
            // A fenced stream's own error names the new origin.
            Some(site)
                if !self.standbys.is_reachable(site)
                    && !replica.read(|machine, _| machine.site().is_frozen()) =>
            {
                Err(ApiError::sync_site_unreachable(site))
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Whether the answer to the next block has to wait.
    pub(super) fn must_confirm(&self, answering: &Answering) -> bool {
        !answering.unconfirmed.is_empty()
            || self.replica.upgrade().is_none_or(|replica| {
                let config = &replica.assignment().config;
                config.sync_site().is_some() || is_set_aside(config)
            })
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
                let error = ApiError::sync_site_unconfirmed(site);
                block.outcome.and_then(|(_, stored)| Err(Refused::Unconfirmed { error, stored }))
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

/// Whether a write is as safe as the stream's mode promises. `has_it` tells whether a site has confirmed it.
fn is_safe(replica: &Replica, has_it: impl Fn(&str) -> bool) -> bool {
    let config = &replica.assignment().config;
    // A stream that has rejoined has lost the key, and may lose the write.
    config.sync_site().map_or_else(|| config.standby_of().is_none() && !is_set_aside(config), has_it)
}

/// Whether a rejoin has made this the stream of diverged messages. That ends its fence, but publishes that were routed by its
/// former subjects can still arrive, and must not be acknowledged.
fn is_set_aside(config: &StreamConfig) -> bool {
    config.subjects.is_empty() && config.metadata.contains_key(DIVERGED_FROM_KEY)
}
