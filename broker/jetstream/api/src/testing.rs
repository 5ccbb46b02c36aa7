//! Whole nodes for tests, assembled around those of [`levee_replica::testing`].

use std::sync::Arc;

use levee_protocol::ids::NodeId;
use levee_raft::LocalNetwork;
pub use levee_replica::testing::*;
use levee_storage::MemoryDisk;

use crate::JetStream;

/// A node without peer connections, reachable only through its Raft groups.
pub fn lonely(node: NodeId, disk: &MemoryDisk, network: &Arc<LocalNetwork>) -> Arc<JetStream> {
    JetStream::around(levee_replica::testing::lonely(node, disk, network))
}

/// Three nodes whose meta group is current, and their disks.
pub async fn three(network: &Arc<LocalNetwork>) -> Vec<(Arc<JetStream>, MemoryDisk)> {
    let hosts = levee_replica::testing::three(network).await;
    hosts.into_iter().map(|(host, disk)| (JetStream::around(host), disk)).collect()
}

/// A single node that leads the meta group.
pub async fn serving() -> Arc<JetStream> {
    JetStream::around(levee_replica::testing::serving().await)
}
