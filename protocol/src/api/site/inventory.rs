//! What a copy of a stream holds, in a form that two sites can compare without trusting their lineages.

use serde::{Deserialize, Serialize};

/// The most ranges in an inventory. Each costs a read from the store.
pub const RANGES_MAX: usize = 32;

/// Asks for an [`Inventory`].
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct InventoryRequest {
    /// The ascending last sequences of the ranges. If there are none, the server divides the whole stream.
    pub ends: Vec<u64>,
    /// The sequence after which the messages are counted.
    pub after_seq: u64,
}

/// The contents of a stream.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default)]
pub struct Inventory {
    /// The last sequence.
    pub last_seq: u64,
    /// How many messages it has.
    pub messages: u64,
    /// How many of them come after [`InventoryRequest::after_seq`].
    pub messages_after: u64,
    /// See [`Replication::promotion_seq`](super::Replication::promotion_seq).
    pub promotion_seq: Option<u64>,
    /// Consecutive ranges from sequence 1 on.
    pub ranges: Vec<RangeDigest>,
    /// Of a standby: the limit for which it would refuse publishes after a promotion.
    pub reached_limit: Option<String>,
}

/// The live messages in a range of sequences that begins after the one before.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default)]
pub struct RangeDigest {
    /// The range's last sequence.
    pub last: u64,
    /// How many there are.
    pub messages: u64,
    /// A hash of their sequences. Releases compare it, so it must never change.
    pub digest: u64,
    /// When the last of them was stored, if it can be read. This tells histories apart that have used the same sequences.
    pub newest: Option<i64>,
}
