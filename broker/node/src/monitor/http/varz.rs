//! `/varz`: the node at a glance.

use std::collections::BTreeMap;

use levee_config::tls::Tls;
use levee_config::{LEVEE_VERSION, NATS_VERSION};
use serde_json::{Map, Value, json};

use super::process::Process;
use super::{MonitoringSource, ServerFacts, StreamDetail, uptime};

pub(super) fn document(
    source: &dyn MonitoringSource,
    process: &Process,
    requests: &BTreeMap<&str, u64>,
) -> Map<String, Value> {
    let server = source.server();
    let traffic = source.traffic();
    let accounts = source.account_traffic();
    let config = &server.config;
    let routes = source.routes().len();
    let mut out = Map::new();
    let mut put = |name: &str, value: Value| {
        out.insert(name.to_owned(), value);
    };
    put("server_id", json!(server.id));
    put("server_name", json!(server.name));
    put("version", json!(NATS_VERSION));
    put("levee", json!(LEVEE_VERSION));
    put("proto", json!(1));
    put("host", json!(server.listen.host));
    put("port", json!(server.listen.port));
    if config.has_credentials() {
        put("auth_required", json!(true));
    }
    if let Some(tls) = &config.tls {
        for (name, is) in [("tls_required", !config.allow_non_tls), ("tls_verify", tls.verify)] {
            if is {
                put(name, json!(true));
            }
        }
    }
    put("system_account", json!(config.system_account().as_str()));
    if !server.connect_urls.is_empty() {
        put("connect_urls", json!(server.connect_urls));
    }
    if !server.websocket_urls.is_empty() {
        put("ws_connect_urls", json!(server.websocket_urls));
    }
    put("max_connections", json!(config.max_connections.map_or(-1, i64_of)));
    if let Some(max) = config.max_subscriptions {
        put("max_subscriptions", json!(max));
    }
    put("ping_interval", json!(nanos(config.ping_interval)));
    put("ping_max", json!(config.ping_max));
    let monitoring = server.http.as_ref().or(server.https.as_ref());
    put("http_host", json!(monitoring.map_or("", |listen| listen.host.as_str())));
    put("http_port", json!(server.http.as_ref().map_or(0, |http| http.port)));
    put("http_base_path", json!(config.http_base_path));
    put("https_port", json!(server.https.as_ref().map_or(0, |https| https.port)));
    put("auth_timeout", json!(config.auth_timeout.as_secs_f64()));
    put("max_control_line", json!(config.max_control_line));
    put("max_payload", json!(config.max_payload));
    put("max_pending", json!(config.max_pending));
    put("cluster", cluster(&server));
    let leaves = source.leaves(false);
    put("leaf", leaves.settings(&config.leafnodes));
    put("gateway", json!({}));
    put("mqtt", mqtt(&server));
    put("websocket", websocket(&server));
    put("jetstream", jetstream(source, &server).unwrap_or_else(|| json!({})));
    let tls_timeout = config.tls.as_ref().map_or_else(|| Tls::default().timeout, |tls| tls.timeout);
    put("tls_timeout", json!(tls_timeout.as_secs_f64()));
    put("write_deadline", json!(nanos(config.write_deadline)));
    put("start", json!(server.start));
    put("now", json!(server.now));
    put("uptime", json!(uptime(server.start, server.now)));
    if let Some(bytes) = process.memory_bytes() {
        put("mem", json!(bytes));
    }
    put("cores", json!(cores()));
    if let Some(percent) = process.cpu_percent() {
        put("cpu", json!(percent));
    }
    put("connections", json!(accounts.values().map(|account| account.connections).sum::<usize>()));
    put("total_connections", json!(traffic.total_connections));
    put("routes", json!(routes));
    put("remotes", json!(routes));
    put("leafnodes", json!(leaves.totals.links));
    put("in_msgs", json!(traffic.in_msgs));
    put("in_bytes", json!(traffic.in_bytes));
    put("in_client_msgs", json!(traffic.in_client_msgs));
    put("in_client_bytes", json!(traffic.in_client_bytes));
    put("out_msgs", json!(traffic.out_msgs));
    put("out_bytes", json!(traffic.out_bytes));
    put("out_client_msgs", json!(traffic.out_client_msgs));
    put("out_client_bytes", json!(traffic.out_client_bytes));
    put("slow_consumers", json!(traffic.slow_consumers));
    put("stale_connections", json!(traffic.stale_connections));
    put("stalled_clients", json!(traffic.stalled_clients));
    put("subscriptions", json!(accounts.values().map(|account| account.subscriptions).sum::<usize>()));
    put("http_req_stats", json!(requests));
    put("config_load_time", json!(server.configured));
    put("config_digest", json!(config.file.as_ref().map_or("", |file| file.digest.as_str())));
    if !config.server_tags.is_empty() {
        put("tags", json!(config.server_tags));
    }
    if !config.server_metadata.is_empty() {
        let metadata: BTreeMap<&str, &str> =
            config.server_metadata.iter().map(|(key, value)| (key.as_str(), value.as_str())).collect();
        put("metadata", json!(metadata));
    }
    put("slow_consumer_stats", by_kind(traffic.slow_consumers, leaves.totals.slow_consumers));
    put("stale_connection_stats", by_kind(traffic.stale_connections, leaves.totals.stale_connections));
    if let Some(not_after) = server.certificate_not_after {
        put("tls_cert_not_after", json!(not_after));
    }
    out
}

