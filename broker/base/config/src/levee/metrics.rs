//! The `levee.metrics` block: caps on the series in `/metrics`.

use crate::Config;
use crate::grammar::{Entry, Problem};
use crate::options::{all_or_problems, block_of, each, integer, other};

/// How many streams and consumers have series of their own on this server. Lower the caps to spare Prometheus.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Metrics {
    /// Default: 2,000.
    pub max_streams: usize,
    /// Default: 10,000.
    pub max_consumers: usize,
}

impl Default for Metrics {
    fn default() -> Self {
        Self { max_streams: 2_000, max_consumers: 10_000 }
    }
}

pub(super) fn read(config: &mut Config, entry: &Entry) -> Result<Metrics, Vec<Problem>> {
    let mut metrics = Metrics::default();
    all_or_problems(each(block_of(entry, "metrics")?, |entry, key| {
        let done = match key {
            "max_streams" => cap(entry, key).map(|max| metrics.max_streams = max),
            "max_consumers" => cap(entry, key).map(|max| metrics.max_consumers = max),
            _ => other(config, entry, key, &[], &[], "levee.metrics."),
        };
        done.map_err(|problem| vec![problem])
    }))?;
    Ok(metrics)
}

fn cap(entry: &Entry, key: &str) -> Result<usize, Problem> {
    usize::try_from(integer(entry)?).map_err(|_| {
        entry.problem(format!("levee.metrics.{key} must not be negative; 0 turns these series off"))
    })
}
