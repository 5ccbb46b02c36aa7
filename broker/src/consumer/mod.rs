//! Runs the consumers of a stream on its leader: one driver each, with their progress batched into the
//! stream's log.
//!
//! The rules are in `broker-core`: the replicated `Ledger` and the leader's `Dispatch`. This module provides
//! the inbox, the timers, delivery through the router, and dead-letter publishing.

pub(crate) mod alarms;
pub(crate) mod counting;
pub mod driver;
pub(crate) mod early;
mod letters;
pub(crate) mod listeners;
pub mod progress;
pub(crate) mod pulls;
