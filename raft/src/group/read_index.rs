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
//! does not go through the leader's openraft instance, and it leaves quiesced replicas quiesced.

use std::time::Duration;

use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use levee_protocol::ids::NodeId;
use openraft::ServerState;
use tokio::time::{Instant, timeout_at};

use crate::error::Error;
use crate::group::reset::stored_vote;
use crate::group::{Group, GroupCore, Stopping};
use crate::quiesce::instance::ServerMetrics;
use crate::replication::network::Link;
use crate::types::{AppendRequest, Vote, is_quorum_of};

/// How long a round waits for the preferred followers before it probes the other voters too.
const HEDGE_AFTER: Duration = Duration::from_millis(5);
/// One round in this many probes all voters at once, to find out which are the fastest.
const PROBE_ALL_EVERY: u32 = 64;

/// Runs the quorum rounds of one group's reads. One round serves all reads that arrived before it began.
#[derive(Debug, Default)]
pub struct ReadIndex {
    /// The followers that completed the last quorum. Only these are probed at first.
    preferred: Vec<NodeId>,
    rounds: u32,
}

impl ReadIndex {
    /// Returns when this node's machine is known to hold every write that any leader acknowledged before the
    /// call. Fails if this node does not lead, or no quorum confirms that within
    /// [`quorum_lost_after`](crate::Config::quorum_lost_after).
    pub async fn confirm(&mut self, group: &Group) -> Result<(), Error> {
        let core = &group.0;
        let leading = core.as_leader(|server| (server.vote, server.membership_config.clone()));
        // openraft publishes its state after it has responded to a candidate; the stored vote changes before
        // that.
        let Some((vote, members)) = leading.filter(|(vote, _)| core.has_stored(vote)) else {
            return Err(Error::NotLeader { group: core.id, leader: core.leadership.borrow().leader });
        };
        let is_quorum = |followers: &[NodeId]| {
            let confirms = |voter| voter == core.node || followers.contains(&voter);
            members.membership().get_joint_config().iter().all(|voters| is_quorum_of(voters, confirms))
        };
        let probe = |voter| {
            let request = AppendRequest { vote, prev_log_id: None, leader_commit: None, entries: Vec::new() };
            Link::new(&core.instance.network, voter).append(request).map(move |response| (voter, response))
        };

        let mut spare: Vec<NodeId> = members.voter_ids().filter(|voter| *voter != core.node).collect();
        let mut responses = FuturesUnordered::new();
        if self.rounds.is_multiple_of(PROBE_ALL_EVERY) || !is_quorum(&self.preferred) {
            responses.extend(spare.drain(..).map(probe));
        } else {
            responses.extend(spare.extract_if(.., |voter| self.preferred.contains(voter)).map(probe));
        }
        self.rounds = self.rounds.wrapping_add(1);

        let (begun, mut confirmed) = (Instant::now(), Vec::new());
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
        self.preferred = confirmed;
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
