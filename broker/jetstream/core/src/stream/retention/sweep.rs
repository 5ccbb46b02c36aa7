//! Sweeps: removals that are too large for one command (broker/design/streams.md). Feature level 6.
//!
//! The command only queues a range and a rule, which are replicated state. Each tick then takes the first sweep one step
//! further, oldest messages first. A step is measured in live messages, so all replicas end it at the same sequence.
//!
//! From feature level 7 on, a purge or a rollup takes effect at its own entry ([`purged`]), and its steps only correct the counts
//! and free the space. The other sweeps take effect step by step, so the size limits and expiry wait for them.

mod copies;
mod kept;
mod purged;
mod recount;
mod room;
mod rows;
mod step;

use std::collections::VecDeque;

use levee_protocol::api::{RetentionPolicy, StreamConfig};
use levee_protocol::feature_level::FeatureLevel;
use levee_protocol::subject::Filter;

pub(crate) use self::recount::Recount;
pub(crate) use self::rows::StoredSweep;
use crate::consumer::Ledger;
use crate::old_rules::Rules;
use crate::stream::StreamMachine;
use crate::stream::messages::{Messages, Removals};
use crate::stream::reads::Reads;
use crate::stream::retention::limits::Limits;
use crate::stream::state::Settings;
use crate::stream::view::ReadFailed;
use crate::threshold::Threshold;

/// The most messages that one step removes. Like all sizes here, it is part of the apply rules.
const STEP: Threshold<u64> = Threshold::new("sweep.step", 16 << 10, 1);
/// With this many sweeps waiting, a further removal is carried out by its own command.
const QUEUED_MAX: Threshold<usize> = Threshold::new("sweep.queued", 64, 2);
/// The results of this many purges are kept for their proposers: four full queues.
const RESULTS_MAX: usize = 256;

/// Which messages of its range a sweep removes.
#[derive(Debug)]
pub(crate) enum Rule {
    /// Those that match, but for the newest `keep`. From feature level 7 on, a new one keeps none of its range.
    Purge { filter: Filter, keep: u64 },
    /// All of them, and the range begins with the stream. It turns into a `Purge` unless counting the others is quicker.
    Truncate(Recount),
    /// Those of a subject.
    Rollup(Box<[u8]>),
    /// Those that no consumer needs; with a ledger, only those that it did need.
    Unneeded(Option<Box<Ledger>>),
    /// Those beyond the limit per subject. It lists the others, or drops their lists. Its range grows with the stream.
    SubjectLimit,
}

#[derive(Debug)]
struct Sweep {
    rule: Rule,
    /// The inclusive range that is left.
    next: u64,
    last: u64,
    /// The log index of the command that began it.
    entry: u64,
    removed: u64,
}

/// The unfinished sweeps of a stream.
#[derive(Debug)]
pub(crate) struct Sweeps {
    /// In the order of their commands, except that `SubjectLimit` is last: it must count only the messages that stay.
    queue: VecDeque<Sweep>,
    pub(crate) is_enabled: bool,
    /// Whether purges and rollups take effect at their own entries. Feature level 7.
    pub(crate) are_immediate: bool,
    /// Set during a step of a purge or a rollup, which counts its removals itself.
    is_in_purge_step: bool,
    /// [`STEP`], except in tests.
    pub(crate) step: u64,
    /// The log index of the current command.
    pub(crate) entry: u64,
    /// The log indexes of recent purges, and how many messages their sweeps removed. Not persisted.
    results: VecDeque<(u64, u64)>,
}

impl Default for Sweeps {
    fn default() -> Self {
        Self {
            queue: VecDeque::new(),
            is_enabled: false,
            are_immediate: false,
            is_in_purge_step: false,
            step: STEP.get(),
            entry: 0,
            results: VecDeque::new(),
        }
    }
}

impl Sweeps {
    /// The most messages that one command handles where a sweep would be much slower, or would follow the reply.
    pub(crate) fn whole_max(&self) -> u64 {
        4 * self.step
    }

