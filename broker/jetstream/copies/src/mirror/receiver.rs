//! Reads one origin on the leader of the copying stream, and proposes the fetched messages.
//!
//! While the origin has more, the next messages are fetched while the previous ones are being stored.

mod content;
mod progress;
mod terms;

use std::sync::{Arc, Weak};
use std::time::Duration;

use levee_broker_core::mirror::terms::report_in;
use levee_broker_core::mirror::{
    Copied, Copier, FetchMode, OriginLineage, Puller, mirror_is_ahead, readers, witness,
};
use levee_broker_core::stream::PublishReply;
use levee_broker_core::stream::mirror::{Occupancy, Origin};
use levee_protocol::api::site::{IMPORT_SITE, Lag};
use levee_protocol::api::{ApiError, StreamSource, StreamSourceInfo};
use levee_protocol::command::meta::StreamAssignment;
use levee_protocol::feed::Home;
use levee_protocol::ids::Seq;
use levee_protocol::mirror::{FetchAnswer, FetchRequest, Reader};
use levee_protocol::record::Block;
use levee_protocol::time::Timestamp;
use levee_replica::stream::content::{Checked, Rules};
use levee_replica::stream::ingest::{Ingest, with_republish_timeout};
use levee_replica::stream::write::{Admitted, Cost, Writer};
use levee_replica::stream::{Replica, StreamHost};
use levee_router::RouteBatch;
use levee_runtime::rng::Rng;
use levee_runtime::{clock, tasks};
use parking_lot::Mutex;

use self::content::Passed;
use self::progress::Progress;
use self::terms::TermCheck;
use crate::mirror::backpressure::Backpressure;
use crate::mirror::confirmed::ConfirmedPosition;
use crate::mirror::link::{self, Link};

/// How long an origin may wait for a message. Its response also serves as a heartbeat.
const WAIT_MS: u64 = 1000;
/// How long a receiver keeps a response that its stream has no capacity for. Then it fetches the rest again,
/// so the origin learns of its progress and messages that the origin removed meanwhile are not copied.
const HOLD_MAX: Duration = Duration::from_secs(1);
/// The number and interval of attempts to deregister from an origin. If all fail, an origin that retains
/// messages for readers keeps a consumer, which the user can delete.
const LEAVE_ATTEMPTS: u32 = 20;
const LEAVE_RETRY_DELAY: Duration = Duration::from_millis(500);
/// Maximum number of immediate retries of a counter sum that conflicts with concurrent publishes.
const COMPOSE_ATTEMPTS: u32 = 64;
/// The error code for an origin that does not exist.
const NOT_FOUND: u16 = 10059;
/// The error codes for a work queue that already has a consumer for these messages.
const CONSUMER_CONFLICT: [u16; 2] = [10099, 10100];

/// The reader of one origin.
pub(super) struct Receiver {
    host: Weak<StreamHost>,
    replica: Weak<Replica>,
    copier: Copier,
    puller: Mutex<Puller>,
    progress: Mutex<Progress>,
    lineage: Mutex<OriginLineage>,
    confirmed: Mutex<ConfirmedPosition>,
    /// Of a mirror that its witness has stopped: the last sequence that it shares with the origin.
    stopped_after: Mutex<Option<u64>>,
    terms: Mutex<TermCheck>,
    /// The same as `stopped_after`, if the terms have stopped it.
    replaced_after: Mutex<Option<u64>>,
    link: Box<dyn Link>,
    /// See [`Reader::home`].
    home: Option<Home>,
    /// The epoch in which this site took the name over. A stream from an earlier backup lacks that promotion.
    tenure_epoch: u64,
    counter_lock: Arc<tokio::sync::Mutex<()>>,
}

/// The reason why messages were not stored. `None` if there is no error to report, as on leadership loss.
struct NotStored(Option<ApiError>);

/// How much of a response is stored.
enum Stored {
    All,
    /// The stream had no capacity for the rest within [`HOLD_MAX`].
    Part(ApiError),
}

/// The state that a receiver keeps between proposals.
struct Proposer {
    route: RouteBatch,
    rng: Rng,
    rejected: Option<RejectedBlock>,
    backpressure: Backpressure,
}

