//! The `levee` block: options that nats-server does not have.

mod links;
mod scrub;

use std::time::Duration;

pub use self::links::{Links, Remote};
pub use self::scrub::Scrub;
use super::Config;
use super::grammar::{Entry, Problem};
use super::options::{all_or_problems, block_of, boolean, duration, each, other};

/// Options that nats-server does not have.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Levee {
    /// Whether stream leaders spread evenly over the servers by themselves. Default: yes.
    pub balance_leaders: bool,
    /// How long a server may be silent before this one votes to replace it as a leader. Raise it for a cluster that spans
    /// distant sites. Default: 400 ms.
    pub failure_timeout: Duration,
    /// Links to other sites. Default: none.
    pub links: Option<Links>,
    /// The background verification of stored data.
    pub scrub: Scrub,
}

impl Default for Levee {
    fn default() -> Self {
        Self {
            balance_leaders: true,
            failure_timeout: levee_raft::Config::default().failure_timeout,
            links: None,
            scrub: Scrub::default(),
        }
    }
}

pub(super) fn read(config: &mut Config, entry: &Entry) -> Result<(), Vec<Problem>> {
    let mut levee = Levee::default();
    all_or_problems(each(block_of(entry, "levee")?, |entry, key| {
        let done = match key {
            "balance_leaders" => boolean(entry).map(|on| levee.balance_leaders = on),
            "failure_timeout" => {
                failure_timeout(config, entry).map(|timeout| levee.failure_timeout = timeout)
            }
            "links" => return links::read(config, entry).map(|links| levee.links = Some(links)),
            "scrub" => return scrub::read(config, entry).map(|scrub| levee.scrub = scrub),
            _ => other(config, entry, key, &[], &[], "levee."),
        };
        done.map_err(|problem| vec![problem])
    }))?;
    config.levee = levee;
    Ok(())
}

/// Below the minimum, a timeout would span fewer than four rounds of the election loop.
fn failure_timeout(config: &mut Config, entry: &Entry) -> Result<Duration, Problem> {
    let timeout = duration(&mut config.warnings, entry, "failure_timeout")?;
    if !(Duration::from_millis(200)..=Duration::from_secs(10)).contains(&timeout) {
        return Err(entry.problem("levee.failure_timeout must be between 200ms and 10s".to_owned()));
    }
    Ok(timeout)
}

#[cfg(test)]
mod tests;
