//! Hot path: Produce. Each batch becomes one run of messages. Lookups and allocations are per batch.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::{BoxFuture, FutureExt};
use kafka_protocol::messages::produce_request::PartitionProduceData;
use kafka_protocol::messages::produce_response::{PartitionProduceResponse, TopicProduceResponse};
use kafka_protocol::messages::{InitProducerIdResponse, ProduceRequest, ProduceResponse, TopicName};
use kafka_protocol::protocol::StrBytes;
use levee_kafka_groups::Enlist;
use levee_kafka_wire::batch::{Batch, RECORD_BYTES_MAX, Record};
use levee_kafka_wire::message::{self, write_header_block};
use levee_kafka_wire::request::Header;
use levee_protocol::api::{ApiError, StreamConfig};
use levee_protocol::ids::Seq;
use levee_protocol::subject;
use levee_protocol::topic::{Compaction, ProducerBatch};
use levee_protocol::transaction::Ticket;
use levee_replica::log::{Log, Run};
use levee_router::closing::CloseReason;
use levee_router::outbound::TrafficCount;
use levee_router::{Inbound, InboundItem, MessageRef};
use levee_runtime::{clock, tasks};

use crate::api::produce_rules::{ExtraCopies, Timestamps};
use crate::connection::{Closed, Reply};
use crate::error::{Code, Refusal};
use crate::groups::transactions;
use crate::topic_config::MESSAGE_BYTES_DEFAULT;
use crate::topics::{default_subject, offset, stream_name};
use crate::user::{User, forbidden};

/// From this version on, a producer does not add its partitions to the transaction itself (KIP-890).
const ADDS_PARTITIONS_SINCE: i16 = 12;
const ACKS_ALL: i16 = -1;
/// Of one batch, as messages with their subjects and headers.
const RUN_BYTES_MAX: usize = 16 << 20;
/// The decompressed bytes of one request. Its later batches are refused, and the producer sends them again.
const REQUEST_BYTES_MAX: usize = 64 << 20;
const SUBJECT_BYTES_MAX: usize = 4096;
/// What a typical record gains as a message, besides its subject.
const HEADER_BYTES: usize = 64;
/// How long the batches behind one that is not stored must not overtake it.
const LAST_BATCH_MEMORY: Duration = Duration::from_secs(5);
const LAST_BATCHES_MAX: usize = 16_384;

/// The Produce requests of one connection.
#[derive(Default)]
pub(crate) struct Producer {
    /// By stream and partition, the last batch of an idempotent producer.
    last_batches: HashMap<(String, i32), LastBatch>,
    /// A batch waits for its check or for the coordinator, and is not queued in its log yet.
    has_deferred: bool,
}

struct LastBatch {
    batch: ProducerBatch,
    arrived_at: u64,
    is_stored: Arc<AtomicBool>,
}

/// What the batches of one request share.
struct RequestState<'a> {
    transactional_id: Option<&'a str>,
    version: i16,
    acks: i16,
    decompressed: usize,
    received: TrafficCount,
}

type Stored = BoxFuture<'static, Result<PartitionProduceResponse, Refusal>>;

impl Producer {
    /// Queues all batches at once. Returns what they count against rate limits, and the response.
    pub(crate) fn produce(
        &mut self,
        user: Arc<User>,
        header: &Header,
        request: ProduceRequest,
    ) -> (TrafficCount, impl Future<Output = Result<Reply, Closed>> + use<>) {
        let transactional_id =
            request.transactional_id.as_ref().map(|name| name.as_str()).filter(|name| !name.is_empty());
        let mut state = RequestState {
            transactional_id,
            version: header.version,
            acks: request.acks,
            decompressed: 0,
            received: TrafficCount::default(),
        };
        let mut topics = Vec::new();
        let checked = match request.acks {
            -1..=1 => transactional_id.map_or(Ok(()), |name| user.require_transaction(name)),
            _ => Err(Code::InvalidRequiredAcks.into()),
        };
        for topic in request.topic_data {
            let partitions = topic.partition_data.into_iter().map(|data| {
                let index = data.index;
                let stored = checked.clone().and_then(|()| self.append(&user, &topic.name, data, &mut state));
                (index, stored.inspect_err(|refusal| note_refused(&user, &topic.name, index, refusal)))
            });
            // The name and the header are copied, so that the frame's memory is free for the next one.
            topics.push((TopicName(topic.name.to_string().into()), partitions.collect()));
        }
        let header = (request.acks != 0).then(|| Header { client_id: StrBytes::default(), ..*header });
        (state.received, respond(user, header, topics))
    }

