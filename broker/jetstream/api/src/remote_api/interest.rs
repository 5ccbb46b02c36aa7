//! Notifications that subscriptions to a reply or deliver subject changed. Consumers stop delivering when nothing
//! subscribes, so the other site has to learn of it.

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};

use levee_protocol::ids::AccountName;
use levee_router::{InterestWatcher, Router};
use parking_lot::Mutex;
use tokio::sync::Notify;

/// Collects the ids of watches whose subjects gained or lost a subscription.
pub(super) struct Changes {
    router: Arc<Router>,
    account: AccountName,
    /// The router may report a change while its caller holds the lock of the channel's state, so this has its own.
    ids: Mutex<BTreeSet<u64>>,
    wake: Arc<Notify>,
}

impl Changes {
    pub(super) fn new(router: &Arc<Router>, account: &AccountName, wake: &Arc<Notify>) -> Arc<Self> {
        let (router, wake) = (Arc::clone(router), Arc::clone(wake));
        Arc::new(Self { router, account: account.clone(), ids: Mutex::default(), wake })
    }

    /// Reports changes under `id` until the watch is dropped.
    pub(super) fn watch(self: &Arc<Self>, id: u64, subject: &[u8]) -> Watch {
        let watcher = Arc::new(Watcher { id, changes: Arc::clone(self) });
        self.router.watchers().add(&self.account, subject, watcher.weak(), || false);
        Watch { watcher, subject: subject.into() }
    }

    pub(super) fn take(&self) -> BTreeSet<u64> {
        std::mem::take(&mut self.ids.lock())
    }
}

pub(super) struct Watch {
    watcher: Arc<Watcher>,
    subject: Box<[u8]>,
}

impl Drop for Watch {
    fn drop(&mut self) {
        let changes = &self.watcher.changes;
        changes.router.watchers().remove(&changes.account, &self.subject, &self.watcher.weak());
    }
}

struct Watcher {
    id: u64,
    changes: Arc<Changes>,
}

impl Watcher {
    fn weak(self: &Arc<Self>) -> Weak<dyn InterestWatcher> {
        Arc::<Self>::downgrade(self)
    }
}

impl InterestWatcher for Watcher {
    fn interest_changed(self: Arc<Self>) {
        self.changes.ids.lock().insert(self.id);
        self.changes.wake.notify_one();
    }
}
