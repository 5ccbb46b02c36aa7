//! Chooses offline nodes for the replicas that the online ones cannot hold.
//!
//! The meta leader does this before it proposes, and lists the chosen nodes in the command along with the online
//! ones. It chooses no more than are missing, so applying the command uses them all, by unchanged rules.

use levee_protocol::api::StreamConfig;
use levee_protocol::command::meta::StreamAssignment;
use levee_protocol::ids::NodeId;

use super::{MetaMachine, placement};

/// The cluster has enough suitable nodes for a stream, but too many of them are offline.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct TooFewOnline;

impl MetaMachine {
    /// The `offline` nodes that a new stream needs. None if the `online` ones suffice, or if all together do not.
    pub fn offline_for_create(
        &self,
        config: &StreamConfig,
        online: &[NodeId],
        offline: &[NodeId],
    ) -> Result<Vec<NodeId>, TooFewOnline> {
        let (count, chosen) = (config.replica_count(), self.choose_offline(config, &[], online, offline));
        if chosen.is_empty() || 2 * (count - chosen.len()) > count { Ok(chosen) } else { Err(TooFewOnline) }
    }

    /// The `offline` nodes that an update needs, if it adds replicas and moves none.
    ///
    /// An added replica votes only once it has caught up. So the online replicas must be so many that their own
    /// quorum is as large as that of all: two of three, or four of five.
    pub fn offline_for_update(
        &self,
        existing: &StreamAssignment,
        config: &StreamConfig,
        online: &[NodeId],
        offline: &[NodeId],
    ) -> Result<Vec<NodeId>, TooFewOnline> {
        let tags = config.placement.as_ref().map_or(&[][..], |placement| &placement.tags);
        let only_grows = config.replica_count() > existing.config.replica_count()
            && existing.moving.is_none()
            && existing.replicas.iter().all(|node| self.has_tags(*node, tags));
        if !only_grows {
            return Ok(Vec::new());
        }
        let chosen = self.choose_offline(config, &existing.replicas, online, offline);
        let down = chosen.len() + existing.replicas.iter().filter(|node| !online.contains(node)).count();
        let count = config.replica_count();
        if chosen.is_empty() || (count - down) / 2 == count / 2 { Ok(chosen) } else { Err(TooFewOnline) }
    }

    /// Completes `held` with online nodes first, and returns the offline ones that it takes after those.
    fn choose_offline(
        &self,
        config: &StreamConfig,
        held: &[NodeId],
        online: &[NodeId],
        offline: &[NodeId],
    ) -> Vec<NodeId> {
        let count = config.replica_count();
        let extend = |chosen, nodes: &[NodeId]| {
            placement::extend(
                chosen,
                count,
                &self.candidates(config.placement.as_ref(), nodes),
                &self.placement_load(),
            )
        };
        let without_offline = extend(held.to_vec(), online);
        let first_offline = without_offline.len();
        let mut all = extend(without_offline, offline);
        if all.len() < count { Vec::new() } else { all.split_off(first_offline) }
    }
}
