//! Counts the restored messages that sources may have passed. A position does not say which of the messages before it were
//! removed unread, so a source that went back for those would repeat the others.

use std::collections::{BTreeMap, BTreeSet};

use levee_protocol::api::RetentionPolicy;

use super::plan::Plan;
use super::target::Target;
use crate::format::family_name;

/// A notice for each stream that gets messages back, and may have sources that are not restored with it.
pub(super) fn notices(
    target: &Target,
    plan: &Plan,
    discarded: &BTreeMap<String, u64>,
) -> Vec<(String, String)> {
    let (replaced, mut sourced) = (plan.replaced(), BTreeSet::new());
    for config in target.streams.values().map(|one| &one.config) {
        if !replaced.contains(config.name.as_str()) && !replaced.contains(config.whole_name()) {
            let near = config.sources.iter().filter(|source| source.is_near(&target.domain));
            sourced.extend(near.map(|source| family_name(&source.name)));
        }
    }
    let mut restored: BTreeMap<&str, (u64, bool)> = BTreeMap::new();
    for step in plan.steps.values().filter(|step| !step.saved.is_copy) {
        let saved = &step.saved;
        // A stream does not know its readers in other sites.
        if sourced.contains(family_name(saved.unit())) || (step.replaces && !target.domain.is_empty()) {
            let is_queue = saved.config.retention != RetentionPolicy::Limits;
            restored.entry(saved.unit()).or_insert((0, is_queue)).0 += saved.messages;
        }
    }
    let mut notices = Vec::new();
    for (unit, (messages, is_queue)) in restored {
        let live: u64 =
            target.named(unit).filter_map(|old| old.state.as_ref().ok()).map(|old| old.messages).sum();
        let kept = discarded.get(unit).map_or(0, |discarded| live.saturating_sub(*discarded));
        let in_queue = if is_queue {
            ", and they are removed again, unless the source is newer than the backup: then they may stay, even if it has them"
        } else {
            ""
        };
        if messages > kept {
            let text = format!(
                "it gets {} of its messages back; a source that has passed their sequences does not copy them, even if they \
                 were removed before it read them{in_queue}; to recover those, restore a copy with --as",
                messages - kept
            );
            notices.push((unit.to_owned(), text));
        }
    }
    notices
}
