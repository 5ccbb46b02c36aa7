//! The `leafnodes` block. Leaf nodes are not supported, but charts and test harnesses configure a listener
//! without using it.

use super::Config;
use super::grammar::{Entry, Problem, Value};
use super::options::{all_or_problems, each, mismatch, other};

/// nats-server's keys that only configure the listener or its connections.
const LISTENER: &[&str] = &[
    "advertise",
    "authentication",
    "authorization",
    "compression",
    "dial_timeout",
    "host",
    "isolate",
    "isolate_leafnode_interest",
    "leafnode_advertise",
    "listen",
    "min_version",
    "minimum_version",
    "net",
    "no_advertise",
    "port",
    "reconnect",
    "reconnect_delay",
    "reconnect_interval",
    "tls",
    "write_deadline",
    "write_timeout",
];

/// Accepts a block that only listens, with a note. Refuses remotes: this server would silently miss their
/// traffic.
pub(super) fn read(config: &mut Config, entry: &Entry) -> Result<(), Vec<Problem>> {
    let Value::Block(block) = &entry.value else {
        // `false`, `0` and `[]` leave the feature off.
        let unused = other(config, entry, "leafnodes", &[], &["leafnodes"], "");
        return unused.map_err(|_| vec![mismatch(entry, "a block")]);
    };
    all_or_problems(each(block, |entry, key| {
        if LISTENER.contains(&key) {
            return Ok(());
        }
        other(config, entry, key, &[], &["remotes"], "leafnodes.").map_err(|problem| vec![problem])
    }))?;
    config.notes.push(format!(
        "{}: leafnodes is ignored: leaf nodes are not supported yet, so this server does not listen for them",
        entry.at
    ));
    Ok(())
}
