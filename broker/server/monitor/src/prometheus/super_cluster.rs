//! This server's connections to the other clusters of its super-cluster.

use levee_frontend::super_cluster::{ClusterGateway, ClusterView};
use levee_runtime::metric_scope::Labels;

use super::text::{Exposition, flag};

/// A series for each cluster: its name, its help, its type, and its value if the cluster has one.
type Series = (&'static str, &'static str, &'static str, fn(&ClusterView) -> Option<f64>);

const OF_CLUSTERS: [Series; 8] = [
    (
        "levee_cluster_gateway_up",
        "Whether this server has an outbound connection to the cluster",
        "gauge",
        |cluster| Some(flag(cluster.outbound.is_some())),
    ),
    (
        "levee_cluster_gateway_inbound_connections",
        "Connections from the cluster's servers",
        "gauge",
        |cluster| Some(cluster.inbound.len() as f64),
    ),
    (
        "levee_cluster_gateway_pending_bytes",
        "Bytes that wait to be sent to the cluster",
        "gauge",
        |cluster| Some(cluster.outbound.as_ref()?.pending_bytes as f64),
    ),
    ("levee_cluster_gateway_rtt_seconds", "The last round trip to the cluster", "gauge", |cluster| {
        Some(cluster.outbound.as_ref()?.round_trip.as_secs_f64())
    }),
    ("levee_cluster_gateway_sent_msgs_total", "Messages sent to the cluster", "counter", |cluster| {
        Some(cluster.sent.msgs as f64)
    }),
    (
        "levee_cluster_gateway_sent_bytes_total",
        "Bytes of messages sent to the cluster",
        "counter",
        |cluster| Some(cluster.sent.bytes as f64),
    ),
    (
        "levee_cluster_gateway_received_msgs_total",
        "Messages received from the cluster",
        "counter",
        |cluster| Some(cluster.received.msgs as f64),
    ),
    (
        "levee_cluster_gateway_received_bytes_total",
        "Bytes of messages received from the cluster",
        "counter",
        |cluster| Some(cluster.received.bytes as f64),
    ),
];

pub(super) fn write(gateway: &ClusterGateway, out: &mut Exposition) {
    let (clusters, totals) = (gateway.views(false), gateway.totals());
    for (name, help, kind, value) in OF_CLUSTERS {
        let sample = |cluster: &ClusterView| {
            Some((Labels::new(&[("remote_cluster", cluster.name.as_str())]), value(cluster)?))
        };
        out.family(name, help, kind, clusters.iter().filter_map(sample));
    }
    let counters = [
        (
            "levee_cluster_gateway_slow_consumers_total",
            "Connections with other clusters closed for being slow",
            totals.slow_consumers,
        ),
        (
            "levee_cluster_gateway_stale_connections_total",
            "Connections with other clusters closed for not answering PING",
            totals.stale_connections,
        ),
    ];
    for (name, help, value) in counters {
        out.family(name, help, "counter", [(Labels::default(), value as f64)]);
    }
}
