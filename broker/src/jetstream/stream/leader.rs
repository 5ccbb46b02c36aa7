//! State that exists only while this node leads a stream: the ingest, the ticker, consumer drivers, progress
//! batching, and adoption of meta assignments. Built on gaining leadership, dropped on losing it.

mod handover;

use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use levee_broker_core::consumer::PendingScan;
use levee_broker_core::stream::{Event, ReadFailed, Reply};
use levee_protocol::api::advisory::Action;
use levee_protocol::command::StreamCommand;
use levee_protocol::ids::ConsumerName;
use levee_protocol::time::Timestamp;
use levee_raft::{Leadership, ProposeError};
use levee_storage::kind::INLINE;
use parking_lot::{Mutex, RwLock};
use tokio::sync::futures::Notified;
use tokio::sync::{Notify, watch};

use crate::jetstream::api::ReadQueue;
use crate::jetstream::backup::restore;
use crate::jetstream::consumer::counting;
use crate::jetstream::consumer::driver::{Built, Driver, Ended, Request, RequestKind, StartReason};
use crate::jetstream::consumer::listeners::Listeners;
use crate::jetstream::consumer::progress::{self, Collector};
use crate::jetstream::consumer::startup_buffer::StartupBuffer;
use crate::jetstream::consumer::timers::Timers;
use crate::jetstream::mirror::Receivers;
use crate::jetstream::replication::Duties;
use crate::jetstream::stream::ingest::{Ingest, PubAckStream};
use crate::jetstream::stream::leader::handover::unless_paused;
use crate::jetstream::stream::{
    Replica, SHORT_WAIT, adoption, announce, lock, no_responders, run_blocking, ticker,
};
use crate::jetstream::{JetStream, advisory};
use crate::runtime::clock::Clock;
use crate::runtime::tasks;

/// Delay before the leader state is rebuilt within one leadership.
const REBUILD_PAUSE: Duration = Duration::from_millis(50);
/// A consumer whose messages can't be read is started again after this long.
const DRIVER_RETRY: Duration = Duration::from_secs(1);

/// The leader-only state of a stream.
pub struct Leader {
    replica: Weak<Replica>,
    jetstream: Weak<JetStream>,
    /// The leadership epoch it was built for.
    epoch: u64,
    /// Entries of the log before this one were applied before it began.
    first_index: u64,
    since: Timestamp,
    clock: Clock,
    /// Set when the outcome of one of its proposals is unknown, or an essential task failed.
    needs_rebuild: AtomicBool,
    rebuild_requested: Arc<Notify>,
    /// The queue for publishes.
    pub ingest: Arc<Ingest>,
    /// Batches consumers' deliveries and acks for the log.
    pub progress: Arc<Collector>,
    /// Gets that wait for a quorum to confirm this leader.
    pub(crate) reads: ReadQueue,
    drivers: RwLock<BTreeMap<ConsumerName, Arc<Driver>>>,
    /// Requests for drivers that are not built yet.
    startup_buffer: Mutex<StartupBuffer>,
    /// Consumers that a request is creating or updating exclusively.
    claimed: Mutex<BTreeSet<ConsumerName>>,
    /// Drivers with a running task.
    running: Mutex<BTreeMap<ConsumerName, Arc<Driver>>>,
    /// Consumers whose task is paused for a leadership transfer.
    paused_consumers: watch::Sender<BTreeSet<ConsumerName>>,
    /// Drivers to notify of stored messages and, if they have no task, of removals.
    listeners: Listeners<Arc<Driver>>,
    /// Wake-up timers of drivers without a task.
    timers: Arc<Timers>,
    /// The readers of the streams that this one mirrors or sources.
    receivers: Receivers,
    /// The tasks of the stream's role between sites.
    duties: Duties,
    /// Notifies this stream's readers of a stored message or the end of leadership.
    moved: Notify,
    tick_changed: Arc<Notify>,
    assignment_changed: Arc<Notify>,
    tasks: tasks::Scope,
}

