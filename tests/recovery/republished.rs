//! SIGKILL of nodes that republish messages. A PubAck waits until the destination stream has stored the copy,
//! so every message acknowledged before a crash has a copy afterwards.
//!
//! The wait ends when the destination has no leader, and a `duplicate` ack may refer to an attempt from that
//! period (decision 29). So if the destination's leader dies, only messages acknowledged as new while both
//! streams were healthy are checked. If another node dies, all are.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use async_nats::Client;
use levee_tests::checker::Stored;
use levee_tests::client::{api_ok, lead, leader, read_all, replicas_current};
use levee_tests::cluster::{Cluster, Setup};
use levee_tests::program::Program;
use levee_tests::skip;
use levee_tests::wait::{PATIENCE, wait_until};
use levee_tests::workload::{Acknowledged, Workload};
use serde_json::{Value, json};

const SOURCE: &str = "SOURCE";
const COPY: &str = "COPY";
/// Many, so that there is always a fresh ack when a node dies.
const PUBLISHERS: usize = 24;
/// How long a leader stops waiting for copies after a wait has failed, plus a margin.
const IMPATIENCE: Duration = Duration::from_secs(12);

/// The nodes to kill.
#[derive(Clone, Copy, Debug)]
enum Dies {
    /// The leader of the republishing stream.
    Source,
    /// The leader of the destination stream.
    Destination,
    /// All nodes at once.
    Everybody,
}

async fn streams() -> Result<Cluster> {
    let cluster = Cluster::with(Setup { nodes: 3, alone: true, ..Setup::default() }).await?;
    let client = cluster.any_client().await?;
    let again = json!({"src": ">", "dest": format!("{COPY}.>")});
    for (name, more) in [(COPY, json!({})), (SOURCE, json!({"republish": again}))] {
        let mut config = more;
        config["name"] = json!(name);
        config["subjects"] = json!([format!("{name}.>")]);
        config["num_replicas"] = json!(3);
        api_ok(&client, &format!("STREAM.CREATE.{name}"), &config).await?;
    }
    Ok(cluster)
}

/// Waits until both streams' replicas are current, and gives the streams different leaders.
async fn spread(client: &Client, cluster: &Cluster) -> Result<()> {
    for name in [SOURCE, COPY] {
        replicas_current(client, name, 3).await?;
    }
    let leading = leader(client, SOURCE).await?;
    if leader(client, COPY).await? == leading {
        let other = cluster.other_than(cluster.index_of(&leading)?)?;
        lead(client, COPY, cluster.node(other).name()).await?;
        replicas_current(client, COPY, 3).await?;
    }
    Ok(())
}

async fn last_seq(client: &Client, stream: &str) -> Result<u64> {
    let info = api_ok(client, &format!("STREAM.INFO.{stream}"), &Value::Null).await?;
    info["state"]["last_seq"].as_u64().context("last sequence")
}

/// Publishes, kills and waits for recovery. Returns the messages that must have a copy.
async fn round(cluster: &mut Cluster, dies: Dies) -> Result<Vec<Acknowledged>> {
    let client = cluster.any_client().await?;
    spread(&client, cluster).await?;
    let mut clients = Vec::new();
    for number in 0..PUBLISHERS {
        clients.push(cluster.client(number % cluster.nodes().len()).await?);
    }
    let begin = last_seq(&client, COPY).await?;
    let began = Instant::now();
    // Ids derive from the subjects, so each round has its own.
    let publishers = Workload::start(clients, &format!("{SOURCE}.{begin}"));
    wait_until("what is published comes to the copy", PATIENCE, async || {
        Ok((last_seq(&client, COPY).await? >= begin + 1000).then_some(()))
    })
    .await?;

    let killed = match dies {
        Dies::Everybody => {
            let now = Instant::now();
            cluster.kill_all(|| {})?;
            for index in 0..cluster.nodes().len() {
                cluster.start(index)?;
            }
            now
        }
        Dies::Source | Dies::Destination => {
            let of = if matches!(dies, Dies::Source) { SOURCE } else { COPY };
            let leading = cluster.index_of(&leader(&client, of).await?)?;
            let now = cluster.kill(leading)?;
            cluster.start(leading)?;
            now
        }
    };
    cluster.ready().await?;
    let client = cluster.any_client().await?;
    for name in [SOURCE, COPY] {
        replicas_current(&client, name, 3).await?;
    }
    let well = Instant::now();
    let stays_well = matches!(dies, Dies::Source);
    if !stays_well {
        tokio::time::sleep(IMPATIENCE).await;
    }
    let well = well + IMPATIENCE;
    let last = last_seq(&client, COPY).await?;
    wait_until("what is published comes to the copy again", PATIENCE, async || {
        Ok((last_seq(&client, COPY).await? >= last + 200).then_some(()))
    })
    .await?;
    let acknowledged = publishers.finish().await?;

    let before = acknowledged.iter().filter(|one| one.at < killed).count();
    println!(
        "{dies:?} after {:?}: {} acknowledged, {before} before it, {} of an earlier try",
        killed - began,
        acknowledged.len(),
        acknowledged.iter().filter(|one| one.duplicate).count()
    );
    let counts = |one: &Acknowledged| stays_well || !one.duplicate && (one.at < killed || one.at > well);
    Ok(acknowledged.into_iter().filter(counts).collect())
}

