//! `/workers`: the clients that work on a consumer. A consumer's leader does not know them, so each server reports its own.
//!
//! A worker of a pull consumer is an open connection that has pulled or acked, and one of a push consumer subscribes to its deliver
//! subject. Workers behind a leaf link or in another cluster are known only by their effect on the consumer.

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
use levee_protocol::time::{Nanos, Timestamp};
use levee_reports::view::{Stream, is_part};
use levee_router::WorkerView;
use levee_router::table::Interest;
use serde::{Deserialize, Serialize};

use super::clients::Client;
use super::consumers::{self, Name};
use super::inventory::{self, Detail};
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
    created: Timestamp,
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
    let selection = Selection::of(&scope, &paging)?;
    let inventory = inventory::get(&console, scope.reach(), Detail::Consumers).await?;
    let (stream, consumer) = consumers::find(&scope, &inventory.view, name)?;
    let query = Query::Workers(Target::of(stream, consumer), selection);
    let Part { total, first: mut workers } = Part::<Worker>::of_all(&console, scope.reach(), query).await?;
    workers.sort_by_cached_key(|Worker { client, .. }| (client.server.clone(), client.connection.cid));
    Ok(Json(Report { scope: scope.reach(), listing: Listing { total, ..paging.page(workers) } }))
}

/// Whether each consumer has a worker, where that is known. The servers are asked only about pull consumers that show no
/// activity. All are asked for any viewer, because a worker may be connected to any of them.
pub(super) async fn presences(
    console: &Console,
    consumers: &[(&Stream, &ConsumerInfo)],
) -> Result<Vec<Option<bool>>, Problem> {
    let mut presences = vec![None; consumers.len()];
    let (mut asked, mut targets) = (Vec::new(), Vec::new());
    for (presence, (stream, consumer)) in presences.iter_mut().zip(consumers) {
        // A follower knows of no waiting requests and no subscribers.
        let is_known = stream.is_current && stream.is_leader && !is_internal(consumer);
        if is_active(consumer) {
            *presence = Some(true);
        } else if is_known && consumer.config.as_ref().is_some_and(|config| config.is_push()) {
            *presence = Some(false);
        } else if is_known {
            asked.push(presence);
            targets.push(Target::of(stream, consumer));
        }
    }
    if !targets.is_empty() {
        let servers = console.monitor.peers.peers().len() + 1;
        let parts = ask_all::<Vec<bool>>(console, Reach::Cluster, Query::Presences(targets)).await?;
        // A server that is slow may have the worker.
        let is_complete = parts.len() >= servers;
        for (at, presence) in asked.into_iter().enumerate() {
            let is_present = parts.iter().any(|of_server| of_server.get(at) == Some(&true));
            *presence = (is_present || is_complete).then_some(is_present);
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

/// Whether servers read it themselves, for a trigger, a mirror or a source.
fn is_internal(consumer: &ConsumerInfo) -> bool {
    consumer.name.starts_with(TRIGGER_PREFIX)
        || consumer.config.as_ref().is_some_and(|config| config.sourcing)
}

impl Target {
    fn of(stream: &Stream, consumer: &ConsumerInfo) -> Self {
        let config = consumer.config.as_ref();
        // The workers of a consumer that spans partitions pull from the whole stream.
        let whole = stream.partition_of.as_deref().filter(|_| is_part(consumer));
        Self {
            account: stream.account.clone(),
            stream: whole.unwrap_or(&stream.name).to_owned(),
            consumer: consumer.name.clone(),
            deliver_subject: config.map(|config| config.deliver_subject.clone()).unwrap_or_default(),
            deliver_group: config.map(|config| config.deliver_group.clone()).unwrap_or_default(),
            created: consumer.created,
        }
    }

    /// A connection that has been idle for longer than the consumer exists has used an earlier one of its name.
    fn has_worker(&self, view: &WorkerView<'_>, now: Timestamp) -> bool {
        (view.account.as_str(), view.stream, view.consumer) == self.names()
            && view.idle <= now.since(self.created).to_std()
    }

    fn names(&self) -> (&str, &str, &str) {
        (&self.account, &self.stream, &self.consumer)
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

/// Whether each pull consumer has a worker on this server.
pub(super) fn local_presences(monitor: &Monitor, targets: &[Target]) -> Vec<bool> {
    let places: BTreeMap<_, usize> = targets.iter().enumerate().map(|(at, one)| (one.names(), at)).collect();
    let (mut presences, now) = (vec![false; targets.len()], monitor.clock.now());
    monitor.sessions.router().services().visit_workers(&mut |view| {
        if let Some(at) = places.get(&(view.account.as_str(), view.stream, view.consumer)) {
            presences[*at] |= targets[*at].has_worker(&view, now);
        }
    });
    presences
}

/// A consumer's workers on this server.
pub(super) fn local_workers(monitor: &Monitor, target: &Target, selection: &Selection) -> Part<Worker> {
    let mut idle_times = BTreeMap::<u64, Option<Duration>>::new();
    if target.deliver_subject.is_empty() {
        let now = monitor.clock.now();
        monitor.sessions.router().services().visit_workers(&mut |view| {
            if target.has_worker(&view, now) {
                idle_times.insert(view.cid, Some(view.idle));
            }
        });
    } else {
        idle_times.extend(target.subscribers(monitor).into_iter().map(|cid| (cid, None)));
    }
    let mut connections = monitor.connections();
    // A client of another account can pull through an import, and only an operator may see it.
    connections.retain(|one| idle_times.contains_key(&one.cid) && selection.has_account(&one.account));
    connections.sort_by_key(|one| one.cid);
    let first = connections.iter().take(selection.count).map(|one| Worker {
        client: Client::of(monitor, one),
        idle_seconds: idle_times.get(&one.cid).copied().flatten().map(|idle| idle.as_secs_f64()),
    });
    Part { total: connections.len(), first: first.collect() }
}
