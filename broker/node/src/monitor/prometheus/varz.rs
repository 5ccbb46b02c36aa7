//! `nats_varz_*`: the fields of `/varz`, named as prometheus-nats-exporter names them with `-prefix nats`.

use levee_protocol::time::Timestamp;
use serde_json::Value;

use super::text::{Exposition, Labels};

/// Numeric fields by JSON pointer, with help texts. As in the exporter, cumulative values are gauges too.
const NUMBERS: &[(&str, &str)] = &[
    ("/connections", "Open client connections"),
    ("/total_connections", "Client connections since the start"),
    ("/max_connections", "Limit of client connections, or -1"),
    ("/subscriptions", "Subscriptions of open connections"),
    ("/routes", "Connected cluster peers"),
    ("/remotes", "Connected cluster peers"),
    ("/leafnodes", "Connected leaf nodes"),
    ("/in_msgs", "Messages received from clients and peers since the start"),
    ("/in_bytes", "Bytes received from clients and peers since the start"),
    ("/out_msgs", "Messages sent to clients and peers since the start"),
    ("/out_bytes", "Bytes sent to clients and peers since the start"),
    ("/slow_consumers", "Connections closed as slow since the start"),
    ("/slow_consumer_stats/clients", "Client connections closed as slow since the start"),
    ("/stale_connections", "Connections closed for not answering PING since the start"),
    ("/stalled_clients", "Times that backpressure stalled a publisher since the start"),
    ("/max_payload", "Largest accepted message in bytes"),
    ("/max_pending", "Limit of the bytes that are queued for one client"),
    ("/cpu", "CPU usage of the process, in percent of one core"),
    ("/cores", "CPU cores available to the process"),
    ("/mem", "Resident memory of the process in bytes"),
    ("/jetstream/config/max_memory", "Limit of the bytes in memory streams"),
    ("/jetstream/config/max_storage", "Limit of the bytes in file streams"),
    ("/jetstream/stats/memory", "Bytes in the memory streams on this server"),
    ("/jetstream/stats/storage", "Bytes in the file streams on this server"),
    ("/jetstream/stats/reserved_memory", "Sum of max_bytes of the memory streams on this server"),
    ("/jetstream/stats/reserved_storage", "Sum of max_bytes of the file streams on this server"),
    ("/jetstream/stats/accounts", "Accounts with JetStream"),
    ("/jetstream/stats/ha_assets", "Replicated streams on this server"),
    ("/jetstream/stats/api/level", "JetStream API level"),
    ("/jetstream/stats/api/total", "JetStream API requests since the start"),
    ("/jetstream/stats/api/errors", "Failed JetStream API requests since the start"),
    ("/jetstream/meta/cluster_size", "Members of the meta group"),
    ("/jetstream/meta/pending", "Queued requests to the meta leader"),
];

/// Times, which become milliseconds since 1970.
const TIMES: &[(&str, &str)] = &[
    ("/start", "When the server started, in milliseconds since 1970"),
    ("/config_load_time", "When the configuration was loaded, in milliseconds since 1970"),
];

/// Texts, which become the label `value` of a sample that is always 1.
const TEXTS: &[(&str, &str)] = &[
    ("/server_id", "The server's id, in the label value"),
    ("/server_name", "The server's name, in the label value"),
    ("/version", "The nats-server version that clients see, in the label value"),
    ("/cluster/name", "The cluster's name, in the label value"),
    ("/jetstream/config/domain", "The JetStream domain, in the label value"),
    ("/jetstream/meta/name", "The meta group's cluster, in the label value"),
    ("/jetstream/meta/leader", "The meta leader, in the label value"),
];

pub(super) fn write(varz: &Value, out: &mut Exposition) {
    let server = Labels::new(&[("server_id", text(varz, "/server_id"))]);
    let name = |pointer: &str| format!("nats_varz{}", pointer.replace('/', "_"));
    for (pointer, help) in NUMBERS {
        out.gauges(&name(pointer), help, number(varz, pointer).map(|value| (&server, value)));
    }
    for (pointer, help) in TIMES {
        let time = Timestamp::parse(text(varz, pointer)).ok();
        out.gauges(&name(pointer), help, time.map(|time| (&server, (time.0 / 1_000_000) as f64)));
    }
    for (pointer, help) in TEXTS {
        let value = varz.pointer(pointer).and_then(Value::as_str);
        out.gauges(&name(pointer), help, value.map(|value| (server.with(&[("value", value)]), 1.0)));
    }
}

/// A text field of `/varz`; empty if it is absent.
pub(super) fn text<'a>(varz: &'a Value, pointer: &str) -> &'a str {
    varz.pointer(pointer).and_then(Value::as_str).unwrap_or_default()
}

/// A numeric field of `/varz`.
pub(super) fn number(varz: &Value, pointer: &str) -> Option<f64> {
    varz.pointer(pointer).and_then(Value::as_f64)
}
