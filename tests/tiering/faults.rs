//! An object store that is down, and objects that are corrupt or missing.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use levee_tests::archive;
use levee_tests::client::{api, api_ok, take_within};
use levee_tests::tier::ObjectStore;
use levee_tests::wait::{PATIENCE, wait_until};
use serde_json::json;

use crate::fixture::{COUNT, LOCAL_BYTES, Stream, Tiered, check, check_pulled, next};

#[tokio::test]
async fn reads_wait_or_fail_and_publishes_go_on_while_s3_hangs() -> Result<()> {
    let Some(store) = ObjectStore::s3("reads_wait_or_fail_while_s3_hangs")? else { return Ok(()) };
    outage(&Tiered::start(store, 3).await?, ObjectStore::stall).await
}

#[tokio::test]
async fn reads_wait_or_fail_and_publishes_go_on_while_the_directory_is_unmounted() -> Result<()> {
    outage(&Tiered::start(ObjectStore::directory()?, 1).await?, ObjectStore::stop).await
}

async fn outage(tiered: &Tiered, begin: fn(&ObjectStore) -> Result<()>) -> Result<()> {
    const LAST: u64 = COUNT + 100;
    let (stream, client) = (tiered.filled("S").await?, &tiered.client);
    begin(&tiered.store)?;
    let inbox = client.new_inbox();
    let mut pushed = client.subscribe(inbox.clone()).await?;
    stream
        .add_consumer(
            "push",
            json!({ "ack_policy": "none", "deliver_subject": inbox, "idle_heartbeat": 200_000_000 }),
        )
        .await?;
    let pull = stream.pull_consumer("pull", json!({ "ack_policy": "none" })).await?;
    api_ok(client, "STREAM.CREATE.M", &json!({ "name": "M", "mirror": { "name": "S" } })).await?;

    check_gets_fail(stream, 1, "message 1 is in the object store, which is unavailable").await?;
    ensure!(take_within(&pull, 1, Duration::from_millis(300)).await?.is_empty());
    ensure!(next(&mut pushed).await?.description.as_deref() == Some("Idle Heartbeat"));
    stream.publish(COUNT + 1..=LAST).await?;
    let tail =
        json!({ "ack_policy": "none", "deliver_policy": "by_start_sequence", "opt_start_seq": COUNT + 1 });
    check_pulled(&stream.pull_consumer("tail", tail).await?, COUNT + 1..=LAST).await?;
    wait_until("the failed upload is reported", PATIENCE, async || {
        Ok(stream.tier().await?["error"].as_str().filter(|error| !error.is_empty()).map(drop))
    })
    .await?;
    ensure!(stream.tier().await?["local_bytes"].as_u64() > Some(LOCAL_BYTES));
    ensure!(tiered.metric("levee_tier_upload_lag_bytes").await? > 0);

    tiered.store.resume()?;

    check_pulled(&pull, 1..=LAST).await?;
    let mut seqs = 1..=LAST;
    while !seqs.is_empty() {
        let message = next(&mut pushed).await?;
        if message.status.is_none() {
            check(&message, seqs.next().context("too many")?)?;
        }
    }
    tiered.stream("M").check_replay(1..=LAST).await?;
    stream.uploaded().await?;
    check_no_repair(tiered).await
}

#[tokio::test]
async fn a_damaged_or_missing_object_in_s3_is_reported_and_never_served() -> Result<()> {
    let Some(store) = ObjectStore::s3("a_damaged_or_missing_object_in_s3")? else { return Ok(()) };
    damage(&Tiered::start(store, 3).await?).await
}

#[tokio::test]
async fn a_damaged_or_missing_object_in_a_directory_is_reported_and_never_served() -> Result<()> {
    damage(&Tiered::start(ObjectStore::directory()?, 1).await?).await
}

