//! Which servers count at the first start of a cluster, and when it serves.

use anyhow::{Result, ensure};
use levee_tests::cluster::{Cluster, Setup};
use levee_tests::raw::Raw;
use levee_tests::wait::{PATIENCE, wait_until};
use serde_json::json;

use crate::moving::{is_levee, meta_members};

#[tokio::test]
async fn servers_without_jetstream_do_not_count_toward_the_majority() -> Result<()> {
    if !is_levee("servers_without_jetstream_do_not_count_toward_the_majority")? {
        return Ok(());
    }
    let mut cluster = Cluster::with(Setup { nodes: 4, started: 0, ..Setup::default() }).await?;
    for plain in [2, 3] {
        cluster.reword(plain, &[("jetstream {", "jetstream {\n  enabled: false")])?;
    }

    (0..4).try_for_each(|node| cluster.start(node))?;

    cluster.answers(0).await?;
    meta_members(&cluster, 2).await
}

#[tokio::test]
async fn servers_on_one_port_at_other_addresses_of_the_host_count() -> Result<()> {
    if !is_levee("servers_on_one_port_at_other_addresses_of_the_host_count")? {
        return Ok(());
    }
    let mut cluster = Cluster::with(Setup { nodes: 3, started: 0, ..Setup::default() }).await?;
    let [first, second, third] = [0, 1, 2].map(|node| cluster.node(node).cluster_address().to_owned());
    let at = |host| first.replace("127.0.0.1", host);
    for node in 0..3 {
        cluster.reword(node, &[(&*second, &*at("127.0.0.2")), (&*third, &*at("127.0.0.3"))])?;
    }

    cluster.start(0)?;
    cluster.node(0).logs("it waits for the others", PATIENCE, "1 of 3 configured servers").await?;
    cluster.start(1)?;
    cluster.start(2)?;

    cluster.ready().await
}

#[tokio::test]
async fn a_new_server_serves_its_first_request_at_the_newest_level() -> Result<()> {
    if !is_levee("a_new_server_serves_its_first_request_at_the_newest_level")? {
        return Ok(());
    }
    let tiered = json!({ "name": "S", "metadata": { "levee.local_retention": "1MB" } }).to_string();
    // The request races with the start.
    for _ in 0..3 {
        let mut cluster = Cluster::with(Setup { started: 0, ..Setup::default() }).await?;
        cluster.start(0)?;
        let connect = async || Raw::connect(cluster.node(0).address()).await.map(Some);
        let mut client = wait_until("it listens", PATIENCE, connect).await?;
        client.hello(&json!({})).await?;

        let refused = client.request_json("$JS.API.STREAM.CREATE.S", &tiered).await?;

        // The level is checked before the server's lack of an object store.
        let description = refused["error"]["description"].as_str().unwrap_or_default();
        ensure!(description.contains("tiering") && refused["error"]["err_code"] != 60010, "{refused}");
    }
    Ok(())
}
