//! Three nodes, their disks and their network, within one thread.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::time::Duration;

use levee_jetstream::JetStream;
use levee_protocol::ids::NodeId;
use levee_protocol::time::{Nanos, Timestamp};
use levee_raft::{Groups, JoinMode, LocalNetwork, Transport};
use levee_storage::{MemoryDisk, Options, Storage, Sync};
use parking_lot::Mutex;
use tokio::task::{JoinHandle, JoinSet};

use crate::bit_rot::{self, BitRot};
use crate::client_network::ClientNetwork;
use crate::counters::Increments;
use crate::deliveries::{Copied, Deliveries, Letters};
use crate::end_to_end::Acks;
use crate::fast_batches::Responses;
use crate::leader;
use crate::node::Node;
use crate::oracle::{Attached, Oracle, Violations};
use crate::peer_network::{FaultRates, FaultyTransport, SharedFaultRates};
use crate::plan::{InjectedBug, Plan};
use crate::reopening;
use crate::replica::{Machine, Replica};
use crate::restores::Restore;
use crate::rng::Rng;
use crate::streams::{Stream, StreamKind};
use crate::trace::Trace;

/// Virtual time begins here, on every node.
const EPOCH: Timestamp = Timestamp(1_767_225_600_000_000_000);

/// All state of a run.
pub(crate) struct World {
    /// The seed of all randomness.
    pub(crate) seed: u64,
    /// The run's parameters.
    pub(crate) plan: Plan,
    /// The event log.
    pub(crate) trace: Arc<Trace>,
    /// The oracle of the origin stream.
    pub(crate) oracle: Arc<Oracle>,
    /// The oracle of each stream.
    pub(crate) oracles: BTreeMap<StreamKind, Arc<Oracle>>,
    /// Leaders' responses about fast batches.
    pub(crate) responses: Responses,
    /// Increments sent to counters.
    pub(crate) increments: Increments,
    /// The archive being restored.
    pub(crate) restore: Restore,
    /// Acks from the stream that the broker serves.
    pub(crate) acks: Acks,
    /// The injected corruption and its repairs.
    pub(crate) bit_rot: BitRot,
    /// The network between nodes and clients.
    pub(crate) client_network: Arc<ClientNetwork>,
    /// The network between nodes.
    pub(crate) network: Arc<LocalNetwork>,
    /// That network's message fault rates.
    pub(crate) fault_rates: Arc<SharedFaultRates>,
    /// The nodes, running or not.
    pub(crate) hosts: Vec<Arc<Host>>,
    /// Set when clients must finish their current work and start no more.
    closing: AtomicBool,
    /// Set when clients must exit.
    over: AtomicBool,
}

/// A node's machine: the state that outlives its process.
pub(crate) struct Host {
    /// The node.
    pub(crate) id: NodeId,
    /// Its disk.
    pub(crate) disk: MemoryDisk,
    /// How far its clock is off, in nanoseconds.
    pub(crate) skew: AtomicI64,
    /// Its process, while it has one.
    running: Mutex<Option<Arc<Process>>>,
    starts: AtomicU64,
    /// The process's task that reopens replicas.
    reopening: Mutex<JoinSet<()>>,
    /// Held while the process starts or ends; contains the previous process's shutdown task.
    pub(crate) lifecycle: tokio::sync::Mutex<Option<JoinHandle<()>>>,
}

/// A node's process.
#[derive(Clone)]
pub(crate) struct Process {
    /// Its store.
    pub(crate) storage: Arc<Storage>,
    /// Its groups.
    pub(crate) groups: Arc<Groups>,
    streams: BTreeMap<StreamKind, Stream>,
    /// The streams that corruption has kept from opening so far.
    unopened: BTreeSet<StreamKind>,
    node: Option<Arc<Node>>,
    transport: Arc<FaultyTransport>,
}

/// The fate of unsynced writes when a process ends.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Loss {
    /// The process was killed: the disk has everything.
    Nothing,
    /// Power was cut, and this share of the unsynced writes, in percent, happened to be on the disk.
    AllBut(u64),
}

