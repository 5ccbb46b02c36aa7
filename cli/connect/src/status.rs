//! The state and the counters of each connector. Changes of state are logged here.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use metrics::{Counter, Gauge, counter, describe_counter, describe_gauge, gauge};
use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusHandle};
use serde::Serialize;
use serde_json::{Map, Value, json};

/// The statuses of all connectors, in the order of the configuration.
pub(crate) struct Statuses {
    connectors: Vec<Arc<Status>>,
    prometheus: PrometheusHandle,
}

impl Statuses {
    pub(crate) fn new<'a>(names: impl Iterator<Item = &'a str>) -> Self {
        let recorder = PrometheusBuilder::new().build_recorder();
        let connectors = metrics::with_local_recorder(&recorder, || {
            describe_gauge!("levee_connect_healthy", "Whether the connector is running or standing by");
            describe_gauge!("levee_connect_active", "Whether this instance holds the connector's lease");
            describe_gauge!(
                "levee_connect_gap",
                "Whether the connector waits for the operator to accept a gap"
            );
            describe_counter!("levee_connect_records_total", "Records stored in a stream or in Kafka");
            describe_counter!("levee_connect_duplicates_total", "Resent records that the stream already had");
            describe_counter!("levee_connect_dead_letters_total", "Records stored as dead letters");
            describe_counter!("levee_connect_errors_total", "Failed attempts, each followed by a retry");
            names.map(|name| Arc::new(Status::new(name))).collect()
        });
        Self { connectors, prometheus: recorder.handle() }
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Arc<Status>> {
        self.connectors.iter()
    }

    /// Whether all connectors are healthy, and the body of `/healthz`.
    pub(crate) fn health(&self) -> (bool, Value) {
        let (mut is_healthy, mut connectors) = (true, Map::new());
        for status in &self.connectors {
            let state = status.state();
            is_healthy &= state.is_healthy();
            connectors.insert(status.name.clone(), json!(*state));
        }
        (
            is_healthy,
            json!({ "status": if is_healthy { "ok" } else { "unavailable" }, "connectors": connectors }),
        )
    }

    pub(crate) fn metrics(&self) -> String {
        self.prometheus.render()
    }
}

#[derive(Debug, Eq, PartialEq, Serialize)]
#[serde(tag = "state", rename_all = "lowercase")]
enum State {
    Starting,
    Standby { holder: String },
    Running,
    Failing { error: String },
}

impl State {
    fn is_healthy(&self) -> bool {
        matches!(self, Self::Standby { .. } | Self::Running)
    }
}

pub(crate) struct Status {
    name: String,
    state: Mutex<State>,
    healthy: Gauge,
    active: Gauge,
    gap: Gauge,
    errors: Counter,
    pub(crate) records: Counter,
    pub(crate) duplicates: Counter,
    pub(crate) dead_letters: Counter,
}

impl Status {
    fn new(name: &str) -> Self {
        let labels = [("connector", name.to_owned())];
        Self {
            name: name.to_owned(),
            state: Mutex::new(State::Starting),
            healthy: gauge!("levee_connect_healthy", &labels),
            active: gauge!("levee_connect_active", &labels),
            gap: gauge!("levee_connect_gap", &labels),
            errors: counter!("levee_connect_errors_total", &labels),
            records: counter!("levee_connect_records_total", &labels),
            duplicates: counter!("levee_connect_duplicates_total", &labels),
            dead_letters: counter!("levee_connect_dead_letters_total", &labels),
        }
    }

    pub(crate) fn standby(&self, holder: &str) {
        if self.change(State::Standby { holder: holder.to_owned() }) {
            tracing::info!("connector {}: standing by; {holder:?} holds the lease", self.name);
        }
    }

    pub(crate) fn lease_acquired(&self) {
        self.active.set(1);
        self.change(State::Starting);
        tracing::info!("connector {}: acquired the lease", self.name);
    }

    pub(crate) fn lease_ended(&self) {
        self.active.set(0);
        self.gap.set(0);
    }

    /// The connector does nothing until the operator acts.
    pub(crate) fn stopped_at_gap(&self, advice: &str) {
        let line = advice.replace(char::is_control, " ");
        self.gap.set(1);
        if self.change(State::Failing { error: line.clone() }) {
            tracing::error!("connector {}: stopped: {line}", self.name);
        }
    }

    pub(crate) fn has_no_gap(&self) {
        self.gap.set(0);
    }

    /// The connector has completed a batch, or found that there is none.
    pub(crate) fn running(&self) {
        if self.change(State::Running) {
            tracing::info!("connector {}: running", self.name);
        }
    }

    /// An attempt has failed and will be retried. A repeated error is logged once.
    pub(crate) fn fail(&self, error: &anyhow::Error) {
        self.errors.increment(1);
        let mut line = String::new();
        // Some libraries repeat the cause in the error.
        for cause in error.chain().map(ToString::to_string) {
            if !line.contains(&cause) {
                line.extend([if line.is_empty() { "" } else { ": " }, &cause]);
            }
        }
        let line = line.replace(char::is_control, " ");
        if self.change(State::Failing { error: line.clone() }) {
            tracing::warn!("connector {}: {line}; retrying", self.name);
        }
    }

    fn change(&self, new: State) -> bool {
        let mut state = self.state();
        self.healthy.set(u8::from(new.is_healthy()));
        let is_new = *state != new;
        *state = new;
        is_new
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
