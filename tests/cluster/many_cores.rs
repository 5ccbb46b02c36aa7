//! Servers with many worker threads replicate over several connections to each peer. Levee only.

use anyhow::{Context as _, Result, ensure};
use async_nats::jetstream::{self, stream::Config};
use levee_tests::client::{read_all, replicas_current};
use levee_tests::cluster::Cluster;
use levee_tests::skip;
use levee_tests::wait::{PATIENCE, wait_until};

const STREAMS: usize = 8;
const MESSAGES: usize = 50;

/// The established connections to the cluster port of the first node.
fn connections(cluster: &Cluster) -> Result<usize> {
    let port: u16 = cluster.node(0).cluster_address().rsplit(':').next().context("a port")?.parse()?;
    let remote_and_state = format!(":{port:04X} 01 ");
    Ok(std::fs::read_to_string("/proc/net/tcp")?.matches(&remote_and_state).count())
}

#[tokio::test]
async fn groups_replicate_in_order_over_several_connections() -> Result<()> {
    let mut cluster = Cluster::three_steady().await?;
    if !cluster.program().is_levee() {
        skip::not_claimed("groups_replicate_in_order_over_several_connections", "it is Levee's own");
        return Ok(());
    }
    for node in [1, 2] {
        cluster.stop(node).await?;
        cluster.start_with(node, &[("TOKIO_WORKER_THREADS", "16")])?;
        cluster.ready().await?;
    }
    wait_until(
        "each peer has four connections for the log, one for votes and one for messages",
        PATIENCE,
        async || {
            let count = connections(&cluster)?;
            ensure!(count >= 12, "{count} connections");
            Ok(Some(()))
        },
    )
    .await?;
    let client = cluster.client(0).await?;
    let js = jetstream::new(client.clone());
    let names: Vec<String> = (0..STREAMS).map(|number| format!("S{number}")).collect();
    for name in &names {
        js.create_stream(Config { name: name.clone(), num_replicas: 3, ..Config::default() }).await?;
    }

    let mut acks = Vec::new();
    for name in names.iter().cycle().take(STREAMS * MESSAGES) {
        acks.push(js.publish(name.clone(), "x".into()).await?);
    }

    for (number, ack) in acks.into_iter().enumerate() {
        assert_eq!(ack.await?.sequence, (number / STREAMS + 1) as u64);
    }
    for name in &names {
        replicas_current(&client, name, 3).await?;
    }
    cluster.kill(1)?;
    for name in &names {
        let stored =
            wait_until("the stream is read", PATIENCE, async || Ok(Some(read_all(&client, name).await?)))
                .await?;
        assert_eq!(stored.len(), MESSAGES);
    }
    Ok(())
}
