//! Hot path: one publisher's outgoing messages, collected per destination while a read chunk is processed,
//! and flushed once. Two copies of a few dozen bytes per message and destination; no lock, no allocation, no
//! system call before the flush.

pub(crate) mod crossings;
mod groups;
mod leaves;
mod sinks;

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use foldhash::fast::RandomState;
use futures::future::{BoxFuture, FutureExt};
use levee_protocol::ids::{AccountName, NodeId};
use levee_protocol::wire::encode;
use levee_runtime::rng::Rng;

use self::crossings::CrossingState;
use self::sinks::SinkSlot;
use crate::closing::CloseReason;
use crate::leaf::Origin;
use crate::outbound::{Delivery, Pressure, TrafficCount};
use crate::peer_frames::{self, Hop};
use crate::peer_queue::Link;
use crate::pending_flushes::FlushToken;
use crate::route::{Route, Target, settle};
use crate::server_traffic::ServerTraffic;
use crate::super_cluster::replies::InboxAge;
use crate::table::{Admission, Subscription};
use crate::{MessageRef, Router, Subscriber};

/// One publisher's staged messages.
pub struct Stage {
    /// The cluster behind the leaf link that the current message came from. It does not return there.
    pub origin: Origin,
    slots: Vec<Slot>,
    slot_of: HashMap<u64, u32, RandomState>,
    links: Vec<LinkSlot>,
    link_of: HashMap<NodeId, u32, RandomState>,
    sinks: Vec<SinkSlot>,
    dirty: Vec<u32>,
    dirty_links: Vec<u32>,
    dirty_sinks: bool,
    uncounted: Vec<u32>,
    ended: Vec<Arc<Subscription>>,
    /// Destinations at which a pending queue group message is registered.
    registered: Vec<u32>,
    /// A bitmask over the groups that a peer named: those in which a member took the last message.
    served: u64,
    /// Not yet added to the accounts' totals. Consecutive messages of an account share an entry.
    server_traffic: Vec<(AccountName, ServerTraffic)>,
    congested: Option<Congested>,
    pool: Pool,
    staged: usize,
    has_own: bool,
    rng: Rng,
    inbox_age: InboxAge,
    pub(crate) crossing: CrossingState,
}

struct Slot {
    to: Arc<Subscriber>,
    bytes: Vec<u8>,
    tally: TrafficCount,
    is_dirty: bool,
    held: Option<FlushToken>,
}

impl Slot {
    /// Disconnects the client if its staged bytes exceed its pending limit. Each of its subscriptions gets a
    /// copy of a message, and there may be any number of them.
    #[cold]
    fn cut_off_if_overrun(&mut self) -> bool {
        if self.bytes.len() <= self.to.outbound.pending_limit() {
            return false;
        }
        self.to.outbound.end(CloseReason::SlowConsumerPendingBytes, &[]);
        self.bytes = Vec::new();
        for subscription in self.to.subscriptions.lock().values() {
            // Else the rest of the copies would be made, and thrown away.
            subscription.close();
        }
        true
    }
}

struct LinkSlot {
    to: Arc<Link>,
    bytes: Vec<u8>,
    tally: TrafficCount,
}

enum Congested {
    Subscriber(Arc<Subscriber>),
    Link(Arc<Link>),
}

/// A message, and the reusable part of its wire form.
#[derive(Clone, Copy)]
pub struct Staged<'a> {
    /// The message.
    pub message: MessageRef<'a>,
    /// The routing subject: the message's own, or the requester's inbox.
    pub to: &'a [u8],
    /// The bytes after the sid in both MSG and HMSG: `[reply ]sizes CRLF header payload CRLF`, if they are
    /// contiguous in the publisher's PUB. Otherwise empty.
    pub tail: &'a [u8],
}

/// Selects among the matching subscribers.
#[derive(Clone, Copy)]
pub(crate) enum Recipients<'a> {
    /// All plain subscriptions and one member of each group.
    All,
    /// Those that the sending server named.
    Named { plain: bool, queues: &'a [&'a [u8]] },
}

