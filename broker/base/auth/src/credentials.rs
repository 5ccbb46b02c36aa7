//! What a client presents to authenticate, in any protocol.

use std::net::IpAddr;

use levee_config::ConnectionTypes;
use levee_runtime::net::certificate::Certificate;

/// The credentials that a client presents. Those that it omits are empty.
#[derive(Clone, Copy, Default)]
pub struct Credentials<'a> {
    /// The user name.
    pub user: &'a str,
    /// That user's password.
    pub password: &'a str,
    /// A shared token.
    pub token: &'a str,
    /// The public key of an NKey user.
    pub nkey: &'a str,
    /// A user JWT.
    pub jwt: &'a str,
    /// The signature of `nonce` in Base64, by `nkey` or by the subject of `jwt`.
    pub signature: &'a str,
    /// The nonce that the server sent on this connection. Without one, no signature is accepted.
    pub nonce: &'a str,
    /// The connection on which they arrived.
    pub client: ClientDetails<'a>,
}

impl<'a> Credentials<'a> {
    /// The field that may hold a JWT in a protocol that has none for it.
    pub(crate) fn bearer(&self) -> &'a str {
        match self.client.connection {
            ConnectionType::Mqtt | ConnectionType::MqttWs => self.password,
            _ => self.token,
        }
    }
}

/// A client's connection, which a JWT may restrict and an auth callout service sees.
#[derive(Clone, Copy, Debug, Default)]
pub struct ClientDetails<'a> {
    /// Its protocol and transport.
    pub connection: ConnectionType,
    /// The address of the socket's peer. Without one, a user that is restricted to networks is rejected.
    pub address: Option<IpAddr>,
    /// The connection's number.
    pub id: u64,
    /// The application's name for the connection.
    pub name: &'a str,
    /// The client library's language.
    pub lang: &'a str,
    /// The client library's version.
    pub version: &'a str,
    /// The `protocol` of a NATS CONNECT.
    pub protocol: i64,
    /// The client identifier of an MQTT connection.
    pub mqtt_id: &'a str,
    /// Its TLS session, if it has one.
    pub tls: Option<TlsDetails<'a>>,
}

impl<'a> ClientDetails<'a> {
    /// Sets the client's own name for itself, in the field that its protocol has for that.
    #[must_use]
    pub fn named(self, name: &'a str) -> Self {
        match self.connection {
            ConnectionType::Mqtt | ConnectionType::MqttWs => Self { mqtt_id: name, ..self },
            _ => Self { name, ..self },
        }
    }
}

/// A client's TLS session.
#[derive(Clone, Copy, Debug)]
pub struct TlsDetails<'a> {
    /// `1.2` or `1.3`.
    pub version: &'a str,
    /// The cipher suite.
    pub cipher_suite: &'a str,
    /// The verified certificates that the client presented, its own first.
    pub certificates: &'a [Certificate],
}

/// The values of `allowed_connection_types`.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub enum ConnectionType {
    /// A NATS client on the client port, or a client of a protocol that has no type of its own.
    #[default]
    Standard,
    /// A NATS client over WebSocket.
    WebSocket,
    /// A leaf node.
    LeafNode,
    /// A leaf node over WebSocket.
    LeafNodeWs,
    /// An MQTT client.
    Mqtt,
    /// An MQTT client over WebSocket.
    MqttWs,
    /// A Kafka client.
    Kafka,
}

impl ConnectionType {
    /// The test of whether a user's connection types include this one.
    #[must_use]
    pub fn filter(self) -> fn(ConnectionTypes) -> bool {
        match self {
            Self::Standard => |types| types.standard,
            Self::WebSocket => |types| types.websocket,
            Self::LeafNode => |types| types.leafnode,
            Self::LeafNodeWs => |types| types.leafnode_ws,
            Self::Mqtt => |types| types.mqtt,
            Self::MqttWs => |types| types.mqtt_ws,
            Self::Kafka => |types| types.kafka,
        }
    }

    /// Its name in configurations and JWTs.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Standard => "STANDARD",
            Self::WebSocket => "WEBSOCKET",
            Self::LeafNode => "LEAFNODE",
            Self::LeafNodeWs => "LEAFNODE_WS",
            Self::Mqtt => "MQTT",
            Self::MqttWs => "MQTT_WS",
            Self::Kafka => "KAFKA",
        }
    }
}
