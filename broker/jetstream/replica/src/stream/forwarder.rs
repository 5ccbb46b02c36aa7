//! Hot path: brings this node's publishes to their streams' leaders, here or on a peer, and keeps them until a leader has
//! answered them. Work is per read chunk: one lock, one entry and one receipt, and one comparison per message.
//!
//! While a stream has no leader, its publishes are held in order, bounded in time and bytes. What a leader returns is sent
//! to the next one. Of what was in flight when a leader was lost, messages with an id are resent and the others fail with
//! "outcome unknown" (broker/design/streams.md).
//!
//! | file | is |
//! |---|---|
//! | `answers` | answers in place of a PubAck, and what may be resent |
//! | `groups` | the guard of the stream of groups |
//! | `partitioned` | the choice of a partition |
//! | `shutdown` | settling everything before a node stops |

mod answers;
mod groups;
mod partitioned;
mod shutdown;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::future::{BoxFuture, FutureExt};
use levee_cluster::Peers;
use levee_cluster::kinds::Forward;
use levee_config::memory::Memory;
use levee_meta::directory::Directory;
use levee_protocol::ids::{GroupId, NodeId};
use levee_protocol::topic::GROUPS_STREAM;
use levee_router::{Arrival, ClientInfo, Inbound, Resolved, Router, Sink, SinkId};
use levee_runtime::budget::Budget;
use levee_runtime::rng::Rng;
use levee_runtime::{clock, tasks};
use parking_lot::{Mutex, RwLock};
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::stream::StreamHost;
use crate::stream::forward::pending::{Batch, Destination, Effects, Pending, Sent};
use crate::stream::forward::receipt::{self, Fate, Ticket};
use crate::stream::forwarder::groups::GroupsSink;
use crate::stream::forwarder::partitioned::PartitionedSink;
use crate::stream::ingest::{Admission, Ingest};

/// How often streams are checked while any of them holds batches.
const STALLED_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// How often they are checked otherwise, for a leader that became unresponsive.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// A former leader that has missed a heartbeat by this much is not expected to send receipts.
const UNRESPONSIVE_AFTER: Duration = Duration::from_millis(1500);
/// A stream may have this much unanswered beside any flood, without pausing its publishers.
const UNANSWERED_BYTES_MIN: usize = 64 << 10;

/// The publishes of this node that no leader has answered yet.
pub struct Forwarder {
    node: NodeId,
    router: Arc<Router>,
    peers: Arc<Peers>,
    directory: Arc<Directory>,
    /// Empty on a node without JetStream.
    host: Weak<StreamHost>,
    streams: RwLock<Streams>,
    budget: Arc<Budget>,
    /// Starts at random, so that a receipt for an earlier process matches nothing.
    last_token: AtomicU64,
    /// Wakes the supervisor.
    wake: Arc<Notify>,
    is_stopping: AtomicBool,
    /// When each stream last lost publishes of this node itself, such as republished copies.
    dropped_at: Mutex<BTreeMap<GroupId, Instant>>,
}

/// Streams with recent publishes. The supervisor task runs while there are any.
#[derive(Default)]
struct Streams {
    active: BTreeMap<GroupId, Arc<Stream>>,
    is_supervised: bool,
}

struct Stream {
    pending: Mutex<Pending>,
    /// Notified when `pending` may no longer be full.
    room: Notify,
    /// Notified when batches may have left `pending`.
    settled: Notify,
}

/// The route to a stream's leader.
enum Route {
    Local(Arc<Ingest>),
    Peer(NodeId),
}

impl Forwarder {
    /// Creates the forwarder of a node, and has it receive its peers' receipts.
    pub fn new(
        node: NodeId,
        router: Arc<Router>,
        peers: Arc<Peers>,
        directory: Arc<Directory>,
        host: Weak<StreamHost>,
    ) -> Arc<Self> {
        let forwarder = Arc::new(Self {
            node,
            router,
            peers,
            directory,
            host,
            streams: RwLock::default(),
            dropped_at: Mutex::default(),
            budget: Budget::new(Memory::of_process().unanswered_publishes(), UNANSWERED_BYTES_MIN),
            last_token: AtomicU64::new(Rng::new().draw() >> 1),
            wake: Arc::default(),
            is_stopping: AtomicBool::new(false),
        });
        forwarder.listen_to_peers();
        forwarder
    }

