//! The metrics of buses and triggers. Each server counts the requests that it serves and the deliveries that it makes. The
//! series of a bus end when it is deleted, and those of a trigger also when it moves to another server.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use levee_protocol::ids::AccountName;
use levee_runtime::metric_scope::{Family, MetricScope};
use metrics::{Counter, Gauge, counter, describe_counter, describe_gauge, gauge};

const EVENTS: Family =
    ("levee_bus_events_total", "Events that a bus accepted: stored, duplicate, or dropped by its transform");
const BYTES: Family = ("levee_bus_bytes_total", "Data of the events that a bus accepted");
const REFUSED: Family = ("levee_bus_refused_requests_total", "Requests that a bus refused, by HTTP status");
const VIOLATIONS: Family =
    ("levee_bus_schema_violations_total", "Events that violated the schema of their type");
const DEPRECATED: Family = ("levee_bus_deprecated_events_total", "Events of a deprecated type");
const UNRECORDED: Family =
    ("levee_bus_unrecorded_attempts_total", "Attempts that are missing from the record of a bus");
const DELIVERIES: Family = ("levee_trigger_events_total", "Outcomes of a trigger's events and attempts");
const IN_FLIGHT: Family =
    ("levee_trigger_in_flight", "Deliveries of a trigger that are in progress on this server");
const LAG: Family = ("levee_trigger_lag", "Messages that a trigger on this server has not finished");
const SUSPENDED: Family = (
    "levee_trigger_suspended",
    "1 while a trigger is suspended, because its author has no access or it exceeds a limit",
);
const WORKER_FAILURES: &str = "levee_gateway_worker_failures_total";
const OPEN_STREAMS: &str = "levee_gateway_open_streams";
const SHARE_EXHAUSTED: &str = "levee_gateway_share_exhausted_total";

pub(crate) fn describe() {
    describe_counter!(
        SHARE_EXHAUSTED,
        "Times that an account had to wait for a shared resource, or was refused it"
    );
    describe_counter!(
        WORKER_FAILURES,
        "Events and requests that failed because a worker process was lost, by cause"
    );
    describe_gauge!(OPEN_STREAMS, "Open event streams and WebSockets");
}

pub(crate) fn count_worker_failure(account: &AccountName, cause: &'static str) {
    counter!(WORKER_FAILURES, "account" => account.to_string(), "cause" => cause).increment(1);
}

pub(crate) fn open_streams() -> Gauge {
    gauge!(OPEN_STREAMS)
}

pub(crate) fn share_exhausted(account: &str, resource: &'static str) -> Counter {
    counter!(SHARE_EXHAUSTED, "account" => account.to_owned(), "resource" => resource)
}

pub(crate) struct BusMetrics {
    scope: Arc<MetricScope>,
    pub(crate) stored: Counter,
    pub(crate) duplicate: Counter,
    pub(crate) dropped: Counter,
    pub(crate) bytes: Counter,
    pub(crate) violations: Counter,
    pub(crate) deprecated: Counter,
    pub(crate) unrecorded: Counter,
}

impl BusMetrics {
    pub(crate) fn new(account: &AccountName, bus: &str) -> Self {
        let scope = MetricScope::of(&[("account", account.as_str()), ("bus", bus)]);
        let plain = |family: Family| scope.counter(family, &[]);
        let events = |result: &str| scope.counter(EVENTS, &[("result", result)]);
        Self {
            stored: events("stored"),
            duplicate: events("duplicate"),
            dropped: events("dropped"),
            bytes: plain(BYTES),
            violations: plain(VIOLATIONS),
            deprecated: plain(DEPRECATED),
            unrecorded: plain(UNRECORDED),
            scope,
        }
    }

    pub(crate) fn count_refusal(&self, status: u16) {
        self.scope.counter(REFUSED, &[("status", &status.to_string())]).increment(1);
    }
}

pub(crate) struct TriggerMetrics {
    _scope: Arc<MetricScope>,
    pub(crate) delivered: Counter,
    pub(crate) duplicate: Counter,
    pub(crate) dropped: Counter,
    pub(crate) retried: Counter,
    pub(crate) dead_lettered: Counter,
    pub(crate) in_flight: Summand,
    pub(crate) lag: Summand,
    /// Events whose subject the author may not read.
    pub(crate) withheld: Counter,
    pub(crate) suspended: Gauge,
}

impl TriggerMetrics {
    pub(crate) fn new(account: &AccountName, bus: &str, trigger: &str) -> Self {
        let scope = MetricScope::of(&[("account", account.as_str()), ("bus", bus), ("trigger", trigger)]);
        let events = |result: &str| scope.counter(DELIVERIES, &[("result", result)]);
        Self {
            delivered: events("delivered"),
            duplicate: events("duplicate"),
            dropped: events("dropped"),
            retried: events("retried"),
            dead_lettered: events("dead_lettered"),
            in_flight: Summand::of(scope.gauge(IN_FLIGHT)),
            lag: Summand::of(scope.gauge(LAG)),
            withheld: events("withheld"),
            suspended: scope.gauge(SUSPENDED),
            _scope: scope,
        }
    }
}

/// One dispatcher's share of a gauge. A server may dispatch a trigger for several partitions.
pub(crate) struct Summand {
    gauge: Gauge,
    own: AtomicU64,
}

impl Summand {
    fn of(gauge: Gauge) -> Self {
        Self { gauge, own: AtomicU64::new(0) }
    }

    pub(crate) fn set(&self, value: u64) {
        self.gauge.increment(value as f64 - self.own.swap(value, Ordering::Relaxed) as f64);
    }
}

impl Drop for Summand {
    fn drop(&mut self) {
        self.set(0);
    }
}
