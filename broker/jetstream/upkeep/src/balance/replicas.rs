//! The meta leader's side of `levee rebalance`: it measures the servers, plans replica moves, and starts them one by one as
//! ordinary moves (broker/design/membership.md). No plan is stored, so an interrupted command leaves only moves that
//! finish by themselves.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use levee_broker_core::balance::replicas::{Capacity, Layout, Limit, Measurements, Move};
use levee_broker_core::meta::MetaMachine;
use levee_cluster::calls::Call;
use levee_cluster::rpc::{Proto, Rpc};
use levee_meta::nodes::Nodes;
use levee_meta::server::Server;
use levee_protocol::api::rebalance::{MovingStream, RebalancePlan, RebalanceStatus, ReplicaMove, ServerLoad};
use levee_protocol::api::{ApiError, StorageType};
use levee_protocol::command::MetaCommand;
use levee_protocol::ids::{AccountName, GroupId, NodeId, StreamName};
use levee_replica::stream::members;
use levee_runtime::blocking::run_blocking;
use levee_storage::SpaceClass;
use prost::Message;

use crate::balance::Balancer;

/// Short enough for the response to reach a client that waits five seconds.
const MEASURE_TIMEOUT: Duration = Duration::from_secs(2);
/// Moves in one plan.
const MOVES_MAX: usize = 1000;
/// Planning scans a server's streams for each move while it holds the meta state, so with many streams a plan has fewer moves.
const SCANS_MAX: usize = 1_000_000;

/// Fetches how much a peer can store, and the size of its replicas.
struct CapacityRpc;

impl Rpc for CapacityRpc {
    const CALL: Call = Call::Capacity;
    type Request = ();
    type Response = Proto<Report>;
}

/// The response to [`CapacityRpc`].
#[derive(Message)]
struct Report {
    /// Absent in the empty response of a server that is stopping.
    #[prost(message, optional, tag = "1")]
    file: Option<ReportedLimit>,
    #[prost(message, optional, tag = "2")]
    memory: Option<ReportedLimit>,
    #[prost(message, repeated, tag = "3")]
    replicas: Vec<ReportedReplica>,
}

#[derive(Message)]
struct ReportedLimit {
    #[prost(uint64, tag = "1")]
    stored_max: u64,
    #[prost(uint64, tag = "2")]
    reserved_max: u64,
}

#[derive(Message)]
struct ReportedReplica {
    #[prost(uint64, tag = "1")]
    group: u64,
    #[prost(uint64, tag = "2")]
    bytes: u64,
}

pub(super) fn register_rpcs(balancer: &Arc<Balancer>) {
    balancer.host.nodes.peers().serve(CapacityRpc, balancer, answer_capacity);
}

async fn answer_capacity(balancer: Arc<Balancer>, (): ()) -> Proto<Report> {
    if balancer.is_stopping.load(Ordering::SeqCst) {
        return Proto(Report::default());
    }
    let (mut replicas, mut in_files) = (Vec::new(), 0);
    for replica in balancer.host.replicas().all() {
        replicas.push(ReportedReplica { group: replica.group_id().0, bytes: replica.bytes() });
        if replica.assignment().config.storage == StorageType::File {
            in_files += replica.bytes();
        }
    }
    let storage = balancer.host.server.storage();
    let free = run_blocking(|| storage.disk_usage()).map_or(0, |disk| disk.free);
    let limit = |kind, physical: u64| {
        let reserved_max = balancer.host.quota().max(kind).unwrap_or(u64::MAX);
        // Memory streams are written to the disk too.
        let stored_max = if storage.has_space(SpaceClass::Messages) { physical.min(reserved_max) } else { 0 };
        Some(ReportedLimit { stored_max, reserved_max })
    };
    let file = limit(StorageType::File, free.saturating_add(in_files));
    Proto(Report { file, memory: limit(StorageType::Memory, u64::MAX), replicas })
}

/// The moves that would even out the cluster now.
pub fn plan(server: &Server) -> BoxFuture<'_, Result<RebalancePlan, ApiError>> {
    Box::pin(async move {
        let measured = measure(server).await;
        let plan = run_blocking(|| server.nodes.meta().read(|machine| plan_with(machine, &measured)));
        Ok(RebalancePlan { leaders: super::survey::leader_loads(server), ..plan })
    })
}

