//! Hot path: the one test for messages that a purge or a rollup has taken, and that its sweep has yet to remove. Without a sweep
//! it looks at an empty queue.
//!
//! Such a message is *purged*. It is still live, so the totals and the subject index include it, but no reader or writer finds
//! it. A subject's purged messages are always its oldest.
//!
//! Rules ask [`Messages`], which knows no purged message below feature level 7. Readers ask [`Visible`](crate::stream::Visible),
//! which also hides what a rollup has replaced at level 6, because that rollup is acknowledged already.

use levee_protocol::ids::Seq;
use levee_protocol::subject::Filter;

use super::{Rule, Sweep, Sweeps};
use crate::invariants::{Checked, require};
use crate::stream::index::subjects::SubjectEntry;
use crate::stream::messages::{Messages, Removals};
use crate::stream::{StreamMachine, retention};

impl Sweep {
    /// Whether its messages are certain: all those up to `last` whose subjects it [covers](Self::covers).
    pub(super) fn is_purge(&self) -> bool {
        matches!(self.rule, Rule::Purge { keep: 0, .. } | Rule::Truncate(_) | Rule::Rollup(_))
    }

    fn covers(&self, subject: &[u8]) -> bool {
        match &self.rule {
            Rule::Purge { filter, keep } => *keep == 0 && filter.matches(subject),
            Rule::Truncate(_) => true,
            Rule::Rollup(own) => **own == *subject,
            Rule::Unneeded(_) | Rule::SubjectLimit => false,
        }
    }

    fn takes(&self, seq: u64, subject: &[u8]) -> bool {
        seq <= self.last && self.covers(subject)
    }
}

impl Sweeps {
    /// The purges and rollups that are in effect for the rules.
    #[inline]
    fn purges(&self) -> impl Iterator<Item = &Sweep> {
        self.queue.iter().filter(|sweep| self.are_immediate && sweep.is_purge())
    }

    /// Those that are in effect for readers.
    #[inline]
    fn hiding(&self) -> impl Iterator<Item = &Sweep> {
        let is_in_effect = |sweep: &Sweep| self.are_immediate || matches!(sweep.rule, Rule::Rollup(_));
        self.queue.iter().filter(move |sweep| sweep.is_purge() && is_in_effect(sweep))
    }

    /// Counts a removal for the purge that had taken the message, if any, so that its result does not depend on who was first.
    #[inline]
    pub(crate) fn credit(&mut self, seq: u64, subject: &[u8], removals: &mut Removals) {
        if self.are_immediate
            && !self.is_in_purge_step
            && let Some(sweep) = self.queue.iter_mut().find(|sweep| sweep.takes(seq, subject))
        {
            sweep.removed += 1;
            removals.purged_earlier += 1;
        }
    }
}

impl Messages {
    /// Whether any live message may be purged.
    #[inline]
    pub(in crate::stream) fn has_purges(&self) -> bool {
        self.sweeps.purges().next().is_some()
    }

    /// Whether a purge or a rollup has taken this message.
    #[inline]
    pub(in crate::stream) fn is_purged(&self, seq: u64, subject: &[u8]) -> bool {
        self.sweeps.purges().any(|sweep| sweep.takes(seq, subject))
    }

    /// Whether the message is live and not purged.
    pub(in crate::stream) fn is_present(&self, seq: u64, subject: &[u8]) -> bool {
        self.is_live(seq) && !self.is_purged(seq, subject)
    }

    /// Whether a message of some subject would be purged at this sequence.
    #[inline]
    pub(in crate::stream) fn may_be_purged(&self, seq: u64) -> bool {
        self.sweeps.purges().any(|sweep| seq <= sweep.last)
    }

    /// The sequence up to which the messages of a subject are purged, or 0.
    #[inline]
    pub(in crate::stream) fn purged_through(&self, subject: &[u8]) -> u64 {
        self.sweeps.purges().filter(|sweep| sweep.covers(subject)).map(|sweep| sweep.last).max().unwrap_or(0)
    }

