//! Manages cluster membership on the meta leader. It invites new nodes, registers them and adds them as learners,
//! and decommissions removed nodes once they hold no data. It runs on every node but acts only on the leader,
//! except for [`dial_members`], with which every node finds the others.

pub mod join;
pub mod replacement;
pub mod voters;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use levee_broker_core::meta::{MetaMachine, MetaReply};
use levee_cluster::Peers;
use levee_cluster::calls::Call;
use levee_cluster::rpc::{self, Body, Malformed, Rpc};
use levee_meta::bootstrap::MembershipAdvert;
use levee_meta::nodes::Nodes;
use levee_meta::server::Server;
use levee_meta::{Meta, advisory};
use levee_protocol::command::MetaCommand;
use levee_protocol::command::meta::NodeRegistration;
use levee_protocol::feature_level::FeatureLevel;
use levee_protocol::ids::NodeId;
use levee_raft::{Group, GroupStatus, ProposeError};
use levee_replica::stream::StreamHost;
use levee_runtime::{names, tasks};

use crate::membership::join::InviteRpc;
use crate::membership::replacement::Replacements;
use crate::membership::voters::Voters;

const REGISTRATION_TIMEOUT: Duration = Duration::from_secs(2);
const REGISTRATION_POLL_INTERVAL: Duration = Duration::from_millis(20);
const JOIN_TIMEOUT: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Interval at which the nodes to dial are read from the meta state.
const SEEK_INTERVAL: Duration = Duration::from_secs(5);
const INVITE_TIMEOUT: Duration = Duration::from_secs(2);
const LEAVE_TIMEOUT: Duration = Duration::from_secs(2);

/// The two [`LeaveRpc`] requests to a removed node: whether it is ready to leave, and the order to leave.
const CAN_LEAVE: u8 = 1;
const LEAVE: u8 = 2;

/// Keeps dialing the nodes in the meta state at their registered addresses, for as long as this node runs.
pub async fn dial_members(host: Arc<StreamHost>) {
    loop {
        let address = |node: &NodeRegistration| (node.id, node.cluster_address.clone());
        host.nodes
            .peers()
            .dial_members(host.nodes.meta().read(|machine| machine.nodes().map(address).collect()));
        let name = |node: &NodeRegistration| (node.id, node.name.clone());
        host.nodes
            .peers()
            .set_member_names(host.nodes.meta().read(|machine| machine.nodes().map(name).collect()));
        tokio::time::sleep(SEEK_INTERVAL).await;
    }
}

/// Manages the membership for as long as the node runs.
pub async fn run(host: Arc<StreamHost>) {
    let mut voters = Voters::default();
    let mut replacements = Replacements::default();
    let mut filled = (Vec::new(), 0);
    let mut led = false;
    loop {
        let Some(group) = host.nodes.meta().group() else {
            host.nodes.meta().wait_until(|_| host.nodes.meta().group().is_some()).await;
            continue;
        };
        let mut leadership = group.leadership();
        let leads = leadership.borrow_and_update().leading;
        if leads && !led && host.nodes.identity().has_cluster_name() {
            advisory::meta_leadership(&host.server, group);
        }
        led = leads;
        if !leads {
            voters = Voters::default();
        }
        if leads && reach_floor(&host.nodes).await.is_ok() {
            // A recovery changes it.
            let uid = host.nodes.cluster_uid().unwrap_or_default();
            admit_nodes(&host.server, group, &uid, &mut replacements).await;
            voters.adjust(&host.server, group).await;
            decommission_removed(&host.nodes, group, &uid).await;
            add_missing_replicas(&host.server, &mut filled).await;
        }
        // A node that has just bootstrapped a cluster registers itself at once, because nothing can be
        // created before that.
        if let Ok(Err(_)) = tokio::time::timeout(POLL_INTERVAL, leadership.changed()).await {
            return;
        }
    }
}

