//! Hot path: tells consumers when a connection that has pulled from them closes. A pull costs one lookup, under a lock that few
//! connections share.
//!
//! A worker is a connection's number, offset at random so that it is unique among servers and their restarts. A pull carries it in
//! place of a header, which earlier releases ignore. The owner does not know a consumer's options, so it reports to all of them.

use std::collections::BTreeMap;
use std::hash::BuildHasher;
use std::sync::Arc;

use foldhash::fast::RandomState;
use levee_cluster::kinds::Forward;
use levee_protocol::feature_level::FeatureLevel;
use levee_protocol::ids::{AccountName, ConsumerName, GroupId, StreamName};
use levee_router::{ClientInfo, Inbound, MessageRef};
use parking_lot::Mutex;

use super::Pulls;
use super::kept::Pull;
use crate::consumer::driver::{Request, RequestKind};
use crate::stream::forward;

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

    /// Records a pull. Returns its worker, unless it came over a link or from this process.
    pub(super) fn record(&self, from: &ClientInfo, (stream, consumer): (&str, &str)) -> Option<u64> {
        if !from.is_session() {
            return None;
        }
        let key = self.hasher.hash_one((from.account.as_str(), stream, consumer));
        let mut by_cid = self.shard(from.cid).lock();
        let Worker { pulls, consumers } = by_cid.entry(from.cid).or_default();
        *pulls += 1;
        if let Some(pulled) = consumers.get_mut(&key) {
            pulled.used = *pulls;
        } else {
            let (stream, consumer) = (StreamName::parse(stream).ok()?, ConsumerName::parse(consumer).ok()?);
            if consumers.len() >= CONSUMERS_MAX {
                let oldest = *consumers.iter().min_by_key(|(_, pulled)| pulled.used)?.0;
                consumers.remove(&oldest);
            }
            consumers.insert(key, Pulled { account: from.account.clone(), stream, consumer, used: *pulls });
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

    /// The report travels as a flow control response, which keeps it in order with acks. It is not retried, because the next leader
    /// does not know the worker.
    fn report_disconnect(&self, account: &AccountName, group: GroupId, consumer: &ConsumerName, worker: u64) {
        let Some((leader, stream)) = self.leader(group).zip(self.directory.name(group)) else { return };
        let (subject, header) = (format!("$JS.FC.{stream}.{consumer}{CLOSED}"), worker_header(Some(worker)));
        let report = Inbound::one(MessageRef {
            subject: subject.as_bytes(),
            header: &header,
            ..MessageRef::default()
        });
        if let Some(led) = self.host.upgrade().and_then(|host| host.local_leader(group)) {
            if let Some(driver) = led.leader.consumers.driver(consumer) {
                let _ = driver.take(Request::new(RequestKind::Ack, report));
            }
        } else if self.peers.connection(leader.node).is_some_and(|it| it.level >= FeatureLevel::V5) {
            let _ = self.peers.forward(leader.node, Forward::Ack, forward::encode(account, group, &report));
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

/// The worker in the header of a pull.
pub(in crate::consumer) fn parse_worker(header: &[u8]) -> Option<u64> {
    header.try_into().ok().map(u64::from_le_bytes).filter(|worker| *worker != 0)
}