    /// The sequence below which the messages of all subjects are purged, or 0.
    #[inline]
    pub(in crate::stream) fn purged_below(&self) -> u64 {
        let covers_all = |sweep: &&Sweep| match &sweep.rule {
            Rule::Purge { filter, .. } => filter.as_bytes() == b">",
            Rule::Truncate(_) => true,
            Rule::Rollup(_) | Rule::Unneeded(_) | Rule::SubjectLimit => false,
        };
        self.sweeps.purges().filter(covers_all).map(|sweep| sweep.last + 1).max().unwrap_or(0)
    }

    /// Whether a subject has a message that is not purged. Its last one then is such a message.
    #[inline]
    pub(in crate::stream) fn has_present(&self, entry: &SubjectEntry) -> bool {
        !self.is_purged(entry.last, entry.subject())
    }

    /// The index entry of a subject, unless all its messages are purged.
    #[inline]
    pub(in crate::stream) fn present_subject(&self, subject: &[u8]) -> Option<&SubjectEntry> {
        self.subjects.get(subject).filter(|entry| self.has_present(entry))
    }

    /// The invariants of purges, for one subject.
    pub(crate) fn check_purges(&self, entry: &SubjectEntry) -> Checked {
        self.sweeps.purges().try_for_each(|sweep| {
            require(sweep.last <= self.last, "a purge takes no message that is stored after it")?;
            let is_left = entry.first_is_exact()
                && entry.first < sweep.next
                && sweep.takes(entry.first, entry.subject());
            require(!is_left, "a sweep leaves no purged message behind")
        })
    }

    /// The newest message that matches and is not purged, given the newest live one. Examines the subjects only if that may be
    /// purged.
    pub(in crate::stream) fn last_present(&self, filters: &[Filter], last_live: Option<u64>) -> Option<u64> {
        let last_live = last_live.filter(|seq| *seq >= self.purged_below())?;
        if !self.may_be_purged(last_live) {
            return Some(last_live);
        }
        let matching = self.subjects.matching(filters).into_iter();
        matching.filter(|entry| self.has_present(entry)).map(|entry| entry.last).max()
    }
}

impl StreamMachine {
    /// Whether the stream keeps only the newest message of each subject, like a KV bucket without history.
    pub(crate) fn has_only_newest(&self) -> bool {
        let keeps_one = self.config().is_some_and(|config| config.max_msgs_per_subject == 1);
        keeps_one && self.messages.count == self.messages.subjects.len() as u64 && !self.messages.has_purges()
    }

    /// Whether the counts may include purged messages.
    #[inline]
    #[must_use]
    pub fn counts_purged(&self) -> bool {
        self.messages.sweeps.hiding().next().is_some()
    }

    /// The log index of the last purge or rollup that ticks have to continue. The earlier ones end before it.
    #[must_use]
    pub fn last_purge(&self) -> Option<u64> {
        self.last_entry(Sweep::is_purge)
    }

    /// The same for rollups alone.
    #[must_use]
    pub fn last_rollup(&self) -> Option<u64> {
        self.last_entry(|sweep| matches!(sweep.rule, Rule::Rollup(_)))
    }

    fn last_entry(&self, counts: fn(&Sweep) -> bool) -> Option<u64> {
        let last = self.messages.sweeps.queue.iter().rfind(|sweep| counts(sweep));
        last.filter(|_| self.is_sweeping()).map(|sweep| sweep.entry)
    }

    /// Whether a purge or a rollup has taken this live message.
    #[inline]
    pub(in crate::stream) fn is_purged(&self, seq: Seq, subject: &[u8]) -> bool {
        self.messages.sweeps.hiding().any(|sweep| sweep.takes(seq.0, subject))
    }

    /// Whether the sweep of a purge, a rollup or a release is going to remove this message, if no consumer changes.
    #[must_use]
    pub fn awaits_sweep(&self, Seq(seq): Seq, subject: &[u8]) -> bool {
        self.messages.sweeps.queue.iter().any(|sweep| match (&sweep.rule, &self.settings) {
            // The consumers of a standby are parked, and would seem to need nothing.
            (Rule::Unneeded(before), Some(settings)) if !settings.is_frozen => {
                (sweep.next..=sweep.last).contains(&seq)
                    && retention::unneeded(
                        settings.config.retention,
                        self.level,
                        &self.consumers,
                        before.as_deref(),
                    )(seq, subject)
            }
            _ => sweep.takes(seq, subject),
        })
    }
}