impl Stage {
    /// A stage. `own` is the publisher's own connection, which is served last.
    pub fn new(own: Option<&Arc<Subscriber>>) -> Self {
        let mut stage = Self {
            origin: Origin::NONE,
            slots: Vec::new(),
            slot_of: HashMap::default(),
            links: Vec::new(),
            link_of: HashMap::default(),
            sinks: Vec::new(),
            dirty: Vec::new(),
            dirty_links: Vec::new(),
            dirty_sinks: false,
            uncounted: Vec::new(),
            ended: Vec::new(),
            registered: Vec::new(),
            served: 0,
            server_traffic: Vec::new(),
            congested: None,
            pool: Pool::default(),
            staged: 0,
            has_own: own.is_some(),
            rng: Rng::new(),
            inbox_age: InboxAge::default(),
            crossing: CrossingState::default(),
        };
        if let Some(own) = own {
            stage.slot(own);
        }
        stage
    }

    /// Where messages to this subscriber are staged. Valid until [`Self::clear_slots`].
    pub(crate) fn slot(&mut self, to: &Arc<Subscriber>) -> u32 {
        *self.slot_of.entry(to.cid).or_insert_with(|| {
            self.slots.push(Slot {
                to: Arc::clone(to),
                bytes: Vec::new(),
                tally: TrafficCount::default(),
                is_dirty: false,
                held: None,
            });
            self.slots.len() as u32 - 1
        })
    }

    pub(crate) fn link_slot(&mut self, to: &Arc<Link>) -> u32 {
        *self.link_of.entry(to.node()).or_insert_with(|| {
            self.links.push(LinkSlot {
                to: Arc::clone(to),
                bytes: Vec::new(),
                tally: TrafficCount::default(),
            });
            self.links.len() as u32 - 1
        })
    }

    /// Whether the publisher is a client or a link, and not the node or a peer.
    pub(crate) fn has_own(&self) -> bool {
        self.has_own
    }

    /// Whether anything awaits a flush. Routes may then be evicted, but not their destinations.
    pub(crate) fn holds_any(&self) -> bool {
        !self.dirty.is_empty()
            || !self.registered.is_empty()
            || !self.dirty_links.is_empty()
            || self.dirty_sinks
    }

    /// Drops all destinations except the publisher itself, after their routes were evicted.
    pub(crate) fn clear_slots(&mut self) {
        debug_assert!(self.dirty.is_empty() && self.dirty_links.is_empty() && !self.dirty_sinks);
        let kept = usize::from(self.has_own);
        if self.slots.len() > kept {
            self.slots.truncate(kept);
            self.slot_of.clear();
            if let Some(own) = self.slots.first() {
                self.slot_of.insert(own.to.cid, 0);
            }
        }
        self.links.clear();
        self.link_of.clear();
        self.sinks.clear();
    }

    /// Frees pooled buffers after the publisher was idle.
    pub fn drop_buffers(&mut self) {
        self.pool = Pool::default();
        self.server_traffic.shrink_to_fit();
        self.slots.shrink_to_fit();
        self.slot_of.shrink_to_fit();
    }

    /// For how many clients it has memory.
    pub(crate) fn capacity(&self) -> usize {
        self.slots.capacity()
    }

    /// Whether it has many destinations beyond those of the publisher's `remembered` cached subscriptions.
    pub(crate) fn has_excess_slots(&self, remembered: usize) -> bool {
        self.slots.len() > remembered + UNCACHED_SLOTS_MAX || self.sinks.len() > SINKS_MAX
    }

    /// Bytes that wait for the next flush.
    pub fn staged(&self) -> usize {
        self.staged
    }

    /// Protocol text for the publisher itself, after what was staged for it before.
    pub fn own(&mut self) -> &mut Vec<u8> {
        debug_assert!(self.has_own);
        touch(&mut self.slots[0], 0, &mut self.dirty, &mut self.pool)
    }

    /// Counts a delivery to the publisher itself that the caller encodes. False if the subscription refuses
    /// it.
    pub(crate) fn admit_own(&mut self, subscription: &Arc<Subscription>) -> bool {
        let Some(uncounted) = admit(subscription, &mut self.ended) else { return false };
        if uncounted > 0 {
            subscription.count(uncounted);
        }
        self.slots[0].tally.msgs += 1;
        true
    }

    /// Closes a subscription. It is removed from the table with others at the next flush, so that publishers
    /// refresh their routes once.
    pub fn end(&mut self, subscription: Arc<Subscription>) {
        subscription.close();
        self.ended.push(subscription);
    }

    /// Stages a message for all destinations of the route. Returns the number of copies.
    #[inline]
    pub(crate) fn deliver(
        &mut self,
        account: &AccountName,
        at: u32,
        route: &mut Route,
        staged: &Staged<'_>,
        wanted: Recipients<'_>,
    ) -> usize {
        let copies = self.deliver_in_account(account, at, route, staged, wanted);
        if route.crossings.is_empty() {
            return copies;
        }
        copies + self.deliver_crossings(account, at, route, staged, wanted)
    }

