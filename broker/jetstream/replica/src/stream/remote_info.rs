//! Fetches stream info from leaders or replicas, and waits until all nodes know of a stream change before it
//! is confirmed to the client.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::stream::{FuturesUnordered, StreamExt};
use levee_cluster::calls::Call;
use levee_cluster::rpc::{self, Body, Json, Malformed, Rpc};
use levee_meta::nodes::Nodes;
use levee_meta::server::Server;
use levee_protocol::api::{ApiError, StreamInfo, StreamState};
use levee_protocol::command::meta::StreamAssignment;
use levee_protocol::ids::{GroupId, NodeId};
use levee_runtime::clock;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::log::unless_replaced;
use crate::stream::adoption::role;
use crate::stream::members::{cluster_info, holders};
use crate::stream::{LeaderHandle, Replica, StreamHost, ticker};

/// How long a create or update waits for the stream's leader. Clients wait five seconds.
const LEADER_INFO_TIMEOUT: Duration = Duration::from_millis(4500);
/// How long a leader that is queried only once may take to adopt a new assignment.
const ADOPTION_TIMEOUT: Duration = Duration::from_millis(100);
/// Time allowed for a response, on top of the requested wait.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a create or update waits for nodes that do not know of it yet.
const REACHABLE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a list of infos waits for acks and expiry to be applied. Well within [`RESPONSE_TIMEOUT`].
const CATCH_UP_TIMEOUT: Duration = Duration::from_millis(500);
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// How long a leader waits for a stream to adopt a configuration and shrink to it, before it responds.
const PATIENCE_MAX: Duration = Duration::from_millis(500);
/// How long an update waits for its sweep, and how often it asks.
const SWEEP_TIMEOUT: Duration = Duration::from_secs(300);
const SWEEP_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Sentinel revision for a deleted stream.
const DELETED: u64 = u64::MAX;

/// Stream info from a local replica, most accurate on the leader. Metadata is as stored.
#[must_use]
pub fn of(server: &Server, replica: &Replica) -> StreamInfo {
    let assignment = replica.assignment();
    let now = replica.now(server.clock());
    let (config, state, stable_seq, tier) = replica.read_messages(|machine, view| {
        let config = machine.config().unwrap_or(&assignment.config).clone();
        let stable_seq = machine.has_unstable().then(|| machine.stable_seq());
        (config, machine.state(), stable_seq, machine.tier_info(now, view))
    });
    let mut info = StreamInfo {
        compression: replica.compression_info(&config),
        config,
        created: assignment.created,
        state,
        stable_seq,
        tier,
        domain: server.nodes.domain().to_owned(),
        cluster: cluster_info(server, replica),
        ts: server.clock().now(),
        ..StreamInfo::default()
    };
    if let Some(leader) = replica.leader() {
        leader.describe_origins(server, &mut info);
    }
    info
}

/// Stream info for a client, once the leader and the other nodes have adopted the assignment.
pub async fn decided(host: &StreamHost, assignment: &StreamAssignment) -> Result<StreamInfo, ApiError> {
    let StreamAssignment { group, revision, .. } = *assignment;
    let mut infos = adopted(host, &[assignment], LEADER_INFO_TIMEOUT).await;
    let mut info = infos.remove(&group).ok_or_else(ApiError::not_available)?;
    reachable(&host.server, group, revision).await;
    info.config = info.config.shown();
    Ok(info)
}

