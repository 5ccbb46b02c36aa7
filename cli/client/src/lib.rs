//! The typed JetStream client of the `levee` commands and the connectors. It works with Levee and with nats-server.
//!
//! The requests are the functions of [`levee_protocol::api::call`], and this crate sends them over a connection of async-nats:
//!
//! ```text
//! let client = Client::new(nats, call::DEFAULT_PREFIX);
//! let info = client.call(call::stream_info("ORDERS")).await?;
//! ```
//!
//! | module | contents |
//! |---|---|
//! | `error` | the ways in which a request fails |
//! | `denials` | ends the wait for a request that the user's permissions deny |
//! | `floor` | the refusal of a cluster that is too old |
//! | `lists` | lists that take several pages |
//! | `configs` | configurations as plain JSON, with the fields that Levee does not know |
//! | `payload` | the largest request that a connection takes, and how many items fit in it |
//! | `publish` | publishes with a header block that is sent as it is, and their PubAcks |
//! | `remedy` | what to do about a failure to connect |
//! | [`republish`] | the rules for storing a message a second time |
//!
//! It does not retry, because only the caller knows whether a request may be repeated.
#![cfg_attr(test, allow(clippy::unwrap_used))]

mod configs;
mod denials;
mod error;
mod floor;
mod lists;
mod payload;
mod publish;
mod remedy;
pub mod republish;

use std::time::Duration;

use async_nats::{Message, Request};
use bytes::Bytes;
use futures::future::BoxFuture;
use levee_protocol::api::endpoints::Caller;
use levee_protocol::api::{Call, Target};

pub use crate::denials::Denials;
pub use crate::error::Error;
pub use crate::floor::{BelowFloor, require_floor};
pub use crate::payload::{fitting_count, largest_payload};
pub use crate::publish::{header_map, pub_ack};
pub use crate::remedy::with_remedy;

/// A connection, and the prefix of its JetStream API. Clones share the connection.
#[derive(Clone, Debug)]
pub struct Client {
    nats: async_nats::Client,
    prefix: String,
    /// `None` is the connection's request timeout.
    timeout: Option<Duration>,
    denials: Denials,
}

impl Client {
    /// `prefix` is `$JS.API`, or that of a domain or an import, without a dot at its end.
    #[must_use]
    pub fn new(nats: async_nats::Client, prefix: impl Into<String>) -> Self {
        Self { nats, prefix: prefix.into(), timeout: None, denials: Denials::default() }
    }

    /// Makes denied requests fail at once. `denials` must observe the connection's events.
    #[must_use]
    pub fn with_denials(self, denials: Denials) -> Self {
        Self { denials, ..self }
    }

    /// The connection's denials, for requests that are sent through [`Self::nats`].
    #[must_use]
    pub const fn denials(&self) -> &Denials {
        &self.denials
    }

    /// A client of another API, such as that of a linked site, on the same connection.
    #[must_use]
    pub fn with_prefix(&self, prefix: impl Into<String>) -> Self {
        Self { prefix: prefix.into(), ..self.clone() }
    }

    /// A client that waits this long for each response, on the same connection.
    #[must_use]
    pub fn with_timeout(&self, timeout: Duration) -> Self {
        Self { timeout: Some(timeout), ..self.clone() }
    }

    /// The connection, for subscriptions and plain publishes.
    #[must_use]
    pub const fn nats(&self) -> &async_nats::Client {
        &self.nats
    }

    /// The prefix of the API's subjects.
    #[must_use]
    pub fn prefix(&self) -> &str {
        &self.prefix
    }

    /// The subject of a request to this API.
    #[must_use]
    pub fn subject(&self, target: &Target) -> String {
        target.subject_under(&self.prefix)
    }

    /// Sends a request once, and decodes its response.
    pub async fn call<R>(&self, mut call: Call<R>) -> Result<R, Error> {
        let body = std::mem::take(&mut call.body);
        let response = self.send(&call.target, body).await?;
        Ok(call.decode(&response)?)
    }

    /// Like [`Self::call`]. `None` if the request's stream, consumer or message does not exist.
    pub async fn find<R>(&self, call: Call<R>) -> Result<Option<R>, Error> {
        match self.call(call).await {
            Err(error) if error.is_not_found() => Ok(None),
            response => response.map(Some),
        }
    }

    /// Sends a request to any subject, and returns the payload of the response.
    pub async fn request(&self, subject: String, payload: Bytes) -> Result<Bytes, Error> {
        Ok(self.exchange(subject, Request::new().payload(payload)).await?.payload)
    }

    async fn send(&self, target: &Target, body: Vec<u8>) -> Result<Bytes, Error> {
        let needs_system_account = target.caller() == Caller::System;
        self.request(self.subject(target), body.into()).await.map_err(|error| match error {
            Error::TimedOut { .. } => Error::TimedOut { needs_system_account },
            other => other,
        })
    }

    /// Boxed, because the body of an `async fn` is compiled again in every crate that awaits it.
    fn exchange(&self, subject: String, request: Request) -> BoxFuture<'_, Result<Message, Error>> {
        let request = if self.timeout.is_some() { request.timeout(self.timeout) } else { request };
        Box::pin(async move {
            let response = self.nats.send_request(subject.clone(), request);
            Ok(self.denials.guard(&[subject.as_str()], response).await??)
        })
    }
}
