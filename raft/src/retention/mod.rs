//! Purges the logs of a node (broker/design/recovery.md). Each round learns how far the other members have got, lets
//! the [`policy`] decide for all groups together, and carries that out.

mod policy;
mod positions;

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Weak;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::StreamExt as _;
use levee_protocol::ids::{GroupId, NodeId};
use openraft::ServerState;
use openraft::async_runtime::WatchReceiver as _;
use tokio::time::Instant;

use crate::group::registry::Groups;
use crate::group::{Group, GroupCore, Stopping};
use crate::retention::policy::{Log, Member, Position};
use crate::store::checkpoints::Urgency;

const CONCURRENT_PURGES_MAX: usize = 8;
/// A stalled group must not delay the others for longer. Its purge is tried again in the next round.
const PURGE_TIMEOUT: Duration = Duration::from_secs(2);

/// What this node knows of the other members, in the groups that have entries to purge.
type Known = BTreeMap<(GroupId, NodeId), Progress>;

/// The groups whose purge was requested and has not been seen yet, with their first index at that time. openraft
/// postpones a purge while a replication stream may read the entries.
type Pending = BTreeMap<GroupId, u64>;

#[derive(Clone, Copy)]
struct Progress {
    position: Option<Position>,
    /// When the member last moved, or had nothing to catch up on.
    moved_at: Instant,
    backlog_bytes: u64,
}

/// Runs until the node's groups are dropped.
pub(crate) async fn run(groups: Weak<Groups>) {
    let (mut known, mut pending) = (Known::new(), Pending::new());
    loop {
        let Some(node) = groups.upgrade() else { return };
        notify_purged(&node, &mut pending);
        known = round(&node, &known, &mut pending).await;
        let pause = node.config.checkpoint_after;
        drop(node);
        tokio::time::sleep(pause).await;
    }
}

/// Marks the groups whose purge has happened. Their next checkpoint round notifies the machine, which then frees
/// the data that it kept only for the log.
fn notify_purged(node: &Groups, pending: &mut Pending) {
    pending.retain(|id, first| {
        let is_pending = node.group(*id).is_some_and(|group| group.0.first_index() == *first);
        if !is_pending {
            // A prompt round would lead to the next checkpoint and purge. A machine that wants a purge has one anyway.
            node.dirty.mark(*id, Urgency::Deferrable);
        }
        is_pending
    });
}

async fn round(node: &Groups, before: &Known, pending: &mut Pending) -> Known {
    let mut groups = node.groups_where(|_| true);
    groups.retain(|group| group.0.has_purgeable_entries() && group.0.knows_members());
    groups.sort_by_key(Group::id);
    let known = survey(node, &groups, before).await;
    let logs: Vec<Log> = groups.iter().map(|group| describe(&group.0, &known)).collect();

    let plan = policy::plan(&logs, node.storage.headroom_bytes(), &node.config);

    crate::metrics::log_held(plan.held_bytes);
    let mut purges = Vec::new();
    for ((group, log), keep_from) in groups.into_iter().zip(logs).zip(plan.keep_from) {
        if keep_from > log.first {
            if pending.insert(group.id(), log.first).is_none() {
                log_abandoned(group.id(), log.first..keep_from, &known);
            }
            purges.push(async move {
                tokio::time::timeout(PURGE_TIMEOUT, group.request_purge(keep_from - 1)).await
            });
        }
    }
    futures::stream::iter(purges).buffer_unordered(CONCURRENT_PURGES_MAX).count().await;
    known
}

/// Updates the positions of the groups' members, from their own reports and from replication.
async fn survey(node: &Groups, groups: &[Group], before: &Known) -> Known {
    let mut questions: BTreeMap<NodeId, Vec<GroupId>> = BTreeMap::new();
    for group in groups {
        for peer in group.0.other_members() {
            let position = before.get(&(group.id(), peer)).and_then(|progress| progress.position);
            if position.is_none_or(|at| at.next < group.applied_next()) && node.peers.is_alive(peer) {
                questions.entry(peer).or_default().push(group.id());
            }
        }
    }
    let mut asking = Vec::new();
    for (peer, groups) in questions {
        asking.push(async move { (peer, node.ask_positions(peer, &groups).await) });
    }
    let answers = BTreeMap::from_iter(futures::future::join_all(asking).await);

    let (now, mut known) = (Instant::now(), Known::new());
    for group in groups {
        let core = &group.0;
        for peer in core.other_members() {
            let old = before.get(&(core.id, peer));
            let reported = answers.get(&peer).and_then(|answer| answer.get(&core.id)).copied();
            let incoming = reported.filter(|at| at.next > at.end).map(|at| at.next);
            let reported = reported.or_else(|| old?.position);
            let matched = core.matched_next(peer);
            let snapshot = core.snapshot_next(peer, matched).or(incoming);
            let position = match matched.max(snapshot) {
                Some(next) => {
                    let reported = reported.unwrap_or_default();
                    Some(Position { next: reported.next.max(next), end: reported.end.max(next) })
                }
                None => reported,
            };
            let is_level = position.is_some_and(|at| at.next >= core.checkpointed_next());
            let is_stalled = |old: &&Progress| old.position == position && !is_level && snapshot.is_none();
            let moved_at = old.filter(is_stalled).map_or(now, |old| old.moved_at);
            let backlog_bytes = match snapshot {
                Some(next) => core.log.bytes(next, u64::MAX),
                None => old.filter(|_| !is_level).map_or(0, |old| old.backlog_bytes),
            };
            known.insert((core.id, peer), Progress { position, moved_at, backlog_bytes });
        }
    }
    known
}

