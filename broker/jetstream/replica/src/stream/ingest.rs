//! Hot path: publishes become log entries. One copy per message (into the block), no allocation, lock, task or
//! log line per message; one lock per read chunk of a publisher.
//!
//! Everything queued when a proposal can start becomes one block, so batches grow with load. A lone publish
//! is neither delayed nor passed to a task: its session proposes it and the apply path acks it. The ingest
//! task does both under load, and always for streams that transform messages. For a lone publisher on a single
//! replica, it also writes and applies the block, so that no other thread wakes (broker/design/performance.md).
//!
//! A few proposals are in flight at once, so the leader's fsync overlaps replication. A full queue stops reads
//! from the publisher's socket (broker/design/streams.md); nothing is dropped. Proposing also pauses while too many
//! stored messages await their acks or a republish destination is full, so backpressure bounds that work too.
//!
//! Every batch ends with a [receipt](crate::stream::forward::receipt) to the node that sent it.

mod admission;
pub mod barrier;
pub(crate) mod batches;
mod checking;
pub(crate) mod compose;
mod composer_message;
mod copy_backlog;
mod copy_reports;
pub(crate) mod deferred_acks;
mod direct;
pub mod drain;
pub(super) mod in_flight;
pub mod internal_publish;
pub mod merging;
mod plain;
pub(crate) mod queue;
mod refused_chunks;
pub(crate) mod release;
pub(super) mod republishing;
mod standbys;
mod zero_loss;

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures::future::{BoxFuture, Fuse, FusedFuture, FutureExt};
use levee_broker_core::stream::publish::fast::FastResponse;
use levee_broker_core::stream::{Composition, PublishReply, Reply};
use levee_protocol::api::{ApiError, PubAck, StreamConfig, fast_batch};
use levee_protocol::ids::{AccountName, GroupId};
use levee_protocol::record::{Block, RECORD_ROOM_BYTES};
use levee_protocol::time::Timestamp;
use levee_router::{Inbound, InboundItem, RouteBatch};
use levee_runtime::clock::monotonic;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, oneshot};

pub(crate) use self::admission::Admission;
pub use self::admission::take_tracked;
use self::checking::{Check, RefusedBatches};
use self::copy_backlog::CopyBacklog;
use self::copy_reports::CopyReports;
pub(crate) use self::direct::DirectWrite;
use self::in_flight::InFlight;
use self::refused_chunks::RefusedChunks;
use self::republishing::Republishing;
pub(crate) use self::zero_loss::CONFIRM_TIMEOUT;
use self::zero_loss::Unconfirmed;
use crate::stream::forward::receipt::Fate;
use crate::stream::ingest::compose::{Acks, Composed, Composer};
use crate::stream::ingest::deferred_acks::Answer;
use crate::stream::ingest::queue::{Arrived, Queue};
pub use crate::stream::ingest::standbys::StandbySeqs;
use crate::stream::ingest::standbys::Standbys;
use crate::stream::write::{Admitted, Cost, Outcome, Refused, Writer, replies_of};
use crate::stream::{Replica, StreamHost, content, usage};

/// Most read chunks in a block that is acked on the apply path. With more, writing to clients would delay the
/// next apply.
const ANSWERED_AT_ONCE_MAX: usize = 4;
/// Proposing pauses while more than this awaits its acks. Twice the most in flight, so that many proposals
/// completing together do not cause a pause.
const UNANSWERED_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Approximate overhead of a message in a composed block until it is acked.
const PENDING_ACK_BYTES: usize = 256;
/// How long a stream waits for full republish destinations. It then continues, up to the in-flight limit.
const REPUBLISH_WAIT_TIMEOUT: Duration = Duration::from_secs(5);
/// A publisher that sends nothing for this long has ended its burst. The timer rounds it up to its next millisecond.
const BURST_PAUSE: Duration = Duration::from_micros(250);
/// Interval at which an idle stream's response buffers are freed.
const RESPONSE_BUFFER_IDLE: Duration = Duration::from_secs(if cfg!(test) { 1 } else { 10 });

