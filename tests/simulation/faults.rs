//! Fault injection: a series of faults, each lasting for a while.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use levee_protocol::api::rebalance::ReplicaMove;
use levee_protocol::api::{StepDownRequest, call};
use levee_storage::Table;
use tokio::time::Instant;

use crate::bit_rot;
use crate::bucket::BucketFaults;
use crate::connection::Client;
use crate::host::{Host, Site};
use crate::injected_bug::InjectedBug;
use crate::network::Conditions;
use crate::network::raft::FaultRates;
use crate::plan::Feature;
use crate::rng::Rng;
use crate::streams::Stream;
use crate::world::{Loss, World};

/// A kind of fault.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum FaultKind {
    /// A process is killed and restarted.
    Kill,
    /// A node loses power, and with it all of its unsynced writes or the newest of them.
    PowerCut,
    /// All nodes lose power at once.
    PowerCutOfAll,
    /// The leader's process is killed.
    KillLeader,
    /// A process shuts down gracefully.
    Stop,
    /// A node is down long enough that the others may purge log entries it needs.
    LongAbsence,
    /// A node is partitioned from all others.
    Isolate,
    /// A leader is isolated for long enough to be replaced.
    IsolateLeader,
    /// The same, except that it soon reaches one other node again.
    DeposeLeader,
    /// Two nodes are partitioned from each other.
    Partition,
    /// An asymmetric partition: traffic between two nodes is blocked in one direction.
    OneWay,
    /// Connections between two nodes break.
    Reset,
    /// Individual Raft messages are dropped, delayed or duplicated.
    LossyNetwork,
    /// All messages have high latency.
    SlowNetwork,
    /// Leadership is transferred.
    Transfer,
    /// A clock jumps.
    Clock,
    /// Disk writes fail, which takes the process down.
    BrokenDisk,
    /// A disk is slow to sync.
    SlowDisk,
    /// Bits flip in stored messages.
    BitRot,
    /// A process stands still, as under SIGSTOP.
    Pause,
    /// A disk has no free space.
    FullDisk,
    /// A server returns with an empty disk, once in a run.
    EmptyDisk,
    /// The meta leader steps down.
    MetaStepDown,
    /// A replica moves to another server.
    Move,
    /// The object store fails, lags or loses responses.
    ObjectStore,
    /// The sites are partitioned from each other.
    LinkCut,
    /// Datagrams between the sites are lost, duplicated and reordered.
    LossyLink,
    /// All disks go back in time. Used only to test that the oracle notices.
    LostSyncs,
    /// A disk loses a synced block. Used only to test that the oracle notices.
    LostBlock,
}

impl FaultKind {
    const COMMON: &[Self] = &[
        Self::Kill,
        Self::PowerCut,
        Self::PowerCutOfAll,
        Self::KillLeader,
        Self::Stop,
        Self::LongAbsence,
        Self::Isolate,
        Self::IsolateLeader,
        Self::Partition,
        Self::OneWay,
        Self::Reset,
        Self::LossyNetwork,
        Self::SlowNetwork,
        Self::Transfer,
        Self::Clock,
        Self::BrokenDisk,
        Self::SlowDisk,
        Self::Pause,
        Self::FullDisk,
        Self::MetaStepDown,
    ];

    /// The kinds of a run. Their number varies: a run with only power cuts finds other bugs than a run with every fault.
    pub(crate) fn draw(features: &BTreeSet<Feature>, rng: &mut Rng) -> Vec<Self> {
        let mut kinds: Vec<Self> = (0..rng.between(1, 14)).map(|_| rng.pick(Self::COMMON)).collect();
        let weight = kinds.len().div_ceil(3);
        // Together these could destroy every copy of a message.
        match rng.below(100) {
            0..25 => kinds.extend(vec![Self::BitRot; weight]),
            25..40 => kinds.push(Self::EmptyDisk),
            _ => {}
        }
        for (feature, kind) in [
            (Feature::FourServers, Self::Move),
            (Feature::Tier, Self::ObjectStore),
            (Feature::Sites, Self::LinkCut),
            (Feature::Sites, Self::LossyLink),
            (Feature::Gets, Self::DeposeLeader),
        ] {
            if features.contains(&feature) && rng.percent(70) {
                kinds.extend(vec![kind; weight]);
            }
        }
        if features.contains(&Feature::Republishing) && rng.percent(50) {
            kinds.retain(|kind| kind.spares_servers());
        }
        kinds
    }

