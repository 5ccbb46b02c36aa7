//! Follows the repair of each problem, and publishes an advisory when its outcome changes.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use levee_meta::advisory;
use levee_meta::server::Server;
use levee_protocol::api::advisory::Advisory;
use levee_protocol::api::scrub::{Outcome, Problem, ProblemKind};
use levee_protocol::command::meta::StreamAssignment;
use levee_protocol::ids::{AccountName, GroupId, NodeId};
use levee_raft::RepairOutcome;
use levee_runtime::metric_names::{CORRUPTION_FOUND, CORRUPTION_REPAIRED, CORRUPTION_UNRESOLVED};
use levee_storage::{Finding, RepairState, Storage};
use metrics::{counter, gauge};

use super::problems::{Entry, Evidence, Key, merged};
use crate::scrub::Scrubber;

/// How often unresolved problems are checked. Rebuilds and deletions send no event.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Lets the events of one repair accumulate.
const BATCH_DELAY: Duration = Duration::from_millis(50);
/// The findings of a group that are examined. A lost file can cause a million, which share their outcome.
const FINDINGS_MAX: usize = 4096;

/// Records the events of all repairs from now on.
pub(super) fn watch_repairs(scrubber: &Arc<Scrubber>) {
    let weak = Arc::downgrade(scrubber);
    scrubber.host.server.groups().on_repair(Box::new(move |event| {
        let count = event.findings.len() as u64;
        match event.outcome {
            RepairOutcome::Found => counter!(CORRUPTION_FOUND).increment(count),
            RepairOutcome::Repaired(_) => counter!(CORRUPTION_REPAIRED).increment(count),
            _ => {}
        }
        if let Some(scrubber) = weak.upgrade() {
            scrubber.problems.record_repair(event);
        }
    }));
}

pub(super) async fn run(scrubber: &Scrubber) {
    let changed = &scrubber.problems.changed;
    loop {
        if refresh(scrubber) == 0 {
            changed.notified().await;
        } else {
            let _ = tokio::time::timeout(POLL_INTERVAL, changed.notified()).await;
        }
        tokio::time::sleep(BATCH_DELAY).await;
    }
}

/// Whether the group has a finding whose first repair attempt has not ended.
pub(super) fn is_first_repair_pending(storage: &Storage, group: GroupId) -> bool {
    let findings = storage.findings_after(group, None, FINDINGS_MAX);
    findings.iter().any(|finding| finding.state == RepairState::Repairing)
}

/// Updates the outcomes of the unresolved problems, and returns how many remain.
pub(super) fn refresh(scrubber: &Scrubber) -> usize {
    let problems = &scrubber.problems;
    let is_unresolved = |entry: &Entry| !entry.problem.outcome.is_resolved();
    let unresolved: Vec<(Key, Entry)> = {
        let entries = problems.entries.lock();
        entries
            .iter()
            .filter(|(_, entry)| is_unresolved(entry))
            .map(|(key, entry)| (*key, entry.clone()))
            .collect()
    };
    for (key, entry) in unresolved {
        let problem = assess(scrubber, key.0, &entry);
        let mut entries = problems.entries.lock();
        // With newer evidence, the reporter is about to run again.
        let Some(current) = entries.get_mut(&key).filter(|current| current.version == entry.version) else {
            continue;
        };
        let Some(problem) = problem else {
            entries.remove(&key);
            continue;
        };
        current.version += 1;
        current.problem = problem.clone();
        let is_news = current.announced.replace(problem.outcome) != Some(problem.outcome);
        drop(entries);
        if is_news {
            announce(&scrubber.host.server, problem);
        }
    }
    let count = problems.entries.lock().values().filter(|entry| is_unresolved(entry)).count();
    gauge!(CORRUPTION_UNRESOLVED).set(count as f64);
    count
}