/// A rejected block, and the stream's occupancy, which the proposal did not change. Proposing it again would
/// only grow the log until the occupancy changes.
struct RejectedBlock {
    /// The origin's incarnation, and the first sequence of the response.
    from: (String, Option<u64>),
    occupancy: Occupancy,
    error: ApiError,
}

impl Receiver {
    pub(super) fn new(
        host: &Arc<StreamHost>,
        replica: &Arc<Replica>,
        copier: Copier,
        turn: Arc<tokio::sync::Mutex<()>>,
    ) -> Arc<Self> {
        let source = copier.source();
        let link = link::to(host, &replica.assignment(), source);
        let lineage = OriginLineage::new(replica.read(|machine, _| machine.last_time()));
        let has = stored_position(replica, &copier);
        let puller = if copier.mirrors() {
            Puller::of_mirror(source, has.seq)
        } else {
            Puller::of_source(source, &has)
        };
        // An origin that is named without a place moves along with its reader.
        let home = replica
            .read(|machine, _| machine.site().inherited_home().filter(|_| !source.is_near("")).cloned());
        Arc::new(Self {
            host: Arc::downgrade(host),
            replica: Arc::downgrade(replica),
            copier,
            puller: Mutex::new(puller),
            progress: Mutex::new(Progress::new(clock::monotonic())),
            lineage: Mutex::new(lineage),
            confirmed: Mutex::default(),
            stopped_after: Mutex::default(),
            terms: Mutex::default(),
            replaced_after: Mutex::default(),
            link,
            home,
            tenure_epoch: tenure_epoch(host, replica),
            counter_lock: turn,
        })
    }

    /// Whether the receiver reads this origin with this exact configuration.
    pub(super) fn reads(&self, source: &StreamSource) -> bool {
        self.copier.source() == source
    }

    /// The key that identifies the origin within the stream; empty for a mirror.
    pub(super) fn key(&self) -> &str {
        self.copier.key()
    }

    /// The origin's full name, regardless of filters.
    pub(super) fn origin(&self) -> String {
        self.copier.source().full_name()
    }

    /// Whether the origin is in this site and account, so that a switchover can take it along.
    pub(super) fn is_near(&self, domain: &str) -> bool {
        self.copier.source().is_near(domain)
    }

    /// The home that its stream had inherited when it began to read.
    pub(super) const fn home(&self) -> Option<&Home> {
        self.home.as_ref()
    }

    fn mirrors(&self) -> bool {
        self.copier.mirrors()
    }

    /// A mirror that has skipped messages under 0.7.0 shows an error until it has removed the first message after them.
    pub(super) fn describe(&self) -> StreamSourceInfo {
        let skipped = self.replica.upgrade().filter(|_| self.mirrors()).and_then(|replica| {
            let (seq, first) =
                replica.read(|machine, _| (machine.source("").unread_to, machine.first_seq().0));
            (seq > 0 && first <= seq + 1).then(|| skips_recreated(seq))
        });
        let status = self.status();
        let error = self.link.stall(self.mirrors()).or(status.error).or_else(|| self.stall()).or(skipped);
        StreamSourceInfo { error, ..status }
    }

    fn status(&self) -> StreamSourceInfo {
        let (Some(host), Some(replica)) = (self.host.upgrade(), self.replica.upgrade()) else {
            return super::described(self.copier.source());
        };
        let standing = self.puller.lock().status(host.server.clock().now());
        let seq = if self.mirrors() { 0 } else { stored_position(&replica, &self.copier).seq };
        StreamSourceInfo { seq, ..super::with_status(self.copier.source(), standing) }
    }

    /// How far the stream is behind, if the origin is in another site.
    pub(super) fn lag(&self) -> Option<Lag> {
        self.link.lag(&self.status())
    }

