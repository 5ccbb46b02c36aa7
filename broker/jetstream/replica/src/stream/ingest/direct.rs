//! Blocks that a higher layer builds and proposes past the queue. They count against the quotas, and a handover waits for them.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use levee_broker_core::stream::PublishReply;
use levee_protocol::api::ApiError;
use levee_protocol::record::Block;
use levee_storage::kind::BLOCK;

use crate::stream::ingest::release::DRAIN_POLL_INTERVAL;
use crate::stream::ingest::{Ingest, Refused, replies_of};
use crate::stream::{Replica, StreamHost, usage};

/// The permission to propose one block. A handover waits until it is dropped.
pub struct DirectWrite(Arc<Ingest>);

impl Ingest {
    /// Waits until no handover is in progress. `None` once leadership has ended.
    pub async fn begin_direct(self: &Arc<Self>) -> Option<DirectWrite> {
        loop {
            match &*self.queue.lock() {
                queue if queue.is_closed() => return None,
                queue if queue.pauses > 0 => {}
                _ => {
                    self.deferred.fetch_add(1, Ordering::SeqCst);
                    return Some(DirectWrite(Arc::clone(self)));
                }
            }
            tokio::time::sleep(DRAIN_POLL_INTERVAL).await;
        }
    }
}

impl DirectWrite {
    /// Proposes at once. In zero-loss mode, the caller must then wait for [`Ingest::until_confirmed`].
    pub fn propose(
        &self,
        host: &StreamHost,
        replica: &Replica,
        block: &Block,
    ) -> impl Future<Output = Result<Vec<PublishReply>, ApiError>> + use<> {
        let stream = replica.assignment();
        let admitted = self
            .0
            .check_sync_site(replica, &stream.config)
            .and_then(|()| usage::admit(host, &stream, block.as_bytes().len()));
        let proposed = admitted.map(|charge| {
            (
                charge,
                replica.group().propose_in(self.0.raft_term, BLOCK, replica.compressed(block.as_bytes())),
            )
        });
        async move {
            let (_charge, proposal) = proposed?;
            replies_of(proposal.await.map_err(Refused::from)).map_err(|refused| match refused {
                Refused::With(error) | Refused::Unconfirmed { error, .. } => error,
                Refused::OutcomeUnknown => ApiError::publish_outcome_unknown(),
                Refused::NotLeader => ApiError::not_available(),
            })
        }
    }
}

impl Drop for DirectWrite {
    fn drop(&mut self) {
        self.0.deferred.fetch_sub(1, Ordering::SeqCst);
    }
}
