//! A group's leadership, as a watched value.
//!
//! `leading` is stricter than openraft's leader state at both ends. It begins when this leader has applied
//! the first entry of its own term, and so all earlier ones. It ends when the quorum has been unresponsive
//! for too long, even if no successor is known. If the same leader continues afterwards, it has applied
//! everything that it had proposed.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};

use levee_protocol::ids::NodeId;
use openraft::ServerState;
use openraft::async_runtime::WatchReceiver as _;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use crate::group::reset::stored_vote;
use crate::group::{GroupCore, Stopping};
use crate::quiesce::instance::ServerMetrics;
use crate::runtime::tasks::spawn;
use crate::types::{Fatal, LeaderId, Raft};

/// A group's leadership, as seen from this node.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct Leadership {
    /// The leader, if this node knows one.
    pub leader: Option<NodeId>,
    /// The leader's term. A term alone does not identify a leader.
    pub raft_term: u64,
    /// This node leads, and its machine holds everything that was committed before its term.
    pub leading: bool,
    /// This node is the leader but has lost its quorum.
    pub quorum_lost: bool,
    /// The number of times this node has become leader. A watcher can otherwise miss a gap between two
    /// leaderships.
    pub epoch: u64,
}

/// Publishes the leadership from an openraft instance's metrics, until the group stops or quiesces.
pub(crate) fn follow(core: &Arc<GroupCore>, raft: &Raft) -> JoinHandle<()> {
    let mut server = raft.server_metrics();
    let all = raft.metrics();
    let mut own = core.applied.own.subscribe();
    let mut majority = core.quorum_lost.subscribe();
    let core = Arc::downgrade(core);
    spawn("leadership", async move {
        loop {
            let seen = server.borrow_and_update().clone();
            let mut now = leadership(&seen, own.borrow_and_update().as_ref(), *majority.borrow_and_update());
            let Some(group) = core.upgrade() else { return };
            now.leading &= !group.election().has_resigned(now.raft_term);
            group.set_leadership(now);
            drop(group);
            tokio::select! {
                changed = server.wait_for(move |now| !is_same_state(now, &seen)) => if changed.is_err() { break },
                changed = own.changed() => if changed.is_err() { break },
                changed = majority.changed() => if changed.is_err() { break },
            }
        }
        let fatal = all.borrow_watched().running_state.clone().err();
        stopped(&core, fatal);
    })
}

/// Ignores the time of the leader's last contact, which changes with every append.
fn is_same_state(one: &ServerMetrics, other: &ServerMetrics) -> bool {
    let state = |server: &ServerMetrics| {
        let members = [&server.membership_config, &server.committed_membership_config];
        (server.vote, server.state, server.current_leader, members.map(|members| *members.log_id()))
    };
    state(one) == state(other)
}

fn stopped(core: &Weak<GroupCore>, fatal: Option<Fatal>) {
    let Some(group) = core.upgrade() else { return };
    if let Some(fatal) = fatal
        && *group.stopping.borrow() == Stopping::No
    {
        tracing::error!(group = %group.id, "the group stopped on this server and is unavailable here: {fatal}");
    }
    // The conflicting entries were not yet known to be committed when the leader's entries arrived.
    if group.may_diverge()
        && group.truncated_committed.load(Ordering::Acquire)
        && let Ok(Some(vote)) = stored_vote(group.id, &group.log)
    {
        group.mark_diverged(&vote);
    }
    group.mark_stopped();
}

impl GroupCore {
    /// Marks the group as stopped on this node and fails its pending proposals.
    pub(crate) fn mark_stopped(&self) {
        self.stopping.send_replace(Stopping::Stopped);
        self.set_leadership(Leadership::default());
        self.pending_proposals.release_all(None);
    }
}

fn leadership(server: &ServerMetrics, own: Option<&LeaderId>, majority_lost: bool) -> Leadership {
    let leader_id = server.vote.leader_id();
    let leads = server.state == ServerState::Leader;
    Leadership {
        leader: server.current_leader.filter(|_| !(leads && majority_lost)),
        raft_term: leader_id.term,
        leading: leads && !majority_lost && own == Some(leader_id),
        quorum_lost: leads && majority_lost,
        epoch: 0,
    }
}

pub(crate) fn channel() -> watch::Sender<Leadership> {
    watch::Sender::new(Leadership::default())
}
