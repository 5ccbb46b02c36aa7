//! `/gatewayz`: nats-server's gateways. Levee has none, and reports that as nats-server does.

use levee_protocol::time::Timestamp;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

/// The report.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(default)]
pub struct Gatewayz {
    pub server_id: String,
    pub now: Timestamp,
    pub outbound_gateways: Map<String, Value>,
    pub inbound_gateways: Map<String, Value>,
}
