//! Does what the Kafka port does with a request, without its sockets and permissions: `groups/driver.rs`, `groups/transactions.rs`
//! and `api/produce.rs` of `levee-kafka`. The coordinator, the logs and the calls between servers are the product's.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use kafka_protocol::ResponseError;
use levee_jetstream::JetStream;
use levee_kafka_groups::{
    Access, Caller, Coordinator, Decision, Effects, Enlist, PartitionLog, Request, Resolve, Response, Topic,
    Topics, Write,
};
use levee_protocol::api::site::Role;
use levee_protocol::api::{ApiError, code};
use levee_protocol::feed::Lineage;
use levee_protocol::ids::{AccountName, GroupId, Seq};
use levee_protocol::topic::{GROUPS_STREAM, ProducerBatch};
use levee_protocol::transaction::{Ticket, TransactionId, Verdict};
use levee_replica::log::{self, Log, Position, Run};
use levee_router::{Inbound, InboundItem, MessageRef};
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use uuid::Uuid;

use super::{OUTPUTS, Pipeline, TOPICS};
use crate::host::Site;
use crate::injected_bug::InjectedBug;
use crate::node::Process;
use crate::streams::Stream;

const TICK_INTERVAL: Duration = Duration::from_millis(100);
const PAGE_BYTES: usize = 1 << 20;
/// A standby recognizes a producer's batch only in a record that begins like this.
const RECORD_HEADER: &[u8] = b"NATS/1.0\r\nKafka-Timestamp: 1\r\n\r\n";

/// The queue of the latest coordinator on each host.
#[derive(Default)]
pub(super) struct Coordinators(Mutex<BTreeMap<&'static str, mpsc::UnboundedSender<Call>>>);

/// A request, its version, and the sender of its response.
type Call = (Request, i16, oneshot::Sender<Response>);

/// A transactional batch.
#[derive(Clone, Debug)]
pub(super) struct Batch {
    pub(super) name: &'static str,
    pub(super) topic: &'static str,
    pub(super) producer: ProducerBatch,
    pub(super) payloads: Vec<String>,
    /// Whether it adds its partition to the transaction (KIP-890).
    pub(super) adds: bool,
}

/// Why a request has failed.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Failure {
    Retriable,
    /// The producer must start over.
    Fatal,
}

/// What a fetch has returned.
pub(super) struct Fetched {
    pub(super) lineage: Lineage,
    pub(super) records: Vec<(Seq, Bytes)>,
    pub(super) through: Seq,
}

