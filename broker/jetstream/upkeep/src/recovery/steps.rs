//! The steps of a recovery, in order: fence, meta leader, meta state, stream leaders.
//!
//! Streams come last because a survivor opens its replicas by its meta state, which may be complete only once that has a leader.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::try_join_all;
use levee_cluster::calls::Call;
use levee_cluster::generation::next_uid;
use levee_cluster::rpc::{Json, Rpc};
use levee_meta::server::Server;
use levee_protocol::command::MetaCommand;
use levee_protocol::ids::{GroupId, NodeId};
use levee_runtime::clock;
use serde::{Deserialize, Serialize};

use super::error::{Error, Response, from_response, to_response};
use super::fence::{FenceRequest, FenceRpc, Record};
use super::plan::{Survivors, Verdict};
use super::survey;
use crate::membership;
use crate::recovery::Recovery;

const CALL_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a step waits without progress.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Groups per request. Their writes share fsyncs.
const FORCED_TOGETHER: usize = 64;

/// Makes the peer the only voter of these groups, each in the given term.
struct ForceRpc;

impl Rpc for ForceRpc {
    const CALL: Call = Call::RecoveryForce;
    type Request = Json<ForceRequest>;
    type Response = Response<()>;
}

#[derive(Deserialize, Serialize)]
struct ForceRequest {
    uid: String,
    groups: Vec<(GroupId, u64)>,
}

/// To the meta leader: removes the lost nodes.
struct RemoveRpc;

impl Rpc for RemoveRpc {
    const CALL: Call = Call::RecoveryRemove;
    type Request = Json<RemoveRequest>;
    type Response = Response<()>;
}

#[derive(Deserialize, Serialize)]
struct RemoveRequest {
    survivors: BTreeSet<NodeId>,
    holders: BTreeMap<GroupId, Vec<NodeId>>,
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    gaps: BTreeSet<GroupId>,
}

pub(super) fn register_rpcs(recovery: &Arc<Recovery>) {
    let peers = recovery.host.nodes.peers();
    peers.serve(ForceRpc, recovery, |recovery, Json(request)| async move {
        to_response(force(&recovery.host.server, request).await)
    });
    peers.serve(RemoveRpc, recovery, |recovery, Json(request)| async move {
        to_response(remove(&recovery.host.server, request).await)
    });
}

/// The error says which step failed.
pub(super) async fn run(
    recovery: &Recovery,
    planned: &Survivors,
    lost: BTreeSet<String>,
    leaves_gaps: bool,
) -> Result<(), Error> {
    let survivors = planned.nodes();
    let uid = next_uid(planned.0.values().map(|survey| survey.uid.as_str()), &survivors);
    let coordinator =
        Coordinator { recovery, planned, record: Record { uid, survivors, lost, is_finished: false } };

    recovery.report("locking out the lost servers");
    // In the order of their ids, so that the second of two concurrent recoveries fails at the first survivor.
    for (node, survey) in &planned.0 {
        let request = FenceRequest { expected_uid: survey.uid.clone(), record: coordinator.record.clone() };
        coordinator.call(*node, FenceRpc, Json(request)).await?;
    }
    recovery.report("electing a meta leader");
    coordinator.elect(&coordinator.survey().await?, &[GroupId::META]).await?;
    recovery.report("waiting for the survivors to open their replicas");
    let (current, _) = coordinator.wait_for_none(unsettled).await?;

    recovery.report("removing the lost servers");
    let leader = current.leader(GroupId::META).ok_or(Error::MetaLeaderLost)?;
    let streams: Vec<GroupId> = current.0[&leader].streams.keys().copied().collect();
    let holders = streams.iter().map(|group| (*group, current.holders(*group)));
    let holders = holders.filter(|(_, holders)| !holders.is_empty()).collect();
    // A stream that has a quorum has every acknowledged message.
    let is_blocked = |group: &GroupId| matches!(current.verdict(*group), Verdict::Blocked { .. });
    let gaps = streams.iter().copied().filter(|group| leaves_gaps && is_blocked(group)).collect();
    coordinator
        .call(leader, RemoveRpc, Json(RemoveRequest { survivors: planned.nodes(), holders, gaps }))
        .await?;
    // A stream's new leader must know of the recovery before it accepts a publish.
    let (current, _) = coordinator.wait_for_none(unsettled).await?;
    recovery.report("electing stream leaders");
    coordinator.elect(&current, &streams).await?;

    for node in planned.nodes() {
        let record = Record { is_finished: true, ..coordinator.record.clone() };
        coordinator
            .call(node, FenceRpc, Json(FenceRequest { expected_uid: record.uid.clone(), record }))
            .await?;
    }
    Ok(())
}

/// The number of survivors that lag the meta leader, and of replicas that are not open. One that stays so is treated as lost.
fn unsettled(current: &Survivors) -> usize {
    let applied = current.leader(GroupId::META).map_or(u64::MAX, |leader| current.0[&leader].meta_applied);
    current.0.values().map(|survey| usize::from(survey.meta_applied < applied) + survey.unopened).sum()
}

