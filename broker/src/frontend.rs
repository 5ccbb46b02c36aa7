//! The protocols by which clients reach the router.

pub use levee_frontend::*;

/// The parts of MQTT that a program may replace.
pub mod mqtt {
    pub use levee_frontend::client::{ClientLimits, Denial, Event, Reservation};
    pub use levee_mqtt::{Client, MqttFactory, MqttParts, MqttProtocol};
}
