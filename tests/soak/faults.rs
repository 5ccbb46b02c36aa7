//! The random faults. One server is affected at a time, and the next fault waits until the cluster has recovered, so every
//! client operation must succeed eventually.

use std::collections::BTreeMap;
use std::fmt;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use levee_tests::client::{api, replicas_current};
use levee_tests::cluster::Cluster;
use levee_tests::disk;
use levee_tests::network::Network;
use levee_tests::wait::wait_until;
use rand::Rng as _;
use rand::rngs::StdRng;
use serde_json::Value;
use tokio::time::{sleep, timeout};

use crate::STEADY;
use crate::load::{ATTEMPT, STALL_MAX, lasting_streams};

/// A comma-separated list of the kinds to inject. All by default.
const KINDS_VARIABLE: &str = "LEVEE_SOAK_FAULTS";
const KINDS: [(Kind, &str); 6] = [
    (Kind::Kill, "kill"),
    (Kind::Restart, "restart"),
    (Kind::Pause, "pause"),
    (Kind::StepDown, "step-down"),
    (Kind::Partition, "partition"),
    (Kind::BitRot, "bit-rot"),
];

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Kind {
    Kill,
    Restart,
    Pause,
    StepDown,
    Partition,
    BitRot,
}

pub(crate) struct Fault {
    kind: Kind,
    name: &'static str,
    node: usize,
    length: Duration,
    /// Selects the stream of a step-down, or the file and position of a flipped bit.
    choice: u64,
}

pub(crate) struct Faults {
    random: StdRng,
    network: Option<Network>,
    kinds: Vec<(Kind, &'static str)>,
    injected: BTreeMap<&'static str, u64>,
    slowest_recovery: Duration,
}

impl Faults {
    /// Without a network there are no partitions.
    pub(crate) fn new(random: StdRng, network: Option<Network>) -> Result<Self> {
        let find = |name: &str| {
            let known = KINDS.into_iter().find(|(_, known)| *known == name);
            known.with_context(|| {
                format!("{KINDS_VARIABLE}: {name:?} is not one of {:?}", KINDS.map(|(_, name)| name))
            })
        };
        let mut kinds = match std::env::var(KINDS_VARIABLE) {
            Ok(names) => names.split(',').map(find).collect::<Result<_>>()?,
            Err(_) => KINDS.to_vec(),
        };
        kinds.retain(|(kind, _)| *kind != Kind::Partition || network.is_some());
        ensure!(!kinds.is_empty(), "{KINDS_VARIABLE} names no fault that is possible here");
        Ok(Self { random, network, kinds, injected: BTreeMap::new(), slowest_recovery: Duration::ZERO })
    }

    /// Leaves the cluster alone for some seconds, and chooses the next fault.
    pub(crate) async fn next(&mut self) -> Fault {
        sleep(Duration::from_millis(self.random.random_range(3000..9000))).await;
        let (kind, name) = self.kinds[self.random.random_range(0..self.kinds.len())];
        let spares_steady = matches!(kind, Kind::Kill | Kind::Restart | Kind::BitRot);
        let node = (STEADY + self.random.random_range(usize::from(spares_steady)..3)) % 3;
        let length = Duration::from_millis(self.random.random_range(200..8000));
        Fault { kind, name, node, length, choice: self.random.random() }
    }

    /// Injects the fault, ends it, and waits until all replicas are current.
    pub(crate) async fn inject(&mut self, fault: &Fault, cluster: &mut Cluster) -> Result<()> {
        let Fault { node, length, .. } = *fault;
        match fault.kind {
            Kind::Kill => {
                cluster.kill(node)?;
                sleep(length).await;
                cluster.start(node)?;
            }
            Kind::Restart => {
                let status = cluster.stop(node).await?;
                ensure!(status.success(), "the server ended with {status}");
                sleep(length).await;
                cluster.start(node)?;
            }
            Kind::Pause => {
                cluster.pause(node)?;
                sleep(length).await;
                cluster.resume(node)?;
            }
            Kind::Partition => {
                let network = self.network.as_mut().context("no network")?;
                network.isolate(node)?;
                sleep(length).await;
                network.heal()?;
            }
            Kind::StepDown => {
                // A refusal or a lost response is no failure: an election may be under way.
                let _ = timeout(ATTEMPT, api(&cluster.client(node).await?, &fault.step_down(), &Value::Null))
                    .await;
            }
            Kind::BitRot => flip_bit(cluster, fault)?,
        }
        *self.injected.entry(fault.name).or_default() += 1;
        let ended = Instant::now();
        recovered(cluster).await?;
        self.slowest_recovery = self.slowest_recovery.max(ended.elapsed());
        Ok(())
    }
}

/// Flips a bit in a value segment or, one time in three, in a table file of the running server.
fn flip_bit(cluster: &Cluster, fault: &Fault) -> Result<()> {
    let extension = if fault.choice.is_multiple_of(3) { "sst" } else { "values" };
    let store = cluster.node(fault.node).store().join("jetstream");
    // The server removes files all the time, so a listing or a write may fail. The next fault has another try.
    let mut files =
        disk::files(&store.join(if extension == "sst" { "db" } else { "values" })).unwrap_or_default();
    files.retain(|(path, bytes)| *bytes > 0 && path.extension().is_some_and(|found| found == extension));
    let file = (fault.choice >> 8).checked_rem(files.len() as u64).map(|at| &files[at as usize]);
    match file.map(|(path, bytes)| (path, (fault.choice >> 24) % bytes)) {
        Some((path, offset)) if disk::flip(path, offset, 0).is_ok() => {
            println!("      byte {offset} of {}", path.strip_prefix(&store)?.display());
        }
        _ => println!("      no .{extension} file to damage"),
    }
    Ok(())
}

async fn recovered(cluster: &Cluster) -> Result<()> {
    for (index, node) in cluster.nodes().iter().enumerate() {
        wait_until(&format!("{} is healthy", node.name()), STALL_MAX, async || {
            if cluster.is_over(index) {
                return Ok(Some(()));
            }
            let health = node.monitoring("/healthz").await?;
            ensure!(health["status"] == "ok", "{health}");
            Ok(Some(()))
        })
        .await?;
        ensure!(!cluster.is_over(index), "{} has exited", node.name());
    }
    let client = cluster.client(STEADY).await?;
    for stream in lasting_streams() {
        replicas_current(&client, stream, 3).await?;
    }
    Ok(())
}

impl Fault {
    fn step_down(&self) -> String {
        let groups = lasting_streams().count() as u64 + 1;
        let stream = lasting_streams().nth((self.choice % groups) as usize);
        stream.map_or_else(
            || "META.LEADER.STEPDOWN".to_owned(),
            |name| format!("STREAM.LEADER.STEPDOWN.{name}"),
        )
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (name, node) = (self.name, self.node + 1);
        match self.kind {
            Kind::StepDown => write!(out, "{name} {}", self.step_down()),
            Kind::BitRot => write!(out, "{name} on n{node}"),
            Kind::Kill | Kind::Restart | Kind::Pause | Kind::Partition => {
                write!(out, "{name} n{node} for {:.1} s", self.length.as_secs_f64())
            }
        }
    }
}

impl fmt::Display for Faults {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (name, count) in &self.injected {
            write!(out, "{count} {name}, ")?;
        }
        write!(out, "slowest recovery {:.1} s", self.slowest_recovery.as_secs_f64())
    }
}
