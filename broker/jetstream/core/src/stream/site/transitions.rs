//! How a stream changes its role: promotion, fencing, and rejoining as a standby.

use levee_protocol::api::StreamConfig;
use levee_protocol::api::site::terms::Terms;
use levee_protocol::api::site::{IMPORT_SITE, Role};
use levee_protocol::command::site::{Fence, RemoteStream, Rollback, SiteCommand};
use levee_protocol::feature_level::FeatureLevel;
use levee_protocol::feed::Promotion;
use levee_protocol::history::{Fork, HistoryId};
use levee_protocol::ids::ConsumerName;

use super::SiteState;
use super::role::{FencedBy, RoleState, Standby, UnreachedCut};
use crate::meta::recovery::REVISION_GAP;
use crate::mirror::pushed::delivers_to_reader;
use crate::stream::reads::Reads;
use crate::stream::{Event, MessageView, Outcome, ReadFailed, Reply, StreamMachine};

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

impl StreamMachine {
    pub(in crate::stream) fn apply_site(
        &mut self,
        log_index: u64,
        command: &SiteCommand,
        view: &dyn MessageView,
    ) -> Result<Outcome, ReadFailed> {
        match command {
            SiteCommand::Follow(changes) => return self.follow(log_index, changes, view),
            SiteCommand::Fence(fence) => return self.fence(log_index, fence, view),
            SiteCommand::ReleaseLate(through) => return Ok(self.release_late(*through)),
            SiteCommand::Reclaim(_) => return self.reclaim(log_index, view),
            SiteCommand::FenceConfirmed(epoch) if *epoch == self.lineage().epoch() => {
                self.site.edit().unfenced = None;
            }
            SiteCommand::RolledBack(epoch) if *epoch == self.lineage().epoch() => {
                return self.record_older_store(log_index, 0, view);
            }
            SiteCommand::RolledBackTo(Rollback { epoch, shared_seq }) if *epoch == self.lineage().epoch() => {
                return self.record_older_store(log_index, *shared_seq, view);
            }
            SiteCommand::FenceConfirmed(_) | SiteCommand::RolledBack(_) | SiteCommand::RolledBackTo(_) => {}
            SiteCommand::AddStandby(standby) => return Ok(self.add_standby(standby)),
            SiteCommand::RemoveStandby(standby) => {
                self.site.edit().standbys.remove(standby);
                self.site.journal.restart();
            }
        }
        Ok(Outcome::reply(Reply::None))
    }

    pub(in crate::stream) fn add_standby(&mut self, standby: &RemoteStream) -> Outcome {
        self.site.edit().standbys.insert(standby.clone());
        Outcome::reply(Reply::None)
    }

    /// Begins a history because the stream runs on an older copy of its store.
    fn record_older_store(
        &mut self,
        log_index: u64,
        shared_seq: u64,
        view: &dyn MessageView,
    ) -> Result<Outcome, ReadFailed> {
        let history = self.history_id();
        self.begin_rollback(shared_seq);
        if self.history_id() != history
            && let Some(fork) = self.site.edit().lineage.as_mut().and_then(|own| own.promotions.last_mut())
        {
            // Which removals were undone is unknown, so the fork vouches for none.
            fork.messages = fork.messages.max(shared_seq);
        }
        self.reconfigure(log_index, view)
    }

    fn fence(
        &mut self,
        log_index: u64,
        fence: &Fence,
        view: &dyn MessageView,
    ) -> Result<Outcome, ReadFailed> {
        let lineage = self.lineage();
        let is_newer = fence.planned || fence.epoch > lineage.epoch();
        let is_known = self.site.fence().is_some_and(|known| known.epoch >= fence.epoch);
        if self.role() == Role::Standby || fence.identity != lineage.identity || !is_newer || is_known {
            return Ok(Outcome::reply(Reply::None));
        }
        let swept = self.finish_sweeps(&Reads::stored_only(view))?;
        let deleted = self.park_consumers();
        self.site.enter(RoleState::Fenced(FencedBy { site: fence.site.clone(), epoch: fence.epoch }));
        let mut outcome = self.reconfigure(log_index, view)?;
        outcome.remove(swept);
        outcome.events.extend(deleted);
        Ok(outcome)
    }