    /// Whether the servers of a site, and the network between them, go on working.
    pub(crate) fn spares_servers(self) -> bool {
        matches!(self, Self::ObjectStore | Self::LinkCut | Self::LossyLink)
    }
}

/// Injects faults for the planned duration. Returns when all have ended, and every server runs.
pub(crate) async fn inject(world: &Arc<World>) {
    let (mut rng, mut kinds) = (Rng::new(world.seed, "faults"), world.plan.faults.clone());
    let until = Instant::now() + world.plan.fault_phase;
    let mut lasting = tokio::task::JoinSet::new();
    while Instant::now() < until {
        tokio::time::sleep(rng.millis(0, world.plan.fault_pause_ms)).await;
        let Some(kind) = rng.choose(kinds.clone()) else { continue };
        if kind == FaultKind::EmptyDisk {
            kinds.retain(|other| *other != kind);
        }
        lasting.spawn(Fault { world: Arc::clone(world), rng: Rng::new(rng.draw(), "fault") }.happen(kind));
        while lasting.len() > 2 {
            lasting.join_next().await;
        }
    }
    lasting.join_all().await;
    if world.plan.injected_bug == InjectedBug::ObjectsAreLost {
        world.bucket.clear().await;
    }
    world.hosts.iter().for_each(|host| world.start(host));
}

/// One fault, from its beginning to its end.
struct Fault {
    world: Arc<World>,
    rng: Rng,
}