/// The queue of publishes in front of a stream's log, on its leader.
pub struct Ingest {
    stream: PubAckStream,
    group: GroupId,
    raft_term: u64,
    replica: Weak<Replica>,
    host: Weak<StreamHost>,
    queue: Mutex<Queue>,
    pub(crate) in_flight: InFlight,
    /// Notified when there is something to propose or to ack.
    ready: Notify,
    /// Notified when the queue has capacity again.
    room: Notify,
    answering: Mutex<Answering>,
    /// Bytes of the blocks in `answering` whose outcome is known.
    unanswered: AtomicUsize,
    /// Blocks whose acks wait for republish destinations, and direct writes.
    deferred: AtomicUsize,
    /// Set while waiting for republish destinations. Streams that republish into this one may then exceed its
    /// queue limit, or a cycle would deadlock.
    is_waiting: AtomicBool,
    /// Set once the stream's log is known to have a configuration.
    is_configured: AtomicBool,
    /// Set while a new partition waits for its consumers.
    is_held: AtomicBool,
    /// Commit progress of the stream's standbys in other sites.
    pub standbys: Standbys,
    /// Notified when a standby has committed more.
    confirmed: Notify,
    republishing: Arc<Republishing>,
    copy_reports: Arc<CopyReports>,
    refused_chunks: Mutex<RefusedChunks>,
}

/// Completes when the republish destinations have capacity or the wait times out. Terminated if none was
/// full.
pub(crate) type RepublishCapacity = Fuse<BoxFuture<'static, ()>>;

/// The publishes that a block was built from.
enum BlockSource {
    /// Unchanged messages, one record each.
    Plain(Vec<Arrived>),
    /// Messages transformed by the composer.
    Composed {
        composed: Box<Composed>,
        batches: Vec<Arrived>,
        /// Some of their messages did not fit and were put back.
        is_partial: bool,
    },
}

impl BlockSource {
    /// See [`crate::spans::TracedBlock::arrivals`]. Empty for a composed block, whose records do not correspond to its batches.
    fn arrivals(&self) -> Vec<(Timestamp, usize)> {
        let Self::Plain(batches) = self else { return Vec::new() };
        batches.iter().map_while(|arrived| Some((arrived.at?, arrived.batch.items.len()))).collect()
    }

    /// Approximate memory use.
    fn bytes(&self) -> usize {
        match self {
            Self::Plain(batches) => batches.iter().map(|arrived| arrived.batch.chunk.len()).sum(),
            Self::Composed { composed, .. } => {
                composed.block.as_bytes().len() + composed.block.count() as usize * PENDING_ACK_BYTES
            }
        }
    }
}

/// State for responding to publishers.
#[derive(Default)]
struct Answering {
    /// Blocks whose outcome is known, in order.
    known: VecDeque<(BlockSource, Outcome)>,
    /// Later blocks, which wait for a standby in zero-loss mode.
    unconfirmed: VecDeque<Unconfirmed>,
    /// Created on demand: most streams of a large node are idle.
    route: Option<RouteBatch>,
    text: Vec<u8>,
}

impl Ingest {
    /// An empty queue, for the leader of this term.
    #[must_use]
    pub(crate) fn new(
        stream: PubAckStream,
        raft_term: u64,
        replica: &Arc<Replica>,
        host: &Arc<StreamHost>,
    ) -> Arc<Self> {
        Arc::new(Self {
            stream,
            group: replica.group_id(),
            raft_term,
            replica: Arc::downgrade(replica),
            host: Arc::downgrade(host),
            queue: Mutex::new(Queue::default()),
            in_flight: InFlight::new(&host.proposals),
            ready: Notify::new(),
            room: Notify::new(),
            answering: Mutex::default(),
            unanswered: AtomicUsize::new(0),
            deferred: AtomicUsize::new(0),
            is_waiting: AtomicBool::new(false),
            is_configured: AtomicBool::new(replica.read(|machine, _| machine.config().is_some())),
            is_held: AtomicBool::new(false),
            standbys: Standbys::default(),
            confirmed: Notify::new(),
            republishing: Arc::default(),
            copy_reports: Arc::default(),
            refused_chunks: Mutex::default(),
        })
    }

    /// The stream's name when this leader started.
    pub(crate) fn stream_name(&self) -> &str {
        &self.stream.name
    }

    /// See [`Queue::depth`].
    pub fn depth(&self) -> (usize, usize) {
        self.queue.lock().depth()
    }

    /// Removes and rejects fast batch messages if the stream does not allow them.
    fn without_refused_batches(&self, account: &AccountName, mut batch: Inbound) -> Inbound {
        if !batch.items.iter().any(is_fast_in(&batch.chunk)) {
            return batch;
        }
        let (Some(replica), Some(host)) = (self.replica.upgrade(), self.host.upgrade()) else {
            return batch;
        };
        let refusal = |config: &StreamConfig| {
            let error = if config.sealed { ApiError::stream_sealed() } else { ApiError::batch_disabled() };
            (!config.allow_batched).then_some((error, config.no_ack))
        };
        let refused = match replica.machine.try_read() {
            Some(machine) => machine.config().and_then(refusal),
            // The state machine is locked. The assigned configuration is the current or the next one.
            None => refusal(&replica.assignment().config),
        };
        let Some((error, no_ack)) = refused else { return batch };
        let mut text = Vec::new();
        PubAck::encode_rejection(&self.stream.name, &error, &mut text);
        let (fast, rest): (Vec<InboundItem>, Vec<InboundItem>) =
            std::mem::take(&mut batch.items).into_iter().partition(is_fast_in(&batch.chunk));
        replica.note_refused(fast.len() as u64, &error.description);
        let mut route = host.server.router().batch();
        for to in fast.iter().filter(|_| !no_ack).map(|item| item.reply.of(&batch.chunk)) {
            route.answer(account, to, &text);
        }
        batch.items = rest;
        batch
    }

