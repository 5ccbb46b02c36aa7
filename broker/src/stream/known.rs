//! What a stream is and holds, asked of the node that leads it or of those that have a copy; and whether all nodes know
//! already of a stream that a client is about to be told of.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use futures::stream::{FuturesUnordered, StreamExt};
use levee_protocol::api::{ApiError, StreamInfo, StreamState};
use levee_protocol::command::meta::StreamAssignment;
use levee_protocol::feature_level::FeatureLevel;
use levee_protocol::ids::{GroupId, NodeId};
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::jetstream::JetStream;
use crate::router::peers::kinds::Call;
use crate::stream::members::{cluster_info, holders, is_here};
use crate::stream::{Led, Replica, ticker};

/// How long a create or update waits for the stream's leader. Clients wait five seconds.
const SETTLE_PATIENCE: Duration = Duration::from_millis(4500);
/// How long a leader that is asked once may take to adopt what meta has just decided.
const ADOPTION_PATIENCE: Duration = Duration::from_millis(100);
/// How long a node may take with its answer besides what it is to wait.
const ANSWER_PATIENCE: Duration = Duration::from_secs(1);
/// How long a create or update waits for nodes that do not know of it yet.
const REACHABLE_PATIENCE: Duration = Duration::from_secs(1);
/// How long a list of infos waits for acks and expiry to be applied. Well within [`ANSWER_PATIENCE`].
const CATCH_UP_TIMEOUT: Duration = Duration::from_millis(500);
const LOOK_INTERVAL: Duration = Duration::from_millis(10);
const REACHABLE_LOOK_INTERVAL: Duration = Duration::from_millis(2);
/// In place of a revision: the stream is deleted.
const DELETED: u64 = u64::MAX;

/// What is known of a stream on a node that holds it, best on the one that leads it. Metadata is as stored.
#[must_use]
pub fn of(jetstream: &JetStream, replica: &Replica) -> StreamInfo {
    let assignment = replica.assignment();
    let (config, created, state) = replica.read(|machine, _| {
        let config = machine.config().unwrap_or(&assignment.config).clone();
        (config, assignment.created, machine.state())
    });
    let mut info = StreamInfo {
        config,
        created,
        state,
        domain: jetstream.domain().to_owned(),
        cluster: cluster_info(jetstream, replica),
        ts: jetstream.clock().now(),
        ..StreamInfo::default()
    };
    if let Some(leader) = replica.leader() {
        leader.receivers().describe(&mut info);
        leader.duties().describe(jetstream, &mut info);
    }
    info
}

/// The stream as it is shown, once its leader and the other nodes know what meta decided.
pub async fn decided(
    jetstream: &Arc<JetStream>,
    assignment: &StreamAssignment,
) -> Result<StreamInfo, ApiError> {
    let StreamAssignment { group, revision, .. } = *assignment;
    let mut infos = settled(jetstream, BTreeMap::from([(group, revision)]), SETTLE_PATIENCE).await;
    let mut info = infos.remove(&group).ok_or_else(ApiError::not_available)?;
    reachable(jetstream, group, revision).await;
    info.config = info.config.shown();
    Ok(info)
}

#[derive(Serialize, Deserialize)]
struct SettledRequest {
    wanted: Vec<(GroupId, u64)>,
    patience_ms: u64,
    /// Whoever holds a stream is asked, not who leads it.
    #[serde(default)]
    held: bool,
    #[serde(default)]
    detail: Detail,
}

/// What is told of a stream.
#[derive(Clone, Copy, Debug, Default, Deserialize, Serialize)]
enum Detail {
    #[default]
    All,
    /// Its bytes and its number of consumers. All else is left out.
    Size,
}

impl Detail {
    fn of(self, jetstream: &JetStream, replica: &Replica) -> StreamInfo {
        match self {
            Self::All => of(jetstream, replica),
            Self::Size => {
                StreamInfo { state: replica.read(|machine, _| machine.state()), ..StreamInfo::default() }
            }
        }
    }

