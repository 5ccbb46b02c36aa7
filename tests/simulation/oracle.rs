//! The oracle, which checks that every replica applies the same commands with the same outcome, that the
//! outcome matches the model, and that every reply to a client is the outcome of a committed command.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use levee_broker_core::consumer::Delivery;
use levee_broker_core::stream::{PublishReply, Reply, StreamMachine};
use levee_protocol::api::{AckKind, ConsumerConfig};
use levee_protocol::command::StreamCommand;
use levee_protocol::ids::{ConsumerName, GroupId, NodeId, Seq};
use levee_protocol::record::{Block, Record};
use levee_protocol::wire::headers::HeaderBlock;
use levee_raft::CommittedEntry;
use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};

use crate::deliveries::{Copied, Deliveries, Expiry, Letters};
use crate::model::{Expected, Message, Model, Totals, Verdict, identity};
use crate::publishing::{ATTEMPT_HEADER, Answer};
use crate::streams::StreamKind;
use crate::trace::Trace;

/// How often the whole state is compared, in log entries. Counters are compared after every entry.
const ROWS_EVERY: u64 = 16;

/// One application of one entry on one node.
pub(crate) struct Seen<'a> {
    /// The node.
    pub(crate) node: NodeId,
    /// The node's incarnation.
    pub(crate) incarnation: u64,
    /// The entry.
    pub(crate) entry: &'a CommittedEntry,
    /// The decoded command.
    pub(crate) command: &'a StreamCommand,
}

/// The violations found in a run.
pub(crate) struct Violations {
    trace: Arc<Trace>,
    violations: Mutex<Vec<String>>,
}

impl Violations {
    /// Creates an empty list.
    pub(crate) fn new(trace: Arc<Trace>) -> Self {
        Self { trace, violations: Mutex::default() }
    }
}

/// Records and checks the actions of one stream's replicas and the replies to its clients.
pub(crate) struct Oracle {
    group: OnceLock<GroupId>,
    which: StreamKind,
    trace: Arc<Trace>,
    verdicts: Arc<Violations>,
    state: Mutex<State>,
    deliveries: Mutex<Deliveries>,
    letters: Letters,
    attached: Option<Attached>,
}

/// Links a copy to the consumer that delivers to it.
pub(crate) struct Attached {
    /// The consumer.
    pub(crate) consumer: String,
    /// The origin's key among the copy's sources.
    pub(crate) key: String,
    /// The shared record of the copy's progress.
    pub(crate) copied: Copied,
}

#[derive(Default)]
struct State {
    /// A copy has no model: it is checked against its origins.
    is_copy: bool,
    entries: BTreeMap<u64, Entry>,
    model: Model,
    /// Digests of the whole state after some entries.
    rows: BTreeMap<u64, u64>,
    /// Each node's incarnation and last applied index.
    nodes: BTreeMap<NodeId, (u64, u64)>,
    /// The log index and contents of every message that a publish has stored.
    stored: BTreeMap<Seq, (u64, Message)>,
    /// Whether each attempt at a message was stored, according to the log or to its client.
    attempts: BTreeMap<(Bytes, u32), bool>,
    /// The highest log index and sequence that a publisher has had acknowledged.
    acknowledged: (u64, Seq),
    /// The messages that were live when the server's own consumer for a copy settled them.
    handed_over: BTreeSet<(StreamKind, u64)>,
    /// The node incarnation that led under each leader id.
    leaders: BTreeMap<(u64, NodeId), u64>,
}

/// Whether an entry was applied somewhere before.
#[derive(Clone, Copy, Eq, PartialEq)]
enum Place {
    First,
    Again,
}

/// The outcome of a committed command on the first node that applied it.
struct Entry {
    raft_term: u64,
    payload: u64,
    reply: Reply,
    /// The runs of live sequences.
    live: Vec<(u64, u64)>,
    totals: Totals,
}

impl Oracle {
    /// An oracle that has seen nothing.
    pub(crate) fn new(
        which: StreamKind,
        verdicts: &Arc<Violations>,
        deliveries: Deliveries,
        letters: Letters,
        attached: Option<Attached>,
    ) -> Self {
        Self {
            group: OnceLock::new(),
            which,
            trace: Arc::clone(&verdicts.trace),
            verdicts: Arc::clone(verdicts),
            state: Mutex::new(State { is_copy: which.is_copy(), ..State::default() }),
            deliveries: Mutex::new(deliveries),
            letters,
            attached,
        }
    }

