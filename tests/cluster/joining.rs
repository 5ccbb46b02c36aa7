//! Cluster formation, and the nodes that may not join.

use anyhow::{Context as _, Result, ensure};
use async_nats::jetstream;
use async_nats::jetstream::stream::Config;
use levee_tests::client::{api_ok, read_all, read_replica, replicas_current};
use levee_tests::cluster::{Cluster, Setup};
use levee_tests::network::{self, Network};
use levee_tests::place::Dir;
use levee_tests::spawn;
use levee_tests::wait::{PATIENCE, wait_until};
use levee_tests::workload::fill;
use serde_json::Value;

use crate::moving::{is_levee, meta_members};

fn replicated(name: &str) -> Config {
    Config {
        name: name.into(),
        subjects: vec![format!("{name}.>")],
        num_replicas: 3,
        allow_direct: true,
        ..Default::default()
    }
}

async fn publish(cluster: &Cluster, node: usize, subject: &str, count: u64) -> Result<()> {
    fill(&cluster.client(node).await?, subject, count).await
}

// The harness gives each node its routes in a different order.
#[tokio::test]
async fn three_nodes_find_each_other_whatever_the_order_of_their_routes() -> Result<()> {
    let cluster = Cluster::three().await?;

    for index in 0..3 {
        let routes = wait_until("each node has its peers", PATIENCE, async || {
            let varz = cluster.node(index).monitoring("/varz").await?;
            Ok(varz["cluster"]["urls"].as_array().map(Vec::len).filter(|urls| *urls >= 2))
        })
        .await?;
        ensure!((2..=3).contains(&routes), "{routes} routes");
        let client = cluster.client(index).await?;
        jetstream::new(client).create_stream(replicated(&format!("FROM{index}"))).await?;
        publish(&cluster, (index + 1) % 3, &format!("FROM{index}.a"), 3).await?;
    }
    Ok(())
}

const SHARED: &str = "joining::one_host_name_for_all_nodes_suffices_as_a_route";

#[tokio::test]
async fn one_host_name_for_all_nodes_suffices_as_a_route() -> Result<()> {
    if !network::is_within() {
        return tokio::task::spawn_blocking(|| network::run_within(SHARED)).await?;
    }
    let (network, dir) = (Network::new(3)?, Dir::new("hosts")?);
    let hosts = network.hosts_that_share("levee", &dir.path().join("hosts"))?;
    let routes = vec!["nats://levee:6222".to_owned()];
    let cluster = Cluster::with(Setup { nodes: 3, hosts, routes, ..Setup::default() }).await?;

    let client = cluster.client(0).await?;
    jetstream::new(client.clone()).create_stream(replicated("SHARED")).await?;
    replicas_current(&client, "SHARED", 3).await
}

#[tokio::test]
async fn two_nodes_serve_and_a_third_joins_later() -> Result<()> {
    let mut cluster = Cluster::with(Setup { nodes: 3, started: 0, ..Setup::default() }).await?;
    cluster.start(0)?;
    cluster.start(1)?;
    // nats-server elects its first meta leader only when all configured nodes are up.
    let serves = cluster.program().is_levee();
    if serves {
        cluster.ready().await?;
        let early = Config { num_replicas: 1, ..replicated("EARLY") };
        jetstream::new(cluster.client(0).await?).create_stream(early).await?;
        publish(&cluster, 1, "EARLY.a", 10).await?;
    }

    cluster.start(2)?;
    cluster.ready().await?;

    let late = cluster.client(2).await?;
    if serves {
        let info = api_ok(&late, "STREAM.INFO.EARLY", &Value::Null).await?;
        assert_eq!(info["state"]["messages"], 10, "{info}");
    }
    jetstream::new(late.clone()).create_stream(replicated("LATE")).await?;
    publish(&cluster, 2, "LATE.a", 10).await?;
    replicas_current(&late, "LATE", 3).await?;
    assert_eq!(read_replica(&late, "LATE", cluster.node(2).name()).await?.len(), 10);
    Ok(())
}

#[tokio::test]
async fn a_node_joins_though_the_leader_that_admits_it_is_killed() -> Result<()> {
    if !is_levee("a_node_joins_though_the_leader_that_admits_it_is_killed")? {
        return Ok(());
    }
    let mut cluster = Cluster::with(Setup { nodes: 5, started: 3, ..Setup::default() }).await?;
    for (joins, step) in [(3, "accepted our invitation"), (4, "joins the JetStream meta group")] {
        let leads = wait_until("somebody leads the meta group", PATIENCE, async || {
            let jsz = cluster.node(0).monitoring("/jsz").await?;
            Ok(jsz["meta_cluster"]["leader"].as_str().filter(|name| !name.is_empty()).map(str::to_owned))
        })
        .await?;
        let leads = cluster.index_of(&leads)?;
        let step = format!("server {} {step}", cluster.node(joins).name());
        cluster.start(joins)?;
        cluster.node(leads).logs("the leader takes it in", PATIENCE, &step).await?;
        cluster.kill(leads)?;

        cluster.answers(joins).await?;
        cluster.start(leads)?;
        cluster.answers(leads).await?;
        meta_members(&cluster, joins + 1).await?;
    }

    let client = cluster.client(4).await?;
    let config = Config { num_replicas: 5, ..replicated("ALL") };
    jetstream::new(client.clone()).create_stream(config).await?;
    publish(&cluster, 4, "ALL.a", 10).await?;
    replicas_current(&client, "ALL", 5).await
}

