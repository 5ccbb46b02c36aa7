//! API requests that the server makes itself, routed and retried like a client's.

use std::sync::Arc;

use futures::future::BoxFuture;
use levee_meta::local_api::Responder;
use levee_protocol::api::ApiError;
use levee_protocol::api::advisory::ClientInfo;
use levee_protocol::ids::AccountName;
use levee_runtime::clock;
use tokio::sync::Semaphore;

use crate::JetStream;
use crate::api::{Caller, answer};

/// Sends a request in the name of `client`, and returns the response as it is, even if that is an error.
pub(super) fn exchange<'a>(
    jetstream: &'a Arc<JetStream>,
    account: &'a AccountName,
    client: &'a ClientInfo,
    subject: &'a str,
    body: &'a [u8],
) -> BoxFuture<'a, Result<Vec<u8>, ApiError>> {
    Box::pin(async move {
        let (caller, turns) = (Caller { account, client }, Arc::new(Semaphore::new(1)));
        let response = answer(jetstream, &turns, caller, clock::monotonic(), subject.as_bytes(), body).await;
        response.ok_or_else(ApiError::bad_request)
    })
}

impl Responder for JetStream {
    fn respond<'a>(
        self: Arc<Self>,
        account: &'a AccountName,
        subject: &'a str,
        body: &'a [u8],
    ) -> BoxFuture<'a, Result<Vec<u8>, ApiError>> {
        Box::pin(async move {
            let client = ClientInfo { acc: account.as_str().to_owned(), ..ClientInfo::default() };
            exchange(&self, account, &client, subject, body).await
        })
    }
}