/// Like [`from_leaders`], but also waits for the sweeps that put these assignments into effect. A stream whose sweep takes
/// too long is left out.
pub async fn adopted(
    host: &StreamHost,
    streams: &[&StreamAssignment],
    timeout: Duration,
) -> BTreeMap<GroupId, StreamInfo> {
    let wanted: BTreeMap<GroupId, u64> = streams.iter().map(|one| (one.group, one.revision)).collect();
    let began = clock::monotonic();
    let mut infos = from_leaders(host, wanted.clone(), timeout).await;
    // A leader that is still sweeping responds only at the end of its patience.
    let mut may_sweep = clock::monotonic() >= began + PATIENCE_MAX
        && infos.len() == wanted.len()
        && infos.values().any(|info| info.state.messages > 0);
    // A leader may also fall silent because it was replaced, so the next one is asked again.
    while std::mem::take(&mut may_sweep) {
        loop {
            let mut sweeping = BTreeMap::new();
            query_leaders(host, &wanted, timeout, Detail::Sweeping, &mut sweeping).await;
            if sweeping.is_empty() {
                break;
            }
            if clock::monotonic() >= began + SWEEP_TIMEOUT {
                infos.retain(|group, _| !sweeping.contains_key(group));
                return infos;
            }
            may_sweep = true;
            tokio::time::sleep(SWEEP_POLL_INTERVAL).await;
        }
        let asked = clock::monotonic();
        infos = from_leaders(host, wanted.clone(), timeout).await;
        // A configuration that has waited for one sweep may wait for another. A later update is reported without delay.
        let differs =
            |one: &&StreamAssignment| infos.get(&one.group).is_some_and(|info| info.config != one.config);
        may_sweep |= (asked + PATIENCE_MAX..began + SWEEP_TIMEOUT).contains(&clock::monotonic())
            && streams.iter().any(differs);
    }
    infos
}

/// Fetches the infos of streams that the peer leads or holds.
struct StreamInfosRpc;

impl Rpc for StreamInfosRpc {
    const CALL: Call = Call::StreamInfos;
    type Request = Json<StreamInfosRequest>;
    type Response = StreamInfos;
}

/// JSON pairs of group and info.
struct StreamInfos {
    infos: Vec<(GroupId, StreamInfo)>,
    /// The fields to encode. It is not sent itself: the receiver reads the omitted fields as defaults.
    detail: Detail,
}

impl Body for StreamInfos {
    fn into_wire(self) -> Bytes {
        self.detail.encode(&self.infos)
    }

    fn from_wire(bytes: Bytes) -> Result<Self, Malformed> {
        Json::from_wire(bytes).map(|Json(infos)| Self { infos, detail: Detail::All })
    }
}

#[derive(Serialize, Deserialize)]
struct StreamInfosRequest {
    wanted: Vec<(GroupId, u64)>,
    patience_ms: u64,
    /// Query any replica instead of the leader.
    held: bool,
    detail: Detail,
}

/// The fields of the stream info to return.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
enum Detail {
    All,
    /// Only bytes and consumer count.
    Size,
    /// Like `Size`, and only of the streams whose configuration takes its full effect after a sweep.
    Sweeping,
}

impl Detail {
    fn of(self, server: &Server, replica: &Replica) -> StreamInfo {
        match self {
            Self::All => of(server, replica),
            Self::Size | Self::Sweeping => {
                StreamInfo { state: replica.read(|machine, _| machine.state()), ..StreamInfo::default() }
            }
        }
    }

    /// Encodes infos for another node.
    fn encode(self, infos: &[(GroupId, StreamInfo)]) -> Bytes {
        let encoded = match self {
            Self::All => serde_json::to_vec(infos),
            Self::Size | Self::Sweeping => {
                let size = |(group, info): &(GroupId, StreamInfo)| {
                    let (bytes, consumers) = (info.state.bytes, info.state.consumer_count);
                    (*group, json!({ "state": { "bytes": bytes, "consumer_count": consumers } }))
                };
                serde_json::to_vec(&infos.iter().map(size).collect::<Vec<_>>())
            }
        };
        encoded.map(Bytes::from).unwrap_or_default()
    }
}

/// Infos of streams, each from its leader, once it has adopted at least the given revision of its assignment.
/// Streams whose leader can't be reached in time are missing.
pub async fn from_leaders(
    host: &StreamHost,
    mut wanted: BTreeMap<GroupId, u64>,
    timeout: Duration,
) -> BTreeMap<GroupId, StreamInfo> {
    let mut found = BTreeMap::new();
    let deadline = clock::monotonic() + timeout;
    let gather = async {
        while let Some(&first) = wanted.keys().next() {
            let mut wait = host.server.directory().leader_wait(first, deadline);
            query_leaders(host, &wanted, timeout, Detail::All, &mut found).await;
            wanted.retain(|group, _| !found.contains_key(group));
            if wanted.is_empty() || !wait.next_attempt(POLL_INTERVAL).await {
                return;
            }
        }
    };
    // On timeout, `found` has the partial results.
    let _ = tokio::time::timeout_at(deadline, gather).await;
    found
}

