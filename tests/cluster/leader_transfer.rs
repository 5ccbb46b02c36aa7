//! Publishes while a stream changes its leader. A planned change causes no error, loss, duplicate or
//! reordering, even for publishers that use no message ids and never retry. After a crash every publish gets
//! a response.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use async_nats::Client;
use levee_tests::client::{api_ok, holders, lead, leader, read_all, replicas_current};
use levee_tests::cluster::Cluster;
use levee_tests::raw::{Frame, Message, Raw};
use levee_tests::wait::{PATIENCE, wait_until};
use serde_json::{Value, json};
use tokio::task::JoinHandle;

/// The most outstanding acks per publisher.
const WINDOW: u64 = 50;
const OUTCOME_UNKNOWN: u64 = 60002;

/// Pipelining publishers, one per node, like an object store client: no ids and no retries. Every other
/// message has no reply subject.
pub(crate) struct Publishers {
    tasks: Vec<(usize, JoinHandle<Result<u64>>)>,
    acks: Vec<Arc<AtomicU64>>,
    stop: Arc<AtomicBool>,
}

impl Publishers {
    pub(crate) async fn start(cluster: &Cluster, nodes: impl IntoIterator<Item = usize>) -> Result<Self> {
        let mut publishers = Self { tasks: Vec::new(), acks: Vec::new(), stop: Arc::default() };
        for node in nodes {
            let (raw, acks) = (connect(cluster, node).await?, Arc::default());
            let task = tokio::spawn(publish(raw, node, Arc::clone(&acks), Arc::clone(&publishers.stop)));
            publishers.tasks.push((node, task));
            publishers.acks.push(acks);
        }
        publishers.progress().await?;
        Ok(publishers)
    }

    /// Waits until each publisher has an ack for a message that it sends after this call, or has failed.
    pub(crate) async fn progress(&self) -> Result<()> {
        for (acks, (_, task)) in self.acks.iter().zip(&self.tasks) {
            let wanted = acks.load(Ordering::SeqCst) + WINDOW + 2;
            let has_progressed =
                async || Ok((task.is_finished() || acks.load(Ordering::SeqCst) >= wanted).then_some(()));
            wait_until("publishers make progress", PATIENCE, has_progressed).await?;
        }
        Ok(())
    }

    /// Stops them, and checks that stream S holds each one's messages once and in order.
    pub(crate) async fn check(self, client: &Client) -> Result<()> {
        self.progress().await?;
        self.stop.store(true, Ordering::SeqCst);
        let mut sent = BTreeMap::new();
        for (node, task) in self.tasks {
            sent.insert(
                format!("s.{node}"),
                task.await?.with_context(|| format!("publisher on node {node}"))?,
            );
        }
        let mut stored: BTreeMap<String, u64> = BTreeMap::new();
        for message in read_all(client, "S").await? {
            let count = stored.entry(message.subject.clone()).or_default();
            *count += 1;
            ensure!(message.body == count.to_string(), "expected number {count}: {message:?}");
        }
        ensure!(stored == sent, "stored {stored:?} of {sent:?}");
        Ok(())
    }
}

