//! Lets the simulation check every applied entry and every delivery. A server has no probe, which costs it a branch.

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
#[expect(clippy::large_enum_variant, reason = "a server has only the large one")]
pub enum ProbedDispatcher {
    /// The node has no probe.
    Plain(PlainDispatcher),
    /// Made by [`ConsumerProbe::take_over`].
    Probed(Box<dyn Dispatcher>),
}

/// Makes the same call on either variant, so that the plain one needs no virtual call.
macro_rules! on_either {
    ($either:expr, $dispatcher:ident => $call:expr) => {
        match $either {
            ProbedDispatcher::Plain($dispatcher) => $call,
            ProbedDispatcher::Probed($dispatcher) => $call,
        }
    };
}

impl ProbedDispatcher {
    pub(super) fn new(
        probe: Option<&dyn ConsumerProbe>,
        ledger: &Ledger,
        machine: &StreamMachine,
        now: Timestamp,
    ) -> Self {
        match probe {
            Some(probe) => Self::Probed(probe.take_over(ledger, machine, now)),
            None => Self::Plain(PlainDispatcher(Dispatch::taking_over(ledger, machine, now))),
        }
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
        on_either!(self, dispatcher => dispatcher.poll(machine, view, interest, now))
    }

    fn committed(&mut self, ledger: &Ledger, machine: &StreamMachine) -> Option<Delivery> {
        on_either!(self, dispatcher => dispatcher.committed(ledger, machine))
    }

    fn on_ack(&mut self, ack: &AckReply<'_>, kind: AckKind<'_>, reply: &[u8], now: Timestamp) -> AckOutcome {
        on_either!(self, dispatcher => dispatcher.on_ack(ack, kind, reply, now))
    }

    fn on_flow_reply(&mut self, subject: &[u8], header: &[u8], now: Timestamp) {
        on_either!(self, dispatcher => dispatcher.on_flow_reply(subject, header, now));
    }

    fn on_configured(&mut self, ledger: &Ledger, now: Timestamp) {
        on_either!(self, dispatcher => dispatcher.on_configured(ledger, now));
    }
}

impl Deref for ProbedDispatcher {
    type Target = Dispatch;

    fn deref(&self) -> &Dispatch {
        on_either!(self, dispatcher => dispatcher)
    }
}

impl DerefMut for ProbedDispatcher {
    fn deref_mut(&mut self) -> &mut Dispatch {
        on_either!(self, dispatcher => dispatcher)
    }
}
