//! Holds the streams on this node to their [quotas](levee_meta::quota).

use std::sync::Arc;
use std::sync::atomic::Ordering;

use levee_config::account::QuotaScope;
use levee_meta::quota::{Charge, LocalReplicas, ReplicaSize};
use levee_protocol::api::{AccountLimits, ApiError};
use levee_protocol::command::meta::StreamAssignment;
use levee_router::Inbound;

use crate::stream::replicas::Replicas;
use crate::stream::{Replica, StreamHost};

/// Per-message overhead in nats-server's byte accounting.
const MESSAGE_BYTES: usize = 30;

/// Admits `bytes` to a locally led stream if the node is below its limit and the account has capacity, and
/// charges the account.
pub fn admit(host: &StreamHost, stream: &StreamAssignment, bytes: usize) -> Result<Charge, ApiError> {
    host.quota().admit_or_resample(stream, bytes, host.nodes.meta(), host.replicas())
}

/// Like [`admit`], for batches of publishes.
pub fn admit_messages<'a>(
    host: &StreamHost,
    stream: &StreamAssignment,
    batches: impl IntoIterator<Item = &'a Inbound>,
) -> Result<Charge, ApiError> {
    let sizes = batches.into_iter().flat_map(|batch| {
        batch.items.iter().map(|item| {
            let parts = [batch.subject(item), batch.header(item), batch.payload(item)];
            MESSAGE_BYTES + parts.iter().map(|part| part.len()).sum::<usize>()
        })
    });
    // Most accounts have no bounds, and their messages need not be counted.
    admit(host, stream, if host.quota().is_bounded(stream) { sizes.sum() } else { 0 })
}

/// Replaces the account limits and samples usage immediately.
pub fn change_accounts(host: &StreamHost, accounts: impl IntoIterator<Item = (QuotaScope, AccountLimits)>) {
    host.quota().change_accounts(accounts, host.nodes.meta(), host.replicas());
}

/// Samples usage and reports it to peers for as long as the node runs.
pub async fn watch(host: Arc<StreamHost>) {
    host.quota().watch(&host.server, host.replicas()).await;
}

impl LocalReplicas for Replicas {
    fn sizes(&self) -> Vec<ReplicaSize> {
        let size = |replica: Arc<Replica>| {
            let total_bytes = replica.total_bytes.load(Ordering::Acquire);
            let leadership = *replica.group().leadership().borrow();
            ReplicaSize {
                assignment: replica.assignment(),
                local_bytes: replica.bytes(),
                total_bytes,
                led_in: leadership.leading.then_some(leadership.raft_term),
            }
        };
        self.all().into_iter().map(size).collect()
    }
}

#[cfg(test)]
mod tests {
    use levee_meta::quota::Quota;

    use super::*;
    use crate::testing::{create, serving};

    /// So many replicas of this size.
    struct Sizes<'a>(&'a Arc<StreamAssignment>, usize, u64);

    impl LocalReplicas for Sizes<'_> {
        fn sizes(&self) -> Vec<ReplicaSize> {
            let Self(stream, count, bytes) = *self;
            let size = |_| ReplicaSize {
                assignment: Arc::clone(stream),
                local_bytes: bytes,
                total_bytes: bytes,
                led_in: None,
            };
            (0..count).map(size).collect()
        }
    }

    #[tokio::test]
    async fn room_that_is_freed_right_after_a_refusal_is_found_unless_samples_are_costly() {
        let host = serving().await;
        let stream = Arc::new(create(&host, "S", host.nodes.node()));
        for (replicas, is_found) in [(1000, true), (100_000, false)] {
            let quota = Quota::new(Some(1000), None, []);
            let admits = |bytes| {
                quota
                    .admit_or_resample(&stream, 1, host.nodes.meta(), &Sizes(&stream, replicas, bytes))
                    .is_ok()
            };
            quota.note_new_leader();

            assert_eq!([admits(1), admits(0)], [false, is_found], "{replicas} replicas");
        }
    }
}