/// Waits on the meta leader until `wanted` nodes can hold replicas, but only while connected nodes are still
/// being registered. This keeps a cluster that has just started from rejecting a request that it could serve
/// a moment later.
pub async fn wait_for_nodes(nodes: &Nodes, wanted: usize) {
    let arrive = async {
        while nodes.alive().len() < wanted {
            let on_their_way = nodes.peers().peers().into_iter().filter(|peer| peer.jetstream).any(|peer| {
                // A node without a cluster is about to be invited.
                let comes = MembershipAdvert::decode(&peer.meta)
                    .is_some_and(|standing| standing.uid.is_none() || standing.uid == nodes.cluster_uid());
                // A node with another node's name cannot join until that node is removed or replaced.
                let is_missing = |machine: &MetaMachine| {
                    machine.nodes().all(|node| node.id != peer.node && node.name != peer.name)
                        && !machine.was_removed(peer.node)
                };
                comes && nodes.meta().read(is_missing)
            });
            let is_here = nodes.meta().read(|machine| machine.node(nodes.node()).is_some());
            if is_here && !on_their_way {
                return;
            }
            tokio::time::sleep(REGISTRATION_POLL_INTERVAL).await;
        }
    };
    // After the timeout, the placement rules report what is missing.
    let _ = tokio::time::timeout(REGISTRATION_TIMEOUT, arrive).await;
}

async fn admit_nodes(server: &Server, group: &Group, uid: &str, replacements: &mut Replacements) {
    replacements.prune(server);
    let mut present = vec![server.nodes.registration()];
    present.retain(|node| !was_removed(server.nodes.meta(), node.id));
    for peer in server.nodes.peers().peers() {
        let Some(standing) = MembershipAdvert::decode(&peer.meta).filter(|_| peer.jetstream) else {
            continue;
        };
        let node = NodeRegistration {
            id: peer.node,
            name: peer.name,
            cluster_address: peer.cluster_address,
            tags: standing.tags,
            unique_tag: standing.unique_tag,
        };
        match standing.uid.as_deref() {
            Some(bound) if bound == uid && !was_removed(server.nodes.meta(), node.id) => present.push(node),
            Some(_) => {}
            // A node that can't have its name stays unbound, so that it can still join what remains after a recovery.
            None => {
                if holder_of_name(server.nodes.meta(), &node).is_none()
                    || register(server, &node, replacements).await
                {
                    invite(server.nodes.peers(), node.id, &node.name, uid).await;
                }
            }
        }
    }
    for node in present {
        if !is_registered(server.nodes.meta(), &node) && !register(server, &node, replacements).await {
            continue;
        }
        let GroupStatus { voters, learners, .. } = group.status();
        if voters.contains(&node.id) || learners.contains(&node.id) {
            continue;
        }
        tracing::info!("server {} joins the JetStream meta group", node.name);
        // Do not wait indefinitely for a node that dies while joining: others need to join, and it can retry.
        match tokio::time::timeout(JOIN_TIMEOUT, group.add_learner(node.id)).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => {
                tracing::warn!("server {} could not join the meta group yet: {error}", node.name);
            }
            Err(_) => tracing::warn!("server {} is slow to catch up with the meta group", node.name),
        }
    }
}

