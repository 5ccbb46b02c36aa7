//! Connects the [rules between sites](super::site) to the state machine: lends them its parts, and changes what they return.
//!
//! Only the order of the steps is decided here.

use levee_protocol::command::site::{Fence, Rollback, SiteCommand};
use levee_protocol::feed::Changes;

use super::messages::Removals;
use super::reads::Reads;
use super::site::{Effect, Effects, Reconfigure, Site, SiteMut};
use super::state::Settings;
use super::{Event, MessageView, Outcome, ReadFailed, Reply, StreamMachine};

impl StreamMachine {
    /// The stream between sites.
    #[inline]
    #[must_use]
    pub const fn site(&self) -> Site<'_> {
        Site {
            state: &self.site,
            messages: &self.messages,
            consumers: &self.consumers,
            sources: &self.sources,
            level: self.level,
            settings: self.settings.as_ref(),
            created: self.created,
            clock: self.clock,
        }
    }

    #[inline]
    pub(super) const fn site_mut(&mut self) -> SiteMut<'_> {
        SiteMut {
            state: &mut self.site,
            messages: &mut self.messages,
            consumers: &mut self.consumers,
            sources: &self.sources,
            level: self.level,
            settings: self.settings.as_ref(),
            created: self.created,
            clock: self.clock,
        }
    }

    pub(super) fn carry_out(&mut self, effects: Effects) {
        for effect in effects {
            match effect {
                Effect::AdvanceClock(time) => self.clock = self.clock.max(time),
                Effect::SetSourcePosition(position) => self.sources.set_position(&position, self.level),
                Effect::ForgetSourcePositions => self.forget_source_positions(),
                Effect::KeepMirroring(lineage) => self.sources.keep_mirroring(&lineage, self.level),
                Effect::SetLastMsgId(id) => self.last_msg_id = id,
                Effect::ForgetWrites { after } => {
                    self.window.retain_from(after + 1, |_| false);
                    self.producers.forget_after(after);
                }
                Effect::ForgetRemovedIds { from } => {
                    self.window.retain_from(from, |seq| self.messages.is_live(seq))
                }
                Effect::FollowScheduleMark(mark) => self.follow_schedule_mark(mark),
                Effect::ClearSchedules => self.schedules.clear(),
                Effect::SweepExpiries => self.expiries.sweep(&self.messages),
            }
        }
    }

    pub(super) fn apply_site(
        &mut self,
        log_index: u64,
        command: &SiteCommand,
        view: &dyn MessageView,
    ) -> Result<Outcome, ReadFailed> {
        let (mut site, mut next) = (self.site_mut(), None);
        match command {
            SiteCommand::Follow(changes) => return self.follow(log_index, changes, view),
            SiteCommand::Fence(fence) => return self.fence(log_index, fence, view),
            SiteCommand::ReleaseLate(through) => return Ok(site.release_late(*through)),
            SiteCommand::Reclaim(_) => next = site.reclaim(),
            SiteCommand::RolledBack(epoch) => next = site.record_older_store(*epoch, 0),
            SiteCommand::RolledBackTo(Rollback { epoch, shared_seq }) => {
                next = site.record_older_store(*epoch, *shared_seq)
            }
            SiteCommand::FenceConfirmed(epoch) => site.confirm_fence(*epoch),
            SiteCommand::AddStandby(standby) => site.add_standby(standby),
            SiteCommand::RemoveStandby(standby) => site.remove_standby(standby),
        }
        match next {
            Some(Reconfigure) => self.reconfigure(log_index, view),
            None => Ok(Outcome::reply(Reply::None)),
        }
    }

    fn follow(
        &mut self,
        log_index: u64,
        changes: &Changes,
        view: &dyn MessageView,
    ) -> Result<Outcome, ReadFailed> {
        let (effects, following) = match self.site_mut().follow_state(changes) {
            Ok(accepted) => accepted,
            Err(error) => return Ok(Outcome::reply(Reply::Rejected(error))),
        };
        self.carry_out(effects);
        let mut outcome = if changes.origin.is_some() {
            self.reconfigure(log_index, view)?
        } else {
            Outcome::reply(Reply::None)
        };
        let mut removals = Removals::default();
        let effects = self.site_mut().follow_messages(following, &Reads::stored_only(view), &mut removals)?;
        self.carry_out(effects);
        outcome.remove(removals);
        changes.erased.iter().for_each(|list| self.follow_erased(list, &mut outcome));
        Ok(outcome)
    }

    fn fence(
        &mut self,
        log_index: u64,
        fence: &Fence,
        view: &dyn MessageView,
    ) -> Result<Outcome, ReadFailed> {
        if !self.site().yields_to(fence) {
            return Ok(Outcome::reply(Reply::None));
        }
        let swept = self.finish_sweeps(&Reads::stored_only(view))?;
        let (Reconfigure, deleted) = self.site_mut().fence(fence);
        let mut outcome = self.reconfigure(log_index, view)?;
        outcome.remove(swept);
        outcome.events.extend(deleted);
        Ok(outcome)
    }

    /// Makes consumers of the parked ones, at a promotion.
    pub(super) fn unpark_consumers(
        &mut self,
        settings: &Settings,
        log_index: u64,
        view: &dyn MessageView,
    ) -> Result<Vec<Event>, ReadFailed> {
        let (mut events, archived) = self.site_mut().unpark_consumers(&settings.config, log_index);
        for (name, consumer) in archived {
            self.restore_consumer(settings, log_index, &name, &consumer, view)?;
            if self.consumers.contains_key(&name) {
                events.push(Event::ConsumerCreated { name });
            }
        }
        Ok(events)
    }
}