    /// Like [`Self::deliver`], without the route's crossings.
    #[inline]
    fn deliver_in_account(
        &mut self,
        account: &AccountName,
        at: u32,
        route: &mut Route,
        staged: &Staged<'_>,
        wanted: Recipients<'_>,
    ) -> usize {
        let mut copies = 0;
        if !matches!(wanted, Recipients::Named { plain: false, .. }) {
            for target in &mut route.plain {
                if target.skips(staged) {
                    continue;
                }
                let Some(uncounted) = admit(&target.subscription, &mut self.ended) else { continue };
                target.uncounted += uncounted;
                copies += 1;
                self.staged += write(&mut self.slots, &mut self.dirty, &mut self.pool, target, staged);
            }
            if at == 0 {
                // An uncached route is overwritten before the flush.
                settle(route);
            } else if !route.is_uncounted && copies > 0 {
                route.is_uncounted = true;
                self.uncounted.push(at);
            }
        }
        if route.queues.is_empty() && route.links.is_empty() && route.leaves.is_empty() {
            return copies;
        }
        copies + self.deliver_to_groups_and_peers(account, route, staged, wanted)
    }

    /// Delivers a message that a peer routed here. Returns the number of copies, and the named groups in
    /// which no member took it.
    pub fn deliver_routed<'a>(
        &mut self,
        account: &AccountName,
        at: u32,
        route: &mut Route,
        staged: &Staged<'_>,
        plain: bool,
        queues: &'a [&'a [u8]],
    ) -> (usize, impl Iterator<Item = &'a [u8]> + use<'a>) {
        self.served = 0;
        self.server_traffic(account).received.peers += staged.message.traffic();
        let copies = self.deliver(account, at, route, staged, Recipients::Named { plain, queues });
        let served = self.served;
        let untaken = queues
            .iter()
            .enumerate()
            .filter(move |(place, _)| served & (1 << place.min(&63)) == 0)
            .map(|(_, name)| *name);
        (copies, untaken)
    }

    /// Stages a message for one member of a group on another node.
    pub fn reroute(
        &mut self,
        link: &Arc<Link>,
        account: &AccountName,
        staged: &Staged<'_>,
        queue: &[u8],
        hop: Hop<'_>,
    ) {
        let slot = self.link_slot(link);
        self.stage_for_peer(slot, account, staged, false, [queue].into_iter(), hop);
    }

    /// Stages a message for a peer's plain subscribers, unless `route` has done so. Returns the number of copies.
    pub(crate) fn deliver_to_unlisted_peer(
        &mut self,
        link: &Arc<Link>,
        account: &AccountName,
        route: &Route,
        staged: &Staged<'_>,
    ) -> usize {
        let slot = self.link_slot(link);
        if route.links.iter().any(|target| target.slot == slot) {
            return 0;
        }
        self.stage_for_peer(slot, account, staged, true, std::iter::empty(), Hop::Last)
    }

    /// Stages a one-way message of a kind for a peer, after the messages that are staged for it.
    pub(crate) fn stage_forward(&mut self, link: &Arc<Link>, kind: u8, payload: &[u8]) {
        let at = self.link_slot(link);
        let slot = &mut self.links[at as usize];
        touch_link(slot, at, &mut self.dirty_links, &mut self.pool);
        peer_frames::put(&mut slot.bytes, peer_frames::FORWARD, &[&[kind], payload]);
        self.staged += 1 + payload.len();
    }

    fn stage_for_peer<'a>(
        &mut self,
        at: u32,
        account: &AccountName,
        staged: &Staged<'_>,
        plain: bool,
        queues: impl Iterator<Item = &'a [u8]> + Clone,
        hop: Hop<'_>,
    ) -> usize {
        let slot = &mut self.links[at as usize];
        if !slot.to.is_connected() {
            return 0;
        }
        touch_link(slot, at, &mut self.dirty_links, &mut self.pool);
        slot.tally += staged.message.traffic();
        let before = slot.bytes.len();
        peer_frames::put_message(&mut slot.bytes, account, staged, plain, queues, hop, self.origin);
        self.staged += slot.bytes.len() - before;
        self.server_traffic(account).sent.peers += staged.message.traffic();
        1
    }

    /// Where an account's messages to and from other servers are counted until the next flush.
    #[inline]
    pub(crate) fn server_traffic(&mut self, account: &AccountName) -> &mut ServerTraffic {
        if self.server_traffic.last().is_none_or(|(last, _)| last != account) {
            self.server_traffic.push((account.clone(), ServerTraffic::default()));
        }
        let last = self.server_traffic.len() - 1;
        &mut self.server_traffic[last].1
    }

    /// The links to the peers on a route, by slot.
    pub fn peers(&self, route: &Route) -> BTreeMap<u32, &Link> {
        let groups = route.queues.iter().flat_map(|group| &group.remote).map(|members| members.slot);
        let slots = route.links.iter().map(|target| target.slot).chain(groups);
        slots.map(|slot| (slot, &*self.links[slot as usize].to)).collect()
    }

    /// The names of the streams on a route.
    pub fn streams(&self, route: &Route) -> Vec<String> {
        route.sinks.iter().filter_map(|&at| self.sinks[at as usize].to.stream()).collect()
    }

    /// Routes with deliveries that are not counted yet.
    pub(crate) fn take_uncounted(&mut self, mut settle_route: impl FnMut(u32)) {
        for at in self.uncounted.drain(..) {
            settle_route(at);
        }
    }

    /// Flushes to other subscribers and peers. The publisher's own output waits for [`Self::flush_own`], because
    /// its PONG promises that this flush has happened.
    pub fn flush_others(&mut self, router: &Router) {
        for at in self.dirty_links.drain(..) {
            let slot = &mut self.links[at as usize];
            let pressure = slot.to.push_messages(&mut slot.bytes, std::mem::take(&mut slot.tally));
            self.pool.give_back(std::mem::take(&mut slot.bytes));
            track_congestion(&mut self.congested, pressure, || Congested::Link(Arc::clone(&slot.to)));
        }
        let mut direct = DIRECT_MAX;
        let mut own_waits = false;
        for at in std::mem::take(&mut self.dirty) {
            if at == 0 && self.has_own {
                own_waits = true;
                continue;
            }
            let delivery = if direct > 0 { Delivery::Direct } else { Delivery::Task };
            direct = direct.saturating_sub(1);
            self.flush_slot(at, delivery);
        }
        if own_waits {
            self.dirty.push(0);
        }
        for at in self.registered.drain(..) {
            let slot = &mut self.slots[at as usize];
            if let Some(held) = slot.held.take() {
                slot.to.pending_flushes.end(held);
            }
        }
        for (account, traffic) in self.server_traffic.drain(..) {
            *router.account(&account).server_traffic.lock() += traffic;
        }
        if !self.ended.is_empty() {
            router.subscriptions_ended(&mut self.ended);
        }
        self.staged = 0;
    }

    /// Flushes the publisher's own output.
    pub fn flush_own(&mut self) {
        if !self.dirty.is_empty() {
            self.dirty.clear();
            self.flush_slot(0, Delivery::Direct);
        }
    }

    fn flush_slot(&mut self, at: u32, delivery: Delivery) {
        let slot = &mut self.slots[at as usize];
        slot.is_dirty = false;
        let tally = std::mem::take(&mut slot.tally);
        let pressure = slot.to.outbound.push(&mut slot.bytes, tally, delivery);
        self.pool.give_back(std::mem::take(&mut slot.bytes));
        track_congestion(&mut self.congested, pressure, || Congested::Subscriber(Arc::clone(&slot.to)));
    }

    /// Records a link that is near its limit after an interest update.
    pub fn note_link(&mut self, link: Arc<Link>) {
        track_congestion(&mut self.congested, link.pressure(), || Congested::Link(link));
    }

    /// Whether the most congested destination still signals backpressure.
    pub fn is_congested(&self) -> bool {
        self.congested.as_ref().is_some_and(Congested::is_congested)
    }

    /// Whether that destination is near its limit. If so it is cleared, because the caller spares it in
    /// another way than by waiting.
    pub(crate) fn take_near_limit(&mut self) -> bool {
        self.congested.take_if(|to| to.pressure() == Pressure::Hard).is_some()
    }

    /// Waits, for a bounded time, for the most congested destination. True if NATS would call it a stall.
    pub async fn wait_for_drain(&mut self) -> bool {
        let Some(to) = self.congested.take() else { return false };
        to.wait_for_drain().await == Pressure::Hard
    }

    /// Like [`Self::wait_for_drain`], for a publisher that does other work meanwhile. `None` if nothing is congested.
    pub fn take_drain(&mut self) -> Option<BoxFuture<'static, ()>> {
        let to = self.congested.take().filter(Congested::is_congested)?;
        Some(to.wait_for_drain().map(drop).boxed())
    }

    /// Waits briefly for that destination to drain, for a producer that can wait again.
    pub(crate) async fn wait(&self) {
        match &self.congested {
            Some(Congested::Subscriber(client)) => client.outbound.caught_up().await,
            Some(Congested::Link(link)) => {
                let relieved = link.wait_for_drain(link.pressure());
                let _ = tokio::time::timeout(LINK_WAIT_MAX, relieved).await;
            }
            None => {}
        }
    }
}

