//! The other clusters among the destinations of a subject.

use std::sync::Arc;

use levee_protocol::api::call::SUBJECT_START;
use levee_protocol::ids::AccountName;

use super::encode::Address;
use super::replies::{ACK_PREFIX, is_inbox};
use super::{
    ClusterEnd, SERVICE_QUEUE, SUBJECTS_BYTES_MAX, domain_prefix, is_queue_of_importer, is_service_queue,
};
use crate::crossing::{Crossing, CrossingKind};
use crate::leaf::route::LeafTarget;
use crate::route::{Route, RouteScope};
use crate::stage::{Stage, Staged};
use crate::{AccountTable, Router, Subscription};

/// The part of a [`LeafTarget`] that only another cluster has.
pub(crate) struct ClusterTarget {
    pub(crate) table: Arc<AccountTable>,
    /// Its services that get the message, because neither this cluster nor a nearer one has them.
    pub(crate) services: Vec<Arc<Subscription>>,
    /// Early interest, whose sid is the path back to the requester.
    early: Option<Arc<Subscription>>,
    /// Whether the requester's own interest has arrived, so that the other server needs no such path.
    knows_inbox: bool,
}

impl ClusterTarget {
    /// The address of a message; `None` if its line would be too long.
    #[inline]
    pub(crate) fn address<'a>(
        &'a self,
        end: &ClusterEnd,
        staged: &Staged<'a>,
        is_reply_routed: bool,
    ) -> Option<Address<'a>> {
        let Staged { message, to, .. } = *staged;
        let subject = match (&self.early, to.strip_prefix(&end.ack_prefix[..])) {
            (_, Some(position)) => [ACK_PREFIX, position],
            (Some(early), None) if !self.knows_inbox => [&early.sid[..], to],
            (_, None) => [to, &[][..]],
        };
        let fits = to.len() + message.subject.len() + message.reply.len() <= SUBJECTS_BYTES_MAX;
        fits.then_some(Address { account: &self.table.name, subject, is_reply_routed })
    }
}

impl LeafTarget {
    /// The name of the other cluster, if it is one.
    #[must_use]
    pub fn cluster_name(&self) -> Option<&str> {
        self.end.cluster.as_ref().map(|cluster| cluster.name.as_str())
    }

    fn distance(&self) -> Option<(u64, &str)> {
        self.end.cluster.as_ref().map(ClusterEnd::distance)
    }

    fn services(&self) -> &[Arc<Subscription>] {
        self.cluster.as_ref().map_or(&[], |cluster| &cluster.services)
    }

    fn drop_services(&mut self, is_dropped: impl Fn(&[u8]) -> bool) {
        if let Some(cluster) = &mut self.cluster {
            cluster.services.retain(|service| !is_dropped(&service.queue));
        }
    }
}

impl Route {
    /// Adds another cluster's interest, if the publisher's messages on `subject` may go there.
    pub(crate) fn add_cluster(
        &mut self,
        subscription: &Arc<Subscription>,
        subject: &[u8],
        scope: RouteScope,
        stage: &mut Stage,
    ) {
        let Subscription { owner, table, queue, .. } = &**subscription;
        let Some((end, cluster)) = owner.leaf.as_ref().zip(owner.cluster()) else { return };
        let is_second_hop = scope.local_only || scope.from_hub || scope.from_cluster || scope.is_imported;
        if is_second_hop
            || !subscription.is_open()
            || end.stays_in_cluster(&table.name, subject)
            || cluster.is_withheld_heartbeat(&table.name, subject)
        {
            return;
        }
        let at = self.leaf_target(owner, end, stage);
        let is_nearer = |other: &LeafTarget| Some(cluster.distance()) < other.distance();
        let mut is_chosen_service = false;
        if is_service_queue(queue) {
            let has_queue =
                |target: &&mut LeafTarget| target.services().iter().any(|known| known.queue == *queue);
            let rival = self.leaves.iter_mut().find(has_queue);
            is_chosen_service = rival.as_deref().is_none_or(is_nearer);
            if let Some(rival) = rival.filter(|_| is_chosen_service) {
                rival.drop_services(|known| *known == **queue);
            }
        } else if !queue.is_empty() {
            let rival = self.group(queue).cluster;
            if rival.is_none_or(|rival| is_nearer(&self.leaves[rival as usize])) {
                self.group(queue).cluster = Some(at as u32);
            }
        }
        let target = &mut self.leaves[at];
        target.is_plain |= queue.is_empty();
        let target = target.cluster.get_or_insert_with(|| ClusterTarget {
            table: Arc::clone(table),
            services: Vec::new(),
            early: None,
            knows_inbox: false,
        });
        if is_chosen_service {
            target.services.push(Arc::clone(subscription));
        } else if subscription.sid.is_empty() {
            target.knows_inbox |= is_inbox(&subscription.filter);
        } else {
            target.early = Some(Arc::clone(subscription));
        }
    }

    /// Lets this cluster's services and queue groups take the place of other clusters', once the route has its sinks and
    /// crossings. `may_request` is false if no user chose the subject with a permission for it.
    pub(crate) fn prefer_this_cluster(
        &mut self,
        router: &Router,
        account: &AccountName,
        subject: &[u8],
        may_request: bool,
    ) {
        if self.leaves.iter().all(|target| target.cluster.is_none()) {
            return;
        }
        let is_api = subject.starts_with(SUBJECT_START.as_bytes()) || domain_prefix(subject).is_some();
        let is_served = self.is_served(router, account, subject);
        let is_own = |queue: &[u8]| queue == SERVICE_QUEUE;
        if is_api || subject.starts_with(ACK_PREFIX) {
            // nats-server announces these as plain interest, and its stream of the same name must not get them too.
            if is_served || (is_api && !may_request) {
                return self.drop_clusters();
            }
            self.drop_sinks();
        } else if is_served {
            self.leaves.iter_mut().for_each(|target| target.drop_services(is_own));
        } else if has_service(&self.leaves, is_own) {
            self.drop_sinks();
        }
        for Crossing { kind, table, subject, route } in &mut self.crossings {
            if !matches!(kind, CrossingKind::Stream) {
                continue;
            }
            let is_of_importer = |queue: &[u8]| is_queue_of_importer(queue, &table.name);
            if route.is_served(router, &table.name, subject) {
                self.leaves.iter_mut().for_each(|target| target.drop_services(is_of_importer));
            } else if has_service(&self.leaves, is_of_importer) {
                route.drop_sinks();
            }
            // Other clusters announce an importer's queue groups in the exporter's account.
            for group in &mut self.queues {
                group.cluster.take_if(|_| route.queues.iter().any(|local| local.name == group.name));
            }
        }
    }

    fn is_served(&self, router: &Router, account: &AccountName, subject: &[u8]) -> bool {
        !self.sinks.is_empty() && !router.services().defers(account, subject)
    }

    fn drop_sinks(&mut self) {
        self.sinks.clear();
        self.responders = false;
    }

    /// The targets stay, without recipients, because groups refer to others by their position.
    fn drop_clusters(&mut self) {
        for target in self.leaves.iter_mut().filter(|target| target.cluster.is_some()) {
            target.is_plain = false;
            target.drop_services(|_| true);
        }
        self.queues.iter_mut().for_each(|group| group.cluster = None);
    }
}

fn has_service(targets: &[LeafTarget], is_meant: impl Fn(&[u8]) -> bool) -> bool {
    targets.iter().flat_map(LeafTarget::services).any(|service| is_meant(&service.queue))
}
