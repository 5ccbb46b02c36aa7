//! Runs the consumers of a stream on its leader: one driver each, with their progress batched into the
//! stream's log.
//!
//! The rules are in `broker-core`: the replicated `Ledger` and the leader's `Dispatch`. This module provides
//! the inbox, the timers, delivery through the router, and dead-letter publishing.

pub(crate) mod counting;
mod dead_letters;
pub mod driver;
pub(crate) mod listeners;
pub mod progress;
pub(crate) mod pulls;
pub(crate) mod startup_buffer;
pub(crate) mod timers;
