//! Proposes the progress of a stream's consumers to its log.
//!
//! An ack with a reply subject is confirmed after its entry is applied, and is proposed without a batching
//! delay. Other acks take a while to be applied: they wait in their driver's inbox, then in the outbox, then
//! for a quorum. The [`Collector`] tracks them throughout, so that an API request can wait for the acks that
//! arrived before it.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use levee_broker_core::consumer::Dispatch;
use levee_broker_core::stream::{Reply as Decided, StreamMachine};
use levee_protocol::command::StreamCommand;
use levee_protocol::command::progress::{ConsumerProgress, Progress};
use levee_protocol::ids::ConsumerName;
use levee_raft::{Outbox, Reply, Urgency};
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::consumer::Context;
use crate::consumer::host::{Host, StreamReplica};

/// Consumer progress that is not in the log yet, and the reply subjects of the acks to confirm with it.
#[derive(Default)]
pub struct Collector {
    outbox: Outbox<Report, Bytes>,
    counts: Mutex<Counts>,
    /// Notified when a ticket is dropped, an entry is applied, or proposing ends.
    advanced: Notify,
}

struct Report {
    progress: ConsumerProgress,
    /// Whether a power cut may take it without harm.
    is_disposable: bool,
}

#[derive(Default)]
struct Counts {
    /// The number of the next [`AckTicket`].
    next_ticket: u64,
    /// The tickets that exist.
    open_tickets: BTreeSet<u64>,
    /// Reports that went into the outbox.
    reported: u64,
    /// Reports that are applied. They are applied in the order of the outbox.
    applied: u64,
    /// Whether proposing has ended.
    is_closed: bool,
}

impl Collector {
    /// Queues a report, and the reply subjects to confirm when it is applied. See [`Outbox::report`].
    pub fn report(&self, report: Option<ConsumerProgress>, confirmations: Vec<Bytes>, haste: Urgency) {
        if report.is_some() {
            // Counted first, so that the count covers every report that is ahead of this one in the outbox.
            self.counts.lock().reported += 1;
        }
        let report = report.map(|progress| Report { progress, is_disposable: false });
        self.outbox.report(report, confirmations, haste);
    }

    /// Queues a report that may wait for about a tenth of a second, unless a request follows it.
    pub(super) fn defer(&self, progress: ConsumerProgress, events: u64, is_disposable: bool) {
        self.counts.lock().reported += 1;
        self.outbox.defer(Report { progress, is_disposable }, events);
    }

    /// Discards the reports of a deleted consumer if there are no others, which saves their entry.
    pub(super) fn discard_reports_of(&self, name: &ConsumerName) {
        let mut counts = self.counts.lock();
        // They count as applied, so no earlier report may be in flight.
        let unapplied = counts.reported - counts.applied;
        let are_all = |reports: &[Report]| {
            reports.len() as u64 == unapplied && reports.iter().all(|report| report.progress.name == *name)
        };
        if self.outbox.discard_if(are_all) {
            counts.applied = counts.reported;
            drop(counts);
            self.advanced.notify_waiters();
        }
    }

    /// See [`Outbox::is_full`].
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.outbox.is_full()
    }

    /// See [`Outbox::wait_for_capacity`].
    pub async fn wait_for_capacity(&self) {
        self.outbox.wait_for_capacity().await;
    }

    /// A ticket for acks that enter a driver's inbox.
    pub(crate) fn ticket(self: &Arc<Self>) -> AckTicket {
        let mut counts = self.counts.lock();
        let number = counts.next_ticket;
        counts.next_ticket += 1;
        counts.open_tickets.insert(number);
        AckTicket { collector: Arc::clone(self), number }
    }

    /// Whether every ack that has arrived is applied.
    pub fn is_idle(&self) -> bool {
        let counts = self.counts.lock();
        counts.open_tickets.is_empty() && counts.applied == counts.reported
    }

    /// Returns when the drivers have processed and reported the acks that arrived before the call. Those are not
    /// deferred any longer, because the caller waits for them or shows them to a client.
    pub async fn acks_processed(&self) {
        let next = self.counts.lock().next_ticket;
        self.until(|counts| counts.open_tickets.first().is_none_or(|oldest| *oldest >= next)).await;
        self.outbox.expedite();
    }

    /// Returns when the acks that arrived before the call are applied, or this leader has ended.
    pub async fn acks_applied(&self) {
        self.acks_processed().await;
        let reported = self.counts.lock().reported;
        // A driver may have deferred another report meanwhile.
        self.outbox.expedite();
        self.until(|counts| counts.applied >= reported).await;
    }

    async fn until(&self, is_reached: impl Fn(&Counts) -> bool) {
        loop {
            // Created before the check, so that no notification is missed.
            let advanced = self.advanced.notified();
            {
                let counts = self.counts.lock();
                if counts.is_closed || is_reached(&counts) {
                    return;
                }
            }
            advanced.await;
        }
    }

    fn advance(&self, change: impl FnOnce(&mut Counts)) {
        change(&mut self.counts.lock());
        self.advanced.notify_waiters();
    }
}

