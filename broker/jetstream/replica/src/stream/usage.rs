//! Holds the streams on this node to their [quotas](levee_meta::quota).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use levee_broker_core::stream::{Growth, StreamMachine};
use levee_config::account::QuotaScope;
use levee_meta::quota::{Charge, LocalReplicas, ReplicaSize};
use levee_protocol::api::{AccountLimits, ApiError, StorageType};
use levee_protocol::command::meta::StreamAssignment;
use levee_protocol::ids::AccountName;
use levee_protocol::record::RecordRef;
use levee_protocol::time::Timestamp;
use levee_router::Inbound;

use crate::stream::replicas::Replicas;
use crate::stream::{Replica, StreamHost};

/// Admits `bytes` to a locally led stream if the node is below its limit and the account has capacity, and
/// charges the account.
pub fn admit(host: &StreamHost, stream: &StreamAssignment, bytes: usize) -> Result<Charge, ApiError> {
    host.quota().admit_or_resample(stream, bytes, host.nodes.meta(), host.replicas())
}

/// Like [`admit`], for batches of publishes.
pub(crate) fn admit_messages<'a>(
    host: &StreamHost,
    stream: &StreamAssignment,
    batches: impl IntoIterator<Item = &'a Inbound>,
) -> Result<Charge, ApiError> {
    let bytes: u64 = records(batches).map(|record| record.stored_bytes(stream.config.storage)).sum();
    admit(host, stream, usize::try_from(bytes).unwrap_or(usize::MAX))
}

/// Like [`admit`], but charges only what a block adds after its evictions. The caller must not hold the replica's lock.
pub(super) fn admit_growth(
    host: &StreamHost,
    replica: &Replica,
    growth: impl FnOnce(&StreamMachine) -> Growth,
) -> Result<Charge, ApiError> {
    let stream = replica.assignment();
    // Most accounts have no bounds, and their messages need not be counted.
    if !host.quota().is_bounded(&stream) {
        return admit(host, &stream, 0);
    }
    let growth = replica.read(|machine, _| growth(machine));
    host.quota().admit_growth(&stream, growth, host.nodes.meta(), host.replicas())
}

/// The messages of batches of publishes.
pub(super) fn records<'a>(
    batches: impl IntoIterator<Item = &'a Inbound>,
) -> impl Iterator<Item = RecordRef<'a>> {
    batches.into_iter().flat_map(|batch| {
        batch.items.iter().map(|item| RecordRef {
            timestamp: Timestamp::ZERO,
            subject: batch.subject(item),
            header: batch.header(item),
            payload: batch.payload(item),
        })
    })
}

/// The bytes that an account's streams hold in the whole cluster, with every replica. Its limits apply to these.
#[derive(Clone, Copy, Debug, Default)]
pub struct AccountUsage {
    /// In memory streams.
    pub memory: u64,
    /// In file streams.
    pub storage: u64,
}

/// The usage of each account that has streams. It asks no other node, and waits for no stream.
pub fn by_account(host: &StreamHost) -> BTreeMap<AccountName, AccountUsage> {
    let mut bytes = host.quota().reported_bytes();
    for ReplicaSize { assignment, total_bytes, led_in, .. } in host.replicas().sizes() {
        if led_in.is_some() || !bytes.contains_key(&assignment.group) {
            bytes.insert(assignment.group, total_bytes);
        }
    }
    let mut accounts = BTreeMap::<AccountName, AccountUsage>::new();
    host.nodes.meta().read(|meta| {
        for stream in meta.all_streams() {
            let held =
                bytes.get(&stream.group).map_or(0, |bytes| bytes * stream.config.replica_count() as u64);
            let usage = accounts.entry(stream.account.clone()).or_default();
            match stream.config.storage {
                StorageType::File => usage.storage += held,
                StorageType::Memory => usage.memory += held,
            }
        }
    });
    accounts
}

/// Replaces the account limits and samples usage immediately.
pub(crate) fn change_accounts(
    host: &StreamHost,
    accounts: impl IntoIterator<Item = (QuotaScope, AccountLimits)>,
) {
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
            let quota = Quota::new(Some(999), None, []);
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
