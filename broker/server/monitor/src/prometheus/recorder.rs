//! The process-wide metrics recorder, and the help texts of its families.
//!
//! Nothing is counted here per message. Sessions and links keep their own counters, whose sums are copied
//! into the metrics on each scrape.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use levee_cluster::PeerView;
use levee_frontend::nats::Totals;
use levee_replica::stream::lock;
use levee_reports::histogram::Histogram;
use levee_runtime::metric_names::{
    CERTIFICATE_EXPIRY, CONNECTIONS, CONNECTIONS_TOTAL, COPIES_DROPPED, CORRUPTION_FOUND,
    CORRUPTION_REPAIRED, CORRUPTION_UNRESOLVED, DEAD_LETTERS, DISK_FULL, FORWARDS_REFUSED, IN_BYTES, IN_MSGS,
    LEADER_TRANSFERS, LEADERS_MISPLACED, OUT_BYTES, OUT_MSGS, PEER_DROPPED, PEER_PENDING, PEER_RECEIVED,
    PEER_SENT, PEERS, REASON_BALANCE, REASON_TAGS, REBUILDS, REBUILDS_BLOCKED, REBUILDS_RUNNING, SCRUB_BYTES,
    SCRUB_CORRUPT_FILES, SCRUB_LAST_COMPLETED, SCRUB_MISMATCHES, SCRUB_PASSES, SCRUB_RUNNING, SLOW_CONSUMERS,
    SPANS_DROPPED, SPANS_EXPORTED, STALE_CONNECTIONS, STALLS, STORAGE_FAILED, STREAM_LEADERS, SUBSCRIPTIONS,
};
use levee_runtime::net::refusals::{self, ConnectionLimit};
use metrics::{counter, describe_counter, describe_gauge, describe_histogram, gauge, histogram};
use metrics_exporter_prometheus::{Matcher, PrometheusBuilder, PrometheusHandle};

use super::commits::{CommitLatencies, SplitRecorder};
use super::text::Exposition;

const UPKEEP_INTERVAL: Duration = Duration::from_secs(5);

/// The upper bounds of the latency histograms, in seconds: from an NVMe sync to a stalled disk.
pub(super) const LATENCY_BUCKETS: &[f64] =
    &[0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0];

/// How a family is declared.
#[derive(Clone, Copy)]
enum Kind {
    /// A counter without labels, exported as 0 from the start: Prometheus sees an increase only after an earlier value.
    Counter,
    /// A counter that is absent until it counts.
    OptionalCounter,
    /// A gauge without labels, exported as 0 from the start.
    Gauge,
    /// A gauge that is absent until it is set.
    OptionalGauge,
    Histogram,
    /// A histogram that is absent until it records.
    OptionalHistogram,
    Summary,
}