impl World {
    /// Three nodes that do not run yet.
    pub(crate) fn new(seed: u64, plan: Plan) -> Arc<Self> {
        let trace = Arc::new(Trace::new());
        let verdicts = Arc::new(Violations::new(Arc::clone(&trace)));
        let (letters, copied) = (Letters::default(), Copied::default());
        let oracles: BTreeMap<StreamKind, Arc<Oracle>> = plan
            .streams()
            .into_iter()
            .map(|which| {
                let deliveries = Deliveries::new(Arc::clone(&letters), Arc::clone(&copied));
                let source = plan.source(which, StreamKind::Origin);
                let attached = source.consumer.as_ref().map(|consumer| Attached {
                    consumer: consumer.name.clone(),
                    key: if which == StreamKind::Mirror { String::new() } else { source.key() },
                    copied: Arc::clone(&copied),
                });
                let letters = Arc::clone(&letters);
                (which, Arc::new(Oracle::new(which, &verdicts, deliveries, letters, attached)))
            })
            .collect();
        let network = LocalNetwork::new(seed);
        network.set_delay(plan.delay.0, plan.delay.1);
        let host = |number| {
            Arc::new(Host {
                id: NodeId(number),
                disk: MemoryDisk::new(),
                skew: AtomicI64::new(0),
                running: Mutex::default(),
                starts: AtomicU64::new(0),
                reopening: Mutex::default(),
                lifecycle: tokio::sync::Mutex::default(),
            })
        };
        Arc::new(Self {
            seed,
            oracle: Arc::clone(&oracles[&StreamKind::Origin]),
            oracles,
            responses: Responses::default(),
            increments: Increments::default(),
            restore: Restore::default(),
            acks: Acks::default(),
            bit_rot: BitRot::default(),
            client_network: Arc::new(ClientNetwork::new(seed, plan.client_loss, plan.delay.1)),
            plan,
            trace,
            network,
            fault_rates: Arc::default(),
            closing: AtomicBool::new(false),
            over: AtomicBool::new(false),
            hosts: (1..=3).map(host).collect(),
        })
    }

    /// All nodes.
    pub(crate) fn voters(&self) -> BTreeSet<NodeId> {
        self.hosts.iter().map(|host| host.id).collect()
    }

    /// The running processes.
    pub(crate) fn processes(&self) -> Vec<(Arc<Host>, Arc<Process>)> {
        let pair = |host: &Arc<Host>| Some((Arc::clone(host), host.process()?));
        self.hosts.iter().filter_map(pair).collect()
    }

    /// Picks a node for a client's request: usually one that claims to lead the origin stream, sometimes any.
    pub(crate) fn target(&self, rng: &mut Rng) -> Option<(Arc<Host>, Arc<Process>)> {
        self.target_of(StreamKind::Origin, rng)
    }

    /// Like `target`, for any stream.
    pub(crate) fn target_of(&self, which: StreamKind, rng: &mut Rng) -> Option<(Arc<Host>, Arc<Process>)> {
        self.target_where(|process| process.leads(which), rng)
    }

    /// Like `target`, with `leads` deciding which processes count as leaders.
    pub(crate) fn target_where(
        &self,
        leads: impl Fn(&Process) -> bool,
        rng: &mut Rng,
    ) -> Option<(Arc<Host>, Arc<Process>)> {
        let mut running = self.processes();
        if rng.percent(90) {
            running.retain(|(_, process)| leads(process));
        }
        let count = u64::try_from(running.len()).ok().filter(|count| *count > 0)?;
        Some(running.swap_remove(usize::try_from(rng.below(count)).ok()?))
    }

    /// When the stream was created.
    pub(crate) fn created(&self) -> Timestamp {
        EPOCH
    }

    /// Stops clients from starting new work.
    pub(crate) fn close(&self) {
        self.closing.store(true, Ordering::Relaxed);
    }

    /// Makes clients exit.
    pub(crate) fn end(&self) {
        self.over.store(true, Ordering::Relaxed);
    }

    /// Whether clients must exit.
    pub(crate) fn is_over(&self) -> bool {
        self.over.load(Ordering::Relaxed) || self.oracle.violation().is_some()
    }

    /// Whether clients must start no new work.
    pub(crate) fn is_closing(&self) -> bool {
        self.closing.load(Ordering::Relaxed) || self.oracle.violation().is_some()
    }

    /// A process that claims to lead and has applied all earlier entries.
    pub(crate) fn leading(&self, which: StreamKind) -> Option<(Arc<Host>, Arc<Process>)> {
        self.processes().into_iter().find(|(_, process)| process.leads(which))
    }

    /// A host's clock.
    pub(crate) fn now(&self, host: &Host) -> Timestamp {
        host.now(&self.trace)
    }

    /// The timestamp that a leader gives a command.
    pub(crate) fn stamp(&self, host: &Host, stream: &Stream) -> Timestamp {
        let now = self.now(host);
        if self.plan.stamps_run_back {
            now
        } else {
            now.max(stream.replica.read(|machine, _| machine.clock()))
        }
    }

