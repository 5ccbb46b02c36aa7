//! Rebuilds a replica that has lost stored state (broker/design/recovery.md).
//!
//! 1. [`Groups::mark_lost`] closes the replica and records the loss. It cannot be opened, so it neither votes
//!    nor acknowledges anything. Its data stays.
//! 2. [`Groups::prepare_rebuild`] asks the other replicas for their votes and logs ([`survey`]). If those
//!    bound what this replica may have promised ([`bounds`]), one synced write replaces its data with a vote
//!    and a vote floor.
//! 3. It is opened like a [reset](crate::group::reset) replica, and the leader catches it up.
//!
//! A crash leaves the replica in one of these states, and each is safe.

mod bounds;
pub(crate) mod survey;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use levee_protocol::ids::{GroupId, NodeId};
use levee_storage::{LogId as StoredLogId, Storage};
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::error::Error;
use crate::group::registry::{Groups, log_marker_row};
use crate::group::reset::{encode_floor, read_floor, stored_vote};
use crate::group::{Group, GroupCore, Stopping};
use crate::rebuild::bounds::Bounds;
use crate::replication::codec::{self, Malformed, Reader, Writer as _};
use crate::runtime::tasks::{run_blocking, spawn};
use crate::store::state_machine::read_applied_row;
use crate::types::{Vote, log_id};

/// Persisted: first byte of the `log_marker_row` of a replica that has lost state. Its vote and last log id
/// follow if they are known.
const LOST_TAG: u8 = 3;
/// Interval at which an emptied replica prompts the leader, which may have no other reason to contact it.
const PROMPT_INTERVAL: Duration = Duration::from_millis(250);

/// The vote and the end of the log of a replica that has lost other state. Neither may be older than anything
/// that the replica ever sent.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Remembered {
    /// The vote, as stored.
    pub vote: Vec<u8>,
    /// The last entry.
    pub last: StoredLogId,
}

/// Why a replica cannot be rebuilt now. Nothing was discarded.
#[derive(Debug, thiserror::Error)]
pub enum RebuildError {
    /// No other replica votes in the group.
    #[error("no other replica has the data")]
    OnlyCopy,
    /// These nodes are down, or do not have the group open.
    #[error("servers {0:?} have not reported their logs")]
    Unanswered(BTreeSet<NodeId>),
    /// These nodes have lost state too, and the remaining logs may lack committed entries.
    #[error("servers {0:?} have lost state too, and no remaining log is known to be complete")]
    NoCompleteLog(BTreeSet<NodeId>),
    /// The store failed.
    #[error(transparent)]
    Failed(#[from] Error),
}

/// The rebuilds of a node.
#[derive(Debug, Default)]
pub(crate) struct Rebuilds {
    /// Requested rebuilds and their causes.
    requests: Mutex<BTreeMap<GroupId, String>>,
    requested: Notify,
    /// The peers of replicas that were emptied and are not open yet.
    prepared: Mutex<BTreeMap<GroupId, BTreeSet<NodeId>>>,
}

/// What a replica's marker row says about a loss.
pub(crate) enum Loss {
    /// Its vote and the end of its log are known.
    Bounded(Bounds),
    /// It may have promised anything.
    Unbounded,
}

impl Groups {
    /// Requests that this node's replica is rebuilt from its peers. `cause` is for the operator. Does not
    /// block, and repeated requests are merged.
    pub fn request_rebuild(&self, id: GroupId, cause: &str) {
        self.rebuilds.requests.lock().entry(id).or_insert_with(|| cause.to_owned());
        self.rebuilds.requested.notify_one();
    }

    /// Waits for requests and returns their causes. For a single caller, which carries them out. Cancel safe.
    pub async fn wait_for_rebuild_requests(&self) -> BTreeMap<GroupId, String> {
        loop {
            let requests = std::mem::take(&mut *self.rebuilds.requests.lock());
            if !requests.is_empty() {
                return requests;
            }
            self.rebuilds.requested.notified().await;
        }
    }

    /// Closes a replica and records durably that it has lost state. It cannot be opened until
    /// [`prepare_rebuild`](Self::prepare_rebuild) has succeeded. An open replica has its vote and last entry
    /// in memory; `remembered` is for one that is not open. Must not run while the group is being opened.
    pub async fn mark_lost(&self, id: GroupId, remembered: Option<Remembered>) -> Result<(), Error> {
        let bounds = match self.group(id) {
            Some(group) => {
                group.prepare_removal();
                self.close(id).await;
                group.0.bounds()
            }
            None => remembered.and_then(|remembered| self.stored_bounds(id, &remembered)),
        };
        let mut row = vec![LOST_TAG];
        if let Some(Bounds { vote, last }) = bounds {
            row.put_vote(&vote);
            row.put_log_id(&last);
        }
        run_blocking(|| {
            // Any access makes the store list the group, so that the marker is removed with its stream.
            let _ = read_applied_row(&self.storage, id);
            Ok(self.storage.put_node_row(&log_marker_row(id), &row)?)
        })
    }

