//! Shared and exclusive locks that order the requests for one stream or consumer.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use levee_protocol::ids::{AccountName, ConsumerName};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// More than the requests that a server has in flight.
const SHARES: u32 = 1 << 24;

/// An account, a stream, and perhaps one of its consumers.
pub(crate) type LockKey = (AccountName, String, Option<ConsumerName>);

/// The locks that requests hold or wait for.
#[derive(Default)]
pub(crate) struct RequestLocks(Mutex<BTreeMap<LockKey, Weak<Semaphore>>>);

impl RequestLocks {
    /// For a request that may overlap with others of its kind.
    pub(crate) async fn shared(&self, key: LockKey) -> RequestGuard<'_> {
        self.acquire(key, 1).await
    }

    pub(crate) async fn exclusive(&self, key: LockKey) -> RequestGuard<'_> {
        self.acquire(key, SHARES).await
    }

    async fn acquire(&self, key: LockKey, shares: u32) -> RequestGuard<'_> {
        // Built first, so that a canceled wait also removes the entry.
        let mut guard = RequestGuard { locks: self, key, permit: None };
        let lock = self.lock_of(&guard.key);
        // The semaphore is never closed.
        guard.permit = lock.acquire_many_owned(shares).await.ok();
        guard
    }

    fn lock_of(&self, key: &LockKey) -> Arc<Semaphore> {
        let mut locks = self.0.lock();
        locks.get(key).and_then(Weak::upgrade).unwrap_or_else(|| {
            let lock = Arc::new(Semaphore::new(SHARES as usize));
            locks.insert(key.clone(), Arc::downgrade(&lock));
            lock
        })
    }
}

/// Releases its lock when it is dropped.
pub(crate) struct RequestGuard<'a> {
    locks: &'a RequestLocks,
    key: LockKey,
    permit: Option<OwnedSemaphorePermit>,
}

impl Drop for RequestGuard<'_> {
    fn drop(&mut self) {
        drop(self.permit.take());
        let mut locks = self.locks.0.lock();
        if locks.get(&self.key).is_some_and(|lock| lock.strong_count() == 0) {
            locks.remove(&self.key);
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[test]
    fn a_change_waits_only_for_the_requests_of_its_stream_and_no_entry_stays() {
        let locks = RequestLocks::default();
        let key = |stream: &str| (AccountName::global(), stream.to_owned(), None);

        let shared = ["S", "S"].map(|stream| locks.shared(key(stream)).now_or_never().unwrap());
        let mut change = Box::pin(locks.exclusive(key("S")));

        assert!(change.as_mut().now_or_never().is_none());
        assert!(locks.shared(key("S")).now_or_never().is_none(), "later requests do not overtake it");
        assert!(locks.exclusive(key("T")).now_or_never().is_some());
        drop(shared);
        drop(change);
        assert!(locks.0.lock().is_empty());
    }
}