    /// Starts a node, unless it is running.
    pub(crate) async fn start(self: &Arc<Self>, host: &Arc<Host>) {
        let mut lifecycle = host.lifecycle.lock().await;
        if host.started().is_some() {
            return;
        }
        if let Some(leaving) = lifecycle.take() {
            let _ = leaving.await;
        }
        host.disk.resume();
        host.disk.fail_after(None);
        let incarnation = host.next_incarnation();
        self.trace.note(format_args!("{}.{incarnation} starts", host.id));
        match self.open(host, incarnation).await {
            Ok(process) => {
                process.streams().for_each(|stream| self.follow(host, incarnation, stream));
                if self.plan.bit_rot {
                    let groups = Arc::clone(&process.groups);
                    host.reopening.lock().spawn(reopening::run(Arc::clone(self), Arc::clone(host), groups));
                }
                *host.running.lock() = Some(Arc::new(process));
            }
            Err(error) => self.oracle.violated(format!("{}.{incarnation} does not start: {error}", host.id)),
        }
    }

    async fn open(
        self: &Arc<Self>,
        host: &Arc<Host>,
        incarnation: u64,
    ) -> Result<Process, levee_raft::Error> {
        let options = if self.plan.bit_rot { bit_rot::uncached() } else { Options::default() };
        let storage = Storage::open_memory(host.disk.clone(), options)?;
        let transport = FaultyTransport::new(
            self.network.transport(host.id),
            Arc::clone(&self.fault_rates),
            self.seed,
            format!("{}.{incarnation}", host.id),
        );
        let way: Arc<dyn Transport> = Arc::<FaultyTransport>::clone(&transport);
        let groups = Groups::new(host.id, Arc::clone(&storage), way, self.plan.raft.clone());
        let (world, node) = (Arc::clone(self), host.id);
        groups.on_repair(Box::new(move |event| bit_rot::on_repair(&world, node, event)));
        let join = if incarnation == 1 { JoinMode::Bootstrap(self.voters()) } else { JoinMode::Existing };
        let unopened = self.oracles.keys().copied().collect();
        let mut process =
            Process { storage, groups, streams: BTreeMap::new(), unopened, node: None, transport };
        for which in self.oracles.keys() {
            if let Some(stream) = self.open_stream(host, &process, *which, incarnation, join.clone()).await? {
                process.insert(stream);
            }
        }
        if self.plan.serves {
            let node =
                Node::open((host, &self.trace), &process.storage, &process.groups, self.voters()).await?;
            process.node = Some(Arc::new(node));
        }
        Ok(process)
    }

    /// Opens a stream's replica. `None` if it must be repaired or rebuilt first.
    pub(crate) async fn open_stream(
        &self,
        host: &Host,
        Process { storage, groups, .. }: &Process,
        which: StreamKind,
        incarnation: u64,
        join: JoinMode,
    ) -> Result<Option<Stream>, levee_raft::Error> {
        if groups.is_lost(which.group())? {
            return Ok(None);
        }
        let sync =
            if self.plan.injected_bug == InjectedBug::AckBeforeSync { Sync::Never } else { Sync::Always };
        let rng = Rng::new(self.seed, &format!("reads of {} on {}.{incarnation}", which.name(), host.id));
        let replica =
            Replica::load(storage, &self.oracles[&which], which, (host.id, incarnation), rng, &self.plan)?;
        match groups.open(which.group(), sync, Box::new(Machine(Arc::clone(&replica))), join).await {
            Ok(group) => Ok(Some(Stream { which, group, replica })),
            Err(error) if self.plan.bit_rot && storage.is_corrupt(which.group()) => {
                self.trace.note(format_args!("{} cannot open {}: {error}", host.id, which.name()));
                replica.die();
                replica.close();
                Ok(None)
            }
            Err(error) => Err(error),
        }
    }

    /// Watches leadership changes: traces them, and starts or stops the leader-side state.
    pub(crate) fn follow(self: &Arc<Self>, host: &Arc<Host>, incarnation: u64, stream: &Stream) {
        tokio::spawn(leader::watch(Arc::clone(self), Arc::clone(host), stream.clone()));
        let mut leadership = stream.group.leadership();
        let (node, name) = (host.id, stream.which.name());
        let (trace, oracle) = (Arc::clone(&self.trace), Arc::clone(&self.oracles[&stream.which]));
        tokio::spawn(async move {
            loop {
                let now = *leadership.borrow_and_update();
                let leader = now.leader.map_or(0, |leader| leader.0);
                let leading = if now.leading { ", leading" } else { "" };
                trace.note(format_args!(
                    "{node}.{incarnation} sees {leader} lead term {} of {name}{leading}",
                    now.raft_term
                ));
                if now.leading {
                    oracle.leads(now.raft_term, node, incarnation);
                }
                if leadership.changed().await.is_err() {
                    return;
                }
            }
        });
    }

