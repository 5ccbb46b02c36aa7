//! The stream state machine.
//!
//! Every replica applies the same commands in the same order and reaches the same state. Time is supplied by
//! the command and never runs backward. A rejection is a [`Reply`]; an `Err` from applying an entry
//! means that this node cannot read its stored messages.
//!
//! | file | contents |
//! |---|---|
//! | [`view`], `reads` | read access to stored messages |
//! | `visible`, `stored` | the messages that readers see, and the larger set that copies get |
//! | [`outcome`] | changes, replies, events |
//! | `state` | replicated state and its checkpoint rows |
//! | `messages`, `messages/` | counters, live sequences and all removal paths |
//! | `consumers` | the stream's consumers |
//! | `index/` | the subject index, with lookup by leading tokens and by prefix; removed sequences |
//! | `subject_spans/` | the sequences of each subject in ranges of the stream, which a replica derives to save reads |
//! | `publish/` | expectations, sequencing, rollup, the duplicate window, batches, counters, schedules and objects |
//! | `retention/` | limits, work-queue and interest retention, TTLs, delete markers, purges, sweeps, lost messages and the wait for triggers |
//! | [`mirror`] | messages copied from mirrored and sourced streams |
//! | `site` | its role between sites: origin, standby or fenced |
//! | `site_commands`, `site_queries` | how the state machine calls those rules |
//! | `carried` | how a standby and a backup get each part of the state |
//! | `gap` | the sequences that a new history skips |
//! | `possible_loss` | the gap after a power cut in a stream that acknowledges before the sync |
//! | [`tier`] | the manifest of messages in the object store, and when to upload |
//! | [`topic`] | idempotent producers, record times and compaction |
//! | `transactions` | open transactions, their end, and the last stable sequence |
//! | [`restore`] | restore from an archive |
//! | `removal_log` | the times of purges and deletes, for a restore to a time |
//! | `erasures` | `levee erase`, and the list of erasures that standbys and backups get |
//! | `recent` | the bounded list that those two share |
//! | [`update`] | which configuration fields may change |
//! | `losses`, `losses/` | what readers have lost to limits, and as dead letters |
//! | `footprint` | the memory that the state takes |
//! | `query` | read-only queries |
//! | `invariants` | what holds after every command |

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::Arc;

use levee_protocol::api::{ApiError, PublishIntent, PurgeRequest, RetentionPolicy, StreamConfig};
use levee_protocol::command::{Progress, StreamCommand};
use levee_protocol::feature_level::FeatureLevel;
use levee_protocol::ids::{GroupId, Seq};
use levee_protocol::record::compressed::Codec;
use levee_protocol::time::{Nanos, Timestamp};

use self::messages::{Messages, Removals};
use self::mirror::Sources;
use self::publish::dedup::{DuplicateWindow, MsgId};
use self::publish::replaced_objects::Replacements;
use self::publish::schedules::Schedules;
use self::reads::Reads;
use self::retention::expiry::Expiries;
use self::retention::markers::PendingMarkers;
use self::retention::purge::Purge;
use self::site::SiteState;
use self::state::Settings;
use self::topic::Producers;
use self::transactions::Hold;
use crate::consumer::rows::ProgressContext;
use crate::consumer::{Consumers, CreateRequest};
use crate::meta::recovery::REVISION_JUMP_WITH_GAP;
use crate::old_rules::{self, Rules};
use crate::stream::retention::purge;

mod carried;
mod consumers;
mod earlier_positions;
mod erasures;
mod footprint;
mod gap;
pub(crate) mod index;
pub(crate) mod invariants;
mod inventory;
mod losses;
pub(crate) mod messages;
pub mod mirror;
pub mod outcome;
mod possible_loss;
pub mod publish;
mod query;
mod reads;
mod recent;
mod removal_log;
pub mod restore;
pub(crate) mod retention;
mod returns;
pub(crate) mod site;
mod site_commands;
mod site_queries;
mod state;
mod stored;
mod subject_spans;
pub mod tier;
pub mod topic;
mod transactions;
pub mod update;
pub mod view;
mod visible;

#[cfg(test)]
mod tests;