/// Best-effort bytes and consumer counts of streams, with no other state. Queries each currently known leader
/// once.
pub async fn available_sizes(
    host: &StreamHost,
    wanted: BTreeMap<GroupId, u64>,
) -> BTreeMap<GroupId, StreamState> {
    let mut found = BTreeMap::new();
    query_leaders(host, &wanted, ADOPTION_TIMEOUT, Detail::Size, &mut found).await;
    found.into_iter().map(|(group, info)| (group, info.state)).collect()
}

/// Infos of leaderless streams, each from the most advanced replica. The latest messages may be missing.
pub async fn from_replicas(
    host: &StreamHost,
    streams: &[&StreamAssignment],
) -> BTreeMap<GroupId, StreamInfo> {
    let mut by_node: BTreeMap<NodeId, Vec<(GroupId, u64)>> = BTreeMap::new();
    for stream in streams {
        for node in holders(stream).filter(|node| host.nodes.is_connected(**node)) {
            by_node.entry(*node).or_default().push((stream.group, 0));
        }
    }
    let calls = by_node.into_iter().map(|(node, wanted)| {
        query_node(host, node, StreamInfosRequest { wanted, patience_ms: 0, held: true, detail: Detail::All })
    });
    let mut found: BTreeMap<GroupId, StreamInfo> = BTreeMap::new();
    for (group, info) in futures::future::join_all(calls).await.into_iter().flatten() {
        if found.get(&group).is_none_or(|known| known.state.last_seq < info.state.last_seq) {
            found.insert(group, info);
        }
    }
    found
}

/// Adds each leader's response to `found` as it arrives, because another leader may time out.
async fn query_leaders(
    host: &StreamHost,
    wanted: &BTreeMap<GroupId, u64>,
    timeout: Duration,
    detail: Detail,
    found: &mut BTreeMap<GroupId, StreamInfo>,
) {
    let mut by_node: BTreeMap<NodeId, Vec<(GroupId, u64)>> = BTreeMap::new();
    for (group, revision) in wanted {
        if let Some(node) = host.server.directory().leader(*group) {
            by_node.entry(node).or_default().push((*group, *revision));
        }
    }
    let patience_ms = timeout.as_millis().try_into().unwrap_or(u64::MAX);
    let calls = by_node.into_iter().map(|(node, wanted)| {
        // A server that hangs loses all its leaderships, so one of them is enough to watch.
        let (group, _) = wanted[0];
        let call = query_node(host, node, StreamInfosRequest { wanted, patience_ms, held: false, detail });
        unless_replaced(host.server.directory(), group, node, call)
    });
    let mut answers: FuturesUnordered<_> = calls.collect();
    while let Some(infos) = answers.next().await {
        found.extend(infos.into_iter().flatten());
    }
}

async fn query_node(
    host: &StreamHost,
    node: NodeId,
    request: StreamInfosRequest,
) -> Vec<(GroupId, StreamInfo)> {
    if node == host.nodes.node() {
        return local_infos(host, &request).await;
    }
    let timeout = Duration::from_millis(request.patience_ms);
    match host.nodes.peers().call(node, StreamInfosRpc, Json(request), timeout + RESPONSE_TIMEOUT).await {
        Ok(response) => response.infos,
        Err(_) => Vec::new(),
    }
}

/// Waits until no connected node serves a deleted stream any more, or the requests time out.
pub async fn await_deleted(server: &Server, group: GroupId) {
    reachable(server, group, DELETED).await;
}

/// Waits until every connected node can forward publishes to this revision of the stream, because the client
/// may then publish through any node. Nodes that time out are skipped.
pub async fn reachable(server: &Server, group: GroupId, revision: u64) {
    let request = ReachableRequest { group, revision };
    let others = meta_followers(server)
        .into_iter()
        .chain(proxies(&server.nodes))
        .map(|node| server.nodes.peers().call(node, ReachableRpc, request, REACHABLE_TIMEOUT));
    futures::join!(reachable_here(server, group, revision), futures::future::join_all(others));
}

