//! Hot path: the watch channels of openraft.
//!
//! openraft has about twenty per replica and updates most of them several times for each entry, usually while
//! nobody waits. Each update of a tokio channel locks eight lists of waiters, which are rarely in the cache on a
//! node with many groups. These channels have one list.

use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::task::{Poll, Waker};

use openraft::async_runtime::watch::{RecvError, SendError, Watch, WatchReceiver, WatchSender};
use openraft::{OptionalSend, OptionalSync};
use parking_lot::{Mutex, RwLock, RwLockReadGuard};
use tokio::task::coop::cooperative;

/// The watch channel factory for openraft.
#[derive(Debug)]
pub(crate) struct Watches;

/// The sending half. Clones update the same value.
pub(crate) struct Sender<T>(Arc<Channel<T>>);

/// The receiving half. It sees the latest value and may miss earlier ones.
pub(crate) struct Receiver<T> {
    channel: Arc<Channel<T>>,
    seen_version: u64,
    /// Assigned at the first wait, because most receivers only read the value.
    waiter_id: Option<u64>,
}

struct Channel<T> {
    /// Locked before `waiters`.
    value: RwLock<T>,
    /// Raised while `value` is locked.
    version: AtomicU64,
    waiters: Mutex<Waiters<T>>,
    senders: AtomicUsize,
    receivers: AtomicUsize,
    is_frozen: AtomicBool,
}

/// At most one for each receiver. A cancelled wait stays in the list, since it is usually repeated.
struct Waiters<T> {
    list: Vec<Waiter<T>>,
    last_id: u64,
}

struct Waiter<T> {
    id: u64,
    waker: Waker,
    condition: Option<Condition<T>>,
}

type Condition<T> = Arc<dyn Fn(&T) -> bool + Send + Sync>;

impl Watch for Watches {
    type Sender<T: OptionalSend + OptionalSync> = Sender<T>;
    type Receiver<T: OptionalSend + OptionalSync> = Receiver<T>;
    type Ref<'a, T: OptionalSend + 'a> = RwLockReadGuard<'a, T>;

    fn channel<T: OptionalSend + OptionalSync>(init: T) -> (Sender<T>, Receiver<T>) {
        let channel = Arc::new(Channel {
            value: RwLock::new(init),
            version: AtomicU64::new(0),
            waiters: Mutex::new(Waiters { list: Vec::new(), last_id: 0 }),
            senders: AtomicUsize::new(1),
            receivers: AtomicUsize::new(0),
            is_frozen: AtomicBool::new(false),
        });
        let receiver = Receiver::new(&channel, 0);
        (Sender(channel), receiver)
    }
}

impl<T> Channel<T> {
    /// Removes the waiters that are due. The caller wakes them once it holds no lock.
    fn take_waiters(&self, is_due: impl Fn(&Waiter<T>) -> bool) -> (Option<Waker>, Vec<Waker>) {
        let mut waiters = self.waiters.lock();
        let mut due = waiters.list.extract_if(.., |waiter| is_due(waiter)).map(|waiter| waiter.waker);
        // A single waiter needs no allocation.
        (due.next(), due.collect())
    }

    /// The version, if it is not `seen`. An error if it is and no sender is left.
    fn version_after(&self, seen: u64) -> Option<Result<u64, RecvError>> {
        // Load this first: once the last sender is seen to be dropped, its last update is visible.
        let are_senders_gone = self.senders.load(Ordering::Acquire) == 0;
        let version = self.version.load(Ordering::Acquire);
        if version == seen { are_senders_gone.then_some(Err(RecvError(()))) } else { Some(Ok(version)) }
    }
}

fn wake((first, rest): (Option<Waker>, Vec<Waker>)) {
    first.into_iter().chain(rest).for_each(Waker::wake);
}

