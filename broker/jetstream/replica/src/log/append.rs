//! Hot path: appends. One task per log joins the waiting runs into a block, and keeps several blocks in flight. Work is per
//! run, apart from one copy of each record.

use futures::future::FutureExt;
use levee_broker_core::stream::{Composition, PublishReply};
use levee_protocol::api::ApiError;
use levee_protocol::ids::Seq;
use levee_protocol::record::{Block, RECORD_ROOM_BYTES};
use levee_protocol::time::Timestamp;
use levee_protocol::topic::{FREE_RUN, ProducerBatch, RUN_CLAIM, RunClaim};
use levee_protocol::transaction::{NAME_BYTES_MAX, Ticket};
use levee_router::{Inbound, MessageRef, RouteBatch};
use levee_runtime::rng::Rng;
use levee_runtime::{clock, tasks};
use parking_lot::Mutex;
use prost::Message as _;
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

use crate::log::Log;
use crate::spans;
use crate::stream::content::{Candidate, Checked, Rewrite, Rules, Verdict};
use crate::stream::duty::Duty;
use crate::stream::ingest::{CONFIRM_TIMEOUT, DirectWrite};
use crate::stream::memory::check_subject;
use crate::stream::write::{Cost, Proposed, Refused, Writer};

/// Further runs are refused. The frontend bounds their bytes.
const WAITING_MAX: usize = 16_384;
/// Besides the block whose commit is awaited. Runs that arrive meanwhile share the next block.
const IN_FLIGHT_MAX: usize = 2;
/// Committed blocks that wait for a standby in zero-loss mode.
const UNCONFIRMED_MAX: usize = 256;
/// Room for a claim, and for the header that repeats it.
const CLAIM_BYTES: usize = 160;

/// Messages that are stored together or not at all.
#[derive(Default)]
pub struct Run {
    /// At least one, on subjects that the stream captures.
    pub messages: Inbound,
    /// Makes a retry of the run harmless.
    pub producer: Option<ProducerBatch>,
    /// See [`RunClaim::follows_first`].
    pub follows_first: bool,
    /// Whether core subscribers get the messages once they are stored. They get those of a transaction after its commit.
    pub is_published: bool,
    /// Makes the run part of its producer's transaction.
    pub ticket: Option<Ticket>,
    /// Whether it is stored even if the account, the disk or the stream is full. The caller bounds such runs.
    pub is_free: bool,
}

type Outcome = Result<Seq, ApiError>;

/// Sends the outcome of a run when it is dropped, as it also is when leadership ends.
struct Responder {
    to: Option<oneshot::Sender<Outcome>>,
    outcome: Option<Outcome>,
    is_proposed: bool,
    /// When the run arrived, if tracing is on.
    arrived: Option<Timestamp>,
}

impl Responder {
    fn respond(mut self, outcome: Outcome) {
        self.outcome = Some(outcome);
    }
}

impl Drop for Responder {
    fn drop(&mut self) {
        let interrupted =
            if self.is_proposed { ApiError::publish_outcome_unknown } else { ApiError::not_available };
        if let Some(to) = self.to.take() {
            // The client may have disconnected.
            let _ = to.send(self.outcome.take().unwrap_or_else(|| Err(interrupted())));
        }
    }
}

struct InFlight {
    runs: Vec<(Run, Responder)>,
    block: Block,
    proposed: Proposed,
    write: DirectWrite,
}

struct Committed {
    /// With the first sequence of each run.
    stored: Vec<(Seq, Responder)>,
    last: Seq,
    deadline: Instant,
    _write: DirectWrite,
}

/// One leader's queue of runs. Its task starts with the first.
#[derive(Default)]
pub(crate) struct Appender(Mutex<State>);

#[derive(Default)]
enum State {
    #[default]
    Idle,
    Running {
        queue: mpsc::Sender<(Run, Responder)>,
        _task: tasks::Scope,
    },
    Stopped,
}

impl Duty for Appender {
    fn stop(&self) {
        *self.0.lock() = State::Stopped;
    }
}

