//! Wraps the dispatcher of a real consumer driver: reports its deliveries and acks to the oracle, and injects
//! the run's bug, if that concerns consumers.

use std::collections::VecDeque;
use std::ops::{Deref, DerefMut};
use std::sync::Arc;

use bytes::Bytes;
use levee_broker_core::consumer::{AckOutcome, Advisory, Confirm, Delivery, Dispatch, Ledger, Step};
use levee_broker_core::stream::{MessageView, ReadFailed, StreamMachine};
use levee_protocol::api::{AckKind, AckReply};
use levee_protocol::ids::{ConsumerName, NodeId, Seq};
use levee_protocol::time::{Nanos, Timestamp};
use levee_protocol::wire::headers::HeaderBlock;
use levee_replica::consumer::host::{Dispatcher, PlainDispatcher};
use levee_replica::stream::probe::ConsumerProbe;
use parking_lot::Mutex;

use crate::connection::INBOX_PREFIX;
use crate::deliveries::Expiry;
use crate::injected_bug::InjectedBug;
use crate::model::Message;
use crate::world::World;

/// The consumers of one leader of the origin stream.
pub(crate) struct CheckedConsumers(Arc<Leadership>);

struct Leadership {
    world: Arc<World>,
    node: NodeId,
    raft_term: u64,
    /// Acks that are confirmed when their progress is applied, oldest first.
    confirmations: Mutex<VecDeque<Confirmation>>,
}

/// An ack whose client wants a confirmation.
struct Confirmation {
    consumer: ConsumerName,
    incarnation: u64,
    seq: Seq,
    reply: Bytes,
}

impl CheckedConsumers {
    pub(crate) fn new(world: &Arc<World>, node: NodeId, raft_term: u64) -> Self {
        Self(Arc::new(Leadership {
            world: Arc::clone(world),
            node,
            raft_term,
            confirmations: Mutex::default(),
        }))
    }
}

impl ConsumerProbe for CheckedConsumers {
    fn take_over(&self, ledger: &Ledger, machine: &StreamMachine, now: Timestamp) -> Box<dyn Dispatcher> {
        if ledger.config().sourcing {
            return Box::new(PlainDispatcher(Dispatch::taking_over(ledger, machine, now)));
        }
        Box::new(CheckedDispatcher::new(&self.0, ledger, machine, now))
    }

    fn on_acks_applied(&self, replies: &[Bytes]) {
        let Leadership { world, node, raft_term, confirmations } = &*self.0;
        // Before a transfer, the leader also has a barrier of its own confirmed.
        for reply in replies.iter().filter(|reply| reply.starts_with(INBOX_PREFIX.as_bytes())) {
            match confirmations.lock().pop_front().filter(|ack| ack.reply == *reply) {
                Some(ack) => world.oracle.confirmed(&ack.consumer, ack.incarnation, ack.seq, *raft_term),
                None => world.oracle.violated(format!("{node} confirms {reply:?} out of order")),
            }
        }
    }
}

/// One consumer's dispatcher on one leader.
struct CheckedDispatcher {
    dispatch: Dispatch,
    name: ConsumerName,
    leadership: Arc<Leadership>,
    /// Unique among the run's dispatchers; changes with each reset.
    number: u64,
    /// The latest incarnation that the driver has passed on.
    latest_incarnation: u64,
    /// The latest pause deadline that the driver has passed on.
    paused_until: Option<Timestamp>,
}

impl CheckedDispatcher {
    /// Takes over from the ledger.
    fn new(leadership: &Arc<Leadership>, ledger: &Ledger, machine: &StreamMachine, now: Timestamp) -> Self {
        let Leadership { world, node, raft_term, .. } = &**leadership;
        let altered = altered(ledger, world.plan.injected_bug);
        let dispatch = Dispatch::taking_over(altered.as_ref().unwrap_or(ledger), machine, now);
        let (name, incarnation) = (crate::consumers::name(ledger.config()), dispatch.incarnation());
        let number = world.oracle.takes_over(&name, incarnation, ledger.config().clone(), *raft_term);
        if ["levee.fair", "levee.priority"].iter().any(|key| ledger.config().metadata.contains_key(*key)) {
            for seq in ledger.ack_state().delayed(now) {
                world.oracle.receives_ack(number, seq, AckKind::Nak(Nanos(1)));
            }
        }
        world.trace.note(format_args!("{node} drives {name} ({number})"));

        Self {
            dispatch,
            name,
            leadership: Arc::clone(leadership),
            number,
            latest_incarnation: incarnation,
            paused_until: ledger.config().pause_until,
        }
    }

