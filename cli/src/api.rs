//! Requests to the JetStream API, and the ways in which they fail.

use anyhow::Context as _;
use async_nats::{Client, RequestErrorKind};
use bytes::Bytes;
use levee_protocol::api::{ApiError, Endpoint};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::connection::Connection;

/// A client, and the prefix of its API subjects.
#[derive(Clone)]
pub(crate) struct Api {
    pub(crate) client: Client,
    pub(crate) prefix: String,
}

/// Why a request got no response.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Unanswered {
    NoResponders,
    TimedOut,
}

impl Unanswered {
    /// The reason, if `error` is a request without a response.
    pub(crate) fn of(error: &anyhow::Error) -> Option<Self> {
        error.downcast_ref().copied()
    }
}

impl std::fmt::Display for Unanswered {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.write_str(match self {
            Self::NoResponders => {
                "the server does not support this command: it lacks JetStream, or needs an upgrade"
            }
            Self::TimedOut => "no response in time",
        })
    }
}

impl std::error::Error for Unanswered {}

impl Api {
    /// `name` is the client name that monitoring shows.
    pub(crate) async fn connect(connection: &Connection, name: &str) -> anyhow::Result<Self> {
        Ok(Self { prefix: connection.api_prefix()?, client: connection.connect(name).await? })
    }

    /// Sends a request to the subject `endpoint` behind the prefix. An error response is returned as an
    /// [`ApiError`], and a missing one as [`Unanswered`].
    pub(crate) async fn request<T: DeserializeOwned>(
        &self,
        endpoint: &str,
        body: impl Into<Bytes>,
    ) -> anyhow::Result<T> {
        decode(&send(&self.client, format!("{}.{endpoint}", self.prefix), body.into()).await?)
    }

    /// Sends an empty request to an endpoint of the system account.
    pub(crate) async fn system<T: DeserializeOwned>(&self, endpoint: Endpoint) -> anyhow::Result<T> {
        self.request(endpoint.words(), Bytes::new()).await.map_err(suggest_system_account)
    }

    /// Sends a JSON request to an endpoint of the system account.
    pub(crate) async fn system_with<T: DeserializeOwned>(
        &self,
        endpoint: Endpoint,
        body: &impl Serialize,
    ) -> anyhow::Result<T> {
        self.request(endpoint.words(), serde_json::to_vec(body)?).await.map_err(suggest_system_account)
    }
}

/// The payload of the response to a request on any subject, or [`Unanswered`].
pub(crate) async fn send(client: &Client, subject: String, body: Bytes) -> anyhow::Result<Bytes> {
    match client.request(subject, body).await {
        Ok(response) => Ok(response.payload),
        Err(error) => Err(match error.kind() {
            RequestErrorKind::NoResponders => Unanswered::NoResponders.into(),
            RequestErrorKind::TimedOut => Unanswered::TimedOut.into(),
            _ => error.into(),
        }),
    }
}

/// Parses a response. Its `error` member is returned as an [`ApiError`].
pub(crate) fn decode<T: DeserializeOwned>(response: &[u8]) -> anyhow::Result<T> {
    #[derive(Deserialize)]
    struct Envelope {
        error: Option<ApiError>,
    }

    match serde_json::from_slice::<Envelope>(response).context("malformed response")?.error {
        Some(error) => Err(error.into()),
        None => serde_json::from_slice(response).context("malformed response"),
    }
}

/// Adds `cause` to the error "JetStream system temporarily unavailable", which does not name one.
pub(crate) fn explain_unavailable(error: anyhow::Error, cause: &'static str) -> anyhow::Error {
    if error.downcast_ref() == Some(&ApiError::not_available()) { error.context(cause) } else { error }
}

/// Servers ignore system requests from other accounts, so these time out.
fn suggest_system_account(error: anyhow::Error) -> anyhow::Error {
    match Unanswered::of(&error) {
        Some(Unanswered::TimedOut) => {
            error.context("with accounts configured, connect as a user of the system account")
        }
        _ => error,
    }
}
