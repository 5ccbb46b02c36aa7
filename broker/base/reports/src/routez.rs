//! `/routez`: the links to the other servers of the cluster.

use levee_protocol::time::Timestamp;
use serde::{Deserialize, Serialize};

use crate::is_default;
use crate::subsz::Subscription;

/// The report.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(default)]
pub struct Routez {
    pub server_id: String,
    pub server_name: String,
    pub now: Timestamp,
    pub num_routes: usize,
    pub routes: Vec<Route>,
}

/// The link to one server.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(default)]
pub struct Route {
    pub rid: u64,
    pub remote_id: String,
    pub remote_name: String,
    pub did_solicit: bool,
    pub is_configured: bool,
    pub ip: String,
    pub port: u16,
    pub start: Timestamp,
    pub last_activity: Timestamp,
    pub uptime: String,
    pub idle: String,
    pub pending_size: u64,
    pub in_msgs: u64,
    pub out_msgs: u64,
    pub in_bytes: u64,
    pub out_bytes: u64,
    pub subscriptions: u32,
    #[serde(skip_serializing_if = "is_default")]
    pub rtt: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub subscriptions_list: Vec<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub subscriptions_list_detail: Vec<Subscription>,
}