impl Fault {
    async fn happen(mut self, kind: FaultKind) {
        let world = Arc::clone(&self.world);
        let host = self.victim(kind);
        let other = self.any_host(|other| {
            other.ip != host.ip && (other.site == host.site || world.plan.servers(host.site) == 1)
        });
        world.trace.note(format_args!("fault: {kind:?} at {host}, towards {other}"));
        match kind {
            FaultKind::Kill | FaultKind::KillLeader => {
                world.crash(&host, Loss::Nothing);
                self.restart(&host, 3000).await;
            }
            FaultKind::PowerCut => self.power_cut(&host, 3000).await,
            FaultKind::LongAbsence => self.power_cut(&host, 9000).await,
            FaultKind::PowerCutOfAll => {
                world.hosts.iter().for_each(|host| world.crash(host, self.loss()));
                for host in &world.hosts {
                    self.restart(host, 500).await;
                }
            }
            FaultKind::Stop => {
                world.stop(&host).await;
                self.restart(&host, 2000).await;
            }
            FaultKind::Pause => {
                let Some(process) = host.process() else { return };
                process.executor.set_paused(true);
                self.pause(50, 4000).await;
                process.executor.set_paused(false);
            }
            FaultKind::Isolate | FaultKind::IsolateLeader => {
                self.hold(world.isolate(|any| any.ip == host.ip)).await
            }
            FaultKind::DeposeLeader => {
                let others = world.hosts.iter().filter(|any| ![host.ip, other.ip].contains(&any.ip));
                let links = others.flat_map(|any| [(host.ip, any.ip), (any.ip, host.ip)]);
                let lasting = world.network.block(links.collect());
                let brief = world.network.block(vec![(host.ip, other.ip), (other.ip, host.ip)]);
                self.pause(300, 1500).await;
                drop(brief);
                self.hold(lasting).await;
            }
            FaultKind::Partition => {
                self.hold(world.network.block(vec![(host.ip, other.ip), (other.ip, host.ip)])).await
            }
            FaultKind::OneWay => self.hold(world.network.block(vec![(host.ip, other.ip)])).await,
            FaultKind::LinkCut => self.hold(world.isolate(|any| any.site == Site::East)).await,
            FaultKind::Reset => world.network.reset(|hosts| hosts.contains(&host.ip) && self.rng.percent(50)),
            FaultKind::LossyNetwork => {
                let mut rate = || self.rng.pick(&[0, 0, 10, 60, 200]);
                world.fault_rates.set(FaultRates {
                    lost: rate() / 4,
                    broken: rate(),
                    late: rate(),
                    twice: rate(),
                });
                self.pause(500, 6000).await;
                world.fault_rates.set(FaultRates::default());
            }
            FaultKind::SlowNetwork => {
                let most = self.rng.pick(&[50, 150, 500]);
                self.degrade(Conditions { delay: (most / 5, most), ..world.plan.network }).await;
            }
            FaultKind::LossyLink => {
                let (link_delay, link_loss) =
                    (self.rng.pick(&[(5, 50), (100, 300)]), self.rng.pick(&[2, 10, 30]));
                self.degrade(Conditions { link_delay, link_loss, ..world.plan.network }).await;
            }
            FaultKind::Transfer => self.transfer().await,
            FaultKind::MetaStepDown => {
                drop(Client::system(&world).call(&call::meta_step_down(&StepDownRequest::default())).await)
            }
            FaultKind::Move => self.move_replica().await,
            FaultKind::Clock => host
                .skew
                .store(self.rng.between(0, 4_000_000_000).cast_signed() - 2_000_000_000, Ordering::Relaxed),
            FaultKind::BrokenDisk => {
                host.disk().fail_after(Some(self.rng.below(20)));
                self.pause(100, 3000).await;
                host.disk().fail_after(None);
                if host.process().is_none_or(|process| process.jetstream.server.storage().failed().is_some())
                {
                    self.power_cut(&host, 1000).await;
                }
            }
            FaultKind::SlowDisk => self.slow_disk(&host).await,
            FaultKind::FullDisk => {
                host.disk().set_free(Some(0));
                self.pause(500, 4000).await;
                host.disk().set_free(None);
            }
            FaultKind::EmptyDisk => {
                world.crash(&host, Loss::AllBut(0));
                host.replace_disk();
                world.trace.count("disks replaced");
                self.restart(&host, 2000).await;
            }
            FaultKind::BitRot => bit_rot::inject(&world, &host, &mut self.rng),
            FaultKind::ObjectStore => {
                world.bucket.set_faults(BucketFaults {
                    refused: self.rng.pick(&[0, 0, 30, 100]),
                    unanswered: self.rng.pick(&[0, 30, 100]),
                    lag_ms: self.rng.pick(&[0, 200, 3000]),
                });
                self.pause(300, 4000).await;
                world.bucket.set_faults(BucketFaults::default());
            }
            FaultKind::LostSyncs => self.lose_syncs().await,
            FaultKind::LostBlock => {
                host.disk().lose_row(Table::Blocks, self.rng.draw());
            }
        }
    }

    fn victim(&mut self, kind: FaultKind) -> Arc<Host> {
        match (kind, self.any_leader()) {
            (FaultKind::KillLeader | FaultKind::IsolateLeader | FaultKind::DeposeLeader, Some(leader)) => {
                Arc::clone(&leader.process.host)
            }
            // The west may have the only replica of its streams.
            (FaultKind::BitRot | FaultKind::EmptyDisk, _) => self.any_host(|host| host.site == Site::East),
            _ => self.any_host(|_| true),
        }
    }

    async fn restart(&mut self, host: &Arc<Host>, most_ms: u64) {
        self.pause(1, most_ms).await;
        self.world.start(host);
    }

    /// Unlike a killed process, a machine without power neither closes nor refuses connections.
    async fn power_cut(&mut self, host: &Arc<Host>, most_ms: u64) {
        let (_silence, loss) = (self.world.isolate(|any| any.ip == host.ip), self.loss());
        self.world.crash(host, loss);
        self.restart(host, most_ms).await;
    }

