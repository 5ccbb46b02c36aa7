//! INFO and CONNECT of the gateway protocol. Unknown fields are ignored.

use serde::{Deserialize, Serialize};

/// The `gateway_cmd` of an INFO that names a third cluster.
pub(super) const GOSSIP: u8 = 1;

/// What a server says of itself and its cluster, or with [`GOSSIP`] of another cluster.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub(super) struct Info {
    pub(super) server_id: String,
    pub(super) server_name: String,
    pub(super) version: String,
    /// Levee's version; empty for nats-server.
    pub(super) levee: String,
    pub(super) host: String,
    pub(super) port: u16,
    pub(super) headers: bool,
    pub(super) auth_required: bool,
    pub(super) tls_required: bool,
    pub(super) tls_verify: bool,
    pub(super) max_payload: u64,
    /// The cluster's name.
    pub(super) gateway: String,
    pub(super) gateway_url: String,
    pub(super) gateway_urls: Vec<String>,
    pub(super) gateway_cmd: u8,
    /// Whether it knows return paths that begin with `_GR_.`.
    pub(super) gateway_nrp: bool,
    /// Whether it announces all its interest, and expects no other messages.
    pub(super) gateway_iom: bool,
}

/// The first line of the dialing server. It holds a secret, and so has no `Debug`.
#[derive(Clone, Default, Deserialize, Serialize)]
#[serde(default)]
pub(super) struct Connect {
    /// nats-server acknowledges every line unless it is false.
    pub(super) verbose: bool,
    pub(super) pedantic: bool,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) user: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) pass: String,
    pub(super) tls_required: bool,
    /// The server's id.
    pub(super) name: String,
    /// Its cluster.
    pub(super) gateway: String,
}
