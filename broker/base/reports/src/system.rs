//! The responses to requests on `$SYS.REQ`.

use indexmap::IndexMap;
use levee_protocol::time::Timestamp;
use serde::{Deserialize, Serialize};

use crate::is_default;
use crate::statsz::Statsz;

/// A response with data, with an error, or with neither if it confirms a command.
#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
pub struct Response<T> {
    #[serde(default)]
    pub server: Server,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub data: Option<T>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<Failure>,
}

impl<T> Response<T> {
    /// A response with data.
    pub fn data(server: Server, data: T) -> Self {
        Self { server, data: Some(data), error: None }
    }
}

impl Response<()> {
    /// The confirmation of a command.
    #[must_use]
    pub fn done(server: Server) -> Self {
        Self { server, data: None, error: None }
    }

    /// A response with an error.
    #[must_use]
    pub fn error(server: Server, error: Failure) -> Self {
        Self { server, data: None, error: Some(error) }
    }
}

/// The sender of a response or event.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(default)]
pub struct Server {
    pub name: String,
    pub host: String,
    pub id: String,
    pub ver: String,
    pub jetstream: bool,
    /// Bit 0 is set if JetStream is enabled.
    pub flags: u64,
    /// Numbers the server's responses and events.
    pub seq: u64,
    pub time: Timestamp,
    #[serde(skip_serializing_if = "is_default")]
    pub cluster: String,
    #[serde(skip_serializing_if = "is_default")]
    pub domain: String,
    #[serde(skip_serializing_if = "is_default")]
    pub tags: Vec<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub metadata: IndexMap<String, String>,
}

/// The error of a response.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(default)]
pub struct Failure {
    /// As in HTTP.
    pub code: u16,
    pub description: String,
    /// The account whose JWT was refused.
    #[serde(skip_serializing_if = "is_default")]
    pub account: Option<String>,
}

/// A heartbeat, which also answers a ping.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(default)]
pub struct Heartbeat {
    pub server: Server,
    pub statsz: Statsz,
}

/// The whole response to `IDZ`.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(default)]
pub struct Identity {
    pub name: String,
    pub host: String,
    pub id: String,
}

/// The data of `PROFILEZ`.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(default)]
pub struct Profile {
    /// In Base64.
    pub profile: Option<String>,
    pub error: String,
}

/// The data of `EXPVARZ`.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(default)]
pub struct Expvar {
    pub memstats: MemoryStats,
    pub cmdline: Vec<String>,
}

/// The one field of Go's memory statistics that Levee has a value for.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(default)]
pub struct MemoryStats {
    #[serde(rename = "Sys")]
    pub system_bytes: Option<u64>,
}

/// The data of a response to a pushed or deleted account JWT.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(default)]
pub struct ClaimsChanged {
    pub code: u16,
    pub message: String,
    #[serde(skip_serializing_if = "is_default")]
    pub account: Option<String>,
}
