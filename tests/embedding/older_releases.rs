//! Code for d180bf75 that uses items to which 45c4bc61 gave other signatures. The comparison with the latest release in
//! `tests/interface` does not show that it still compiles.
#![allow(dead_code, deprecated, reason = "it only has to compile")]

use std::ops::ControlFlow;
use std::sync::Arc;

use levee_broker::jetstream::JetStream;
use levee_broker::jetstream::consumer::host::{Host, Published};
use levee_broker::jetstream::stream::LeaderHandle;
use levee_broker::router::RouteBatch;
use levee_broker_core::consumer::{Advisory, DeadLetter, Ledger};
use levee_broker_core::stream::{MessageView, ReadFailed, StreamMachine};
use levee_protocol::api::StreamInfo;
use levee_protocol::ids::{ConsumerName, Seq};
use levee_protocol::time::Timestamp;

fn control_receivers(jetstream: &Arc<JetStream>, led: &LeaderHandle, info: &mut StreamInfo) {
    let receivers = led.leader.receivers();
    receivers.configure(jetstream, &led.replica);
    receivers.describe(info);
    receivers.leave();
    receivers.stop();
}

fn scan_as_in_either_release(machine: &StreamMachine, view: &dyn MessageView) -> Result<(), ReadFailed> {
    machine.scan_live(Seq(1), view, &mut |_, _| ControlFlow::Continue(()))?;
    machine.scan_live((Seq(1), Seq(2)), view, &mut |_, _| ControlFlow::Continue(()))
}

/// Has only the methods that d180bf75 required.
struct QuietHost<H>(H);

impl<H: Host> Host for QuietHost<H> {
    type Replica = H::Replica;
    type Dispatcher = H::Dispatcher;

    fn replica(&self) -> Option<Arc<Self::Replica>> {
        self.0.replica()
    }

    fn may_deliver(&self, replica: &Self::Replica) -> bool {
        self.0.may_deliver(replica)
    }

    fn take_over(&self, ledger: &Ledger, machine: &StreamMachine, now: Timestamp) -> Self::Dispatcher {
        self.0.take_over(ledger, machine, now)
    }

    async fn store_dead_letter(&self, letter: &DeadLetter) -> Result<Published, String> {
        self.0.store_dead_letter(letter).await
    }

    fn track_pull(&self, _: &[u8]) {}

    fn advise(&self, _: &mut RouteBatch, _: &str, _: &ConsumerName, _: &Advisory) {}

    fn on_created(&self, _: &ConsumerName) {}

    fn on_deleted(&self, _: &ConsumerName) {}

    fn request_rebuild(&self) {}
}
