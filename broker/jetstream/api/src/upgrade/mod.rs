//! Rolling upgrades: when the cluster's feature level rises, and what follows from it on each server.
//!
//! The level itself is replicated state ([`levee_protocol::feature_level`]). A new cluster starts at the newest level that its
//! servers support. An existing one keeps its level, and so can be rolled back, until the upgrade is finalized, by an operator
//! or [automatically](automatic).

pub mod automatic;
mod restart;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{join, join_all};
use levee_cluster::calls::Call;
use levee_cluster::rpc::{Proto, Rpc};
use levee_config::LEVEE_VERSION;
use levee_meta::nodes::Nodes;
use levee_meta::unavailable;
use levee_protocol::api::upgrade::{AutoFinalize, ServerBuild, UpgradeFinalized, UpgradeStatus};
use levee_protocol::api::{ApiError, Placement, StepDownRequest, call};
use levee_protocol::command::MetaCommand;
use levee_protocol::feature_level::FeatureLevel;
use levee_protocol::ids::NodeId;

use crate::JetStream;

/// The smallest number of replicas that keeps a quorum while one server is down.
const REDUNDANT_REPLICAS: usize = 3;
/// How long finalizing waits for the other servers to apply the new level. It has taken effect either way.
const APPLY_TIMEOUT: Duration = Duration::from_secs(2);
/// How often a server below the floor looks at who leads the meta group.
const FLOOR_RETRY: Duration = Duration::from_millis(500);

/// Keeps builds that are too old for the cluster's level from connecting, for as long as the server runs.
pub async fn follow_level(jetstream: Arc<JetStream>) {
    let mut changes = jetstream.nodes.meta().changes();
    loop {
        let level = jetstream.nodes.meta().read(|machine| machine.level());
        jetstream.nodes.peers().require_level(level);
        if level < FeatureLevel::FLOOR {
            ask_for_floor(&jetstream).await;
            let _ = tokio::time::timeout(FLOOR_RETRY, changes.changed()).await;
        } else if changes.changed().await.is_err() {
            return;
        }
    }
}

/// A meta leader of the previous release does not raise an unfinalized cluster by itself, and this server could not serve
/// the streams that it is elected for. That leader's newest level is the floor. It refuses while a member is offline, and this
/// server then asks to lead instead.
async fn ask_for_floor(jetstream: &JetStream) {
    let (meta, peers) = (jetstream.nodes.meta(), jetstream.nodes.peers());
    let newest = meta.leader().and_then(|leader| peers.levels(leader)).map(|levels| levels.max);
    if newest != Some(FeatureLevel::FLOOR) || !*meta.caught_up().borrow() || meta.read(|meta| meta.is_new()) {
        return;
    }
    let operator = jetstream.server.accounts().operator();
    if let Err(error) = jetstream.local_api.call(&operator, call::upgrade_finalize()).await {
        let placement =
            Placement { preferred: jetstream.nodes.identity().name.clone(), ..Placement::default() };
        let step_down = call::meta_step_down(&StepDownRequest { placement: Some(placement) });
        if jetstream.local_api.call(&operator, step_down).await.is_ok() {
            return;
        }
        tracing::error!(
            "this server serves no stream until the cluster's upgrade to 0.8.0 is finalized, which failed: {}",
            error.description
        );
        tokio::time::sleep(FLOOR_RETRY * 10).await;
    }
}

/// The status of the upgrade, as this server sees it.
pub(crate) async fn status(nodes: &Nodes) -> UpgradeStatus {
    let level = nodes.meta().read(|machine| machine.level());
    let (servers, is_pending) = (servers(nodes), level < FeatureLevel::LATEST);
    let finalize_blockers = if is_pending { finalize_blockers(&servers) } else { Vec::new() };
    let automatic = async {
        if is_pending && finalize_blockers.is_empty() {
            automatic::plan(nodes).await
        } else {
            AutoFinalize::default()
        }
    };
    let (restart_blockers, automatic) = join(restart::blockers(nodes, &servers), automatic).await;
    let mut servers: Vec<ServerBuild> = servers.into_values().collect();
    servers.sort_by(|a, b| a.name.cmp(&b.name));
    UpgradeStatus {
        level,
        latest_level: FeatureLevel::LATEST,
        servers,
        may_restart: restart_blockers.is_empty(),
        restart_blockers,
        finalize_blockers,
        automatic,
    }
}