impl Congested {
    fn pressure(&self) -> Pressure {
        match self {
            Self::Subscriber(client) => client.outbound.pressure(),
            Self::Link(link) => link.pressure(),
        }
    }

    /// Returns the pressure before the wait.
    async fn wait_for_drain(self) -> Pressure {
        let pressure = self.pressure();
        match self {
            Self::Subscriber(client) => client.outbound.wait_for_drain(pressure).await,
            Self::Link(link) => link.wait_for_drain(pressure).await,
        }
        pressure
    }

    fn is_congested(&self) -> bool {
        matches!(self.pressure(), Pressure::Soft | Pressure::Hard)
    }
}

/// Records the most congested destination.
fn track_congestion(worst: &mut Option<Congested>, pressure: Pressure, to: impl FnOnce() -> Congested) {
    if matches!(pressure, Pressure::Soft | Pressure::Hard)
        && worst.as_ref().is_none_or(|known| known.pressure() < pressure || !known.is_congested())
    {
        *worst = Some(to());
    }
}

/// Lets one more message through to a subscription, and notes it if it ends. Returns how many deliveries are still to be
/// counted; `None` if it does not take the message.
#[inline]
fn admit(subscription: &Arc<Subscription>, ended: &mut Vec<Arc<Subscription>>) -> Option<u32> {
    match subscription.admit() {
        Admission::Uncounted => Some(1),
        Admission::Counted => Some(0),
        Admission::Last => {
            ended.push(Arc::clone(subscription));
            Some(0)
        }
        Admission::Overdue => {
            ended.push(Arc::clone(subscription));
            None
        }
        Admission::Refused => None,
    }
}