    /// A barrier that completes when all publishes queued so far are acked or have failed.
    pub(crate) fn barrier(&self) -> oneshot::Receiver<()> {
        self.queue.lock().barrier()
    }

    fn wait_for_capacity(self: &Arc<Self>, by_node: bool) -> BoxFuture<'static, ()> {
        // Not every caller awaits the future, and holding it must not keep the ingest alive.
        let ingest = Arc::downgrade(self);
        Box::pin(async move {
            let Some(ingest) = ingest.upgrade() else { return };
            loop {
                let room = ingest.room.notified();
                let may_pass = by_node && ingest.is_waiting.load(Ordering::SeqCst);
                let has_room = {
                    let queue = ingest.queue.lock();
                    !queue.is_full() || (may_pass && !queue.is_overfull())
                };
                if has_room {
                    return;
                }
                room.await;
            }
        })
    }

    /// The ingest task: proposes and acks whatever is not handled inline, until dropped.
    pub async fn run(self: Arc<Self>) {
        let (Some(host), Some(replica)) = (self.host.upgrade(), self.replica.upgrade()) else {
            return;
        };
        let mut composer = Composer::new(&host, replica.read(|machine, _| machine.last_seq()));
        composer.republishing = Arc::clone(&self.republishing);
        composer.copy_reports = Arc::clone(&self.copy_reports);
        let backlog = Arc::new(CopyBacklog::new(&host, &replica));
        composer.backlog = Arc::clone(&backlog);
        drop((host, replica));
        backlog.resend();
        let mut settling = backlog.settle().boxed();
        let mut room = RepublishCapacity::terminated();
        let mut kept: Fuse<BoxFuture<'static, ()>> = Fuse::terminated();
        let mut unconfirmed_until = None;
        let mut check: Fuse<BoxFuture<'static, Check>> = Fuse::terminated();
        let mut refused_batches = RefusedBatches::default();
        loop {
            if kept.is_terminated() && self.answering.lock().route.is_some() {
                kept = tokio::time::sleep(RESPONSE_BUFFER_IDLE).boxed().fuse();
            }
            let expiry = composer.next_expiry();
            let burst_end = self.queue.lock().is_in_burst().then(|| monotonic() + BURST_PAUSE);
            let is_waiting = !room.is_terminated();
            if self.is_waiting.swap(is_waiting, Ordering::SeqCst) != is_waiting {
                self.room.notify_waiters();
            }
            // All are cancel safe.
            tokio::select! {
                () = self.ready.notified() => {}
                () = tokio::time::sleep_until(expiry.unwrap_or_else(monotonic)), if expiry.is_some() => {
                    let Some(replica) = self.replica.upgrade() else { return };
                    composer.expire(&replica.assignment().account, &self.stream.name);
                }
                () = tokio::time::sleep_until(unconfirmed_until.unwrap_or_else(monotonic)), if unconfirmed_until.is_some() => {}
                () = tokio::time::sleep_until(burst_end.unwrap_or_else(monotonic)), if burst_end.is_some() => self.queue.lock().end_burst(),
                answers = composer.deferred_acks.next() => self.send(answers),
                checked = &mut check => self.finish_check(checked, &mut refused_batches),
                () = &mut room => {}
                () = &mut settling => {}
                () = &mut kept => self.free_response_buffers(),
            }
            unconfirmed_until = self.release_confirmed(&mut self.answering.lock());
            // Propose first: the fsync takes longer than sending acks.
            loop {
                while room.is_terminated() && self.propose_next(&mut composer) {
                    // Raft's task may be waiting for this thread. The disk would then idle until the whole budget is proposed.
                    if self.queue.lock().has_largest_block() {
                        tokio::task::yield_now().await;
                    }
                }
                while let Some(answers) = composer.deferred_acks.next_now() {
                    self.send(answers);
                }
                if !self.answer_next(&mut composer, &mut room) {
                    break;
                }
            }
            if check.is_terminated()
                && let Some(next) = self.next_check()
            {
                check = next.fuse();
            }
        }
    }

    /// Proposes inline if nothing is in flight, or else wakes the task. Other publishers' queued messages are
    /// included, so no other proposal may start meanwhile.
    fn propose_or_wake(self: &Arc<Self>, queue: MutexGuard<'_, Queue>) {
        let is_idle = queue.is_idle();
        drop(queue);
        if !(is_idle && self.propose_here()) {
            self.ready.notify_one();
        }
    }

    /// Proposes from the caller's task. False if work remains for the ingest task.
    fn propose_here(self: &Arc<Self>) -> bool {
        let Some(replica) = self.replica.upgrade() else { return true };
        // A link's reader carries other traffic too, so only the ingest task may block on a busy stream.
        let is_simple = || {
            replica
                .machine
                .try_read()
                .is_some_and(|machine| machine.composition().is_none() && !machine.site().is_frozen())
        };
        let is_restricted =
            |host: Arc<StreamHost>| host.memory.is_refusing() || content::has_rules(&host, &replica);
        if self.is_behind() || self.host.upgrade().is_some_and(is_restricted) || !is_simple() {
            return false;
        }
        let mut queue = self.queue.lock();
        if !queue.is_idle() || queue.proposing || queue.needs_check {
            return false;
        }
        let Some(mut batches) = self.take(&mut queue) else { return true };
        queue.proposing = true;
        drop(queue);
        let proposing = Proposing(self);
        if self.follow_verdicts(&replica, &mut batches) {
            self.propose(&replica, batches);
        }
        drop(proposing);
        self.queue.lock().is_empty()
    }

    /// Whether acks must catch up before more is proposed.
    fn is_behind(&self) -> bool {
        self.unanswered.load(Ordering::Relaxed) > UNANSWERED_BYTES_MAX
    }

    fn propose_next(self: &Arc<Self>, composer: &mut Composer) -> bool {
        if self.is_behind() {
            return false;
        }
        let Some(replica) = self.replica.upgrade() else { return false };
        let composition = replica.read(|machine, _| {
            let own = Writer::Publishes(self).composition(machine);
            own.map(|own| own.or_else(|| composer.host.memory.composition(machine)))
        });
        let has_rules = content::has_rules(&composer.host, &replica);
        let mut queue = self.queue.lock();
        queue.needs_check = has_rules;
        // A sum follows from the one before, so that one has to be applied.
        let counts = matches!(&composition, Ok(Some(composition)) if composition.counts);
        // The next messages of a gapless batch depend on the outcome of those in flight.
        let waits = (counts && !queue.is_idle()) || composer.waits_for_outcome();
        // An idle queue goes on, because only its own blocks wake this task.
        let has_room = queue.is_idle() || self.in_flight.has_room();
        if waits || !has_room || !queue.may_propose() {
            return false;
        }
        let is_lone = queue.has_lone_publisher();
        let Some(mut batches) = self.take(&mut queue) else { return false };
        drop(queue);
        if !self.follow_verdicts(&replica, &mut batches) {
            return true;
        }
        let composition = match composition {
            Ok(composition) => composition,
            Err(error) => {
                self.done(BlockSource::Plain(batches), Err(Refused::With(error)));
                return true;
            }
        };
        let propose = || match composition {
            Some(composition) => self.propose_composed(&replica, &composition, composer, batches),
            None => self.propose(&replica, batches),
        };
        if is_lone {
            replica.group().run_to_completion(propose)
        } else {
            propose()
        }
        true
    }

    /// Dequeues the batches for the next block.
    fn take(&self, queue: &mut Queue) -> Option<Vec<Arrived>> {
        let was_full = queue.is_full();
        let taken = queue.take(self.in_flight.block_bytes());
        if was_full && !queue.is_full() {
            self.room.notify_waiters();
        }
        taken
    }

    fn admit<'a>(
        &'a self,
        host: &'a StreamHost,
        replica: &'a Replica,
        batches: &[Arrived],
    ) -> Result<Admitted<'a>, ApiError> {
        let mut messages = batches.iter().map(|arrived| &arrived.batch);
        Writer::Publishes(self).admit_checked(
            host,
            replica,
            Cost::Messages(&mut messages),
            checking::proof(batches),
        )
    }

    fn propose(self: &Arc<Self>, replica: &Replica, batches: Vec<Arrived>) {
        let Some(host) = self.host.upgrade() else { return };
        let admitted = match self.admit(&host, replica, &batches) {
            Ok(admitted) => admitted,
            Err(error) => return self.done(BlockSource::Plain(batches), Err(Refused::With(error))),
        };
        let memory = host.server.storage().buffer_pool();
        // Not the length of the chunks: those have messages of other streams, too, and the block stays for a while.
        let mut block = memory.builder(batches.iter().map(|arrived| stored_bytes(&arrived.batch)).sum());
        let needs_sync = self.push_plain(&host, replica, &batches, &mut block);
        let block = memory.finish(block, replica.now(host.server.clock()));
        self.propose_block(admitted.synced_if(needs_sync), &block, BlockSource::Plain(batches));
    }

    fn propose_composed(
        self: &Arc<Self>,
        replica: &Replica,
        composition: &Arc<Composition>,
        composer: &mut Composer,
        batches: Vec<Arrived>,
    ) {
        let Some(host) = self.host.upgrade() else { return };
        let admitted = match self.admit(&host, replica, &batches) {
            Ok(admitted) => admitted,
            Err(error) => return self.done(BlockSource::Plain(batches), Err(Refused::With(error))),
        };
        let now = replica.now(host.server.clock());
        let charged: usize = batches.iter().map(|arrived| stored_bytes(&arrived.batch)).sum();
        let arrived = batches.iter().map(|arrived| (arrived.account.clone(), arrived.batch.clone()));
        let (composed, mut at_once) = replica
            .read(|machine, view| composer.compose(&self.stream, composition, machine, view, arrived, now));
        at_once.advise(&host.server, &self.stream);
        replica.note_errors(at_once.errors());
        let is_partial = !at_once.left.is_empty();
        self.put_back(std::mem::take(&mut at_once.left));
        if !no_acks(replica) {
            let mut answering = self.answering.lock();
            let route = answering.route.get_or_insert_with(|| host.server.router().batch());
            at_once.send(&self.stream, route);
        }
        match composed {
            Some(composed) => {
                let (block, admitted) = (composed.block.clone(), admitted.synced_if(composed.needs_sync));
                let asked = BlockSource::Composed { composed: Box::new(composed), batches, is_partial };
                // Earlier messages of atomic batches, whose quota charge was released when they were
                // buffered.
                let waited = block.as_bytes().len().saturating_sub(charged);
                // If they exceed the quota, the whole block is rejected.
                match admitted.with_excess(waited) {
                    Ok(admitted) => self.propose_block(admitted, &block, asked),
                    Err(error) => self.done(asked, Err(Refused::With(error))),
                }
            }
            None => self.finish_without_block(&batches),
        }
    }

    fn propose_block(self: &Arc<Self>, admitted: Admitted<'_>, block: &Block, asked: BlockSource) {
        let (ingest, admitted) = (Arc::clone(self), admitted.with_arrivals(asked.arrivals()));
        admitted.propose_then(block, move |outcome| ingest.done(asked, outcome.map_err(Refused::from)));
    }

    /// Handles a block's outcome. Called in block order.
    fn done(&self, asked: BlockSource, outcome: Outcome) {
        if matches!(outcome, Err(Refused::NotLeader | Refused::OutcomeUnknown)) {
            self.return_queued();
        }
        let mut answering = self.answering.lock();
        let (left_to_task, answered) = match asked {
            asked if self.must_confirm(&answering) => {
                self.unanswered.fetch_add(asked.bytes(), Ordering::Relaxed);
                answering.unconfirmed.push_back(Unconfirmed::new(asked, outcome));
                (true, 0)
            }
            BlockSource::Plain(batches)
                if batches.len() <= ANSWERED_AT_ONCE_MAX && answering.known.is_empty() =>
            {
                self.answer(&mut answering, &batches, outcome);
                (false, batches.len())
            }
            asked => {
                self.unanswered.fetch_add(asked.bytes(), Ordering::Relaxed);
                answering.known.push_back((asked, outcome));
                (true, 0)
            }
        };
        drop(answering);
        let mut queue = self.queue.lock();
        queue.finish_proposal();
        queue.mark_answered(answered);
        if queue.is_closed() {
            drop(queue);
            self.answer_without_task();
        } else if left_to_task || queue.may_propose() {
            drop(queue);
            self.ready.notify_one();
        }
    }

    /// Acks the next block; false if there is none. Sets `room` if a republish destination is full.
    fn answer_next(self: &Arc<Self>, composer: &mut Composer, room: &mut RepublishCapacity) -> bool {
        let mut answering = self.answering.lock();
        let Some((asked, outcome)) = answering.known.pop_front() else { return false };
        self.unanswered.fetch_sub(asked.bytes(), Ordering::Relaxed);
        match asked {
            BlockSource::Plain(batches) => {
                self.answer(&mut answering, &batches, outcome);
                drop(answering);
                self.queue.lock().mark_answered(batches.len());
            }
            BlockSource::Composed { composed, batches, is_partial } => {
                let (Some(replica), Some(host)) = (self.replica.upgrade(), self.host.upgrade()) else {
                    return false;
                };
                let acks = if no_acks(&replica) { Acks::None } else { Acks::Sent };
                let route = answering.route.get_or_insert_with(|| host.server.router().batch());
                if let Err(Refused::Unconfirmed { stored, .. }) = &outcome
                    && let Some(Reply::Publish(replies)) = stored.downcast_ref()
                {
                    composer.republish_unconfirmed(&replica, route, &composed, replies);
                }
                let mut replies = match replies_or_fate(outcome, composed.block.count()) {
                    Ok(replies) => replies,
                    Err(fate) => {
                        composer.on_unknown_outcome();
                        self.release(&batches, if is_partial { Fate::Unknown } else { fate });
                        self.queue.lock().mark_answered(composed.batches);
                        return true;
                    }
                };
                let records = || (0..composed.block.count()).map(|position| composed.block.record(position));
                self.refused_chunks.lock().explain(records(), &mut replies);
                self.note_refused_copies(records(), &replies);
                replica.note_replies(&replies);
                let again = composer.answer(&replica, &self.stream, route, &composed, &replies, acks);
                let full = route.capacity();
                drop(answering);
                if let Some(full) = full {
                    *room = with_republish_timeout(full);
                }
                self.put_back(again);
                self.release_after(&mut composer.deferred_acks, batches);
                self.queue.lock().mark_answered(composed.batches);
            }
        }
        true
    }

    /// Frees the response buffers and cached routes, unless responses are pending.
    fn free_response_buffers(&self) {
        let is_idle = self.queue.lock().is_idle();
        let mut answering = self.answering.lock();
        if is_idle && answering.known.is_empty() && answering.unconfirmed.is_empty() {
            let before = std::mem::take(&mut *answering);
            drop(answering);
            drop(before);
        }
    }

    fn send(&self, answers: Vec<Answer>) {
        let Some(host) = self.host.upgrade() else { return };
        let mut answering = self.answering.lock();
        let route = answering.route.get_or_insert_with(|| host.server.router().batch());
        deferred_acks::send(answers, route);
    }

    /// Requeues messages at the front, to be proposed again.
    fn put_back(&self, again: VecDeque<(AccountName, Inbound)>) {
        let mut queue = self.queue.lock();
        if queue.is_closed() {
            drop(queue);
            return self.abandon(&again);
        }
        for (account, batch) in again.into_iter().rev() {
            queue.put_back(account, batch);
        }
    }

    fn answer(&self, answering: &mut Answering, batches: &[Arrived], outcome: Outcome) {
        let messages = batches.iter().map(|arrived| arrived.batch.items.len()).sum::<usize>();
        let mut replies = match replies_or_fate(outcome, u32::try_from(messages).expect("a block is bounded"))
        {
            Ok(replies) => replies,
            Err(fate) => return self.release(batches, fate),
        };
        // A crash may come between the acks and the receipt. Without the receipt a message is resent, which a publisher
        // that was refused must not see happen; without the ack its publisher times out.
        let has_rejections = replies.iter().any(|reply| matches!(reply, PublishReply::Rejected(_)));
        if has_rejections {
            let records = || usage::records(batches.iter().map(|arrived| &arrived.batch));
            self.refused_chunks.lock().explain(records(), &mut replies);
            self.note_refused_copies(records(), &replies);
            if let Some(replica) = self.replica.upgrade() {
                replica.note_replies(&replies);
            }
            self.release(batches, Fate::Answered);
        }
        // With `no_ack`, a failed expectation is not reported either.
        if let (Some(replica), Some(host)) = (self.replica.upgrade(), self.host.upgrade())
            && !no_acks(&replica)
        {
            let route = answering.route.get_or_insert_with(|| {
                // Wake the ingest task, which frees this when the stream is idle.
                self.ready.notify_one();
                host.server.router().batch()
            });
            self.stream.answer(route, &mut answering.text, batches, replies);
        }
        if !has_rejections {
            self.release(batches, Fate::Answered);
        }
    }
}