    /// Reads until it is dropped.
    pub(super) async fn run(self: Arc<Self>) {
        let Some(host) = self.host.upgrade() else { return };
        let mut proposer = Proposer {
            route: host.server.router().batch(),
            rng: Rng::new(),
            rejected: None,
            backpressure: Backpressure::new(),
        };
        drop(host);
        let mut ahead = None;
        let mut is_attached = false;
        loop {
            let answer = match ahead.take() {
                Some(answer) => answer,
                None => match self.next(is_attached).await {
                    Some(answer) => answer,
                    None => return,
                },
            };
            let stored = if answer.elsewhere {
                Err(NotStored(None))
            } else if let Some(error) = answer.refusal() {
                Err(NotStored(Some(error)))
            } else if let Some(report) = report_in(&answer) {
                match self.check_terms(report, &mut proposer).await {
                    Ok(()) => continue,
                    Err(not_stored) => Err(not_stored),
                }
            } else if self.lacks_terms(&answer) {
                continue;
            } else if let Err(not_stored) = self.check_history(&answer) {
                Err(not_stored)
            } else if let Err(not_stored) = self.check_recreation(&answer) {
                Err(not_stored)
            } else if let Err(not_stored) = self.check_witness(&answer, &mut proposer).await {
                Err(not_stored)
            } else if let Err(not_stored) = self.check_repeats(&answer, &mut proposer).await {
                Err(not_stored)
            } else {
                self.on_response(&answer);
                let store = self.store_with_backpressure(&answer, is_attached, &mut proposer);
                let next = if answer.through < answer.last_seq {
                    self.next_request(FetchMode::Immediate, true)
                } else {
                    None
                };
                match next {
                    Some(request) => {
                        let (stored, next) = tokio::join!(store, self.fetch(request));
                        ahead = Some(next);
                        stored
                    }
                    None => store.await,
                }
            };
            self.judge(&answer, &stored);
            match stored {
                Ok(Stored::All) => {
                    is_attached = true;
                    self.puller.lock().on_stored();
                }
                // No delay: the receiver has already waited, and capacity may appear at any moment.
                Ok(Stored::Part(error)) => {
                    (ahead, is_attached) = (None, false);
                    *self.terms.lock() = TermCheck::Due;
                    if self.failed(Some(error)).is_none() {
                        return;
                    }
                }
                Err(NotStored(error)) => {
                    (ahead, is_attached) = (None, false);
                    *self.terms.lock() = TermCheck::Due;
                    let Some(pause) = self.failed(error) else { return };
                    tokio::time::sleep(pause).await;
                }
            }
        }
    }

    /// Fetches the next response, which may be empty. Returns `None` when the node stops.
    async fn next(&self, is_attached: bool) -> Option<FetchAnswer> {
        self.await_standby().await;
        if !self.link.waits_in_rpc() {
            return Some(self.fetch(self.next_request(FetchMode::Wait(WAIT_MS), is_attached)?).await);
        }
        let waiting = Arc::clone(&self.host.upgrade()?.server.permits().waiting_readers);
        let place = waiting.try_acquire();
        let how = if place.is_ok() { FetchMode::Wait(WAIT_MS) } else { FetchMode::Immediate };
        if place.is_err() && is_attached {
            tokio::time::sleep(Duration::from_millis(WAIT_MS)).await;
        }
        Some(self.link.fetch(self.next_request(how, is_attached)?).await)
    }

    /// In zero-loss mode, gives the standby time to confirm, so that the next request can report all that is stored.
    async fn await_standby(&self) {
        let Some(replica) = self.replica.upgrade() else { return };
        let Some(ingest) = replica.leader().map(|leader| Arc::clone(&leader.ingest)) else { return };
        if replica.assignment().config.sync_site().is_some() {
            let last_seq = replica.read(|machine, _| machine.last_seq().0);
            // Without a confirmation the request reports an earlier position.
            let _ = ingest.until_confirmed(&replica, last_seq, clock::monotonic() + HOLD_MAX).await;
        }
    }

    fn next_request(&self, how: FetchMode, is_attached: bool) -> Option<FetchRequest> {
        let now = self.host.upgrade()?.server.clock().now();
        let replica = self.replica.upgrade()?;
        let (has, last_seq) = replica.read(|machine, _| (machine.source(self.key()), machine.last_seq().0));
        let leader = replica.leader();
        let is_confirmed =
            |seq| leader.as_ref().is_some_and(|leader| leader.ingest.is_confirmed(&replica, seq));
        let stored = match replica.assignment().config.sync_site() {
            Some(_) => self.confirmed.lock().advance(&has, last_seq, is_confirmed),
            None => has.seq,
        };
        let request = self.puller.lock().next_request(how, now);
        // An origin that starts before the position may have other messages there, which a work queue must keep.
        let stored = request.from.checked_sub(1).map_or(stored, |checked| checked.min(stored));
        let reader = Some(Reader { stored, ..self.reader(&replica, &has) });
        let witness = if is_attached { 0 } else { has.witness };
        Some(FetchRequest {
            reader,
            follows_epochs: true,
            witness,
            until: self.next_until(&replica),
            ..request
        })
    }

