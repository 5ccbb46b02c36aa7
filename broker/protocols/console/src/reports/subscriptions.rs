//! `/subscriptions`: those of one client, by subject.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use levee_gateway::Problem;
use levee_monitor::Monitor;
use serde::{Deserialize, Serialize};

use super::merged::{Part, Selection};
use super::{Query, Report, Scope, ask_all};
use crate::console::Console;
use crate::input::{Listing, Paging, Params, Search};

/// A client's connection.
#[derive(Clone, Deserialize, Serialize)]
pub(crate) struct Connection {
    server_id: String,
    cid: u64,
}

#[derive(Deserialize, Serialize)]
pub(crate) struct Subscription {
    subject: String,
    /// Empty without a queue group.
    queue: String,
    sid: String,
    /// The messages that were delivered to it.
    msgs: u64,
}

pub(crate) async fn list(
    State(console): State<Arc<Console>>,
    scope: Scope,
    Params(connection): Params<Connection>,
    Params(paging): Params<Paging>,
) -> Result<Json<Report<Subscription>>, Problem> {
    let cid = connection.cid;
    let query = Query::Subscriptions(connection, Selection::of(&scope, &paging)?);
    let parts = ask_all::<Option<Part<Subscription>>>(&console, scope.reach(), query).await?;
    let part = parts.into_iter().flatten().next();
    let Part { total, first } = part.ok_or_else(|| Problem::not_found("client", &cid.to_string()))?;
    Ok(Json(Report { scope: scope.reach(), listing: Listing { total, ..paging.page(first) } }))
}

/// `None` unless this server has the client, and it is in the selected account.
pub(super) fn local_subscriptions(
    monitor: &Monitor,
    Connection { server_id, cid }: &Connection,
    selection: &Selection,
) -> Option<Part<Subscription>> {
    if *server_id != monitor.id {
        return None;
    }
    let (account, mut views) = monitor.sessions.subscriptions_of(*cid)?;
    if !selection.has_account(account.as_str()) {
        return None;
    }
    let search = Search::new(&selection.search);
    views.retain(|view| search.matches(&view.subject) || search.matches(&view.queue));
    views.sort_by(|one, other| (&one.subject, &one.sid).cmp(&(&other.subject, &other.sid)));
    let total = views.len();
    let first = views.into_iter().take(selection.count).map(|view| Subscription {
        subject: view.subject,
        queue: view.queue,
        sid: view.sid,
        msgs: view.msgs,
    });
    Some(Part { total, first: first.collect() })
}