struct Coordinator<'a> {
    recovery: &'a Recovery,
    planned: &'a Survivors,
    record: Record,
}

impl Coordinator<'_> {
    /// Gives a leader to those of `groups` that are blocked, and waits until all with a replica have one.
    async fn elect(&self, current: &Survivors, groups: &[GroupId]) -> Result<(), Error> {
        let mut blocked: BTreeMap<NodeId, Vec<(GroupId, u64)>> = BTreeMap::new();
        for group in groups {
            if let Verdict::Blocked { source, raft_term } = current.verdict(*group) {
                debug_assert!(
                    current
                        .0
                        .values()
                        .filter_map(|survey| survey.replicas.get(group))
                        .all(|replica| replica.raft_term < raft_term
                            && replica.last <= current.0[&source].replicas[group].last),
                    "a forced leader has the survivors' latest log, and a later term than all"
                );
                blocked.entry(source).or_default().push((*group, raft_term));
            }
        }
        let (total, mut done) = (blocked.values().map(Vec::len).sum::<usize>(), 0);
        for (source, groups) in &blocked {
            for groups in groups.chunks(FORCED_TOGETHER) {
                let request = ForceRequest { uid: self.record.uid.clone(), groups: groups.to_vec() };
                self.call(*source, ForceRpc, Json(request)).await?;
                done += groups.len();
                if total > FORCED_TOGETHER {
                    self.recovery.report(format!("electing stream leaders: {done} of {total}"));
                }
            }
        }
        let leaderless = |now: &Survivors| {
            // A leader that has not noticed yet that its quorum is gone does not count.
            let is_leaderless = |group: &&GroupId| match now.verdict(**group) {
                Verdict::Intact => now.leader(**group).is_none(),
                Verdict::Blocked { .. } => true,
                Verdict::Lost => false,
            };
            groups.iter().filter(is_leaderless).count()
        };
        match self.wait_for_none(leaderless).await? {
            (_, 0) => Ok(()),
            (_, left) => Err(Error::Leaderless(left)),
        }
    }

    /// Surveys until `count` is 0 or has stopped falling. Returns the last survey and its count.
    async fn wait_for_none(&self, count: impl Fn(&Survivors) -> usize) -> Result<(Survivors, usize), Error> {
        let (mut fewest, mut fell_at) = (usize::MAX, clock::monotonic());
        loop {
            let current = self.survey().await?;
            let left = count(&current);
            if left < fewest {
                (fewest, fell_at) = (left, clock::monotonic());
            }
            if left == 0 || fell_at.elapsed() > PROGRESS_TIMEOUT {
                return Ok((current, left));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn survey(&self) -> Result<Survivors, Error> {
        survey::collect(&self.recovery.host.server, &self.record.survivors, CALL_TIMEOUT).await
    }

    async fn call<R>(&self, node: NodeId, rpc: R, request: R::Request) -> Result<(), Error>
    where
        R: Rpc<Response = Response<()>>,
    {
        let response = self.recovery.host.nodes.peers().call(node, rpc, request, CALL_TIMEOUT).await;
        from_response(response)
            .map_err(|cause| Error::Step { server: self.planned.0[&node].name.clone(), cause })
    }
}

async fn force(server: &Server, ForceRequest { uid, groups }: ForceRequest) -> Result<(), Error> {
    if server.nodes.cluster_uid() != Some(uid) {
        return Err(Error::OtherRecovery);
    }
    let force = |(id, raft_term): (GroupId, u64)| async move {
        // A stream may have been deleted since the survey.
        let Some(group) = server.groups().group(id) else { return Ok(()) };
        group.force_leadership(raft_term).await?;
        let what = server
            .directory()
            .name(id)
            .map_or_else(|| "the meta group".to_owned(), |name| format!("stream '{name}'"));
        tracing::warn!("{what} lost its quorum and continues from this server's replica");
        Ok::<(), Error>(())
    };
    try_join_all(groups.into_iter().map(force)).await.map(drop)
}

async fn remove(
    server: &Server,
    RemoveRequest { survivors, holders, gaps }: RemoveRequest,
) -> Result<(), Error> {
    let meta = server.nodes.meta();
    let mut lost = meta.read(|machine| {
        let mut nodes: BTreeSet<NodeId> = machine.nodes().map(|node| node.id).collect();
        // Nodes that were removed earlier may still be assigned replicas.
        for stream in machine.all_streams() {
            nodes.extend(
                stream.replicas.iter().chain(stream.moving.iter().flat_map(|moving| &moving.held_by)),
            );
        }
        nodes
    });
    // A connected node that is not a survivor has joined since the meta group has a leader again.
    lost.retain(|node| !survivors.contains(node) && !server.nodes.is_connected(*node));
    membership::reach_floor(&server.nodes).await.map_err(Error::NotRemoved)?;
    let recover =
        MetaCommand::Recover { now: server.clock().now(), lost: lost.into_iter().collect(), holders, gaps };
    meta.propose(&recover).await.map_err(Error::NotRemoved)?;
    Ok(())
}
