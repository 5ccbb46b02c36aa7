//! A secure delete removes a message's bytes from every file of every replica.

use anyhow::{Result, ensure};
use async_nats::{Client, HeaderMap};
use levee_tests::client::{api, api_ok, lead, replicas_current};
use levee_tests::cluster::Cluster;
use levee_tests::files::files_containing;
use levee_tests::program::Program;
use levee_tests::wait::{PATIENCE, wait_until};
use levee_tests::{base64, skip};
use serde_json::{Value, json};

/// Has no repetitions, so that it survives the compression of blocks and table files.
const SECRET: &str = "Zq7#xW2!kV9$jH4%";
const STREAMS: [(&str, (&str, &str)); 3] =
    [("FILE", ("file", "none")), ("MEMORY", ("memory", "none")), ("COMPRESSED", ("file", "s2"))];

/// The blocks of a stream: the secret small and large, alone and amid other messages.
fn blocks() -> Vec<Vec<String>> {
    let (small, large) = (SECRET.to_owned(), SECRET.repeat(4000));
    vec![
        vec![small.clone()],
        vec!["alone".into()],
        vec![large.clone()],
        vec!["before".into(), small, "after".into()],
        vec!["large before".repeat(4000), large, "after".into()],
    ]
}

/// Publishes an atomic batch, which is stored as one block.
async fn publish(client: &Client, stream: &str, payloads: &[String]) -> Result<()> {
    let id = rand::random::<u64>().to_string();
    for (number, payload) in (1..).zip(payloads) {
        let mut headers = HeaderMap::new();
        headers.insert("Nats-Batch-Id", id.as_str());
        headers.insert("Nats-Batch-Sequence", number.to_string());
        if number < payloads.len() {
            client.publish_with_headers(stream.to_owned(), headers, payload.clone().into()).await?;
        } else {
            headers.insert("Nats-Batch-Commit", "1");
            let ack = client.request_with_headers(stream.to_owned(), headers, payload.clone().into()).await?;
            let ack: Value = serde_json::from_slice(&ack.payload)?;
            ensure!(ack.get("error").is_none(), "{ack}");
        }
    }
    Ok(())
}

async fn wait_until_gone(cluster: &Cluster, index: usize) -> Result<()> {
    let node = cluster.node(index);
    let (mut searched_after, mut found) = (0, vec![node.store().to_owned()]);
    wait_until(&format!("no file of {} has the secret", node.name()), PATIENCE, async || {
        // A search is expensive, so there is one per completed pass.
        let passes = node.log().matches("overwrote securely deleted messages").count();
        if passes > searched_after {
            found = files_containing(node.store(), SECRET)?;
            searched_after = passes;
        }
        ensure!(found.is_empty(), "it is in {found:?}");
        Ok(Some(()))
    })
    .await
}

#[tokio::test]
async fn a_secure_delete_reaches_every_file_of_every_replica_also_one_that_was_down() -> Result<()> {
    const NAME: &str = "a_secure_delete_reaches_every_file_of_every_replica_also_one_that_was_down";
    if !Program::subject()?.is_levee() {
        skip::not_claimed(NAME, "the files are Levee's");
        return Ok(());
    }
    let mut cluster = Cluster::three().await?;
    let client = cluster.client(0).await?;
    for (name, (storage, compression)) in STREAMS {
        let config = json!({
            "name": name, "storage": storage, "compression": compression, "num_replicas": 3, "allow_atomic": true,
        });
        api_ok(&client, &format!("STREAM.CREATE.{name}"), &config).await?;
        lead(&client, name, cluster.node(0).name()).await?;
        for block in blocks() {
            publish(&client, name, &block).await?;
        }
        replicas_current(&client, name, 3).await?;
    }
    for index in 0..3 {
        let has_secret = async || Ok(files_containing(cluster.node(index).store(), SECRET)?.pop());
        wait_until("the secret is stored", PATIENCE, has_secret).await?;
    }
    cluster.kill(2)?;
    // The third server will get the deletes of MEMORY from the log. It lacks this entry of FILE, which the
    // others must purge, so it will get those from a snapshot.
    publish(&client, "FILE", &[SECRET.to_owned(), "last".to_owned()]).await?;
    let payloads = |name| {
        let last = (name == "FILE").then(|| vec![SECRET.to_owned(), "last".to_owned()]);
        (1_u64..).zip(blocks().into_iter().chain(last).flatten())
    };

    for (name, _) in STREAMS {
        for (seq, _) in payloads(name).filter(|(_, payload)| payload.contains(SECRET)) {
            api_ok(&client, &format!("STREAM.MSG.DELETE.{name}"), &json!({ "seq": seq })).await?;
        }
    }

    for index in 0..2 {
        wait_until_gone(&cluster, index).await?;
    }
    cluster.start_with(2, &[("LEVEE_CRASH_AT", "segments-wiped")])?;
    wait_until("the third server crashes half-way", PATIENCE, async || Ok(cluster.is_over(2).then_some(())))
        .await?;
    cluster.kill(2)?;
    cluster.start(2)?;
    wait_until_gone(&cluster, 2).await?;
    for (node, (name, _)) in cluster.nodes().iter().flat_map(|node| STREAMS.map(|stream| (node, stream))) {
        lead(&client, name, node.name()).await?;
        for (seq, payload) in payloads(name) {
            let response = api(&client, &format!("STREAM.MSG.GET.{name}"), &json!({ "seq": seq })).await?;
            let expected = if payload.contains(SECRET) {
                response["error"]["err_code"] == 10037
            } else {
                base64::decoded(&response["message"]["data"])? == payload
            };
            ensure!(expected, "message {seq} of {name} on {}: {response:.200}", node.name());
        }
    }
    Ok(())
}

/// A restore gives the messages of a deleted stream to a new one.
#[tokio::test]
async fn a_secure_delete_reaches_the_same_message_in_a_deleted_stream() -> Result<()> {
    const NAME: &str = "a_secure_delete_reaches_the_same_message_in_a_deleted_stream";
    if !Program::subject()?.is_levee() {
        skip::not_claimed(NAME, "the files are Levee's");
        return Ok(());
    }
    let cluster = Cluster::one().await?;
    let client = cluster.client(0).await?;
    let create = async |payloads: &[String]| {
        api_ok(&client, "STREAM.CREATE.S", &json!({ "name": "S", "allow_atomic": true })).await?;
        publish(&client, "S", payloads).await
    };
    create(&[SECRET.repeat(50_000)]).await?;
    publish(&client, "S", &[SECRET.to_owned()]).await?;
    api_ok(&client, "STREAM.DELETE.S", &Value::Null).await?;
    create(&[SECRET.to_owned()]).await?;

    api_ok(&client, "STREAM.MSG.DELETE.S", &json!({ "seq": 1 })).await?;

    wait_until_gone(&cluster, 0).await
}
