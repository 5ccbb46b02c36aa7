//! The serving side: handles the requests that arrive on a channel, and sends their responses back.
//!
//! Responses and deliveries collect in two inboxes, each bounded like a client's outbound buffer, so consumers and direct
//! gets apply their usual backpressure. Responses are written first: a large download does not delay them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::FutureExt;
use levee_cluster::site::{Channel, ChannelReceiver, ChannelSender, Incoming, Service};
use levee_copies::replication::names;
use levee_meta::remote_request::frame::{self, Decoder, Frame, Kind, PIECE_BYTES};
use levee_meta::resources::export;
use levee_protocol::api::endpoints::Endpoint;
use levee_protocol::api::{AckReply, ApiError};
use levee_protocol::ids::AccountName;
use levee_protocol::subject::is_valid_literal;
use levee_protocol::wire::headers::HeaderBlock;
use levee_router::local_client::{LocalClient, LocalSubscription, Received, SubscribeHandle};
use levee_router::{ClientInfo, Inbound, InboundItem, MessageRef, Sink, no_responders};
use levee_runtime::{clock, nuid};
use tokio::sync::mpsc;

use crate::proxy::requests::decode_client;
use crate::remote_api::outgoing::SUBSCRIPTIONS_MAX;
use crate::remote_api::subject::{Purpose, enclosed};
use crate::{JetStream, homes, waiting_readers};

const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
const INBOX_TOKEN_CHARS: usize = 22;
/// A client describes itself in one control line, and audit advisories repeat the description.
const CLIENT_BYTES_MAX: usize = 32 << 10;

/// Serves the API channels that other sites open.
pub(crate) fn serve(jetstream: &Arc<JetStream>) {
    let weak = Arc::downgrade(jetstream);
    jetstream.server.links().serve(Service::Api, move |incoming| {
        let jetstream = weak.upgrade();
        async move {
            if let Some(jetstream) = jetstream {
                serve_channel(jetstream, incoming).await;
            }
        }
        .boxed()
    });
}

async fn serve_channel(jetstream: Arc<JetStream>, incoming: Incoming) {
    let Incoming { site, account, channel: Channel { mut sender, mut receiver, .. } } = incoming;
    let (router, max_pending) = (jetstream.server.router(), jetstream.server.limits().pending_bytes_max());
    let prefix = format!("_LINK.{}.", nuid::generate(INBOX_TOKEN_CHARS));
    let responses = LocalClient::subscribe(router, &account, format!("{prefix}r.*").as_bytes(), max_pending);
    let deliveries = LocalClient::without_subscription(router, max_pending);
    // Until the channel names a client, its requests are those of the other site's server.
    let client = ClientInfo { name: format!("site {site}"), ..ClientInfo::internal(account.clone()) };
    let (private, private_responses) = mpsc::channel(1);
    let requests = Requests {
        jetstream: Arc::clone(&jetstream),
        site: site.clone(),
        account: account.clone(),
        client: Arc::new(client),
        prefix: prefix.clone(),
        subscriber: deliveries.subscriber(),
        subscriptions: BTreeMap::new(),
        run: None,
        private,
    };
    // Either half may be cancelled, because the channel ends with it.
    let ended = tokio::select! {
        ended = requests.read(&mut receiver) => ended,
        ended = write(&mut sender, prefix.as_bytes(), responses, deliveries, private_responses) => ended,
    };
    if let Err(cause) = ended {
        tracing::warn!("closing an API channel of site {site}, account {account}: {cause}");
    }
}

/// Why this server closes a channel.
#[derive(Debug, thiserror::Error)]
enum Closed {
    #[error(transparent)]
    Malformed(#[from] frame::Malformed),
    #[error("its responses are no longer sent")]
    WriterEnded,
    #[error("a deliver subject is not a literal subject")]
    InvalidSubject,
    #[error("it has more than {} subscriptions", 2 * SUBSCRIPTIONS_MAX)]
    TooManySubscriptions,
    #[error("more than max_pending bytes wait to be sent to it")]
    Overflowed,
}

/// Passes the requests of a channel to this server's services.
struct Requests {
    jetstream: Arc<JetStream>,
    site: String,
    account: AccountName,
    client: Arc<ClientInfo>,
    /// Reply subjects are `<prefix>r.<id>`, and `<prefix>p.<id>` for pulls.
    prefix: String,
    subscriber: SubscribeHandle,
    subscriptions: BTreeMap<u64, LocalSubscription>,
    run: Option<Run>,
    /// Encoded responses that must not pass the router, where clients could subscribe to them. The channel is not read while
    /// one waits.
    private: mpsc::Sender<Vec<u8>>,
}

/// Consecutive messages for one sink, which it takes as one batch.
struct Run {
    sink: Arc<dyn Sink>,
    chunk: Vec<u8>,
    items: Vec<InboundItem>,
}

impl Requests {
    /// An error is a violation of the protocol. The links log why a connection ended.
    async fn read(mut self, receiver: &mut ChannelReceiver) -> Result<(), Closed> {
        let mut decoder = Decoder::default();
        while let Ok(Some(piece)) = receiver.recv().await {
            decoder.push(&piece);
            while let Some(frame) = decoder.next_frame()? {
                self.take(&frame).await?;
            }
            self.flush().await;
        }
        Ok(())
    }