    /// Whether this is the first group of the stream's name, which is the one that it checks.
    pub(crate) fn follows(&self, group: GroupId) -> bool {
        *self.group.get_or_init(|| group) == group
    }

    /// Records a violation.
    pub(crate) fn violated(&self, what: String) {
        let what = match self.which {
            StreamKind::Origin => what,
            other => format!("stream {}: {what}", other.name()),
        };
        self.trace.note(format_args!("VIOLATION {what}"));
        self.verdicts.violations.lock().push(what);
    }

    /// The first violation of the run.
    pub(crate) fn violation(&self) -> Option<String> {
        self.verdicts.violations.lock().first().cloned()
    }

    fn judge(&self, looked: Result<(), String>) {
        if let Err(what) = looked {
            self.violated(what);
        }
    }

    /// Records that a leader starts a consumer's driver. Returns the driver's number.
    pub(crate) fn takes_over(
        &self,
        name: &ConsumerName,
        incarnation: u64,
        config: ConsumerConfig,
        raft_term: u64,
    ) -> u64 {
        self.deliveries.lock().takes_over(name, incarnation, config, raft_term)
    }

    /// Records that a leader has seen a new configuration.
    pub(crate) fn configured(&self, number: u64, config: &ConsumerConfig) {
        self.deliveries.lock().configured(number, config);
    }

    /// Records the time at which a leader is about to deliver.
    pub(crate) fn polls(&self, expiry: Expiry) {
        self.deliveries.lock().polls(expiry);
    }

    /// The messages that the stream has released because this copy had stored them.
    pub(crate) fn handed_over(&self, copy: StreamKind) -> Vec<u64> {
        self.state.lock().handed_over.iter().filter(|(to, _)| *to == copy).map(|(_, seq)| *seq).collect()
    }

    /// Checks a delivery to a client.
    pub(crate) fn sends(&self, number: u64, delivery: &Delivery, machine: &StreamMachine) {
        self.trace.count("deliveries");
        let looked = {
            let (mut deliveries, model) = (self.deliveries.lock(), self.model());
            let is_purged =
                |seq: Seq| model.ever(seq.0).is_some_and(|it| machine.stored().is_purged(seq, &it.subject));
            deliveries.sends(
                number,
                delivery,
                |seq| machine.stored().contains(seq) && !is_purged(seq),
                &model,
            )
        };
        self.judge(looked);
    }

    /// Records that a leader received an ack.
    pub(crate) fn receives_ack(&self, number: u64, seq: Seq, kind: AckKind<'_>) {
        self.deliveries.lock().receives_ack(number, seq, kind);
    }

    /// Records that a leader has finished with a message.
    pub(crate) fn releases(&self, number: u64, seq: Seq) {
        self.deliveries.lock().releases(number, seq);
    }

    /// Checks that a driver may sleep while pull requests are waiting.
    pub(crate) fn sleeps(&self, number: u64, pending: u64) {
        let looked = self.deliveries.lock().sleeps(number, pending);
        self.judge(looked);
    }

    /// Records that a client sent an ack of any kind.
    pub(crate) fn acks(&self, name: &ConsumerName, seq: Seq, body: &[u8]) {
        self.deliveries.lock().acks(name, seq, body);
    }

    /// Records that a leader confirmed an ack received in this incarnation of the consumer.
    pub(crate) fn confirmed(&self, name: &ConsumerName, incarnation: u64, seq: Seq, raft_term: u64) {
        self.deliveries.lock().confirmed(name, incarnation, seq, raft_term);
    }

    /// Every message settled by a consumer's flow-control replies.
    pub(crate) fn acked_by_flow(&self, consumer: &str) -> BTreeSet<u64> {
        self.deliveries.lock().acked_by_flow(consumer)
    }

    /// Checks that consumers have finished, once the cluster has converged.
    pub(crate) fn consumers_are_done(&self) -> Result<(), String> {
        self.deliveries.lock().at_the_end(&self.state.lock().model)
    }

