//! Per-message TTLs and subject delete markers.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use async_nats::jetstream::kv;
use futures::StreamExt as _;
use futures::future::{try_join_all, try_join3};
use levee_tests::client::api_ok;
use levee_tests::skip;
use levee_tests::wait::{PATIENCE, wait_until};
use serde_json::json;
use tokio::time::timeout;

use crate::features::Bare;
use crate::fixture::{Ground, text};

pub(crate) async fn a_message_expires_at_its_ttl_and_one_without_a_ttl_stays(ground: &Ground) -> Result<()> {
    let stream = Bare::new(ground, "TTL", json!({"allow_msg_ttl": true})).await?;
    stream.publish("stays", "1", &[]).await?;
    let begin = Instant::now();
    stream.publish("leaves", "2", &[("Nats-TTL", "1s")]).await?;
    stream.publish("later", "3", &[("Nats-TTL", "1h")]).await?;

    let messages = stream.state().await?["messages"].clone();
    assert!(messages == 3 || begin.elapsed() >= Duration::from_secs(1), "{messages} messages");
    wait_until("it left", PATIENCE, async || Ok(stream.last("leaves").await?.is_none().then_some(())))
        .await?;

    let state = stream.state().await?;
    assert_eq!((&state["messages"], &state["last_seq"]), (&json!(2), &json!(3)), "{state}");
    Ok(())
}

pub(crate) async fn a_ttl_must_be_allowed_and_valid(ground: &Ground) -> Result<()> {
    let stream = Bare::new(ground, "TTL", json!({"allow_msg_ttl": true})).await?;
    let plain = Bare::new(ground, "PLAIN", json!({})).await?;

    assert_eq!(plain.refused("a", "", &[("Nats-TTL", "1h")]).await?, 10166);
    for bad in ["soon", "0", "500ms", "-5s"] {
        assert_eq!(stream.refused("a", "", &[("Nats-TTL", bad)]).await?, 10165, "{bad}");
    }
    Ok(())
}

pub(crate) async fn a_message_that_never_expires_outlives_the_age_of_the_stream(
    ground: &Ground,
) -> Result<()> {
    let config = json!({"allow_msg_ttl": true, "max_age": 1_000_000_000, "duplicate_window": 500_000_000});
    let stream = Bare::new(ground, "NEVER", config).await?;
    stream.publish("never", "1", &[("Nats-TTL", "never")]).await?;
    stream.publish("ages", "2", &[]).await?;

    wait_until("the other one aged", PATIENCE, async || {
        Ok(stream.last("ages").await?.is_none().then_some(()))
    })
    .await?;
    stream.publish("ages", "3", &[]).await?;
    wait_until("and the next one", PATIENCE, async || Ok(stream.last("ages").await?.is_none().then_some(())))
        .await?;

    assert_eq!(stream.last("never").await?.map(|(seq, ..)| seq), Some(1));
    Ok(())
}

pub(crate) async fn a_marker_replaces_the_expired_last_message_of_a_subject(ground: &Ground) -> Result<()> {
    let stream =
        Bare::new(ground, "MARKERS", json!({"subject_delete_marker_ttl": 3_000_000_000_i64})).await?;
    stream.publish("a", "1", &[("Nats-TTL", "1s")]).await?;
    let (_, header, _) = stream.last("a").await?.context("the message")?;
    assert!(header.contains("Nats-TTL: 3\r\n"), "raised to what markers stay: {header}");

    let header = wait_until("there is a marker", PATIENCE, async || {
        Ok(stream.last("a").await?.filter(|(seq, ..)| *seq > 1).map(|(_, header, _)| header))
    })
    .await?;

    assert_eq!(header, "NATS/1.0\r\nNats-Marker-Reason: MaxAge\r\nNats-TTL: 3s\r\nNats-Rollup: sub\r\n\r\n");
    wait_until("the marker leaves, too", PATIENCE, async || {
        Ok(stream.last("a").await?.is_none().then_some(()))
    })
    .await?;
    assert_eq!(stream.state().await?["last_seq"], 2, "a marker leaves no marker");
    Ok(())
}

pub(crate) async fn a_key_with_a_time_to_live_expires_and_a_watcher_sees_it(ground: &Ground) -> Result<()> {
    let config = kv::Config {
        bucket: ground.name("expiring"),
        num_replicas: ground.replicas,
        limit_markers: Some(Duration::from_secs(2)),
        ..kv::Config::default()
    };
    let bucket = ground.js.create_key_value(config).await.context("create a bucket")?;
    let mut watch = bucket.watch("color").await?;
    bucket.create_with_ttl("color", "red".into(), Duration::from_secs(1)).await?;

    let first = timeout(PATIENCE, watch.next()).await.context("no entry")?.context("the watch ended")??;
    assert_eq!((text(&first.value).as_str(), first.operation), ("red", kv::Operation::Put));
    let then = timeout(PATIENCE, watch.next()).await.context("no marker")?.context("the watch ended")??;
    assert_eq!(then.operation, kv::Operation::Purge);
    wait_until("the key is gone", PATIENCE, async || Ok(bucket.get("color").await?.is_none().then_some(())))
        .await?;
    bucket.create("color", "blue".into()).await.context("a key that expired may be created")?;
    Ok(())
}