#[tokio::test]
async fn a_restarted_node_keeps_its_identity_and_catches_up() -> Result<()> {
    let mut cluster = Cluster::three().await?;
    jetstream::new(cluster.client(0).await?).create_stream(replicated("BACK")).await?;
    publish(&cluster, 0, "BACK.a", 20).await?;

    let status = cluster.stop(2).await?;
    ensure!(status.success(), "SIGTERM ended with {status}");
    publish(&cluster, 0, "BACK.a", 20).await?;
    cluster.start(2)?;
    cluster.answers(2).await?;

    let client = cluster.client(2).await?;
    replicas_current(&client, "BACK", 3).await?;
    let info = api_ok(&client, "STREAM.INFO.BACK", &Value::Null).await?;
    let mut names: Vec<&str> = info["cluster"]["replicas"]
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(|replica| replica["name"].as_str())
        .chain(info["cluster"]["leader"].as_str())
        .collect();
    names.sort_unstable();
    assert_eq!(names, ["n1", "n2", "n3"], "{info}");
    assert_eq!(read_replica(&client, "BACK", cluster.node(2).name()).await?.len(), 40);
    Ok(())
}

#[tokio::test]
async fn nodes_find_each_other_again_when_the_only_one_that_their_routes_name_is_gone() -> Result<()> {
    if !is_levee("nodes_find_each_other_again_when_the_only_one_that_their_routes_name_is_gone")? {
        return Ok(());
    }
    let mut cluster = Cluster::three().await?;
    cluster.kill_all(|| {})?;
    let [gone, one, other] =
        [0, 1, 2].map(|index| format!("nats://{}\n", cluster.node(index).cluster_address()));
    for index in [1, 2] {
        cluster.reword(index, &[(&*one, &*gone), (&*other, &*gone)])?;
    }

    cluster.start(1)?;
    cluster.start(2)?;

    // Two of three are a quorum, provided that they know each other.
    cluster.ready().await
}

#[tokio::test]
async fn a_single_node_keeps_its_data_across_a_restart() -> Result<()> {
    let mut cluster = Cluster::one().await?;
    let config = Config { num_replicas: 1, ..replicated("ALONE") };
    jetstream::new(cluster.client(0).await?).create_stream(config).await?;
    publish(&cluster, 0, "ALONE.a", 20).await?;

    let status = cluster.stop(0).await?;
    ensure!(status.success(), "SIGTERM ended with {status}");
    cluster.start(0)?;
    cluster.ready().await?;

    let client = cluster.client(0).await?;
    assert_eq!(read_all(&client, "ALONE").await?.len(), 20);
    publish(&cluster, 0, "ALONE.a", 1).await
}

#[tokio::test]
async fn one_node_grows_to_three_and_keeps_its_data() -> Result<()> {
    if !is_levee("one_node_grows_to_three_and_keeps_its_data")? {
        return Ok(());
    }
    let mut alone = Cluster::one().await?;
    let config = Config { num_replicas: 1, ..replicated("KEPT") };
    jetstream::new(alone.client(0).await?).create_stream(config).await?;
    publish(&alone, 0, "KEPT.a", 20).await?;
    alone.stop(0).await?;

    // The node with the old directory starts first: two new nodes would bootstrap a cluster without it.
    let stores = vec![alone.node(0).store().to_owned()];
    let mut cluster = Cluster::with(Setup { nodes: 3, started: 0, stores, ..Setup::default() }).await?;
    cluster.start(0)?;
    wait_until("the old node is healthy without the others", PATIENCE, async || {
        let health = cluster.node(0).monitoring("/healthz").await?;
        ensure!(health["status"] == "ok", "{health}");
        Ok(Some(()))
    })
    .await?;
    cluster.start(1)?;
    cluster.start(2)?;
    cluster.ready().await?;

    let client = cluster.client(2).await?;
    jetstream::new(client.clone()).update_stream(replicated("KEPT")).await?;
    replicas_current(&client, "KEPT", 3).await?;
    assert_eq!(read_replica(&client, "KEPT", cluster.node(2).name()).await?.len(), 20);
    publish(&cluster, 1, "KEPT.a", 1).await
}

