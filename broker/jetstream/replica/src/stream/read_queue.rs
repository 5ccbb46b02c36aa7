//! Hot path: the queue of a stream's reads that wait for a quorum to confirm its leader. One lock for each read. The API runs the
//! task that empties it.

use std::sync::atomic::{AtomicBool, Ordering};

use levee_raft::{Confirmation, ReadIndex};
use levee_router::Inbound;
use levee_runtime::clock;
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;

/// Reads are refused while this many bytes of them are queued.
const QUEUED_BYTES_MAX: usize = 32 << 20;
/// From this many bytes on, the socket of a client that adds a direct get is not read until the next round begins.
const BACKPRESSURE_BYTES: usize = 256 << 10;
/// Approximate memory of a queued read besides its request.
const READ_BYTES: usize = 192;

/// Reads of one stream that no quorum round has begun for.
#[derive(Default)]
pub struct ReadQueue {
    state: Mutex<State>,
    /// Whether the task runs. Set, and normally cleared, under the lock of `state`.
    has_task: AtomicBool,
    /// Notified when the task takes the queued reads.
    taken: Notify,
}

impl ReadQueue {
    /// Whether reads are queued or being served.
    pub fn has_task(&self) -> bool {
        self.has_task.load(Ordering::Acquire)
    }

    /// Queues a read of `bytes`. If this also returns an index, the caller must start the task with it.
    pub fn push(&self, read: Read, bytes: usize) -> Result<(Load, Option<ReadIndex>), Full> {
        self.push_with(read, bytes, None)
    }

    /// Like [`push`](Self::push), for a read that a follower may have forwarded with its confirmation.
    pub fn push_with(
        &self,
        read: Read,
        bytes: usize,
        confirmation: Option<Confirmation>,
    ) -> Result<(Load, Option<ReadIndex>), Full> {
        let mut state = self.state.lock();
        let queued = &mut state.queued;
        if queued.bytes >= QUEUED_BYTES_MAX {
            return Err(Full);
        }
        // A confirmation says nothing about the reads that arrived without it.
        queued.confirmation =
            confirmation.filter(|_| queued.reads.is_empty() || queued.confirmation == confirmation);
        queued.since.get_or_insert_with(clock::monotonic);
        queued.bytes += READ_BYTES + bytes;
        queued.reads.push(read);
        let load = if queued.bytes < BACKPRESSURE_BYTES { Load::Low } else { Load::High };
        let needs_task = !self.has_task.swap(true, Ordering::AcqRel);
        Ok((load, needs_task.then(|| std::mem::take(&mut state.index))))
    }

    /// Gives the task the queued reads. If there are none and it has no `confirmed` ones left to serve, this takes `index` back
    /// instead, and the task must end.
    pub fn take(&self, confirmed: &[Read], index: &mut ReadIndex) -> Option<Batch> {
        let mut state = self.state.lock();
        if state.queued.reads.is_empty() && confirmed.is_empty() {
            state.index = std::mem::take(index);
            self.has_task.store(false, Ordering::Release);
            return None;
        }
        let batch = std::mem::take(&mut state.queued);
        drop(state);
        if batch.bytes >= BACKPRESSURE_BYTES {
            self.taken.notify_waiters();
        }
        Some(batch)
    }

    /// Resolves when the load is low again.
    pub async fn backpressure(&self) {
        let taken = self.taken.notified();
        if self.state.lock().queued.bytes >= BACKPRESSURE_BYTES {
            taken.await;
        }
    }
}

#[derive(Default)]
struct State {
    queued: Batch,
    /// Kept here while there is no task.
    index: ReadIndex,
}

/// The reads that share one quorum round.
#[derive(Default)]
pub struct Batch {
    /// In the order of their arrival.
    pub reads: Vec<Read>,
    bytes: usize,
    /// When the first of them arrived.
    pub since: Option<Instant>,
    /// The confirmation that each of them arrived with, if there is one.
    pub confirmation: Option<Confirmation>,
}

/// A read that waits for a quorum round.
pub enum Read {
    /// One direct get, which the queue's task answers.
    DirectGet(Inbound),
    /// A request that has a task of its own. The sender is dropped if the round fails.
    Waiter(oneshot::Sender<()>),
}

/// How full the queue is after a read was added.
#[derive(Clone, Copy, Eq, PartialEq)]
pub enum Load {
    /// The client may send more.
    Low,
    /// The client is to wait for [`ReadQueue::backpressure`].
    High,
}

/// The read was not queued.
pub struct Full;

/// Lets the next read start a new task after a panic, so that one bad read does not block the stream's reads for good.
pub struct PanicGuard<'a>(pub &'a ReadQueue);

impl Drop for PanicGuard<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.0.has_task.store(false, Ordering::Release);
            self.0.taken.notify_waiters();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_batch_has_a_confirmation_only_if_each_of_its_reads_arrived_with_it() {
        let of = |follower| {
            let encoded = [&[20][..], &u64::to_be_bytes(follower), &[7], &1_u64.to_be_bytes(), &[1]].concat();
            Some(Confirmation::decode(&encoded).unwrap())
        };
        let queue = ReadQueue::default();
        let of_batch = |confirmations: &[Option<Confirmation>]| {
            for confirmation in confirmations {
                assert!(queue.push_with(Read::Waiter(oneshot::channel().0), 0, *confirmation).is_ok());
            }
            queue.take(&[], &mut ReadIndex::default()).unwrap().confirmation
        };

        assert_eq!(of_batch(&[of(2), of(2)]), of(2));
        assert_eq!(of_batch(&[None]), None);
        assert_eq!(of_batch(&[of(2), None, of(2)]), None);
        assert_eq!(of_batch(&[None, of(2)]), None);
        assert_eq!(of_batch(&[of(2), of(3), of(3)]), None);
    }
}
