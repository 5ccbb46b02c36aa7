//! Message gets: during leader changes, from a deposed leader, and beyond a client's pending limit.

use std::cell::Cell;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use async_nats::{RequestErrorKind, jetstream};
use futures::StreamExt as _;
use futures::future::{try_join, try_join_all};
use levee_tests::client::{api_ok, lead, leader, replicas_current};
use levee_tests::cluster::{Cluster, Setup};
use levee_tests::raw::Raw;
use levee_tests::skip;
use levee_tests::wait::{PATIENCE, wait_until};
use serde_json::json;
use tokio::time::timeout;

const GET: &str = "$JS.API.DIRECT.GET.KEYS.key.a";

/// Reads the value repeatedly until `is_over` is set. Every get must return it.
async fn read(client: async_nats::Client, is_over: &Cell<bool>) -> Result<()> {
    while !is_over.get() {
        let answer = client.request(GET, "".into()).await.context("a direct get")?;
        ensure!(answer.payload == "value", "{answer:?}");
    }
    Ok(())
}

#[tokio::test]
async fn direct_gets_are_answered_while_the_leader_changes() -> Result<()> {
    let cluster = Cluster::three().await?;
    let client = cluster.client(0).await?;
    let stream = json!({ "name": "KEYS", "subjects": ["key.*"], "num_replicas": 3, "allow_direct": true });
    api_ok(&client, "STREAM.CREATE.KEYS", &stream).await?;
    jetstream::new(client.clone()).publish("key.a", "value".into()).await?.await?;

    // Readers on every node: the old leader, the new leader and the other follower.
    let is_over = Cell::new(false);
    let mut readers = Vec::new();
    for reader in 0..12 {
        readers.push(read(cluster.client(reader % 3).await?, &is_over));
    }
    let changes = async {
        for round in 0..6 {
            lead(&client, "KEYS", cluster.node(round % 3).name()).await?;
        }
        is_over.set(true);
        anyhow::Ok(())
    };

    try_join(changes, try_join_all(readers)).await?;
    Ok(())
}

