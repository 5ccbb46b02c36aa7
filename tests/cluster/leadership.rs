//! Leadership of streams and their consumers, and API responses about leaderless streams.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use async_nats::Client;
use levee_tests::client::{api, api_ok, holders, leader, replicas_current};
use levee_tests::cluster::{Cluster, Setup};
use levee_tests::wait::{PATIENCE, wait_until};
use serde_json::{Value, json};

use crate::moving::meta_members;

/// The request timeout of some clients.
const SOON: Duration = Duration::from_secs(2);

#[tokio::test]
async fn streams_whose_server_is_gone_are_listed_and_counted_without_waiting_for_it() -> Result<()> {
    let mut cluster = Cluster::three().await?;
    let client = cluster.client(0).await?;
    let names = ["A", "B", "C"];
    let mut leaders = Vec::new();
    for name in names {
        let config = json!({ "name": name, "subjects": [name], "max_bytes": 1000, "num_replicas": 1 });
        api_ok(&client, &format!("STREAM.CREATE.{name}"), &config).await?;
        leaders.push(leader(&client, name).await?);
    }
    let lost: BTreeSet<&str> = names
        .into_iter()
        .zip(&leaders)
        .filter(|(_, led_by)| **led_by == leaders[2])
        .map(|(name, _)| name)
        .collect();
    let gone = cluster.index_of(&leaders[2])?;
    let client = cluster.client(cluster.other_than(gone)?).await?;

    cluster.kill(gone)?;

    wait_until("all streams are listed", PATIENCE, async || {
        let begun = Instant::now();
        let list = api_ok(&client, "STREAM.LIST", &Value::Null).await?;
        ensure!(begun.elapsed() < SOON, "it took {:?}", begun.elapsed());
        let streams = list["streams"].as_array().into_iter().flatten();
        let listed: Vec<&str> = streams.filter_map(|stream| stream["config"]["name"].as_str()).collect();
        let missing: BTreeSet<&str> =
            list["missing"].as_array().into_iter().flatten().filter_map(Value::as_str).collect();
        ensure!(listed == names && list["total"] == 3 && missing == lost, "{list}");
        let cluster = &list["streams"][2]["cluster"];
        ensure!(cluster.get("leader").is_none() && cluster["replicas"][0]["offline"] == true, "{cluster}");
        Ok(Some(()))
    })
    .await?;
    wait_until("all streams are counted", PATIENCE, async || {
        let begun = Instant::now();
        let account = api_ok(&client, "INFO", &Value::Null).await?;
        ensure!(begun.elapsed() < SOON, "it took {:?}", begun.elapsed());
        ensure!(account["streams"] == 3 && account["reserved_storage"] == 3000, "{account}");
        Ok(Some(()))
    })
    .await
}

#[tokio::test]
async fn a_stream_without_a_quorum_can_be_inspected_and_is_not_missing() -> Result<()> {
    let mut cluster = Cluster::with(Setup { nodes: 5, ..Setup::default() }).await?;
    meta_members(&cluster, 5).await?;
    let client = cluster.client(0).await?;
    let config = json!({ "name": "ORDERS", "subjects": ["ORDERS"], "num_replicas": 3 });
    api_ok(&client, "STREAM.CREATE.ORDERS", &config).await?;
    client.request("ORDERS", "kept".into()).await?;
    let names = holders(&client, "ORDERS").await?;
    let left = leader(&client, "ORDERS").await?;
    let without = (0..5).find(|node| !names.contains(cluster.node(*node).name()));
    let client = cluster.client(without.context("all nodes hold it")?).await?;

    for name in names.iter().filter(|name| **name != left) {
        cluster.kill(cluster.index_of(name)?)?;
    }

    wait_until("what is left of it is shown", PATIENCE, async || {
        let info = api_ok(&client, "STREAM.INFO.ORDERS", &Value::Null).await?;
        let list = api_ok(&client, "STREAM.LIST", &Value::Null).await?;
        ensure!(list["total"] == 1 && list.get("missing").is_none(), "{list}");
        for shown in [&info, &list["streams"][0]] {
            ensure!(shown["state"]["messages"] == 1, "{shown}");
            ensure!(shown["cluster"].get("leader").is_none(), "{shown}");
        }
        Ok(Some(()))
    })
    .await
}

#[tokio::test]
async fn a_consumer_leader_moves_to_the_preferred_server_with_its_stream_leader() -> Result<()> {
    let cluster = Cluster::three().await?;
    let client = cluster.client(0).await?;
    create_with_consumer(&client, "S", 3).await?;
    replicas_current(&client, "S", 3).await?;
    let leading = cluster.index_of(&leader(&client, "S").await?)?;
    let wanted = cluster.node(cluster.other_than(leading)?).name();
    let request = json!({ "placement": { "preferred": wanted } });

    api_ok(&client, "CONSUMER.LEADER.STEPDOWN.S.c", &request).await?;
    wait_until(&format!("{wanted} leads"), PATIENCE, async || {
        Ok((leader(&client, "S").await? == wanted).then_some(()))
    })
    .await?;

    for leads_already in ["CONSUMER.LEADER.STEPDOWN.S.c", "STREAM.LEADER.STEPDOWN.S"] {
        let refused = api(&client, leads_already, &request).await?;
        ensure!(refused["error"]["err_code"] == 10005, "{refused}");
    }
    Ok(())
}

/// Sends the same requests as `nats stream cluster balance` and `nats consumer cluster balance`.
#[tokio::test]
async fn balancing_leaders_moves_no_consumers_and_is_not_refused_for_a_single_replica() -> Result<()> {
    let cluster = Cluster::three().await?;
    let client = cluster.client(0).await?;

    for (name, replicas, endpoint) in [
        ("ONE", 1, "STREAM.LEADER.STEPDOWN.ONE"),
        ("ALONE", 1, "CONSUMER.LEADER.STEPDOWN.ALONE.c"),
        ("THREE", 3, "CONSUMER.LEADER.STEPDOWN.THREE.c"),
    ] {
        create_with_consumer(&client, name, replicas).await?;
        let before = leader(&client, name).await?;
        let other = cluster.node(cluster.other_than(cluster.index_of(&before)?)?).name();
        let request = json!({ "placement": { "preferred": other, "cluster": cluster.name() } });

        api_ok(&client, endpoint, &request).await?;

        let after = leader(&client, name).await?;
        ensure!(after == before, "{name} went from {before} to {after}");
    }
    Ok(())
}

async fn create_with_consumer(client: &Client, stream: &str, replicas: usize) -> Result<()> {
    let config = json!({ "name": stream, "num_replicas": replicas });
    api_ok(client, &format!("STREAM.CREATE.{stream}"), &config).await?;
    let consumer =
        json!({ "stream_name": stream, "config": { "durable_name": "c", "ack_policy": "explicit" } });
    api_ok(client, &format!("CONSUMER.CREATE.{stream}.c"), &consumer).await?;
    Ok(())
}
