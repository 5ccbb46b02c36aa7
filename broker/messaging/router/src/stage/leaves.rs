//! Hot path: stages messages for leaf links and other clusters. One copy per link, and no allocation.

use levee_protocol::ids::AccountName;

use super::crossings::Capture;
use super::{MESSAGE_BYTES_USUAL, Recipients, SLOT_BYTES_USUAL, Stage, Staged, touch};
use crate::leaf::encode;
use crate::leaf::route::{LeafMembers, Via};
use crate::queue_group::QueueGroup;
use crate::route::Route;
use crate::super_cluster::is_importer_queue;
use crate::{MessageRef, repeat};

impl Stage {
    /// Picks among the members of a group that are behind links, by weight.
    pub(super) fn pick_behind_leaf(&mut self, group: &QueueGroup) -> Option<Via> {
        let origin = self.origin;
        let weight =
            |members: &LeafMembers| if origin.excludes(members.origin) { 0 } else { members.weight as usize };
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
        Some(picked.via)
    }

    /// Stages a message for the links that have plain subscribers, a picked group or a chosen service. Returns the number of copies.
    pub(super) fn deliver_to_leaves(
        &mut self,
        account: &AccountName,
        route: &mut Route,
        staged: &Staged<'_>,
        wanted: Recipients<'_>,
    ) -> usize {
        let is_for_plain = !matches!(wanted, Recipients::Named { plain: false, .. });
        let is_for_services = self.crossing.capture != Capture::None && !self.crossing.is_secondary_copy;
        let is_stored = self.crossing.capture == Capture::Importers;
        let mut copies = 0;
        for (at, leaf) in (0..).zip(&route.leaves) {
            let picked = route.queues.iter().filter(|group| group.picked_leaf == Some(at));
            let services =
                leaf.cluster.iter().filter(|_| is_for_services).flat_map(|cluster| &cluster.services);
            let services = services.filter(|service| !is_stored || is_importer_queue(&service.queue));
            let mut queues =
                services.map(|service| &*service.queue).chain(picked.map(|group| &*group.name)).peekable();
            let is_plain = leaf.is_plain && (leaf.needs_repeats || !repeat::is_repeat(staged));
            let is_wanted = (is_for_plain && is_plain) || queues.peek().is_some();
            // Routes of a peer's messages are shared by all origins, so the origin is checked for each message.
            if !is_wanted || self.origin.excludes(leaf.end.origin) {
                continue;
            }
            let to_cluster = match leaf.end.cluster.as_ref().zip(leaf.cluster.as_ref()) {
                Some((end, target)) => {
                    let is_reply_routed = self.inbox_age.is_recent(&target.table, staged.message.reply);
                    let Some(address) = target.address(end, staged, is_reply_routed) else { continue };
                    Some((end, address))
                }
                None => None,
            };
            let slot = &mut self.slots[leaf.slot as usize];
            if slot.bytes.len() > SLOT_BYTES_USUAL && slot.cut_off_if_overrun() {
                continue;
            }
            let message = &staged.message;
            let header = if leaf.headers { message.header } else { &[] };
            let traffic = MessageRef { header, ..*message }.traffic();
            slot.tally += traffic;
            if let Some(responses) = leaf.end.responses.as_ref().filter(|_| !message.reply.is_empty()) {
                responses.record_request(message.reply);
            }
            let out = touch(slot, leaf.slot, &mut self.dirty, &mut self.pool);
            let before = out.len();
            match to_cluster {
                Some((end, address)) => end.put_message(out, &address, staged, header, queues),
                None => encode::message(out, staged, header, queues),
            }
            let written = out.len() - before;
            if written > MESSAGE_BYTES_USUAL {
                slot.to.outbound.allow_large_message(written);
            }
            self.staged += written;
            let sent = &mut self.server_traffic(account).sent;
            *(if leaf.cluster.is_some() { &mut sent.clusters } else { &mut sent.leaves }) += traffic;
            copies += 1;
        }
        for group in &mut route.queues {
            group.picked_leaf = None;
        }
        copies
    }
}
