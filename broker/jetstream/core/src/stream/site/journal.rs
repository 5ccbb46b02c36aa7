//! Recent changes of a stream that has standbys, so that a feed sends differences and not whole states.
//!
//! It is neither replicated nor stored, and no apply rule reads it. A feed that falls behind it compares states instead.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, PoisonError, Weak};

use levee_protocol::command::StreamCommand;
use levee_protocol::command::site::SiteCommand;
use levee_protocol::feed::Changes;
use levee_protocol::ids::ConsumerName;

use super::SiteMut;
use crate::feed::retained::Retained;
use crate::old_rules::is_carried;
use crate::stream::{Change, Event, MessageView, Outcome};
use crate::threshold::Threshold;

/// Runs of removed messages that each log keeps: 2 MiB.
const RUNS_MAX: Threshold<usize> = Threshold::new("feed.journal", if cfg!(test) { 8 } else { 128 * 1024 }, 8);

#[derive(Debug, Default)]
pub(crate) struct Journal {
    /// Changes when the journal has a gap. Feeds end then.
    pub(crate) generation: u64,
    /// Counts changes. The next fields hold the count at their last one.
    pub(crate) version: u64,
    /// The configuration, lineage or role changed.
    pub(crate) state_version: u64,
    /// A durable consumer was created or updated.
    pub(crate) definitions_version: u64,
    /// A consumer that standbys get was deleted, or is no longer of that kind.
    pub(crate) names_version: u64,
    consumers: BTreeMap<ConsumerName, u64>,
    /// Messages that consumers have settled.
    pub(crate) acked: RunLog,
    /// Other removals behind the first message.
    pub(crate) removed: RunLog,
    /// The feeds that need messages as they were at a cut. Feeds only read the stream, hence the lock.
    retained: Mutex<Vec<Weak<Retained>>>,
}

/// Runs of removed messages, in the order of removal.
#[derive(Debug, Default)]
pub(crate) struct RunLog {
    runs: VecDeque<(u64, u64)>,
    /// How many runs were dropped from the front.
    dropped: u64,
}

impl Journal {
    pub(super) fn restart(&mut self) {
        *self = Self { generation: self.generation + 1, ..Self::default() };
    }

    /// Consumers that changed after `version`.
    pub(crate) fn consumers_since(&self, version: u64) -> impl Iterator<Item = &ConsumerName> {
        self.consumers.iter().filter(move |(_, changed)| **changed > version).map(|(name, _)| name)
    }

    /// Has `retained` copy messages before they are removed, until it is dropped.
    pub(crate) fn retain_for(&self, retained: &Arc<Retained>) {
        self.retained.lock().unwrap_or_else(PoisonError::into_inner).push(Arc::downgrade(retained));
    }
}

impl RunLog {
    /// The position behind the last run.
    pub(crate) fn end(&self) -> u64 {
        self.dropped + self.runs.len() as u64
    }

    /// The runs from a position on. `None` if some of them were dropped.
    pub(crate) fn since(&self, position: u64) -> Option<impl Iterator<Item = (u64, u64)>> {
        let skipped = usize::try_from(position.checked_sub(self.dropped)?).ok()?;
        Some(self.runs.iter().skip(skipped).copied())
    }

    fn push(&mut self, run: (u64, u64)) {
        if self.runs.len() == RUNS_MAX.get() {
            self.runs.pop_front();
            self.dropped += 1;
        }
        self.runs.push_back(run);
    }
}

