//! What is left of consumers after a restart of the server and of its applications.

use anyhow::Result;
use levee_tests::cluster::Cluster;
use levee_tests::raw::Raw;
use serde_json::{Value, json};

use crate::pair::{Differences, Pair};

const MAX_CONSUMERS: usize = 40;
const AN_HOUR: i64 = 3_600_000_000_000;

async fn connect(cluster: &Cluster) -> Result<Raw> {
    let mut raw = Raw::connect(cluster.node(0).address()).await?;
    raw.hello(&json!({})).await?;
    Ok(raw)
}

/// The error code of a create, which is null if it succeeds. The consumer is an ordered one, unless `config` says otherwise.
async fn create(raw: &mut Raw, name: &str, mut config: Value) -> Result<Value> {
    let defaults =
        json!({ "name": name, "ack_policy": "none", "mem_storage": true, "inactive_threshold": AN_HOUR });
    for (key, value) in defaults.as_object().into_iter().flatten() {
        if config.get(key).is_none() {
            config[key] = value.clone();
        }
    }
    let request = json!({ "stream_name": "KV", "config": config }).to_string();
    let response = raw.request_json(&format!("$JS.API.CONSUMER.CREATE.KV.{name}"), &request).await?;
    Ok(response["error"]["err_code"].clone())
}

/// Starts this many watchers, every second one with a pull consumer. Returns their error codes.
async fn watch(raw: &mut Raw, prefix: &str, count: usize) -> Result<Vec<Value>> {
    let mut codes = Vec::new();
    for number in 0..count {
        let name = format!("{prefix}{number}");
        raw.send(format!("SUB {name} {name}\r\n").as_bytes()).await?;
        let config = if number % 2 == 0 { json!({ "deliver_subject": name }) } else { json!({}) };
        codes.push(create(raw, &name, config).await?);
    }
    Ok(codes)
}

/// Fills a stream with watchers and two other consumers, and restarts the server.
async fn reboot(cluster: &mut Cluster) -> Result<Vec<Value>> {
    let mut raw = connect(cluster).await?;
    let stream = json!({ "name": "KV", "max_consumers": MAX_CONSUMERS }).to_string();
    raw.request_json("$JS.API.STREAM.CREATE.KV", &stream).await?;
    let mut codes = vec![
        create(&mut raw, "durable", json!({ "durable_name": "durable", "mem_storage": false })).await?,
        create(&mut raw, "stored", json!({ "mem_storage": false })).await?,
    ];
    codes.extend(watch(&mut raw, "old", MAX_CONSUMERS - 1).await?);
    drop(raw);
    cluster.stop(0).await?;
    cluster.start(0)?;
    cluster.ready().await?;
    Ok(codes)
}

async fn names(raw: &mut Raw) -> Result<Value> {
    Ok(raw.request_json("$JS.API.CONSUMER.NAMES.KV", "").await?["consumers"].clone())
}

async fn watch_across_a_reboot(cluster: &mut Cluster) -> Result<Value> {
    let before = reboot(cluster).await?;
    let mut raw = connect(cluster).await?;
    let after = watch(&mut raw, "new", MAX_CONSUMERS - 1).await?;
    Ok(json!({ "before": before, "after": after, "names": names(&mut raw).await? }))
}

#[tokio::test]
async fn dead_watchers_do_not_block_new_ones_after_a_reboot() -> Result<()> {
    let test = "dead_watchers_do_not_block_new_ones_after_a_reboot";
    let Some(Pair { mut reference, mut subject }) = Pair::start(test, "").await? else { return Ok(()) };

    let (expected, found) =
        tokio::try_join!(watch_across_a_reboot(&mut reference), watch_across_a_reboot(&mut subject))?;

    assert_eq!(expected["after"][MAX_CONSUMERS - 2], 10026, "only the last one is refused");
    let mut differences = Differences::default();
    differences.compare("watchers before and after a reboot", &expected, &found);
    differences.demand_none()
}

/// nats-server forgets these too, and their libraries then create them again.
#[tokio::test]
async fn watchers_whose_clients_are_back_keep_their_places() -> Result<()> {
    let mut cluster = Cluster::one().await?;
    if !cluster.program().is_levee() {
        return Ok(());
    }
    reboot(&mut cluster).await?;
    let mut raw = connect(&cluster).await?;
    raw.send(b"SUB old0 old0\r\n").await?;
    raw.request("$JS.API.CONSUMER.MSG.NEXT.KV.old1", "", r#"{"no_wait":true}"#).await?;

    assert_eq!(watch(&mut raw, "new", 1).await?, [Value::Null]);

    assert_eq!(names(&mut raw).await?, json!(["durable", "new0", "old0", "old1", "stored"]));
    Ok(())
}