/// Tracks the group's leadership while the replica is open. A leader serves only once it knows that the
/// stream still exists: a node that was down learns of deletions from meta. Until then the stream counts as
/// leaderless.
pub fn watch(jetstream: &Arc<JetStream>, replica: Arc<Replica>) {
    let mut caught_up = jetstream.meta().caught_up();
    let jetstream = Arc::downgrade(jetstream);
    let mut leadership = replica.group().leadership();
    let replica = Arc::downgrade(&replica);
    let doubt = Arc::new(Notify::new());
    tasks::spawn("stream leadership", async move {
        let mut told = 0;
        loop {
            let mut pause = None;
            let is_held_back;
            {
                let (Some(jetstream), Some(replica)) = (jetstream.upgrade(), replica.upgrade()) else {
                    return;
                };
                let mut now = *leadership.borrow_and_update();
                let leader = replica.leader();
                is_held_back =
                    now.leading && leader.is_none() && !jetstream.meta().may_serve(replica.group_id());
                now.leading &= !is_held_back;
                let stays = leader.as_ref().is_some_and(|leader| {
                    now.leading && leader.epoch == now.epoch && !leader.needs_rebuild.load(Ordering::Acquire)
                });
                if !stays {
                    // The failure may recur at once while leadership is being transferred or lost.
                    if leader.as_ref().is_some_and(|leader| now.leading && leader.epoch == now.epoch) {
                        pause = Some(REBUILD_PAUSE);
                    }
                    if let Some(leader) = leader {
                        replica.set_leader(None);
                        if now.leading || now.quorum_lost {
                            leader.interrupted();
                        } else {
                            leader.leadership_lost();
                        }
                        // The next leader may have announced itself before this node noticed the loss.
                        let next = jetstream.directory().ready_leader(replica.group_id());
                        if next.is_some_and(|next| next != jetstream.node()) {
                            jetstream.pulls().notify_leader_change(replica.group_id());
                        }
                        if now.quorum_lost {
                            announce::leadership(&jetstream, &replica, false);
                        }
                    }
                    if now.leading && pause.is_none() {
                        Leader::start(&jetstream, &replica, &now, &doubt);
                        jetstream.pulls().notify_leader_change(replica.group_id());
                        // A rebuild within one leadership is not announced.
                        if std::mem::replace(&mut told, now.epoch) != now.epoch {
                            announce::leadership(&jetstream, &replica, true);
                        }
                    }
                }
                jetstream.on_leadership_change(replica.group_id(), &now);
            }
            tokio::select! {
                changed = leadership.changed() => if changed.is_err() { return },
                () = doubt.notified(), if pause.is_none() => {}
                () = tokio::time::sleep(pause.unwrap_or_default()), if pause.is_some() => {}
                Ok(()) = caught_up.changed(), if is_held_back => {}
            }
        }
    });
}

