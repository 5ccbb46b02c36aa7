//! Hot path: tells consumers when a connection that has pulled from them closes. A pull costs one lookup, under a lock that few
//! connections share. So do the acks for one consumer in a read chunk, which are also copied once.
//!
//! A worker is a connection's number, offset at random so that it is unique among servers and their restarts. A pull or an
//! ack carries it in place of a header.
//! The owner does not know a consumer's options, so it reports to all of them.

use std::collections::BTreeMap;
use std::hash::BuildHasher;
use std::sync::Arc;
use std::time::Duration;

use foldhash::fast::RandomState;
use levee_protocol::api::{AckKind, AckReply};
use levee_protocol::ids::{AccountName, ConsumerName, GroupId, StreamName};
use levee_protocol::topic::PartitionName;
use levee_router::{Arrival, ClientInfo, Inbound, InboundItem, MessageRef, WorkerView};
use levee_runtime::clock;
use parking_lot::Mutex;

use super::Pulls;
use super::kept::Pull;
use crate::consumer::subjects::addressee;

// These end the subjects of reports. No client can publish to a subject with a space.
const CLOSED: &str = ".worker closed";
const SENT_AWAY: &str = ".worker sent away";
const RECONNECTED: &str = ".worker reconnected";
/// The most consumers that are kept for one connection. The one that it has pulled from least recently is evicted.
const CONSUMERS_MAX: usize = 1024;
const SHARDS: usize = 32;

/// What a consumer is told about a worker.
#[derive(Clone, Copy)]
pub(in crate::consumer) enum WorkerReport {
    /// Its connection has closed.
    Closed(u64),
    /// Its connection has closed because its server stops.
    SentAway(u64),
    /// Another partition has recognized its client on a new connection.
    Reconnected { worker: u64, successor: u64 },
}

/// The consumers from which this node's connections have pulled.
pub(super) struct Workers {
    offset: u64,
    hasher: RandomState,
    shards: [Mutex<BTreeMap<u64, Worker>>; SHARDS],
}

#[derive(Default)]
struct Worker {
    /// Whether it has pulled, or has sent a progress ack.
    is_worker: bool,
    /// By the hash of their names, so that a lookup allocates nothing.
    consumers: BTreeMap<u64, Pulled>,
}

struct Pulled {
    account: AccountName,
    stream: StreamName,
    consumer: ConsumerName,
    /// The [`clock::ticks`] of the last pull or ack.
    used: u64,
    /// The hash of the reply subject of the last request that the connection has sent itself.
    reply: Option<u64>,
}

impl Workers {
    /// `offset` is random, and below half of its range.
    pub(super) fn new(offset: u64) -> Self {
        Self { offset, hasher: RandomState::default(), shards: std::array::from_fn(|_| Mutex::default()) }
    }

    fn shard(&self, cid: u64) -> &Mutex<BTreeMap<u64, Worker>> {
        &self.shards[cid as usize % SHARDS]
    }

    /// Whether the connection of one of this node's workers is open.
    pub(super) fn is_connected(&self, worker: u64) -> bool {
        let cid = worker.wrapping_sub(self.offset);
        self.shard(cid).lock().contains_key(&cid)
    }

    fn key(&self, from: &ClientInfo, names: (&str, &str)) -> u64 {
        self.hasher.hash_one((from.account.as_str(), names))
    }

    /// Whether a connection's last request to a consumer had this reply subject.
    pub(super) fn has_pulled_to(&self, from: &ClientInfo, names: (&str, &str), reply: &[u8]) -> bool {
        let by_cid = self.shard(from.cid).lock();
        let pulled = by_cid.get(&from.cid).and_then(|worker| worker.consumers.get(&self.key(from, names)));
        pulled.is_some_and(|pulled| pulled.reply == Some(self.hasher.hash_one(reply)))
    }

    /// Records that a connection uses a consumer, with the reply subject if it has sent a request. Returns its worker, unless it
    /// is a link or this process.
    pub(super) fn record(&self, from: &ClientInfo, names: (&str, &str), reply: Option<&[u8]>) -> Option<u64> {
        self.record_with(from, names, reply, |worker| worker.is_worker = true)
    }

