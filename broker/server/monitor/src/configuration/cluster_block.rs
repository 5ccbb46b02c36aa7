//! A member of a cluster that was started without its `cluster` block.

use std::collections::BTreeSet;

use levee_jetstream::JetStream;
use levee_reports::problemz::{Affected, Kind, Problem, inferred, kinds};

/// What such a server would conclude from having no peers. The remedies of these, such as `levee recover`, would do harm.
const SYMPTOMS: [Kind; 5] = [
    kinds::SERVER_OFFLINE,
    kinds::NO_META_LEADER,
    kinds::SERVER_UNHEALTHY,
    kinds::QUORUM_AT_RISK,
    kinds::ACCOUNT_MISSING,
];

/// For a server without a `cluster` block: if its store has other members, replaces the symptoms in its list with that cause.
pub(crate) fn explain_isolation(jetstream: &JetStream, found: &mut Vec<Problem>) {
    let nodes = &jetstream.nodes;
    // After a crash, the meta state may be older than the members in the log.
    let voters = nodes.meta().group().map(|group| group.status().voters).unwrap_or_default();
    let members = voters.into_iter().chain(nodes.members_except(&[]));
    let others: BTreeSet<String> =
        members.filter(|node| *node != nodes.node()).map(|node| nodes.name(node)).collect();
    if others.is_empty() {
        return;
    }
    let server = &nodes.identity().name;
    found.retain(|problem| !SYMPTOMS.iter().any(|kind| problem.is(*kind)));
    for problem in found.iter_mut().filter(|problem| inferred::is_leaderless(problem)) {
        let cause = format!("{server} has no `cluster` block, and reaches no other replica");
        *problem = kinds::CLUSTER_BLOCK_MISSING.of(problem.affected.clone(), cause);
    }
    let cause = format!(
        "its configuration has no `cluster` block, but its store belongs to a cluster with {}; put the block back, and \
         restart it",
        Vec::from_iter(others).join(", ")
    );
    found.push(kinds::CLUSTER_BLOCK_MISSING.of(Affected::server(server), cause));
}
