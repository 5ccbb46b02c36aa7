//! Readiness: when a node can serve the streams of its cluster.
//!
//! Reconnecting clients publish at once, some without a reply subject, and pull at once. A client accepted
//! before the streams have leaders, or before this node knows the streams, would lose those publishes and get
//! no response to its pulls.

use std::time::Duration;

use levee_broker_core::meta::MetaMachine;
use levee_meta::Meta;
use levee_meta::bootstrap::{Membership, MembershipAdvert, Origin};
use levee_meta::directory::Directory;
use levee_meta::nodes::Nodes;
use levee_protocol::ids::GroupId;
use tokio::time::Instant;

use crate::JetStream;

/// How often readiness is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Clients are accepted if no further stream gets a leader for this long: the rest may have lost their
/// quorum, and core NATS works without them.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a node without a cluster tries to discover one before it accepts clients.
const DISCOVERY_TIMEOUT: Duration = Duration::from_millis(300);
/// How long a node waits to join an existing cluster. That cluster may have lost its quorum, and core NATS
/// works without it.
const JOIN_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns when every stream has a serving leader, or when progress stalls.
pub async fn wait(jetstream: &JetStream) {
    let (began, was_bound) = (Instant::now(), jetstream.nodes.cluster_uid().is_some());
    let mut fewest = usize::MAX;
    let mut moved_at = began;
    let mut is_logged = false;
    loop {
        let missing = missing(jetstream.nodes.meta(), jetstream.server.directory());
        if (missing == Some(0) && !waits_for_level(jetstream.nodes.meta(), began))
            || (!was_bound && is_new_cluster(&jetstream.nodes, began))
        {
            return;
        }
        // A blocked rebuild or a refusal may last, and the health check must be able to say why.
        let is_outside = began.elapsed() < JOIN_TIMEOUT
            && is_waiting_to_join(&jetstream.nodes)
            && !jetstream.rebuilds.is_blocked(GroupId::META)
            && jetstream.nodes.join_refusal().is_none();
        if is_outside && !is_logged && began.elapsed() >= PROGRESS_TIMEOUT {
            is_logged = true;
            tracing::info!(
                "not accepting clients until this server has joined the JetStream cluster, or for a minute"
            );
        }
        // The streams are unknown until the meta leader has made contact.
        let missing = missing.unwrap_or(usize::MAX);
        if missing < fewest || is_outside {
            fewest = fewest.min(missing);
            moved_at = Instant::now();
        } else if moved_at.elapsed() >= PROGRESS_TIMEOUT {
            match fewest {
                usize::MAX => tracing::warn!("JetStream is not available yet; accepting clients"),
                missing => tracing::warn!("{missing} streams have no leader yet; accepting clients"),
            }
            return;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Whether a node that started without a cluster has no streams to wait for: it is bootstrapping a cluster
/// with others, or has discovered none.
fn is_new_cluster(nodes: &Nodes, began: Instant) -> bool {
    match nodes.membership() {
        Membership::Fresh | Membership::Asking { .. } => {
            began.elapsed() >= DISCOVERY_TIMEOUT && !is_waiting_to_join(nodes)
        }
        Membership::Member { origin: Origin::Founded { .. } | Origin::Promised, .. } => {
            !waits_for_level(nodes.meta(), began)
        }
        Membership::Member { origin: Origin::Invited, .. } => false,
    }
}

/// Whether the meta leader is about to raise the feature level to one that is served.
fn waits_for_level(meta: &Meta, began: Instant) -> bool {
    began.elapsed() < PROGRESS_TIMEOUT && meta.read(MetaMachine::is_level_pending)
}

/// Whether a peer belongs to a cluster and this node's copy of meta, if it has one, does not know this node.
fn is_waiting_to_join(nodes: &Nodes) -> bool {
    let node = nodes.node();
    // A removed node transfers its replicas, and knows the streams until it leaves.
    let is_known = |machine: &MetaMachine| machine.node(node).is_some() || machine.was_removed(node);
    let is_bound =
        |meta: &[u8]| MembershipAdvert::decode(meta).is_some_and(|standing| standing.uid.is_some());
    !nodes.meta().read(is_known)
        && nodes.peers().peers().iter().any(|peer| peer.jetstream && is_bound(&peer.meta))
}

/// Whether this node's copy of meta is current. The stored one may have streams that were deleted since.
#[must_use]
pub fn knows_streams(meta: &Meta) -> bool {
    meta.group().is_some_and(|group| group.leader_seen().is_some() && group.is_current())
}

/// How many streams have no leader that serves them; `None` while this node does not know which streams there are.
fn missing(meta: &Meta, directory: &Directory) -> Option<usize> {
    if !knows_streams(meta) {
        return None;
    }
    let assigned: Vec<GroupId> = meta.read(|meta| {
        let served = meta.all_streams().filter(|assignment| !assignment.restoring);
        served.map(|assignment| assignment.group).collect()
    });
    let is_missing = |group: &GroupId| directory.is_gone(*group) || directory.ready_leader(*group).is_none();
    Some(assigned.into_iter().filter(is_missing).count())
}

#[cfg(test)]
mod tests {
    use levee_cluster::accept;
    use levee_protocol::ids::NodeId;
    use levee_raft::LocalNetwork;
    use levee_runtime::net::tcp;
    use levee_runtime::tasks;
    use levee_runtime::testing::wait_until;
    use levee_storage::MemoryDisk;

    use super::*;
    use crate::testing;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_node_accepts_clients_at_once_unless_it_has_a_cluster_to_join() {
        let (network, tasks) = (LocalNetwork::new(7), tasks::Scope::default());
        let [(member, address), (joining, _)] = [1, 2].map(|node| {
            let listener = tcp::listen("127.0.0.1:0".parse().unwrap()).unwrap();
            let address = listener.local_addr().unwrap().to_string();
            let peers = testing::peers(NodeId(node), &address, Vec::new());
            let port = tonic::transport::Server::builder().add_service(peers.service());
            tasks.spawn(
                "cluster port",
                port.serve_with_incoming(accept(listener, None, || Duration::from_secs(5))),
            );
            (peers, address)
        });
        let jetstream = JetStream::around(testing::host(NodeId(2), joining, &MemoryDisk::new(), &network));
        tokio::time::timeout(PROGRESS_TIMEOUT, wait(&jetstream)).await.expect("nobody is there");

        let standing = MembershipAdvert { uid: Some("c1".to_owned()), ..MembershipAdvert::default() };
        member.set_meta(standing.encode());
        jetstream.nodes.peers().add_route(&address);
        wait_until("they are connected", || jetstream.nodes.peers().is_connected(NodeId(1))).await;

        assert!(tokio::time::timeout(PROGRESS_TIMEOUT + DISCOVERY_TIMEOUT, wait(&jetstream)).await.is_err());
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn streams_are_unknown_until_the_meta_leader_makes_contact() {
        let network = LocalNetwork::new(7);
        let nodes = testing::three(&network).await;
        let (follower, disk) = nodes.iter().find(|(node, _)| !testing::leads(&node.host)).unwrap();
        wait_until("it has heard the leader", || {
            missing(follower.nodes.meta(), follower.server.directory()) == Some(0)
        })
        .await;
        follower.server.groups().shutdown().await;

        network.isolate(follower.nodes.node());
        let alone = testing::lonely(follower.nodes.node(), disk, &network);
        testing::open_meta(&alone.host, &[1, 2, 3].map(NodeId)).await;
        for _ in 0..50 {
            assert_eq!(missing(alone.nodes.meta(), alone.server.directory()), None);
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_stream_is_missing_until_its_leader_says_that_it_serves_it() {
        let (here, there) = (NodeId(1), NodeId(2));
        let jetstream = testing::lonely(here, &MemoryDisk::new(), &LocalNetwork::new(7));
        testing::open_meta(&jetstream.host, &[here]).await;
        wait_until("the meta group is led", || testing::leads(&jetstream.host)).await;
        let stream = testing::create(&jetstream.host, "S", there);
        jetstream.server.directory().adopt(stream.group, Some(&stream));

        jetstream.server.directory().elected(stream.group, 1, there);
        assert_eq!(missing(jetstream.nodes.meta(), jetstream.server.directory()), Some(1));
        jetstream.server.directory().leads(stream.group, 1, there);
        assert_eq!(missing(jetstream.nodes.meta(), jetstream.server.directory()), Some(0));
    }
}
