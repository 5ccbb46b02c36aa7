//! Records every message that a stream stores, under the history that stores it, and checks each fork when it is applied.
//!
//! A stream's lineage says where its histories part. If it is wrong about that, the stream's messages differ from the recorded ones
//! at the fork. So the other checks may rely on the lineage.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::sync::Arc;

use levee_broker_core::stream::{MessageView, PublishReply, Reply, StreamMachine};
use levee_protocol::api::site::Role;
use levee_protocol::command::StreamCommand;
use levee_protocol::feed::{Lineage, Promotion};
use levee_protocol::ids::Seq;
use levee_protocol::record::RecordRef;
use levee_protocol::time::Timestamp;
use levee_protocol::wire::headers::HeaderBlock;
use levee_raft::{CommittedEntry, ReplicatedMachine};
use levee_replica::stream::Replica;
use levee_storage::{Batch, Error};

use super::topology::{Input, Node, Retention};
use crate::model::WORD_HEADER;
use crate::world::World;
use crate::{clock, counters};

/// On each message of a batch but the last.
pub(super) const MORE_HEADER: &str = "Sim-More";

/// What all copies of a stream or partition have done, in any site.
#[derive(Default)]
pub(crate) struct Histories {
    /// By the epoch and the time at which their history began, and by sequence.
    stored: BTreeMap<HistoryKey, BTreeMap<u64, Stored>>,
    /// The sequence after which each history but the first began.
    forks: BTreeMap<HistoryKey, u64>,
    /// The histories in which an origin was fenced.
    fences: BTreeSet<HistoryKey>,
    /// The state of the latest origin that was fenced.
    pub(super) fenced: Option<State>,
    /// The state with which the latest history began.
    pub(super) forked: Option<State>,
}

type HistoryKey = (u64, i64);

/// A message at one sequence of one history.
#[derive(Debug)]
pub(super) struct Stored {
    /// Names the client's message, and is the same in its retries and copies.
    pub(super) word: u64,
    pub(super) subject: String,
    /// The stream and the sequence of which it is a sourced copy or a dead letter.
    pub(super) origin: Option<(String, u64)>,
    pub(super) at: Timestamp,
    /// Whether it was stored in zero-loss mode.
    pub(super) is_synchronous: bool,
    /// Whether a stream that accepted writes has removed it.
    pub(super) was_removed: Cell<bool>,
    has_more: bool,
}

/// A stream at one moment.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) struct State {
    pub(super) last_seq: u64,
    pub(super) live: BTreeSet<u64>,
}

impl State {
    pub(super) fn of(machine: &StreamMachine) -> Self {
        let last_seq = machine.last_seq().0;
        Self {
            last_seq,
            live: machine.stored().runs(1, last_seq).flat_map(|(first, last)| first..=last).collect(),
        }
    }
}

impl Histories {
    /// The messages of a history and of its ancestors, including the removed ones.
    pub(super) fn of(&self, lineage: &Lineage) -> BTreeMap<u64, &Stored> {
        self.walk(lineage).collect()
    }

    /// The messages of all histories.
    pub(super) fn all(&self) -> impl Iterator<Item = (u64, &Stored)> {
        self.stored.values().flatten().map(|(seq, stored)| (*seq, stored))
    }

    /// How many histories that the stream has left behind began before `seq`. A reader that followed one has gone back to its
    /// fork, and no longer knows what it had beyond that.
    pub(super) fn abandoned_before(&self, lineage: &Lineage, seq: u64) -> usize {
        let is_abandoned = |own: &HistoryKey| lineage.promotions.iter().all(|fork| key(Some(fork)) != *own);
        self.forks.iter().filter(|(own, after_seq)| **after_seq < seq && is_abandoned(own)).count()
    }