    /// Combines the rows that survived with the marker, which covers what an earlier loss or reset removed.
    fn stored_bounds(&self, id: GroupId, remembered: &Remembered) -> Option<Bounds> {
        match read_loss(&self.storage, id).ok()? {
            Some(Loss::Bounded(bounds)) => Some(bounds),
            Some(Loss::Unbounded) => None,
            None => {
                let last = Some(log_id(remembered.last)).max(read_floor(&self.storage, id).ok()?)?;
                Some(Bounds { vote: codec::decode_vote(&remembered.vote).ok()?, last })
            }
        }
    }

    /// Whether the replica is marked as lost and not yet prepared for its rebuild.
    pub fn is_lost(&self, id: GroupId) -> Result<bool, Error> {
        Ok(read_loss(&self.storage, id)?.is_some())
    }

    /// Discards the data of a lost replica, if the other replicas prove that it can be rebuilt safely. The
    /// caller then opens the group with a machine loaded after this call, or retries later. `peers` are the
    /// nodes that may hold the group; their responses name any other voters. Does nothing unless the replica
    /// is marked as lost.
    pub async fn prepare_rebuild(&self, id: GroupId, peers: &BTreeSet<NodeId>) -> Result<(), RebuildError> {
        let own = match read_loss(&self.storage, id)? {
            Some(Loss::Bounded(bounds)) => Some(bounds),
            Some(Loss::Unbounded) => None,
            None => return Ok(()),
        };
        let mut reports = BTreeMap::new();
        let mut unasked: BTreeSet<NodeId> =
            peers.iter().copied().filter(|peer| *peer != self.node()).collect();
        while !unasked.is_empty() {
            reports.extend(self.survey(id, &unasked).await);
            unasked = bounds::voters(&reports);
            unasked.retain(|voter| *voter != self.node() && !reports.contains_key(voter));
        }
        let Bounds { vote, last } = bounds::derive(self.node(), own, &reports)?;
        // Not committed: if the vote is this node's own, it must not take itself for the leader.
        let vote = codec::encode_vote(&Vote::new(vote.leader_id().term, vote.leader_id().node_id));
        run_blocking(|| self.storage.reset_group(id, vote, &log_marker_row(id), &encode_floor(&last)))
            .map_err(Error::from)?;
        self.rebuilds.prepared.lock().insert(id, reports.into_keys().collect());
        Ok(())
    }

    /// Prompts the leader of a replica that was just emptied and opened, until the replica has reached its
    /// vote floor. After a restart the leader notices the new process instead.
    pub(crate) fn prompt_leader(&self, core: &Arc<GroupCore>) {
        let Some(peers) = self.rebuilds.prepared.lock().remove(&core.id) else { return };
        let (core, transport) = (Arc::downgrade(core), Arc::clone(&self.transport));
        spawn("prompting the leader", async move {
            while let Some(core) = core.upgrade() {
                core.clear_vote_floor_if_reached();
                let is_done = core.election().vote_floor().is_none() && Group(Arc::clone(&core)).is_current();
                if is_done || *core.stopping.borrow() != Stopping::No {
                    return;
                }
                peers.iter().for_each(|peer| survey::prompt(transport.as_ref(), core.id, *peer));
                drop(core);
                tokio::time::sleep(PROMPT_INTERVAL).await;
            }
        });
    }
}

impl Group {
    /// Whether this replica was emptied or added, and its log has not reached its vote floor yet.
    #[must_use]
    pub fn is_below_vote_floor(&self) -> bool {
        !self.0.may_campaign()
    }
}

impl GroupCore {
    /// The bounds of what this replica has promised; `None` if it has no log and no floor.
    fn bounds(&self) -> Option<Bounds> {
        // The floor first: it is cleared only once the log has reached it.
        let floor = self.election().vote_floor();
        let last = self.log.last().map(log_id).max(floor)?;
        // A founder has no vote before the first election.
        let vote = stored_vote(self.id, &self.log).ok()?.unwrap_or_else(|| Vote::new(0, self.node));
        Some(Bounds { vote, last })
    }
}

/// Reads the loss that is recorded for a replica, if any.
pub(crate) fn read_loss(storage: &Storage, group: GroupId) -> Result<Option<Loss>, Error> {
    let row = storage.node_row(&log_marker_row(group))?;
    let Some((&LOST_TAG, rest)) = row.as_deref().and_then(<[u8]>::split_first) else { return Ok(None) };
    let mut reader = Reader::new(rest);
    let mut read = || Ok::<_, Malformed>(Bounds { vote: reader.vote()?, last: reader.log_id()? });
    Ok(Some(read().map_or(Loss::Unbounded, Loss::Bounded)))
}
