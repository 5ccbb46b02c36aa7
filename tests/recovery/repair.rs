//! Corrupt messages in the value log are repaired in place, or reported and skipped if no good copy exists.

use std::path::PathBuf;
use std::process::Output;

use anyhow::{Context as _, Result, ensure};
use async_nats::Client;
use levee_tests::archive::backup;
use levee_tests::checker::Stored;
use levee_tests::client::{api, api_ok, lead, read_all, read_replica, replicas_current};
use levee_tests::cluster::{Cluster, Node};
use levee_tests::disk::{files, flip, truncate};
use levee_tests::program::Program;
use levee_tests::raw::Raw;
use levee_tests::skip;
use levee_tests::wait::{PATIENCE, wait_until};
use serde_json::{Value, json};

const MESSAGES: u64 = 20;

fn is_skipped(test: &str) -> Result<bool> {
    let is_other = !Program::subject()?.is_levee();
    if is_other {
        skip::not_claimed(test, "about Levee's own files");
    }
    Ok(is_other)
}

/// Too small for a block summary. Two are enough to be moved to the value log.
fn payload(number: u64) -> String {
    format!("<message {number:04}>{}", "x".repeat(20 << 10))
}

/// Creates the stream `HURT` and fills it. Then stops all servers, which empties their caches.
async fn fill_and_stop(cluster: &mut Cluster, mut config: Value) -> Result<()> {
    let (client, replicas) = (cluster.client(0).await?, cluster.nodes().len());
    config["name"] = "HURT".into();
    config["subjects"] = json!(["hurt.*"]);
    config["num_replicas"] = replicas.into();
    api_ok(&client, "STREAM.CREATE.HURT", &config).await?;
    for number in 1..=MESSAGES {
        publish(&client, number).await?;
    }
    if replicas > 1 {
        replicas_current(&client, "HURT", replicas).await?;
    }
    for node in cluster.nodes() {
        wait_until("the messages are in the value log", PATIENCE, async || {
            (1..MESSAGES).try_for_each(|number| locate(node, number).map(drop)).map(Some)
        })
        .await?;
    }
    for index in 0..replicas {
        cluster.stop(index).await?;
    }
    Ok(())
}

async fn publish(client: &Client, number: u64) -> Result<()> {
    let ack = client.request(format!("hurt.{}", number % 3), payload(number).into()).await?;
    let ack: Value = serde_json::from_slice(&ack.payload)?;
    ensure!(ack["seq"] == number, "{ack}");
    Ok(())
}

/// Starts all servers and waits for the stream. Their health is not awaited, because corruption impairs it.
async fn start(cluster: &mut Cluster) -> Result<Client> {
    (0..cluster.nodes().len()).try_for_each(|index| cluster.start(index))?;
    wait_until("the stream has a leader", PATIENCE, async || {
        let client = cluster.client(0).await?;
        api_ok(&client, "CONSUMER.NAMES.HURT", &json!({})).await?;
        Ok(Some(client))
    })
    .await
}

/// The file and offset of a message.
fn locate(node: &Node, number: u64) -> Result<(PathBuf, u64)> {
    let marker = payload(number).into_bytes();
    let find = |(file, _): (PathBuf, u64)| {
        let offset = std::fs::read(&file).ok()?.windows(14).position(|bytes| *bytes == marker[..14])?;
        Some((file, offset as u64))
    };
    files(&node.store().join("jetstream/values"))?
        .into_iter()
        .find_map(find)
        .context("the message is in no file")
}

fn corrupt(node: &Node, number: u64) -> Result<()> {
    let (file, offset) = locate(node, number)?;
    flip(&file, offset + 100, 0)
}

fn assert_messages(read: Vec<Stored>, expected: impl Iterator<Item = u64>) {
    let read: Vec<_> = read.iter().map(|message| (message.seq, message.body.clone())).collect();
    let expected: Vec<_> = expected.map(|number| (number, payload(number))).collect();
    assert!(read == expected, "{:?}", read.iter().map(|(seq, _)| seq).collect::<Vec<_>>());
}

async fn get(client: &Client, seq: u64) -> Result<Value> {
    api(client, "STREAM.MSG.GET.HURT", &json!({ "seq": seq })).await
}

/// Creates the consumer `C`, and a connection for [`pull`].
async fn consumer(cluster: &Cluster, client: &Client) -> Result<Raw> {
    let consumer = json!({ "stream_name": "HURT", "config": { "durable_name": "C", "ack_policy": "none" } });
    api_ok(client, "CONSUMER.CREATE.HURT.C", &consumer).await?;
    let mut raw = Raw::connect(cluster.node(1).address()).await?;
    raw.hello(&json!({})).await?;
    raw.send(b"SUB pulled 1\r\n").await?;
    raw.until_pong().await?;
    Ok(raw)
}