    /// Checks a delivery that did not wait for a commit.
    fn check_immediate(&self, delivery: &Delivery, expiry: Expiry) {
        let (oracle, name, seq) = (&self.leadership.world.oracle, &self.name, delivery.record.seq);
        if expiry.covers(&Message::of(&delivery.record.borrowed())) {
            oracle.violated(format!("{name} sends {seq}, which has expired"));
        }
        if let Some(until) = self.pause(expiry.now) {
            oracle.violated(format!("{name} sends {seq} and is paused until {until}"));
        }
        if self.dispatch.incarnation() != self.latest_incarnation {
            oracle.violated(format!("{name} sends {seq} and has heard of a reset"));
        }
    }

    /// Reports a delivery to the oracle. Returns false if the injected bug drops it.
    fn report_delivery(&self, delivery: &Delivery, machine: &StreamMachine) -> bool {
        let Leadership { world, node, .. } = &*self.leadership;
        let seq = delivery.record.seq;
        if world.plan.injected_bug == InjectedBug::DeliveriesAreSkipped && seq.0.is_multiple_of(17) {
            return false;
        }
        world.trace.note(format_args!(
            "{} of {node} sends {seq} as {} (attempt {})",
            self.name, delivery.consumer_seq, delivery.attempt
        ));
        world.oracle.read_back(*node, &delivery.record);
        if self.name.as_str() == crate::consumers::ABSENT && !world.is_closing() {
            world.oracle.violated(format!("{seq} is pushed to an application that has not subscribed"));
        }
        world.oracle.sends(self.number, delivery, machine);
        true
    }

    fn report_advisory(&self, advice: &Advisory) {
        if let Advisory::MaxDeliveries { stream_seq, .. } | Advisory::Terminated { stream_seq, .. } = advice {
            self.leadership.world.oracle.releases(self.number, *stream_seq);
        }
    }

    fn pause(&self, now: Timestamp) -> Option<Timestamp> {
        self.paused_until.filter(|until| *until > now)
    }
}

impl Dispatcher for CheckedDispatcher {
    fn poll(
        &mut self,
        machine: &StreamMachine,
        view: &dyn MessageView,
        interest: &dyn Fn(&[u8]) -> bool,
        now: Timestamp,
    ) -> Result<Step, ReadFailed> {
        let world = Arc::clone(&self.leadership.world);
        if world.oracle.violation().is_some() {
            // The driver backs off after an error. With an injected bug it might otherwise spin, and virtual time
            // would stand still.
            return Err(ReadFailed::missing(Seq::NONE));
        }
        let expiry = Expiry { now, max_age: world.plan.stream.max_age };
        world.oracle.polls(expiry);
        loop {
            let step = self.dispatch.poll(machine, view, interest, now)?;
            match &step {
                Step::Deliver(delivery) => {
                    self.check_immediate(delivery, expiry);
                    if !self.report_delivery(delivery, machine) {
                        continue;
                    }
                }
                Step::Advisory(advice) => self.report_advisory(advice),
                // The driver polls again after other tasks have run.
                Step::Sleep(_) if self.dispatch.has_yielded() => {}
                // Held deliveries take slots before the oracle knows of them.
                Step::Sleep(_) if self.dispatch.waits_for_commit() || self.dispatch.is_suspended() => {}
                // The last match waits for a running count, whose end wakes the driver.
                Step::Sleep(_) if self.dispatch.is_estimated() => {}
                Step::Notify(_) if world.plan.injected_bug == InjectedBug::StatusesAreDropped => continue,
                Step::Sleep(_) if self.dispatch.num_waiting() > 0 && self.pause(now).is_none() => {
                    world.oracle.sleeps(self.number, self.dispatch.num_pending(machine, view)?);
                }
                Step::Sleep(_) | Step::Notify(_) | Step::Inactive => {}
            }
            return Ok(step);
        }
    }