    fn reader(&self, replica: &Replica, has: &Origin) -> Reader {
        let stream = replica.assignment().config.name.clone();
        let (identity, history) = self.lineage.lock().reported(has);
        Reader {
            consumer: readers::consumer_name(&stream, self.copier.key()),
            stream,
            mirrors: self.mirrors(),
            stored: has.seq,
            leaves: false,
            identity,
            history,
            group: replica.group_id().0,
            home: self.home.clone(),
            epoch: replica.read(|machine, _| machine.site().promoted_epoch()).max(self.tenure_epoch),
            created: self.home.as_ref().map_or_else(|| replica.assignment().created.0, |home| home.created),
            ..Reader::default()
        }
    }

    /// Fails if the origin has begun another history, so that the request may have skipped messages.
    fn check_history(&self, answer: &FetchAnswer) -> Result<(), NotStored> {
        let (Some(host), Some(replica)) = (self.host.upgrade(), self.replica.upgrade()) else {
            return Err(NotStored(None));
        };
        let (has, now) = (stored_position(&replica, &self.copier), replica.now(host.server.clock()));
        let mut lineage = self.lineage.lock();
        let continues = lineage.on_response(answer, &has, now);
        if self.mirrors() {
            replica
                .read(|machine, _| lineage.check_mirror(machine))
                .map_err(|error| NotStored(Some(error)))?;
        }
        if continues {
            return Ok(());
        }
        let shared = lineage.position(&has).seq;
        if shared < has.seq && !self.mirrors() {
            self.warn_of_going_back(&replica, "was restored, recovered or promoted", shared);
        }
        Err(NotStored(None))
    }

    /// Fails if the origin has used sequences again without beginning a history. A source first records that it goes back.
    async fn check_witness(&self, answer: &FetchAnswer, proposer: &mut Proposer) -> Result<(), NotStored> {
        const CAUSE: &str = "has lost messages, as when it runs on an older copy of its store";
        let (Some(host), Some(replica)) = (self.host.upgrade(), self.replica.upgrade()) else {
            return Err(NotStored(None));
        };
        let has = stored_position(&replica, &self.copier);
        let valid = self.lineage.lock().position(&has);
        // The first response after attaching has no messages, and must not clear the error.
        let known = self.stopped_after.lock().take().filter(|_| answer.from <= has.seq);
        let Some(shared) = witness::reused_after(answer, &valid).or(known) else { return Ok(()) };
        if self.mirrors() {
            *self.stopped_after.lock() = Some(shared);
            return Err(NotStored(Some(mirror_is_ahead(CAUSE, shared, has.seq))));
        }
        let block = self.copier.reposition(&has, shared, replica.now(host.server.clock()));
        *self.confirmed.lock() = ConfirmedPosition::default();
        propose_claim(&host, &replica, &block, &mut proposer.route, &mut proposer.rng).await?;
        if stored_position(&replica, &self.copier).seq == shared {
            self.warn_of_going_back(&replica, CAUSE, shared);
        }
        Err(NotStored(None))
    }

    /// Fails if a source would store messages a second time, after it has recorded its position behind them.
    async fn check_repeats(&self, answer: &FetchAnswer, proposer: &mut Proposer) -> Result<(), NotStored> {
        let (Some(host), Some(replica)) = (self.host.upgrade(), self.replica.upgrade()) else {
            return Err(NotStored(None));
        };
        let copied = {
            let lineage = self.lineage.lock();
            replica.read(|machine, _| lineage.already_copied(answer, machine, self.key()))
        };
        let Some(position) = copied else { return Ok(()) };
        let (seq, now) = (position.seq, replica.now(host.server.clock()));
        // The claim takes over nothing of the present position.
        let block = self.copier.reposition(&Origin { seq: 0, ..position }, seq, now);
        propose_claim(&host, &replica, &block, &mut proposer.route, &mut proposer.rng).await?;
        Err(NotStored(None))
    }

