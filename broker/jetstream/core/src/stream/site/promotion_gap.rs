//! Which promotions leave a [gap], so that no lost sequence is used again. Feature level 6.

use levee_protocol::feature_level::FeatureLevel;
use levee_protocol::feed;

use super::SiteMut;
use crate::stream::{Outcome, gap};

impl SiteMut<'_> {
    /// Has no effect on a stream that accepts writes, so a promotion can be repeated.
    pub(in crate::stream) fn request_gap(&mut self) {
        if self.level >= FeatureLevel::V6 && self.read().is_frozen() {
            self.state.edit().wants_gap = true;
        }
    }

    /// Decides whether the promotion that this command carries out leaves a gap.
    pub(super) fn decide_gap(&mut self, may_lack_messages: bool) {
        let is_bucket = self.read().origin_config().is_some_and(|config| config.bucket_kind().is_some());
        let is_wanted = self.level >= FeatureLevel::V6 && (is_bucket || self.state.common.wants_gap);
        self.state.edit().wants_gap = is_wanted && may_lack_messages;
    }

    /// The last step of a promotion. The consumers are restored by then, so they stand before the gap.
    pub(super) fn leave_gap(&mut self, outcome: &mut Outcome) {
        if !self.state.common.wants_gap || self.read().is_frozen() {
            return;
        }
        self.state.edit().wants_gap = false;
        // A mirror has the sequences of its origin.
        let assigns = self.read().config().is_some_and(|config| config.mirror.is_none());
        let end =
            self.read().recorded_lineage().and_then(|own| Some(feed::gap::end(own, own.promotions.last()?)));
        if let Some(end) = end.filter(|_| assigns) {
            outcome.events.extend(gap::leave(self.messages, end));
        }
    }
}