    /// The stream's reference model.
    pub(crate) fn model(&self) -> MappedMutexGuard<'_, Model> {
        MutexGuard::map(self.state.lock(), |state| &mut state.model)
    }

    /// The last index that was applied anywhere.
    pub(crate) fn last_index(&self) -> u64 {
        self.state.lock().entries.keys().next_back().copied().unwrap_or(0)
    }

    /// The highest log index and sequence that a publisher has had acknowledged.
    pub(crate) fn acknowledged(&self) -> (u64, Seq) {
        self.state.lock().acknowledged
    }

    /// Records a process's claim to lead. Leaders are identified by term and node; a restarted process must
    /// have been re-elected.
    pub(crate) fn leads(&self, raft_term: u64, node: NodeId, incarnation: u64) {
        self.trace.count("leaders");
        let known = *self.state.lock().leaders.entry((raft_term, node)).or_insert(incarnation);
        if known != incarnation {
            self.violated(format!(
                "{node} leads term {raft_term} in life {incarnation}, as it did in life {known}"
            ));
        }
    }

    /// Checks an entry that a replica applied.
    pub(crate) fn applied(&self, seen: &Seen<'_>, reply: &Reply, machine: &StreamMachine) {
        let (node, index) = (seen.node, seen.entry.index);
        let payload = hash(&seen.entry.payload);
        let totals = totals(machine);
        // The keys of objects are random in every run.
        let shown = if matches!(seen.command, StreamCommand::Tier { .. }) { 0 } else { payload };
        self.trace.note(format_args!(
            "{node}.{} applied {index} of term {} of {} ({shown:016x}), {} to {}",
            seen.incarnation,
            seen.entry.raft_term,
            self.which.name(),
            totals.first,
            totals.last
        ));
        let expiry = self.deliveries.lock().expiry();
        let applied = self.state.lock().applied(seen, payload, reply, machine, expiry, totals);
        if let (Ok(Place::First), Some(Attached { consumer, key, copied })) = (&applied, &self.attached) {
            copied.lock().insert(consumer.clone(), machine.source(key).seq);
        }
        for event in self.state.lock().model.take_events() {
            self.trace.count(event);
        }
        let looked = applied.and_then(|place| match (place, seen.command) {
            (Place::First, StreamCommand::Progress(progress)) => {
                self.deliveries.lock().progresses(progress, &self.state.lock().model, machine)
            }
            (
                Place::First,
                StreamCommand::CreateConsumer { .. }
                | StreamCommand::ResetConsumer { .. }
                | StreamCommand::DeleteConsumer { .. },
            ) => self.deliveries.lock().changes(seen.command, &self.state.lock().model, machine),
            (Place::First, StreamCommand::Publish(block)) if self.which == StreamKind::Dead => {
                self.note_letters(block, reply);
                Ok(())
            }
            _ => Ok(()),
        });
        if let Err(problem) = looked {
            self.violated(format!("{node}, entry {index}: {problem}"));
        }
    }

    fn note_letters(&self, block: &Block, reply: &Reply) {
        let Reply::Publish(replies) = reply else { return };
        for (position, reply) in (0..block.count()).zip(replies) {
            let record = block.record(position);
            let id = HeaderBlock(record.header).get_str("Nats-Msg-Id").unwrap_or_default();
            let mut parts = id.rsplit('.');
            let seq = parts.next().and_then(|part| part.parse().ok());
            let incarnation = parts.next().and_then(|part| part.parse().ok());
            if let (PublishReply::Stored { .. }, Some(seq), Some(incarnation), Some(consumer)) =
                (reply, seq, incarnation, parts.nth(1))
            {
                *self.letters.lock().entry((consumer.to_owned(), incarnation, seq)).or_default() += 1;
            }
        }
    }

    /// Records that a snapshot replaced a replica's state.
    pub(crate) fn reloaded(&self, node: NodeId, incarnation: u64, machine: &StreamMachine) {
        let totals = totals(machine);
        self.trace.note(format_args!(
            "{node}.{incarnation} loaded a snapshot, {} to {}",
            totals.first, totals.last
        ));
        self.state.lock().nodes.remove(&node);
        self.trace.count("snapshots");
    }

    /// Checks the bytes of a message that a replica has read.
    pub(crate) fn read_back(&self, node: NodeId, record: &Record) {
        let is_intact = match self.state.lock().stored.get(&record.seq) {
            Some((_, stored)) => stored.is_stored_as(record),
            None => self.which == StreamKind::Restored,
        };
        if !is_intact {
            self.violated(format!("{node}: reading {} returned corrupt bytes: {record:?}", record.seq));
        }
    }

    /// Checks the answer to a publish: an acknowledged message is committed under that sequence, and a refused attempt never is.
    pub(crate) fn answered(&self, word: &str, attempt: u32, answer: &Answer) {
        self.trace.note(format_args!("{word}, attempt {attempt}: {answer:?}"));
        let (mut state, word) = (self.state.lock(), Bytes::copy_from_slice(word.as_bytes()));
        self.judge(match answer {
            Answer::Stored { seq, .. } => match state.stored.get(seq) {
                Some((index, stored)) if identity(&stored.header, &stored.payload) == word => {
                    self.trace.count("PubAcks");
                    state.acknowledged = state.acknowledged.max((*index, *seq));
                    Ok(())
                }
                other => Err(format!("{word:?} was acknowledged as {seq}, which is {other:?}")),
            },
            Answer::Rejected(_) | Answer::Unavailable => state.note_attempt(word, attempt, false),
            Answer::Unknown => Ok(()),
        });
    }

    /// Checks a client's response: a purge after `index` has ended, and has removed so many messages.
    pub(crate) fn purged_after(&self, index: u64, count: u64) {
        if !self.state.lock().model.has_purged(index, count) {
            self.violated(format!(
                "a purge of {count} was acknowledged, and none after {index} has ended so"
            ));
        }
    }
}