    async fn take(&mut self, frame: &Frame) -> Result<(), Closed> {
        let id = frame.id;
        match frame.kind {
            Kind::Client => {
                self.flush().await;
                let client = Some(&frame.payload)
                    .filter(|json| json.len() <= CLIENT_BYTES_MAX)
                    .and_then(|json| decode_client(json, self.account.clone()));
                // A description that is of no use only makes audit advisories less specific.
                if let Some(client) = client {
                    self.client = Arc::new(client);
                }
            }
            Kind::Request if frame.subject == export::SUBJECT => {
                let payload = export::respond(&self.jetstream.nodes, &self.account, &frame.payload).await;
                self.respond_privately(id, &payload).await?;
            }
            Kind::Request if frame.subject == homes::SUBJECT => {
                let payload =
                    homes::respond(&self.jetstream.server, &self.site, &self.account, &frame.payload).await;
                self.respond_privately(id, &payload).await?;
            }
            Kind::Request if frame.subject == waiting_readers::SUBJECT => {
                let payload = waiting_readers::respond(&self.jetstream, &self.site, &self.account).await;
                self.respond_privately(id, &payload).await?;
            }
            Kind::Request if frame.subject == names::SUBJECT => {
                let payload = names::respond(&self.jetstream.replicator, &self.account, &frame.payload).await;
                self.respond_privately(id, &payload).await?;
            }
            Kind::Request if id == 0 => self.request(frame, "").await,
            Kind::Request => self.request(frame, &format!("{}r.{id}", self.prefix)).await,
            Kind::Pull => {
                let reply = format!("{}p.{id}", self.prefix);
                self.subscribe(id, reply.as_bytes(), b"")?;
                self.request(frame, &reply).await;
            }
            Kind::Subscribe => self.subscribe(id, &frame.subject, &frame.reply)?,
            Kind::Unsubscribe => drop(self.subscriptions.remove(&id)),
            Kind::Message | Kind::Heartbeat => {}
        }
        Ok(())
    }

    /// Sends the response to a server's own request straight into the channel.
    async fn respond_privately(&mut self, id: u64, payload: &[u8]) -> Result<(), Closed> {
        let mut out = Vec::new();
        frame::encode(&mut out, Kind::Message, id, MessageRef { payload, ..MessageRef::default() });
        self.private.send(out).await.map_err(|_| Closed::WriterEnded)
    }

    fn subscribe(&mut self, id: u64, subject: &[u8], queue: &[u8]) -> Result<(), Closed> {
        if !is_valid_literal(subject) {
            return Err(Closed::InvalidSubject);
        }
        // The sending side refuses its clients before it gets here: this many pulls, and as many deliver subjects.
        if self.subscriptions.len() >= 2 * SUBSCRIPTIONS_MAX {
            return Err(Closed::TooManySubscriptions);
        }
        self.subscriptions.insert(id, self.subscriber.subscribe(&self.account, subject, queue, id));
        Ok(())
    }

    async fn request(&mut self, frame: &Frame, reply: &str) {
        let (subject, reply) = (&frame.subject[..], reply.as_bytes());
        let purpose = Purpose::of(subject);
        if let Some(purpose @ Purpose::Api(Some(endpoint))) = purpose
            && let Some(reason) = self.refusal(endpoint, subject)
        {
            let error = ApiError::remote_request_refused(self.jetstream.server.links().site(), reason);
            let (header, payload) = purpose.failure(&error);
            if !reply.is_empty() {
                let message = MessageRef { subject: reply, header: &header, payload: &payload, reply: b"" };
                self.jetstream.server.router().send_one(&self.account, reply, message);
            }
            return;
        }
        let is_captured =
            |subject: &&[u8]| self.jetstream.server.directory().capturing(&self.account, subject).is_some();
        let subject = enclosed(subject).filter(is_captured).unwrap_or(subject);
        // No subject with a purpose names a site, so none takes a second link.
        let resolved = purpose
            .is_some()
            .then(|| self.jetstream.server.router().services().resolve(&self.account, subject));
        let Some(sink) =
            resolved.filter(|resolved| resolved.responders).and_then(|mut resolved| resolved.sinks.pop())
        else {
            if !reply.is_empty() {
                no_responders(&mut self.jetstream.server.router().batch(), &self.account, reply, subject);
            }
            return;
        };
        if self.run.as_ref().is_some_and(|run| run.sink.id() != sink.id()) {
            self.flush().await;
        }
        let run = self.run.get_or_insert_with(|| Run { sink, chunk: Vec::new(), items: Vec::new() });
        let message = MessageRef { subject, reply, header: &frame.header, payload: &frame.payload };
        run.items.push(InboundItem::append(&mut run.chunk, message));
    }

