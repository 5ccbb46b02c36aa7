//! One stream of a stopped server: its last checkpoint, with the log entries behind it applied in memory.

use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use levee_broker_core::consumer::Ledger;
use levee_broker_core::stream::{Change, EntryId, StreamMachine};
use levee_protocol::api::{StorageType, StreamConfig};
use levee_protocol::command::StreamCommand;
use levee_protocol::feature_level::FeatureLevel;
use levee_protocol::ids::{GroupId, Seq};
use levee_replica::stream::{StoredMessages, machine};
use levee_storage::{MessageStore, ReadOnlyStore};
use levee_tier::Tier;

use super::catalog::Listed;
use super::log::{LogOptions, StoredLog};
use super::report::{ConsumerReport, Problem, Sequences, StreamReport};
use super::{after_checkpoint, reason};

/// A stream whose messages can be read.
pub(super) struct StoredStream<'a> {
    pub(super) store: &'a ReadOnlyStore,
    /// Where its tiered messages are read from, if they are.
    pub(super) tier: Option<&'a Tier>,
    pub(super) messages: Arc<MessageStore>,
    pub(super) machine: StreamMachine,
    /// False if the checkpoint is lost. `machine` is then outdated or empty, and the block index alone says which messages
    /// exist.
    pub(super) has_state: bool,
}

impl<'a> StoredStream<'a> {
    /// Loads as much of the stream as is readable, and describes it in `report`. `None` if no message can be found.
    pub(super) fn load(
        store: &'a ReadOnlyStore,
        listed: &Listed,
        options: LogOptions,
        report: &mut StreamReport,
    ) -> Option<Self> {
        let whole = Self::from_whole_log(store, listed, options, report);
        let loaded = whole.map_or_else(|| Self::from_checkpoint(store, listed, options, report), Ok);
        let mut stream = loaded.map_err(|problem| report.problems.push(problem)).ok()?;
        if stream.has_state && store.last_indexed(&stream.messages) > stream.machine.last_seq() {
            report.problems.push(stream.lose_state("the checkpoint is older than the index of messages"));
        }
        if stream.has_state && stream.machine.level() < FeatureLevel::FLOOR {
            // As a server would, because only the apply path knows older rules.
            let index = report.log.as_ref().and_then(|log| log.last).map_or(0, |last| last + 1);
            let raise = StreamCommand::RaiseLevel { level: FeatureLevel::FLOOR };
            if let Err(cause) = stream.apply(EntryId { index, raft_term: 0 }, &raise) {
                report.problems.push(stream.lose_state(&cause.reason));
            }
        }
        let machine = &stream.machine;
        report.storage = machine.config().map(|config| config.storage).or(report.storage);
        report.state = stream.has_state.then(|| machine.state());
        report.consumers = stream.consumers().map(|ledger| consumer_report(ledger, machine)).collect();
        Some(stream)
    }

    /// `None` if the checkpoint is to be used: it is intact, or the log cannot replace it.
    fn from_whole_log(
        store: &'a ReadOnlyStore,
        listed: &Listed,
        options: LogOptions,
        report: &mut StreamReport,
    ) -> Option<Self> {
        let mut log = StoredLog::instead_of_checkpoint(store, listed.group)?;
        if listed.is_sole_voter {
            log.confirm_all();
        }
        let messages = store.storage().messages(listed.group).ok()?;
        let mut stream = Self { store, tier: None, messages, machine: StreamMachine::new(), has_state: true };
        stream.apply_all(&log, log.to_apply(options), report).ok()?;
        report.log = Some(log.report());
        Some(stream)
    }

    fn from_checkpoint(
        store: &'a ReadOnlyStore,
        listed: &Listed,
        options: LogOptions,
        report: &mut StreamReport,
    ) -> Result<Self, Problem> {
        let group = listed.group;
        let (mut stream, unapplied) = Self::checkpointed(store, group)?;
        let opened = unapplied
            .map_err(|cause| stream.lose_state(&cause.reason))
            .and_then(|unapplied| StoredLog::open(store, group, unapplied));
        let mut log = match opened {
            Ok(log) => log,
            Err(problem) => {
                report.problems.push(problem);
                return Ok(stream);
            }
        };
        if listed.is_sole_voter {
            log.confirm_all();
        }
        report.log = Some(log.report());
        if !log.continues_checkpoint() {
            report.problems.push(stream.lose_state("the last checkpoint is missing"));
            return Ok(stream);
        }
        if options.checks_all {
            report.problems.extend(log.check_applied());
        }

        let mut entries = log.to_apply(options);
        loop {
            let Err((index, cause)) = stream.apply_all(&log, entries.clone(), report) else {
                return Ok(stream);
            };
            let problem = log.stopped_at(index, cause);
            // The unsynced end of a memory stream's log may be lost in a power failure, and a server accepts that.
            if report.storage == Some(StorageType::Memory) {
                report.notes.push(problem.reason);
            } else {
                report.problems.push(problem);
            }
            // The entry may be half applied, so start again and stop before it.
            entries.end = index;
            drop(stream);
            (stream, _) = Self::checkpointed(store, group)?;
        }
    }