async fn damage(tiered: &Tiered) -> Result<()> {
    // In the first object's second frame.
    const SEQ: u64 = 450;
    let (stream, store) = (tiered.filled("S").await?, &tiered.store);
    tiered.settled_objects(stream).await?;
    let (name, _) = store.objects()?.into_iter().max_by_key(|(_, bytes)| *bytes).context("no object")?;
    let good = store.read(&name)?;
    // The same messages under another key.
    tiered.filled("T").await?;
    let others = store.objects()?.into_iter().filter(|(other, _)| *other != name);
    let foreign = store.read(&others.max_by_key(|(_, bytes)| *bytes).context("no other object")?.0)?;
    let mut flipped = good.clone();
    flipped[3 << 19] ^= 1;

    for (what, bytes) in [("foreign", &foreign[..]), ("truncated", &good[..1000]), ("flipped", &flipped[..])]
    {
        store.write(&name, bytes)?;
        check_fetch_fails(tiered, SEQ, "corrupt").await.context(what)?;
    }
    store.delete(&name)?;
    check_fetch_fails(tiered, SEQ, "missing").await?;

    store.write(&name, &flipped)?;
    check_fetch_fails(tiered, SEQ, "corrupt").await?;
    let backup = archive::backup(&tiered.client, "S", &json!({})).await;
    ensure!(
        backup.as_ref().is_err_and(|error| error.to_string().contains("is corrupt")),
        "{:?}",
        backup.err()
    );
    let consumer = stream.pull_consumer("c", json!({ "ack_policy": "none" })).await?;
    check_pulled(&consumer, [1]).await?;
    let before = take_within(&consumer, COUNT as usize, Duration::from_secs(1)).await?;
    ensure!((before.len() as u64) < SEQ, "{} messages arrived", before.len());
    before.iter().zip(2..).try_for_each(|(message, seq)| check(message, seq))?;
    let logs: String = tiered.cluster.nodes().iter().map(|node| node.log()).collect();
    ensure!(logs.contains(&format!("object {name} in the object store is corrupt")), "{logs}");
    ensure!(logs.contains("stream 'S' can not read its tiered messages 1 to "), "{logs}");

    store.write(&name, &good)?;

    check_pulled(&consumer, before.len() as u64 + 2..=COUNT).await?;
    check_no_repair(tiered).await
}

#[tokio::test]
async fn a_waiting_consumer_resumes_when_the_messages_of_a_lost_object_are_purged() -> Result<()> {
    let tiered = Tiered::start(ObjectStore::directory()?, 1).await?;
    let stream = tiered.filled("S").await?;
    let first_local = stream.tier().await?["last_seq"].as_u64().context("no last_seq")? + 1;
    tiered.settled_objects(stream).await?.iter().try_for_each(|name| tiered.store.delete(name))?;
    let consumer = stream.pull_consumer("c", json!({ "ack_policy": "none" })).await?;

    let purge = async {
        tiered
            .cluster
            .node(0)
            .logs("the consumer's read fails", PATIENCE, "is missing from the object store")
            .await?;
        stream.api("PURGE", json!({ "seq": first_local })).await
    };

    tokio::try_join!(check_pulled(&consumer, first_local..=COUNT), purge).map(drop)
}

/// Checks that a new request for a message of stream `S` fails in this way. The server repeats an earlier failure for a moment.
async fn check_fetch_fails(tiered: &Tiered, seq: u64, kind: &str) -> Result<()> {
    let series = format!("levee_tier_request_errors_total{{operation=\"get\",kind=\"{kind}\"}}");
    let before = tiered.metric(&series).await?;
    wait_until(&format!("a fetch finds the object {kind}"), PATIENCE, async || {
        check_gets_fail(tiered.stream("S"), seq, kind).await?;
        Ok((tiered.metric(&series).await? > before).then_some(()))
    })
    .await
}

/// Checks that a get, a direct get and a batch get of a message fail with this text.
async fn check_gets_fail(stream: Stream<'_>, seq: u64, text: &str) -> Result<()> {
    let get = async {
        let response =
            api(stream.client, &format!("STREAM.MSG.GET.{}", stream.name), &json!({ "seq": seq })).await?;
        ensure!(
            response["error"]["description"].as_str().is_some_and(|found| found.contains(text)),
            "{}",
            response["error"]
        );
        Ok(())
    };
    let direct = async |request| {
        let response = next(&mut stream.direct_get(request).await?).await?;
        let is_failure = response.status.is_some_and(|status| status.as_u16() == 500);
        ensure!(
            is_failure && response.description.as_ref().is_some_and(|found| found.contains(text)),
            "{response:?}"
        );
        Ok(())
    };
    tokio::try_join!(get, direct(json!({ "seq": seq })), direct(json!({ "seq": seq, "batch": 2 }))).map(drop)
}

/// A failure of the object store says nothing about a replica's disk.
async fn check_no_repair(tiered: &Tiered) -> Result<()> {
    for node in tiered.cluster.nodes() {
        ensure!(!node.log().contains("cannot read its messages"), "{}", node.log());
    }
    ensure!(
        tiered.metric("levee_corruption_found_total").await? + tiered.metric("levee_rebuilds_total").await?
            == 0
    );
    Ok(())
}
