//! Carries the pinned clients of a stream's consumers through a planned leader change, and for `levee.disconnect_grace` which
//! worker has each message.
//!
//! The leader sends them to its possible successors once deliveries are suspended. They are valid for the next term only,
//! because a leader in between may have pinned other clients.

use std::collections::BTreeMap;
use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use levee_broker_core::consumer::{CarriedPin, Dispatch, WorkerState};
use levee_cluster::Peers;
use levee_cluster::calls::Call;
use levee_cluster::rpc::{Proto, Rpc};
use levee_protocol::ids::{ConsumerName, GroupId, NodeId, Seq};
use levee_protocol::time::{Nanos, Timestamp};
use levee_runtime::clock;
use parking_lot::Mutex;
use tokio::time::Instant;

/// How long collecting the pins, and sending them, may each delay a transfer.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(1);
/// Older pins are those of a transfer that has failed.
const AGE_MAX: Duration = Duration::from_secs(30);
const PINS_PER_CALL: usize = 256;
/// The most messages of one stream whose workers are carried, which keeps a call below two megabytes.
pub(super) const HELD_MAX: usize = 1 << 15;

/// The pins that this node has received, by stream and by the term of their sender.
#[derive(Default)]
pub(crate) struct ReceivedPins(Mutex<BTreeMap<(GroupId, u64), (Instant, InheritedPins)>>);

/// The pins of one stream, by consumer.
#[derive(Default)]
pub(crate) struct InheritedPins(BTreeMap<String, ConsumerPin>);

impl ReceivedPins {
    /// Accepts pins from now on.
    pub(crate) fn listen(peers: &Peers) -> Arc<Self> {
        let received = Arc::new(Self::default());
        peers.serve(PinsRpc, &received, |received, request| {
            received.insert(request.0);
            ready(())
        });
        received
    }

    /// Takes the pins for the leader of `raft_term`.
    pub(crate) fn take(&self, group: GroupId, raft_term: u64) -> InheritedPins {
        let found = self.0.lock().remove(&(group, raft_term.saturating_sub(1)));
        found.filter(|(at, _)| at.elapsed() < AGE_MAX).map(|(_, pins)| pins).unwrap_or_default()
    }

    fn insert(&self, Pins { group, raft_term, pins }: Pins) {
        let (mut streams, key) = (self.0.lock(), (GroupId(group), raft_term));
        streams.retain(|_, (at, _)| at.elapsed() < AGE_MAX);
        let mut known = streams.remove(&key).map(|(_, known)| known).unwrap_or_default();
        known.0.extend(pins.into_iter().map(|pin| (pin.consumer.clone(), pin)));
        streams.insert(key, (clock::monotonic(), known));
    }
}

impl InheritedPins {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Gives a new dispatcher its pin and its workers, unless the consumer was created again or reset since.
    pub(crate) fn apply(&self, consumer: &ConsumerName, dispatch: &mut Dispatch, now: Timestamp) {
        if let Some(pin) =
            self.0.get(consumer.as_str()).filter(|pin| pin.incarnation == dispatch.incarnation())
        {
            let ConsumerPin { group, id, since, left, inbox, worker, held, holders, .. } = pin.clone();
            let (since, left, inbox) = (Timestamp(since), Nanos(left), Bytes::from(inbox));
            dispatch.inherit_pin(CarriedPin { group, id, since, left, inbox }, now);
            dispatch.inherit_workers(worker, held.iter().map(|it| (Seq(it.seq), it.attempt, it.worker)), now);
            for Holder { worker, inbox, successor, is_closed } in holders {
                dispatch.inherit_worker_state(worker, WorkerState { inbox, successor, is_closed });
            }
        }
    }
}

/// Sends the pins of the leader of `raft_term` to the nodes that may follow it.
pub(crate) async fn send(peers: &Peers, to: &[NodeId], group: GroupId, raft_term: u64, pins: &[ConsumerPin]) {
    let mut calls = Vec::new();
    for node in to {
        for pins in pins.chunks(PINS_PER_CALL) {
            let request = Pins { group: group.0, raft_term, pins: pins.to_vec() };
            calls.push(peers.call(*node, PinsRpc, Proto(request), TIMEOUT));
        }
    }
    join_all(calls).await;
}

struct PinsRpc;

impl Rpc for PinsRpc {
    const CALL: Call = Call::Pins;
    type Request = Proto<Pins>;
    type Response = ();
}

#[derive(Clone, PartialEq, prost::Message)]
struct Pins {
    #[prost(uint64, tag = "1")]
    group: u64,
    #[prost(uint64, tag = "2")]
    raft_term: u64,
    #[prost(message, repeated, tag = "3")]
    pins: Vec<ConsumerPin>,
}

/// A [`CarriedPin`] and its consumer. Without a pin, the group is empty, and so none of the consumer's.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct ConsumerPin {
    #[prost(string, tag = "1")]
    consumer: String,
    #[prost(uint64, tag = "2")]
    incarnation: u64,
    #[prost(string, tag = "3")]
    group: String,
    #[prost(string, tag = "4")]
    id: String,
    #[prost(int64, tag = "5")]
    since: i64,
    #[prost(int64, tag = "6")]
    left: i64,
    #[prost(bytes = "vec", tag = "7")]
    inbox: Vec<u8>,
    #[prost(fixed64, optional, tag = "8")]
    worker: Option<u64>,
    #[prost(message, repeated, tag = "9")]
    held: Vec<HeldMessage>,
    #[prost(message, repeated, tag = "10")]
    holders: Vec<Holder>,
}

/// A worker and its [`WorkerState`].
#[derive(Clone, PartialEq, prost::Message)]
struct Holder {
    #[prost(fixed64, tag = "1")]
    worker: u64,
    #[prost(fixed64, optional, tag = "2")]
    inbox: Option<u64>,
    #[prost(fixed64, optional, tag = "3")]
    successor: Option<u64>,
    #[prost(bool, tag = "4")]
    is_closed: bool,
}

#[derive(Clone, PartialEq, prost::Message)]
struct HeldMessage {
    #[prost(uint64, tag = "1")]
    seq: u64,
    #[prost(uint32, tag = "2")]
    attempt: u32,
    #[prost(fixed64, tag = "3")]
    worker: u64,
}

impl ConsumerPin {
    /// The pin and the workers of a consumer, if it has any. Their messages count against `capacity`.
    pub(super) fn of(
        consumer: &ConsumerName,
        dispatch: &Dispatch,
        capacity: &mut usize,
        now: Timestamp,
    ) -> Option<Self> {
        let (worker, held) = dispatch.carried_workers();
        let held: Vec<_> = held
            .take(*capacity)
            .map(|(seq, attempt, worker)| HeldMessage { seq: seq.0, attempt, worker })
            .collect();
        *capacity -= held.len();
        let holders = dispatch
            .worker_states()
            .take(held.len())
            .map(|(worker, WorkerState { inbox, successor, is_closed })| Holder {
                worker,
                inbox,
                successor,
                is_closed,
            })
            .collect();
        let (consumer, incarnation) = (consumer.to_string(), dispatch.incarnation());
        let workers = Self { consumer, incarnation, worker, held, holders, ..Self::default() };
        let Some(CarriedPin { group, id, since, left, inbox }) = dispatch.carried_pin(now) else {
            return (!workers.held.is_empty()).then_some(workers);
        };
        Some(Self { group, id, since: since.0, left: left.0, inbox: inbox.to_vec(), ..workers })
    }
}
