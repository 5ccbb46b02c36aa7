//! Kafka's metrics, and its part of the server's list of problems.

use std::sync::Arc;
use std::time::Duration;

use levee_protocol::ids::AccountName;
use levee_reports::problemz::{Affected, Kind, Problem, kinds};
use levee_runtime::clock;
use levee_runtime::metric_scope::{Family, MetricScope};
use metrics::{Counter, Gauge};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::server::Server;

const FAILING: Kind = kinds::error("kafka_failing", "LeveeKafkaFailing");
/// Clients retry, so a failure that has not recurred for this long affects none of them any more.
const FAILURE_AGE_MAX: Duration = Duration::from_secs(120);

const CONNECTIONS: Family = ("levee_kafka_connections", "Open Kafka connections");
const PRODUCED: Family =
    ("levee_kafka_produced_records_total", "Records that Kafka clients got acknowledged");
const FETCHED: Family = ("levee_kafka_fetched_records_total", "Records sent to Kafka clients");
const CACHED: Family =
    ("levee_kafka_cached_records_total", "Records sent to Kafka clients that were not encoded again");
const FAILED: Family = ("levee_kafka_failed_batches_total", "Produced batches that got an error");

/// The metrics of one account on this server.
pub(crate) struct Metrics {
    _scope: Arc<MetricScope>,
    pub(crate) connections: Gauge,
    pub(crate) produced: Counter,
    pub(crate) fetched: Counter,
    pub(crate) cached: Counter,
    pub(crate) failed_batches: Counter,
}

impl Metrics {
    pub(crate) fn new(account: &AccountName) -> Self {
        let scope = MetricScope::of(&[("account", account.as_str())]);
        let [produced, fetched, cached, failed_batches] =
            [PRODUCED, FETCHED, CACHED, FAILED].map(|family| scope.counter(family, &[]));
        Self {
            connections: scope.gauge(CONNECTIONS),
            produced,
            fetched,
            cached,
            failed_batches,
            _scope: scope,
        }
    }
}

/// The latest failure of an account's groups, until they commit again.
#[derive(Default)]
pub(crate) struct LastFailure(Mutex<Option<(String, Instant)>>);

impl LastFailure {
    pub(crate) fn record(&self, account: &AccountName, cause: String) {
        if self
            .0
            .lock()
            .replace((cause.clone(), clock::monotonic()))
            .is_none_or(|(before, _)| before != cause)
        {
            tracing::warn!("Kafka groups of account {account} fail: {cause}");
        }
    }

    pub(crate) fn clear(&self) {
        *self.0.lock() = None;
    }
}

pub(crate) fn problems(server: &Server) -> Vec<Problem> {
    let of_accounts = server.accounts().into_iter().filter_map(|account| {
        let (cause, _) = account.failure.0.lock().clone().filter(|(_, at)| at.elapsed() < FAILURE_AGE_MAX)?;
        let affected = Affected { account: Some(account.name.to_string()), ..Affected::default() };
        Some(FAILING.of(affected, format!("Kafka groups fail: {cause}")))
    });
    let of_server = server.brokers.misconfiguration(&server.jetstream);
    let of_groups = server.accounts().into_iter().flat_map(|account| account.groups.problems());
    of_accounts
        .chain(of_groups)
        .chain(of_server.map(|cause| FAILING.of(Affected::default(), cause)))
        .collect()
}
