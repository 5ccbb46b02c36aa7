//! Replication of streams between sites, over the channels of [`levee_cluster::site`]. See broker/design/sites.md.
//!
//! | file | runs on | is |
//! |---|---|---|
//! | `origin` | the origin's leader | serves a feed |
//! | `tunnel` | other servers of the origin's site | carries a feed to a leader that the reader can not reach |
//! | `follower`, `store` | a standby's leader | follows the origin; proposes an update |
//! | `seed` | a rejoined standby's leader | frees its seed while it copies that |
//! | `origin_loss` | a standby's leader | records that the origin was deleted or created again |
//! | `import` | a standby's leader | takes updates from a client instead |
//! | `late` | a promoted stream's leader | moves the messages beyond the promotion point into a stream of their own |
//! | `duties` | every leader | starts the tasks that the stream's role needs |
//! | `comparison`, `names` | every server | compares the streams that it leads with the other sites; reports on names |
//! | `records` | the meta leader | keeps the records of protected names |
//! | `fencing` | every leader | takes a fence; announces itself to its standbys; reports a partition's fence |
//! | `protect` | the meta leader | creates standbys for new streams of other sites |
//! | `policies` | the meta leader | tells other sites that they are protected; covers later accounts |
//!
//! A reader subscribes with `mirror/feed`, and `stream/ingest/standbys` records what each standby has confirmed.
//! The rules are in `broker-core`: `feed` and `stream/site`.

mod comparison;
mod duties;
pub mod fencing;
mod follower;
pub mod import;
mod late;
pub mod names;
mod origin;
mod origin_loss;
pub mod policies;
mod protect;
pub mod records;
mod seed;
mod store;
mod tunnel;

use std::sync::Arc;

use levee_broker_core::feed::CopyBudget;
use levee_cluster::site::Service;
use levee_meta::local_api::LocalApi;
use levee_meta::server::Server;
use levee_protocol::api::site::{InfoRequest, Replication};
use levee_replica::stream::{LeaderHandle, StreamHost};
use levee_runtime::{clock, tasks};
use tokio::time::Instant;

pub use self::comparison::Finding;
pub use self::duties::{RoleTasks, register_duty};
pub use self::tunnel::register_rpcs;
use crate::mirror::Receivers;

/// The code of the error that a stream does not exist.
const STREAM_NOT_FOUND: u16 = 10059;

/// This server's part in replication between sites.
pub struct Replicator {
    host: Arc<StreamHost>,
    api: LocalApi,
    /// What the feeds of this node share.
    pub shared: Shared,
}

impl Replicator {
    /// Creates it for the streams of `host`.
    pub fn new(host: Arc<StreamHost>, api: LocalApi) -> Arc<Self> {
        Arc::new(Self { host, api, shared: Shared::default() })
    }
}

/// What the replicated streams of one server share.
pub struct Shared {
    started: Instant,
    due: Arc<comparison::Due>,
    copy_budget: Arc<CopyBudget>,
    tunnels: tunnel::Tunnels,
    imports: import::Imports,
    /// The streams that should have a standby and have none.
    pub unprotected: protect::UnprotectedStreams,
}

impl Default for Shared {
    fn default() -> Self {
        Self {
            started: clock::monotonic(),
            due: Arc::default(),
            copy_budget: Arc::default(),
            tunnels: tunnel::Tunnels::default(),
            imports: import::Imports::default(),
            unprotected: protect::UnprotectedStreams::default(),
        }
    }
}

/// Serves feeds and compares streams from now on, and protects new streams while this server leads the meta group.
pub fn start(replicator: &Arc<Replicator>) {
    let weak = Arc::downgrade(replicator);
    replicator
        .host
        .server
        .links()
        .serve(Service::Feed, move |incoming| Box::pin(origin::accept(weak.clone(), incoming)));
    let (due, connected) = (Arc::clone(&replicator.shared.due), replicator.host.server.links().connected());
    tasks::spawn("compare sites", comparison::run(Arc::downgrade(replicator), due, connected));
    tasks::spawn("prune protected names", records::prune(Arc::downgrade(replicator)));
    tasks::spawn("keep accounts protected", policies::run(Arc::downgrade(replicator)));
    tasks::spawn("protect new streams", protect::run(Arc::downgrade(replicator)));
}

/// The replication state of a stream that this server leads.
pub fn describe(
    server: &Server,
    LeaderHandle { replica, leader }: &LeaderHandle,
    request: &InfoRequest,
) -> Replication {
    let (mut replication, standbys) = replica.read_messages(|machine, view| {
        (machine.replication(request), leader.ingest.standbys.lags(machine, view))
    });
    if let Some(set_aside) = replication.set_aside.as_mut().filter(|set_aside| !set_aside.is_stored) {
        set_aside.error = leader.duty::<RoleTasks>().late_failure();
    }
    let mut origins = leader.duty::<Receivers>().lags();
    origins.extend(leader.duty::<RoleTasks>().lag(server));
    let stream = replica.assignment();
    let awaits_growth = request.config && stream.awaits_growth();
    Replication { origins, standbys, seeding: stream.seed.is_some(), awaits_growth, ..replication }
}
