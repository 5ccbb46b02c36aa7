//! How long a publisher waits when one of three servers has a bad disk or a broken link.
//!
//! The disks and the network are those of the tests. They act below the server's process, so they treat both programs alike.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use clap::ValueEnum;
use levee_tests::client::{api_ok, leader, replicas_current};
use levee_tests::cluster::{Cluster, Setup};
use levee_tests::liveness::{self, LOAD_BYTES_PER_SECOND, Waits};
use levee_tests::network::Network;
use levee_tests::power::{Disk, Impaired, Impairment};
use levee_tests::program::Program;
use levee_tests::wait::{PATIENCE, wait_until};
use serde_json::json;

use crate::servers::{Binaries, Side};
use crate::setup::STREAM;

const NODES: usize = 3;
const DISK_MIB: u64 = 2048;
const WARM_UP: Duration = Duration::from_secs(3);
const SLOW: Impairment = Impairment::Slow { flush: Duration::from_secs(1) };
const THROTTLED: Impairment = Impairment::Throttled { bytes_per_second: LOAD_BYTES_PER_SECOND / 4 };
/// How long a restarted follower is away, and a disk on which catching up takes several seconds.
const AWAY: Duration = Duration::from_secs(20);
const CATCHING_UP: Impairment = Impairment::Throttled { bytes_per_second: 4 * LOAD_BYTES_PER_SECOND };

/// What happens to the stream's servers. It stays until the end of the measurement.
#[derive(Clone, Copy, Debug, Eq, PartialEq, ValueEnum)]
pub enum Fault {
    /// The leader's disk takes 1 s for a flush.
    SlowDisk,
    /// The leader's disk writes a quarter of the load.
    ThrottledDisk,
    /// The leader's disk hangs.
    HungDisk,
    /// The leader dies, and a follower's disk takes 1 s for a flush.
    SlowSurvivor,
    /// The link between the leader and the client's server breaks.
    BrokenLink,
    /// The leader is stopped as soon as a restarted follower reports that it is healthy.
    RollingRestart,
}

/// The fields are dropped in this order, so the servers end before their machines.
struct Machines {
    cluster: Cluster,
    disks: Vec<Disk>,
    network: Network,
}

/// Measures one fault on new servers. The process must have a network namespace of its own.
pub async fn measure(binaries: &Binaries, side: Side, fault: Fault, length: Duration) -> Result<Waits> {
    let mut machines = Machines::start(binaries, side).await?;
    let admin = machines.cluster.client(0).await?;
    api_ok(&admin, &format!("STREAM.CREATE.{STREAM}"), &json!({ "name": STREAM, "num_replicas": NODES }))
        .await?;
    replicas_current(&admin, STREAM, NODES).await?;
    let name = leader(&admin, STREAM).await?;
    let first = machines.cluster.index_of(&name)?;
    let roles = Roles { leader: first, entry: (first + 1) % NODES, other: (first + 2) % NODES };
    let client = machines.cluster.client(roles.entry).await?;
    let loading = machines.cluster.client(roles.entry).await?;

    let measured = async {
        let before = liveness::measure(&client, STREAM, WARM_UP).await;
        ensure!(before.at_end < WARM_UP / 2, "the stream is slow before the fault: {before:?}");
        ensure!(leader(&client, STREAM).await? == name, "the leader has moved before the fault");
        let _impaired = machines.inject(fault, roles).await?;
        // A graceful stop takes time, which is part of the measurement.
        let stop = async {
            if fault == Fault::RollingRestart {
                machines.cluster.stop(roles.leader).await?;
            }
            anyhow::Ok(())
        };
        let (waits, stopped) = tokio::join!(liveness::measure(&client, STREAM, length), stop);
        stopped.map(|()| waits)
    };
    tokio::select! {
        waits = measured => waits,
        failed = liveness::load(&loading, STREAM) => failed,
    }
}

/// A new disk for each server.
pub(crate) fn disks(nodes: usize) -> Result<Vec<Disk>> {
    (0..nodes).map(|_| Disk::mount(DISK_MIB)).collect()
}

/// One server of a side on each disk.
pub(crate) fn setup_on(disks: &[Disk], binaries: &Binaries, side: Side) -> Result<Setup> {
    Ok(Setup {
        nodes: disks.len(),
        program: Some(Program::at(binaries.of(side)).context("--help tells how to name it")?),
        jetstream: if side == Side::NatsSynced { "sync_interval: always" } else { "" }.to_owned(),
        stores: disks.iter().map(|disk| disk.path().join("store")).collect(),
        ..Setup::default()
    })
}

#[derive(Clone, Copy)]
struct Roles {
    leader: usize,
    /// The follower to which the clients are connected.
    entry: usize,
    other: usize,
}

impl Machines {
    async fn start(binaries: &Binaries, side: Side) -> Result<Self> {
        let network = Network::new(NODES)?;
        let disks = disks(NODES)?;
        let cluster =
            Cluster::with(Setup { hosts: network.hosts(), ..setup_on(&disks, binaries, side)? }).await?;
        Ok(Self { cluster, disks, network })
    }

    async fn inject(&mut self, fault: Fault, roles: Roles) -> Result<Option<Impaired>> {
        Ok(match fault {
            Fault::SlowDisk => Some(self.disks[roles.leader].impair(SLOW)),
            Fault::ThrottledDisk => Some(self.disks[roles.leader].impair(THROTTLED)),
            Fault::HungDisk => Some(self.disks[roles.leader].impair(Impairment::Hung)),
            Fault::SlowSurvivor => {
                let impaired = self.disks[roles.other].impair(SLOW);
                self.cluster.kill(roles.leader)?;
                Some(impaired)
            }
            Fault::BrokenLink => {
                self.network.cut(roles.leader, roles.entry)?;
                None
            }
            Fault::RollingRestart => Some(self.restart_behind(roles.other).await?),
        })
    }

    /// Restarts a follower that has missed many messages, and returns as soon as it reports that it is healthy.
    async fn restart_behind(&mut self, follower: usize) -> Result<Impaired> {
        self.cluster.stop(follower).await?;
        tokio::time::sleep(AWAY).await;
        let impaired = self.disks[follower].impair(CATCHING_UP);
        self.cluster.start(follower)?;
        let node = self.cluster.node(follower);
        wait_until("the follower is healthy", PATIENCE, async || {
            let health = node.monitoring("/healthz").await?;
            ensure!(health["status"] == "ok", "{health}");
            Ok(Some(()))
        })
        .await?;
        Ok(impaired)
    }
}
