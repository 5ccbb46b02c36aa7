//! Resets a replica that has committed entries which the other replicas lost.
//!
//! Memory groups and early entries commit before the sync. If a quorum loses power, it may elect a leader whose log ends before
//! entries that this replica has applied. Raft assumes that this cannot happen, and openraft does not check:
//! it takes any entry at a committed index to match the leader's. Such a replica has diverged. It stops
//! participating, discards everything but its vote, and catches up from the leader like a new member.
//!
//! A reset replica no longer knows what it acknowledged, so it has a vote floor: the start of the term of the
//! leader from which it diverged. Everything that was committed with its help is in that leader's log before
//! the floor, and so in every log that reaches the floor. Until its own log does, it votes only for such logs
//! and does not campaign.
//!
//! A node that is added to a group has a vote floor too. It may have been a member before and lost what it
//! acknowledged then, while a node that has been down since still counts it as a voter.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;

use levee_protocol::ids::GroupId;
use levee_storage::{EntryLog, Storage};

use crate::error::Error;
use crate::group::registry::{Groups, log_marker_row, mark_log_created};
use crate::group::{Group, GroupCore};
use crate::replication::codec::{self, Reader, Writer as _};
use crate::runtime::tasks::run_blocking;
use crate::types::{LogId, Vote, log_id, stored_log_id};

/// Persisted: first byte of the `log_marker_row` of a replica that was reset or added, until its log reaches the
/// vote floor. The floor follows this byte.
const VOTE_FLOOR_TAG: u8 = 2;

impl Groups {
    /// Waits until open groups have diverged, and returns each of them once. For a single caller, which
    /// resets them. Cancel safe.
    pub async fn wait_for_diverged(&self) -> BTreeSet<GroupId> {
        self.diverged_groups.take().await
    }

    /// Stops a diverged group and discards its data on this node. It keeps only the vote and a vote floor,
    /// which prevent voting twice or for a log that lacks entries that this replica helped to commit. The
    /// caller then reopens the group with a machine loaded after this call. Has no effect on a group that has
    /// not diverged.
    pub async fn reset(&self, id: GroupId) -> Result<(), Error> {
        let Some(group) = self.group(id) else { return Ok(()) };
        let Some(by) = group.0.election().diverged_from() else { return Ok(()) };
        self.close(id).await;
        let log = &group.0.log;
        // It may have voted since.
        let vote = stored_vote(id, log)?.filter(|vote| vote.leader_id() > by.leader_id()).unwrap_or(by);
        let row = encode_floor(&vote_floor(&by, log.last().map(log_id)));
        let vote = codec::encode_vote(&vote);
        run_blocking(|| self.storage.reset_group(id, vote, &log_marker_row(id), &row))?;
        Ok(())
    }
}

impl Group {
    /// Whether the leader's log conflicts with entries that are committed here, which can happen in memory
    /// groups and after early entries. Nothing is accepted from the leader until [`Groups::reset`].
    #[must_use]
    pub fn is_diverged(&self) -> bool {
        self.0.is_diverged()
    }
}

impl GroupCore {
    pub(crate) fn is_diverged(&self) -> bool {
        self.election().diverged_from().is_some()
    }

    /// Whether this replica has diverged, as shown by these entries of the leader or by earlier ones.
    pub(crate) fn detect_divergence<'a>(
        &self,
        vote: &Vote,
        ids: impl IntoIterator<Item = &'a LogId>,
    ) -> bool {
        if !self.may_diverge() {
            return false;
        }
        if self.is_diverged() {
            return true;
        }
        if !self.log.is_contradicted_by(ids.into_iter().map(stored_log_id)) {
            return false;
        }
        // A replaced leader's log proves nothing; the response notifies it of the newer vote.
        let is_newest = self.is_newest(vote);
        if is_newest {
            self.mark_diverged(vote);
        }
        is_newest
    }

    /// Whether this replica has not voted for a later leader than that of `vote`.
    pub(crate) fn is_newest(&self, vote: &Vote) -> bool {
        let newest = stored_vote(self.id, &self.log).ok().flatten();
        newest.is_none_or(|newest| newest.leader_id() <= vote.leader_id())
    }

    /// Marks this replica as diverged: the leader of `vote` lacks entries that are committed here.
    pub(crate) fn mark_diverged(&self, vote: &Vote) {
        if !self.election.lock().on_diverged(*vote) {
            return;
        }
        tracing::warn!(
            group = %self.id,
            leader = %vote.leader_id().node_id,
            committed = ?self.log.committed().map(|id| id.index),
            "a quorum lost the unsynced end of this group's log, and the new leader lacks entries committed here; \
             resetting this replica and resyncing from the leader"
        );
        self.diverged_groups.add(self.id);
    }

    /// Whether this replica may vote for a candidate whose log ends at `last`.
    pub(crate) fn may_vote_for(&self, last: Option<&LogId>) -> bool {
        self.election().may_vote_for(last)
    }

    /// Whether this replica may campaign: its log is initialized and has every entry that it helped to
    /// commit.
    pub(crate) fn may_campaign(&self) -> bool {
        let last = self.log.last().map(log_id);
        !self.awaiting_first_append.load(Ordering::Acquire) && self.may_vote_for(last.as_ref())
    }

    /// Initializes a joining replica on first contact with a leader whose commit position is `committed`. The
    /// vote floor is stored with the first write.
    pub(crate) fn initialize_log(&self, leader: &Vote, committed: Option<LogId>) {
        let floor = vote_floor(leader, committed);
        self.log.mark_with_first_write(&log_marker_row(self.id), &encode_floor(&floor));
        self.election.lock().on_joined(floor);
        self.awaiting_first_append.store(false, Ordering::Release);
    }

    /// Removes the vote floor once the log reaches it. The change is stored with the next write.
    pub(crate) fn clear_vote_floor_if_reached(&self) {
        let last = self.log.last().map(log_id);
        if !self.election.lock().on_log_end(last) {
            return;
        }
        mark_log_created(&self.log, self.id);
        tracing::debug!(group = %self.id, "replica has caught up with the leader and votes normally");
    }
}

/// The start of the leader's term, or `reached` if that is later.
fn vote_floor(leader: &Vote, reached: Option<LogId>) -> LogId {
    let begun = LogId::new(*leader.leader_id(), 0);
    reached.map_or(begun, |reached| reached.max(begun))
}

/// Reads the vote floor of this node's replica; `None` if it has none.
pub(crate) fn read_floor(storage: &Storage, group: GroupId) -> Result<Option<LogId>, Error> {
    let row = storage.node_row(&log_marker_row(group))?;
    let Some((&VOTE_FLOOR_TAG, floor)) = row.as_deref().and_then(<[u8]>::split_first) else {
        return Ok(None);
    };
    let mut reader = Reader::new(floor);
    let floor = reader.log_id().and_then(|floor| reader.end().map(|()| floor));
    let corrupt = |_| {
        levee_storage::Error::Undecodable(format!("group {group}: the stored vote floor does not decode"))
    };
    Ok(Some(floor.map_err(corrupt)?))
}

pub(crate) fn encode_floor(floor: &LogId) -> Vec<u8> {
    let mut row = vec![VOTE_FLOOR_TAG];
    row.put_log_id(floor);
    row
}

pub(crate) fn stored_vote(group: GroupId, log: &EntryLog) -> Result<Option<Vote>, Error> {
    let vote = log.vote().map(|vote| codec::decode_vote(&vote)).transpose();
    Ok(vote.map_err(|_| {
        levee_storage::Error::Undecodable(format!("group {group}: the stored vote does not decode"))
    })?)
}