pub use losses::{Loss, LossCount};
pub use outcome::{Change, ConsumerCreated, Event, Outcome, PublishReply, Reply};
pub use possible_loss::PossibleLoss;
pub(crate) use publish::compose::is_valid_subject;
pub use publish::compose::{Composition, Republished};
pub use publish::objects::ObjectChunks;
pub use reads::tallied::WantedTally;
pub use retention::growth::Growth;
pub(crate) use retention::purge::SEQ_MAX;
pub use retention::triggers::Due;
pub use site::{LateArrivals, Site};
pub use state::Loading;
pub use stored::Stored;
pub(crate) use subject_spans::{Sought, Stretch};
pub use subject_spans::{SpanDraft, SpanPlan, SubjectSpan, SubjectSpans};
pub use update::{check_consumer_limits, check_update};
pub use view::{MessageView, ReadFailed};
pub use visible::{Scanned, Shown, Visible, Withdrawn};

/// The minimum interval between ticks for `max_age`. In between, publishes expire messages themselves.
const TICK_INTERVAL: Nanos = Nanos::from_millis(250);

/// The position of an entry in its Raft log.
#[derive(Clone, Copy, Debug)]
pub struct EntryId {
    /// Its index, which also identifies anything that it creates.
    pub index: u64,
    /// The Raft term of the leader that appended it.
    pub raft_term: u64,
}

impl EntryId {
    /// An entry of a log that has had only one leader.
    #[must_use]
    pub const fn in_first_term(index: u64) -> Self {
        Self { index, raft_term: 1 }
    }
}

/// The replicated state machine of one stream.
#[derive(Debug)]
pub struct StreamMachine {
    /// Selects the apply rules and row encodings.
    level: FeatureLevel,
    /// `None` until the first `Configure`.
    settings: Option<Arc<Settings>>,
    created: Timestamp,
    /// The revision of the active configuration.
    revision: u64,
    /// The newest time any command carried.
    clock: Timestamp,
    /// The time of the last tick.
    ticked: Timestamp,
    /// The last tick removed a full chunk or a part of an abort or a sweep, so more may be due. Not persisted.
    left_some_due: bool,
    messages: Messages,
    /// Messages with a per-message TTL.
    expiries: Expiries,
    /// Subjects with a pending delete marker.
    pending_markers: PendingMarkers,
    /// Active schedules.
    schedules: Schedules,
    /// In an object store, the new versions whose clients may have missed the ack.
    replacements: Replacements,
    window: DuplicateWindow,
    producers: Producers,
    /// The stream's position in each source.
    sources: Sources,
    site: SiteState,
    /// By republish destination, the first acknowledged message whose copy it has not confirmed.
    unconfirmed_copies: BTreeMap<GroupId, Seq>,
    /// Message id of the last message, or empty.
    last_msg_id: String,
    /// There may be messages on subjects that the stream no longer captures.
    has_foreign_subjects: bool,
    consumers: Consumers,
    losses: losses::Losses,
    possible_loss: Option<possible_loss::StoredLoss>,
    /// The recent ones before it, oldest first.
    earlier_losses: Vec<possible_loss::StoredLoss>,
    recent_removals: removal_log::RecentRemovals,
    erasures: erasures::Erasures,
    /// The stream is being restored from an archive.
    restoring: bool,
    /// The last sequence of the restored archive, or 0 if the stream was not restored.
    restored_to: u64,
    /// The state row differs from what was written.
    dirty: bool,
    dirty_level: bool,
}

impl StreamMachine {
    /// A stream before its first command, which must configure it.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Applies one committed entry. The server, the offline tools and the tests all apply entries here.
    pub fn apply_entry(
        &mut self,
        EntryId { index, raft_term }: EntryId,
        command: &StreamCommand,
        view: &dyn MessageView,
    ) -> Result<Outcome, ReadFailed> {
        let (after_seq, last_time) = (self.messages.last, self.messages.last_time.0);
        let outcome = self.apply(index, command, view)?;
        if self.messages.last > after_seq {
            self.site_mut().note_write((after_seq, last_time), command, raft_term);
            self.site_mut().record_in_leases(after_seq, command, &outcome.changes);
            self.site_mut().record_term(after_seq, raft_term);
        }
        self.site_mut().renew_lease(command);
        debug_assert_eq!(self.check_invariants(&outcome.changes), Ok(()), "after entry {index}");
        Ok(outcome)
    }