    /// The most subjects for which a purge consults the index.
    pub(crate) fn subjects_max(&self) -> usize {
        usize::try_from(self.step).unwrap_or(usize::MAX)
    }

    /// Queues a sweep of an inclusive range. If this returns false, the caller must remove the messages itself.
    pub(crate) fn begin(&mut self, rule: Rule, (next, last): (u64, u64)) -> bool {
        if !self.is_enabled || self.queue.len() >= QUEUED_MAX.get() {
            return false;
        }
        let at = self.queue.len() - usize::from(self.has_subject_limit());
        self.queue.insert(at, Sweep { rule, next, last, entry: self.entry, removed: 0 });
        true
    }

    /// The last sequence of the purge that the current command has left to a sweep.
    pub(crate) fn end_of_current(&self) -> Option<u64> {
        self.queue.iter().rfind(|sweep| sweep.entry == self.entry && sweep.is_purge()).map(|sweep| sweep.last)
    }

    /// Whether subjects may still exceed their limit, or lack a part of their list.
    pub(crate) fn has_subject_limit(&self) -> bool {
        self.queue.back().is_some_and(|sweep| matches!(sweep.rule, Rule::SubjectLimit))
    }

    /// Whether a configuration has yet to take its full effect.
    pub(crate) fn is_adopting(&self) -> bool {
        self.queue.iter().any(|sweep| matches!(sweep.rule, Rule::SubjectLimit | Rule::Unneeded(None)))
    }

    /// Whether the totals may include messages that a purge, a rollup or a release has yet to remove.
    #[inline]
    pub(crate) fn has_removals(&self) -> bool {
        self.queue.front().is_some_and(|sweep| !matches!(sweep.rule, Rule::SubjectLimit))
    }

    /// Whether the counts of the subject index say which messages a purge with this filter keeps. The purged messages of a
    /// subject are its oldest, so they never displace a kept one of that subject.
    pub(crate) fn spare_newest(&self, filter: &Filter) -> bool {
        self.queue.iter().all(|sweep| filter.is_literal() && sweep.is_purge())
    }

    /// Whether expiry must wait. It would leave a delete marker for a released message, or save a subject's old messages from its
    /// limit by removing a newer one. Feature level 7.
    #[inline]
    pub(crate) fn suspend_expiry(&self) -> bool {
        self.are_immediate && self.queue.iter().any(|sweep| !sweep.is_purge())
    }

    /// Whether `max_msgs` and `max_bytes` must wait, lest they evict messages for room that is about to be free.
    #[inline]
    pub(crate) fn suspend_size_limits(&self) -> bool {
        if self.are_immediate {
            return self.suspend_expiry();
        }
        self.is_adopting() || self.queue.iter().any(|sweep| matches!(sweep.rule, Rule::Rollup(_)))
    }

    /// Ends the sweeps that a new configuration calls off. The messages that they have not reached stay.
    pub(in crate::stream) fn call_off(&mut self, before: &Settings, after: &Settings) {
        let retention = after.config.retention;
        if after.is_frozen {
            self.queue.clear();
        } else if before.config.retention != retention || retention == RetentionPolicy::Limits {
            // A promotion may choose another retention than that of the origin whose release it has.
            self.queue.retain(|sweep| !matches!(sweep.rule, Rule::Unneeded(_)));
        }
    }

    fn end_subject_limit(&mut self) {
        self.queue.retain(|sweep| !matches!(sweep.rule, Rule::SubjectLimit));
    }
}

impl Messages {
    /// Applies the rules of a feature level from now on.
    pub(crate) fn enable_sweeps(&mut self, level: FeatureLevel) {
        self.sweeps.is_enabled = level.has_sweeps();
        self.sweeps.are_immediate = level.purges_at_once();
        self.subjects.omits_single_lists = self.sweeps.is_enabled;
    }

    /// No subject has more messages than this.
    pub(crate) fn history_max(&self) -> u64 {
        self.count + 1 - self.subjects.len() as u64
    }

