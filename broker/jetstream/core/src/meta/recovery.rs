//! Applies a recovery from a lost quorum: the lost nodes leave, and their streams continue on the survivors.

use std::collections::{BTreeMap, BTreeSet};

use levee_protocol::command::meta::{Move, StreamAssignment};
use levee_protocol::ids::{GroupId, NodeId};
use levee_protocol::time::Timestamp;

use super::{MetaMachine, MetaReply};
use crate::old_rules::Rules;

/// Added to every revision. A stream's log may have adopted revisions that only the lost nodes' meta logs had, and ignores an
/// assignment below them.
pub(crate) const REVISION_JUMP: u64 = 1 << 20;
/// Added instead to the revision of a stream that is to leave a gap. So the entry that begins its new history also leaves the gap.
pub(crate) const REVISION_JUMP_WITH_GAP: u64 = 1 << 36;

impl MetaMachine {
    /// A stream that has no holder stays assigned to the lost nodes, so that it is never silently replaced by an empty one.
    pub(super) fn recover(
        &mut self,
        now: Timestamp,
        lost: &[NodeId],
        holders: &BTreeMap<GroupId, Vec<NodeId>>,
        gaps: &BTreeSet<GroupId>,
    ) -> MetaReply {
        for node in lost {
            self.take_node(*node);
        }
        let streams: Vec<StreamAssignment> = self.all_streams().cloned().collect();
        for mut stream in streams {
            let moves_from = stream.moving.iter().flat_map(|moving| &moving.held_by);
            let is_affected = stream.replicas.iter().chain(moves_from).any(|node| lost.contains(node));
            if let Some(held_by) = holders.get(&stream.group).filter(|_| is_affected) {
                stream.replicas.retain(|node| !lost.contains(node));
                if stream.replicas.is_empty() {
                    stream.replicas.extend(held_by.iter().take(stream.config.replica_count()));
                }
                stream.moving = Some(Move { since: now, origin: None, held_by: held_by.clone() });
            }
            let has_gap = stream.level.recovers_with_gaps() && gaps.contains(&stream.group);
            stream.revision += if has_gap { REVISION_JUMP_WITH_GAP } else { REVISION_JUMP };
            self.replace_stream(stream);
        }
        MetaReply::Removed
    }
}
