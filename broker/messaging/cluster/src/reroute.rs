//! Sends on a queue group's message that no member here has taken, because the last one left before the sender learned of it,
//! or may not receive the subject (broker/design/routing.md).

use std::sync::Arc;

use levee_protocol::ids::NodeId;
use levee_router::peer_frames::Hop;
use levee_router::stage::{Stage, Staged};
use levee_router::table::{AccountTable, Interest};
use levee_runtime::rng::Rng;

use crate::Peers;

/// The nodes that had no taker for a message. Each hop adds one, so the message cannot circle.
pub(crate) struct Passed {
    /// As in [`Hop::Passed`].
    nodes: Vec<u8>,
}

impl Passed {
    /// Those of a message from the peer `from`, and this node. `None` if it may go no further.
    #[cold]
    pub(crate) fn after(hop: Hop<'_>, from: NodeId, peers: &Peers) -> Option<Self> {
        let earlier = match hop {
            Hop::First => from.0.to_le_bytes().to_vec(),
            Hop::Returnable => Vec::new(),
            Hop::Passed(nodes) => nodes.to_vec(),
            Hop::Last => return None,
        };
        Some(Self { nodes: [&earlier[..], &peers.node.0.to_le_bytes()].concat() })
    }

    /// Stages the message for one of the other nodes that have members of `queue`.
    pub(crate) fn send_on(&self, stage: &mut Stage, table: &AccountTable, staged: &Staged<'_>, queue: &[u8]) {
        let mut links = Vec::new();
        table.for_each_match(staged.to, |interest| {
            if let Interest::Remote(remote) = interest
                && *remote.queue == *queue
                && !self.contains(remote.link.node())
                && !remote.origin.is_same_leaf(stage.origin)
                && remote.link.is_connected()
            {
                links.push(Arc::clone(&remote.link));
            }
        });
        if !links.is_empty() {
            stage.reroute(
                &links[Rng::new().below(links.len())],
                &table.name,
                staged,
                queue,
                Hop::Passed(&self.nodes),
            );
        }
    }

    fn contains(&self, node: NodeId) -> bool {
        self.nodes.chunks(size_of::<u64>()).any(|id| *id == node.0.to_le_bytes())
    }
}
