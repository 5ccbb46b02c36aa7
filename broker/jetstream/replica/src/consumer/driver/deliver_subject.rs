//! Watches interest in the deliver subject of a push consumer.

use std::sync::{Arc, Weak};

use levee_broker_core::consumer::Dispatch;
use levee_router::InterestWatcher;

use super::Driver;
use crate::consumer::host::Host;

impl<H: Host> Driver<H> {
    /// Registers for interest changes on the deliver subject. Returns whether the registration is new.
    pub(super) fn watch_interest(self: &Arc<Self>, dispatch: &Dispatch) -> bool {
        let mut watched = self.watched.lock();
        if watched.as_ref() == dispatch.deliver_subject() {
            return false;
        }
        let this: Weak<Self> = Arc::downgrade(self);
        let (this, watchers): (Weak<dyn InterestWatcher>, _) = (this, self.cx.router.watchers());
        if let Some(before) = watched.take() {
            watchers.remove(&self.cx.account, &before, &this);
        }
        let Some(subject) = dispatch.deliver_subject() else { return false };
        watchers.add(&self.cx.account, subject, this, || self.has_ended());
        *watched = Some(subject.clone());
        true
    }
}

impl<H: Host> InterestWatcher for Driver<H> {
    fn interest_changed(self: Arc<Self>) {
        self.inbox.lock().interest_changed = true;
        self.wake();
    }
}