impl Log {
    /// Queues a run at once, behind all earlier ones. Resolves to its first sequence when it is as safe as a PubAck promises.
    /// After [`ApiError::not_available`], it is certainly not stored.
    pub fn append(&self, run: Run) -> impl Future<Output = Outcome> + use<> {
        assert!(!run.messages.items.is_empty(), "a run has messages");
        let (to, outcome) = oneshot::channel();
        let responder = Responder { to: Some(to), outcome: None, is_proposed: false, arrived: spans::now() };
        match self
            .check_ticket(&run)
            .and_then(|()| self.check_copies(&run))
            .and_then(|()| self.check_subjects(&run))
        {
            Ok(()) => self.enqueue(run, responder),
            Err(error) => self.refuse([(run, responder)], &error),
        }
        outcome.map(|outcome| outcome.expect("a responder responds when it is dropped"))
    }

    fn check_ticket(&self, run: &Run) -> Result<(), ApiError> {
        match &run.ticket {
            Some(ticket) if ticket.name.len() > NAME_BYTES_MAX => Err(ApiError::transactions_refused(
                format_args!("with a name of more than {NAME_BYTES_MAX} bytes"),
            )),
            Some(_) => self.check_transactional(),
            None => Ok(()),
        }
    }

    /// A run is stored whole, so one new subject for which there is no memory refuses it.
    fn check_subjects(&self, Run { messages, is_free, .. }: &Run) -> Result<(), ApiError> {
        if *is_free || !self.host.memory.is_refusing() {
            return Ok(());
        }
        self.replica.read(|machine, _| {
            if !self.host.memory.restricts(machine) {
                return Ok(());
            }
            messages.items.iter().try_for_each(|item| check_subject(machine, messages.subject(item)))
        })
    }

    /// A retried run makes no copies, so one that was lost with a leader would stay lost.
    fn check_copies(&self, Run { messages, .. }: &Run) -> Result<(), ApiError> {
        let stream = self.stream();
        let composition = |_| self.replica.read(|machine, _| machine.composition().cloned());
        let Some(composition) = stream.config.republish.as_ref().and_then(composition) else {
            return Ok(());
        };
        let (directory, mut rng) = (self.host.server.directory(), Rng::new());
        // As for publishes, a stream that has always been in this site never meant its copies for a standby's origin.
        let minds_standbys = self.replica.read(|machine, _| machine.site().is_replicated());
        let destination = messages.items.iter().find_map(|item| {
            let stored = composition.subject(messages.subject(item), &mut || rng.draw());
            let subject = composition.republished_subject(&stored, &mut || rng.draw())?;
            let standby =
                || directory.standby_capturing(&stream.account, &subject).filter(|_| minds_standbys);
            directory.capturing(&stream.account, &subject).or_else(standby)
        });
        destination.and_then(|group| directory.name(group)).map_or(Ok(()), |name| {
            Err(ApiError::republish_refused(
                name,
                "copies of batches could be lost; give that stream a source instead",
            ))
        })
    }

    fn enqueue(&self, run: Run, responder: Responder) {
        let mut state = self.leader.duty::<Appender>().0.lock();
        if matches!(*state, State::Idle) {
            let ((queue, waiting), task) = (mpsc::channel(WAITING_MAX), tasks::Scope::default());
            task.spawn("log appends", self.clone().run(waiting));
            *state = State::Running { queue, _task: task };
        }
        if let State::Running { queue, .. } = &*state {
            match queue.try_send((run, responder)) {
                Ok(()) => {}
                Err(TrySendError::Full((_, responder))) => {
                    responder.respond(Err(ApiError::too_many_requests()))
                }
                // The task has failed. The client's retry starts another.
                Err(TrySendError::Closed(_)) => *state = State::Idle,
            }
        }
    }

    async fn run(self, waiting: mpsc::Receiver<(Run, Responder)>) {
        let ((proposing, proposed), (committing, committed)) =
            (mpsc::channel(IN_FLIGHT_MAX), mpsc::channel(UNCONFIRMED_MAX));
        futures::join!(
            self.propose(waiting, proposing),
            self.commit(proposed, committing),
            self.respond(committed)
        );
    }

