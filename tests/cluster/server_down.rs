//! Streams are created, restored and scaled up while a server is down, and report when all their servers are.

use anyhow::{Result, ensure};
use async_nats::Client;
use async_nats::jetstream::{self, kv, object_store};
use levee_tests::archive::{backup, restore};
use levee_tests::client::{api, api_ok, holders, leader, read_all, read_replica, replicas_current};
use levee_tests::cluster::{Cluster, Setup};
use levee_tests::wait::{PATIENCE, wait_until};
use levee_tests::workload::fill;
use serde_json::{Value, json};

use crate::moving::is_levee;

fn config(name: &str, replicas: usize) -> Value {
    json!({ "name": name, "num_replicas": replicas, "allow_direct": true })
}

async fn create(client: &Client, config: &Value) -> Result<Value> {
    let call = format!("STREAM.CREATE.{}", config["name"].as_str().unwrap_or_default());
    wait_until(&call, PATIENCE, async || api_ok(client, &call, config).await.map(Some)).await
}

/// Stops a server, and waits until every other one has noticed.
async fn stop(cluster: &mut Cluster, index: usize) -> Result<()> {
    cluster.stop(index).await?;
    for other in cluster.running() {
        wait_until("the stopped server is missed", PATIENCE, async || {
            let routes = cluster.node(other).monitoring("/routez").await?["routes"].take();
            let mut routes = routes.as_array().into_iter().flatten();
            Ok(routes.all(|route| route["remote_name"] != cluster.node(index).name()).then_some(()))
        })
        .await?;
    }
    Ok(())
}

#[tokio::test]
async fn streams_are_created_on_a_quorum_and_the_third_server_catches_up() -> Result<()> {
    let mut cluster = Cluster::three().await?;
    let client = cluster.client(0).await?;
    stop(&mut cluster, 2).await?;

    // Three streams, so that each server is the first candidate of one.
    let mut in_memory = config("MEMORY", 3);
    in_memory["storage"] = "memory".into();
    for config in [config("A", 3), config("B", 3), config("C", 3), in_memory] {
        create(&client, &config).await?;
        fill(&client, config["name"].as_str().unwrap_or_default(), 10).await?;
    }
    let js = jetstream::new(client.clone());
    let bucket =
        js.create_key_value(kv::Config { bucket: "K".into(), num_replicas: 3, ..Default::default() }).await?;
    let objects = object_store::Config { bucket: "O".into(), num_replicas: 3, ..Default::default() };
    let objects = js.create_object_store(objects).await?;
    // On nats-server another node may not know of a new stream yet.
    wait_until("both stores take a value", PATIENCE, async || {
        bucket.put("key", "value".into()).await?;
        Ok(Some(objects.put("object", &mut &b"bytes"[..]).await?))
    })
    .await?;
    let saved = backup(&client, "C", &json!({})).await?;
    api_ok(&client, "STREAM.DELETE.C", &Value::Null).await?;
    let request = json!({ "config": saved.config, "state": saved.state });
    let restored = restore(&client, &request, &saved.archive, 1000).await?;
    ensure!(restored["state"]["messages"] == 10, "{restored}");

    cluster.start(2)?;
    cluster.answers(2).await?;

    for stream in ["A", "B", "C", "MEMORY", "KV_K", "OBJ_O"] {
        replicas_current(&client, stream, 3).await?;
    }
    for stream in ["A", "C", "MEMORY"] {
        assert_eq!(read_replica(&client, stream, "n3").await?.len(), 10, "{stream}");
    }
    Ok(())
}

#[tokio::test]
async fn a_stream_that_grows_while_a_server_is_down_acknowledges_only_what_two_have() -> Result<()> {
    if !is_levee("a_stream_that_grows_while_a_server_is_down_acknowledges_only_what_two_have")? {
        return Ok(());
    }
    let mut cluster = Cluster::three().await?;
    create(&cluster.client(0).await?, &config("GROWN", 1)).await?;
    let holder = cluster.index_of(&leader(&cluster.client(0).await?, "GROWN").await?)?;
    let (second, third) = ((holder + 1) % 3, (holder + 2) % 3);
    let client = cluster.client(holder).await?;
    fill(&client, "GROWN", 10).await?;
    stop(&mut cluster, third).await?;

    wait_until("the update is accepted", PATIENCE, async || {
        api_ok(&client, "STREAM.UPDATE.GROWN", &config("GROWN", 3)).await.map(Some)
    })
    .await?;

    // Only a voter is reported as current.
    wait_until("the second replica votes", PATIENCE, async || {
        let info = api_ok(&client, "STREAM.INFO.GROWN", &Value::Null).await?;
        let mut followers = info["cluster"]["replicas"].as_array().into_iter().flatten();
        ensure!(followers.any(|follower| follower["current"] == true), "{info}");
        Ok(Some(()))
    })
    .await?;
    fill(&client, "GROWN", 10).await?;
    cluster.start(third)?;
    cluster.answers(third).await?;
    replicas_current(&client, "GROWN", 3).await?;
    cluster.kill(holder)?;
    let client = cluster.client(second).await?;
    let stored =
        wait_until("another server leads", PATIENCE, async || read_all(&client, "GROWN").await.map(Some));
    assert_eq!(stored.await?.len(), 20);
    Ok(())
}