    /// Everything but the terms and leases.
    pub(crate) fn apply(
        &mut self,
        log_index: u64,
        command: &StreamCommand,
        view: &dyn MessageView,
    ) -> Result<Outcome, ReadFailed> {
        let (last, history) = (self.messages.last, self.site().history_id());
        let stable = self.stable_seq();
        let mut outcome = self.apply_rules(log_index, command, view)?;
        if self.site().history_id() != history {
            self.site_mut().on_new_history(log_index, &mut outcome);
        }
        if stable.0 < last && self.stable_seq() > stable {
            outcome.events.push(Event::Released);
        }
        self.site_mut().settle_size_limits(&mut outcome);
        self.note_overfull();
        let held_from = self.messages.triggers.from;
        self.update_trigger_hold();
        if self.messages.triggers.from != held_from {
            outcome.events.push(Event::TriggersMoved);
        }
        self.losses.drop_deleted(&outcome.events);
        self.site_mut().note_erasures(command, &mut outcome);
        self.complete_erasure(&mut outcome);
        self.update_manifest(&mut outcome);
        self.site_mut().record_in_journal(command, &outcome, view);
        debug_assert!(
            self.messages.last >= last || matches!(command, StreamCommand::RestoreBegin { .. }),
            "a sequence is never assigned twice"
        );
        Ok(outcome)
    }