    fn reclaim(&mut self, log_index: u64, view: &dyn MessageView) -> Result<Outcome, ReadFailed> {
        let Some(FencedBy { site, epoch }) = self.site.fence().cloned() else {
            return Ok(Outcome::reply(Reply::None));
        };
        self.site.enter(RoleState::Origin);
        let stream = self.config().map(|config| config.name.clone()).unwrap_or_default();
        // A later epoch means that the other site has taken over, and may have acknowledged writes.
        let own = self.lineage().epoch();
        let succession = if epoch > own { Succession::Lossy } else { Succession::Lossless };
        self.decide_gap(succession == Succession::Lossy);
        self.append_epoch(epoch.max(own).saturating_add(1), self.messages.last, succession);
        self.site.edit().unfenced = Some(RemoteStream { site, stream });
        self.reconfigure(log_index, view)
    }

    /// Puts the present configuration in force again, in the present role.
    pub(in crate::stream) fn reconfigure(
        &mut self,
        log_index: u64,
        view: &dyn MessageView,
    ) -> Result<Outcome, ReadFailed> {
        let config = self.config().cloned().unwrap_or_default();
        self.configure(log_index, self.created, &config, view)
    }

    /// Begins or ends the role of a standby, as a configuration comes into force.
    pub(in crate::stream) fn adopt_role(&mut self, config: &StreamConfig) -> Option<UnreachedCut> {
        let follows = self.level >= FeatureLevel::V2 && config.standby_of().is_some();
        match self.site.role {
            RoleState::Origin if follows => {
                // The terms of an ordinary mirror are not those of its origin.
                (self.site.state.terms, self.site.state.raft_term) = (Terms::default(), None);
                self.site.enter(RoleState::Standby(Standby::default()))
            }
            RoleState::Standby(_) if !follows => self.site.enter(RoleState::Origin),
            RoleState::Origin | RoleState::Standby(_) | RoleState::Fenced(_) => None,
        }
    }

    /// Records the rejoin, promotion or renaming that a new configuration implies, before that is in force. Returns the deletions
    /// of consumers.
    pub(in crate::stream) fn change_role(&mut self, new: &StreamConfig) -> Vec<Event> {
        let Some(mut old) = self.config().cloned() else { return Vec::new() };
        let becomes_standby = new.standby_of().is_some();
        let becomes_partition = new.partition().is_some_and(|partition| partition.stream == old.name);
        let replaces = self.level >= FeatureLevel::V4 && old.staged_for() == Some(new.name.as_str());
        if old.name != new.name && !becomes_partition && !replaces {
            // A standby's own consumers would go on sending heartbeats, and their clients would never turn to its successor.
            let has_readers = self.level >= FeatureLevel::V4 && self.role() == Role::Standby;
            let deleted = if has_readers { self.park_consumers() } else { Vec::new() };
            self.set_aside();
            return deleted;
        }
        match self.role() {
            Role::Fenced if becomes_standby => {
                // The old configuration stands in for the origin's until that arrives. A higher count would look like a growth.
                if self.level >= FeatureLevel::V4 && old.partition().is_some() {
                    old.set_partition_count(new.partition_count());
                }
                let (lineage, erasures) = (Some(self.lineage()), self.site.state.erasures.clone());
                // The other standbys go on following this stream.
                let mut leases = std::mem::take(&mut self.site.state.leases);
                let site = new.standby_of().unwrap_or_default().to_owned();
                let successor = RemoteStream { site, stream: new.name.clone() };
                leases.retain(|lease| lease.standby != successor);
                let kept = SiteState {
                    leases,
                    lineage,
                    erasures,
                    home: self.site.state.home.clone(),
                    terms: self.terms().clone(),
                    ..SiteState::default()
                };
                let standby = Standby { origin_config: Some(Box::new(old)), ..Standby::default() };
                self.site.reset(RoleState::Standby(standby), kept);
                self.site.journal.restart();
                // The other site has read on in the sources.
                self.forget_source_positions();
                self.schedules.clear();
            }
            Role::Standby if !becomes_standby && old.mirror == new.mirror => {
                if let Some(lineage) = self.followed_lineage().filter(|_| self.level >= FeatureLevel::V4) {
                    self.sources.keep_mirroring(&lineage, self.level);
                }
                self.forget_origin();
            }
            Role::Standby if !becomes_standby && self.takes_late_arrivals(&old) => self.set_aside(),
            Role::Standby if !becomes_standby => self.promote(&old),
            Role::Origin | Role::Standby | Role::Fenced | Role::Mirror => {}
        }
        Vec::new()
    }

