//! Corrupt values: recording them, verifying a group, and rewriting a value from a good copy
//! (broker/design/corruption.md).
//!
//! Every read that meets corruption records a [`Finding`] and fails at once. The caller that owns the
//! connections to other replicas then confirms the finding, requests a copy and installs it. All of that works
//! on the stored rows, so neither side needs the group to be open.

mod copies;
pub(crate) mod findings;
mod rewrite;
mod stored;
mod verify;

use levee_protocol::ids::Seq;

pub use self::copies::{Offer, Wanted};
pub use self::rewrite::{Confirmed, Relocation};
pub use self::verify::{VerifyPosition, VerifyStep};
use crate::engine::keys::Table;

/// The unit of repair.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub enum Item {
    /// The block at this log index.
    Block(u64),
    /// A record that was relocated out of its block.
    Record(Seq),
    /// One or more of the group's rows in this table. They differ between replicas, so no peer has a copy.
    Rows(Table),
}

/// The progress of a repair.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub enum RepairState {
    /// The first attempt has not ended.
    Repairing,
    /// No good copy was found yet, but one may exist, for example on a replica that is down.
    Waiting,
    /// The item cannot be rewritten in place, and another replica has no findings.
    NeedsRebuild,
    /// Every other replica has responded, and none has a good copy.
    NoGoodCopy,
}

/// An item that failed to be read and is not repaired yet.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Finding {
    /// The item.
    pub item: Item,
    /// The first and last sequence that it holds. `None` for rows, for a block that is not applied or that only
    /// the log needs, and for some findings until they are confirmed.
    pub sequences: Option<(Seq, Seq)>,
    /// The progress of its repair.
    pub state: RepairState,
}

impl Finding {
    pub(crate) fn new(item: Item, sequences: Option<(Seq, Seq)>) -> Self {
        Self { item, sequences, state: RepairState::Repairing }
    }

    /// The sequences of these findings, as ascending ranges that do not touch.
    #[must_use]
    pub fn sequences_of(findings: &[Self]) -> Vec<(Seq, Seq)> {
        Self::merge_sequences(findings.iter().filter_map(|finding| finding.sequences).collect())
    }

    /// Sorts inclusive ranges, and merges those that touch.
    #[must_use]
    pub fn merge_sequences(mut ranges: Vec<(Seq, Seq)>) -> Vec<(Seq, Seq)> {
        ranges.sort_unstable();
        ranges.dedup_by(|next, range| {
            let touches = next.0 <= range.1.next();
            if touches {
                range.1 = range.1.max(next.1);
            }
            touches
        });
        ranges
    }
}