    /// Some partitions outlast the keep-alives of connections.
    async fn hold(&mut self, partition: crate::network::Partition) {
        let most = self.rng.pick(&[2000, 4000, 8000]);
        self.pause(100, most).await;
        drop(partition);
    }

    async fn degrade(&mut self, conditions: Conditions) {
        self.world.network.set_conditions(conditions);
        self.pause(500, 4000).await;
        self.world.network.set_conditions(self.world.plan.network);
    }

    async fn transfer(&mut self) {
        let Some(Stream { process, replica }) = self.any_leader() else { return };
        let (assignment, group) = (replica.assignment(), replica.group().clone());
        drop(replica);
        // A step-down through the API exempts the stream from balancing.
        if self.world.plan.has(Feature::Balancing) || self.rng.percent(30) {
            let to = self.any_host(|host| host.site == process.host.site).node();
            process.run(async move { group.transfer(to).await.is_ok() }).await;
        } else {
            let _ = Client::of(&self.world, process.host.site)
                .call(&call::stream_step_down(&assignment.config.name, &StepDownRequest::default()))
                .await;
        }
    }

    async fn move_replica(&mut self) {
        let Some(assignment) = self.any_leader().map(|leader| leader.replica.assignment()) else { return };
        let (holders, others) = self
            .world
            .hosts
            .iter()
            .filter(|host| host.site == Site::East)
            .partition(|host| assignment.replicas.contains(&host.node()));
        let [from, to]: [Option<&Arc<Host>>; 2] = [holders, others].map(|hosts| self.rng.choose(hosts));
        let Some((from, to)) = from.zip(to) else { return };
        let request = ReplicaMove {
            account: assignment.account.to_string(),
            stream: assignment.config.name.clone(),
            from: from.to_string(),
            to: to.to_string(),
            bytes: 0,
        };
        if Client::system(&self.world).call(&call::rebalance_move(&request)).await.is_ok() {
            self.world.trace.count("replicas moved");
        }
    }

    /// Stalls writes, occasionally letting some through.
    async fn slow_disk(&mut self, host: &Host) {
        let step = || {
            host.process().is_some_and(|process| {
                let _runtime = process.executor.handle.enter();
                process.jetstream.server.storage().step()
            })
        };
        // Writes then go on, and each step finishes the newest of their syncs.
        let overlaps = self.rng.percent(50);
        for _ in 0..self.rng.between(1, 30) {
            if overlaps {
                host.disk().hold_syncs()
            } else {
                host.disk().lag()
            }
            self.pause(5, 120).await;
            step();
        }
        host.disk().resume();
        while step() {}
    }

    async fn lose_syncs(&mut self) {
        let images: Vec<_> = self.world.hosts.iter().map(|host| host.disk().image()).collect();
        self.pause(200, 1000).await;
        for (host, image) in self.world.hosts.iter().zip(images) {
            self.world.crash(host, Loss::AllBut(0));
            host.store.lock().0 = image;
            self.world.start(host);
        }
    }

    fn loss(&mut self) -> Loss {
        Loss::AllBut(self.rng.pick(&[0, 0, 30, 70, 100]))
    }

    fn any_host(&mut self, is_eligible: impl Fn(&Host) -> bool) -> Arc<Host> {
        self.rng
            .choose(self.world.hosts.iter().filter(|host| is_eligible(host)).cloned().collect())
            .expect("a host is eligible")
    }

    /// The leader of any stream of either site.
    fn any_leader(&mut self) -> Option<Stream> {
        let streams = self.world.hosts.iter().filter_map(|host| host.process()).flat_map(|process| {
            process
                .jetstream
                .host
                .replicas()
                .all()
                .into_iter()
                .map(move |replica| Stream { process: Arc::clone(&process), replica })
        });
        self.rng.choose(streams.filter(Stream::leads).collect())
    }

    async fn pause(&mut self, low_ms: u64, high_ms: u64) {
        tokio::time::sleep(self.rng.millis(low_ms, high_ms)).await;
    }
}
