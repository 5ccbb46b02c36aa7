//! What an operator reads in the log during failures, restarts and replacements.

use anyhow::{Result, ensure};
use levee_tests::client::{api_ok, leader, replicas_current};
use levee_tests::cluster::{Cluster, Setup};
use levee_tests::wait::{PATIENCE, wait_until};
use serde_json::{Value, json};

use crate::lost_quorum::create;
use crate::meta_voters::is_healthy;
use crate::moving::is_levee;

#[tokio::test]
async fn the_log_names_new_leaders_and_the_loss_and_return_of_a_quorum() -> Result<()> {
    if !is_levee("the log of a failover")? {
        return Ok(());
    }
    let extra = "levee { balance_leaders: false }".to_owned();
    let mut cluster = Cluster::with(Setup { nodes: 3, extra, ..Setup::default() }).await?;
    let client = cluster.client(0).await?;
    for number in 0..7 {
        create(&client, &format!("S{number}"), 3, Value::Null).await?;
    }
    // A first leader is not logged, so only a change shows that a server has noticed the last stream.
    wait_until("all servers log a transfer", PATIENCE, async || {
        api_ok(&client, "STREAM.LEADER.STEPDOWN.S6", &Value::Null).await?;
        Ok(cluster.nodes().iter().all(|node| node.log().contains("'$G > S6'")).then_some(()))
    })
    .await?;
    let former = leader(&client, "S0").await?;
    let first = cluster.index_of(&former)?;
    let (second, last) = ((first + 1) % 3, (first + 2) % 3);
    let logs =
        async |cluster: &Cluster, pattern: &str| cluster.node(last).logs(pattern, PATIENCE, pattern).await;

    cluster.kill(first)?;
    logs(&cluster, &format!(r"\[INF\] n\d took over from {former}, and now leads .*'\$G > S0'")).await?;

    cluster.kill(second)?;
    logs(&cluster, r"\[WRN\] quorum lost without n\d and n\d: .*7 streams, such as '\$G > S0'").await?;

    cluster.start(first)?;
    logs(&cluster, r"\[INF\] quorum is back after \d+ s, and n\d leads .*'\$G > S\d'").await?;
    logs(&cluster, &format!("server is reachable again peer={former}")).await?;
    let log = cluster.node(last).log();
    let id = regex::Regex::new(r"group=\d|=[0-9a-f]{16}")?;
    assert_eq!(log.lines().find(|line| id.is_match(line)), None);
    Ok(())
}

#[tokio::test]
async fn restarts_a_cancelled_start_and_replacements_log_no_warning() -> Result<()> {
    if !is_levee("the log of a replacement")? {
        return Ok(());
    }
    let mut cluster = Cluster::with(Setup { nodes: 3, ..Setup::steady() }).await?;
    let client = cluster.client(0).await?;
    create(&client, "ORDERS", 3, Value::Null).await?;

    cluster.stop(2).await?;
    std::fs::remove_dir_all(cluster.node(2).store())?;
    cluster.start(2)?;
    is_healthy(&cluster, 2).await?;
    replicas_current(&client, "ORDERS", 3).await?;
    api_ok(&client, "SERVER.REMOVE", &json!({ "peer": "n2" })).await?;
    ensure!(cluster.ended(1).await?.success());
    cluster.stop(2).await?;
    let lost = r"\[INF\] quorum lost by the orderly stop of n3: .*'\$G > ORDERS'";
    cluster.node(0).logs("the stop costs the quorum", PATIENCE, lost).await?;

    // Without a quorum to admit it, an empty server's start waits for a minute.
    std::fs::remove_dir_all(cluster.node(2).store())?;
    let before = cluster.node(2).log().len();
    cluster.start(2)?;
    wait_until("the start waits", PATIENCE, async || {
        Ok(cluster.node(2).log()[before..].contains("not accepting clients until").then_some(()))
    })
    .await?;
    ensure!(cluster.stop(2).await?.success());
    let log = cluster.node(2).log().split_off(before);
    ensure!(log.contains("Initiating Shutdown") && !log.contains("Server is ready"), "{log}");

    // A start may warn of a small or a busy machine.
    let is_of_machine = |line: &str| {
        ["max_connections is", "; accepting clients", "problem disk_"].iter().any(|text| line.contains(text))
    };
    for node in cluster.nodes() {
        let log = node.log();
        let mut lines = log.lines().filter(|line| !is_of_machine(line));
        let alarm = lines.find(|line| ["[WRN]", "[ERR]", "panicked"].iter().any(|word| line.contains(word)));
        assert_eq!(alarm, None, "{}", node.name());
    }
    Ok(())
}