    fn warn_of_going_back(&self, replica: &Replica, cause: &str, shared: u64) {
        tracing::warn!(
            "stream '{}' goes back to sequence {shared} of '{}', which {cause}; it keeps what it has copied beyond that",
            replica.assignment().config.name,
            self.origin()
        );
    }

    /// Fails if the origin was created again, and uses sequences that this mirror has passed, even if it has removed them.
    fn check_recreation(&self, answer: &FetchAnswer) -> Result<(), NotStored> {
        let source = self.copier.source();
        if !self.mirrors() || source.consumer.is_some() {
            return Ok(());
        }
        let Some(replica) = self.replica.upgrade() else { return Err(NotStored(None)) };
        let has = replica.read(|machine, _| machine.source(""));
        let is_recreated =
            !has.identity.is_empty() && !answer.identity.is_empty() && has.identity != answer.identity;
        let first_new = answer.began_at.max(answer.restored_to + 1).max(source.opt_start_seq);
        if !is_recreated || first_new > has.seq {
            return Ok(());
        }
        Err(NotStored(Some(mirror_is_ahead("was created again", answer.restored_to, has.seq))))
    }

    /// The incarnation of the origin under which to store a response.
    fn incarnation(&self, replica: &Replica, answer: &FetchAnswer) -> Origin {
        let (has, level) = replica.read(|machine, _| (machine.source(self.key()), machine.level()));
        let origin = self.lineage.lock().incarnation_at(answer, &has, level);
        // A mirror that becomes a standby adopts the creation time.
        if self.mirrors() { Origin { created: answer.born, ..origin } } else { origin }
    }

    /// The position of a source with its history, if the log has yet to record that.
    fn migrated_position(&self, replica: &Replica) -> Option<Origin> {
        let (has, level) = replica.read(|machine, _| {
            let accepts_claims =
                !machine.site().is_frozen() && machine.config().is_some_and(|config| !config.sealed);
            (accepts_claims && !self.mirrors()).then(|| (machine.source(self.key()), machine.level()))
        })?;
        self.lineage.lock().migrated(&has, level)
    }

    fn on_response(&self, answer: &FetchAnswer) {
        if let Some(host) = self.host.upgrade() {
            self.puller.lock().on_response(answer, host.server.clock().now());
        }
    }

    /// Records a failure, and returns the retry delay. Returns `None` when the node stops.
    fn failed(&self, error: Option<ApiError>) -> Option<Duration> {
        let replica = self.replica.upgrade()?;
        let has = stored_position(&replica, &self.copier);
        // A mirror cannot go back.
        let has = if self.mirrors() { has } else { self.lineage.lock().position(&has) };
        let mut puller = self.puller.lock();
        if let Some(error) = &error
            && puller.is_new_error(error)
        {
            self.warn_of_failure(error);
        }
        Some(puller.on_failure(&has, error).to_std())
    }

    fn warn_of_failure(&self, error: &ApiError) {
        let Some(replica) = self.replica.upgrade() else { return };
        tracing::warn!(
            "stream '{}' failed to copy from '{}'; retrying: {}",
            replica.assignment().config.name,
            self.copier.source().name,
            error.description
        );
    }

    /// Stores a response. While the stream is full, stores more of it whenever there is capacity.
    async fn store_with_backpressure(
        &self,
        answer: &FetchAnswer,
        is_attached: bool,
        proposer: &mut Proposer,
    ) -> Result<Stored, NotStored> {
        let replica = self.replica.upgrade().ok_or(NotStored(None))?;
        let deadline = clock::monotonic() + HOLD_MAX;
        loop {
            let occupancy = replica.read(|machine, _| machine.occupancy());
            let error = match self.store(answer, is_attached, proposer).await {
                Err(NotStored(Some(error))) if proposer.backpressure.is_blocked_by(&error) => error,
                stored => return stored.map(|()| Stored::All),
            };
            let has = stored_position(&replica, &self.copier).seq;
            let unstored = answer.seqs.len() - answer.seqs.partition_point(|seq| *seq <= has);
            self.puller.lock().on_full(error.clone(), unstored as u64);
            if !proposer.backpressure.wait(&replica, occupancy, deadline).await {
                return Ok(Stored::Part(error));
            }
        }
    }

