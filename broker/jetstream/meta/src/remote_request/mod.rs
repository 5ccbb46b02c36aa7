//! API requests that this server itself sends to another site, each on a channel of its own. The requests of clients take the
//! same format through `remote_api`, which also serves both kinds.

pub mod frame;

use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use levee_cluster::site::{LinkError, Links, Service};
use levee_protocol::api::endpoints::Endpoint;
use levee_protocol::api::{ApiError, Call, call, envelope};
use levee_protocol::ids::AccountName;
use levee_protocol::wire::headers::HeaderBlock;
use levee_router::MessageRef;
use levee_runtime::clock;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::time::timeout_at;

use crate::local_api::subject;
use crate::remote_request::frame::{Decoder, Kind};
use crate::server::Server;

/// The cause of a failure when the other site ends the channel first.
pub const CLOSED: &str = "it closed the channel";
/// Clients wait five seconds, and the other site answers within four if a stream has no leader.
pub const REQUEST_TIMEOUT: Duration = Duration::from_millis(4500);
/// More than the heartbeats that arrive within a timeout.
const PROGRESS_BYTES_MIN: u64 = 1024;

/// An account at another site.
#[derive(Clone, Copy)]
pub struct RemoteAccount<'a> {
    /// The other site's name.
    pub site: &'a str,
    /// The account's name.
    pub account: &'a AccountName,
}

/// Sends an API request to another site.
pub async fn request_at<T: DeserializeOwned>(
    server: &Server,
    RemoteAccount { site, account }: RemoteAccount<'_>,
    endpoint: Endpoint,
    stream: &str,
    body: &impl Serialize,
) -> Result<T, ApiError> {
    let body = Bytes::from(serde_json::to_vec(body).map_err(ApiError::stream_general)?);
    let subject = subject(endpoint, stream);
    let response = request(server, site, account, &subject, body, REQUEST_TIMEOUT).await?;
    serde_json::from_slice(&response).map_err(|error| malformed(site, error))
}

/// Sends a typed request to another site.
pub async fn call_at<R>(
    server: &Server,
    RemoteAccount { site, account }: RemoteAccount<'_>,
    call: Call<R>,
) -> Result<R, ApiError> {
    let (subject, body) = (call.target.subject(), Bytes::copy_from_slice(&call.body));
    let response = request(server, site, account, &subject, body, REQUEST_TIMEOUT).await?;
    call.decode(&response).map_err(|error| malformed(site, error))
}

fn malformed(site: &str, error: impl Display) -> ApiError {
    ApiError::stream_general(format_args!("the response of site {site}: {error}"))
}

/// Sends an idempotent request about a stream over a cluster gateway, which may be up while the link is down. It is sent only
/// while that stream takes writes, and has no response.
pub fn notify_through_cluster_gateway(
    server: &Server,
    RemoteAccount { site, account }: RemoteAccount<'_>,
    endpoint: Endpoint,
    stream: &str,
    body: &impl Serialize,
) {
    let Ok(payload) = &serde_json::to_vec(body) else { return };
    let subject = format!("{}.{}", call::domain_prefix(site), endpoint.target(&[stream]));
    let request = MessageRef { subject: subject.as_bytes(), payload, ..MessageRef::default() };
    server.router().notify_writable_stream(account, stream, request);
}

/// Sends one request of this server to another site and returns the response. `subject` is the one that a client of that
/// site would use, `$JS.API...`.
///
/// An error response of the other site is returned as that error. A request that got no response fails with error 60025,
/// and may or may not have been carried out; one that the configuration of a link forbids, with 60026.
pub async fn request(
    server: &Server,
    site: &str,
    account: &AccountName,
    subject: &str,
    payload: Bytes,
    timeout: Duration,
) -> Result<Bytes, ApiError> {
    #[derive(Deserialize)]
    struct Failure {
        error: ApiError,
    }

    let message = MessageRef { subject: subject.as_bytes(), payload: &payload, ..MessageRef::default() };
    let response = exchange_within(timeout, server.links(), site, account, message).await?;
    if envelope::is_failure(&response)
        && let Ok(Failure { error }) = serde_json::from_slice(&response)
    {
        return Err(error);
    }
    Ok(response)
}