/// The families of the broker, and those of `raft` and `storage`, which name theirs in their own `metrics.rs`.
#[rustfmt::skip]
const FAMILIES: &[(&str, Kind, &str)] = &[
    (CONNECTIONS, Kind::Gauge, "Open client connections"),
    (CONNECTIONS_TOTAL, Kind::Counter, "Client connections since the start"),
    (refusals::METRIC, Kind::OptionalCounter, "Connections that a limit refused"),
    (SUBSCRIPTIONS, Kind::Gauge, "Subscriptions of open connections"),
    (IN_MSGS, Kind::Counter, "Messages that clients published"),
    (IN_BYTES, Kind::Counter, "Bytes of messages that clients published"),
    (OUT_MSGS, Kind::Counter, "Messages delivered to clients"),
    (OUT_BYTES, Kind::Counter, "Bytes of messages delivered to clients"),
    (SLOW_CONSUMERS, Kind::Counter, "Clients disconnected for being slow"),
    (STALE_CONNECTIONS, Kind::Counter, "Clients disconnected for not answering PING"),
    (STALLS, Kind::Counter, "Times that a producer was stalled for a slow client"),
    (CERTIFICATE_EXPIRY, Kind::OptionalGauge, "When the certificate that was loaded from this file expires"),

    (PEERS, Kind::Gauge, "Connected cluster peers"),
    (PEER_SENT, Kind::OptionalCounter, "Messages routed to a server"),
    (PEER_RECEIVED, Kind::OptionalCounter, "Messages that a server routed here"),
    (PEER_DROPPED, Kind::OptionalCounter, "Messages not routed to a server because it was too far behind"),
    (PEER_PENDING, Kind::OptionalGauge, "Bytes queued for a server"),
    (FORWARDS_REFUSED, Kind::Counter, "Publishes from other servers refused because a stream's queue was full"),
    (COPIES_DROPPED, Kind::Counter, "Republished copies, dead letters and advisories that may not have reached their stream"),
    (SPANS_EXPORTED, Kind::OptionalCounter, "Spans that the OpenTelemetry collector accepted"),
    (SPANS_DROPPED, Kind::OptionalCounter, "Spans dropped because the collector was unreachable or too slow"),
    (DEAD_LETTERS, Kind::Counter, "Messages stored as dead letters"),

    (STREAM_LEADERS, Kind::OptionalGauge, "Streams that this server leads"),
    (LEADERS_MISPLACED, Kind::OptionalGauge, "Streams led here whose leader tags prefer another replica"),
    (LEADER_TRANSFERS, Kind::OptionalCounter, "Leaderships that this server transferred by itself"),
    ("levee_raft_proposals_failed_total", Kind::Counter, "Proposals that Raft rejected, or whose outcome is unknown"),
    ("levee_raft_elections_total", Kind::Counter, "Elections and leadership transfers that this server's replicas saw"),
    ("levee_raft_catch_up_log_bytes", Kind::Gauge, "Log that this server keeps for replicas that are behind or away"),
    ("levee_raft_snapshot_received_bytes_total", Kind::Counter, "Bytes of snapshots that this server received"),
    ("levee_raft_snapshot_reused_bytes_total", Kind::Counter, "Bytes of snapshots that this server found on its own disk"),
    ("levee_raft_resumes_total", Kind::Counter, "Times that a quiesced replica resumed"),

    (REBUILDS_RUNNING, Kind::Gauge, "Replicas that have lost data and are being rebuilt"),
    (REBUILDS_BLOCKED, Kind::Gauge, "Replicas that have lost data and cannot be rebuilt now"),
    (REBUILDS, Kind::Counter, "Replicas that were rebuilt from their peers"),
    (SCRUB_RUNNING, Kind::Gauge, "Whether a scrub is running"),
    (SCRUB_PASSES, Kind::Counter, "Completed scrubs of all data"),
    (SCRUB_LAST_COMPLETED, Kind::OptionalGauge, "When a scrub of all data was last completed, or 0"),
    (SCRUB_BYTES, Kind::Counter, "Bytes that scrubs verified against their checksums"),
    (SCRUB_CORRUPT_FILES, Kind::Counter, "Corrupt database files that scrubs found"),
    (SCRUB_MISMATCHES, Kind::Counter, "Differences between replicas that scrubs found"),
    (CORRUPTION_FOUND, Kind::Counter, "Blocks, records and tables that were found corrupt"),
    (CORRUPTION_REPAIRED, Kind::Counter, "Blocks and records that were repaired in place"),
    (CORRUPTION_UNRESOLVED, Kind::Gauge, "Replicas with corruption or differences that are not repaired"),

    ("levee_storage_fsync_seconds", Kind::Histogram, "Duration of the store's synced writes, including the fsync"),
    ("levee_storage_write_seconds", Kind::Summary, "Duration of the store's writes, synced or not"),
    ("levee_storage_written_bytes_total", Kind::Counter, "Bytes of the store's writes"),
    ("levee_storage_bulk_bytes_total", Kind::Counter, "Bytes of blocks that were stored ahead of their writes"),
    ("levee_storage_syncs_total", Kind::Counter, "Writes that waited for an fsync"),
    ("levee_storage_overlapped_syncs_total", Kind::Counter, "Fsyncs that began while an earlier one was running"),
    ("levee_storage_divided_writes_total", Kind::Counter, "Writes that several threads shared"),
    ("levee_storage_write_parts_total", Kind::Counter, "Parts of the writes that several threads shared"),
    ("levee_storage_caller_writes_total", Kind::Counter, "Writes that bypassed the writer thread"),
    ("levee_storage_unsynced_writes_total", Kind::Counter, "Writes that did not wait for an fsync"),
    ("levee_storage_cleaned_blocks_total", Kind::Counter, "Blocks whose removed messages were reclaimed"),
    ("levee_storage_kept_records_total", Kind::Counter, "Live messages that were relocated out of reclaimed blocks"),
    ("levee_storage_wipes_total", Kind::Counter, "Completed passes that overwrite securely deleted messages"),
    ("levee_storage_salvages_total", Kind::Counter, "Repairs of a corrupt database"),
    ("levee_storage_set_aside_bytes", Kind::OptionalGauge, "Size of the corrupt files in set-aside/ at the start"),
    (DISK_FULL, Kind::Counter, "Writes refused for lack of disk space"),
    (STORAGE_FAILED, Kind::Gauge, "Whether a write or sync has failed"),

    ("levee_tier_requests_total", Kind::OptionalCounter, "Requests to the object store, by operation"),
    ("levee_tier_request_errors_total", Kind::OptionalCounter, "Failed requests to the object store, by operation and kind"),
    ("levee_tier_request_seconds", Kind::OptionalHistogram, "Duration of requests to the object store"),
    ("levee_tier_uploaded_bytes_total", Kind::OptionalCounter, "Bytes uploaded to the object store"),
    ("levee_tier_downloaded_bytes_total", Kind::OptionalCounter, "Bytes downloaded from the object store"),
    ("levee_tier_cache_hits_total", Kind::OptionalCounter, "Reads of tiered blocks that the cache served"),
    ("levee_tier_cache_misses_total", Kind::OptionalCounter, "Downloads that a reader had to start and wait for"),
    ("levee_tier_deletions_suspended", Kind::OptionalGauge, "1 while the cluster is not the only owner of its objects"),
    ("levee_tier_differing_servers", Kind::OptionalGauge, "Connected servers that do not use this server's object store"),
    ("levee_tier_cache_bytes", Kind::OptionalGauge, "Memory of the cache of tiered messages"),
];

