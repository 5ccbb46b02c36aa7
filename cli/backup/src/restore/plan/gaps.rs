//! Names what the backups lack of a stream, and asks before a replacement deletes the only copy of it.

use std::collections::BTreeSet;

use levee_protocol::topic::partition_name;

use super::{Plan, Planner, Step};
use crate::restore::histories;
use crate::restore::removals::Removed;

impl Planner<'_> {
    /// A partition may have been excluded from the backup or left out of it, and a replacement deletes all of them.
    pub(super) fn check_lacking_partitions(&mut self) {
        let (streams, unreadable) = (&self.target.streams, &self.request.unreadable);
        let Plan { steps, wholes, notices, questions, .. } = &mut self.plan;
        for (whole, names) in &*wholes {
            let Some(step) = names.iter().find_map(|name| steps.get(name)) else { continue };
            let all = (0..step.saved.config.partition_count()).map(|index| partition_name(whole, index));
            for name in all.filter(|name| !names.contains(name) && !unreadable.contains_key(name)) {
                let text = format!("the backup lacks its partition {name}");
                if !streams.contains_key(&name) && !streams.contains_key(whole) {
                    notices.push((whole.clone(), text));
                } else if step.replaces {
                    let text =
                        format!("{text}, which is deleted unless you name only the others with --stream");
                    questions.push((whole.clone(), text));
                }
            }
        }
    }

    /// The backup after a point in time may lack a stream, or the time may lie within the last backup.
    pub(super) fn check_early_ends(&mut self) {
        let (target, time) = (self.target, self.request.time);
        let Plan { steps, notices, questions, .. } = &mut self.plan;
        for (name, step) in steps.iter().filter(|(_, step)| step.saved.backups.end_early) {
            let text = format!(
                "its backups end before that time, so it lacks any messages after sequence {}",
                step.saved.last_seq
            );
            // A stream that has got partitions since continues as the first of them.
            let live = target.state(name).or_else(|| target.state(&partition_name(name, 0)));
            let has_more = live.is_some_and(|live| {
                live.lineage.as_ref().is_some_and(|own| {
                    let is_created_again = step.lineage.born < own.born && own.born <= time;
                    is_created_again || histories::goes_beyond(own, live.last_seq, &step.saved)
                })
            });
            if step.replaces && has_more {
                questions
                    .push((name.clone(), format!("{text}, and those of the present stream are deleted")));
            } else {
                notices.push((name.clone(), text));
            }
        }
    }

    /// Counts the removals whose times are unknown, and asks before damaged parts are skipped in a replacement.
    pub(super) fn check_removals(&mut self) {
        let Plan { steps, notices, questions, .. } = &mut self.plan;
        for (name, Step { saved, replaces, .. }) in &*steps {
            let (Removed { unknown, displaced, .. }, id) = (saved.removed, &saved.backups.id);
            if unknown > 0 {
                let text = format!(
                    "it gets back {unknown} of the messages that were removed after backup {id}, although no backup shows \
                     that they were still there at that time"
                );
                notices.push((name.clone(), text));
            }
            if displaced > 0 {
                let text = format!(
                    "its limits leave no room for {displaced} of the messages that were removed after backup {id} at an unknown \
                     time, so the oldest stay out; to get them, restore that backup with --as"
                );
                let list = if *replaces { &mut *questions } else { &mut *notices };
                list.push((name.clone(), text));
            }
            if *replaces && !saved.skipped.is_empty() {
                let text = "it is replaced by a stream that lacks the damaged parts of its backup";
                questions.push((name.clone(), text.to_owned()));
            }
        }
    }

    /// Asks if the backups do not show the state that the operator has chosen.
    pub(super) fn check_states(&mut self) {
        let (mut questions, mut notices) = (BTreeSet::new(), BTreeSet::new());
        for Step { saved, replaces, .. } in self.plan.steps.values() {
            if *replaces && saved.backups.is_outdated {
                let text = format!(
                    "backup {} could not read it, so it goes back to an earlier one, and the messages since that are deleted",
                    saved.backups.id
                );
                questions.insert((saved.config.name.clone(), text));
            }
            let changed: Vec<&str> = saved
                .changed
                .iter()
                .map(String::as_str)
                .filter(|name| !saved.raised.contains(name))
                .collect();
            if !changed.is_empty() {
                let text = format!(
                    "its configuration differs between the backups around that time ({}), and none shows when it changed; it gets \
                     that of backup {}, so update it afterwards if the change came first",
                    changed.join(", "),
                    saved.backups.id
                );
                let list = if *replaces { &mut questions } else { &mut notices };
                list.insert((saved.unit().to_owned(), text));
            }
            if let Some(changes) = &saved.raised_for_held {
                let text = format!(
                    "a Kafka transaction had held back more messages than its limits allow, so the restore {changes}; \
                     undo that when they have been read"
                );
                questions.insert((saved.unit().to_owned(), text));
            }
            for limit in &saved.raised {
                let text = format!(
                    "its {limit} differs between the backups around that time, and none shows when it changed; it gets the \
                     value that keeps more messages"
                );
                questions.insert((saved.unit().to_owned(), text));
            }
        }
        self.plan.questions.extend(questions);
        self.plan.notices.extend(notices);
    }
}
