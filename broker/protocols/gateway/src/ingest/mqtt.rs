//! Hot path: MQTT messages on their way into the stream of a bus. With `bindings` they get its duplicate check.
//! Other messages cost one comparison.
//!
//! It stands before the stream's sink, so it also sees wills, and what has crossed an import or a link.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::{BoxFuture, OptionFuture};
use levee_events::codec::stored;
use levee_jetstream::SinkWrapper;
use levee_protocol::api::{ApiError, PubAck};
use levee_protocol::ids::AccountName;
use levee_protocol::time::Timestamp;
use levee_protocol::wire::headers::HeaderBuilder;
use levee_replica::stream::content::Candidate;
use levee_reports::problemz::{self, Affected, Kind, kinds};
use levee_router::{ClientInfo, Inbound, InboundItem, MessageRef, Sink, SinkId};
use levee_runtime::{clock, tasks};

use super::rules::BusRules;
use super::store::MESSAGE_ID;
use crate::catalog::{BusNode, Snapshot};

/// The header block of an MQTT message starts with this, and its QoS.
const HEADER_START: &[u8] = b"NATS/1.0\r\nNmqtt-Pub:";
/// The start of the reply subjects on which an MQTT connection waits for a stream.
const CONFIRMATION_INBOX: &[u8] = b"$MQTT.inbox.";

const UNCONFIRMED: Kind = kinds::warning("mqtt_unconfirmed", "LeveeMqttUnconfirmed");
/// How long a bus is listed after such a message.
const UNCONFIRMED_AGE_MAX: Duration = Duration::from_secs(15 * 60);

type Buses = [Arc<BusNode>];

/// The sink of a stream that buses use.
#[derive(Clone)]
struct Intake {
    rules: Arc<BusRules>,
    account: AccountName,
    /// Without a partition's suffix.
    stream: String,
    sink: Arc<dyn Sink>,
}

impl SinkWrapper for BusRules {
    fn wrap(self: Arc<Self>, account: &AccountName, stream: &str, sink: Arc<dyn Sink>) -> Arc<dyn Sink> {
        Arc::new(Intake { rules: self, account: account.clone(), stream: stream.to_owned(), sink })
    }
}

impl Sink for Intake {
    fn id(&self) -> SinkId {
        self.sink.id()
    }

    fn is_flushed_last(&self) -> bool {
        self.sink.is_flushed_last()
    }

    fn stream(&self) -> Option<String> {
        self.sink.stream()
    }

    /// A publisher waits for the returned future, which keeps its batches in order and bounds them.
    fn accept(&self, from: &Arc<ClientInfo>, batch: Inbound) -> Option<BoxFuture<'static, ()>> {
        if !batch.items.iter().any(|item| batch.header(item).starts_with(HEADER_START)) {
            return self.sink.accept(from, batch);
        }
        if self.rules.is_current() {
            let buses = self.buses();
            if !buses.iter().any(|node| node.bus.value.rules.spec.bindings) {
                self.note_unconfirmed(&buses, from, &batch);
                return self.sink.accept(from, batch);
            }
        }
        let task = tasks::spawn("MQTT events", self.clone().admit(Arc::clone(from), batch));
        Some(task.map(drop).boxed())
    }
}

impl Intake {
    fn buses(&self) -> Vec<Arc<BusNode>> {
        self.rules.buses(&self.account, &self.stream)
    }

    /// Notes the buses for which a PUBACK or a PUBREC should have waited, and has not.
    fn note_unconfirmed(&self, buses: &Buses, from: &ClientInfo, batch: &Inbound) {
        // The server publishes wills, and a NATS client may have copied the header. Neither is acknowledged to a device.
        if !from.may_request() || from.is_session() {
            return;
        }
        let is_unconfirmed = |item: &&InboundItem| {
            matches!(batch.header(item).strip_prefix(HEADER_START), Some([b'1' | b'2', ..]))
                && !batch.reply(item).starts_with(CONFIRMATION_INBOX)
        };
        for bus in buses.iter().map(|node| &node.bus.value) {
            let mut subjects = batch.items.iter().filter(is_unconfirmed).map(|item| batch.subject(item));
            if let Some(subject) = subjects.find(|subject| bus.has_subject(subject))
                && self.rules.server.directory().confirms(&self.account, subject).is_some()
            {
                bus.unconfirmed_at.store(clock::ticks().max(1), Ordering::Relaxed);
            }
        }
    }

    async fn admit(self, from: Arc<ClientInfo>, batch: Inbound) {
        if !self.rules.is_current()
            && let Err(error) = self.rules.refresh().await
        {
            return batch.items.iter().for_each(|item| self.reject(batch.reply(item), &error));
        }
        let buses = self.buses();
        self.note_unconfirmed(&buses, &from, &batch);
        let (mut chunk, mut items) = (Vec::new(), Vec::with_capacity(batch.items.len()));
        for item in &batch.items {
            let (subject, reply) = (batch.subject(item), batch.reply(item));
            let Candidate { header, payload, .. } =
                with_message_id(&buses, Candidate::of(&batch, item, None));
            let message = MessageRef { subject, reply, header: &header, payload: &payload };
            items.push(InboundItem::append(&mut chunk, message));
        }
        OptionFuture::from(self.sink.accept(&from, Inbound { chunk: chunk.into(), items })).await;
    }

    fn reject(&self, reply: &[u8], error: &ApiError) {
        if !reply.is_empty() {
            let mut response = Vec::new();
            PubAck::encode_rejection(&self.stream, error, &mut response);
            self.rules.server.router().batch().answer(&self.account, reply, &response);
        }
    }
}

/// Gives an MQTT message the id of its event, if it is for a bus with bindings. As over HTTP, the id is of the event as it was sent.
fn with_message_id(buses: &Buses, mut sent: Candidate) -> Candidate {
    let is_bound = buses
        .iter()
        .any(|node| node.bus.value.rules.spec.bindings && node.bus.value.has_subject(&sent.subject));
    if !is_bound || !sent.header.starts_with(HEADER_START) {
        return sent;
    }
    let (header, payload) = (&sent.header[..], &sent.payload);
    let message = stored::Message { stream: "", seq: 0, time: Timestamp::ZERO, subject: "", header, payload };
    if let Some(event) = message.decode_by_bindings() {
        let mut header = HeaderBuilder::from_block(header);
        header.set(MESSAGE_ID, stored::message_id(&event));
        sent.header = header.finish().into();
    }
    sent
}

/// The buses that get messages which their devices take for stored in any case.
pub(crate) fn problems(catalog: &Snapshot) -> Vec<problemz::Problem> {
    let mut found = Vec::new();
    for (account, resources) in &catalog.0 {
        for (name, node) in &resources.buses {
            let at = node.bus.value.unconfirmed_at.load(Ordering::Relaxed);
            if at != 0 && clock::since(at) < UNCONFIRMED_AGE_MAX {
                let affected = Affected {
                    account: Some(account.to_string()),
                    bus: Some(name.clone()),
                    ..Affected::default()
                };
                let cause = format!(
                    "bus {name} gets MQTT messages that are acknowledged before it has them, through a leaf link, another \
                     cluster or a stream import"
                );
                found.push(UNCONFIRMED.of(affected, cause));
            }
        }
    }
    found
}
