//! Decides which streams continue after a gap, so that no sequence which a running client has seen gets another message.

use std::collections::BTreeSet;

use levee_protocol::feed::gap;

use super::{Planner, Step};
use crate::restore::Gap;

/// The highest sequence that a stream may assign.
const SEQ_MAX: u64 = u64::MAX / 2;

impl Step {
    /// Whether the watchers of the bucket that it replaces get its values. A bucket that reads others copies their changes again.
    pub(in crate::restore) fn updates_watchers(&self) -> bool {
        let config = &self.saved.config;
        let is_key_value = config.bucket_kind().is_some() && config.name.starts_with("KV_");
        is_key_value && config.sources.is_empty() && self.gap_end.is_some() && self.is_staged()
    }
}

impl Planner<'_> {
    pub(super) fn plan_gaps(&mut self) {
        let (target, options, mut notices) = (self.target, self.request.options, BTreeSet::new());
        for (name, step) in &mut self.plan.steps {
            let saved = &step.saved;
            // An earlier run has left its gap.
            let has_gap =
                !step.replaces && target.state(name).is_some_and(|own| own.last_seq > saved.last_seq);
            if saved.is_copy || saved.config.mirror.is_some() || has_gap {
                continue;
            }
            // A run that was interrupted may have deleted the stream that it was to replace.
            let overwrites = step.replaces || (options.overwrite && target.is_backed_up_cluster);
            let is_wanted = options.gap == Gap::Always || (options.gap == Gap::WhenOverwriting && overwrites);
            let old = target.named(saved.unit()).filter_map(|old| old.state.as_ref().ok());
            let used = old.map(|old| old.last_seq).max().filter(|_| step.replaces);
            // The present stream says nothing of an earlier one of its name.
            let is_same = target.named(saved.unit()).any(|old| {
                old.state
                    .as_ref()
                    .is_ok_and(|old| old.lineage.as_ref().is_some_and(|own| own.born == step.lineage.born))
            });
            let lost = gap::end_of_lost(&step.lineage, saved.last_seq, self.request.now);
            let end = used.map_or(0, |used| gap::end_of_restore(used.max(saved.last_seq)));
            let end = if step.replaces && is_same { end } else { end.max(lost) };
            step.gap_end = (is_wanted && target.can_leave_gap && end < SEQ_MAX).then_some(end);

            let unit = saved.unit().to_owned();
            if is_wanted && step.gap_end.is_none() && used.is_some_and(|used| used > saved.last_seq) {
                let why = if target.can_leave_gap {
                    "it has too few left for a gap"
                } else {
                    "a gap needs feature level 7"
                };
                notices.insert((
                    unit,
                    format!("it uses sequences again, because {why}; restart its clients afterwards"),
                ));
            } else if options.gap == Gap::WhenOverwriting
                && !overwrites
                && target.is_backed_up_cluster
                && target.can_leave_gap
            {
                let text = "the restored streams continue with the sequences after their backups, which running clients may \
                     have seen; --leave-gap skips those";
                notices.insert((String::new(), text.to_owned()));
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
