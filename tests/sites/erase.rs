//! `levee erase`, judged by a search of the servers' files.

use anyhow::{Context as _, Result, ensure};
use async_nats::{Client, HeaderMap};
use futures::StreamExt as _;
use levee_tests::client::{api, api_ok, lead, replicas_current};
use levee_tests::cluster::{Cluster, Node, Setup};
use levee_tests::files::files_containing;
use levee_tests::sites::{Output, Sites};
use levee_tests::wait::{PATIENCE, wait_until};
use serde_json::{Value, json};
use tokio::process::Command;

use crate::stream::Stream;

/// Has no repetitions, so that it survives the compression of blocks and table files.
const SECRET: &str = "Zq7#xW2!kV9$jH4%";

pub(crate) fn erase(cluster: &Cluster, arguments: &str) -> impl Future<Output = Result<Output>> + use<> {
    let mut command = Command::new(cluster.program().path());
    command.arg("erase").args(arguments.split(' ')).args([
        "--no-context",
        "--server",
        &cluster.node(0).url(),
    ]);
    async move { Output::of(&mut command).await }
}

/// A search fails if the server deletes a file meanwhile. It is repeated only for that.
async fn has_secret(node: &Node) -> Result<bool> {
    let search = async || Ok(Some(!files_containing(node.store(), SECRET)?.is_empty()));
    wait_until("the files can be searched", PATIENCE, search).await
}

async fn wait_for_secret(nodes: &[Node]) -> Result<()> {
    for node in nodes {
        wait_until("the secret is stored", PATIENCE, async || Ok(has_secret(node).await?.then_some(())))
            .await?;
    }
    Ok(())
}

/// Stores one block in which a message on `subject` has the secret in its payload and a header. The other messages, on `other`,
/// are the majority, so that no cleaning drops the block.
async fn publish_amid(client: &Client, subject: &str, other: &str, repeats: usize) -> Result<()> {
    let id = rand::random::<u64>().to_string();
    for (number, subject) in (1..).zip([other, subject, other, other]) {
        let text = if number == 2 { SECRET } else { "stays" };
        let mut headers = HeaderMap::new();
        headers.insert("Nats-Batch-Id", id.as_str());
        headers.insert("Nats-Batch-Sequence", number.to_string());
        headers.insert("Note", text);
        if number < 4 {
            client.publish_with_headers(subject.to_owned(), headers, text.repeat(repeats).into()).await?;
        } else {
            headers.insert("Nats-Batch-Commit", "1");
            let ack = client.request_with_headers(subject.to_owned(), headers, text.into()).await?;
            let ack: Value = serde_json::from_slice(&ack.payload)?;
            ensure!(ack.get("error").is_none(), "{ack}");
        }
    }
    Ok(())
}

#[tokio::test]
async fn no_file_of_three_servers_and_a_standby_has_an_erased_message_after_crashes() -> Result<()> {
    let mut sites = Sites::linked(3, 1).await?;
    let client = sites.east.cluster.client(0).await?;
    let origin = Stream::origin(&client, "O", json!({ "num_replicas": 3, "allow_atomic": true })).await?;
    let standby = Stream::standby(&sites.west.client().await?, "east", "O", 1).await?;
    for (subject, repeats) in [("O.ann.old", 1), ("O.ann.old", 9000), ("O.ann.new", 1), ("O.ann.new", 9000)] {
        publish_amid(&client, subject, "O.bob", repeats).await?;
    }
    standby.holds(16).await?;
    origin.api("STREAM.PURGE", json!({ "filter": "O.ann.old" })).await?;
    standby.holds(14).await?;
    sites.east.cluster.kill(2)?;
    sites.east.cluster.start_with(2, &[("LEVEE_CRASH_AT", "block-emptied")])?;
    sites.west.kill()?;
    sites.west.cluster.start_with(0, &[("LEVEE_CRASH_AT", "segments-wiped")])?;
    sites.wait_for_link().await?;
    replicas_current(&client, "O", 3).await?;
    lead(&client, "O", sites.east.cluster.node(0).name()).await?;
    wait_for_secret(sites.east.cluster.nodes()).await?;
    wait_for_secret(sites.west.cluster.nodes()).await?;

    let command = tokio::spawn(erase(&sites.east.cluster, "O --subject O.ann.> --yes --json"));
    for (cluster, index) in [(&mut sites.east.cluster, 2), (&mut sites.west.cluster, 0)] {
        wait_until("a server crashes half-way", PATIENCE, async || Ok(cluster.is_over(index).then_some(())))
            .await?;
        cluster.kill(index)?;
        cluster.start(index)?;
    }
    let receipt = command.await??.json()?;

    for node in sites.east.cluster.nodes().iter().chain(sites.west.cluster.nodes()) {
        ensure!(!has_secret(node).await?, "{} has the secret: {receipt}", node.name());
    }
    let erased = &receipt["erased"][0];
    ensure!(erased["removed"] == 2 && erased["sites"][1]["site"] == "west", "{receipt}");
    let others: Vec<u64> = (1..=16).filter(|seq| seq % 4 != 2).collect();
    assert_eq!(standby.equals(&origin).await?, others);
    let list = async |stream: &Stream| stream.api("LEVEE.SITE.INFO", json!({ "erasures": true })).await;
    let (here, there) = (list(&origin).await?, list(&standby).await?);
    ensure!(here["erasures"][0]["last"] == 16 && here["erasures"] == there["erasures"], "{here} {there}");
    Ok(())
}

