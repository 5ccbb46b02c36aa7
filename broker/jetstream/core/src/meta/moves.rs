//! Moves replicas between nodes: on request, when a node is removed, or when a new node can hold a missing
//! replica.
//!
//! A stream moves only while a quorum of its current or target nodes is alive, because they copy its data to
//! the new node. Otherwise it stays on the nodes that have its messages.

use levee_protocol::api::{ApiError, StorageType};
use levee_protocol::command::meta::{Move, MoveOrigin, StreamAssignment};
use levee_protocol::ids::{AccountName, GroupId, NodeId, StreamName};
use levee_protocol::time::Timestamp;

use super::streams::no_suitable_peers;
use super::{MetaMachine, MetaReply, placement};
use crate::old_rules::Rules;

impl MetaMachine {
    pub(super) fn move_replica(
        &mut self,
        now: Timestamp,
        account: &AccountName,
        name: &StreamName,
        from: NodeId,
        alive: &[NodeId],
    ) -> Result<MetaReply, ApiError> {
        let existing = self.visible_stream(account, name)?.clone();
        if !existing.replicas.contains(&from) {
            return Err(ApiError::peer_not_member());
        }
        let replicas = self.replacement(&existing, from, alive).ok_or_else(ApiError::peer_remap_failed)?;
        Ok(self.place(now, existing, replicas))
    }

    /// Moves one replica to another node. The move can be cancelled until it completes.
    pub(super) fn move_stream(
        &mut self,
        now: Timestamp,
        account: &AccountName,
        name: &StreamName,
        from: Option<NodeId>,
        tags: &[String],
        alive: &[NodeId],
    ) -> Result<MetaReply, ApiError> {
        let existing = self.visible_stream(account, name)?;
        let from = from.or_else(|| existing.replicas.last().copied());
        let from =
            from.filter(|from| existing.replicas.contains(from)).ok_or_else(ApiError::peer_not_member)?;
        let mut placement = existing.config.placement.clone().unwrap_or_default();
        placement.tags.extend_from_slice(tags);
        let others: Vec<NodeId> = alive.iter().copied().filter(|node| *node != from).collect();
        let candidates = self.candidates(Some(&placement), &others);
        let refused = no_suitable_peers(&candidates);
        let replicas = placement::replace(&existing.replicas, from, candidates, &self.placement_load());
        let replicas = replicas.filter(|_| has_live_quorum(existing, alive)).ok_or(refused)?;
        check_not_moving(existing)?;
        let mut assignment = existing.clone();
        assignment.moving = Some(requested_move(now, existing));
        assignment.replicas = replicas;
        Ok(self.changed(existing.replicas.clone(), assignment))
    }

    pub(super) fn cancel_move(
        &mut self,
        account: &AccountName,
        name: &StreamName,
    ) -> Result<MetaReply, ApiError> {
        let existing = self.visible_stream(account, name)?;
        let origin = existing.moving.as_ref().and_then(|moving| moving.origin.clone());
        let origin = origin.ok_or_else(ApiError::reconfiguration_not_in_progress)?;
        let mut assignment = existing.clone();
        assignment.config.num_replicas = origin.num_replicas;
        assignment.config.placement = origin.placement;
        // Nodes that were removed meanwhile are not restored.
        assignment.replicas = origin.replicas;
        assignment.replicas.retain(|node| !self.removed.contains(node));
        if assignment.replicas.is_empty() {
            return Err(ApiError::no_suitable_peers("the servers that held the stream were removed"));
        }
        Ok(self.changed(existing.replicas.clone(), assignment))
    }

    pub(super) fn end_move(&mut self, group: GroupId, replicas: &[NodeId]) -> MetaReply {
        let arrived = self.stream_of_group(group).filter(|stream| stream.replicas == replicas);
        if let Some(mut assignment) = arrived.cloned() {
            assignment.moving = None;
            self.replace_stream(assignment);
        }
        MetaReply::MoveEnded
    }

    pub(super) fn evacuate(&mut self, now: Timestamp, node: NodeId, alive: &[NodeId]) -> MetaReply {
        if self.level.drains_last() && self.node(node).is_some() {
            self.set_drained(node, true);
        }
        for assignment in self.held_by(node) {
            if let Some(replicas) = self.replacement(&assignment, node, alive) {
                self.place(now, assignment, replicas);
            }
        }
        MetaReply::Evacuated
    }

    /// The streams whose messages only this node has, and which its removal would not bring to another.
    #[must_use]
    pub fn lost_with(&self, node: NodeId, alive: &[NodeId]) -> Vec<&StreamAssignment> {
        let is_lost = |stream: &&StreamAssignment| {
            if alive.contains(&node) {
                stream.replicas == [node] && self.replacement(stream, node, alive).is_none()
            } else {
                // The messages of a memory stream have gone with the process.
                stream.config.storage == StorageType::File
            }
        };
        let only_there = self.all_streams().filter(|stream| holders(stream) == [node] && !stream.restoring);
        only_there.filter(is_lost).collect()
    }

    /// Removes a node. A stream without a replacement node loses one replica, but never its last: that one
    /// stays assigned to the removed node, which has the only copy of the data.
    pub(super) fn remove_node(&mut self, now: Timestamp, node: NodeId, alive: &[NodeId]) -> MetaReply {
        if !self.take_node(node) {
            return MetaReply::Removed;
        }
        for assignment in self.held_by(node) {
            if let Some(replicas) = self.replacement(&assignment, node, alive) {
                self.place(now, assignment, replicas);
            } else if assignment.replicas.len() > 1 && has_live_quorum(&assignment, alive) {
                let others = assignment.replicas.iter().copied().filter(|other| *other != node).collect();
                self.place(now, assignment, others);
            } else {
                self.under_replicated.insert(assignment.group);
            }
        }
        MetaReply::Removed
    }

