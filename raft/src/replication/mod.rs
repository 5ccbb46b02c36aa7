//! Messages between the replicas of a group: their kinds and encoding, and how they are sent and received.

pub(crate) mod codec;
pub(crate) mod commits;
pub(crate) mod messages;
pub(crate) mod network;
pub(crate) mod receive;
pub(crate) mod window;