    async fn propose(&self, mut waiting: mpsc::Receiver<(Run, Responder)>, out: mpsc::Sender<InFlight>) {
        let size = |Run { messages, ticket, .. }: &Run| {
            CLAIM_BYTES
                + ticket.as_ref().map_or(0, Ticket::encoded_len)
                + messages.chunk.len()
                + messages.items.len() * RECORD_ROOM_BYTES
        };
        let mut rng = Rng::new();
        while let Some(first) = waiting.recv().await
            && let Ok(slot) = out.reserve().await
            && let Some(write) = self.leader.ingest.begin_direct().await
        {
            let (mut bytes, mut runs) = (size(&first.0), vec![first]);
            let block_bytes = self.leader.ingest.in_flight.block_bytes();
            while bytes < block_bytes
                && let Ok(next) = waiting.try_recv()
            {
                bytes += size(&next.0);
                runs.push(next);
            }
            let checked = self.apply_rules(&mut runs).await;
            if runs.is_empty() {
                continue;
            }
            match self.propose_block(&runs, bytes, checked, &mut rng) {
                Ok((block, proposed)) => {
                    runs.iter_mut().for_each(|(_, responder)| responder.is_proposed = true);
                    slot.send(InFlight { runs, block, proposed, write });
                }
                Err(error) => self.refuse(runs, &error),
            }
        }
    }

    /// Refuses and removes each run of which the stream's rules refuse a message.
    async fn apply_rules(&self, runs: &mut Vec<(Run, Responder)>) -> Option<Checked> {
        let rules = Rules::of(&self.host, &self.replica)?;
        let composition = self.replica.read(|machine, _| machine.composition().cloned());
        let mut candidates = Vec::new();
        for (Run { messages, .. }, _) in runs.iter() {
            candidates.extend(
                messages.items.iter().map(|item| Candidate::of(messages, item, composition.as_deref())),
            );
        }
        let (verdicts, checked) = rules.apply(candidates, Rewrite::Forbidden).await;
        let mut rest = &verdicts[..];
        for (run, responder) in std::mem::take(runs) {
            let own;
            (own, rest) = rest.split_at(run.messages.items.len());
            let refusal = own.iter().find_map(|verdict| match verdict {
                Verdict::Unchanged => None,
                Verdict::Refused(error) => Some(error.clone()),
                Verdict::Changed { .. } | Verdict::Dropped => Some(ApiError::bad_request()),
            });
            match refusal {
                Some(error) => {
                    self.note_refused(error.reportable());
                    responder.respond(Err(error));
                }
                None => runs.push((run, responder)),
            }
        }
        Some(checked)
    }

    fn propose_block(
        &self,
        runs: &[(Run, Responder)],
        bytes: usize,
        checked: Option<Checked>,
        rng: &mut Rng,
    ) -> Result<(Block, Proposed), ApiError> {
        let writer = Writer::Runs(&self.leader.ingest);
        let composition = self.replica.read(|machine, _| writer.composition(machine))?;
        let block = self.block(runs, bytes, composition.as_deref(), rng);
        let is_free = runs.iter().all(|(run, _)| run.is_free);
        let cost = if is_free { Cost::Free } else { Cost::Bytes(block.as_bytes().len()) };
        let admitted = writer.admit_checked(&self.host, &self.replica, cost, checked)?;
        // Each run has a claim before its messages.
        let arrivals = runs
            .iter()
            .map_while(|(run, responder)| Some((responder.arrived?, 1 + run.messages.items.len())));
        let proposed = admitted.with_arrivals(arrivals.collect()).propose(&block)?;
        Ok((block, proposed))
    }

    fn block(
        &self,
        runs: &[(Run, Responder)],
        bytes: usize,
        composition: Option<&Composition>,
        rng: &mut Rng,
    ) -> Block {
        let memory = self.host.server.storage().buffer_pool();
        let born = self.replica.read(|machine, _| machine.site().born());
        let (mut block, mut first_header) = (memory.builder(bytes), Vec::new());
        for (Run { messages, producer, follows_first, ticket, is_free, .. }, _) in runs {
            let count = u32::try_from(messages.items.len()).expect("the frontend bounds a run");
            let claim = RunClaim { count, producer: *producer, follows_first: *follows_first };
            let ticket = ticket.as_ref().map(Ticket::encode_to_vec).unwrap_or_default();
            let mark: &[u8] = if *is_free { FREE_RUN } else { b"" };
            block.push_flagged(RUN_CLAIM, mark, &ticket, &claim.encode_to_vec());
            let mut unannounced = *producer;
            for item in &messages.items {
                let (subject, mut header) = (messages.subject(item), messages.header(item));
                if let Some(batch) = unannounced.take() {
                    first_header.clear();
                    batch.write_header(count, born, header, &mut first_header);
                    header = &first_header;
                }
                let transformed =
                    composition.map(|composition| composition.subject(subject, &mut || rng.draw()));
                block.push(transformed.as_deref().unwrap_or(subject), header, messages.payload(item));
            }
        }
        memory.finish(block, self.replica.now(self.host.server.clock()))
    }

