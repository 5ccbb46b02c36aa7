//! State that exists only while this node leads a stream: the ingest, the ticker, the consumers, adoption of meta
//! assignments, and the [duties](super::duty) of higher layers. Built on gaining leadership, dropped on losing it.

mod abandoned;
mod consumer_host;
mod handover;

use std::any::Any;
use std::collections::BTreeSet;
use std::future::Future;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::future::OptionFuture;
use levee_broker_core::stream::{Event, Reply};
use levee_meta::server::Server;
use levee_meta::unavailable;
use levee_protocol::api::{ApiError, StreamInfo};
use levee_protocol::command::StreamCommand;
use levee_protocol::ids::ConsumerName;
use levee_protocol::time::Timestamp;
use levee_raft::{Leadership, ProposeError};
use levee_runtime::clock::Clock;
use levee_runtime::tasks;
use parking_lot::Mutex;
use tokio::sync::futures::{Notified, OwnedNotified};
use tokio::sync::{Notify, OnceCell};

pub use self::consumer_host::ConsumerHost;
use crate::consumer::Consumers;
use crate::consumer::driver::{Driver, Ended, Request};
use crate::consumer::progress::Collector;
use crate::stream::duty::Duty;
use crate::stream::ingest::{Ingest, PubAckStream};
use crate::stream::read_queue::ReadQueue;
use crate::stream::{Replica, StreamHost, adoption, announce, early_acks, ticker};

/// Delay before the leader state is rebuilt within one leadership.
const REBUILD_PAUSE: Duration = Duration::from_millis(50);
/// How long a planned rebuild waits for the consumers' progress.
const REBUILD_COMMIT_TIMEOUT: Duration = Duration::from_millis(250);

/// The leader-only state of a stream.
pub struct Leader {
    replica: Weak<Replica>,
    host: Weak<StreamHost>,
    /// Which of this node's leaderships it was built for.
    leadership_number: u64,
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
    pub reads: ReadQueue,
    /// Gets that a quorum had confirmed on arrival, and that wait only for removals or for each other.
    pub confirmed_reads: ReadQueue,
    /// The stream's consumers.
    pub consumers: Arc<Consumers<ConsumerHost>>,
    /// Consumers that a request is creating or updating exclusively.
    claimed: Mutex<BTreeSet<ConsumerName>>,
    /// Set once the abandoned consumers are deleted. No others become abandoned under this leader.
    abandoned_deleted: OnceCell<()>,
    /// What higher layers do while this node leads.
    pub(crate) duties: Vec<Box<dyn Duty>>,
    /// Notifies this stream's readers of a stored message or the end of leadership.
    moved: Arc<Notify>,
    tick_changed: Arc<Notify>,
    assignment_changed: Arc<Notify>,
    tasks: tasks::Scope,
}

/// Tracks the group's leadership while the replica is open. A leader serves only once it knows that the
/// stream still exists: a node that was down learns of deletions from meta. Until then the stream counts as
/// leaderless. After a power cut or a recovery it first records the loss, because any of its tasks could use a lost sequence again.
/// It also raises a log whose feature level is not served.
pub fn watch(host: &Arc<StreamHost>, replica: Arc<Replica>) {
    let (mut caught_up, mut meta_changes) = (host.nodes.meta().caught_up(), host.nodes.meta().changes());
    let host = Arc::downgrade(host);
    let mut leadership = replica.group().leadership();
    let replica = Arc::downgrade(&replica);
    let rebuild_requested = Arc::new(Notify::new());
    tasks::spawn("stream leadership", async move {
        let mut announced = 0;
        loop {
            let mut pause = None;
            let (is_held_back, preparation);
            {
                let (Some(host), Some(replica)) = (host.upgrade(), replica.upgrade()) else {
                    return;
                };
                let mut now = *leadership.borrow_and_update();
                let leader = replica.leader();
                is_held_back =
                    now.leading && leader.is_none() && !host.nodes.meta().may_serve(replica.group_id());
                now.leading &= !is_held_back && !host.replicas().is_stopping();
                let is_new =
                    now.leading && leader.as_ref().is_none_or(|leader| leader.leadership_number != now.epoch);
                let first_duty = || {
                    early_acks::record_loss(&host.server, &replica, now.raft_term)
                        .or_else(|| adoption::reach_floor(&host.server, &replica))
                        .or_else(|| adoption::record_recovery(&host.server, &replica))
                };
                preparation = is_new.then(first_duty).flatten();
                now.leading &= preparation.is_none();
                let stays = leader.as_ref().is_some_and(|leader| {
                    now.leading
                        && leader.leadership_number == now.epoch
                        && !leader.needs_rebuild.load(Ordering::Acquire)
                });
                if !stays {
                    // The failure may recur at once while leadership is being transferred or lost.
                    if leader
                        .as_ref()
                        .is_some_and(|leader| now.leading && leader.leadership_number == now.epoch)
                    {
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
                        let next = host.server.directory().ready_leader(replica.group_id());
                        if next.is_some_and(|next| next != host.nodes.node()) {
                            host.pulls().notify_leader_change(replica.group_id());
                        }
                        if now.quorum_lost {
                            announce::leadership(&host.server, &replica, false);
                        }
                    }
                    if now.leading && pause.is_none() {
                        Leader::start(&host, &replica, &now, &rebuild_requested);
                        host.pulls().notify_leader_change(replica.group_id());
                        // A rebuild within one leadership is not announced.
                        if std::mem::replace(&mut announced, now.epoch) != now.epoch {
                            announce::leadership(&host.server, &replica, true);
                        }
                    }
                }
                host.on_leadership_change(replica.group_id(), &now);
            }
            tokio::select! {
                changed = leadership.changed() => if changed.is_err() { return },
                () = rebuild_requested.notified(), if pause.is_none() => {}
                () = tokio::time::sleep(pause.unwrap_or_default()), if pause.is_some() => {}
                Ok(()) = caught_up.changed(), if is_held_back => {}
                Ok(()) = meta_changes.changed(), if is_held_back => {}
                Some(()) = OptionFuture::from(preparation) => {}
            }
        }
    });
}

