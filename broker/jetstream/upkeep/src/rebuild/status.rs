//! The state of each rebuild, as the log, the health checks and the metrics show it.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use levee_protocol::command::meta::StreamAssignment;
use levee_protocol::ids::{AccountName, GroupId, NodeId};
use levee_raft::{Group, RebuildError};
use levee_runtime::clock;
use levee_runtime::metric_names::{REBUILDS, REBUILDS_BLOCKED, REBUILDS_RUNNING};
use metrics::{counter, gauge};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::rebuild::Rebuilds;

/// Interval between log lines about progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
/// How long a rebuild may wait before that is an error. Other servers may be starting or electing a leader.
const REPORT_DELAY: Duration = Duration::from_secs(3);

/// What a replica belongs to, for the log.
pub(super) enum Subject {
    Meta,
    Stream { account: AccountName, name: String },
}

impl Subject {
    pub(super) fn of(assignment: &StreamAssignment) -> Self {
        Self::Stream { account: assignment.account.clone(), name: assignment.config.name.clone() }
    }
}

impl fmt::Display for Subject {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Meta => out.write_str("JetStream meta group"),
            Self::Stream { account, name } => write!(out, "stream '{account} > {name}'"),
        }
    }
}

/// The replicas that are lost or being filled.
#[derive(Default)]
pub(super) struct Statuses(Mutex<Table>);

#[derive(Default)]
struct Table {
    by_group: BTreeMap<GroupId, Status>,
    /// How many of them have an obstacle.
    blocked: usize,
}

struct Status {
    /// The damage, until it has been logged.
    cause: Option<String>,
    since: Instant,
    progress_logged_at: Instant,
    /// Set once the rebuild has waited for too long.
    obstacle: Option<Obstacle>,
}

#[derive(Clone, Eq, PartialEq)]
struct Obstacle {
    /// Without paths, because clients see it.
    reason: String,
    needs_operator: bool,
}

impl Status {
    fn new(cause: &str) -> Self {
        let now = clock::monotonic();
        Self { cause: Some(cause.to_owned()), since: now, progress_logged_at: now, obstacle: None }
    }
}

impl Statuses {
    /// Records that a replica is lost.
    pub(super) fn begin(&self, group: GroupId, cause: &str) {
        self.update(group, |status| *status = Status::new(cause));
    }

    /// Logs the loss, once.
    pub(super) fn announce(&self, group: GroupId, subject: &Subject) {
        if let Some(cause) = self.update(group, |status| status.cause.take()) {
            tracing::warn!(
                "{subject}: this server's replica has lost data and is rebuilt from its peers: {cause}"
            );
        }
    }

    /// Records why a replica cannot be emptied yet, and logs each new reason.
    pub(super) fn blocked(
        &self,
        rebuilds: &Rebuilds,
        group: GroupId,
        subject: &Subject,
        error: &RebuildError,
    ) {
        let (obstacle, advice) = explain(rebuilds, subject, error);
        let is_final = matches!((subject, error), (Subject::Stream { .. }, RebuildError::OnlyCopy));
        let is_new = self.update(group, |status| {
            (is_final || status.since.elapsed() >= REPORT_DELAY)
                && status.obstacle.replace(obstacle.clone()).as_ref() != Some(&obstacle)
        });
        if is_new {
            tracing::error!("{subject}: {}. {advice}", obstacle.reason);
        }
    }

    /// Records that the replica was emptied.
    pub(super) fn filling(&self, group: GroupId, subject: &Subject) {
        self.update(group, |status| {
            (status.obstacle, status.progress_logged_at) = (None, clock::monotonic())
        });
        tracing::info!("{subject}: another server has a complete copy; fetching it");
    }

    /// Logs how far the replica has come, if that is due.
    pub(super) fn show_progress(&self, group: &Group, subject: &Subject) {
        {
            let mut table = self.0.lock();
            let status = table.by_group.get_mut(&group.id());
            let Some(status) =
                status.filter(|status| status.progress_logged_at.elapsed() >= PROGRESS_INTERVAL)
            else {
                return;
            };
            status.progress_logged_at = clock::monotonic();
        }
        match (group.snapshot_progress(), group.status().last_index) {
            (Some(snapshot), _) => tracing::info!(
                "{subject}: rebuilding, received {} of about {} MiB",
                snapshot.received_bytes >> 20,
                snapshot.total_bytes.max(snapshot.received_bytes) >> 20
            ),
            (None, Some(index)) => {
                tracing::info!("{subject}: rebuilding, received the log up to entry {index}")
            }
            (None, None) => tracing::info!("{subject}: rebuilding, waiting for the leader to send its copy"),
        }
    }

