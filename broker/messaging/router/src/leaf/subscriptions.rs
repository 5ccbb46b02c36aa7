//! The interest that the other end of a link has announced, as subscriptions of the link.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::Role;
use super::announcer::Source;
use crate::interest::key;
use crate::peer_queue::Link;
use crate::table::{Interest, unsubscribe_all};
use crate::{AccountTable, Router, Subscriber, Subscription};

/// A link's presence in the router. While it exists, the account's interest is announced on the link.
pub struct LeafSubscriptions {
    router: Arc<Router>,
    table: Arc<AccountTable>,
    link: Arc<Subscriber>,
}

impl LeafSubscriptions {
    /// Sends the account's interest to `link`, which must be a leaf link.
    pub fn attach(router: &Arc<Router>, table: &Arc<AccountTable>, link: &Arc<Subscriber>) -> Self {
        if router.local_interest().attach_leaf(table, link) {
            router.services().announce(&table.name);
        }
        router.announce_imports();
        Self { router: Arc::clone(router), table: Arc::clone(table), link: Arc::clone(link) }
    }

    /// Sets the number of subscribers behind the link; 0 removes the interest. Returns a congested peer, if any.
    pub fn set(&self, filter: &[u8], queue: &[u8], weight: u32) -> Option<Arc<Link>> {
        let sid = key(filter, queue);
        let mut owned = self.link.subscriptions.lock();
        if weight == 0 {
            let gone = owned.remove(&sid);
            drop(owned);
            self.router.unsubscribe(&gone?);
            return None;
        }
        let new = || Subscription::new(&self.table, filter, queue, b"", Arc::clone(&self.link), None);
        let subscription = Arc::clone(owned.entry(sid).or_insert_with(new));
        drop(owned);
        set_weight(&self.router, &subscription, weight)
    }

    /// The number of subjects and queue groups.
    #[expect(clippy::len_without_is_empty, reason = "it is a count, not a collection")]
    pub fn len(&self) -> usize {
        self.link.subscriptions.lock().len()
    }
}

impl Drop for LeafSubscriptions {
    fn drop(&mut self) {
        let owned = std::mem::take(&mut *self.link.subscriptions.lock());
        unsubscribe_all(&self.router, owned.into_values().collect());
        self.router.leaves().detach(&self.table.name, self.link.cid);
    }
}

/// Gives a link's subscription a weight above 0, and lists it if it is new. Returns a congested peer, if any.
pub(crate) fn set_weight(
    router: &Router,
    subscription: &Arc<Subscription>,
    weight: u32,
) -> Option<Arc<Link>> {
    let Subscription { table, filter, .. } = &**subscription;
    let before = subscription.weight.swap(weight, Ordering::Relaxed);
    if before == 0 {
        table.insert(Interest::Local(Arc::clone(subscription)));
    }
    router.changes().add([&**filter]);
    router.watchers().notify(&table.name, filter);
    propagate(router, subscription, before, weight)
}

/// Passes a change of a link's subscription on to other links and, if it is a leaf's, to peers.
pub(crate) fn propagate(
    router: &Router,
    subscription: &Subscription,
    before: u32,
    weight: u32,
) -> Option<Arc<Link>> {
    let Subscription { table, filter, queue, owner, .. } = subscription;
    let end = owner.leaf.as_ref()?;
    let (source, queue) = match end.role {
        Role::Gateway => Source::cluster(subscription),
        role => (Source::Leaf { cid: owner.cid, origin: end.origin, role }, &**queue),
    };
    router.leaves().set(&table.name, filter, queue, source, weight);
    let change = i64::from(weight) - i64::from(before);
    (end.role == Role::Hub).then(|| {
        router.local_interest().changed_behind_leaf(&table.name, filter, queue, end.origin, change)
    })?
}
