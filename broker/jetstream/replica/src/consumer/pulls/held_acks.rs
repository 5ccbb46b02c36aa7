//! Keeps the acks that arrive during a leader change, and passes them to the next leader. Their messages would otherwise be
//! redelivered after `ack_wait`, and block their keys or `max_ack_pending` until then.

use std::collections::BTreeMap;
use std::sync::Arc;

use levee_cluster::kinds::Forward;
use levee_protocol::ids::{AccountName, GroupId};
use levee_protocol::time::{Nanos, Timestamp};
use levee_router::{Inbound, InboundItem, MessageRef};

use super::{Pulls, now};
use crate::consumer::driver::{Request, RequestKind};
use crate::consumer::subjects::addressee;
use crate::stream::forward;
use crate::stream::no_responders::reject_acks;

/// Later than this, a client that waits for a confirmation has timed out.
const HOLD_MAX: Nanos = Nanos::from_secs(5);
/// The limit for one stream. Further acks are lost.
const HELD_BYTES_MAX: usize = 4 << 20;
/// What a batch and each of its acks are taken to cost besides their text.
const OVERHEAD_BYTES: usize = 64;

/// The acks by stream.
#[derive(Default)]
pub(super) struct HeldAcks(BTreeMap<GroupId, StreamAcks>);

struct StreamAcks {
    account: AccountName,
    /// Each for one consumer.
    batches: Vec<Inbound>,
    bytes: usize,
    since: Timestamp,
}

impl HeldAcks {
    pub(super) fn has_any(&self, group: GroupId) -> bool {
        self.0.contains_key(&group)
    }
}

impl Pulls {
    /// Holds acks for one consumer until its stream has a leader that stays.
    pub fn hold_acks(self: &Arc<Self>, account: &AccountName, group: GroupId, batch: &Inbound) {
        // Copied, because the buffer that they arrived in may be much larger.
        let mut chunk = Vec::new();
        let copy = |item: &InboundItem| {
            let (subject, reply) = (batch.subject(item), batch.reply(item));
            let message =
                MessageRef { subject, reply, header: batch.header(item), payload: batch.payload(item) };
            InboundItem::append(&mut chunk, message)
        };
        let items: Vec<InboundItem> = batch.items.iter().map(copy).collect();
        let bytes = chunk.len() + (items.len() + 1) * OVERHEAD_BYTES;
        let mut held = self.held_acks.lock();
        let is_first = !held.has_any(group);
        let stream = held.0.entry(group).or_insert_with(|| StreamAcks {
            account: account.clone(),
            batches: Vec::new(),
            bytes: 0,
            since: now(),
        });
        if stream.bytes + bytes <= HELD_BYTES_MAX {
            stream.bytes += bytes;
            stream.batches.push(Inbound { chunk: chunk.into(), items });
        }
        drop(held);
        if is_first {
            self.review(group);
        }
    }

    /// Passes a stream's acks on if it has a leader. Returns whether they still wait.
    pub(super) fn release_acks(&self, group: GroupId) -> bool {
        let led = self.host.upgrade().and_then(|host| host.local_leader(group));
        let peer = self.directory.ready_leader(group).filter(|node| *node != self.node);
        let led = led.filter(|led| !led.leader.consumers.is_handing_over());
        let mut held = self.held_acks.lock();
        let Some(stream) = held.0.get(&group) else { return false };
        let is_late = now().since(stream.since) >= HOLD_MAX;
        if !is_late && led.is_none() && peer.is_none() {
            return true;
        }
        let Some(StreamAcks { account, batches, .. }) = held.0.remove(&group).filter(|_| !is_late) else {
            return false;
        };
        drop(held);
        for batch in batches {
            if let Some(peer) = peer {
                let _ = self.peers.forward(peer, Forward::Ack, forward::encode(&account, group, &batch));
            } else if let Some(led) = &led
                && let Some((_, consumer)) =
                    batch.items.first().and_then(|item| addressee(batch.subject(item)))
                && !led.leader.take(consumer, Request::new(RequestKind::Ack, batch.clone()))
            {
                reject_acks(&self.router, &account, &batch, &batch.items);
            }
        }
        false
    }
}