impl Leader {
    fn start(
        host: &Arc<StreamHost>,
        replica: &Arc<Replica>,
        now: &Leadership,
        rebuild_requested: &Arc<Notify>,
    ) {
        let acks = PubAckStream {
            name: replica.assignment().config.name.clone(),
            domain: host.nodes.domain().to_owned(),
        };
        // The previous leader's clock may have been ahead of this node's.
        let clock = host.server.clock().continuing_from(replica.read(|machine, _| machine.clock()));
        let leader = Arc::new_cyclic(|leader| {
            let consumers = consumer_host::consumers(host, replica, leader.clone(), clock.clone());
            Self {
                clock: clock.clone(),
                leadership_number: now.epoch,
                first_index: replica.group().applied_next(),
                since: host.server.clock().now(),
                needs_rebuild: AtomicBool::new(false),
                rebuild_requested: Arc::clone(rebuild_requested),
                replica: Arc::downgrade(replica),
                host: Arc::downgrade(host),
                ingest: Ingest::new(acks, now.raft_term, replica, host),
                progress: Arc::clone(consumers.progress()),
                reads: ReadQueue::default(),
                confirmed_reads: ReadQueue::default(),
                consumers,
                claimed: Mutex::default(),
                abandoned_deleted: OnceCell::new(),
                duties: host.duties().for_leader(),
                moved: Arc::default(),
                tick_changed: Arc::new(Notify::new()),
                assignment_changed: Arc::new(Notify::new()),
                tasks: tasks::Scope::default(),
            }
        });
        host.quota().note_new_leader();
        leader.spawn_essential("stream ingest", Arc::clone(&leader.ingest).run());
        // Data of an account that lost JetStream is left untouched.
        if host.server.accounts().may_have_streams(&replica.assignment().account) {
            let (host, replica) = (Arc::clone(host), Arc::clone(replica));
            let ticker = ticker::run(host, replica, clock, Arc::clone(&leader.tick_changed));
            leader.tasks.spawn("stream ticker", ticker);
        }
        leader.consumers.inherit_pins(host.pins.take(replica.group_id(), now.raft_term));
        leader.consumers.start_proposing(Arc::clone(replica), now.raft_term);
        leader.duties.iter().for_each(|duty| duty.start(replica, &leader));
        replica.set_leader(Some(Arc::clone(&leader)));
        // From here on the leader is notified of assignment changes. It may have missed one since it read the name.
        leader.rebuild_if_renamed(replica);
        leader.tasks.spawn(
            "stream adoption",
            adoption::run(Arc::clone(host), Arc::clone(replica), Arc::clone(&leader.assignment_changed)),
        );
        leader.configure_duties();
        leader.consumers.start_drivers(replica);
    }