    fn apply_rules(
        &mut self,
        log_index: u64,
        command: &StreamCommand,
        view: &dyn MessageView,
    ) -> Result<Outcome, ReadFailed> {
        self.clock = self.clock.max(command.now());
        self.messages.log_start = self.log_start_at(self.clock);
        self.dirty = true;
        self.messages.sweeps.entry = log_index;
        (self.messages.count_before, self.messages.bytes_before) = (self.messages.count, self.messages.bytes);
        let settings = match (command, &self.settings) {
            (StreamCommand::RaiseLevel { level }, _) => {
                old_rules::migrate(&mut self.site_mut(), *level);
                self.level = self.level.max(*level);
                self.messages.enable_sweeps(self.level);
                self.dirty_level = true;
                if self.config().is_some_and(|config| config.standby_of().is_some()) {
                    // The key may have been ordinary metadata until now.
                    return self.reconfigure(log_index, view);
                }
                return Ok(Outcome::reply(Reply::None));
            }
            // The proposer had not seen the newer revision.
            (StreamCommand::Configure { revision, .. }, _) if *revision < self.revision => {
                return Ok(Outcome::reply(Reply::None));
            }
            (StreamCommand::Configure { revision, config, .. }, _) if self.postpones(config, *revision) => {
                return Ok(Outcome::reply(Reply::Rejected(ApiError::transactions_open("the update"))));
            }
            (StreamCommand::Configure { created, revision, config, .. }, _) => {
                if self.missed_recovery(*revision) {
                    // The rest of an archive would not fit behind a gap.
                    let wants_gap = !self.restoring
                        && revision / REVISION_JUMP_WITH_GAP > self.revision / REVISION_JUMP_WITH_GAP;
                    self.site_mut().recover(wants_gap);
                }
                self.revision = *revision;
                let (effects, deleted) = self.site_mut().change_role(config);
                self.carry_out(effects);
                let mut outcome = self.configure(log_index, *created, config, view)?;
                outcome.events.extend(deleted);
                return Ok(outcome);
            }
            (StreamCommand::Tier { command, .. }, Some(_)) => return Ok(self.apply_tier(log_index, command)),
            (_, Some(settings)) => Arc::clone(settings),
            (StreamCommand::Publish(block), None) => {
                let refused = PublishReply::Rejected(ApiError::stream_not_found());
                return Ok(Outcome::reply(Reply::Publish(vec![refused; block.count() as usize])));
            }
            (_, None) => return Ok(Outcome::reply(Reply::Rejected(ApiError::stream_not_found()))),
        };
        if self.restoring {
            return self.apply_restoring(&settings, log_index, command, view);
        }
        match command {
            StreamCommand::Publish(block) => self.publish(&settings, block, view),
            StreamCommand::Site { command, .. } => self.apply_site(log_index, command, view),
            StreamCommand::RequestGap { .. } => {
                self.site_mut().request_gap();
                Ok(Outcome::reply(Reply::None))
            }
            StreamCommand::SkipUnsynced { messages_max, .. } => {
                Ok(self.skip_unsynced(&settings, *messages_max))
            }
            StreamCommand::RenewLease { registration, .. } => {
                self.site_mut().add_standby(&registration.standby);
                Ok(Outcome::reply(Reply::None))
            }
            StreamCommand::Purge { .. }
            | StreamCommand::DeleteMessage { .. }
            | StreamCommand::EraseMessage { .. }
            | StreamCommand::CopyConsumer { .. }
            | StreamCommand::AdvanceConsumer { .. }
            | StreamCommand::EndTransaction { .. }
                if settings.is_frozen =>
            {
                Ok(Outcome::reply(Reply::Rejected(self.site().frozen_error())))
            }
            StreamCommand::CreateConsumer { name, .. }
                if settings.is_frozen && !self.site().may_consume_frozen(name) =>
            {
                Ok(Outcome::reply(Reply::Rejected(self.site().frozen_error())))
            }
            StreamCommand::Configure { .. }
            | StreamCommand::RaiseLevel { .. }
            | StreamCommand::Tier { .. } => {
                unreachable!("handled above")
            }
            StreamCommand::Purge { request, .. } => self.purge(&settings, request, view),
            StreamCommand::DeleteMessage { seq, .. } | StreamCommand::EraseMessage { seq, .. } => {
                self.delete_message(&settings, *seq, view)
            }
            StreamCommand::Erase { erase, .. } => self.erase(&settings, log_index, erase, view),
            StreamCommand::SkipLost { ranges, .. } => self.skip_lost(ranges, view),
            StreamCommand::UnconfirmedCopies { destination, from, .. } => {
                self.unconfirmed_copies.insert(*destination, *from);
                self.unconfirmed_copies.retain(|_, from| *from != Seq::NONE);
                Ok(Outcome::reply(Reply::None))
            }
            StreamCommand::Compact { runs, .. } => self.compact(&settings, runs, view),
            StreamCommand::EndTransaction { id, verdict, .. } => {
                self.end_transaction(&settings, *id, *verdict, view)
            }
            StreamCommand::Tick { .. } => self.tick(&settings, view),
            StreamCommand::CreateConsumer { name, config, action, default_max, .. } => {
                let (action, default_max) = (*action, *default_max);
                let request = CreateRequest { name, config, action, default_max, log_index, now: self.clock };
                self.create_consumer(&settings, request, view)
            }
            StreamCommand::CopyConsumer { name, config, .. } => {
                self.copy_consumer(&settings, name, config, log_index, view)
            }
            StreamCommand::AdvanceConsumer { name, incarnation, state, .. } => {
                Ok(self.advance_consumer(name, *incarnation, *state))
            }
            StreamCommand::DeleteConsumer { name, incarnation, .. } => {
                self.delete_consumer(&settings, name, *incarnation, view)
            }
            StreamCommand::Progress(progress) => self.progress(&settings, progress, view),
            StreamCommand::Return { name, incarnation, seq, .. } => {
                Ok(self.apply_return(name, *incarnation, *seq))
            }
            StreamCommand::PauseConsumer { name, until, .. } => Ok(self.pause_consumer(name, *until)),
            StreamCommand::RestoreBegin { first, .. } => Ok(self.restore_begin(*first)),
            StreamCommand::Restore(_)
            | StreamCommand::RestoreConsumer { .. }
            | StreamCommand::RestoreEnd { .. } => Ok(restore::not_begun()),
            StreamCommand::ResetConsumer { name, seq, .. } => {
                self.reset_consumer(&settings, name, *seq, log_index, view)
            }
        }
    }

    /// The feature level that the log has recorded up to the last applied entry.
    #[must_use]
    pub fn level(&self) -> FeatureLevel {
        self.level
    }

    /// The codec for new blocks.
    #[must_use]
    pub fn codec(&self) -> Option<Codec> {
        self.settings.as_ref()?.codec
    }