    fn append(
        &mut self,
        user: &Arc<User>,
        topic: &str,
        PartitionProduceData { index, records, .. }: PartitionProduceData,
        RequestState { transactional_id, version, acks, decompressed, received }: &mut RequestState<'_>,
    ) -> Result<Stored, Refusal> {
        let busy = || Refusal::of_append(&ApiError::too_many_requests());
        let (stream, records) = (stream_name(topic)?, records.unwrap_or_default());
        let (log, sent_bytes) = (user.log(&stream, index), records.len());
        let (server, account) = (&user.server.jetstream.server, &user.account.name);
        if server.directory().passive_stream(account, Some(&stream)).is_some() {
            server.router().note_misdirected(account, &stream, user.client.cid);
        }
        // Before any refusal: a batch counts most if it fails.
        let producer =
            Batch::producer(&records).map(|(id, epoch, sequence)| ProducerBatch { id, epoch, sequence });
        let (follows_first, is_stored) =
            producer.map(|batch| self.note_batch((stream.clone(), index), batch)).unzip();
        let follows_first = follows_first == Some(true);
        let log = log?;
        let config = &log.stream().config;
        let limit = config
            .topic_config("max.message.bytes")
            .and_then(|limit| limit.parse().ok())
            .unwrap_or(MESSAGE_BYTES_DEFAULT);
        if sent_bytes > limit {
            return Err(Refusal::new(
                Code::MessageTooLarge,
                format_args!("the batch has {sent_bytes} bytes, and max.message.bytes is {limit}"),
            ));
        }
        let extra_copies = if *acks == ACKS_ALL { ExtraCopies::of(&user.server, &log)? } else { None };
        if *decompressed > REQUEST_BYTES_MAX {
            return Err(busy());
        }
        let batch = Batch::decode(records);
        *decompressed += batch.as_ref().map_or(RECORD_BYTES_MAX, Batch::record_bytes);
        let batch = batch.map_err(|error| Refusal::new(error.code(), error))?;
        let (mut ticket, mut enlist) = (None, None);
        if let Some(ProducerBatch { id, epoch, .. }) = producer.filter(|_| batch.is_transactional) {
            let name = transactional_id.ok_or_else(|| {
                Refusal::new(
                    Code::TransactionalIdAuthorizationFailed,
                    "a transactional batch needs a transactional id",
                )
            })?;
            log.check_transactional().map_err(|error| Refusal::of_append(&error))?;
            // The permission is for the name, so the producer's id alone must not do.
            ticket = log.open_ticket(id, epoch).filter(|ticket| ticket.name == name);
            enlist = ticket.is_none().then(|| Enlist {
                name: name.to_owned(),
                producer: id,
                epoch,
                topic: topic.to_owned(),
                partition: index,
                adds: *version >= ADDS_PARTITIONS_SINCE,
            });
        }
        let timestamps = Timestamps::of(config, server.clock().now().millis());
        let messages = messages(user, config, &batch, timestamps)?;
        let (count, bytes) = (messages.items.len() as u64, messages.chunk.len());
        let reserved = Arc::clone(&user.account.record_budget)
            .try_acquire_many_owned(bytes as u32)
            .map_err(|_| busy())?;
        *received += TrafficCount { msgs: count, bytes: bytes as u64 };
        let produced = user.account.metrics.produced.clone();
        let run = Run { messages, producer, follows_first, is_published: true, ticket, is_free: false };
        let appended = if let Some(enlist) = enlist {
            self.has_deferred = true;
            append_after(Arc::clone(user), enlist, log, run).right_future()
        } else {
            append(&log, run).left_future()
        };
        let stored = async move {
            let outcome = appended.await;
            drop(reserved);
            let first = outcome?;
            if let Some(is_stored) = &is_stored {
                is_stored.store(true, Ordering::Relaxed);
            }
            if let Some(copies) = extra_copies {
                copies.confirm().await?;
            }
            produced.increment(count);
            Ok(PartitionProduceResponse::default()
                .with_base_offset(offset(first))
                .with_log_append_time_ms(timestamps.append_time()))
        };
        Ok(stored.boxed())
    }

