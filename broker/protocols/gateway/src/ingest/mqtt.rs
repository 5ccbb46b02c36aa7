//! Hot path: MQTT messages on their way into the stream of a bus. With `bindings` they get its duplicate check and its transform.
//! Other messages cost one comparison.
//!
//! It stands before the stream's sink, so it also sees wills, and what has crossed an import or a link.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::{BoxFuture, OptionFuture, join_all};
use http::StatusCode;
use levee_events::Event;
use levee_events::codec::stored;
use levee_protocol::api::{ApiError, PubAck};
use levee_protocol::ids::AccountName;
use levee_protocol::wire::headers::{HeaderBlock, HeaderBuilder};
use levee_reports::problemz::{self, Affected, Kind, kinds};
use levee_router::{ClientInfo, Inbound, InboundItem, MessageRef, Sink, SinkId};
use levee_runtime::{clock, nuid, tasks};
use serde_json::json;

use super::batches::BusSchemas;
use super::store::MESSAGE_ID;
use crate::catalog::{Entry, LiveBus, Snapshot};
use crate::problem::Problem;

/// The header block of an MQTT message starts with this, and its QoS.
const HEADER_START: &[u8] = b"NATS/1.0\r\nNmqtt-Pub:";
/// The start of the reply subjects on which an MQTT connection waits for a stream.
const CONFIRMATION_INBOX: &[u8] = b"$MQTT.inbox.";
/// Messages that are transformed at a time. Each may grow to `max_payload`.
const CHUNK_MESSAGES: usize = 64;

const UNCONFIRMED: Kind = kinds::warning("mqtt_unconfirmed", "LeveeMqttUnconfirmed");
/// How long a bus is listed after such a message.
const UNCONFIRMED_AGE_MAX: Duration = Duration::from_secs(15 * 60);

type Buses = [Arc<Entry<LiveBus>>];

/// The sink of a stream that buses use.
#[derive(Clone)]
pub(super) struct Intake {
    pub(super) rules: Arc<BusSchemas>,
    pub(super) account: AccountName,
    /// Without a partition's suffix.
    pub(super) stream: String,
    pub(super) sink: Arc<dyn Sink>,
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
            if !buses.iter().any(|bus| bus.value.rules.spec.bindings) {
                self.note_unconfirmed(&buses, from, &batch);
                return self.sink.accept(from, batch);
            }
        }
        let task = tasks::spawn("MQTT events", self.clone().admit(Arc::clone(from), batch));
        Some(task.map(drop).boxed())
    }
}