fn members(known: &Known, group: GroupId) -> impl Iterator<Item = (NodeId, Progress)> {
    let members = known.range((group, NodeId(0))..=(group, NodeId(u64::MAX)));
    members.map(|((_, peer), progress)| (*peer, *progress))
}

fn describe(core: &GroupCore, known: &Known) -> Log {
    let (first, checkpointed) = (core.first_index(), core.checkpointed_next().saturating_sub(1));
    let bytes_from = |next: u64| core.log.bytes(next.max(first), checkpointed);
    let member = |(peer, progress): (NodeId, Progress)| Member {
        position: progress.position,
        missing_bytes: bytes_from(progress.position.map_or(0, |at| at.next)),
        backlog_bytes: progress.backlog_bytes,
        stalled_for: progress.moved_at.elapsed().max(core.peers.since_contact(peer)),
    };
    Log {
        first,
        checkpointed,
        bytes: bytes_from(first),
        snapshot_bytes: core.applied.snapshot_bytes.load(Ordering::Relaxed),
        unwanted_before: core.applied.unwanted_before.load(Ordering::Relaxed),
        members: members(known, core.id).map(member).collect(),
    }
}

fn log_abandoned(group: GroupId, purged: Range<u64>, known: &Known) {
    for (peer, progress) in members(known, group) {
        if progress.position.is_some_and(|at| purged.contains(&at.end)) {
            tracing::info!(%group, %peer, "the log is no longer kept for a replica that is behind; it will catch up from a snapshot");
        }
    }
}

impl Group {
    /// Has the log purged through `index`, which a written checkpoint must cover. Resumes a quiesced group.
    pub(crate) async fn request_purge(&self, index: u64) -> Option<()> {
        let raft = self.0.raft().await.ok()?;
        // openraft only purges entries that it knows to be in a snapshot, so report the checkpoint first.
        let mut known = raft.metrics();
        raft.trigger().snapshot().await.ok()?;
        known.wait_for(move |now| now.snapshot.as_ref().is_some_and(|id| id.index >= index)).await.ok()?;
        raft.trigger().purge_log(index).await.ok()?;
        self.0.instance.network.sent_from.fetch_max(index + 1, Ordering::Relaxed);
        Some(())
    }
}

impl GroupCore {
    fn first_index(&self) -> u64 {
        self.log.purged().map_or(0, |purged| purged.index + 1)
    }

    fn checkpointed_next(&self) -> u64 {
        self.applied.checkpointed_next.load(Ordering::Relaxed)
    }

    /// False for most quiesced groups, which keep one entry.
    fn has_purgeable_entries(&self) -> bool {
        let kept = u64::from(self.applied.unwanted_before.load(Ordering::Relaxed) == 0);
        self.checkpointed_next() > self.first_index() + kept && *self.stopping.borrow() == Stopping::No
    }

    /// False in a group that was just opened, whose log would otherwise seem to be needed by no member.
    fn knows_members(&self) -> bool {
        self.instance.server(|server| server.membership_config.nodes().next().is_some()) == Some(true)
    }

    /// On the leader, the index before which a follower has acknowledged all entries, as far as they are applied.
    /// A later leader may replace the rest.
    fn matched_next(&self, peer: NodeId) -> Option<u64> {
        let raft = self.instance.running()?;
        let metrics = raft.metrics();
        let metrics = metrics.borrow_watched();
        let matched = metrics.replication.as_ref()?.get(&peer)?.as_ref()?;
        Some(self.applied.next.load(Ordering::Acquire).min(matched.index + 1))
    }

    /// The index after the snapshot that this leader is sending to a follower. Without the log from there, the
    /// follower would need the next snapshot as soon as it has this one.
    fn snapshot_next(&self, peer: NodeId, matched_next: Option<u64>) -> Option<u64> {
        let is_leading = self.instance.server(|server| server.state) == Some(ServerState::Leader);
        let mut sending = self.instance.network.catching_up.lock();
        let next = sending.get(&peer)? + 1;
        if !is_leading || matched_next >= Some(next) {
            sending.remove(&peer);
            return None;
        }
        self.peers.is_alive(peer).then_some(next)
    }
}