impl Leader {
    fn start(jetstream: &Arc<JetStream>, replica: &Arc<Replica>, now: &Leadership, doubt: &Arc<Notify>) {
        let acks = PubAckStream {
            name: replica.assignment().config.name.clone(),
            domain: jetstream.domain().to_owned(),
        };
        // The previous leader's clock may have been ahead of this node's.
        let clock = jetstream.clock().continuing_from(replica.read(|machine, _| machine.clock()));
        let leader = Arc::new(Self {
            clock: clock.clone(),
            epoch: now.epoch,
            first_index: replica.group().applied_next(),
            since: jetstream.clock().now(),
            needs_rebuild: AtomicBool::new(false),
            rebuild_requested: Arc::clone(doubt),
            replica: Arc::downgrade(replica),
            jetstream: Arc::downgrade(jetstream),
            ingest: Ingest::new(acks, now.raft_term, replica, jetstream),
            progress: Arc::default(),
            reads: ReadQueue::default(),
            drivers: RwLock::new(BTreeMap::new()),
            startup_buffer: Mutex::default(),
            claimed: Mutex::default(),
            running: Mutex::new(BTreeMap::new()),
            paused_consumers: watch::Sender::new(BTreeSet::new()),
            listeners: Listeners::default(),
            timers: Arc::default(),
            receivers: Receivers::default(),
            duties: Duties::default(),
            moved: Notify::new(),
            tick_changed: Arc::new(Notify::new()),
            assignment_changed: Arc::new(Notify::new()),
            tasks: tasks::Scope::default(),
        });
        leader.spawn_essential("stream ingest", Arc::clone(&leader.ingest).run());
        // Data of an account that lost JetStream is left untouched.
        if jetstream.accounts().may_have_streams(&replica.assignment().account) {
            let (jetstream, replica) = (Arc::clone(jetstream), Arc::clone(replica));
            let ticker = ticker::run(jetstream, replica, clock.clone(), Arc::clone(&leader.tick_changed));
            leader.tasks.spawn("stream ticker", ticker);
        }
        let progress = progress::run(
            Arc::clone(&leader.progress),
            now.raft_term,
            Arc::clone(replica),
            Arc::clone(jetstream.router()),
            clock,
        );
        // If this task ends, the drivers' state may differ from the log.
        leader.spawn_essential("consumer progress", progress);
        if replica.assignment().restoring {
            let abandoned = restore::delete_if_abandoned(Arc::clone(jetstream), replica.group_id());
            leader.tasks.spawn("abandoned restore", abandoned);
        }
        leader.duties.announce(jetstream, replica, &leader);
        replica.set_leader(Some(Arc::clone(&leader)));
        // From here on the leader is notified of assignment changes.
        leader.tasks.spawn(
            "stream adoption",
            adoption::run(Arc::clone(jetstream), Arc::clone(replica), Arc::clone(&leader.assignment_changed)),
        );
        leader.configure_receivers();
        leader.start_drivers(replica);
    }

    /// Starts the drivers that are not running. During a restore they wait until meta confirms the stream,
    /// because it may still be rolled back.
    fn start_drivers(self: &Arc<Self>, replica: &Replica) {
        let consumers: Vec<ConsumerName> = replica.read(|machine, _| {
            let names = machine.consumers().map(|(name, _)| name.clone());
            if machine.is_restoring() { Vec::new() } else { names.collect() }
        });
        for name in consumers {
            self.start_driver(&name, StartReason::TakenOver);
        }
    }

    /// Spawns an essential task. If it ends unexpectedly or panics, the leader state is rebuilt from the log.
    fn spawn_essential(
        self: &Arc<Self>,
        name: &'static str,
        task: impl Future<Output = ()> + Send + 'static,
    ) {
        let guard = RestartGuard(Arc::downgrade(self));
        self.tasks.spawn(name, async move {
            let _guard = guard;
            task.await;
        });
    }

    /// Requests a rebuild of the leader state, for example when the account gains or loses JetStream.
    pub(crate) fn rebuild(self: &Arc<Self>) {
        drop(RestartGuard(Arc::downgrade(self)));
    }

    /// The clock used by the stream and its consumers.
    pub(crate) fn clock(&self) -> &Clock {
        &self.clock
    }

    /// The node, until it stops.
    pub(crate) fn jetstream(&self) -> Option<Arc<JetStream>> {
        self.jetstream.upgrade()
    }

    /// Since when this node leads the stream.
    #[must_use]
    pub fn since(&self) -> Timestamp {
        self.since
    }

    /// Whether an entry of the log was applied before this leader began.
    #[must_use]
    pub(crate) fn predates_leadership(&self, log_index: u64) -> bool {
        log_index < self.first_index
    }

    /// Whether any consumer has a running task, and so tracks the stream's removals.
    pub(super) fn has_running_driver(&self) -> bool {
        !self.running.lock().is_empty()
    }