/// Waits for full republish destinations, with a timeout.
pub fn with_republish_timeout(full: BoxFuture<'static, ()>) -> RepublishCapacity {
    tokio::time::timeout(REPUBLISH_WAIT_TIMEOUT, full).map(drop).boxed().fuse()
}

/// Guard that excludes other proposers.
struct Proposing<'a>(&'a Ingest);

impl Drop for Proposing<'_> {
    fn drop(&mut self) {
        self.0.queue.lock().proposing = false;
        if std::thread::panicking() {
            self.0.ready.notify_one();
        }
    }
}

/// The approximate size of the messages in a block.
pub(super) fn stored_bytes(batch: &Inbound) -> usize {
    let bytes = |item: &InboundItem| item.subject.len() + item.header.len() + item.payload.len();
    batch.items.iter().map(|item| RECORD_ROOM_BYTES + bytes(item)).sum()
}

fn is_fast_in(chunk: &Bytes) -> impl Fn(&InboundItem) -> bool + '_ {
    move |item| fast_batch::is_fast(item.reply.of(chunk))
}

/// The stream-specific fields of a PubAck.
#[derive(Clone)]
pub(crate) struct PubAckStream {
    /// The stream's name.
    pub(crate) name: String,
    /// The JetStream domain, or empty.
    pub(crate) domain: String,
}

