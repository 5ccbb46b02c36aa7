//! The members of a queue group that match a subject, and the draw among them (broker/design/routing.md).

use levee_runtime::rng::Rng;

use crate::leaf::route::LeafMembers;
use crate::route::Target;

/// All members of a queue group that match; one of them gets the message.
#[derive(Default)]
pub struct QueueGroup {
    /// The group's name.
    pub name: Box<[u8]>,
    /// Its members on this node.
    pub members: Vec<Target>,
    /// Peers with members. It is empty for a message from a peer or a hub, which has been drawn already.
    pub remote: Vec<RemoteMembers>,
    pub(crate) behind_leaves: Vec<LeafMembers>,
    /// The nearest other cluster with members, as an index into the route's links. It is the last choice.
    pub(crate) cluster: Option<u32>,
    /// While a message is staged: the slot of the peer that gets it for this group.
    pub(crate) picked_peer: Option<u32>,
    /// While a message is staged: the link among the route's that gets it for this group.
    pub(crate) picked_leaf: Option<u32>,
}

/// A peer with members of a queue group.
pub struct RemoteMembers {
    /// The peer's slot in the stage.
    pub slot: u32,
    pub(crate) weight: u32,
}

/// The outcome of a draw.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Drawn {
    /// An index into [`QueueGroup::members`].
    Member(usize),
    /// A peer's slot in the stage.
    Peer(u32),
}

impl QueueGroup {
    /// Draws one of the members in the cluster, each with the same chance. Only the peers whose slot `is_eligible` accepts count.
    #[inline]
    pub(crate) fn draw(&self, rng: &mut Rng, is_eligible: impl Fn(u32) -> bool) -> Option<Drawn> {
        self.draw_among(self.members.len(), rng, is_eligible)
    }

    /// Like [`Self::draw`], without the members on this node.
    pub(crate) fn draw_peer(&self, rng: &mut Rng, is_eligible: impl Fn(u32) -> bool) -> Option<u32> {
        match self.draw_among(0, rng, is_eligible)? {
            Drawn::Peer(slot) => Some(slot),
            Drawn::Member(_) => None,
        }
    }

    #[inline]
    fn draw_among(&self, local: usize, rng: &mut Rng, is_eligible: impl Fn(u32) -> bool) -> Option<Drawn> {
        let mut peers = self.remote.iter().filter(|peer| is_eligible(peer.slot));
        let total = local + peers.clone().map(|peer| peer.weight as usize).sum::<usize>();
        let drawn = if total > 1 { rng.below(total) } else { 0 };
        if drawn < local {
            return Some(Drawn::Member(drawn));
        }
        let mut passed = local;
        let peer = peers.find(|peer| {
            passed += peer.weight as usize;
            drawn < passed
        });
        peer.map(|peer| Drawn::Peer(peer.slot))
    }

    /// Draws now, and drops the other members in the cluster.
    pub(crate) fn keep_one(&mut self, rng: &mut Rng) {
        match self.draw(rng, |_| true) {
            Some(Drawn::Member(at)) => {
                self.members = vec![self.members.swap_remove(at)];
                self.remote.clear();
            }
            Some(Drawn::Peer(slot)) => {
                self.members.clear();
                self.remote.retain(|peer| peer.slot == slot);
            }
            None => {}
        }
    }
}