    /// Returns whether the batch follows one that is not stored, and the flag to set when it is stored itself.
    ///
    /// A stream takes any batch of a producer that it does not know, or whose last batches a failover has lost. This keeps it
    /// from taking one while the one before, which has failed, is on its way back to the client.
    fn note_batch(&mut self, partition: (String, i32), batch: ProducerBatch) -> (bool, Arc<AtomicBool>) {
        let last = self.last_batches.get(&partition);
        let follows =
            last.is_some_and(|last| batch.is_after(last.batch) && !last.is_stored.load(Ordering::Relaxed));
        let is_stored = Arc::new(AtomicBool::new(false));
        if last.is_some() || self.last_batches.len() < LAST_BATCHES_MAX {
            let last = LastBatch { batch, arrived_at: clock::ticks(), is_stored: Arc::clone(&is_stored) };
            self.last_batches.insert(partition, last);
        }
        (follows, is_stored)
    }

    /// Whether a later request could overtake the last one, unless it waits for that one's response.
    pub(crate) fn take_deferred(&mut self) -> bool {
        std::mem::take(&mut self.has_deferred)
    }

    pub(crate) fn expire(&mut self) {
        self.last_batches.retain(|_, last| clock::since(last.arrived_at) < LAST_BATCH_MEMORY);
    }
}

/// Counts a batch that is refused for its contents, or for too few replicas, before it reaches its log.
fn note_refused(user: &User, topic: &str, partition: i32, refusal: &Refusal) {
    if matches!(
        refusal.code,
        Code::MessageTooLarge
            | Code::InvalidRecord
            | Code::InvalidTimestamp
            | Code::CorruptMessage
            | Code::NotEnoughReplicas
    ) && let Some(reason) = &refusal.message
        && let Ok(log) = stream_name(topic).and_then(|stream| user.log(&stream, partition))
    {
        log.note_refused(reason.as_str());
    }
}

fn append(log: &Log, run: Run) -> impl Future<Output = Result<Seq, Refusal>> + use<> {
    log.append(run).map(|outcome| outcome.map_err(|error| Refusal::of_append(&error)))
}

/// Appends a run once the coordinator names its transaction. A task does that, because the partitions of a
/// request are awaited one by one.
fn append_after(
    user: Arc<User>,
    request: Enlist,
    log: Log,
    mut run: Run,
) -> impl Future<Output = Result<Seq, Refusal>> {
    let task = tasks::spawn("deferred Kafka batch", async move {
        let (name, adds) = (request.name.clone(), request.adds);
        let id = transactions::enlist(&user.server, &user.account.name, request).await;
        run.ticket = Some(Ticket { id: id.map_err(Refusal::of_enlistment)?, name });
        // Under KIP-890 each transaction has a new epoch, so even a producer that the stream does not know starts at 0.
        if let Some(batch) = run.producer.filter(|batch| adds && batch.sequence > 0 && !run.follows_first)
            && log.producers().iter().all(|known| known.id != batch.id)
        {
            return Err(Refusal::of_append(&ApiError::producer_out_of_order(batch.sequence)));
        }
        append(&log, run).await
    });
    let unknown = || Err(Refusal::of_append(&ApiError::publish_outcome_unknown()));
    task.map(move |outcome| outcome.ok().flatten().unwrap_or_else(unknown))
}

