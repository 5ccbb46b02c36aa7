//! The metrics of buses and triggers. Each server counts the requests that it serves and the deliveries that it makes.

use levee_protocol::ids::AccountName;
use metrics::{Counter, Gauge, Unit, counter, describe_counter, describe_gauge, gauge};

const EVENTS: &str = "levee_bus_events_total";
const BYTES: &str = "levee_bus_bytes_total";
const REFUSED: &str = "levee_bus_refused_requests_total";
const VIOLATIONS: &str = "levee_bus_schema_violations_total";
const DEPRECATED: &str = "levee_bus_deprecated_events_total";
const DELIVERIES: &str = "levee_trigger_events_total";
const IN_FLIGHT: &str = "levee_trigger_in_flight";
const LAG: &str = "levee_trigger_lag";
const WORKER_FAILURES: &str = "levee_gateway_worker_failures_total";
const OPEN_STREAMS: &str = "levee_gateway_open_streams";
const SHARE_EXHAUSTED: &str = "levee_gateway_share_exhausted_total";

pub(crate) fn describe() {
    describe_counter!(
        SHARE_EXHAUSTED,
        "Times that an account had to wait for a shared resource, or was refused it"
    );
    describe_counter!(EVENTS, "Events that a bus accepted: stored, duplicate, or dropped by its transform");
    describe_counter!(BYTES, Unit::Bytes, "Data of the events that a bus accepted");
    describe_counter!(REFUSED, "Requests that a bus refused, by HTTP status");
    describe_counter!(VIOLATIONS, "Events that violated the schema of their type");
    describe_counter!(DEPRECATED, "Events of a deprecated type");
    describe_counter!(
        DELIVERIES,
        "Outcomes of a trigger's attempts: delivered, duplicate, dropped, retried or dead_lettered"
    );
    describe_gauge!(IN_FLIGHT, "Deliveries of a trigger that are in progress on this server");
    describe_gauge!(LAG, "Messages that a trigger on this server has not finished");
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
    account: String,
    bus: String,
    pub(crate) stored: Counter,
    pub(crate) duplicate: Counter,
    pub(crate) dropped: Counter,
    pub(crate) bytes: Counter,
    pub(crate) violations: Counter,
    pub(crate) deprecated: Counter,
}

impl BusMetrics {
    pub(crate) fn new(account: &AccountName, bus: &str) -> Self {
        let (account, bus) = (account.to_string(), bus.to_owned());
        let plain = |name: &'static str| counter!(name, "account" => account.clone(), "bus" => bus.clone());
        let events = |result: &'static str| counter!(EVENTS, "account" => account.clone(), "bus" => bus.clone(), "result" => result);
        Self {
            stored: events("stored"),
            duplicate: events("duplicate"),
            dropped: events("dropped"),
            bytes: plain(BYTES),
            violations: plain(VIOLATIONS),
            deprecated: plain(DEPRECATED),
            account,
            bus,
        }
    }

    pub(crate) fn count_refusal(&self, status: u16) {
        counter!(REFUSED, "account" => self.account.clone(), "bus" => self.bus.clone(), "status" => status.to_string()).increment(1);
    }
}

pub(crate) struct TriggerMetrics {
    pub(crate) delivered: Counter,
    pub(crate) duplicate: Counter,
    pub(crate) dropped: Counter,
    pub(crate) retried: Counter,
    pub(crate) dead_lettered: Counter,
    pub(crate) in_flight: Gauge,
    pub(crate) lag: Gauge,
}

impl TriggerMetrics {
    pub(crate) fn new(account: &AccountName, bus: &str, trigger: &str) -> Self {
        let labels =
            [("account", account.to_string()), ("bus", bus.to_owned()), ("trigger", trigger.to_owned())];
        let events = |result: &str| {
            let labels: Vec<_> = labels.iter().cloned().chain([("result", result.to_owned())]).collect();
            counter!(DELIVERIES, &labels)
        };
        Self {
            delivered: events("delivered"),
            duplicate: events("duplicate"),
            dropped: events("dropped"),
            retried: events("retried"),
            dead_lettered: events("dead_lettered"),
            in_flight: gauge!(IN_FLIGHT, &labels),
            lag: gauge!(LAG, &labels),
        }
    }
}

/// The trigger runs on another server now, or is deleted.
impl Drop for TriggerMetrics {
    fn drop(&mut self) {
        self.in_flight.set(0.0);
        self.lag.set(0.0);
    }
}