/// The problem as it is now. `None` if it no longer concerns this server.
fn assess(scrubber: &Scrubber, group: GroupId, Entry { problem, evidence, .. }: &Entry) -> Option<Problem> {
    let mut problem = problem.clone();
    if problem.kind == ProblemKind::CorruptFile {
        return Some(Problem { outcome: Outcome::Repaired, ..problem });
    }
    let stream = scrubber.host.nodes.meta().read(|machine| machine.stream_of_group(group).cloned());
    match &stream {
        Some(stream)
            if stream.replicas.contains(&scrubber.host.nodes.node())
                || scrubber.host.replica(group).is_some() =>
        {
            (problem.account, problem.stream) = (stream.account.to_string(), stream.config.name.clone());
        }
        None if group == GroupId::META => {}
        _ => return None,
    }
    if evidence.is_tiered {
        return scrubber.host.replica(group).map(|replica| super::objects::assess(&replica, problem));
    }
    if let Some(disagreeing) = &evidence.disagreeing {
        return (stream?.replicas == *disagreeing)
            .then_some(Problem { outcome: Outcome::NoQuorum, ..problem });
    }
    let findings = scrubber.host.server.storage().findings_after(group, None, FINDINGS_MAX);
    let worst = findings.iter().map(outcome_of).max();
    problem.outcome =
        worst.unwrap_or_else(|| outcome_without_findings(scrubber, group, stream.as_ref(), evidence));
    // Name what is still unreadable, not what has been repaired meanwhile.
    if problem.outcome > Outcome::Repairing {
        let left = findings.iter().filter_map(|finding| finding.sequences);
        problem.sequences = merged(left.map(|(first, last)| (first.0, last.0)));
    }
    let names = |nodes: &BTreeSet<NodeId>| {
        nodes.iter().map(|node| scrubber.host.nodes.name(*node)).collect::<Vec<_>>().join(", ")
    };
    problem.detail = match problem.outcome {
        Outcome::Repairing if evidence.is_rebuilt => "rebuilding from the other replicas".to_owned(),
        Outcome::Repaired if evidence.is_rebuilt => "rebuilt from the other replicas".to_owned(),
        Outcome::Repaired if evidence.copied_from.iter().eq([&scrubber.host.nodes.node()]) => {
            "from a copy that the server still had open or cached".to_owned()
        }
        Outcome::Repaired if !evidence.copied_from.is_empty() => {
            format!("copied from {}", names(&evidence.copied_from))
        }
        Outcome::Waiting | Outcome::NoGoodCopy if worst.is_none() => {
            scrubber.rebuilds.problem(group).unwrap_or_default()
        }
        Outcome::Waiting if !evidence.awaited.is_empty() => {
            format!("no response from {}", names(&evidence.awaited))
        }
        _ => String::new(),
    };
    Some(problem)
}

fn outcome_of(finding: &Finding) -> Outcome {
    match finding.state {
        RepairState::Repairing | RepairState::NeedsRebuild => Outcome::Repairing,
        RepairState::Waiting => Outcome::Waiting,
        RepairState::NoGoodCopy => Outcome::NoGoodCopy,
    }
}

fn outcome_without_findings(
    scrubber: &Scrubber,
    group: GroupId,
    stream: Option<&StreamAssignment>,
    evidence: &Evidence,
) -> Outcome {
    if !evidence.is_rebuilt {
        return if evidence.had_no_copy { Outcome::Removed } else { Outcome::Repaired };
    }
    let rebuilds = &scrubber.rebuilds;
    if rebuilds.is_blocked(group) {
        let is_only_copy = stream.is_some_and(|stream| stream.replicas.len() == 1);
        return if is_only_copy { Outcome::NoGoodCopy } else { Outcome::Waiting };
    }
    if rebuilds.is_requested(group) || rebuilds.problem(group).is_some() {
        return Outcome::Repairing;
    }
    let is_replaced = evidence.outlier.as_ref().is_none_or(|outlier| {
        scrubber.host.replica(group).is_some_and(|replica| Arc::as_ptr(&replica) != outlier.as_ptr())
    });
    let is_current = scrubber.host.server.groups().group(group).is_some_and(|group| group.is_current());
    if is_replaced && is_current { Outcome::Repaired } else { Outcome::Repairing }
}

/// Publishes in the operator's account, and in the stream's.
fn announce(server: &Server, problem: Problem) {
    let operator = server.accounts().operator();
    let owner = AccountName::parse(&problem.account)
        .ok()
        .filter(|owner| !problem.stream.is_empty() && *owner != operator);
    let advisory =
        Advisory::Corruption { server: server.nodes.identity().name.clone(), problem: Box::new(problem) };
    for account in owner.into_iter().chain([operator]) {
        advisory::publish_one(server, &account, &advisory);
    }
}