    /// Ends a node's process without warning.
    pub(crate) async fn crash(&self, host: &Arc<Host>, loss: Loss) {
        let mut lifecycle = host.lifecycle.lock().await;
        let Some(process) = host.take_process() else { return };
        process.die();
        process.transport.die();
        let unsynced = host.disk.unsynced_writes();
        let kept = match loss {
            Loss::Nothing => unsynced,
            Loss::AllBut(share) => unsynced * usize::try_from(share).unwrap_or(0) / 100,
        };
        self.trace.note(format_args!("{} crashes, {kept} of {unsynced} unsynced writes stay", host.id));
        self.network.kill(host.id);
        host.disk.crash_keeping(kept);
        // Fail the operations that were waiting for the disk.
        while process.storage.step() {}
        // Clean up the tasks that would die with a real process.
        *lifecycle = Some(tokio::spawn(async move { process.shutdown().await }));
    }

    /// Shuts a node's process down gracefully.
    pub(crate) async fn stop(&self, host: &Arc<Host>) {
        let _lifecycle = host.lifecycle.lock().await;
        let Some(process) = host.take_process() else { return };
        self.trace.note(format_args!("{} stops", host.id));
        host.disk.resume();
        while process.storage.step() {}
        process.shutdown().await;
        process.die();
    }

    /// Ends all faults and starts every node.
    pub(crate) async fn heal(self: &Arc<Self>) {
        self.trace.note(format_args!("everything heals"));
        self.network.heal();
        self.network.set_delay(self.plan.delay.0, self.plan.delay.1);
        self.network.set_resets(0);
        self.fault_rates.set(FaultRates::default());
        self.client_network.heal();
        for host in &self.hosts {
            host.disk.set_free(None);
            host.disk.resume();
            host.disk.fail_after(None);
            let process = host.started();
            if let Some(process) = &process {
                while process.storage.step() {}
            }
            // A store that failed takes no further writes until it is opened again.
            if process.is_some_and(|process| process.storage.failed().is_some()) {
                self.crash(host, Loss::Nothing).await;
            }
            self.start(host).await;
        }
    }

    /// Waits for a condition, at most for `limit` of virtual time.
    pub(crate) async fn until<T>(
        &self,
        limit: Duration,
        mut condition: impl FnMut() -> Option<T>,
    ) -> Option<T> {
        let deadline = tokio::time::Instant::now() + limit;
        loop {
            if let Some(value) = condition() {
                return Some(value);
            }
            if tokio::time::Instant::now() >= deadline || self.oracle.violation().is_some() {
                return None;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
}

impl Process {
    /// One of its streams.
    pub(crate) fn stream(&self, which: StreamKind) -> &Stream {
        &self.streams[&which]
    }

    /// All of its streams.
    pub(crate) fn streams(&self) -> impl Iterator<Item = &Stream> {
        self.streams.values()
    }

    /// Whether it claims to lead a stream.
    pub(crate) fn leads(&self, which: StreamKind) -> bool {
        self.stream(which).group.leadership().borrow().leading
    }

    /// The broker's real JetStream layer, in runs that have it.
    pub(crate) fn jetstream(&self) -> Option<&Arc<JetStream>> {
        self.node.as_deref().map(Node::jetstream)
    }

    fn insert(&mut self, stream: Stream) {
        self.unopened.remove(&stream.which);
        self.streams.insert(stream.which, stream);
    }

    /// Closes all groups.
    async fn shutdown(&self) {
        match &self.node {
            Some(node) => node.shutdown().await,
            None => self.groups.shutdown().await,
        }
    }

    /// Marks the process as dead, so that its replicas take no further action.
    fn die(&self) {
        for stream in self.streams.values() {
            stream.replica.die();
        }
    }
}

impl Host {
    /// Its process, if that has opened all streams. Clients use no other.
    pub(crate) fn process(&self) -> Option<Arc<Process>> {
        self.started().filter(|process| process.unopened.is_empty())
    }

    /// Its process, if it has one.
    pub(crate) fn started(&self) -> Option<Arc<Process>> {
        self.running.lock().clone()
    }

    /// The number of the next process, or of the next replica that a process reopens.
    pub(crate) fn next_incarnation(&self) -> u64 {
        self.starts.fetch_add(1, Ordering::Relaxed) + 1
    }

    /// Makes a reopened stream part of its process.
    pub(crate) fn replace_stream(&self, stream: Stream) {
        if let Some(process) = self.running.lock().as_mut() {
            Arc::make_mut(process).insert(stream);
        }
    }

    fn take_process(&self) -> Option<Arc<Process>> {
        self.reopening.lock().abort_all();
        self.running.lock().take()
    }

    /// Its clock.
    pub(crate) fn now(&self, trace: &Trace) -> Timestamp {
        let elapsed = i64::try_from(trace.elapsed().as_nanos()).unwrap_or(i64::MAX);
        EPOCH.plus(Nanos(elapsed)).plus(Nanos(self.skew.load(Ordering::Relaxed)))
    }
}
