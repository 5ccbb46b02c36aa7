//! Fault injection: a series of faults, each lasting for a while.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use levee_storage::Table;

use crate::bit_rot;
use crate::end_to_end;
use crate::peer_network::FaultRates;
use crate::rng::Rng;
use crate::streams::StreamKind;
use crate::world::{Host, Loss, World};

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
    /// The leader of the served stream is isolated for long enough to be replaced.
    IsolateServedLeader,
    /// Two nodes are partitioned from each other.
    Partition,
    /// An asymmetric partition: traffic between two nodes is blocked in one direction.
    OneWay,
    /// Connections between two nodes break.
    Reset,
    /// Individual messages are dropped, delayed or duplicated.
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
    /// A disk loses a synced block. Used only to test that the oracle notices.
    LostBlock,
}

impl FaultKind {
    const COMMON: [Self; 14] = [
        Self::Kill,
        Self::PowerCut,
        Self::PowerCutOfAll,
        Self::KillLeader,
        Self::Stop,
        Self::Isolate,
        Self::Partition,
        Self::OneWay,
        Self::Reset,
        Self::LossyNetwork,
        Self::SlowNetwork,
        Self::Transfer,
        Self::Clock,
        Self::BrokenDisk,
    ];

    /// Fault kinds for runs that purge their logs.
    pub(crate) fn with_snapshots() -> Vec<Self> {
        [Self::COMMON.as_slice(), &[Self::LongAbsence, Self::LongAbsence]].concat()
    }

    /// Fault kinds for runs in which nothing blocks the only thread on the disk.
    pub(crate) fn with_slow_disks() -> Vec<Self> {
        [Self::COMMON.as_slice(), &[Self::SlowDisk, Self::SlowDisk]].concat()
    }
}

/// Injects faults for the planned duration.
pub(crate) async fn inject(world: Arc<World>) {
    let mut rng = Rng::new(world.seed, "faults");
    let until = tokio::time::Instant::now() + world.plan.fault_phase;
    let mut lasting = tokio::task::JoinSet::new();
    loop {
        tokio::time::sleep(rng.millis(0, world.plan.fault_pause_ms)).await;
        if tokio::time::Instant::now() >= until || world.oracle.violation().is_some() {
            break;
        }
        let kind = rng.pick(&world.plan.faults);
        let fault = Fault { world: Arc::clone(&world), rng: Rng::new(rng.draw(), "fault") };
        world.trace.note(format_args!("fault: {kind:?}"));
        lasting.spawn(fault.happen(kind));
        while lasting.len() > 2 {
            lasting.join_next().await;
        }
    }
    while let Some(ended) = lasting.join_next().await {
        if let Err(panicked) = ended {
            world.oracle.violated(format!("causing trouble failed: {panicked}"));
        }
    }
}

/// One fault, from its beginning to its end.
struct Fault {
    world: Arc<World>,
    rng: Rng,
}

