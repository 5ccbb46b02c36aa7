//! The `levee.scrub` block: how often and how fast the server verifies its stored data.

use std::time::Duration;

use crate::Config;
use crate::grammar::{Entry, Problem};
use crate::options::{all_or_problems, block_of, duration, each, other, storage_size};

/// At a lower rate, one large message would delay the responses to other servers past their timeout.
const RATE_MIN: u64 = 1_000_000;
const INTERVAL_MIN: Duration = Duration::from_secs(1);

/// The schedule and rate of the scrub.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Scrub {
    /// The time from the end of one pass to the start of the next; `None` for no scheduled passes. Default: a week.
    pub interval: Option<Duration>,
    /// The bytes that are read per second. Default: 16 MiB. Raise it if a pass takes a large part of the interval.
    pub rate: u64,
}

impl Default for Scrub {
    fn default() -> Self {
        Self { interval: Some(Duration::from_secs(7 * 24 * 3600)), rate: 16 << 20 }
    }
}

pub(super) fn read(config: &mut Config, entry: &Entry) -> Result<Scrub, Vec<Problem>> {
    let mut scrub = Scrub::default();
    all_or_problems(each(block_of(entry, "scrub")?, |entry, key| {
        let done = match key {
            "interval" => interval(config, entry).map(|interval| scrub.interval = interval),
            "rate" => rate(entry).map(|rate| scrub.rate = rate),
            _ => other(config, entry, key, &[], &[], "levee.scrub."),
        };
        done.map_err(|problem| vec![problem])
    }))?;
    Ok(scrub)
}

fn interval(config: &mut Config, entry: &Entry) -> Result<Option<Duration>, Problem> {
    match duration(&mut config.warnings, entry, "interval")? {
        Duration::ZERO => Ok(None),
        interval if interval >= INTERVAL_MIN => Ok(Some(interval)),
        _ => Err(entry.problem("levee.scrub.interval must be at least 1s, or \"0\" for no scheduled passes")),
    }
}

fn rate(entry: &Entry) -> Result<u64, Problem> {
    let rate = storage_size(entry)?.filter(|rate| *rate >= RATE_MIN);
    rate.ok_or_else(|| entry.problem("levee.scrub.rate is in bytes per second and must be at least 1MB"))
}
