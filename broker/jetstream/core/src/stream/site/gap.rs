//! The [gap](levee_protocol::feed::gap) that a promotion leaves, so that no lost sequence is used again. Feature level 6.

use levee_protocol::feature_level::FeatureLevel;
use levee_protocol::feed::gap;
use levee_protocol::ids::Seq;

use crate::stream::{Event, Outcome, Reply, SEQ_MAX, StreamMachine};

impl StreamMachine {
    /// Has no effect on a stream that accepts writes, so a promotion can be repeated.
    pub(in crate::stream) fn request_gap(&mut self) -> Outcome {
        if self.level >= FeatureLevel::V6 && self.is_frozen() {
            self.site.edit().wants_gap = true;
        }
        Outcome::reply(Reply::None)
    }

    /// Decides whether the promotion that this command carries out leaves a gap.
    pub(super) fn decide_gap(&mut self, may_lack_messages: bool) {
        let is_bucket = self.origin_config().is_some_and(|config| config.bucket_kind().is_some());
        let is_wanted = self.level >= FeatureLevel::V6 && (is_bucket || self.site.state.wants_gap);
        self.site.edit().wants_gap = is_wanted && may_lack_messages;
    }

    /// The last step of a promotion. The consumers are restored by then, so they stand before the gap.
    pub(super) fn leave_gap(&mut self, outcome: &mut Outcome) {
        if !self.site.state.wants_gap || self.is_frozen() {
            return;
        }
        self.site.edit().wants_gap = false;
        // A mirror has the sequences of its origin.
        let assigns = self.config().is_some_and(|config| config.mirror.is_none());
        let first = self.messages.last + 1;
        let end = self.recorded_lineage().and_then(|own| Some(gap::end(own, own.promotions.last()?)));
        if let Some(end) = end.filter(|end| assigns && (first..SEQ_MAX).contains(end)) {
            self.messages.skip_to(end);
            outcome.events.push(Event::Removed { first: Seq(first), last: Seq(end) });
        }
    }

    /// Whether a promotion has skipped this sequence.
    pub(super) fn has_skipped(&self, seq: Seq) -> bool {
        let range = (seq.0.saturating_sub(1), seq.0);
        self.recorded_lineage().is_some_and(|own| gap::skipped(own, self.messages.last, range) > 0)
            && !self.is_live(seq)
    }

    /// The gaps behind the first message, each with the removed sequences next to it. They are found by their width, because a
    /// mirror or a restored archive has them without the lineage.
    pub(in crate::stream) fn wide_gaps(&self) -> impl Iterator<Item = (u64, u64)> {
        let (deleted, mut probe) = (&self.messages.deleted, self.messages.first);
        let runs = std::iter::from_fn(move || {
            probe = probe.checked_add(gap::WIDTH_MIN).filter(|seq| *seq <= self.messages.last)?;
            let before = deleted.previous_outside(probe);
            probe = deleted.next_outside(probe);
            Some((before + 1, probe - 1))
        });
        runs.filter(|(first, last)| is_wide(*first, *last))
    }

    /// The number of sequences in those gaps.
    pub(in crate::stream) fn wide_gap_seqs(&self) -> u64 {
        self.wide_gaps().map(|(first, last)| last - first + 1).sum()
    }

    /// The runs of [`deleted`](Self::deleted) that `num_deleted` counts.
    #[doc(hidden)]
    pub fn deleted_outside_gaps(&self) -> impl Iterator<Item = (Seq, Seq)> {
        self.deleted().filter(|(first, last)| !is_wide(first.0, last.0))
    }

    /// The first sequence, or the start of the gaps that directly precede it. A reader in those has missed nothing.
    pub(in crate::stream) fn first_with_gaps(&self) -> u64 {
        let mut first = self.messages.first;
        if let Some(own) = self.recorded_lineage().filter(|_| self.level >= FeatureLevel::V6) {
            for fork in own.promotions.iter().rev() {
                if gap::end(own, fork).checked_add(1) == Some(first) {
                    first = fork.after_seq + 1;
                }
            }
        }
        first
    }
}

const fn is_wide(first: u64, last: u64) -> bool {
    (last + 1).saturating_sub(first) >= gap::WIDTH_MIN
}
