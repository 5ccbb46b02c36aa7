//! Makes a leader resign that cannot commit, whatever the cause (broker/design/raft.md).
//!
//! The ranking knows only the faults that nodes measure. This watches the result: entries wait, and nothing advances. Every
//! sign that the group is merely slow extends the wait, because the next leader would be as slow.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;
use std::time::Duration;

use levee_protocol::ids::{GroupId, NodeId};
use tokio::time::Instant;

use super::ACCEPTS_NONE;
use super::distrust::FORGOTTEN_AFTER;
use crate::group::registry::Groups;
use crate::group::{Group, GroupCore};
use crate::types::is_quorum_of;

/// How much longer a leader waits for a commit than for a silent quorum.
const GRACE: Duration = Duration::from_secs(3);
/// The same while it applies an entry, or other large requests get through.
const BUSY_GRACE: Duration = Duration::from_secs(60);
/// It also waits for this many of the followers' syncs and round trips.
const DELAY_FACTOR: u32 = 4;
/// And for one request to cross a link of this speed.
const THIN_LINK_BYTES_PER_MS: u64 = 256;
/// The whole wait doubles with each of this node's recent resignations in the group, up to this often.
const DOUBLINGS_MAX: u32 = 4;

/// The groups of this node whose entries are waiting.
#[derive(Default)]
pub(crate) struct Stalls {
    /// How long this node has run, without the time for which it was paused or starved.
    now: Duration,
    waiting: BTreeMap<GroupId, Stall>,
    /// How often this node has lately resigned, and when it last did.
    resignations: BTreeMap<GroupId, (u32, Duration)>,
}

struct Stall {
    position: Position,
    since: Duration,
    /// The count of the node's delivered requests at that time.
    delivered: u64,
    /// The longest that the followers' disks and links have had since.
    delay: Duration,
}

/// A change in any of these is progress.
#[derive(Clone, Copy, Eq, PartialEq)]
struct Position {
    raft_term: u64,
    committed: Option<u64>,
    applied: Option<u64>,
    /// Of the last follower that a quorum needs, which may be catching up.
    matched: Option<u64>,
}

impl Stalls {
    /// Records that this node has run for `step`.
    pub(crate) fn advance(&mut self, step: Duration) {
        self.now += step;
    }

    /// Ends the leaderships that have been stalled for too long.
    pub(crate) fn check(&mut self, groups: &Groups) {
        let (now, delivered) = (self.now, groups.windows.delivered());
        let mut earlier = std::mem::take(&mut self.waiting);
        self.resignations.retain(|_, (_, at)| now < *at + FORGOTTEN_AFTER);
        groups.for_each(|group| {
            let core = &group.0;
            let Some(position) = group.waiting_position() else { return };
            let Some(delay) = core.delay_without_leader() else { return };
            let known = earlier.remove(&core.id).filter(|stall| stall.position == position);
            let mut stall = known.unwrap_or(Stall { position, since: now, delivered, delay });
            stall.delay = stall.delay.max(delay);
            let repeats = self.resignations.get(&core.id).map_or(0, |(count, _)| *count);
            let waited = now - stall.since;
            if waited < GRACE || waited < stall.patience(core, delivered) * 2_u32.pow(repeats) {
                self.waiting.insert(core.id, stall);
                return;
            }
            tracing::warn!(group = %core.id, "the leader has committed nothing for {} s and steps down", waited.as_secs());
            self.resignations.insert(core.id, ((repeats + 1).min(DOUBLINGS_MAX), now));
            core.health.state.lock().stalled.on_fault(Instant::now());
            core.resign(position.raft_term);
        });
    }
}

impl Stall {
    fn patience(&self, core: &GroupCore, delivered: u64) -> Duration {
        let Position { committed, applied, .. } = self.position;
        let grace = if applied < committed || delivered != self.delivered { BUSY_GRACE } else { GRACE };
        let next = committed.map_or(0, |index| index + 1);
        let bytes = core.log.bytes(next, core.log_end().max(next)).min(core.config.append_bytes as u64);
        let sending = Duration::from_millis(bytes / THIN_LINK_BYTES_PER_MS);
        core.config.quorum_lost_after + grace + DELAY_FACTOR * self.delay + sending
    }
}

impl Group {
    /// `None` unless this node is the leader, serving or not, and has unfinished entries.
    fn waiting_position(&self) -> Option<Position> {
        let core = &self.0;
        let seen = *core.leadership.borrow();
        let is_leader = seen.leader == Some(core.node) || seen.quorum_lost;
        if !is_leader
            || core.instance.running().is_none()
            || core.closing.load(Ordering::Acquire)
            || core.election().has_resigned(seen.raft_term)
        {
            return None;
        }
        let status = self.status();
        if status.last_index <= status.applied && core.pending_proposals.is_empty() {
            return None;
        }
        let followers = status.replicas.iter().filter(|replica| status.voters.contains(&replica.node));
        let mut matched: Vec<_> = followers.map(|replica| replica.matched).collect();
        matched.sort_unstable();
        let matched = *matched.get(matched.len() / 2)?;
        Some(Position {
            raft_term: seen.raft_term,
            committed: status.committed,
            applied: status.applied,
            matched,
        })
    }
}

impl GroupCore {
    /// The longest delay of the other voters' disks and links. `None` unless they could commit without this leader.
    fn delay_without_leader(&self) -> Option<Duration> {
        let configs = self.configs();
        let is_able = |voter: &NodeId| {
            *voter != self.node
                && self.is_alive(*voter)
                && !self.health.is_full(*voter, ACCEPTS_NONE)
                && !self.instance.network.catching_up.lock().contains_key(voter)
        };
        let able = configs.iter().flatten().copied().filter(is_able);
        let able: BTreeMap<_, _> = able.filter_map(|voter| Some((voter, self.health.of(voter)?))).collect();
        let has_quorum = |candidate: NodeId, reached: &BTreeSet<NodeId>| {
            let counts =
                |voter| voter == candidate || (able.contains_key(&voter) && reached.contains(&voter));
            configs.iter().all(|voters| is_quorum_of(voters, counts))
        };
        if !able.iter().any(|(voter, health)| has_quorum(*voter, &health.reached)) {
            return None;
        }
        able.iter().map(|(voter, health)| health.disk_delay + self.health.link_delay(*voter)).max()
    }
}
