//! The state of a trigger. Its dispatcher knows it, so other servers ask the stream's leader.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use futures::future::join_all;
use levee_cluster::CallError;
use levee_cluster::calls::Call;
use levee_cluster::rpc::{Json, Rpc};
use levee_protocol::ids::{AccountName, NodeId};
use levee_protocol::time::Timestamp;
use levee_runtime::clock;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::author::{self, Approvals};
use super::{CHECK_INTERVAL, Key, Route, consumer, dispatcher, webhook};
use crate::access::author::{TAKE_OVER, UNKNOWN_RIGHTS, suspension};
use crate::catalog::{BusNode, LiveBus};
use crate::gateway::Gateway;
use crate::metrics::TriggerMetrics;

const TIMEOUT: Duration = Duration::from_secs(2);
const LOG_INTERVAL: Duration = Duration::from_secs(30);
/// A trigger is failing after this many failed attempts in a row.
const FAILING_AFTER: u64 = 3;
/// It is also failing after this time, and that of one attempt, without progress. A parked one reports well within it.
const STALLED_AFTER: Duration = dispatcher::PARKED_MAX.saturating_mul(2);

/// The state of a trigger.
#[derive(Deserialize, Serialize, ToSchema)]
pub(crate) struct Status {
    /// `running`; `paused` after a 410 or `nats consumer pause`; `suspended` while its author has no access or its sink is forbidden; `standby` while
    /// its stream is one; `failed` if it exceeds a limit; or `waiting` while no server dispatches it.
    state: String,
    /// The user in whose name it works. Empty for a client without credentials.
    author: String,
    /// Why it is suspended or has failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    reason: Option<String>,
    /// What needs attention besides, such as an author whose permissions are unknown.
    #[serde(skip_serializing_if = "Option::is_none")]
    warning: Option<String>,
    /// How it fails, if it makes no progress, its sink keeps refusing a held event, or an event has become a dead letter or several
    /// attempts have failed since the last successful one.
    #[serde(skip_serializing_if = "Option::is_none")]
    failing: Option<String>,
    /// The messages that it has not finished, whether they match or not. Absent while the stream has no leader.
    #[serde(skip_serializing_if = "Option::is_none")]
    lag: Option<u64>,
    /// The deliveries in progress.
    in_flight: u64,
    /// The last failure since the current server took the trigger over.
    #[serde(skip_serializing_if = "Option::is_none")]
    last_error: Option<LastError>,
}

/// A failure of a trigger.
#[derive(Clone, Deserialize, Serialize, ToSchema)]
struct LastError {
    /// When it happened, in RFC 3339.
    time: String,
    /// The sequence of the event, if it is about one.
    #[serde(skip_serializing_if = "Option::is_none")]
    seq: Option<u64>,
    /// What happened.
    error: String,
}

/// What a dispatcher reports.
pub(super) struct Progress {
    label: String,
    pub(super) metrics: TriggerMetrics,
    in_flight: AtomicU64,
    /// Whether it waits for a matching event. Its consumer then lags only by messages that it will skip.
    pub(super) is_parked: AtomicBool,
    /// Whether it holds events until its sink accepts one.
    pub(super) is_holding: AtomicBool,
    /// The sequence of a held event that its sink keeps refusing, or 0.
    pub(super) stuck: AtomicU64,
    last_error: Mutex<Option<LastError>>,
    /// The attempts that have failed since one succeeded, or since the trigger changed.
    failures: AtomicU64,
    /// Whether an event has become a dead letter in that time.
    has_dead_letter: AtomicBool,
    /// When the last event became a dead letter, in the clock's ticks; 0 if none has.
    dead_letter_at: AtomicU64,
    /// The last call of [`Self::advance`], in the clock's ticks.
    advanced_at: AtomicU64,
    pub(super) approval: Approvals,
    suspension: Mutex<Option<String>>,
    /// In the clock's ticks.
    logged_at: AtomicU64,
}

impl Progress {
    pub(super) fn new((account, bus, name): &Key) -> Self {
        Self {
            label: format!("trigger '{account} > {bus} > {name}'"),
            metrics: TriggerMetrics::new(account, bus, name),
            in_flight: AtomicU64::new(0),
            is_parked: AtomicBool::new(false),
            is_holding: AtomicBool::new(false),
            stuck: AtomicU64::new(0),
            last_error: Mutex::default(),
            failures: AtomicU64::new(0),
            has_dead_letter: AtomicBool::new(false),
            dead_letter_at: AtomicU64::new(0),
            advanced_at: AtomicU64::new(clock::ticks()),
            approval: Approvals::default(),
            suspension: Mutex::default(),
            logged_at: AtomicU64::new(0),
        }
    }

    /// The trigger has finished or skipped an event, or has nothing to do. Whatever keeps it from saying so makes it failing.
    pub(super) fn advance(&self) {
        self.advanced_at.store(clock::ticks(), Ordering::Relaxed);
    }

    pub(super) fn set_in_flight(&self, count: usize) {
        self.in_flight.store(count as u64, Ordering::Relaxed);
        self.metrics.in_flight.set(count as u64);
    }

