//! The metrics recorder and the Prometheus exposition text.
//!
//! Nothing is counted here per message. Sessions and links keep their own counters, whose sums are copied
//! into the metrics on each scrape.

use std::sync::OnceLock;
use std::time::Duration;

use metrics::{Unit, counter, describe_counter, describe_gauge, gauge};
use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusHandle};

use crate::cluster::PeerView;
use crate::frontend::nats::Totals;
use crate::runtime::metric_names::{
    CONNECTIONS, CONNECTIONS_TOTAL, CORRUPTION_FOUND, CORRUPTION_REPAIRED, CORRUPTION_UNRESOLVED,
    DEAD_LETTERS, DISK_FULL, FORWARDS_REFUSED, IN_BYTES, IN_MSGS, LEADER_TRANSFERS, LEADERS_MISPLACED,
    OUT_BYTES, OUT_MSGS, PEER_DROPPED, PEER_PENDING, PEER_RECEIVED, PEER_SENT, PEERS, REASON_BALANCE,
    REASON_TAGS, REBUILDS, REBUILDS_BLOCKED, REBUILDS_RUNNING, SCRUB_BYTES, SCRUB_CORRUPT_FILES,
    SCRUB_LAST_COMPLETED, SCRUB_MISMATCHES, SCRUB_PASSES, SCRUB_RUNNING, SLOW_CONSUMERS, STALE_CONNECTIONS,
    STALLS, STORAGE_FAILED, STREAM_LEADERS, SUBSCRIPTIONS,
};

const UPKEEP_INTERVAL: Duration = Duration::from_secs(5);

static RECORDER: OnceLock<Option<PrometheusHandle>> = OnceLock::new();

/// Installs the process-wide metrics recorder. Does nothing the second time, or if the embedding process has
/// its own recorder.
pub fn install() {
    RECORDER.get_or_init(|| {
        let handle = PrometheusBuilder::new().install_recorder().ok()?;
        describe_gauge!(CONNECTIONS, "Open client connections");
        describe_counter!(CONNECTIONS_TOTAL, "Client connections since the start");
        describe_gauge!(SUBSCRIPTIONS, "Subscriptions of open connections");
        describe_counter!(IN_MSGS, "Messages that clients published");
        describe_counter!(IN_BYTES, Unit::Bytes, "Bytes of messages that clients published");
        describe_counter!(OUT_MSGS, "Messages delivered to clients");
        describe_counter!(OUT_BYTES, Unit::Bytes, "Bytes of messages delivered to clients");
        describe_counter!(SLOW_CONSUMERS, "Clients disconnected for being slow");
        describe_counter!(STALE_CONNECTIONS, "Clients disconnected for not answering PING");
        describe_counter!(STALLS, "Times that a producer was stalled for a slow client");
        describe_gauge!(PEERS, "Connected nodes");
        describe_counter!(PEER_SENT, "Messages routed to a node");
        describe_counter!(PEER_RECEIVED, "Messages that a node routed here");
        describe_counter!(PEER_DROPPED, "Messages not routed to a node because it was too far behind");
        describe_gauge!(PEER_PENDING, Unit::Bytes, "Bytes queued for a server");
        describe_counter!(
            FORWARDS_REFUSED,
            "Publishes of other nodes' clients refused because a stream's queue was full"
        );
        describe_counter!(DEAD_LETTERS, "Messages stored as dead letters");
        describe_gauge!(STREAM_LEADERS, "Streams that this server leads");
        describe_gauge!(LEADERS_MISPLACED, "Streams led here whose leader tags prefer another replica");
        describe_counter!(LEADER_TRANSFERS, "Leaderships that this server transferred by itself");
        describe_gauge!(REBUILDS_RUNNING, "Replicas that have lost data and are being rebuilt");
        describe_gauge!(REBUILDS_BLOCKED, "Replicas that have lost data and cannot be rebuilt now");
        describe_counter!(REBUILDS, "Replicas that were rebuilt from their peers");
        describe_scrub();
        // Shown from the start: Prometheus sees an increase only where there was a value before.
        for rare in [REBUILDS, FORWARDS_REFUSED, DEAD_LETTERS, DISK_FULL] {
            counter!(rare).increment(0);
        }
        for reason in [REASON_TAGS, REASON_BALANCE] {
            counter!(LEADER_TRANSFERS, "reason" => reason).increment(0);
        }
        for name in [STORAGE_FAILED, REBUILDS_RUNNING, REBUILDS_BLOCKED] {
            gauge!(name).set(0.0);
        }
        Some(handle)
    });
}

fn describe_scrub() {
    let counters = [
        (SCRUB_PASSES, "Completed scrubs of all data"),
        (SCRUB_BYTES, "Bytes that scrubs verified against their checksums"),
        (SCRUB_CORRUPT_FILES, "Corrupt database files that scrubs found"),
        (SCRUB_MISMATCHES, "Differences between replicas that scrubs found"),
        (CORRUPTION_FOUND, "Blocks, records and tables that were found corrupt"),
        (CORRUPTION_REPAIRED, "Blocks and records that were repaired in place"),
    ];
    for (name, help) in counters {
        describe_counter!(name, help);
        counter!(name).increment(0);
    }
    describe_gauge!(SCRUB_RUNNING, "Whether a scrub is running");
    describe_gauge!(SCRUB_LAST_COMPLETED, "When a scrub of all data was last completed, or 0");
    describe_gauge!(CORRUPTION_UNRESOLVED, "Replicas with corruption or differences that are not repaired");
    gauge!(SCRUB_RUNNING).set(0.0);
}

/// Updates the metrics of the message path before [`render`]. `peers` lists all peers since the start, and
/// `connected` counts those connected now.
pub fn observe(totals: &Totals, connected: usize, peers: &[PeerView]) {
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

/// Runs the recorder's upkeep periodically, forever. Otherwise samples accumulate until [`render`] is called.
pub async fn run_upkeep() {
    let Some(recorder) = RECORDER.get().and_then(Option::as_ref) else { return };
    loop {
        tokio::time::sleep(UPKEEP_INTERVAL).await;
        recorder.run_upkeep();
    }
}

/// All metrics in the Prometheus text format; empty before [`install`].
#[must_use]
pub fn render() -> String {
    RECORDER.get().and_then(Option::as_ref).map(PrometheusHandle::render).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use levee_protocol::ids::NodeId;
    use levee_storage::{MemoryDisk, SpaceClass, Storage};

    use super::*;
    use crate::router::outbound::TrafficCount;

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
