//! Channels between openraft's tasks.
//!
//! A tokio channel allocates 32 slots up front and retains up to three times as many. openraft has four
//! channels per replica, with messages of a few hundred bytes, and most replicas of a large node are idle.
//! These channels start without an allocation and free their memory after a burst.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Poll, Waker};

use openraft::OptionalSend;
use openraft::async_runtime::{Mpsc, MpscReceiver, MpscSender, MpscWeakSender, SendError, TryRecvError};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Semaphore;
use tokio::task::coop::consume_budget;

/// Maximum capacity that an empty channel retains, in messages.
const KEPT_MESSAGES_MAX: usize = 4;
/// Returning permits takes a lock, so the receiver collects up to one for this many slots. A channel has as many extra ones.
const SLOTS_PER_HELD_PERMIT: usize = 32;

/// The channel factory for openraft.
#[derive(Debug)]
pub(crate) struct Channels;

struct Channel<T> {
    queue: Mutex<Queue<T>>,
    /// One permit per free slot. Closed when the receiver is dropped.
    free_slots: Semaphore,
    senders: AtomicUsize,
}

struct Queue<T> {
    messages: VecDeque<T>,
    /// Woken when a message arrives or the last sender is dropped. It outlasts a cancelled wait, which is usually
    /// repeated.
    receiver: Option<Waker>,
}

/// The sending half. Clones send to the same channel.
pub(crate) struct Sender<T>(Arc<Channel<T>>);

/// A sender that does not keep the channel open.
pub(crate) struct WeakSender<T>(Arc<Channel<T>>);

/// The receiving half. Yields messages in the order in which they were sent.
pub(crate) struct Receiver<T> {
    channel: Arc<Channel<T>>,
    held_permits: usize,
    held_permits_max: usize,
}

impl Mpsc for Channels {
    type Sender<T: OptionalSend> = Sender<T>;
    type Receiver<T: OptionalSend> = Receiver<T>;
    type WeakSender<T: OptionalSend> = WeakSender<T>;

    fn channel<T: OptionalSend>(buffer: usize) -> (Sender<T>, Receiver<T>) {
        let slots = buffer.clamp(1, Semaphore::MAX_PERMITS / 2);
        let held_permits_max = slots / SLOTS_PER_HELD_PERMIT;
        let channel = Arc::new(Channel {
            queue: Mutex::new(Queue { messages: VecDeque::new(), receiver: None }),
            free_slots: Semaphore::new(slots + held_permits_max),
            senders: AtomicUsize::new(1),
        });
        (Sender(Arc::clone(&channel)), Receiver { channel, held_permits: 0, held_permits_max })
    }
}

impl<T: OptionalSend> MpscSender<Channels, T> for Sender<T> {
    async fn send(&self, message: T) -> Result<(), SendError<T>> {
        consume_budget().await;
        // This overtakes nobody, because returned permits go to waiting senders first.
        let permit = match self.0.free_slots.try_acquire() {
            Ok(permit) => Ok(permit),
            Err(_) => self.0.free_slots.acquire().await,
        };
        if let Ok(permit) = permit {
            let mut queue = self.0.queue.lock();
            // The receiver drains the channel when it is dropped, so a later message would never be freed.
            if !self.0.free_slots.is_closed() {
                queue.messages.push_back(message);
                permit.forget();
                wake_receiver(queue);
                return Ok(());
            }
        }
        Err(SendError(message))
    }

    fn downgrade(&self) -> WeakSender<T> {
        WeakSender(Arc::clone(&self.0))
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
            wake_receiver(self.0.queue.lock());
        }
    }
}

fn wake_receiver<T>(mut queue: MutexGuard<'_, Queue<T>>) {
    let receiver = queue.receiver.take();
    drop(queue);
    if let Some(receiver) = receiver {
        receiver.wake();
    }
}

impl<T> Clone for WeakSender<T> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<T: OptionalSend> MpscWeakSender<Channels, T> for WeakSender<T> {
    fn upgrade(&self) -> Option<Sender<T>> {
        let more = |senders: usize| (senders > 0).then_some(senders + 1);
        self.0.senders.try_update(Ordering::AcqRel, Ordering::Acquire, more).ok()?;
        Some(Sender(Arc::clone(&self.0)))
    }
}

impl<T: OptionalSend> MpscReceiver<T> for Receiver<T> {
    async fn recv(&mut self) -> Option<T> {
        poll_fn(|context| match self.take(Some(context.waker())) {
            Ok(message) => Poll::Ready(Some(message)),
            Err(TryRecvError::Disconnected) => Poll::Ready(None),
            Err(TryRecvError::Empty) => Poll::Pending,
        })
        .await
    }

    fn try_recv(&mut self) -> Result<T, TryRecvError> {
        self.take(None)
    }
}

impl<T> Receiver<T> {
    /// Takes the next message. If there is none yet, `waker` is woken when that changes.
    fn take(&mut self, waker: Option<&Waker>) -> Result<T, TryRecvError> {
        let mut queue = self.channel.queue.lock();
        let Some(message) = queue.messages.pop_front() else {
            // The last sender takes the lock after it is counted out, so it finds the waker if it is not seen here.
            if self.channel.senders.load(Ordering::Acquire) == 0 {
                return Err(TryRecvError::Disconnected);
            }
            if let Some(waker) = waker {
                queue.receiver.get_or_insert_with(|| waker.clone()).clone_from(waker);
            }
            return Err(TryRecvError::Empty);
        };
        if queue.messages.is_empty() && queue.messages.capacity() > KEPT_MESSAGES_MAX {
            queue.messages = VecDeque::new();
        }
        drop(queue);
        self.held_permits += 1;
        if self.held_permits > self.held_permits_max {
            self.channel.free_slots.add_permits(std::mem::take(&mut self.held_permits));
        }
        Ok(message)
    }
}

