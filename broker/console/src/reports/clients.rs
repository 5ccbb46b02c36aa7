//! `/clients`: connections, slow ones first. Each server sends its first ones, and the page is cut from all of those.

use std::cmp::Reverse;
use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use levee_gateway::Problem;
use levee_node::monitor::Monitor;
use levee_node::monitor::http::{MonitoringSource as _, connection_report};
use levee_reports::connz::Connection;
use serde::{Deserialize, Serialize};

use super::{Query, Report, Scope, ask_peers};
use crate::console::{Console, blocking};
use crate::input::{Listing, Paging, Params, Search};

const OFFSET_MAX: usize = 10_000;
/// A client is slow if this much waits to be sent to it, or half of `max_pending` if that is less.
const SLOW_BYTES: u64 = 1 << 20;

/// Which of its connections a server reports.
#[derive(Clone, Deserialize, Serialize)]
pub(super) struct Selection {
    account: Option<String>,
    search: String,
    count: usize,
}

/// One server's part.
#[derive(Deserialize, Serialize)]
pub(super) struct Clients {
    total: usize,
    first: Vec<Client>,
}

/// A connection as `/connz` shows it, but with the name of the global account too.
#[derive(Deserialize, Serialize)]
pub(crate) struct Client {
    #[serde(flatten)]
    connection: Connection,
    server: String,
    server_id: String,
    slow: bool,
}

pub(crate) async fn list(
    State(console): State<Arc<Console>>,
    scope: Scope,
    Params(paging): Params<Paging>,
) -> Result<Json<Report<Client>>, Problem> {
    if paging.offset > OFFSET_MAX {
        return Err(Problem::bad_request(format_args!(
            "offset: expected at most {OFFSET_MAX}; use a search"
        )));
    }
    let account = match &scope {
        Scope::Server | Scope::Cluster(_) => None,
        Scope::Account(client) => {
            client.require("$SYS.REQ.ACCOUNT.PING.CONNZ")?;
            Some(client.account().to_string())
        }
    };
    let selection =
        Selection { account, search: paging.search.clone(), count: paging.offset + paging.limit.0 };
    let (query, monitor) = (Query::Clients(selection.clone()), Arc::clone(&console.monitor));
    let (own, mut parts) = tokio::join!(
        blocking(move || local_clients(&monitor, &selection)),
        ask_peers::<Clients>(&console, scope.reach(), query),
    );
    parts.push(own?);

    let total = parts.iter().map(|part| part.total).sum();
    let mut clients: Vec<Client> = parts.into_iter().flat_map(|part| part.first).collect();
    clients.sort_by_cached_key(|client| {
        (Reverse(client.connection.pending_bytes), client.connection.cid, client.server.clone())
    });
    Ok(Json(Report { scope: scope.reach(), listing: Listing { total, ..paging.page(clients) } }))
}

pub(super) fn local_clients(monitor: &Monitor, selection: &Selection) -> Clients {
    let (mut connections, search) = (monitor.connections(), Search::new(&selection.search));
    connections.retain(|one| {
        selection.account.as_ref().is_none_or(|account| one.account == *account)
            && [&one.name, &one.user, &one.ip].into_iter().any(|text| search.matches(text))
    });
    connections.sort_by_key(|one| (Reverse(one.pending_bytes), one.cid));
    let (now, slow_bytes) =
        (monitor.clock.now(), SLOW_BYTES.min(monitor.active_config.load().config.max_pending / 2));
    let first = connections.iter().take(selection.count).map(|one| Client {
        connection: Connection { account: one.account.clone(), ..connection_report(one, now) },
        server: monitor.name.clone(),
        server_id: monitor.id.clone(),
        slow: one.pending_bytes > slow_bytes,
    });
    Clients { total: connections.len(), first: first.collect() }
}