    fn listen_to_peers(self: &Arc<Self>) {
        let weak = Arc::downgrade(self);
        self.peers.on_forward(
            Forward::Receipt,
            Arc::new(move |node, frame| match (receipt::decode(&frame), weak.upgrade()) {
                (Ok((group, fate, tokens)), Some(forwarder)) => forwarder.settle(group, fate, tokens),
                (Ok(_), None) => {}
                (Err(error), _) => tracing::error!(peer = %node, "from a server: {error}"),
            }),
        );
        self.register_stopping_rpc();
    }

    /// The sink for a subject that this stream captures. It has responders even without a leader: its publishes are held.
    pub fn resolve(self: &Arc<Self>, group: GroupId) -> Resolved {
        let forwarder = Arc::clone(self);
        let sink: Arc<dyn Sink> = match self.directory.siblings(group) {
            Some(partitions) => {
                let group = partitions.groups.iter().find_map(|group| *group).unwrap_or(group);
                Arc::new(PartitionedSink { forwarder, group, partitions })
            }
            None if self.directory.name(group).as_deref() == Some(GROUPS_STREAM) => {
                Arc::new(GroupsSink { forwarder, group })
            }
            None => Arc::new(StreamSink { forwarder, group }),
        };
        Resolved { sinks: vec![sink], responders: true }
    }

    /// A peer's link or a stream's leader changed: batches in flight are dealt with now, not at the next poll.
    pub fn link_changed(&self) {
        self.wake.notify_one();
    }

    /// Applies a leader's receipt.
    pub(crate) fn settle(&self, group: GroupId, fate: Fate, tokens: impl Iterator<Item = u64>) {
        let Some(stream) = self.find(group) else { return };
        let mut pending = stream.pending.lock();
        tokens.for_each(|token| pending.settle(token, fate));
        let (is_holding, is_full) = (pending.is_holding(), pending.is_full(false));
        drop(pending);
        stream.settled.notify_waiters();
        // Whether it was full says nothing about waiting publishers, because other streams change its share.
        if !is_full {
            stream.room.notify_waiters();
        }
        if is_holding {
            self.wake.notify_one();
        }
    }