    /// By republish destination, the first acknowledged message whose copy it has not confirmed.
    #[must_use]
    pub fn unconfirmed_copies(&self) -> &BTreeMap<GroupId, Seq> {
        &self.unconfirmed_copies
    }

    /// When the last sequence was assigned.
    #[must_use]
    pub fn last_time(&self) -> Timestamp {
        self.messages.last_time
    }

    /// The earliest time at which a `Tick` has something to do.
    #[must_use]
    pub fn next_tick(&self) -> Option<Timestamp> {
        let settings = self.settings.as_ref().filter(|_| !self.restoring)?;
        let aged = settings.limits.max_age.and_then(|age| self.messages.next_aged_at(age)).map(|due| {
            // Messages left over by the last tick are due immediately.
            if due <= self.ticked { due } else { due.max(self.ticked.plus(TICK_INTERVAL)) }
        });
        let is_aborting = self.messages.transactions.has_aborted() && !settings.is_frozen;
        let is_unfinished = is_aborting || self.is_sweeping() || self.expiries.sweep_from.is_some();
        let shrinks = if is_unfinished { Some(Timestamp::ZERO) } else { self.shrinks_at() };
        let expired = self.expiries.next_due().filter(|_| !settings.ignores_time());
        let scheduled = self.schedules.next_due().filter(|_| !settings.ignores_time());
        let forgotten = self.window.empty_at(settings.duplicate_window);
        let surplus = self.messages.triggers.released_surplus();
        let surplus =
            surplus.map(|_| if self.left_some_due { self.ticked } else { self.ticked.plus(TICK_INTERVAL) });
        aged.into_iter().chain(surplus).chain(shrinks).chain(expired).chain(scheduled).chain(forgotten).min()
    }

    /// Whether ticks are still removing the excess over a lowered limit.
    #[must_use]
    pub fn is_shrinking(&self) -> bool {
        self.is_adopting() || self.shrinks_at().is_some_and(|due| due <= self.clock)
    }

    /// When a tick can remove the excess over the size limits.
    fn shrinks_at(&self) -> Option<Timestamp> {
        if !self.settings.as_ref()?.limits.are_exceeded(&self.messages) {
            return None;
        }
        self.messages.postponed(Hold::Brief, self.messages.first, Timestamp::ZERO)
    }

    /// Whether the last tick removed a full chunk or a part of an abort or a sweep, so that more may be due.
    #[must_use]
    pub fn left_some_due(&self) -> bool {
        self.left_some_due
    }

