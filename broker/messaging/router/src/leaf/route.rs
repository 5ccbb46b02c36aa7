//! The links among the destinations of a subject.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::{LeafEnd, Origin, Role};
use crate::route::{Route, RouteScope};
use crate::stage::Stage;
use crate::super_cluster::route::ClusterTarget;
use crate::table::{RemoteInterest, Subscription};
use crate::{Subscriber, repeat};

/// A link with interest in a subject. It gets one copy, however many of its subscriptions match.
pub struct LeafTarget {
    pub(crate) slot: u32,
    pub(crate) end: Arc<LeafEnd>,
    pub(crate) headers: bool,
    /// Whether it has plain subscribers. Otherwise it gets only the messages for which its queue group is picked.
    pub is_plain: bool,
    /// Whether one of those would miss an advisory without its repeat. A nats-server behind the link does not know the mark.
    pub(crate) needs_repeats: bool,
    pub(crate) cluster: Option<ClusterTarget>,
}

/// Members of a queue group behind a link. They get a message only if the cluster has no member of its own.
pub(crate) struct LeafMembers {
    pub(crate) via: Via,
    pub(crate) origin: Origin,
    pub(crate) weight: u32,
}

/// The way to members behind a link.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Via {
    /// A link of this node: an index into [`Route::leaves`].
    Leaf(u32),
    /// The node that has the link: its slot in the stage.
    Peer(u32),
}

impl Route {
    /// Adds a subscription of a link, if the publisher's messages on `subject` may cross it.
    pub(crate) fn add_leaf(
        &mut self,
        subscription: &Subscription,
        subject: &[u8],
        scope: RouteScope,
        stage: &mut Stage,
    ) {
        let Some(end) = &subscription.owner.leaf else { return };
        // A peer or another cluster has its own link to the hub, and hubs are not joined through their leaves.
        let is_second_hop =
            end.role == Role::Leaf && (scope.local_only || scope.from_hub || scope.from_cluster);
        if is_second_hop
            || end.origin == scope.origin
            || !subscription.is_open()
            || !end.rules.sends(subject, &subscription.queue)
        {
            return;
        }
        let at = self.leaf_target(&subscription.owner, end, stage);
        if subscription.queue.is_empty() {
            self.leaves[at].is_plain = true;
            self.leaves[at].needs_repeats |= !repeat::takes_any_stream(&subscription.filter, subject);
            return;
        }
        let weight = subscription.weight();
        let members = LeafMembers { via: Via::Leaf(at as u32), origin: end.origin, weight };
        self.group(&subscription.queue).behind_leaves.push(members);
    }

    /// The position of a link in [`Route::leaves`], where it is added if it is new.
    pub(crate) fn leaf_target(
        &mut self,
        link: &Arc<Subscriber>,
        end: &Arc<LeafEnd>,
        stage: &mut Stage,
    ) -> usize {
        let slot = stage.slot(link);
        self.leaves.iter().position(|known| known.slot == slot).unwrap_or_else(|| {
            let headers = link.headers.load(Ordering::Relaxed);
            self.leaves.push(LeafTarget {
                slot,
                end: Arc::clone(end),
                headers,
                is_plain: false,
                needs_repeats: end.cluster.is_some(),
                cluster: None,
            });
            self.leaves.len() - 1
        })
    }

    /// Adds members of a queue group behind a link of the peer in `slot`.
    pub(crate) fn add_leaf_of_peer(&mut self, remote: &RemoteInterest, slot: u32) {
        let weight = remote.weight.load(Ordering::Relaxed);
        let members = LeafMembers { via: Via::Peer(slot), origin: remote.origin, weight };
        self.group(&remote.queue).behind_leaves.push(members);
    }
}