impl State {
    fn note_attempt(&mut self, word: Bytes, attempt: u32, is_stored: bool) -> Result<(), String> {
        if self.attempts.insert((word.clone(), attempt), is_stored) == Some(!is_stored) {
            return Err(format!("attempt {attempt} at {word:?} is stored, and was reported as not stored"));
        }
        Ok(())
    }

    fn note_stored(&mut self, seen: &Seen<'_>, reply: &Reply) -> Result<(), String> {
        let (StreamCommand::Publish(block), Reply::Publish(replies)) = (seen.command, reply) else {
            return Ok(());
        };
        for (position, reply) in (0..block.count()).zip(replies) {
            let PublishReply::Stored { seq, .. } = reply else { continue };
            let message = Message::of(&block.record(position));
            let attempt =
                HeaderBlock(&message.header).get_str(ATTEMPT_HEADER).and_then(|text| text.parse().ok());
            self.note_attempt(identity(&message.header, &message.payload), attempt.unwrap_or(1), true)?;
            self.stored.insert(*seq, (seen.entry.index, message));
        }
        Ok(())
    }

    fn note_handed_over(&mut self, command: &StreamCommand) {
        let StreamCommand::Progress(progress) = command else { return };
        for row in progress.consumers.iter().filter(|row| row.name.as_str().starts_with("JS_")) {
            let copy = if row.name.as_str().starts_with("JS_MIRROR") {
                StreamKind::Mirror
            } else {
                StreamKind::Sourced
            };
            for run in &row.settled {
                self.handed_over.extend(self.model.live().range(..=run.last.0).map(|(seq, _)| (copy, *seq)));
            }
        }
    }

    fn applied(
        &mut self,
        seen: &Seen<'_>,
        payload: u64,
        reply: &Reply,
        machine: &StreamMachine,
        expiry: Expiry,
        totals: Totals,
    ) -> Result<Place, String> {
        let index = seen.entry.index;
        let mut place = Place::Again;
        if let Some((incarnation, before)) = self.nodes.insert(seen.node, (seen.incarnation, index))
            && incarnation == seen.incarnation
        {
            let next = self.entries.range(before + 1..).next().map(|(index, _)| *index);
            if index <= before || next.is_some_and(|next| next < index) {
                return Err(format!("it was applied after {before}, and {next:?} comes next"));
            }
        }
        let live: Vec<_> = machine.stored().runs(1, totals.last).collect();
        match self.entries.get(&index) {
            None => {
                self.first(seen, payload, reply, live, machine, expiry, totals)?;
                place = Place::First;
            }
            Some(known) if known.payload != payload || known.raft_term != seen.entry.raft_term => {
                return Err(format!("another entry, of term {}, was applied there before", known.raft_term));
            }
            Some(known) if known.reply != *reply || known.live != live => {
                return Err(format!(
                    "the outcome was {:?} with {:?}, and is {reply:?} with {live:?}",
                    known.reply, known.live
                ));
            }
            Some(known) if known.totals != totals => {
                return Err(format!("the stream had {:?} before, and has {totals:?}", known.totals));
            }
            Some(_) => {}
        }
        if index.is_multiple_of(ROWS_EVERY) {
            let digest = rows(machine);
            let known = *self.rows.entry(index).or_insert(digest);
            if known != digest {
                return Err("the state is not what it was on another replica, or in another life".to_owned());
            }
        }
        Ok(place)
    }

