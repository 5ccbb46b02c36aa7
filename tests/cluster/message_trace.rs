//! `nats trace` across the servers of a cluster.

use anyhow::{Result, ensure};
use levee_tests::cluster::{Cluster, Setup};
use levee_tests::raw::Raw;
use levee_tests::tools;
use levee_tests::wait::PATIENCE;
use serde_json::json;
use tokio::process::Command;

async fn client(cluster: &Cluster, node: usize, name: &str, subscriptions: &str) -> Result<Raw> {
    let mut raw = Raw::connect(cluster.node(node).address()).await?;
    raw.hello(&json!({ "name": name })).await?;
    raw.send(subscriptions.as_bytes()).await?;
    raw.until_pong().await?;
    Ok(raw)
}

#[tokio::test]
async fn a_trace_shows_the_subscribers_of_every_server_and_delivers_only_on_request() -> Result<()> {
    let Some(nats) = tools::nats_cli() else {
        return levee_tests::skip::missing("message_trace", "there is no `nats`");
    };
    let extra = "mappings { old: orders.new }".to_owned();
    let cluster = Cluster::with(Setup { nodes: 3, extra, ..Setup::steady() }).await?;
    let mut auditor = client(&cluster, 1, "auditor", "SUB orders.> 1\r\n").await?;
    let mut worker = client(&cluster, 2, "worker", "SUB orders.* billing 1\r\n").await?;
    client(&cluster, 0, "probe", "").await?.reaches("orders.new", &mut [&mut auditor, &mut worker]).await?;

    for arguments in [&["orders.new", "only traced"][..], &["old", "delivered", "--deliver"]] {
        let mut command = Command::new(&nats);
        command.args(["--no-context", "-s", &cluster.node(0).url(), "trace"]).args(arguments);
        let trace = tools::output(&mut command).await?;

        for expected in ["n1", "n2", "n3", "auditor", "worker", "billing"] {
            ensure!(trace.contains(expected), "no {expected} in:\n{trace}");
        }
        ensure!(
            trace.contains("Mapping") == (arguments[0] == "old") && !trace.contains("support"),
            "{trace}"
        );
    }

    for subscriber in [&mut auditor, &mut worker] {
        assert_eq!(subscriber.next_message(PATIENCE).await?.payload, "delivered");
    }
    Ok(())
}