    async fn commit(&self, mut in_flight: mpsc::Receiver<InFlight>, out: mpsc::Sender<Committed>) {
        let (mut route, mut rng) = (self.host.server.router().batch(), Rng::new());
        while let Some(InFlight { runs, block, mut proposed, write }) = in_flight.recv().await {
            let replies = match proposed.replies().await.map_err(Refused::into_error) {
                Ok(replies) => replies,
                Err(error) => {
                    self.refuse(runs, &error);
                    continue;
                }
            };
            let (mut stored, mut rest) = (Vec::with_capacity(runs.len()), &replies[..]);
            for (run, responder) in runs {
                let own;
                (own, rest) = rest.split_at(1 + run.messages.items.len());
                self.publish(&run, &own[1..], &mut route);
                match &own[0] {
                    PublishReply::Stored { seq, .. } | PublishReply::Duplicate { seq } => {
                        stored.push((*seq, responder))
                    }
                    PublishReply::Rejected(error) => self.refuse([(run, responder)], error),
                    PublishReply::Outdated | PublishReply::Skipped => {
                        responder.respond(Err(ApiError::not_available()))
                    }
                }
            }
            route.flush_streams();
            proposed.republish(&self.host, &self.replica, &block, &replies, &mut route, &mut rng);
            route.flush();
            // This covers duplicates, whose first attempt may never have reached the standby.
            let last = self.replica.read(|machine, _| machine.last_seq());
            if out
                .send(Committed {
                    stored,
                    last,
                    deadline: clock::monotonic() + CONFIRM_TIMEOUT,
                    _write: write,
                })
                .await
                .is_err()
            {
                return;
            }
            if let Some(capacity) = route.capacity() {
                capacity.await;
            }
            if route.pressure() {
                route.wait_for_drain().await;
            }
        }
    }

    /// Passes the newly stored messages of a run to core subscribers, and to the streams of importing accounts.
    fn publish(
        &self,
        Run { messages, is_published, ticket, .. }: &Run,
        replies: &[PublishReply],
        route: &mut RouteBatch,
    ) {
        let stream = self.stream();
        for (item, reply) in messages.items.iter().zip(replies) {
            if *is_published && ticket.is_none() && matches!(reply, PublishReply::Stored { .. }) {
                let (subject, header, payload) =
                    (messages.subject(item), messages.header(item), messages.payload(item));
                route.push_stored(&stream.account, MessageRef { subject, header, payload, reply: b"" });
            }
        }
    }

    async fn respond(&self, mut committed: mpsc::Receiver<Committed>) {
        while let Some(Committed { stored, last, deadline, _write }) = committed.recv().await {
            let confirmed = self.leader.ingest.until_confirmed(&self.replica, last.0, deadline).await;
            let confirmed = confirmed.map_err(|error| {
                if error == ApiError::not_available() { ApiError::publish_outcome_unknown() } else { error }
            });
            stored
                .into_iter()
                .for_each(|(first, responder)| responder.respond(confirmed.clone().map(|()| first)));
        }
    }

    fn refuse(&self, runs: impl IntoIterator<Item = (Run, Responder)>, error: &ApiError) {
        for (run, responder) in runs {
            self.replica.note_errors(std::iter::repeat_n(error, run.messages.items.len()));
            responder.respond(Err(error.clone()));
        }
    }

    /// Counts a batch that the frontend has refused for its contents, as one publish.
    pub fn note_refused(&self, reason: &str) {
        self.replica.note_refused(1, reason);
    }
}
