//! Each command that follows `$ ` in the manual is run by a test, or is named here with the reason why it is not.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};

use super::{FIRST_DAY, FIRST_MONTH, backup, dev, monitoring};
use crate::manual::{self, Step};

/// A page, the start of its commands that do not run, and the reason. An empty start stands for all.
const UNRUN: &[(&str, &str, &str)] = &[
    ("build/apply.md", "", "it needs the file that the page shows, and an edit of it"),
    ("build/durability.md", "levee option set METRICS", "it names a stream that the page does not create"),
    ("build/events.md", "", "its last command reads until Ctrl-C"),
    ("build/kafka.md", "", "it needs Kafka's clients"),
    ("build/mqtt.md", "", "it needs MQTT clients"),
    ("build/triggers.md", "", "it needs the bus and the sink that the page sets up without `$ `"),
    ("operate/accounts.md", "", "it needs a server with the configuration that the page shows"),
    ("operate/erase.md", "levee backup prune", "it needs the backups that another page sets up"),
    ("operate/kubernetes.md", "", "it needs Kubernetes and the Helm chart"),
    ("operate/recovery.md", "", "it needs a corrupt store or a lost quorum"),
    ("operate/sites.md", "", "it needs two sites"),
    ("reference/clients.md", "levee site drill", "it needs two sites, and a client with the wrong setting"),
];

pub(super) fn is_exempt(step: &Step) -> bool {
    let page = step.place.split(':').next();
    UNRUN.iter().any(|(name, start, _)| page == Some(name) && step.command.starts_with(start))
}

/// Fails unless each command of the page is exempt, or its place is in `performed`.
pub(super) fn demand_all(page: &str, performed: &BTreeSet<String>) -> Result<()> {
    let mut steps = manual::steps(page)?;
    steps.retain(|step| !performed.contains(&step.place) && !is_exempt(step));
    let places: Vec<_> = steps.into_iter().map(|step| step.place).collect();
    ensure!(places.is_empty(), "run these commands in a test, or name them in {}: {places:?}", file!());
    Ok(())
}

/// The test that follows a page checks at its end that it has left out nothing.
#[test]
fn a_test_follows_each_page_that_has_commands() -> Result<()> {
    let followed = [&backup::PAGES[..], &FIRST_DAY, &FIRST_MONTH, &monitoring::PAGES, dev::PAGES].concat();

    for page in manual::pages()?.iter().filter(|page| !followed.contains(&page.as_str())) {
        demand_all(page, &BTreeSet::new())?;
    }
    Ok(())
}

#[test]
fn each_exemption_names_a_command() -> Result<()> {
    for (page, start, _) in UNRUN {
        let is_used = manual::steps(page)?.iter().any(|step| step.command.starts_with(start));
        ensure!(is_used, "{page} has no command that begins with `{start}`");
    }
    Ok(())
}
