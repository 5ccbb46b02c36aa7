//! The `levee` block: options that nats-server does not have.

mod links;

pub use self::links::{Links, Remote};
use super::Config;
use super::grammar::{Entry, Problem};
use super::options::{all_or_problems, block_of, boolean, each, other};

/// Options that nats-server does not have.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Levee {
    /// Whether stream leaders spread evenly over the servers by themselves. Default: yes.
    pub balance_leaders: bool,
    /// Links to other sites. Default: none.
    pub links: Option<Links>,
}

impl Default for Levee {
    fn default() -> Self {
        Self { balance_leaders: true, links: None }
    }
}

pub(super) fn read(config: &mut Config, entry: &Entry) -> Result<(), Vec<Problem>> {
    let mut levee = Levee::default();
    all_or_problems(each(block_of(entry, "levee")?, |entry, key| {
        let done = match key {
            "balance_leaders" => boolean(entry).map(|on| levee.balance_leaders = on),
            "links" => return links::read(config, entry).map(|links| levee.links = Some(links)),
            _ => other(config, entry, key, &[], &[], "levee."),
        };
        done.map_err(|problem| vec![problem])
    }))?;
    config.levee = levee;
    Ok(())
}

#[cfg(test)]
mod tests;
