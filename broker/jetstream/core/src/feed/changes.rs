//! What an origin sends to a standby besides messages: its configuration, removals and consumers.

use std::collections::BTreeSet;

use levee_protocol::api::schedule::ScheduleMark;
use levee_protocol::api::site::Role;
use levee_protocol::api::site::terms::Term;
use levee_protocol::api::{ApiError, StreamSource};
use levee_protocol::command::site::RemoteStream;
use levee_protocol::feed::{Changes, ConsumerNames, OriginState, SourcePosition, StandbyPosition, Update};
use levee_protocol::history::History;
use levee_protocol::ids::ConsumerName;
use levee_protocol::time::{Nanos, Timestamp};

use super::cuts::Cuts;
use crate::stream::StreamMachine;
use crate::threshold::Threshold;

/// No further consumer is added to an update with this many bytes of them.
const CONSUMER_BYTES_MAX: Threshold<usize> =
    Threshold::new("feed.consumers", if cfg!(test) { 1 } else { 512 << 10 }, 1);
/// The size of an update, messages included, up to which it takes every consumer that is new or updated.
const DEFINITIONS_BYTES_MAX: Threshold<usize> =
    Threshold::new("feed.definitions", if cfg!(test) { 1 } else { 16 << 20 }, 1);

/// What one standby has been sent of its origin's [journal](crate::stream::site::Journal).
#[derive(Debug)]
pub(super) struct ChangeTracker {
    standby: RemoteStream,
    generation: u64,
    /// The journal's version as of `unsent`. `None` before the first update.
    version: Option<u64>,
    unsent: BTreeSet<ConsumerName>,
    /// The state version and drained sequence that were sent.
    state: Option<(u64, Option<u64>)>,
    /// The sequence at which the standby may be drained already, by this feed or by an earlier one.
    maybe_drained_seq: Option<u64>,
    /// Of a mirror: the history of its origin that was sent.
    mirrored: Option<History>,
    /// The last term that was sent.
    term: Option<Term>,
    pub(super) cuts: Cuts,
    /// The last mark that was taken, and whether it has been sent.
    schedules: Option<(ScheduleMark, bool)>,
    due: Timestamp,
}

impl ChangeTracker {
    /// Consumer positions, and removals without a message, are collected for this long, because each batch is a log entry of the standby.
    pub(super) const INTERVAL: Nanos = Nanos::from_millis(250);

    pub(super) fn new(
        machine: &StreamMachine,
        standby: RemoteStream,
        position: &StandbyPosition,
    ) -> Result<Self, ApiError> {
        if !position.takes_sweeps {
            // A stream on 0.8.0 may subscribe before it has adopted its cluster's level, and would ignore parts of the cuts.
            return Err(ApiError::not_available());
        }
        super::standby::check_position(machine, position)?;
        let journal = machine.site().journal();
        let has_lineage =
            position.lineage.as_ref().is_some_and(|own| own.has_history_of(&machine.site().lineage()));
        Ok(Self {
            standby,
            generation: journal.generation,
            version: None,
            unsent: BTreeSet::new(),
            state: None,
            maybe_drained_seq: has_lineage.then_some(position.last_seq),
            mirrored: None,
            term: None,
            cuts: Cuts::new(machine, position),
            schedules: None,
            due: Timestamp::ZERO,
        })
    }

    /// A standby passes its origin's configuration on, but delays no acknowledgement.
    fn is_zero_loss(&self, machine: &StreamMachine) -> bool {
        machine.site().role() != Role::Standby
            && machine
                .site()
                .origin_config()
                .is_some_and(|config| config.sync_site() == Some(&self.standby.site))
    }

