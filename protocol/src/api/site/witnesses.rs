//! What a rejoin asks both copies of a stream, to find where they diverge (broker/design/mirrors.md).

use serde::{Deserialize, Serialize};

use crate::command::site::RemoteStream;

/// Asks for [`Witnesses`].
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub struct WitnessRequest {
    /// The sequence.
    pub witnesses_around: u64,
}

/// The sequences and times of the live messages around a sequence. They show whether a former origin has stored other messages
/// below a fork, as it does after a start from an older disk, where no terms show that. Field names are sent between sites.
#[derive(Clone, Copy, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct Witnesses {
    /// The last one up to that sequence.
    pub at_or_before: Option<(u64, i64)>,
    /// The first one from that sequence on.
    pub at_or_after: Option<(u64, i64)>,
    /// Of a promoted stream: no message up to that sequence was later. This holds after they are all removed.
    pub latest: Option<i64>,
}

impl Witnesses {
    /// Whether the stream with these witnesses around `seq` never had a message of that time there. Times ascend in a history, and
    /// none from before a promotion is later than `promoted_at`.
    #[must_use]
    pub fn refute(&self, (seq, time): (u64, i64), promoted_at: Option<i64>) -> bool {
        match self.at_or_after {
            Some((next, at)) if next == seq => at != time,
            next => next
                .map(|(_, at)| at)
                .into_iter()
                .chain(promoted_at)
                .chain(self.latest)
                .any(|bound| bound < time),
        }
    }
}

/// Has a stream check another site's copy against its lease.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct LeaseRequest {
    /// That copy.
    pub lease_of: RemoteStream,
    /// Whether its site has taken over.
    pub is_successor: bool,
    /// The last sequence that both seem to share.
    pub last_seq: u64,
    /// Those of that copy, around `last_seq`.
    pub witnesses: Witnesses,
}

/// The response to a [`LeaseRequest`].
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub struct LeaseReport {
    /// Whether the copies may differ up to that sequence.
    pub is_in_doubt: bool,
}