/// Returns how many messages it sent.
async fn publish(mut raw: Raw, node: usize, acks: Arc<AtomicU64>, stop: Arc<AtomicBool>) -> Result<u64> {
    let (subject, inbox) = (format!("s.{node}"), format!("acks.{node}.all"));
    let mut pairs = 0;
    loop {
        raw.publish(&subject, "", "", &(2 * pairs + 1).to_string()).await?;
        raw.publish(&subject, &inbox, "", &(2 * pairs + 2).to_string()).await?;
        pairs += 1;
        let is_last = stop.load(Ordering::SeqCst);
        while pairs - acks.load(Ordering::SeqCst) > if is_last { 0 } else { WINDOW } {
            let answer = raw.next_message(PATIENCE).await?;
            let ack = body(&answer);
            ensure!(ack["seq"].as_u64() > Some(0) && ack["duplicate"] != true, "{answer:?}");
            acks.fetch_add(1, Ordering::SeqCst);
        }
        if is_last {
            return Ok(2 * pairs);
        }
        // Limits what has to be read back.
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

/// A client that receives `acks.<node>.*`.
async fn connect(cluster: &Cluster, node: usize) -> Result<Raw> {
    let mut raw = Raw::connect(cluster.node(node).address()).await?;
    raw.hello(&json!({})).await?;
    raw.send(format!("SUB acks.{node}.* 1\r\n").as_bytes()).await?;
    Ok(raw)
}

fn body(message: &Message) -> Value {
    serde_json::from_str(&message.payload).unwrap_or_default()
}

/// Three nodes with stream S, and the index of its leader.
async fn with_stream(mut config: Value) -> Result<(Cluster, usize)> {
    let cluster = Cluster::three().await?;
    let client = cluster.client(0).await?;
    (config["name"], config["subjects"]) = (json!("S"), json!(["s.*"]));
    api_ok(&client, "STREAM.CREATE.S", &config).await?;
    if config["num_replicas"] == 3 {
        replicas_current(&client, "S", 3).await?;
    }
    let leading = cluster.index_of(&leader(&client, "S").await?)?;
    Ok((cluster, leading))
}

async fn step_down_under_load(cluster: &Cluster, leading: usize) -> Result<Client> {
    let client = cluster.client(0).await?;
    let publishers = Publishers::start(cluster, 0..3).await?;

    for round in 1..=4 {
        lead(&client, "S", cluster.node((leading + round) % 3).name()).await?;
        publishers.progress().await?;
    }

    publishers.check(&client).await?;
    ensure!(cluster.nodes().iter().all(|node| !node.log().contains("panicked")));
    Ok(client)
}

#[tokio::test]
async fn step_downs_fail_no_publish() -> Result<()> {
    let (cluster, leading) = with_stream(json!({ "num_replicas": 3 })).await?;

    step_down_under_load(&cluster, leading).await.map(drop)
}

#[tokio::test]
async fn step_downs_lose_no_ack_and_no_copy_of_a_stream_that_republishes() -> Result<()> {
    let republish = json!({ "src": "s.>", "dest": "copy.>" });
    let (cluster, leading) = with_stream(json!({ "num_replicas": 3, "republish": republish })).await?;
    let copies = json!({ "name": "COPIES", "subjects": ["copy.>"] });
    api_ok(&cluster.client(0).await?, "STREAM.CREATE.COPIES", &copies).await?;

    let client = step_down_under_load(&cluster, leading).await?;

    wait_until("every message has one copy", PATIENCE, async || {
        let stored = api_ok(&client, "STREAM.INFO.S", &Value::Null).await?["state"]["messages"].take();
        let copied = api_ok(&client, "STREAM.INFO.COPIES", &Value::Null).await?["state"]["messages"].take();
        ensure!(copied == stored, "{copied} copies of {stored}");
        Ok(Some(()))
    })
    .await
}

#[tokio::test]
async fn stopping_the_leader_fails_no_publish() -> Result<()> {
    let (mut cluster, leading) = with_stream(json!({ "num_replicas": 3 })).await?;
    let client = cluster.client(cluster.other_than(leading)?).await?;
    let publishers = Publishers::start(&cluster, (0..3).filter(|node| *node != leading)).await?;

    cluster.stop(leading).await?;

    publishers.check(&client).await
}

#[tokio::test]
async fn lame_duck_mode_fails_no_publish() -> Result<()> {
    let (cluster, leading) = with_stream(json!({ "num_replicas": 3 })).await?;
    let client = cluster.client(cluster.other_than(leading)?).await?;
    let publishers = Publishers::start(&cluster, (0..3).filter(|node| *node != leading)).await?;

    cluster.lame_duck(leading)?;

    wait_until("another node leads", PATIENCE, async || {
        Ok((leader(&client, "S").await? != cluster.node(leading).name()).then_some(()))
    })
    .await?;
    publishers.check(&client).await
}

#[tokio::test]
async fn moving_a_stream_off_its_leader_fails_no_publish() -> Result<()> {
    let (cluster, _) = with_stream(json!({ "num_replicas": 1 })).await?;
    let client = cluster.client(0).await?;
    let publishers = Publishers::start(&cluster, 0..3).await?;

    for _ in 0..2 {
        let from = leader(&client, "S").await?;
        wait_until("the move begins", PATIENCE, async || {
            api_ok(&client, "ACCOUNT.STREAM.MOVE.$G.S", &json!({ "server": from })).await.map(Some)
        })
        .await?;
        let has_left = async || {
            Ok((leader(&client, "S").await? != from && !holders(&client, "S").await?.contains(&from))
                .then_some(()))
        };
        wait_until("the stream has moved", PATIENCE, has_left).await?;
        publishers.progress().await?;
    }

    publishers.check(&client).await
}

#[tokio::test]
async fn an_atomic_batch_that_spans_a_step_down_is_refused_as_a_whole() -> Result<()> {
    let (cluster, leading) = with_stream(json!({ "num_replicas": 3, "allow_atomic": true })).await?;
    let follower = cluster.other_than(leading)?;
    let (client, mut raw) = (cluster.client(follower).await?, connect(&cluster, follower).await?);
    let header = |seq: u64, more: &str| {
        format!("NATS/1.0\r\nNats-Batch-Id: b\r\nNats-Batch-Sequence: {seq}\r\n{more}\r\n")
    };
    raw.request("s.a", &header(1, ""), "1").await?;

    lead(&client, "S", cluster.node(follower).name()).await?;

    let commit = raw.request("s.a", &header(2, "Nats-Batch-Commit: 1\r\n"), "2").await?;
    ensure!(body(&commit)["error"]["err_code"] == 10176, "{commit:?}");
    ensure!(read_all(&client, "S").await?.is_empty());
    Ok(())
}

/// Loses the leader while two publishes are in flight to it, and publishes a third right afterwards.
async fn lose_leader(lose: impl FnOnce(&mut Cluster, usize) -> Result<()>) -> Result<()> {
    let (mut cluster, leading) = with_stream(json!({ "num_replicas": 3 })).await?;
    let node = cluster.other_than(leading)?;
    let mut raw = connect(&cluster, node).await?;
    let inbox = |name: &str| format!("acks.{node}.{name}");
    let id = |name: &str| format!("NATS/1.0\r\nNats-Msg-Id: {name}\r\n\r\n");
    cluster.pause(leading)?;
    raw.publish("s.a", &inbox("plain"), "", "plain").await?;
    raw.publish("s.a", &inbox("first"), &id("first"), "first").await?;
    raw.until_pong().await?;

    lose(&mut cluster, leading)?;
    raw.publish("s.a", &inbox("second"), &id("second"), "second").await?;

    let answers = raw.messages(3, Duration::ZERO).await?;
    let answers: BTreeMap<String, Value> =
        answers.iter().map(|answer| (answer.subject.clone(), body(answer))).collect();
    ensure!(answers[&inbox("plain")]["error"]["err_code"] == OUTCOME_UNKNOWN, "{answers:?}");
    ensure!(answers[&inbox("first")]["seq"] == 1 && answers[&inbox("second")]["seq"] == 2, "{answers:?}");
    Ok(())
}

#[tokio::test]
async fn after_a_crash_publishes_with_an_id_are_resent_and_others_fail_as_unknown() -> Result<()> {
    lose_leader(|cluster, leading| cluster.kill(leading).map(drop)).await
}

#[tokio::test]
async fn a_hung_leader_is_treated_like_a_crashed_one() -> Result<()> {
    lose_leader(|_, _| Ok(())).await
}

#[tokio::test]
async fn a_stream_without_a_quorum_answers_every_publish() -> Result<()> {
    let (mut cluster, leading) = with_stream(json!({ "num_replicas": 3 })).await?;
    let mut raw = connect(&cluster, leading).await?;
    let inbox = |name: &str| format!("acks.{leading}.{name}");
    let followers: Vec<usize> = (0..3).filter(|node| *node != leading).collect();
    cluster.kill_together(&followers, || ())?;

    raw.publish("s.a", &inbox("proposed"), "", "proposed").await?;
    let proposed = raw.next_message(PATIENCE).await?;
    ensure!(body(&proposed)["error"]["err_code"] == OUTCOME_UNKNOWN, "{proposed:?}");

    raw.publish("s.a", &inbox("held"), "", "held").await?;
    raw.publish("elsewhere", &inbox("uncaptured"), "", "").await?;
    for name in ["uncaptured", "held"] {
        let answer = raw.next_message(PATIENCE).await?;
        ensure!((answer.status(), &answer.subject) == ("503", &inbox(name)), "{answer:?}");
    }

    cluster.start(followers[0])?;
    let client = cluster.client(leading).await?;
    wait_until("a publish is stored again", PATIENCE, async || {
        Ok(body(&raw.request("s.a", "", "later").await?)["seq"].as_u64().filter(|seq| *seq > 0))
    })
    .await?;
    let stored = read_all(&client, "S").await?;
    ensure!(stored.iter().all(|message| message.body != "held"), "{stored:?}");
    Ok(())
}

#[tokio::test]
async fn a_publish_waits_for_the_election() -> Result<()> {
    let (mut cluster, leading) = with_stream(json!({ "num_replicas": 3 })).await?;
    let node = cluster.other_than(leading)?;
    let third = 3 - leading - node;
    let mut raw = connect(&cluster, node).await?;
    // No leader can be elected until it is resumed.
    cluster.pause(third)?;
    cluster.kill(leading)?;
    let name = cluster.node(leading).name();
    cluster
        .node(node)
        .logs("the crash is noticed", PATIENCE, &format!("'{name}' .* is disconnected"))
        .await?;

    raw.publish("s.a", &format!("acks.{node}.held"), "", "held").await?;
    let early = raw.until_pong().await?;
    cluster.resume(third)?;

    ensure!(!early.iter().any(|frame| matches!(frame, Frame::Message(_))), "{early:?}");
    let ack = raw.next_message(PATIENCE).await?;
    ensure!(body(&ack)["seq"] == 1, "{ack:?}");
    Ok(())
}
