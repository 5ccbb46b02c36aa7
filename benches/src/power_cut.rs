//! How many acknowledged messages are gone after all servers lose power at once.

use std::collections::HashSet;
use std::fs::File;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use async_nats::Client;
use levee_tests::client::{api, api_ok, read_left};
use levee_tests::cluster::Cluster;
use levee_tests::power::Disk;
use levee_tests::wait::{PATIENCE, wait_until};
use serde_json::{Value, json};
use tokio::time::{MissedTickBehavior, interval};

use crate::impairments::{disks, setup_on};
use crate::servers::{Binaries, Side};
use crate::setup::STREAM;

/// The least time between two publishes.
const PACE: Duration = Duration::from_millis(10);
/// Linux writes unsynced data back at this age by default. A machine that waits longer would overstate the loss, so the
/// benchmark does it itself.
const WRITE_BACK: Duration = Duration::from_secs(30);
const PAYLOAD_BYTES: usize = 128;
const STREAM_NOT_FOUND: u64 = 10059;

/// What one cut took.
#[derive(Clone, Copy, Debug)]
pub struct Outcome {
    /// The messages that got a PubAck before the cut.
    pub acknowledged: usize,
    /// Those of them that the stream lacks after the restart.
    pub lost: usize,
    /// How long before the cut the oldest of these was acknowledged.
    pub oldest_lost: Option<Duration>,
    /// Whether the stream itself no longer exists.
    pub is_stream_gone: bool,
}

/// Publishes to a new stream on new servers for `length`, cuts their power right after a PubAck, and restarts them.
pub async fn measure(binaries: &Binaries, side: Side, nodes: usize, length: Duration) -> Result<Outcome> {
    let mut disks = disks(nodes)?;
    let mut cluster = Cluster::with(setup_on(&disks, binaries, side)?).await?;
    let client = cluster.client(0).await?;
    api_ok(&client, &format!("STREAM.CREATE.{STREAM}"), &json!({ "name": STREAM, "num_replicas": nodes }))
        .await?;
    let acknowledged = publish_for(&client, &disks, length).await?;

    let cut = Instant::now();
    let cuts = disks.iter().try_for_each(Disk::cut_unflushed);
    // A server that waits for its disk cannot exit, so the disks are released even if a cut failed.
    cluster.kill_all(|| disks.iter().for_each(Disk::release))?;
    cuts?;
    drop(client);
    disks.iter_mut().try_for_each(Disk::restore)?;
    (0..nodes).try_for_each(|node| cluster.start(node))?;
    cluster.ready().await?;

    let stored = read_back(&cluster.client(0).await?).await?;
    cluster.end_quietly()?;
    let is_kept = |payload: &String| stored.as_ref().is_some_and(|stored| stored.contains(payload));
    let lost: Vec<_> = acknowledged.iter().filter(|(payload, _)| !is_kept(payload)).collect();
    Ok(Outcome {
        acknowledged: acknowledged.len(),
        lost: lost.len(),
        oldest_lost: lost.first().map(|(_, at)| cut - *at),
        is_stream_gone: stored.is_none(),
    })
}

/// Returns each payload with the time of its PubAck.
async fn publish_for(client: &Client, disks: &[Disk], length: Duration) -> Result<Vec<(String, Instant)>> {
    let (began, mut due, mut acknowledged) = (Instant::now(), interval(PACE), Vec::new());
    due.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut next_write_back = WRITE_BACK;
    while began.elapsed() < length {
        if began.elapsed() >= next_write_back {
            next_write_back += WRITE_BACK;
            for disk in disks {
                rustix::fs::syncfs(File::open(disk.path())?).context("syncfs")?;
            }
        }
        due.tick().await;
        let payload = format!("{:0PAYLOAD_BYTES$}", acknowledged.len());
        store(client, &payload).await?;
        acknowledged.push((payload, Instant::now()));
    }
    Ok(acknowledged)
}

/// Publishes until an attempt is acknowledged.
async fn store(client: &Client, payload: &str) -> Result<()> {
    let jetstream = async_nats::jetstream::new(client.clone());
    wait_until("a message is acknowledged", PATIENCE, async || {
        jetstream.publish(STREAM, payload.to_owned().into()).await?.await?;
        Ok(Some(()))
    })
    .await
}

/// The stream's payloads, or `None` if it does not exist.
async fn read_back(client: &Client) -> Result<Option<HashSet<String>>> {
    // Once a new message is acknowledged, the leader has applied all that it recovered.
    if let Err(error) = store(client, "after the restart").await {
        let info = api(client, &format!("STREAM.INFO.{STREAM}"), &Value::Null).await?;
        return if info["error"]["err_code"] == STREAM_NOT_FOUND { Ok(None) } else { Err(error) };
    }
    let (messages, _) =
        wait_until("the stream is read", PATIENCE, async || read_left(client, STREAM).await.map(Some))
            .await?;
    Ok(Some(messages.into_iter().map(|message| message.body).collect()))
}