impl Fault {
    async fn happen(mut self, kind: FaultKind) {
        let world = Arc::clone(&self.world);
        let host = self.any_host();
        match kind {
            FaultKind::Kill => self.gone_for(&host, Loss::Nothing, 3000).await,
            FaultKind::PowerCut => {
                let loss = self.loss();
                self.gone_for(&host, loss, 3000).await;
            }
            FaultKind::PowerCutOfAll => self.all_lose_power().await,
            FaultKind::KillLeader => {
                let leader = world.leading(self.any_stream()).map_or(host, |(leader, _)| leader);
                self.gone_for(&leader, Loss::Nothing, 3000).await;
            }
            FaultKind::LongAbsence => {
                let loss = self.loss();
                self.gone_for(&host, loss, 12_000).await;
            }
            FaultKind::Stop => {
                world.stop(&host).await;
                self.pause(10, 2000).await;
                world.start(&host).await;
            }
            FaultKind::Isolate => {
                world.network.isolate(host.id);
                self.pause(100, 4000).await;
                world.network.heal();
            }
            FaultKind::IsolateServedLeader => {
                world.network.isolate(end_to_end::leader(&world).unwrap_or(host.id));
                self.pause(2000, 2500).await;
                world.network.heal();
            }
            FaultKind::Partition => {
                world.network.partition(host.id, self.other(&host).id);
                self.pause(100, 4000).await;
                world.network.heal();
            }
            FaultKind::OneWay => {
                world.network.block(host.id, self.other(&host).id);
                self.pause(100, 4000).await;
                world.network.heal();
            }
            FaultKind::Reset => world.network.reset(host.id, self.other(&host).id),
            FaultKind::LossyNetwork => {
                let mut rates = || self.rng.pick(&[0, 0, 10, 60, 200]);
                world.fault_rates.set(FaultRates {
                    lost: rates() / 4,
                    broken: rates(),
                    late: rates(),
                    twice: rates(),
                });
                self.pause(500, 6000).await;
                world.fault_rates.set(FaultRates::default());
            }
            FaultKind::SlowNetwork => {
                let most = Duration::from_millis(self.rng.pick(&[50, 150, 500]));
                world.network.set_delay(most / 5, most);
                self.pause(500, 4000).await;
                world.network.set_delay(world.plan.delay.0, world.plan.delay.1);
            }
            FaultKind::Transfer => {
                let which = self.any_stream();
                if let Some((_, process)) = world.leading(which) {
                    let _ = process.stream(which).group.transfer(host.id).await;
                }
            }
            FaultKind::Clock => {
                let skew = i64::try_from(self.rng.between(0, 4_000_000_000)).unwrap_or(0) - 2_000_000_000;
                host.skew.store(skew, Ordering::Relaxed);
            }
            FaultKind::BrokenDisk => {
                host.disk.fail_after(Some(self.rng.below(20)));
                self.pause(100, 3000).await;
                host.disk.fail_after(None);
                // A failed store reports the failure and rejects further writes; an operator restarts the
                // node.
                if host.started().is_some_and(|process| process.storage.failed().is_some()) {
                    let loss = self.loss();
                    self.gone_for(&host, loss, 1000).await;
                }
            }
            FaultKind::SlowDisk => self.slow_disk(&host).await,
            FaultKind::BitRot => bit_rot::inject(&world, &host, &mut self.rng),
            FaultKind::LostBlock => {
                host.disk.lose_row(Table::Blocks, self.rng.draw());
            }
        }
    }

    async fn gone_for(&mut self, host: &Arc<Host>, loss: Loss, most_ms: u64) {
        self.world.crash(host, loss).await;
        self.pause(1, most_ms).await;
        self.world.start(host).await;
    }

    async fn all_lose_power(&mut self) {
        let hosts = self.world.hosts.clone();
        for host in &hosts {
            let loss = self.loss();
            self.world.crash(host, loss).await;
        }
        for host in &hosts {
            self.pause(1, 500).await;
            self.world.start(host).await;
        }
    }

    /// Stalls writes, occasionally letting some through.
    async fn slow_disk(&mut self, host: &Arc<Host>) {
        let rounds = self.rng.between(1, 30);
        for _ in 0..rounds {
            host.disk.pause();
            self.pause(5, 120).await;
            if let Some(process) = host.process() {
                process.storage.step();
            }
        }
        host.disk.resume();
        if let Some(process) = host.process() {
            while process.storage.step() {}
        }
    }

    fn loss(&mut self) -> Loss {
        Loss::AllBut(self.rng.pick(&[0, 0, 30, 70, 100]))
    }

    fn any_host(&mut self) -> Arc<Host> {
        let at = self.rng.below(self.world.hosts.len() as u64);
        Arc::clone(&self.world.hosts[usize::try_from(at).unwrap_or(0)])
    }

    fn any_stream(&mut self) -> StreamKind {
        let streams: Vec<StreamKind> = self.world.oracles.keys().copied().collect();
        self.rng.pick(&streams)
    }

    fn other(&mut self, host: &Host) -> Arc<Host> {
        loop {
            let other = self.any_host();
            if other.id != host.id {
                return other;
            }
        }
    }

    async fn pause(&mut self, low_ms: u64, high_ms: u64) {
        let pause = self.rng.millis(low_ms, high_ms);
        tokio::time::sleep(pause).await;
    }
}
