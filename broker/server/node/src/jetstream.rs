//! Assembles JetStream, and starts its tasks before and after the node has found its cluster.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use levee_cluster::{PeerEvent, Peers};
use levee_config::account::Accounts;
use levee_config::stream_limits::Limits;
use levee_config::{Addresses, Config};
use levee_copies::mirror::orphans;
use levee_copies::replication;
use levee_copies::tiering::{self, directories};
use levee_jetstream::api::default_replicas;
use levee_jetstream::services::StreamServices;
use levee_jetstream::{JetStream, rpcs, upgrade};
use levee_meta::Meta;
use levee_meta::bootstrap::{Bootstrap, Membership, Origin};
use levee_meta::quota::Quota;
use levee_meta::{Identity, resources};
use levee_protocol::ids::NodeId;
use levee_raft::{Groups, GrpcTransport, JoinMode, Transport};
use levee_replica::stream::{memory, usage};
use levee_router::Router;
use levee_runtime::clock::Clock;
use levee_runtime::rng::Rng;
use levee_runtime::tasks;
use levee_storage::Storage;
use levee_upkeep::membership::{self, Leaving};
use levee_upkeep::{balance, rebuild, reconcile, recovery, scrub};

use super::{StartError, advertised};

/// How often leaders repeat their announcements, in case one was lost.
const ANNOUNCE_INTERVAL: Duration = Duration::from_secs(5);

/// This node's identity for JetStream.
pub(super) fn identity(
    config: &Config,
    addresses: &Addresses,
    node: NodeId,
    server_id: &str,
    name: &str,
    cluster: Option<&str>,
) -> Identity {
    let jetstream = config.jetstream.as_ref();
    Identity {
        node,
        name: name.to_owned(),
        server_id: server_id.to_owned(),
        cluster: cluster.unwrap_or_default().to_owned(),
        domain: jetstream.and_then(|js| js.domain.clone()).unwrap_or_default(),
        cluster_address: advertised(config, addresses),
        limits: jetstream.map(|js| js.limits).unwrap_or_default(),
        tags: config.server_tags.clone(),
        unique_tag: jetstream.and_then(|js| js.unique_tag.clone()).unwrap_or_default(),
    }
}

/// The parts of a node that JetStream is built on.
pub struct Parts<'a> {
    /// The configuration.
    pub config: &'a Arc<Config>,
    /// The wall clock.
    pub clock: &'a Clock,
    /// The store.
    pub storage: Arc<Storage>,
    /// The object store, if one is configured.
    pub tier: Option<Arc<levee_tier::Tier>>,
    /// The router.
    pub router: &'a Arc<Router>,
    /// The other nodes, which must not have been dialed yet.
    pub peers: &'a Arc<Peers>,
    /// This node.
    pub identity: Identity,
    /// What its Raft groups run on.
    pub raft: RaftParts,
    /// The node's tasks.
    pub tasks: &'a tasks::Scope,
    /// Set when the node must stop.
    pub stop: &'a tasks::Stop,
    /// Whether it stops because it has left the cluster.
    pub leaving: &'a Arc<Leaving>,
}

/// What the Raft groups of a node run on.
pub struct RaftParts {
    /// The connections to other nodes.
    pub connections: Arc<GrpcTransport>,
    /// What the groups call: `connections`, or a layer around it.
    pub transport: Arc<dyn Transport>,
    /// Their timing and limits.
    pub config: levee_raft::Config,
}

/// Builds JetStream and spawns its tasks. It opens no socket and no file.
pub fn start(parts: Parts<'_>) -> Result<Arc<JetStream>, StartError> {
    let Parts { config, clock, storage, tier, router, peers, identity, raft, tasks, stop, leaving } = parts;
    let failed = stop.clone();
    storage.on_failure(Box::new(move |reason| {
        tracing::error!("the store failed and this server stops: {reason}");
        failed.stop();
    }));
    let bootstrap = Bootstrap::open(identity.node, identity.name.clone(), Arc::clone(&storage))?;
    let meta = Meta::load(&storage)?;
    let accounts = Accounts::of(config);
    let quota = quota(config, &accounts);
    let jetstream = JetStream::new(
        identity,
        clock.clone(),
        Arc::clone(&storage),
        Arc::clone(router),
        Arc::clone(peers),
        meta,
        Arc::clone(&bootstrap),
        accounts,
        quota,
        Limits::of(config),
    );
    jetstream.server.set_strictness(config);
    jetstream.server.set_fsync_policy(config);
    jetstream.host.memory.configure(config);
    if let Some(tier) = tier {
        tracing::info!("tiered streams keep their older messages in {}", tier.location());
        jetstream.host.attach_tier(tier);
    }
    router.attach_services(StreamServices::new(Arc::clone(&jetstream)));
    rpcs::register(&jetstream, &bootstrap);
    replication::start(&jetstream.replicator);
    tasks.spawn("memory of the streams", memory::watch(Arc::clone(&jetstream.host)));
    tasks.spawn("copy resources", resources::copier::run(Arc::downgrade(&jetstream.resources)));
    membership::register_leave_rpc(&jetstream.host, leaving, stop);
    recovery::resume_fence(&jetstream.recovery, &raft.connections);
    jetstream.nodes.advertise_membership();
    jetstream.scrubber.configure(config);
    jetstream.server.set_snapshot_rate(config.levee.catch_up_snapshot_rate);
    tasks.spawn("feature level", upgrade::follow_level(Arc::clone(&jetstream)));
    jetstream.finalizer.configure(config);
    tasks.spawn("finalize an upgrade", upgrade::automatic::run(Arc::clone(&jetstream)));
    tasks.spawn("follow peer events", follow_peers(Arc::clone(&jetstream)));
    if config.cluster.is_some() {
        jetstream.balancer.configure(config);
        tasks.spawn("leader placement", balance::run(Arc::clone(&jetstream.balancer)));
        tasks.spawn("discover members", membership::dial_members(Arc::clone(&jetstream.host)));
        let left_behind = recovery::stop_when_left_behind(
            Arc::clone(&jetstream.recovery),
            Arc::clone(leaving),
            stop.clone(),
        );
        tasks.spawn("stop when left behind", left_behind);
    }
    if config.cluster.is_none() && matches!(bootstrap.membership(), Membership::Fresh) {
        bootstrap.bootstrap_alone(generate_uid())?;
    }
    let joining = join(Arc::clone(&jetstream), bootstrap, Arc::clone(config), raft, storage);
    tasks.spawn("JetStream", {
        let stop = stop.clone();
        async move {
            if let Err(error) = joining.await {
                tracing::error!("{error}");
                stop.stop();
            }
        }
    });
    Ok(jetstream)
}

