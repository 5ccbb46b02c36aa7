//! A group's openraft instance, which exists only while the group is active.
//!
//! Most streams of a large node are idle, and an instance costs a hundred kilobytes in tasks, queues and
//! statistics, or more than a megabyte once it has been busy. So an idle replica quiesces: its instance is
//! shut down as if the process had ended, and the next request reopens it as if the process had started. The
//! machine, the log and the leadership are kept. Each replica does this on its own, and the others need not
//! know: [`read_quiesced`](crate::read_quiesced) does what openraft would do for an idle group.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::BoxFuture;
use openraft::ServerState;
use openraft::async_runtime::WatchReceiver as _;
use openraft::metrics::RaftServerMetrics;
use parking_lot::{Mutex, RwLock};
use tokio::sync::{Notify, oneshot};
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::election::leadership;
use crate::error::Error;
use crate::group::reset::stored_vote;
use crate::group::{GroupCore, Stopping};
use crate::replication::network::{Links, Network};
use crate::runtime::tasks::spawn;
use crate::store::log_store::LogStore;
use crate::store::state_machine::{MachineGuard, StateMachine};
use crate::types::{Raft, TypeConfig, Vote, VoteRequest};

/// openraft's view of the leader and the membership.
pub(crate) type ServerMetrics = RaftServerMetrics<TypeConfig>;

/// An operation that waits for the instance. It receives `None` if no instance can be opened.
type QueuedOperation = Box<dyn FnOnce(Option<&Arc<Raft>>) + Send>;

/// How long a resumed instance may take to report its previous state. When thousands resume at once this
/// takes seconds, and queued operations would be rejected if they ran earlier.
const RESUME_TIMEOUT: Duration = Duration::from_secs(5);

/// The slot for a group's openraft instance.
pub(crate) struct Instance {
    state: RwLock<State>,
    /// Lent to openraft while there is an instance; `None` once the group is stopped.
    machine: Mutex<Option<Arc<tokio::sync::Mutex<StateMachine>>>>,
    /// The task that publishes the leadership while there is an instance.
    leadership_task: Mutex<Option<JoinHandle<()>>>,
    /// The vote with which this node last resumed as leader, and when.
    resumed: Mutex<Option<(Vote, Instant)>>,
    pub(crate) network: Arc<Network>,
    config: Arc<openraft::Config>,
    /// Notified when an instance has been opened or closed.
    phase_changed: Notify,
}

struct State {
    phase: Phase,
    /// The final state of the last instance.
    known: Option<Box<ServerMetrics>>,
}

enum Phase {
    /// Callers hold a clone while they use the instance, and it quiesces only when none does.
    Running(Arc<Raft>),
    /// Quiescing or resuming; operations are queued. The mutex is never locked and only makes the slot
    /// `Sync`.
    Transitioning(Mutex<Vec<QueuedOperation>>),
    Quiesced,
}

/// Why an instance is opened.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Opening {
    /// The process starts, or opens the group.
    Started,
    /// The group resumes after being quiesced. Its leader still leads, because the elected process is still
    /// running.
    Resumed,
}

impl Phase {
    /// Takes all queued operations.
    fn take_queued(&mut self) -> Vec<QueuedOperation> {
        match self {
            Self::Transitioning(line) => std::mem::take(line.get_mut()),
            Self::Running(_) | Self::Quiesced => {
                debug_assert!(false, "only the task that began a transition ends it");
                Vec::new()
            }
        }
    }
}

impl Instance {
    /// Creates an empty slot. Operations are queued until an instance is opened.
    pub(crate) fn new(machine: StateMachine, network: Network, config: &Arc<openraft::Config>) -> Self {
        Self {
            state: RwLock::new(State { phase: Phase::Transitioning(Mutex::default()), known: None }),
            machine: Mutex::new(Some(Arc::new(tokio::sync::Mutex::new(machine)))),
            leadership_task: Mutex::new(None),
            resumed: Mutex::new(None),
            network: Arc::new(network),
            config: Arc::clone(config),
            phase_changed: Notify::new(),
        }
    }