/// Connected peers that follow the meta log. A removed node does so until its replicas have moved.
fn meta_followers(server: &Server) -> Vec<NodeId> {
    let mut nodes = server.nodes.reachable();
    server.nodes.meta().read(|machine| {
        nodes.retain(|node| machine.node(*node).is_some() || machine.was_removed(*node));
    });
    nodes.retain(|node| *node != server.nodes.node());
    nodes
}

/// Connected nodes without JetStream that keep a copy of the stream directory.
fn proxies(nodes: &Nodes) -> Vec<NodeId> {
    nodes.peers().peers().into_iter().filter(|peer| !peer.jetstream).map(|peer| peer.node).collect()
}

async fn reachable_here(server: &Server, group: GroupId, revision: u64) {
    let mut wait = server.directory().leader_wait(group, clock::monotonic() + REACHABLE_TIMEOUT);
    // Two nodes that just joined may not be connected to each other yet.
    let is_near = |node| server.nodes.is_connected(node);
    let is_reachable = || match revision {
        DELETED => server.directory().is_gone(group),
        revision => server.directory().leader_as_of(group, revision).is_some_and(is_near),
    };
    while !is_reachable() && wait.next_attempt(POLL_INTERVAL).await {}
}

/// Answered when the peer can route publishes to a revision of a stream, or has removed the stream.
pub struct ReachableRpc;

impl Rpc for ReachableRpc {
    const CALL: Call = Call::Reachable;
    type Request = ReachableRequest;
    type Response = ();
}

/// `group u64 | revision u64`.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct ReachableRequest {
    group: GroupId,
    /// [`DELETED`] for a deleted stream.
    revision: u64,
}

impl Body for ReachableRequest {
    fn into_wire(self) -> Bytes {
        rpc::pack_pair(self.group.0, self.revision)
    }

    fn from_wire(bytes: Bytes) -> Result<Self, Malformed> {
        rpc::unpack_pair(bytes).map(|(group, revision)| Self { group: GroupId(group), revision })
    }
}

/// Serves this module's requests from other servers.
pub fn register_rpcs(host: &Arc<StreamHost>) {
    host.nodes.peers().serve(ReachableRpc, host, answer_reachable);
    host.nodes.peers().serve(StreamInfosRpc, host, answer_stream_infos);
}

async fn answer_reachable(host: Arc<StreamHost>, request: ReachableRequest) {
    reachable_here(&host.server, request.group, request.revision).await;
}

async fn answer_stream_infos(host: Arc<StreamHost>, Json(request): Json<StreamInfosRequest>) -> StreamInfos {
    StreamInfos { infos: local_infos(&host, &request).await, detail: request.detail }
}

async fn local_infos(host: &StreamHost, request: &StreamInfosRequest) -> Vec<(GroupId, StreamInfo)> {
    let only_sweeping = matches!(request.detail, Detail::Sweeping);
    if !request.held && !only_sweeping {
        return local_leader_infos(host, request).await;
    }
    let replicas = request.wanted.iter().filter_map(|(group, _)| host.replica(*group));
    let is_adopting =
        |replica: &Replica| replica.read(|machine, _| machine.sweeps_for(&replica.assignment().config));
    let replicas = replicas.filter(|replica| !only_sweeping || is_adopting(replica));
    replicas.map(|replica| (replica.group_id(), request.detail.of(&host.server, &replica))).collect()
}

async fn local_leader_infos(host: &StreamHost, request: &StreamInfosRequest) -> Vec<(GroupId, StreamInfo)> {
    let wanted = &request.wanted;
    // Adoption takes milliseconds, and there is no point in waiting if another node leads.
    let timeout = Duration::from_millis(request.patience_ms).min(PATIENCE_MAX);
    if matches!(request.detail, Detail::All) {
        let _ = tokio::time::timeout(CATCH_UP_TIMEOUT, catch_up(host, wanted)).await;
    }
    // By the clock, because each poll may wait for a step of a sweep.
    let deadline = clock::monotonic() + timeout;
    loop {
        let is_last = clock::monotonic() >= deadline;
        let found: Vec<(GroupId, StreamInfo)> = wanted
            .iter()
            .filter_map(|&(group, revision)| {
                let replica = ready_leader(host, group, revision, is_last)?;
                Some((group, request.detail.of(&host.server, &replica)))
            })
            .collect();
        if found.len() == wanted.len() || is_last {
            return found;
        }
        let all_ready = async {
            for &(group, revision) in wanted {
                // Nothing announces a replica that opens, so the next poll finds it.
                let Some(replica) = host.replica(group) else { return std::future::pending().await };
                replica.wait_until(|| ready_leader(host, group, revision, false).is_some()).await;
            }
        };
        // Either way, it is time to look again.
        let _ = tokio::time::timeout(POLL_INTERVAL, all_ready).await;
    }
}

