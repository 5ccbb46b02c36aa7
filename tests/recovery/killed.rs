//! SIGKILL, including of all nodes at once. Acknowledged messages survive, in order.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use async_nats::jetstream;
use async_nats::jetstream::consumer::pull;
use async_nats::jetstream::stream::Config;
use futures::{StreamExt as _, TryStreamExt as _};
use levee_tests::checker::{Stored, check};
use levee_tests::client::{api_ok, leader, read_replica, replicas_current, take_within};
use levee_tests::cluster::{Cluster, Setup};
use levee_tests::program::Program;
use levee_tests::skip;
use levee_tests::wait::{PATIENCE, wait_until};
use levee_tests::workload::Workload;

async fn nodes(count: usize) -> Result<Cluster> {
    // nats-server syncs every two minutes by default; Levee always syncs before it acknowledges.
    let jetstream = "sync_interval: always".to_owned();
    Cluster::with(Setup { nodes: count, jetstream, ..Setup::default() }).await
}

async fn stream(cluster: &Cluster, name: &str) -> Result<()> {
    let config = Config {
        name: name.into(),
        subjects: vec![format!("{name}.>")],
        num_replicas: cluster.nodes().len(),
        allow_direct: true,
        ..Default::default()
    };
    jetstream::new(cluster.client(0).await?).create_stream(config).await?;
    Ok(())
}

/// Waits until this many messages are stored.
async fn stored(cluster: &Cluster, name: &str, count: u64) -> Result<()> {
    let js = jetstream::new(cluster.any_client().await?);
    wait_until("publishers get on", PATIENCE, async || {
        let last = js.get_stream_no_info(name).await?.get_info().await?.state.last_sequence;
        Ok((last >= count).then_some(()))
    })
    .await
}

/// Kills all nodes under load, restarts them, lets the same publishers continue, and checks every replica.
async fn all_die_under_load(count: usize) -> Result<()> {
    let mut cluster = nodes(count).await?;
    stream(&cluster, "LOAD").await?;
    let mut clients = Vec::new();
    for publisher in 0..4 {
        clients.push(cluster.client(publisher % count).await?);
    }
    let publishers = Workload::start(clients, "LOAD");

    for round in 1..=2_u64 {
        stored(&cluster, "LOAD", round * 150).await?;
        for index in 0..count {
            cluster.kill(index)?;
        }
        for index in 0..count {
            cluster.start(index)?;
        }
        cluster.ready().await?;
    }
    stored(&cluster, "LOAD", 400).await?;
    let acknowledged = publishers.finish().await?;

    let expected: Vec<Stored> = acknowledged.into_iter().map(|one| one.message).collect();
    let client = cluster.client(0).await?;
    if count > 1 {
        replicas_current(&client, "LOAD", count).await?;
    }
    for node in cluster.nodes() {
        check(&expected, &read_replica(&client, "LOAD", node.name()).await?)
            .context(node.name().to_owned())?;
    }
    Ok(())
}

#[tokio::test]
async fn one_node_killed_under_load_loses_nothing_acknowledged() -> Result<()> {
    all_die_under_load(1).await
}

#[tokio::test]
async fn three_nodes_killed_at_once_under_load_lose_nothing_acknowledged() -> Result<()> {
    all_die_under_load(3).await
}

