//! What must hold before a checkpoint makes the index's changes durable. Checked in debug builds.

use super::{Index, Slot, SlotState};

/// The most items of each collection that are checked.
const CHECKED_MAX: usize = 256;

impl Index {
    pub(super) fn assert_invariants(&self) {
        for (first_seq, Slot { row, state }) in self.rows.iter().take(CHECKED_MAX) {
            assert_eq!(
                *state == SlotState::Dirty,
                self.dirty.contains(first_seq),
                "row {first_seq} is in the next checkpoint exactly if it has changed"
            );
            let dead = self.newly_dead.range(..=row.log_index).next_back();
            assert!(
                *state == SlotState::Relocating || dead.is_none_or(|(_, dead)| dead.to_index < row.log_index),
                "block {} has live messages and must not be dropped",
                row.log_index
            );
        }
        for (dead, next) in self.newly_dead.values().zip(self.newly_dead.keys().skip(1)).take(CHECKED_MAX) {
            assert!(dead.to_index < *next, "runs of dead blocks are disjoint");
        }
        for (dropped, next) in self.dropped.values().zip(self.dropped.keys().skip(1)).take(CHECKED_MAX) {
            assert!(dropped.end < *next, "ranges of deleted rows neither overlap nor touch");
        }
        assert!(
            self.candidates_new.iter().take(CHECKED_MAX).all(|first_seq| self.candidates.contains(first_seq)),
            "a checkpoint records no cleaning candidate that was withdrawn"
        );
    }
}
