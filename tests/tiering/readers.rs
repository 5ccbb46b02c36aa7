//! Every kind of reader gets tiered messages as it would get local ones. Each reads a stream of its own, so none finds the
//! cache filled by another.

use anyhow::{Context as _, Result, ensure};
use async_nats::jetstream::AckKind;
use async_nats::jetstream::consumer::push::OrderedConfig;
use futures::future::try_join_all;
use levee_tests::archive;
use levee_tests::client::{api_ok, take_within};
use levee_tests::cluster::Setup;
use levee_tests::sites::{Plan, Sites};
use levee_tests::tier::ObjectStore;
use levee_tests::wait::{PATIENCE, wait_until};
use serde_json::{Value, json};

use crate::fixture::{
    COUNT, KEYS, Stream, Tiered, check, check_delivered, check_pulled, header, next, payload,
};

#[tokio::test]
async fn every_reader_reads_from_a_directory_on_one_node() -> Result<()> {
    every_reader(&Tiered::start(ObjectStore::directory()?, 1).await?).await
}

#[tokio::test]
async fn every_reader_reads_from_s3_on_three_nodes() -> Result<()> {
    let Some(store) = ObjectStore::s3("every_reader_reads_from_s3_on_three_nodes")? else { return Ok(()) };
    every_reader(&Tiered::start(store, 3).await?).await
}

async fn every_reader(tiered: &Tiered) -> Result<()> {
    let names = ["PULL", "PUSH", "ORDERED", "FILTERED", "GET", "DIRECT", "BATCH", "COPIED", "BACKUP"];
    for some in names.chunks(3) {
        try_join_all(some.iter().map(|name| tiered.filled(name))).await?;
    }
    let [pull, push, ordered, filtered, get, direct, batch, copied, backup] =
        names.map(|name| tiered.stream(name));

    pull.check_replay(1..=COUNT).await.context("pull")?;
    push_consumer(push).await.context("push")?;
    ordered_consumer(ordered).await.context("ordered")?;
    filtered_consumer(filtered).await.context("filtered")?;
    message_gets(get).await.context("get")?;
    direct_gets(direct).await.context("direct get")?;
    batch_get(batch).await.context("batch")?;
    mirror_and_source(copied).await.context("mirror")?;
    backup_and_restore(backup).await.context("backup")?;

    ensure!(tiered.metric("levee_tier_cache_misses_total").await? >= names.len() as u64);
    ensure!(tiered.metric("levee_tier_request_errors_total").await? == 0);
    Ok(())
}

async fn push_consumer(stream: Stream<'_>) -> Result<()> {
    let inbox = stream.client.new_inbox();
    let mut deliveries = stream.client.subscribe(inbox.clone()).await?;
    stream.add_consumer("push", json!({ "ack_policy": "none", "deliver_subject": inbox })).await?;
    for seq in 1..=COUNT {
        check(&next(&mut deliveries).await?, seq)?;
    }
    Ok(())
}

async fn ordered_consumer(stream: Stream<'_>) -> Result<()> {
    let config = OrderedConfig { deliver_subject: stream.client.new_inbox(), ..OrderedConfig::default() };
    let js = async_nats::jetstream::new(stream.client.clone());
    check_delivered(js.create_consumer_on_stream(config, stream.name).await?.messages().await?, 1..=COUNT)
        .await
}

async fn filtered_consumer(stream: Stream<'_>) -> Result<()> {
    let config = json!({
        "ack_policy": "none", "filter_subject": stream.subject(3), "deliver_policy": "by_start_sequence", "opt_start_seq": 400,
    });
    let consumer = stream.pull_consumer("filtered", config).await?;
    let expected = || (400..=COUNT).filter(|seq| seq % KEYS == 3);
    ensure!(consumer.cached_info().num_pending == expected().count() as u64);
    check_pulled(&consumer, expected()).await
}

async fn message_gets(stream: Stream<'_>) -> Result<()> {
    let handle = async_nats::jetstream::new(stream.client.clone()).get_stream_no_info(stream.name).await?;
    for seq in [700, 1, 1000, 352, COUNT] {
        let message = handle.get_raw_message(seq).await?;
        ensure!(message.payload == payload(seq) && *message.subject == stream.subject(seq), "message {seq}");
    }
    Ok(())
}