/// The records of a batch as messages of a stream.
fn messages(
    user: &User,
    config: &StreamConfig,
    batch: &Batch,
    timestamps: Timestamps,
) -> Result<Inbound, Refusal> {
    let Some(first_subject) = config.subjects.first() else {
        let of_standby =
            config.standby_of().map(|site| Refusal::of_append(&ApiError::stream_is_standby(site)));
        return Err(of_standby.unwrap_or_else(|| {
            Refusal::new(Code::InvalidRecord, "the stream has no subjects, so it takes no records")
        }));
    };
    let (default, compaction) = (default_subject(first_subject), Compaction::of(config).ok().flatten());
    let may_use_default = user.may_publish(default.as_bytes());
    let is_captured = |named: &&[u8]| {
        named.len() <= SUBJECT_BYTES_MAX
            && subject::is_valid_literal(named)
            && str::from_utf8(named).is_ok()
            && config.subjects.iter().any(|filter| subject::matches(filter.as_bytes(), named))
    };
    let expected = batch.record_bytes() + batch.count() * (default.len() + HEADER_BYTES);
    let (mut chunk, mut items) =
        (Vec::with_capacity(expected.min(RUN_BYTES_MAX)), Vec::with_capacity(batch.count()));
    let (mut header, mut keyed) = (Vec::with_capacity(2 * HEADER_BYTES), Vec::new());
    for record in batch.records() {
        let own = match (&compaction, record.key) {
            (None, _) => record.header(message::SUBJECT).filter(is_captured),
            (Some(_), None) => {
                return Err(Refusal::new(
                    Code::InvalidRecord,
                    "a compacted topic takes no record without a key",
                ));
            }
            (Some(compaction), Some(key)) => Some(compaction.subject_of_key(key, &mut keyed)),
        };
        let (subject, payload) = (own.unwrap_or(default.as_bytes()), record.value.unwrap_or_default());
        if !own.map_or(may_use_default, |own| user.may_publish(own)) {
            return Err(forbidden(subject));
        }
        header.clear();
        write_header_block(&Record { timestamp: timestamps.admit(record.timestamp)?, ..record }, &mut header);
        if header.len() + payload.len() > user.max_payload {
            return Err(Refusal::new(
                Code::MessageTooLarge,
                format_args!("a record exceeds max_payload, {} bytes", user.max_payload),
            ));
        }
        items.push(InboundItem::append(
            &mut chunk,
            MessageRef { subject, header: &header, payload, reply: b"" },
        ));
        if chunk.len() > RUN_BYTES_MAX {
            return Err(Refusal::new(
                Code::MessageTooLarge,
                format_args!("the batch takes over {} MiB as messages", RUN_BYTES_MAX >> 20),
            ));
        }
    }
    Ok(Inbound { chunk: chunk.into(), items })
}

type Partitions = Vec<(i32, Result<Stored, Refusal>)>;

/// `header` is `None` with `acks=0`. Only a disconnect then makes the producer notice an error.
async fn respond(
    user: Arc<User>,
    header: Option<Header>,
    topics: Vec<(TopicName, Partitions)>,
) -> Result<Reply, Closed> {
    let (mut responses, mut failure) = (Vec::with_capacity(topics.len()), None);
    for (name, partitions) in topics {
        let mut topic = TopicProduceResponse::default().with_name(name);
        for (index, stored) in partitions {
            let response = async { stored?.await }.await.unwrap_or_else(|refusal| {
                user.account.metrics.failed_batches.increment(1);
                let Refusal { code, message } = failure.insert(refusal).clone();
                PartitionProduceResponse::default()
                    .with_base_offset(-1)
                    .with_error_code(code.code())
                    .with_error_message(message)
            });
            topic.partition_responses.push(response.with_index(index));
        }
        responses.push(topic);
    }
    match (header, failure) {
        (Some(header), _) => Reply::new(&header, &ProduceResponse::default().with_responses(responses)),
        (None, None) => Ok(Reply::default()),
        (None, Some(Refusal { code, message })) => Err(Closed::because(
            CloseReason::ProtocolViolation,
            format_args!("a batch with acks=0 failed with {code:?} {}", message.unwrap_or_default()),
        )),
    }
}

/// For a producer without a transactional id. Ids are random, so servers and sites need no allocator.
pub(super) fn init_producer_id() -> InitProducerIdResponse {
    InitProducerIdResponse::default().with_producer_id(rand::random_range(1..=i64::MAX).into())
}