/// Raises the cluster to the newest level if every server supports it. Runs on the meta leader, and may be repeated.
pub(crate) async fn finalize(nodes: &Nodes) -> Result<UpgradeFinalized, ApiError> {
    let (previous_level, level) = (nodes.meta().read(|machine| machine.level()), FeatureLevel::LATEST);
    if previous_level < level {
        let blockers = finalize_blockers(&servers(nodes));
        if !blockers.is_empty() {
            return Err(ApiError::upgrade_not_finalized(blockers.join("; ")));
        }
        let raised = nodes.meta().propose(&MetaCommand::RaiseLevel { level }).await;
        raised.map_err(|error| unavailable::failed("raising the feature level", &error))?;
        tracing::info!("upgrade finalized: the feature level rises from {previous_level} to {level}");
        // Followers apply the entry a moment later, and the operator's next request may go to one of them.
        let wait = |node| nodes.peers().call(node, LevelAppliedRpc, Proto(level.0), APPLY_TIMEOUT);
        join_all(nodes.alive().into_iter().map(wait)).await;
    }
    Ok(UpgradeFinalized { previous_level, level })
}

/// Answered when the peer has applied this feature level, or after [`APPLY_TIMEOUT`].
struct LevelAppliedRpc;

impl Rpc for LevelAppliedRpc {
    const CALL: Call = Call::LevelApplied;
    type Request = Proto<u32>;
    type Response = ();
}

pub(crate) fn register_rpcs(jetstream: &Arc<JetStream>) {
    jetstream.nodes.peers().serve(LevelAppliedRpc, jetstream, answer_level_applied);
    restart::register_rpcs(jetstream);
    automatic::register_rpcs(jetstream);
}

async fn answer_level_applied(jetstream: Arc<JetStream>, Proto(level): Proto<u32>) {
    let applied = jetstream.nodes.meta().wait_until(|machine| machine.level() >= FeatureLevel(level));
    let _ = tokio::time::timeout(APPLY_TIMEOUT, applied).await;
}

/// The members of the cluster, and connected non-members: servers without JetStream, joining or removed.
fn servers(nodes: &Nodes) -> BTreeMap<NodeId, ServerBuild> {
    let mut servers = BTreeMap::new();
    nodes.meta().read(|machine| {
        for node in machine.nodes() {
            servers.insert(node.id, ServerBuild { name: node.name.clone(), ..ServerBuild::default() });
        }
        let unreplicated = machine.all_streams().filter(|stream| stream.replicas.len() < REDUNDANT_REPLICAS);
        for node in unreplicated.flat_map(|stream| &stream.replicas) {
            servers.entry(*node).and_modify(|server| server.unreplicated_streams += 1);
        }
    });
    let peers = nodes.peers();
    let others = peers.all_peers().into_iter().map(|peer| (peer.node, peer.name, peer.version));
    let this = (nodes.node(), nodes.identity().name.clone(), LEVEE_VERSION.to_owned());
    for (node, name, version) in others.chain([this]) {
        let online = node == nodes.node() || peers.is_connected(node);
        if online || servers.contains_key(&node) {
            let server = servers.entry(node).or_default();
            *server =
                ServerBuild { name, online, version: Some(version), levels: peers.levels(node), ..*server };
        }
    }
    servers
}

fn finalize_blockers(servers: &BTreeMap<NodeId, ServerBuild>) -> Vec<String> {
    let mut blockers: Vec<String> =
        servers.values().filter_map(|server| server.blocks(FeatureLevel::LATEST)).collect();
    blockers.sort();
    blockers
}
