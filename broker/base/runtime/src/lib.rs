//! Time, randomness, tasks and metrics. Nothing else in this crate reads a clock, draws a random number
//! or spawns, so that a simulation can replace them.
#![cfg_attr(test, allow(clippy::unwrap_used))]

pub mod backoff;
pub mod blocking;
pub mod budget;
pub mod clock;
pub mod log_limiter;
pub mod metric_names;
pub mod metric_scope;
pub mod names;
pub mod net;
pub mod nuid;
pub mod pacer;
pub mod rng;
pub mod spans;
pub mod tasks;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
mod thread_safe;
