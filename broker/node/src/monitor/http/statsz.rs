//! `STATSZ`: the counters of a server's heartbeat, which `nats server list` and nats-surveyor read.

use levee_config::account::Accounts;
use serde_json::{Value, json};

use super::process::Process;
use super::{MonitoringSource, varz};

pub(super) fn document(source: &dyn MonitoringSource, process: &Process) -> Value {
    let (server, traffic, accounts) = (source.server(), source.traffic(), source.account_traffic());
    let mut routes = source.routes();
    routes.sort_by_key(|route| route.rid);
    let count = |msgs: u64, bytes: u64| json!({ "msgs": msgs, "bytes": bytes });
    let mut out = json!({
        "start": server.start,
        "mem": process.memory_bytes().unwrap_or(0),
        "cores": varz::cores(),
        "cpu": process.cpu_percent().unwrap_or(0.0),
        "connections": accounts.values().map(|account| account.connections).sum::<usize>(),
        "total_connections": traffic.total_connections,
        "active_accounts": Accounts::of(&server.config).names().count(),
        "subscriptions": accounts.values().map(|account| account.subscriptions).sum::<usize>(),
        "sent": count(traffic.out_msgs, traffic.out_bytes),
        "sent_to_clients": count(traffic.out_client_msgs, traffic.out_client_bytes),
        "received": count(traffic.in_msgs, traffic.in_bytes),
        "received_from_clients": count(traffic.in_client_msgs, traffic.in_client_bytes),
        "slow_consumers": traffic.slow_consumers,
        // The nats CLI waits for this many responses to a request for all servers.
        "active_servers": routes.len() + 1,
    });
    if traffic.slow_consumers > 0 {
        out["slow_consumer_stats"] =
            varz::by_kind(traffic.slow_consumers, source.leaves(false).totals.slow_consumers);
    }
    if traffic.stale_connections > 0 {
        out["stale_connections"] = json!(traffic.stale_connections);
        out["stale_connection_stats"] =
            varz::by_kind(traffic.stale_connections, source.leaves(false).totals.stale_connections);
    }
    if traffic.stalled_clients > 0 {
        out["stalled_clients"] = json!(traffic.stalled_clients);
    }
    if !routes.is_empty() {
        let shown = routes.iter().map(|route| {
            json!({
                "rid": route.rid,
                "name": route.remote_name,
                "sent": count(route.out_msgs, route.out_bytes),
                "received": count(route.in_msgs, route.in_bytes),
                "pending": route.pending_bytes,
            })
        });
        out["routes"] = shown.collect();
    }
    if let Some(mut jetstream) = varz::jetstream(source, &server) {
        jetstream["config"].as_object_mut().map(|config| config.remove("store_dir"));
        out["jetstream"] = jetstream;
    }
    out
}