/// Sends one pull request, which must first yield these messages.
async fn pull(raw: &mut Raw, expected: impl Iterator<Item = u64>) -> Result<()> {
    raw.publish("$JS.API.CONSUMER.MSG.NEXT.HURT.C", "pulled", "", r#"{"batch":100}"#).await?;
    for number in expected {
        let message = raw.next_message(PATIENCE).await?;
        ensure!(message.payload == payload(number), "in place of message {number}: {}", message.header);
    }
    Ok(())
}

async fn levee_skip(cluster: &Cluster, flags: &[&str]) -> Result<Output> {
    let mut command = tokio::process::Command::new(cluster.program().path());
    command.args(["skip", "HURT", "--server", &cluster.node(0).url()]).args(flags);
    let output = command.stdin(std::process::Stdio::null()).output().await?;
    println!(
        "levee skip {flags:?}\n{}{}",
        String::from_utf8_lossy(&output.stdout),
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(output)
}

/// Waits until `levee skip` lists exactly these ranges.
async fn until_lost(cluster: &Cluster, lost: &Value, stopped: bool) -> Result<()> {
    wait_until("the lost messages are listed", PATIENCE, async || {
        let listed: Value =
            serde_json::from_slice(&levee_skip(cluster, &["--dry-run", "--json"]).await?.stdout)?;
        ensure!(listed == json!({ "lost": lost, "stopped": stopped, "skipped": false }), "{listed}");
        Ok(Some(()))
    })
    .await
}

#[tokio::test]
async fn readers_of_a_leader_with_corrupt_messages_get_no_error() -> Result<()> {
    if is_skipped("readers_of_a_leader_with_corrupt_messages_get_no_error")? {
        return Ok(());
    }
    let mut cluster = Cluster::three().await?;
    fill_and_stop(&mut cluster, json!({ "allow_direct": true })).await?;
    let client = start(&mut cluster).await?;
    cluster.ready().await?;
    let leader = cluster.node(0);
    lead(&client, "HURT", leader.name()).await?;
    let repaired = async |seq: u64| {
        let line = format!("stream 'HURT': repaired sequence {seq} from server ");
        leader.logs("the repair is logged", PATIENCE, &line).await
    };

    corrupt(leader, 3)?;
    assert_eq!(get(&client, 3).await?["message"]["seq"], 3);
    repaired(3).await?;

    corrupt(leader, 6)?;
    let direct = client.request("$JS.API.DIRECT.GET.HURT", r#"{"seq":6}"#.into()).await?;
    assert!(direct.payload == payload(6), "{:?}", direct.description);
    repaired(6).await?;

    // Applying the removal reads the message's subject and size.
    corrupt(leader, 9)?;
    api_ok(&client, "STREAM.MSG.DELETE.HURT", &json!({ "seq": 9, "no_erase": true })).await?;

    corrupt(leader, 12)?;
    backup(&client, "HURT", &json!({})).await?;
    repaired(12).await?;

    // The backup has cached the blocks at which its slices begin and end, but not this one.
    corrupt(leader, 18)?;
    let mut raw = consumer(&cluster, &client).await?;
    pull(&mut raw, (1..=MESSAGES).filter(|seq| *seq != 9)).await?;
    repaired(18).await?;
    cluster.ready().await
}

#[tokio::test]
async fn different_damage_on_all_three_servers_is_repaired_in_place() -> Result<()> {
    if is_skipped("different_damage_on_all_three_servers_is_repaired_in_place")? {
        return Ok(());
    }
    let mut cluster = Cluster::three().await?;
    fill_and_stop(&mut cluster, json!({})).await?;
    std::fs::remove_dir_all(cluster.node(0).store().join("jetstream/values"))?;
    [2, 3, 7].into_iter().try_for_each(|number| corrupt(cluster.node(1), number))?;
    let (file, offset) = locate(cluster.node(2), 11)?;
    truncate(&file, file.metadata()?.len() - offset)?;

    let client = start(&mut cluster).await?;

    for node in cluster.nodes() {
        // The second server may have purged its log, and then finds its corruption only when it is read.
        cluster_is_healthy(&cluster).await?;
        assert_messages(read_replica(&client, "HURT", node.name()).await?, 1..=MESSAGES);
        ensure!(
            node.log().contains("stream 'HURT': repaired sequence")
                && !node.log().contains("a snapshot replaced")
        );
    }
    publish(&client, MESSAGES + 1).await
}

async fn cluster_is_healthy(cluster: &Cluster) -> Result<()> {
    for node in cluster.nodes() {
        wait_until("the server is healthy", PATIENCE, async || {
            let health = node.monitoring("/healthz").await?;
            ensure!(health["status"] == "ok", "{health}");
            Ok(Some(()))
        })
        .await?;
    }
    Ok(())
}

#[tokio::test]
async fn messages_without_a_good_copy_are_named_and_can_be_skipped() -> Result<()> {
    if is_skipped("messages_without_a_good_copy_are_named_and_can_be_skipped")? {
        return Ok(());
    }
    let mut cluster = Cluster::three().await?;
    fill_and_stop(&mut cluster, json!({ "allow_direct": true, "deny_delete": true })).await?;
    for node in cluster.nodes() {
        [5, 6, 12].into_iter().try_for_each(|number| corrupt(node, number))?;
    }
    let client = start(&mut cluster).await?;
    let reason = "corruption in sequence 5, and no replica has a good copy; see `levee skip`";

    let error = wait_until("the get fails for good", PATIENCE, async || {
        let error = get(&client, 5).await?["error"].take();
        Ok((error["code"] != 503).then_some(error))
    })
    .await?;
    assert_eq!(error, json!({ "code": 500, "err_code": 60075, "description": reason }));
    for seq in [6, 12] {
        ensure!(get(&client, seq).await?["error"].is_object());
    }
    until_lost(&cluster, &json!([{ "first": 5, "last": 6 }, { "first": 12, "last": 12 }]), false).await?;
    let direct = client.request("$JS.API.DIRECT.GET.HURT", r#"{"seq":5}"#.into()).await?;
    assert_eq!(direct.description.as_deref(), Some(reason));
    assert_eq!(get(&client, 7).await?["message"]["seq"], 7);

    let mut raw = consumer(&cluster, &client).await?;
    pull(&mut raw, 1..=4).await?;
    let status = raw.next_message(PATIENCE).await?;
    ensure!(status.status().starts_with("409") && status.header.contains(reason), "{}", status.header);

    ensure!(!levee_skip(&cluster, &[]).await?.status.success(), "it must ask first");
    let intact = json!({ "confirmed": [{ "first": 1, "last": 6 }] });
    assert_eq!(api(&client, "LEVEE.SKIP.HURT", &intact).await?["error"]["err_code"], 60076);
    ensure!(levee_skip(&cluster, &["--yes"]).await?.status.success());

    let remaining = || (1..=MESSAGES).filter(|seq| ![5, 6, 12].contains(seq));
    pull(&mut raw, remaining().skip(4)).await?;
    cluster_is_healthy(&cluster).await?;
    for node in cluster.nodes() {
        assert_messages(read_replica(&client, "HURT", node.name()).await?, remaining());
    }
    Ok(())
}

#[tokio::test]
async fn a_stream_that_stops_on_a_lost_message_resumes_once_that_is_skipped() -> Result<()> {
    if is_skipped("a_stream_that_stops_on_a_lost_message_resumes_once_that_is_skipped")? {
        return Ok(());
    }
    let mut cluster = Cluster::one().await?;
    fill_and_stop(&mut cluster, json!({ "max_msgs": MESSAGES })).await?;
    corrupt(cluster.node(0), 1)?;
    let client = start(&mut cluster).await?;
    let lost = json!([{ "first": 1, "last": 1 }]);

    // The limit must remove the lost message, whose subject and size are unknown.
    client.publish("hurt.0", payload(MESSAGES + 1).into()).await?;

    until_lost(&cluster, &lost, true).await?;
    api_ok(&client, "STREAM.CREATE.OTHER", &json!({ "name": "OTHER", "subjects": ["other"] })).await?;
    assert!(!client.request("other", "goes on".into()).await?.payload.starts_with(b"{\"error"));
    cluster.kill(0)?;
    cluster.start(0)?;
    until_lost(&cluster, &lost, true).await?;
    ensure!(levee_skip(&cluster, &["--yes"]).await?.status.success());
    // Before a checkpoint, so that the replay has to repeat the removal.
    cluster.kill(0)?;
    let client = start(&mut cluster).await?;
    publish(&client, MESSAGES + 2).await?;
    assert_messages(read_all(&client, "HURT").await?, 3..=MESSAGES + 2);
    cluster_is_healthy(&cluster).await
}
