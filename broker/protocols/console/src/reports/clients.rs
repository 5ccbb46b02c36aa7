//! `/clients`: connections, slow ones first.

use std::cmp::Reverse;
use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use levee_gateway::Problem;
use levee_monitor::Monitor;
use levee_monitor::http::{ConnectionFacts, MonitoringSource as _, connection_report};
use levee_reports::connz::Connection;
use serde::{Deserialize, Serialize};

use super::merged::{Part, Selection};
use super::{Query, Report, Scope, ask_all};
use crate::console::Console;
use crate::input::{Listing, Paging, Params, Search};

/// A client is slow if this much waits to be sent to it, or half of `max_pending` if that is less.
const SLOW_BYTES: u64 = 1 << 20;

/// A connection as `/connz` shows it, but with the name of the global account too.
#[derive(Deserialize, Serialize)]
pub(crate) struct Client {
    #[serde(flatten)]
    pub(super) connection: Connection,
    pub(super) server: String,
    server_id: String,
    slow: bool,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct Options {
    server: String,
}

pub(crate) async fn list(
    State(console): State<Arc<Console>>,
    scope: Scope,
    Params(Options { server }): Params<Options>,
    Params(paging): Params<Paging>,
) -> Result<Json<Report<Client>>, Problem> {
    let query = Query::Clients(Selection::of(&scope, &paging)?);
    let mut parts = ask_all::<Part<Client>>(&console, scope.reach(), query).await?;
    parts.retain(|part| server.is_empty() || part.first.iter().all(|client| client.server == server));
    let Part { total, first: mut clients } = Part::joined(parts);
    clients.sort_by_cached_key(|client| {
        (Reverse(client.connection.pending_bytes), client.connection.cid, client.server.clone())
    });
    Ok(Json(Report { scope: scope.reach(), listing: Listing { total, ..paging.page(clients) } }))
}

pub(super) fn local_clients(monitor: &Monitor, selection: &Selection) -> Part<Client> {
    let (mut connections, search) = (monitor.connections(), Search::new(&selection.search));
    connections.retain(|one| {
        selection.has_account(&one.account)
            && [&one.name, &one.user, &one.ip].into_iter().any(|text| search.matches(text))
    });
    connections.sort_by_key(|one| (Reverse(one.pending_bytes), one.cid));
    let first = connections.iter().take(selection.count).map(|one| Client::of(monitor, one));
    Part { total: connections.len(), first: first.collect() }
}

impl Client {
    pub(super) fn of(monitor: &Monitor, facts: &ConnectionFacts) -> Self {
        let slow_bytes = SLOW_BYTES.min(monitor.active_config.load().config.max_pending / 2);
        Self {
            connection: Connection {
                account: facts.account.clone(),
                ..connection_report(facts, monitor.clock.now())
            },
            server: monitor.name.clone(),
            server_id: monitor.id.clone(),
            slow: facts.pending_bytes > slow_bytes,
        }
    }
}
