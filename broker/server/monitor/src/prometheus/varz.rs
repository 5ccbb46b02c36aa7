//! `nats_varz_*`: the fields of `/varz`, named as prometheus-nats-exporter names them with `-prefix nats`.

use levee_reports::varz::Varz;
use levee_runtime::metric_scope::Labels;

use super::text::{Exposition, Gauge};

/// As in the exporter, cumulative values are gauges too.
const NUMBERS: &[Gauge<Varz>] = &[
    ("nats_varz_connections", "Open client connections", |varz| Some(varz.connections as f64)),
    ("nats_varz_total_connections", "Client connections since the start", |varz| {
        Some(varz.total_connections as f64)
    }),
    ("nats_varz_max_connections", "Limit of client connections, or -1", |varz| {
        Some(varz.max_connections as f64)
    }),
    ("nats_varz_subscriptions", "Subscriptions of open connections", |varz| Some(varz.subscriptions as f64)),
    ("nats_varz_routes", "Connected cluster peers", |varz| Some(varz.routes as f64)),
    ("nats_varz_remotes", "Connected cluster peers", |varz| Some(varz.remotes as f64)),
    ("nats_varz_leafnodes", "Connected leaf nodes", |varz| Some(varz.leafnodes as f64)),
    ("nats_varz_in_msgs", "Messages received from clients and peers since the start", |varz| {
        Some(varz.in_msgs as f64)
    }),
    ("nats_varz_in_bytes", "Bytes received from clients and peers since the start", |varz| {
        Some(varz.in_bytes as f64)
    }),
    ("nats_varz_out_msgs", "Messages sent to clients and peers since the start", |varz| {
        Some(varz.out_msgs as f64)
    }),
    ("nats_varz_out_bytes", "Bytes sent to clients and peers since the start", |varz| {
        Some(varz.out_bytes as f64)
    }),
    ("nats_varz_slow_consumers", "Connections closed as slow since the start", |varz| {
        Some(varz.slow_consumers as f64)
    }),
    ("nats_varz_slow_consumer_stats_clients", "Client connections closed as slow since the start", |varz| {
        Some(varz.slow_consumer_stats.clients as f64)
    }),
    ("nats_varz_stale_connections", "Connections closed for not answering PING since the start", |varz| {
        Some(varz.stale_connections as f64)
    }),
    ("nats_varz_stalled_clients", "Times that backpressure stalled a publisher since the start", |varz| {
        Some(varz.stalled_clients as f64)
    }),
    ("nats_varz_max_payload", "Largest accepted message in bytes", |varz| Some(varz.max_payload as f64)),
    ("nats_varz_max_pending", "Limit of the bytes that are queued for one client", |varz| {
        Some(varz.max_pending as f64)
    }),
    ("nats_varz_cpu", "CPU usage of the process, in percent of one core", |varz| varz.cpu),
    ("nats_varz_cores", "CPU cores available to the process", |varz| Some(varz.cores as f64)),
    ("nats_varz_mem", "Resident memory of the process in bytes", |varz| Some(varz.mem? as f64)),
    ("nats_varz_jetstream_config_max_memory", "Limit of the bytes in memory streams", |varz| {
        Some(varz.jetstream.config.as_ref()?.max_memory as f64)
    }),
    ("nats_varz_jetstream_config_max_storage", "Limit of the bytes in file streams", |varz| {
        Some(varz.jetstream.config.as_ref()?.max_storage as f64)
    }),
    ("nats_varz_jetstream_stats_memory", "Bytes in the memory streams on this server", |varz| {
        Some(varz.jetstream.stats.as_ref()?.memory as f64)
    }),
    ("nats_varz_jetstream_stats_storage", "Bytes in the file streams on this server", |varz| {
        Some(varz.jetstream.stats.as_ref()?.storage as f64)
    }),
    (
        "nats_varz_jetstream_stats_reserved_memory",
        "Sum of max_bytes of the memory streams on this server",
        |varz| Some(varz.jetstream.stats.as_ref()?.reserved_memory as f64),
    ),
    (
        "nats_varz_jetstream_stats_reserved_storage",
        "Sum of max_bytes of the file streams on this server",
        |varz| Some(varz.jetstream.stats.as_ref()?.reserved_storage as f64),
    ),
    ("nats_varz_jetstream_stats_accounts", "Accounts with JetStream", |varz| {
        Some(varz.jetstream.stats.as_ref()?.accounts as f64)
    }),
    ("nats_varz_jetstream_stats_ha_assets", "Replicated streams on this server", |varz| {
        Some(varz.jetstream.stats.as_ref()?.ha_assets as f64)
    }),
    ("nats_varz_jetstream_stats_api_level", "JetStream API level", |varz| {
        Some(varz.jetstream.stats.as_ref()?.api.level.into())
    }),
    ("nats_varz_jetstream_stats_api_total", "JetStream API requests since the start", |varz| {
        Some(varz.jetstream.stats.as_ref()?.api.total as f64)
    }),
    ("nats_varz_jetstream_stats_api_errors", "Failed JetStream API requests since the start", |varz| {
        Some(varz.jetstream.stats.as_ref()?.api.errors as f64)
    }),
    ("nats_varz_jetstream_meta_cluster_size", "Members of the meta group", |varz| {
        Some(varz.jetstream.meta.as_ref()?.cluster_size as f64)
    }),
    ("nats_varz_jetstream_meta_pending", "Queued requests to the meta leader", |varz| {
        Some(varz.jetstream.meta.as_ref()?.pending as f64)
    }),
    ("nats_varz_start", "When the server started, in milliseconds since 1970", |varz| {
        Some((varz.start.0 / 1_000_000) as f64)
    }),
    ("nats_varz_config_load_time", "When the configuration was loaded, in milliseconds since 1970", |varz| {
        Some((varz.config_load_time.0 / 1_000_000) as f64)
    }),
];

/// A family's name, its help text, and the label `value` of its one sample, which is always 1.
type Text = (&'static str, &'static str, fn(&Varz) -> Option<&str>);

const TEXTS: &[Text] = &[
    ("nats_varz_server_id", "The server's id, in the label value", |varz| Some(&varz.server_id)),
    ("nats_varz_server_name", "The server's name, in the label value", |varz| Some(&varz.server_name)),
    ("nats_varz_version", "The nats-server version that clients see, in the label value", |varz| {
        Some(&varz.version)
    }),
    ("nats_varz_cluster_name", "The cluster's name, in the label value", |varz| varz.cluster.name.as_deref()),
    ("nats_varz_jetstream_config_domain", "The JetStream domain, in the label value", |varz| {
        varz.jetstream.config.as_ref()?.domain.as_deref()
    }),
    ("nats_varz_jetstream_meta_name", "The meta group's cluster, in the label value", |varz| {
        Some(&varz.jetstream.meta.as_ref()?.name)
    }),
    ("nats_varz_jetstream_meta_leader", "The meta leader, in the label value", |varz| {
        varz.jetstream.meta.as_ref()?.leader.as_deref()
    }),
];

pub(super) fn write(varz: &Varz, out: &mut Exposition) {
    let server = Labels::new(&[("server_id", varz.server_id.as_str())]);
    out.table(NUMBERS, &[(server.clone(), varz)]);
    for (name, help, text) in TEXTS {
        out.gauges(name, help, text(varz).map(|text| (server.with(&[("value", text)]), 1.0)));
    }
}
