//! Lets the simulation check every applied entry and every delivery. Release builds do not have this module.

use std::ops::{Deref, DerefMut};
use std::sync::Arc;

use bytes::Bytes;
use levee_broker_core::consumer::{AckOutcome, Delivery, Dispatch, Ledger, Step};
use levee_broker_core::stream::{MessageView, ReadFailed, StreamMachine};
use levee_protocol::api::{AckKind, AckReply};
use levee_protocol::time::Timestamp;
use levee_raft::ReplicatedMachine;

use crate::consumer::host::{Dispatcher, PlainDispatcher};
use crate::stream::Replica;

/// Observes the streams of one node.
pub trait Probe: Send + Sync {
    /// Wraps the state machine of a replica whose group is about to open.
    fn machine(
        &self,
        replica: &Arc<Replica>,
        machine: Box<dyn ReplicatedMachine>,
    ) -> Box<dyn ReplicatedMachine>;

    /// Called when the node builds a stream's leader state. Returns an observer of its consumers, if one is wanted.
    fn leader(&self, replica: &Replica) -> Option<Box<dyn ConsumerProbe>>;
}

/// Observes the consumers of one leader.
pub trait ConsumerProbe: Send + Sync {
    /// Builds a consumer's dispatcher from its ledger.
    fn take_over(&self, ledger: &Ledger, machine: &StreamMachine, now: Timestamp) -> Box<dyn Dispatcher>;

    /// The acks with these reply subjects are applied, and are about to be confirmed.
    fn on_acks_applied(&self, replies: &[Bytes]);
}

/// A probe's dispatcher, or the plain one.
pub struct ProbedDispatcher(Box<dyn Dispatcher>);

impl ProbedDispatcher {
    pub(super) fn new(
        probe: Option<&dyn ConsumerProbe>,
        ledger: &Ledger,
        machine: &StreamMachine,
        now: Timestamp,
    ) -> Self {
        Self(match probe {
            Some(probe) => probe.take_over(ledger, machine, now),
            None => Box::new(PlainDispatcher(Dispatch::taking_over(ledger, machine, now))),
        })
    }
}

impl Dispatcher for ProbedDispatcher {
    fn poll(
        &mut self,
        machine: &StreamMachine,
        view: &dyn MessageView,
        interest: &dyn Fn(&[u8]) -> bool,
        now: Timestamp,
    ) -> Result<Step, ReadFailed> {
        self.0.poll(machine, view, interest, now)
    }

    fn committed(&mut self, ledger: &Ledger, machine: &StreamMachine) -> Option<Delivery> {
        self.0.committed(ledger, machine)
    }

    fn on_ack(&mut self, ack: &AckReply<'_>, kind: AckKind<'_>, reply: &[u8], now: Timestamp) -> AckOutcome {
        self.0.on_ack(ack, kind, reply, now)
    }

    fn on_flow_reply(&mut self, subject: &[u8], header: &[u8], now: Timestamp) {
        self.0.on_flow_reply(subject, header, now);
    }

    fn on_configured(&mut self, ledger: &Ledger, now: Timestamp) {
        self.0.on_configured(ledger, now);
    }
}

impl Deref for ProbedDispatcher {
    type Target = Dispatch;

    fn deref(&self) -> &Dispatch {
        &self.0
    }
}

impl DerefMut for ProbedDispatcher {
    fn deref_mut(&mut self) -> &mut Dispatch {
        &mut self.0
    }
}
