//! Hot path: stages messages for leaf links. One copy per link, and no allocation.

use super::{MESSAGE_BYTES_USUAL, Recipients, SLOT_BYTES_USUAL, Stage, Staged, touch};
use crate::leaf::encode;
use crate::leaf::route::{LeafMembers, Via};
use crate::route::{QueueGroup, Route};

impl Stage {
    /// Picks among the members of a group that are behind links, by weight. A link of this node is noted in the group,
    /// for [`Self::deliver_to_leaves`].
    pub(super) fn pick_behind_leaf(&mut self, group: &mut QueueGroup) -> Option<Via> {
        let origin = self.origin;
        let weight =
            |members: &LeafMembers| if members.origin == origin { 0 } else { members.weight as usize };
        let total: usize = group.behind_leaves.iter().map(weight).sum();
        if total == 0 {
            return None;
        }
        let mut drawn = self.rng.below(total);
        let picked = group.behind_leaves.iter().find(|members| {
            let is_picked = drawn < weight(members);
            drawn = drawn.saturating_sub(weight(members));
            is_picked
        })?;
        if let Via::Leaf(at) = picked.via {
            group.picked_leaf = Some(at);
        }
        Some(picked.via)
    }

    /// Stages a message for the links that have plain subscribers or a picked group. Returns the number of copies.
    pub(super) fn deliver_to_leaves(
        &mut self,
        route: &mut Route,
        staged: &Staged<'_>,
        wanted: Recipients<'_>,
    ) -> usize {
        let is_for_plain = !matches!(wanted, Recipients::Named { plain: false, .. });
        let mut copies = 0;
        for (at, leaf) in (0..).zip(&route.leaves) {
            let picked = route.queues.iter().filter(|group| group.picked_leaf == Some(at));
            let is_wanted = (is_for_plain && leaf.is_plain) || picked.clone().next().is_some();
            // Routes of a peer's messages are shared by all origins, so the origin is checked for each message.
            if !is_wanted || leaf.end.origin == self.origin {
                continue;
            }
            let slot = &mut self.slots[leaf.slot as usize];
            if slot.bytes.len() > SLOT_BYTES_USUAL && slot.cut_off_if_overrun() {
                continue;
            }
            let message = &staged.message;
            let header = if leaf.headers { message.header } else { &[] };
            slot.tally.msgs += 1;
            slot.tally.bytes += (header.len() + message.payload.len()) as u64;
            if let Some(responses) = leaf.end.responses.as_ref().filter(|_| !message.reply.is_empty()) {
                responses.record_request(message.reply);
            }
            let out = touch(slot, leaf.slot, &mut self.dirty, &mut self.pool);
            let before = out.len();
            encode::message(out, staged, header, picked.map(|group| &*group.name));
            let written = out.len() - before;
            if written > MESSAGE_BYTES_USUAL {
                slot.to.outbound.allow_large_message(written);
            }
            self.staged += written;
            copies += 1;
        }
        for group in &mut route.queues {
            group.picked_leaf = None;
        }
        copies
    }
}