/// Decommissions removed nodes. They stay in the meta group while they still have data to transfer, because
/// the meta state names the recipients, and are then ordered to leave. A removed node that returns is only a
/// learner: it may disappear at any moment, and losing it along with others could cost the quorum. An
/// unreachable node is simply removed from the group.
async fn decommission_removed(nodes: &Nodes, group: &Group, uid: &str) {
    let GroupStatus { voters, learners, .. } = group.status();
    let bound = |meta: &[u8]| {
        MembershipAdvert::decode(meta).is_some_and(|standing| standing.uid.as_deref() == Some(uid))
    };
    let present = nodes.peers().peers().into_iter().filter(|peer| peer.jetstream && bound(&peer.meta));
    let mut removed: BTreeSet<NodeId> =
        present.map(|peer| peer.node).chain(voters.union(&learners).copied()).collect();
    removed.retain(|node| was_removed(nodes.meta(), *node));
    for node in removed {
        if node == nodes.node() {
            let is_other = |other| !was_removed(nodes.meta(), other) && nodes.peers().is_connected(other);
            if let Some(to) = group.successor(is_other)
                && let Err(error) = group.transfer(to).await
            {
                tracing::warn!("this server was removed and can't transfer meta leadership yet: {error}");
            }
            return;
        }
        let is_here = nodes.peers().is_connected(node);
        let has_something =
            is_here && (holds_streams(nodes.meta(), node) || !can_leave(nodes, node, uid).await);
        let is_member = voters.contains(&node) || learners.contains(&node);
        if is_member == has_something {
            if is_here && !is_member {
                call_leave(nodes.peers(), node, LEAVE, uid).await;
            }
            continue;
        }
        let change = async {
            if has_something { group.add_learner(node).await } else { group.remove_member(node).await }
        };
        // With its id, because its replacement may have the same name.
        let name = names::server(node);
        match tokio::time::timeout(JOIN_TIMEOUT, change).await {
            Ok(Ok(())) if !has_something => {
                tracing::info!("server {name} ({node}) was removed and has left the meta group")
            }
            Ok(Ok(())) => {
                tracing::info!(
                    "server {name} ({node}) was removed and is transferring its remaining replicas"
                )
            }
            Ok(Err(error)) => {
                tracing::info!(
                    "server {name} ({node}) was removed; can't change the meta group's membership yet: {error}"
                )
            }
            Err(_) => {
                tracing::warn!(
                    "server {name} ({node}) was removed; the meta group's membership change timed out"
                )
            }
        }
        // The membership has changed, so `voters` and `learners` are stale.
        return;
    }
}

/// Assigns replicas on new nodes to streams that lost one to a node removal. Does nothing if the nodes and
/// streams are unchanged since `last`.
async fn add_missing_replicas(server: &Server, last: &mut (Vec<NodeId>, u64)) {
    let now = (server.nodes.reachable(), *server.nodes.meta().changes().borrow());
    if *last == now {
        return;
    }
    let alive = now.0.clone();
    if !server.nodes.meta().read(|machine| machine.can_add_missing_replicas(&alive)) {
        *last = now;
        return;
    }
    let command = MetaCommand::FillUp { now: server.clock().now(), alive };
    if let Err(error) = server.nodes.meta().propose(&command).await {
        tracing::debug!("can't add replicas to under-replicated streams yet: {error}");
    }
}

fn was_removed(meta: &Meta, node: NodeId) -> bool {
    meta.read(|machine| machine.was_removed(node))
}

fn holds_streams(meta: &Meta, node: NodeId) -> bool {
    meta.read(|machine| machine.all_streams().any(|stream| stream.replicas.contains(&node)))
}

async fn can_leave(nodes: &Nodes, node: NodeId, uid: &str) -> bool {
    call_leave(nodes.peers(), node, CAN_LEAVE, uid).await
}

async fn call_leave(peers: &Peers, node: NodeId, what: u8, uid: &str) -> bool {
    let request = LeaveRequest { what, uid: uid.to_owned() };
    peers.call(node, LeaveRpc, request, LEAVE_TIMEOUT).await.unwrap_or(false)
}

/// From the meta leader to a removed node. The response is true once all its data is transferred.
struct LeaveRpc;

impl Rpc for LeaveRpc {
    const CALL: Call = Call::Leave;
    const IF_MALFORMED: &'static [u8] = rpc::NO;
    type Request = LeaveRequest;
    type Response = bool;
}

/// `what u8 | uid`.
#[derive(Clone, Debug, PartialEq)]
struct LeaveRequest {
    /// [`CAN_LEAVE`] or [`LEAVE`].
    what: u8,
    /// The caller's cluster.
    uid: String,
}

impl Body for LeaveRequest {
    fn into_wire(self) -> Bytes {
        [&[self.what], self.uid.as_bytes()].concat().into()
    }

