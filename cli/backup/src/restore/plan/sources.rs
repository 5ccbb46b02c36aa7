//! Asks before a restore makes a source copy messages that it already has.

use std::collections::{BTreeMap, BTreeSet};

use levee_protocol::api::StreamSource;
use levee_protocol::history::History;

use super::{Planner, Step};
use crate::format::family_name;
use crate::restore::histories;
use crate::restore::saved::Saved;

impl Planner<'_> {
    /// Once a source has read a stream that was created again, its position in the old one may be gone. It keeps only a few, and
    /// none from before feature level 5.
    pub(super) fn check_kept_sources(&mut self) {
        let (target, replaced, mut questions) = (self.target, self.plan.replaced(), BTreeSet::new());
        let kept = target.streams.iter().filter(|(name, one)| {
            !replaced.contains(name.as_str()) && !replaced.contains(one.config.whole_name())
        });
        let readers: Vec<_> = kept.filter(|(_, one)| !one.config.sources.is_empty()).collect();
        for (name, Step { saved, .. }) in self.plan.steps.iter().filter(|(_, step)| step.saved.messages > 0) {
            let used =
                target.state(name).filter(|live| live.last_seq > 0).and_then(|live| live.lineage.as_ref());
            let Some(live) = used.filter(|live| !histories::is_of(&saved.cut.head, live)) else { continue };
            let reads_it = |source: &StreamSource| {
                source.is_near(&target.domain)
                    && [name.as_str(), family_name(name)].contains(&source.name.as_str())
            };
            for (reader, one) in readers.iter().filter(|(_, one)| one.config.sources.iter().any(reads_it)) {
                // A younger reader has never seen the old stream.
                if target.lineage(reader).is_none_or(|own| own.born < live.born) {
                    let reader = one.config.whole_name();
                    let text = format!(
                        "it was deleted and created again, so {reader}, which sources it, may copy the restored messages a second \
                         time; restore {reader} with it, or restore a copy with --as"
                    );
                    questions.insert((saved.unit().to_owned(), text));
                }
            }
        }
        self.plan.questions.extend(questions);
    }

    /// Between two backups, a source's position comes from its messages' headers, which name no history. `histories` are those
    /// that the account's streams had at the time.
    pub(super) fn check_forked_origins(&mut self, histories: &BTreeMap<String, History>) {
        let mut questions = BTreeSet::new();
        let extended = self
            .plan
            .steps
            .values()
            .map(|step| &step.saved)
            .filter(|saved| saved.last_seq > saved.cut.head.last_seq);
        for saved in extended {
            for source in &saved.config.sources {
                let origin = histories.get(&source.name).filter(|_| source.is_near(&self.target.domain));
                if has_forked(saved, &source.key(), origin, self.request.time) {
                    let text = format!(
                        "its source {} was switched over, promoted, restored or created again since backup {}, so it may copy the \
                         messages since then a second time; restore a backup without --until, or a copy with --as",
                        family_name(&source.name),
                        saved.backups.id
                    );
                    questions.insert((saved.unit().to_owned(), text));
                } else if origin.is_some() {
                    self.plan.unforked_sources.insert((saved.config.name.clone(), source.key()));
                }
            }
        }
        self.plan.questions.extend(questions);
    }
}

/// Whether a source's origin had left the history of the saved position by `time`. If the backups lack the origin, the source's
/// later positions show that.
fn has_forked(saved: &Saved, key: &str, origin: Option<&History>, time: i64) -> bool {
    let position = saved.cut.head.sources.iter().find(|one| one.key == key);
    let Some(base) = position.and_then(|one| one.history.as_ref()) else { return false };
    let has_left = |later: &History| {
        let mut new =
            later.forks.iter().filter(|fork| base.forks.iter().all(|known| known.id() != fork.id()));
        later.identity != base.identity || new.any(|fork| fork.nonce <= time)
    };
    let mut later =
        saved.later_sources.iter().filter(|one| one.key == key).filter_map(|one| one.history.as_ref());
    origin.map_or_else(|| later.any(has_left), has_left)
}