    fn walk<'a>(&'a self, lineage: &Lineage) -> impl Iterator<Item = (u64, &'a Stored)> {
        let mut end = u64::MAX;
        lineage.promotions.iter().rev().map(Some).chain([None]).flat_map(move |fork| {
            let last = end;
            end = end.min(fork.map_or(0, |fork| fork.after_seq));
            let stored = self.stored.get(&key(fork)).into_iter();
            stored.flat_map(move |stored| stored.range(..=last)).map(|(seq, stored)| (*seq, stored))
        })
    }

    /// Replicas, and a replay of the log, report a message again.
    fn record(
        &mut self,
        node: &Node,
        machine: &StreamMachine,
        seq: u64,
        record: &RecordRef<'_>,
    ) -> Result<(), String> {
        let (lineage, stored) = (machine.site().lineage(), Stored::of(node, machine, record));
        let own = key(lineage.promotions.last());
        if let Some(known) = self.stored.get(&own).and_then(|history| history.get(&seq)) {
            let is_same = known.word == stored.word;
            return if is_same {
                Ok(())
            } else {
                Err(format!("one history has both {known:?} and {stored:?} at {seq}"))
            };
        }
        if node.input == Input::Counters {
            let increments =
                1 + self.walk(&lineage).filter(|(_, earlier)| earlier.subject == stored.subject).count();
            let shown = counters::shown(record.payload);
            if shown != i64::try_from(increments).ok() {
                return Err(format!(
                    "{} shows {shown:?} at {seq}, after {increments} increments",
                    stored.subject
                ));
            }
        }
        self.stored.entry(own).or_default().insert(seq, stored);
        Ok(())
    }

    /// Whether a stream whose history has just begun is a state of the history before.
    ///
    /// Two differences are allowed (broker/design/sites.md). Acks may be older or newer than the fork. And a stream
    /// without keys may lack messages that its origin has evicted later.
    fn check_fork(&self, node: &Node, machine: &StreamMachine, view: &dyn MessageView) -> Result<(), String> {
        let lineage = machine.site().lineage();
        let fork = lineage.promotions.last().map_or(0, |fork| fork.after_seq);
        let (mut history, held) = (self.of(&lineage), words(machine, view)?);
        history.retain(|seq, _| *seq <= fork);
        let unlike = |what: String| Err(format!("it forks after {fork} to no state of its origin: {what}"));
        if let Some((seq, word)) =
            held.iter().find(|(seq, word)| history.get(seq).is_none_or(|stored| stored.word != **word))
        {
            return unlike(format!("it has message {word} at {seq}, where that had {:?}", history.get(seq)));
        }
        if node.is_written() && history.get(&fork).is_some_and(|last| last.has_more) {
            return unlike("it ends within a batch".to_owned());
        }
        let values: BTreeMap<&str, u64> =
            history.iter().map(|(seq, stored)| (stored.subject.as_str(), *seq)).collect();
        for (seq, stored) in &history {
            let is_held = held.contains_key(seq);
            let is_right = if node.retention == Retention::Keys {
                is_held == (values[stored.subject.as_str()] == *seq)
            } else {
                is_held || stored.was_removed.get()
            };
            if !is_right {
                return unlike(format!(
                    "it {} {stored:?} at {seq}",
                    if is_held { "still has" } else { "lacks" }
                ));
            }
        }
        Ok(())
    }
}

fn key(fork: Option<&Promotion>) -> HistoryKey {
    fork.map_or((1, 0), |fork| (fork.epoch, fork.at))
}

impl Stored {
    fn of(node: &Node, machine: &StreamMachine, record: &RecordRef<'_>) -> Self {
        let header = HeaderBlock(record.header);
        let origin = match node.input {
            Input::Sources(_) => header.get_str("Nats-Stream-Source").and_then(|value| value.split_once(' ')),
            Input::DeadLetters(_) => {
                header.get_str("Levee-Dead-Stream").zip(header.get_str("Levee-Dead-Sequence"))
            }
            _ => None,
        };
        let first = |text: &str| text.trim().split([' ', ':']).next().unwrap_or_default().to_owned();
        Self {
            word: word(record.header),
            subject: String::from_utf8_lossy(record.subject).into_owned(),
            origin: origin.map(|(name, seq)| (first(name), first(seq).parse().expect("it is a sequence"))),
            at: clock::wall(),
            is_synchronous: machine.config().is_some_and(|config| config.sync_site().is_some()),
            was_removed: Cell::new(false),
            has_more: header.get(MORE_HEADER).is_some(),
        }
    }
}

pub(super) fn word(header: &[u8]) -> u64 {
    HeaderBlock(header)
        .get_str(WORD_HEADER)
        .and_then(|word| word.trim().parse().ok())
        .expect("every message has a word")
}

/// Reads the words of the live messages, by sequence.
pub(super) fn words(machine: &StreamMachine, view: &dyn MessageView) -> Result<BTreeMap<u64, u64>, String> {
    let mut held = BTreeMap::new();
    let scanned = view.scan(machine.first_seq().max(Seq(1)), &mut |seq, record| {
        if machine.stored().contains(seq) {
            held.insert(seq.0, word(record.header));
        }
        ControlFlow::Continue(())
    });
    scanned.map(|()| held).map_err(|error| format!("scanning failed: {error}"))
}

