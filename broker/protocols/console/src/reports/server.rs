//! One server's row in the overview: what its `/varz` and `/metrics` show.

use levee_config::{Config, LEVEE_VERSION};
use levee_monitor::{Monitor, prometheus};
use levee_protocol::time::Timestamp;
use levee_reports::histogram::Histogram;
use serde::{Deserialize, Serialize};

use super::vitals::Vitals;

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
    disk: Option<Disk>,
    in_msgs: u64,
    out_msgs: u64,
    in_bytes: u64,
    out_bytes: u64,
    commits: Histogram,
    #[serde(flatten)]
    vitals: Vitals,
}

#[derive(Clone, Copy, Deserialize, Serialize)]
struct Disk {
    free: u64,
    size: u64,
    used: u64,
}

impl ServerReport {
    /// May block on the disk.
    pub(super) fn of(monitor: &Monitor) -> Self {
        let (config, totals) = (monitor.active_config.load_full(), monitor.sessions.totals());
        let replicas =
            monitor.jetstream.as_ref().map(|jetstream| jetstream.host.replicas().all()).unwrap_or_default();
        let disk =
            monitor.jetstream.as_ref().and_then(|jetstream| jetstream.server.storage().disk_usage().ok());
        Self {
            name: monitor.name.clone(),
            id: monitor.id.clone(),
            version: LEVEE_VERSION.to_owned(),
            zone: zone(&config.config),
            tags: config.config.server_tags.clone(),
            start: monitor.clock.time_of(monitor.started),
            now: monitor.clock.now(),
            connections: totals.connections,
            leaders: replicas.iter().filter(|replica| replica.leader().is_some()).count(),
            replicas: replicas.len(),
            disk: disk.map(|disk| Disk { free: disk.free, size: disk.total, used: disk.used }),
            in_msgs: totals.received.msgs,
            out_msgs: totals.sent.msgs,
            in_bytes: totals.received.bytes,
            out_bytes: totals.sent.bytes,
            commits: prometheus::commit_latencies(),
            vitals: Vitals::read(),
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