    fn committed(&mut self, ledger: &Ledger, machine: &StreamMachine) -> Option<Delivery> {
        if self.dispatch.incarnation() != self.latest_incarnation {
            let problem = format!("{} waits for marks of before, and has heard of a reset", self.name);
            self.leadership.world.oracle.violated(problem);
        }
        loop {
            let delivery = self.dispatch.committed(ledger)?;
            if self.report_delivery(&delivery, machine) {
                return Some(delivery);
            }
        }
    }

    fn on_ack(&mut self, ack: &AckReply<'_>, kind: AckKind<'_>, reply: &[u8], now: Timestamp) -> AckOutcome {
        let Leadership { world, node, confirmations, .. } = &*self.leadership;
        let outcome = match (world.plan.injected_bug, kind) {
            (InjectedBug::AcksAreForgotten, AckKind::Ack) => {
                AckOutcome { confirm: Confirm::AfterProgress, ..AckOutcome::default() }
            }
            _ => self.dispatch.on_ack(ack, kind, now),
        };
        world.trace.note(format_args!(
            "{} of {node} receives {kind:?} of {} as {}: {:?}",
            self.name, ack.stream_seq, ack.consumer_seq, outcome.confirm
        ));
        if outcome.confirm != Confirm::No || outcome.next.is_some() {
            world.oracle.receives_ack(self.number, ack.stream_seq, kind);
        }
        for advice in &outcome.advisories {
            self.report_advisory(advice);
        }
        if outcome.confirm == Confirm::AfterProgress && !reply.is_empty() {
            confirmations.lock().push_back(Confirmation {
                consumer: self.name.clone(),
                incarnation: self.dispatch.incarnation(),
                seq: ack.stream_seq,
                reply: Bytes::copy_from_slice(reply),
            });
        }
        outcome
    }

    fn on_flow_reply(&mut self, subject: &[u8], header: &[u8], now: Timestamp) {
        let stored = HeaderBlock(header).get_str("Nats-Last-Stream");
        if let Some(seq) = stored.and_then(|text| text.parse().ok()).map(Seq) {
            self.leadership.world.oracle.acks(&self.name, seq, b"+ACK");
            self.leadership.world.oracle.receives_ack(self.number, seq, AckKind::Ack);
        }
        self.dispatch.on_flow_reply(subject, header, now);
    }

    fn on_configured(&mut self, ledger: &Ledger, now: Timestamp) {
        let Leadership { world, raft_term, .. } = &*self.leadership;
        let before = self.dispatch.incarnation();
        let is_adopted = match world.plan.injected_bug {
            InjectedBug::ChangesAreForgotten => ledger.incarnation() != before,
            InjectedBug::ResetsAreForgotten => ledger.incarnation() == before,
            _ => true,
        };
        if is_adopted {
            self.dispatch.on_configured(ledger, now);
        }
        let (config, incarnation) = (ledger.config(), self.dispatch.incarnation());
        (self.latest_incarnation, self.paused_until) = (ledger.incarnation(), config.pause_until);
        if incarnation == before {
            world.oracle.configured(self.number, config);
        } else {
            self.number = world.oracle.takes_over(&self.name, incarnation, config.clone(), *raft_term);
        }
    }
}

impl Deref for CheckedDispatcher {
    type Target = Dispatch;

    fn deref(&self) -> &Dispatch {
        &self.dispatch
    }
}

impl DerefMut for CheckedDispatcher {
    fn deref_mut(&mut self) -> &mut Dispatch {
        &mut self.dispatch
    }
}

/// A ledger whose configuration differs from the log's, if the injected bug calls for one.
fn altered(ledger: &Ledger, injected_bug: InjectedBug) -> Option<Ledger> {
    let mut config = ledger.config().clone();
    match injected_bug {
        InjectedBug::LeadersForgetOptions => {
            config.metadata.remove("levee.key");
            (config.max_deliver, config.max_ack_pending) = (-1, -1);
        }
        InjectedBug::ChangesAreForgotten => config.pause_until = None,
        InjectedBug::LeadersUnderDeliver => config.max_ack_pending = 1,
        _ => return None,
    }
    let mut ledger = ledger.clone();
    ledger.update(config);
    Some(ledger)
}