    /// Adds the changes that are due to an update that has its messages.
    pub(super) fn complete(
        &mut self,
        machine: &StreamMachine,
        update: &mut Update,
        now: Timestamp,
    ) -> Result<(), ApiError> {
        let journal = machine.site().journal();
        if journal.generation != self.generation {
            return Err(ApiError::origin_unreachable("the origin has restarted its feeds"));
        }
        // A new epoch or configuration must arrive before its messages, and after those of an earlier cut.
        let may_send_state = self.cuts.ahead().is_none();
        let has_new_state =
            may_send_state && self.state.is_none_or(|(version, _)| version != journal.state_version);
        let is_due = now >= self.due || has_new_state || self.lacks_definitions(machine);
        // As of the update before, because a standby applies changes before messages.
        let has_all_messages = self.cuts.is_complete(machine) && update.answer.from > machine.last_seq().0;
        let mut changes = Changes::default();
        let has_schedules = is_due && self.schedules(machine, update.answer.from, &mut changes);
        self.cuts.advance(machine, update, &mut changes, is_due);
        if is_due {
            let room = DEFINITIONS_BYTES_MAX.get().saturating_sub(update.answer.block.len());
            self.consumers(machine, room.max(CONSUMER_BYTES_MAX.get()), &mut changes);
            let is_complete = has_all_messages
                && has_schedules
                && self.unsent.is_empty()
                && self.version == Some(journal.version);
            let is_fenced = machine.site().fenced_by() == Some(&self.standby.site);
            // A switchover waits for the last changes while clients can not publish.
            let is_urgent =
                self.cuts.has_backlog(machine) || !self.unsent.is_empty() || (is_fenced && !is_complete);
            self.due = if is_urgent { now } else { now.plus(Self::INTERVAL) };
            // A promotion may have been decided because the standby is drained. A state that revoked that, even for one update,
            // would make the promotion count as lossy. The state can wait, because no message follows it.
            let would_revoke =
                is_fenced && !is_complete && self.maybe_drained_seq == Some(machine.last_seq().0);
            if may_send_state && !would_revoke {
                self.origin_state(machine, is_fenced && is_complete, &mut changes)?;
            }
        }
        // Before the messages of that history, and with each state, at which the standby may forget it.
        let is_unsent =
            |position: &SourcePosition| changes.origin.is_some() || position.history != self.mirrored;
        if let Some(position) = machine.site().mirror_position().filter(is_unsent) {
            self.mirrored.clone_from(&position.history);
            changes.sources.push(position);
        }
        // Likewise before the messages of a term.
        let term = machine.site().terms().as_slice().last().copied();
        if std::mem::replace(&mut self.term, term) != term || changes.origin.is_some() {
            changes.sources.extend(machine.site().terms().to_position());
        }
        update.changes = (changes != Changes::default()).then_some(changes);
        Ok(())
    }

    /// Sends a mark once the standby has what it covers. True if the standby then has the current one.
    fn schedules(&mut self, machine: &StreamMachine, next_seq: u64, changes: &mut Changes) -> bool {
        let Some(current) = machine.schedule_mark() else { return true };
        if self.schedules.is_none() {
            // An empty mark claims nothing. Without any, a promotion would skip missed occurrences.
            changes.schedules = Some(ScheduleMark::default());
        }
        self.schedules.take_if(|(mark, is_sent)| *is_sent && mark.due != current.due);
        let (mark, is_sent) = self.schedules.get_or_insert((current, false));
        if !*is_sent && mark.as_of_seq < next_seq && self.cuts.is_reached() {
            (changes.schedules, *is_sent) = (Some(*mark), true);
        }
        *is_sent && mark.due == current.due
    }

    fn origin_state(
        &mut self,
        machine: &StreamMachine,
        is_drained: bool,
        changes: &mut Changes,
    ) -> Result<(), ApiError> {
        let drained_seq = is_drained.then_some(machine.last_seq().0);
        self.maybe_drained_seq = drained_seq;
        let state = Some((machine.site().journal().state_version, drained_seq));
        if std::mem::replace(&mut self.state, state) != state {
            let config = machine.site().origin_config().ok_or_else(ApiError::stream_not_found)?;
            changes.origin = Some(OriginState {
                drained_seq,
                home: machine.site().home_for_standby(),
                is_zero_loss: self.is_zero_loss(machine),
                ..OriginState::new(machine.site().lineage(), config)
            });
            // For a standby that does not get them with each cut. Only now do they match the messages that it has.
            let is_due = is_drained && !self.cuts.sends_state();
            let keys = config.sources.iter().map(StreamSource::key).filter(|_| is_due);
            changes.sources = keys.map(|key| machine.source_position(key)).collect();
        }
        Ok(())
    }

    /// A consumer must arrive before the messages that follow its creation. Otherwise a promotion could keep a confirmed
    /// message and lose the subscription that it was stored for.
    fn lacks_definitions(&self, machine: &StreamMachine) -> bool {
        self.version.is_none_or(|version| machine.site().journal().definitions_version > version)
    }

    fn consumers(&mut self, machine: &StreamMachine, definitions_bytes_max: usize, changes: &mut Changes) {
        let (journal, has_definitions) = (machine.site().journal(), self.lacks_definitions(machine));
        // Not before the last round is sent, so that busy consumers do not starve the others.
        if self.unsent.is_empty() || has_definitions {
            match self.version {
                Some(version) => self.unsent.extend(journal.consumers_since(version).cloned()),
                None => self.unsent.extend(machine.site().replicated_consumers().cloned()),
            }
            if self.version.is_none_or(|version| journal.names_version > version) {
                let names = machine.site().replicated_consumers().map(|name| name.as_str().to_owned());
                changes.consumer_names = Some(ConsumerNames { names: names.collect() });
            }
            self.version = Some(journal.version);
        }
        let (mut bytes, bytes_max) =
            (0, if has_definitions { definitions_bytes_max } else { CONSUMER_BYTES_MAX.get() });
        while bytes < bytes_max
            && let Some(name) = self.unsent.pop_first()
        {
            if let Some(state) = machine.site().replicated_consumer(&name) {
                bytes += state.document.len();
                changes.consumers.push(state);
            }
        }
    }
}