    /// Stores the messages of a response that the stream does not have yet.
    async fn store(
        &self,
        answer: &FetchAnswer,
        is_attached: bool,
        proposer: &mut Proposer,
    ) -> Result<(), NotStored> {
        let Proposer { route, rng, rejected: refused, backpressure } = proposer;
        let messages = answer.messages().map_err(|error| NotStored(Some(ApiError::stream_general(error))))?;
        let (Some(host), Some(replica)) = (self.host.upgrade(), self.replica.upgrade()) else {
            return Err(NotStored(None));
        };
        if let Some(position) = self.migrated_position(&replica) {
            let block = self.copier.reposition(&position, position.seq, replica.now(host.server.clock()));
            propose_claim(&host, &replica, &block, route, rng).await?;
        }
        let Some(block) = messages else {
            // There are no messages yet, but a mirror can skip the sequences that the origin has removed.
            let begins = answer.from.max(answer.first_seq);
            let skipped = if self.mirrors() && !is_attached {
                let now = replica.now(host.server.clock());
                let identity = self.incarnation(&replica, answer).label();
                let answer = &FetchAnswer { identity, ..answer.clone() };
                replica.read(|machine, _| match self.copier.check_gap(machine, begins) {
                    Some(error) => Err(NotStored(Some(error))),
                    None => Ok(self.copier.skip(machine, answer, now)),
                })?
            } else {
                None
            };
            return match skipped {
                Some(block) => propose_claim(&host, &replica, &block, route, rng).await,
                None => Ok(()),
            };
        };
        let origin = self.incarnation(&replica, answer);
        let label = origin.label();
        let copied = Copied {
            identity: &label,
            born: origin.created,
            restored_to: origin.seq,
            block: &block,
            seqs: &answer.seqs,
            through: answer.through,
        };
        let passed = match Rules::of(&host, &replica) {
            Some(rules) => Some(Passed::of(&rules, &replica, &self.copier, &copied).await),
            None => None,
        };
        let copied = passed.as_ref().map_or(copied, |passed| passed.replace(copied));
        let counts = replica.read(|machine, _| machine.composition().is_some_and(|all| all.counts));
        let _turn = if counts { Some(self.counter_lock.lock().await) } else { None };
        let mut attempts = 0;
        let from = (answer.identity.clone(), answer.seqs.first().copied());
        loop {
            let occupancy = replica.read(|machine, _| machine.occupancy());
            if let Some(refused) = refused.as_ref()
                && (refused.occupancy, &refused.from) == (occupancy, &from)
            {
                return Err(NotStored(Some(refused.error.clone())));
            }
            let (ingest, cost) = (ingest_of(&replica)?, Cost::Bytes(block.as_bytes().len()));
            let admitted = Writer::Leader(&ingest)
                .admit_checked(&host, &replica, cost, passed.as_ref().map(|passed| passed.checked))
                .map_err(|error| NotStored(Some(error)))?;
            let now = replica.now(host.server.clock());
            let next = replica.read(|machine, view| {
                if let Some(error) = copied.seqs.first().and_then(|seq| self.copier.check_gap(machine, *seq))
                {
                    return Ok(Err(error));
                }
                let stored = self.copier.stored(machine, &copied);
                let copied = copied.truncated(stored.saturating_add(backpressure.window()));
                self.copier.block(machine, view, &copied, now, &mut || rng.draw())
            });
            // An oversized message can never be stored, so do not write it to the log on every retry.
            if let Ok(Ok(Some(block))) = &next
                && let Err(error) = replica.read(|machine, _| machine.check_size(&block.record(1)))
            {
                return Err(NotStored(Some(error)));
            }
            match next {
                Ok(Ok(Some(block))) => match propose(admitted, &block, route, rng).await {
                    Ok(Ok(())) => backpressure.on_stored(messages_of(&block)),
                    Ok(Err((position, error))) => {
                        let record = block.record_owned(position, Seq::NONE);
                        backpressure.on_rejected(messages_of(&block), record, &error);
                        let is_as_before = replica.read(|machine, _| machine.occupancy()) == occupancy;
                        *refused =
                            is_as_before.then(|| RejectedBlock { from, occupancy, error: error.clone() });
                        return Err(NotStored(Some(error)));
                    }
                    // A client published to the counter in between.
                    Err(NotStored(None)) if counts && attempts < COMPOSE_ATTEMPTS && leads(&replica) => {
                        attempts += 1
                    }
                    Err(not_stored) => return Err(not_stored),
                },
                Ok(Ok(None)) => {
                    let refusal = passed.as_ref().and_then(|passed| passed.refusal.clone());
                    return refusal.map_or(Ok(()), |error| Err(NotStored(Some(error))));
                }
                Ok(Err(error)) => return Err(NotStored(Some(error))),
                Err(error) => return Err(NotStored(Some(ApiError::stream_general(error)))),
            }
        }
    }

