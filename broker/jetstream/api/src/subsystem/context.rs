//! The context and result type of API handlers.

use std::sync::Arc;

use levee_meta::unavailable::{self, Failure};
use levee_protocol::api::advisory::ClientInfo;
use levee_protocol::api::endpoints::Request;
use levee_protocol::api::endpoints::codec::Carried;
use levee_protocol::api::envelope::Strictness;
use levee_protocol::api::{AccountLimits, ApiError, ServerLimits};
use levee_protocol::ids::{AccountName, ConsumerName, StreamName};
use levee_raft::ProposeError;
use levee_replica::stream::LeaderHandle;

use crate::subsystem::JetStream;

/// One request, on the node that handles it.
pub struct Context<'a> {
    /// The node's JetStream state.
    pub jetstream: &'a Arc<JetStream>,
    /// The caller's account.
    pub account: &'a AccountName,
    /// The caller, as advisories describe it.
    pub client: &'a ClientInfo,
    /// The endpoint and the names in the subject.
    pub request: Request<'a>,
    /// The body.
    pub body: &'a [u8],
}

/// The complete JSON response, or the error to encode in one.
pub type ApiResult = Result<Vec<u8>, ApiError>;

impl Context<'_> {
    /// The account's JetStream limits.
    #[must_use]
    pub(crate) fn account_limits(&self) -> AccountLimits {
        self.jetstream.server.accounts().limits(self.account).unwrap_or_default()
    }

    /// This node's limits for the account's streams and consumers with this replica count.
    #[must_use]
    pub fn limits(&self, replicas: usize) -> ServerLimits {
        let own = self.jetstream.server.accounts().stream_limits(self.account, replicas).unwrap_or_default();
        own.within(&self.jetstream.server.server_limits())
    }

    /// How unknown fields in the body are treated.
    pub(crate) fn strictness(&self) -> Strictness {
        self.jetstream.server.strictness()
    }

    /// The body, as the request of the carried endpoint that it has selected.
    pub(crate) fn decode<T: Carried>(&self) -> Result<T, ApiError> {
        debug_assert_eq!(self.request.endpoint, T::ENDPOINT);
        T::decode(self.body)
    }

    /// The stream name in the request. An invalid name is reported as not found.
    pub fn stream(&self) -> Result<StreamName, ApiError> {
        StreamName::parse(self.request.stream).map_err(|_| ApiError::stream_not_found())
    }

    /// The consumer name in the request. An invalid name is reported as not found.
    pub(crate) fn consumer(&self) -> Result<ConsumerName, ApiError> {
        ConsumerName::parse(self.request.consumer).map_err(|_| ApiError::consumer_not_found())
    }

    /// The requested stream, if this node leads it. The dispatcher routed the request to the leader; if
    /// leadership has moved since, the caller retries.
    pub(crate) fn local_leader(&self) -> Result<LeaderHandle, ApiError> {
        let group = self
            .jetstream
            .server
            .directory()
            .group(self.account, self.request.stream)
            .ok_or_else(|| self.unknown_stream())?;
        self.jetstream.host.local_leader(group).ok_or_else(ApiError::not_available)
    }

    /// The meta state may have a stream that this node has not adopted yet; the request is then retried.
    fn unknown_stream(&self) -> ApiError {
        if self.stream_exists() { ApiError::not_available() } else { ApiError::stream_not_found() }
    }

    /// The error for a failure after which the dispatcher retries the request.
    #[track_caller]
    pub(crate) fn failed(&self, failure: &impl Failure) -> ApiError {
        unavailable::failed(describe(self.account, &self.request), failure)
    }

    /// Whether the meta state has the requested stream. One that is being restored does not count.
    #[must_use]
    pub(crate) fn stream_exists(&self) -> bool {
        StreamName::parse(self.request.stream).is_ok_and(|name| {
            self.jetstream
                .nodes
                .meta()
                .read(|machine| machine.stream(self.account, &name).is_some_and(|stream| !stream.restoring))
        })
    }
}

/// Names a request in the log.
pub(crate) fn describe(account: &AccountName, request: &Request<'_>) -> String {
    let (words, stream) = (request.endpoint.words(), request.stream.escape_debug());
    let separator = if request.stream.is_empty() { "" } else { " > " };
    format!("{words} for '{account}{separator}{stream}'")
}

/// The error for a failed removal. One that may have committed is not retried, unlike other requests: the
/// retry would report that there is nothing to remove.
#[must_use]
#[track_caller]
pub(crate) fn removal_failed(error: &ProposeError) -> ApiError {
    non_idempotent_failure(error, "it may have been removed")
}

/// The error for a failed request that is not idempotent. `outcome` says what may have happened.
#[must_use]
#[track_caller]
pub(crate) fn non_idempotent_failure(error: &ProposeError, outcome: &str) -> ApiError {
    let retried = unavailable::failed("an API request", error);
    if error.may_be_committed() { non_retryable(outcome) } else { retried }
}

/// An "unavailable" error that the dispatcher does not retry.
#[must_use]
pub(crate) fn non_retryable(outcome: &str) -> ApiError {
    let mut answer = ApiError::not_available();
    answer.description.push_str("; ");
    answer.description.push_str(outcome);
    answer
}