impl Intake {
    fn buses(&self) -> Vec<Arc<Entry<LiveBus>>> {
        let catalog = self.rules.catalog.snapshot();
        let all = catalog.0.get(&self.account).into_iter().flat_map(|resources| resources.buses.values());
        all.filter(|node| node.bus.value.rules.stream == self.stream)
            .map(|node| Arc::clone(&node.bus))
            .collect()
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
        for bus in buses.iter().map(|bus| &bus.value) {
            let mut subjects = batch.items.iter().filter(is_unconfirmed).map(|item| batch.subject(item));
            if let Some(subject) = subjects.find(|subject| bus.checks_subject(subject))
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
        for items in batch.items.chunks(CHUNK_MESSAGES) {
            let outcomes = join_all(items.iter().map(|item| self.convert(&buses, &batch, item))).await;
            let (mut chunk, mut admitted) = (Vec::new(), Vec::new());
            for (item, outcome) in items.iter().zip(outcomes) {
                let (subject, reply) = (batch.subject(item), batch.reply(item));
                match outcome {
                    Ok(Some((header, payload))) => {
                        let message = MessageRef { subject, reply, header: &header, payload: &payload };
                        admitted.push(InboundItem::append(&mut chunk, message));
                    }
                    Ok(None) => {
                        self.respond(reply, json!({"stream": self.stream, "seq": 0}).to_string().as_bytes())
                    }
                    Err(error) => self.reject(reply, &error),
                }
            }
            if !admitted.is_empty() {
                OptionFuture::from(self.sink.accept(&from, Inbound { chunk: chunk.into(), items: admitted }))
                    .await;
            }
        }
    }

    /// The header block and the payload to store. `None` if a transform drops the message.
    async fn convert(
        &self,
        buses: &Buses,
        batch: &Inbound,
        item: &InboundItem,
    ) -> Result<Option<(Vec<u8>, Bytes)>, ApiError> {
        let (subject, header, payload) =
            (batch.subject(item), batch.header(item), batch.chunk.slice_ref(batch.payload(item)));
        let is_bound =
            |bus: &&Entry<LiveBus>| bus.value.rules.spec.bindings && bus.value.checks_subject(subject);
        let bound: Vec<&Entry<LiveBus>> = buses.iter().map(Arc::as_ref).filter(is_bound).collect();
        if bound.is_empty() || !header.starts_with(HEADER_START) {
            return Ok(Some((header.to_vec(), payload)));
        }
        let message = stored::Message {
            stream: &self.stream,
            seq: 0,
            time: self.rules.server.clock().now(),
            subject: str::from_utf8(subject).unwrap_or_default(),
            header,
            payload: &payload,
        };
        // As over HTTP, the id is of the event as it was sent.
        let own_id = message.decode_by_bindings().map(|event| stored::message_id(&event));
        let mut transformed: Option<Event> = None;
        for bus in bound.into_iter().filter(|bus| bus.program.is_some()) {
            let input = transformed.clone().unwrap_or_else(|| {
                let mut event = bus.value.event(&message, None);
                // A wrapped message has its sequence as its id, and that is not known yet.
                if own_id.is_none() {
                    event.annotate("id", &nuid::generate(22));
                }
                event
            });
            let problem = match self.transform(bus, &input).await {
                Ok(None) => return Ok(None),
                Ok(output) => {
                    transformed = output;
                    continue;
                }
                Err(problem) => problem,
            };
            // Without a worker, the client has to send the message again.
            let is_transient = problem.is(StatusCode::SERVICE_UNAVAILABLE);
            // A transform is written for events, so a plain payload on which it fails is stored as it is.
            if is_transient || own_id.is_some() {
                bus.value.metrics.count_refusal(problem.status);
                let error =
                    if is_transient { ApiError::too_many_requests() } else { ApiError::bad_request() };
                return Err(ApiError { description: problem.detail, ..error });
            }
        }
        let (mut new_header, payload) = match transformed {
            Some(event) => (stored::headers(&event), event.data),
            None => (HeaderBuilder::from_block(header), payload),
        };
        if let Some(id) = own_id.as_deref().or_else(|| HeaderBlock(header).get_str(MESSAGE_ID)) {
            new_header.set(MESSAGE_ID, id);
        }
        Ok(Some((new_header.finish(), payload)))
    }

    async fn transform(&self, bus: &Entry<LiveBus>, event: &Event) -> Result<Option<Event>, Problem> {
        let Some(program) = &bus.program else { return Ok(Some(event.clone())) };
        let (bus, bytes_max) = (&bus.value, self.rules.catalog.max_payload.max(event.data.len()));
        match program.apply(event).await {
            Ok(Some(output)) if output.data.len() > bytes_max => Err(Problem::new(
                StatusCode::PAYLOAD_TOO_LARGE,
                format_args!(
                    "the transform of the bus {} made more than {bytes_max} bytes of data",
                    bus.name
                ),
            )),
            Ok(output) => {
                bus.metrics.dropped.increment(u64::from(output.is_none()));
                Ok(output)
            }
            Err(failure) => Err(failure.of_event(format_args!("the transform of the bus {}", bus.name))),
        }
    }

    fn reject(&self, reply: &[u8], error: &ApiError) {
        let mut response = Vec::new();
        PubAck::encode_rejection(&self.stream, error, &mut response);
        self.respond(reply, &response);
    }

    fn respond(&self, reply: &[u8], response: &[u8]) {
        if !reply.is_empty() {
            self.rules.server.router().batch().answer(&self.account, reply, response);
        }
    }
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
