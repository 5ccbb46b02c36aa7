//! Restores under applications that keep running.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, ensure};
use async_nats::jetstream::{self, kv};
use futures::StreamExt as _;
use levee_tests::client::{GAP_MIN, api_ok, read_all};
use levee_tests::cluster::{Cluster, Setup};
use levee_tests::tier::ObjectStore;
use levee_tests::wait::{PATIENCE, wait_until};
use serde_json::{Value, json};

use crate::fixture::{ACCOUNTS, Backups, bodies, create, holds, now, publish, single, stream};

#[tokio::test]
async fn a_watcher_ends_up_with_the_restored_values_and_a_stale_revision_is_refused() -> Result<()> {
    let (_cluster, client, backups) = single().await?;
    let config = kv::Config { bucket: "a".into(), ..Default::default() };
    let bucket = jetstream::new(client.clone()).create_key_value(config).await?;
    let unchanged = bucket.put("same", "good".into()).await?;
    for key in ["overwritten", "deleted"] {
        bucket.put(key, "good".into()).await?;
    }
    backups.create().await?;
    let stale = bucket.put("overwritten", "bad".into()).await?;
    bucket.delete("deleted").await?;
    let seen = bucket.put("added", "bad".into()).await?;

    backups.ok("restore --overwrite").await?;

    // As a library does when it misses the heartbeats of its consumer.
    let mut watcher = bucket.watch_all_from_revision(seen + 1).await?;
    bucket.put("new", "good".into()).await?;
    let mut changes = BTreeMap::new();
    while !changes.contains_key("new") {
        let entry = tokio::time::timeout(PATIENCE, watcher.next()).await?.context("it has ended")??;
        let value = (entry.operation == kv::Operation::Put)
            .then(|| String::from_utf8_lossy(&entry.value).into_owned());
        changes.insert(entry.key, value);
    }
    assert_eq!(
        json!(changes),
        json!({ "added": null, "deleted": "good", "overwritten": "good", "new": "good" })
    );
    ensure!(bucket.update("overwritten", "stale".into(), stale).await.is_err());
    bucket.update("same", "next".into(), unchanged).await?;
    holds(&client, "KV_a", 5).await
}

#[tokio::test]
async fn no_overwrite_uses_a_sequence_again_and_a_mirror_that_was_ahead_goes_on() -> Result<()> {
    let (_cluster, client, backups) = single().await?;
    let store =
        async |body: &str| publish(&client, "S.a", body, body).await?["seq"].as_u64().context("no sequence");
    create(&client, "S", json!({})).await?;
    store("kept").await?;
    let first = backups.ok("create").await?["id"].as_str().context("no id")?.to_owned();
    create(&client, "M", json!({ "mirror": { "name": "S" } })).await?;
    let mut seqs = vec![store("a").await?];

    for (count, body) in [(2, "b"), (3, "c")] {
        holds(&client, "M", count).await?;
        backups.ok(&format!("restore --overwrite --yes --stream S --backup {first}")).await?;
        seqs.push(store(body).await?);
    }
    holds(&client, "M", 4).await?;
    let time = now(&client, "S").await?;
    seqs.push(store("too late").await?);
    backups.create().await?;
    backups.ok(&format!("restore --overwrite --yes --stream S --until {time}")).await?;
    assert_eq!(bodies(&client, "S").await?, ["kept", "c"]);
    seqs.push(store("d").await?);
    stream(&client, "DELETE", "S", Value::Null).await?;
    backups.ok(&format!("restore --overwrite --yes --stream S --backup {first}")).await?;
    seqs.push(store("e").await?);

    ensure!(seqs.is_sorted_by(|one, next| one < next) && seqs.last() < Some(&(1 << 53)), "{seqs:?}");
    assert_eq!(
        stream(&client, "INFO", "S", Value::Null).await?["state"]["num_deleted"].as_u64().unwrap_or(0),
        0
    );
    Ok(())
}