static RECORDER: OnceLock<Option<Installed>> = OnceLock::new();

/// The readers of the installed recorder.
struct Installed {
    commits: Arc<CommitLatencies>,
    others: PrometheusHandle,
}

fn installed() -> Option<&'static Installed> {
    RECORDER.get()?.as_ref()
}

/// Installs the process-wide metrics recorder. Does nothing the second time, or if the embedding process has
/// its own recorder.
pub fn install() {
    RECORDER.get_or_init(|| {
        let mut builder = PrometheusBuilder::new();
        // Without buckets, the recorder exports a summary.
        for (name, ..) in
            FAMILIES.iter().filter(|(_, kind, _)| matches!(kind, Kind::Histogram | Kind::OptionalHistogram))
        {
            builder =
                builder.set_buckets_for_metric(Matcher::Full((*name).to_owned()), LATENCY_BUCKETS).ok()?;
        }
        let recorder = SplitRecorder { commits: Arc::default(), others: builder.build_recorder() };
        let installed =
            Installed { commits: Arc::clone(&recorder.commits), others: recorder.others.handle() };
        metrics::set_global_recorder(recorder).ok()?;
        for &(name, kind, help) in FAMILIES {
            declare(name, kind, help);
        }
        for reason in [REASON_TAGS, REASON_BALANCE] {
            counter!(LEADER_TRANSFERS, "reason" => reason).increment(0);
        }
        for limit in ConnectionLimit::ALL {
            counter!(refusals::METRIC, "limit" => limit.label()).increment(0);
        }
        Some(installed)
    });
}

fn declare(name: &'static str, kind: Kind, help: &'static str) {
    match kind {
        Kind::Counter | Kind::OptionalCounter => describe_counter!(name, help),
        Kind::Gauge | Kind::OptionalGauge => describe_gauge!(name, help),
        Kind::Histogram | Kind::OptionalHistogram | Kind::Summary => describe_histogram!(name, help),
    }
    match kind {
        Kind::Counter => counter!(name).increment(0),
        Kind::Gauge => gauge!(name).set(0.0),
        Kind::Histogram => drop(histogram!(name)),
        Kind::OptionalCounter | Kind::OptionalGauge | Kind::OptionalHistogram | Kind::Summary => {}
    }
}

