//! Time, randomness, tasks and metric names. Nothing else in this crate reads a clock, draws a random number
//! or spawns, so that a simulation can replace them.

pub mod clock;
pub mod metric_names;
pub mod nuid;
pub mod rng;
pub(crate) mod spans;
pub mod tasks;
