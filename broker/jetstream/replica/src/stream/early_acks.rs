//! Which entries of a stream commit before their sync, and what the leader of one with `levee.fsync=background` does first after
//! a power cut (broker/design/early-acks.md).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::BoxFuture;
use levee_broker_core::stream::StreamMachine;
use levee_meta::server::Server;
use levee_protocol::api::{ConsumerConfig, RetentionPolicy, fsync};
use levee_protocol::command::StreamCommand;
use levee_protocol::command::meta::StreamAssignment;
use levee_protocol::ids::ConsumerName;
use levee_protocol::record::Block;
use levee_protocol::wire::headers::HeaderBlock;
use levee_raft::SyncWaiver;
use levee_storage::UNSYNCED_MESSAGES_MAX;

use crate::stream::Replica;
use crate::stream::ingest::republishing::Sender;

/// The pause after a failure to record a loss.
const RETRY: Duration = Duration::from_secs(1);

/// Whether the stream has the option, readable without its lock.
#[derive(Default)]
pub(super) struct EarlyAckOption {
    /// In its assignment. That changes first, so no entry behind the configuration that ends the option is early.
    is_assigned: AtomicBool,
    is_applied: AtomicBool,
}

impl EarlyAckOption {
    pub(super) fn new(assignment: &StreamAssignment, machine: &StreamMachine) -> Self {
        let option = Self::default();
        option.on_assigned(assignment);
        option.on_applied(machine);
        option
    }

    pub(super) fn on_assigned(&self, assignment: &StreamAssignment) {
        self.is_assigned.store(fsync::is_background(&assignment.config), Ordering::Release);
    }

    pub(super) fn on_applied(&self, machine: &StreamMachine) {
        self.is_applied.store(machine.acks_early(), Ordering::Release);
    }
}

impl Replica {
    /// Whether publishes, and progress that no client waits for, may commit before their sync.
    pub(crate) fn acks_early(&self) -> bool {
        let EarlyAckOption { is_assigned, is_applied } = &self.early_acks;
        is_applied.load(Ordering::Acquire) && is_assigned.load(Ordering::Acquire)
    }

    /// Whether a command may commit before its sync.
    pub(super) fn sync_waiver(&self, command: &StreamCommand) -> SyncWaiver {
        let is_disposable = match command {
            // The next leader takes these from the meta group again.
            StreamCommand::RaiseLevel { .. } | StreamCommand::Configure { .. } => {
                let is_new = self.read(|machine, _| machine.config().is_none());
                return SyncWaiver { is_early: false, is_disposable: is_new };
            }
            StreamCommand::CreateConsumer { name, config, .. } => {
                self.is_disposable_consumer(name, Some(config))
            }
            StreamCommand::DeleteConsumer { name, .. } => self.is_disposable_consumer(name, None),
            _ => false,
        };
        SyncWaiver { is_early: is_disposable && self.acks_early(), is_disposable }
    }

    /// Whether a consumer is disposable as it is and as it is requested, and keeps no message in the stream. That of a partition is
    /// not, because the other partitions may copy it.
    fn is_disposable_consumer(&self, name: &ConsumerName, requested: Option<&ConsumerConfig>) -> bool {
        let assignment = self.assignment();
        assignment.config.retention == RetentionPolicy::Limits
            && assignment.partition().is_none()
            && requested.is_none_or(ConsumerConfig::is_disposable)
            && self.read(|machine, _| {
                let existing = machine.consumer(name).map(|ledger| ledger.config());
                !machine.acks_remove() && existing.or(requested).is_some_and(ConsumerConfig::is_disposable)
            })
    }

    /// Whether a block of publishes may commit before its sync. It may not if a sender forgets a message once it is stored, or
    /// if a message is a rollup, as the purge of a key is. Only a Kafka record still has its request for a sync here.
    pub(super) fn acks_block_early(&self, block: &Block) -> bool {
        let needs_sync = |header: &[u8]| {
            fsync::is_required(header)
                || Sender::of(header) == Sender::Republisher
                || HeaderBlock(header).get("Nats-Rollup").is_some()
        };
        self.acks_early() && !(0..block.count()).any(|position| needs_sync(block.record(position).header))
    }
}

/// One attempt to record that the stream may have lost messages, which leaves a gap. `None` if it has certainly lost none.
pub(super) fn record_loss(
    server: &Server,
    replica: &Arc<Replica>,
    raft_term: u64,
) -> Option<BoxFuture<'static, ()>> {
    if !replica.group().may_have_lost_entries() {
        return None;
    }
    let (now, replica) = (replica.now(server.clock()), Arc::clone(replica));
    let command = StreamCommand::SkipUnsynced { now, messages_max: UNSYNCED_MESSAGES_MAX.into() };
    Some(Box::pin(async move {
        let before = replica.read(|machine, _| machine.possible_loss());
        if replica.commit(&command).await.is_err() {
            return tokio::time::sleep(RETRY).await;
        }
        replica.group().loss_recorded(raft_term);
        let stream = replica.assignment();
        if let Some(loss) =
            replica.read(|machine, _| machine.possible_loss()).filter(|loss| Some(*loss) != before)
        {
            tracing::error!(
                "stream '{} > {}' may have lost acknowledged messages after sequence {}, which was stored at {}: it has \
                 {}={}, and a quorum of its replicas lost power or had a disk failure; it goes on after sequence {}",
                stream.account,
                stream.config.name,
                loss.last_certain,
                loss.last_certain_at,
                fsync::KEY,
                fsync::BACKGROUND,
                loss.skipped_to
            );
        }
    }))
}