    /// The instance, if there is one. It does not quiesce while the caller holds it.
    pub(crate) fn running(&self) -> Option<Arc<Raft>> {
        match &self.state.read().phase {
            Phase::Running(raft) => Some(Arc::clone(raft)),
            Phase::Transitioning(_) | Phase::Quiesced => None,
        }
    }

    /// Reads the leader and the membership. `None` only before the first instance.
    pub(crate) fn server<T>(&self, look: impl FnOnce(&ServerMetrics) -> T) -> Option<T> {
        let state = self.state.read();
        match &state.phase {
            Phase::Running(raft) => Some(look(&raft.server_metrics().borrow_watched())),
            Phase::Transitioning(_) | Phase::Quiesced => state.known.as_deref().map(look),
        }
    }

    /// Reads the leader and the membership if the group is quiesced.
    pub(crate) fn read_quiesced<T>(&self, look: impl FnOnce(&ServerMetrics) -> T) -> Option<T> {
        let state = self.state.read();
        state.known.as_deref().filter(|_| matches!(state.phase, Phase::Quiesced)).map(look)
    }

    /// Time since this node resumed as leader with this vote; `None` if it has been elected since.
    pub(crate) fn since_resumed(&self, vote: &Vote) -> Option<Duration> {
        let woken = self.resumed.lock();
        woken.as_ref().filter(|(as_leader, _)| as_leader == vote).map(|(_, at)| at.elapsed())
    }

    /// Waits until the instance is neither opening nor closing, and returns it if there is one.
    async fn wait_for_transition(&self) -> Option<Arc<Raft>> {
        loop {
            let turned = self.phase_changed.notified();
            match &self.state.read().phase {
                Phase::Running(raft) => return Some(Arc::clone(raft)),
                Phase::Quiesced => return None,
                Phase::Transitioning(_) => {}
            }
            turned.await;
        }
    }
}

impl GroupCore {
    /// Runs `errand` on the instance: at once if there is one, otherwise after resuming the group, in call
    /// order. `then` receives the result, or `None` if the group cannot be resumed.
    pub(crate) fn with_instance<T>(
        self: &Arc<Self>,
        errand: impl FnOnce(&Arc<Raft>) -> T + Send + 'static,
        then: impl FnOnce(Option<T>) + Send + 'static,
    ) {
        match self.instance.running() {
            Some(raft) => then(Some(errand(&raft))),
            None => self.enqueue(Box::new(move |raft| then(raft.map(errand)))),
        }
    }

    /// Runs an operation that fails if the instance's queue is full, and returns false in that case. A
    /// quiesced group is resumed and runs it afterwards.
    pub(crate) fn try_with_instance(
        self: &Arc<Self>,
        errand: impl FnOnce(&Arc<Raft>) -> bool + Send + 'static,
    ) -> bool {
        match self.instance.running() {
            Some(raft) => errand(&raft),
            None => {
                self.with_instance(errand, drop);
                true
            }
        }
    }

    /// Returns the instance, resuming the group if it is quiesced. It does not quiesce while the caller holds
    /// it.
    pub(crate) async fn raft(self: &Arc<Self>) -> Result<Arc<Raft>, Error> {
        if let Some(raft) = self.instance.running() {
            return Ok(raft);
        }
        let (sender, woken) = oneshot::channel();
        self.with_instance(Arc::clone, move |raft| drop(sender.send(raft)));
        let reason = || "it could not be resumed".to_owned();
        woken.await.ok().flatten().ok_or_else(|| Error::Stopped { group: self.id, reason: reason() })
    }

    fn enqueue(self: &Arc<Self>, errand: QueuedOperation) {
        let mut state = self.instance.state.write();
        match &mut state.phase {
            Phase::Transitioning(line) => line.get_mut().push(errand),
            Phase::Running(raft) => {
                let raft = Arc::clone(raft);
                drop(state);
                errand(Some(&raft));
            }
            Phase::Quiesced => {
                state.phase = Phase::Transitioning(Mutex::new(vec![errand]));
                drop(state);
                let core = Arc::clone(self);
                spawn("resuming a group", async move { core.resume().await });
            }
        }
    }

