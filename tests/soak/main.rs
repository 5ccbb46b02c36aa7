//! The soak: mixed load and random faults on three servers, for half an hour. Nothing that was acknowledged may be lost or
//! doubled, and memory and file descriptors must end flat. `deploy/test --soak` runs it; `tests/README.md` has its variables.

mod churn;
mod faults;
mod flow;
mod keys;
mod load;
mod resources;

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use levee_tests::cluster::{Cluster, Setup};
use levee_tests::network::{self, Network};
use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};

use crate::faults::Faults;
use crate::load::Load;
use crate::resources::Monitor;

const NAME: &str = "mixed_load_and_random_faults_lose_nothing_and_leak_nothing";
/// The server that is never restarted, so that a leak has the whole run to show. Its files stay intact, so a good copy of
/// everything exists.
const STEADY: usize = 0;
const PROGRESS_INTERVAL: Duration = Duration::from_secs(30);

#[tokio::test]
async fn mixed_load_and_random_faults_lose_nothing_and_leak_nothing() -> Result<()> {
    if !network::is_within() {
        match network::unavailable() {
            None => return tokio::task::spawn_blocking(|| network::run_within_uncaptured(NAME)).await?,
            Some(why) => println!("no partitions in this run: {why}"),
        }
    }
    let seed = variable("LEVEE_SOAK_SEED", rand::random())?;
    let length = Duration::from_secs(variable("LEVEE_SOAK_SECONDS", 1800)?);
    let repeat = format!("LEVEE_SOAK_SEED={seed} LEVEE_SOAK_SECONDS={}", length.as_secs());
    println!("{repeat}");

    let mut summary = Vec::new();
    let result = soak(StdRng::seed_from_u64(seed), length, &mut summary).await;

    // The servers are gone by now, so this follows the ends of their logs.
    println!("\nSoak {}: {repeat}", if result.is_ok() { "passed" } else { "FAILED" });
    summary.iter().for_each(|line| println!("  {line}"));
    result
}

async fn soak(mut random: StdRng, length: Duration, summary: &mut Vec<String>) -> Result<()> {
    let network = network::is_within().then(|| Network::new(3)).transpose()?;
    let hosts = network.as_ref().map(Network::hosts).unwrap_or_default();
    let mut faults = Faults::new(StdRng::seed_from_u64(random.random()), network)?;
    let mut cluster = Cluster::with(Setup { nodes: 3, hosts, ..Setup::default() }).await?;
    println!("stores and logs are in {}", cluster.dir().display());
    let monitor = Monitor::start(cluster.node(STEADY))?;
    resources::warm_up(&cluster.client(STEADY).await?, cluster.node(STEADY)).await?;
    let mut load = Load::start(&cluster, random.random()).await?;

    let ran = disturb(&mut cluster, &mut faults, &mut load, &monitor, length).await;
    summary.extend([format!("faults: {faults}"), format!("load: {}", load.counters())]);
    let trends = monitor.trends();
    summary.extend(trends.iter().map(ToString::to_string));
    ran?;

    println!("checking every replica");
    summary.extend(load.finish(&cluster).await?);
    summary.push(monitor.sockets_are_released().await?);
    for node in cluster.nodes() {
        let log = node.log();
        let panic = log.lines().find(|line| line.contains("panicked"));
        ensure!(panic.is_none(), "{} logged {panic:?}", node.name());
    }
    trends.iter().try_for_each(resources::Trend::check)
}

/// Injects one fault after another for `length`, and stops early at the first violation.
async fn disturb(
    cluster: &mut Cluster,
    faults: &mut Faults,
    load: &mut Load,
    monitor: &Monitor,
    length: Duration,
) -> Result<()> {
    let begin = Instant::now();
    let mut next_progress = PROGRESS_INTERVAL;
    let clock = |time: Duration| format!("{:2}:{:02}", time.as_secs() / 60, time.as_secs() % 60);
    while begin.elapsed() < length {
        let fault = faults.next().await;
        println!("{} {fault}", clock(begin.elapsed()));
        faults.inject(&fault, cluster).await.with_context(|| fault.to_string())?;
        load.check()?;
        if begin.elapsed() >= next_progress {
            next_progress = begin.elapsed() + PROGRESS_INTERVAL;
            println!(
                "{} of {}: {}; {}",
                clock(begin.elapsed()),
                clock(length).trim(),
                load.counters(),
                monitor.latest()
            );
        }
    }
    Ok(())
}

fn variable(name: &str, default: u64) -> Result<u64> {
    std::env::var(name).map_or(Ok(default), |text| text.parse().with_context(|| format!("{name}={text}")))
}
