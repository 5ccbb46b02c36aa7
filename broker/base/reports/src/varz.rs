//! `/varz`: a server's settings and counters.

use std::collections::BTreeMap;

use levee_protocol::time::{Nanos, Timestamp};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::{is_default, jsz};

/// The report. Timeouts of type `f64` are in seconds.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(default)]
pub struct Varz {
    pub server_id: String,
    pub server_name: String,
    /// The version of nats-server that clients see.
    pub version: String,
    /// Levee's version. nats-server has none.
    #[serde(skip_serializing_if = "is_default")]
    pub levee: Option<String>,
    pub proto: i32,
    pub host: String,
    pub port: i32,
    #[serde(skip_serializing_if = "is_default")]
    pub auth_required: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub tls_required: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub tls_verify: bool,
    pub system_account: String,
    #[serde(skip_serializing_if = "is_default")]
    pub connect_urls: Vec<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub ws_connect_urls: Vec<String>,
    /// -1 without a limit.
    pub max_connections: i64,
    #[serde(skip_serializing_if = "is_default")]
    pub max_subscriptions: Option<i64>,
    pub ping_interval: Nanos,
    pub ping_max: i64,
    pub http_host: String,
    /// nats-server shows -1 for a port that the system chose.
    pub http_port: i32,
    pub http_base_path: String,
    pub https_port: i32,
    pub auth_timeout: f64,
    pub max_control_line: i64,
    pub max_payload: i64,
    pub max_pending: i64,
    pub cluster: Cluster,
    pub leaf: Leaf,
    pub gateway: Gateway,
    /// The settings of other client protocols, by the protocol's name. Their frontends define them, and no reader decodes
    /// them.
    #[serde(flatten, skip_deserializing)]
    pub frontends: Map<String, Value>,
    pub websocket: WebSocket,
    pub jetstream: JetStream,
    pub tls_timeout: f64,
    pub write_deadline: Nanos,
    pub start: Timestamp,
    pub now: Timestamp,
    pub uptime: String,
    /// Resident memory in bytes.
    #[serde(skip_serializing_if = "is_default")]
    pub mem: Option<u64>,
    pub cores: usize,
    /// In percent of one core.
    #[serde(skip_serializing_if = "is_default")]
    pub cpu: Option<f64>,
    pub connections: usize,
    pub total_connections: u64,
    pub routes: usize,
    /// Connected servers of the cluster.
    pub remotes: usize,
    pub leafnodes: usize,
    pub in_msgs: u64,
    pub in_bytes: u64,
    pub in_client_msgs: u64,
    pub in_client_bytes: u64,
    pub out_msgs: u64,
    pub out_bytes: u64,
    pub out_client_msgs: u64,
    pub out_client_bytes: u64,
    pub slow_consumers: u64,
    pub stale_connections: u64,
    pub stalled_clients: u64,
    pub subscriptions: usize,
    /// Requests to the monitoring port, by path.
    pub http_req_stats: BTreeMap<String, u64>,
    pub config_load_time: Timestamp,
    pub config_digest: String,
    #[serde(skip_serializing_if = "is_default")]
    pub tags: Vec<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub metadata: BTreeMap<String, String>,
    pub slow_consumer_stats: ByKind,
    pub stale_connection_stats: ByKind,
    #[serde(skip_serializing_if = "is_default")]
    pub tls_cert_not_after: Option<Timestamp>,
}

/// A count by kind of connection.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(default)]
pub struct ByKind {
    pub clients: u64,
    pub routes: u64,
    pub gateways: u64,
    pub leafs: u64,
}

/// The settings of the cluster port; empty without one.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(default)]
pub struct Cluster {
    #[serde(skip_serializing_if = "is_default")]
    pub name: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub addr: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub cluster_port: Option<i32>,
    #[serde(skip_serializing_if = "is_default")]
    pub tls_timeout: Option<f64>,
    #[serde(skip_serializing_if = "is_default")]
    pub tls_required: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub tls_verify: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub urls: Vec<String>,
}

/// The settings of leaf links; empty without any.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(default)]
pub struct Leaf {
    #[serde(skip_serializing_if = "is_default")]
    pub host: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub port: Option<i32>,
    #[serde(skip_serializing_if = "is_default")]
    pub auth_timeout: Option<f64>,
    #[serde(skip_serializing_if = "is_default")]
    pub tls_timeout: Option<f64>,
    #[serde(skip_serializing_if = "is_default")]
    pub tls_required: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub tls_verify: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub tls_cert_not_after: Option<Timestamp>,
    #[serde(skip_serializing_if = "is_default")]
    pub remotes: Vec<LeafRemote>,
}

/// A leaf link that the server dials.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(default)]
pub struct LeafRemote {
    pub local_account: String,
    pub urls: Vec<String>,
}

/// The settings of the cluster gateway; empty without one.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(default)]
pub struct Gateway {
    #[serde(skip_serializing_if = "is_default")]
    pub name: String,
    #[serde(skip_serializing_if = "is_default")]
    pub host: String,
    #[serde(skip_serializing_if = "is_default")]
    pub port: u16,
    #[serde(skip_serializing_if = "is_default")]
    pub auth_timeout: f64,
    #[serde(skip_serializing_if = "is_default")]
    pub tls_timeout: Option<f64>,
    #[serde(skip_serializing_if = "is_default")]
    pub tls_required: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub tls_verify: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub advertise: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub connect_retries: u64,
    #[serde(skip_serializing_if = "is_default")]
    pub gateways: Vec<GatewayRemote>,
    #[serde(skip_serializing_if = "is_default")]
    pub reject_unknown: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub tls_cert_not_after: Option<Timestamp>,
}

/// Another cluster, configured or discovered.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(default)]
pub struct GatewayRemote {
    pub name: String,
    pub urls: Vec<String>,
}

/// The settings of the WebSocket port; empty without one.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(default)]
pub struct WebSocket {
    #[serde(skip_serializing_if = "is_default")]
    pub host: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub port: Option<i32>,
    #[serde(skip_serializing_if = "is_default")]
    pub advertise: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub no_auth_user: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub handshake_timeout: Option<Nanos>,
    #[serde(skip_serializing_if = "is_default")]
    pub auth_timeout: Option<f64>,
    #[serde(skip_serializing_if = "is_default")]
    pub no_tls: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub tls_map: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub tls_pinned_certs: Vec<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub same_origin: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub allowed_origins: Vec<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub compression: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub tls_cert_not_after: Option<Timestamp>,
}

/// JetStream's settings and counters; empty if it is disabled.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(default)]
pub struct JetStream {
    #[serde(skip_serializing_if = "is_default")]
    pub config: Option<jsz::Config>,
    #[serde(skip_serializing_if = "is_default")]
    pub stats: Option<jsz::Stats>,
    #[serde(skip_serializing_if = "is_default")]
    pub limits: Option<jsz::Limits>,
    #[serde(skip_serializing_if = "is_default")]
    pub meta: Option<jsz::Meta>,
}