    /// Infos on their way to another node.
    fn encode(self, infos: &[(GroupId, StreamInfo)]) -> Bytes {
        let encoded = match self {
            Self::All => serde_json::to_vec(infos),
            Self::Size => {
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
pub async fn settled(
    jetstream: &Arc<JetStream>,
    mut wanted: BTreeMap<GroupId, u64>,
    patience: Duration,
) -> BTreeMap<GroupId, StreamInfo> {
    let mut found = BTreeMap::new();
    let gather = async {
        loop {
            ask_leaders(jetstream, &wanted, (patience, Detail::All), &mut found).await;
            wanted.retain(|group, _| !found.contains_key(group));
            if wanted.is_empty() {
                return;
            }
            tokio::time::sleep(LOOK_INTERVAL).await;
        }
    };
    // What was found in time is in `found`, whether the rest came or not.
    let _ = tokio::time::timeout(patience, gather).await;
    found
}

/// The bytes and the number of consumers of streams, and nothing else of their states: from those leaders alone that are
/// known now, each asked once, for whoever can do without the others.
pub async fn sizes_at_hand(
    jetstream: &Arc<JetStream>,
    wanted: BTreeMap<GroupId, u64>,
) -> BTreeMap<GroupId, StreamState> {
    let mut found = BTreeMap::new();
    ask_leaders(jetstream, &wanted, (ADOPTION_PATIENCE, Detail::Size), &mut found).await;
    found.into_iter().map(|(group, info)| (group, info.state)).collect()
}

/// Infos of streams without a leader, each from the node that holds most of it. It may lack what was stored last.
pub async fn held(
    jetstream: &Arc<JetStream>,
    streams: &[&StreamAssignment],
) -> BTreeMap<GroupId, StreamInfo> {
    let mut by_node: BTreeMap<NodeId, Vec<(GroupId, u64)>> = BTreeMap::new();
    for stream in streams {
        for node in holders(stream).filter(|node| is_here(jetstream, **node)) {
            by_node.entry(*node).or_default().push((stream.group, 0));
        }
    }
    let calls = by_node.into_iter().map(|(node, wanted)| {
        ask(jetstream, node, SettledRequest { wanted, patience_ms: 0, held: true, detail: Detail::All })
    });
    let mut found: BTreeMap<GroupId, StreamInfo> = BTreeMap::new();
    for (group, info) in futures::future::join_all(calls).await.into_iter().flatten() {
        if found.get(&group).is_none_or(|known| known.state.last_seq < info.state.last_seq) {
            found.insert(group, info);
        }
    }
    found
}

/// Puts into `found` what each leader says as soon as it does: another one may not answer in time.
async fn ask_leaders(
    jetstream: &Arc<JetStream>,
    wanted: &BTreeMap<GroupId, u64>,
    (patience, detail): (Duration, Detail),
    found: &mut BTreeMap<GroupId, StreamInfo>,
) {
    let mut by_node: BTreeMap<NodeId, Vec<(GroupId, u64)>> = BTreeMap::new();
    for (group, revision) in wanted {
        if let Some(node) = jetstream.directory().leader(*group) {
            by_node.entry(node).or_default().push((*group, *revision));
        }
    }
    let patience_ms = patience.as_millis().try_into().unwrap_or(u64::MAX);
    let calls = by_node.into_iter().map(|(node, wanted)| {
        ask(jetstream, node, SettledRequest { wanted, patience_ms, held: false, detail })
    });
    let mut answers: FuturesUnordered<_> = calls.collect();
    while let Some(infos) = answers.next().await {
        found.extend(infos);
    }
}

async fn ask(
    jetstream: &Arc<JetStream>,
    node: NodeId,
    request: SettledRequest,
) -> Vec<(GroupId, StreamInfo)> {
    if node == jetstream.node() {
        return known_here(jetstream, &request).await;
    }
    let patience = Duration::from_millis(request.patience_ms);
    let frame = serde_json::to_vec(&request).expect("plain data encodes");
    match jetstream.peers().call(node, Call::Settled, frame.into(), patience + ANSWER_PATIENCE).await {
        Ok(answer) => serde_json::from_slice(&answer).unwrap_or_default(),
        Err(_) => Vec::new(),
    }
}

/// Returns when no node that is there answers for a deleted stream any more. One that does not say so in time is not
/// waited for.
pub async fn gone(jetstream: &Arc<JetStream>, group: GroupId) {
    reachable(jetstream, group, DELETED).await;
}

/// Returns when every node of the cluster that is there can bring publishes to a stream of that revision: a client that was
/// told of the stream may publish to it anywhere. A node that does not answer in time is not waited for.
pub async fn reachable(jetstream: &Arc<JetStream>, group: GroupId, revision: u64) {
    let mut frame = BytesMut::with_capacity(16);
    frame.put_u64_le(group.0);
    frame.put_u64_le(revision);
    let frame = frame.freeze();
    let others = told_by_meta(jetstream)
        .into_iter()
        .chain(proxies(jetstream))
        .map(|node| jetstream.peers().call(node, Call::Reachable, frame.clone(), REACHABLE_PATIENCE));
    futures::join!(reachable_here(jetstream, group, revision), futures::future::join_all(others));
}

/// The other nodes that are there and hear what meta decides. Who was removed does until it has handed over what it holds.
fn told_by_meta(jetstream: &JetStream) -> Vec<NodeId> {
    let mut nodes = jetstream.reachable_nodes();
    jetstream.meta().read(|machine| {
        nodes.retain(|node| machine.node(*node).is_some() || machine.was_removed(*node));
    });
    nodes.retain(|node| *node != jetstream.node());
    nodes
}

/// Connected nodes without JetStream that keep a copy of the stream directory.
fn proxies(jetstream: &JetStream) -> Vec<NodeId> {
    let peers = jetstream.peers();
    let without_jetstream = peers.peers().into_iter().filter(|peer| !peer.jetstream).map(|peer| peer.node);
    without_jetstream.filter(|node| peers.supports(*node, FeatureLevel::V2)).collect()
}

async fn reachable_here(jetstream: &JetStream, group: GroupId, revision: u64) {
    let mut waited = Duration::ZERO;
    // Two nodes that have just come may not know each other yet.
    let is_near = |node| is_here(jetstream, node);
    let has_come = || match revision {
        DELETED => jetstream.directory().is_gone(group),
        revision => jetstream.directory().leader_as_of(group, revision).is_some_and(is_near),
    };
    while !has_come() && waited < REACHABLE_PATIENCE {
        tokio::time::sleep(REACHABLE_LOOK_INTERVAL).await;
        waited += REACHABLE_LOOK_INTERVAL;
    }
}

/// Answers a peer's [`Call::Reachable`].
pub async fn answer_reachable(jetstream: Arc<JetStream>, mut frame: Bytes) -> Bytes {
    if frame.len() == 16 {
        let (group, revision) = (GroupId(frame.get_u64_le()), frame.get_u64_le());
        reachable_here(&jetstream, group, revision).await;
    }
    Bytes::new()
}

/// Answers a peer's [`Call::Settled`]. Empty when it does not decode.
pub async fn answer_settled(jetstream: Arc<JetStream>, frame: Bytes) -> Bytes {
    let Ok(request) = serde_json::from_slice::<SettledRequest>(&frame) else { return Bytes::new() };
    request.detail.encode(&known_here(&jetstream, &request).await)
}

async fn known_here(jetstream: &Arc<JetStream>, request: &SettledRequest) -> Vec<(GroupId, StreamInfo)> {
    if !request.held {
        return led_here(jetstream, request).await;
    }
    let replicas = request.wanted.iter().filter_map(|(group, _)| jetstream.replica(*group));
    replicas.map(|replica| (replica.group_id(), request.detail.of(jetstream, &replica))).collect()
}

async fn led_here(jetstream: &Arc<JetStream>, request: &SettledRequest) -> Vec<(GroupId, StreamInfo)> {
    let wanted = &request.wanted;
    // Adoption is milliseconds away at most; somebody else's leadership is not ours to wait for.
    let patience = Duration::from_millis(request.patience_ms.min(500));
    if matches!(request.detail, Detail::All) {
        let _ = tokio::time::timeout(CATCH_UP_TIMEOUT, catch_up(jetstream, wanted)).await;
    }
    let mut waited = Duration::ZERO;
    loop {
        let is_last = waited >= patience;
        let found: Vec<(GroupId, StreamInfo)> = wanted
            .iter()
            .filter_map(|(group, revision)| {
                let Led { replica, .. } = jetstream.led(*group)?;
                let assignment = replica.assignment();
                let adopted = assignment.revision >= *revision
                    && replica.read(|machine, _| {
                        // Whoever lowered a limit sees what it leaves, unless that takes long.
                        machine.config() == Some(&assignment.config)
                            && (is_last || *revision == 0 || !machine.is_shrinking())
                    });
                adopted.then(|| (*group, request.detail.of(jetstream, &replica)))
            })
            .collect();
        if found.len() == wanted.len() || is_last {
            return found;
        }
        tokio::time::sleep(LOOK_INTERVAL).await;
        waited += LOOK_INTERVAL;
    }
}

/// Has earlier acks applied and expired messages removed in the streams that this node leads, so that they are not counted.
async fn catch_up(jetstream: &JetStream, wanted: &[(GroupId, u64)]) {
    let streams = wanted.iter().filter_map(|(group, _)| jetstream.led(*group));
    let streams = streams.map(|Led { replica, leader }| async move {
        if replica.read(|machine, _| machine.acks_remove()) {
            leader.progress.acks_applied().await;
        }
        ticker::remove_expired(&replica, jetstream.clock()).await;
    });
    futures::future::join_all(streams).await;
}

#[cfg(test)]
mod tests {
    use levee_raft::LocalNetwork;
    use levee_storage::MemoryDisk;

    use super::*;
    use crate::meta::testing::{create, lonely};
    use crate::runtime::clock;

    /// The text is what the first release sends and must not change.
    #[test]
    fn sent_names_are_pinned() {
        for detail in ["All", "Size"] {
            let text = format!(r#"{{"wanted":[[16,1]],"patience_ms":2,"held":true,"detail":"{detail}"}}"#);

            let request: SettledRequest = serde_json::from_str(&text).unwrap();

            assert_eq!(serde_json::to_string(&request).unwrap(), text);
        }
    }

    #[test]
    fn nodes_tell_each_other_no_more_than_sizes_for_the_sums_of_an_account() {
        let state = StreamState { bytes: 7, consumer_count: 3, ..StreamState::default() };
        let info = StreamInfo { state: state.clone(), ..StreamInfo::default() };

        let frame = Detail::Size.encode(&[(GroupId(1000), info)]);

        assert!(frame.len() < 64, "{} bytes", frame.len());
        let told: Vec<(GroupId, StreamInfo)> = serde_json::from_slice(&frame).unwrap();
        assert_eq!(told[0].1.state, state);
    }

    #[tokio::test(start_paused = true)]
    async fn who_is_connected_and_not_in_the_cluster_is_not_asked_what_it_knows_of_a_stream() {
        let (here, other) = (NodeId(1), NodeId(2));
        let jetstream = lonely(here, &MemoryDisk::new(), &LocalNetwork::new(7));
        jetstream.peers().meet_silent(other, "n2", Bytes::new());
        let waited = async || {
            let begun = clock::monotonic();
            gone(&jetstream, GroupId(1000)).await;
            begun.elapsed()
        };

        assert!(waited().await < REACHABLE_PATIENCE);
        // With that, meta knows the node.
        create(&jetstream, "S", other);
        assert!(waited().await >= REACHABLE_PATIENCE);
    }
}
