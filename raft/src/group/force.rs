//! Gives a group that has lost its quorum for good a leader again, outside Raft's rules.
//!
//! One replica appends a membership in which it is the only voter, as if a leader of a later term had sent it, and then wins
//! the election. Its whole log commits. Entries that only the lost replicas had are gone, so the caller picks the surviving
//! replica with the latest log, and keeps the lost ones from ever connecting again.

use std::collections::BTreeSet;

use levee_protocol::ids::NodeId;
use openraft::EntryPayload;

use crate::error::Error;
use crate::group::reset::stored_vote;
use crate::group::{Group, Stopping};
use crate::quiesce::instance::ServerMetrics;
use crate::types::{AppendRequest, Entry, LeaderId, LogId, Membership, Vote, log_id};

/// The leader in whose name the membership is appended. No node has this id.
const NO_NODE: NodeId = NodeId(0);

/// A replica's Raft state, as far as it decides whether its group can elect a leader, and which.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct ElectionState {
    /// The term of its vote.
    pub raft_term: u64,
    /// Term, leader and index of its last entry, which order logs as an election does. `None` if its log is empty or unusable.
    pub last: Option<(u64, NodeId, u64)>,
    /// The voters of its latest membership: two sets during a change, and each needs a quorum.
    pub voters: Vec<BTreeSet<NodeId>>,
    /// Whether its vote counts: it runs, and has every entry that it ever acknowledged.
    pub may_vote: bool,
}

impl Group {
    /// This replica's state for an election.
    #[must_use]
    pub fn election_state(&self) -> ElectionState {
        let core = &self.0;
        let is_usable = !core.is_diverged() && *core.stopping.borrow() == Stopping::No;
        let voters =
            |server: &ServerMetrics| server.membership_config.membership().get_joint_config().clone();
        ElectionState {
            raft_term: stored_vote(core.id, &core.log).ok().flatten().map_or(0, |vote| vote.leader_id().term),
            last: core.log.last().filter(|_| is_usable).map(|id| (id.raft_term, id.node, id.index)),
            voters: core.instance.server(voters).unwrap_or_default(),
            may_vote: is_usable && core.may_campaign(),
        }
    }

    /// Makes this replica the group's only member, in `raft_term`, which must be above that of every surviving replica. Returns
    /// once that is durable; the replica leads a moment later. Other replicas follow it when it adds them again.
    pub async fn force_leadership(&self, raft_term: u64) -> Result<(), Error> {
        let core = &self.0;
        let refused = |reason: &str| Error::Membership { group: core.id, reason: reason.to_owned() };
        let raft = core.raft().await?;
        let last = core.log.last().map(log_id).ok_or_else(|| refused("this replica's log is empty"))?;
        let members = Membership::new_with_defaults(vec![BTreeSet::from([core.node])], []);
        let entry = Entry {
            log_id: LogId::new(LeaderId { term: raft_term, node_id: NO_NODE }, last.index + 1),
            payload: EntryPayload::Membership(members),
        };
        let request = AppendRequest {
            vote: Vote::new_committed(raft_term, NO_NODE),
            prev_log_id: Some(last),
            leader_commit: None,
            entries: vec![entry],
        };
        match raft.append_entries(request).await {
            Ok(Ok(_)) => {}
            Ok(Err(_)) => return Err(refused("this replica's log or vote changed meanwhile")),
            Err(error) => return Err(Error::Stopped { group: core.id, reason: error.to_string() }),
        }
        core.clear_vote_floor_if_reached();
        // The election task finds the leader's node unresponsive and campaigns, also after a restart.
        core.election_triggers.mark(core.id);
        Ok(())
    }
}