    fn promote(&mut self, standby: &StreamConfig) {
        if self.level >= FeatureLevel::V5 {
            // A rejoin relies on the fork being no earlier than the messages before it.
            self.clock = self.clock.max(self.messages.last_time);
        }
        let start = self.log_start();
        self.messages.log_start.truncate_below(start.0);
        // Zero-loss mode is no exception, because consumers get a message before the standby has it.
        let is_drained = self.site.standby().is_some_and(|own| own.drained_seq == Some(self.messages.last));
        let has_origin = standby.standby_of() != Some(IMPORT_SITE) && self.followed_lineage().is_some();
        self.decide_gap(has_origin && !is_drained);
        if let Some(lineage) = self.followed_lineage() {
            let site = standby.standby_of().filter(|site| *site != IMPORT_SITE);
            let origin = site.zip(standby.mirror.as_ref());
            let epoch = lineage.epoch().saturating_add(1);
            // A restore marks its lineage with a rollback, which only feature level 3 keeps. The restored stream must not
            // displace a site that has taken over from the lost one.
            let is_restore = site.is_none() && lineage.promotions.last().is_some_and(|last| last.is_rollback);
            let is_whole = self.site.standby().is_some_and(|own| own.is_whole(self.messages.last));
            let succession = match (is_restore, is_whole && site.is_some()) {
                (true, _) => Succession::Rollback,
                (false, true) => Succession::Lossless,
                (false, false) => Succession::Lossy,
            };
            let inherits = self.level >= FeatureLevel::V5 && site.is_some();
            let inherited = inherits.then(|| (self.promotion_point(), self.messages.last_time.0));
            let state = self.site.edit();
            state.inherited = inherited;
            state.unfenced = origin
                .map(|(site, mirror)| RemoteStream { site: site.to_owned(), stream: mirror.name.clone() });
            state.lineage = Some(lineage);
            self.append_epoch(epoch, self.promotion_point(), succession);
        }
        // Searches by time rely on ascending timestamps, and the other site's clock may be ahead.
        self.clock = self.clock.max(self.messages.last_time);
    }

    fn append_epoch(&mut self, epoch: u64, after_seq: u64, succession: Succession) {
        let is_rollback = succession == Succession::Rollback;
        let is_lossless = succession == Succession::Lossless && self.level >= FeatureLevel::V4;
        let late = self.messages.count_from(self.promotion_point() + 1);
        let (mut lineage, messages) = (self.lineage(), self.messages.count - late);
        // A restore, which promotes a standby, does not know the time of a last message that was removed.
        let is_recovery = is_rollback && self.role() != Role::Standby;
        let (at, last_time) = (self.clock.0, if is_recovery { self.messages.last_time.0 } else { 0 });
        let oldest_open = self.open_transactions().find(|open| !open.is_aborted);
        let (open_from, committed_at) =
            oldest_open.map_or((0, 0), |open| (open.first_seq().0, self.last_commit().0));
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
        });
        self.site.edit().lineage = Some(lineage);
    }

    /// Whether this revision comes from a `levee recover` that the stream has not recorded yet.
    #[must_use]
    pub fn missed_recovery(&self, revision: u64) -> bool {
        self.settings.is_some() && revision / REVISION_GAP > self.revision / REVISION_GAP
    }

    /// Begins a history because the sequences after `after_seq` may have been used before. A standby or fenced stream needs
    /// none: it assigns no sequence before its next promotion.
    pub(in crate::stream) fn begin_rollback(&mut self, after_seq: u64) {
        if let Some(standby) = self.site.edit_standby() {
            // The standby may have lost messages that it had confirmed.
            standby.has_caught_up = false;
        }
        if self.level < FeatureLevel::V3 || self.is_frozen() {
            return;
        }
        self.append_epoch(self.lineage().epoch().saturating_add(1), after_seq, Succession::Rollback);
    }

    /// The stream's present history.
    pub(in crate::stream) fn history_id(&self) -> HistoryId {
        let last = self.recorded_lineage().and_then(|lineage| lineage.promotions.last());
        last.map_or(Fork::FIRST, |promotion| promotion.fork()).id()
    }

    /// Makes all that follow the stream start over, so that none takes a message of the new history for one of the old.
    pub(in crate::stream) fn on_new_history(&mut self, log_index: u64, outcome: &mut Outcome) {
        self.site.journal.restart();
        if self.level < FeatureLevel::V4 {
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
        self.site.reset(RoleState::Origin, SiteState::default());
        self.site.take_parked();
        self.note_stranded();
        self.site.journal.restart();
    }

    /// A rejoin has renamed the stream: it is now an ordinary stream that only keeps its messages.
    fn set_aside(&mut self) {
        self.forget_origin();
        self.schedules.clear();
    }
}
