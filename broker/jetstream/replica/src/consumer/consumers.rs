//! The consumers of one stream during one leadership: builds and ends their drivers, runs their tasks, and
//! passes requests and stream changes to them.

use std::collections::BTreeMap;
use std::future::Future;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use bytes::Bytes;
use levee_broker_core::consumer::{PendingScan, PullEnd, PullScope, Report};
use levee_broker_core::stream::{Event, ReadFailed};
use levee_protocol::api::ConsumerConfig;
use levee_protocol::ids::{ConsumerName, Seq};
use levee_protocol::record::Block;
use levee_protocol::time::Timestamp;
use levee_router::no_responders;
use levee_runtime::blocking::{SHORT_WAIT, lock, run_blocking};
use levee_runtime::tasks;
use parking_lot::{Mutex, RwLock};
use tokio::sync::Notify;

use crate::consumer::driver::{Built, Driver, Ended, Request, RequestKind, StartReason};
use crate::consumer::host::{Host, StreamReplica};
use crate::consumer::listeners::Listeners;
use crate::consumer::pins::{ConsumerPin, HELD_MAX, InheritedPins};
use crate::consumer::progress::{self, Collector};
use crate::consumer::removals::Removals;
use crate::consumer::startup_buffer::StartupBuffer;
use crate::consumer::timers::Timers;
use crate::consumer::{Context, counting};

/// A consumer whose messages can't be read is started again after this long.
const DRIVER_RETRY: Duration = Duration::from_secs(1);
/// How often a handover checks a driver that is still delivering.
const SETTLE_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// The consumers of a stream on its leader. Dropping it aborts their tasks.
pub struct Consumers<H: Host> {
    pub(super) cx: Arc<Context<H>>,
    /// Batches deliveries and acks for the log.
    progress: Arc<Collector>,
    drivers: RwLock<BTreeMap<ConsumerName, Arc<Driver<H>>>>,
    /// Notified when a driver is added or removed, a consumer without one is deleted, or the drivers end.
    drivers_changed: Notify,
    /// Requests for drivers that are not built yet.
    startup_buffer: Mutex<StartupBuffer>,
    /// Whether a pull request without reports has arrived.
    was_pulled: AtomicBool,
    /// Drivers with a running task.
    running: Mutex<BTreeMap<ConsumerName, Arc<Driver<H>>>>,
    /// The number of leadership transfers in progress.
    handovers: AtomicUsize,
    /// Whether deliveries are suspended for good, because the node stops or rebuilds this leader.
    is_stopping: AtomicBool,
    /// Whether the drivers were ended, so that one which is still being built must not start.
    have_ended: AtomicBool,
    /// The previous leader's pins, if it has sent any.
    pub(super) inherited_pins: OnceLock<InheritedPins>,
    /// Whether a transfer has to look for pins and workers.
    pub(super) may_have_pins: AtomicBool,
    /// Drivers to notify of stored messages and, if they have no task, of removals.
    pub(super) listeners: Listeners<Arc<Driver<H>>>,
    /// Recent removals, kept while a driver has a task.
    pub(super) removals: Arc<Mutex<Removals>>,
    /// Wake-up timers of drivers without a task.
    timers: Arc<Timers>,
    tasks: tasks::Scope,
}

impl<H: Host> Consumers<H> {
    /// Creates the state without any driver or task.
    pub fn new(cx: Context<H>) -> Arc<Self> {
        Arc::new(Self {
            cx: Arc::new(cx),
            progress: Arc::default(),
            drivers: RwLock::default(),
            drivers_changed: Notify::new(),
            startup_buffer: Mutex::default(),
            was_pulled: AtomicBool::new(false),
            running: Mutex::default(),
            handovers: AtomicUsize::new(0),
            have_ended: AtomicBool::new(false),
            is_stopping: AtomicBool::new(false),
            inherited_pins: OnceLock::new(),
            may_have_pins: AtomicBool::new(false),
            listeners: Listeners::default(),
            removals: Arc::default(),
            timers: Arc::default(),
            tasks: tasks::Scope::default(),
        })
    }

