//! Hot path: reads of one stream that wait for a quorum to confirm its leader (broker/design/reads.md). One lock and
//! one copy of the request for each read; one task and one quorum round for all reads that wait.
//!
//! The task exists only while there are reads. It serves one batch, in the order of arrival, while the round for the next
//! batch is in flight. Reads that a follower's forward has confirmed have a queue of their own, so that they wait for no round.

use std::sync::Arc;

use futures::future::{BoxFuture, join};
use levee_raft::{Confirmation, ReadIndex};
use levee_replica::stream::read_queue::{Full, Load, PanicGuard, Read, ReadQueue};
use levee_replica::stream::{Leader, LeaderHandle, Replica};
use levee_router::Inbound;
use levee_runtime::{clock, tasks};
use tokio::sync::oneshot;
use tokio::task::yield_now;
use tokio::time::Instant;

use crate::JetStream;
use crate::api::direct_get::Served;
use crate::api::{catch_up, direct_get, waiting_get};

/// Reads that are served before the responses are flushed and other tasks run.
const READS_PER_FLUSH: usize = 64;

/// What a read that has arrived still needs from the other voters.
#[derive(Clone, Copy)]
pub(super) enum Quorum {
    /// Nothing: this leader makes a quorum with the follower that forwarded it.
    Confirmed,
    /// A round, in which that follower need not be probed.
    NeedsRound(Option<Confirmation>),
}

impl Quorum {
    /// `confirmation` must have arrived with this very read.
    pub(super) fn of(led: &LeaderHandle, confirmation: Option<Confirmation>) -> Self {
        let is_confirmed = confirmation.is_some_and(|given| led.replica.group().is_confirmed_by(&given));
        if is_confirmed { Self::Confirmed } else { Self::NeedsRound(confirmation) }
    }

    fn queue(self, leader: &Leader) -> &ReadQueue {
        match self {
            Self::Confirmed => &leader.confirmed_reads,
            Self::NeedsRound(_) => &leader.reads,
        }
    }
}

/// Whether a read may be served at once: it needs no quorum round, and it would overtake no read of its queue and no ack.
pub(super) fn may_bypass(led: &LeaderHandle, quorum: Quorum) -> bool {
    !quorum.queue(&led.leader).has_task()
        && (matches!(quorum, Quorum::Confirmed) || led.replica.group().is_sole_leader())
        && !catch_up::has_pending_removals(led)
}

/// Returns when a read that has already arrived may be served from this replica. False if it may not: the node was deposed or
/// has no quorum, or the queue is full.
pub(super) async fn barrier(
    jetstream: &Arc<JetStream>,
    led: &LeaderHandle,
    confirmation: Option<Confirmation>,
) -> bool {
    let quorum = Quorum::of(led, confirmation);
    if may_bypass(led, quorum) {
        return true;
    }
    let (sender, confirmed) = oneshot::channel();
    push(jetstream, led, Read::Waiter(sender), quorum, 0).is_ok() && confirmed.await.is_ok()
}

/// Like [`barrier`], for a reply that stands in for a proposal. It also waits for the proposals in flight, so that the reply has
/// that proposal's place in the order.
pub(super) async fn barrier_for_write(jetstream: &Arc<JetStream>, led: &LeaderHandle) -> bool {
    barrier(jetstream, led, None).await && led.replica.group().earlier_proposals_applied().await
}

/// Queues one direct get. If the round fails, it waits for the next leader.
pub(super) fn push_get(
    jetstream: &Arc<JetStream>,
    led: &LeaderHandle,
    get: Inbound,
    quorum: Quorum,
) -> Result<Load, Full> {
    let bytes = get.chunk.len();
    push(jetstream, led, Read::DirectGet(get), quorum, bytes)
}

/// Resolves when the queue's load is low again.
pub(super) fn backpressure(leader: Arc<Leader>) -> BoxFuture<'static, ()> {
    Box::pin(async move { leader.reads.backpressure().await })
}

fn push(
    jetstream: &Arc<JetStream>,
    led: &LeaderHandle,
    read: Read,
    quorum: Quorum,
    bytes: usize,
) -> Result<Load, Full> {
    let confirmation = match quorum {
        Quorum::Confirmed => None,
        Quorum::NeedsRound(confirmation) => confirmation,
    };
    let (load, index) = quorum.queue(&led.leader).push_with(read, bytes, confirmation)?;
    if let Some(index) = index {
        let led = LeaderHandle { replica: Arc::clone(&led.replica), leader: Arc::clone(&led.leader) };
        tasks::spawn("linearizable reads", run(Arc::clone(jetstream), led, quorum, index));
    }
    Ok(load)
}

/// Confirms and serves batches until the queue of the read with the quorum `first` is empty.
async fn run(jetstream: Arc<JetStream>, led: LeaderHandle, first: Quorum, mut index: ReadIndex) {
    let (queue, replica) = (first.queue(&led.leader), &led.replica);
    let needs_rounds = matches!(first, Quorum::NeedsRound(_));
    let _guard = PanicGuard(queue);
    let mut confirmed = Vec::new();
    while let Some(batch) = queue.take(&confirmed, &mut index) {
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
        let confirm = async {
            catch_up::before_gets(&led).await;
            !needs_rounds || index.confirm_with(replica.group(), batch.confirmation).await.is_ok()
        };
        if join(confirm, serve_previous).await.0 {
            confirmed = batch.reads;
        } else {
            retry_elsewhere(&jetstream, replica, batch.reads, since);
        }
    }
}

async fn serve(jetstream: &Arc<JetStream>, replica: &Arc<Replica>, reads: Vec<Read>) {
    if reads.is_empty() {
        return;
    }
    let mut route = jetstream.server.router().batch();
    // All reads have the same time, so they need one tick at most.
    let (now, mut may_tick) = (replica.now(jetstream.server.clock()), true);
    for (read, served) in reads.into_iter().zip(1_usize..) {
        match read {
            Read::DirectGet(get) => {
                let mut result = direct_get::serve(jetstream, replica, &mut route, &get, &get.items[0], now);
                if result == Served::NeedsTick && std::mem::take(&mut may_tick) {
                    route.flush();
                    if catch_up::commit_expiry(replica, now).await {
                        result = direct_get::serve(jetstream, replica, &mut route, &get, &get.items[0], now);
                    }
                }
                if result != Served::Done {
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
