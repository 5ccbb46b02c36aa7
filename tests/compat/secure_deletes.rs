//! What secure deletes in one stream add to the disk writes of a server whose other stream is busy.

use anyhow::{Context as _, Result, ensure};
use async_nats::Client;
use levee_tests::client::api_ok;
use levee_tests::cluster::Cluster;
use levee_tests::skip;
use levee_tests::wait::{PATIENCE, wait_until};
use serde_json::{Value, json};

use crate::pair::Pair;

const FRAME_BYTES: usize = 100_000;
const FRAMES_PER_ROUND: usize = 300;
const ROUNDS: usize = 3;

/// The bytes that the server has written to the disk.
fn written(cluster: &Cluster) -> Result<u64> {
    let io = std::fs::read_to_string(format!("/proc/{}/io", cluster.node(0).pid().context("it has ended")?))?;
    Ok(io.lines().find_map(|line| line.strip_prefix("write_bytes: ")).context("no write_bytes")?.parse()?)
}

async fn publish(client: &Client, stream: &'static str, payload: &[u8]) -> Result<Value> {
    let ack: Value = serde_json::from_slice(&client.request(stream, payload.to_vec().into()).await?.payload)?;
    ensure!(ack.get("error").is_none(), "{ack}");
    Ok(ack["seq"].clone())
}

/// The bytes that the server writes for some rounds of frames, each of which ends with the delete of a lock.
async fn cost(cluster: &Cluster, client: &Client, no_erase: bool) -> Result<u64> {
    let frame: Vec<u8> = (0..FRAME_BYTES).map(|_| rand::random()).collect();
    let wipes = || cluster.node(0).log().matches("overwrote securely deleted messages").count();
    let before = written(cluster)?;
    for _ in 0..ROUNDS {
        let (seq, wipes_before) = (publish(client, "LOCKS", b"holder").await?, wipes());
        for _ in 0..FRAMES_PER_ROUND {
            publish(client, "FRAMES", &frame).await?;
        }
        api_ok(client, "STREAM.MSG.DELETE.LOCKS", &json!({ "seq": seq, "no_erase": no_erase })).await?;
        if !no_erase && cluster.program().is_levee() {
            let is_wiped = async || Ok((wipes() > wipes_before).then_some(()));
            wait_until("the lock is overwritten", PATIENCE, is_wiped).await?;
        }
    }
    Ok(written(cluster)? - before)
}

/// The bytes written with plain deletes, and with secure ones.
async fn costs(cluster: &Cluster) -> Result<(u64, u64)> {
    let client = cluster.client(0).await?;
    api_ok(&client, "STREAM.CREATE.LOCKS", &json!({ "name": "LOCKS" })).await?;
    api_ok(&client, "STREAM.CREATE.FRAMES", &json!({ "name": "FRAMES", "max_bytes": 10 << 20 })).await?;
    // The first rounds also create the files that are reused later.
    cost(cluster, &client, true).await?;
    Ok((cost(cluster, &client, true).await?, cost(cluster, &client, false).await?))
}

#[tokio::test]
async fn secure_deletes_add_little_to_the_disk_writes_of_other_streams() -> Result<()> {
    let test = "secure_deletes_add_little_to_the_disk_writes_of_other_streams";
    let Some(pair) = Pair::start(test, "").await? else { return Ok(()) };

    for cluster in [&pair.reference, &pair.subject] {
        let (plain, secure) = costs(cluster).await?;

        if plain == 0 {
            return skip::missing(test, "the temporary directory is not on a disk");
        }
        println!("{plain} bytes with plain deletes, and {secure} with secure ones");
        // How many blocks are written twice depends on the timing, with either kind of delete.
        ensure!(secure < plain + plain / 2, "{secure} bytes instead of {plain}");
    }
    Ok(())
}
