//! `/accountz` and `/accstatz`: accounts and their traffic.

use indexmap::IndexMap;
use levee_protocol::time::Timestamp;
use serde::{Deserialize, Serialize};

use crate::is_default;
use crate::statsz::Traffic;

/// The report of `/accountz`: the names of all accounts, or the details of the requested one.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(default)]
pub struct Accountz {
    pub server_id: String,
    pub now: Timestamp,
    pub system_account: String,
    #[serde(skip_serializing_if = "is_default")]
    pub accounts: Vec<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub account_detail: Option<Account>,
}

/// The details of an account.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(default)]
pub struct Account {
    pub account_name: String,
    pub update_time: Timestamp,
    pub expired: bool,
    pub complete: bool,
    pub jetstream_enabled: bool,
    pub leafnode_connections: usize,
    pub client_connections: usize,
    pub subscriptions: usize,
    #[serde(skip_serializing_if = "is_default")]
    pub is_system: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub jwt: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub issuer_key: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub name_tag: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub exports: Vec<Export>,
    #[serde(skip_serializing_if = "is_default")]
    pub imports: Vec<Import>,
    /// Destinations by source subject.
    #[serde(skip_serializing_if = "is_default")]
    pub mappings: IndexMap<String, Vec<Destination>>,
}

/// A stream or service that an account exports.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(default)]
pub struct Export {
    pub subject: String,
    /// `stream` or `service`.
    #[serde(rename = "type")]
    pub kind: String,
    #[serde(skip_serializing_if = "is_default")]
    pub approved_accounts: Option<Vec<String>>,
    #[serde(skip_serializing_if = "is_default")]
    pub account_token_position: Option<usize>,
    #[serde(skip_serializing_if = "is_default")]
    pub token_req: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub response_type: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub service_latency: Option<Latency>,
}

/// A stream or service that an account imports.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(default)]
pub struct Import {
    pub subject: String,
    /// The exporter.
    pub account: String,
    pub local_subject: String,
    /// `stream` or `service`.
    #[serde(rename = "type")]
    pub kind: String,
    pub invalid: bool,
    pub share: bool,
    pub tracking: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub to: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub latency: Option<Latency>,
    /// Why it is invalid. Only Levee reports it.
    #[serde(skip_serializing_if = "is_default")]
    pub error: Option<String>,
}

/// How the latency of a service is measured.
#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
pub struct Latency {
    pub sampling: Sampling,
    /// The subject of the measurements.
    pub results: String,
}

/// The requests that are measured.
#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Sampling {
    /// Those with a tracing header.
    Headers,
    #[serde(untagged)]
    Percent(u8),
}

/// A destination of a subject mapping.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(default)]
pub struct Destination {
    pub subject: String,
    pub weight: u8,
    #[serde(skip_serializing_if = "is_default")]
    pub cluster: Option<String>,
}

/// The report of `/accstatz`.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(default)]
pub struct Accstatz {
    pub server_id: String,
    pub now: Timestamp,
    pub account_statz: Vec<AccountStats>,
}

/// An account's connections on this server, and their traffic since the start.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(default)]
pub struct AccountStats {
    pub acc: String,
    pub name: String,
    pub conns: usize,
    pub leafnodes: usize,
    pub total_conns: usize,
    pub num_subscriptions: usize,
    pub sent: AccountTraffic,
    pub received: AccountTraffic,
    pub slow_consumers: u64,
}

/// An account's messages in one direction, and the parts of them that other servers sent or got.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(default)]
pub struct AccountTraffic {
    pub msgs: u64,
    pub bytes: u64,
    pub gateways: Traffic,
    pub routes: Traffic,
    pub leafs: Traffic,
}
