//! The events on `$SYS.ACCOUNT` and `$SYS.SERVER`.

use levee_protocol::time::{Nanos, Timestamp};
use serde::{Deserialize, Serialize};

use crate::accountz::AccountStats;
use crate::is_default;
use crate::statsz::Traffic;
use crate::system::Server;

/// An event: its own fields, and those that all events have.
#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
pub struct Event<T> {
    #[serde(flatten)]
    pub body: T,
    #[serde(rename = "type")]
    pub kind: String,
    pub id: String,
    pub timestamp: Timestamp,
    pub server: Server,
}

/// The fields of one kind of event.
pub trait EventBody: Serialize {
    /// The event's `type`.
    const KIND: &str;
}

impl EventBody for AccountStats {
    const KIND: &str = "io.nats.server.advisory.v1.account_connections";
}

/// A client has connected.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(default)]
pub struct Connect {
    pub client: Client,
}

impl EventBody for Connect {
    const KIND: &str = "io.nats.server.advisory.v1.client_connect";
}

/// A client has disconnected or failed to authenticate. The counters are from the client's point of view.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(default)]
pub struct Disconnect {
    pub client: ClosedClient,
    pub sent: Traffic,
    pub received: Traffic,
    pub reason: Option<String>,
}

impl EventBody for Disconnect {
    const KIND: &str = "io.nats.server.advisory.v1.client_disconnect";
}

/// The client of an event.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(default)]
pub struct Client {
    pub start: Timestamp,
    pub host: String,
    pub id: u64,
    pub acc: String,
    pub name_tag: String,
    pub kind: String,
    pub client_type: String,
    #[serde(skip_serializing_if = "is_default")]
    pub user: String,
    #[serde(skip_serializing_if = "is_default")]
    pub name: String,
    #[serde(skip_serializing_if = "is_default")]
    pub lang: String,
    #[serde(skip_serializing_if = "is_default")]
    pub ver: String,
    /// The id that a device has given itself.
    #[serde(skip_serializing_if = "is_default")]
    pub client_id: String,
}

/// A client whose connection has ended.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(default)]
pub struct ClosedClient {
    #[serde(flatten)]
    pub client: Client,
    pub stop: Option<Timestamp>,
    #[serde(skip_serializing_if = "is_default")]
    pub rtt: Option<Nanos>,
}
