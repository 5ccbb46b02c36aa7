//! Applies a recovery from a lost quorum: the lost nodes leave, and their streams continue on the survivors.

use std::collections::BTreeMap;

use levee_protocol::command::meta::{Move, StreamAssignment};
use levee_protocol::ids::{GroupId, NodeId};
use levee_protocol::time::Timestamp;

use super::{MetaMachine, MetaReply};

/// Added to every revision. A stream's log may have adopted revisions that only the lost nodes' meta logs had, and ignores an
/// assignment below them.
pub(crate) const REVISION_GAP: u64 = 1 << 20;

impl MetaMachine {
    /// A stream that has no holder stays assigned to the lost nodes, so that it is never silently replaced by an empty one.
    pub(super) fn recover(
        &mut self,
        now: Timestamp,
        lost: &[NodeId],
        holders: &BTreeMap<GroupId, Vec<NodeId>>,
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
            stream.revision += REVISION_GAP;
            self.replace_stream(stream);
        }
        MetaReply::Removed
    }
}
