//! Why a read of stored messages has failed.
//!
//! This type is internal, so it can grow. [`MessageView`](super::MessageView) and the other released signatures carry it as a
//! [`ReadFailed`], whose variant `Other` stands for every kind that it lacks. Only `released.rs` knows how.

use levee_protocol::ids::Seq;

#[cfg(doc)]
use super::ReadFailed;

/// The kinds of a [`ReadFailed`], with those that were added after its release.
#[doc(hidden)]
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum ReadError {
    /// See [`ReadFailed::Repairing`].
    Repairing(Seq, Seq),
    /// See [`ReadFailed::Lost`].
    Lost(Seq, Seq),
    /// See [`ReadFailed::Rebuilding`].
    Rebuilding,
    /// See [`ReadFailed::Tiered`].
    Tiered(Seq),
    /// The message is not in memory. The reader releases the stream's lock, loads it, and repeats the read.
    Uncached,
    /// Any other failure, with its cause.
    Other(String),
}
