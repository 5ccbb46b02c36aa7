//! `/clusters`: the other clusters of a super-cluster, once for each server that knows of them.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use levee_frontend::super_cluster::{ClusterView, ConnectionView};
use levee_gateway::Problem;
use levee_monitor::Monitor;
use serde::{Deserialize, Serialize};

use super::merged::{Part, Selection};
use super::{Query, Report, Scope};
use crate::console::{Console, forbidden};
use crate::input::{Listing, Paging, Params, Search};

/// Another cluster as one server sees it. The traffic includes that of closed connections.
#[derive(Deserialize, Serialize)]
pub(crate) struct Cluster {
    name: String,
    server: String,
    /// Otherwise it was discovered.
    configured: bool,
    outbound: Option<Outbound>,
    /// Why there is no outbound connection.
    failure: Option<String>,
    inbound_connections: usize,
    in_msgs: u64,
    out_msgs: u64,
    in_bytes: u64,
    out_bytes: u64,
}

/// The connection on which a server sends to another cluster.
#[derive(Deserialize, Serialize)]
struct Outbound {
    /// The server at the other end.
    name: String,
    address: String,
    rtt_seconds: Option<f64>,
    pending_bytes: u64,
}

pub(crate) async fn list(
    State(console): State<Arc<Console>>,
    scope: Scope,
    Params(paging): Params<Paging>,
) -> Result<Json<Report<Cluster>>, Problem> {
    if matches!(scope, Scope::Account(_)) {
        return Err(forbidden("a super-cluster carries all accounts, so only an operator may see it"));
    }
    let query = Query::Clusters(Selection::of(&scope, &paging)?);
    let Part { total, first: mut clusters } = Part::<Cluster>::of_all(&console, scope.reach(), query).await?;
    clusters.sort_by(|one, other| one.order().cmp(&other.order()));
    Ok(Json(Report { scope: scope.reach(), listing: Listing { total, ..paging.page(clusters) } }))
}

pub(super) fn local_clusters(monitor: &Monitor, selection: &Selection) -> Part<Cluster> {
    let search = Search::new(&selection.search);
    let views = monitor.cluster_gateway.iter().flat_map(|gateway| gateway.views(false));
    let wanted = views.filter(|view| search.matches(&view.name) || search.matches(&monitor.name));
    let mut clusters: Vec<Cluster> = wanted.map(|view| Cluster::of(view, &monitor.name)).collect();
    clusters.sort_by(|one, other| one.order().cmp(&other.order()));
    let total = clusters.len();
    clusters.truncate(selection.count);
    Part { total, first: clusters }
}

impl Cluster {
    fn of(view: ClusterView, server: &str) -> Self {
        Self {
            name: view.name,
            server: server.to_owned(),
            configured: view.is_configured,
            outbound: view.outbound.map(Outbound::of),
            failure: view.failure,
            inbound_connections: view.inbound.len(),
            in_msgs: view.received.msgs,
            out_msgs: view.sent.msgs,
            in_bytes: view.received.bytes,
            out_bytes: view.sent.bytes,
        }
    }

    /// Those without an outbound connection come first.
    fn order(&self) -> (bool, &str, &str) {
        (self.outbound.is_some(), &self.name, &self.server)
    }
}

impl Outbound {
    fn of(view: ConnectionView) -> Self {
        Self {
            name: view.server_name,
            address: view.address.to_string(),
            rtt_seconds: (!view.round_trip.is_zero()).then_some(view.round_trip.as_secs_f64()),
            pending_bytes: view.pending_bytes,
        }
    }
}
