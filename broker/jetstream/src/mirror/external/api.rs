//! Consumer requests to an origin under its API prefix, sent like a client's through imports and leaf links.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use levee_broker_core::mirror::FlowReply;
use levee_protocol::api::{ApiError, ConsumerInfo};
use levee_protocol::ids::{AccountName, StreamName};
use levee_protocol::subject::{collides, tokens};
use levee_protocol::wire::headers::HeaderBlock;
use levee_router::local_client::{LocalClient, LocalUser, Received};
use levee_router::{ClientInfo, MessageRef, Router};
use levee_runtime::{clock, nuid};
use serde::Deserialize;

/// Names the incarnation of the origin.
pub(super) const IDENTITY_HEADER: &str = "Nats-Stream-Identity";
/// Longer than an origin waits for a leader.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The limit on a request and on unread responses.
const BYTES_MAX: usize = 8 << 20;

/// A client of one origin's consumer API.
pub(super) struct OriginApi {
    client: LocalClient,
    prefix: String,
    stream: StreamName,
}

/// A successful response.
pub(super) struct Response {
    pub(super) info: ConsumerInfo,
    /// Empty unless the request asked for it and the origin supports it.
    pub(super) identity: String,
}

/// Why a request failed.
pub(super) enum Failure {
    Api(ApiError),
    NoResponders,
    Timeout,
    Malformed,
    InvalidSubject,
}

#[derive(Deserialize)]
struct Envelope {
    error: Option<ApiError>,
}

impl OriginApi {
    pub(super) fn new(router: &Arc<Router>, account: &AccountName, prefix: &str, stream: StreamName) -> Self {
        // The API ignores requests without an address, which the node publishes on subjects that users chose.
        let remote = Some(SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0)));
        let client = ClientInfo { remote, ..ClientInfo::node(account.clone()) };
        let user = LocalUser { client, domain_prefix: None, max_payload: BYTES_MAX };
        Self { client: LocalClient::connect(router, user, BYTES_MAX), prefix: prefix.to_owned(), stream }
    }

    /// Sends `<prefix>.CONSUMER.<verb>.<stream>[.<rest>]` and waits for the response.
    pub(super) async fn request(
        &mut self,
        verb: &str,
        rest: &str,
        header: &[u8],
        payload: &[u8],
    ) -> Result<Response, Failure> {
        let (subject, reply) = (self.subject(verb, rest)?, format!("$JSC.R.{}", nuid::generate(12)));
        let (subject, reply) = (subject.as_bytes(), reply.as_bytes());
        self.client.listen(reply);
        self.send(MessageRef { subject, reply, header, payload })?;
        let deadline = clock::monotonic() + REQUEST_TIMEOUT;
        loop {
            if let Some(response) = self.client.find(|received| received.subject == reply) {
                return parse(&response);
            }
            tokio::time::timeout_at(deadline, self.client.arrival()).await.map_err(|_| Failure::Timeout)?;
        }
    }

    /// Like [`Self::request`], without a body. It does not wait for the response.
    pub(super) fn notify(&mut self, verb: &str, consumer: &str) {
        if let Ok(subject) = self.subject(verb, consumer) {
            // nats-server ignores a request without a reply subject.
            let _ = self.send(MessageRef {
                subject: subject.as_bytes(),
                reply: b"$JSC.R.unread",
                ..MessageRef::default()
            });
        }
    }

    /// Sends a flow control reply, if it is for this consumer. Otherwise a client that publishes to the
    /// deliver subject could make this node publish to any subject.
    pub(super) fn reply_to_flow_control(&mut self, consumer: &str, reply: &FlowReply) {
        let own = [self.stream.as_str().as_bytes(), consumer.as_bytes()];
        // A domain and an account hash may precede the stream.
        let is_own = reply
            .to
            .strip_prefix(b"$JS.FC.")
            .is_some_and(|rest| [0, 2].into_iter().any(|skipped| tokens(rest).skip(skipped).take(2).eq(own)));
        if is_own {
            let _ =
                self.send(MessageRef { subject: &reply.to, header: &reply.header, ..MessageRef::default() });
        }
    }

    fn subject(&self, verb: &str, rest: &str) -> Result<String, Failure> {
        let dot = if rest.is_empty() { "" } else { "." };
        let subject = format!("{}.CONSUMER.{verb}.{}{dot}{rest}", self.prefix, self.stream);
        // The stream's creator chose the prefix, and may lack permission for the account's own API.
        if collides(subject.as_bytes(), b"$JS.API.>") { Err(Failure::InvalidSubject) } else { Ok(subject) }
    }

    fn send(&mut self, message: MessageRef<'_>) -> Result<(), Failure> {
        self.client.publish_with_filter(message).map_err(|_| Failure::InvalidSubject)?;
        // One small message at a time needs no backpressure.
        drop(self.client.flush());
        Ok(())
    }
}

fn parse(response: &Received) -> Result<Response, Failure> {
    let header = HeaderBlock(&response.header);
    if header.status().is_some_and(|(code, _)| code == 503) {
        return Err(Failure::NoResponders);
    }
    let envelope: Envelope = serde_json::from_slice(&response.payload).map_err(|_| Failure::Malformed)?;
    if let Some(error) = envelope.error {
        return Err(Failure::Api(error));
    }
    let info = serde_json::from_slice(&response.payload).map_err(|_| Failure::Malformed)?;
    Ok(Response { info, identity: header.get_str(IDENTITY_HEADER).unwrap_or_default().trim().to_owned() })
}
