//! Which promotions and recoveries leave a [gap], so that no lost sequence is used again. Feature level 6.

use levee_protocol::feed;

use super::SiteMut;
use crate::old_rules::Rules;
use crate::stream::{Outcome, gap};

impl SiteMut<'_> {
    /// Has no effect on a stream that accepts writes, so a promotion can be repeated.
    pub(in crate::stream) fn request_gap(&mut self) {
        if self.level.leaves_gaps() && self.read().is_frozen() {
            self.state.edit().wants_gap = true;
        }
    }

    /// Decides whether the promotion that this command carries out leaves a gap.
    pub(super) fn decide_gap(&mut self, may_lack_messages: bool) {
        let is_bucket = self.read().origin_config().is_some_and(|config| config.bucket_kind().is_some());
        let is_wanted = self.level.leaves_gaps() && (is_bucket || self.state.common.wants_gap);
        self.state.edit().wants_gap = is_wanted && may_lack_messages;
    }

    /// Begins the history of a recovery.
    pub(in crate::stream) fn recover(&mut self, wants_gap: bool) {
        self.begin_rollback(self.messages.last);
        if wants_gap && self.level.recovers_with_gaps() && !self.read().is_frozen() {
            self.state.edit().wants_gap = true;
        }
    }

    /// The last step of a promotion or a recovery. The consumers are restored by then, so they stand before the gap.
    pub(super) fn leave_gap(&mut self, outcome: &mut Outcome) {
        if !self.state.common.wants_gap || self.read().is_frozen() {
            return;
        }
        self.state.edit().wants_gap = false;
        // A mirror has the sequences of its origin.
        let assigns = self.read().config().is_some_and(|config| config.mirror.is_none());
        let mut lineage = self.read().lineage();
        let Some(mut fork) = lineage.promotions.pop().filter(|_| assigns) else { return };
        if !self.level.records_gap_ends() {
            return outcome
                .events
                .extend(gap::leave(self.messages, feed::gap::end_by_epoch(&lineage, &fork)));
        }
        fork.gap_end = feed::gap::next_end(&lineage, self.messages.last, fork.at);
        if let Some(event) = gap::leave(self.messages, fork.gap_end) {
            outcome.events.push(event);
            lineage.promotions.push(fork);
            self.state.edit().lineage = Some(lineage);
        }
    }
}