/// The product's state machine, whose entries are recorded.
pub(crate) struct RecordedMachine {
    pub(crate) inner: Box<dyn ReplicatedMachine>,
    pub(crate) replica: Arc<Replica>,
    pub(crate) world: Arc<World>,
}

/// What tells whether an entry has changed the role or the history, or has removed messages.
#[derive(Clone, Copy)]
struct Outline {
    role: Role,
    history: HistoryKey,
    removed: u64,
}

impl Outline {
    fn of(machine: &StreamMachine) -> Self {
        let history = key(machine.site().lineage().promotions.last());
        Self {
            role: machine.site().role(),
            history,
            removed: machine.last_seq().0 - machine.messages_from(Seq(1)),
        }
    }
}

impl RecordedMachine {
    fn observe(
        &self,
        before: Outline,
        command: &StreamCommand,
        reply: &Reply,
        machine: &StreamMachine,
        view: &dyn MessageView,
    ) -> Result<(), String> {
        let name = machine.config().map_or("", |config| config.name.as_str());
        let Some(node) = self.world.plan.topology().node(name) else { return Ok(()) };
        let (after, mut all) = (Outline::of(machine), self.world.histories.lock());
        let histories = all.entry(name.to_owned()).or_default();
        // A replica that catches up repeats fences and forks after later ones, so only the first report of each counts.
        if after.role == Role::Fenced && before.role != Role::Fenced && histories.fences.insert(after.history)
        {
            histories.fenced = Some(State::of(machine));
        }
        if !matches!(after.role, Role::Origin | Role::Mirror) {
            return Ok(());
        }
        if after.history != before.history {
            if !histories.forks.contains_key(&after.history) {
                histories.forked = Some(State::of(machine));
            }
            histories.forks.extend(
                machine.site().lineage().promotions.iter().map(|fork| (key(Some(fork)), fork.after_seq)),
            );
            return histories.check_fork(node, machine, view);
        }
        if let (StreamCommand::Publish(block), Reply::Publish(replies)) = (command, reply) {
            for (position, reply) in (0..block.count()).zip(replies) {
                // Claims, and the gaps of a mirror, have no subject.
                let record = block.record(position);
                if let PublishReply::Stored { seq, .. } = reply
                    && !record.subject.is_empty()
                {
                    histories.record(node, machine, seq.0, &record)?;
                }
            }
        }
        if after.removed > before.removed {
            let lineage = machine.site().lineage();
            let gone = histories
                .walk(&lineage)
                .filter(|(seq, _)| *seq <= machine.last_seq().0 && !machine.stored().contains(Seq(*seq)));
            gone.for_each(|(_, stored)| stored.was_removed.set(true));
        }
        Ok(())
    }
}

impl ReplicatedMachine for RecordedMachine {
    fn apply(&mut self, entry: CommittedEntry) -> Result<levee_raft::Reply, Error> {
        let command = StreamCommand::decode(entry.payload.clone()).expect("a committed entry decodes");
        let before = self.replica.read(|machine, _| Outline::of(machine));
        let reply = self.inner.apply(entry)?;
        let outcome = reply.downcast_ref().expect("a stream answers with its own type");
        if let Err(why) =
            self.replica.read(|machine, view| self.observe(before, &command, outcome, machine, view))
        {
            self.world.oracle.violated(format!("{}: {why}", self.replica.assignment().config.name));
        }
        Ok(reply)
    }

    fn routine_commands(&self) -> fn(&[u8]) -> bool {
        self.inner.routine_commands()
    }

    fn flushed(&mut self) {
        self.inner.flushed();
    }

    fn reload(&mut self) -> Result<(), Error> {
        self.inner.reload()
    }

    fn unwritten_rows(&self) -> usize {
        self.inner.unwritten_rows()
    }

    fn checkpoint(&mut self, batch: &mut Batch) -> Result<(), Error> {
        self.inner.checkpoint(batch)
    }

    fn purged(&mut self, index: u64) {
        self.inner.purged(index);
    }

    fn purge_wanted(&self) -> Option<u64> {
        self.inner.purge_wanted()
    }

    fn bytes(&self) -> u64 {
        self.inner.bytes()
    }
}