impl<T: OptionalSend + OptionalSync> WatchSender<Watches, T> for Sender<T> {
    fn send(&self, mut value: T) -> Result<(), SendError<T>> {
        if self.0.receivers.load(Ordering::Relaxed) == 0 {
            return Err(SendError(value));
        }
        self.send_if_modified(|current| {
            std::mem::swap(current, &mut value);
            true
        });
        Ok(())
    }

    fn send_if_modified<F: FnOnce(&mut T) -> bool>(&self, modify: F) -> bool {
        if self.0.is_frozen.load(Ordering::Relaxed) {
            return false;
        }
        let mut value = self.0.value.write();
        if !modify(&mut value) {
            return false;
        }
        self.0.version.fetch_add(1, Ordering::Release);
        let due = self.0.take_waiters(|waiter| waiter.condition.as_ref().is_none_or(|holds| holds(&value)));
        drop(value);
        wake(due);
        true
    }

    fn borrow_watched(&self) -> <Watches as Watch>::Ref<'_, T> {
        self.0.value.read()
    }

    fn subscribe(&self) -> Receiver<T> {
        Receiver::new(&self.0, self.0.version.load(Ordering::Acquire))
    }
}

impl<T> Clone for Sender<T> {
    fn clone(&self) -> Self {
        self.0.senders.fetch_add(1, Ordering::Relaxed);
        Self(Arc::clone(&self.0))
    }
}

impl<T> Drop for Sender<T> {
    fn drop(&mut self) {
        if self.0.senders.fetch_sub(1, Ordering::AcqRel) == 1 {
            wake(self.0.take_waiters(|_| true));
        }
    }
}

impl<T> Receiver<T> {
    fn new(channel: &Arc<Channel<T>>, seen_version: u64) -> Self {
        channel.receivers.fetch_add(1, Ordering::Relaxed);
        Self { channel: Arc::clone(channel), seen_version, waiter_id: None }
    }

    /// Makes the channel ignore all updates, which saves their cost if nobody reads it.
    pub(crate) fn freeze(self) {
        self.channel.is_frozen.store(true, Ordering::Relaxed);
    }
}

impl<T: OptionalSend + OptionalSync> Receiver<T> {
    /// Waits until the value meets the condition. The sender tests it, so other updates do not wake this task.
    pub(crate) async fn wait_for(
        &mut self,
        condition: impl Fn(&T) -> bool + Send + Sync + 'static,
    ) -> Result<(), RecvError> {
        let condition: Condition<T> = Arc::new(condition);
        while !condition(&self.borrow_and_update()) {
            cooperative(poll_fn(|context| self.poll_changed(context.waker(), Some(&condition)))).await?;
        }
        Ok(())
    }

    fn poll_changed(
        &mut self,
        waker: &Waker,
        condition: Option<&Condition<T>>,
    ) -> Poll<Result<(), RecvError>> {
        // A sender takes this lock after its update, so either the update is seen here or the waiter is seen there.
        let mut waiters = self.channel.waiters.lock();
        if let Some(version) = self.channel.version_after(self.seen_version) {
            return Poll::Ready(version.map(|version| self.seen_version = version));
        }
        let id = *self.waiter_id.get_or_insert_with(|| {
            waiters.last_id += 1;
            waiters.last_id
        });
        let condition = condition.cloned();
        match waiters.list.iter_mut().find(|waiter| waiter.id == id) {
            Some(waiter) => {
                waiter.waker.clone_from(waker);
                waiter.condition = condition;
            }
            None => waiters.list.push(Waiter { id, waker: waker.clone(), condition }),
        }
        Poll::Pending
    }
}

impl<T: OptionalSend + OptionalSync> WatchReceiver<Watches, T> for Receiver<T> {
    async fn changed(&mut self) -> Result<(), RecvError> {
        cooperative(poll_fn(|context| self.poll_changed(context.waker(), None))).await
    }

    fn borrow_watched(&self) -> <Watches as Watch>::Ref<'_, T> {
        self.channel.value.read()
    }

    fn borrow_and_update(&mut self) -> <Watches as Watch>::Ref<'_, T> {
        let value = self.channel.value.read();
        self.seen_version = self.channel.version.load(Ordering::Acquire);
        value
    }
}