async fn consumers_survive(count: usize) -> Result<()> {
    let mut cluster = nodes(count).await?;
    stream(&cluster, "KEPT").await?;
    let client = cluster.any_client().await?;
    let js = jetstream::new(client);
    for number in 1..=10 {
        js.publish("KEPT.a", number.to_string().into()).await?.await?;
    }
    let handle = js.get_stream_no_info("KEPT").await?;
    let config = pull::Config {
        durable_name: Some("worker".into()),
        ack_wait: Duration::from_secs(2),
        num_replicas: count,
        ..Default::default()
    };
    let consumer = handle.create_consumer(config).await?;
    let messages = wait_until("six are delivered", PATIENCE, async || {
        Ok(Some(take_within(&consumer, 6, PATIENCE).await?))
    })
    .await?;
    assert_eq!(messages.len(), 6);
    for index in [0, 1, 3] {
        messages[index].double_ack().await.map_err(anyhow::Error::from_boxed)?;
    }

    for index in 0..count {
        cluster.kill(index)?;
    }
    for index in 0..count {
        cluster.start(index)?;
    }
    cluster.ready().await?;

    let info = wait_until("the consumer is back", PATIENCE, async || {
        Ok(Some(handle.consumer_info("worker").await?))
    })
    .await?;
    assert_eq!(info.ack_floor.stream_sequence, 2, "{info:?}");
    let mut seen = std::collections::BTreeSet::new();
    wait_until("what is not settled is delivered", PATIENCE, async || {
        for message in take_within(&consumer, 10, Duration::from_secs(2)).await? {
            let sequence = message.info().map_err(anyhow::Error::from_boxed)?.stream_sequence;
            ensure!(![1, 2, 4].contains(&sequence), "{sequence} was settled and is delivered again");
            seen.insert(sequence);
            message.double_ack().await.map_err(anyhow::Error::from_boxed)?;
        }
        let unacked = handle.consumer_info("worker").await?.num_ack_pending;
        Ok((seen.len() == 7 && unacked == 0).then_some(()))
    })
    .await?;
    let info = handle.consumer_info("worker").await?;
    assert_eq!((info.num_pending, info.num_ack_pending, info.ack_floor.stream_sequence), (0, 0, 10));
    Ok(())
}

#[tokio::test]
async fn a_consumer_of_one_node_keeps_what_was_settled_and_delivers_the_rest() -> Result<()> {
    if !Program::subject()?.is_levee() {
        let reason = "nats-server confirms the acknowledgements of a single replica before it writes them";
        skip::not_claimed("a_consumer_of_one_node_keeps_what_was_settled_and_delivers_the_rest", reason);
        return Ok(());
    }
    consumers_survive(1).await
}

#[tokio::test]
async fn a_consumer_of_three_nodes_keeps_what_was_settled_and_delivers_the_rest() -> Result<()> {
    consumers_survive(3).await
}

#[tokio::test]
async fn limits_purges_and_deletes_survive() -> Result<()> {
    let mut cluster = nodes(1).await?;
    stream(&cluster, "GONE").await?;
    let js = jetstream::new(cluster.client(0).await?);
    for number in 1..=20 {
        js.publish(format!("GONE.{}", number % 2), number.to_string().into()).await?.await?;
    }
    let handle = js.get_stream_no_info("GONE").await?;
    handle.purge().sequence(5).await?;
    handle.purge().filter("GONE.1").keep(1).await?;
    handle.delete_message(10).await?;
    let before = handle.get_info().await?;

    cluster.kill(0)?;
    cluster.start(0)?;
    cluster.ready().await?;

    let after =
        wait_until("the stream is back", PATIENCE, async || Ok(Some(handle.get_info().await?))).await?;
    assert_eq!(
        (after.state.messages, after.state.bytes, after.state.first_sequence, after.state.last_sequence),
        (before.state.messages, before.state.bytes, before.state.first_sequence, before.state.last_sequence)
    );
    assert_eq!(after.config, before.config);
    assert!(handle.get_raw_message(10).await.is_err(), "a deleted message is back");
    Ok(())
}