    /// Starts the task that proposes the consumers' progress in `raft_term`.
    pub(crate) fn start_proposing(self: &Arc<Self>, replica: Arc<H::Replica>, raft_term: u64) {
        let guard = RebuildGuard(Arc::downgrade(self));
        let progress = progress::run(Arc::clone(&self.progress), raft_term, replica, Arc::clone(&self.cx));
        self.tasks.spawn("consumer progress", async move {
            // If this task ends, the drivers' state may differ from the log.
            let _guard = guard;
            progress.await;
        });
    }

    /// Starts the drivers that are not running. During a restore they wait until meta confirms the stream,
    /// because it may still be rolled back.
    pub(crate) fn start_drivers(self: &Arc<Self>, replica: &H::Replica) {
        let consumers: Vec<ConsumerName> = replica.read(|machine, _| {
            let names = machine.consumers().map(|(name, _)| name.clone());
            if machine.is_restoring() { Vec::new() } else { names.collect() }
        });
        for name in consumers {
            self.build_driver(&name, StartReason::TakenOver, Ok(None));
        }
    }

    /// The node that the consumers run on.
    pub fn host(&self) -> &H {
        &self.cx.host
    }

    /// Consumer progress on its way to the log.
    pub(crate) fn progress(&self) -> &Arc<Collector> {
        &self.progress
    }

    /// The driver of a consumer, if there is such a consumer.
    pub fn driver(&self, name: &ConsumerName) -> Option<Arc<Driver<H>>> {
        let drivers =
            self.drivers.try_read_for(SHORT_WAIT).unwrap_or_else(|| run_blocking(|| self.drivers.read()));
        drivers.get(name).cloned()
    }

    /// Waits until a consumer has a driver. `None` if it never will, because it is deleted or the drivers have ended.
    pub async fn wait_for_driver(&self, name: &ConsumerName) -> Option<Arc<Driver<H>>> {
        loop {
            // Created before the checks, so that no notification is missed.
            let changed = self.drivers_changed.notified();
            if let Some(driver) = self.driver(name) {
                return Some(driver);
            }
            let exists =
                |replica: Arc<H::Replica>| replica.read(|machine, _| machine.consumer(name).is_some());
            if self.have_ended.load(Ordering::SeqCst) || !self.cx.host.replica().is_some_and(exists) {
                return None;
            }
            changed.await;
        }
    }

    /// Whether a consumer has a driver, so that [`take`](Self::take) does not wait for the stream. Never waits
    /// itself.
    pub(crate) fn has_driver(&self, name: &ConsumerName) -> bool {
        self.drivers.try_read().is_some_and(|drivers| drivers.contains_key(name))
    }

    /// Passes a request to a consumer's driver, or buffers it until that is built. False if it will not be
    /// handled.
    #[must_use]
    pub fn take(&self, name: &ConsumerName, request: Request) -> bool {
        if request.kind == RequestKind::Pull && request.tracking.is_none() && !self.was_pulled() {
            self.was_pulled.store(true, Ordering::Relaxed);
        }
        if let Some(driver) = self.driver(name) {
            return driver.take(request);
        }
        let mut buffer = lock(&self.startup_buffer);
        // A driver built meanwhile has already drained the buffer.
        if let Some(driver) = self.driver(name) {
            drop(buffer);
            return driver.take(request);
        }
        self.will_drive(name) && buffer.push(name, request)
    }

    /// Whether a pull request without reports has arrived during this leadership.
    pub(crate) fn was_pulled(&self) -> bool {
        self.was_pulled.load(Ordering::Relaxed)
    }

    /// The reply subjects of all pull requests that are not served yet. `None` if drivers are starting or have ended.
    pub(crate) fn waiting_inboxes(&self) -> Option<Vec<Bytes>> {
        let is_idle = || lock(&self.startup_buffer).is_idle();
        if !is_idle() {
            return None;
        }
        run_blocking(|| {
            let drivers: Vec<_> = self.drivers.read().values().cloned().collect();
            let inboxes = drivers.iter().flat_map(|driver| driver.waiting_inboxes()).collect();
            is_idle().then_some(inboxes)
        })
    }

