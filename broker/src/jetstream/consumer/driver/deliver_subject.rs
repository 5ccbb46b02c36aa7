//! Watches interest in the deliver subject of a push consumer.

use std::sync::{Arc, Weak};

use levee_broker_core::consumer::Dispatch;

use super::Driver;
use crate::jetstream::JetStream;
use crate::router::InterestWatcher;

impl Driver {
    /// Registers for interest changes on the deliver subject. Returns whether the registration is new.
    pub(super) fn watch_interest(self: &Arc<Self>, jetstream: &JetStream, dispatch: &Dispatch) -> bool {
        let mut watched = self.watched.lock();
        if watched.as_ref() == dispatch.deliver_subject() {
            return false;
        }
        let this: Weak<Self> = Arc::downgrade(self);
        let (this, watchers): (Weak<dyn InterestWatcher>, _) = (this, jetstream.router().watchers());
        if let Some(before) = watched.take() {
            watchers.remove(&self.account, &before, &this);
        }
        let Some(subject) = dispatch.deliver_subject() else { return false };
        watchers.add(&self.account, subject, this, || self.has_ended());
        *watched = Some(subject.clone());
        true
    }
}

impl InterestWatcher for Driver {
    fn interest_changed(self: Arc<Self>) {
        self.inbox.lock().interest_changed = true;
        self.wake();
    }
}
