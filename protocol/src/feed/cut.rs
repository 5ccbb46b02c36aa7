//! The points at which a standby equals its origin, and the removals that wait for them.

use std::collections::BTreeSet;

use prost::Message;
use serde::{Deserialize, Serialize};

use super::{Removals, Runs, SourcePosition, Sweep, TransactionTable};

/// One past state of an origin. A standby reaches it by storing the messages up to `seq` and then applying `removals`.
///
/// A cut replaces an earlier one that the standby has not reached, and inherits its removals.
#[derive(Clone, Eq, PartialEq, Message)]
pub struct Cut {
    /// The origin's last sequence in that state, or [`Cut::OPEN`].
    #[prost(uint64, tag = "1")]
    pub seq: u64,
    /// Messages that may have been removed because of one that the standby still lacks.
    #[prost(message, required, tag = "2")]
    pub removals: Removals,
    /// Messages that consumers have settled. They are removed at once, because no other message stands in for them.
    #[prost(message, required, tag = "3")]
    pub acked: Runs,
    /// Absent if the origin is a standby itself. Feature level 4.
    #[prost(message, optional, tag = "4")]
    pub state: Option<CutState>,
    /// How many messages the origin had removed when it sent this. The standby may get any of those as a gap. Feature level 4.
    #[prost(uint64, tag = "12")]
    pub origin_removed: u64,
    /// Absent if the origin has never had a transaction. Feature level 4.
    #[prost(message, optional, boxed, tag = "13")]
    pub transactions: Option<Box<TransactionTable>>,
    /// All that the origin has yet to complete.
    #[prost(message, repeated, tag = "18")]
    pub sweeps: Vec<Sweep>,
}

impl Cut {
    /// The sequence of a cut whose removals continue in the next update.
    pub const OPEN: u64 = u64::MAX;

    /// One cut that does what this one and `next` do.
    #[must_use]
    pub fn followed_by(self, next: &Self) -> Self {
        let union = |one: &Runs, other: &Runs| one.iter().chain(other.iter()).collect();
        let below = self.removals.below.max(next.removals.below);
        Self {
            seq: next.seq,
            removals: Removals { below, runs: union(&self.removals.runs, &next.removals.runs) },
            acked: union(&self.acked, &next.acked),
            origin_removed: next.origin_removed,
            state: next.state.as_ref().map(|next| self.state.unwrap_or_default().followed_by(next)),
            transactions: next
                .transactions
                .as_ref()
                .map(|next| next.after(self.transactions.as_deref()).into()),
            sweeps: next.sweeps.clone(),
        }
    }
}

/// The state of an origin at a cut that its live messages do not show. Field names are persisted.
#[derive(Clone, Deserialize, Eq, PartialEq, Message, Serialize)]
pub struct CutState {
    /// The positions that have changed since the feed's previous cut.
    #[prost(message, repeated, tag = "1")]
    pub sources: Vec<SourcePosition>,
    /// The id of the last message, or empty.
    #[prost(string, tag = "2")]
    pub last_msg_id: String,
}

impl CutState {
    /// One state that does what this one and `next` do.
    #[must_use]
    pub fn followed_by(mut self, next: &Self) -> Self {
        let changed: BTreeSet<&str> = next.sources.iter().map(|position| position.key.as_str()).collect();
        self.sources.retain(|position| !changed.contains(position.key.as_str()));
        self.sources.extend_from_slice(&next.sources);
        Self { sources: self.sources, last_msg_id: next.last_msg_id.clone() }
    }
}

/// An origin's latest secure deletes.
#[derive(Clone, Eq, PartialEq, Message)]
pub struct Erasures {
    /// How many there have been.
    #[prost(uint64, tag = "1")]
    pub count: u64,
    /// The sequences of the last ones, oldest first. A standby that has missed earlier ones erases all that it removes next.
    #[prost(uint64, repeated, tag = "2")]
    pub seqs: Vec<u64>,
}