impl<T> Clone for Receiver<T> {
    fn clone(&self) -> Self {
        Self::new(&self.channel, self.seen_version)
    }
}

impl<T> Drop for Receiver<T> {
    fn drop(&mut self) {
        self.channel.receivers.fetch_sub(1, Ordering::Relaxed);
        if let Some(id) = self.waiter_id {
            drop(self.channel.take_waiters(|waiter| waiter.id == id));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::task::{Context, Wake};

    use futures::FutureExt as _;

    use super::*;

    #[derive(Default)]
    struct WakeUps(AtomicUsize);

    impl Wake for WakeUps {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    #[test]
    fn a_receiver_sees_each_update_once_and_the_end_after_the_last() {
        let (sender, mut receiver) = Watches::channel(0);
        assert_eq!(receiver.changed().now_or_never(), None);

        sender.send(1).unwrap();
        assert_eq!(sender.subscribe().changed().now_or_never(), None);
        assert_eq!(receiver.clone().changed().now_or_never(), Some(Ok(())));
        assert_eq!(*receiver.borrow_and_update(), 1);
        assert!(!sender.send_if_different(1));
        assert_eq!(receiver.changed().now_or_never(), None);

        sender.send(2).unwrap();
        drop(sender);
        assert_eq!(receiver.changed().now_or_never(), Some(Ok(())));
        assert_eq!(receiver.changed().now_or_never(), Some(Err(RecvError(()))));
    }

    #[test]
    fn a_receiver_has_one_waiter_at_most_and_a_send_fails_without_receivers() {
        let (sender, mut receiver) = Watches::channel(0);
        (0..3).for_each(|_| assert_eq!(receiver.changed().now_or_never(), None));
        assert_eq!(sender.0.waiters.lock().list.len(), 1);

        drop(receiver);

        assert!(sender.0.waiters.lock().list.is_empty());
        assert_eq!(sender.send(1), Err(SendError(1)));
    }

    #[test]
    fn a_frozen_channel_keeps_its_value() {
        let (sender, receiver) = Watches::channel(0);
        receiver.clone().freeze();

        assert!(!sender.send_if_different(1));
        assert_eq!(*receiver.borrow_watched(), 0);
    }

    #[test]
    fn only_an_update_that_meets_the_condition_wakes_its_waiter() {
        let (sender, mut receiver) = Watches::channel(0);
        let wake_ups = Arc::new(WakeUps::default());
        let waker = Waker::from(Arc::clone(&wake_ups));
        let mut waiting = pin!(receiver.wait_for(|value| *value == 100));
        assert!(waiting.as_mut().poll(&mut Context::from_waker(&waker)).is_pending());

        (1..100).for_each(|value| sender.send(value).unwrap());
        assert_eq!(wake_ups.0.load(Ordering::Relaxed), 0);
        sender.send(100).unwrap();

        assert_eq!(wake_ups.0.load(Ordering::Relaxed), 1);
        assert_eq!(waiting.now_or_never(), Some(Ok(())));
    }

    #[test]
    fn no_wake_up_is_lost_between_threads() {
        let ((ping, mut pinged), (pong, ponged)) = (Watches::channel(0), Watches::channel(0));
        let mut receivers = [ponged.clone(), ponged];

        // Each side waits for the other, so a lost wake-up would hang.
        std::thread::scope(|threads| {
            threads.spawn(move || {
                while futures::executor::block_on(pinged.changed()).is_ok() {
                    pong.send(*pinged.borrow_watched()).unwrap();
                }
            });
            for round in 1..=5000 {
                ping.send(round).unwrap();
                let waits =
                    receivers.iter_mut().map(|receiver| receiver.wait_for(move |seen| *seen == round));
                futures::executor::block_on(futures::future::try_join_all(waits)).unwrap();
            }
            drop(ping);
        });
    }
}