/// Sends a request that only servers can make, and that [`incoming`] answers itself.
pub async fn request_as_server(
    links: &Arc<Links>,
    site: &str,
    account: &AccountName,
    subject: &str,
    payload: &[u8],
    timeout: Duration,
) -> Result<Bytes, ApiError> {
    let message = MessageRef { subject: subject.as_bytes(), payload, ..MessageRef::default() };
    exchange_within(timeout, links, site, account, message).await
}

fn exchange_within<'a>(
    timeout: Duration,
    links: &'a Links,
    site: &'a str,
    account: &'a AccountName,
    message: MessageRef<'a>,
) -> BoxFuture<'a, Result<Bytes, ApiError>> {
    Box::pin(exchange(timeout, links, site, account, message))
}

/// Uses a channel of its own, so the request does not queue behind those of clients. The timeout starts again while a
/// response is arriving.
async fn exchange(
    timeout: Duration,
    links: &Links,
    site: &str,
    account: &AccountName,
    message: MessageRef<'_>,
) -> Result<Bytes, ApiError> {
    let failed = |cause: &str| ApiError::remote_request_failed(site, cause);
    let timed_out = || failed(&format!("no response within {timeout:?}"));
    let mut deadline = clock::monotonic() + timeout;
    let opened = timeout_at(deadline, links.open(site, account, Service::Api, None)).await;
    let mut channel = opened.map_err(|_| timed_out())?.map_err(|error| link_error(site, &error))?;
    let mut out = Vec::new();
    frame::encode(&mut out, Kind::Request, 1, message);
    let sent = timeout_at(deadline, frame::send(&mut channel.sender, out)).await.map_err(|_| timed_out())?;
    let (mut decoder, mut received_bytes) = (Decoder::default(), 0);
    loop {
        let received = timeout_at(deadline, channel.receiver.recv()).await;
        let Ok(piece) = received else {
            if channel.receiver.received_bytes() < received_bytes + PROGRESS_BYTES_MIN {
                return Err(timed_out());
            }
            (deadline, received_bytes) = (clock::monotonic() + timeout, channel.receiver.received_bytes());
            continue;
        };
        // A refusal explains a failed send, and arrives here.
        let piece = piece.map_err(|error| link_error(site, &error))?;
        let Some(piece) = piece else {
            return Err(sent.err().map_or_else(|| failed(CLOSED), |error| link_error(site, &error)));
        };
        decoder.push(&piece);
        while let Some(frame) = decoder.next_frame().map_err(|error| failed(&error.to_string()))? {
            if frame.kind != Kind::Message {
                continue;
            }
            return match HeaderBlock(&frame.header).status() {
                Some((503, _)) => Err(ApiError::remote_endpoint_missing(site)),
                Some((code, text)) => {
                    Err(failed(&format!("status {code} {}", String::from_utf8_lossy(text))))
                }
                None => Ok(frame.payload),
            };
        }
    }
}

/// A 503 if a retry may succeed, otherwise a 403.
pub fn link_error(site: &str, error: &LinkError) -> ApiError {
    match error {
        LinkError::Unreachable { cause, .. } => {
            ApiError::remote_request_failed(site, format!("it is unreachable: {cause}"))
        }
        LinkError::Closed { .. } => ApiError::remote_request_failed(site, CLOSED),
        _ if error.is_retryable() => ApiError::remote_request_failed(site, error),
        // Either site may be the one that refuses, and the link's text says which.
        _ => ApiError { description: error.to_string(), ..ApiError::remote_request_refused(site, "") },
    }
}
