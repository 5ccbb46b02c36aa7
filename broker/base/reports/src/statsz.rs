//! `STATSZ`: the counters of a server's heartbeat.

use levee_protocol::time::Timestamp;
use serde::{Deserialize, Serialize};

use crate::is_default;
use crate::varz::{ByKind, JetStream};

/// The report.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(default)]
pub struct Statsz {
    pub start: Timestamp,
    pub mem: u64,
    pub cores: usize,
    pub cpu: f64,
    pub connections: usize,
    pub total_connections: u64,
    pub active_accounts: usize,
    pub subscriptions: usize,
    pub sent: Traffic,
    pub sent_to_clients: Traffic,
    pub received: Traffic,
    pub received_from_clients: Traffic,
    pub slow_consumers: u64,
    /// The nats CLI waits for this many responses to a request for all servers.
    pub active_servers: usize,
    #[serde(skip_serializing_if = "is_default")]
    pub slow_consumer_stats: Option<ByKind>,
    #[serde(skip_serializing_if = "is_default")]
    pub stale_connections: u64,
    #[serde(skip_serializing_if = "is_default")]
    pub stale_connection_stats: Option<ByKind>,
    #[serde(skip_serializing_if = "is_default")]
    pub stalled_clients: u64,
    #[serde(skip_serializing_if = "is_default")]
    pub routes: Vec<RouteStats>,
    #[serde(skip_serializing_if = "is_default")]
    pub gateways: Vec<GatewayStats>,
    #[serde(skip_serializing_if = "is_default")]
    pub jetstream: Option<JetStream>,
}

/// Messages and their bytes.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(default)]
pub struct Traffic {
    pub msgs: u64,
    pub bytes: u64,
}

/// The traffic on the link to another server.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(default)]
pub struct RouteStats {
    pub rid: u64,
    pub name: String,
    pub sent: Traffic,
    pub received: Traffic,
    pub pending: u64,
}

/// The traffic with another cluster.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(default)]
pub struct GatewayStats {
    pub gwid: u64,
    pub name: String,
    pub sent: Traffic,
    pub received: Traffic,
    pub inbound_connections: usize,
}