#[tokio::test]
async fn a_server_that_is_down_gets_only_the_replicas_that_need_it_until_it_is_removed() -> Result<()> {
    if !is_levee("a_server_that_is_down_gets_only_the_replicas_that_need_it_until_it_is_removed")? {
        return Ok(());
    }
    let single = ["ssd", "ssd", "hdd", "[ssd, only]"].map(|tags| format!("server_tags: {tags}")).to_vec();
    let mut cluster = Cluster::with(Setup { nodes: 4, single, ..Setup::default() }).await?;
    let client = cluster.client(0).await?;
    let placed = |name, replicas, tag| {
        let mut config = config(name, replicas);
        config["placement"] = json!({ "tags": [tag] });
        config
    };
    let is_on = async |stream: &str, servers: &[&str]| {
        wait_until(&format!("{stream} is on {servers:?}"), PATIENCE, async || {
            Ok(holders(&client, stream).await?.iter().eq(servers.iter().copied()).then_some(()))
        })
        .await
    };
    stop(&mut cluster, 3).await?;

    create(&client, &config("ANY", 3)).await?;
    create(&client, &placed("FAST", 3, "ssd")).await?;
    create(&client, &config("ALL", 4)).await?;
    let refused = api(&client, "STREAM.CREATE.NONE", &placed("NONE", 1, "only")).await?;

    let description = refused["error"]["description"].as_str().unwrap_or_default();
    ensure!(refused["error"]["err_code"] == 10005 && description.contains("peer offline"), "{refused}");
    is_on("ANY", &["n1", "n2", "n3"]).await?;
    is_on("FAST", &["n1", "n2", "n4"]).await?;
    fill(&client, "FAST", 10).await?;

    api_ok(&client, "SERVER.REMOVE", &json!({ "peer": "n4" })).await?;

    is_on("FAST", &["n1", "n2"]).await?;
    is_on("ALL", &["n1", "n2", "n3"]).await?;
    assert_eq!(read_all(&client, "FAST").await?.len(), 10);
    Ok(())
}

#[tokio::test]
async fn a_stream_whose_only_server_is_down_is_reported_as_offline() -> Result<()> {
    let single = vec![String::new(), String::new(), "server_tags: only".to_owned()];
    let mut cluster = Cluster::with(Setup { nodes: 3, single, ..Setup::default() }).await?;
    let client = cluster.client(0).await?;
    let mut stream = json!({ "name": "S", "placement": { "tags": ["only"] } });
    create(&client, &stream).await?;
    let consumer = json!({ "stream_name": "S", "config": { "durable_name": "C" } });
    api_ok(&client, "CONSUMER.CREATE.S.C", &consumer).await?;
    stop(&mut cluster, 2).await?;
    stream["max_msgs"] = 5.into();

    let fails_with = async |call: &str, request: &Value, code: u64| {
        wait_until(call, PATIENCE, async || {
            let response = api(&client, call, request).await?;
            ensure!(response["error"]["err_code"] == code, "{response}");
            Ok(Some(()))
        })
        .await
    };
    tokio::try_join!(
        fails_with("STREAM.INFO.S", &Value::Null, 10118),
        fails_with("STREAM.UPDATE.S", &stream, 10118),
        fails_with("CONSUMER.INFO.S.C", &Value::Null, 10119),
    )?;

    cluster.start(2)?;
    let info = wait_until("the stream is back", PATIENCE, async || {
        api_ok(&client, "STREAM.INFO.S", &Value::Null).await.map(Some)
    });
    assert_eq!(info.await?["config"]["max_msgs"], -1, "the refused update has no effect");
    Ok(())
}
