//! Reloaded settings that other servers must learn of.

use anyhow::{Result, ensure};
use levee_tests::client::{api, holders};
use levee_tests::cluster::{Cluster, Setup};
use levee_tests::raw::Raw;
use levee_tests::wait::{PATIENCE, wait_until};
use serde_json::json;

use crate::certs::certs;
use crate::moving::is_levee;
use crate::tls::{add_tls, files};

const DONE: &str = "Reloaded server configuration";

#[tokio::test]
async fn reloaded_tags_place_streams_and_a_reloaded_address_reaches_all_clients() -> Result<()> {
    if !is_levee("a reloaded address in the cluster")? {
        return Ok(());
    }
    let cluster = Cluster::with(Setup { nodes: 2, extra: "# more".to_owned(), ..Setup::default() }).await?;
    let client = cluster.client(0).await?;

    // Each server, because the meta leader registers itself in another way than its followers.
    for (node, name) in ["n1", "n2"].into_iter().enumerate() {
        let settings = format!("server_tags: [{name}], client_advertise: \"{name}.invalid:1\"");
        cluster.reload(node, &[("# more", &settings)], DONE).await?;

        let config = json!({ "name": name, "placement": { "tags": [name] } });
        wait_until("the tag is known", PATIENCE, async || {
            let created = api(&client, &format!("STREAM.CREATE.{name}"), &config).await?;
            ensure!(created.get("error").is_none(), "{created}");
            Ok(Some(()))
        })
        .await?;
        assert_eq!(holders(&client, name).await?, [name.to_owned()].into());
    }
    wait_until("a server advertises both addresses", PATIENCE, async || {
        let raw = Raw::connect(cluster.node(1).address()).await?;
        let info = raw.info();
        ensure!(
            info["host"] == "n2.invalid" && info["connect_urls"] == json!(["n2.invalid:1", "n1.invalid:1"]),
            "{info}"
        );
        Ok(Some(()))
    })
    .await
}

#[tokio::test]
async fn a_reload_changes_the_certificate_of_the_cluster_port_unless_it_names_another_server() -> Result<()> {
    if !is_levee("certificates that name servers")? {
        return Ok(());
    }
    let mut cluster = Cluster::with(Setup { nodes: 2, started: 0, ..Setup::default() }).await?;
    let dir = cluster.dir().to_owned();
    certs(&dir, "--site east --site west").await?;
    for (node, name) in ["east/n1", "west/n2"].into_iter().enumerate() {
        add_tls(&cluster, node, &files(&dir, name))?;
        cluster.start(node)?;
    }
    cluster.node(1).logs("they refuse each other", PATIENCE, "does not admit").await?;
    cluster.node(1).logs("it runs", PATIENCE, "Server is ready").await?;

    cluster
        .reload(1, &[("west/n2", "east/n3")], "cluster.tls: the other servers would refuse this one")
        .await?;
    cluster.reload(1, &[("east/n3", "east/n2")], DONE).await?;

    cluster.ready().await?;
    let metrics = cluster.node(1).metrics().await?;
    let expiry = |file: &str| metrics.lines().find_map(|line| Some(line.split_once(file)?.1.trim()));
    assert_eq!(expiry("west/n2.pem\"}"), Some("NaN"), "a file that is not used raises no alert");
    ensure!(expiry("ca.pem\"}").is_some_and(|time| time != "NaN"), "{metrics}");
    Ok(())
}