/// Finds the node's cluster, then opens the meta group and runs the tasks that depend on it.
async fn join(
    jetstream: Arc<JetStream>,
    bootstrap: Arc<Bootstrap>,
    config: Arc<Config>,
    raft: RaftParts,
    storage: Arc<Storage>,
) -> Result<(), StartError> {
    let port = config.cluster.as_ref().map_or(0, |cluster| cluster.listen.port);
    let membership = bootstrap.wait_for_membership(jetstream.nodes.peers(), port, &generate_uid).await?;
    let Membership::Member { uid, origin } = membership else {
        unreachable!("belonging to a cluster is being a member")
    };
    jetstream.nodes.advertise_membership();
    raft.connections.set_cluster_uid(uid);
    let groups = Groups::new(jetstream.nodes.node(), storage, raft.transport, raft.config);
    jetstream.server.attach_groups(Arc::clone(&groups));
    // They end with this task.
    let background = tasks::Scope::default();
    background.spawn("scrub", scrub::start(Arc::clone(&jetstream.scrubber)));

    let join_mode = match origin {
        Origin::Founded { founders } => JoinMode::Bootstrap(founders),
        Origin::Promised => JoinMode::Promised,
        Origin::Invited => JoinMode::Joining,
    };
    if let Some(settings) = &config.jetstream {
        let checking = tiering::checker::run(
            Arc::clone(&jetstream.host),
            config.levee.tier_grace_period,
            settings.data_dir(),
        );
        background.spawn("check the object store", checking);
    }
    rebuild::meta::open(&jetstream.rebuilds, join_mode).await?;
    tasks::spawn("meta membership", membership::run(Arc::clone(&jetstream.host)));
    tasks::spawn("grow streams", default_replicas::grow_streams(Arc::downgrade(&jetstream)));
    tasks::spawn("limits of the streams", usage::watch(Arc::clone(&jetstream.host)));
    tasks::spawn("remove orphaned consumers", orphans::run(Arc::downgrade(&jetstream.host)));
    if let Some(tier) = jetstream.server.tier() {
        let deleting = directories::delete_abandoned(Arc::downgrade(&jetstream.host), Arc::clone(tier));
        background.spawn("delete the objects of deleted streams", deleting);
    }
    tasks::spawn(
        "reconcile streams",
        reconcile::run(Arc::clone(&jetstream.host), Arc::clone(&jetstream.rebuilds)),
    );
    let announce = async {
        loop {
            tokio::time::sleep(ANNOUNCE_INTERVAL).await;
            jetstream.host.announce_all();
        }
    };
    // Cancel safe: the server stops when either ends.
    tokio::select! {
        error = rebuild::meta::follow_requests(&jetstream.rebuilds) => Err(error.into()),
        never = announce => never,
    }
}

async fn follow_peers(jetstream: Arc<JetStream>) {
    let mut events = tokio_stream::wrappers::BroadcastStream::new(jetstream.nodes.peers().events());
    while let Some(event) = events.next().await {
        match event {
            Ok(PeerEvent::Up(node)) => jetstream.host.on_peer_up(node),
            Ok(PeerEvent::Down(node)) => jetstream.host.on_peer_down(node),
            Ok(PeerEvent::Changed(_) | PeerEvent::Refused { .. }) => {}
            // Announcements are repeated, and sends to a lost peer fail.
            Err(_) => {}
        }
    }
}

/// Without `max_file` the limit is the disk; without `max_mem` it is most of the memory.
fn quota(config: &Config, accounts: &Accounts) -> Quota {
    let jetstream = config.jetstream.as_ref();
    Quota::new(
        jetstream.and_then(|jetstream| jetstream.max_storage),
        jetstream.map(levee_config::JetStream::max_memory_bytes),
        accounts.with_streams(),
    )
}

fn generate_uid() -> String {
    let mut rng = Rng::new();
    format!("{:016x}{:016x}", rng.draw(), rng.draw())
}