    /// The stream as of its checkpoint, and the first log index after that or the reason why the checkpoint is unreadable.
    fn checkpointed(
        store: &'a ReadOnlyStore,
        group: GroupId,
    ) -> Result<(Self, Result<u64, Problem>), Problem> {
        let loaded = machine::load(store.storage(), group).map_err(|error| Problem::new(reason(&error)));
        let messages = store.storage().messages(group).map_err(|error| Problem {
            file: store.file_of_error(&error),
            sequences: loaded.as_ref().ok().and_then(|machine| live_from(machine, Seq(0))),
            reason: format!("its index of messages is unreadable: {}", reason(&error)),
        })?;
        let (machine, unapplied) = match loaded {
            Ok(machine) => (machine, after_checkpoint(store, group)),
            Err(cause) => (StreamMachine::new(), Err(cause)),
        };
        Ok((Self { store, tier: None, messages, machine, has_state: true }, unapplied))
    }

    fn lose_state(&mut self, cause: &str) -> Problem {
        self.has_state = false;
        let tiered = match self.messages.last_tiered() {
            Seq::NONE => String::new(),
            last => format!(", as may be the tiered ones up to {last}"),
        };
        Problem::new(format!(
            "its state is unreadable, so its consumers are lost or outdated, and any messages after {} are lost{tiered}: {cause}",
            self.last_seq()
        ))
    }

    /// Fails with the index of the first entry that cannot be read or applied.
    fn apply_all(
        &mut self,
        log: &StoredLog<'_>,
        entries: Range<u64>,
        report: &mut StreamReport,
    ) -> Result<(), (u64, Problem)> {
        let mut confirmed = self.machine.last_seq();
        for index in entries {
            if let Some(entry) = log.command(index).map_err(|cause| (index, cause))? {
                let id = EntryId { index, raft_term: entry.id.raft_term };
                let command =
                    StreamCommand::decode(entry.payload).map_err(|error| Problem::new(error.to_string()));
                let applied = command.and_then(|command| self.apply(id, &command));
                applied.map_err(|cause| (index, cause))?;
            }
            if index < log.unconfirmed {
                confirmed = self.machine.last_seq();
            }
        }
        report.unconfirmed = live_from(&self.machine, confirmed.next());
        Ok(())
    }

    fn apply(&mut self, id: EntryId, command: &StreamCommand) -> Result<(), Problem> {
        // The rules assert that their state is consistent, which one that has lost rows is not. The caller discards the
        // state after a failure.
        let applying = || self.machine.apply_entry(id, command, &StoredMessages(&self.messages));
        let outcome = catch_unwind(AssertUnwindSafe(applying))
            .map_err(|_| Problem::new("its state is inconsistent".to_owned()))?;
        for change in outcome.map_err(|error| Problem::new(error.to_string()))?.changes {
            match change {
                Change::Stored { first_seq, holes } => {
                    let (StreamCommand::Publish(block) | StreamCommand::Restore(block)) = command else {
                        unreachable!("only a publish stores messages")
                    };
                    self.messages.stored(id.index, block, first_seq, &holes);
                }
                Change::Removed { first, last } => {
                    self.messages.removed(first, last).map_err(|error| Problem::new(reason(&error)))?;
                }
                Change::Tiered { first, last, summary } => {
                    self.messages
                        .tiered(first, last, summary)
                        .map_err(|error| Problem::new(reason(&error)))?;
                }
            }
        }
        Ok(())
    }

    /// The last sequence that was assigned.
    pub(super) fn last_seq(&self) -> Seq {
        if self.has_state { self.machine.last_seq() } else { self.store.last_indexed(&self.messages) }
    }

    /// The live messages that are in the object store. `None` if there are none.
    pub(super) fn tiered(&self) -> Option<Sequences> {
        let (first, last) = self.machine.live_within((Seq::NONE, self.messages.last_tiered()))?;
        let messages = self.machine.messages_from(first) - self.machine.messages_from(last.next());
        Some(Sequences { first, last, messages })
    }

    /// The configuration in its own log, or else in the cluster metadata.
    pub(super) fn config<'s>(&'s self, listed: &'s Listed) -> Option<&'s StreamConfig> {
        self.machine.config().or_else(|| listed.assignment.as_ref().map(|assignment| &assignment.config))
    }

    /// The consumers that a backup includes.
    pub(super) fn consumers(&self) -> impl Iterator<Item = &Ledger> {
        self.machine.consumers().map(|(_, ledger)| ledger).filter(|ledger| !ledger.config().direct)
    }
}

/// The name in a group's checkpoint, or else in the first configuration in its log.
pub(super) fn stored_name(store: &ReadOnlyStore, group: GroupId) -> Option<String> {
    if let Some(config) = machine::load(store.storage(), group).ok()?.config() {
        return Some(config.name.clone());
    }
    let log = StoredLog::open(store, group, 0).ok()?;
    let entries = log.to_apply(LogOptions { checks_all: false, committed_only: false });
    let mut commands = entries.map_while(|index| log.command(index).ok()).flatten();
    commands.find_map(|entry| match StreamCommand::decode(entry.payload) {
        Ok(StreamCommand::Configure { config, .. }) => Some(config.name.clone()),
        _ => None,
    })
}

/// The live messages from a sequence on. `None` if there are none.
fn live_from(machine: &StreamMachine, from: Seq) -> Option<Sequences> {
    let (first, _) = machine.stored().runs(from.0, u64::MAX).next()?;
    Some(Sequences {
        first: Seq(first),
        last: machine.last_seq(),
        messages: machine.messages_from(Seq(first)),
    })
}

fn consumer_report(ledger: &Ledger, machine: &StreamMachine) -> ConsumerReport {
    let info = ledger.info("", machine.clock());
    ConsumerReport {
        durable: ledger.config().is_durable(),
        delivered: info.delivered.stream_seq,
        ack_floor: info.ack_floor.stream_seq,
        ack_pending: info.num_ack_pending,
        redelivered: info.num_redelivered,
        name: info.name,
    }
}
