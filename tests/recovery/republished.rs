//! SIGKILL of nodes that republish messages. A PubAck waits until the destination stream has stored the copy,
//! or with `levee.republish: unconfirmed` until the log says that the copy may be missing (broker/design/streams.md). So every
//! acknowledged message has a copy afterwards.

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
    let cluster = Cluster::three().await?;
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
    Ok(acknowledged)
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

fn unconfirmed() -> Value {
    json!({ "levee.republish": "unconfirmed" })
}

async fn publish_with_id(client: &Client, id: &'static str) -> Result<Value> {
    let mut headers = async_nats::HeaderMap::new();
    headers.insert("Nats-Msg-Id", id);
    Ok(serde_json::from_slice(&client.request_with_headers(SOURCE, headers, id.into()).await?.payload)?)
}

/// The source on the first server, and the destination on the second.
async fn single_replicas(metadata: Value, max_msgs: i64) -> Result<(Cluster, Client)> {
    let single = ["source", "copy"].map(|tag| format!("server_tags: [{tag}]")).into();
    let cluster = Cluster::with(Setup { nodes: 3, single, ..Setup::default() }).await?;
    let client = cluster.client(0).await?;
    api_ok(&client, "STREAM.CREATE.COPY", &json!({ "name": COPY, "placement": { "tags": ["copy"] } }))
        .await?;
    let source = json!({
        "name": SOURCE, "placement": { "tags": ["source"] }, "republish": { "src": SOURCE, "dest": COPY },
        "metadata": metadata, "max_msgs": max_msgs,
    });
    api_ok(&client, "STREAM.CREATE.SOURCE", &source).await?;
    Ok((cluster, client))
}

#[tokio::test]
async fn a_confirmed_copy_survives_the_server_on_which_it_waited_and_the_removal_of_its_original()
-> Result<()> {
    if !Program::subject()?.is_levee() {
        skip::not_claimed("republished", "nats-server does not confirm copies");
        return Ok(());
    }
    let (mut cluster, client) = single_replicas(json!({}), 1).await?;
    for (value, option, reason) in [
        ("yes", "allow_atomic", "levee.republish must be"),
        ("confirmed", "allow_atomic", "can not be combined with batches"),
        ("confirmed", "allow_msg_counter", "can not be combined with batches or counters"),
    ] {
        let invalid = json!({ "name": "X", option: true, "metadata": { "levee.republish": value } });
        let refusal = api_ok(&client, "STREAM.CREATE.X", &invalid).await.expect_err("it is refused");
        assert!(format!("{refusal:#}").contains(reason), "{refusal:#}");
    }
    let publish = async |id: &'static str| publish_with_id(&client, id).await;
    cluster.stop(1).await?;

    for answer in futures::future::try_join_all([publish("1"), publish("2")]).await? {
        assert_eq!(answer["error"]["err_code"], 60037, "{answer}");
    }
    assert_eq!(publish("not stored").await?["error"]["err_code"], 60038);
    cluster.kill(0)?;
    [0, 1].into_iter().try_for_each(|server| cluster.start(server))?;
    for id in ["1", "2"] {
        let retry = async || Ok((publish(id).await?["duplicate"] == true).then_some(()));
        wait_until("a retry succeeds", PATIENCE, retry).await?;
    }

    // The new leader has sent the second copy by itself. Only the retry could make the first.
    let mut bodies: Vec<String> = read_all(&client, COPY).await?.into_iter().map(|copy| copy.body).collect();
    bodies.sort();
    assert_eq!(bodies, ["1", "2"]);

    // The same holds for a destination in another account or cluster.
    let mut config = api_ok(&client, "STREAM.INFO.SOURCE", &Value::Null).await?["config"].take();
    config["metadata"]["levee.republish"] = json!(" Confirmed");
    api_ok(&client, "STREAM.UPDATE.SOURCE", &config).await?;
    api_ok(&client, &format!("STREAM.DELETE.{COPY}"), &Value::Null).await?;
    let refused = async || Ok((publish("3").await?["error"]["err_code"] == 60039).then_some(()));
    wait_until("a publish without a destination is refused", PATIENCE, refused).await
}

