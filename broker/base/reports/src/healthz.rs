//! `/healthz`: the result of a health check.

use serde::{Deserialize, Serialize};

use crate::is_default;
use crate::problemz::Problemz;

/// The report.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(default)]
pub struct Healthz {
    /// `ok`, `unavailable` or `error`.
    pub status: String,
    /// The first problem, unless details were requested.
    #[serde(skip_serializing_if = "is_default")]
    pub error: Option<String>,
    /// All problems, if details were requested.
    #[serde(skip_serializing_if = "is_default")]
    pub errors: Vec<Problem>,
    /// The HTTP status, in responses over NATS.
    #[serde(skip_serializing_if = "is_default")]
    pub status_code: Option<u16>,
    /// The server's list of problems, if a request over NATS asked for it. Only Levee has it.
    #[serde(skip_serializing_if = "is_default")]
    pub problemz: Option<Problemz>,
}

/// A failed check.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(default)]
pub struct Problem {
    /// `BAD_REQUEST`, `CONNECTION`, `JETSTREAM`, `ACCOUNT`, `STREAM` or `CONSUMER`.
    #[serde(rename = "type")]
    pub kind: String,
    #[serde(skip_serializing_if = "is_default")]
    pub account: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub stream: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub consumer: Option<String>,
    pub error: String,
}

impl Problem {
    /// The account and name of the stream that it is about. `None` for a problem of the server.
    #[must_use]
    pub fn stream(&self) -> Option<(&str, &str)> {
        Some((self.account.as_deref().unwrap_or_default(), self.stream.as_deref()?))
    }

    /// The error without its opening words that name the stream, for a reader that shows it beside the stream.
    #[must_use]
    pub fn reason(&self) -> &str {
        let named =
            self.stream().map(|(account, stream)| format!("JetStream stream '{account} > {stream}' "));
        named.and_then(|named| self.error.strip_prefix(&named)).unwrap_or(&self.error)
    }
}
