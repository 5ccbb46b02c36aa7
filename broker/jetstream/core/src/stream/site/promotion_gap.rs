//! Which promotions leave a [gap], so that no lost sequence is used again. Feature level 6.

use levee_protocol::feature_level::FeatureLevel;
use levee_protocol::feed;

use crate::stream::{Outcome, Reply, StreamMachine, gap};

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
        let end = self.recorded_lineage().and_then(|own| Some(feed::gap::end(own, own.promotions.last()?)));
        if let Some(end) = end.filter(|_| assigns) {
            outcome.events.extend(gap::leave(&mut self.messages, end));
        }
    }
}
