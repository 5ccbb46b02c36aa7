//! Hot path: reads of one stream that wait for a quorum to confirm its leader (decision 49). One lock and one copy of the
//! request for each read; one task and one quorum round for all reads that wait.
//!
//! The task exists only while there are reads. It serves one batch, in the order of arrival, while the round for the next
//! batch is in flight.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use futures::future::{BoxFuture, join};
use levee_raft::ReadIndex;
use levee_router::Inbound;
use levee_runtime::{clock, tasks};
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio::task::yield_now;
use tokio::time::Instant;

use crate::JetStream;
use crate::api::{catch_up, direct_get, waiting_get};
use crate::stream::{Leader, LeaderHandle, Replica};

/// Reads are refused while this many bytes of them are queued.
const QUEUED_BYTES_MAX: usize = 32 << 20;
/// From this many bytes on, the socket of a client that adds a direct get is not read until the next round begins.
const BACKPRESSURE_BYTES: usize = 256 << 10;
/// Approximate memory of a queued read besides its request.
const READ_BYTES: usize = 192;
/// Reads that are served before the responses are flushed and other tasks run.
const READS_PER_FLUSH: usize = 64;

/// Reads of one stream that no quorum round has begun for.
#[derive(Default)]
pub(crate) struct ReadQueue {
    state: Mutex<State>,
    /// Whether the task runs. Set, and normally cleared, under the lock of `state`.
    has_task: AtomicBool,
    /// Notified when the task takes the queued reads.
    taken: Notify,
}

#[derive(Default)]
struct State {
    queued: Batch,
    /// Kept here while there is no task.
    index: ReadIndex,
}

/// The reads that share one quorum round.
#[derive(Default)]
struct Batch {
    reads: Vec<Read>,
    bytes: usize,
    /// When the first of them arrived.
    since: Option<Instant>,
}

enum Read {
    /// One direct get, which the queue's task answers.
    DirectGet(Inbound),
    /// A request that has a task of its own. The sender is dropped if the round fails.
    Waiter(oneshot::Sender<()>),
}

/// Whether a read may be served at once: it needs no quorum round, and it would overtake no queued read and no ack.
pub(super) fn may_bypass(led: &LeaderHandle) -> bool {
    !led.leader.reads.has_task.load(Ordering::Acquire)
        && led.replica.group().is_sole_leader()
        && !catch_up::has_pending_removals(led)
}

/// Returns when a read that has already arrived may be served from this replica. False if it may not: the node was deposed or
/// has no quorum, or the queue is full.
pub(super) async fn barrier(jetstream: &Arc<JetStream>, led: &LeaderHandle) -> bool {
    if may_bypass(led) {
        return true;
    }
    let (sender, confirmed) = oneshot::channel();
    push(jetstream, led, Read::Waiter(sender), 0).is_ok() && confirmed.await.is_ok()
}

/// Queues one direct get. If the round fails, it waits for the next leader.
pub(super) fn push_get(jetstream: &Arc<JetStream>, led: &LeaderHandle, get: Inbound) -> Result<Load, Full> {
    let bytes = get.chunk.len();
    push(jetstream, led, Read::DirectGet(get), bytes)
}

/// How full the queue is after a read was added.
#[derive(Clone, Copy, Eq, PartialEq)]
pub(super) enum Load {
    Low,
    /// The client is to wait for [`backpressure`].
    High,
}

/// The read was not queued.
pub(super) struct Full;

/// Resolves when the queue's load is low again.
pub(super) fn backpressure(leader: Arc<Leader>) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let queue = &leader.reads;
        let taken = queue.taken.notified();
        if queue.state.lock().queued.bytes >= BACKPRESSURE_BYTES {
            taken.await;
        }
    })
}

fn push(jetstream: &Arc<JetStream>, led: &LeaderHandle, read: Read, bytes: usize) -> Result<Load, Full> {
    let queue = &led.leader.reads;
    let mut state = queue.state.lock();
    let queued = &mut state.queued;
    if queued.bytes >= QUEUED_BYTES_MAX {
        return Err(Full);
    }
    queued.since.get_or_insert_with(clock::monotonic);
    queued.bytes += READ_BYTES + bytes;
    queued.reads.push(read);
    let load = if queued.bytes < BACKPRESSURE_BYTES { Load::Low } else { Load::High };
    if !queue.has_task.swap(true, Ordering::AcqRel) {
        let index = std::mem::take(&mut state.index);
        drop(state);
        let led = LeaderHandle { replica: Arc::clone(&led.replica), leader: Arc::clone(&led.leader) };
        tasks::spawn("linearizable reads", run(Arc::clone(jetstream), led, index));
    }
    Ok(load)
}

/// Confirms and serves batches until the queue is empty.
async fn run(jetstream: Arc<JetStream>, led: LeaderHandle, mut index: ReadIndex) {
    let (queue, replica) = (&led.leader.reads, &led.replica);
    let _guard = PanicGuard(queue);
    let mut confirmed = Vec::new();
    loop {
        let batch = {
            let mut state = queue.state.lock();
            if state.queued.reads.is_empty() && confirmed.is_empty() {
                state.index = index;
                queue.has_task.store(false, Ordering::Release);
                return;
            }
            std::mem::take(&mut state.queued)
        };
        if batch.bytes >= BACKPRESSURE_BYTES {
            queue.taken.notify_waiters();
        }
        let previous = std::mem::take(&mut confirmed);
        let Some(since) = batch.since else {
            serve(&jetstream, replica, previous).await;
            continue;
        };
        let serve_previous = async {
            // The transport's task was woken on this thread, and sends the probes only when this task yields.
            yield_now().await;
            serve(&jetstream, replica, previous).await;
        };
        if join(confirm(&led, &mut index), serve_previous).await.0 {
            confirmed = batch.reads;
        } else {
            retry_elsewhere(&jetstream, replica, batch.reads, since);
        }
    }
}

async fn confirm(led: &LeaderHandle, index: &mut ReadIndex) -> bool {
    catch_up::before_gets(led).await;
    index.confirm(led.replica.group()).await.is_ok()
}

async fn serve(jetstream: &Arc<JetStream>, replica: &Arc<Replica>, reads: Vec<Read>) {
    if reads.is_empty() {
        return;
    }
    let mut route = jetstream.router().batch();
    for (read, served) in reads.into_iter().zip(1_usize..) {
        match read {
            Read::DirectGet(get) => {
                if !direct_get::serve(jetstream, replica, &mut route, &get, &get.items[0]) {
                    retry_elsewhere(jetstream, replica, vec![Read::DirectGet(get)], clock::monotonic());
                }
            }
            Read::Waiter(waiter) => {
                // The request may have been cancelled.
                let _ = waiter.send(());
            }
        }
        if served.is_multiple_of(READS_PER_FLUSH) {
            route.flush();
            yield_now().await;
        }
    }
}

fn retry_elsewhere(jetstream: &Arc<JetStream>, replica: &Replica, reads: Vec<Read>, since: Instant) {
    let account = &replica.assignment().account;
    for read in reads {
        if let Read::DirectGet(get) = read {
            waiting_get::wait(jetstream, account, &get, &get.items[0], since);
        }
    }
}

/// Lets the next read start a new task after a panic, so that one bad read does not block the stream's reads for good.
struct PanicGuard<'a>(&'a ReadQueue);

impl Drop for PanicGuard<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.0.has_task.store(false, Ordering::Release);
            self.0.taken.notify_waiters();
        }
    }
}