#[tokio::test]
async fn a_leader_that_was_paused_and_deposed_serves_no_stale_read() -> Result<()> {
    let cluster = Cluster::three().await?;
    if !cluster.program().is_levee() {
        skip::not_claimed("linearizable gets", "nats-server lets any replica answer");
        return Ok(());
    }
    let client = cluster.client(1).await?;
    let stream = json!({ "name": "KEYS", "subjects": ["key.*"], "num_replicas": 3, "allow_direct": true });
    api_ok(&client, "STREAM.CREATE.KEYS", &stream).await?;
    let js = jetstream::new(client.clone());
    js.publish("key.a", "old".into()).await?.await?;
    replicas_current(&client, "KEYS", 3).await?;
    lead(&client, "KEYS", cluster.node(0).name()).await?;
    let gets = [
        (GET, ""),
        ("$JS.API.DIRECT.GET.KEYS", r#"{"multi_last":["key.*"]}"#),
        ("$JS.API.DIRECT.GET.KEYS", r#"{"seq":2,"next_by_subj":"key.a","batch":1}"#),
        ("$JS.API.STREAM.MSG.GET.KEYS", r#"{"last_by_subj":"key.a"}"#),
    ];
    // One connection each, so that all requests are queued when the node resumes.
    let mut readers = Vec::new();
    for number in 0..gets.len() {
        let mut raw = Raw::connect(cluster.node(0).address()).await?;
        raw.hello(&json!({})).await?;
        raw.send(format!("SUB reader.{number} 1\r\n").as_bytes()).await?;
        raw.until_pong().await?;
        readers.push(raw);
    }

    cluster.pause(0)?;
    wait_until("another leader stores a new value", PATIENCE, async || {
        let publish = async { anyhow::Ok(js.publish("key.a", "new".into()).await?.await?) };
        Ok(Some(timeout(Duration::from_millis(500), publish).await??))
    })
    .await?;
    for (number, (raw, (subject, request))) in readers.iter_mut().zip(gets).enumerate() {
        raw.publish(subject, &format!("reader.{number}"), "", request).await?;
    }
    cluster.resume(0)?;

    for (raw, (subject, request)) in readers.iter_mut().zip(gets) {
        let answer = raw.next_message(PATIENCE).await?;
        let is_new = answer.payload == "new" || answer.payload.contains(r#""data":"bmV3""#);
        // A busy machine may take longer to find the new leader than a request waits.
        let is_retryable = answer.status() == "503" || answer.payload.contains(r#""code":503"#);
        ensure!(is_new || is_retryable, "{subject} {request}: {answer:?}");
    }
    Ok(())
}

#[tokio::test]
async fn a_leader_reads_with_either_follower_and_refuses_without_a_quorum() -> Result<()> {
    let cluster = Cluster::three().await?;
    if !cluster.program().is_levee() {
        skip::not_claimed("linearizable gets", "nats-server lets any replica answer");
        return Ok(());
    }
    let client = cluster.client(0).await?;
    let stream = json!({ "name": "KEYS", "subjects": ["key.*"], "num_replicas": 3, "allow_direct": true });
    api_ok(&client, "STREAM.CREATE.KEYS", &stream).await?;
    jetstream::new(client.clone()).publish("key.a", "value".into()).await?.await?;
    replicas_current(&client, "KEYS", 3).await?;
    lead(&client, "KEYS", cluster.node(0).name()).await?;

    for follower in [1, 2] {
        cluster.pause(follower)?;
        for _ in 0..3 {
            assert_eq!(client.request(GET, "".into()).await?.payload, "value");
        }
        cluster.resume(follower)?;
    }

    cluster.pause(1)?;
    cluster.pause(2)?;
    let answer = client.request(GET, "".into()).await;
    ensure!(answer.as_ref().is_err_and(|error| error.kind() == RequestErrorKind::NoResponders), "{answer:?}");
    Ok(())
}

#[tokio::test]
async fn pipelined_gets_are_all_answered_in_order() -> Result<()> {
    // Enough for the leader to apply backpressure.
    const GETS: u64 = 5000;
    let cluster = Cluster::three().await?;
    let client = cluster.client(0).await?;
    let stream = json!({ "name": "KEYS", "subjects": ["key.*"], "num_replicas": 3, "allow_direct": true });
    api_ok(&client, "STREAM.CREATE.KEYS", &stream).await?;
    let js = jetstream::new(client.clone());
    for value in 0..7 {
        js.publish("key.a", value.to_string().into()).await?.await?;
    }
    replicas_current(&client, "KEYS", 3).await?;
    lead(&client, "KEYS", cluster.node(0).name()).await?;
    if !cluster.program().is_levee() {
        skip::not_claimed("gets in order", "nats-server spreads them over the replicas");
        return Ok(());
    }

    replicas_current(&client, "KEYS", 3).await?;

    for (client, reader) in [(client, "leader"), (cluster.client(1).await?, "follower")] {
        let mut answers = client.subscribe(reader).await?;
        for number in 0..GETS {
            let request = json!({ "seq": number % 7 + 1 }).to_string();
            client.publish_with_reply("$JS.API.DIRECT.GET.KEYS", reader, request.into()).await?;
        }

        for number in 0..GETS {
            let answer = timeout(PATIENCE, answers.next()).await?.context("the subscription ended")?;
            assert_eq!(answer.payload, (number % 7).to_string(), "get {number} on the {reader}");
        }
    }
    Ok(())
}

#[tokio::test]
async fn a_batch_ends_at_max_pending_and_keeps_its_client_connected() -> Result<()> {
    const MESSAGE_BYTES: usize = 64 << 10;
    let extra = "max_pending: 4MB".to_owned();
    let cluster = Cluster::with(Setup { extra, ..Setup::default() }).await?;
    let client = cluster.client(0).await?;
    api_ok(&client, "STREAM.CREATE.LARGE", &json!({ "name": "LARGE", "allow_direct": true })).await?;
    let js = jetstream::new(client);
    for _ in 0..100 {
        js.publish("LARGE", vec![b'x'; MESSAGE_BYTES].into()).await?.await?;
    }

    let mut raw = Raw::connect(cluster.node(0).address()).await?;
    raw.hello(&json!({})).await?;
    raw.send(b"SUB batch 1\r\n").await?;
    let request = r#"{"seq":1,"next_by_subj":"LARGE","batch":100}"#;
    raw.publish("$JS.API.DIRECT.GET.LARGE", "batch", "", request).await?;
    let mut messages = 0;
    while raw.next_message(PATIENCE).await?.status().is_empty() {
        messages += 1;
    }

    ensure!((1..=64).contains(&messages), "{messages} messages of {MESSAGE_BYTES} bytes");
    raw.until_pong().await.context("the client is still connected")?;
    Ok(())
}

#[tokio::test]
async fn messages_that_expired_while_the_server_was_down_are_not_served_after_the_start() -> Result<()> {
    const MAX_AGE: Duration = Duration::from_secs(2);
    let mut cluster = Cluster::one().await?;
    let client = cluster.client(0).await?;
    let stream =
        json!({ "name": "KEYS", "subjects": ["key.*"], "allow_direct": true, "max_age": MAX_AGE.as_nanos() });
    api_ok(&client, "STREAM.CREATE.KEYS", &stream).await?;
    let consumer =
        json!({ "stream_name": "KEYS", "config": { "durable_name": "C", "ack_policy": "explicit" } });
    api_ok(&client, "CONSUMER.CREATE.KEYS.C", &consumer).await?;
    jetstream::new(client).publish("key.a", "value".into()).await?.await?;
    cluster.stop(0).await?;
    tokio::time::sleep(MAX_AGE).await;

    cluster.start(0)?;
    let mut raw = loop {
        // Polls quickly, to read before the first tick.
        match Raw::connect(cluster.node(0).address()).await {
            Ok(raw) => break raw,
            Err(error) if cluster.is_over(0) => return Err(error),
            Err(_) => tokio::time::sleep(Duration::from_millis(1)).await,
        }
    };
    raw.hello(&json!({})).await?;

    let get = raw.request_json("$JS.API.STREAM.MSG.GET.KEYS", r#"{"last_by_subj":"key.a"}"#).await?;
    assert_eq!(get["error"]["code"], 404, "{get}");
    assert_eq!(raw.request(GET, "", "").await?.payload, "");
    let pull = raw.request("$JS.API.CONSUMER.MSG.NEXT.KEYS.C", "", r#"{"batch":1,"no_wait":true}"#).await?;
    assert_eq!(pull.payload, "");
    assert_eq!(raw.request_json("$JS.API.STREAM.INFO.KEYS", "").await?["state"]["messages"], 0);
    Ok(())
}

#[tokio::test]
async fn a_message_of_max_payload_is_readable_in_every_way_from_every_node() -> Result<()> {
    // In base64 it exceeds max_pending by more than socket buffers take.
    const MESSAGE_BYTES: usize = 24 << 20;
    let extra = format!("max_payload: {MESSAGE_BYTES}\nmax_pending: {MESSAGE_BYTES}");
    let cluster = Cluster::with(Setup { nodes: 3, extra, ..Setup::default() }).await?;
    if !cluster.program().is_levee() {
        skip::not_claimed("large messages", "nats-server disconnects their readers");
        return Ok(());
    }
    let client = cluster.client(0).await?;
    api_ok(
        &client,
        "STREAM.CREATE.LARGE",
        &json!({ "name": "LARGE", "allow_direct": true, "num_replicas": 1 }),
    )
    .await?;
    let leader = cluster.index_of(&leader(&client, "LARGE").await?)?;
    for _ in 0..2 {
        client.request("LARGE", vec![b'x'; MESSAGE_BYTES].into()).await?;
    }

    for node in [leader, cluster.other_than(leader)?] {
        let config = json!({ "stream_name": "LARGE", "config": { "durable_name": format!("C{node}") } });
        api_ok(&client, &format!("CONSUMER.CREATE.LARGE.C{node}"), &config).await?;
        let mut raw = Raw::connect(cluster.node(node).address()).await?;
        raw.hello(&json!({})).await?;
        raw.send(format!("SUB reader.{node} 1\r\n").as_bytes()).await?;
        let pull = format!("CONSUMER.MSG.NEXT.LARGE.C{node}");
        let reads = [
            ("STREAM.MSG.GET.LARGE", r#"{"seq":1}"#, vec![MESSAGE_BYTES / 3 * 4]),
            ("DIRECT.GET.LARGE", r#"{"seq":1}"#, vec![MESSAGE_BYTES]),
            ("DIRECT.GET.LARGE", r#"{"seq":1,"next_by_subj":"LARGE","batch":2}"#, vec![MESSAGE_BYTES, 0]),
            (&pull, r#"{"batch":2}"#, vec![MESSAGE_BYTES, MESSAGE_BYTES]),
        ];
        for (endpoint, request, sizes) in reads {
            raw.publish(&format!("$JS.API.{endpoint}"), &format!("reader.{node}"), "", request).await?;
            for size in sizes {
                let answer =
                    raw.next_message(PATIENCE).await.with_context(|| format!("{endpoint} {request}"))?;
                let len = answer.payload.len();
                ensure!((size..size + 256).contains(&len), "{endpoint} {request}: {len} bytes");
            }
        }
        assert_eq!(raw.until_pong().await?, []);
    }
    Ok(())
}