fn plan_with(machine: &MetaMachine, measured: &Measurements) -> RebalancePlan {
    let mut layout = Layout::new(machine, measured);
    let before: Vec<(u64, u64)> = machine.nodes().map(|node| layout.load(node.id)).collect();
    let limit = (SCANS_MAX / measured.sizes.len().max(1)).clamp(1, MOVES_MAX);
    let moves: Vec<Move> = std::iter::from_fn(|| layout.next_move()).take(limit).collect();

    let servers = machine.nodes().zip(before).map(|(node, (replicas, bytes))| {
        let (planned_replicas, planned_bytes) = layout.load(node.id);
        let online = measured.capacities.contains_key(&node.id);
        let drained = machine.is_drained(node.id);
        ServerLoad {
            name: node.name.clone(),
            online,
            drained,
            replicas,
            bytes,
            planned_replicas,
            planned_bytes,
        }
    });
    let mut servers: Vec<ServerLoad> = servers.collect();
    servers.sort_by(|a, b| a.name.cmp(&b.name));
    let describe = |next: &Move| {
        let stream = machine.stream_of_group(next.group)?;
        Some(ReplicaMove {
            account: stream.account.to_string(),
            stream: stream.config.name.clone(),
            from: machine.node(next.from)?.name.clone(),
            to: machine.node(next.to)?.name.clone(),
            bytes: measured.sizes.get(&next.group).copied().unwrap_or(0),
        })
    };
    let truncated = layout.next_move().is_some();
    RebalancePlan {
        servers,
        moves: moves.iter().filter_map(describe).collect(),
        truncated,
        leaders: Vec::new(),
    }
}

/// The command that starts a move, which is checked against the cluster as it is now. `None` if the move was started before,
/// so that a request can be repeated.
pub fn move_command<'a>(
    server: &'a Server,
    request: &'a ReplicaMove,
) -> BoxFuture<'a, Result<Option<MetaCommand>, ApiError>> {
    Box::pin(async move {
        let account = AccountName::parse(&request.account).map_err(|_| ApiError::account_not_found())?;
        let name = StreamName::parse(&request.stream).map_err(|_| ApiError::stream_not_found())?;
        let measured = measure(server).await;
        let check = |machine: &MetaMachine| {
            let stream = machine.stream(&account, &name).ok_or_else(ApiError::stream_not_found)?;
            let node_named = |name: &str| {
                let named = machine.nodes().find(|node| node.name == name);
                named.map(|node| node.id).ok_or_else(ApiError::server_not_member)
            };
            let (from, to) = (node_named(&request.from)?, node_named(&request.to)?);
            if stream.replicas.contains(&to) && !stream.replicas.contains(&from) {
                return Ok(None);
            }
            let layout = Layout::new(machine, &measured);
            layout.check(Move { group: stream.group, from, to }).map_err(ApiError::replica_move_refused)?;
            // Meta picks the new replica's server among the live ones that hold none, and this list leaves it one.
            let alive = stream.replicas.iter().copied().chain([to]).collect();
            let (now, account, name) = (server.clock().now(), account.clone(), name.clone());
            Ok(Some(MetaCommand::MoveStream {
                now,
                account,
                name,
                from: Some(from),
                tags: Vec::new(),
                alive,
            }))
        };
        run_blocking(|| server.nodes.meta().read(check))
    })
}

/// The streams that are moving.
pub fn status(nodes: &Nodes) -> RebalanceStatus {
    let online = nodes.reachable();
    nodes.meta().read(|machine| {
        let moving = machine.all_streams().filter(|stream| stream.moving.is_some()).map(|stream| {
            let offline: BTreeSet<&NodeId> =
                members::holders(stream).filter(|node| !online.contains(node)).collect();
            let offline = offline.into_iter().filter_map(|node| Some(machine.node(*node)?.name.clone()));
            MovingStream {
                account: stream.account.to_string(),
                stream: stream.config.name.clone(),
                offline: offline.collect(),
            }
        });
        RebalanceStatus { moving: moving.collect() }
    })
}

/// Requests every member's capacity and replica sizes. A member that does not respond counts as offline.
async fn measure(server: &Server) -> Measurements {
    let peers = server.nodes.peers();
    let reports = server.nodes.alive().into_iter().map(|node| async move {
        let Proto(report) = peers.call(node, CapacityRpc, (), MEASURE_TIMEOUT).await.ok()?;
        Some((node, report))
    });
    let mut measured = Measurements::default();
    for (node, report) in join_all(reports).await.into_iter().flatten() {
        let Report { file: Some(file), memory: Some(memory), replicas } = report else { continue };
        let limit = |ReportedLimit { stored_max, reserved_max }| Limit { stored_max, reserved_max };
        measured.capacities.insert(node, Capacity { file: limit(file), memory: limit(memory) });
        for ReportedReplica { group, bytes } in replicas {
            // A replica that is catching up has less than it will.
            let size = measured.sizes.entry(GroupId(group)).or_default();
            *size = bytes.max(*size);
        }
    }
    let leader = |group: &GroupId| Some((*group, server.directory().leader(*group)?));
    measured.leaders = measured.sizes.keys().filter_map(leader).collect();
    measured
}