    fn record_with(
        &self,
        from: &ClientInfo,
        (stream, consumer): (&str, &str),
        reply: Option<&[u8]>,
        update: impl FnOnce(&mut Worker),
    ) -> Option<u64> {
        if !from.is_session() {
            return None;
        }
        let (key, reply) = (self.key(from, (stream, consumer)), reply.map(|it| self.hasher.hash_one(it)));
        let used = clock::ticks();
        let mut by_cid = self.shard(from.cid).lock();
        let worker = by_cid.entry(from.cid).or_default();
        update(worker);
        let consumers = &mut worker.consumers;
        if let Some(pulled) = consumers.get_mut(&key) {
            pulled.used = used;
            pulled.reply = reply.or(pulled.reply);
        } else {
            let (stream, consumer) = (StreamName::parse(stream).ok()?, ConsumerName::parse(consumer).ok()?);
            if consumers.len() >= CONSUMERS_MAX {
                let oldest = *consumers.iter().min_by_key(|(_, pulled)| pulled.used)?.0;
                consumers.remove(&oldest);
            }
            consumers.insert(key, Pulled { account: from.account.clone(), stream, consumer, used, reply });
        }
        Some(self.offset + from.cid)
    }
}

impl Pulls {
    /// Whether an open connection has pulled, or has sent a progress ack.
    pub fn is_worker(&self, cid: u64) -> bool {
        self.workers.shard(cid).lock().get(&cid).is_some_and(|worker| worker.is_worker)
    }

