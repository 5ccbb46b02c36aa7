//! The steps of a stream's rebuild. The reconciler runs them around the opening of the replica, so they never
//! overlap with another opening or with the removal of the stream.

use std::collections::BTreeSet;
use std::sync::Arc;

use levee_meta::nodes::Nodes;
use levee_protocol::command::meta::StreamAssignment;
use levee_protocol::ids::NodeId;
use levee_raft::{Error, RebuildError};
use levee_replica::stream::{Leader, Replica, StreamHost};
use levee_runtime::blocking::run_blocking;
use levee_runtime::tasks;

use super::status::Subject;
use super::{POLL_INTERVAL, TRANSFER_TIMEOUT, is_filled, is_loss, losses};
use crate::rebuild::Rebuilds;

/// What the reconciler does after [`prepare`].
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Next {
    /// It opens the replica, which is intact or has been emptied.
    Open,
    /// Nothing: the replica stays open.
    Keep,
    /// It retries later, because the replica is lost and cannot be rebuilt yet.
    Retry,
}

/// Acts on a request to rebuild the replica, and empties a lost replica if that is safe.
pub(crate) async fn prepare(rebuilds: &Rebuilds, assignment: &StreamAssignment) -> Result<Next, Error> {
    let group = assignment.group;
    if let Some(cause) = rebuilds.take_request(group)
        && !rebuilds.host.server.groups().is_lost(group)?
    {
        // An only copy serves what it can, for as long as the store lets it.
        if has_peers(&rebuilds.host.nodes, assignment)
            || run_blocking(|| rebuilds.host.server.storage().loss(group))?.is_some()
        {
            take_out_of_service(&rebuilds.host, assignment).await;
            losses::mark(rebuilds, group, &cause).await?;
        }
    }
    if !rebuilds.host.server.groups().is_lost(group)? {
        return Ok(if rebuilds.host.replica(group).is_some() { Next::Keep } else { Next::Open });
    }
    let subject = Subject::of(assignment);
    if has_peers(&rebuilds.host.nodes, assignment) {
        rebuilds.statuses.announce(group, &subject);
    }
    let _permit = rebuilds.surveys.acquire().await;
    match rebuilds.host.server.groups().prepare_rebuild(group, &holders(assignment)).await {
        Ok(()) => {
            // The replica was closed, so later requests were about the data that is now discarded.
            rebuilds.take_request(group);
            rebuilds.statuses.filling(group, &subject);
            Ok(Next::Open)
        }
        Err(RebuildError::Failed(error)) => Err(error),
        Err(blocked) => {
            rebuilds.statuses.blocked(rebuilds, group, &subject, &blocked);
            Ok(Next::Retry)
        }
    }
}

/// Requests a rebuild if the replica failed to open because it has lost state, and [`prepare`] would mark it.
pub(crate) fn request_if_lost(rebuilds: &Rebuilds, assignment: &StreamAssignment, error: &Error) {
    let is_refused_by_store = matches!(error, Error::Storage(levee_storage::Error::Lost(_)));
    if is_refused_by_store || (is_loss(error) && has_peers(&rebuilds.host.nodes, assignment)) {
        rebuilds.request(assignment.group, error.to_string());
    }
}

/// Whether the stream has replicas on other servers.
fn has_peers(nodes: &Nodes, assignment: &StreamAssignment) -> bool {
    holders(assignment).iter().any(|node| *node != nodes.node())
}

/// The servers that may hold a replica.
pub(super) fn holders(assignment: &StreamAssignment) -> BTreeSet<NodeId> {
    let earlier = assignment.moving.iter().flat_map(|moving| &moving.held_by);
    assignment.replicas.iter().chain(earlier).copied().collect()
}

/// Transfers the leadership, so that no publish fails, and unregisters the replica.
async fn take_out_of_service(host: &StreamHost, assignment: &StreamAssignment) {
    let Some(replica) = host.replica(assignment.group) else { return };
    let leads = replica.group().leadership().borrow().leading;
    let successor = replica.group().successor(|node| host.nodes.peers().is_connected(node));
    if let Some(to) = successor.filter(|_| leads) {
        let _ = tokio::time::timeout(TRANSFER_TIMEOUT, replica.transfer_leadership(to)).await;
    }
    host.replicas().remove(&replica, Leader::leadership_lost);
    let raft_term = replica.group().leadership().borrow().raft_term;
    if host.server.directory().leader(assignment.group) == Some(host.nodes.node()) {
        host.server.directory().leaderless(assignment.group, raft_term, host.nodes.node());
    }
}

/// Reports the progress of a replica that was just opened, if it is being rebuilt.
pub(crate) fn follow_progress(rebuilds: &Arc<Rebuilds>, replica: &Arc<Replica>) {
    let (id, subject) = (replica.group_id(), Subject::of(&replica.assignment()));
    if rebuilds.problem(id).is_none() {
        return;
    }
    let (rebuilds, replica) = (Arc::downgrade(rebuilds), Arc::downgrade(replica));
    tasks::spawn("progress of a rebuild", async move {
        while let Some((rebuilds, replica)) = rebuilds.upgrade().zip(replica.upgrade()) {
            if !rebuilds.host.replica(id).is_some_and(|open| Arc::ptr_eq(&open, &replica)) {
                return;
            }
            let statuses = &rebuilds.statuses;
            if is_filled(replica.group()) {
                return statuses.finish(id, &subject);
            }
            statuses.show_progress(replica.group(), &subject);
            drop((rebuilds, replica));
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    });
}