#[tokio::test]
async fn the_receipt_names_a_server_that_is_down_which_erases_when_it_returns() -> Result<()> {
    let mut cluster = Cluster::three().await?;
    let client = cluster.client(0).await?;
    Stream::origin(&client, "O", json!({ "num_replicas": 3, "allow_atomic": true })).await?;
    Stream::create(&client, "M", json!({ "mirror": { "name": "O", "filter_subject": "O.bob" } })).await?;
    lead(&client, "O", cluster.node(0).name()).await?;
    publish_amid(&client, "O.ann", "O.bob", 1).await?;
    wait_for_secret(cluster.nodes()).await?;
    cluster.kill(2)?;

    let output = erase(&cluster, "O --subject O.ann --account $G --wait 1s --yes").await?;

    ensure!(output.code == Some(3), "{output:?}");
    let down = format!("NOT overwritten on {}: down", cluster.node(2).name());
    for line in [down.as_str(), "stream M, which mirrors O", "The erasure is NOT complete"] {
        ensure!(output.stdout.contains(line), "{line}: {output:?}");
    }
    cluster.start(2)?;
    for node in cluster.nodes() {
        wait_until("the secret is gone", PATIENCE, async || Ok((!has_secret(node).await?).then_some(())))
            .await?;
    }
    Ok(())
}

#[tokio::test]
async fn it_erases_a_key_an_object_and_a_subject_of_a_partitioned_stream() -> Result<()> {
    let cluster = Cluster::one().await?;
    let client = cluster.client(0).await?;
    let js = async_nats::jetstream::new(client.clone());
    let config = async_nats::jetstream::kv::Config { bucket: "p".into(), ..Default::default() };
    let bucket = js.create_key_value(config).await?;
    let config = async_nats::jetstream::object_store::Config { bucket: "f".into(), ..Default::default() };
    let objects = js.create_object_store(config).await?;
    let parts = Stream::origin(&client, "P", json!({ "metadata": { "levee.partitions": "3" } })).await?;
    for (name, text) in [("ann", SECRET), ("bob", "stays"), ("ann", SECRET)] {
        bucket.put(name, text.into()).await?;
        objects.put(name, &mut text.repeat(20_000).as_bytes()).await?;
        for token in 0..5 {
            client.request(format!("P.{name}.{token}"), text.into()).await?;
        }
    }
    wait_for_secret(cluster.nodes()).await?;

    for arguments in ["KV_p --subject $KV.p.ann", "OBJ_f --subject $O.f.M.YW5u", "P --subject P.ann.*"] {
        erase(&cluster, &format!("{arguments} --yes")).await?.success()?;
    }

    ensure!(!has_secret(cluster.node(0)).await?);
    ensure!(bucket.get("ann").await?.is_none() && bucket.get("bob").await?.is_some());
    ensure!(objects.info("ann").await.is_err() && objects.info("bob").await?.size == 100_000);
    assert_eq!(parts.info().await?["state"]["messages"], 5);
    let refusal = erase(&cluster, "OBJ_f --subject $O.f.M.* --yes").await?.failure()?;
    ensure!(refusal.contains("name one object"), "{refusal}");
    let refusal = erase(&cluster, "OBJ_f --subject $O.f.M.YW5uYQ --yes").await?.failure()?;
    ensure!(refusal.contains("pad its name"), "{refusal}");
    Ok(())
}

