//! The health check of each local replica, for protocols that tell their clients which replicas are in sync.

use std::collections::BTreeSet;

use levee_protocol::ids::GroupId;
use levee_protocol::time::Nanos;

use super::replica_failure;
use crate::JetStream;

/// A new stream has nothing to catch up on, and its replicas count as in sync while they open and elect a leader.
const CREATION_TIME: Nanos = Nanos::from_secs(2);

/// The replicated streams for which this server's health check fails.
#[must_use]
pub fn replicas_out_of_sync(jetstream: &JetStream) -> BTreeSet<GroupId> {
    let (node, now) = (jetstream.nodes.node(), jetstream.server.clock().now());
    let mut groups: BTreeSet<GroupId> = jetstream.nodes.meta().read(|meta| {
        meta.all_streams()
            .filter(|stream| stream.replicas.len() > 1 && stream.replicas.contains(&node))
            .filter(|stream| now.since(stream.created) > CREATION_TIME)
            .map(|stream| stream.group)
            .collect()
    });
    groups.retain(|group| replica_failure(jetstream, *group).is_some());
    groups
}
