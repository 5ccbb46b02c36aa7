//! Passes the records of committed transactions to core subscribers and importing accounts, in the order of the commits.
//!
//! They are read back from the log, because a transaction may be larger than memory, or have begun under another leader. Like
//! any core message, a record arrives at most once: a change of the leader loses the ones that wait here.

use std::ops::ControlFlow;

use levee_broker_core::stream::{MessageView, ReadFailed, StreamMachine};
use levee_protocol::ids::Seq;
use levee_protocol::transaction::SeqRange;
use levee_router::{Inbound, InboundItem, MessageRef};
use levee_runtime::tasks;
use parking_lot::Mutex;
use tokio::sync::mpsc;

use crate::log::Log;
use crate::log::read::with_tier;
use crate::stream::duty::Duty;

/// Subscribers do not get further transactions.
const WAITING_MAX: usize = 4096;
/// Read under one lock of the stream.
const PAGE_BYTES: usize = 256 << 10;

/// One leader's queue of committed transactions. Its task starts with the first.
#[derive(Default)]
pub(crate) struct CommitPublisher {
    queue: Mutex<Option<mpsc::Sender<Vec<SeqRange>>>>,
    tasks: tasks::Scope,
}

impl Duty for CommitPublisher {
    fn stop(&self) {
        // A closed queue keeps a later commit from starting the task again.
        *self.queue.lock() = Some(mpsc::channel(1).0);
        self.tasks.stop();
    }
}

impl Log {
    pub(super) fn publish_committed(&self, ranges: Vec<SeqRange>) {
        let publisher = self.leader.duty::<CommitPublisher>();
        let mut queue = publisher.queue.lock();
        let queue = queue.get_or_insert_with(|| {
            let (queue, waiting) = mpsc::channel(WAITING_MAX);
            publisher.tasks.spawn("committed transactions", self.clone().publish_all(waiting));
            queue
        });
        if let Err(mpsc::error::TrySendError::Full(_)) = queue.try_send(ranges) {
            tracing::warn!("subscribers miss a transaction of stream '{}'", self.stream().config.name);
        }
    }

    async fn publish_all(self, mut waiting: mpsc::Receiver<Vec<SeqRange>>) {
        let mut route = self.host.server.router().batch();
        while let Some(ranges) = waiting.recv().await {
            let stream = self.stream();
            for SeqRange { first, last } in ranges {
                let mut next = Some(Seq(first));
                while let Some(from) = next {
                    let read = with_tier(&self.replica, |machine, view| page(machine, view, from, Seq(last)));
                    // The stream's other readers report a message that can not be read.
                    let Ok((messages, rest)) = read.await else { break };
                    next = rest;
                    for item in &messages.items {
                        let (subject, header, payload) =
                            (messages.subject(item), messages.header(item), messages.payload(item));
                        route.push_stored(
                            &stream.account,
                            MessageRef { subject, header, payload, reply: b"" },
                        );
                    }
                    route.flush_streams();
                    route.flush();
                    if let Some(capacity) = route.capacity() {
                        capacity.await;
                    }
                    if route.pressure() {
                        route.wait_for_drain().await;
                    }
                    tokio::task::consume_budget().await;
                }
            }
        }
    }
}

/// The first messages of an inclusive range, and the sequence of the next one.
fn page(
    machine: &StreamMachine,
    view: &dyn MessageView,
    from: Seq,
    last: Seq,
) -> Result<(Inbound, Option<Seq>), ReadFailed> {
    let (mut chunk, mut items, mut rest) = (Vec::new(), Vec::new(), None);
    // An earlier transaction may still be open.
    let visible = machine.visible_with_expired().with_uncommitted();
    visible.scan(from, last, view, |scanned| {
        if chunk.len() >= PAGE_BYTES {
            rest = Some(scanned.seq);
            return ControlFlow::Break(());
        }
        let Some(record) = scanned.record else { return ControlFlow::Continue(()) };
        let (subject, header, payload) = (record.subject, record.header, record.payload);
        items.push(InboundItem::append(&mut chunk, MessageRef { subject, header, payload, reply: b"" }));
        ControlFlow::Continue(())
    })?;
    Ok((Inbound { chunk: chunk.into(), items }, rest))
}
