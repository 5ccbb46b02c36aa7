//! The parts of a node that are crates of their own, which the program supplies.

use std::sync::Arc;

use levee_frontend::mqtt::MqttFactory;

use super::GatewayFactory;
use crate::monitor::Monitor;

/// Builds the web console's routes, which the monitoring port serves below `http_base_path`. It is called on a node without
/// that port too, so that the node reports to the consoles of its peers.
pub type ConsoleFactory = fn(Arc<Monitor>) -> axum::Router;

/// The optional parts of a node.
#[derive(Clone, Copy, Debug, Default)]
pub struct Extensions {
    /// The event gateway.
    pub gateway: Option<GatewayFactory>,
    /// MQTT.
    pub mqtt: Option<MqttFactory>,
    /// The web console.
    pub console: Option<ConsoleFactory>,
}