impl<T> Drop for Receiver<T> {
    fn drop(&mut self) {
        self.channel.free_slots.close();
        // Drop outside the lock, because a message may hold a sender.
        let left = {
            let mut queue = self.channel.queue.lock();
            (std::mem::take(&mut queue.messages), queue.receiver.take())
        };
        drop(left);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures::future::BoxFuture;

    use super::*;
    use crate::runtime::tasks::poll_once;

    fn channel(buffer: usize) -> (Sender<u32>, Receiver<u32>) {
        Channels::channel(buffer)
    }

    #[tokio::test]
    async fn messages_come_in_order_and_the_end_after_the_last() {
        let (sender, mut receiver) = channel(100);
        assert_eq!(receiver.try_recv(), Err(TryRecvError::Empty));
        for number in 0..50 {
            sender.send(number).await.unwrap();
        }
        drop(sender);

        for number in 0..50 {
            assert_eq!(receiver.recv().await, Some(number));
        }
        assert_eq!(receiver.recv().await, None);
        assert_eq!(receiver.try_recv(), Err(TryRecvError::Disconnected));
    }

    #[tokio::test]
    async fn a_full_channel_makes_its_senders_wait() {
        let (sender, mut receiver) = channel(2);
        sender.send(1).await.unwrap();
        sender.send(2).await.unwrap();
        let third = sender.send(3);
        tokio::pin!(third);
        assert!(tokio::time::timeout(Duration::from_millis(50), &mut third).await.is_err());

        assert_eq!(receiver.recv().await, Some(1));
        third.await.unwrap();
        assert_eq!((receiver.recv().await, receiver.recv().await), (Some(2), Some(3)));
    }

    #[test]
    fn a_channel_always_takes_as_many_messages_as_it_has_slots() {
        let (sender, mut receiver) = channel(100);
        for _ in 0..10 {
            while poll_once(sender.send(0)).is_some() {}
            assert!((100..=103).contains(&receiver.channel.queue.lock().messages.len()));
            receiver.try_recv().unwrap();
        }
    }

    #[tokio::test]
    async fn a_waiting_receiver_is_woken_by_a_message_and_by_the_last_sender_dropping() {
        let (sender, mut receiver) = channel(2);
        let waiting = async { (receiver.recv().await, receiver.recv().await) };
        let sending = async {
            tokio::time::sleep(Duration::from_millis(20)).await;
            sender.send(7).await.unwrap();
            tokio::time::sleep(Duration::from_millis(20)).await;
            let other = sender.clone();
            drop(sender);
            drop(other);
        };

        assert_eq!(tokio::join!(waiting, sending).0, (Some(7), None));
    }

    #[tokio::test]
    async fn dropping_the_receiver_fails_senders_and_drops_queued_messages() {
        let (sender, receiver) = Channels::channel(1);
        let left = Arc::new(());
        sender.send(Arc::clone(&left)).await.unwrap();
        let leaving = async {
            tokio::time::sleep(Duration::from_millis(20)).await;
            drop(receiver);
        };

        assert!(tokio::join!(sender.send(Arc::clone(&left)), leaving).0.is_err());
        assert!(sender.send(Arc::clone(&left)).await.is_err());
        assert_eq!(Arc::strong_count(&left), 1);
    }

    #[tokio::test]
    async fn a_weak_sender_works_as_long_as_there_is_another() {
        let (sender, mut receiver) = channel(2);
        let weak = sender.downgrade();
        weak.upgrade().unwrap().send(1).await.unwrap();
        assert_eq!(receiver.recv().await, Some(1));
        drop(sender);

        assert!(weak.clone().upgrade().is_none());
        assert_eq!(receiver.recv().await, None);
    }

    #[tokio::test]
    async fn an_empty_channel_keeps_no_memory_of_a_burst() {
        let (sender, mut receiver) = channel(1000);
        assert_eq!(receiver.channel.queue.lock().messages.capacity(), 0);
        for number in 0..1000 {
            sender.send(number).await.unwrap();
        }
        while receiver.try_recv().is_ok() {}

        assert!(receiver.channel.queue.lock().messages.capacity() <= KEPT_MESSAGES_MAX);
    }

    #[test]
    fn many_threads_lose_nothing() {
        const EACH: u32 = 20_000;
        let block_on = |task| tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(task);
        let (sender, mut receiver) = channel(8);
        let threads: Vec<_> = (0..4)
            .map(|_| {
                let sender = sender.clone();
                std::thread::spawn(move || {
                    block_on(Box::pin(async move {
                        for number in 0..EACH {
                            sender.send(number).await.unwrap();
                        }
                    }) as BoxFuture<'static, ()>);
                })
            })
            .collect();
        drop(sender);
        block_on(Box::pin(async move {
            let (mut sum, mut count) = (0_u64, 0);
            while let Some(number) = receiver.recv().await {
                sum += u64::from(number);
                count += 1;
            }
            assert_eq!((count, sum), (4 * EACH, 4 * u64::from(EACH) * u64::from(EACH - 1) / 2));
        }));
        for thread in threads {
            thread.join().unwrap();
        }
    }
}
