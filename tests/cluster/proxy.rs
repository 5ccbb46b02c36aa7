//! Clients of a cluster node that has JetStream disabled use the streams of the other nodes.

use anyhow::{Context as _, Result, ensure};
use async_nats::RequestErrorKind;
use async_nats::jetstream::{self, consumer, kv, stream};
use levee_tests::client::{api_ok, lead, leader, replicas_current, take_within};
use levee_tests::cluster::{Cluster, Setup};
use levee_tests::raw::Raw;
use levee_tests::wait::{PATIENCE, wait_until};
use serde_json::{Value, json};

use crate::leader_transfer::Publishers;

/// The node without JetStream.
const PLAIN: usize = 3;
const USERS: &str = r#"no_auth_user: ops
authorization { users [{ user: ops, password: p }, { user: app, password: p, permissions {
  publish { deny: ["$JS.API.STREAM.DELETE.>", "$JS.hub.API.STREAM.PURGE.>", "$JS.hub.API.$KV.B.>"] } } }] }"#;

/// Three nodes with JetStream and stream S, and one without.
async fn mixed_cluster() -> Result<Cluster> {
    let (extra, jetstream) = (USERS.to_owned(), "domain: hub".to_owned());
    let mut cluster =
        Cluster::with(Setup { nodes: 4, started: 0, extra, jetstream, ..Setup::default() }).await?;
    cluster.reword(PLAIN, &[("domain: hub", "enabled: false")])?;
    for node in 0..4 {
        cluster.start(node)?;
    }
    for node in 0..4 {
        cluster.answers(node).await?;
    }
    let client = cluster.client(0).await?;
    let config = json!({ "name": "S", "subjects": ["s.*"], "num_replicas": 3 });
    wait_until("the stream is created", PATIENCE, async || {
        api_ok(&client, "STREAM.CREATE.S", &config).await.map(Some)
    })
    .await?;
    Ok(cluster)
}

#[tokio::test]
async fn a_node_without_jetstream_passes_on_requests_publishes_pulls_acks_and_gets() -> Result<()> {
    let cluster = mixed_cluster().await?;
    let client = cluster.client(PLAIN).await?;
    let js = jetstream::new(client.clone());

    ensure!(js.publish("s.a", "one".into()).await?.await?.sequence == 1, "a stream created on another node");
    let config = consumer::pull::Config { durable_name: Some("c".into()), ..Default::default() };
    let mut consumer = js.get_stream("S").await?.create_consumer(config).await?;
    let message = take_within(&consumer, 1, PATIENCE).await?.pop().context("a message")?;
    message.double_ack().await.map_err(anyhow::Error::from_boxed)?;
    ensure!(consumer.info().await?.ack_floor.stream_sequence == 1);

    let bucket = js.create_key_value(kv::Config { bucket: "B".into(), ..Default::default() }).await?;
    bucket.put("key", "value".into()).await?;
    let direct = client.request("$JS.API.DIRECT.GET.KV_B.$KV.B.key", "".into()).await?;
    ensure!(direct.payload == "value", "{direct:?}");

    js.update_stream(stream::Config {
        name: "S".into(),
        subjects: vec!["t".into()],
        num_replicas: 3,
        ..Default::default()
    })
    .await?;
    ensure!(js.publish("t", "two".into()).await?.await?.sequence == 2);
    js.delete_key_value("B").await?;
    for subject in ["s.a", "$KV.B.key", "$JS.API.DIRECT.GET.S", "$JS.API.CONSUMER.MSG.NEXT.KV_B.c"] {
        let answer = client.request(subject, "".into()).await.map_err(|error| error.kind());
        ensure!(matches!(answer, Err(RequestErrorKind::NoResponders)), "{subject}: {answer:?}");
    }

    // The domain is no way around a deny list, and the other nodes learn whether a user is an operator.
    let mut app = Raw::connect(cluster.node(PLAIN).address()).await?;
    app.hello(&json!({ "user": "app", "pass": "p" })).await?;
    ensure!(app.request_json("$JS.hub.API.ACCOUNT.PURGE.$G", "").await?["error"]["err_code"] == 60003);
    api_ok(&client, "LEVEE.UPGRADE.STATUS", &Value::Null).await?;
    let config =
        json!({ "name": "d", "ack_policy": "explicit", "metadata": { "levee.dead_letter": "$KV.B.key" } });
    let create = json!({ "stream_name": "S", "config": config }).to_string();
    let refusal = app.request_json("$JS.API.CONSUMER.CREATE.S.d", &create).await?.to_string();
    ensure!(refusal.contains("may not publish"), "{refusal}");
    for subject in ["$JS.hub.API.STREAM.DELETE.S", "$JS.API.STREAM.PURGE.S"] {
        let refusal = format!("{:?}", app.request(subject, "", "").await);
        ensure!(refusal.contains("Permissions Violation"), "{refusal}");
    }
    Ok(())
}

#[tokio::test]
async fn a_node_without_jetstream_follows_a_stream_to_its_next_leader() -> Result<()> {
    let mut cluster = mixed_cluster().await?;
    let client = cluster.client(PLAIN).await?;
    replicas_current(&client, "S", 3).await?;
    let config = json!({ "durable_name": "c", "ack_policy": "explicit", "filter_subject": "s.late" });
    api_ok(&client, "CONSUMER.CREATE.S.c", &json!({ "stream_name": "S", "config": config })).await?;
    let mut waiting = Raw::connect(cluster.node(PLAIN).address()).await?;
    waiting.hello(&json!({})).await?;
    waiting.send(b"SUB waiting 1\r\n").await?;
    waiting.publish("$JS.API.CONSUMER.MSG.NEXT.S.c", "waiting", "", "1").await?;
    let publishers = Publishers::start(&cluster, [PLAIN]).await?;

    let next = (cluster.index_of(&leader(&client, "S").await?)? + 1) % 3;
    lead(&client, "S", cluster.node(next).name()).await?;
    cluster.stop(next).await?;

    publishers.check(&client).await?;
    jetstream::new(client.clone()).publish("s.late", "late".into()).await?.await?;
    let message = waiting.next_message(PATIENCE).await?;
    ensure!(message.payload == "late", "{message:?}");
    api_ok(&client, "STREAM.NAMES", &Value::Null).await.map(drop)
}
