//! Runs the consumers of a stream on its leader: one driver each, with their progress batched into the
//! stream's log.
//!
//! The rules are in `broker-core`: the replicated `Ledger` and the leader's `Dispatch`. This module provides
//! the inbox, the timers, delivery through the router, and dead-letter publishing. [`Consumers`] is the entry
//! point. It reaches the rest of the node only through its [`Context`] and the traits in [`host`].

mod consumers;
mod context;
mod counting;
mod dead_letters;
pub mod driver;
pub mod follower;
pub mod host;
mod listeners;
pub(crate) mod pins;
pub(crate) mod progress;
pub mod pulls;
mod removals;
pub mod sourcing;
mod startup_buffer;
pub mod subjects;
mod timers;

pub(crate) use levee_meta::permits::ScanPermits;

pub use self::consumers::Consumers;
pub(crate) use self::consumers::Handover;
pub use self::context::Context;
