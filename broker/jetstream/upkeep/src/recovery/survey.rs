//! Collects what each survivor holds. It needs no leader, and changes nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::try_join_all;
use levee_cluster::calls::Call;
use levee_cluster::rpc::Rpc;
use levee_meta::bootstrap::MembershipAdvert;
use levee_meta::nodes::Nodes;
use levee_meta::server::Server;
use levee_protocol::api::recovery::{RecoveryStatus, SurvivingReplica};
use levee_protocol::api::tiering::LocalRetention;
use levee_protocol::command::meta::StreamAssignment;
use levee_protocol::feature_level::FeatureLevel;
use levee_protocol::ids::{GroupId, NodeId};
use levee_raft::{ElectionState, Group};
use levee_replica::stream::Replica;
use levee_runtime::tasks;
use serde::{Deserialize, Serialize};

use super::error::{Error, Response, from_response, to_response};
use super::fence;
use super::plan::Survivors;
use crate::recovery::Recovery;

/// For this long after a node's start, a stored replica that is not open counts as opening. Later it counts as lost.
const OPENING_TIME: Duration = Duration::from_secs(300);

/// One node's state.
#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub(super) struct Survey {
    pub(super) name: String,
    pub(super) uid: String,
    /// The nodes of the cluster that it is connected to, and itself.
    pub(super) connected: BTreeSet<NodeId>,
    pub(super) is_coordinating: bool,
    /// Whether it took part in a recovery that has not finished.
    pub(super) is_unfinished: bool,
    pub(super) is_starting: bool,
    /// From its meta state.
    pub(super) level: FeatureLevel,
    pub(super) members: BTreeMap<NodeId, String>,
    pub(super) streams: BTreeMap<GroupId, ListedStream>,
    pub(super) meta_applied: u64,
    /// Its open replicas, including that of the meta group.
    pub(super) replicas: BTreeMap<GroupId, ReplicaState>,
    /// Streams that it stores and has not opened.
    pub(super) unopened: usize,
    pub(super) has_tier: bool,
}

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub(super) struct ListedStream {
    pub(super) account: String,
    pub(super) name: String,
    pub(super) replicas: usize,
    pub(super) is_tiered: bool,
    /// The streams of the same account and site that it mirrors or sources.
    pub(super) origins: Vec<String>,
}

impl ListedStream {
    fn of(stream: &StreamAssignment, domain: &str) -> Self {
        let config = &stream.config;
        Self {
            account: stream.account.to_string(),
            name: config.name.clone(),
            replicas: stream.replicas.len(),
            is_tiered: LocalRetention::of(config).is_some(),
            origins: config.near_origins(domain).map(str::to_owned).collect(),
        }
    }
}

/// An [`ElectionState`], and the replica's contents.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub(super) struct ReplicaState {
    pub(super) raft_term: u64,
    pub(super) last: Option<(u64, NodeId, u64)>,
    pub(super) voters: Vec<BTreeSet<NodeId>>,
    pub(super) may_vote: bool,
    pub(super) leads: bool,
    pub(super) contents: SurvivingReplica,
    /// The last sequence in the object store. 0 if it has no objects.
    pub(super) tiered_through: u64,
    pub(super) standbys: usize,
    pub(super) has_transactions: bool,
}

/// Answered with the reason if the peer can't read its store.
struct SurveyRpc;

impl Rpc for SurveyRpc {
    const CALL: Call = Call::RecoverySurvey;
    type Request = ();
    type Response = Response<Survey>;
}

pub(super) fn register_rpcs(recovery: &Arc<Recovery>) {
    recovery.host.nodes.peers().serve(SurveyRpc, recovery, |recovery, ()| async move {
        let surveyed = tasks::offload(move || survey(&recovery)).await;
        to_response(surveyed.unwrap_or_else(|error| Err(error.into())))
    });
}