    /// The most messages that the next step removes. In a large subject index, each lookup misses the processor's caches.
    fn step_max(&self) -> u64 {
        let is_large = self.subjects.len() as u64 > self.sweeps.whole_max();
        if is_large { self.sweeps.step.div_ceil(4) } else { self.sweeps.step }
    }

    /// Whether an inclusive range has too many messages for one command.
    pub(crate) fn exceeds_step(&self, (first, last): (u64, u64)) -> bool {
        self.sweeps.is_enabled && self.live_within(first, last) > self.sweeps.step
    }

    /// Whether `remove_below` would take long. It reads either the messages that go or those that stay, and lists every run.
    pub(crate) fn is_slow_below(&self, target: u64) -> bool {
        let (last, max) = (self.last.min(target.saturating_sub(1)), self.sweeps.whole_max());
        self.exceeds_step((self.first, last)) && (self.count_from(target) > max || self.has_many_runs(last))
    }

    /// Whether the live messages up to `last` form more runs than one command should list.
    fn has_many_runs(&self, last: u64) -> bool {
        self.deleted
            .runs_outside(self.first, last)
            .zip(0..)
            .any(|(_, earlier)| earlier == self.sweeps.whole_max())
    }

    /// Leaves the messages of a subject up to `last` to a sweep, if they are many. Returns whether it did.
    pub(crate) fn defer_rollup(&mut self, subject: u32, last: u64) -> bool {
        let entry = self.subjects.at(subject);
        let is_same = |rule: &Rule| matches!(rule, Rule::Rollup(other) if **other == *entry.subject());
        // It must not take over the messages of a later purge, which counts them.
        let are_immediate = self.sweeps.are_immediate;
        let is_later_purge =
            |rule: &Rule| are_immediate && matches!(rule, Rule::Purge { .. } | Rule::Truncate(_));
        let mut open = self.sweeps.queue.iter_mut().rev().take_while(|sweep| !is_later_purge(&sweep.rule));
        if let Some(sweep) = open.find(|sweep| is_same(&sweep.rule)) {
            sweep.last = last;
            return true;
        }
        entry.count > self.sweeps.whole_max()
            && self.sweeps.begin(Rule::Rollup(entry.subject().into()), (entry.first, last))
    }
}

impl StreamMachine {
    /// Replaces [`STEP`] until the next load.
    #[cfg(any(test, feature = "testing"))]
    pub fn set_sweep_step(&mut self, step: u64) {
        self.messages.sweeps.step = step;
    }

    /// Whether ticks have a sweep to continue.
    #[must_use]
    pub fn is_sweeping(&self) -> bool {
        !self.messages.sweeps.queue.is_empty() && !self.restoring && !self.follows_sweeps()
    }

    /// Whether a sweep is still putting the configuration into effect.
    #[must_use]
    pub fn is_adopting(&self) -> bool {
        self.is_sweeping() && self.messages.sweeps.is_adopting()
    }

    /// Whether a configuration must wait for the sweeps, because it lowers a size limit. Only feature level 6 has this rule.
    #[must_use]
    pub fn sweeps_before(&self, config: &StreamConfig) -> bool {
        let Some(settings) = self.settings.as_ref().filter(|_| self.is_sweeping()) else { return false };
        !self.messages.sweeps.are_immediate
            && self.messages.sweeps.has_removals()
            && config.standby_of().is_none()
            && Limits::of(config).evict_before(&settings.limits)
    }

    /// Whether a configuration takes its full effect only after a sweep.
    #[must_use]
    pub fn sweeps_for(&self, config: &StreamConfig) -> bool {
        self.sweeps_before(config) || (self.is_sweeping() && self.is_shrinking())
    }

    /// Whether the size limits wait for a sweep.
    #[must_use]
    pub fn suspends_size_limits(&self) -> bool {
        self.messages.sweeps.suspend_size_limits()
    }