    /// Handles an entry that no replica has applied before: runs it through the model and compares.
    fn first(
        &mut self,
        seen: &Seen<'_>,
        payload: u64,
        reply: &Reply,
        live: Vec<(u64, u64)>,
        machine: &StreamMachine,
        expiry: Expiry,
        totals: Totals,
    ) -> Result<(), String> {
        let index = seen.entry.index;
        if let Some((last, entry)) = self.entries.last_key_value() {
            if *last > index {
                return Err(format!("it was not applied when {last} was"));
            }
            if entry.raft_term > seen.entry.raft_term {
                return Err(format!("its term {} is below that of {last}", seen.entry.raft_term));
            }
        }
        let expected = if self.is_copy {
            Ok(Expected::Anything)
        } else {
            self.note_handed_over(seen.command);
            let expired = self.model.expired_at_stake(seen.command, expiry);
            let expected = self.model.apply(seen.command, &self.model.observe(index, machine, expiry));
            for seq in expired {
                self.model.follow_expired(seq, machine.stored().contains(Seq(seq)));
            }
            expected
        };
        self.note_stored(seen, reply)?;
        let entry = Entry { raft_term: seen.entry.raft_term, payload, reply: reply.clone(), live, totals };
        self.entries.insert(index, entry);
        let expected = expected?;
        if !is_as_expected(&expected, reply) {
            return Err(format!("the model expects {expected:?}, and the answer is {reply:?}"));
        }
        if !self.is_copy && self.model.totals() != totals {
            return Err(format!("the model has {:?}, and the stream {totals:?}", self.model.totals()));
        }
        match self.model.live().keys().find(|seq| !machine.stored().contains(Seq(**seq))) {
            Some(seq) => Err(format!("the model has {seq}, and the stream has another in its place")),
            None => Ok(()),
        }
    }
}

fn is_as_expected(expected: &Expected, reply: &Reply) -> bool {
    match (expected, reply) {
        (Expected::Anything, _)
        | (Expected::Configured, Reply::Configured)
        | (Expected::Deleted, Reply::Deleted)
        | (Expected::Refused, Reply::Rejected(_)) => true,
        (Expected::Purged(expected), Reply::Purged(count)) => expected.contains(count),
        (Expected::Publish(expected), Reply::Publish(replies)) => {
            let verdicts = replies.iter().map(|reply| match reply {
                PublishReply::Stored { seq, .. } => Verdict::Stored(seq.0),
                PublishReply::Duplicate { seq } => Verdict::Duplicate(seq.0),
                PublishReply::Outdated | PublishReply::Skipped | PublishReply::Rejected(_) => {
                    Verdict::Refused
                }
            });
            expected.iter().copied().eq(verdicts)
        }
        _ => false,
    }
}

/// The counters of a replica.
pub(crate) fn totals(machine: &StreamMachine) -> Totals {
    let state = machine.state();
    Totals { messages: state.messages, bytes: state.bytes, first: state.first_seq.0, last: state.last_seq.0 }
}

/// A digest of the whole replicated state.
pub(crate) fn rows(machine: &StreamMachine) -> u64 {
    let mut hasher = DefaultHasher::new();
    for row in machine.all_rows() {
        (row.kind as u8, row.key, row.value).hash(&mut hasher);
    }
    hasher.finish()
}

fn hash(bytes: &[u8]) -> u64 {
    let mut hasher = DefaultHasher::new();
    bytes.hash(&mut hasher);
    hasher.finish()
}