#[tokio::test]
async fn a_full_destination_fails_a_publish_unless_its_copy_is_unconfirmed() -> Result<()> {
    if !Program::subject()?.is_levee() {
        skip::not_claimed("republished", "nats-server does not confirm copies");
        return Ok(());
    }
    let cluster = Cluster::with(Setup::default()).await?;
    let client = cluster.any_client().await?;
    let copy = json!({ "name": COPY, "max_msgs": 1, "discard": "new" });
    api_ok(&client, "STREAM.CREATE.COPY", &copy).await?;
    let mut source = json!({ "name": SOURCE, "republish": { "src": SOURCE, "dest": COPY } });
    api_ok(&client, "STREAM.CREATE.SOURCE", &source).await?;
    let acked = async |id: &'static str| {
        let publish = async || Ok(publish_with_id(&client, id).await?["error"].is_null().then_some(()));
        wait_until("a publish succeeds", PATIENCE, publish).await
    };

    acked("1").await?;
    assert_eq!(publish_with_id(&client, "2").await?["error"]["err_code"], 60037);
    api_ok(&client, "STREAM.PURGE.COPY", &Value::Null).await?;
    acked("2").await?;

    source["metadata"] = unconfirmed();
    api_ok(&client, "STREAM.UPDATE.SOURCE", &source).await?;
    acked("3").await?;
    let bodies: Vec<String> = read_all(&client, COPY).await?.into_iter().map(|copy| copy.body).collect();
    assert_eq!(bodies, ["2"]);
    Ok(())
}

#[tokio::test]
async fn the_last_stream_of_a_chain_fails_exactly_the_publishes_whose_copies_it_lacks() -> Result<()> {
    if !Program::subject()?.is_levee() {
        skip::not_claimed("republished", "nats-server does not confirm copies");
        return Ok(());
    }
    let cluster = Cluster::three().await?;
    let client = cluster.any_client().await?;
    let mut copy =
        json!({ "name": COPY, "subjects": [COPY], "max_msgs": 2, "discard": "new", "max_msg_size": 1000 });
    // This closes a cycle, in which the barriers must end.
    copy["republish"] = json!({ "src": COPY, "dest": "seen" });
    let middle = json!({ "name": "MIDDLE", "max_msgs": 1, "republish": { "src": "MIDDLE", "dest": COPY } });
    let source = json!({ "name": SOURCE, "subjects": [SOURCE, "seen"], "republish": { "src": SOURCE, "dest": "MIDDLE" } });
    for (server, (name, config)) in
        [(COPY, &copy), ("MIDDLE", &middle), (SOURCE, &source)].into_iter().enumerate()
    {
        api_ok(&client, &format!("STREAM.CREATE.{name}"), config).await?;
        replicas_current(&client, name, 3).await?;
        lead(&client, name, cluster.node(server).name()).await?;
    }
    let large: &'static str = "x".repeat(600).leak();
    let code = async |id| anyhow::Ok(publish_with_id(&client, id).await?["error"]["err_code"].as_u64());
    let acked = async |id| {
        wait_until("a publish succeeds", PATIENCE, async || Ok(code(id).await?.is_none().then_some(()))).await
    };
    acked("1").await?;

    assert_eq!(tokio::try_join!(code(large), code("2"))?, (Some(60040), None));
    assert_eq!(code(large).await?, Some(60040), "its retry");
    assert_eq!(code("3").await?, Some(60037));
    copy["max_msgs"] = json!(-1);
    copy["max_msg_size"] = json!(-1);
    api_ok(&client, "STREAM.UPDATE.COPY", &copy).await?;
    acked("3").await?;
    acked(large).await?;

    let bodies: Vec<String> = read_all(&client, COPY).await?.into_iter().map(|copy| copy.body).collect();
    assert_eq!(bodies, ["1", "2", "3", large]);
    Ok(())
}

#[tokio::test]
async fn a_destination_that_is_down_stops_no_plain_or_unconfirmed_publish() -> Result<()> {
    if !Program::subject()?.is_levee() {
        skip::not_claimed("republished", "nats-server does not confirm copies");
        return Ok(());
    }
    let (mut cluster, client) = single_replicas(json!({}), -1).await?;
    cluster.stop(1).await?;
    assert_eq!(publish_with_id(&client, "1").await?["error"]["err_code"], 60037);

    client.publish(SOURCE, "plain".into()).await?;
    assert_eq!(publish_with_id(&client, "2").await?["error"]["err_code"], 60038);
    let mut config = api_ok(&client, "STREAM.INFO.SOURCE", &Value::Null).await?["config"].take();
    config["metadata"] = unconfirmed();
    api_ok(&client, "STREAM.UPDATE.SOURCE", &config).await?;

    assert_eq!(publish_with_id(&client, "2").await?["seq"], 3);
    Ok(())
}

