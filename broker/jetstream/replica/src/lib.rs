//! The streams and consumers on this server: each stream's replica, and what its leader does for publishers and consumers.
//! [`stream::StreamHost`] holds them. The crates above add their work to a leader as a [`stream::duty::Duty`].
#![cfg_attr(test, allow(clippy::unwrap_used))]

pub mod consumer;
pub mod log;
mod spans;
pub mod stream;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
pub mod tier_ownership;
