//! Batches reports from many sources into one entry every few milliseconds. The entries reach the log in the
//! order in which they were created.
//!
//! A few reports that no caller waits for are [deferred](Outbox::defer) for longer. Otherwise a slow stream would have one
//! more entry, with an fsync on every replica, for each message.
//!
//! An entry that the group rejected is retried indefinitely: a leader that transfers leadership rejects
//! proposals until its successor leads, and the reports stay valid meanwhile. An entry whose outcome is
//! unknown, or that a later one has overtaken, ends the outbox.
//!
//! Reports accumulate while the log accepts nothing, as on a full disk. They are never rejected, so callers
//! apply backpressure: while the outbox [is full](Outbox::is_full) they start no new work, and wait for
//! [capacity](Outbox::wait_for_capacity).

use std::collections::VecDeque;
use std::future::ready;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::FuturesOrdered;
use futures::{FutureExt, StreamExt};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, sleep_until};

use self::order::{InDoubt, Numbered, Order};
use crate::early::SyncWaiver;
use crate::group::Group;
use crate::group::proposals::Outcome;
use crate::machine::Reply;

mod order;

/// How long a report waits to be batched with others. Under load this is also the interval between entries:
/// two hundred a second are enough.
const BATCH_INTERVAL: Duration = Duration::from_millis(5);
/// The longest wait of a deferred report. The shortest is 50 ms less.
const DEFERRAL_MAX: Duration = Duration::from_millis(100);
/// Reports with more events than this together are not deferred, which bounds what a crash loses.
const DEFERRED_EVENTS_MAX: u64 = 32;
/// Delay before a rejected entry is retried.
const RETRY: Duration = Duration::from_millis(50);
/// Maximum reports per entry. An entry with everything that can accumulate would be too large for any log.
const ENTRY_REPORTS_MAX: usize = 1024;
/// The outbox is full once this many full entries are pending.
const FULL_ENTRIES_MAX: usize = 16;

/// Reports queued for the log of one leadership, and the confirmations that are due once they are applied.
pub struct Outbox<R, C> {
    pending: Mutex<Pending<R, C>>,
    wake: Notify,
    /// Changed under the lock of `pending`.
    is_full: AtomicBool,
    emptied: Notify,
}

/// Reports that are not in an entry yet.
struct Pending<R, C> {
    /// Complete batches, one per entry, in order.
    full: VecDeque<Contents<R, C>>,
    /// The open batch that follows them.
    last: Contents<R, C>,
    /// `None` while all reports are deferred.
    urgency: Option<Urgency>,
    deferred_events: u64,
}

/// The contents of one entry. Its confirmations depend on its reports and on those of earlier entries.
struct Contents<R, C> {
    reports: Vec<R>,
    confirmations: Vec<C>,
}

/// How long a report may wait for others.
#[derive(Clone, Copy, Debug, Default, Eq, Ord, PartialEq, PartialOrd)]
pub enum Urgency {
    /// A few milliseconds.
    #[default]
    None,
    /// No delay, unless an entry was created in the last few milliseconds.
    Soon,
    /// No delay, because a caller is waiting.
    Now,
}

/// One entry.
struct Entry<C> {
    payload: Bytes,
    is_disposable: bool,
    confirmations: Vec<C>,
}

impl<R, C> Default for Outbox<R, C> {
    fn default() -> Self {
        Self {
            pending: Mutex::default(),
            wake: Notify::new(),
            is_full: AtomicBool::new(false),
            emptied: Notify::new(),
        }
    }
}