    /// Adopts a configuration decided by the meta group. It is not validated again, because the meta group
    /// and this log must not disagree.
    fn configure(
        &mut self,
        log_index: u64,
        created: Timestamp,
        config: &StreamConfig,
        view: &dyn MessageView,
    ) -> Result<Outcome, ReadFailed> {
        let unreached = self.site_mut().adopt_role(config);
        let settings = Arc::new(self.site().settings_for(config));
        let before = self.settings.replace(Arc::clone(&settings));
        let reads = Reads::stored_only(view);
        let mut removals = Removals::default();
        self.messages.storage = config.storage;
        self.messages.leaves_markers = settings.leaves_markers();
        if !settings.leaves_markers() {
            self.pending_markers.clear();
        }
        let Some(before) = before else {
            self.created = created;
            self.messages.keep_history = settings.limits.keep_history();
            self.messages.begin_at(config.first_seq.min(SEQ_MAX));
            return Ok(Outcome::configured(removals));
        };
        // Set even if the stream is empty: a message on an old subject may be in flight from another node.
        self.has_foreign_subjects |= before.may_leave_foreign_subjects(&settings);
        if !(before.is_frozen && self.follows_sweeps()) {
            // A stream that freezes drops its sweeps, and purged messages must not return.
            self.reclaim(&settings, |_| settings.is_frozen, &reads, &mut removals)?;
            self.messages.sweeps.call_off(&before, &settings);
        }
        if !self.level.has_sweeps() && self.messages.keep_history && !settings.limits.keep_history() {
            self.messages.keep_history = false;
            self.messages.subjects.drop_history();
        }
        let thaws = before.is_frozen && !settings.is_frozen;
        let mut events = Vec::new();
        if thaws {
            self.hold_after_promotion();
            let (effects, late) = self.site_mut().return_to_point(unreached.as_ref(), view, &mut removals)?;
            self.carry_out(effects);
            events.extend(late);
            events.extend(self.unpark_consumers(&settings, log_index, view)?);
        }
        // The limits below must spare what the consumers of a promotion need.
        self.update_trigger_hold();
        if let Some(unreached) = unreached {
            self.carry_out(unreached.forget_unconfirmed());
            self.site_mut().abandon_cut(unreached, &settings, &reads, &mut removals)?;
        }
        let interest = |settings: &Settings| settings.config.retention == RetentionPolicy::Interest;
        if interest(&settings) && !interest(&before) && !settings.is_frozen {
            let store =
                retention::Store { messages: &mut self.messages, reads: &reads, removals: &mut removals };
            retention::interest_begins(self.level, &self.consumers, store)?;
        }
        if self.level.keeps_earlier_positions() {
            self.sources.keep_redirected(&before, &settings);
        }
        self.rescan_copied(&before, &settings, view)?;
        self.find_overdue(&settings, &reads, &mut removals)?;
        self.adopt_subject_limit(before.limits.per_subject, &settings, &reads, &mut removals)?;
        self.enforce(&settings, &reads, &mut removals)?;
        self.window.expire(self.clock, settings.duplicate_window);
        if before.config.mirror.is_some() && config.mirror.is_none() && self.window.len() == 0 {
            self.rebuild_duplicate_window(&settings, view)?;
        }
        // A standby's own configuration has no sources.
        if !self.site().has_cut_state() {
            self.sources.prune(&settings);
        }
        let mut outcome = Outcome::configured(removals);
        outcome.events.extend(events);
        outcome.events.extend(self.defaults_changed(&before, &settings));
        Ok(outcome)
    }

    /// Puts the present configuration in force again, in the present role.
    fn reconfigure(&mut self, log_index: u64, view: &dyn MessageView) -> Result<Outcome, ReadFailed> {
        let config = self.config().cloned().unwrap_or_default();
        self.configure(log_index, self.created, &config, view)
    }

    /// Adds the ids of recent messages to the duplicate window, which was not in use when they were stored.
    /// When a mirror becomes a regular stream, publishers resend the messages that its origin did not ack in
    /// time.
    fn rebuild_duplicate_window(
        &mut self,
        settings: &Settings,
        view: &dyn MessageView,
    ) -> Result<(), ReadFailed> {
        let since = self.clock.plus(Nanos(-settings.duplicate_window.0));
        let from = self.first_since(since, view)?.max(self.tier().last().next());
        view.scan(from, &mut |seq, record| {
            let id = PublishIntent::parse(record.header).ok().and_then(|intent| intent.msg_id);
            if let Some(id) = id.filter(|_| self.messages.is_present(seq.0, record.subject)) {
                self.record_msg_id(settings, MsgId::of(id), seq.0, &record);
            }
            ControlFlow::Continue(())
        })
    }

    fn purge(
        &mut self,
        settings: &Settings,
        request: &PurgeRequest,
        view: &dyn MessageView,
    ) -> Result<Outcome, ReadFailed> {
        let purge = match Purge::check(&settings.config, &self.messages, request) {
            Ok(purge) => purge,
            Err(error) => return Ok(Outcome::reply(Reply::Rejected(error))),
        };
        let reads = Reads::stored_only(view);
        if let Some(error) = self.object_purge_refusal(settings, request, &reads)? {
            return Ok(Outcome::reply(Reply::Rejected(error)));
        }
        let removals = self.run_purge(settings, purge, request, &reads)?;
        let count = removals.count - removals.purged_earlier;
        Ok(Outcome::removed(removals, Reply::Purged(count)))
    }

    fn run_purge(
        &mut self,
        settings: &Settings,
        purge: Purge,
        request: &PurgeRequest,
        reads: &Reads<'_>,
    ) -> Result<Removals, ReadFailed> {
        let mut removals = Removals::default();
        let bounds = (self.messages.first, self.messages.last);
        purge.resolved(self, settings, reads)?.run(&mut self.messages, reads, &mut removals)?;
        self.messages.resolve_bounds(reads)?;
        self.log_purge(request, &removals, bounds);
        Ok(removals)
    }