    /// Handles the events of one batch of applied entries.
    pub fn on_events(self: &Arc<Self>, events: &[Event]) {
        for event in events {
            match event {
                Event::ConsumerCreated { name } => {
                    self.start_driver(name, StartReason::Created);
                    self.announce_consumer(name);
                }
                Event::ConsumerUpdated { name } => {
                    if let Some(driver) = self.driver(name) {
                        driver.ledger_changed();
                    }
                }
                Event::ConsumerDeleted { name, .. } => {
                    let driver = self.drivers.write().remove(name);
                    if let Some(driver) = driver {
                        self.end_drivers([(name.clone(), driver)], Ended::Deleted);
                    }
                    let early = self.startup_buffer.lock().take(name);
                    self.reject_buffered(&early, Ended::Deleted);
                    // An ended driver never registers with either again.
                    self.timers.remove(name);
                    self.listeners.remove(name);
                }
                Event::Configured => self.configure_receivers(),
                Event::Appended { .. } | Event::Removed { .. } => {}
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
        self.tick_changed.notify_one();
        self.moved.notify_waiters();
    }

    fn announce_consumer(&self, name: &ConsumerName) {
        if let (Some(jetstream), Some(replica)) = (self.jetstream.upgrade(), self.replica.upgrade()) {
            announce::new_consumer(&jetstream, &replica, name);
        }
    }

    fn configure_receivers(&self) {
        if let (Some(jetstream), Some(replica)) = (self.jetstream.upgrade(), self.replica.upgrade()) {
            self.receivers.configure(&jetstream, &replica);
            self.duties.configure(&jetstream, &replica, self);
        }
    }

    /// The tasks of the stream's role between sites.
    pub(crate) fn duties(&self) -> &Duties {
        &self.duties
    }

    /// The readers of the streams that this one mirrors or sources.
    pub fn receivers(&self) -> &Receivers {
        &self.receivers
    }

    /// Completes when a message is stored or leadership ends.
    pub fn moved(&self) -> Notified<'_> {
        self.moved.notified()
    }

    /// The driver of a consumer, if there is such a consumer.
    pub fn driver(&self, name: &ConsumerName) -> Option<Arc<Driver>> {
        let drivers =
            self.drivers.try_read_for(SHORT_WAIT).unwrap_or_else(|| run_blocking(|| self.drivers.read()));
        drivers.get(name).cloned()
    }

    /// The driver of a consumer by the text of its name.
    pub fn driver_named(&self, name: &str) -> Option<Arc<Driver>> {
        self.driver(&ConsumerName::parse(name).ok()?)
    }

    /// Claims the exclusive right to create or update a consumer until dropped. `None` if it is already
    /// claimed.
    pub(crate) fn claim(&self, name: &ConsumerName) -> Option<Claim<'_>> {
        let is_free = self.claimed.lock().insert(name.clone());
        is_free.then(|| Claim { leader: self, name: name.clone() })
    }

    /// Whether a consumer has a driver, so that [`take`](Self::take) does not wait for the stream. Never waits itself.
    #[must_use]
    pub(crate) fn has_driver(&self, consumer: &str) -> bool {
        ConsumerName::parse(consumer)
            .is_ok_and(|name| self.drivers.try_read().is_some_and(|drivers| drivers.contains_key(&name)))
    }

    /// Passes a request to a consumer's driver, or buffers it until that is built. False if it will not be
    /// handled.
    #[must_use]
    pub(crate) fn take(&self, consumer: &str, request: Request) -> bool {
        let Ok(name) = ConsumerName::parse(consumer) else { return false };
        if let Some(driver) = self.driver(&name) {
            return driver.take(request);
        }
        let mut early = lock(&self.startup_buffer);
        // A driver built meanwhile has already drained the buffer.
        if let Some(driver) = self.driver(&name) {
            drop(early);
            return driver.take(request);
        }
        self.will_drive(&name) && early.push(&name, request)
    }

    /// Whether there is such a consumer, so that a driver is built for it.
    fn will_drive(&self, name: &ConsumerName) -> bool {
        self.replica.upgrade().is_some_and(|replica| {
            self.may_drive(&replica)
                && replica.read(|machine, _| !machine.is_restoring() && machine.consumer(name).is_some())
        })
    }

