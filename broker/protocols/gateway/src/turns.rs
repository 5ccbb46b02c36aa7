//! Shares a fixed number of workers or threads between accounts.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use levee_protocol::ids::AccountName;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// An account has at most half of the slots. Only that many of its requests wait in the common queue, which is first come,
/// first served, so the length of one account's backlog does not delay the others.
pub(crate) struct Turns {
    slots: Arc<Semaphore>,
    per_account: usize,
    accounts: Mutex<HashMap<AccountName, Weak<Semaphore>>>,
}

/// One slot, until it is dropped.
pub(crate) struct Turn {
    _permits: [OwnedSemaphorePermit; 2],
}

impl Turns {
    pub(crate) fn new(slots: usize) -> Self {
        Self {
            slots: Arc::new(Semaphore::new(slots)),
            per_account: (slots / 2).max(1),
            accounts: Mutex::default(),
        }
    }

    /// Waits for a slot. Cancel safe.
    pub(crate) async fn take(&self, account: &AccountName) -> Turn {
        let acquire =
            async |semaphore: Arc<Semaphore>| semaphore.acquire_owned().await.expect("it is never closed");
        let of_account = acquire(self.share(account)).await;
        Turn { _permits: [of_account, acquire(Arc::clone(&self.slots)).await] }
    }

    fn share(&self, account: &AccountName) -> Arc<Semaphore> {
        let mut accounts = self.accounts.lock();
        if let Some(share) = accounts.get(account).and_then(Weak::upgrade) {
            return share;
        }
        accounts.retain(|_, share| share.strong_count() > 0);
        let share = Arc::new(Semaphore::new(self.per_account));
        accounts.insert(account.clone(), Arc::downgrade(&share));
        share
    }
}

/// The number of cores that the process may use.
pub(crate) fn cores() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}