/// This node, and the connected nodes whose store belongs to the cluster.
pub(super) fn connected(nodes: &Nodes) -> BTreeSet<NodeId> {
    let is_bound = |meta: &[u8]| MembershipAdvert::decode(meta).is_some_and(|advert| advert.uid.is_some());
    let peers = nodes.peers().peers().into_iter().filter(|peer| peer.jetstream && is_bound(&peer.meta));
    peers.map(|peer| peer.node).chain([nodes.node()]).collect()
}

/// Fails unless all `nodes` respond.
pub(super) async fn collect(
    server: &Server,
    nodes: &BTreeSet<NodeId>,
    timeout: Duration,
) -> Result<Survivors, Error> {
    let request = |node: NodeId| async move {
        let name = || server.nodes.peers().name(node).unwrap_or_else(|| server.nodes.name(node));
        let response = server.nodes.peers().call(node, SurveyRpc, (), timeout).await;
        let survey = from_response(response).map_err(|cause| Error::NoSurvey { server: name(), cause })?;
        Ok::<_, Error>((node, survey))
    };
    Ok(Survivors(try_join_all(nodes.iter().copied().map(request)).await?.into_iter().collect()))
}

/// Blocks on the store and on the streams' locks.
fn survey(recovery: &Recovery) -> Result<Survey, Error> {
    let groups = recovery.host.server.groups_if_attached().ok_or(Error::Starting)?;
    let mut survey = Survey {
        name: recovery.host.nodes.identity().name.clone(),
        uid: recovery.host.nodes.cluster_uid().unwrap_or_default(),
        connected: connected(&recovery.host.nodes),
        is_coordinating: matches!(recovery.status(), RecoveryStatus::Running { .. }),
        is_unfinished: fence::is_unfinished(&recovery.host.server)?,
        is_starting: recovery.started.elapsed() < OPENING_TIME,
        has_tier: recovery.host.server.tier().is_some(),
        ..Survey::default()
    };
    if let Some(meta) = groups.group(GroupId::META) {
        survey.replicas.insert(GroupId::META, state_of(&meta));
    }
    // A meta replica that is being rebuilt is open before it is attached, and its state is not in use until then.
    survey.meta_applied = recovery.host.nodes.meta().group().map_or(0, Group::applied_next);
    recovery.host.nodes.meta().read(|machine| {
        survey.level = machine.level();
        survey.members = machine.nodes().map(|node| (node.id, node.name.clone())).collect();
        survey.streams = machine
            .all_streams()
            .map(|stream| (stream.group, ListedStream::of(stream, recovery.host.nodes.domain())))
            .collect();
    });
    for replica in recovery.host.replicas().all() {
        let (tiered_through, standbys) = replica.read(|machine, _| {
            (
                machine.tier().objects().keys().next_back().copied().unwrap_or(0),
                machine.site().standbys().len(),
            )
        });
        let state = ReplicaState {
            contents: contents_of(&replica),
            tiered_through,
            standbys,
            has_transactions: replica.read(|machine, _| machine.transactions_version() > 0),
            ..state_of(replica.group())
        };
        survey.replicas.insert(replica.group_id(), state);
    }
    let is_unopened = |group: &&GroupId| {
        let is_known = **group == GroupId::META || survey.streams.contains_key(*group);
        is_known && !survey.replicas.contains_key(*group) && !groups.is_lost(**group).unwrap_or(false)
    };
    let stored = recovery.host.server.storage().groups()?;
    survey.unopened = stored.iter().filter(is_unopened).count();
    Ok(survey)
}

fn state_of(group: &Group) -> ReplicaState {
    let ElectionState { raft_term, last, voters, may_vote } = group.election_state();
    let leads = group.leadership().borrow().leading;
    ReplicaState { raft_term, last, voters, may_vote, leads, ..ReplicaState::default() }
}

fn contents_of(replica: &Replica) -> SurvivingReplica {
    let (state, consumers) = replica.read(|machine, _| (machine.state(), machine.consumers().count()));
    SurvivingReplica {
        server: String::new(),
        messages: state.messages,
        last_seq: state.last_seq.0,
        last_time: (state.last_seq.0 > 0).then_some(state.last_ts),
        consumers,
    }
}
