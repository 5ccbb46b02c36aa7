//! JetStream API requests to other sites: `$JS.<site>.API.>`, their responses, and the acks of messages they deliver.
//!
//! The server that a client is connected to checks the client's permissions and sends the request over a link channel,
//! one for each site and account. The server at the other end handles it like a request of a client of its own in that
//! account, with a private inbox as the reply subject, and sends back what arrives there.
//!
//! | file | is |
//! |---|---|
//! | [`subject`] | which subjects cross, and what they are called on each side |
//! | [`frame`] | the format on the channel |
//! | [`outgoing`] | the sending side: one task and one channel for each site and account |
//! | [`in_flight`] | its requests that await responses |
//! | [`push`] | its clients that receive from push consumers of the other site |
//! | [`interest`] | notifications that clients subscribed or unsubscribed |
//! | [`incoming`] | the serving side |
//!
//! Nothing else crosses, except the servers' own request for the event gateway's resources. The serving side passes requests to its JetStream services only, never to subscribers or to
//! another link, and the sending side routes responses only to reply subjects that it recorded itself.

mod frame;
mod in_flight;
mod incoming;
mod interest;
mod outgoing;
mod push;
mod subject;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::{BoxFuture, FutureExt, join_all};
use levee_cluster::site::{LinkError, Links, Service};
use levee_protocol::api::{ApiError, envelope};
use levee_protocol::ids::AccountName;
use levee_protocol::wire::headers::HeaderBlock;
use levee_router::{ClientInfo, Inbound, InboundItem, MessageRef, Resolved, Router, Sink};
use parking_lot::Mutex;
use serde::Deserialize;

pub(crate) use self::incoming::serve;
use crate::JetStream;
use crate::remote_api::frame::{Decoder, Kind};
use crate::remote_api::outgoing::Outgoing;
use crate::remote_api::subject::Remote;

const CLOSED: &str = "it closed the channel";
const NO_ENDPOINT: &str = "it has no such endpoint; it may run an older release";

/// Takes the messages of this server's clients that are addressed to other sites. Requests and acks share this one sink,
/// so a client's messages to a site keep their order.
pub(crate) struct RemoteApi {
    router: Arc<Router>,
    links: Arc<Links>,
    /// Never shrinks: the configuration bounds the sites and the accounts.
    sites: Mutex<BTreeMap<(String, AccountName), Arc<Outgoing>>>,
}

impl RemoteApi {
    pub(crate) fn new(jetstream: &JetStream) -> Arc<Self> {
        let (router, links) = (Arc::clone(jetstream.router()), Arc::clone(jetstream.links()));
        Arc::new(Self { router, links, sites: Mutex::default() })
    }

    /// `None` unless the subject names a configured remote site.
    pub(crate) fn resolve(self: &Arc<Self>, subject: &[u8]) -> Option<Resolved> {
        Remote::parse(subject).filter(|remote| self.links.is_remote(remote.site))?;
        Some(Resolved { sinks: vec![Arc::<Self>::clone(self)], responders: true })
    }

    fn outgoing(&self, site: &str, account: &AccountName) -> Arc<Outgoing> {
        let mut sites = self.sites.lock();
        let outgoing = sites.entry((site.to_owned(), account.clone()));
        Arc::clone(outgoing.or_insert_with(|| Outgoing::new(&self.router, &self.links, site, account)))
    }
}

impl Sink for RemoteApi {
    fn accept(&self, from: &Arc<ClientInfo>, batch: Inbound) -> Option<BoxFuture<'static, ()>> {
        // What the server itself publishes, such as a trace, has a subject that a client chose without needing permission.
        if !from.may_request() {
            return None;
        }
        let site = |item: &InboundItem| Remote::parse(batch.subject(item)).map(|remote| remote.site);
        let full: Vec<_> = batch
            .items
            .chunk_by(|a, b| site(a) == site(b))
            .filter_map(|items| self.outgoing(site(&items[0])?, &from.account).send(from, &batch, items))
            .collect();
        (!full.is_empty()).then(|| join_all(full).map(drop).boxed())
    }
}

/// Sends one request of this server to another site and returns the response. `subject` is the one that a client of that
/// site would use, `$JS.API...`.
///
/// An error response of the other site is returned as that error. A request that got no response fails with error 60025,
/// and may or may not have been carried out; one that the configuration of a link forbids, with 60026.
pub async fn request(
    jetstream: &Arc<JetStream>,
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
    let response = exchange_within(timeout, jetstream.links(), site, account, message).await?;
    if envelope::is_failure(&response)
        && let Ok(Failure { error }) = serde_json::from_slice(&response)
    {
        return Err(error);
    }
    Ok(response)
}

/// Sends a request that only servers can make, and that [`incoming`] answers itself. `None` if the other site does not know it.
pub(crate) async fn request_as_server(
    jetstream: &JetStream,
    site: &str,
    account: &AccountName,
    (subject, payload): (&str, &[u8]),
    timeout: Duration,
) -> Result<Option<Bytes>, ApiError> {
    let message = MessageRef { subject: subject.as_bytes(), payload, ..MessageRef::default() };
    match exchange_within(timeout, jetstream.links(), site, account, message).await {
        Err(error) if error == ApiError::remote_request_failed(site, NO_ENDPOINT) => Ok(None),
        response => response.map(Some),
    }
}

async fn exchange_within(
    timeout: Duration,
    links: &Links,
    site: &str,
    account: &AccountName,
    message: MessageRef<'_>,
) -> Result<Bytes, ApiError> {
    let timed_out = |_| Err(ApiError::remote_request_failed(site, format!("no response within {timeout:?}")));
    tokio::time::timeout(timeout, exchange(links, site, account, message)).await.unwrap_or_else(timed_out)
}

/// Uses a channel of its own, so the request does not queue behind those of clients.
async fn exchange(
    links: &Links,
    site: &str,
    account: &AccountName,
    message: MessageRef<'_>,
) -> Result<Bytes, ApiError> {
    let failed = |cause: &str| ApiError::remote_request_failed(site, cause);
    let mut channel =
        links.open(site, account, Service::Api, None).await.map_err(|error| link_error(site, &error))?;
    let mut out = Vec::new();
    frame::encode(&mut out, Kind::Request, 1, message);
    let sent = frame::send(&mut channel.sender, out).await;
    let mut decoder = Decoder::default();
    loop {
        // A refusal explains a failed send, and arrives here.
        let piece = channel.receiver.recv().await.map_err(|error| link_error(site, &error))?;
        let Some(piece) = piece else {
            return Err(sent.err().map_or_else(|| failed(CLOSED), |error| link_error(site, &error)));
        };
        decoder.push(&piece);
        while let Some(frame) = decoder.next_frame().map_err(|error| failed(&error.to_string()))? {
            if frame.kind != Kind::Message {
                continue;
            }
            return match HeaderBlock(&frame.header).status() {
                Some((503, _)) => Err(failed(NO_ENDPOINT)),
                Some((code, text)) => {
                    Err(failed(&format!("status {code} {}", String::from_utf8_lossy(text))))
                }
                None => Ok(frame.payload),
            };
        }
    }
}

/// A 503 if a retry may succeed, otherwise a 403.
fn link_error(site: &str, error: &LinkError) -> ApiError {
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
