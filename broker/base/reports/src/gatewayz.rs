//! `/gatewayz`: the connections to the other clusters of a super-cluster.

use std::collections::BTreeMap;

use levee_protocol::time::Timestamp;
use serde::{Deserialize, Serialize};

use crate::connz::Connection;
use crate::is_default;
use crate::subsz::Subscription;

/// The report. The name and the address are missing without a cluster gateway.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(default)]
pub struct Gatewayz {
    pub server_id: String,
    pub now: Timestamp,
    #[serde(skip_serializing_if = "is_default")]
    pub name: String,
    #[serde(skip_serializing_if = "is_default")]
    pub host: String,
    #[serde(skip_serializing_if = "is_default")]
    pub port: u16,
    /// By the name of the other cluster.
    pub outbound_gateways: BTreeMap<String, RemoteGateway>,
    pub inbound_gateways: BTreeMap<String, Vec<RemoteGateway>>,
}

/// A connection with another cluster.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(default)]
pub struct RemoteGateway {
    /// Whether the configuration lists the cluster.
    pub configured: bool,
    pub connection: Connection,
    /// On request.
    #[serde(skip_serializing_if = "is_default")]
    pub accounts: Vec<AccountInterest>,
}

/// The interest of another cluster in one account.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(default)]
pub struct AccountInterest {
    pub name: String,
    pub interest_mode: String,
    #[serde(skip_serializing_if = "is_default")]
    pub num_subs: usize,
    #[serde(skip_serializing_if = "is_default")]
    pub num_queue_subs: usize,
    #[serde(skip_serializing_if = "is_default")]
    pub subscriptions_list: Vec<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub subscriptions_list_detail: Vec<Subscription>,
}