#[tokio::test]
async fn an_empty_cluster_continues_after_a_gap_unless_that_is_declined() -> Result<()> {
    let (_lost, client, mut backups) = single().await?;
    for name in ["EXACT", "SKIPS"] {
        create(&client, name, json!({})).await?;
        publish(&client, &format!("{name}.a"), "1", "old").await?;
    }
    backups.create().await?;
    let (cluster, client, _) = single().await?;
    backups.connect(&cluster, "sys");

    backups.ok("restore --no-gap --stream EXACT").await?;
    backups.ok("restore --stream SKIPS").await?;

    assert_eq!(publish(&client, "EXACT.a", "2", "new").await?["seq"], 2);
    publish(&client, "SKIPS.a", "2", "new").await?;
    let seqs = Vec::from_iter(read_all(&client, "SKIPS").await?.into_iter().map(|one| one.seq));
    ensure!(matches!(seqs[..], [1, next] if next > GAP_MIN), "{seqs:?}");
    Ok(())
}

#[tokio::test]
async fn the_workers_on_every_server_are_told_to_pull_again_and_not_that_their_consumer_is_deleted()
-> Result<()> {
    let cluster = Cluster::with(Setup { nodes: 3, extra: ACCOUNTS.to_owned(), ..Setup::steady() }).await?;
    let (clients, backups) = (cluster.clients().await?, Backups::new(ObjectStore::directory()?, &cluster));
    create(&clients[0], "S", json!({ "num_replicas": 3 })).await?;
    for (name, key) in [("durable", "durable_name"), ("ephemeral", "name")] {
        let config =
            json!({ key: name, "ack_policy": "explicit", "inactive_threshold": 3_600_000_000_000_u64 });
        api_ok(
            &clients[0],
            &format!("CONSUMER.CREATE.S.{name}"),
            &json!({ "stream_name": "S", "config": config }),
        )
        .await?;
    }
    backups.create().await?;
    let mut pulls = Vec::new();
    for (name, client) in
        ["durable", "ephemeral"].iter().flat_map(|name| clients.iter().map(move |one| (*name, one)))
    {
        let inbox = client.new_inbox();
        pulls.push((name, client.subscribe(inbox.clone()).await?));
        client.publish_with_reply(format!("$JS.API.CONSUMER.MSG.NEXT.S.{name}"), inbox, "1".into()).await?;
    }
    wait_until("the pulls wait", PATIENCE, async || {
        let listed = api_ok(&clients[0], "CONSUMER.LIST.S", &Value::Null).await?;
        Ok([0, 1].iter().all(|at| listed["consumers"][at]["num_waiting"] == 3).then_some(()))
    })
    .await?;

    backups.ok("restore --overwrite").await?;

    for (name, mut pull) in pulls {
        let status = tokio::time::timeout(PATIENCE, pull.next()).await?.context("no status")?;
        let is_deleted = status.description.as_deref() == Some("Consumer Deleted");
        ensure!(status.status.is_some() && is_deleted == (name == "ephemeral"), "{name}: {status:?}");
    }
    api_ok(&clients[1], "CONSUMER.INFO.S.durable", &Value::Null).await.map(drop)
}

#[tokio::test]
async fn watchers_get_no_update_that_would_overfill_the_restored_bucket() -> Result<()> {
    let (_cluster, client, backups) = single().await?;
    for (name, limit) in
        [("a", json!({ "max_msgs": 6 })), ("b", json!({ "max_bytes": 300, "discard": "new" }))]
    {
        let (js, full_name, mut config) = (jetstream::new(client.clone()), format!("KV_{name}"), limit);
        config["name"] = json!(full_name);
        config["subjects"] = json!([format!("$KV.{name}.>")]);
        config["max_msgs_per_subject"] = json!(1);
        stream(&client, "CREATE", &full_name, config).await?;
        let bucket = js.get_key_value(name).await?;
        for key in ["k1", "k2", "k3"] {
            bucket.put(key, "good".into()).await?;
        }
        backups.create().await?;
        stream(&client, "PURGE", &full_name, json!({})).await?;
        for key in ["n1", "n2", "n3", "n4"] {
            bucket.put(key, "bad".into()).await?;
        }

        backups
            .fails(&format!("restore --overwrite --stream {full_name}"), 0, "restart its watchers")
            .await?;

        bucket.put("new", "next".into()).await?;
        assert_eq!(bodies(&client, &full_name).await?, ["good", "good", "good", "next"]);
    }
    Ok(())
}
