//! Hot path: takes acks to their stream's leader, and holds them while it has none that stays. Their messages would otherwise be
//! redelivered after `ack_wait`, and block their keys or `max_ack_pending` until then.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use levee_cluster::kinds::Forward;
use levee_protocol::api::AckKind;
use levee_protocol::ids::{AccountName, GroupId, NodeId};
use levee_protocol::time::{Nanos, Timestamp};
use levee_router::{Arrival, Inbound, InboundItem, MessageRef};

use super::{Pulls, now};
use crate::consumer::driver::{Request, RequestKind};
use crate::consumer::subjects::addressee;
use crate::stream::no_responders::reject_acks;
use crate::stream::{Leader, forward};

/// The default `ack_wait`. It also covers the restart of a stream's only server.
const HOLD_MAX: Nanos = Nanos::from_secs(30);
/// The limit for one stream. Further acks are lost.
const HELD_BYTES_MAX: usize = 4 << 20;
/// What a batch and each of its acks are taken to cost besides their text.
const OVERHEAD_BYTES: usize = 64;

/// The acks by stream.
#[derive(Default)]
pub(super) struct HeldAcks(BTreeMap<GroupId, StreamAcks>);

struct StreamAcks {
    account: AccountName,
    /// Each for one consumer, with its arrival, the oldest first.
    batches: VecDeque<(Timestamp, Inbound)>,
    bytes: usize,
}

impl HeldAcks {
    pub(super) fn has_any(&self, group: GroupId) -> bool {
        self.0.contains_key(&group)
    }

    fn stream(&mut self, account: &AccountName, group: GroupId) -> &mut StreamAcks {
        self.0.entry(group).or_insert_with(|| StreamAcks {
            account: account.clone(),
            batches: VecDeque::new(),
            bytes: 0,
        })
    }
}

impl Pulls {
    /// Passes acks for one consumer to its leader, or holds them. Returns the peer that they were sent to.
    pub fn route_acks(
        self: &Arc<Self>,
        account: &AccountName,
        group: GroupId,
        batch: &Inbound,
        arrival: Arrival,
    ) -> Option<NodeId> {
        // The request in a `+NXT` ack has no reports, so a leader change ends it.
        let replies = || batch.items.iter().filter(|item| is_next(batch, item)).map(|item| batch.reply(item));
        let _in_transit: Vec<_> = if arrival == Arrival::Client {
            self.note_client_acks();
            replies().map(|reply| self.reply_subjects.begin(account, group, reply)).collect()
        } else {
            Vec::new()
        };
        if let Some(leader) = self.local_leader(group) {
            // A request has to reach this leader, because the transfer may fail.
            let is_offered = !leader.consumers.is_handing_over() || replies().next().is_some();
            if !(is_offered && self.offer_acks(&leader, account, batch)) {
                self.hold_acks(account, group, batch);
            }
            return None;
        }
        if arrival == Arrival::Client
            && let Some(peer) = self.directory.leader(group)
            && self.forward_acks(peer, account, group, batch)
        {
            return Some(peer);
        }
        self.hold_acks(account, group, batch);
        if replies().next().is_some() {
            // The next leader makes these clients pull again. This node may have become the leader meanwhile.
            replies().for_each(|reply| self.reply_subjects.track(account, group, reply));
            if self.local_leader(group).is_some() {
                self.reply_subjects.notify_leader_change(group);
            }
        }
        None
    }