    fn from_wire(bytes: Bytes) -> Result<Self, Malformed> {
        let what = *bytes.first().ok_or_else(|| Malformed::because("the request is empty"))?;
        Ok(Self { what, uid: String::from_wire(bytes.slice(1..))? })
    }
}

/// Responds to the meta leader after this node's removal, and stops the node when instructed to leave.
pub fn register_leave_rpc(host: &Arc<StreamHost>, leaving: &Arc<Leaving>, stop: &tasks::Stop) {
    let (weak, leaving, stop) = (Arc::downgrade(host), Arc::clone(leaving), stop.clone());
    host.nodes.peers().on_call(LeaveRpc, move |_, request| {
        let (answer, goes) =
            weak.upgrade().map_or((false, false), |host| leaving.handle_request(&host, &request));
        if goes {
            tracing::info!(
                "this server was removed from the cluster and stops; to take part again it has to be started with an empty store_dir"
            );
            stop.stop();
        }
        std::future::ready(answer)
    });
}

/// This node's state in its own decommissioning, after it was removed.
#[derive(Debug, Default)]
pub struct Leaving {
    is_ordered: AtomicBool,
}

impl Leaving {
    /// Handles a [`LeaveRpc`]. Returns the response, and whether this is the first accepted order to leave.
    fn handle_request(&self, host: &StreamHost, request: &LeaveRequest) -> (bool, bool) {
        if host.nodes.cluster_uid().is_none_or(|own| own != request.uid) || !host.replicas().holds_none() {
            return (false, false);
        }
        let goes = request.what == LEAVE && !self.is_ordered.swap(true, Ordering::AcqRel);
        (true, goes)
    }

    /// Records that this node has to leave, although no meta leader has ordered it.
    pub(crate) fn order(&self) {
        self.is_ordered.store(true, Ordering::Release);
    }

    /// Whether this node was ordered to leave.
    #[must_use]
    pub fn is_ordered(&self) -> bool {
        self.is_ordered.load(Ordering::Acquire)
    }
}

async fn invite(peers: &Peers, node: NodeId, name: &str, uid: &str) {
    match peers.call(node, InviteRpc, uid.to_owned(), INVITE_TIMEOUT).await {
        Ok(true) => tracing::info!("server {name} accepted our invitation"),
        Ok(false) => tracing::warn!(
            "server {name} belongs to another cluster; it must be started with an empty store_dir"
        ),
        Err(error) => tracing::debug!("server {name} did not respond to our invitation: {error}"),
    }
}

fn is_registered(meta: &Meta, node: &NodeRegistration) -> bool {
    meta.read(|machine| machine.node(node.id).is_some_and(|known| known == node))
}

/// The other member that has the name of `node`.
fn holder_of_name(meta: &Meta, node: &NodeRegistration) -> Option<NodeRegistration> {
    meta.read(|machine| machine.nodes().find(|other| other.name == node.name && other.id != node.id).cloned())
}

async fn register(server: &Server, node: &NodeRegistration, replacements: &mut Replacements) -> bool {
    if let Some(holder) = holder_of_name(server.nodes.meta(), node) {
        return replacements.attempt(server, &holder, node).await;
    }
    let command = MetaCommand::RegisterNode { now: server.clock().now(), node: node.clone() };
    matches!(server.nodes.meta().propose(&command).await, Ok(MetaReply::Registered))
}