/// Registers a pending flush with a queue group member before checking that it is still subscribed. The
/// publisher's own output is ordered anyway.
#[inline]
fn register_pending_flush(slots: &mut [Slot], registered: &mut Vec<u32>, at: u32, has_own: bool) {
    let slot = &mut slots[at as usize];
    if slot.held.is_none() && !(at == 0 && has_own) {
        slot.held = Some(slot.to.pending_flushes.begin());
        registered.push(at);
    }
}

#[inline]
fn touch<'a>(slot: &'a mut Slot, at: u32, dirty: &mut Vec<u32>, pool: &mut Pool) -> &'a mut Vec<u8> {
    if !slot.is_dirty {
        slot.is_dirty = true;
        slot.bytes = pool.take();
        dirty.push(at);
    }
    &mut slot.bytes
}

#[inline]
fn touch_link(slot: &mut LinkSlot, at: u32, dirty: &mut Vec<u32>, pool: &mut Pool) {
    if slot.bytes.is_empty() {
        slot.bytes = pool.take();
        dirty.push(at);
    }
}

#[inline]
fn write(
    slots: &mut [Slot],
    dirty: &mut Vec<u32>,
    pool: &mut Pool,
    target: &Target,
    staged: &Staged<'_>,
) -> usize {
    let slot = &mut slots[target.slot as usize];
    if slot.bytes.len() > SLOT_BYTES_USUAL && slot.cut_off_if_overrun() {
        return 0;
    }
    let message = &staged.message;
    let header = if target.headers { message.header } else { &[] };
    slot.tally.msgs += 1;
    slot.tally.bytes += (header.len() + message.payload.len()) as u64;
    if let Some(guard) = &target.guard
        && !message.reply.is_empty()
    {
        // Before the message is sent, so that the response is permitted.
        guard.record_request(message.reply);
    }
    let out = touch(slot, target.slot, dirty, pool);
    let before = out.len();
    let has_whole_tail = !staged.tail.is_empty() && header.len() == message.header.len();
    if has_whole_tail && !target.prefix.is_empty() {
        let prefix = &target.prefix[usize::from(header.is_empty())..];
        out.reserve(prefix.len() + staged.tail.len());
        out.extend_from_slice(prefix);
        out.extend_from_slice(staged.tail);
    } else {
        let message = encode::Message {
            subject: message.subject,
            sid: &target.subscription.sid,
            reply: message.reply,
            header,
            payload: message.payload,
        };
        target.encoding.put_message(out, &message);
    }
    let written = out.len() - before;
    if written > MESSAGE_BYTES_USUAL {
        slot.to.outbound.allow_large_message(written);
    }
    written
}