async fn direct_gets(stream: Stream<'_>) -> Result<()> {
    let first = next(&mut stream.direct_get(json!({ "seq": 1 })).await?).await?;
    check(&first, 1)?;
    let requests = [
        (json!({ "seq": 1000 }), 1000),
        (json!({ "seq": 500, "next_by_subj": stream.subject(504) }), 504),
        (json!({ "start_time": header(&first, "Nats-Time-Stamp") }), 1),
    ];
    for (request, seq) in requests {
        check(&next(&mut stream.direct_get(request).await?).await?, seq)?;
    }
    let mut lasts =
        stream.direct_get(json!({ "multi_last": [format!("{}.*", stream.name)], "up_to_seq": 800 })).await?;
    for seq in 801 - KEYS..=800 {
        check(&next(&mut lasts).await?, seq)?;
    }
    Ok(())
}

/// The batch stops for several fetches, and its counts continue across them.
async fn batch_get(stream: Stream<'_>) -> Result<()> {
    let mut responses = stream.direct_get(json!({ "seq": 1, "batch": COUNT - 1 })).await?;
    for seq in 1..COUNT {
        let message = next(&mut responses).await?;
        check(&message, seq)?;
        let counts = ["Nats-Num-Pending", "Nats-Last-Sequence"].map(|name| header(&message, name));
        ensure!(counts == [COUNT - seq, seq - 1].map(|count| count.to_string()), "{seq}: {counts:?}");
    }
    let end = next(&mut responses).await?;
    ensure!(end.description.as_deref() == Some("EOB") && header(&end, "Nats-Num-Pending") == "1", "{end:?}");
    Ok(())
}

async fn mirror_and_source(origin: Stream<'_>) -> Result<()> {
    let source = json!({ "name": origin.name, "filter_subject": origin.subject(5) });
    let mirror = json!({ "name": "MIRROR", "mirror": { "name": origin.name } });
    api_ok(origin.client, "STREAM.CREATE.SOURCED", &json!({ "name": "SOURCED", "sources": [source] }))
        .await?;
    api_ok(origin.client, "STREAM.CREATE.MIRROR", &mirror).await?;

    Stream { name: "MIRROR", ..origin }.check_replay(1..=COUNT).await?;
    Stream { name: "SOURCED", ..origin }.check_replay((1..=COUNT).filter(|seq| seq % KEYS == 5)).await
}

async fn backup_and_restore(stream: Stream<'_>) -> Result<()> {
    let backup = archive::backup(stream.client, stream.name, &json!({})).await?;
    restore(stream, &backup).await?;
    stream.check_replay(1..=COUNT).await
}

/// Replaces a stream by its backup.
async fn restore(stream: Stream<'_>, backup: &archive::Backup) -> Result<()> {
    stream.api("DELETE", Value::Null).await?;
    let request = json!({ "config": backup.config, "state": backup.state });
    let restored = archive::restore(stream.client, &request, &backup.archive, 128 << 10).await?;
    ensure!(restored["state"]["messages"] == backup.state["messages"], "{restored}");
    Ok(())
}

#[tokio::test]
async fn a_backup_has_the_tiered_messages_that_are_purged_while_it_runs() -> Result<()> {
    let tiered = Tiered::start(ObjectStore::directory()?, 1).await?;
    let (stream, client) = (tiered.filled("S").await?, &tiered.client);
    stream.api("MSG.DELETE", json!({ "seq": 600, "no_erase": true })).await?;
    let inbox = client.new_inbox();
    let mut chunks = client.subscribe(inbox.clone()).await?;
    let request = json!({ "deliver_subject": inbox, "chunk_size": 1024, "window_size": 1024 });
    let mut begun = stream.api("SNAPSHOT", request).await?;
    let mut chunk = next(&mut chunks).await?;

    stream.api("PURGE", json!({ "seq": 1100 })).await?;
    let mut bytes = Vec::new();
    while !chunk.payload.is_empty() {
        bytes.extend_from_slice(&chunk.payload);
        if let Some(reply) = chunk.reply {
            client.publish(reply, "".into()).await?;
        }
        chunk = next(&mut chunks).await?;
    }

    ensure!(chunk.status.is_some_and(|status| status.as_u16() == 204), "{chunk:?}");
    let backup = archive::Backup {
        config: begun["config"].take(),
        state: begun["state"].take(),
        archive: bytes,
        chunks: 0,
    };
    restore(stream, &backup).await?;
    stream.check_replay((1..=COUNT).filter(|seq| *seq != 600)).await
}

