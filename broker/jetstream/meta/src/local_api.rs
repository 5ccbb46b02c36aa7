//! API requests that the server makes itself, routed and retried like a client's. The API is a higher layer than the tasks that
//! send them, so they reach it through a trait.

use std::sync::{Arc, Weak};

use futures::future::BoxFuture;
use levee_protocol::api::endpoints::Endpoint;
use levee_protocol::api::{ApiError, Call, envelope};
use levee_protocol::ids::AccountName;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// A client of this site's API.
#[derive(Clone)]
pub struct LocalApi(Weak<dyn Responder>);

impl LocalApi {
    /// A client whose requests fail once `responder` is gone.
    pub fn new(responder: Weak<dyn Responder>) -> Self {
        Self(responder)
    }

    /// Sends a request for a stream of this site. A body of `()` is none. Boxed, because handlers call it.
    pub fn send<'a, T: DeserializeOwned>(
        &'a self,
        account: &'a AccountName,
        endpoint: Endpoint,
        stream: &str,
        body: &impl Serialize,
    ) -> BoxFuture<'a, Result<T, ApiError>> {
        let body = serde_json::to_vec(body).ok().filter(|body| body != b"null").unwrap_or_default();
        self.send_encoded(account, endpoint, stream, body)
    }

    /// Like [`send`](Self::send), with a body that is not JSON.
    pub fn send_encoded<'a, T: DeserializeOwned>(
        &'a self,
        account: &'a AccountName,
        endpoint: Endpoint,
        stream: &str,
        body: Vec<u8>,
    ) -> BoxFuture<'a, Result<T, ApiError>> {
        let subject = subject(endpoint, stream);
        Box::pin(async move {
            serde_json::from_slice(&self.exchange(account, &subject, &body).await?)
                .map_err(ApiError::stream_general)
        })
    }

    /// Sends a typed request.
    pub async fn call<R>(&self, account: &AccountName, call: Call<R>) -> Result<R, ApiError> {
        let response = self.exchange(account, &call.target.subject(), &call.body).await?;
        call.decode(&response).map_err(ApiError::stream_general)
    }

    /// The response, if it is not an error.
    async fn exchange(&self, account: &AccountName, subject: &str, body: &[u8]) -> Result<Vec<u8>, ApiError> {
        let responder = self.0.upgrade().ok_or_else(ApiError::not_available)?;
        let response = responder.respond(account, subject, body).await?;
        if envelope::is_failure(&response) {
            let failure = serde_json::from_slice::<Failure>(&response);
            return Err(failure.map_or_else(ApiError::stream_general, |failure| failure.error));
        }
        Ok(response)
    }
}

/// The API's side of a [`LocalApi`].
pub trait Responder: Send + Sync {
    /// Handles a request, and returns the response as it is, even if that is an error.
    fn respond<'a>(
        self: Arc<Self>,
        account: &'a AccountName,
        subject: &'a str,
        body: &'a [u8],
    ) -> BoxFuture<'a, Result<Vec<u8>, ApiError>>;
}

#[derive(Deserialize)]
struct Failure {
    error: ApiError,
}

/// The subject of an endpoint for a stream, or of one that names none.
pub(crate) fn subject(endpoint: Endpoint, stream: &str) -> String {
    let target = if stream.is_empty() { endpoint.target(&[]) } else { endpoint.target(&[stream]) };
    target.subject()
}