/// The topics as one server knows them.
#[derive(Default)]
struct Catalog(BTreeMap<&'static str, Position>);

struct Unrestricted;

impl Pipeline {
    /// Passes a request to a server that claims to be the coordinator. `None` without a response.
    pub(super) async fn coordinate(&self, site: Site, request: Request, version: i16) -> Option<Response> {
        let process = self.leading(site, GROUPS_STREAM)?;
        let (respond, response) = oneshot::channel();
        {
            let mut queues = self.coordinators.0.lock();
            if queues.get(process.host.name).is_none_or(mpsc::UnboundedSender::is_closed) {
                let (queue, calls) = mpsc::unbounded_channel();
                let (seed, bug) = (self.world.next_id(), self.world.plan.injected_bug);
                process.executor.handle.spawn(drive(Arc::clone(&process.jetstream), calls, seed, bug));
                queues.insert(process.host.name, queue);
            }
            queues[process.host.name].send((request, version, respond)).ok()?;
        }
        drop(process);
        response.await.ok()
    }

    /// `delay` passes between the coordinator's permission and the append, during which the transaction may end.
    pub(super) async fn produce(&self, site: Site, batch: Batch, delay: Duration) -> Result<(), Failure> {
        let Batch { name, topic, producer, payloads, adds } = batch;
        let ProducerBatch { id, epoch, .. } = producer;
        let open = self.on_leader(site, topic, move |log| async move { Some(log.open_ticket(id, epoch)) });
        let ticket = match open.await.ok_or(Failure::Retriable)? {
            Some(ticket) => ticket,
            None => {
                let (name, topic) = (name.to_owned(), topic.to_owned());
                let enlist = Enlist { name: name.clone(), producer: id, epoch, topic, partition: 0, adds };
                match self.coordinate(site, Request::Enlist(enlist), 0).await {
                    Some(Response::Enlist(id)) => {
                        Ticket { id: id.map_err(|error| Failure::of(error.code()))?, name }
                    }
                    _ => return Err(Failure::Retriable),
                }
            }
        };
        sleep(delay).await;
        let messages = messages(RECORD_HEADER, payloads.iter().map(|payload| (topic, payload.as_bytes())));
        let (producer, ticket) = (Some(producer), Some(ticket));
        let run = Run { messages, producer, ticket, is_published: true, ..Run::default() };
        let appended = self.on_leader(site, topic, |log| async move { Some(log.append(run).await) }).await;
        appended.ok_or(Failure::Retriable)?.map(drop).map_err(|error| match error.err_code {
            code::TRANSACTION_ENDED
            | code::TRANSACTION_REQUIRED
            | code::PRODUCER_EPOCH_STALE
            | code::PRODUCER_OUT_OF_ORDER => Failure::Fatal,
            _ => Failure::Retriable,
        })
    }

    /// A fetch with `read_committed`.
    pub(super) async fn fetch(&self, site: Site, topic: &str, from: Seq) -> Option<Fetched> {
        let is_dirty = self.world.plan.injected_bug == InjectedBug::FetchesReadUncommitted;
        let fetched = self.on_leader(site, topic, move |log| async move {
            let (lineage, mut records) = (log.position()?.lineage, Vec::new());
            let page = if is_dirty {
                log.read_uncommitted(from..=Seq(u64::MAX), PAGE_BYTES, |seq, record| {
                    records.push((seq, Bytes::copy_from_slice(record.payload)))
                })
                .await
            } else {
                log.read(from..=Seq(u64::MAX), PAGE_BYTES, |seq, record| {
                    records.push((seq, Bytes::copy_from_slice(record.payload)))
                })
                .await
            };
            let through = page.ok()?.through;
            (log.position()?.lineage == lineage).then_some(Fetched { lineage, records, through })
        });
        fetched.await
    }

    /// Asks about every open transaction. That also keeps a coordinator running, for the timeouts.
    pub(super) async fn end_orphans(self: Arc<Self>, site: Site) {
        loop {
            sleep(Duration::from_secs(1)).await;
            for topic in TOPICS {
                let open = self.on_leader(site, topic, |log| async move { Some(log.open_transactions()) });
                for open in open.await.unwrap_or_default() {
                    let (name, id) = (open.name, open.id);
                    let request = Request::Resolve(Resolve { name, id, aborts: false });
                    if let Some(Response::Resolve(Ok(Some(verdict)))) =
                        self.coordinate(site, request, 0).await
                    {
                        let end = move |log: Log| async move { log.end_transaction(id, verdict).await.ok() };
                        self.on_leader(site, topic, end).await;
                    }
                }
            }
        }
    }

    /// Any server that claims to lead a stream, so also a deposed one.
    fn leading(&self, site: Site, stream: &str) -> Option<Arc<Process>> {
        let leaders = self.world.replicas(site, stream).into_iter().filter(Stream::leads);
        self.rng().choose(leaders.map(|leader| leader.process).collect())
    }

    async fn on_leader<T: Send + 'static, F: Future<Output = Option<T>> + Send + 'static>(
        &self,
        site: Site,
        stream: &str,
        work: impl FnOnce(Log) -> F + Send + 'static,
    ) -> Option<T> {
        let task = {
            let (process, stream) = (self.leading(site, stream)?, stream.to_owned());
            let jetstream = Arc::clone(&process.jetstream);
            process.executor.handle.spawn(async move { work(open(&jetstream, &stream)?).await })
        };
        task.await.ok()?
    }
}

impl Failure {
    /// How a client takes an error code of the coordinator.
    pub(super) fn of(code: i16) -> Self {
        let retriable = [
            ResponseError::ConcurrentTransactions,
            ResponseError::CoordinatorLoadInProgress,
            ResponseError::UnstableOffsetCommit,
        ];
        if retriable.iter().any(|error| error.code() == code) { Self::Retriable } else { Self::Fatal }
    }
}

/// Runs a coordinator for as long as its server leads the groups' stream, and may write to it.
async fn drive(
    jetstream: Arc<JetStream>,
    mut queue: mpsc::UnboundedReceiver<Call>,
    seed: u64,
    bug: InjectedBug,
) -> Option<()> {
    let log = open(&jetstream, GROUPS_STREAM)?;
    let writable = || log.position().filter(|position| log.is_current() && position.role == Role::Origin);
    let (began, began_ms) = (Instant::now(), jetstream.server.clock().now().millis());
    let now_ms = || began_ms + i64::try_from(began.elapsed().as_millis()).expect("a run is short");
    let (mut coordinator, last_loss) = (Coordinator::new(seed), writable()?.lineage.last_loss());
    let mut last = load(&log, &mut coordinator).await.ok()?;
    coordinator.set_last_loss(last_loss);
    coordinator.start(now_ms());
    let (mut calls, mut delivered, mut deliveries) = (Vec::<Call>::new(), Vec::new(), JoinSet::new());
    let mut catalog = Catalog::default();
    // A write of an earlier coordinator on this server may have been in flight.
    while writable()?.last == last {
        if !calls.is_empty() {
            catalog = Catalog::read(&jetstream).await;
        }
        let has_calls = !calls.is_empty();
        for (request, version, respond) in calls.drain(..) {
            let caller = Caller { version, client_id: "", client_host: "", access: &Unrestricted };
            coordinator.handle(now_ms(), &caller, request, respond, &catalog);
        }
        delivered.drain(..).for_each(|decision| coordinator.complete(now_ms(), &decision, &catalog));
        coordinator.tick(now_ms(), &catalog);
        let is_free = coordinator.has_ended_transaction();
        let Effects { writes, responses } = coordinator.take_effects();
        if !writes.is_empty() {
            let values = writes
                .iter()
                .map(|Write { subject, value }| (&subject[..], value.as_deref().unwrap_or_default()));
            let run = Run { messages: messages(b"", values), is_free, ..Run::default() };
            log.append(run).await.ok()?;
            last.0 += writes.len() as u64;
        } else if has_calls && !log.confirm().await {
            break;
        }
        if has_calls {
            log.until_safe(last).await.ok()?;
        }
        for decision in coordinator.take_decisions() {
            deliveries.spawn(deliver(Arc::clone(&jetstream), decision, bug));
        }
        responses.into_iter().for_each(|(respond, response)| drop(respond.send(response)));
        // All are cancel safe.
        tokio::select! {
            biased;
            Some(Ok(decision)) = deliveries.join_next() => delivered.push(decision),
            _ = queue.recv_many(&mut calls, 64) => {}
            () = sleep(TICK_INTERVAL) => {}
        }
    }
    None
}

async fn load(log: &Log, coordinator: &mut Coordinator<oneshot::Sender<Response>>) -> Result<Seq, ApiError> {
    let mut next = Seq(1);
    loop {
        let read = log.read(next..=Seq(u64::MAX), PAGE_BYTES, |_, record| {
            if !record.payload.is_empty() {
                let subject = String::from_utf8_lossy(record.subject);
                coordinator.load(&subject, record.payload).expect("a coordinator reads what it has stored");
            }
        });
        let page = read.await?;
        if page.through >= page.last {
            return Ok(page.last);
        }
        next = page.through.next();
    }
}

/// Returns when all partitions have the decision.
async fn deliver(jetstream: Arc<JetStream>, decision: Decision, bug: InjectedBug) -> Decision {
    let ends = decision.partitions.iter().map(|(topic, _)| {
        let is_spoiled = bug == InjectedBug::OnePartitionAborts && topic == OUTPUTS[1];
        end(&jetstream, topic, decision.id, if is_spoiled { Verdict::Abort } else { decision.verdict })
    });
    join_all(ends).await;
    decision
}

async fn end(jetstream: &JetStream, topic: &str, id: TransactionId, verdict: Verdict) {
    loop {
        if let Some(group) = group(jetstream, topic)
            && log::end_transaction(&jetstream.host, group, id, verdict).await.is_ok()
        {
            return;
        }
        sleep(TICK_INTERVAL).await;
    }
}

fn group(jetstream: &JetStream, stream: &str) -> Option<GroupId> {
    jetstream.server.directory().group(&AccountName::global(), stream)
}

fn open(jetstream: &JetStream, stream: &str) -> Option<Log> {
    Log::open(&jetstream.host, group(jetstream, stream)?)
}

fn messages<'a>(header: &[u8], messages: impl Iterator<Item = (&'a str, &'a [u8])>) -> Inbound {
    let (mut chunk, mut items) = (Vec::new(), Vec::new());
    for (subject, payload) in messages {
        let message = MessageRef { subject: subject.as_bytes(), reply: b"", header, payload };
        items.push(InboundItem::append(&mut chunk, message));
    }
    Inbound { chunk: chunk.into(), items }
}

