//! `/clients`: connections with their rates, by default the slow ones first.

use std::cmp::Ordering;
use std::collections::HashMap;
use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use levee_gateway::Problem;
use levee_monitor::Monitor;
use levee_monitor::http::{ConnectionFacts, MonitoringSource as _, connection_report};
use levee_reports::connz::Connection;
use levee_runtime::clock;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::merged::{Part, Selection};
use super::rate::Sample;
use super::{Query, Report, Scope};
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
    /// Messages a second, from the client and to it. `None` until its server has two samples.
    in_rate: Option<f64>,
    out_rate: Option<f64>,
}

#[derive(Clone, Default, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct Options {
    server: String,
    account: String,
    /// Unlike a search, it is the whole name.
    user: String,
    sort: Sort,
}

#[derive(Clone, Copy, Default, Deserialize, Serialize)]
enum Sort {
    #[default]
    #[serde(rename = "-pending")]
    Pending,
    #[serde(rename = "-published")]
    Published,
    #[serde(rename = "-received")]
    Received,
    #[serde(rename = "-subscriptions")]
    Subscriptions,
    #[serde(rename = "name")]
    Name,
}

/// What each server is asked for.
#[derive(Clone, Deserialize, Serialize)]
pub(super) struct Wanted {
    #[serde(flatten)]
    selection: Selection,
    options: Options,
}

/// The messages from and to each of this server's connections, as of the last request.
#[derive(Default)]
pub(super) struct Samples(Mutex<HashMap<u64, (Sample, Sample)>>);

pub(crate) async fn list(
    State(console): State<Arc<Console>>,
    scope: Scope,
    Params(options): Params<Options>,
    Params(paging): Params<Paging>,
) -> Result<Json<Report<Client>>, Problem> {
    let query =
        Query::Clients(Wanted { selection: Selection::of(&scope, &paging)?, options: options.clone() });
    let Part { total, first: mut clients } = Part::<Client>::of_all(&console, scope.reach(), query).await?;
    clients.sort_by(|one, other| options.sort.compare(one, other));
    Ok(Json(Report { scope: scope.reach(), listing: Listing { total, ..paging.page(clients) } }))
}

pub(super) fn local_clients(monitor: &Monitor, samples: &Samples, wanted: &Wanted) -> Part<Client> {
    let Wanted { selection, options } = wanted;
    let mut samples = samples.0.lock();
    let (before, now) = (std::mem::take(&mut *samples), clock::monotonic());
    let (search, mut clients) = (Search::new(&selection.search), Vec::new());
    for one in monitor.connections() {
        let (from, to) = before.get(&one.cid).copied().unzip();
        let (from, to) = (Sample::after(from, one.in_msgs, now), Sample::after(to, one.out_msgs, now));
        samples.insert(one.cid, (from, to));
        if selection.has_account(&one.account) {
            let client = Client { in_rate: from.rate, out_rate: to.rate, ..Client::of(monitor, &one) };
            let is_found = [client.name(), &one.user].into_iter().any(|text| search.matches(text))
                || search.matches_address(&one.ip, one.port);
            clients.extend((is_found && options.includes(&client)).then_some(client));
        }
    }
    drop(samples);
    clients.sort_by(|one, other| options.sort.compare(one, other));
    let total = clients.len();
    clients.truncate(selection.count);
    Part { total, first: clients }
}

impl Options {
    fn includes(&self, Client { connection, server, .. }: &Client) -> bool {
        [
            (&self.server, server),
            (&self.account, &connection.account),
            (&self.user, &connection.authorized_user),
        ]
        .into_iter()
        .all(|(wanted, own)| wanted.is_empty() || wanted == own)
    }
}

impl Sort {
    fn compare(self, one: &Client, other: &Client) -> Ordering {
        let (ours, theirs) = (&one.connection, &other.connection);
        let by_rate = |rate: fn(&Client) -> Option<f64>| {
            rate(other).unwrap_or(0.0).total_cmp(&rate(one).unwrap_or(0.0))
        };
        let order = match self {
            Self::Pending => theirs.pending_bytes.cmp(&ours.pending_bytes),
            Self::Published => by_rate(|client| client.in_rate).then(theirs.in_msgs.cmp(&ours.in_msgs)),
            Self::Received => by_rate(|client| client.out_rate).then(theirs.out_msgs.cmp(&ours.out_msgs)),
            Self::Subscriptions => theirs.subscriptions.cmp(&ours.subscriptions),
            Self::Name => one.name().cmp(other.name()),
        };
        order.then_with(|| (ours.cid, &one.server).cmp(&(theirs.cid, &other.server)))
    }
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
            in_rate: None,
            out_rate: None,
        }
    }

    fn name(&self) -> &str {
        let Connection { name, mqtt_client, .. } = &self.connection;
        if mqtt_client.is_empty() { name } else { mqtt_client }
    }
}