#[tokio::test]
async fn a_store_directory_in_use_is_refused() -> Result<()> {
    if !is_levee("a_store_directory_in_use_is_refused")? {
        return Ok(());
    }
    let first = Cluster::one().await?;
    let stores = vec![first.node(0).store().to_owned()];

    let mut second = Cluster::with(Setup { started: 0, stores, ..Setup::default() }).await?;
    second.start(0)?;
    let status = second.ended(0).await?;

    ensure!(!status.success(), "it ended with {status}");
    second.node(0).logs("it says why", PATIENCE, "in use").await?;
    jetstream::new(first.client(0).await?).query_account().await.context("the first still serves")?;
    Ok(())
}

#[tokio::test]
async fn a_second_node_of_the_same_name_is_refused() -> Result<()> {
    if !is_levee("a_second_node_of_the_same_name_is_refused")? {
        return Ok(());
    }
    let cluster = Cluster::three().await?;
    let twin = Twin::start(&cluster, "name")?;

    wait_until("the cluster, or the second node, says what is wrong", PATIENCE, async || {
        let said = [twin.log(), cluster.nodes().iter().map(|node| node.log()).collect()].concat();
        Ok((said.contains("names must be unique") || said.contains("the name belongs to")).then_some(()))
    })
    .await
    .with_context(|| twin.log())?;

    let client = cluster.client(0).await?;
    let config = replicated("TWIN");
    jetstream::new(client.clone()).create_stream(config).await.context("the cluster serves on")?;
    publish(&cluster, 1, "TWIN.a", 10).await?;
    replicas_current(&client, "TWIN", 3).await
}

#[tokio::test]
async fn a_directory_from_another_cluster_is_refused() -> Result<()> {
    if !is_levee("a_directory_from_another_cluster_is_refused")? {
        return Ok(());
    }
    let mut other = Cluster::one().await?;
    jetstream::new(other.client(0).await?)
        .create_stream(Config { num_replicas: 1, ..replicated("OTHER") })
        .await?;
    publish(&other, 0, "OTHER.a", 5).await?;
    other.stop(0).await?;

    // The first node has the other cluster's directory; the other two start first and bootstrap without it.
    let stores = vec![other.node(0).store().to_owned()];
    let mut cluster = Cluster::with(Setup { nodes: 3, started: 0, stores, ..Setup::default() }).await?;
    cluster.start(1)?;
    cluster.start(2)?;
    cluster.ready().await?;
    cluster.start(0)?;

    wait_until("somebody says that it belongs to another cluster", PATIENCE, async || {
        let said: String = cluster.nodes().iter().map(|node| node.log()).collect();
        Ok(said.contains("another cluster").then_some(()))
    })
    .await?;
    // The two keep serving, and do not adopt the directory's streams.
    let client = cluster.client(1).await?;
    jetstream::new(client.clone()).create_stream(Config { num_replicas: 1, ..replicated("OURS") }).await?;
    let names = api_ok(&client, "STREAM.NAMES", &Value::Null).await?;
    assert_eq!(names["streams"], serde_json::json!(["OURS"]));
    Ok(())
}

/// A second node named `n1`, with its own directory and ports.
struct Twin {
    child: std::process::Child,
    log: std::path::PathBuf,
    _ports: Vec<levee_tests::ports::Port>,
}

impl Twin {
    fn start(cluster: &Cluster, hint: &str) -> Result<Self> {
        let ports = vec![levee_tests::ports::Port::take()?, levee_tests::ports::Port::take()?];
        let dir = cluster.dir().join(hint);
        std::fs::create_dir_all(&dir)?;
        let (config, log) = (dir.join("twin.conf"), dir.join("twin.log"));
        let text = format!(
            "server_name: n1\nlisten: \"127.0.0.1:{}\"\njetstream {{ store_dir: \"{}\" }}\n\
             cluster {{ name: {}, listen: \"127.0.0.1:{}\", routes: [\"nats://{}\", \"nats://{}\"] }}\n",
            ports[0].number(),
            dir.join("store").display(),
            cluster.name(),
            ports[1].number(),
            cluster.node(1).cluster_address(),
            cluster.node(2).cluster_address(),
        );
        std::fs::write(&config, text)?;
        let command = cluster.program().serve(&config);
        let file = std::fs::File::create(&log)?;
        Ok(Self { child: spawn::start(&command, Some(file))?, log, _ports: ports })
    }

    fn log(&self) -> String {
        std::fs::read_to_string(&self.log).unwrap_or_default()
    }
}

impl Drop for Twin {
    fn drop(&mut self) {
        // It may have exited already.
        let _ = self.child.kill();
        let _ = self.child.wait();
        println!("---- the second n1\n{}", self.log());
    }
}
