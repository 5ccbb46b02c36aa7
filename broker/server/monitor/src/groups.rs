//! The Raft groups of this node and their queues, for `/raftz` and `/ipqueuesz`. Reading them wakes no quiesced
//! group.

use std::time::Duration;

use levee_jetstream::JetStream;
use levee_protocol::ids::{AccountName, NodeId};
use levee_protocol::time::Timestamp;
use levee_raft::{Group, GroupStatus};
use levee_replica::stream::members::{cluster_info, peer_id};

/// The meta group's name in nats-server, which tools look for.
const META_NAME: &str = "_meta_";

/// A Raft group as this node sees it.
#[derive(Clone, Debug)]
pub struct GroupFacts {
    /// Its name, as stream info shows it.
    pub name: String,
    /// The account of its stream, or the system account.
    pub account: AccountName,
    /// Its stream; `None` for the meta group.
    pub stream: Option<String>,
    /// This node's peer id.
    pub own_id: String,
    /// The leader's peer id, if there is one.
    pub leader_id: Option<String>,
    /// Since when this node leads the stream.
    pub leader_since: Option<Timestamp>,
    /// Whether this node leads.
    pub is_leader: bool,
    /// Whether this node has no vote.
    pub is_learner: bool,
    /// Whether this node is behind a known leader.
    pub is_catching_up: bool,
    /// Its log and members.
    pub status: GroupStatus,
    /// The other members.
    pub others: Vec<MemberFacts>,
}

impl GroupFacts {
    /// Entries that are committed and not yet applied here.
    #[must_use]
    pub(crate) fn unapplied(&self) -> u64 {
        entries_between(self.status.applied, self.status.committed)
    }
}

/// Another member of a group. Only the leader knows its progress.
#[derive(Clone, Debug)]
pub struct MemberFacts {
    /// Its peer id.
    pub id: String,
    /// Its server name.
    pub name: String,
    /// The last index that it is known to have.
    pub matched: Option<u64>,
    /// The time since it last responded.
    pub since_contact: Option<Duration>,
}

/// The depth of an internal queue.
#[derive(Clone, Debug)]
pub struct QueueFacts {
    /// Its name, which includes its account and stream.
    pub name: String,
    /// Items that wait.
    pub pending: u64,
    /// Items that were taken and are not finished.
    pub in_progress: u64,
}

/// The meta group and the replicated streams. A standalone node shows none, as nats-server has none.
pub(super) fn groups(jetstream: &JetStream) -> Vec<GroupFacts> {
    let meta = jetstream.nodes.meta().group().filter(|_| jetstream.nodes.identity().has_cluster_name());
    let meta = meta.map(|group| facts(jetstream, group, META_NAME, jetstream.server.accounts().system()));
    let streams = jetstream.host.replicas().all().into_iter().filter_map(|replica| {
        let cluster =
            cluster_info(&jetstream.server, &replica).filter(|cluster| !cluster.raft_group.is_empty())?;
        let assignment = replica.assignment();
        Some(GroupFacts {
            stream: Some(assignment.config.name.clone()),
            leader_since: cluster.leader_since,
            ..facts(jetstream, replica.group(), &cluster.raft_group, &assignment.account)
        })
    });
    meta.into_iter().chain(streams).collect()
}

/// The publish queue of each stream that this node leads, and the unapplied entries of each group.
pub(super) fn queues(jetstream: &JetStream) -> Vec<QueueFacts> {
    let publishes = jetstream.host.replicas().all().into_iter().filter_map(|replica| {
        let (pending, in_progress) = replica.leader()?.ingest.depth();
        let assignment = replica.assignment();
        let name = format!("[ACC:{}] stream '{}' messages", assignment.account, assignment.config.name);
        Some(QueueFacts { name, pending: pending as u64, in_progress: in_progress as u64 })
    });
    let entries = groups(jetstream).into_iter().map(|group| QueueFacts {
        name: format!("[ACC:{}] RAFT '{}' committedEntry", group.account, group.name),
        pending: group.unapplied(),
        in_progress: 0,
    });
    publishes.chain(entries).collect()
}

/// The number of log entries after index `from`, up to and including `to`.
pub(super) fn entries_between(from: Option<u64>, to: Option<u64>) -> u64 {
    let next = |index: Option<u64>| index.map_or(0, |index| index + 1);
    next(to).saturating_sub(next(from))
}

fn facts(jetstream: &JetStream, group: &Group, name: &str, account: &AccountName) -> GroupFacts {
    let (status, leader, own) = (group.status(), group.leader_seen(), jetstream.nodes.node());
    let member = |node: &NodeId| {
        let progress = status.replicas.iter().find(|replica| replica.node == *node);
        MemberFacts {
            id: peer_id(*node),
            name: jetstream.nodes.name(*node),
            matched: progress.and_then(|replica| replica.matched),
            since_contact: progress.and_then(|replica| replica.since_contact),
        }
    };
    GroupFacts {
        name: name.to_owned(),
        account: account.clone(),
        stream: None,
        own_id: peer_id(own),
        leader_id: leader.map(peer_id),
        leader_since: None,
        is_leader: leader == Some(own),
        is_learner: status.learners.contains(&own),
        is_catching_up: leader.is_some() && !(group.is_current() && group.keeps_up()),
        others: status.voters.union(&status.learners).filter(|node| **node != own).map(member).collect(),
        status,
    }
}
