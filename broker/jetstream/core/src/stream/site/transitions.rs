//! How a stream changes its role: promotion, fencing, and rejoining as a standby.

use levee_protocol::api::StreamConfig;
use levee_protocol::api::site::terms::Terms;
use levee_protocol::api::site::{IMPORT_SITE, Role};
use levee_protocol::command::site::{Fence, RemoteStream};
use levee_protocol::feed::Promotion;
use levee_protocol::history::{Fork, HistoryId};
use levee_protocol::ids::ConsumerName;

use super::effects::{Effect, Effects, Reconfigure};
use super::role::{FencedBy, RoleState, Standby, UnreachedCut};
use super::{CommonState, Site, SiteMut};
use crate::mirror::pushed::delivers_to_reader;
use crate::old_rules::Rules;
use crate::stream::{Event, Outcome};

/// How a history continues the one before.
#[derive(Clone, Copy, Eq, PartialEq)]
enum Succession {
    /// With every write that was acknowledged.
    Lossless,
    /// In another site, which may lack some.
    Lossy,
    /// From an earlier state.
    Rollback,
}

impl Site<'_> {
    /// Whether a fence is for this stream, and newer than what it knows.
    pub(in crate::stream) fn yields_to(self, fence: &Fence) -> bool {
        let lineage = self.lineage();
        let is_newer = fence.planned || fence.epoch > lineage.epoch();
        let is_known = self.state.fence().is_some_and(|known| known.epoch >= fence.epoch);
        self.role() != Role::Standby && fence.identity == lineage.identity && is_newer && !is_known
    }

    /// The stream's present history.
    pub(in crate::stream) fn history_id(self) -> HistoryId {
        let last = self.recorded_lineage().and_then(|lineage| lineage.promotions.last());
        last.map_or(Fork::FIRST, |promotion| promotion.fork()).id()
    }
}