#[tokio::test]
async fn messages_that_are_tiered_after_their_delivery_are_redelivered_and_dead_lettered() -> Result<()> {
    let tiered = Tiered::start(ObjectStore::directory()?, 1).await?;
    let (stream, dead) = (tiered.stream("S"), tiered.stream("DEAD"));
    stream.create(1).await?;
    dead.create(1).await?;
    stream.publish(1..=900).await?;
    let metadata = json!({ "levee.dead_letter": "DEAD.s" });
    let config = json!({ "ack_policy": "explicit", "ack_wait": 3_600_000_000_000_u64, "metadata": metadata });
    let consumer = stream.pull_consumer("c", config).await?;
    let taken = take_within(&consumer, 700, PATIENCE).await?;
    stream.turn_on_tiering().await?;

    taken[699].double_ack_with(AckKind::Term).await.map_err(anyhow::Error::from_boxed)?;
    dead.check_replay([700]).await?;
    taken[1].double_ack_with(AckKind::Nak(None)).await.map_err(anyhow::Error::from_boxed)?;

    check_pulled(&consumer, [2, 701]).await
}

#[tokio::test]
async fn a_standby_and_a_mirror_in_another_site_get_tiered_messages() -> Result<()> {
    let store = ObjectStore::directory()?;
    let mut plan = Plan::new(1, 1);
    plan.site("east").levee = format!("tiering {{ {} }}", store.settings());
    let sites = Sites::with(plan).await?;
    sites.wait_for_link().await?;
    let (east, west) = (sites.east.client().await?, sites.west.client().await?);

    for (name, metadata) in [("STANDBY", json!({ "levee.standby": "true" })), ("MIRRORED", json!({}))] {
        Stream { client: &east, name }.fill(1).await?;
        let mirror = json!({ "name": name, "external": { "api": "$JS.east.API" } });
        let copy = Stream { client: &west, name };
        copy.api("CREATE", json!({ "name": name, "mirror": mirror, "metadata": metadata })).await?;

        wait_until("the copy is complete", PATIENCE, async || {
            Ok((copy.api("INFO", Value::Null).await?["state"]["messages"] == COUNT).then_some(()))
        })
        .await?;
        let (original, copied) =
            (levee_tests::sites::contents(&east, name), levee_tests::sites::contents(&west, name));
        ensure!(original.await? == copied.await?, "{name} differs");
    }
    Ok(())
}

#[tokio::test]
async fn readers_of_more_than_the_cache_holds_all_finish_and_the_cache_stays_bounded() -> Result<()> {
    const KEY_COUNT: u64 = 40;
    const CACHE_BYTES: u64 = 16 << 20;
    let store = ObjectStore::directory()?;
    let extra = format!("levee {{ tiering {{ {}, cache_size: {CACHE_BYTES} }} }}", store.settings());
    let tiered = Tiered::with(Setup { extra, ..Setup::default() }, store).await?;
    let (stream, client) = (tiered.stream("S"), &tiered.client);
    stream.create(1).await?;
    // Each key is in a frame of its own, between two large messages.
    for key in 0..KEY_COUNT {
        client.request(format!("S.key{key}"), key.to_string().into()).await?;
        client.request("S.filler", vec![0; 1 << 20].into()).await?;
    }
    stream.turn_on_tiering().await?;

    let keys: Vec<String> = (0..KEY_COUNT).map(|key| format!("S.key{key}")).collect();
    let multi_last = async || {
        let mut responses = stream.direct_get(json!({ "multi_last": keys })).await?;
        for key in 0..KEY_COUNT {
            let response = next(&mut responses).await?;
            ensure!(response.payload == key.to_string(), "key {key}: {response:?}");
        }
        Ok(())
    };
    let replay = async |start: u64| {
        let config = json!({
            "ack_policy": "none", "headers_only": true, "deliver_policy": "by_start_sequence", "opt_start_seq": start,
        });
        let consumer = stream.pull_consumer(&format!("c{start}"), config).await?;
        let taken = take_within(&consumer, (start..=2 * KEY_COUNT).count(), PATIENCE).await?;
        let seqs = taken.iter().filter_map(|message| Some(message.info().ok()?.stream_sequence));
        ensure!(seqs.eq(start..=2 * KEY_COUNT), "the replay from {start} has gaps");
        Ok(())
    };
    tokio::try_join!(multi_last(), try_join_all([1, 20, 40].map(replay)))?;

    // Frames that readers hold may exceed the limit until the next fetch, which one of these makes.
    wait_until("the cache is within its size", PATIENCE, async || {
        stream.api("MSG.GET", json!({ "seq": rand::random_range(1..2 * KEY_COUNT) })).await?;
        Ok((tiered.metric("levee_tier_cache_bytes").await? <= CACHE_BYTES).then_some(()))
    })
    .await
}
