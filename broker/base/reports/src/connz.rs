//! `/connz`: the connections of clients, and leaf links.

use levee_protocol::time::Timestamp;
use serde::{Deserialize, Serialize};

use crate::is_default;
use crate::subsz::Subscription;

/// One page of the report.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(default)]
pub struct Connz {
    pub server_id: String,
    pub now: Timestamp,
    /// On this page.
    pub num_connections: usize,
    pub total: usize,
    pub offset: usize,
    pub limit: usize,
    pub connections: Vec<Connection>,
}

/// A connection. Its counters are from the server's point of view.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(default)]
pub struct Connection {
    pub cid: u64,
    pub kind: String,
    /// Empty for a leaf link.
    #[serde(rename = "type", skip_serializing_if = "is_default")]
    pub protocol: String,
    pub ip: String,
    pub port: u16,
    pub start: Timestamp,
    pub last_activity: Timestamp,
    #[serde(skip_serializing_if = "is_default")]
    pub stop: Option<Timestamp>,
    #[serde(skip_serializing_if = "is_default")]
    pub reason: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub rtt: Option<String>,
    pub uptime: String,
    pub idle: String,
    pub pending_bytes: u64,
    pub in_msgs: u64,
    pub out_msgs: u64,
    pub in_bytes: u64,
    pub out_bytes: u64,
    #[serde(skip_serializing_if = "is_default")]
    pub stalls: u64,
    pub subscriptions: u32,
    #[serde(skip_serializing_if = "is_default")]
    pub name: String,
    #[serde(skip_serializing_if = "is_default")]
    pub mqtt_client: String,
    #[serde(skip_serializing_if = "is_default")]
    pub lang: String,
    #[serde(skip_serializing_if = "is_default")]
    pub version: String,
    #[serde(skip_serializing_if = "is_default")]
    pub tls_version: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub tls_cipher_suite: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub tls_peer_certs: Vec<PeerCertificate>,
    #[serde(skip_serializing_if = "is_default")]
    pub tls_first: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub authorized_user: String,
    /// Empty for the global account.
    #[serde(skip_serializing_if = "is_default")]
    pub account: String,
    #[serde(skip_serializing_if = "is_default")]
    pub name_tag: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub subscriptions_list: Vec<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub subscriptions_list_detail: Vec<Subscription>,
}

/// A certificate that a client presented.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(default)]
pub struct PeerCertificate {
    pub subject: String,
    pub spki_sha256: String,
    pub cert_sha256: String,
}
