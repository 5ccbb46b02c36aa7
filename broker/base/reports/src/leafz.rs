//! `/leafz`: leaf links.

use levee_protocol::time::Timestamp;
use serde::{Deserialize, Serialize};

use crate::is_default;

/// The report.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(default)]
pub struct Leafz {
    pub server_id: String,
    pub now: Timestamp,
    pub leafnodes: usize,
    pub leafs: Vec<Link>,
}

/// An open leaf link.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(default)]
pub struct Link {
    pub id: u64,
    pub name: String,
    pub is_spoke: bool,
    pub account: String,
    pub ip: String,
    pub port: u16,
    pub in_msgs: u64,
    pub out_msgs: u64,
    pub in_bytes: u64,
    pub out_bytes: u64,
    pub subscriptions: usize,
    pub compression: String,
    #[serde(skip_serializing_if = "is_default")]
    pub is_isolated: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub rtt: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub subscriptions_list: Vec<String>,
}