impl SiteMut<'_> {
    /// Records what a command did, if the stream has standbys. `view` still has the messages that it removed.
    #[inline]
    pub(in crate::stream) fn record_in_journal(
        &mut self,
        command: &StreamCommand,
        outcome: &Outcome,
        view: &dyn MessageView,
    ) {
        // Late arrivals left the stream at the promotion, and no feed may retain them.
        if !self.state.common.standbys.is_empty()
            && !matches!(command, StreamCommand::Site { command: SiteCommand::ReleaseLate(_), .. })
        {
            self.state.journal.version += 1;
            self.record_removals(command, outcome, view);
            self.record(command, outcome);
        }
    }

    fn record_removals(&mut self, command: &StreamCommand, outcome: &Outcome, view: &dyn MessageView) {
        let Journal { acked, removed, retained, .. } = &mut self.state.journal;
        let runs = outcome.changes.iter().filter_map(|change| match change {
            Change::Removed { first, last } => Some((first.0, last.0)),
            Change::Stored { .. } | Change::Tiered { .. } => None,
        });
        if matches!(command, StreamCommand::Progress(_)) {
            return runs.for_each(|run| acked.push(run));
        }
        // The first sequence tells of the others.
        runs.clone().filter(|(_, last)| *last >= self.messages.first).for_each(|run| removed.push(run));
        retained.get_mut().unwrap_or_else(PoisonError::into_inner).retain(|retained| {
            let retained = retained.upgrade();
            retained.inspect(|retained| retained.on_removed(runs.clone(), &outcome.erased, view)).is_some()
        });
    }

    fn record(&mut self, command: &StreamCommand, outcome: &Outcome) {
        for event in &outcome.events {
            match event {
                Event::Configured => self.state.journal.state_version = self.state.journal.version,
                Event::ConsumerCreated { name } | Event::ConsumerUpdated { name } => {
                    self.record_consumer(name);
                    let journal = &mut self.state.journal;
                    if journal.consumers.contains_key(name) {
                        journal.definitions_version = journal.version;
                    }
                }
                Event::ConsumerDeleted { name, .. } => self.record_consumer(name),
                Event::Appended { .. }
                | Event::Removed { .. }
                | Event::ObjectDropped(_)
                | Event::TransactionEnded
                | Event::Released
                | Event::TriggersMoved => {}
            }
            if matches!(event, Event::ConsumerDeleted { config, .. } if is_carried(config, self.level))
                || matches!(event, Event::ConsumerUpdated { name } if self.read().carried_consumer(name).is_none())
            {
                self.state.journal.names_version = self.state.journal.version;
            }
        }
        match command {
            StreamCommand::Progress(progress) => {
                progress.consumers.iter().for_each(|row| self.record_consumer(&row.name));
            }
            StreamCommand::Site { command: SiteCommand::Follow(changes), .. } => {
                self.record_followed(changes)
            }
            // The new level may carry more kinds of consumers.
            StreamCommand::RaiseLevel { .. } => {
                let names: Vec<ConsumerName> = self.read().replicated_consumers().cloned().collect();
                names.iter().for_each(|name| self.record_consumer(name));
            }
            // If these change a consumer, they report it with an event.
            StreamCommand::Configure { .. }
            | StreamCommand::Purge { .. }
            | StreamCommand::DeleteMessage { .. }
            | StreamCommand::EraseMessage { .. }
            | StreamCommand::Erase { .. }
            | StreamCommand::SkipLost { .. }
            | StreamCommand::Tick { .. }
            | StreamCommand::CreateConsumer { .. }
            | StreamCommand::DeleteConsumer { .. }
            | StreamCommand::PauseConsumer { .. }
            | StreamCommand::RestoreBegin { .. }
            | StreamCommand::RestoreConsumer { .. }
            | StreamCommand::RestoreEnd { .. }
            | StreamCommand::ResetConsumer { .. }
            | StreamCommand::Site { .. }
            | StreamCommand::Tier { .. }
            | StreamCommand::UnconfirmedCopies { .. }
            | StreamCommand::Compact { .. }
            | StreamCommand::CopyConsumer { .. }
            | StreamCommand::AdvanceConsumer { .. }
            | StreamCommand::EndTransaction { .. }
            | StreamCommand::Publish(_)
            | StreamCommand::Restore(_)
            | StreamCommand::Return { .. }
            | StreamCommand::RequestGap { .. }
            | StreamCommand::SkipUnsynced { .. }
            | StreamCommand::RenewLease { .. } => {}
        }
    }

    fn record_followed(&mut self, changes: &Changes) {
        let names = changes.consumers.iter().filter_map(|state| ConsumerName::parse(&state.name).ok());
        names.for_each(|name| self.record_consumer(&name));
        if changes.consumer_names.is_some() {
            let site = &mut *self.state;
            site.journal.names_version = site.journal.version;
            site.journal.consumers.retain(|name, _| site.parked.contains_key(name));
        }
    }

    fn record_consumer(&mut self, name: &ConsumerName) {
        let is_carried = self.read().carried_consumer(name).is_some();
        let journal = &mut self.state.journal;
        if is_carried || self.state.parked.contains_key(name) {
            journal.consumers.insert(name.clone(), journal.version);
        } else {
            journal.consumers.remove(name);
        }
    }
}