    /// `None` while the command at this log index has a sweep. Afterwards, how many messages that has purged.
    #[must_use]
    pub fn swept_by(&self, entry: u64) -> Option<u64> {
        let Sweeps { queue, results, .. } = &self.messages.sweeps;
        let purged = results.iter().find(|(of, _)| *of == entry).map_or(0, |(_, removed)| *removed);
        queue.iter().all(|sweep| sweep.entry != entry).then_some(purged)
    }

    /// Brings the subjects within their limit, which was `before`, and their lists in line with it.
    pub(in crate::stream) fn adopt_subject_limit(
        &mut self,
        before: Option<u64>,
        settings: &Settings,
        reads: &Reads<'_>,
        removals: &mut Removals,
    ) -> Result<(), ReadFailed> {
        let (messages, keep_history) = (&mut self.messages, settings.limits.keep_history());
        if !messages.sweeps.is_enabled {
            settings.limits.enforce_all_subjects(messages, reads, removals)?;
            // Build the history only now, because there may have been far more messages than the limit keeps.
            if keep_history && !messages.keep_history {
                messages.keep_history = true;
                messages.rebuild_index(messages.count, reads)?;
            }
            return Ok(());
        }
        let changes_lists = std::mem::replace(&mut messages.keep_history, keep_history) != keep_history;
        let longest = messages.history_max();
        let may_exceed =
            settings.limits.per_subject.is_some_and(|limit| limit < longest.min(before.unwrap_or(u64::MAX)));
        if settings.is_frozen || !(may_exceed || (changes_lists && longest > 1)) {
            return Ok(());
        }
        let sweeps = &mut messages.sweeps;
        sweeps.end_subject_limit();
        let (next, entry) = (messages.first, sweeps.entry);
        sweeps.queue.push_back(Sweep { rule: Rule::SubjectLimit, next, last: u64::MAX, entry, removed: 0 });
        self.advance_sweep(settings, u64::MAX, reads, removals)
    }

    /// Takes the first sweep one step further, or by at most `count` messages. A standby leaves that to its origin.
    pub(in crate::stream) fn advance_sweep(
        &mut self,
        settings: &Settings,
        count: u64,
        reads: &Reads<'_>,
        removals: &mut Removals,
    ) -> Result<(), ReadFailed> {
        if self.follows_sweeps() {
            return Ok(());
        }
        self.advance_sweep_at(0, settings, count, reads, removals)
    }

    /// Does that for the sweep at a position in the queue, which no purge or rollup may precede.
    fn advance_sweep_at(
        &mut self,
        position: usize,
        settings: &Settings,
        count: u64,
        reads: &Reads<'_>,
        removals: &mut Removals,
    ) -> Result<(), ReadFailed> {
        let Some(mut sweep) = self.messages.sweeps.queue.remove(position) else { return Ok(()) };
        let (count, before) = (count.clamp(1, self.messages.step_max()), removals.count);
        self.messages.sweeps.is_in_purge_step = sweep.is_purge();
        self.step(&mut sweep, count, settings, reads, removals)?;
        self.messages.sweeps.is_in_purge_step = false;
        self.messages.resolve_bounds(reads)?;
        sweep.removed += removals.count - before;
        let Sweeps { queue, results, .. } = &mut self.messages.sweeps;
        if sweep.next <= sweep.last.min(self.messages.last) {
            queue.insert(position, sweep);
        } else if matches!(sweep.rule, Rule::Purge { .. } | Rule::Truncate(_)) {
            results.truncate(RESULTS_MAX - 1);
            results.push_front((sweep.entry, sweep.removed));
        }
        Ok(())
    }

    /// Completes the sweeps before a fence, which refuses publishes anyway: the other site may be unable to continue them.
    /// Its promotion does enforce the limit per subject.
    pub(in crate::stream) fn finish_sweeps(&mut self, reads: &Reads<'_>) -> Result<Removals, ReadFailed> {
        let mut removals = Removals::default();
        let Some(settings) = self.settings.clone() else { return Ok(removals) };
        self.messages.sweeps.end_subject_limit();
        while self.is_sweeping() {
            self.advance_sweep(&settings, u64::MAX, reads, &mut removals)?;
        }
        Ok(removals)
    }
}