    /// Records why the trigger is suspended, if it is, and logs a change.
    pub(super) fn set_suspension(&self, now: Timestamp, reason: Option<&String>) {
        self.metrics.suspended.set(f64::from(u8::from(reason.is_some())));
        let before = std::mem::replace(&mut *self.suspension.lock(), reason.cloned());
        if before.as_ref() == reason {
            return;
        }
        let mut last_error = self.last_error.lock();
        let Some(reason) = reason else {
            self.advance();
            last_error.take_if(|last| before.as_ref() == Some(&last.error));
            return tracing::info!("{} resumes", self.label);
        };
        tracing::warn!("{} is suspended: {}", self.label, reason.replace(char::is_control, " "));
        *last_error = Some(LastError { time: now.to_string(), seq: None, error: reason.clone() });
    }

    pub(super) fn suspension(&self) -> Option<String> {
        self.suspension.lock().clone()
    }

    pub(super) fn count_failed_attempt(&self) {
        self.failures.fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn count_dead_letter(&self) {
        self.metrics.dead_lettered.increment(1);
        self.has_dead_letter.store(true, Ordering::Relaxed);
        self.dead_letter_at.store(clock::ticks().max(1), Ordering::Relaxed);
    }

    pub(super) fn since_dead_letter(&self) -> Option<Duration> {
        let at = self.dead_letter_at.load(Ordering::Relaxed);
        (at > 0).then(|| clock::since(at))
    }

    /// Whether several attempts in a row have failed.
    pub(super) fn keeps_failing(&self) -> bool {
        self.failures.load(Ordering::Relaxed) >= FAILING_AFTER
    }

    /// An attempt has succeeded, or the trigger has changed.
    pub(super) fn end_failures(&self) {
        self.failures.store(0, Ordering::Relaxed);
        self.has_dead_letter.store(false, Ordering::Relaxed);
    }

    /// How the trigger is failing, if it is.
    pub(super) fn failing(&self, route: &Route) -> Option<String> {
        let stalled = clock::since(self.advanced_at.load(Ordering::Relaxed));
        let stuck = self.stuck.load(Ordering::Relaxed);
        let how = if self.is_holding.load(Ordering::Relaxed) {
            "holds its events until its sink accepts one"
        } else if stuck > 0 {
            &format!("its sink keeps refusing the event with sequence {stuck}")
        } else if self.has_dead_letter.load(Ordering::Relaxed) {
            "its events become dead letters"
        } else if self.keeps_failing() {
            "its deliveries fail"
        } else if stalled > STALLED_AFTER + route.trigger.value.policy.timeout && self.suspension().is_none()
        {
            "makes no progress"
        } else {
            return None;
        };
        let last_error = self.last_error.lock();
        Some(last_error.as_ref().map_or_else(|| how.to_owned(), |last| format!("{how}: {}", last.error)))
    }

    /// Records a failure, and logs it unless another was logged recently.
    pub(super) fn fail(&self, now: Timestamp, seq: Option<u64>, error: String) {
        let last = self.logged_at.load(Ordering::Relaxed);
        if last == 0 || clock::since(last) >= LOG_INTERVAL {
            self.logged_at.store(clock::ticks().max(1), Ordering::Relaxed);
            tracing::warn!("{}: {}", self.label, error.replace(char::is_control, " "));
        }
        *self.last_error.lock() = Some(LastError { time: now.to_string(), seq, error });
    }
}

/// The field names are part of the protocol between servers.
#[derive(Deserialize, Serialize)]
struct Report {
    revision: u64,
    in_flight: u64,
    is_parked: bool,
    last_error: Option<LastError>,
    suspension: Option<String>,
    failing: Option<String>,
}

/// Asks a server about a trigger. It responds with nothing if it does not run it.
struct StatusRpc;

impl Rpc for StatusRpc {
    const CALL: Call = Call::TriggerStatus;
    type Request = Json<Key>;
    type Response = Option<Json<Report>>;
}

pub(super) fn register_rpc(gateway: &Arc<Gateway>) {
    gateway.jetstream.nodes.peers().serve(StatusRpc, gateway, report);
}

async fn report(gateway: Arc<Gateway>, Json(key): Json<Key>) -> Option<Json<Report>> {
    let running = gateway.triggers.running.lock();
    let own = running.iter().filter(|((of, _), _)| *of == key);
    own.map(|(_, one)| Report::of(&one.route.borrow(), &one.progress)).reduce(Report::merge).map(Json)
}

impl Report {
    fn of(route: &Route, progress: &Progress) -> Self {
        let last_error = progress.last_error.lock().clone();
        let (in_flight, is_parked) =
            (progress.in_flight.load(Ordering::Relaxed), progress.is_parked.load(Ordering::Relaxed));
        Self {
            revision: route.trigger.revision,
            in_flight,
            is_parked,
            last_error,
            suspension: progress.suspension(),
            failing: progress.failing(route),
        }
    }

