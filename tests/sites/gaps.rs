//! A promotion skips the sequences that the lost site may have used, and all readers cross that gap.

use anyhow::{Context as _, Result};
use async_nats::jetstream::{self, kv};
use futures::StreamExt as _;
use levee_tests::client::take_within;
use levee_tests::sites::{Plan, Sites};
use levee_tests::wait::PATIENCE;
use serde_json::{Value, json};

use crate::commands::site;
use crate::stream::{Stream, sequences};

async fn last_seq(stream: &Stream) -> Result<u64> {
    stream.info().await?["state"]["last_seq"].as_u64().context("no last sequence")
}

/// Returns the end of the gap.
async fn promote(stream: &Stream, from: &str) -> Result<u64> {
    stream.api("LEVEE.SITE.PROMOTE", json!({ "from": from, "leave_gap": true })).await?;
    last_seq(stream).await
}

/// Pulls messages of the consumer `all` without acknowledging them, and returns the ack subject of the last.
async fn pull(stream: &Stream, count: usize) -> Result<String> {
    let js = jetstream::new(stream.client.clone());
    let consumer = js.get_consumer_from_stream("all", &stream.name).await?;
    let messages = take_within(&consumer, count, PATIENCE).await?;
    Ok(messages.last().and_then(|last| last.reply.as_ref()).context("no ack subject")?.to_string())
}

async fn until_fenced(stream: &Stream) -> Result<Value> {
    stream.replication_until("it is fenced", |state| state["role"] == "fenced").await
}

#[tokio::test]
async fn a_promoted_bucket_reuses_no_revision() -> Result<()> {
    let sites = Sites::with(Plan::new(1, 1).proxied()).await?;
    let (east, west) = (sites.east.client().await?, sites.west.client().await?);
    let config = kv::Config { bucket: "B".to_owned(), history: 1, ..Default::default() };
    let bucket = jetstream::new(east.clone()).create_key_value(config).await?;
    for key in ["first", "second", "second"] {
        bucket.put(key, "common".into()).await?;
    }
    let (old, new) = (Stream::named(&east, "KV_B"), Stream::standby(&west, "east", "KV_B", 1).await?);
    new.equals(&old).await?;
    sites.proxy().cut();
    let lost = bucket.put("lock", "lost".into()).await?;

    new.promote("east").await?;

    let bucket = jetstream::new(west).get_key_value("B").await?;
    let mut watcher = bucket.watch_all_from_revision(lost + 1).await?;
    let revision = bucket.put("lock", "taken".into()).await?;
    assert!(bucket.update("lock", "stale".into(), lost).await.is_err());
    let seen = tokio::time::timeout(PATIENCE, watcher.next()).await?.context("the watcher has ended")??;
    assert_eq!((seen.revision, seen.delta), (revision, 0));
    assert!(revision < 1 << 53, "JavaScript would round {revision}");
    let state = new.api("STREAM.INFO", json!({ "deleted_details": true })).await?["state"].take();
    assert_eq!((&state["num_deleted"], &state["deleted"]), (&json!(1), &json!([2])));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn consumers_copies_and_the_rejoin_cross_a_gap_and_a_switchover_leaves_none() -> Result<()> {
    let mut sites = Sites::with(Plan::new(1, 1).proxied()).await?;
    let (east, west) = (sites.east.client().await?, sites.west.client().await?);
    let old = Stream::origin(&east, "O", json!({})).await?;
    let mirror = Stream::create(&east, "M", json!({ "mirror": { "name": "O" } })).await?;
    let source = Stream::create(&east, "S", json!({ "sources": [{ "name": "O" }] })).await?;
    old.put_consumer("all", json!({ "ack_policy": "all" })).await?;
    old.fill("new", 1..=3).await?;
    let new = Stream::standby(&west, "east", "O", 1).await?;
    new.replication_until("it has it all", |state| state["consumers"] == 1 && state["last_seq"] == 3).await?;
    sites.proxy().cut();
    old.fill("new", 4..=5).await?;
    let lost = mirror.holds(5).await?.split_off(3);
    source.holds(5).await?;
    let late_ack = pull(&old, 4).await?;

    site(&sites.west, "promote --from east --stream O --yes --json").await?.json()?;
    let end = last_seq(&new).await?;
    sites.west.kill()?;
    sites.west.restart().await?;
    new.fill("new", [6]).await?;
    assert_eq!(promote(&new, "east").await?, end + 1, "a repeated promotion changes nothing");

    assert_eq!(new.consumer("all").await?["num_pending"], 4);
    pull(&new, 4).await?;
    west.publish(late_ack.clone(), "+ACK".into()).await?;
    // A stray ack gets no reply, but this does.
    west.request(late_ack, "+WPI".into()).await?;
    assert_eq!(new.consumer("all").await?["num_ack_pending"], 4, "the ack of a lost message settles nothing");

    sites.proxy().heal();
    sites.wait_for_link().await?;
    until_fenced(&old).await?;
    site(&sites.east, "rejoin --from west --stream O --yes --json").await?.json()?;
    assert_eq!(old.equals(&new).await?, [1, 2, 3, end + 1]);
    assert_eq!(Stream::named(&east, "O_DIVERGED_1").holds(2).await?, lost);
    assert_eq!(sequences(&mirror.holds(6).await?), [1, 2, 3, 4, 5, end + 1]);
    source.holds(6).await?;

    // As if a promotion with the flag had been interrupted.
    old.api("LEVEE.SITE.RECLAIM", json!({ "leave_gap": true })).await?;
    site(&sites.east, "switchover --from west --stream O --yes --json").await?.json()?;
    assert_eq!(old.publish("new", "7").await?["seq"], end + 2);
    Ok(())
}

#[tokio::test]
async fn a_fenced_origin_that_is_promoted_passes_the_gap_that_it_has_not_seen() -> Result<()> {
    let sites = Sites::linked(1, 1).await?;
    let (east, west) = (sites.east.client().await?, sites.west.client().await?);
    let old = Stream::origin(&east, "O", json!({})).await?;
    old.fill("new", [1]).await?;
    let new = Stream::standby(&west, "east", "O", 1).await?;
    new.equals(&old).await?;

    let end = promote(&new, "east").await?;
    new.fill("new", [2]).await?;
    until_fenced(&old).await?;

    assert!(end > 1 && promote(&old, "west").await? > end + 1);
    Ok(())
}

#[tokio::test]
async fn a_promoted_mirror_keeps_the_sequences_of_its_origin() -> Result<()> {
    let sites = Sites::linked(1, 1).await?;
    let (east, west) = (sites.east.client().await?, sites.west.client().await?);
    Stream::origin(&east, "O", json!({})).await?.fill("new", [1]).await?;
    Stream::create(&east, "M", json!({ "mirror": { "name": "O" } })).await?;
    let standby = Stream::standby(&west, "east", "M", 1).await?;
    standby.holds(1).await?;

    assert_eq!(promote(&standby, "east").await?, 1);
    Ok(())
}
