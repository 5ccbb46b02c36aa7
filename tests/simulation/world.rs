//! All state of a run: its hosts, their network and object store, and the oracles.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::bit_rot::BitRot;
use crate::bucket::Bucket;
use crate::counters::Increments;
use crate::deliveries::{Copied, Deliveries, Letters};
use crate::early_acks::checks::{LogEnds, Record};
use crate::fast_batches::Responses;
use crate::generated::histories::Histories;
use crate::host::{Host, Site};
use crate::network::raft::SharedFaultRates;
use crate::network::{Network, Partition};
use crate::node::Process;
use crate::oracle::{Attached, Oracle, Violations};
use crate::plan::Plan;
use crate::restores::Restore;
use crate::rng::Rng;
use crate::scheduler::Scheduler;
use crate::streams::{Stream, StreamKind};
use crate::trace::Trace;

/// How long any step may take while there are no faults.
pub(crate) const PATIENCE: Duration = Duration::from_secs(90);

pub(crate) struct World {
    pub(crate) seed: u64,
    pub(crate) plan: Plan,
    pub(crate) trace: Arc<Trace>,
    pub(crate) scheduler: Arc<Scheduler>,
    /// The runtime of the clients, the faults and the object store.
    pub(crate) runtime: Handle,
    /// The oracle of the origin stream.
    pub(crate) oracle: Arc<Oracle>,
    pub(crate) oracles: BTreeMap<StreamKind, Arc<Oracle>>,
    /// What the streams of a generated run have stored, by their names.
    pub(crate) histories: Mutex<BTreeMap<String, Histories>>,
    pub(crate) responses: Responses,
    pub(crate) increments: Increments,
    pub(crate) restore: Restore,
    pub(crate) bit_rot: BitRot,
    pub(crate) early_acks: Record,
    pub(crate) network: Arc<Network>,
    pub(crate) fault_rates: Arc<SharedFaultRates>,
    pub(crate) bucket: Bucket,
    /// The hosts of both sites, running or not.
    pub(crate) hosts: Vec<Arc<Host>>,
    /// The checks of pull requests whose clients no longer wait.
    pub(crate) late_pulls: Mutex<JoinSet<()>>,
    ids: AtomicU64,
    /// Set when clients must finish their current work and start no more.
    closing: AtomicBool,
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
    /// Hosts that do not run yet.
    pub(crate) fn new(seed: u64, plan: Plan, directory: &Path) -> Arc<Self> {
        let (trace, scheduler) = (Arc::new(Trace::new()), Arc::new(Scheduler::default()));
        let runtime = scheduler.add("clients").handle;
        let oracles = oracles(&plan, &trace);
        Arc::new(Self {
            seed,
            oracle: Arc::clone(&oracles[&StreamKind::Origin]),
            oracles,
            histories: Mutex::default(),
            responses: Responses::default(),
            increments: Increments::default(),
            restore: Restore::default(),
            bit_rot: BitRot::default(),
            early_acks: Record::default(),
            network: Network::new(seed, plan.network),
            fault_rates: Arc::default(),
            bucket: Bucket::new(seed, Arc::clone(&trace), runtime.clone()),
            hosts: Host::all(&plan, directory),
            late_pulls: Mutex::default(),
            ids: AtomicU64::new(1),
            closing: AtomicBool::new(false),

            plan,
            trace,
            scheduler,
            runtime,
        })
    }

    /// A number that is unique in the run.
    pub(crate) fn next_id(&self) -> u64 {
        self.ids.fetch_add(1, Ordering::Relaxed)
    }

    pub(crate) fn processes(&self, site: Site) -> Vec<Arc<Process>> {
        self.hosts.iter().filter(|host| host.is_in(site)).filter_map(|host| host.process()).collect()
    }

    /// The open replicas of a stream.
    pub(crate) fn replicas(&self, site: Site, name: &str) -> Vec<Stream> {
        self.processes(site).iter().filter_map(|process| process.stream(name)).collect()
    }

    pub(crate) fn any_replica(&self, which: StreamKind, rng: &mut Rng) -> Option<Stream> {
        rng.choose(self.replicas(Site::East, which.name()))
    }

    /// A replica that claims to lead.
    pub(crate) fn leading(&self, which: StreamKind) -> Option<Stream> {
        self.leader(Site::East, which.name())
    }

    /// The same for any stream.
    pub(crate) fn leader(&self, site: Site, name: &str) -> Option<Stream> {
        self.replicas(site, name).into_iter().find(Stream::leads)
    }