    /// The report of the dispatchers of two partitions.
    fn merge(self, other: Self) -> Self {
        let errors = self.last_error.into_iter().chain(other.last_error);
        Self {
            revision: self.revision.min(other.revision),
            in_flight: self.in_flight + other.in_flight,
            is_parked: self.is_parked && other.is_parked,
            last_error: errors.max_by(|one, other| one.time.cmp(&other.time)),
            suspension: self.suspension.or(other.suspension),
            failing: self.failing.or(other.failing),
        }
    }
}

/// `None` unless the leader of each partition runs the trigger.
async fn ask_leader(gateway: &Gateway, account: &AccountName, bus: &LiveBus, name: &str) -> Option<Report> {
    let directory = gateway.jetstream.server.directory();
    let leaders: Option<BTreeSet<NodeId>> =
        super::groups(gateway, account, bus).into_iter().map(|(_, group)| directory.leader(group)).collect();
    let mut calls = Vec::new();
    for leader in leaders? {
        let key = (account.clone(), bus.name.clone(), name.to_owned());
        calls.push(gateway.jetstream.nodes.peers().call(leader, StatusRpc, Json(key), TIMEOUT));
    }
    let reports: Option<Vec<Report>> =
        join_all(calls).await.into_iter().map(|response| Some(response.ok()??.0)).collect();
    reports?.into_iter().reduce(Report::merge)
}

/// Whether a server responds, but runs no event gateway.
pub(super) async fn lacks_gateway(gateway: &Gateway, server: NodeId) -> bool {
    let key = (AccountName::global(), String::new(), String::new());
    let response = gateway.jetstream.nodes.peers().call(server, StatusRpc, Json(key), TIMEOUT).await;
    matches!(response, Err(CallError::NoHandler))
}

/// Waits, for a limited time, until no dispatcher uses an earlier revision of a trigger.
pub(crate) async fn wait_for_revision(
    gateway: &Gateway,
    account: &AccountName,
    bus: &LiveBus,
    name: &str,
    revision: u64,
) {
    let adopted = async {
        while ask_leader(gateway, account, bus, name).await.is_some_and(|report| report.revision < revision) {
            tokio::time::sleep(CHECK_INTERVAL / 4).await;
        }
    };
    let _ = tokio::time::timeout(TIMEOUT, adopted).await;
}

pub(crate) async fn of(gateway: &Gateway, account: &AccountName, node: &BusNode, name: &str) -> Status {
    let (author, warning) = describe_author(gateway, account, node, name).await;
    if node.standby_of.is_some() {
        // Each site has its own `allow_sinks`.
        let warning = match (warning, node.triggers.get(name)) {
            (None, Some(trigger)) => webhook::forbidden(gateway, account, &trigger.value).await,
            (warning, _) => warning,
        };
        return Status {
            state: "standby".to_owned(),
            author,
            warning,
            reason: None,
            failing: None,
            lag: None,
            in_flight: 0,
            last_error: None,
        };
    }
    let bus = &node.bus.value;
    let client = gateway.settings().access.own_client(account);
    let info = consumer::info(&client, &bus.rules.stream, &consumer::name(bus, name)).await.ok();
    let report = ask_leader(gateway, account, bus, name).await;
    let failure = match node.triggers.get(name) {
        Some(trigger) => trigger.failure().await,
        None => None,
    };
    let reason = report.as_ref().and_then(|report| report.suspension.clone());
    let state = match (&info, &report) {
        _ if failure.is_some() => "failed",
        _ if reason.is_some() => "suspended",
        (Some(info), _) if info.paused => "paused",
        (Some(_), Some(_)) => "running",
        _ => "waiting",
    };
    let is_idle = state == "running" && report.as_ref().is_some_and(|report| report.is_parked);
    Status {
        state: state.to_owned(),
        author,
        warning: warning.filter(|_| reason.is_none()),
        reason: failure.map(|failure| failure.to_string()).or(reason),
        failing: report.as_ref().and_then(|report| report.failing.clone()),
        lag: info.map(|info| if is_idle { 0 } else { info.num_pending + info.num_ack_pending }),
        in_flight: report.as_ref().map_or(0, |report| report.in_flight),
        last_error: report.and_then(|report| report.last_error),
    }
}

/// A trigger's author, and what this server finds wrong with it. On a standby, that would suspend it after a promotion.
async fn describe_author(
    gateway: &Gateway,
    account: &AccountName,
    node: &BusNode,
    name: &str,
) -> (String, Option<String>) {
    let Some(trigger) = node.triggers.get(name) else { return Default::default() };
    let (settings, bus) = (gateway.settings(), &node.bus.value);
    let consumer = consumer::name(bus, name);
    let warning = match author::check(gateway, &settings.access, account, bus, &consumer, trigger).await {
        Ok(author) => author.client.is_none().then(|| format!("{UNKNOWN_RIGHTS}; {TAKE_OVER}")),
        Err(cause) => Some(suspension(&trigger.document, &cause.to_string())),
    };
    (trigger.document.user.clone(), warning)
}