impl PubAckStream {
    /// Appends the response to one publish, including a counter's sum or a committed batch's id and size.
    pub(super) fn encode(
        &self,
        reply: &PublishReply,
        value: &str,
        batch: &str,
        count: u64,
        out: &mut Vec<u8>,
    ) {
        let (stream, domain) = (self.name.as_str(), self.domain.as_str());
        match reply {
            PublishReply::Stored { seq, .. } => {
                PubAck { stream, seq: *seq, domain, duplicate: false, value, batch, count }.encode(out);
            }
            PublishReply::Duplicate { seq } => {
                PubAck { stream, seq: *seq, domain, duplicate: true, ..PubAck::default() }.encode(out);
            }
            PublishReply::Rejected(error) => PubAck::encode_rejection(stream, error, out),
            // The stream was reconfigured while this was in flight.
            PublishReply::Outdated | PublishReply::Skipped => {
                PubAck::encode_rejection(stream, &ApiError::not_available(), out)
            }
        }
    }

    /// Encodes a response to a fast batch's publisher.
    pub(super) fn encode_fast(&self, batch: &str, response: &FastResponse) -> Vec<u8> {
        let mut text = Vec::new();
        match response {
            FastResponse::Ack { seq, msgs } => return fast_batch::flow_ack(*seq, *msgs),
            FastResponse::Gap { expected, seq } => return fast_batch::flow_gap(*expected, *seq),
            FastResponse::Error { seq, error } => return fast_batch::flow_error(*seq, error),
            FastResponse::Ended { seq, count, duplicate } => {
                let (stream, domain) = (self.name.as_str(), self.domain.as_str());
                let (seq, count, duplicate) = (*seq, *count, *duplicate);
                PubAck { stream, seq, domain, duplicate, value: "", batch, count }.encode(&mut text);
            }
            FastResponse::Refused(error) => PubAck::encode_rejection(&self.name, error, &mut text),
        }
        text
    }

