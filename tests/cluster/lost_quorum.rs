//! `levee recover` and `META.RESCUE`, after a quorum is lost for good.

use anyhow::{Context as _, Result, ensure};
use async_nats::{Client, jetstream};
use levee_tests::client::{api, api_ok, holders, read_all, read_replica, replicas_current, take_within};
use levee_tests::cluster::{Cluster, Setup};
use levee_tests::tools::output;
use levee_tests::wait::{PATIENCE, wait_until};
use levee_tests::workload::fill;
use serde_json::{Value, json};
use tokio::process::Command;

use crate::meta_voters::voters_are;
use crate::moving::is_levee;

pub(crate) async fn recover(cluster: &Cluster, node: usize, arguments: &[&str]) -> Result<String> {
    let mut command = Command::new(cluster.program().path());
    command.arg("recover").args(arguments).args(["--server", &cluster.node(node).url()]);
    output(&mut command).await
}

/// The plan, once the node has noticed which servers are lost.
pub(crate) async fn plan(cluster: &Cluster, node: usize, login: &[&str], lost: usize) -> Result<Value> {
    wait_until("a recovery is possible", PATIENCE, async || {
        let plan: Value = serde_json::from_str(
            &recover(cluster, node, &[login, &["--dry-run", "--json"]].concat()).await?,
        )?;
        let servers = plan["servers"].as_array().into_iter().flatten();
        ensure!(servers.filter(|server| server["survives"] == false).count() == lost, "{plan}");
        Ok(Some(plan))
    })
    .await
}

fn is_refused(result: &Result<String>, reason: &str) -> bool {
    result.as_ref().is_err_and(|error| format!("{error:#}").contains(reason))
}

pub(crate) async fn create(client: &Client, name: &str, replicas: usize, more: Value) -> Result<()> {
    let mut config =
        json!({ "name": name, "subjects": [name], "num_replicas": replicas, "allow_direct": true });
    config.as_object_mut().context("an object")?.extend(more.as_object().cloned().unwrap_or_default());
    wait_until("the stream can be placed", PATIENCE, async || {
        api_ok(client, &format!("STREAM.CREATE.{name}"), &config).await.map(Some)
    })
    .await?;
    fill(client, name, 20).await
}

async fn holds(client: &Client, stream: &str, messages: usize) -> Result<()> {
    wait_until(&format!("{stream} serves {messages} messages"), PATIENCE, async || {
        let read = read_all(client, stream).await?.len();
        ensure!(read == messages, "it has {read}");
        Ok(Some(()))
    })
    .await
}

#[tokio::test]
async fn a_restarted_survivor_becomes_a_cluster_that_grows_again_and_refuses_the_old_servers() -> Result<()> {
    if !is_levee("a_restarted_survivor_becomes_a_cluster")? {
        return Ok(());
    }
    let single = vec![String::new(), "server_tags: [second]".to_owned()];
    let mut cluster = Cluster::with(Setup { nodes: 5, started: 3, single, ..Setup::default() }).await?;
    let client = cluster.client(0).await?;
    create(&client, "ORDERS", 3, Value::Null).await?;
    create(&client, "CACHE", 3, json!({ "storage": "memory" })).await?;
    create(&client, "SINGLE", 1, json!({ "placement": { "tags": ["second"] } })).await?;
    let config =
        json!({ "stream_name": "ORDERS", "config": { "durable_name": "c", "ack_policy": "explicit" } });
    api_ok(&client, "CONSUMER.CREATE.ORDERS.c", &config).await?;
    let consumer = jetstream::new(client.clone()).get_consumer_from_stream("c", "ORDERS").await?;
    for message in take_within(&consumer, 5, PATIENCE).await? {
        message.double_ack().await.map_err(|error| anyhow::anyhow!(error))?;
    }
    replicas_current(&client, "ORDERS", 3).await?;
    replicas_current(&client, "CACHE", 3).await?;
    let healthy = recover(&cluster, 0, &["--yes"]).await;
    ensure!(is_refused(&healthy, "has a quorum"), "{healthy:?}");

    cluster.kill_together(&[1, 2], || {})?;
    cluster.stop(0).await?;
    cluster.start(0)?;
    let plan = plan(&cluster, 0, &[], 2).await?;
    ensure!(plan["meta_source"] == "n1" && plan["streams_recoverable"] == 2, "{plan}");
    ensure!(plan["streams"][0]["name"] == "SINGLE" && plan["streams_lost"] == 1, "{plan}");
    let unconfirmed = recover(&cluster, 0, &[]).await;
    ensure!(is_refused(&unconfirmed, "nothing was changed"), "{unconfirmed:?}");
    let printed = recover(&cluster, 0, &["--yes"]).await?;
    ensure!(printed.contains("messages after sequence 20"), "{printed}");

    let client = cluster.client(0).await?;
    holds(&client, "ORDERS", 20).await?;
    holds(&client, "CACHE", 20).await?;
    let info = api_ok(&client, "CONSUMER.INFO.ORDERS.c", &Value::Null).await?;
    ensure!(info["ack_floor"]["stream_seq"] == 5 && info["num_pending"] == 15, "{info}");
    fill(&client, "ORDERS", 10).await?;
    api_ok(&client, "STREAM.DELETE.SINGLE", &Value::Null).await?;

    // Together they are a quorum of the old cluster.
    cluster.start(1)?;
    cluster.start(2)?;
    for old in [1, 2] {
        let reason = format!("recovered from a lost quorum without server '{}'", cluster.node(old).name());
        ensure!(cluster.ended(old).await?.success(), "a supervisor must not restart it");
        cluster.node(old).logs("it says why it stops", PATIENCE, &reason).await?;
        cluster.node(0).logs("the survivor says why it refuses it", PATIENCE, &reason).await?;
    }
    cluster.start(3)?;
    cluster.start(4)?;
    replicas_current(&client, "ORDERS", 3).await?;
    replicas_current(&client, "CACHE", 3).await?;
    voters_are(&cluster, 3, &["n1", "n4", "n5"]).await?;

    cluster.kill(0)?;
    cluster.answers(3).await?;
    let client = cluster.client(3).await?;
    holds(&client, "ORDERS", 30).await?;
    create(&client, "NEW", 2, Value::Null).await
}