    /// Spawns a task that ends with this leader.
    pub fn spawn(&self, name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        self.tasks.spawn(name, task);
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

    /// Requests a rebuild once the consumers' progress is committed, so that it repeats no delivery.
    pub(crate) fn rebuild_in_order(self: &Arc<Self>) {
        if self.progress.is_idle() {
            return self.rebuild();
        }
        self.consumers.begin_stop();
        let (consumers, replica) = (Arc::clone(&self.consumers), Weak::clone(&self.replica));
        self.spawn_essential("commit progress before a rebuild", async move {
            if tokio::time::timeout(REBUILD_COMMIT_TIMEOUT, consumers.commit_all()).await.is_err()
                && let Some(replica) = replica.upgrade()
            {
                tracing::warn!(
                    group = %replica.group_id(),
                    "the stream's consumers restart before their progress is committed; messages may be delivered again"
                );
            }
        });
    }

    /// Requests a rebuild of the leader state.
    pub(crate) fn rebuild(self: &Arc<Self>) {
        drop(RestartGuard(Arc::downgrade(self)));
    }

    /// The clock used by the stream and its consumers.
    pub fn clock(&self) -> &Clock {
        &self.clock
    }

    /// Since when this node leads the stream.
    #[must_use]
    pub fn since(&self) -> Timestamp {
        self.since
    }

    /// Whether an entry of the log was applied before this leader began.
    #[must_use]
    pub fn predates_leadership(&self, log_index: u64) -> bool {
        log_index < self.first_index
    }

    /// Handles the events of one batch of applied entries.
    pub(crate) fn on_events(&self, events: &[Event]) {
        if events.iter().any(|event| matches!(event, Event::Configured)) {
            self.configure_duties();
            self.warn_of_stranded_consumers();
        }
        self.consumers.on_events(events);
        self.duties.iter().for_each(|duty| duty.on_events(events));
        if self.replica.upgrade().is_some_and(|replica| ticker::needs_wakeup(&replica, &self.clock)) {
            self.tick_changed.notify_one();
        }
        self.moved.notify_waiters();
    }

    pub(super) fn configure_duties(&self) {
        if let (Some(host), Some(replica)) = (self.host.upgrade(), self.replica.upgrade()) {
            host.announce_fence(&replica, None);
            self.duties.iter().for_each(|duty| duty.configure(&host, &replica, self));
        }
    }

    fn warn_of_stranded_consumers(&self) {
        let Some(replica) = self.replica.upgrade() else { return };
        let (first, count) = replica.read(|machine, _| {
            (machine.site().stranded_consumers().next().cloned(), machine.site().stranded_consumers().count())
        });
        if let Some(first) = first {
            tracing::warn!(
                "the promotion of stream '{}' could not restore {count} of its consumers, such as '{first}'; it keeps their messages, and `levee site status` has the reasons",
                replica.assignment().config.name
            );
        }
    }

    /// Fills in what the duties report: the status of the stream's mirror or sources, also if it is a standby, and of its tier.
    pub fn describe_origins(&self, server: &Server, info: &mut StreamInfo) {
        self.duties.iter().for_each(|duty| duty.describe(server, info));
    }

    /// This leader's duty of a kind that is registered.
    pub fn duty<D: Duty>(&self) -> &D {
        let found = self.duties.iter().find_map(|duty| (&**duty as &dyn Any).downcast_ref());
        found.expect("duties are registered before a replica opens")
    }

    /// Completes when a message is stored or leadership ends.
    pub fn moved(&self) -> Notified<'_> {
        self.moved.notified()
    }

    /// Like [`moved`](Self::moved), for a caller that does not keep the leader.
    pub(crate) fn moved_owned(&self) -> OwnedNotified {
        Arc::clone(&self.moved).notified_owned()
    }

    /// The driver of a consumer, if there is such a consumer.
    pub fn driver(&self, name: &ConsumerName) -> Option<Arc<Driver<ConsumerHost>>> {
        self.consumers.driver(name)
    }

    /// The driver of a consumer by the text of its name.
    pub fn driver_named(&self, name: &str) -> Option<Arc<Driver<ConsumerHost>>> {
        self.driver(&ConsumerName::parse(name).ok()?)
    }