impl SiteMut<'_> {
    /// From feature level 7 on, a standby does not register its own origin, for which a server that has missed the failover may
    /// still subscribe. That lease would never be renewed, and would make this stream refuse the former origin after a fail-back.
    pub(in crate::stream) fn add_standby(&mut self, standby: &RemoteStream) {
        let is_origin = self.read().config().is_some_and(|config| {
            config.standby_of() == Some(standby.site.as_str())
                && config.mirror.as_ref().is_some_and(|origin| origin.name == standby.stream)
        });
        if !self.level.never_registers_its_origin() || !is_origin {
            self.state.edit().standbys.insert(standby.clone());
        }
    }

    pub(in crate::stream) fn remove_standby(&mut self, standby: &RemoteStream) {
        self.state.edit().standbys.remove(standby);
        self.state.journal.restart();
    }

    /// Notes that the former origin is fenced, unless the confirmation is for another epoch.
    pub(in crate::stream) fn confirm_fence(&mut self, epoch: u64) {
        if epoch == self.read().lineage().epoch() {
            self.state.edit().unfenced = None;
        }
    }

    /// Begins a history because the stream runs on an older copy of its store, unless the report is for another epoch.
    #[must_use]
    pub(in crate::stream) fn record_older_store(
        &mut self,
        epoch: u64,
        shared_seq: u64,
    ) -> Option<Reconfigure> {
        if epoch != self.read().lineage().epoch() {
            return None;
        }
        let history = self.read().history_id();
        self.begin_rollback(shared_seq);
        if self.read().history_id() != history
            && let Some(fork) = self.state.edit().lineage.as_mut().and_then(|own| own.promotions.last_mut())
        {
            // Which removals were undone is unknown, so the fork vouches for none.
            fork.messages = fork.messages.max(shared_seq);
        }
        Some(Reconfigure)
    }

    /// Takes a fence that the stream [yields to](Site::yields_to). Returns the deletions of consumers.
    pub(in crate::stream) fn fence(&mut self, fence: &Fence) -> (Reconfigure, Vec<Event>) {
        let deleted = self.park_consumers();
        self.state.enter(RoleState::Fenced(FencedBy { site: fence.site.clone(), epoch: fence.epoch }));
        (Reconfigure, deleted)
    }

    /// Makes a fenced stream the origin again.
    #[must_use]
    pub(in crate::stream) fn reclaim(&mut self) -> Option<Reconfigure> {
        let FencedBy { site, epoch } = self.state.fence()?.clone();
        self.state.enter(RoleState::Origin);
        let stream = self.read().config().map(|config| config.name.clone()).unwrap_or_default();
        // A later epoch means that the other site has taken over, and may have acknowledged writes.
        let own = self.read().lineage().epoch();
        let succession = if epoch > own { Succession::Lossy } else { Succession::Lossless };
        self.decide_gap(succession == Succession::Lossy);
        self.append_epoch(epoch.max(own).saturating_add(1), self.messages.last, succession);
        self.state.edit().unfenced = Some(RemoteStream { site, stream });
        Some(Reconfigure)
    }

    /// Begins or ends the role of a standby, as a configuration comes into force.
    pub(in crate::stream) fn adopt_role(&mut self, config: &StreamConfig) -> Option<UnreachedCut> {
        let follows = self.level.has_standbys() && config.standby_of().is_some();
        match self.state.role {
            RoleState::Origin if follows => {
                // The terms of an ordinary mirror are not those of its origin.
                (self.state.common.terms, self.state.common.raft_term) = (Terms::default(), None);
                self.state.enter(RoleState::Standby(Standby::default()))
            }
            RoleState::Standby(_) if !follows => self.state.enter(RoleState::Origin),
            RoleState::Origin | RoleState::Standby(_) | RoleState::Fenced(_) => None,
        }
    }

    /// Records the rejoin, promotion or renaming that a new configuration implies, before that is in force. Returns the deletions
    /// of consumers too.
    pub(in crate::stream) fn change_role(&mut self, new: &StreamConfig) -> (Effects, Vec<Event>) {
        let mut effects = Effects::default();
        let Some(mut old) = self.read().config().cloned() else { return (effects, Vec::new()) };
        let becomes_standby = new.standby_of().is_some();
        let becomes_partition = new.partition().is_some_and(|partition| partition.stream == old.name);
        let replaces = self.level.has_staged_restores() && old.staged_for() == Some(new.name.as_str());
        if old.name != new.name && !becomes_partition && !replaces {
            // A standby's own consumers would go on sending heartbeats, and their clients would never turn to its successor.
            let has_readers =
                self.level.parks_consumers_when_set_aside() && self.read().role() == Role::Standby;
            let deleted = if has_readers { self.park_consumers() } else { Vec::new() };
            self.set_aside(&mut effects);
            return (effects, deleted);
        }
        match self.read().role() {
            Role::Fenced if becomes_standby => {
                // The old configuration stands in for the origin's until that arrives. A higher count would look like a growth.
                if self.level.partitions_share_role() && old.partition().is_some() {
                    old.set_partition_count(new.partition_count());
                }
                let (lineage, erasures) = (Some(self.read().lineage()), self.state.common.erasures.clone());
                // The other standbys go on following this stream.
                let mut leases = std::mem::take(&mut self.state.common.leases);
                let site = new.standby_of().unwrap_or_default().to_owned();
                let successor = RemoteStream { site, stream: new.name.clone() };
                leases.retain(|lease| lease.standby != successor);
                let kept = CommonState {
                    leases,
                    lineage,
                    erasures,
                    home: self.state.common.home.clone(),
                    terms: self.read().terms().clone(),
                    ..CommonState::default()
                };
                let standby = Standby { origin_config: Some(Box::new(old)), ..Standby::default() };
                self.state.reset(RoleState::Standby(standby), kept);
                self.state.journal.restart();
                // The other site has read on in the sources.
                effects.push(Effect::ForgetSourcePositions);
                effects.push(Effect::ClearSchedules);
            }
            Role::Standby if !becomes_standby && old.mirror == new.mirror => {
                if let Some(lineage) =
                    self.read().followed_lineage().filter(|_| self.level.hands_over_mirror_positions())
                {
                    effects.push(Effect::KeepMirroring(lineage));
                }
                self.forget_origin();
            }
            Role::Standby if !becomes_standby && self.read().takes_late_arrivals(&old) => {
                self.set_aside(&mut effects)
            }
            Role::Standby if !becomes_standby => self.promote(&old, &mut effects),
            Role::Origin | Role::Standby | Role::Fenced | Role::Mirror => {}
        }
        (effects, Vec::new())
    }

    fn promote(&mut self, standby: &StreamConfig, effects: &mut Effects) {
        if self.level.promotes_after_the_last_message() {
            // A rejoin relies on the fork being no earlier than the messages before it.
            self.clock = self.clock.max(self.messages.last_time);
        }
        let start = self.read().log_start();
        self.messages.log_start.truncate_below(start.0);
        // Zero-loss mode is no exception, because consumers get a message before the standby has it.
        let is_drained = self.state.standby().is_some_and(|own| own.drained_seq == Some(self.messages.last));
        let has_origin =
            standby.standby_of() != Some(IMPORT_SITE) && self.read().followed_lineage().is_some();
        self.decide_gap(has_origin && !is_drained);
        if let Some(lineage) = self.read().followed_lineage() {
            let site = standby.standby_of().filter(|site| *site != IMPORT_SITE);
            let origin = site.zip(standby.mirror.as_ref());
            let epoch = lineage.epoch().saturating_add(1);
            // A restore marks its lineage with a rollback, which only feature level 3 keeps. The restored stream must not
            // displace a site that has taken over from the lost one.
            let is_restore = site.is_none() && lineage.promotions.last().is_some_and(|last| last.is_rollback);
            let is_whole = self.state.standby().is_some_and(|own| own.is_whole(self.messages.last));
            let succession = match (is_restore, is_whole && site.is_some()) {
                (true, _) => Succession::Rollback,
                (false, true) => Succession::Lossless,
                (false, false) => Succession::Lossy,
            };
            let inherits = self.level.records_inheritance() && site.is_some();
            let inherited = inherits.then(|| (self.read().promotion_point(), self.messages.last_time.0));
            let state = self.state.edit();
            state.inherited = inherited;
            state.unfenced = origin
                .map(|(site, mirror)| RemoteStream { site: site.to_owned(), stream: mirror.name.clone() });
            state.lineage = Some(lineage);
            self.append_epoch(epoch, self.read().promotion_point(), succession);
        }
        // Searches by time rely on ascending timestamps, and the other site's clock may be ahead.
        effects.push(Effect::AdvanceClock(self.messages.last_time));
    }

    fn append_epoch(&mut self, epoch: u64, after_seq: u64, succession: Succession) {
        let is_rollback = succession == Succession::Rollback;
        let is_lossless = succession == Succession::Lossless && self.level.records_succession();
        let late = self.messages.count_from(self.read().promotion_point() + 1);
        let (mut lineage, messages) = (self.read().lineage(), self.messages.count - late);
        // A restore, which promotes a standby, does not know the time of a last message that was removed.
        let is_recovery = is_rollback && self.read().role() != Role::Standby;
        let (at, last_time) = (self.clock.0, if is_recovery { self.messages.last_time.0 } else { 0 });
        let oldest_open = self.messages.transactions.open().find(|open| !open.is_aborted);
        let (open_from, committed_at) = oldest_open
            .map_or((0, 0), |open| (open.first_seq().0, self.messages.transactions.committed_at.0));
        lineage.promotions.push(Promotion {
            epoch,
            after_seq,
            messages,
            at,
            is_rollback,
            last_time,
            is_lossless,
            open_from,
            committed_at,
            gap_end: 0,
        });
        self.state.edit().lineage = Some(lineage);
    }

    /// Begins a history because the sequences after `after_seq` may have been used before. A standby or fenced stream needs
    /// none: it assigns no sequence before its next promotion.
    pub(super) fn begin_rollback(&mut self, after_seq: u64) {
        if let Some(standby) = self.state.edit_standby() {
            // The standby may have lost messages that it had confirmed.
            standby.has_caught_up = false;
        }
        if !self.level.marks_rollbacks() || self.read().is_frozen() {
            return;
        }
        self.append_epoch(self.read().lineage().epoch().saturating_add(1), after_seq, Succession::Rollback);
    }

    /// Makes all that follow the stream start over, so that none takes a message of the new history for one of the old.
    pub(in crate::stream) fn on_new_history(&mut self, log_index: u64, outcome: &mut Outcome) {
        self.state.journal.restart();
        if !self.level.restarts_readers() {
            return;
        }
        self.settle_transactions();
        self.leave_gap(outcome);
        let readers = self.consumers.iter().filter(|(_, ledger)| delivers_to_reader(ledger.config()));
        let names: Vec<ConsumerName> = readers.map(|(name, _)| name.clone()).collect();
        for name in names {
            self.consumers.get_mut(&name).expect("it was listed above").skip_consumer_seqs(log_index);
            outcome.events.push(Event::ConsumerUpdated { name });
        }
    }

    /// A standby goes on as an ordinary mirror.
    fn forget_origin(&mut self) {
        // No decision will reach it.
        self.abort_transactions();
        self.state.reset(RoleState::Origin, CommonState::default());
        self.state.take_parked();
        self.note_stranded();
        self.state.journal.restart();
    }

    /// A rejoin has renamed the stream: it is now an ordinary stream that only keeps its messages.
    fn set_aside(&mut self, effects: &mut Effects) {
        self.forget_origin();
        effects.push(Effect::ClearSchedules);
    }
}