/// The replica, if this node leads it and it has adopted a revision. Until `is_overdue`, it must also have shrunk to its limits, so
/// that a client that lowered one sees the resulting state.
fn ready_leader(host: &StreamHost, group: GroupId, revision: u64, is_overdue: bool) -> Option<Arc<Replica>> {
    let LeaderHandle { replica, .. } = host.local_leader(group)?;
    let assignment = replica.assignment();
    let is_ready = assignment.revision >= revision
        && replica.read(|machine, _| {
            let waits = machine.sweeps_before(&assignment.config);
            (waits || machine.config() == Some(&assignment.config))
                && (revision == 0 || role::is_adopted(machine, &assignment))
                && (is_overdue || revision == 0 || !(waits || machine.is_shrinking()))
        });
    is_ready.then_some(replica)
}

/// Has earlier acks applied and expired messages removed in the streams that this node leads, so that they are not counted.
async fn catch_up(host: &StreamHost, wanted: &[(GroupId, u64)]) {
    let streams = wanted.iter().filter_map(|(group, _)| host.local_leader(*group));
    let streams = streams.map(|LeaderHandle { replica, leader }| async move {
        if replica.read(|machine, _| machine.acks_remove()) {
            leader.progress.acks_applied().await;
        }
        ticker::remove_expired(&replica, host.server.clock()).await;
    });
    futures::future::join_all(streams).await;
}

#[cfg(test)]
mod tests {
    use levee_raft::LocalNetwork;
    use levee_storage::MemoryDisk;

    use super::*;
    use crate::testing::{create, lonely};

    /// Servers of two releases exchange this text, so it must not change.
    #[test]
    fn sent_names_are_pinned() {
        for detail in ["All", "Size"] {
            let text = format!(r#"{{"wanted":[[16,1]],"patience_ms":2,"held":true,"detail":"{detail}"}}"#);

            let request: StreamInfosRequest = serde_json::from_str(&text).unwrap();

            assert_eq!(serde_json::to_string(&request).unwrap(), text);
        }
    }

    #[test]
    fn size_responses_contain_only_sizes() {
        let state = StreamState { bytes: 7, consumer_count: 3, ..StreamState::default() };
        let info = StreamInfo { state: state.clone(), ..StreamInfo::default() };

        let frame = Detail::Size.encode(&[(GroupId(1000), info)]);

        assert!(frame.len() < 64, "{} bytes", frame.len());
        let decoded: Vec<(GroupId, StreamInfo)> = serde_json::from_slice(&frame).unwrap();
        assert_eq!(decoded[0].1.state, state);
    }

    #[tokio::test(start_paused = true)]
    async fn a_connected_non_member_is_not_queried() {
        let (here, other) = (NodeId(1), NodeId(2));
        let host = lonely(here, &MemoryDisk::new(), &LocalNetwork::new(7));
        host.nodes.peers().meet_silent(other, "n2", Bytes::new());
        let waited = async || {
            let begun = clock::monotonic();
            await_deleted(&host.server, GroupId(1000)).await;
            begun.elapsed()
        };

        assert!(waited().await < REACHABLE_TIMEOUT);
        // With that, meta knows the node.
        create(&host, "S", other);
        assert!(waited().await >= REACHABLE_TIMEOUT);
    }

    #[test]
    fn the_reachable_encoding_is_pinned() {
        let request = ReachableRequest { group: GroupId(16), revision: 2 };
        rpc::assert_encoding(request, b"\x10\0\0\0\0\0\0\0\x02\0\0\0\0\0\0\0");
    }
}