/// Represents the acks in one driver's inbox. The driver drops it when it has reported them.
pub(crate) struct AckTicket {
    collector: Arc<Collector>,
    number: u64,
}

impl Drop for AckTicket {
    fn drop(&mut self) {
        self.collector.advance(|counts| {
            counts.open_tickets.remove(&self.number);
        });
    }
}

/// Releases the requests that wait for a collector when its task ends or is aborted.
struct CloseGuard<'a>(&'a Collector);

impl Drop for CloseGuard<'_> {
    fn drop(&mut self) {
        self.0.advance(|counts| counts.is_closed = true);
    }
}

/// How long a consumer's progress may be delayed for batching. Held deliveries wait for its commit, and acked
/// messages occupy space until it removes them.
pub(super) fn haste(machine: &StreamMachine, dispatch: &Dispatch) -> Urgency {
    match dispatch.waits_for_commit() {
        true => Urgency::Now,
        false if machine.acks_remove() => Urgency::Soon,
        false => Urgency::None,
    }
}

/// Proposes progress and confirms acks until dropped, or until an entry's outcome is unknown. The drivers
/// assume that the entry is in the log, so they must then be rebuilt. Clients resend unconfirmed acks to the
/// current leader.
pub(super) async fn run<H: Host>(
    collector: Arc<Collector>,
    raft_term: u64,
    replica: Arc<H::Replica>,
    cx: Arc<Context<H>>,
) {
    let _guard = CloseGuard(&collector);
    // How many reports each entry in flight holds, oldest first.
    let in_flight = Mutex::new(VecDeque::new());
    let encode = |reports: Vec<Report>| {
        in_flight.lock().push_back(reports.len() as u64);
        let consumers = reports.into_iter().map(|report| report.progress).collect();
        let progress = Progress { now: replica.now(&cx.clock), consumers };
        StreamCommand::Progress(progress).encode().into_bytes()
    };
    let confirm = |confirmations: Vec<Bytes>, reply| {
        let reports = in_flight.lock().pop_front().unwrap_or(0);
        collector.advance(|counts| counts.applied += reports);
        if was_accepted(reply) {
            confirm(&cx, &confirmations);
        }
    };
    let (is_early, is_disposable) = (|| replica.acks_early(), |report: &Report| report.is_disposable);
    collector.outbox.run_early(replica.group(), raft_term, encode, confirm, is_early, is_disposable).await;
}

/// Whether the stream existed and was not fenced when an entry was applied. If not, there is nothing to confirm.
fn was_accepted(reply: Reply) -> bool {
    matches!(reply.downcast::<Decided>(), Ok(reply) if !matches!(*reply, Decided::Rejected(_)))
}

fn confirm<H: Host>(cx: &Context<H>, confirmations: &[Bytes]) {
    cx.host.on_acks_applied(confirmations);
    let mut route = cx.router.batch();
    for to in confirmations {
        route.answer(&cx.account, to, b"");
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures::FutureExt as _;
    use levee_protocol::ids::Seq;

    use super::*;

    #[test]
    fn a_request_waits_for_earlier_acks_and_not_for_later_ones() {
        let collector = Arc::new(Collector::default());
        let earlier = [collector.ticket(), collector.ticket()];
        let mut processed = pin!(collector.acks_processed());
        assert!(processed.as_mut().now_or_never().is_none());

        let [first, second] = earlier;
        drop((second, collector.ticket()));
        assert!(processed.as_mut().now_or_never().is_none());

        let _later = collector.ticket();
        drop(first);
        assert!(processed.now_or_never().is_some());
    }

    #[test]
    fn the_reports_of_a_deleted_consumer_are_discarded_unless_an_entry_is_needed_anyway() {
        let name = |text| ConsumerName::parse(text).unwrap();
        let is_idle_after_deletion = |reporters: &[&'static str]| {
            let collector = Collector::default();
            for reporter in reporters {
                let report = ConsumerProgress {
                    name: name(reporter),
                    incarnation: 1,
                    passed: Vec::new(),
                    delivered: Vec::new(),
                    through: Seq::NONE,
                    waits: Vec::new(),
                    dead: Vec::new(),
                    settled: Vec::new(),
                };
                collector.defer(report, 1, true);
            }
            collector.discard_reports_of(&name("deleted"));
            collector.is_idle()
        };

        assert!(is_idle_after_deletion(&["deleted", "deleted"]));
        assert!(!is_idle_after_deletion(&["deleted", "other"]));
    }

    #[test]
    fn a_request_stops_waiting_when_the_leader_ends() {
        let collector = Arc::new(Collector::default());
        let _ticket = collector.ticket();
        let mut applied = pin!(collector.acks_applied());
        assert!(applied.as_mut().now_or_never().is_none());

        drop(CloseGuard(&collector));

        assert!(applied.now_or_never().is_some());
    }
}