    /// Marks the drivers that wait for one of a block's records, except those at `holes`. Call it before the
    /// records become visible.
    pub(crate) fn note_stored(&self, block: &Block, first_seq: Seq, holes: &[u32]) {
        let mut holes = holes.iter().copied().peekable();
        let stored = (0..block.count()).filter(|position| holes.next_if_eq(position).is_none());
        self.listeners.stored(first_seq, stored.map(|position| block.record(position).subject));
    }

    /// Records an entry's removals. Call it before they become visible.
    pub(crate) fn note_removals(&self, events: &[Event]) {
        for event in events {
            if let Event::Removed { first, last } = event {
                self.listeners.removed(*first, *last);
            }
        }
        let mut removals = self.removals.lock();
        if self.running.lock().is_empty() {
            return removals.clear();
        }
        for event in events {
            if let Event::Removed { first, last } = event {
                removals.push(*first, *last);
            }
        }
    }

    /// Handles the events of one batch of applied entries.
    pub(crate) fn on_events(self: &Arc<Self>, events: &[Event]) {
        for event in events {
            match event {
                Event::ConsumerCreated { name } => {
                    self.build_driver(name, StartReason::Created, Ok(None));
                    self.cx.host.on_created(name);
                }
                Event::ConsumerUpdated { name } => {
                    if let Some(driver) = self.driver(name) {
                        driver.ledger_changed();
                    }
                }
                Event::ConsumerDeleted { name, config } => {
                    self.remove(name, self.reason_for_removal(name, config));
                    if config.is_disposable() {
                        self.progress.discard_reports_of(name);
                    }
                }
                Event::Released => self.listeners.released(),
                Event::Configured
                | Event::TransactionEnded
                | Event::TriggersMoved
                | Event::Appended { .. }
                | Event::Removed { .. }
                | Event::ObjectDropped(_) => {}
            }
        }
        for (driver, first) in self.listeners.take_notifications() {
            driver.on_notified(first);
        }
        if events.iter().any(|event| matches!(event, Event::Removed { .. })) {
            for driver in self.running.lock().values() {
                driver.on_removals(events);
            }
        }
    }