    /// Whether the origin has registered this reader, or cannot until another reader has left.
    fn is_known(&self) -> bool {
        let standing = self.puller.lock().status(Timestamp::ZERO);
        standing.since_last_response.is_some()
            || standing.error.is_some_and(|error| CONSUMER_CONFLICT.contains(&error.err_code))
    }

    /// Stops receiving from the origin, and stays registered there.
    pub(super) async fn close(self: Arc<Self>) {
        self.link.close().await;
    }

    /// Deregisters from the origin, which then stops retaining messages for this reader. Waits until the
    /// origin has registered the `successors`, because messages without interest may be removed immediately.
    pub(super) fn leave(self: Arc<Self>, successors: Vec<Arc<Self>>) {
        if self.copier.source().consumer.is_some() {
            // A user-created consumer belongs to the user.
            return;
        }
        let Some(replica) = self.replica.upgrade() else { return };
        let has = stored_position(&replica, &self.copier);
        let has = Origin { seq: self.replaced_after.lock().unwrap_or(has.seq), ..has };
        let request = FetchRequest {
            reader: Some(Reader { leaves: true, ..self.reader(&replica, &has) }),
            follows_epochs: true,
            // A work queue settles what the reader has, and must keep the messages that have used those sequences again.
            from: has.seq.saturating_add(1),
            witness: has.witness,
            ..FetchRequest::default()
        };
        let assignment = replica.assignment();
        tasks::spawn("leave an origin", async move {
            for _ in 0..LEAVE_ATTEMPTS {
                if self.is_replaced(&assignment) {
                    return;
                }
                if successors.iter().all(|successor| successor.is_known()) {
                    let answer = self.link.fetch(request.clone()).await;
                    if !answer.elsewhere && answer.refusal().is_none_or(|error| error.err_code == NOT_FOUND) {
                        return;
                    }
                }
                tokio::time::sleep(LEAVE_RETRY_DELAY).await;
            }
        });
    }

    /// Whether the stream is deleted, and one that is restored or created under its name needs its consumer. A restored origin
    /// cannot tell the two apart until the new one has made a request.
    fn is_replaced(&self, former: &StreamAssignment) -> bool {
        let Some(host) = self.host.upgrade() else { return false };
        host.nodes.meta().read(|meta| {
            let config = meta.whole_config(&former.account, &former.config.name);
            meta.stream_of_group(former.group).is_none()
                && config.is_some_and(|config| {
                    config.standby_of() == Some(IMPORT_SITE)
                        || config.origins().any(|origin| origin == self.copier.source())
                })
        })
    }
}

fn tenure_epoch(host: &StreamHost, replica: &Replica) -> u64 {
    let (stream, identity) =
        (replica.assignment(), replica.read(|machine, _| machine.site().lineage().identity));
    host.nodes.meta().read(|meta| {
        let record = meta.protected_name(&stream.account, &stream.config.name);
        record
            .filter(|record| record.identity == identity)
            .and_then(|record| record.tenure)
            .map_or(0, |tenure| tenure.epoch)
    })
}

fn skips_recreated(seq: u64) -> ApiError {
    ApiError::stream_general(format_args!(
        "the origin was created again, and this mirror skips its sequences up to {seq}: delete the mirror and create it again to get \
         them"
    ))
}