    fn answer(
        &self,
        route: &mut RouteBatch,
        text: &mut Vec<u8>,
        batches: &[Arrived],
        replies: Vec<PublishReply>,
    ) {
        let mut replies = replies.into_iter();
        for Arrived { account, batch, .. } in batches {
            for item in &batch.items {
                let Some(reply) = replies.next() else { return };
                let to = batch.reply(item);
                if to.is_empty() {
                    continue;
                }
                text.clear();
                self.encode(&reply, "", "", 0, text);
                route.answer(account, to, text);
            }
        }
        route.flush();
    }
}

fn no_acks(replica: &Replica) -> bool {
    replica.read(|machine, _| machine.config().is_some_and(|config| config.no_ack))
}

/// A reply for each of `count` records, or why there are none.
fn replies_or_fate(outcome: Outcome, count: u32) -> Result<Vec<PublishReply>, Fate> {
    match replies_of(outcome) {
        Ok(replies) => Ok(replies),
        Err(Refused::OutcomeUnknown) => Err(Fate::Unknown),
        Err(Refused::NotLeader) => Err(Fate::Returned),
        Err(Refused::With(error) | Refused::Unconfirmed { error, .. }) => {
            Ok(vec![PublishReply::Rejected(error); count as usize])
        }
    }
}

