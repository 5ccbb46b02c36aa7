//! The whole of JetStream on one node. Only the layers above this module see it: the API, reports and the assembly.

pub(crate) mod bus_intake;
pub mod context;
pub(crate) mod endpoints;

use std::sync::Arc;

use levee_copies::backup::Backups;
use levee_copies::replication::Replicator;
use levee_meta::local_api::LocalApi;
use levee_meta::nodes::Nodes;
use levee_meta::resources::Resources;
use levee_meta::server::Server;
use levee_replica::stream::StreamHost;
use levee_upkeep::balance::Balancer;
use levee_upkeep::rebuild::Rebuilds;
use levee_upkeep::recovery::Recovery;
use levee_upkeep::scrub::Scrubber;

use self::bus_intake::BusIntake;
use self::endpoints::FrontendEndpoints;
use crate::api::audit::merges::Merges;
use crate::api_stats::ApiStats;
use crate::lanes::Lanes;
use crate::request_locks::RequestLocks;

/// The JetStream subsystem of a node: its streams, and the services around them.
pub struct JetStream {
    /// The nodes of the cluster.
    pub nodes: Arc<Nodes>,
    /// The server that the streams are on.
    pub server: Arc<Server>,
    /// The streams of this node.
    pub host: Arc<StreamHost>,
    /// Snapshots and restores.
    pub backups: Arc<Backups>,
    /// The merges from backups that the audit log has recorded.
    pub(crate) merges: Merges,
    /// Replication between sites.
    pub replicator: Arc<Replicator>,
    /// Changes and copies of the event gateway's resources.
    pub resources: Arc<Resources>,
    /// The replicas that have lost state.
    pub rebuilds: Arc<Rebuilds>,
    /// The scrub.
    pub scrubber: Arc<Scrubber>,
    /// Leader placement.
    pub balancer: Arc<Balancer>,
    /// This node's part in recoveries from a lost quorum.
    pub recovery: Arc<Recovery>,
    /// This node's part in finalizing an upgrade automatically.
    pub finalizer: crate::upgrade::automatic::Finalizer,
    /// A client for the server's own API requests.
    pub local_api: LocalApi,
    /// API request counts since startup.
    pub api_stats: ApiStats,
    /// The endpoints that frontends serve.
    pub frontend_endpoints: FrontendEndpoints,
    /// What a frontend does with the publishes for a stream of buses.
    pub bus_intake: BusIntake,
    /// Forwarded requests that may block on their stream.
    pub(crate) lanes: Lanes,
    /// The order of the requests that write one configuration. A request is proposed with the options that it has kept, so it would
    /// undo a change of them that commits first. Requests that change no option share the lock, because all instances of an
    /// application may start at once.
    pub(crate) option_locks: RequestLocks,
    /// The order of a consumer's returns and rewinds.
    pub(crate) return_locks: RequestLocks,
}

levee_runtime::thread_safe! {
    JetStream: nodes, server, host, backups, merges, replicator, resources, rebuilds, scrubber, balancer,
    recovery, finalizer, local_api, api_stats, frontend_endpoints, bus_intake, lanes, option_locks,
    return_locks
}