pub(crate) async fn no_read_returns_a_message_after_its_time_to_live(ground: &Ground) -> Result<()> {
    if !ground.cluster.program().is_levee() {
        skip::not_claimed("exact expiry", "nats-server removes messages some milliseconds late");
        return Ok(());
    }
    let stream = Bare::new(ground, "EXACT", json!({"allow_msg_ttl": true, "allow_direct": true})).await?;
    let (client, name) = (&stream.client, &stream.name);
    let consumer = |consumer: &str| {
        let config = json!({"durable_name": consumer, "ack_policy": "explicit"});
        json!({"stream_name": name, "config": config})
    };
    api_ok(client, &format!("CONSUMER.CREATE.{name}.early"), &consumer("early")).await?;
    stream.publish("a", "stays", &[]).await?;
    stream.publish("a", "leaves", &[("Nats-TTL", "1s")]).await?;
    stream.publish("b", "leaves", &[("Nats-TTL", "1s")]).await?;
    // Both got their timestamps before they were acknowledged, so both have expired after this.
    tokio::time::sleep(Duration::from_secs(1)).await;

    // All at once: the tick that removes the two is at most 250 ms away.
    let (direct, a) = (format!("DIRECT.GET.{name}"), format!("{name}.a"));
    let pull = format!("CONSUMER.MSG.NEXT.{name}.early");
    let reads = [
        (&direct, json!({"seq": 2}), vec![]),
        (&direct, json!({"last_by_subj": a}), vec!["stays"]),
        (&direct, json!({"last_by_subj": format!("{name}.*")}), vec!["stays"]),
        (&direct, json!({"seq": 2, "next_by_subj": format!("{name}.*")}), vec![]),
        (&direct, json!({"seq": 1, "next_by_subj": format!("{name}.*"), "batch": 3}), vec!["stays"]),
        (&direct, json!({"multi_last": [format!("{name}.*")]}), vec!["stays"]),
        (&pull, json!({"batch": 3, "no_wait": true}), vec!["stays"]),
    ];
    let reads = reads.iter().map(async |(endpoint, request, expected)| {
        let inbox = client.new_inbox();
        let mut answers = client.subscribe(inbox.clone()).await?;
        client.publish_with_reply(format!("$JS.API.{endpoint}"), inbox, request.to_string().into()).await?;
        let is_batch = request.get("batch").or_else(|| request.get("multi_last")).is_some();
        let mut found = Vec::new();
        while is_batch || found.is_empty() {
            let answer = timeout(PATIENCE, answers.next()).await?.context("the subscription ended")?;
            if answer.status.is_some() {
                break;
            }
            found.push(text(&answer.payload));
        }
        assert_eq!(&found, expected, "{endpoint} {request}");
        anyhow::Ok(())
    });
    let (create, late) = (format!("CONSUMER.CREATE.{name}.late"), consumer("late"));
    let (_, last, created) =
        try_join3(try_join_all(reads), stream.last("b"), api_ok(client, &create, &late)).await?;

    assert_eq!(last, None);
    assert_eq!(created["num_pending"], 1, "a watcher waits for as many messages");
    Ok(())
}

pub(crate) async fn writes_and_counts_agree_with_a_get_that_misses_an_expired_key(
    ground: &Ground,
) -> Result<()> {
    const EXPECTED: &str = "Nats-Expected-Last-Subject-Sequence";
    let by_ttl = Bare::new(ground, "LOCKS", json!({"allow_msg_ttl": true})).await?;
    let by_age = Bare::new(ground, "AGED", json!({"allow_msg_ttl": true, "max_age": 1_000_000_000})).await?;
    let locks = [(&by_ttl, "1s"), (&by_ttl, "1080ms"), (&by_ttl, "1160ms"), (&by_age, "1h")];

    let takeovers = locks.map(async |(stream, ttl)| {
        let revision = stream.publish(ttl, "holder", &[("Nats-TTL", ttl)]).await?["seq"].to_string();
        wait_until("it expires", PATIENCE, async || Ok(stream.last(ttl).await?.is_none().then_some(())))
            .await?;

        assert_eq!(stream.refused(ttl, "holder", &[(EXPECTED, &revision)]).await?, 10071);
        let filter = json!({"subjects_filter": format!("{}.{ttl}", stream.name)});
        let info = stream.api("STREAM.INFO", &filter).await?;
        assert!(info["state"].is_object() && info["state"]["subjects"].is_null(), "{info}");
        let created = stream.publish(ttl, "next", &[(EXPECTED, "0")]).await?;
        assert!(created.get("error").is_none(), "{created}");
        anyhow::Ok(())
    });
    try_join_all(takeovers).await.map(drop)
}