#[cfg(test)]
mod tests {
    use levee_protocol::api::Republish;
    use levee_protocol::ids::{NodeId, Seq};
    use levee_router::local_client::LocalClient;
    use levee_router::{Arrival, MessageRef};
    use levee_runtime::testing::wait_until;

    use super::*;
    use crate::stream::LeaderHandle;
    use crate::stream::forward::receipt::Origin;
    use crate::testing::{Publishes, lead, serving};

    const PEER: Origin = Origin::Tracked { node: NodeId(2), token: 1 };

    fn publish(ingest: &Arc<Ingest>) {
        let mut queue = ingest.queue.lock();
        queue.push(&AccountName::global(), message(b"s"), Arrival::Forwarded, PEER);
        ingest.propose_or_wake(queue);
    }

    async fn leading(host: &Arc<StreamHost>, subject: &str, republish: Option<Republish>) -> LeaderHandle {
        let config = StreamConfig {
            name: subject.to_uppercase(),
            subjects: vec![subject.to_owned()],
            max_msgs: -1,
            republish,
            ..StreamConfig::default()
        };
        lead(host, &AccountName::global(), config).await
    }

    /// An ingest without a task, which does nothing by itself, and what it needs.
    async fn idle() -> (Arc<StreamHost>, Arc<Replica>, Arc<Ingest>) {
        let host = serving().await;
        let replica = leading(&host, "s", None).await.replica;
        let stream = PubAckStream { name: "S".into(), domain: String::new() };
        let ingest = Ingest::new(stream, 1, &replica, &host);
        (host, replica, ingest)
    }

