//! Limits concurrent checks of hashed passwords, which are deliberately slow.
//!
//! Permits are granted in LIFO order. Clients time out and retry: under overload, FIFO would serve each one
//! just as it leaves, and none would authenticate.

use std::sync::Arc;

use tokio::sync::{Notify, Semaphore};

/// The pool of hashing permits.
pub struct Hashing {
    free: Semaphore,
    released: Notify,
}

/// A permit, released on drop.
pub struct HashingPermit(Arc<Hashing>);

impl Drop for HashingPermit {
    fn drop(&mut self) {
        self.0.free.add_permits(1);
        self.0.released.notify_last();
    }
}

impl Hashing {
    /// Lets `permits` passwords be hashed at a time.
    pub fn new(permits: usize) -> Arc<Self> {
        Arc::new(Self { free: Semaphore::new(permits), released: Notify::new() })
    }

    /// Waits for a permit. Cancel safe: the next waiter is notified instead.
    pub async fn acquire(self: &Arc<Self>) -> HashingPermit {
        loop {
            let released = self.released.notified();
            tokio::pin!(released);
            // Register before the check, so that no release is missed.
            released.as_mut().enable();
            if let Ok(free) = self.free.try_acquire() {
                free.forget();
                return HashingPermit(Arc::clone(self));
            }
            released.await;
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[tokio::test]
    async fn a_free_permit_goes_to_the_newest_remaining_waiter() {
        let hashing = Hashing::new(1);
        let taken = hashing.acquire().await;
        let [mut first, mut second, mut third] = std::array::from_fn(|_| Box::pin(hashing.acquire()));
        for waiting in [&mut first, &mut second, &mut third] {
            assert!(waiting.as_mut().now_or_never().is_none());
        }

        drop(taken);
        drop(third);

        let permit = second.as_mut().now_or_never();
        assert!(permit.is_some() && first.as_mut().now_or_never().is_none());
        drop(permit);
        assert!(first.as_mut().now_or_never().is_some());
    }
}