    /// Whether a [`FillUp`](levee_protocol::command::MetaCommand::FillUp) would change something.
    #[must_use]
    pub fn can_add_missing_replicas(&self, alive: &[NodeId]) -> bool {
        self.under_replicated.iter().any(|group| self.with_missing_replicas(*group, alive).is_some())
    }

    pub(super) fn add_missing_replicas(&mut self, now: Timestamp, alive: &[NodeId]) -> MetaReply {
        for group in self.under_replicated.clone() {
            if let Some((assignment, replicas)) = self.with_missing_replicas(group, alive) {
                self.place(now, assignment, replicas);
            }
        }
        MetaReply::ReplicasAdded
    }

    /// Whether the stream has fewer replicas than it should, or one on a node that was removed.
    pub(super) fn lacks_replicas(&self, assignment: &StreamAssignment) -> bool {
        assignment.replicas.len() < assignment.config.replica_count()
            || assignment.replicas.iter().any(|node| self.removed.contains(node))
    }

    fn with_missing_replicas(
        &self,
        group: GroupId,
        alive: &[NodeId],
    ) -> Option<(StreamAssignment, Vec<NodeId>)> {
        let assignment =
            self.stream_of_group(group).filter(|assignment| has_live_quorum(assignment, alive))?;
        let candidates = self.candidates(assignment.config.placement.as_ref(), alive);
        let is_here = |node: &NodeId| !self.removed.contains(node);
        let stay: Vec<NodeId> = assignment.replicas.iter().copied().filter(is_here).collect();
        let replicas =
            placement::extend(stay, assignment.config.replica_count(), &candidates, &self.placement_load());
        let is_better = replicas != assignment.replicas && !replicas.is_empty();
        is_better.then(|| (assignment.clone(), replicas))
    }

    fn replacement(
        &self,
        assignment: &StreamAssignment,
        goes: NodeId,
        alive: &[NodeId],
    ) -> Option<Vec<NodeId>> {
        let candidates = self.candidates(assignment.config.placement.as_ref(), alive);
        let replicas = placement::replace(&assignment.replicas, goes, candidates, &self.placement_load())?;
        has_live_quorum(assignment, alive).then_some(replicas)
    }

    fn held_by(&self, node: NodeId) -> Vec<StreamAssignment> {
        self.all_streams().filter(|assignment| assignment.replicas.contains(&node)).cloned().collect()
    }

    /// Returns a stream that is visible to clients, that is, not being restored.
    pub(super) fn visible_stream(
        &self,
        account: &AccountName,
        name: &StreamName,
    ) -> Result<&StreamAssignment, ApiError> {
        let existing = self.stream(account, name).filter(|existing| !existing.restoring);
        existing.ok_or_else(ApiError::stream_not_found)
    }

    /// Assigns the stream to `replicas`, superseding any move in progress.
    pub(super) fn place(
        &mut self,
        now: Timestamp,
        mut assignment: StreamAssignment,
        replicas: Vec<NodeId>,
    ) -> MetaReply {
        assignment.moving = Some(Move { since: now, origin: None, held_by: holders(&assignment).to_vec() });
        let replicas_before = std::mem::replace(&mut assignment.replicas, replicas);
        self.changed(replicas_before, assignment)
    }

    /// Stores an updated assignment with the next revision, and records the nodes that were added to it.
    pub(super) fn changed(
        &mut self,
        replicas_before: Vec<NodeId>,
        mut assignment: StreamAssignment,
    ) -> MetaReply {
        let is_new = |node: &NodeId| !replicas_before.contains(node);
        assignment.added.extend(assignment.replicas.iter().copied().filter(is_new));
        assignment.revision += 1;
        self.replace_stream(assignment.clone());
        MetaReply::Updated { assignment: Box::new(assignment), replicas_before }
    }
}

/// A user-requested move. Cancelling it restores the current assignment.
pub(super) fn requested_move(now: Timestamp, assignment: &StreamAssignment) -> Move {
    let origin = MoveOrigin {
        replicas: assignment.replicas.clone(),
        num_replicas: assignment.config.num_replicas,
        placement: assignment.config.placement.clone(),
    };
    Move { since: now, origin: Some(origin), held_by: holders(assignment).to_vec() }
}

/// Rejects a move while a user-requested move or scaling is in progress. The replacement of a lost replica
/// does not block requests.
pub(super) fn check_not_moving(assignment: &StreamAssignment) -> Result<(), ApiError> {
    match assignment.moving.as_ref().and_then(|moving| moving.origin.as_ref()) {
        None => Ok(()),
        Some(origin) if origin.num_replicas != assignment.config.num_replicas => {
            Err(ApiError::reconfiguration_in_progress())
        }
        Some(_) => Err(ApiError::move_in_progress()),
    }
}

/// Whether a quorum is alive, either of the stream's assigned nodes or, during a move, of its previous nodes.
pub(super) fn has_live_quorum(assignment: &StreamAssignment, alive: &[NodeId]) -> bool {
    let is_carried =
        |nodes: &[NodeId]| 2 * nodes.iter().filter(|node| alive.contains(node)).count() > nodes.len();
    is_carried(&assignment.replicas) || is_carried(holders(assignment))
}

/// The nodes that are known to have the stream's data.
pub(super) fn holders(assignment: &StreamAssignment) -> &[NodeId] {
    assignment.moving.as_ref().map_or(&assignment.replicas, |moving| &moving.held_by)
}
