//! Linearizable reads on the leader (read index).
//!
//! After a read has arrived, the leader has a quorum confirm that no member of it has voted for a later
//! leader. No later leader can then have committed anything before the read arrived. No clock is involved, so
//! pauses do no harm.
//!
//! The leader does not wait for its commit index to be applied. Writes are acknowledged when the leader has
//! applied them, and reads see only its applied state, so no client knows of an entry that is committed and
//! not applied there.
//!
//! The probe is an append without entries or log position, to which followers of every release respond. It
//! does not go through the leader's openraft instance, and it leaves quiesced replicas quiesced. A follower that
//! forwards a read needs no probe, because it sends its [`Confirmation`] along.

use std::sync::Arc;
use std::time::Duration;

use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use levee_protocol::ids::NodeId;
use openraft::ServerState;
use tokio::time::{Instant, timeout_at};

use crate::error::Error;
use crate::group::confirmation::Confirmation;
use crate::group::reset::stored_vote;
use crate::group::{Group, GroupCore, Stopping};
use crate::quiesce::instance::ServerMetrics;
use crate::replication::network::Link;
use crate::types::{AppendRequest, StoredMembership, Vote, is_quorum_of};

/// How long a round waits for the preferred followers before it probes the other voters too.
const HEDGE_AFTER: Duration = Duration::from_millis(5);
/// One round in this many probes all voters at once, to find out which are the fastest.
const PROBE_ALL_EVERY: u32 = 64;

/// Runs the quorum rounds of one group's reads. One round serves all reads that arrived before it began.
#[derive(Debug, Default)]
pub struct ReadIndex {
    /// Followers that have answered probes, those of the last round first. A round begins with as few of them as make a quorum.
    preferred: Vec<NodeId>,
    rounds: u32,
}

impl ReadIndex {
    /// Returns when this node's machine is known to hold every write that any leader acknowledged before the
    /// call. Fails if this node does not lead, or no quorum confirms that within
    /// [`quorum_lost_after`](crate::Config::quorum_lost_after).
    pub async fn confirm(&mut self, group: &Group) -> Result<(), Error> {
        self.confirm_with(group, None).await
    }

    /// Like [`confirm`](Self::confirm), for reads that all began before a follower gave `confirmation`. If that is for this
    /// leader, the follower counts as having answered.
    pub async fn confirm_with(
        &mut self,
        group: &Group,
        confirmation: Option<Confirmation>,
    ) -> Result<(), Error> {
        let core = &group.0;
        let Some((vote, members)) = core.vote_and_members() else {
            return Err(Error::NotLeader { group: core.id, leader: core.leadership.borrow().leader });
        };
        let is_quorum = |followers: &[NodeId]| core.is_quorum_with(&members, followers);
        let probe = |voter| {
            let request = AppendRequest { vote, prev_log_id: None, leader_commit: None, entries: Vec::new() };
            Link::new(&core.instance.network, voter).append(request).map(move |response| (voter, response))
        };

        let mut confirmed = Vec::from_iter(confirmation.and_then(|given| given.follower_of(core.id, &vote)));
        if is_quorum(&confirmed) {
            return Ok(());
        }
        let unprobed = confirmed.len();
        let mut spare: Vec<NodeId> =
            members.voter_ids().filter(|voter| *voter != core.node && !confirmed.contains(voter)).collect();
        let mut expected = confirmed.clone();
        for follower in &self.preferred {
            if !is_quorum(&expected) {
                expected.push(*follower);
            }
        }
        let mut responses = FuturesUnordered::new();
        if self.rounds.is_multiple_of(PROBE_ALL_EVERY) || !is_quorum(&expected) {
            responses.extend(spare.drain(..).map(probe));
        } else {
            responses.extend(spare.extract_if(.., |voter| expected.contains(voter)).map(probe));
        }
        self.rounds = self.rounds.wrapping_add(1);

        let begun = Instant::now();
        while !is_quorum(&confirmed) {
            let wait = if spare.is_empty() { core.config.quorum_lost_after } else { HEDGE_AFTER };
            match timeout_at(begun + wait, responses.next()).await {
                Ok(Some((voter, Ok(Ok(_))))) => {
                    confirmed.push(voter);
                    continue;
                }
                // The follower has a higher vote. openraft steps down when a heartbeat of its own gets that
                // response.
                Ok(Some((_, Ok(Err(_))))) => core.send_heartbeat(),
                Ok(None) | Err(_) if spare.is_empty() => {
                    return Err(Error::NoQuorum { group: core.id, attempted: "a read barrier" });
                }
                Ok(Some((_, Err(_))) | None) | Err(_) => {}
            }
            responses.extend(spare.drain(..).map(probe));
        }
        let answered = &confirmed[unprobed..];
        self.preferred
            .retain(|node| !answered.contains(node) && members.voter_ids().any(|voter| voter == *node));
        self.preferred.splice(..0, answered.iter().copied());
        Ok(())
    }
}

