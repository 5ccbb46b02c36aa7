//! One server's row in the overview: what its `/varz`, `/healthz` and `/metrics` show.

use levee_config::{Config, LEVEE_VERSION};
use levee_jetstream::stream::health::HealthQuery;
use levee_node::monitor::http::MonitoringSource as _;
use levee_node::monitor::{Monitor, prometheus};
use levee_protocol::time::Timestamp;
use serde::{Deserialize, Serialize};

const COMMIT_METRIC: &str = "levee_raft_commit_seconds";
/// The prefixes of a tag that names a zone, after `unique_tag`.
const ZONE_PREFIXES: [&str; 2] = ["zone:", "az:"];

#[derive(Default, Deserialize, Serialize)]
#[serde(default)]
pub(super) struct ServerReport {
    pub(super) name: String,
    id: String,
    version: String,
    zone: Option<String>,
    tags: Vec<String>,
    start: Timestamp,
    now: Timestamp,
    connections: usize,
    leaders: usize,
    replicas: usize,
    pub(super) disk: Option<Disk>,
    in_msgs: u64,
    out_msgs: u64,
    in_bytes: u64,
    out_bytes: u64,
    commits: Histogram,
    /// The failures of its health check that are not about one stream.
    pub(super) problems: Vec<String>,
}

#[derive(Clone, Copy, Deserialize, Serialize)]
pub(super) struct Disk {
    pub(super) free: u64,
    pub(super) size: u64,
    used: u64,
}

#[derive(Debug, Default, Deserialize, PartialEq, Serialize)]
struct Histogram {
    count: u64,
    sum_seconds: f64,
    /// Upper bounds in seconds, each with the count up to it.
    buckets: Vec<(f64, u64)>,
}

impl ServerReport {
    /// May block on the disk.
    pub(super) fn of(monitor: &Monitor) -> Self {
        let (config, totals) = (monitor.active_config.load_full(), monitor.sessions.totals());
        let replicas =
            monitor.jetstream.as_ref().map(|jetstream| jetstream.replicas().all()).unwrap_or_default();
        let disk = monitor.jetstream.as_ref().and_then(|jetstream| jetstream.storage().disk_usage().ok());
        let failures =
            monitor.health(&HealthQuery::default()).into_iter().filter(|failure| failure.stream.is_none());
        let mut problems: Vec<String> = failures.map(|failure| failure.error).collect();
        if !monitor.accepts_clients() {
            problems.push("it is starting or stopping, and accepts no clients".to_owned());
        }
        Self {
            name: monitor.name.clone(),
            id: monitor.id.clone(),
            version: LEVEE_VERSION.to_owned(),
            zone: zone(&config.config),
            tags: config.config.server_tags.clone(),
            start: monitor.started,
            now: monitor.clock.now(),
            connections: totals.connections,
            leaders: replicas.iter().filter(|replica| replica.leader().is_some()).count(),
            replicas: replicas.len(),
            disk: disk.map(|disk| Disk { free: disk.free, size: disk.total, used: disk.used }),
            in_msgs: totals.received.msgs,
            out_msgs: totals.sent.msgs,
            in_bytes: totals.received.bytes,
            out_bytes: totals.sent.bytes,
            commits: Histogram::parse(&prometheus::render_recorded(), COMMIT_METRIC),
            problems,
        }
    }
}

fn zone(config: &Config) -> Option<String> {
    let unique_tag = config.jetstream.as_ref().and_then(|jetstream| jetstream.unique_tag.as_deref());
    let value = |prefix: &str| config.server_tags.iter().find_map(|tag| tag.strip_prefix(prefix));
    unique_tag
        .into_iter()
        .chain(ZONE_PREFIXES)
        .find_map(value)
        .map(|zone| zone.trim_start_matches(':').to_owned())
}

impl Histogram {
    /// Reads a histogram without labels from Prometheus' text format, which is the only view that the recorder offers.
    fn parse(text: &str, name: &str) -> Self {
        let mut histogram = Self::default();
        for (series, value) in text.lines().filter_map(|line| line.strip_prefix(name)?.split_once(' ')) {
            let bound =
                series.strip_prefix("_bucket{le=\"").and_then(|rest| rest.strip_suffix("\"}")?.parse().ok());
            match (series, bound.filter(|bound: &f64| bound.is_finite())) {
                ("_count", _) => histogram.count = value.parse().unwrap_or(0),
                ("_sum", _) => histogram.sum_seconds = value.parse().unwrap_or(0.0),
                (_, Some(bound)) => histogram.buckets.push((bound, value.parse().unwrap_or(0))),
                (_, None) => {}
            }
        }
        histogram
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_histogram_is_read_without_its_infinite_bucket() {
        let text = "# TYPE h histogram\nh_bucket{le=\"0.5\"} 2\nh_bucket{le=\"+Inf\"} 3\nh_sum 1.5\nh_count 3\ng_count 9\n";

        assert_eq!(
            Histogram::parse(text, "h"),
            Histogram { count: 3, sum_seconds: 1.5, buckets: vec![(0.5, 2)] }
        );
    }
}
