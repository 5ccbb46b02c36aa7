//! MQTT's metrics, and its part of the server's list of problems.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use levee_protocol::ids::AccountName;
use levee_reports::problemz::{Affected, Kind, Problem, kinds};
use levee_router::closing::CloseReason;
use levee_runtime::clock;
use levee_runtime::metric_scope::{Family, MetricScope};
use metrics::{Counter, Gauge, counter, describe_counter};
use parking_lot::Mutex;

use crate::store::StoreError;

const FAILING: Kind = kinds::error("mqtt_failing", "LeveeMqttFailing");
const REFUSING: Kind = kinds::warning("mqtt_messages_refused", "LeveeMqttMessagesRefused");
/// How long a refused message is listed.
const REFUSAL_AGE_MAX: Duration = Duration::from_secs(15 * 60);
const REFUSAL_LOG_INTERVAL: Duration = Duration::from_secs(10);
/// Clients retry, so a failure that has not recurred for this long affects none of them any more.
const FAILURE_AGE_MAX: Duration = Duration::from_secs(120);

const CONNECTIONS: Family = ("levee_mqtt_connections", "Open MQTT connections");
const RECEIVED: Family = ("levee_mqtt_received_msgs_total", "Messages that MQTT clients published");
const SENT: Family = ("levee_mqtt_sent_msgs_total", "Messages delivered to MQTT clients");
const REFUSED: Family = (
    "levee_mqtt_refused_msgs_total",
    "Messages of MQTT clients that were refused, because a retry would fail too",
);
const DISCONNECTS: &str = "levee_mqtt_disconnects_total";

pub(crate) fn describe() {
    describe_counter!(DISCONNECTS, "MQTT connections that were refused or have ended, by reason");
}

pub(crate) fn count_disconnect(reason: CloseReason) {
    counter!(DISCONNECTS, "reason" => reason.text()).increment(1);
}

/// The metrics of one account on this server.
pub(crate) struct Metrics {
    _scope: Arc<MetricScope>,
    pub(crate) connections: Gauge,
    pub(crate) received: Counter,
    pub(crate) sent: Counter,
    pub(crate) refused: Counter,
}

impl Metrics {
    pub(crate) fn new(account: &AccountName) -> Self {
        let scope = MetricScope::of(&[("account", account.as_str())]);
        Self {
            connections: scope.gauge(CONNECTIONS),
            received: scope.counter(RECEIVED, &[]),
            sent: scope.counter(SENT, &[]),
            refused: scope.counter(REFUSED, &[]),
            _scope: scope,
        }
    }
}

/// The latest failure of one kind of request to an account's streams, until such a request succeeds.
#[derive(Default)]
pub(crate) struct LastFailure {
    /// Keeps the lock off the message path.
    is_set: AtomicBool,
    /// With its time in the clock's ticks.
    cause: Mutex<Option<(String, u64)>>,
}

impl LastFailure {
    /// A takeover is no failure, and neither is a standby site that sends its clients to the other.
    pub(crate) fn record(&self, error: &StoreError) {
        if matches!(error, StoreError::Refused(_) | StoreError::Unavailable(_)) {
            let mut cause = self.cause.lock();
            *cause = Some((error.to_string(), clock::ticks()));
            self.is_set.store(true, Ordering::Relaxed);
        }
    }

    #[inline]
    pub(crate) fn clear(&self) {
        if self.is_set.load(Ordering::Relaxed) {
            let mut cause = self.cause.lock();
            *cause = None;
            self.is_set.store(false, Ordering::Relaxed);
        }
    }

    /// `effect` is what happens to the clients.
    pub(crate) fn problem(&self, account: &AccountName, effect: &str) -> Option<Problem> {
        let (cause, _) = self.cause.lock().clone().filter(|(_, at)| clock::since(*at) < FAILURE_AGE_MAX)?;
        let affected = Affected { account: Some(account.to_string()), ..Affected::default() };
        Some(FAILING.of(affected, format!("MQTT clients are {effect}: {cause}")))
    }
}

/// An account's latest refused message. An MQTT 3.1.1 client is not notified of it, so the operator has to be.
#[derive(Default)]
pub(crate) struct LastRefusal(Mutex<Option<RefusedMessage>>);

/// Times are in the clock's ticks.
struct RefusedMessage {
    text: String,
    at: u64,
    logged_at: u64,
}

impl LastRefusal {
    pub(crate) fn record(&self, account: &AccountName, client_id: &str, cause: &str) {
        let client_id: String = client_id.chars().take(100).collect();
        let text = format!("a message of the MQTT client {client_id:?} was refused: {cause}");
        let (mut last, at) = (self.0.lock(), clock::ticks());
        let logged_at = last.as_ref().map(|last| last.logged_at);
        let logged_at =
            logged_at.filter(|at| clock::since(*at) < REFUSAL_LOG_INTERVAL).unwrap_or_else(|| {
                tracing::warn!("account {account}: {text}");
                at
            });
        *last = Some(RefusedMessage { text, at, logged_at });
    }

    pub(crate) fn problem(&self, account: &AccountName) -> Option<Problem> {
        let text =
            self.0.lock().as_ref().filter(|last| clock::since(last.at) < REFUSAL_AGE_MAX)?.text.clone();
        Some(REFUSING.of(Affected { account: Some(account.to_string()), ..Affected::default() }, text))
    }
}
