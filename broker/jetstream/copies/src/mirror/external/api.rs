//! Consumer requests to an origin under its API prefix, sent like a client's through imports and leaf links.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use levee_broker_core::mirror::FlowReply;
use levee_protocol::api::{Call, ConsumerInfo, call};
use levee_protocol::ids::{AccountName, StreamName};
use levee_protocol::subject::{collides, tokens};
use levee_protocol::wire::headers::HeaderBlock;
use levee_router::local_client::{LocalUser, Refusal, RequestError};
use levee_router::{ClientInfo, MessageRef, Router};
use levee_stream_handle::{Error, Exchange, Options};

use super::probe::{Probe, Waits};

/// Names the incarnation of the origin.
pub(super) const IDENTITY_HEADER: &str = "Nats-Stream-Identity";
/// nats-server's prefix for these reply subjects, which exports and leaf permissions may name.
pub(super) const INBOX: &str = "$JSC.R";
/// The error for an invalid name or API prefix of the origin.
pub(super) const INVALID_SUBJECT: Error = Error::Request(RequestError::Refused(Refusal::InvalidSubject));
/// The limit on a request and on unread responses.
pub(super) const BYTES_MAX: usize = 8 << 20;

/// A client of one origin's consumer API.
pub(super) struct OriginApi {
    exchange: Exchange,
    prefix: String,
    stream: StreamName,
    probe: Option<Arc<Probe>>,
}

/// A successful response.
pub(super) struct Response {
    pub(super) info: ConsumerInfo,
    /// Empty unless the request asked for it and the origin supports it.
    pub(super) identity: String,
}

fn user(account: &AccountName) -> LocalUser {
    let client = ClientInfo { is_own_work: true, ..ClientInfo::internal(account.clone()) };
    LocalUser { client, domain_prefix: None, max_payload: BYTES_MAX }
}

impl OriginApi {
    pub(super) fn new(router: &Arc<Router>, account: &AccountName, prefix: &str, stream: StreamName) -> Self {
        let exchange =
            Exchange::new(router, user(account), Options { inbox: INBOX, timeout: Duration::MAX }, BYTES_MAX);
        Self { exchange, prefix: prefix.to_owned(), stream, probe: None }
    }

    /// From now on, a request times out only when a probe has overtaken it. That sends `body` to the subject of `attach`.
    pub(super) fn probe_with(
        &mut self,
        router: &Arc<Router>,
        account: &AccountName,
        attach: &Call<ConsumerInfo>,
        body: &'static [u8],
        waits: Waits,
    ) -> Result<Arc<Probe>, Error> {
        let subject = self.checked_subject(attach)?;
        let probe = Probe { router: Arc::clone(router), user: user(account), subject, body, waits };
        Ok(Arc::clone(self.probe.insert(Arc::new(probe))))
    }

    async fn call<R>(&mut self, call: &Call<R>, header: &[u8]) -> Result<(R, Bytes), Error> {
        self.checked_subject(call)?;
        let Self { exchange, prefix, probe, .. } = self;
        let lost = async {
            tokio::time::sleep(Options::default().timeout).await;
            if let Some(probe) = probe {
                probe.round_trip().await;
            }
        };
        // Either branch ends the request.
        tokio::select! {
            biased;
            response = exchange.call(prefix, call, header) => response,
            () = lost => Err(Error::Timeout),
        }
    }

    /// Creates or resets a consumer.
    pub(super) async fn provide(
        &mut self,
        call: &Call<ConsumerInfo>,
        header: &[u8],
    ) -> Result<Response, Error> {
        let (info, header) = self.call(call, header).await?;
        let identity = HeaderBlock(&header).get_str(IDENTITY_HEADER).unwrap_or_default().trim().to_owned();
        Ok(Response { info, identity })
    }

    pub(super) async fn delete(&mut self, consumer: &str) -> Result<(), Error> {
        let call = call::consumer_delete(self.stream.as_str(), consumer);
        self.call(&call, b"").await.map(drop)
    }

    /// Deletes an ephemeral consumer without waiting. If that fails, the consumer expires.
    pub(super) fn abandon(&mut self, consumer: &str) {
        if let Ok(subject) = self.checked_subject(&call::consumer_delete(self.stream.as_str(), consumer)) {
            // nats-server ignores a request without a reply subject.
            let reply = b"$JSC.R.unread";
            let _ = self.exchange.publish(MessageRef {
                subject: subject.as_bytes(),
                reply,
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
            let _ = self.exchange.publish(MessageRef {
                subject: &reply.to,
                header: &reply.header,
                ..MessageRef::default()
            });
        }
    }

    fn checked_subject<R>(&self, call: &Call<R>) -> Result<String, Error> {
        let subject = call.target.subject_under(&self.prefix);
        // The stream's creator chose the prefix, and may lack permission for the account's own API.
        if collides(subject.as_bytes(), call::ALL_SUBJECTS.as_bytes()) {
            Err(INVALID_SUBJECT)
        } else {
            Ok(subject)
        }
    }
}