/// Updates the metrics of the message path before [`render`]. `peers` lists all peers since the start, and
/// `connected` counts those connected now.
pub(super) fn observe(totals: &Totals, connected: usize, peers: &[PeerView]) {
    gauge!(CONNECTIONS).set(totals.connections as f64);
    counter!(CONNECTIONS_TOTAL).absolute(totals.total_connections);
    gauge!(SUBSCRIPTIONS).set(totals.subscriptions as f64);
    counter!(IN_MSGS).absolute(totals.received.msgs);
    counter!(IN_BYTES).absolute(totals.received.bytes);
    counter!(OUT_MSGS).absolute(totals.sent.msgs);
    counter!(OUT_BYTES).absolute(totals.sent.bytes);
    counter!(SLOW_CONSUMERS).absolute(totals.slow_consumers);
    counter!(STALE_CONNECTIONS).absolute(totals.stale_connections);
    counter!(STALLS).absolute(totals.stalls);
    gauge!(PEERS).set(connected as f64);
    for PeerView { name, .. } in peers {
        // A server without its old store directory is another peer of the same name.
        let same = || peers.iter().filter(move |peer| peer.name == *name);
        let pending: usize = same().map(|peer| peer.pending_bytes).sum();
        counter!(PEER_SENT, "server" => name.clone()).absolute(same().map(|peer| peer.sent.msgs).sum());
        counter!(PEER_RECEIVED, "server" => name.clone())
            .absolute(same().map(|peer| peer.received.msgs).sum());
        counter!(PEER_DROPPED, "server" => name.clone()).absolute(same().map(|peer| peer.dropped).sum());
        gauge!(PEER_PENDING, "server" => name.clone()).set(pending as f64);
    }
}

/// Runs the recorder's upkeep periodically, forever. Otherwise samples accumulate until the next scrape.
pub async fn run_upkeep() {
    let Some(recorder) = installed() else { return };
    loop {
        tokio::time::sleep(UPKEEP_INTERVAL).await;
        recorder.others.run_upkeep();
    }
}

/// All metrics in the Prometheus text format; empty before [`install`].
#[must_use]
pub fn render() -> String {
    let Some(recorder) = installed() else { return String::new() };
    let mut out = Exposition::after(recorder.others.render());
    recorder.commits.write(&mut out);
    for (name, help, times) in [
        (
            "levee_apply_lock_seconds",
            "Time for which an entry or a checkpoint locked its stream",
            &lock::WRITES,
        ),
        ("levee_read_lock_seconds", "Time for which a reader locked its stream", &lock::READS),
    ] {
        let (buckets, count) = times.counts();
        out.histogram(name, help, &Histogram { count, sum_seconds: times.sum().as_secs_f64(), buckets });
    }
    out.into_text()
}

/// The latencies of this process's Raft commits; empty before [`install`].
#[must_use]
pub fn commit_latencies() -> Histogram {
    installed().map(|recorder| recorder.commits.read()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use levee_protocol::ids::NodeId;
    use levee_router::outbound::TrafficCount;
    use levee_storage::{MemoryDisk, SpaceClass, Storage};

    use super::*;

    fn peer(node: u64, sent: u64, pending_bytes: usize) -> PeerView {
        PeerView {
            node: NodeId(node),
            name: "n2".to_owned(),
            version: String::new(),
            cluster_address: String::new(),
            client_urls: Vec::new(),
            jetstream: true,
            meta: Bytes::new(),
            subscriptions: 0,
            is_configured: false,
            connected_for: Duration::ZERO,
            sent: TrafficCount { msgs: sent, bytes: 0 },
            received: TrafficCount::default(),
            dropped: 0,
            pending_bytes,
        }
    }

    #[test]
    fn what_was_observed_is_rendered_under_its_name() {
        install();
        let totals = Totals { connections: 3, slow_consumers: 7, ..Totals::default() };
        observe(&totals, 1, &[peer(2, 5, 9), peer(3, 4, 0)]);

        let text = render();

        assert!(text.contains("levee_connections 3"), "{text}");
        assert!(text.contains("levee_slow_consumers_total 7"), "{text}");
        assert!(text.contains("levee_peers 1"), "{text}");
        assert!(text.contains("levee_peer_sent_msgs_total{server=\"n2\"} 9"), "{text}");
        assert!(text.contains("levee_peer_pending_bytes{server=\"n2\"} 9"), "{text}");
    }

    #[test]
    fn rare_events_are_exported_before_they_occur() {
        install();
        let text = render();
        for name in [FORWARDS_REFUSED, DEAD_LETTERS, DISK_FULL, STORAGE_FAILED] {
            assert!(text.lines().any(|line| line.starts_with(&format!("{name} "))), "{name}: {text}");
        }

        let disk = MemoryDisk::new();
        let storage = Storage::in_memory(disk.clone());
        disk.set_free(Some(0));
        assert!(storage.check_space(SpaceClass::Messages).is_err());

        assert!(!render().contains(&format!("{DISK_FULL} 0")), "the store counts under another name");
    }
}
