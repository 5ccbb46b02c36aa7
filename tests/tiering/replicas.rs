//! What the servers keep of a tiered stream: new replicas, storage limits, the scrub and `levee store`.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, ensure};
use async_nats::Client;
use levee_tests::client::{api_ok, holders, read_replica, replicas_current};
use levee_tests::cluster::{Cluster, Setup};
use levee_tests::place::Dir;
use levee_tests::tier::{ObjectStore, files_below};
use levee_tests::wait::{PATIENCE, wait_until};
use regex::bytes::Regex;
use serde_json::json;

use crate::manifest::{STREAM, config, create, levee, publish, settled};

const MESSAGES: u64 = 40;
const PAYLOAD_BYTES: usize = 50_000;

fn payload(seq: u64) -> String {
    format!("<message {seq}>{}", "x".repeat(PAYLOAD_BYTES))
}

/// Publishes 2 MB, and waits until all but the last few messages are tiered. Returns the last tiered sequence.
async fn fill(client: &Client, store: &ObjectStore) -> Result<u64> {
    publish(client, (1..=MESSAGES).map(|seq| ("s.a".to_owned(), payload(seq)))).await?;
    let tier = settled(client, store, |tier| tier["upload_lag_bytes"] == 0).await?;
    tier["last_seq"].as_u64().filter(|last| (35..MESSAGES).contains(last)).with_context(|| tier.to_string())
}

#[tokio::test]
async fn a_new_replica_copies_only_the_local_tail_and_the_scrub_finds_nothing_amiss() -> Result<()> {
    let store = ObjectStore::directory()?;
    let cluster = Cluster::with(Setup { nodes: 3, extra: store.config(), ..Setup::default() }).await?;
    let client = cluster.client(0).await?;
    create(&client, 2, "250KB").await?;
    let last_tiered = fill(&client, &store).await?;
    let (old, objects) = (holders(&client, STREAM).await?, store.objects()?);
    for name in &old {
        // Until the log is purged, a new replica is filled from there.
        wait_until("the log is purged", PATIENCE, async || {
            let groups = cluster.node(cluster.index_of(name)?).monitoring("/raftz?acc=$G").await?;
            let group =
                groups["$G"].as_object().and_then(|groups| groups.values().next()).context("no group")?;
            Ok((group["wal"]["first_seq"].as_u64() > Some(last_tiered)).then_some(()))
        })
        .await?;
    }

    api_ok(&client, "STREAM.UPDATE.S", &config(3, "250KB")).await?;
    replicas_current(&client, STREAM, 3).await?;

    let marker = Regex::new("<message ([0-9]+)>")?;
    let new = cluster.nodes().iter().find(|node| !old.contains(node.name())).context("no new replica")?;
    let read = read_replica(&client, STREAM, new.name()).await?;
    ensure!(read.into_iter().map(|message| message.body).eq((1..=MESSAGES).map(payload)));
    let mut copied = BTreeSet::new();
    for name in files_below(new.store()).keys() {
        let bytes = std::fs::read(new.store().join(name)).unwrap_or_default();
        for found in marker.captures_iter(&bytes) {
            copied.insert(str::from_utf8(&found[1])?.parse::<u64>()?);
        }
    }
    // Each message has a block of its own.
    ensure!(copied.first() == Some(&(last_tiered + 1)), "the new replica has {copied:?}");
    ensure!(store.objects()? == objects, "each object is uploaded once");
    let (status, output) = levee(&cluster, &["scrub", "--no-context", "-s", &cluster.node(0).url()]).await?;
    ensure!(status == 0 && !output.contains("not compared"), "{output}");
    Ok(())
}

#[tokio::test]
async fn a_servers_storage_limit_counts_only_local_messages() -> Result<()> {
    let store = ObjectStore::directory()?;
    let setup = Setup { extra: store.config(), jetstream: "max_file_store: 3MB".into(), ..Setup::default() };
    let cluster = Cluster::with(setup).await?;
    let client = cluster.client(0).await?;
    let mut config = config(1, "250KB");
    config["max_bytes"] = json!(1_u64 << 40);
    api_ok(&client, "STREAM.CREATE.S", &config).await?;

    for _ in 0..3 {
        publish(&client, (1..=MESSAGES / 2).map(|seq| ("s.a".to_owned(), payload(seq).repeat(2)))).await?;
        settled(&client, &store, |tier| tier["upload_lag_bytes"] == 0).await?;
    }

    let (jsz, account) =
        (cluster.node(0).monitoring("/jsz").await?, api_ok(&client, "INFO", &json!(null)).await?);
    ensure!(jsz["storage"].as_u64() <= Some(256_000) && jsz["reserved_storage"] == 256_000, "{jsz}");
    ensure!(account["storage"].as_u64() > Some(6_000_000), "{account}");
    Ok(())
}

#[tokio::test]
async fn levee_store_reads_the_objects_with_the_configuration_and_otherwise_names_their_messages()
-> Result<()> {
    let store = ObjectStore::directory()?;
    let mut cluster = Cluster::with(Setup { extra: store.config(), ..Setup::default() }).await?;
    let client = cluster.client(0).await?;
    create(&client, 1, "250KB").await?;
    let last_tiered = fill(&client, &store).await?;
    cluster.kill(0)?;
    let (dir, scratch) = (cluster.node(0).store().display().to_string(), Dir::new("export")?);
    let [config, partial, whole] =
        ["levee.conf", "partial", "whole"].map(|name| format!("{}/{name}", scratch.path().display()));
    std::fs::write(&config, format!("jetstream {{}}\n{}", store.config()))?;
    let expect = async |arguments: &[&str], status: i32, text: &str| {
        let (code, output) = levee(&cluster, &[&["store"], arguments].concat()).await?;
        ensure!(code == status && output.contains(text), "{arguments:?} exited with {code}: {output}");
        Ok(())
    };

    let note = format!("{last_tiered} messages, 1 to {last_tiered}, are in the object store");
    expect(&["verify", &dir], 0, &note).await?;
    expect(&["export", &dir, &partial], 3, "give the server's configuration with --config").await?;
    expect(&["export", &dir, &whole, "--config", &config], 0, &format!("with {MESSAGES} messages")).await?;
    let (name, _) = store.objects()?.pop_first().context("no object")?;
    let mut bytes = store.read(&name)?;
    bytes[100] ^= 1;
    store.write(&name, &bytes)?;
    expect(&["verify", &dir, "--config", &config], 3, &format!("{name} in the object store is corrupt")).await
}