    /// Suspends all deliveries for a leadership transfer, until the result is dropped.
    pub(crate) fn begin_handover(&self) -> Handover<'_> {
        self.handovers.fetch_add(1, Ordering::SeqCst);
        Handover(&self.handovers)
    }

    /// Whether leadership is being transferred. An ack that arrives now might not reach the log.
    #[must_use]
    pub fn is_handing_over(&self) -> bool {
        self.handovers.load(Ordering::SeqCst) > 0
    }

    /// During a handover: returns when all deliveries are sent, and reported to the log along with the earlier acks.
    pub(crate) async fn settle(&self) {
        self.progress.acks_processed().await;
        let mut drivers: Vec<_> = self.running.lock().values().cloned().collect();
        loop {
            drivers.retain(|driver| !driver.try_settle(&self.progress));
            if drivers.is_empty() {
                return;
            }
            tokio::time::sleep(SETTLE_POLL_INTERVAL).await;
        }
    }

    /// Takes over the previous leader's pins. Call it before any driver starts.
    pub(crate) fn inherit_pins(&self, pins: InheritedPins) {
        if !pins.is_empty() && self.inherited_pins.set(pins).is_ok() {
            self.may_have_pins.store(true, Ordering::SeqCst);
        }
    }

    /// During a handover: the pinned clients and the workers.
    pub(crate) async fn pins(&self) -> Vec<ConsumerPin> {
        let (mut pins, mut capacity) = (Vec::new(), HELD_MAX);
        if !self.may_have_pins.load(Ordering::SeqCst) {
            return pins;
        }
        let mut drivers: Vec<_> = run_blocking(|| self.drivers.read().values().cloned().collect());
        loop {
            drivers.retain(|driver| !driver.try_add_pin(&mut pins, &mut capacity));
            if drivers.is_empty() {
                return pins;
            }
            tokio::time::sleep(SETTLE_POLL_INTERVAL).await;
        }
    }

    /// Whether [`take`](Self::take) may fail for a consumer that exists: the drivers have ended, or too much waits for their start.
    pub(crate) fn takes_no_requests(&self) -> bool {
        !lock(&self.startup_buffer).has_capacity()
    }

    /// Suspends all deliveries, because the node stops or rebuilds this leader. Acks still count.
    pub fn begin_stop(&self) {
        self.is_stopping.store(true, Ordering::SeqCst);
    }

    /// After [`begin_stop`](Self::begin_stop): returns when all deliveries are sent, and committed along with the acks so far.
    pub async fn commit_all(&self) {
        self.settle().await;
        self.progress.acks_applied().await;
    }

    pub(super) fn is_suspended(&self) -> bool {
        self.is_handing_over() || self.is_stopping.load(Ordering::SeqCst)
    }

    /// Ends all drivers and notifies their clients. Progress is still proposed.
    pub(crate) fn end_drivers(&self, why: Ended) {
        // A stopping node may get here before it has noticed that its transfer succeeded.
        let why = if why == Ended::Stopped && self.is_handing_over() { Ended::LeadershipLost } else { why };
        self.have_ended.store(true, Ordering::SeqCst);
        self.running.lock().clear();
        self.listeners.clear();
        let buffered = self.startup_buffer.lock().close();
        self.reject_buffered(&buffered, why);
        let drivers = std::mem::take(&mut *self.drivers.write());
        for driver in drivers.values() {
            self.end_driver(driver, why);
        }
        self.drivers_changed.notify_waiters();
    }

    /// Reports the ephemeral consumers as deleted, because no backup holds them. Libraries then create ordered ones again at once.
    pub(crate) fn end_ephemeral(&self, replica: &H::Replica) {
        let names: Vec<ConsumerName> = replica.read(|machine, _| {
            let ephemeral = machine.consumers().filter(|(_, ledger)| !ledger.config().is_durable());
            ephemeral.map(|(name, _)| name.clone()).collect()
        });
        names.iter().for_each(|name| self.remove(name, Ended::Deleted));
    }

    /// Aborts all tasks, even if references to the consumers remain.
    pub(crate) fn stop_tasks(&self) {
        self.tasks.stop();
    }

    /// Registers a driver to be notified of all removals.
    pub(super) fn enter(&self, driver: &Arc<Driver<H>>) {
        let mut running = self.running.lock();
        // An ended driver needs no notifications, and its name may have been reused.
        if !driver.has_ended() {
            running.insert(driver.name().clone(), Arc::clone(driver));
        }
    }

    /// Unregisters a driver whose task exits.
    pub(super) fn leave(&self, driver: &Arc<Driver<H>>) {
        let mut running = self.running.lock();
        // Its name may have been reused.
        if running.get(driver.name()).is_some_and(|known| Arc::ptr_eq(known, driver)) {
            running.remove(driver.name());
        }
    }

    /// Schedules an idle driver to wake at `due`, or with `None` only on an event.
    pub(super) fn set_timer(self: &Arc<Self>, driver: &Driver<H>, due: Option<Timestamp>) {
        if self.timers.set(driver.name(), due, || driver.has_ended()) {
            let watch = Arc::clone(&self.timers).watch(Arc::downgrade(self), self.cx.clock.clone());
            self.tasks.spawn("consumer timers", watch);
        }
    }

    /// Spawns a driver's task. May be called under the stream's lock, so it must not wait for `drivers`.
    pub(super) fn run_driver(self: &Arc<Self>, driver: &Arc<Driver<H>>) {
        let Some(replica) = self.cx.host.replica() else { return };
        self.enter(driver);
        let (guard, driver) = (RebuildGuard(Arc::downgrade(self)), Arc::clone(driver));
        let progress = Arc::clone(&self.progress);
        self.tasks.spawn("consumer driver", async move {
            driver.run(replica, progress).await;
            guard.disarm();
        });
    }

    /// Whether there is such a consumer, so that a driver is built for it.
    fn will_drive(&self, name: &ConsumerName) -> bool {
        self.cx.host.replica().is_some_and(|replica| {
            self.cx.host.may_deliver(&replica)
                && replica.read(|machine, _| !machine.is_restoring() && machine.consumer(name).is_some())
        })
    }

    /// Builds a driver, using the result of an earlier scan if there is one.
    fn build_driver(
        self: &Arc<Self>,
        name: &ConsumerName,
        reason: StartReason,
        scanned: Result<Option<PendingScan>, ReadFailed>,
    ) {
        let Some(replica) = self.cx.host.replica() else { return };
        if !self.cx.host.may_deliver(&replica) {
            return;
        }
        // A deferred build waits for the disk, while other consumers and applied entries need the drivers.
        let is_deferred = reason == StartReason::Deferred;
        let locked = (!is_deferred).then(|| self.drivers.write());
        // A consumer that was deleted and recreated has had its old driver removed.
        if locked.as_ref().is_some_and(|drivers| drivers.contains_key(name)) {
            return;
        }
        let built = scanned.and_then(|known| Driver::build(self, &replica, name, reason, known));
        let mut drivers = locked.unwrap_or_else(|| self.drivers.write());
        if is_deferred && (drivers.contains_key(name) || self.have_ended.load(Ordering::SeqCst)) {
            return;
        }
        match built {
            Ok(Built::Driver(driver)) if is_deferred && driver.is_outdated(&replica) => {
                self.build_after("count pending messages", name, reason, async { Ok(None) });
            }
            Ok(Built::Driver(driver)) => {
                drivers.insert(name.clone(), Arc::clone(&driver));
                drop(drivers);
                driver.begin(&replica);
                self.drivers_changed.notify_waiters();
                let buffered = self.startup_buffer.lock().take(name);
                for request in buffered {
                    // The driver may have ended already. The next attempt finds out why.
                    if !driver.take(Request { batch: request.batch.clone(), ..request }) {
                        self.reject_buffered(&[request], Ended::Interrupted);
                    }
                }
            }
            // Created and deleted within one batch of entries.
            Ok(Built::Gone) => {}
            // The stream keeps running during the scan, and the consumer's requests are buffered.
            Ok(Built::NeedsScan(scan)) => {
                let scanned = self.complete_scan(replica, name.clone(), scan);
                self.build_after("count pending messages", name, StartReason::Deferred, scanned);
            }
            Ok(Built::NeedsDisk) => {
                self.build_after("count pending messages", name, StartReason::Deferred, async { Ok(None) });
            }
            Err(error) => {
                let stream = replica.stream_name();
                tracing::error!("consumer '{name}' of stream '{stream}' failed to start; retrying: {error}");
                self.build_after("retry consumer start", name, reason, async {
                    tokio::time::sleep(DRIVER_RETRY).await;
                    Ok(None)
                });
            }
        }
    }

    /// Completes the scan that a new consumer's driver needs, unless the consumer or this leader ends first.
    fn complete_scan(
        self: &Arc<Self>,
        replica: Arc<H::Replica>,
        name: ConsumerName,
        scan: PendingScan,
    ) -> impl Future<Output = Result<Option<PendingScan>, ReadFailed>> + Send + use<H> {
        let (consumers, scans) = (Arc::downgrade(self), Arc::clone(&self.cx.scans));
        async move {
            let is_wanted = || {
                consumers.strong_count() > 0 && replica.read(|machine, _| machine.consumer(&name).is_some())
            };
            counting::complete(&scans.background, &*replica, scan, is_wanted).await
        }
    }

    /// Spawns a task that awaits `scanned` and then builds the driver.
    fn build_after(
        self: &Arc<Self>,
        task: &'static str,
        name: &ConsumerName,
        reason: StartReason,
        scanned: impl Future<Output = Result<Option<PendingScan>, ReadFailed>> + Send + 'static,
    ) {
        let (consumers, name) = (Arc::downgrade(self), name.clone());
        self.tasks.spawn(task, async move {
            let scanned = scanned.await;
            if let Some(consumers) = consumers.upgrade() {
                consumers.build_driver(&name, reason, scanned);
            }
        });
    }

    /// A fence removes all consumers. But a carried one only moves to another site, and an ordered one is created again by its
    /// client, so their readers must not stop.
    fn reason_for_removal(&self, name: &ConsumerName, config: &ConsumerConfig) -> Ended {
        let continues =
            self.cx.host.replica().is_some_and(|replica| {
                replica.read(|machine, _| machine.site().outlives_removal(name, config))
            });
        if continues { Ended::Interrupted } else { Ended::Deleted }
    }

    /// Ends the driver of a consumer that the stream no longer has.
    fn remove(&self, name: &ConsumerName, why: Ended) {
        let driver = self.drivers.write().remove(name);
        if let Some(driver) = driver {
            self.end_driver(&driver, why);
        }
        let buffered = self.startup_buffer.lock().take(name);
        self.reject_buffered(&buffered, why);
        // An ended driver never registers with either again.
        self.timers.remove(name);
        self.listeners.remove(name);
        self.drivers_changed.notify_waiters();
    }

    fn end_driver(&self, driver: &Arc<Driver<H>>, why: Ended) {
        driver.end(why);
        if why == Ended::Deleted {
            self.cx.host.on_deleted(driver.name());
        }
    }

    /// Rejects buffered requests that no driver will handle, so that their clients need not wait.
    fn reject_buffered(&self, requests: &[Request], why: Ended) {
        let mut route = self.cx.router.batch();
        let mut reports = Vec::new();
        for Request { kind, batch, tracking } in requests {
            if *kind == RequestKind::Ack && why != Ended::Deleted {
                self.cx.host.hold_acks(batch);
                continue;
            }
            if let Some(ticket) = tracking.map(|tracking| tracking.ticket) {
                let end = match (ticket.scope, why) {
                    (PullScope::Whole, Ended::Deleted) => PullEnd::Finished,
                    (_, Ended::Deleted) => PullEnd::Missing,
                    (_, Ended::LeadershipLost | Ended::Interrupted | Ended::Stopped) => PullEnd::Returned,
                };
                reports.push(Report::ended(ticket, end));
                if end != PullEnd::Finished {
                    continue;
                }
            }
            for item in batch.items.iter().filter(|item| !batch.reply(item).is_empty()) {
                match (kind, why) {
                    // As with pulls held by a driver, the clients are prompted to retry at the next leader.
                    (RequestKind::Pull, Ended::LeadershipLost) => {}
                    (RequestKind::Pull, Ended::Interrupted) => self.cx.host.track_pull(batch.reply(item)),
                    _ => no_responders(&mut route, &self.cx.account, batch.reply(item), batch.subject(item)),
                }
            }
        }
        self.cx.host.report_pulls(&mut route, &reports);
    }
}

/// Keeps a stream's deliveries suspended until dropped.
#[must_use]
pub(crate) struct Handover<'a>(&'a AtomicUsize);

impl Drop for Handover<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::SeqCst);
    }
}

/// Requests a rebuild when dropped, so that a task that panics or ends unexpectedly is replaced.
struct RebuildGuard<H: Host>(Weak<Consumers<H>>);

impl<H: Host> RebuildGuard<H> {
    fn disarm(mut self) {
        self.0 = Weak::new();
    }
}

impl<H: Host> Drop for RebuildGuard<H> {
    fn drop(&mut self) {
        if let Some(consumers) = self.0.upgrade() {
            consumers.cx.host.request_rebuild();
        }
    }
}
