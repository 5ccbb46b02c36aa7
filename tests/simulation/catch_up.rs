//! A catch-up by difference from a diverged follower, with an interruption. Random faults seldom line up all of that.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use levee_protocol::api::{MessageDeleteRequest, StreamConfig, call};

use crate::connection::{Client, REQUEST_TIMEOUT};
use crate::host::{Host, Site};
use crate::injected_bug::InjectedBug;
use crate::plan::{Feature, Plan};
use crate::rng::Rng;
use crate::streams::Stream;
use crate::world::{Loss, World, eventually};

const STREAM: &str = "CATCH_UP";
const MESSAGE_BYTES: usize = 30_000;
/// The messages that all replicas have, and those that one misses, which fill more than a chunk.
const COMMON: u8 = 10;
const MISSED: u8 = 30;
const UNCOMMITTED: usize = 6;

/// Whether a run ends with it. It needs a cluster of exactly three servers.
pub(crate) fn is_planned(plan: &Plan) -> bool {
    let excluded = [Feature::FourServers, Feature::Recovery, Feature::Sites];
    plan.has(Feature::Snapshots)
        && plan.injected_bug == InjectedBug::None
        && !excluded.into_iter().any(|feature| plan.has(feature))
}

pub(crate) async fn run(world: &Arc<World>) -> Result<(), String> {
    let (client, mut rng) = (Client::new(world), Rng::new(world.seed, "catch-up"));
    let (name, subjects) = (STREAM.to_owned(), vec![STREAM.to_owned()]);
    let config = StreamConfig { name, subjects, num_replicas: 3, ..StreamConfig::default() };
    client.require(&call::stream_create(&config)).await?;
    publish(&client, 0..COMMON).await;

    let (follower, last_index) = diverge(world, &client).await?;
    publish(&client, COMMON..COMMON + MISSED + 1).await;
    // A secure delete purges the log up to its message. A repeated one finds none.
    let erased = MessageDeleteRequest { seq: u64::from(COMMON + MISSED + 1), no_erase: false };
    let _ = client.insist(&call::message_delete(STREAM, &erased)).await;
    let is_purged = |stream: &Stream| stream.replica.group().status().purged > last_index;
    eventually(|| require(replicas(world).iter().all(is_purged), "the log is not purged")).await?;

    world.start(&follower);
    let has_chunk = |stream: &Stream| {
        let progress = stream.replica.group().snapshot_progress();
        progress.is_some_and(|progress| progress.received_bytes > 10 * MESSAGE_BYTES as u64)
    };
    eventually(|| require(replicas(world).iter().any(has_chunk), "no snapshot is received")).await?;
    let sender = leader(world).await?;
    let victim = if rng.percent(50) { follower } else { sender };
    world.crash(&victim, Loss::AllBut(rng.pick(&[0, 50, 100])));
    world.start(&victim);

    eventually(|| {
        let held = replicas(world).iter().map(Stream::messages).collect::<Result<Vec<_>, _>>()?;
        let is_whole = held.len() == 3 && held[0].len() == usize::from(COMMON + MISSED);
        require(is_whole && held.iter().all(|one| *one == held[0]), "the replicas differ after a catch-up")
    })
    .await
}

/// Has the leader append blocks that reach no other replica, and kills it. Returns it and its last index.
async fn diverge(world: &Arc<World>, client: &Client) -> Result<(Arc<Host>, Option<u64>), String> {
    let host = leader(world).await?;
    let process = host.process().ok_or("the leader has ended")?;
    let _partition = world.isolate(|any| any.ip == host.ip);
    client.connect_to(&process);
    for _ in 0..UNCOMMITTED {
        client.publish(STREAM, "", "", b"never committed");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    let last_index = process.stream(STREAM).and_then(|stream| stream.replica.group().status().last_index);
    world.crash(&host, Loss::AllBut(0));
    client.disconnect();
    Ok((host, last_index))
}

/// Publishes each message once, in a block of its own.
async fn publish(client: &Client, numbers: Range<u8>) {
    for number in numbers {
        client.store(STREAM, &number.to_string(), &vec![number; MESSAGE_BYTES], REQUEST_TIMEOUT).await;
    }
}

async fn leader(world: &World) -> Result<Arc<Host>, String> {
    eventually(|| {
        let leader = replicas(world).into_iter().find(Stream::leads).ok_or("the stream has no leader")?;
        Ok(Arc::clone(&leader.process.host))
    })
    .await
}

fn replicas(world: &World) -> Vec<Stream> {
    world.replicas(Site::East, STREAM)
}

fn require(holds: bool, otherwise: &str) -> Result<(), String> {
    if holds { Ok(()) } else { Err(otherwise.to_owned()) }
}
