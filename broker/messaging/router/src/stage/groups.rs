//! Hot path: stages a message for one member of each queue group, and for peers. One copy per peer, and no allocation.

use levee_protocol::ids::AccountName;

use super::{Recipients, Stage, Staged, admit, register_pending_flush, write};
use crate::leaf::route::Via;
use crate::outbound::Pressure;
use crate::peer_frames::Hop;
use crate::queue_group::{Drawn, QueueGroup};
use crate::route::Route;

impl Stage {
    /// Returns the number of copies.
    pub(super) fn deliver_to_groups_and_peers(
        &mut self,
        account: &AccountName,
        route: &mut Route,
        staged: &Staged<'_>,
        wanted: Recipients<'_>,
    ) -> usize {
        let mut copies = 0;
        for group in &mut route.queues {
            let named = match wanted {
                Recipients::All => 0,
                Recipients::Named { queues, .. } => {
                    let Some(place) = queues.iter().position(|name| **name == *group.name) else { continue };
                    1 << place.min(63)
                }
            };
            if self.deliver_here(group, staged) {
                copies += 1;
            } else if group.picked_peer.is_none() && !self.pick_elsewhere(group) {
                continue;
            }
            self.served |= named;
        }
        for target in &route.links {
            copies += self.deliver_to_peer(target.slot, account, staged, true, &mut route.queues);
        }
        for at in 0..route.queues.len() {
            if let Some(slot) = route.queues[at].picked_peer {
                copies += self.deliver_to_peer(slot, account, staged, false, &mut route.queues[at..]);
            }
        }
        if !route.leaves.is_empty() {
            copies += self.deliver_to_leaves(account, route, staged, wanted);
        }
        copies
    }

    /// Draws a member, and returns whether one on this node has taken the message. A peer is noted in the group instead.
    fn deliver_here(&mut self, group: &mut QueueGroup, staged: &Staged<'_>) -> bool {
        let first = match group.draw(&mut self.rng, |slot| self.links[slot as usize].to.is_responsive()) {
            Some(Drawn::Member(first)) => first,
            Some(Drawn::Peer(slot)) => {
                group.picked_peer = Some(slot);
                return false;
            }
            None => return false,
        };
        let (before, from_first) = group.members.split_at(first);
        // A member that cannot take it is passed over for the next.
        for member in from_first.iter().chain(before) {
            if member.skips(staged)
                || self.slots[member.slot as usize].to.outbound.pressure() == Pressure::Gone
            {
                continue;
            }
            register_pending_flush(&mut self.slots, &mut self.registered, member.slot, self.has_own);
            let Some(uncounted) = admit(&member.subscription, &mut self.ended) else { continue };
            if uncounted > 0 {
                member.subscription.count(uncounted);
            }
            self.staged += write(&mut self.slots, &mut self.dirty, &mut self.pool, member, staged);
            return true;
        }
        false
    }

    /// Notes in the group where its message goes if the draw has found no taker. False if this cluster and its leaves have none.
    fn pick_elsewhere(&mut self, group: &mut QueueGroup) -> bool {
        let link = |slot: u32| &self.links[slot as usize].to;
        // A silent peer may only be slow, so it is better than none.
        group.picked_peer = group
            .draw_peer(&mut self.rng, |slot| link(slot).is_responsive())
            .or_else(|| group.draw_peer(&mut self.rng, |slot| link(slot).is_connected()));
        if group.picked_peer.is_some() {
            return true;
        }
        match self.pick_behind_leaf(group) {
            Some(Via::Peer(slot)) => group.picked_peer = Some(slot),
            Some(Via::Leaf(at)) => group.picked_leaf = Some(at),
            None => {
                group.picked_leaf = group.cluster;
                return false;
            }
        }
        true
    }

    /// Stages one copy for a peer, which names the groups that have picked it, and clears their picks.
    fn deliver_to_peer(
        &mut self,
        slot: u32,
        account: &AccountName,
        staged: &Staged<'_>,
        plain: bool,
        groups: &mut [QueueGroup],
    ) -> usize {
        let picked = groups.iter().filter(|group| group.picked_peer == Some(slot));
        let has_own_members = picked.clone().any(|group| !group.members.is_empty());
        let hop = if has_own_members { Hop::Returnable } else { Hop::First };
        let copies = self.stage_for_peer(slot, account, staged, plain, picked.map(|group| &*group.name), hop);
        for group in groups {
            group.picked_peer.take_if(|picked| *picked == slot);
        }
        copies
    }
}
