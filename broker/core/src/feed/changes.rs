//! What an origin sends to a standby besides messages: its configuration, removals and consumers.

use std::collections::BTreeSet;

use levee_protocol::api::{ApiError, StreamSource};
use levee_protocol::feed::{
    Changes, ConsumerNames, OriginState, Removals, Runs, SourcePosition, StandbyPosition,
};
use levee_protocol::ids::{ConsumerName, Seq};
use levee_protocol::time::{Nanos, Timestamp};

use crate::stream::StreamMachine;

/// Runs of removed messages in one update. Applying each may cost the standby a read.
const RUNS_MAX: usize = if cfg!(test) { 4 } else { 8192 };
/// No further consumer is added to an update with this many bytes of them.
const CONSUMER_BYTES_MAX: usize = if cfg!(test) { 1 } else { 512 << 10 };

/// What one standby has been sent of its origin's [journal](crate::stream::site::Journal).
#[derive(Debug)]
pub(super) struct ChangeTracker {
    /// The standby's.
    site: String,
    generation: u64,
    /// The journal's version as of `unsent`. `None` before the first update.
    version: Option<u64>,
    unsent: BTreeSet<ConsumerName>,
    /// The state version and drained sequence that were sent.
    state: Option<(u64, Option<u64>)>,
    first_seq: u64,
    runs_position: u64,
    /// Sequences whose removals the journal does not cover.
    rescan: Option<(u64, u64)>,
    due: Timestamp,
}

impl ChangeTracker {
    /// Removals and consumer positions are collected for this long, because each batch is a log entry of the standby.
    pub(super) const INTERVAL: Nanos = Nanos::from_millis(250);

    pub(super) fn new(
        machine: &StreamMachine,
        site: String,
        position: &StandbyPosition,
    ) -> Result<Self, ApiError> {
        super::standby::check_position(machine, position)?;
        let common = machine.messages() - machine.messages_from(Seq(position.last_seq + 1));
        let journal = machine.journal();
        Ok(Self {
            site,
            generation: journal.generation,
            version: None,
            unsent: BTreeSet::new(),
            state: None,
            first_seq: 0,
            runs_position: journal.runs_end(),
            // A standby removes only what its origin has removed, so equal counts mean equal sets.
            rescan: (common != position.messages).then_some((1, position.last_seq)),
            due: Timestamp::ZERO,
        })
    }

    /// The changes to send now, if any. The standby has been sent the messages below `next_seq`.
    pub(super) fn next(
        &mut self,
        machine: &StreamMachine,
        next_seq: u64,
        now: Timestamp,
    ) -> Result<Option<Changes>, ApiError> {
        let journal = machine.journal();
        if journal.generation != self.generation {
            return Err(ApiError::origin_unreachable("the origin has restarted its feeds"));
        }
        // A new epoch must arrive before its messages.
        let has_new_state = self.state.is_none_or(|(version, _)| version != journal.state_version);
        if now < self.due && !has_new_state {
            return Ok(None);
        }
        let mut changes = Changes { removals: self.removals(machine, next_seq), ..Changes::default() };
        self.consumers(machine, &mut changes);
        let has_backlog =
            self.rescan.is_some() || self.runs_position < journal.runs_end() || !self.unsent.is_empty();
        self.due = if has_backlog { now } else { now.plus(Self::INTERVAL) };
        let is_complete =
            !has_backlog && self.version == Some(journal.version) && next_seq > machine.last_seq().0;
        let is_drained = is_complete && machine.fenced_by() == Some(&self.site);
        let drained_seq = is_drained.then_some(machine.last_seq().0);
        let state = Some((journal.state_version, drained_seq));
        if std::mem::replace(&mut self.state, state) != state {
            let config = machine.origin_config().ok_or_else(ApiError::stream_not_found)?;
            changes.origin = Some(OriginState { drained_seq, ..OriginState::new(machine.lineage(), config) });
            // Only now do they match the messages that the standby has.
            let keys = config.sources.iter().map(StreamSource::key).filter(|_| is_drained);
            changes.sources = keys.map(|key| SourcePosition { seq: machine.source(&key).seq, key }).collect();
        }
        Ok((changes != Changes::default()).then_some(changes))
    }

    fn removals(&mut self, machine: &StreamMachine, next_seq: u64) -> Option<Removals> {
        let journal = machine.journal();
        let mut runs: Vec<(u64, u64)> = Vec::new();
        match journal.runs_from(self.runs_position) {
            Some(recent) => {
                runs.extend(recent.take(RUNS_MAX));
                self.runs_position += runs.len() as u64;
            }
            None => (self.rescan, self.runs_position) = (Some((1, next_seq - 1)), journal.runs_end()),
        }
        let below = machine.first_seq().0;
        // The standby gets later ones as gaps.
        runs.retain(|(first, last)| *first < next_seq && *last >= below);
        if let Some((first, last)) = self.rescan {
            let found: Vec<_> = machine.removed_runs(first, last).take(RUNS_MAX).collect();
            let end = found.last().filter(|_| found.len() == RUNS_MAX).map(|(_, end)| *end);
            self.rescan = end.filter(|end| *end < last).map(|end| (end + 1, last));
            runs.extend(found);
        }
        let has_moved = std::mem::replace(&mut self.first_seq, below) != below && below > 1;
        (has_moved || !runs.is_empty()).then(|| Removals { below, runs: Runs::from_iter(runs) })
    }

    fn consumers(&mut self, machine: &StreamMachine, changes: &mut Changes) {
        let journal = machine.journal();
        // Not before the last round is sent, so that busy consumers do not starve the others.
        if self.unsent.is_empty() {
            match self.version {
                Some(version) => self.unsent.extend(journal.consumers_since(version).cloned()),
                None => self.unsent.extend(machine.replicated_consumers().cloned()),
            }
            if self.version.is_none_or(|version| journal.names_version > version) {
                let names = machine.replicated_consumers().map(|name| name.as_str().to_owned());
                changes.consumer_names = Some(ConsumerNames { names: names.collect() });
            }
            self.version = Some(journal.version);
        }
        let mut bytes = 0;
        while bytes < CONSUMER_BYTES_MAX
            && let Some(name) = self.unsent.pop_first()
        {
            if let Some(state) = machine.replicated_consumer(&name) {
                bytes += state.document.len();
                changes.consumers.push(state);
            }
        }
    }
}