    fn delete_message(
        &mut self,
        settings: &Settings,
        seq: Seq,
        view: &dyn MessageView,
    ) -> Result<Outcome, ReadFailed> {
        let (reads, messages) = (Reads::stored_only(view), &self.messages);
        let is_purged = messages.is_live(seq.0)
            && messages.may_be_purged(seq.0)
            && reads
                .outline(seq.0, messages.tier.last(), |record| messages.is_purged(seq.0, record.subject))?;
        if let Err(error) = purge::check_delete(&settings.config, messages, seq.0, is_purged) {
            return Ok(Outcome::reply(Reply::Rejected(error)));
        }
        let (first, mut removals) = (messages.first, Removals::default());
        self.messages.remove(seq.0, &reads, &mut removals)?;
        self.messages.resolve_bounds(&reads)?;
        self.log_deletion(seq.0, first);
        Ok(Outcome::removed(removals, Reply::Deleted))
    }

    fn tick(&mut self, settings: &Settings, view: &dyn MessageView) -> Result<Outcome, ReadFailed> {
        self.ticked = self.clock;
        self.window.expire(self.clock, settings.duplicate_window);
        let reads = Reads::stored_only(view);
        let mut removals = Removals::default();
        if !settings.is_frozen {
            self.remove_aborted(&reads, &mut removals)?;
        }
        self.expire_by_ttl(settings, &reads, &mut removals)?;
        self.schedules.drop_stale_due(self.clock, |seq, subject| self.messages.is_present(seq, subject));
        self.enforce(settings, &reads, &mut removals)?;
        let was_sweeping = self.is_sweeping();
        self.advance_sweep(settings, u64::MAX, &reads, &mut removals)?;
        let has_surplus = self.remove_released_surplus(settings, &reads, &mut removals)?;
        self.expiries.sweep(&self.messages);
        self.schedules.sweep(&self.messages);
        let is_aborting = self.messages.transactions.has_aborted() && !settings.is_frozen;
        self.left_some_due = removals.is_chunk_full() || is_aborting || was_sweeping || has_surplus;
        Ok(Outcome::removed(removals, Reply::None))
    }

    /// Enforces the limits, then updates the index and the pending markers for all of the command's removals.
    fn enforce(
        &mut self,
        settings: &Settings,
        reads: &Reads<'_>,
        removals: &mut Removals,
    ) -> Result<(), ReadFailed> {
        self.evict(settings, reads, removals)?;
        self.messages.resolve_bounds(reads)?;
        self.queue_markers(removals);
        Ok(())
    }

    /// Records pending markers for subjects that expired in this command, unless they have messages again.
    fn queue_markers(&mut self, removals: &mut Removals) {
        for (subject, last) in removals.expired.drain(..) {
            if self.messages.present_subject(&subject).is_none() {
                self.pending_markers.insert(subject, last);
            }
        }
    }

    fn progress(
        &mut self,
        settings: &Settings,
        progress: &Progress,
        view: &dyn MessageView,
    ) -> Result<Outcome, ReadFailed> {
        let reads = Reads::stored_only(view);
        let mut removals = Removals::default();
        let retention = settings.config.retention;
        let may_hold = retention::may_hold(retention, &self.consumers, self.level);
        for row in &progress.consumers {
            self.losses.note_progress(&self.consumers, row, self.clock);
            let context =
                ProgressContext { now: self.clock, first_live: Seq(self.messages.first), retention };
            let Some(settled) = self.consumers.apply_progress(row, context) else { continue };
            let store =
                retention::Store { messages: &mut self.messages, reads: &reads, removals: &mut removals };
            retention::settled(retention, may_hold, self.level, &self.consumers, &row.name, &settled, store)?;
        }
        self.messages.resolve_bounds(&reads)?;
        // A fence has parked the consumers without these acks, so the leader must not confirm them.
        let reply = if self.site().fenced_by().is_some() {
            Reply::Rejected(self.site().frozen_error())
        } else {
            Reply::None
        };
        Ok(Outcome::removed(removals, reply))
    }
}