    /// Whether consumers may deliver: not before meta confirms a restore, nor if the account has lost
    /// JetStream.
    fn may_drive(&self, replica: &Replica) -> bool {
        let assignment = replica.assignment();
        let is_served =
            |jetstream: Arc<JetStream>| jetstream.accounts().may_have_streams(&assignment.account);
        !assignment.restoring && self.jetstream.upgrade().is_some_and(is_served)
    }

    /// Rejects buffered requests that no driver will handle, so that their clients need not wait.
    fn reject_buffered(&self, early: &[Request], why: Ended) {
        let (Some(jetstream), Some(replica)) = (self.jetstream.upgrade(), self.replica.upgrade()) else {
            return;
        };
        let account = &replica.assignment().account;
        for Request { kind, batch } in early {
            match (kind, why) {
                // As with pulls held by a driver, the clients are prompted to retry at the next leader.
                (RequestKind::Pull, Ended::LeadershipLost) => {}
                (RequestKind::Pull, Ended::Interrupted) => batch.items.iter().for_each(|item| {
                    jetstream.pulls().track(account, replica.group_id(), batch.reply(item));
                }),
                _ => no_responders::reject_all(&jetstream, account, batch, &batch.items),
            }
        }
    }

    /// Meta changed the stream's assignment.
    pub fn assignment_changed(self: &Arc<Self>) {
        self.assignment_changed.notify_one();
        if let Some(replica) = self.replica.upgrade() {
            if replica.assignment().config.name != self.ingest.stream_name() {
                // A rejoin has set the stream aside under another name.
                self.rebuild();
            }
            self.start_drivers(&replica);
        }
        // A stream that was being restored begins to read its origins.
        self.configure_receivers();
    }

    /// Ends leadership of a deleted stream and notifies waiting clients.
    pub fn stream_deleted(&self) {
        self.receivers.leave();
        self.duties.leave();
        self.end(Ended::Deleted);
    }

    /// Ends leadership at shutdown, with no known successor, and notifies waiting clients.
    pub fn node_stops(&self) {
        self.end(Ended::Stopped);
    }

    /// Another node leads, or will.
    pub fn leadership_lost(&self) {
        self.end(Ended::LeadershipLost);
    }

    /// Ends this leader state because there is no leader or it is being rebuilt.
    fn interrupted(&self) {
        self.end(Ended::Interrupted);
    }

    /// Stops consumers and notifies their clients ahead of a shutdown. Publishes are still accepted.
    pub fn stop_consumers(&self) {
        self.end_drivers(self.take_drivers(Ended::Stopped), Ended::Stopped);
    }

    /// Stops immediately, even if references to this leader remain.
    fn end(&self, why: Ended) {
        self.end_drivers(self.take_drivers(why), why);
        self.ingest.close();
        self.receivers.stop();
        self.duties.stop();
        self.moved.notify_waiters();
        self.tasks.stop();
    }

    fn take_drivers(&self, why: Ended) -> BTreeMap<ConsumerName, Arc<Driver>> {
        self.running.lock().clear();
        self.listeners.clear();
        let early = self.startup_buffer.lock().close();
        self.reject_buffered(&early, why);
        std::mem::take(&mut *self.drivers.write())
    }

    fn end_drivers(&self, drivers: impl IntoIterator<Item = (ConsumerName, Arc<Driver>)>, why: Ended) {
        let (Some(jetstream), Some(replica)) = (self.jetstream.upgrade(), self.replica.upgrade()) else {
            return;
        };
        let assignment = replica.assignment();
        let stream = &assignment.config.name;
        for (name, driver) in drivers {
            driver.end(&jetstream, replica.group_id(), why);
            if why == Ended::Deleted {
                advisory::consumer_action(
                    &jetstream,
                    &assignment.account,
                    stream,
                    name.as_str(),
                    Action::Delete,
                );
            }
        }
    }