    /// Completes when no batch of the stream is held or parked any more. `None` if none is.
    pub(crate) fn held_are_sent(&self, group: GroupId) -> Option<BoxFuture<'static, ()>> {
        let stream = self.find(group).filter(|stream| stream.pending.lock().has_unsent())?;
        Some(Box::pin(async move {
            while stream.pending.lock().has_unsent() {
                tokio::time::sleep(STALLED_POLL_INTERVAL).await;
            }
        }))
    }

    /// Whether a batch for the stream that this node took no later than `time` is still unanswered.
    pub(crate) fn has_unanswered_from(&self, group: GroupId, time: Instant) -> bool {
        self.find(group).is_some_and(|stream| stream.pending.lock().oldest().is_some_and(|at| at <= time))
    }

    /// Completes when the plain publishes that a connection has sent to a stream so far are stored or have failed. `None` if
    /// they all are.
    pub fn plain_publishes_settled(&self, group: GroupId, cid: u64) -> Option<BoxFuture<'static, ()>> {
        let stream = self.find(group)?;
        let last = stream.pending.lock().newest_plain(cid)?;
        Some(Box::pin(async move {
            loop {
                let settled = stream.settled.notified();
                if stream.pending.lock().plain_through(last).is_none() {
                    return;
                }
                settled.await;
            }
        }))
    }

    fn publish(
        self: &Arc<Self>,
        group: GroupId,
        from: &ClientInfo,
        mut messages: Inbound,
    ) -> Option<BoxFuture<'static, ()>> {
        self.refuse_wide_rollups(group, from, &mut messages);
        if messages.items.is_empty() {
            return None;
        }
        let (by_node, now) = (!from.may_request(), clock::monotonic());
        let is_unattended = by_node && messages.items.iter().all(|item| messages.reply(item).is_empty());
        // Clients without a number are not told apart.
        let has_plain =
            from.cid != 0 && !by_node && messages.items.iter().any(|item| messages.reply(item).is_empty());
        let mut batch = Batch {
            account: from.account.clone(),
            messages,
            accepted_at: now,
            is_in_doubt: false,
            is_unattended,
            plain: None,
        };
        let stream = self.find(group).unwrap_or_else(|| self.activate(group));
        let mut pending = stream.pending.lock();
        batch.plain = has_plain.then(|| pending.next_plain(from.cid));
        let was_holding = pending.is_holding();
        // Under the lock, so that no batch follows the report to a stopping peer that none is in flight.
        let (destination, route) = self.route(group).unzip();
        let refused =
            if route.is_none() && self.directory.is_gone(group) { Err(batch) } else { pending.push(batch) };
        if let Err(batch) = refused {
            drop(pending);
            self.fail(group, &batch);
            return None;
        }
        pending.advance(now, destination, &mut Sending { forwarder: self, group, route: route.as_ref() });
        let (is_holding, is_full) = (pending.is_holding(), pending.is_full(by_node));
        drop(pending);
        if is_holding && !was_holding {
            self.wake.notify_one();
        }
        let leader_has_room = match route {
            Some(Route::Local(ingest)) => ingest.proceed((!by_node).then_some(from.cid)),
            Some(Route::Peer(node)) => self.peers.wait_for_drain([node]),
            None => None,
        };
        if !by_node && self.is_stopping.load(Ordering::SeqCst) {
            // Nothing more is read from this client. The wait ends when its connection is closed.
            return Some(std::future::pending().boxed());
        }
        if is_full { Some(stream.room(by_node).boxed()) } else { leader_has_room }
    }

    /// The current leader of a stream, if publishes can be sent to it.
    fn route(&self, group: GroupId) -> Option<(Destination, Route)> {
        if let Some(led) = self.host.upgrade().and_then(|host| host.local_leader(group)) {
            let ingest = Arc::clone(&led.leader.ingest);
            let destination =
                Destination { node: self.node, raft_term: ingest.raft_term(), connection: None };
            return Some((destination, Route::Local(ingest)));
        }
        let (raft_term, node) = self.directory.leader_id(group)?;
        let connection = self.peers.lasting_connection(node)?;
        let destination = Destination { node, raft_term, connection: Some(connection) };
        Some((destination, Route::Peer(node)))
    }

    fn find(&self, group: GroupId) -> Option<Arc<Stream>> {
        self.streams.read().active.get(&group).cloned()
    }

    fn active(&self) -> Vec<(GroupId, Arc<Stream>)> {
        self.streams.read().active.iter().map(|(group, stream)| (*group, Arc::clone(stream))).collect()
    }

    fn activate(self: &Arc<Self>, group: GroupId) -> Arc<Stream> {
        let mut streams = self.streams.write();
        if !std::mem::replace(&mut streams.is_supervised, true) {
            tasks::spawn("supervise publishes", supervise(Arc::downgrade(self), Arc::clone(&self.wake)));
        }
        Arc::clone(streams.active.entry(group).or_insert_with(|| {
            let pending = Mutex::new(Pending::with_share(self.budget.share()));
            Arc::new(Stream { pending, room: Notify::new(), settled: Notify::new() })
        }))
    }

    /// Moves one stream's batches on after its leader changed or time passed. True if some wait for a leader, or for
    /// the receipts of a former one.
    fn check(&self, group: GroupId, stream: &Stream) -> bool {
        let mut pending = stream.pending.lock();
        if pending.is_idle() {
            // Another publisher's call may have emptied it.
            stream.settled.notify_waiters();
            stream.room.notify_waiters();
            return false;
        }
        let (had_unsent, now) = (pending.has_unsent(), clock::monotonic());
        let (destination, route) = self.route(group).unzip();
        let former = pending.in_flight_to().filter(|to| Some(*to) != destination);
        if former.is_some_and(|to| self.is_lost(to) || (destination.is_some() && self.has_failed(to))) {
            pending.abandon_sent();
        }
        let mut sending = Sending { forwarder: self, group, route: route.as_ref() };
        if route.is_none() && self.directory.is_gone(group) {
            pending.give_up(now);
        }
        pending.expire_sent(now, &mut sending);
        pending.advance(now, destination, &mut sending);
        let is_holding = pending.is_holding();
        drop(pending);
        stream.settled.notify_waiters();
        stream.room.notify_waiters();
        if let Some(Route::Local(ingest)) = route.filter(|_| had_unsent) {
            // Publishers wait for `pending`, which counts the same batches.
            drop(ingest.proceed(None));
        }
        is_holding || former.is_some()
    }

    /// Whether Raft's node heartbeats, which are more frequent than a link's, find a former destination unresponsive.
    fn has_failed(&self, former: Destination) -> bool {
        let Some(host) = self.host.upgrade().filter(|_| former.connection.is_some()) else {
            return false;
        };
        // Only the members of the meta group are sure to exchange them.
        *host.nodes.meta().caught_up().borrow() && host.server.groups().has_failed(former.node)
    }

    /// Whether a former destination will send no more receipts. One that is still connected does, and they are awaited:
    /// the next leader's announcement travels on another link and can overtake them.
    fn is_lost(&self, former: Destination) -> bool {
        former.connection.is_some()
            && (self.peers.connection(former.node) != former.connection
                || self.peers.silent_for(former.node) > UNRESPONSIVE_AFTER)
    }

    /// Evicts idle streams. False if none is left, which ends the supervisor.
    fn retain_active(&self) -> bool {
        let mut streams = self.streams.write();
        // A stream that nothing else refers to is not locked, and no publisher is about to add to it.
        streams.active.retain(|_, stream| {
            Arc::get_mut(stream).is_none_or(|stream| !stream.pending.get_mut().is_idle())
        });
        streams.is_supervised = !streams.active.is_empty();
        streams.is_supervised
    }
}