/// The stream's stored position in the origin.
fn stored_position(replica: &Replica, copier: &Copier) -> Origin {
    replica.read(|machine, _| machine.source(copier.key()))
}

fn leads(replica: &Replica) -> bool {
    replica.leader().is_some()
}

fn ingest_of(replica: &Replica) -> Result<Arc<Ingest>, NotStored> {
    replica.leader().map(|leader| Arc::clone(&leader.ingest)).ok_or(NotStored(None))
}

/// The number of records in a block, excluding the leading claim.
fn messages_of(block: &Block) -> usize {
    block.count() as usize - 1
}

/// Proposes a block that has only a claim.
async fn propose_claim(
    host: &Arc<StreamHost>,
    replica: &Arc<Replica>,
    block: &Block,
    route: &mut RouteBatch,
    rng: &mut Rng,
) -> Result<(), NotStored> {
    let ingest = ingest_of(replica)?;
    let admitted = Writer::Leader(&ingest)
        .admit_checked(host, replica, Cost::Free, Some(Checked::NO_NEW_CONTENT))
        .map_err(|error| NotStored(Some(error)))?;
    propose(admitted, block, route, rng).await?.map_err(|(_, error)| NotStored(Some(error)))
}

/// Proposes messages. The inner error has the position of the message that the stream rejected, and the
/// reason.
async fn propose(
    admitted: Admitted<'_>,
    block: &Block,
    route: &mut RouteBatch,
    rng: &mut Rng,
) -> Result<Result<(), (u32, ApiError)>, NotStored> {
    let replies = admitted.write(block, route, rng).await.map_err(NotStored)?;
    // Otherwise republished messages would pile up in memory, or be dropped on the way to another node.
    if let Some(full) = route.capacity() {
        with_republish_timeout(full).await;
    }
    for (position, reply) in (0..).zip(&replies).skip(1) {
        match reply {
            PublishReply::Rejected(error) => return Ok(Err((position, error.clone()))),
            PublishReply::Outdated | PublishReply::Skipped => return Err(NotStored(None)),
            PublishReply::Stored { .. } | PublishReply::Duplicate { .. } => {}
        }
    }
    Ok(Ok(()))
}

#[cfg(test)]
mod tests {
    use levee_protocol::api::{DiscardPolicy, StreamConfig};
    use levee_protocol::command::StreamCommand;
    use levee_protocol::ids::AccountName;
    use levee_protocol::record::BlockBuilder;
    use levee_replica::testing::{lead, serving};
    use levee_runtime::testing::wait_until;
    use levee_storage::kind::BLOCK;

    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_rejected_message_is_not_proposed_again_until_it_may_fit() {
        let (host, account) = (serving().await, AccountName::global());
        crate::mirror::register_duty(host.duties());
        let (subjects, max_msgs) = (vec!["o".into()], -1);
        let config = StreamConfig { name: "O".into(), subjects, max_msgs, ..StreamConfig::default() };
        let origin = lead(&host, &account, config).await.replica;
        let mut block = BlockBuilder::default();
        block.push(b"o", b"", b"1");
        block.push(b"o", b"", b"2");
        let block = block.finish(origin.now(host.server.clock()));
        origin.group().propose(BLOCK, block.as_bytes().clone()).await.unwrap();
        let config = StreamConfig {
            name: "FULL".into(),
            sources: vec![StreamSource { name: "O".into(), ..StreamSource::default() }],
            max_msgs: 1,
            discard: DiscardPolicy::New,
            ..StreamConfig::default()
        };
        let full = lead(&host, &account, config).await.replica;
        let last = || full.read(|machine, _| machine.last_seq());
        wait_until("there is one", || last() == Seq(1)).await;
        let applied = full.group().applied_next();

        // The receiver fetches the rejected message again every second.
        tokio::time::sleep(Duration::from_secs(2)).await;

        let written = full.group().applied_next() - applied;
        assert!(written <= 2, "{written} entries");
        let now = full.now(host.server.clock());
        full.commit(&StreamCommand::DeleteMessage { now, seq: Seq(1) }).await.unwrap();
        wait_until("there is the other", || last() == Seq(2)).await;
    }
}