    /// The drivers to notify of stream changes.
    pub(crate) fn listeners(&self) -> &Listeners<Arc<Driver>> {
        &self.listeners
    }

    /// Registers a driver to be notified of all removals.
    pub(crate) fn enter(&self, driver: &Arc<Driver>) {
        let mut awake = self.running.lock();
        // An ended driver needs no notifications, and its name may have been reused.
        if !driver.has_ended() {
            awake.insert(driver.name().clone(), Arc::clone(driver));
        }
    }

    /// A consumer has no task any more.
    pub(crate) fn leave(&self, driver: &Arc<Driver>) {
        let mut awake = self.running.lock();
        // Its name may have been reused.
        if awake.get(driver.name()).is_some_and(|known| Arc::ptr_eq(known, driver)) {
            awake.remove(driver.name());
        }
    }

    /// Schedules an idle driver to wake at `due`, or with `None` only on an event.
    pub(crate) fn set_timer(self: &Arc<Self>, driver: &Driver, due: Option<Timestamp>) {
        if self.timers.set(driver.name(), due, || driver.has_ended()) {
            let watch = Arc::clone(&self.timers).watch(Arc::downgrade(self), self.clock.clone());
            self.tasks.spawn("consumer alarms", watch);
        }
    }

    /// Spawns a driver's task. May be called under the stream's lock, so it must not wait for `drivers`.
    pub(crate) fn run_driver(self: &Arc<Self>, driver: &Arc<Driver>) {
        let (Some(jetstream), Some(replica)) = (self.jetstream.upgrade(), self.replica.upgrade()) else {
            return;
        };
        self.enter(driver);
        let (guard, driver) = (RestartGuard(Arc::downgrade(self)), Arc::clone(driver));
        let (progress, still) = (Arc::clone(&self.progress), self.paused_consumers.subscribe());
        self.tasks.spawn("consumer driver", async move {
            let name = driver.name().clone();
            unless_paused(still, &name, driver.run(jetstream, replica, progress)).await;
            guard.disarm();
        });
    }

    fn start_driver(self: &Arc<Self>, name: &ConsumerName, beginning: StartReason) {
        self.build_driver(name, beginning, Ok(None));
    }

    /// Builds a driver, using the result of an earlier scan if there is one.
    fn build_driver(
        self: &Arc<Self>,
        name: &ConsumerName,
        beginning: StartReason,
        read: Result<Option<PendingScan>, ReadFailed>,
    ) {
        let (Some(jetstream), Some(replica)) = (self.jetstream.upgrade(), self.replica.upgrade()) else {
            return;
        };
        if !self.may_drive(&replica) {
            return;
        }
        let mut drivers = self.drivers.write();
        // A consumer that was deleted and recreated has had its old driver removed.
        if drivers.contains_key(name) {
            return;
        }
        match read.and_then(|known| Driver::build(&jetstream, &replica, self, name, beginning, known)) {
            Ok(Built::Driver(driver)) => {
                drivers.insert(name.clone(), Arc::clone(&driver));
                drop(drivers);
                driver.begin(&replica);
                let early = self.startup_buffer.lock().take(name);
                for request in early {
                    // A driver that has already ended was deleted, or ends with this leader.
                    let _ = driver.take(request);
                }
            }
            // Created and deleted within one batch of entries.
            Ok(Built::Gone) => {}
            // The stream keeps running during the scan, and the consumer's requests are buffered.
            Ok(Built::NeedsScan(survey)) => {
                let (leader, name) = (Arc::downgrade(self), name.clone());
                let permits = Arc::clone(&jetstream.permits().background_scans);
                self.tasks.spawn("count pending messages", async move {
                    let is_wanted = || {
                        leader.strong_count() > 0
                            && replica.read(|machine, _| machine.consumer(&name).is_some())
                    };
                    let read = counting::complete(&permits, &replica, survey, is_wanted).await;
                    if let Some(leader) = leader.upgrade() {
                        leader.build_driver(&name, beginning, read);
                    }
                });
            }
            Err(error) => {
                tracing::error!(
                    "consumer '{name}' of stream '{}' failed to start; retrying: {error}",
                    replica.assignment().config.name
                );
                let (leader, name) = (Arc::downgrade(self), name.clone());
                self.tasks.spawn("retry consumer start", async move {
                    tokio::time::sleep(DRIVER_RETRY).await;
                    if let Some(leader) = leader.upgrade() {
                        leader.start_driver(&name, beginning);
                    }
                });
            }
        }
    }
}