pub(super) fn cores() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

/// A count by kind of connection, of which clients and leaf links are counted.
pub(super) fn by_kind(clients: u64, leaves: u64) -> Value {
    json!({ "clients": clients, "routes": 0, "gateways": 0, "leafs": leaves })
}

fn cluster(server: &ServerFacts) -> Value {
    let (Some(cluster), Some(listen)) = (&server.config.cluster, &server.cluster) else { return json!({}) };
    let mut out = Map::new();
    if let Some(name) = &cluster.name {
        out.insert("name".to_owned(), json!(name));
    }
    out.insert("addr".to_owned(), json!(listen.host));
    out.insert("cluster_port".to_owned(), json!(listen.port));
    if let Some(tls) = &cluster.tls {
        out.insert("tls_timeout".to_owned(), json!(tls.common.timeout.as_secs_f64()));
        out.insert("tls_required".to_owned(), json!(true));
        out.insert("tls_verify".to_owned(), json!(true));
    }
    let urls: Vec<String> = cluster.routes.iter().map(ToString::to_string).collect();
    if !urls.is_empty() {
        out.insert("urls".to_owned(), json!(urls));
    }
    Value::Object(out)
}

fn mqtt(server: &ServerFacts) -> Value {
    let (Some(mqtt), Some(listen)) = (&server.config.mqtt, &server.mqtt) else { return json!({}) };
    let tls = mqtt.tls.as_ref();
    let fields = [
        ("host", json!(listen.host)),
        ("port", json!(listen.port)),
        ("no_auth_user", json!(mqtt.no_auth_user)),
        ("auth_timeout", json!(mqtt.auth_timeout.map(|timeout| timeout.as_secs_f64()))),
        ("tls_map", json!(tls.is_some_and(|tls| tls.verify_and_map).then_some(true))),
        ("tls_timeout", json!(tls.map(|tls| tls.timeout.as_secs_f64()))),
        ("js_domain", json!(mqtt.js_domain)),
        ("ack_wait", json!(nanos(mqtt.ack_wait))),
        ("max_ack_pending", json!(mqtt.max_ack_pending)),
    ];
    fields.into_iter().filter(|(_, value)| !value.is_null()).collect()
}

fn websocket(server: &ServerFacts) -> Value {
    let (Some(websocket), Some(listen)) = (&server.config.websocket, &server.websocket) else {
        return json!({});
    };
    let origins: Vec<String> = websocket.allowed_origins.iter().map(ToString::to_string).collect();
    let tls = websocket.tls.as_ref();
    let pinned = tls.map(|tls| &tls.pinned_certs).filter(|pinned| !pinned.is_empty());
    let mut out = json!({
        "host": listen.host,
        "port": listen.port,
        "advertise": websocket.advertise,
        "no_auth_user": websocket.no_auth_user,
        "handshake_timeout": nanos(websocket.handshake_timeout),
        "auth_timeout": websocket.auth_timeout.map(|timeout| timeout.as_secs_f64()),
        "no_tls": tls.is_none().then_some(true),
        "tls_map": tls.is_some_and(|tls| tls.verify_and_map).then_some(true),
        "tls_pinned_certs": pinned,
        "same_origin": websocket.same_origin.then_some(true),
        "allowed_origins": (!origins.is_empty()).then_some(origins),
        "compression": websocket.compression.then_some(true),
        "tls_cert_not_after": server.websocket_not_after,
    });
    if let Some(fields) = out.as_object_mut() {
        // False and unset fields are omitted.
        fields.retain(|_, value| !value.is_null());
    }
    out
}

/// `None` if JetStream is disabled.
pub(super) fn jetstream(source: &dyn MonitoringSource, server: &ServerFacts) -> Option<Value> {
    let facts = source.jetstream(StreamDetail::Sums)?;
    let mut out = Map::new();
    out.insert("config".to_owned(), super::jsz::config(server, &facts));
    out.insert("stats".to_owned(), Value::Object(super::jsz::stats(server, &facts)));
    out.insert("limits".to_owned(), super::jsz::limits(server));
    if let Some(meta) = &facts.meta {
        out.insert("meta".to_owned(), super::jsz::meta(meta));
    }
    Some(Value::Object(out))
}

fn i64_of(value: u64) -> i64 {
    i64::try_from(value).unwrap_or(i64::MAX)
}

pub(super) fn nanos(duration: std::time::Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}