    fn message(subject: &[u8]) -> Inbound {
        Inbound::one(MessageRef { subject, ..MessageRef::default() })
    }

    /// A block too large to be acked on the apply path.
    fn large_block() -> Vec<Arrived> {
        let batch = Inbound { chunk: vec![0_u8; 250_000].into(), items: vec![InboundItem::default()] };
        let mut queue = Queue::default();
        for _ in 0..=ANSWERED_AT_ONCE_MAX {
            queue.push(&AccountName::global(), batch.clone(), Arrival::Client, PEER);
        }
        queue.take(usize::MAX).unwrap()
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn nothing_is_proposed_while_too_much_waits_to_be_answered() {
        let (host, _replica, ingest) = idle().await;
        let (mut composer, mut room) = (Composer::new(&host, Seq::NONE), RepublishCapacity::terminated());
        for _ in 0..=UNANSWERED_BYTES_MAX / 1_000_000 {
            ingest.done(BlockSource::Plain(large_block()), Err(Refused::OutcomeUnknown));
        }

        ingest.queue.lock().push(&AccountName::global(), message(b"s"), Arrival::Client, PEER);
        assert!(!ingest.propose_next(&mut composer));

        while ingest.answer_next(&mut composer, &mut room) {}
        assert!(ingest.propose_next(&mut composer));
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn an_idle_stream_frees_its_cached_routes() {
        let host = serving().await;
        let leader = leading(&host, "s", None).await.leader;
        publish(&leader.ingest);
        leader.ingest.barrier().await.unwrap();
        let remembers = || leader.ingest.answering.lock().route.is_some();
        assert!(remembers());

        wait_until("it is forgotten", || !remembers()).await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_stream_waits_for_a_full_republish_destination() {
        let (host, account) = (serving().await, AccountName::global());
        host.server.router().attach_services(Arc::new(Publishes(Arc::clone(&host))));
        let republish = Republish { src: "s".into(), dest: "copy".into(), headers_only: false };
        let copies = leading(&host, "copy", None).await.leader;
        let source = leading(&host, "s", Some(republish)).await.leader;
        let mut subscriber = LocalClient::subscribe(host.server.router(), &account, b"copy", 1 << 20);
        {
            let mut chunk = b"copy".to_vec();
            chunk.resize(32 << 20, 0);
            let mut queue = copies.ingest.queue.lock();
            queue.push(&account, Inbound { chunk: chunk.into(), ..message(b"copy") }, Arrival::Client, PEER);
            // Nothing of it is stored for now.
            queue.proposing = true;
            assert!(queue.is_full());
        }

        publish(&source.ingest);
        wait_until("there is a copy", || subscriber.next().is_some()).await;
        publish(&source.ingest);
        tokio::time::sleep(Duration::from_millis(50)).await;
        assert!(!source.ingest.queue.lock().is_empty(), "it waits");

        copies.ingest.queue.lock().proposing = false;
        copies.ingest.ready.notify_one();
        wait_until("there is another copy", || subscriber.next().is_some()).await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn republishing_may_exceed_the_queue_of_a_stream_that_is_itself_blocked() {
        let (_host, _replica, ingest) = idle().await;
        let batch = Inbound { chunk: vec![0; 32 << 20].into(), ..message(b"s") };
        ingest.queue.lock().push(&AccountName::global(), batch, Arrival::Client, PEER);
        let (mut client, mut copier) = (ingest.wait_for_capacity(false), ingest.wait_for_capacity(true));
        assert!(futures::poll!(&mut client).is_pending() && futures::poll!(&mut copier).is_pending());

        ingest.is_waiting.store(true, Ordering::SeqCst);
        ingest.room.notify_waiters();

        assert!(futures::poll!(&mut client).is_pending() && futures::poll!(&mut copier).is_ready());
    }

    #[tokio::test(start_paused = true)]
    async fn a_stream_that_stays_full_holds_up_others_for_a_while() {
        let begun = monotonic();

        with_republish_timeout(Box::pin(std::future::pending())).await;

        assert!(begun.elapsed() >= REPUBLISH_WAIT_TIMEOUT);
    }
}
