//! `/transactions`: the open transactions, as the streams have them. The coordinator is not asked, because a stream holds back its
//! readers until it has applied the decision, whatever the coordinator has stored.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use levee_gateway::Problem;
use levee_monitor::Monitor;
use levee_protocol::command::meta::StreamAssignment;
use levee_protocol::time::Timestamp;
use levee_protocol::transaction::{self, TransactionId};
use serde::{Deserialize, Serialize};

use super::{Incomplete, Query, Reach, Report, Scope, UNAVAILABLE_MAX, ask_all};
use crate::console::Console;
use crate::input::{Paging, Params, Search};

/// A server reports this many holds, the oldest first.
const HOLDS_MAX: usize = 5_000;

/// The stream or partition whose transactions a request wants. Without one, it wants all.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct OfStream {
    stream: String,
    account: String,
}

/// Which holds a server reports.
#[derive(Clone, Deserialize, Serialize)]
pub(super) struct Selection {
    account: Option<String>,
    stream: Option<String>,
    search: String,
    /// Otherwise a follower, which may be behind, reports only while its stream has no leader.
    has_followers: bool,
}

impl Selection {
    fn has(&self, stream: &StreamAssignment) -> bool {
        self.account.as_ref().is_none_or(|name| name == stream.account.as_str())
            && self.stream.as_ref().is_none_or(|name| stream.config.is_named(name))
    }
}

/// One transaction in one stream or partition.
#[derive(Deserialize, Serialize)]
pub(super) struct Hold {
    account: String,
    id: TransactionId,
    name: String,
    opened: Timestamp,
    age_seconds: f64,
    is_aborted: bool,
    place: Place,
}

#[derive(Deserialize, Serialize)]
struct Place {
    /// Without a partition's suffix.
    stream: String,
    partition: Option<u32>,
    first_seq: u64,
    messages: u64,
    /// Whether this is the transaction at which readers stop.
    is_blocking: bool,
}

#[derive(Serialize)]
struct Transaction {
    account: String,
    name: String,
    id: TransactionId,
    /// When its first message was stored.
    opened: Timestamp,
    age_seconds: f64,
    is_aborted: bool,
    places: Vec<Place>,
}

#[derive(Serialize)]
pub(crate) struct Transactions {
    #[serde(flatten)]
    page: Incomplete<Transaction>,
    /// Whether a server has reached [`HOLDS_MAX`].
    partial: bool,
}

pub(crate) async fn list(
    State(console): State<Arc<Console>>,
    scope: Scope,
    Params(OfStream { stream, account }): Params<OfStream>,
    Params(paging): Params<Paging>,
) -> Result<Json<Transactions>, Problem> {
    let stream = Some(stream).filter(|stream| !stream.is_empty());
    let account = match &scope {
        Scope::Account(client) => Some(client.account().to_string()),
        Scope::Server | Scope::Cluster(_) => stream.is_some().then(|| scope.account_or_own(account)),
    };
    let (search, has_followers) = (paging.search.clone(), scope.reach() == Reach::Server);
    let selection = Selection { account, stream, search, has_followers };
    let unavailable = leaderless(&console.monitor, &scope, &selection);
    let query = Query::Transactions(selection);
    let parts: Vec<Vec<Hold>> = ask_all(&console, scope.reach(), query).await?;
    let partial = parts.iter().any(|holds| holds.len() >= HOLDS_MAX);
    let mut holds: Vec<Hold> = parts.into_iter().flatten().collect();
    holds.retain(|hold| scope.shows_stream(&hold.account, &hold.place.stream));
    let report = Report { scope: scope.reach(), listing: paging.page(join(holds)) };
    Ok(Json(Transactions { page: Incomplete { report, unavailable }, partial }))
}

/// The first selected streams that take transactions and have no leader. A report on one server lacks nothing.
fn leaderless(monitor: &Monitor, scope: &Scope, selection: &Selection) -> Vec<String> {
    let Some(jetstream) = monitor.jetstream.as_ref().filter(|_| scope.reach() != Reach::Server) else {
        return Vec::new();
    };
    let mut selected: Vec<_> = jetstream.nodes.meta().read(|meta| {
        meta.all_streams()
            .filter(|stream| selection.has(stream) && transaction::check(&stream.config).is_ok())
            .filter(|stream| scope.shows_stream(stream.account.as_str(), stream.config.whole_name()))
            .map(|stream| (stream.group, stream.config.name.clone()))
            .collect()
    });
    let online = jetstream.nodes.reachable();
    selected.retain(|(group, _)| {
        jetstream.server.directory().ready_leader(*group).is_none_or(|leader| !online.contains(&leader))
    });
    selected.into_iter().map(|(_, name)| name).take(UNAVAILABLE_MAX).collect()
}

/// The transactions that have these holds, the oldest first.
fn join(mut holds: Vec<Hold>) -> Vec<Transaction> {
    holds.sort_by_key(|hold| (hold.opened, hold.place.first_seq, hold.id));
    let (mut all, mut indexes) = (Vec::<Transaction>::new(), BTreeMap::new());
    for Hold { account, id, name, opened, age_seconds, is_aborted, place } in holds {
        let index = *indexes.entry((account.clone(), id)).or_insert(all.len());
        if index == all.len() {
            all.push(Transaction { account, name, id, opened, age_seconds, is_aborted, places: Vec::new() });
        }
        all[index].is_aborted |= is_aborted;
        all[index].places.push(place);
    }
    for Transaction { places, .. } in &mut all {
        places.sort_by(|one, other| (&one.stream, one.partition).cmp(&(&other.stream, other.partition)));
        // Each replica reports a stream that has no leader.
        places.dedup_by(|one, other| one.stream == other.stream && one.partition == other.partition);
    }
    all
}

/// This server's part.
pub(super) fn local_holds(monitor: &Monitor, selection: &Selection) -> Vec<Hold> {
    let Some(jetstream) = &monitor.jetstream else { return Vec::new() };
    let (server, search, mut holds) = (&jetstream.server, Search::new(&selection.search), Vec::<Hold>::new());
    for replica in jetstream.host.replicas().all() {
        let assignment = replica.assignment();
        let (account, config) = (&assignment.account, &assignment.config);
        let is_selected = selection.has(&assignment)
            && server.accounts().may_have_streams(account)
            && (selection.has_followers
                || replica.leader().is_some()
                || server.directory().ready_leader(assignment.group).is_none());
        if !is_selected {
            continue;
        }
        let now = server.clock().now();
        replica.read(|machine, _| {
            let stable = machine.stable_seq();
            let blocking =
                machine.open_transactions().find(|open| open.first_seq() > stable).map(|open| open.id);
            let open = machine.open_transactions().filter(|open| search.matches(&open.name));
            holds.extend(open.map(|open| Hold {
                account: account.to_string(),
                id: open.id,
                name: open.name.clone(),
                opened: Timestamp(open.opened_at),
                age_seconds: now.since(Timestamp(open.opened_at)).to_std().as_secs_f64(),
                is_aborted: open.is_aborted,
                place: Place {
                    stream: config.whole_name().to_owned(),
                    partition: config.partition().map(|partition| partition.index),
                    first_seq: open.first_seq().0,
                    messages: open.count,
                    is_blocking: blocking == Some(open.id),
                },
            }));
        });
        if holds.len() > HOLDS_MAX {
            holds.sort_by_key(|hold| hold.opened);
            holds.truncate(HOLDS_MAX);
        }
    }
    holds
}
