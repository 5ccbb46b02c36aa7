//! The corruption that this server knows of: one problem for each group and kind, kept until the first pass after it is
//! resolved. It is not persisted, because the next read or pass finds whatever is left.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};

use levee_protocol::api::scrub::{LISTED_MAX, Outcome, Problem, ProblemKind};
use levee_protocol::command::meta::StreamAssignment;
use levee_protocol::ids::{GroupId, NodeId};
use levee_raft::{RepairEvent, RepairOutcome};
use levee_replica::stream::Replica;
use parking_lot::Mutex;
use tokio::sync::Notify;

/// Files belong to no group, and are kept under the meta group's number. A stream's files are its tiered objects.
pub(super) type Key = (GroupId, ProblemKind);

#[derive(Default)]
pub(super) struct Problems {
    pub(super) entries: Mutex<BTreeMap<Key, Entry>>,
    /// Wakes the reporter.
    pub(super) changed: Notify,
}

/// A problem, and the evidence from which the reporter derives its outcome.
#[derive(Clone, Default)]
pub(super) struct Entry {
    pub(super) problem: Problem,
    /// Incremented by new evidence.
    pub(super) version: u64,
    /// The outcome in the last advisory.
    pub(super) announced: Option<Outcome>,
    pub(super) evidence: Evidence,
}

#[derive(Clone, Default)]
pub(super) struct Evidence {
    /// The servers that supplied good copies.
    pub(super) copied_from: BTreeSet<NodeId>,
    /// The servers that may have one and do not respond.
    pub(super) awaited: BTreeSet<NodeId>,
    /// Some data had no good copy at its last attempt.
    pub(super) had_no_copy: bool,
    /// The replica is being rebuilt as a whole, or was.
    pub(super) is_rebuilt: bool,
    /// The replica that differs from the quorum, which a rebuild replaces with a new one.
    pub(super) outlier: Option<Weak<Replica>>,
    /// The stream's replicas when they differed without a quorum.
    pub(super) disagreeing: Option<Vec<NodeId>>,
    /// The damage is in the object store.
    pub(super) is_tiered: bool,
}

impl Problems {
    /// Records the progress of a repair. Does not block.
    pub(super) fn record_repair(&self, event: &RepairEvent) {
        self.record((event.group, ProblemKind::Corrupt), |Entry { problem, evidence, .. }| {
            let sequences = event.sequences().into_iter().map(|(first, last)| (first.0, last.0));
            problem.sequences = merged(problem.sequences.iter().copied().chain(sequences));
            match &event.outcome {
                RepairOutcome::Found | RepairOutcome::Purged => {}
                RepairOutcome::Repaired(node) => {
                    evidence.copied_from.insert(*node);
                    evidence.had_no_copy = false;
                }
                RepairOutcome::Waiting(nodes) => evidence.awaited.clone_from(nodes),
                RepairOutcome::NoGoodCopy => evidence.had_no_copy = true,
                RepairOutcome::Rebuilding => (evidence.is_rebuilt, evidence.had_no_copy) = (true, false),
            }
        });
    }

    /// Records that a group has findings, whether or not their repair has reported yet.
    pub(super) fn record_findings(&self, group: GroupId) {
        self.record((group, ProblemKind::Corrupt), |_| {});
    }

    /// Records a replica that has lost rows, and waits to be rebuilt.
    pub(super) fn record_loss(&self, group: GroupId) {
        self.record((group, ProblemKind::Corrupt), |entry| entry.evidence.is_rebuilt = true);
    }

    /// Records a corrupt file that storage has replaced. Groups that lost rows with it get problems of their own.
    pub(super) fn record_file(&self, file: String) {
        self.record((GroupId::META, ProblemKind::CorruptFile), |entry| entry.problem.detail = file);
    }

    /// Records that objects of a stream are missing or corrupt. All servers share them, so `/healthz` leaves that out.
    pub(super) fn record_objects(&self, group: GroupId) {
        self.record((group, ProblemKind::CorruptFile), |Entry { problem, evidence, .. }| {
            (problem.kind, evidence.is_tiered) = (ProblemKind::Corrupt, true);
        });
    }

    /// Records that the local replica differs from a quorum.
    pub(super) fn record_outlier(&self, replica: &Arc<Replica>, seq: u64) {
        self.record((replica.group_id(), ProblemKind::Mismatch), |Entry { problem, evidence, .. }| {
            problem.sequences = vec![(seq, seq)];
            *evidence =
                Evidence { is_rebuilt: true, outlier: Some(Arc::downgrade(replica)), ..Evidence::default() };
        });
    }

    /// Records that replicas differ and no quorum agrees.
    pub(super) fn record_disagreement(&self, stream: &StreamAssignment, seq: u64, detail: String) {
        self.record((stream.group, ProblemKind::Mismatch), |Entry { problem, evidence, .. }| {
            (problem.sequences, problem.detail) = (vec![(seq, seq)], detail);
            *evidence = Evidence { disagreeing: Some(stream.replicas.clone()), ..Evidence::default() };
        });
    }

    /// Removes the group's disagreement, because a new comparison supersedes it.
    pub(super) fn forget_disagreement(&self, group: GroupId) {
        let key = (group, ProblemKind::Mismatch);
        let mut entries = self.entries.lock();
        if entries.get(&key).is_some_and(|entry| entry.evidence.disagreeing.is_some()) {
            entries.remove(&key);
        }
    }

    pub(super) fn forget_resolved(&self) {
        self.entries.lock().retain(|_, entry| !entry.problem.outcome.is_resolved());
    }

    /// All problems, the worst first.
    pub(super) fn list(&self) -> Vec<Problem> {
        let mut problems: Vec<Problem> =
            self.entries.lock().values().map(|entry| entry.problem.clone()).collect();
        problems.sort_by_key(|problem| Reverse(problem.outcome));
        problems
    }

    /// The worst unresolved problem of a group.
    pub(super) fn unresolved(&self, group: GroupId) -> Option<Problem> {
        let entries = self.entries.lock();
        let of_group = entries.range((group, ProblemKind::Corrupt)..=(group, ProblemKind::Mismatch));
        let unresolved =
            of_group.map(|(_, entry)| &entry.problem).filter(|problem| !problem.outcome.is_resolved());
        unresolved.max_by_key(|problem| problem.outcome).cloned()
    }

    fn record(&self, key: Key, change: impl FnOnce(&mut Entry)) {
        let mut entries = self.entries.lock();
        let entry = entries.entry(key).or_default();
        entry.problem.kind = key.1;
        entry.version += 1;
        if entry.problem.outcome.is_resolved() {
            (entry.problem.outcome, entry.announced) = (Outcome::Repairing, None);
        }
        change(entry);
        self.changed.notify_one();
    }
}

/// Sorts ranges, joins those that touch, and keeps the first [`LISTED_MAX`].
pub(super) fn merged(ranges: impl Iterator<Item = (u64, u64)>) -> Vec<(u64, u64)> {
    let mut ranges: Vec<(u64, u64)> = ranges.collect();
    ranges.sort_unstable();
    ranges.dedup_by(|next, kept| {
        let touches = next.0 <= kept.1.saturating_add(1);
        if touches {
            kept.1 = kept.1.max(next.1);
        }
        touches
    });
    ranges.truncate(LISTED_MAX);
    ranges
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_that_touch_or_overlap_are_joined() {
        assert_eq!(merged([(9, 9), (1, 5), (2, 3), (6, 7)].into_iter()), [(1, 7), (9, 9)]);
    }
}