    /// Holds acks for one consumer until its stream has a leader that stays. Of a `+NXT`, only the ack is held.
    pub(crate) fn hold_acks(self: &Arc<Self>, account: &AccountName, group: GroupId, batch: &Inbound) {
        // Copied, because the buffer that they arrived in may be much larger.
        let mut chunk = Vec::new();
        let copy = |item: &InboundItem| {
            let (subject, reply) = (batch.subject(item), batch.reply(item));
            let message = if is_next(batch, item) {
                MessageRef { subject, payload: b"+ACK", ..MessageRef::default() }
            } else {
                MessageRef { subject, reply, header: batch.header(item), payload: batch.payload(item) }
            };
            InboundItem::append(&mut chunk, message)
        };
        let items: Vec<InboundItem> = batch.items.iter().map(copy).collect();
        let batch = Inbound { chunk: chunk.into(), items };
        let mut held = self.held_acks.lock();
        let is_first = !held.has_any(group);
        let stream = held.stream(account, group);
        if stream.bytes + cost(&batch) <= HELD_BYTES_MAX {
            stream.bytes += cost(&batch);
            stream.batches.push_back((now(), batch));
        }
        drop(held);
        if is_first {
            self.review(group);
        }
    }

    /// Passes a stream's acks on if it has a leader. Returns whether any still waits.
    pub(super) fn release_acks(&self, group: GroupId) -> bool {
        let _releasing = self.releasing_acks.lock();
        let Some(StreamAcks { account, mut batches, mut bytes }) = self.held_acks.lock().0.remove(&group)
        else {
            return false;
        };
        let (local, peer) = (self.local_leader(group), self.directory.ready_leader(group));
        let is_passed = |batch: &Inbound| {
            peer.is_some_and(|peer| self.forward_acks(peer, &account, group, batch))
                || local
                    .as_ref()
                    .is_some_and(|it| !it.consumers.is_handing_over() && self.offer_acks(it, &account, batch))
        };
        while let Some((at, batch)) = batches.front()
            && (now().since(*at) >= HOLD_MAX || is_passed(batch))
        {
            bytes -= cost(batch);
            batches.pop_front();
        }
        if batches.is_empty() {
            return false;
        }
        let mut held = self.held_acks.lock();
        let stream = held.stream(&account, group);
        if bytes <= HELD_BYTES_MAX {
            bytes += stream.bytes;
            batches.append(&mut stream.batches);
        }
        (stream.batches, stream.bytes) = (batches, bytes);
        true
    }

    /// Sends all held acks to their leaders, or else to `heir`, which holds them in turn.
    pub(super) fn pass_acks_on(&self, heir: Option<NodeId>) {
        let _no_review = self.releasing_acks.lock();
        let held = std::mem::take(&mut self.held_acks.lock().0);
        for (group, StreamAcks { account, batches, .. }) in held {
            for (_, batch) in batches {
                let mut nodes = self.directory.ready_leader(group).into_iter().chain(heir);
                if !nodes.any(|node| self.forward_acks(node, &account, group, &batch)) {
                    tracing::debug!(%group, "no server takes {} acks", batch.items.len());
                }
            }
        }
    }

    fn local_leader(&self, group: GroupId) -> Option<Arc<Leader>> {
        Some(self.host.upgrade()?.local_leader(group)?.leader)
    }

    /// Gives acks to their consumer, or rejects them if there is none. Returns false if they may not reach the log.
    fn offer_acks(&self, leader: &Leader, account: &AccountName, batch: &Inbound) -> bool {
        let Some((_, consumer)) = batch.items.first().and_then(|item| addressee(batch.subject(item))) else {
            return true;
        };
        if leader.take(consumer, Request::new(RequestKind::Ack, batch.clone())) {
            // A transfer waits only for the acks that arrived before it began.
            return !leader.consumers.is_handing_over();
        }
        let is_missing = !leader.consumers.takes_no_requests();
        if is_missing {
            reject_acks(&self.router, account, batch, &batch.items);
        }
        is_missing
    }

    fn forward_acks(&self, to: NodeId, account: &AccountName, group: GroupId, batch: &Inbound) -> bool {
        to != self.node
            && self.peers.lasting_connection(to).is_some()
            && self.peers.forward(to, Forward::Ack, forward::encode(account, group, batch)).is_ok()
    }
}

fn is_next(batch: &Inbound, item: &InboundItem) -> bool {
    matches!(AckKind::parse(batch.payload(item)), AckKind::Next(_))
}

fn cost(batch: &Inbound) -> usize {
    batch.chunk.len() + (batch.items.len() + 1) * OVERHEAD_BYTES
}