/// Raises a cluster whose level is not served, on the meta leader. One that has just been bootstrapped gets the newest level of
/// its servers, before the first node is registered. An old one gets the floor, so that it can still go back one release. Offline
/// members need not be asked, because no build below the floor can connect.
pub(crate) async fn reach_floor(nodes: &Nodes) -> Result<(), ProposeError> {
    let (is_new, current) = nodes.meta().read(|machine| (machine.is_new(), machine.level()));
    if current >= FeatureLevel::FLOOR {
        return Ok(());
    }
    let peers = nodes.peers();
    let supported = peers.all_peers().into_iter().filter_map(|peer| peers.levels(peer.node));
    let newest = supported.map(|levels| levels.max).fold(FeatureLevel::LATEST, Ord::min);
    let level = if is_new { newest } else { FeatureLevel::FLOOR };
    nodes.meta().propose(&MetaCommand::RaiseLevel { level }).await?;
    if !is_new {
        tracing::warn!(
            "the feature level rises from {current} to {level}, the oldest that this version serves; the changelog lists what finalizing each release in between changes"
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use levee_meta::machine::Machine;
    use levee_protocol::ids::GroupId;
    use levee_protocol::time::Timestamp;
    use levee_raft::{JoinMode, LocalNetwork};
    use levee_replica::testing::{self, create, leads, lonely, open_meta};
    use levee_runtime::clock;
    use levee_runtime::testing::wait_until;
    use levee_storage::{MemoryDisk, Sync};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_node_that_can_not_join_because_of_its_name_is_not_waited_for() {
        let [here, lost] = [1, 2].map(NodeId);
        let host = lonely(here, &MemoryDisk::new(), &LocalNetwork::new(7));
        // These also register the nodes in meta.
        create(&host, "A", here);
        create(&host, "B", lost);
        let fresh = MembershipAdvert::default().encode();
        let waited = async || {
            let begun = clock::monotonic();
            wait_for_nodes(&host.nodes, 3).await;
            begun.elapsed()
        };

        host.nodes.peers().meet_silent(NodeId(3), &host.nodes.name(lost), fresh.clone());
        assert!(waited().await < REGISTRATION_TIMEOUT);
        host.nodes.peers().meet_silent(NodeId(4), "n4", fresh);
        assert!(waited().await >= REGISTRATION_TIMEOUT);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_removed_node_that_comes_back_follows_the_meta_group_and_gets_no_vote() {
        let [here, back, gone] = [1, 2, 3].map(NodeId);
        let network = LocalNetwork::new(7);
        let host = lonely(here, &MemoryDisk::new(), &network);
        open_meta(&host, &[here]).await;
        wait_until("the meta group is led", || leads(&host)).await;
        let group = host.nodes.meta().group().unwrap();
        let mut others = Vec::new();
        for node in [back, gone] {
            // The node has the only replica of this stream.
            create(&host, &format!("S{node}"), node);
            let remove = MetaCommand::RemoveNode { now: Timestamp(3), node, alive: vec![here] };
            testing::apply(host.nodes.meta(), 3, &remove);
            let other = lonely(node, &MemoryDisk::new(), &network);
            let machine = Box::new(Machine::new(Arc::clone(other.nodes.meta())));
            other
                .server
                .groups()
                .open(GroupId::META, Sync::Always, machine, JoinMode::Joining)
                .await
                .unwrap();
            others.push(other);
        }
        let members = || {
            let GroupStatus { voters, learners, .. } = group.status();
            (voters, learners)
        };
        let expected = (BTreeSet::from([here]), BTreeSet::from([back]));

        let standing = MembershipAdvert { uid: Some("uid".to_owned()), ..MembershipAdvert::default() };
        host.nodes.peers().meet_silent(back, "n2", standing.encode());
        decommission_removed(&host.nodes, group, "uid").await;
        // The status follows a membership change a moment after the change returns.
        wait_until("the node that came back is a learner", || members() == expected).await;

        group.add_learner(gone).await.unwrap();
        wait_until("both are learners", || members().1.contains(&gone)).await;
        decommission_removed(&host.nodes, group, "uid").await;
        wait_until("the absent node leaves, and no other with it", || members() == expected).await;
    }

    #[test]
    fn the_leave_encoding_is_pinned() {
        rpc::assert_encoding(LeaveRequest { what: CAN_LEAVE, uid: "uid".into() }, b"\x01uid");
        rpc::assert_encoding(LeaveRequest { what: LEAVE, uid: "uid".into() }, b"\x02uid");
        assert!(LeaveRequest::from_wire(Bytes::new()).is_err());
    }
}