    /// Claims the exclusive right to create or update a consumer until dropped. `None` if it is already
    /// claimed.
    pub fn claim(&self, name: &ConsumerName) -> Option<Claim<'_>> {
        let is_free = self.claimed.lock().insert(name.clone());
        is_free.then(|| Claim { leader: self, name: name.clone() })
    }

    /// Whether a consumer has a driver, so that [`take`](Self::take) does not wait for the stream. Never waits itself.
    #[must_use]
    pub fn has_driver(&self, consumer: &str) -> bool {
        ConsumerName::parse(consumer).is_ok_and(|name| self.consumers.has_driver(&name))
    }

    /// Passes a request to a consumer's driver, or buffers it until that is built. False if it will not be
    /// handled.
    #[must_use]
    pub fn take(&self, consumer: &str, request: Request) -> bool {
        ConsumerName::parse(consumer).is_ok_and(|name| self.consumers.take(&name, request))
    }

    /// Meta changed the stream's assignment.
    pub fn assignment_changed(self: &Arc<Self>) {
        self.assignment_changed.notify_one();
        if let Some(replica) = self.replica.upgrade() {
            self.rebuild_if_renamed(&replica);
            self.consumers.start_drivers(&replica);
        }
        // A stream that was being restored begins to read its origins.
        self.configure_duties();
    }

    /// A stream is renamed when it gets partitions, and when a rejoin sets it aside.
    fn rebuild_if_renamed(self: &Arc<Self>, replica: &Replica) {
        if replica.assignment().config.name != self.ingest.stream_name() {
            self.rebuild_in_order();
        }
    }

    /// Ends leadership of a deleted stream and notifies waiting clients.
    pub fn stream_deleted(&self) {
        self.duties.iter().for_each(|duty| duty.on_stream_deleted());
        let Some((host, replica)) = self.host.upgrade().zip(self.replica.upgrade()) else {
            return self.end(Ended::Deleted);
        };
        let assignment = replica.assignment();
        if host.server.directory().group(&assignment.account, &assignment.config.name).is_none() {
            return self.end(Ended::Deleted);
        }
        // A restore has replaced the stream. Its workers must go on, as after a change of the leader.
        self.consumers.end_ephemeral(&replica);
        self.end(Ended::LeadershipLost);
    }

    /// Ends leadership at shutdown, with no known successor, and notifies waiting clients.
    pub(crate) fn node_stops(&self) {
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
        self.consumers.end_drivers(Ended::Stopped);
    }

    /// Stops immediately, even if references to this leader remain.
    fn end(&self, why: Ended) {
        self.consumers.end_drivers(why);
        self.ingest.close();
        self.duties.iter().for_each(|duty| duty.stop());
        self.moved.notify_waiters();
        self.consumers.stop_tasks();
        self.tasks.stop();
    }
}

/// One request's exclusive right to create or update a consumer.
#[must_use]
pub struct Claim<'a> {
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

impl Drop for RestartGuard {
    fn drop(&mut self) {
        if let Some(leader) = self.0.upgrade() {
            leader.needs_rebuild.store(true, Ordering::Release);
            leader.rebuild_requested.notify_one();
        }
    }
}

impl Replica {
    /// Proposes a command and waits for its reply, and for the removals that it causes. Fails on every node but the leader.
    pub async fn commit(&self, command: &StreamCommand) -> Result<Reply, ProposeError> {
        self.tally_before(command);
        let (payload, waiver) = (command.encode().into_bytes(), self.sync_waiver(command));
        let proposal = match command {
            // Without these, a stream on a full disk would not serve reads or removals.
            StreamCommand::RaiseLevel { .. } | StreamCommand::SkipUnsynced { .. } => {
                self.group().propose_essential(payload, waiver)
            }
            _ => self.group().propose_command(None, payload, waiver),
        };
        let (index, reply) = proposal.await?;
        let reply = *reply.downcast::<Reply>().expect("a stream machine answers with a Reply");
        self.after_sweep(index, reply).await
    }

    /// [`unavailable::failed`] for a proposal to this stream.
    #[track_caller]
    #[must_use]
    pub fn failed(&self, attempted: &str, error: &ProposeError) -> ApiError {
        let stream = self.assignment();
        unavailable::failed(
            format_args!("stream '{} > {}': {attempted}", stream.account, stream.config.name),
            error,
        )
    }
}

#[cfg(test)]
mod tests {
    use levee_protocol::api::StreamConfig;
    use levee_protocol::ids::AccountName;

    use super::*;
    use crate::stream::LeaderHandle;
    use crate::testing::{lead, serving};

    /// A node that leads stream S.
    pub(super) async fn leading() -> (Arc<StreamHost>, LeaderHandle) {
        let host = serving().await;
        let config = StreamConfig { name: "S".into(), subjects: vec!["S".into()], ..StreamConfig::default() };
        let led = lead(&host, &AccountName::global(), config).await;
        (host, led)
    }
}
