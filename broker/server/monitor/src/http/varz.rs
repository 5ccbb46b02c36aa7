//! `/varz`: the node at a glance.

use std::collections::BTreeMap;

use levee_config::tls::Tls;
use levee_config::{LEVEE_VERSION, NATS_VERSION};
use levee_frontend::super_cluster::ClusterGateway;
use levee_reports::varz::{ByKind, Cluster, JetStream, Varz, WebSocket};
use serde_json::Map;

use super::process::Process;
use super::{
    MonitoringSource, ServerFacts, StreamDetail, TrafficFacts, gatewayz, jsz, nanos, signed, uptime,
};

pub(super) fn document(
    source: &dyn MonitoringSource,
    process: &Process,
    requests: BTreeMap<String, u64>,
) -> Varz {
    let (server, traffic, accounts) = (source.server(), source.traffic(), source.account_traffic());
    let (routes, leaves) = (source.routes().len(), source.leaves(false));
    let (config, tls) = (&server.config, server.config.tls.as_ref());
    let (gateway, (slow, stale)) = (source.cluster_gateway(), cut_off(source, &traffic));
    let monitoring = server.http.as_ref().or(server.https.as_ref());
    Varz {
        server_id: server.id.clone(),
        server_name: server.name.clone(),
        version: NATS_VERSION.to_owned(),
        levee: Some(LEVEE_VERSION.to_owned()),
        proto: 1,
        host: server.listen.host.clone(),
        port: server.listen.port.into(),
        auth_required: config.has_credentials(),
        tls_required: tls.is_some() && !config.allow_non_tls,
        tls_verify: tls.is_some_and(|tls| tls.verify),
        system_account: config.system_account().to_string(),
        connect_urls: server.connect_urls.clone(),
        ws_connect_urls: server.websocket_urls.clone(),
        max_connections: config.max_connections.map_or(-1, signed),
        max_subscriptions: config.max_subscriptions.map(signed),
        ping_interval: nanos(config.ping_interval),
        ping_max: config.ping_max.into(),
        http_host: monitoring.map(|listen| listen.host.clone()).unwrap_or_default(),
        http_port: server.http.as_ref().map_or(0, |http| http.port.into()),
        http_base_path: config.http_base_path.clone(),
        https_port: server.https.as_ref().map_or(0, |https| https.port.into()),
        auth_timeout: config.auth_timeout.as_secs_f64(),
        max_control_line: config.max_control_line.into(),
        max_payload: config.max_payload.into(),
        max_pending: signed(config.max_pending),
        cluster: cluster(&server).unwrap_or_default(),
        leaf: leaves.settings(&config.leafnodes),
        gateway: gateway
            .zip(config.cluster_gateway.as_deref())
            .map(|(gateway, config)| gatewayz::settings(gateway, config))
            .unwrap_or_default(),
        frontends: Map::new(),
        websocket: websocket(&server).unwrap_or_default(),
        jetstream: jetstream(source, &server).unwrap_or_default(),
        tls_timeout: tls.map_or_else(|| Tls::default().timeout, |tls| tls.timeout).as_secs_f64(),
        write_deadline: nanos(config.write_deadline),
        start: server.start,
        now: server.now,
        uptime: uptime(server.start, server.now),
        mem: process.memory_bytes(),
        cores: cores(),
        cpu: process.cpu_percent(),
        connections: accounts.values().map(|account| account.connections).sum(),
        total_connections: traffic.total_connections,
        routes,
        remotes: routes,
        leafnodes: leaves.totals.links,
        in_msgs: traffic.in_msgs,
        in_bytes: traffic.in_bytes,
        in_client_msgs: traffic.in_client_msgs,
        in_client_bytes: traffic.in_client_bytes,
        out_msgs: traffic.out_msgs,
        out_bytes: traffic.out_bytes,
        out_client_msgs: traffic.out_client_msgs,
        out_client_bytes: traffic.out_client_bytes,
        slow_consumers: traffic.slow_consumers,
        stale_connections: traffic.stale_connections,
        stalled_clients: traffic.stalled_clients,
        subscriptions: accounts.values().map(|account| account.subscriptions).sum(),
        http_req_stats: requests,
        config_load_time: server.configured,
        config_digest: config.file.as_ref().map(|file| file.digest.clone()).unwrap_or_default(),
        tags: config.server_tags.clone(),
        metadata: config.server_metadata.iter().cloned().collect(),
        slow_consumer_stats: slow,
        stale_connection_stats: stale,
        tls_cert_not_after: server.certificate_not_after,
    }
}

pub(super) fn cores() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

/// The connections that were cut off for being slow, and for being stale. Routes are not counted.
pub(super) fn cut_off(source: &dyn MonitoringSource, traffic: &TrafficFacts) -> (ByKind, ByKind) {
    let leaves = source.leaves(false).totals;
    let gateway = source.cluster_gateway().map(ClusterGateway::totals).unwrap_or_default();
    let by_kind = |clients, leafs, gateways| ByKind { clients, routes: 0, gateways, leafs };
    (
        by_kind(traffic.slow_consumers, leaves.slow_consumers, gateway.slow_consumers),
        by_kind(traffic.stale_connections, leaves.stale_connections, gateway.stale_connections),
    )
}

fn cluster(server: &ServerFacts) -> Option<Cluster> {
    let (cluster, listen) = (server.config.cluster.as_ref()?, server.cluster.as_ref()?);
    Some(Cluster {
        name: cluster.name.clone(),
        addr: Some(listen.host.clone()),
        cluster_port: Some(listen.port.into()),
        tls_timeout: cluster.tls.as_ref().map(|tls| tls.common.timeout.as_secs_f64()),
        tls_required: cluster.tls.is_some(),
        tls_verify: cluster.tls.is_some(),
        urls: cluster.routes.iter().map(ToString::to_string).collect(),
    })
}

fn websocket(server: &ServerFacts) -> Option<WebSocket> {
    let (websocket, listen) = (server.config.websocket.as_ref()?, server.websocket.as_ref()?);
    let tls = websocket.tls.as_ref();
    Some(WebSocket {
        host: Some(listen.host.clone()),
        port: Some(listen.port.into()),
        advertise: websocket.advertise.clone(),
        no_auth_user: websocket.no_auth_user.clone(),
        handshake_timeout: Some(nanos(websocket.handshake_timeout)),
        auth_timeout: websocket.auth_timeout.map(|timeout| timeout.as_secs_f64()),
        no_tls: tls.is_none(),
        tls_map: tls.is_some_and(|tls| tls.verify_and_map),
        tls_pinned_certs: tls.iter().flat_map(|tls| &tls.pinned_certs).cloned().collect(),
        same_origin: websocket.same_origin,
        allowed_origins: websocket.allowed_origins.iter().map(ToString::to_string).collect(),
        compression: websocket.compression,
        tls_cert_not_after: server.websocket_not_after,
    })
}

/// `None` if JetStream is disabled.
pub(super) fn jetstream(source: &dyn MonitoringSource, server: &ServerFacts) -> Option<JetStream> {
    let facts = source.jetstream(StreamDetail::Sums)?;
    Some(JetStream {
        config: Some(jsz::config(server, &facts)),
        stats: Some(jsz::stats(server, &facts)),
        limits: Some(jsz::limits(server)),
        meta: facts.meta.map(jsz::meta),
    })
}
