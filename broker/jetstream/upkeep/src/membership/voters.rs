//! Keeps the meta group's voters as [`levee_broker_core::meta::voters`] chooses them. This file judges each member's health.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use levee_broker_core::meta::MetaMachine;
use levee_broker_core::meta::voters::{self, Health, Member};
use levee_cluster::PeerView;
use levee_meta::Meta;
use levee_meta::nodes::Nodes;
use levee_meta::server::Server;
use levee_protocol::ids::NodeId;
use levee_raft::{Group, GroupStatus};
use levee_runtime::clock;
use tokio::time::Instant;

/// How long a node must have been connected before the quorum may depend on it.
const PROBATION: Duration = Duration::from_secs(300);
/// The same for a node that the leader's routes name, which is no stray.
const PROBATION_IF_CONFIGURED: Duration = Duration::from_secs(10);
/// A voter that is disconnected for longer than a restart takes gives its seat to a learner.
const GONE_AFTER: Duration = Duration::from_secs(30);
/// How long the number of voters stays too high before it is lowered. A replacement for a removed voter may be about to join.
const SHRINK_DELAY: Duration = Duration::from_secs(10);
const CHANGE_TIMEOUT: Duration = Duration::from_secs(15);

/// What the meta leader has observed during its leadership.
#[derive(Default)]
pub(super) struct Voters {
    absent_since: BTreeMap<NodeId, Instant>,
    too_many_since: Option<Instant>,
}

impl Voters {
    /// Changes the voters if they are not as they should be.
    pub(super) async fn adjust(&mut self, server: &Server, group: &Group) {
        let status = group.status();
        let members = self.members(server, group, &status);
        let wanted = voters::choose(server.nodes.node(), &members);
        // The two differ during a change, which an earlier leader may have left incomplete.
        let is_settled = status.voters == group.stable_voters();
        if is_settled && wanted != status.voters && wanted.is_subset(&status.voters) {
            if self.too_many_since.get_or_insert_with(clock::monotonic).elapsed() < SHRINK_DELAY {
                return;
            }
        } else {
            self.too_many_since = None;
        }
        if (!is_settled || wanted != status.voters)
            && let Err(reason) = change(&server.nodes, group, wanted).await
        {
            tracing::warn!("the voters of the meta group can't be changed yet: {reason}");
        }
    }

    fn members(&mut self, server: &Server, group: &Group, status: &GroupStatus) -> Vec<Member> {
        let peers: BTreeMap<NodeId, PeerView> =
            server.nodes.peers().peers().into_iter().map(|peer| (peer.node, peer)).collect();
        let nodes: BTreeSet<NodeId> = status.voters.union(&status.learners).copied().collect();
        self.absent_since.retain(|node, _| nodes.contains(node) && !peers.contains_key(node));
        let mut member = |node: NodeId| {
            let (peer, votes) = (peers.get(&node), status.voters.contains(&node));
            let (is_removed, zone) =
                server.nodes.meta().read(|machine| (machine.was_removed(node), zone_of(machine, node)));
            let health = match peer {
                _ if is_removed => Health::Gone,
                _ if node == server.nodes.node() => Health::Proven,
                Some(_) if !group.is_caught_up(node) => Health::Behind,
                Some(peer) if is_proven(server.nodes.meta(), peer, status.voters.len()) => Health::Proven,
                Some(_) => Health::Current,
                None => {
                    let absent_for = self.absent_since.entry(node).or_insert_with(clock::monotonic).elapsed();
                    if absent_for < GONE_AFTER { Health::Behind } else { Health::Gone }
                }
            };
            Member { node, votes, health, is_configured: peer.is_some_and(|peer| peer.is_configured), zone }
        };
        nodes.iter().map(|node| member(*node)).collect()
    }
}

/// Why the voters of the meta group were not changed.
#[derive(Debug, thiserror::Error)]
pub enum ChangeFailed {
    /// The change was not committed in time.
    #[error("the change timed out")]
    TimedOut,
    /// The group refused the change, or has stopped.
    #[error(transparent)]
    Raft(#[from] levee_raft::Error),
}

/// Gives a learner a vote so that it can lead. It takes the seat of another follower, if there is one to spare.
pub async fn promote(nodes: &Nodes, group: &Group, learner: NodeId) -> Result<(), ChangeFailed> {
    let mut voters = group.status().voters;
    let followers = voters.iter().copied().filter(|node| *node != nodes.node());
    let displaced = followers.min_by_key(|node| nodes.peers().is_connected(*node));
    if let Some(displaced) = displaced.filter(|_| !voters.len().is_multiple_of(2)) {
        voters.remove(&displaced);
    }
    voters.insert(learner);
    change(nodes, group, voters).await
}

async fn change(nodes: &Nodes, group: &Group, voters: BTreeSet<NodeId>) -> Result<(), ChangeFailed> {
    debug_assert!(!voters.is_empty(), "the meta group keeps a voter");
    let mut names: Vec<String> = voters.iter().map(|node| nodes.name(*node)).collect();
    names.sort_unstable();
    let changed = tokio::time::timeout(CHANGE_TIMEOUT, group.choose_voters(voters)).await;
    changed.map_err(|_| ChangeFailed::TimedOut)??;
    tracing::info!("the voters of the meta group are now {}", names.join(", "));
    Ok(())
}

/// A stream with more replicas than meta has voters ends the probation of its nodes: its owner relies on them already.
fn is_proven(meta: &Meta, peer: &PeerView, voters: usize) -> bool {
    let probation = if peer.is_configured { PROBATION_IF_CONFIGURED } else { PROBATION };
    peer.connected_for >= probation
        || meta.read(|machine| {
            let mut streams = machine.all_streams();
            streams.any(|stream| stream.replicas.len() > voters && stream.replicas.contains(&peer.node))
        })
}

fn zone_of(machine: &MetaMachine, node: NodeId) -> Option<String> {
    let node = machine.node(node).filter(|node| !node.unique_tag.is_empty())?;
    node.tags.iter().find(|tag| tag.starts_with(&node.unique_tag)).cloned()
}