    /// Records that the replica is current and votes again.
    pub(super) fn finish(&self, group: GroupId, subject: &Subject) {
        let Some(since) = self.remove(group) else { return };
        counter!(REBUILDS).increment(1);
        tracing::info!(
            "{subject}: this server's replica was rebuilt in {:.1} s",
            since.elapsed().as_secs_f64()
        );
    }

    /// Returns when the rebuild began, if there was one.
    pub(super) fn remove(&self, group: GroupId) -> Option<Instant> {
        let mut table = self.0.lock();
        let status = table.by_group.remove(&group)?;
        table.blocked -= usize::from(status.obstacle.is_some());
        table.publish();
        Some(status.since)
    }

    /// The text for health checks.
    pub(super) fn problem(&self, group: GroupId) -> Option<String> {
        Some(match &self.0.lock().by_group.get(&group)?.obstacle {
            Some(obstacle) => obstacle.reason.clone(),
            None => "this replica has lost data and is being rebuilt from its peers".to_owned(),
        })
    }

    pub(super) fn is_blocked(&self, group: GroupId) -> bool {
        self.0.lock().by_group.get(&group).is_some_and(|status| status.obstacle.is_some())
    }

    /// Why the replica cannot be rebuilt, if only an operator can change that.
    pub(super) fn lasting_problem(&self, group: GroupId) -> Option<String> {
        let obstacle = self.0.lock().by_group.get(&group)?.obstacle.clone()?;
        obstacle.needs_operator.then_some(obstacle.reason)
    }

    /// Changes a status. One that does not exist is of a loss that an earlier process recorded.
    fn update<T>(&self, group: GroupId, change: impl FnOnce(&mut Status) -> T) -> T {
        let mut table = self.0.lock();
        let status = table
            .by_group
            .entry(group)
            .or_insert_with(|| Status::new("it was found damaged before this start"));
        let was_blocked = status.obstacle.is_some();
        let changed = change(status);
        let is_blocked = status.obstacle.is_some();
        table.blocked = table.blocked + usize::from(is_blocked) - usize::from(was_blocked);
        table.publish();
        changed
    }
}

impl Table {
    fn publish(&self) {
        gauge!(REBUILDS_RUNNING).set((self.by_group.len() - self.blocked) as f64);
        gauge!(REBUILDS_BLOCKED).set(self.blocked as f64);
    }
}

/// The obstacle, and what the operator can do about it.
fn explain(rebuilds: &Rebuilds, subject: &Subject, error: &RebuildError) -> (Obstacle, String) {
    let here = &rebuilds.host.nodes.identity().name;
    let names = |nodes: &BTreeSet<NodeId>| {
        // The meta state may be what is lost, so connected servers are asked first.
        let name = |node: &NodeId| match rebuilds.host.nodes.peers().name(*node) {
            Some(name) => name,
            None if *node == rebuilds.host.nodes.node() => here.clone(),
            None => rebuilds.host.nodes.name(*node),
        };
        nodes.iter().map(name).collect::<BTreeSet<_>>().into_iter().collect::<Vec<_>>().join(", ")
    };
    let (reason, needs_operator, advice) = match (error, subject) {
        (RebuildError::OnlyCopy, Subject::Stream { name, .. }) => {
            let store = rebuilds.set_aside.get().map_or_else(
                || "this server's store directory (or the store in its set-aside directory, if it has one)".to_owned(),
                |path| path.display().to_string(),
            );
            (
                format!("its only copy, on server {here}, is damaged"),
                true,
                format!(
                    "The stream stays offline and its files are kept. To save what is readable, run `levee store \
                     export` on {store}; then, or to give it up, delete it with `nats stream rm {name}`, and load the \
                     archive with `nats backup restore stream`"
                ),
            )
        }
        (RebuildError::OnlyCopy, Subject::Meta) => (
            format!("the replica on server {here} has lost data, and no server with another copy is connected"),
            false,
            "Start the other servers. If there are none, save the streams with `levee store export`".to_owned(),
        ),
        (RebuildError::Unanswered(nodes), _) => (
            format!("the replica on server {here} has lost data, and its rebuild waits for {}", names(nodes)),
            false,
            "Start the servers that are down. Remove one that is lost for good, or run `levee recover` if no quorum \
             is left"
                .to_owned(),
        ),
        (RebuildError::NoCompleteLog(nodes), _) => (
            format!(
                "the replicas on {} have lost data, and no other is known to hold every acknowledged write; see \
                 `levee recover`",
                names(&nodes.iter().copied().chain([rebuilds.host.nodes.node()]).collect())
            ),
            true,
            "Nothing was discarded. That command shows what may be lost, and continues from the best remaining replica"
                .to_owned(),
        ),
        (RebuildError::Failed(_), _) => ("the store failed".to_owned(), false, error.to_string()),
    };
    (Obstacle { reason, needs_operator }, advice)
}
