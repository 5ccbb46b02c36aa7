//! State that exists on a node only while it leads a stream: the broker's consumers, and the simulation's
//! tasks for copies, schedules and fast batches.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use levee_broker_core::consumer::Ledger;
use levee_jetstream::consumer::driver::Ended;
use levee_jetstream::consumer::{Consumers, Context};
use levee_protocol::ids::{AccountName, ConsumerName};
use levee_runtime::clock::Clock;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::task::JoinSet;

use crate::consumer_host::{ConsumerHost, Leadership, LedStream};
use crate::ingest::{self, Ingest};
use crate::mirrors;
use crate::schedules;
use crate::streams::Stream;
use crate::world::{Host, World};

/// Delay before the leader-side state is rebuilt within the same leadership.
const REBUILD_PAUSE: Duration = Duration::from_millis(50);

/// The leader-side state of a stream.
pub(crate) struct Leader {
    /// The run.
    pub(crate) world: Arc<World>,
    /// The host that it runs on.
    pub(crate) host: Arc<Host>,
    /// The stream that it leads.
    pub(crate) stream: Stream,
    /// The stream's consumers.
    pub(crate) consumers: Arc<Consumers<ConsumerHost>>,
    /// The queue for fast-batch messages.
    pub(crate) ingest: Ingest,
    epoch: u64,
    tasks: Mutex<JoinSet<()>>,
}

/// Follows a stream's leadership on one node until its process ends.
pub(crate) async fn watch(world: Arc<World>, host: Arc<Host>, stream: Stream) {
    let mut leadership = stream.group.leadership();
    let doubt = Arc::new(Notify::new());
    loop {
        let mut pause = None;
        let now = *leadership.borrow_and_update();
        if !stream.replica.is_alive() {
            return;
        }
        let leader = stream.replica.leader();
        let is_same = |leader: &Arc<Leader>| now.leading && leader.epoch == now.epoch;
        if !leader.as_ref().is_some_and(|leader| is_same(leader) && !leader.needs_rebuild()) {
            if leader.as_ref().is_some_and(is_same) {
                // An accepted but unapplied entry is in doubt only if leadership, the group or the process
                // ends.
                if host.process().is_some() && stream.group.status().stopped.is_none() {
                    let which = stream.which.name();
                    world
                        .oracle
                        .violated(format!("{} builds its half of {which} again without need", host.id));
                }
                pause = Some(REBUILD_PAUSE);
            }
            if let Some(leader) = leader {
                stream.replica.set_leader(None);
                leader.end();
            }
            if now.leading && pause.is_none() {
                Leader::start(&world, &host, &stream, (now.epoch, now.raft_term), &doubt);
            }
        }
        tokio::select! {
            changed = leadership.changed() => if changed.is_err() { return },
            () = doubt.notified(), if pause.is_none() => {}
            () = tokio::time::sleep(pause.unwrap_or_default()), if pause.is_some() => {}
        }
    }
}

impl Leader {
    fn start(
        world: &Arc<World>,
        host: &Arc<Host>,
        stream: &Stream,
        (epoch, raft_term): (u64, u64),
        doubt: &Arc<Notify>,
    ) {
        let consumers = consumers(world, host, stream, raft_term, doubt);
        let leader = Arc::new(Self {
            world: Arc::clone(world),
            host: Arc::clone(host),
            stream: stream.clone(),
            consumers: Arc::clone(&consumers),
            ingest: Ingest::default(),
            epoch,
            tasks: Mutex::default(),
        });
        consumers.start_proposing(Arc::clone(&consumers.host().stream), raft_term);
        stream.replica.set_leader(Some(Arc::clone(&leader)));
        mirrors::start(&leader);
        schedules::start(&leader);
        ingest::start(&leader);
        consumers.start_drivers(&consumers.host().stream);
    }

    /// Spawns a task that is aborted when this leader ends.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.tasks.lock().spawn(task);
    }

    /// Whether a consumer has delivered and settled everything, and the log has recorded that.
    pub(crate) fn is_drained(&self, name: &ConsumerName) -> bool {
        let ConsumerHost { leadership, stream, .. } = self.consumers.host();
        let incarnation = leadership.incarnations.lock().get(name).copied();
        let is_logged = |ledger: &Ledger| {
            Some(ledger.incarnation()) == incarnation && ledger.ack_state().num_unacked() == 0
        };
        let info = || self.consumers.driver(name)?.info(stream);
        self.stream.replica.read(|machine, _| machine.consumer(name).is_some_and(is_logged))
            && info().is_some_and(|info| info.num_ack_pending == 0 && info.num_pending == 0)
    }

    /// Stops at once.
    pub(crate) fn end(&self) {
        self.consumers.end_drivers(Ended::LeadershipLost);
        self.consumers.stop_tasks();
        self.tasks.lock().abort_all();
    }

    fn needs_rebuild(&self) -> bool {
        self.consumers.host().needs_rebuild.load(Ordering::Relaxed)
    }
}

/// Creates the consumers of a stream that `host` leads in `raft_term`.
fn consumers(
    world: &Arc<World>,
    host: &Arc<Host>,
    stream: &Stream,
    raft_term: u64,
    rebuild_requested: &Arc<Notify>,
) -> Arc<Consumers<ConsumerHost>> {
    let leadership = Leadership {
        world: Arc::clone(world),
        node: host.id,
        raft_term,
        incarnations: Mutex::default(),
        confirmations: Mutex::default(),
    };
    let (host, trace) = (Arc::clone(host), Arc::clone(&world.trace));
    Consumers::new(Context {
        host: ConsumerHost {
            leadership: Arc::new(leadership),
            stream: Arc::new(LedStream {
                stream: stream.clone(),
                stamps_run_back: world.plan.stamps_run_back,
            }),
            needs_rebuild: AtomicBool::new(false),
            rebuild_requested: Arc::clone(rebuild_requested),
        },
        router: Arc::clone(&world.client_network.router),
        account: AccountName::global(),
        clock: Clock::scripted(Arc::new(move || host.now(&trace))),
        scans: Arc::default(),
    })
}