#[tokio::test]
async fn dead_letters_go_along_also_if_they_or_their_originals_were_removed() -> Result<()> {
    let cluster = Cluster::one().await?;
    let client = cluster.client(0).await?;
    let orders = Stream::origin(&client, "O", json!({ "retention": "workqueue" })).await?;
    let dead = Stream::origin(&client, "DEAD", json!({})).await?;
    orders.put_consumer("c", json!({ "metadata": { "levee.dead_letter": "DEAD.c" } })).await?;
    for (subject, text) in [("O.ann", SECRET), ("O.bob", "stays"), ("O.bob", "stays"), ("O.ann", SECRET)] {
        client.request(subject, text.into()).await?;
    }
    let inbox = client.new_inbox();
    let mut deliveries = client.subscribe(inbox.clone()).await?;
    client.publish_with_reply("$JS.API.CONSUMER.MSG.NEXT.O.c", inbox, "4".into()).await?;
    for count in 1..=4 {
        let delivery = deliveries.next().await.context("a delivery")?;
        client.publish(delivery.reply.context("its ack subject")?, "+TERM".into()).await?;
        dead.holds(count).await?;
    }
    dead.api("STREAM.MSG.DELETE", json!({ "seq": 1, "no_erase": true })).await?;
    orders.holds(0).await?;
    wait_for_secret(cluster.nodes()).await?;

    let receipt = erase(&cluster, "O --subject O.ann --yes").await?.success()?;

    ensure!(receipt.contains("DEAD: dead letters from O.ann: 1 removed"), "{receipt}");
    ensure!(!has_secret(cluster.node(0)).await?);
    assert_eq!(crate::stream::sequences(&dead.contents().await?), [2, 3]);
    Ok(())
}

#[tokio::test]
async fn it_is_refused_without_consent_and_for_a_protected_stream() -> Result<()> {
    let cluster = Cluster::one().await?;
    let client = cluster.client(0).await?;
    let mut streams = Vec::new();
    for name in ["PLAIN", "DENIES", "SEALED"] {
        streams.push(Stream::origin(&client, name, json!({ "deny_purge": name == "DENIES" })).await?);
        streams.last().context("a stream")?.publish("a", "1").await?;
    }
    streams[2].update(|config| config["sealed"] = true.into()).await?;

    for (arguments, reason) in [
        ("PLAIN --subject >", "pass --yes"),
        ("PLAIN --subject a..b --yes", "is no subject filter"),
        ("PLAIN --subject > --dead-letters NONE --yes", "there is no stream \"NONE\""),
        ("NONE --subject > --yes", "stream not found"),
        ("DENIES --subject > --yes", "deny_purge"),
        ("SEALED --subject > --yes", "sealed"),
    ] {
        let refusal = erase(&cluster, arguments).await?.failure()?;
        ensure!(refusal.contains(reason), "{arguments}: {refusal}");
    }
    for name in ["DENIES", "SEALED"] {
        let response =
            api(&client, &format!("LEVEE.ERASE.START.$G.{name}"), &json!({ "subject": ">" })).await?;
        ensure!(response["error"].is_object(), "{response}");
    }
    let plan = erase(&cluster, "PLAIN --subject other --dry-run").await?.success()?;
    ensure!(plan.contains("has no message on other"), "{plan}");
    for stream in streams {
        assert_eq!(stream.info().await?["state"]["messages"], 1);
    }
    Ok(())
}

#[tokio::test]
async fn only_an_operator_may_erase() -> Result<()> {
    let extra = "accounts { A { jetstream: enabled, users: [{user: a, password: a}] }
        SYS { users: [{user: s, password: s}] } }
        system_account: SYS
        no_auth_user: a";
    let cluster = Cluster::with(Setup { extra: extra.to_owned(), ..Setup::default() }).await?;
    let client = cluster.client(0).await?;
    let stream = Stream::origin(&client, "O", json!({})).await?;
    stream.publish("a", "1").await?;

    erase(&cluster, "O --subject > --account A --yes").await?.failure()?;
    ensure!(api_ok(&client, "LEVEE.ERASE.START.A.O", &json!({ "subject": ">" })).await.is_err());
    assert_eq!(stream.info().await?["state"]["messages"], 1);

    erase(&cluster, "O --subject > --user s --password s --yes").await?.success()?;
    assert_eq!(stream.info().await?["state"]["messages"], 0);
    let records = api_ok(&client, "LEVEE.AUDIT", &json!({ "user": "s" })).await?["records"].take();
    let record = &records[0];
    ensure!(
        record["action"] == "stream.erase" && record["messages"] == 1 && records[1].is_null(),
        "{records}"
    );
    Ok(())
}