/// Uses more subjects than a checkpoint writes individually. Each round changes all of them and purges a
/// tenth.
#[tokio::test]
async fn the_state_of_thousands_of_subjects_survives() -> Result<()> {
    let mut cluster = nodes(1).await?;
    stream(&cluster, "MANY").await?;
    let js = jetstream::new(cluster.client(0).await?);
    let handle = js.get_stream_no_info("MANY").await?;
    let subjects: Vec<String> = (0..9000).map(|number| format!("MANY.{}.{number}", number % 10)).collect();
    let mut expected: BTreeMap<String, usize> = BTreeMap::new();
    for round in 1..=3 {
        let publishes = subjects.iter().map(|subject| async {
            js.publish(subject.clone(), "x".into()).await?.await?;
            anyhow::Ok(())
        });
        futures::stream::iter(publishes).buffer_unordered(1000).try_collect::<()>().await?;
        subjects.iter().for_each(|subject| *expected.entry(subject.clone()).or_default() += 1);
        let gone = format!("MANY.{round}.");
        handle.purge().filter(format!("{gone}>")).await?;
        expected.retain(|subject, _| !subject.starts_with(&gone));

        cluster.kill(0)?;
        cluster.start(0)?;
        cluster.ready().await?;

        let found: BTreeMap<String, usize> = wait_until("the stream is back", PATIENCE, async || {
            Ok(Some(handle.info_with_subjects(">").await?.try_collect().await?))
        })
        .await?;
        assert!(found == expected, "round {round}: {} subjects of {}", found.len(), expected.len());
    }
    Ok(())
}

#[tokio::test]
async fn a_message_id_is_known_after_a_crash() -> Result<()> {
    if !Program::subject()?.is_levee() {
        skip::not_claimed(
            "a_message_id_is_known_after_a_crash",
            "nats-server counts the window from its own start",
        );
        return Ok(());
    }
    let mut cluster = nodes(1).await?;
    stream(&cluster, "IDS").await?;
    let js = jetstream::new(cluster.client(0).await?);
    let send = async || {
        wait_until("acknowledged", PATIENCE, async || {
            let message = jetstream::message::PublishMessage::build().payload("x".into()).message_id("one");
            Ok(Some(js.send_publish("IDS.a", message).await?.await?))
        })
        .await
    };
    let first = send().await?;

    cluster.kill(0)?;
    cluster.start(0)?;
    cluster.ready().await?;

    let again = send().await?;
    assert_eq!((first.sequence, again.sequence, again.duplicate), (1, 1, true));
    Ok(())
}

/// `LEVEE_STOP_STREAMS` sets the number of streams.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_kill_is_logged_as_a_warning_and_an_orderly_stop_is_not() -> Result<()> {
    let mut cluster = Cluster::three().await?;
    if !cluster.program().is_levee() {
        skip::not_claimed(
            "a_kill_is_logged_as_a_warning_and_an_orderly_stop_is_not",
            "about Levee's own log",
        );
        return Ok(());
    }
    let count: usize = std::env::var("LEVEE_STOP_STREAMS").map_or(Ok(200), |count| count.parse())?;
    let client = cluster.client(1).await?;
    let names: Vec<String> = (0..count).map(|number| format!("S{number}")).collect();
    for name in &names {
        let config = serde_json::json!({ "name": name, "num_replicas": 3 });
        api_ok(&client, &format!("STREAM.CREATE.{name}"), &config).await?;
    }
    let logged: Vec<usize> = cluster.nodes().iter().map(|node| node.log().len()).collect();

    cluster.stop(0).await?;

    for peer in &cluster.nodes()[1..] {
        peer.logs("the stop is noticed", PATIENCE, "'n1' .* is disconnected").await?;
    }
    for name in &names {
        leader(&client, name).await?;
    }
    for (node, before) in cluster.nodes().iter().zip(logged) {
        let log = node.log();
        // The machine's disk may be nearly full, or slow.
        let mut lines = log[before..].lines().filter(|line| !line.contains("problem disk_"));
        let alarm = lines.find(|line| line.contains("[ERR]") || line.contains("[WRN]"));
        assert_eq!(alarm, None, "{}", node.name());
    }
    cluster.kill(2)?;
    cluster.node(1).logs("the kill is noticed", PATIENCE, r"\[WRN\] server 'n3' .* is disconnected").await
}