impl Catalog {
    async fn read(jetstream: &JetStream) -> Self {
        let known: Vec<(&str, GroupId)> =
            TOPICS.into_iter().filter_map(|topic| Some((topic, group(jetstream, topic)?))).collect();
        let groups: Vec<GroupId> = known.iter().map(|(_, group)| *group).collect();
        let mut positions = log::positions(&jetstream.host, &groups).await;
        Self(
            known.into_iter().filter_map(|(topic, group)| Some((topic, positions.remove(&group)?))).collect(),
        )
    }
}

impl Topics for Catalog {
    fn get(&self, name: &str) -> Option<Topic> {
        let (_, number) = TOPICS.into_iter().zip(1..).find(|(topic, _)| *topic == name)?;
        Some(Topic { id: Uuid::from_u128(number), partitions: 1 })
    }

    fn names(&self) -> Vec<String> {
        TOPICS.map(str::to_owned).into()
    }

    fn revision(&self) -> u64 {
        self.0.values().map(|position| position.lineage.epoch()).sum()
    }

    fn is_known(&self, name: &str) -> bool {
        self.0.contains_key(name)
    }

    fn log(&self, name: &str, _partition: i32) -> Option<PartitionLog<'_>> {
        let Position { lineage, role, last, .. } = self.0.get(name)?;
        let standby_end = (*role == Role::Standby).then_some(last.0.cast_signed());
        Some(PartitionLog { lineage, standby_end, restored_end: 0 })
    }
}

impl Access for Unrestricted {
    fn may_use_group(&self, _: &str) -> bool {
        true
    }

    fn may_read_topic(&self, _: &str) -> bool {
        true
    }
}