/// Checks that each acknowledged message has exactly one unchanged copy, in its publisher's order.
fn check(acknowledged: &[Acknowledged], copied: &[Stored]) -> Result<()> {
    let mut places = BTreeMap::new();
    let mut last = BTreeMap::new();
    for copy in copied {
        ensure!(places.insert(&copy.id, copy).is_none(), "{copy:?} is there twice");
        let count: u64 = copy.body.parse().context("publishers count in bodies")?;
        let before = last.insert(&copy.subject, count).unwrap_or(0);
        ensure!(before < count, "{copy:?} comes after number {before} of the same publisher");
    }
    let missing: BTreeSet<&str> = acknowledged
        .iter()
        .map(|one| &one.message)
        .filter(|message| {
            !places.get(&message.id).is_some_and(|copy| {
                copy.body == message.body && copy.subject == format!("{COPY}.{}", message.subject)
            })
        })
        .map(|message| message.id.as_str())
        .collect();
    ensure!(
        missing.is_empty(),
        "{} of {} that were acknowledged have no copy: {missing:?}",
        missing.len(),
        acknowledged.len()
    );
    Ok(())
}

async fn copies_are_there(dies: Dies, rounds: usize) -> Result<()> {
    if !Program::subject()?.is_levee() {
        skip::not_claimed("republished", "nats-server does not wait until copies are on a majority");
        return Ok(());
    }
    let mut cluster = streams().await?;
    let mut acknowledged = Vec::new();
    for _ in 0..rounds {
        acknowledged.extend(round(&mut cluster, dies).await?);
    }
    let client = cluster.any_client().await?;
    check(&acknowledged, &read_all(&client, COPY).await?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acked_messages_have_a_copy_after_all_nodes_die() -> Result<()> {
    copies_are_there(Dies::Everybody, 3).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acked_messages_have_a_copy_after_the_destination_leader_dies() -> Result<()> {
    copies_are_there(Dies::Destination, 3).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acked_messages_have_a_copy_after_the_source_leader_dies() -> Result<()> {
    copies_are_there(Dies::Source, 3).await
}

#[tokio::test]
async fn copies_wait_for_a_destination_that_is_down_for_longer_than_publishes_are_held() -> Result<()> {
    if !Program::subject()?.is_levee() {
        skip::not_claimed("republished", "nats-server drops the copies");
        return Ok(());
    }
    let single = ["source", "copy"].map(|tag| format!("server_tags: [{tag}]")).into();
    let mut cluster = Cluster::with(Setup { nodes: 3, single, ..Setup::default() }).await?;
    let client = cluster.client(0).await?;
    api_ok(&client, "STREAM.CREATE.COPY", &json!({ "name": COPY, "placement": { "tags": ["copy"] } }))
        .await?;
    let republish = json!({ "src": SOURCE, "dest": COPY });
    let source = json!({ "name": SOURCE, "placement": { "tags": ["source"] }, "republish": republish });
    api_ok(&client, "STREAM.CREATE.SOURCE", &source).await?;
    let jetstream = async_nats::jetstream::new(client.clone());
    cluster.stop(1).await?;

    jetstream.publish(SOURCE, "1".into()).await?.await?;
    // This fails when the hold time is over.
    assert!(client.request(COPY, "direct".into()).await.is_err());
    jetstream.publish(SOURCE, "2".into()).await?.await?;
    cluster.start(1)?;

    wait_until("the copies arrive", PATIENCE, async || {
        let bodies: Vec<String> = read_all(&client, COPY).await?.into_iter().map(|copy| copy.body).collect();
        ensure!(bodies == ["1", "2"], "{bodies:?}");
        Ok(Some(()))
    })
    .await
}
