//! Hot path: tells consumers when a connection that has pulled from them closes. A pull costs one lookup, under a lock that few
//! connections share.
//!
//! A worker is a connection's number, offset at random so that it is unique among servers and their restarts. A pull or a
//! progress ack carries it in place of a header, which earlier releases ignore.
//! The owner does not know a consumer's options, so it reports to all of them.

use std::collections::BTreeMap;
use std::hash::BuildHasher;
use std::sync::Arc;

use foldhash::fast::RandomState;
use levee_protocol::api::AckKind;
use levee_protocol::feature_level::FeatureLevel;
use levee_protocol::ids::{AccountName, ConsumerName, GroupId, StreamName};
use levee_router::{Arrival, ClientInfo, Inbound, InboundItem, MessageRef};
use parking_lot::Mutex;

use super::Pulls;
use super::kept::Pull;
use crate::consumer::subjects::addressee;

/// Ends the subject of a report. No client can publish to a subject with a space.
const CLOSED: &str = ".worker closed";
/// The most consumers that are kept for one connection. The one that it has pulled from least recently is evicted.
const CONSUMERS_MAX: usize = 1024;
const SHARDS: usize = 32;

/// The consumers from which this node's connections have pulled.
pub(super) struct Workers {
    offset: u64,
    hasher: RandomState,
    shards: [Mutex<BTreeMap<u64, Worker>>; SHARDS],
}

#[derive(Default)]
struct Worker {
    pulls: u64,
    /// By the hash of their names, so that a lookup allocates nothing.
    consumers: BTreeMap<u64, Pulled>,
}

struct Pulled {
    account: AccountName,
    stream: StreamName,
    consumer: ConsumerName,
    /// The value of [`Worker::pulls`] at the last pull.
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
    pub(super) fn record(
        &self,
        from: &ClientInfo,
        (stream, consumer): (&str, &str),
        reply: Option<&[u8]>,
    ) -> Option<u64> {
        if !from.is_session() {
            return None;
        }
        let (key, reply) = (self.key(from, (stream, consumer)), reply.map(|it| self.hasher.hash_one(it)));
        let mut by_cid = self.shard(from.cid).lock();
        let Worker { pulls, consumers } = by_cid.entry(from.cid).or_default();
        *pulls += 1;
        if let Some(pulled) = consumers.get_mut(&key) {
            pulled.used = *pulls;
            pulled.reply = reply.or(pulled.reply);
        } else {
            let (stream, consumer) = (StreamName::parse(stream).ok()?, ConsumerName::parse(consumer).ok()?);
            if consumers.len() >= CONSUMERS_MAX {
                let oldest = *consumers.iter().min_by_key(|(_, pulled)| pulled.used)?.0;
                consumers.remove(&oldest);
            }
            consumers
                .insert(key, Pulled { account: from.account.clone(), stream, consumer, used: *pulls, reply });
        }
        Some(self.offset + from.cid)
    }
}

impl Pulls {
    /// Whether an open connection has pulled.
    #[doc(hidden)]
    pub fn is_worker(&self, cid: u64) -> bool {
        self.workers.shard(cid).lock().contains_key(&cid)
    }

    /// Whether a request's connection is known to have closed.
    pub(super) fn has_closed(&self, pull: &Pull) -> bool {
        pull.worker().is_some_and(|worker| !self.workers.is_connected(worker))
    }

    /// Whether a request without a subscriber is unwanted, because the connection that sent it is still open.
    pub(super) fn is_cancelled(&self, pull: &Pull) -> bool {
        !pull.is_resumed && pull.worker().is_some_and(|worker| self.workers.is_connected(worker))
    }

    /// Reports a closed connection to the leaders of the consumers that it has pulled from. It follows that connection's acks.
    /// Its waiting requests are taken back.
    #[doc(hidden)]
    pub fn on_disconnect(self: &Arc<Self>, cid: u64) {
        let Some(closed) = self.workers.shard(cid).lock().remove(&cid) else { return };
        let worker = self.workers.offset + cid;
        for Pulled { account, stream, consumer, .. } in closed.consumers.values() {
            if let Some(group) = self.directory.group(account, stream.as_str()) {
                self.report_disconnect(account, group, consumer, worker);
                if self.whole.lock().has_any(group) {
                    self.review(group);
                }
            } else if let Some(partitions) = self.directory.partitions(account, stream.as_str()) {
                partitions
                    .groups
                    .iter()
                    .flatten()
                    .for_each(|group| self.report_disconnect(account, *group, consumer, worker));
            }
        }
    }

    /// A copy of a client's acks in which the progress acks name their worker, if there are any.
    #[doc(hidden)]
    pub fn name_worker(&self, from: &ClientInfo, acks: &Inbound) -> Option<Inbound> {
        let is_progress =
            |item: &InboundItem| matches!(AckKind::parse(acks.payload(item)), AckKind::InProgress);
        if !acks.items.iter().any(is_progress) {
            return None;
        }
        let (mut chunk, mut items) = (Vec::new(), Vec::new());
        for item in &acks.items {
            let (subject, reply, payload) = (acks.subject(item), acks.reply(item), acks.payload(item));
            let worker = is_progress(item).then(|| {
                worker_header(addressee(subject).and_then(|names| self.workers.record(from, names, None)))
            });
            let header = worker.as_ref().map_or_else(|| acks.header(item), |worker| &worker[..]);
            items.push(InboundItem::append(&mut chunk, MessageRef { subject, reply, header, payload }));
        }
        Some(Inbound { chunk: chunk.into(), items })
    }

    /// The report travels as a flow control response, so it stays in order with acks, and waits for the next leader as they do.
    fn report_disconnect(
        self: &Arc<Self>,
        account: &AccountName,
        group: GroupId,
        consumer: &ConsumerName,
        worker: u64,
    ) {
        let Some(stream) = self.directory.name(group) else { return };
        let (subject, header) = (format!("$JS.FC.{stream}.{consumer}{CLOSED}"), worker_header(Some(worker)));
        let report = Inbound::one(MessageRef {
            subject: subject.as_bytes(),
            header: &header,
            ..MessageRef::default()
        });
        let connection = self.directory.leader(group).and_then(|leader| self.peers.connection(leader));
        if connection.is_none_or(|it| it.level >= FeatureLevel::V5) {
            self.route_acks(account, group, &report, Arrival::Client);
        }
    }
}

/// The worker, if this message reports its disconnect.
pub(in crate::consumer) fn parse_disconnect(subject: &[u8], header: &[u8]) -> Option<u64> {
    parse_worker(header).filter(|_| subject.ends_with(CLOSED.as_bytes()))
}

pub(super) fn worker_header(worker: Option<u64>) -> [u8; 8] {
    worker.unwrap_or(0).to_le_bytes()
}

/// The worker in the header of a pull or a progress ack.
pub(in crate::consumer) fn parse_worker(header: &[u8]) -> Option<u64> {
    header.try_into().ok().map(u64::from_le_bytes).filter(|worker| *worker != 0)
}