    /// The reason why an endpoint is not served to another site.
    fn refusal(&self, endpoint: Endpoint, subject: &[u8]) -> Option<String> {
        // It would reach accounts that the link does not list, and a second link.
        if matches!(
            endpoint,
            Endpoint::SiteAccount | Endpoint::BackupAccount | Endpoint::BackupResources | Endpoint::BackupPut
        ) {
            return Some(
                "requests for other accounts do not cross a link; connect to a server of that site"
                    .to_owned(),
            );
        }
        // Unlike local clients, those of another site do not operate this cluster when it has no accounts configured.
        let is_allowed = crate::api::parse(&self.jetstream, subject).is_none_or(|request| {
            self.jetstream.server.accounts().may_request(&self.account, false, &request)
        });
        if !is_allowed {
            return Some(format!("{} needs the system account", endpoint.words()));
        }
        matches!(endpoint, Endpoint::StreamSnapshot | Endpoint::StreamRestore | Endpoint::BackupRead)
            .then(|| "backups and restores do not cross a link; connect to a server of that site".to_owned())
    }

    /// While the sink is full the channel is not read, which slows the other site's clients down.
    async fn flush(&mut self) {
        let Some(Run { sink, chunk, items }) = self.run.take() else { return };
        if let Some(capacity) = sink.accept(&self.client, Inbound { chunk: chunk.into(), items }) {
            capacity.await;
        }
    }
}

/// Sends what arrives in the inboxes. An error is an inbox that overflowed.
async fn write(
    sender: &mut ChannelSender,
    prefix: &[u8],
    mut responses: LocalClient,
    mut deliveries: LocalClient,
    mut private: mpsc::Receiver<Vec<u8>>,
) -> Result<(), Closed> {
    let mut heartbeat_at = clock::monotonic() + HEARTBEAT_INTERVAL;
    loop {
        if responses.has_overflowed() || deliveries.has_overflowed() {
            return Err(Closed::Overflowed);
        }
        let mut out = Vec::new();
        // Both get a share of each round, so neither starves the other.
        while out.len() < PIECE_BYTES
            && let Some(response) = responses.next()
        {
            let id = response.subject.strip_prefix(prefix).and_then(|rest| number(rest.strip_prefix(b"r.")?));
            if let Some(id) = id {
                let message = MessageRef {
                    header: &response.header,
                    payload: &response.payload,
                    ..MessageRef::default()
                };
                frame::encode(&mut out, Kind::Message, id, message);
            }
        }
        let limit = out.len() + PIECE_BYTES;
        while out.len() < limit
            && let Some(delivery) = deliveries.next()
        {
            if let Some(id) = number(&delivery.sid).filter(|_| is_from_consumer(&delivery)) {
                let Received { subject, reply, header, payload, .. } = &delivery;
                let subject = if subject.starts_with(prefix) { b"" } else { &subject[..] };
                frame::encode(&mut out, Kind::Message, id, MessageRef { subject, reply, header, payload });
            }
        }
        if out.is_empty() {
            tokio::select! {
                () = responses.arrival() => continue,
                () = deliveries.arrival() => continue,
                Some(response) = private.recv() => out = response,
                () = tokio::time::sleep_until(heartbeat_at) => {
                    frame::encode(&mut out, Kind::Heartbeat, 0, MessageRef::default());
                }
            }
        }
        if frame::send(sender, out).await.is_err() {
            return Ok(());
        }
        heartbeat_at = clock::monotonic() + HEARTBEAT_INTERVAL;
    }
}

/// Clients may publish on a deliver subject too, and their messages must not cross. They can not use an ack subject as their
/// reply subject.
fn is_from_consumer(message: &Received) -> bool {
    let is_status = message.payload.is_empty() && HeaderBlock(&message.header).status().is_some();
    is_status || message.reply.starts_with(AckReply::PREFIX.as_bytes())
}

fn number(text: &[u8]) -> Option<u64> {
    std::str::from_utf8(text).ok()?.parse().ok()
}