    /// Visits each consumer that an open connection has used. `visit` runs under a lock that pulls take.
    pub fn visit_workers(&self, visit: &mut dyn FnMut(WorkerView<'_>)) {
        let now = clock::ticks();
        for shard in &self.workers.shards {
            for (&cid, worker) in &*shard.lock() {
                for Pulled { account, stream, consumer, used, .. } in worker.consumers.values() {
                    let idle = Duration::from_nanos(now.saturating_sub(*used));
                    visit(WorkerView {
                        cid,
                        account,
                        stream: stream.as_str(),
                        consumer: consumer.as_str(),
                        idle,
                    });
                }
            }
        }
    }

    /// Whether a request's connection is known to have closed.
    pub(super) fn has_closed(&self, pull: &Pull) -> bool {
        pull.worker().is_some_and(|worker| !self.workers.is_connected(worker))
    }

    /// Whether a request without a subscriber is unwanted, because the connection that sent it is still open.
    pub(super) fn is_cancelled(&self, pull: &Pull) -> bool {
        !pull.is_resumed && pull.worker().is_some_and(|worker| self.workers.is_connected(worker))
    }

    /// Reports a closed connection to the leaders of the consumers that it has used. It follows that connection's acks.
    /// Its waiting requests are taken back.
    pub fn on_disconnect(self: &Arc<Self>, cid: u64) {
        let Some(closed) = self.workers.shard(cid).lock().remove(&cid) else { return };
        let worker = self.workers.offset + cid;
        let report = if self.sends_clients_away() {
            WorkerReport::SentAway(worker)
        } else {
            WorkerReport::Closed(worker)
        };
        for Pulled { account, stream, consumer, .. } in closed.consumers.values() {
            if let Some(group) = self.directory.group(account, stream.as_str()) {
                self.report_worker(account, group, consumer, report);
                if self.whole.lock().has_any(group) {
                    self.review(group);
                }
            } else if let Some(partitions) = self.directory.partitions(account, stream.as_str()) {
                partitions
                    .groups
                    .iter()
                    .flatten()
                    .for_each(|group| self.report_worker(account, *group, consumer, report));
            }
        }
    }

    /// Tells the other partitions of a consumer that a worker's client has reconnected, because it may have their messages too.
    pub(crate) fn report_reconnect(
        self: &Arc<Self>,
        account: &AccountName,
        group: GroupId,
        consumer: &ConsumerName,
        (worker, successor): (u64, u64),
    ) {
        let Some(partitions) = self.directory.siblings(group) else { return };
        for other in partitions.groups.iter().flatten().filter(|other| **other != group) {
            self.report_worker(account, *other, consumer, WorkerReport::Reconnected { worker, successor });
        }
    }

    /// A copy of a client's acks that name their worker, unless the client is a link or this process.
    pub fn name_worker(&self, from: &ClientInfo, acks: &Inbound) -> Option<Inbound> {
        // Flow control responses need their own headers.
        let is_ack = |item: &InboundItem| acks.subject(item).starts_with(AckReply::PREFIX.as_bytes());
        if !from.is_session() || !acks.items.iter().any(is_ack) {
            return None;
        }
        let (mut chunk, mut items) = (Vec::new(), Vec::with_capacity(acks.items.len()));
        let (mut recorded, mut named) = (None, worker_header(None));
        for item in &acks.items {
            let (subject, reply, payload) = (acks.subject(item), acks.reply(item), acks.payload(item));
            let is_progress = matches!(AckKind::parse(payload), AckKind::InProgress);
            let usage = addressee(subject).filter(|_| is_ack(item)).map(|names| (names, is_progress));
            if let Some(((stream, consumer), _)) = usage.filter(|_| usage != recorded) {
                let names = (self.whole_stream(&from.account, stream), consumer);
                named = worker_header(
                    self.workers.record_with(from, names, None, |it| it.is_worker |= is_progress),
                );
                recorded = usage;
            }
            let header = if usage.is_some() { &named[..] } else { acks.header(item) };
            items.push(InboundItem::append(&mut chunk, MessageRef { subject, reply, header, payload }));
        }
        Some(Inbound { chunk: chunk.into(), items })
    }

    /// The stream that a partition belongs to. A worker that reconnects gets its messages in all partitions back, so all must
    /// learn of its end.
    fn whole_stream<'a>(&self, account: &AccountName, name: &'a str) -> &'a str {
        let stream = PartitionName::parse(name).map(|partition| partition.stream);
        stream.filter(|stream| self.directory.partitions(account, stream).is_some()).unwrap_or(name)
    }

    /// The report travels as a flow control response, so it stays in order with acks, and waits for the next leader as they do.
    fn report_worker(
        self: &Arc<Self>,
        account: &AccountName,
        group: GroupId,
        consumer: &ConsumerName,
        report: WorkerReport,
    ) {
        let Some(stream) = self.directory.name(group) else { return };
        let (ending, workers) = match report {
            WorkerReport::Closed(worker) => (CLOSED, vec![worker]),
            WorkerReport::SentAway(worker) => (SENT_AWAY, vec![worker]),
            WorkerReport::Reconnected { worker, successor } => (RECONNECTED, vec![worker, successor]),
        };
        let subject = format!("$JS.FC.{stream}.{consumer}{ending}");
        let header: Vec<u8> = workers.into_iter().flat_map(u64::to_le_bytes).collect();
        let report = Inbound::one(MessageRef {
            subject: subject.as_bytes(),
            header: &header,
            ..MessageRef::default()
        });
        self.route_acks(account, group, &report, Arrival::Client);
    }
}

impl WorkerReport {
    /// `None` for a flow control response.
    pub(in crate::consumer) fn parse(subject: &[u8], header: &[u8]) -> Option<Self> {
        let (worker, rest) = header.split_at_checked(size_of::<u64>())?;
        let (worker, ends_with) =
            (parse_worker(worker)?, |ending: &str| subject.ends_with(ending.as_bytes()));
        if ends_with(CLOSED) {
            Some(Self::Closed(worker))
        } else if ends_with(SENT_AWAY) {
            Some(Self::SentAway(worker))
        } else if ends_with(RECONNECTED) {
            Some(Self::Reconnected { worker, successor: parse_worker(rest)? })
        } else {
            None
        }
    }
}

pub(super) fn worker_header(worker: Option<u64>) -> [u8; 8] {
    worker.unwrap_or(0).to_le_bytes()
}

/// The worker in the header of a pull or an ack.
pub(in crate::consumer) fn parse_worker(header: &[u8]) -> Option<u64> {
    header.try_into().ok().map(u64::from_le_bytes).filter(|worker| *worker != 0)
}
