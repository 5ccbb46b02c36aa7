//! One fault begins and stays. While it does, every stream must acknowledge the publishes of every server's clients in time.
//!
//! The other runs check only that the cluster recovers after its faults have ended.

use std::sync::Arc;
use std::time::Duration;

use levee_protocol::api::{StreamConfig, call};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::connection::Client;
use crate::host::{Host, Site};
use crate::node::Process;
use crate::rng::Rng;
use crate::world::{Loss, World, eventually};

const STREAMS: [&str; 3] = ["LIVE_A", "LIVE_B", "LIVE_C"];
/// The default timeout of most clients.
const ACK_MAX: Duration = Duration::from_secs(5);
/// The further syncs that a publish may take if every quorum has a slow disk: a split vote, an election and its own.
const SYNCS_MAX: u32 = 16;
/// The messages of each publisher, and the pause after each. The fault outlasts the keep-alives and group heartbeats.
const MESSAGES: usize = 40;
const PAUSE: Duration = Duration::from_millis(500);
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Fault {
    SlowDisk,
    HungDisk,
    BrokenLink,
    OneWayLink,
    /// A leader dies, and the disk of one of its followers is slow.
    SlowSurvivor,
    /// No leader may move.
    AllDisksSlow,
}

impl Fault {
    const ALL: [Self; 6] = [
        Self::SlowDisk,
        Self::HungDisk,
        Self::BrokenLink,
        Self::OneWayLink,
        Self::SlowSurvivor,
        Self::AllDisksSlow,
    ];
}

pub(crate) async fn run(world: &Arc<World>) -> Result<(), String> {
    let (client, mut rng) = (Client::new(world), Rng::new(world.seed, "liveness"));
    for name in STREAMS.map(str::to_owned) {
        let config =
            StreamConfig { subjects: vec![name.clone()], name, num_replicas: 3, ..StreamConfig::default() };
        client.require(&call::stream_create(&config)).await?;
    }
    sleep(rng.millis(2000, 6000)).await;
    let before = eventually(|| leaders(world)).await?;
    let (victims, others): (Vec<_>, Vec<_>) =
        world.processes(Site::East).into_iter().partition(|process| process.host.name == before[0].0);
    let (victim, other) = (&victims[0], rng.choose(others).ok_or("there is only one server")?);
    let (fault, sync) = (Fault::ALL[world.seed as usize % Fault::ALL.len()], rng.millis(1000, 3000));
    world
        .trace
        .note(format_args!("fault: {fault:?} at {}, towards {}, with {sync:?}", victim.host, other.host));

    let (mut disks, mut blocked, mut ack_max) = (JoinSet::new(), Vec::new(), ACK_MAX);
    let mut slow_down =
        |process: &Arc<Process>, sync| drop(disks.spawn(delay_writes(Arc::clone(process), sync)));
    let link = |from: &Host, to: &Host| (from.ip, to.ip);
    match fault {
        Fault::SlowDisk => slow_down(victim, sync),
        Fault::HungDisk => slow_down(victim, Duration::from_secs(3600)),
        Fault::BrokenLink => {
            blocked.extend([link(&victim.host, &other.host), link(&other.host, &victim.host)])
        }
        Fault::OneWayLink => {
            blocked.push(rng.pick(&[link(&victim.host, &other.host), link(&other.host, &victim.host)]))
        }
        Fault::SlowSurvivor => {
            slow_down(&other, sync);
            world.crash(&victim.host, Loss::Nothing);
            ack_max += SYNCS_MAX * sync;
        }
        Fault::AllDisksSlow => {
            world.processes(Site::East).iter().for_each(|process| slow_down(process, sync));
            ack_max += SYNCS_MAX * sync;
        }
    }
    let _partition = world.network.block(blocked);

    let (mut publishers, running) = (JoinSet::new(), world.processes(Site::East));
    for (process, stream) in running.iter().flat_map(|process| STREAMS.map(|stream| (process, stream))) {
        publishers.spawn(publish(Client::new(world), Arc::clone(process), stream, ack_max));
    }
    publishers
        .join_all()
        .await
        .into_iter()
        .collect::<Result<(), _>>()
        .map_err(|why| format!("{fault:?}: {why}"))?;

    let after = leaders(world)?;
    let is_placed_well = match fault {
        Fault::AllDisksSlow => after == before,
        _ => after.iter().all(|(host, _)| *host != victim.host.name),
    };
    if !is_placed_well {
        return Err(format!("{fault:?} at {}: the leaders were {before:?}, and are {after:?}", victim.host));
    }
    for leader in STREAMS.iter().filter_map(|stream| world.leader(Site::East, stream)) {
        let (stored, published) = (leader.messages()?.len(), running.len() * MESSAGES);
        if stored != published {
            return Err(format!("{fault:?}: {leader} has {stored} of {published} messages"));
        }
    }
    Ok(())
}

/// The server and the term of each stream's leader.
fn leaders(world: &World) -> Result<Vec<(&'static str, u64)>, String> {
    let leader = |stream| {
        let leader = world.leader(Site::East, stream).ok_or_else(|| format!("{stream} has no leader"))?;
        Ok((leader.process.host.name, leader.replica.group().status().raft_term))
    };
    STREAMS.into_iter().map(leader).collect()
}

/// Lets a disk finish one batch of writes in each `sync`.
async fn delay_writes(process: Arc<Process>, sync: Duration) {
    loop {
        process.host.disk().lag();
        sleep(sync).await;
        let _runtime = process.executor.handle.enter();
        process.jetstream.server.storage().step();
    }
}

/// Publishes through one server, and retries each message until it is acknowledged.
async fn publish(
    client: Client,
    process: Arc<Process>,
    stream: &str,
    ack_max: Duration,
) -> Result<(), String> {
    client.connect_to(&process);
    for number in 0..MESSAGES {
        let id = format!("{}-{number}", process.host);
        let stored = client.store(stream, &id, b"live", ack_max - ACK_MAX + ATTEMPT_TIMEOUT);
        if timeout(ack_max, stored).await.is_err() {
            return Err(format!("{stream} has not acknowledged message {id} within {ack_max:?}"));
        }
        client.world.trace.count("PubAcks during a fault");
        sleep(PAUSE).await;
    }
    Ok(())
}