impl Group {
    /// Whether this node leads as the only voter. No other node can be elected then, so reads need no quorum
    /// round.
    #[must_use]
    pub fn is_sole_leader(&self) -> bool {
        let is_sole = |server: &ServerMetrics| {
            [&server.membership_config, &server.committed_membership_config].into_iter().all(|members| {
                members.membership().get_joint_config().iter().flatten().all(|voter| *voter == self.0.node)
            })
        };
        self.0.as_leader(is_sole).unwrap_or(false)
    }

    /// Whether this node leads, and makes a quorum with the follower that gave `confirmation`. Reads that began before that need
    /// no quorum round.
    #[must_use]
    pub fn is_confirmed_by(&self, confirmation: &Confirmation) -> bool {
        let core = &self.0;
        core.vote_and_members().is_some_and(|(vote, members)| {
            core.is_quorum_with(&members, confirmation.follower_of(core.id, &vote).as_slice())
        })
    }
}

impl GroupCore {
    /// Whether a request is a probe of the leader that this replica voted for last. The stored vote answers
    /// it, so a read does not wait behind the follower's appends and their fsync.
    pub(crate) fn confirms_probe(&self, request: &AppendRequest) -> bool {
        request.entries.is_empty()
            && request.prev_log_id.is_none()
            && request.leader_commit.is_none()
            && self.has_stored(&request.vote)
    }

    /// This node's vote and the effective membership, if it leads and has voted for no later leader.
    fn vote_and_members(&self) -> Option<(Vote, Arc<StoredMembership>)> {
        let leading = self.as_leader(|server| (server.vote, Arc::clone(&server.membership_config)));
        // openraft publishes its state after it has responded to a candidate; the stored vote changes before
        // that.
        leading.filter(|(vote, _)| self.has_stored(vote))
    }

    /// Whether this node and these others are a quorum of every set of voters.
    fn is_quorum_with(&self, members: &StoredMembership, followers: &[NodeId]) -> bool {
        let confirms = |voter| voter == self.node || followers.contains(&voter);
        members.membership().get_joint_config().iter().all(|voters| is_quorum_of(voters, confirms))
    }

    fn has_stored(&self, vote: &Vote) -> bool {
        stored_vote(self.id, &self.log).is_ok_and(|stored| stored == Some(*vote))
    }

    /// Reads openraft's state if this node leads and has applied the first entry of its leadership, and so
    /// all earlier ones.
    fn as_leader<T>(&self, read: impl FnOnce(&ServerMetrics) -> T) -> Option<T> {
        if *self.stopping.borrow() != Stopping::No {
            return None;
        }
        let own = (*self.applied.own.borrow())?;
        let leads =
            |server: &ServerMetrics| server.state == ServerState::Leader && *server.vote.leader_id() == own;
        self.instance.server(|server| leads(server).then(|| read(server))).flatten()
    }
}
