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
/// A flood lasts as long as the other publishers.
const FLOOD_MESSAGES: usize = 200;
const FLOOD_PAUSE: Duration = Duration::from_millis(100);
const FLOOD_MESSAGE_BYTES: usize = 8 << 10;
const FLOOD_BYTES_PER_SECOND: u64 = 80 << 10;

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Fault {
    SlowDisk,
    /// The disk writes less than a flood brings, however large its batches are.
    ThrottledDisk,
    HungDisk,
    BrokenLink,
    OneWayLink,
    /// A leader dies, and the disk of one of its followers is slow.
    SlowSurvivor,
    /// No leader may move.
    AllDisksSlow,
}

impl Fault {
    const ALL: [Self; 7] = [
        Self::SlowDisk,
        Self::ThrottledDisk,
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
        Fault::ThrottledDisk => {
            disks.spawn(throttle_writes(Arc::clone(victim), FLOOD_BYTES_PER_SECOND / rng.between(2, 8)));
        }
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
    let flooded = if fault == Fault::ThrottledDisk { FLOOD_MESSAGES } else { 0 };
    let flooder = Arc::new(client);
    for number in 0..flooded {
        let (client, id) = (Arc::clone(&flooder), format!("flood-{number}"));
        publishers.spawn(async move {
            store(&client, STREAMS[0], &id, &[b'x'; FLOOD_MESSAGE_BYTES], ack_max).await
        });
        sleep(FLOOD_PAUSE).await;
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
    for (stream, flooded) in STREAMS.into_iter().zip([flooded, 0, 0]) {
        let leader = world.leader(Site::East, stream).ok_or_else(|| format!("{stream} has no leader"))?;
        let (stored, published) = (leader.messages()?.len(), running.len() * MESSAGES + flooded);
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

/// Makes each batch of writes wait until the disk has had the time for the bytes before it.
async fn throttle_writes(process: Arc<Process>, bytes_per_second: u64) {
    let storage = process.jetstream.server.storage();
    let mut paid = storage.written_bytes();
    loop {
        process.host.disk().lag();
        let owed = storage.written_bytes() - paid;
        paid += owed;
        sleep(Duration::from_millis((owed * 1000 / bytes_per_second).max(5))).await;
        let _runtime = process.executor.handle.enter();
        storage.step();
    }
}

/// Publishes one message after another through one server.
async fn publish(
    client: Client,
    process: Arc<Process>,
    stream: &str,
    ack_max: Duration,
) -> Result<(), String> {
    client.connect_to(&process);
    for number in 0..MESSAGES {
        store(&client, stream, &format!("{}-{number}", process.host), b"live", ack_max).await?;
        sleep(PAUSE).await;
    }
    Ok(())
}

/// Retries a message until it is acknowledged.
async fn store(
    client: &Client,
    stream: &str,
    id: &str,
    payload: &[u8],
    ack_max: Duration,
) -> Result<(), String> {
    let stored = client.store(stream, id, payload, ack_max - ACK_MAX + ATTEMPT_TIMEOUT);
    if timeout(ack_max, stored).await.is_err() {
        return Err(format!("{stream} has not acknowledged message {id} within {ack_max:?}"));
    }
    client.world.trace.count("PubAcks during a fault");
    Ok(())
}
