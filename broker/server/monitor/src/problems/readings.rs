//! The metrics from which [`trends`](super::trends) derives problems, at one moment.

use levee_protocol::feature_level::FeatureLevel;
use levee_runtime::metric_names::{COPIES_DROPPED, CORRUPTION_FOUND};
use levee_runtime::net::refusals::{self, ConnectionLimit};

use crate::{Monitor, prometheus};

/// In seconds. Both are bounds of histogram buckets.
pub(super) const FSYNC_MAX: f64 = 0.1;
pub(super) const COMMIT_MAX: f64 = 0.5;

/// Events are counted since the start.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Readings {
    pub(super) refusals: [u64; ConnectionLimit::ALL.len()],
    pub(super) slow_consumers: u64,
    pub(super) slow_leaf_links: u64,
    pub(super) copies_dropped: u64,
    pub(super) corruptions: u64,
    pub(super) elections: u64,
    pub(super) fsyncs: Latencies,
    pub(super) commits: Latencies,
    /// The Raft groups on this server.
    pub(super) groups: u64,
    /// Both are 0 if unknown.
    pub(super) disk_free_bytes: u64,
    pub(super) disk_size_bytes: u64,
    pub(super) is_upgrading: bool,
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Latencies {
    pub(super) all: u64,
    pub(super) slow: u64,
}

impl Readings {
    /// May block on the disk.
    pub(super) fn take(monitor: &Monitor) -> Self {
        let peers = monitor.peers.peers();
        let mut readings = Self {
            slow_consumers: monitor.sessions.totals().slow_consumers,
            slow_leaf_links: monitor.leaves.totals().slow_consumers,
            is_upgrading: peers.iter().any(|peer| peer.version != levee_config::LEVEE_VERSION),
            ..Self::parse(&prometheus::render_recorded())
        };
        if let Some(jetstream) = &monitor.jetstream {
            readings.groups = jetstream.host.replicas().all().len() as u64 + 1;
            readings.is_upgrading |= jetstream.nodes.meta().read(|meta| meta.level()) < FeatureLevel::LATEST;
            if let Ok(disk) = jetstream.server.storage().disk_usage() {
                (readings.disk_free_bytes, readings.disk_size_bytes) = (disk.free, disk.total);
            }
        }
        readings
    }

    /// The recorder offers its data only as text. It has no series for each stream, so the text is short.
    fn parse(text: &str) -> Self {
        let sum = |prefix: &str| -> u64 {
            let samples = text.lines().filter(|line| line.starts_with(prefix));
            samples.filter_map(|line| line.rsplit(' ').next()?.parse::<u64>().ok()).sum()
        };
        let latencies = |name: &str, max: f64| {
            let all = sum(&format!("{name}_count"));
            Latencies { all, slow: all.saturating_sub(sum(&format!("{name}_bucket{{le=\"{max}\"}}"))) }
        };
        Self {
            refusals: ConnectionLimit::ALL
                .map(|limit| sum(&format!("{}{{limit=\"{}\"}}", refusals::METRIC, limit.label()))),
            copies_dropped: sum(COPIES_DROPPED),
            corruptions: sum(CORRUPTION_FOUND),
            elections: sum("levee_raft_elections_total"),
            fsyncs: latencies("levee_storage_fsync_seconds", FSYNC_MAX),
            commits: latencies("levee_raft_commit_seconds", COMMIT_MAX),
            ..Self::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use metrics::histogram;

    use super::*;

    #[test]
    fn the_recorders_text_is_read_back() {
        prometheus::install();
        ConnectionLimit::TlsRate.count_refusal();
        for seconds in [0.001, 0.7] {
            histogram!("levee_storage_fsync_seconds").record(seconds);
            histogram!("levee_raft_commit_seconds").record(seconds);
        }

        let readings = Readings::parse(&prometheus::render_recorded());

        assert_eq!(readings.refusals, [0, 0, 0, 1]);
        // Other tests of this process may record latencies too.
        for Latencies { all, slow } in [readings.fsyncs, readings.commits] {
            assert!(0 < slow && slow < all, "{slow} of {all}");
        }
    }
}
