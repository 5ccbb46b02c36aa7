//! The protocols that this program serves besides NATS.

use levee_node::Protocols;

/// A new protocol is one more line here.
pub(crate) fn all() -> Protocols {
    Protocols::default()
        // MQTT 3.1.1 and 5.
        .with(levee_mqtt::Mqtt)
        // Kafka's producers, consumers and tools.
        .with(levee_kafka::Kafka)
        // CloudEvents over HTTP.
        .with(levee_gateway::EventGateway)
}
