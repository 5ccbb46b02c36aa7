//! Connects the broker's consumer drivers to a simulated node.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use levee_broker_core::consumer::{Advisory, DeadLetter, Ledger};
use levee_broker_core::stream::{MessageView, PublishReply, Reply, StreamMachine};
use levee_jetstream::consumer::host::{Host, Published, StreamReplica};
use levee_protocol::command::StreamCommand;
use levee_protocol::ids::{ConsumerName, NodeId, Seq};
use levee_protocol::record::BlockBuilder;
use levee_protocol::time::Timestamp;
use levee_raft::Group;
use levee_router::RouteBatch;
use levee_runtime::clock::Clock;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::clients::{ProposalOutcome, propose};
use crate::dispatcher::CheckedDispatcher;
use crate::plan::InjectedBug;
use crate::streams::{Stream, StreamKind};
use crate::world::World;

/// Timeout for the proposal of a dead letter.
const DEAD_LETTER_TIMEOUT: Duration = Duration::from_secs(5);

/// The simulation's [`Host`].
pub(crate) struct ConsumerHost {
    /// State shared with the dispatchers.
    pub(crate) leadership: Arc<Leadership>,
    /// The led stream.
    pub(crate) stream: Arc<LedStream>,
    /// Whether the consumers must be rebuilt.
    pub(crate) needs_rebuild: AtomicBool,
    /// Notified when `needs_rebuild` is set.
    pub(crate) rebuild_requested: Arc<Notify>,
}

/// The oracle's view of one leader's consumers.
pub(crate) struct Leadership {
    /// The run.
    pub(crate) world: Arc<World>,
    /// The leader.
    pub(crate) node: NodeId,
    /// The term that it leads.
    pub(crate) raft_term: u64,
    /// The incarnation that each consumer's dispatcher works on.
    pub(crate) incarnations: Mutex<BTreeMap<ConsumerName, u64>>,
    /// Acks that are confirmed when their progress is applied, oldest first.
    pub(crate) confirmations: Mutex<VecDeque<Confirmation>>,
}

/// An ack whose client wants a confirmation.
pub(crate) struct Confirmation {
    /// The consumer.
    pub(crate) consumer: ConsumerName,
    /// The consumer's incarnation.
    pub(crate) incarnation: u64,
    /// The acked message.
    pub(crate) seq: Seq,
    /// The reply subject.
    pub(crate) reply: Bytes,
}

impl Host for ConsumerHost {
    type Replica = LedStream;
    type Dispatcher = CheckedDispatcher;

    fn replica(&self) -> Option<Arc<LedStream>> {
        self.stream.stream.replica.is_alive().then(|| Arc::clone(&self.stream))
    }

    fn may_deliver(&self, _: &LedStream) -> bool {
        true
    }

    fn take_over(&self, ledger: &Ledger, machine: &StreamMachine, now: Timestamp) -> CheckedDispatcher {
        CheckedDispatcher::new(&self.leadership, ledger, machine, now)
    }

    /// The request or the response may be lost, the latter after the dead letter is stored.
    async fn store_dead_letter(&self, letter: &DeadLetter) -> Result<Published, String> {
        let Leadership { world, node, .. } = &*self.leadership;
        world.trace.note(format_args!("{node} publishes dead letter {}", letter.seq));
        if world.plan.injected_bug == InjectedBug::LettersAreLost {
            return Ok(Published::Stored);
        }
        let stored = world.client_network.call(propose_dead_letter(world, letter)).await;
        stored.flatten().ok_or_else(|| "the outcome is unknown".to_owned())
    }

    // Simulated clients pull again after a timeout, and subscribe to no advisories.
    fn track_pull(&self, _: &[u8]) {}

    fn advise(&self, _: &mut RouteBatch, _: &str, _: &ConsumerName, _: &Advisory) {}

    fn on_created(&self, _: &ConsumerName) {}

    fn on_deleted(&self, _: &ConsumerName) {}

    fn on_acks_applied(&self, replies: &[Bytes]) {
        let Leadership { world, node, raft_term, confirmations, .. } = &*self.leadership;
        for reply in replies {
            match confirmations.lock().pop_front().filter(|ack| ack.reply == *reply) {
                Some(ack) => world.oracle.confirmed(&ack.consumer, ack.incarnation, ack.seq, *raft_term),
                None => world.oracle.violated(format!("{node} confirms {reply:?} out of order")),
            }
        }
    }

    fn request_rebuild(&self) {
        self.needs_rebuild.store(true, Ordering::Relaxed);
        self.rebuild_requested.notify_one();
    }
}

/// Proposes a dead letter on the leader of the dead-letter stream.
async fn propose_dead_letter(world: &World, letter: &DeadLetter) -> Option<Published> {
    let (host, process) = world.leading(StreamKind::Dead)?;
    let command = |now| {
        let mut block = BlockBuilder::default();
        block.push(&letter.subject, &letter.header, &letter.payload);
        StreamCommand::Publish(block.finish(now))
    };
    let outcome = propose(world, &host, process.stream(StreamKind::Dead), command, DEAD_LETTER_TIMEOUT).await;
    let ProposalOutcome::Answer(reply) = outcome else { return None };
    let Reply::Publish(replies) = *reply else { return None };
    match replies.as_slice() {
        [PublishReply::Stored { .. }] => Some(Published::Stored),
        [PublishReply::Duplicate { .. }] => Some(Published::Duplicate),
        _ => None,
    }
}

/// A stream as its consumers see it.
pub(crate) struct LedStream {
    /// The stream.
    pub(crate) stream: Stream,
    /// Whether commands are timestamped regardless of the stream's clock.
    pub(crate) stamps_run_back: bool,
}

impl StreamReplica for LedStream {
    fn stream_name(&self) -> String {
        self.stream.which.name().to_owned()
    }

    fn group(&self) -> &Group {
        &self.stream.group
    }

    fn now(&self, clock: &Clock) -> Timestamp {
        if self.stamps_run_back {
            return clock.now();
        }
        clock.now_after(self.stream.replica.read(|machine, _| machine.clock()))
    }

    fn read<T>(&self, look: impl FnOnce(&StreamMachine, &dyn MessageView) -> T) -> T {
        self.stream.replica.read(look)
    }
}
