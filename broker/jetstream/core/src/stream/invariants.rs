//! What holds after every command. Loading rejects a checkpoint whose counts disagree, so a violation here is a
//! defect in an apply rule.

use super::StreamMachine;
use super::outcome::{Change, Outcome};
use crate::CHECKED_MAX;

/// The most sequences whose removals are counted: 64 pages.
const SPAN_MAX: u64 = 1 << 18;

impl StreamMachine {
    pub(super) fn debug_assert_consistent(&self, outcome: &Outcome) {
        if !cfg!(debug_assertions) {
            return;
        }
        let messages = &self.messages;
        for change in outcome.changes.iter().take(CHECKED_MAX) {
            if let Change::Removed { first, last } = change {
                assert!(
                    !messages.is_live(first.0) && !messages.is_live(last.0),
                    "the store keeps every live message, but {first} to {last} are removed"
                );
            }
        }
        if messages.subjects.entries.len() <= CHECKED_MAX
            && messages.last.saturating_sub(messages.first) <= SPAN_MAX
        {
            let counts = self.check_counts();
            assert!(counts.is_ok(), "a checkpoint after any command can be loaded: {counts:?}");
        }
    }
}
