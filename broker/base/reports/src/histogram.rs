//! A distribution of durations, such as the commit latency that the console shows.

use serde::{Deserialize, Serialize};

/// The durations that were recorded since the start.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(default)]
pub struct Histogram {
    pub count: u64,
    pub sum_seconds: f64,
    /// Upper bounds in seconds, each with the count up to it.
    pub buckets: Vec<(f64, u64)>,
}