impl<R, C: Send + 'static> Outbox<R, C> {
    /// Queues a report and the confirmations that depend on it. With confirmations it is proposed at once.
    /// Otherwise it is delayed according to `haste`, so that a busy reporter costs two hundred entries a
    /// second.
    pub fn report(&self, report: Option<R>, confirmations: Vec<C>, haste: Urgency) {
        if report.is_none() && confirmations.is_empty() {
            return;
        }
        let mut pending = self.pending.lock();
        pending.urgency =
            pending.urgency.max(Some(if confirmations.is_empty() { haste } else { Urgency::Now }));
        self.push(&mut pending, report);
        pending.last.confirmations.extend(confirmations);
        drop(pending);
        self.wake.notify_one();
    }

    /// Queues a report of so many events, for which no caller waits.
    pub fn defer(&self, report: R, events: u64) {
        let mut pending = self.pending.lock();
        let (is_first, urgency) = (pending.deferred_events == 0, pending.urgency);
        pending.deferred_events += events.max(1);
        if pending.deferred_events > DEFERRED_EVENTS_MAX {
            pending.urgency = urgency.max(Some(Urgency::None));
        }
        self.push(&mut pending, Some(report));
        let changes_deadline = is_first || pending.urgency != urgency;
        drop(pending);
        if changes_deadline {
            self.wake.notify_one();
        }
    }

    /// Ends the deferral of the reports so far.
    pub fn expedite(&self) {
        let mut pending = self.pending.lock();
        if pending.deferred_events > 0 {
            pending.urgency = pending.urgency.max(Some(Urgency::Soon));
            drop(pending);
            self.wake.notify_one();
        }
    }

    /// Discards all queued reports if `is_obsolete` says so and no confirmation waits. Returns whether it did.
    pub fn discard_if(&self, is_obsolete: impl FnOnce(&[R]) -> bool) -> bool {
        let mut pending = self.pending.lock();
        let discards = pending.full.is_empty()
            && pending.last.confirmations.is_empty()
            && is_obsolete(&pending.last.reports);
        if discards {
            *pending = Pending::default();
        }
        discards
    }

    fn push(&self, pending: &mut Pending<R, C>, report: Option<R>) {
        if pending.last.reports.len() >= ENTRY_REPORTS_MAX {
            let full = std::mem::take(&mut pending.last);
            pending.full.push_back(full);
            if pending.full.len() >= FULL_ENTRIES_MAX {
                self.is_full.store(true, Ordering::Release);
            }
        }
        pending.last.reports.extend(report);
    }

    /// Whether the log is far behind the reports. True from when too many are pending until all of them are
    /// proposed.
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.is_full.load(Ordering::Acquire)
    }

    /// Waits until the outbox is not full, if only briefly. Cancel safe.
    pub async fn wait_for_capacity(&self) {
        // Register before checking, so that no notification is missed.
        let emptied = self.emptied.notified();
        if self.is_full() {
            emptied.await;
        }
    }

    /// Proposes the reports as entries built by `encode`, and confirms those that are applied. Returns when
    /// an entry is in doubt; reporters must then rebuild their state from the log. No entry is appended in a
    /// term later than `raft_term`.
    pub async fn run(
        &self,
        group: &Group,
        raft_term: u64,
        encode: impl Fn(Vec<R>) -> Bytes,
        confirm: impl Fn(Vec<C>, Reply),
    ) {
        self.run_early(group, raft_term, encode, confirm, || false, |_| false).await;
    }

    /// Like [`run`](Self::run). An entry without confirmations [may commit before its sync](SyncWaiver): it is early while
    /// `is_early` says so, and disposable if all its reports are.
    pub async fn run_early(
        &self,
        group: &Group,
        raft_term: u64,
        encode: impl Fn(Vec<R>) -> Bytes,
        confirm: impl Fn(Vec<C>, Reply),
        is_early: impl Fn() -> bool,
        is_disposable: impl Fn(&R) -> bool,
    ) {
        let mut in_flight = FuturesOrdered::<BoxFuture<'static, (Numbered<Entry<C>>, Outcome)>>::new();
        let mut order = Order::default();
        let mut confirmed_index = 0;
        let mut made: Option<Instant> = None;
        let mut due: Option<Instant> = None;
        loop {
            // A rejected entry is not retried immediately.
            let mut may_propose = false;
            tokio::select! {
                biased;
                Some((entry, outcome)) = in_flight.next(), if !in_flight.is_empty() => {
                    match order.settle(entry, outcome) {
                        Ok(Some((entry, (index, reply)))) => {
                            debug_assert!(index > confirmed_index, "reports reach the log in order");
                            confirmed_index = index;
                            confirm(entry.confirmations, reply);
                        }
                        Ok(None) => {}
                        Err(InDoubt) => return,
                    }
                }
                () = sleep(RETRY), if order.may_retry() => may_propose = true,
                // Disabled while an entry is rejected, because each report would restart the retry delay.
                () = self.wake.notified(), if order.has_capacity() => {
                    let now = Instant::now();
                    let at = match self.pending.lock().urgency {
                        None => group.0.peers.shared_deadline(DEFERRAL_MAX),
                        Some(Urgency::None) => now + BATCH_INTERVAL,
                        Some(Urgency::Soon) => made.map_or(now, |made| now.max(made + BATCH_INTERVAL)),
                        Some(Urgency::Now) => now,
                    };
                    due = Some(due.map_or(at, |due| due.min(at)));
                }
                () = sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() && order.has_capacity() => {}
            }
            if let Some(at) = due
                && let now = Instant::now()
                && at <= now
                && order.has_capacity()
            {
                let (Contents { reports, confirmations }, is_more_left) = self.take();
                // The remaining reports have waited just as long.
                due = is_more_left.then_some(now);
                if !reports.is_empty() || !confirmations.is_empty() {
                    made = Some(now);
                    let is_disposable = reports.iter().all(&is_disposable);
                    order.add(Entry { payload: encode(reports), is_disposable, confirmations });
                    may_propose = true;
                }
            }
            while may_propose && let Some(entry) = order.take() {
                let waiver = if entry.entry.confirmations.is_empty() {
                    SyncWaiver { is_early: is_early(), is_disposable: entry.entry.is_disposable }
                } else {
                    SyncWaiver::NONE
                };
                let mut proposal =
                    group.propose_command(Some(raft_term), entry.entry.payload.clone(), waiver);
                match (&mut proposal).now_or_never() {
                    // Later entries must not overtake it.
                    Some(Err(error)) if !error.may_be_committed() => {
                        order.put_back(entry);
                        break;
                    }
                    Some(outcome) => in_flight.push_back(Box::pin(ready((entry, outcome)))),
                    None => in_flight.push_back(Box::pin(proposal.map(|outcome| (entry, outcome)))),
                }
            }
        }
    }

    /// Takes the contents of the next entry, and returns whether more is pending.
    fn take(&self) -> (Contents<R, C>, bool) {
        let mut pending = self.pending.lock();
        (pending.urgency, pending.deferred_events) = (None, 0);
        if let Some(first) = pending.full.pop_front() {
            return (first, true);
        }
        let last = std::mem::take(&mut pending.last);
        let was_full = self.is_full.swap(false, Ordering::AcqRel);
        drop(pending);
        if was_full {
            self.emptied.notify_waiters();
        }
        (last, false)
    }
}

