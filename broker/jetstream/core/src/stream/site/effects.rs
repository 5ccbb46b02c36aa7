//! What a rule between sites changes in the parts of a stream that it does not borrow.

use levee_protocol::api::schedule::ScheduleMark;
use levee_protocol::feed::{Lineage, SourcePosition};
use levee_protocol::time::Timestamp;

/// One such change.
pub(in crate::stream) enum Effect {
    /// The clock is at least this from now on.
    AdvanceClock(Timestamp),
    SetSourcePosition(SourcePosition),
    /// A promotion will find them again in the messages.
    ForgetSourcePositions,
    /// The standby goes on as an ordinary mirror of this origin.
    KeepMirroring(Lineage),
    SetLastMsgId(String),
    /// Drops the message ids and the producers' batches after a sequence.
    ForgetWrites {
        after: u64,
    },
    /// Drops the ids of removed messages from a sequence on.
    ForgetRemovedIds {
        from: u64,
    },
    FollowScheduleMark(ScheduleMark),
    ClearSchedules,
    /// Messages with a TTL may have been removed.
    SweepExpiries,
}

/// Changes in the order in which the stream must make them, before it calls the next rule.
#[derive(Default)]
#[must_use]
pub(in crate::stream) struct Effects(Vec<Effect>);

impl Effects {
    pub(super) fn push(&mut self, effect: Effect) {
        self.0.push(effect);
    }

    pub(super) fn extend(&mut self, effects: impl IntoIterator<Item = Effect>) {
        self.0.extend(effects);
    }
}

impl IntoIterator for Effects {
    type Item = Effect;
    type IntoIter = std::vec::IntoIter<Effect>;

    fn into_iter(self) -> Self::IntoIter {
        self.0.into_iter()
    }
}

/// The role or the history has changed, so the stream must put its configuration in force again.
#[must_use]
pub(in crate::stream) struct Reconfigure;
