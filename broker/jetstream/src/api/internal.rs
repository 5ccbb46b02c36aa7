//! API requests that the server makes itself, routed and retried like a client's.

use std::sync::Arc;

use futures::future::BoxFuture;
use levee_protocol::api::advisory::ClientInfo;
use levee_protocol::api::{ApiError, Endpoint, envelope};
use levee_protocol::ids::AccountName;
use levee_runtime::clock;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::sync::Semaphore;

use crate::JetStream;
use crate::api::{Caller, answer};
use crate::replication::subject;

#[derive(Deserialize)]
struct Failure {
    error: ApiError,
}

/// Sends a request for a stream of this site. A body of `()` is none. Boxed, because handlers call it.
pub fn request<'a, T: DeserializeOwned>(
    jetstream: &'a Arc<JetStream>,
    account: &'a AccountName,
    (endpoint, stream): (Endpoint, &str),
    body: &impl Serialize,
) -> BoxFuture<'a, Result<T, ApiError>> {
    let subject = subject(endpoint, stream);
    let body = serde_json::to_vec(body).ok().filter(|body| body != b"null").unwrap_or_default();
    Box::pin(async move {
        let client = ClientInfo { acc: account.as_str().to_owned(), ..ClientInfo::default() };
        let response = exchange(jetstream, (account, &client), &subject, &body).await?;
        if envelope::is_failure(&response) {
            let failure = serde_json::from_slice::<Failure>(&response);
            return Err(failure.map_or_else(ApiError::stream_general, |failure| failure.error));
        }
        serde_json::from_slice(&response).map_err(ApiError::stream_general)
    })
}

/// Sends a request in the name of `client`, and returns the response as it is, even if that is an error.
pub(super) fn exchange<'a>(
    jetstream: &'a Arc<JetStream>,
    (account, client): (&'a AccountName, &'a ClientInfo),
    subject: &'a str,
    body: &'a [u8],
) -> BoxFuture<'a, Result<Vec<u8>, ApiError>> {
    Box::pin(async move {
        let (caller, turns) = (Caller { account, client }, Arc::new(Semaphore::new(1)));
        let response = answer(jetstream, &turns, caller, clock::monotonic(), subject.as_bytes(), body).await;
        response.ok_or_else(ApiError::bad_request)
    })
}