    /// Separates the hosts that `is_inside` selects from all others.
    pub(crate) fn isolate(&self, is_inside: impl Fn(&Host) -> bool) -> Partition {
        let pairs = self.hosts.iter().flat_map(|from| self.hosts.iter().map(move |to| (from, to)));
        self.network.block(
            pairs
                .filter(|(from, to)| is_inside(from) != is_inside(to))
                .map(|(from, to)| (from.ip, to.ip))
                .collect(),
        )
    }

    /// Draws whether a client drops a message that it sends or receives.
    pub(crate) fn client_drops(&self, rng: &mut Rng) -> bool {
        rng.percent(self.plan.client_loss) && !self.is_closing()
    }

    /// Stops clients from starting new work.
    pub(crate) fn close(&self) {
        self.closing.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_closing(&self) -> bool {
        self.closing.load(Ordering::Relaxed)
    }

    /// Starts a host's process, unless it has one.
    pub(crate) fn start(self: &Arc<Self>, host: &Arc<Host>) {
        if host.process().is_some() {
            return;
        }
        host.disk().resume();
        host.disk().fail_after(None);
        self.trace.note(format_args!("{host} starts as node {}", host.node()));
        match Process::start(self, host) {
            Ok(process) => {
                *host.running.lock() = Some(Arc::clone(&process));
                self.runtime.spawn(Arc::clone(self).supervise(process));
            }
            Err(error) => self.oracle.violated(format!("{host} does not start: {error}")),
        }
    }

    /// Ends a process that gives up.
    async fn supervise(self: Arc<Self>, process: Arc<Process>) {
        let (stop, host) = (process.stop.clone(), &process.host);
        if process.run(async move { stop.stopped().await }).await.is_some() {
            if process.jetstream.server.storage().failed().is_none() && host.is_in(host.site) {
                self.oracle.violated(format!("{host} stops without a reason"));
            }
            self.exit(&process);
        }
    }

    /// Ends a host's process without warning.
    pub(crate) fn crash(&self, host: &Host, loss: Loss) {
        let Some(process) = host.running.lock().take() else { return };
        let log_ends = LogEnds::of(&process);
        process.executor.kill();
        let unsynced = host.disk().unsynced_writes();
        let kept = match loss {
            Loss::Nothing => unsynced,
            Loss::AllBut(share) => {
                self.network.reset(|hosts| hosts.contains(&host.ip));
                unsynced * usize::try_from(share).unwrap_or(0) / 100
            }
        };
        self.trace.note(format_args!("{host} ends, {kept} of {unsynced} unsynced writes stay"));
        match loss {
            Loss::Nothing => host.disk().kill(),
            Loss::AllBut(_) => {
                host.disk().crash_keeping(kept);
                self.early_acks.note_power_cut(host, log_ends);
            }
        }
    }

    /// Shuts a host's process down gracefully.
    pub(crate) async fn stop(&self, host: &Host) {
        let Some(process) = host.process() else { return };
        self.trace.note(format_args!("{host} stops"));
        process.shut_down().await;
        self.exit(&process);
    }

    fn exit(&self, process: &Arc<Process>) {
        if process.host.process().is_some_and(|running| Arc::ptr_eq(&running, process)) {
            self.crash(&process.host, Loss::Nothing);
        }
    }
}

/// Waits until `condition` holds, and returns its last error if that takes too long.
pub(crate) async fn eventually<T>(mut condition: impl FnMut() -> Result<T, String>) -> Result<T, String> {
    let deadline = Instant::now() + PATIENCE;
    loop {
        match condition() {
            Ok(value) => return Ok(value),
            Err(why) if Instant::now() >= deadline => {
                return Err(format!("{why}, long after everything healed"));
            }
            Err(_) => {}
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Fails if `work` takes too long.
pub(crate) async fn in_time<T>(
    what: &str,
    work: impl Future<Output = Result<T, String>>,
) -> Result<T, String> {
    tokio::time::timeout(2 * PATIENCE, work)
        .await
        .map_err(|_| format!("{what} does not finish after everything healed"))?
}

fn oracles(plan: &Plan, trace: &Arc<Trace>) -> BTreeMap<StreamKind, Arc<Oracle>> {
    let verdicts = Arc::new(Violations::new(Arc::clone(trace)));
    let (letters, copied) = (Letters::default(), Copied::default());
    let oracle = |which| {
        let deliveries = Deliveries::new(Arc::clone(&letters), Arc::clone(&copied));
        let source = plan.source(which, StreamKind::Origin);
        let attached = source.consumer.as_ref().map(|consumer| Attached {
            consumer: consumer.name.clone(),
            key: if which == StreamKind::Mirror { String::new() } else { source.key() },
            copied: Arc::clone(&copied),
        });
        (which, Arc::new(Oracle::new(which, &verdicts, deliveries, Arc::clone(&letters), attached)))
    };
    plan.streams().into_iter().map(oracle).collect()
}
