//! `/workers`: the clients that work on a consumer. A consumer's leader does not know them, so each server reports its own.
//!
//! A worker of a pull consumer is an open connection that has pulled or acked, and one of a push consumer subscribes to its deliver
//! subject. Workers behind a leaf link, in another cluster or in another account are known only by their effect on the consumer.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::extract::State;
use levee_gateway::Problem;
use levee_monitor::Monitor;
use levee_monitor::http::MonitoringSource as _;
use levee_protocol::api::ConsumerInfo;
use levee_protocol::api::consumer_policy::TRIGGER_PREFIX;
use levee_protocol::ids::AccountName;
use levee_protocol::time::Nanos;
use levee_router::table::Interest;
use serde::{Deserialize, Serialize};

use super::clients::Client;
use super::consumers::{self, Name};
use super::inventory::{self, Detail, Inventory, Stream};
use super::merged::{Part, Selection};
use super::{Query, Reach, Report, Scope, ask_all};
use crate::console::Console;
use crate::input::{Listing, Paging, Params};

/// A worker that is not listed may be between two pull requests for this long.
const PAUSE_MAX: Nanos = Nanos::from_secs(5);

/// A consumer whose workers a server reports.
#[derive(Clone, Deserialize, Serialize)]
pub(super) struct Target {
    account: String,
    stream: String,
    consumer: String,
    /// Both are empty for a pull consumer.
    deliver_subject: String,
    deliver_group: String,
}

#[derive(Deserialize, Serialize)]
pub(crate) struct Worker {
    #[serde(flatten)]
    client: Client,
    /// The time since its last pull request or ack. `None` for a push consumer.
    idle_seconds: Option<f64>,
}

pub(crate) async fn list(
    State(console): State<Arc<Console>>,
    scope: Scope,
    Params(name): Params<Name>,
    Params(paging): Params<Paging>,
) -> Result<Json<Report<Worker>>, Problem> {
    let count = Selection::of(&scope, &paging)?.count;
    let inventory = inventory::get(&console, scope.reach(), Detail::Consumers).await?;
    let (stream, consumer) = consumers::find(&scope, &inventory, name)?;
    let query = Query::Workers { targets: vec![Target::of(stream, consumer)], count };
    let parts = ask_all::<Vec<Part<Worker>>>(&console, scope.reach(), query).await?;
    let Part { total, first: mut workers } = Part::joined(parts.into_iter().flatten().collect());
    workers.sort_by_cached_key(|Worker { client, .. }| (client.server.clone(), client.connection.cid));
    Ok(Json(Report { scope: scope.reach(), listing: Listing { total, ..paging.page(workers) } }))
}

/// Whether each consumer has a worker, where that is known. The servers are asked only about those that show no activity.
pub(super) async fn presences(
    console: &Console,
    reach: Reach,
    inventory: &Inventory,
    consumers: &[(&Stream, &ConsumerInfo)],
) -> Result<Vec<Option<bool>>, Problem> {
    let mut presences = vec![None; consumers.len()];
    let (mut asked, mut targets) = (Vec::new(), Vec::new());
    for (presence, (stream, consumer)) in presences.iter_mut().zip(consumers) {
        if is_active(consumer) {
            *presence = Some(true);
        } else if is_from_leader(stream, inventory) && !is_internal(consumer) {
            asked.push(presence);
            targets.push(Target::of(stream, consumer));
        }
    }
    if !targets.is_empty() {
        let parts =
            ask_all::<Vec<Part<Worker>>>(console, reach, Query::Workers { targets, count: 0 }).await?;
        for (at, presence) in asked.into_iter().enumerate() {
            *presence =
                Some(parts.iter().filter_map(|of_server| of_server.get(at)).any(|part| part.total > 0));
        }
    }
    Ok(presences)
}

/// Whether the consumer's own state shows a worker. One that has a message may be silent until its ack wait ends.
fn is_active(consumer: &ConsumerInfo) -> bool {
    let Some(config) = consumer.config.as_ref().filter(|config| !config.is_push()) else {
        return consumer.push_bound;
    };
    let pause_max = if consumer.num_ack_pending > 0 { config.ack_wait.max(PAUSE_MAX) } else { PAUSE_MAX };
    let last_active = consumer.delivered.last_active.max(consumer.ack_floor.last_active);
    consumer.num_waiting > 0 || last_active.is_some_and(|at| consumer.ts.since(at) < pause_max)
}

/// A follower knows of no waiting requests and no subscribers.
fn is_from_leader(stream: &Stream, inventory: &Inventory) -> bool {
    if stream.partitions.is_empty() {
        stream.is_leader
    } else {
        stream.parts(inventory).any(|(_, part)| part.is_leader)
    }
}

/// Whether servers read it themselves, for a trigger, a mirror or a source.
fn is_internal(consumer: &ConsumerInfo) -> bool {
    consumer.name.starts_with(TRIGGER_PREFIX)
        || consumer.config.as_ref().is_some_and(|config| config.sourcing)
}

impl Target {
    fn of(stream: &Stream, consumer: &ConsumerInfo) -> Self {
        let config = consumer.config.as_ref();
        Self {
            account: stream.account.clone(),
            stream: stream.name.clone(),
            consumer: consumer.name.clone(),
            deliver_subject: config.map(|config| config.deliver_subject.clone()).unwrap_or_default(),
            deliver_group: config.map(|config| config.deliver_group.clone()).unwrap_or_default(),
        }
    }

    /// The connections of this server that get a push consumer's messages.
    fn subscribers(&self, monitor: &Monitor) -> BTreeSet<u64> {
        let mut found = BTreeSet::new();
        let Ok(account) = AccountName::parse(&self.account) else { return found };
        let (subject, group) = (self.deliver_subject.as_bytes(), self.deliver_group.as_bytes());
        monitor.sessions.router().account(&account).for_each_match(subject, |interest| {
            // As for the consumer itself, a wildcard subscription does not count.
            if let Interest::Local(subscription) = interest
                && subscription.is_open()
                && subscription.owner.client().is_session()
                && *subscription.filter == *subject
                && (group.is_empty() || *subscription.queue == *group)
            {
                found.insert(subscription.owner.cid);
            }
        });
        found
    }
}

/// For each target, the first `count` of its workers on this server.
pub(super) fn local_workers(monitor: &Monitor, targets: &[Target], count: usize) -> Vec<Part<Worker>> {
    let places: BTreeMap<(&str, &str, &str), usize> = targets
        .iter()
        .enumerate()
        .map(|(at, one)| ((&*one.account, &*one.stream, &*one.consumer), at))
        .collect();
    let mut idle_times = vec![BTreeMap::<u64, Option<Duration>>::new(); targets.len()];
    monitor.sessions.router().services().visit_workers(&mut |view| {
        if let Some(at) = places.get(&(view.account.as_str(), view.stream, view.consumer)) {
            idle_times[*at].insert(view.cid, Some(view.idle));
        }
    });
    let connections = if count > 0 { monitor.connections() } else { Vec::new() };
    let parts = targets.iter().zip(idle_times).map(|(target, mut by_cid)| {
        if !target.deliver_subject.is_empty() {
            by_cid = target.subscribers(monitor).into_iter().map(|cid| (cid, None)).collect();
        }
        let workers = connections.iter().filter_map(|one| {
            let idle_seconds = by_cid.get(&one.cid)?.map(|idle| idle.as_secs_f64());
            Some(Worker { client: Client::of(monitor, one), idle_seconds })
        });
        Part { total: by_cid.len(), first: workers.take(count).collect() }
    });
    parts.collect()
}
