//! The interfaces through which consumers reach their stream and their node.
//!
//! The broker implements them in `stream/leader/consumer_host.rs`. All calls are dispatched statically.

use std::future::Future;
use std::ops::{Deref, DerefMut};
use std::sync::Arc;

use bytes::Bytes;
use levee_broker_core::consumer::{
    AckOutcome, Advisory, DeadLetter, Delivery, Dispatch, Ledger, Report, Step,
};
use levee_broker_core::stream::{MessageView, ReadFailed, StreamMachine};
use levee_protocol::api::{AckKind, AckReply};
use levee_protocol::ids::{ConsumerName, NodeId, Seq};
use levee_protocol::time::{Nanos, Timestamp};
use levee_raft::Group;
use levee_router::{Inbound, RouteBatch};
use levee_runtime::clock::Clock;
use levee_tier::Fetch;

/// The node that leads a stream, as the stream's consumers use it.
pub trait Host: Send + Sync + 'static {
    /// The node's copy of the stream.
    type Replica: StreamReplica;
    /// The leader-side state of one consumer.
    type Dispatcher: Dispatcher;

    /// The replica, until it is closed or the node stops.
    fn replica(&self) -> Option<Arc<Self::Replica>>;

    /// Whether the stream's consumers may deliver.
    fn may_deliver(&self, replica: &Self::Replica) -> bool;

    /// Builds a consumer's dispatcher from its ledger.
    fn take_over(&self, ledger: &Ledger, machine: &StreamMachine, now: Timestamp) -> Self::Dispatcher;

    /// Stores a dead letter in the stream that captures its subject. The error says why it is not known to
    /// be stored.
    fn store_dead_letter(
        &self,
        letter: &DeadLetter,
    ) -> impl Future<Output = Result<Published, String>> + Send;

    /// Records the reply subject of a pull request without reports, whose client is to pull again once there is a leader.
    fn track_pull(&self, reply: &[u8]);

    /// Sends reports to the owners of pull requests, in one flush with what is staged. Only requests that were submitted with
    /// tracking have reports, so a host that tracks none needs no implementation.
    fn report_pulls(&self, _route: &mut RouteBatch, _reports: &[Report]) {}

    /// Whether the owner of pull requests has disconnected within this time, and so may not know them any more.
    fn is_owner_gone(&self, _owner: NodeId, _within: Nanos) -> bool {
        false
    }

    /// Keeps acks that no driver has processed for the next leader.
    fn hold_acks(&self, _batch: &Inbound) {}

    /// Serves the request of a `+NXT` from all partitions. Returns false if this partition has to serve it.
    fn pull_from_partitions(&self, _consumer: &ConsumerName, _reply: &[u8], _body: &[u8]) -> bool {
        false
    }

    /// Reports that a worker's client has reconnected, as the second of these workers.
    fn on_reconnect(&self, _consumer: &ConsumerName, _workers: (u64, u64)) {}

    /// Publishes an advisory about a consumer's message or priority group.
    fn advise(&self, route: &mut RouteBatch, stream: &str, consumer: &ConsumerName, advice: &Advisory);

    /// Reports that a consumer was created.
    fn on_created(&self, consumer: &ConsumerName);

    /// Reports that a consumer was deleted, alone or with its stream.
    fn on_deleted(&self, consumer: &ConsumerName);

    /// Reports, about once a second, that a part of a spanning consumer is inactive. Its other parts may be in use.
    fn on_inactive_part(&self, _consumer: &ConsumerName) {}

    /// Reports that the acks with these reply subjects are applied, and are about to be confirmed.
    fn on_acks_applied(&self, _replies: &[Bytes]) {}

    /// Requests that the consumers be dropped and rebuilt from the log, because their state may differ from it.
    fn request_rebuild(&self);
}

/// A node's copy of a stream, as the stream's consumers use it.
pub trait StreamReplica: Send + Sync + 'static {
    /// The stream's name.
    fn stream_name(&self) -> String;

    /// The stream's Raft group.
    fn group(&self) -> &Group;

    /// The timestamp for a command.
    fn now(&self, clock: &Clock) -> Timestamp;

    /// Whether progress that no client waits for may commit before its sync.
    fn acks_early(&self) -> bool {
        false
    }

    /// Runs `look` on the state machine and the stored messages. No entry is applied meanwhile.
    fn read<T>(&self, look: impl FnOnce(&StreamMachine, &dyn MessageView) -> T) -> T;

    /// Like `read`, but may let `look` fail at an uncached message, load that while entries are applied, and call `look` again.
    fn try_read_messages<T>(
        &self,
        look: impl FnMut(&StreamMachine, &dyn MessageView) -> Result<T, ReadFailed>,
    ) -> Result<T, ReadFailed> {
        self.read(look)
    }

    /// Resolves when a read that failed with [`ReadFailed::Tiered`] is worth repeating, and never if the fetch fails. The
    /// message stays cached while the result is held. Cancel safe.
    fn fetched(&self, _seq: Seq) -> impl Future<Output = Option<Fetch>> + Send {
        std::future::pending()
    }
}

/// Holds a consumer's [`Dispatch`]. A driver makes the calls that start or settle deliveries through this
/// trait, so that an implementation can check them.
pub trait Dispatcher: DerefMut<Target = Dispatch> + Send + 'static {
    /// See [`Dispatch::poll`].
    #[inline]
    fn poll(
        &mut self,
        machine: &StreamMachine,
        view: &dyn MessageView,
        interest: &dyn Fn(&[u8]) -> bool,
        now: Timestamp,
    ) -> Result<Step, ReadFailed> {
        Dispatch::poll(self, machine, view, interest, now)
    }

    /// See [`Dispatch::committed`]. `ledger` is part of `_machine`.
    #[inline]
    fn committed(&mut self, ledger: &Ledger, _machine: &StreamMachine) -> Option<Delivery> {
        Dispatch::committed(self, ledger)
    }

    /// See [`Dispatch::on_ack`]. `_reply` is the ack's reply subject, or empty.
    #[inline]
    fn on_ack(&mut self, ack: &AckReply<'_>, kind: AckKind<'_>, _reply: &[u8], now: Timestamp) -> AckOutcome {
        Dispatch::on_ack(self, ack, kind, now)
    }

    /// See [`Dispatch::on_flow_reply`].
    fn on_flow_reply(&mut self, subject: &[u8], header: &[u8], now: Timestamp) {
        Dispatch::on_flow_reply(self, subject, header, now);
    }

    /// See [`Dispatch::on_configured`].
    fn on_configured(&mut self, ledger: &Ledger, now: Timestamp) {
        Dispatch::on_configured(self, ledger, now);
    }
}

/// A [`Dispatcher`] that passes every call on unchanged.
pub struct PlainDispatcher(pub Dispatch);

impl Dispatcher for PlainDispatcher {}

impl Deref for PlainDispatcher {
    type Target = Dispatch;

    fn deref(&self) -> &Dispatch {
        &self.0
    }
}

impl DerefMut for PlainDispatcher {
    fn deref_mut(&mut self) -> &mut Dispatch {
        &mut self.0
    }
}

/// The outcome of a successful publish.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Published {
    /// It was stored now.
    Stored,
    /// A message with the same id was already stored.
    Duplicate,
}