/// Empty buffers for reuse.
#[derive(Default)]
struct Pool {
    buffers: Vec<Vec<u8>>,
    capacity: usize,
}

impl Pool {
    #[inline]
    fn take(&mut self) -> Vec<u8> {
        let buffer = self.buffers.pop().unwrap_or_default();
        self.capacity -= buffer.capacity();
        buffer
    }

    fn give_back(&mut self, buffer: Vec<u8>) {
        debug_assert!(buffer.is_empty());
        if buffer.capacity() > 0 && self.capacity + buffer.capacity() <= POOL_BYTES_MAX {
            self.capacity += buffer.capacity();
            self.buffers.push(buffer);
        }
    }
}

const POOL_BYTES_MAX: usize = 2 << 20;
/// Publishers flush before this much is staged for a client, unless one message matches many subscriptions.
const SLOT_BYTES_USUAL: usize = 4 << 20;
/// Messages up to this size are not compared with the client's `max_pending`: any socket buffer takes them.
const MESSAGE_BYTES_USUAL: usize = 4 << 10;
/// The limit on destinations without a cached route: mostly reply recipients, which may have disconnected.
const UNCACHED_SLOTS_MAX: usize = 256;
/// For how long a producer that also serves clients of other nodes waits for one.
const LINK_WAIT_MAX: Duration = Duration::from_millis(100);
const SINKS_MAX: usize = 1024;
/// How many destinations a publisher writes to itself before it leaves the rest to their own tasks, which may run
/// on other cores.
const DIRECT_MAX: usize = 16;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::route::{RouteCache, RouteScope};

    /// A client with so many subscriptions to `a`.
    fn subscriber(router: &Router, cid: u64, subscriptions: usize) -> Arc<Subscriber> {
        let table = router.account(&AccountName::global());
        let session = Subscriber::for_test(cid, 8 << 20);
        for sid in 0..subscriptions {
            let sid = sid.to_string();
            let one = Subscription::new(&table, b"a", b"", sid.as_bytes(), Arc::clone(&session), None);
            session.subscriptions.lock().insert(sid.as_bytes().into(), Arc::clone(&one));
            router.subscribe(&one);
        }
        session
    }

    #[test]
    fn subscriptions_that_end_together_leave_the_table_together() {
        let router = Router::new();
        let session = subscriber(&router, 1, 100);
        let (before, _) = router.generations();
        let mut stage = Stage::new(None);

        let ended: Vec<_> = session.subscriptions.lock().values().take(99).cloned().collect();
        for subscription in ended {
            stage.end(subscription);
        }
        stage.flush_others(&router);

        assert_eq!(router.account(&AccountName::global()).len(), 1);
        assert_eq!(session.subscriptions.lock().len(), 1);
        assert_eq!(router.generations().0, before + 1, "publishers look for new routes once");
    }

    #[test]
    fn a_client_with_too_many_subscriptions_to_a_subject_is_cut_off_before_all_copies_are_made() {
        let router = Router::new();
        let table = router.account(&AccountName::global());
        let (greedy, other) = (subscriber(&router, 1, 100), subscriber(&router, 2, 3));
        let mut stage = Stage::new(None);
        let mut routes = RouteCache::new();
        let at = routes.find(&router, &table, b"a", RouteScope::default(), &mut stage);
        let payload = vec![b'x'; 1 << 20];
        let message = MessageRef { subject: b"a", payload: &payload, ..MessageRef::default() };
        let staged = Staged { message, to: b"a", tail: &[] };

        stage.deliver(&table.name, at, routes.route(at), &staged, Recipients::All);

        assert_eq!(stage.staged() >> 20, 8 + 3);
        stage.flush_others(&router);
        assert_eq!(greedy.outbound.ended(), Some(CloseReason::SlowConsumerPendingBytes));
        assert_eq!((other.outbound.ended(), other.outbound.tally().msgs), (None, 3));
    }
}
