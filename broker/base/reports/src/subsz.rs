//! `/subsz`: subscriptions.

use levee_protocol::time::Timestamp;
use serde::{Deserialize, Serialize};

use crate::is_default;

/// One page of the report.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(default)]
pub struct Subsz {
    pub server_id: String,
    pub now: Timestamp,
    /// On the server, whatever the request selects.
    pub num_subscriptions: usize,
    pub total: usize,
    pub offset: usize,
    pub limit: usize,
    /// On request.
    #[serde(skip_serializing_if = "is_default")]
    pub subscriptions_list: Option<Vec<Subscription>>,
}

/// A client's subscription.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(default)]
pub struct Subscription {
    pub account: String,
    pub subject: String,
    #[serde(skip_serializing_if = "is_default")]
    pub qgroup: String,
    pub sid: String,
    pub msgs: u64,
    #[serde(skip_serializing_if = "is_default")]
    pub max: u64,
    pub cid: u64,
}
