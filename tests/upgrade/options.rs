//! `levee option` works throughout an upgrade, and options are kept once it is finalized.

use anyhow::{Result, ensure};
use levee_tests::client::{api, api_ok};
use levee_tests::cluster::{Cluster, Setup};
use levee_tests::program::Program;
use levee_tests::release::Release;
use levee_tests::upgrade;
use levee_tests::wait::{PATIENCE, wait_until};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::process::Command;

#[tokio::test]
async fn options_are_kept_only_when_no_older_server_can_return() -> Result<()> {
    let (old, new) = (Release::FOURTH.program()?, Program::subject()?);
    let mut cluster = Cluster::with(Setup { nodes: 1, program: Some(old), ..Setup::steady() }).await?;
    let client = cluster.client(0).await?;
    api_ok(&client, "STREAM.CREATE.S", &json!({ "name": "S", "metadata": { "levee.key": "token:1" } }))
        .await?;
    api_ok(&client, "CONSUMER.CREATE.S.C", &consumer(&json!({}))).await?;
    option(&cluster, "set S compression=s2 leader_tags=a").await?;
    ensure!(option(&cluster, "set S consumer.max_deliver=3").await.is_err(), "this release would ignore it");

    crate::replace(&mut cluster, 0, &new).await?;
    option(&cluster, "unset S leader_tags").await?;
    option(&cluster, "set S --consumer C nak_delay_frees_slot=true").await?;
    let (client, keep) = (cluster.client(0).await?, json!({ "levee.keep_options": "true" }));
    let stream = json!({ "name": "S", "metadata": keep });
    for (endpoint, body) in [
        ("STREAM.UPDATE.S", stream),
        ("STREAM.UPDATE.S", json!({ "name": "S", "metadata": { "levee.consumer.max_deliver": "3" } })),
        ("CONSUMER.CREATE.S.C", consumer(&keep)),
        ("CONSUMER.CREATE.S.C", consumer(&json!({ "levee.max_deliver": "3" }))),
    ] {
        let response = api(&client, endpoint, &body).await?;
        ensure!(response["error"]["err_code"] == 60010, "{response}");
    }

    upgrade::finalize(&cluster.node(0).url(), Release::FOURTH).await?;
    option(&cluster, "set S keep_options=true consumer.max_deliver=3").await?;
    option(&cluster, "set S --consumer C keep_options=true").await?;
    let stream = api_ok(&client, "STREAM.UPDATE.S", &json!({ "name": "S" })).await?;
    let kept = &stream["config"]["metadata"];
    ensure!(kept["levee.key"] == "token:1" && kept["levee.compression"] == "s2", "{kept}");
    ensure!(kept["levee.leader_tags"].is_null(), "{kept}");
    let updated = api_ok(&client, "CONSUMER.CREATE.S.C", &consumer(&json!({}))).await?;
    ensure!(updated["config"]["metadata"]["levee.nak_delay_frees_slot"] == "true", "{updated}");
    Ok(())
}

#[tokio::test]
async fn acks_before_the_sync_and_their_default_wait_for_the_end_of_the_upgrade() -> Result<()> {
    let (old, new) = (Release::SIXTH.program()?, Program::subject()?);
    let extra = "levee { balance_leaders: true }".to_owned();
    let mut cluster =
        Cluster::with(Setup { nodes: 1, program: Some(old), extra, ..Setup::default() }).await?;
    api_ok(&cluster.client(0).await?, "STREAM.CREATE.S", &json!({ "name": "S" })).await?;
    ensure!(option(&cluster, "set S fsync=background").await.is_err(), "this release would ignore it");

    cluster.reword(0, &[("balance_leaders: true", "default_fsync: background")])?;
    crate::replace(&mut cluster, 0, &new).await?;
    let client = cluster.client(0).await?;
    let update = json!({ "name": "S", "metadata": { "levee.fsync": "background" } });
    let response = api(&client, "STREAM.UPDATE.S", &update).await?;
    ensure!(response["error"]["err_code"] == 60010, "{response}");
    let early = api_ok(&client, "STREAM.CREATE.EARLY", &json!({ "name": "EARLY" })).await?;
    ensure!(early["config"]["metadata"]["levee.fsync"].is_null(), "{early}");

    upgrade::finalize(&cluster.node(0).url(), Release::SIXTH).await?;
    api_ok(&client, "STREAM.UPDATE.S", &update).await?;
    let late = api_ok(&client, "STREAM.CREATE.LATE", &json!({ "name": "LATE" })).await?;
    ensure!(late["config"]["metadata"]["levee.fsync"] == "background", "{late}");
    Ok(())
}

#[tokio::test]
async fn the_console_of_a_server_without_jetstream_offers_the_options_of_the_clusters_level() -> Result<()> {
    let (old, new, plain) = (Release::FOURTH.program()?, Program::subject()?, 3);
    let mut cluster =
        Cluster::with(Setup { nodes: 4, started: 0, program: Some(old), ..Setup::default() }).await?;
    cluster.reword(plain, &[("jetstream {", "jetstream {\n  enabled: false")])?;
    cluster.start_as(plain, &new)?;
    for node in 0..plain {
        cluster.start(node)?;
    }
    cluster.answers(plain).await?;
    let (client, config) = (cluster.client(plain).await?, json!({ "name": "S", "num_replicas": 3 }));
    wait_until("all servers have joined", PATIENCE, async || {
        api_ok(&client, "STREAM.CREATE.S", &config).await.map(Some)
    })
    .await?;
    let console = cluster.node(plain).monitoring_address().to_owned();
    ensure!(!offers_keep_options(&console).await?, "offered beside older servers");

    for node in 0..plain {
        crate::replace(&mut cluster, node, &new).await?;
    }
    ensure!(!offers_keep_options(&console).await?, "offered before the upgrade is finalized");

    upgrade::finalize(&cluster.node(0).url(), Release::FOURTH).await?;
    ensure!(offers_keep_options(&console).await?, "not offered after the upgrade");
    Ok(())
}

async fn offers_keep_options(address: &str) -> Result<bool> {
    let request = format!(
        "GET /console/api/session HTTP/1.1\r\nHost: {address}\r\nLevee-Console: 1\r\nConnection: close\r\n\r\n"
    );
    let (mut socket, mut response) = (TcpStream::connect(address).await?, String::new());
    socket.write_all(request.as_bytes()).await?;
    socket.read_to_string(&mut response).await?;
    ensure!(response.contains(r#""access":"local""#) && response.contains("levee.dead_letter"), "{response}");
    Ok(response.contains("levee.keep_options"))
}

fn consumer(metadata: &Value) -> Value {
    json!({ "stream_name": "S", "config": { "durable_name": "C", "ack_policy": "explicit", "metadata": metadata } })
}

async fn option(cluster: &Cluster, words: &str) -> Result<()> {
    let mut command = Command::new(Program::subject()?.path());
    command.arg("option").args(words.split(' ')).args(["--server", &cluster.node(0).url()]);
    let output = command.output().await?;
    ensure!(output.status.success(), "{words}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}