impl<R, C> Default for Pending<R, C> {
    fn default() -> Self {
        Self { full: VecDeque::new(), last: Contents::default(), urgency: None, deferred_events: 0 }
    }
}

impl<R, C> Default for Contents<R, C> {
    fn default() -> Self {
        Self { reports: Vec::new(), confirmations: Vec::new() }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use levee_protocol::ids::{GroupId, NodeId};
    use levee_storage::{Batch, MemoryDisk, SpaceClass, Storage, Sync};

    use super::*;
    use crate::config::Config;
    use crate::group::registry::{Groups, JoinMode};
    use crate::machine::{CommittedEntry, ReplicatedMachine};
    use crate::transport::LocalNetwork;

    /// Records the applied payloads.
    #[derive(Clone, Default)]
    struct Applied(Arc<Mutex<Vec<Bytes>>>);

    impl ReplicatedMachine for Applied {
        fn apply(&mut self, entry: CommittedEntry) -> Result<Reply, levee_storage::Error> {
            self.0.lock().push(entry.payload);
            Ok(Box::new(()))
        }

        fn checkpoint(&mut self, _: &mut Batch) -> Result<(), levee_storage::Error> {
            Ok(())
        }

        fn reload(&mut self) -> Result<(), levee_storage::Error> {
            Ok(())
        }
    }

    fn encode(reports: Vec<u32>) -> Bytes {
        reports.into_iter().flat_map(u32::to_be_bytes).collect()
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn reports_queued_on_a_full_disk_are_applied_in_order_and_in_bounded_entries() {
        const REPORTS: u32 = 20_000;
        let (node, disk, applied) = (NodeId(1), MemoryDisk::new(), Applied::default());
        let storage = Storage::in_memory(disk.clone());
        let transport = LocalNetwork::new(7).transport(node);
        let groups = Groups::new(node, Arc::clone(&storage), transport, Config::default());
        let (machine, birth) = (Box::new(applied.clone()), JoinMode::Bootstrap([node].into()));
        let group = groups.open(GroupId(16), Sync::Always, machine, birth).await.unwrap();
        let raft_term = group.leadership().wait_for(|now| now.leading).await.unwrap().raft_term;
        let (outbox, confirmed) = (Outbox::default(), Mutex::new(Vec::new()));
        let confirm = |numbers: Vec<u32>, _: Reply| {
            let in_log: usize = applied.0.lock().iter().map(|entry| entry.len() / 4).sum();
            assert!(numbers.iter().all(|number| (*number as usize) < in_log), "confirmed too early");
            confirmed.lock().extend(numbers);
        };

        disk.set_free(Some(0));
        while storage.has_space(SpaceClass::SmallEntries) {
            sleep(Duration::from_millis(1)).await;
        }
        (0..REPORTS).for_each(|number| outbox.report(Some(number), vec![number], Urgency::None));
        assert!(outbox.is_full());
        let space_returns = async {
            sleep(2 * RETRY).await;
            assert!(applied.0.lock().is_empty());
            disk.set_free(None);
            outbox.wait_for_capacity().await;
            while confirmed.lock().len() < REPORTS as usize {
                sleep(Duration::from_millis(1)).await;
            }
        };
        tokio::select! {
            () = outbox.run(&group, raft_term, encode, confirm) => panic!("an entry is in doubt"),
            done = tokio::time::timeout(Duration::from_secs(20), space_returns) => done.unwrap(),
        }

        assert!(!outbox.is_full());
        assert!(confirmed.lock().iter().copied().eq(0..REPORTS));
        let entries = applied.0.lock();
        assert!(entries.iter().all(|entry| entry.len() <= 4 * ENTRY_REPORTS_MAX));
        assert!(entries.iter().flatten().eq(&encode((0..REPORTS).collect())));
    }
}