    /// Opens an instance in the empty slot and runs the queued operations.
    ///
    /// Boxed, because the body of an `async fn` is compiled again in every crate that awaits it, and this one includes all of
    /// openraft's tasks.
    pub(crate) fn open(self: &Arc<Self>, opening: Opening) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(self.open_instance(opening))
    }

    async fn open_instance(self: &Arc<Self>, opening: Opening) -> Result<(), Error> {
        let stopped = |reason| Error::Stopped { group: self.id, reason };
        let instance = &self.instance;
        let machine = instance.machine.lock().clone().ok_or_else(|| stopped("it is closed".to_owned()))?;
        let store = LogStore::new(
            self.id,
            Arc::clone(&self.storage),
            self.log.clone(),
            Arc::clone(&instance.network.early),
            self.config.append_bytes,
            Arc::clone(&self.closing),
            Arc::clone(&self.truncated_committed),
        );
        let config = Arc::clone(&instance.config);
        let links = Links(Arc::clone(&instance.network));
        let raft = Raft::build(self.node, config, links, store, MachineGuard(machine.lock_owned().await));
        let raft = Arc::new(raft.await.map_err(|fatal| stopped(fatal.to_string()))?);
        instance.network.watch_members(raft.server_metrics());
        // openraft would copy these three times for each entry, and `metrics` has the same values.
        raft.data_metrics().freeze();
        self.applied.running.store(true, Ordering::Release);
        raft.run();
        if opening == Opening::Resumed {
            self.restore_state(&raft).await;
        }
        // Before the phase becomes `Running`: the group may quiesce right after, which must end this task.
        let earlier = instance.leadership_task.lock().replace(leadership::follow(self, &raft));
        debug_assert!(earlier.is_none(), "one instance at a time publishes the leadership");
        loop {
            let mut state = instance.state.write();
            let line = state.phase.take_queued();
            if line.is_empty() {
                state.phase = Phase::Running(Arc::clone(&raft));
                break;
            }
            drop(state);
            line.into_iter().for_each(|errand| errand(Some(&raft)));
        }
        instance.phase_changed.notify_waiters();
        Ok(())
    }

    async fn resume(self: &Arc<Self>) {
        crate::metrics::resumed();
        let Err(error) = self.open(Opening::Resumed).await else { return };
        if *self.stopping.borrow() == Stopping::No {
            tracing::error!(group = %self.id, "failed to resume quiesced group; it is unavailable on this server: {error}");
        }
        self.mark_stopped();
        let line = {
            let mut state = self.instance.state.write();
            let line = state.phase.take_queued();
            state.phase = Phase::Quiesced;
            line
        };
        line.into_iter().for_each(|errand| errand(None));
        self.instance.phase_changed.notify_waiters();
    }

    /// Waits until the instance has reached the previous instance's state, or a later one.
    async fn restore_state(&self, raft: &Raft) {
        let look = |known: &ServerMetrics| {
            let is_alone = self.is_quorum_unresponsive(known.membership_config.membership());
            (known.vote, known.state == ServerState::Leader, is_alone, self.last_heartbeat(known))
        };
        let Some((vote, leads, is_alone, heartbeat)) = self.instance.server(look) else { return };
        if !vote.is_committed() {
            // It was closed during an election, which continues.
            return;
        }
        let last = heartbeat.prev_log_id;
        if leads {
            *self.instance.resumed.lock() = Some((vote, Instant::now()));
            // openraft takes a former leader's commitment from its vote, in case it lost entries that it had sent.
            // This one has lost none. With its vote back, it leads again and appends a blank entry.
            let _ = raft.vote(VoteRequest::new(vote, last)).await;
        } else {
            // Replay the leader's last heartbeat, because openraft accepts a leadership transfer only after an append.
            let _ = raft.append_entries(heartbeat).await;
        }
        let mut metrics = raft.metrics();
        let seen = metrics.wait_until(|now| {
            // openraft accepts no proposals until a quorum has responded, and no change of members until the blank
            // entry is committed.
            let is_ready = is_alone || (now.last_quorum_acked.is_some() && now.local_committed > last);
            now.vote > vote
                || (now.vote == vote && (!leads || (now.state == ServerState::Leader && is_ready)))
        });
        if tokio::time::timeout(RESUME_TIMEOUT, seen).await.is_err() {
            tracing::info!(group = %self.id, "resumed group did not reach its previous state in time");
        }
    }

    /// Quiesces the group if no caller holds the instance and `is_quiet` still returns true.
    pub(crate) async fn quiesce(self: &Arc<Self>, is_quiet: impl FnOnce() -> bool) {
        let instance = &self.instance;
        let raft = {
            let mut state = instance.state.write();
            let Phase::Running(raft) = &state.phase else { return };
            if Arc::strong_count(raft) > 1 || !is_quiet() {
                return;
            }
            let raft = Arc::clone(raft);
            state.known = Some(Box::new(raft.server_metrics().borrow_watched().clone()));
            state.phase = Phase::Transitioning(Mutex::default());
            raft
        };
        let following = instance.leadership_task.lock().take();
        if let Some(following) = following {
            following.abort();
            let _ = following.await;
        }
        let _ = raft.shutdown().await;
        // The final metrics include any change that was in progress.
        let mut known = raft.server_metrics().borrow_watched().clone();
        drop(raft);
        // Their state is `Shutdown`. A quiesced replica only tells a leader from the others.
        let leads = known.current_leader == Some(self.node);
        known.state = if leads { ServerState::Leader } else { ServerState::Follower };
        self.applied.running.store(false, Ordering::Release);
        let is_as_written = self.matches_store(&known);
        let machine = instance.machine.lock().clone();
        if let Some(machine) = machine {
            // The lock is released when openraft's last task has ended.
            let mut machine = machine.lock().await;
            if known.state == ServerState::Leader {
                machine.purge_all_but_last().await;
            } else {
                // Keep the log: another member may lack entries, and need them from here if the leader dies.
                let _ = machine.checkpoint().await;
            }
        }
        let is_wanted = {
            let mut state = instance.state.write();
            let line = state.phase.take_queued();
            let is_wanted = !line.is_empty() || !is_as_written;
            state.known = Some(Box::new(known));
            state.phase = if is_wanted { Phase::Transitioning(Mutex::new(line)) } else { Phase::Quiesced };
            is_wanted
        };
        if is_wanted {
            self.resume().await;
        }
        instance.phase_changed.notify_waiters();
    }

    /// Purges the log of a quiesced follower whose leader is quiesced too, which implies that every member
    /// has all entries.
    pub(crate) fn purge_quiesced_log(&self) {
        let last = self.log.last().map(|last| last.index);
        if last <= self.log.purged().map(|purged| purged.index + 1) {
            return;
        }
        let machine = self.instance.machine.lock().clone();
        // If the machine is lent, the group has just been resumed.
        let Some(mut machine) = machine.and_then(|machine| machine.try_lock_owned().ok()) else { return };
        spawn("purging the log of a quiesced follower", async move { machine.purge_all_but_last().await });
    }

    /// Whether a closed instance has applied its whole log, and its final vote is the stored one.
    fn matches_store(&self, known: &ServerMetrics) -> bool {
        let vote = stored_vote(self.id, &self.log).ok().flatten();
        let next = self.log.last().map_or(0, |last| last.index + 1);
        vote == Some(known.vote) && self.applied.next.load(Ordering::Acquire) == next
    }

    /// Closes the instance permanently and waits until all its writes have ended.
    pub(crate) async fn close_instance(&self) {
        // First, so that no new instance can be opened meanwhile.
        let machine = self.instance.machine.lock().take();
        if let Some(raft) = self.instance.wait_for_transition().await {
            let _ = raft.shutdown().await;
        }
        drop(machine);
    }
}