#[tokio::test]
async fn copies_wait_for_a_destination_that_is_down_for_longer_than_publishes_are_held() -> Result<()> {
    if !Program::subject()?.is_levee() {
        skip::not_claimed("republished", "nats-server drops the copies");
        return Ok(());
    }
    let (mut cluster, client) = single_replicas(unconfirmed(), 1).await?;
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

#[tokio::test]
async fn waiting_copies_survive_their_server_and_are_not_sent_again_once_confirmed() -> Result<()> {
    if !Program::subject()?.is_levee() {
        skip::not_claimed("republished", "nats-server drops the copies");
        return Ok(());
    }
    let (mut cluster, client) = single_replicas(unconfirmed(), -1).await?;
    let jetstream = async_nats::jetstream::new(client.clone());
    let publish = async |body: &'static str| anyhow::Ok(jetstream.publish(SOURCE, body.into()).await?.await?);
    let problems =
        async |cluster: &Cluster| anyhow::Ok(cluster.node(0).monitoring("/problemz").await?.to_string());
    publish("1").await?;
    cluster.stop(1).await?;

    publish("2").await?;
    publish("3").await?;
    assert!(
        problems(&cluster)
            .await?
            .contains("COPY has not confirmed the republished copies from sequence 2 on")
    );
    cluster.kill(0)?;
    [0, 1].into_iter().try_for_each(|server| cluster.start(server))?;
    cluster.ready().await?;
    wait_until("the copies are confirmed", PATIENCE, async || {
        let has_arrived = last_seq(&client, COPY).await? == 3;
        Ok((has_arrived && !problems(&cluster).await?.contains("copies_waiting")).then_some(()))
    })
    .await?;
    cluster.kill(0)?;
    cluster.start(0)?;
    wait_until("the source is back", PATIENCE, async || last_seq(&client, SOURCE).await.map(Some)).await?;
    publish("4").await?;

    wait_until("the last copy arrives", PATIENCE, async || {
        let bodies: Vec<String> = read_all(&client, COPY).await?.into_iter().map(|copy| copy.body).collect();
        ensure!(bodies == ["1", "2", "3", "4"], "{bodies:?}");
        Ok(Some(()))
    })
    .await
}

async fn expect_loss_alert(cluster: &Cluster, cause: &str) -> Result<()> {
    let line = format!("'COPY' may lack republished copies of stream 'SOURCE' from sequence 1 on: .*{cause}");
    cluster.node(0).logs("the loss is logged", PATIENCE, &line).await?;
    assert!(cluster.node(0).metric("levee_copies_dropped_total").await? >= 1.0);
    wait_until("the loss is listed", PATIENCE, async || {
        Ok(cluster
            .node(0)
            .monitoring("/problemz")
            .await?
            .to_string()
            .contains("copies_dropped")
            .then_some(()))
    })
    .await
}

#[tokio::test]
async fn a_waiting_copy_that_is_lost_with_its_original_raises_an_alert() -> Result<()> {
    if !Program::subject()?.is_levee() {
        skip::not_claimed("republished", "nats-server drops the copies silently");
        return Ok(());
    }
    let (mut cluster, client) = single_replicas(unconfirmed(), 1).await?;
    let jetstream = async_nats::jetstream::new(client);
    cluster.stop(1).await?;
    for body in ["1", "2"] {
        jetstream.publish(SOURCE, body.into()).await?.await?;
    }

    cluster.kill(0)?;
    [0, 1].into_iter().try_for_each(|server| cluster.start(server))?;

    expect_loss_alert(&cluster, "1 originals are removed").await
}

#[tokio::test]
async fn a_copy_that_is_refused_after_the_ack_raises_an_alert() -> Result<()> {
    if !Program::subject()?.is_levee() {
        skip::not_claimed("republished", "nats-server drops the copies silently");
        return Ok(());
    }
    let (mut cluster, client) = single_replicas(unconfirmed(), -1).await?;
    let jetstream = async_nats::jetstream::new(client);
    for _ in 0..4 {
        jetstream.publish(COPY, vec![0; 512 << 10].into()).await?.await?;
    }
    cluster.stop(1).await?;
    jetstream.publish(SOURCE, vec![0; 512 << 10].into()).await?.await?;

    cluster.reword(1, &[("max_file: 20GB", "max_file: 1MB")])?;
    cluster.start(1)?;

    expect_loss_alert(&cluster, "resources").await
}

#[tokio::test]
async fn an_ack_waits_a_second_for_a_destination_that_does_not_respond() -> Result<()> {
    if !Program::subject()?.is_levee() {
        skip::not_claimed("republished", "nats-server does not wait for copies");
        return Ok(());
    }
    let (cluster, client) = single_replicas(unconfirmed(), -1).await?;
    cluster.pause(1)?;
    let began = Instant::now();

    async_nats::jetstream::new(client).publish(SOURCE, "1".into()).await?.await?;

    assert!(began.elapsed() >= Duration::from_secs(1));
    Ok(())
}
