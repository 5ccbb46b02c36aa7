//! Replication of streams between sites, over the channels of [`levee_cluster::site`]. Decision 54 has the reasons.
//!
//! | file | runs on | is |
//! |---|---|---|
//! | `origin` | the origin's leader | serves a feed |
//! | `tunnel` | other servers of the origin's site | carries a feed to a leader that the reader can not reach |
//! | `standbys` | the origin's leader | what each standby has confirmed |
//! | `feed` | a reader's leader | subscribes, and receives updates |
//! | `loops` | a reader's leader | refuses mirrors and sources that lead back to the stream |
//! | `follower`, `store` | a standby's leader | follows the origin; proposes an update |
//! | `origin_loss` | a standby's leader | records that the origin was deleted or created again |
//! | `import` | a standby's leader | takes updates from a client instead |
//! | `duties` | every leader | starts the tasks that the stream's role needs |
//! | `fencing` | every leader | fences an old origin; checks for a promotion after a restart |
//! | `protect` | the meta leader | creates standbys for new streams of other sites |
//!
//! The rules are in `broker-core`: `feed` and `stream/site`.

mod duties;
pub(crate) mod feed;
pub(crate) mod fencing;
mod follower;
pub(crate) mod import;
mod loops;
mod origin;
mod origin_loss;
mod protect;
mod standbys;
mod store;
mod tunnel;

use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use bytes::Bytes;
use levee_broker_core::feed::CopyBudget;
use levee_cluster::site::Service;
use levee_protocol::api::site::{InfoRequest, Replication};
use levee_protocol::api::{ApiError, Endpoint};
use levee_protocol::ids::AccountName;
use levee_runtime::{clock, tasks};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::time::{Duration, Instant};

pub(crate) use self::duties::Duties;
pub(crate) use self::standbys::Standbys;
pub(crate) use self::tunnel::register_rpcs;
use crate::JetStream;
use crate::stream::LeaderHandle;

/// Clients wait five seconds, and the other site answers within four if a stream has no leader.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_millis(4500);
/// The code of the error that a stream does not exist.
const STREAM_NOT_FOUND: u16 = 10059;

/// What the replicated streams of one server share.
pub struct Shared {
    started: Instant,
    /// Feeds that are catching up. They divide the budget for updates in flight.
    busy_feeds: Arc<AtomicU64>,
    copy_budget: Arc<CopyBudget>,
    tunnels: tunnel::Tunnels,
    imports: import::Imports,
    pub(crate) unprotected: protect::UnprotectedStreams,
}

impl Default for Shared {
    fn default() -> Self {
        Self {
            started: clock::monotonic(),
            busy_feeds: Arc::default(),
            copy_budget: Arc::default(),
            tunnels: tunnel::Tunnels::default(),
            imports: import::Imports::default(),
            unprotected: protect::UnprotectedStreams::default(),
        }
    }
}

/// Serves feeds from now on, and protects new streams while this server leads the meta group.
pub fn start(jetstream: &Arc<JetStream>) {
    let weak = Arc::downgrade(jetstream);
    jetstream.links().serve(Service::Feed, move |incoming| Box::pin(origin::accept(weak.clone(), incoming)));
    tasks::spawn("protect new streams", protect::run(Arc::downgrade(jetstream)));
}

/// The replication state of a stream that this server leads.
pub fn describe(
    jetstream: &JetStream,
    LeaderHandle { replica, leader }: &LeaderHandle,
    request: &InfoRequest,
) -> Replication {
    let (replication, standbys) = replica
        .read(|machine, view| (machine.replication(request), leader.ingest.standbys.lags(machine, view)));
    let mut origins = leader.receivers().lags();
    origins.extend(leader.duties().lag(jetstream));
    Replication { origins, standbys, seeding: replica.assignment().seed.is_some(), ..replication }
}

/// The subject of an endpoint for a stream, or of one that names none.
pub(crate) fn subject(endpoint: Endpoint, stream: &str) -> String {
    let target = if stream.is_empty() { endpoint.target(&[]) } else { endpoint.target(&[stream]) };
    target.subject()
}

/// Sends an API request to another site.
pub async fn request_at<T: DeserializeOwned>(
    jetstream: &Arc<JetStream>,
    (site, account): (&str, &AccountName),
    (endpoint, stream): (Endpoint, &str),
    body: &impl Serialize,
) -> Result<T, ApiError> {
    let body = Bytes::from(serde_json::to_vec(body).map_err(ApiError::stream_general)?);
    let subject = subject(endpoint, stream);
    let response =
        crate::remote_api::request(jetstream, site, account, &subject, body, REQUEST_TIMEOUT).await?;
    serde_json::from_slice(&response)
        .map_err(|error| ApiError::stream_general(format_args!("the response of site {site}: {error}")))
}