/// One request's exclusive right to create or update a consumer.
#[must_use]
pub(crate) struct Claim<'a> {
    leader: &'a Leader,
    name: ConsumerName,
}

impl Drop for Claim<'_> {
    fn drop(&mut self) {
        self.leader.claimed.lock().remove(&self.name);
    }
}

/// Guard that triggers a rebuild of the leader state when dropped.
struct RestartGuard(Weak<Leader>);

impl RestartGuard {
    fn disarm(mut self) {
        self.0 = Weak::new();
    }
}

impl Drop for RestartGuard {
    fn drop(&mut self) {
        if let Some(leader) = self.0.upgrade() {
            leader.needs_rebuild.store(true, Ordering::Release);
            leader.rebuild_requested.notify_one();
        }
    }
}

impl Replica {
    /// Proposes a command and waits for its reply. Fails on every node but the leader.
    pub async fn propose(&self, command: &StreamCommand) -> Result<Reply, ProposeError> {
        let (_, reply) = self.group().propose(INLINE, command.encode().into_bytes()).await?;
        Ok(*reply.downcast::<Reply>().expect("a stream machine answers with a Reply"))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::channel;

    use levee_protocol::api::StreamConfig;
    use levee_protocol::ids::{AccountName, NodeId};

    use super::*;
    use crate::frontend::nats::testing::wait_until;
    use crate::jetstream::meta::testing::{lead, serving};
    use crate::jetstream::stream::LeaderHandle;
    use crate::router::local_client::LocalClient;
    use crate::router::{Inbound, MessageRef};

    /// A node that leads stream S.
    pub(super) async fn leading() -> (Arc<JetStream>, LeaderHandle) {
        let jetstream = serving().await;
        let config = StreamConfig { name: "S".into(), subjects: vec!["S".into()], ..StreamConfig::default() };
        let led = lead(&jetstream, &AccountName::global(), config).await;
        (jetstream, led)
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 4)]
    async fn forwarded_requests_without_a_driver_do_not_block_the_link() {
        let (jetstream, LeaderHandle { replica, .. }) = leading().await;
        let (account, group) = (AccountName::global(), replica.group_id());
        let mut client = LocalClient::subscribe(jetstream.router(), &account, b"client", 1 << 20);
        let (tell, done) = channel();
        let link = Arc::clone(&jetstream);
        {
            let _busy = replica.machine.write();
            tasks::spawn("link", async move {
                let message = |subject: &'static [u8]| {
                    Inbound::one(MessageRef { subject, reply: b"client", ..MessageRef::default() })
                };
                let pull = message(b"$JS.API.CONSUMER.MSG.NEXT.S.nobody");
                link.take_requests(NodeId(2), &account, group, &pull);
                let ack = message(b"$JS.ACK.S.nobody.1.1.1.0.0");
                link.take_acks(NodeId(2), &account, group, &ack);
                let flow = message(b"$JS.FC.S.nobody.1");
                link.take_acks(NodeId(2), &account, group, &flow);
                let _ = tell.send(());
            });
            assert_eq!(done.recv_timeout(Duration::from_secs(10)), Ok(()));
            assert_eq!(client.next(), None);
        }

        let mut told = 0;
        let are_told = || {
            told += client.by_ref().count();
            told == 3
        };
        wait_until("all are told that nobody is there", are_told).await;
    }
}
