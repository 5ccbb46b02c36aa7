//! Commands of a stream's group that concern its copies in other sites. Feature level 2.
//!
//! Tags are persisted: never renumber, never reuse.

use prost::{Message, Oneof};

use crate::feed::Changes;

/// One of them.
#[derive(Clone, PartialEq, Oneof)]
#[allow(clippy::large_enum_variant, reason = "a command is built or decoded once, and never kept in numbers")]
pub enum SiteCommand {
    /// A standby applies what changed at its origin.
    #[prost(message, tag = "2")]
    Follow(Changes),
    /// An origin stops accepting writes.
    #[prost(message, tag = "3")]
    Fence(Fence),
    /// A fenced origin accepts writes again, in a higher epoch than the one that fenced it.
    #[prost(bool, tag = "4")]
    Reclaim(bool),
    /// The former origin has confirmed that it knows of this epoch.
    #[prost(uint64, tag = "5")]
    FenceConfirmed(u64),
    /// A standby follows this stream.
    #[prost(message, tag = "6")]
    AddStandby(RemoteStream),
    /// It no longer does.
    #[prost(message, tag = "7")]
    RemoveStandby(RemoteStream),
    /// A standby has messages of this epoch that the origin has lost, so the origin begins the next one. Feature level 3.
    #[prost(uint64, tag = "8")]
    RolledBack(u64),
    /// Another stream has stored the late arrivals up to this sequence, so their space is freed. Feature level 4.
    #[prost(uint64, tag = "12")]
    ReleaseLate(u64),
    /// Like [`RolledBack`](Self::RolledBack), for an origin that can tell how much it still shares. Feature level 4.
    #[prost(message, tag = "13")]
    RolledBackTo(Rollback),
}

/// See [`SiteCommand::RolledBackTo`].
#[derive(Clone, Copy, PartialEq, Message)]
pub struct Rollback {
    /// The epoch that ends.
    #[prost(uint64, tag = "1")]
    pub epoch: u64,
    /// The sequences up to this one name the same messages as before.
    #[prost(uint64, tag = "2")]
    pub shared_seq: u64,
}

/// See [`FenceRequest`](crate::api::site::FenceRequest).
#[derive(Clone, PartialEq, Message)]
pub struct Fence {
    /// The site that takes over.
    #[prost(string, tag = "1")]
    pub site: String,
    /// The identity of the stream there.
    #[prost(string, tag = "2")]
    pub identity: String,
    /// Its epoch.
    #[prost(uint64, tag = "3")]
    pub epoch: u64,
    /// Fence even if that epoch is not higher.
    #[prost(bool, tag = "4")]
    pub planned: bool,
}

/// A stream of the same account in another site.
#[derive(Clone, Eq, Ord, PartialEq, PartialOrd, Message, serde::Deserialize, serde::Serialize)]
pub struct RemoteStream {
    /// The site.
    #[prost(string, tag = "1")]
    pub site: String,
    /// The stream's name.
    #[prost(string, tag = "2")]
    pub stream: String,
}

/// A contact with a standby, which renews its lease.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Registration {
    /// The standby.
    pub standby: RemoteStream,
    /// It has followed this copy of the store after this sequence was assigned.
    pub contact_seq: u64,
}