/// Sends held batches and enforces time limits, for as long as any stream is active.
async fn supervise(forwarder: Weak<Forwarder>, wake: Arc<Notify>) {
    let mut interval = POLL_INTERVAL;
    loop {
        let _ = tokio::time::timeout(interval, wake.notified()).await;
        let Some(forwarder) = forwarder.upgrade() else { return };
        let holding =
            forwarder.active().iter().filter(|(group, stream)| forwarder.check(*group, stream)).count();
        if !forwarder.retain_active() {
            return;
        }
        interval = if holding > 0 { STALLED_POLL_INTERVAL } else { POLL_INTERVAL };
    }
}

impl Stream {
    async fn room(self: Arc<Self>, by_node: bool) {
        loop {
            let room = self.room.notified();
            if !self.pending.lock().is_full(by_node) {
                return;
            }
            room.await;
        }
    }
}

/// Carries out what a stream's [`Pending`] decides.
struct Sending<'a> {
    forwarder: &'a Forwarder,
    group: GroupId,
    route: Option<&'a Route>,
}

impl Effects for Sending<'_> {
    fn token(&mut self) -> u64 {
        self.forwarder.last_token.fetch_add(1, Ordering::Relaxed) + 1
    }

    fn send(&mut self, Batch { account, messages, .. }: &Batch, ticket: Ticket) -> Sent {
        let Forwarder { node: here, peers, .. } = self.forwarder;
        match self.route {
            Some(Route::Local(ingest)) => {
                match ingest.enqueue(account, messages.clone(), *here, ticket, Arrival::Client) {
                    Admission::Queued => Sent::Tracked,
                    Admission::Answered => Sent::Finished,
                    Admission::Returned => Sent::Refused,
                }
            }
            Some(Route::Peer(node)) => {
                let frame = ticket.encode(account, self.group, messages);
                peers.forward(*node, Forward::TrackedPublish, frame).map_or(Sent::Refused, |()| Sent::Tracked)
            }
            None => Sent::Refused,
        }
    }

    fn keep_resendable(&mut self, batch: &mut Batch) {
        self.forwarder.keep_resendable(self.group, batch);
    }

    fn fail(&mut self, batch: Batch) {
        self.forwarder.fail(self.group, &batch);
    }
}

/// Publishes into one stream.
struct StreamSink {
    forwarder: Arc<Forwarder>,
    group: GroupId,
}

impl Sink for StreamSink {
    fn id(&self) -> SinkId {
        SinkId::Stream(self.group)
    }

    fn accept(&self, from: &Arc<ClientInfo>, batch: Inbound) -> Option<BoxFuture<'static, ()>> {
        self.forwarder.publish(self.group, from, batch)
    }

    fn stream(&self) -> Option<String> {
        self.forwarder.directory.name(self.group)
    }
}
