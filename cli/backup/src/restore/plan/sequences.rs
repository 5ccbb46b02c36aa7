//! Decides which streams continue after a gap, so that no sequence which a running client has seen gets another message.

use std::collections::BTreeSet;

use levee_protocol::api::BucketKind;
use levee_protocol::feed::gap;

use super::{Planner, Step};

/// The highest sequence that a stream may assign.
const SEQ_MAX: u64 = u64::MAX / 2;

impl Step {
    /// Whether the watchers of the bucket that it replaces get its values. A bucket that reads others copies their changes again.
    pub(in crate::restore) fn updates_watchers(&self) -> bool {
        let config = &self.saved.config;
        let is_key_value = config.bucket_kind() == Some(BucketKind::KeyValue);
        is_key_value && config.sources.is_empty() && self.gap_end.is_some() && self.is_staged()
    }
}

impl Planner<'_> {
    pub(super) fn plan_gaps(&mut self) {
        let (target, options, mut notices) = (self.target, self.request.options, BTreeSet::new());
        let now = self.request.now;
        for (name, step) in &mut self.plan.steps {
            let saved = &step.saved;
            // An earlier run has left its gap.
            let has_gap =
                !step.replaces && target.state(name).is_some_and(|own| own.last_seq > saved.last_seq);
            if saved.is_copy || saved.config.mirror.is_some() || has_gap {
                continue;
            }
            let replaced = target.named(saved.unit()).filter(|_| step.replaces);
            let (mut end, mut used, mut is_lost) = (0, 0, true);
            for old in replaced.filter_map(|old| old.state.as_ref().ok()) {
                end =
                    end.max(gap::next_end(old.lineage.as_ref().unwrap_or(&step.lineage), old.last_seq, now));
                used = used.max(old.last_seq);
                // The present stream says nothing of an earlier one of its name.
                is_lost &= old.lineage.as_ref().is_none_or(|own| own.born != step.lineage.born);
            }
            let next_end = if is_lost { gap::next_end_of_lost } else { gap::next_end };
            let end = end.max(next_end(&saved.cut.head.lineage, saved.last_seq, now));
            step.gap_end = (!options.no_gap && end < SEQ_MAX).then_some(end);

            let unit = saved.unit().to_owned();
            if !options.no_gap && step.gap_end.is_none() && used > saved.last_seq {
                let text = "it uses sequences again, because it has too few left for a gap; restart its clients afterwards";
                notices.insert((unit, text.to_owned()));
            } else if step.replaces && saved.config.bucket_kind().is_some() && !step.updates_watchers() {
                notices.insert((
                    unit,
                    "its watchers keep the values that they have seen; restart them afterwards".to_owned(),
                ));
            }
        }
        self.plan.notices.extend(notices);
    }
}