#[tokio::test]
async fn an_interrupted_rescue_of_two_survivors_is_completed_from_the_longer_log() -> Result<()> {
    if !is_levee("an_interrupted_rescue_of_two_survivors")? {
        return Ok(());
    }
    let mut cluster = Cluster::with(Setup { nodes: 5, ..Setup::default() }).await?;
    let client = cluster.client(1).await?;
    voters_are(&cluster, 1, &["n1", "n2", "n3", "n4", "n5"]).await?;
    create(&client, "ORDERS", 5, Value::Null).await?;
    let rescue = async |quorum: u32| api(&client, "META.RESCUE", &json!({ "quorum_needed": quorum })).await;
    for (quorum, reason) in [(0, "between 1 and current quorum"), (4, "between 1"), (2, "leader is known")] {
        let refused = rescue(quorum).await?;
        ensure!(refused["error"]["err_code"] == 10224 && refused["server"] == "n2", "{refused}");
        ensure!(refused.to_string().contains(reason), "{refused}");
    }
    cluster.stop(0).await?;
    fill(&client, "ORDERS", 10).await?;
    // The first server misses these messages, and the second one certainly has them.
    read_replica(&client, "ORDERS", "n2").await?;
    cluster.kill_together(&[1, 2, 3, 4], || {})?;
    cluster.start(0)?;
    cluster.start(1)?;
    plan(&cluster, 1, &[], 3).await?;

    let client = cluster.client(0).await?;
    let rescued = wait_until("the rescue is accepted", PATIENCE, async || {
        api_ok(&client, "META.RESCUE", &json!({ "quorum_needed": 2 })).await.map(Some)
    })
    .await?;
    cluster.node(0).logs("the recovery has begun", PATIENCE, "is being recovered").await?;
    cluster.kill_together(&[0, 1], || {})?;
    ensure!(rescued["prev_quorum"] == 3 && rescued["new_quorum"] == 2, "{rescued}");
    cluster.start(0)?;
    cluster.start(1)?;

    wait_until("the recovery is complete", PATIENCE, async || {
        let routes = cluster.node(1).monitoring("/varz").await?;
        ensure!(routes["routes"] == 1, "the survivors are not connected yet");
        let resumed = recover(&cluster, 1, &["--yes"]).await;
        // On a slow machine the first attempt can finish before the test kills it.
        if is_refused(&resumed, "nothing to recover") { Ok(Some(())) } else { resumed.map(|_| Some(())) }
    })
    .await?;
    let client = cluster.client(0).await?;
    replicas_current(&client, "ORDERS", 2).await?;
    assert_eq!(read_replica(&client, "ORDERS", "n1").await?.len(), 30);
    // The last step of nats-server's procedure.
    api_ok(&client, "SERVER.REMOVE", &json!({ "peer": "n3" })).await.map(drop)
}

#[tokio::test]
async fn the_system_account_recovers_a_stream_while_the_meta_group_has_a_quorum() -> Result<()> {
    if !is_levee("the_system_account_recovers_a_stream")? {
        return Ok(());
    }
    let extra = "accounts { A { users [{ user: a, password: a }], jetstream: enabled }, S { users [{ user: s, password: s }] } }
        system_account: S
        no_auth_user: a";
    let mut cluster = Cluster::with(Setup { nodes: 5, extra: extra.to_owned(), ..Setup::default() }).await?;
    let client = cluster.client(0).await?;
    voters_are(&cluster, 0, &["n1", "n2", "n3", "n4", "n5"]).await?;
    create(&client, "ORDERS", 3, Value::Null).await?;
    replicas_current(&client, "ORDERS", 3).await?;
    let lost = holders(&client, "ORDERS").await?.into_iter().skip(1).map(|name| cluster.index_of(&name));
    let lost = lost.collect::<Result<Vec<usize>>>()?;
    cluster.kill_together(&lost, || {})?;
    let login = ["--user", "s", "--password", "s"];

    let plan = plan(&cluster, 0, &login, 2).await?;
    ensure!(plan["meta_source"].is_null() && plan["streams_recoverable"] == 1, "{plan}");
    let refused = recover(&cluster, 0, &["--yes", "--timeout", "1s"]).await;
    ensure!(is_refused(&refused, "system account"), "{refused:?}");
    recover(&cluster, 0, &[&login[..], &["--yes"]].concat()).await?;

    replicas_current(&client, "ORDERS", 3).await?;
    holds(&client, "ORDERS", 20).await
}
