//! `levee migrate` from a real nats-server. The tests compare both sides themselves, message by message.

mod command;
mod consumers;
mod refusals;

use std::cell::Cell;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use async_nats::{Client, HeaderMap};
use futures::StreamExt as _;
use levee_tests::archive::seen;
use levee_tests::client::{api_ok, lead, leader};
use levee_tests::cluster::Cluster;
use levee_tests::raw::Raw;
use levee_tests::wait::{PATIENCE, wait_until};
use serde_json::{Value, json};

use self::command::{Follower, migrate};
use crate::pair::{Differences, Pair, normalized};

/// Enough for the command to read through a consumer.
const BACKLOG: u64 = 1500;

async fn create(client: &Client, config: Value) -> Result<()> {
    let endpoint = format!("STREAM.CREATE.{}", config["name"].as_str().context("a name")?);
    wait_until(&endpoint, PATIENCE, async || api_ok(client, &endpoint, &config).await.map(Some)).await?;
    if let Some(filter) = config["subjects"][0].as_str().filter(|_| config["num_replicas"] == 3) {
        wait_for_route(client, &filter.replace('>', "probe")).await?;
    }
    Ok(())
}

/// In a cluster of nats-server, the response to a create takes the system account's route, and can overtake the new leader's
/// subscriptions. Until those arrive, a publish or a pull has no responders. Both streams and consumers refuse this probe.
async fn wait_for_route(client: &Client, subject: &str) -> Result<()> {
    wait_until(&format!("{subject} has a responder"), PATIENCE, async || {
        let mut headers = HeaderMap::new();
        headers.insert("Nats-Expected-Stream", "another");
        client.request_with_headers(subject.to_owned(), headers, "{".into()).await?;
        Ok(Some(()))
    })
    .await
}

async fn create_consumer(client: &Client, stream: &str, name: &str, mut config: Value) -> Result<()> {
    config["durable_name"] = name.into();
    config["ack_policy"] = "explicit".into();
    config["ack_wait"] = 900_000_000_000_u64.into();
    let request = json!({"stream_name": stream, "config": config});
    api_ok(client, &format!("CONSUMER.CREATE.{stream}.{name}"), &request).await?;
    wait_for_route(client, &format!("$JS.API.CONSUMER.MSG.NEXT.{stream}.{name}")).await
}

/// Publishes with a message id and more headers, and returns the PubAck.
async fn publish(client: &Client, subject: &str, id: &str) -> Result<Value> {
    let mut headers = HeaderMap::new();
    for (name, value) in [("Nats-Msg-Id", id), ("Trace", "a: b"), ("Tenant", "7")] {
        headers.insert(name, value);
    }
    let ack =
        client.request_with_headers(subject.to_owned(), headers, format!("body of {id}").into()).await?;
    let ack: Value = serde_json::from_slice(&ack.payload)?;
    ensure!(ack.get("error").is_none(), "{subject}: {ack}");
    Ok(ack)
}

async fn fill(client: &Client, prefix: &str, count: u64) -> Result<()> {
    let publishes = futures::stream::iter(1..=count).map(async |number| {
        publish(client, &format!("{prefix}.{}", number % 7), &format!("{prefix}-{number}")).await
    });
    publishes.buffered(100).collect::<Vec<_>>().await.into_iter().try_for_each(|ack| ack.map(drop))
}

/// Fetches the next message of a consumer, acknowledges it if `ack` is set, and returns its sequence.
async fn take(client: &Client, stream: &str, consumer: &str, ack: bool) -> Result<u64> {
    let inbox = client.new_inbox();
    let mut messages = client.subscribe(inbox.clone()).await?;
    client
        .publish_with_reply(format!("$JS.API.CONSUMER.MSG.NEXT.{stream}.{consumer}"), inbox, "1".into())
        .await?;
    let message = tokio::time::timeout(PATIENCE, messages.next()).await?.context("a message")?;
    let reply = message
        .reply
        .with_context(|| format!("{stream} {consumer}: {:?} {:?}", message.status, message.description))?;
    let seq = reply.rsplit('.').nth(3).context("a sequence")?.parse()?;
    if ack {
        client.request(reply, "+ACK".into()).await?;
    }
    Ok(seq)
}

async fn info(client: &Client, stream: &str) -> Result<Value> {
    api_ok(client, &format!("STREAM.INFO.{stream}"), &Value::Null).await
}

async fn wait_for_state(client: &Client, stream: &str, field: &str, least: u64) -> Result<()> {
    wait_until(&format!("{field} of {stream} is at least {least}"), PATIENCE, async || {
        Ok((info(client, stream).await?["state"][field].as_u64() >= Some(least)).then_some(()))
    })
    .await
}

/// The configuration, messages and consumers of streams.
async fn contents(client: &Client, streams: &[&str]) -> Result<Value> {
    let mut all = json!({});
    for stream in streams {
        let mut content = seen(client, stream).await?;
        content["config"] = normalized(&info(client, stream).await?["config"]);
        // The servers disagree on the time of a last message that is gone, and on floors below removed
        // messages.
        content["state"].as_object_mut().context("a state")?.remove("last_ts");
        if content["state"]["last_seq"] == 0 {
            // nats-server lists sequence 0 as deleted.
            content["state"].as_object_mut().context("a state")?.retain(|name, _| !name.ends_with("deleted"));
        }
        for consumer in content["consumers"].as_array_mut().context("consumers")? {
            consumer.as_object_mut().context("a consumer")?.remove("ack_floor");
        }
        all[stream] = content;
    }
    Ok(all)
}

fn assert_same(what: &str, source: &Value, target: &Value) -> Result<()> {
    let mut differences = Differences::default();
    differences.compare(what, source, target);
    differences.demand_none()
}

#[tokio::test]
async fn a_migration_under_load_survives_a_kill_and_ends_equal() -> Result<()> {
    let Some(pair) = Pair::start("a_migration_under_load_survives_a_kill_and_ends_equal", "").await? else {
        return Ok(());
    };
    let (source, target) = (pair.reference.client(0).await?, pair.subject.client(0).await?);
    create(
        &source,
        json!({"name": "ORDERS", "subjects": ["orders.>"], "duplicate_window": 600_000_000_000_u64}),
    )
    .await?;
    create(&source, json!({"name": "WORK", "subjects": ["work.>"], "retention": "workqueue"})).await?;
    let bucket = json!({"name": "KV_prices", "subjects": ["$KV.prices.>"], "max_msgs_per_subject": 2, "discard": "new",
        "allow_rollup_hdrs": true, "deny_delete": true, "allow_direct": true});
    create(&source, bucket).await?;
    create_consumer(&source, "ORDERS", "billing", json!({})).await?;
    create_consumer(&source, "WORK", "worker", json!({})).await?;
    fill(&source, "orders", BACKLOG).await?;
    fill(&source, "work", 20).await?;
    // An unacknowledged message makes every later ack a removal from the middle of the queue.
    take(&source, "WORK", "worker", false).await?;

    let (steps, is_stopped) = (Cell::new(0_u64), Cell::new(false));
    let load = async {
        while !is_stopped.get() {
            let step = steps.get() + 1;
            publish(&source, "orders.live", &format!("live-{step}")).await?;
            publish(&source, "work.live", &format!("live-{step}")).await?;
            publish(&source, &format!("$KV.prices.{}", step % 5), &format!("live-{step}")).await?;
            take(&source, "ORDERS", "billing", true).await?;
            take(&source, "WORK", "worker", true).await?;
            if step % 10 == 0 {
                api_ok(&source, "STREAM.MSG.DELETE.ORDERS", &json!({"seq": step - 3})).await.ok();
            }
            steps.set(step);
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        anyhow::Ok(())
    };
    let operator = async {
        let first = Follower::start(&pair.reference, &pair.subject, &[])?;
        wait_for_state(&target, "ORDERS", "last_seq", 1).await?;
        first.kill().await?;
        api_ok(&source, "STREAM.PURGE.ORDERS", &json!({"seq": 5})).await?;
        api_ok(&source, "STREAM.PURGE.ORDERS", &json!({"filter": "orders.3"})).await?;

        let mut second = Follower::start(&pair.reference, &pair.subject, &["--idle", "1s", "--wait", "2s"])?;
        second.report("in_sync").await?;
        create(&source, json!({"name": "LATE", "subjects": ["late.>"]})).await?;
        create(&source, json!({"name": "BRIEF", "subjects": ["brief.>"]})).await?;
        fill(&source, "late", 3).await?;
        fill(&source, "brief", 1).await?;
        wait_for_state(&target, "BRIEF", "messages", 1).await?;
        api_ok(&source, "STREAM.DELETE.BRIEF", &Value::Null).await?;
        wait_for_state(&target, "ORDERS", "last_seq", BACKLOG + steps.get() + 5).await?;
        is_stopped.set(true);
        Ok(second)
    };
    let ((), mut follower) = tokio::try_join!(load, operator)?;
    let unacked = take(&source, "ORDERS", "billing", false).await?;
    let acked = take(&source, "ORDERS", "billing", true).await?;
    let streams = ["KV_prices", "LATE", "ORDERS", "WORK"];
    // The temporary consumers of the run that was killed may not have expired yet.
    let durable_contents = async |client: &Client| {
        let mut all = contents(client, &streams).await?;
        all["ORDERS"]["consumers"]
            .as_array_mut()
            .context("consumers")?
            .retain(|found| found["name"] == "billing");
        anyhow::Ok(all)
    };
    let before = durable_contents(&source).await?;

    let report = follower.cut_over().await?;

    assert_eq!(api_ok(&target, "STREAM.NAMES", &Value::Null).await?["streams"], json!(streams));
    assert_same("the target", &before, &durable_contents(&target).await?)?;
    assert_eq!(report["streams"][2]["target"]["messages"], before["ORDERS"]["state"]["messages"], "{report}");
    assert!(
        report["streams"][2]["verified"].as_u64() >= before["ORDERS"]["state"]["messages"].as_u64(),
        "{report}"
    );
    let retried = publish(&target, "orders.live", "live-1").await?;
    assert_eq!((&retried["duplicate"], &retried["seq"]), (&json!(true), &json!(BACKLOG + 1)));
    assert_eq!(publish(&target, "orders.live", "new").await?["seq"], BACKLOG + steps.get() + 1);
    let resumed = take(&target, "ORDERS", "billing", true).await?;
    assert!(unacked < acked && acked < resumed, "{unacked} {acked} {resumed}");
    assert_eq!(resumed, take(&source, "ORDERS", "billing", true).await?);
    assert_eq!(take(&target, "WORK", "worker", true).await?, take(&source, "WORK", "worker", true).await?);
    Ok(())
}

/// Creates streams that each use a special feature, and returns their names.
async fn special_streams(cluster: &Cluster, client: &Client) -> Result<Vec<&'static str>> {
    for config in [
        json!({"name": "BIG", "subjects": ["big.>"]}),
        json!({"name": "EMPTY", "subjects": ["empty.>"], "first_seq": 77}),
        json!({"name": "GAPS", "subjects": ["gaps.>"], "storage": "memory"}),
        json!({"name": "INTEREST", "subjects": ["interest.>"], "retention": "interest"}),
        json!({"name": "NEVER", "subjects": ["never.>"], "metadata": {"owner": "shop"}}),
        json!({"name": "PURGED", "subjects": ["purged.>"]}),
        json!({"name": "SEALED", "subjects": ["sealed.>"]}),
        json!({"name": "TTL", "subjects": ["ttl.>"], "allow_msg_ttl": true, "max_age": 3_600_000_000_000_u64}),
        json!({"name": "COUNTER", "subjects": ["counter.>"], "allow_msg_counter": true}),
        json!({"name": "ORIGIN", "subjects": ["origin.>"]}),
        json!({"name": "MIRROR", "mirror": {"name": "ORIGIN"}}),
        json!({"name": "GATHER", "sources": [{"name": "ORIGIN"}]}),
        json!({"name": "DRAINED", "sources": [{"name": "ORIGIN", "filter_subject": "origin.1"}]}),
    ] {
        create(client, config).await?;
    }
    create_consumer(client, "INTEREST", "fast", json!({})).await?;
    create_consumer(client, "INTEREST", "slow", json!({"filter_subject": "interest.2"})).await?;
    for prefix in ["gaps", "interest", "purged", "sealed", "origin"] {
        fill(client, prefix, 20).await?;
    }
    create_consumer(client, "GAPS", "recent", json!({"deliver_policy": "new"})).await?;
    for _ in 0..12 {
        take(client, "INTEREST", "fast", true).await?;
    }
    for seq in [1, 5, 6, 19, 20] {
        api_ok(client, "STREAM.MSG.DELETE.GAPS", &json!({"seq": seq})).await?;
    }
    wait_for_state(client, "MIRROR", "messages", 20).await?;
    wait_for_state(client, "GATHER", "messages", 20).await?;
    wait_for_state(client, "DRAINED", "messages", 3).await?;
    api_ok(client, "STREAM.PURGE.PURGED", &Value::Null).await?;
    api_ok(client, "STREAM.PURGE.DRAINED", &Value::Null).await?;
    api_ok(
        client,
        "STREAM.UPDATE.SEALED",
        &json!({"name": "SEALED", "subjects": ["sealed.>"], "sealed": true}),
    )
    .await?;

    let mut raw = Raw::connect(cluster.node(0).address()).await?;
    raw.hello(&json!({"headers": true})).await?;
    raw.request("ttl.1", "NATS/1.0\r\nNats-TTL: 30m\r\n\r\n", "soon").await?;
    for _ in 0..2 {
        raw.request("counter.1", "NATS/1.0\r\nNats-Incr: +5\r\n\r\n", "").await?;
    }
    // Headers that a client library would reorder, trim or refuse.
    let header = b"NATS/1.0\r\nz:1\r\na:  2 \r\nz: \xff\r\n\r\n";
    raw.send(&[format!("HPUB big.odd {0} {0}\r\n", header.len()).as_bytes(), header, b"\r\n"].concat())
        .await?;
    for _ in 0..5 {
        client.request("big.max", vec![7; client.max_payload()].into()).await?;
    }
    fill(client, "big", BACKLOG).await?;
    wait_for_state(client, "BIG", "messages", BACKLOG + 6).await?;
    Ok(vec![
        "BIG", "COUNTER", "DRAINED", "EMPTY", "GAPS", "GATHER", "INTEREST", "MIRROR", "NEVER", "ORIGIN",
        "PURGED", "SEALED", "TTL",
    ])
}

#[tokio::test]
async fn every_kind_of_stream_arrives_and_the_source_is_unchanged() -> Result<()> {
    let Some(pair) = Pair::start("every_kind_of_stream_arrives_and_the_source_is_unchanged", "").await?
    else {
        return Ok(());
    };
    let (source, target) = (pair.reference.client(0).await?, pair.subject.client(0).await?);
    let streams = special_streams(&pair.reference, &source).await?;
    let before = contents(&source, &streams).await?;
    let run = async |flags: &[&str]| migrate(&pair.reference, &pair.subject, flags).await?.succeeded();

    let planned = run(&["--dry-run"]).await?;
    assert_eq!(
        (&planned["state"], &planned["streams"][0]["source"]["messages"]),
        (&json!("planned"), &json!(BACKLOG + 6))
    );
    assert_eq!(api_ok(&target, "STREAM.NAMES", &Value::Null).await?["total"], 0);
    assert_eq!(run(&["--once", "--stream", "GAPS"]).await?["state"], "in_sync");
    assert_eq!(api_ok(&target, "STREAM.NAMES", &Value::Null).await?["streams"], json!(["GAPS"]));
    assert!(publish(&target, "gaps.1", "early").await.is_err(), "a copy accepts no publishes");
    let report = run(&["--cutover", "--yes", "--idle", "0s"]).await?;

    assert_eq!((&report["state"], &report["warnings"]), (&json!("cut_over"), &json!([])));
    assert_same("the target", &before, &contents(&target, &streams).await?)?;
    assert_same("the source", &before, &contents(&source, &streams).await?)?;
    // Mirrors and sources resume after their last message, including the one that has lost its messages.
    publish(&target, "origin.1", "after").await?;
    for (stream, seq) in [("MIRROR", 21), ("GATHER", 21), ("DRAINED", 4)] {
        wait_for_state(&target, stream, "last_seq", seq).await?;
        let message = api_ok(&target, &format!("STREAM.MSG.GET.{stream}"), &json!({"seq": seq})).await?;
        assert_eq!(message["message"]["data"], "Ym9keSBvZiBhZnRlcg==", "{stream}");
    }
    assert_eq!(publish(&target, "empty.1", "first").await?["seq"], 77);
    assert_eq!(publish(&target, "gaps.1", "next").await?["seq"], 21);
    assert_eq!(take(&target, "GAPS", "recent", true).await?, 21);

    // A second run changes nothing, and reports writes that came too late.
    assert_eq!(run(&["--cutover", "--yes"]).await?["state"], "cut_over");
    publish(&source, "never.1", "late").await?;
    migrate(&pair.reference, &pair.subject, &["--cutover", "--yes"])
        .await?
        .failed("NEVER has 1 more messages")?;
    assert_eq!(info(&target, "NEVER").await?["state"]["messages"], 0);
    Ok(())
}

#[tokio::test]
async fn a_migration_keeps_within_the_payload_limit_of_its_account() -> Result<()> {
    let accounts = "accounts { A { jetstream: enabled, limits { max_payload: 20KB }, users: [{ user: a, password: x }] } }
        no_auth_user: a";
    let Some(pair) =
        Pair::start("a_migration_keeps_within_the_payload_limit_of_its_account", accounts).await?
    else {
        return Ok(());
    };
    let (source, target) = (pair.reference.client(0).await?, pair.subject.client(0).await?);
    create(&source, json!({"name": "S", "subjects": ["s.>"]})).await?;
    for _ in 0..10 {
        source.request("s.large", vec![7; 10_000].into()).await?;
    }

    migrate(&pair.reference, &pair.subject, &["--once"]).await?.succeeded()?;

    assert_eq!(info(&target, "S").await?["state"]["messages"], 10);
    Ok(())
}

#[tokio::test]
async fn more_messages_removals_and_consumers_than_one_update_holds_arrive() -> Result<()> {
    let Some(pair) =
        Pair::start("more_messages_removals_and_consumers_than_one_update_holds_arrive", "").await?
    else {
        return Ok(());
    };
    let (source, target) = (pair.reference.client(0).await?, pair.subject.client(0).await?);
    create(&source, json!({"name": "S", "subjects": ["s.>"]})).await?;
    let (pairs, consumers) = (17_000, 260);
    for _ in 0..pairs {
        for subject in ["s.kept", "s.removed"] {
            source.publish(subject, "".into()).await?;
        }
    }
    wait_for_state(&source, "S", "messages", 2 * pairs).await?;
    migrate(&pair.reference, &pair.subject, &["--once"]).await?.succeeded()?;
    api_ok(&source, "STREAM.PURGE.S", &json!({"filter": "s.removed"})).await?;
    for number in 0..consumers {
        create_consumer(&source, "S", &format!("c{number:03}"), json!({})).await?;
    }

    migrate(&pair.reference, &pair.subject, &["--cutover", "--yes", "--idle", "0s"]).await?.succeeded()?;

    let state = api_ok(&target, "STREAM.INFO.S", &json!({"subjects_filter": ">"})).await?["state"].take();
    assert_eq!(
        (&state["subjects"], &state["consumer_count"]),
        (&json!({"s.kept": pairs}), &json!(consumers))
    );
    assert_eq!(api_ok(&target, "CONSUMER.INFO.S.c259", &Value::Null).await?["num_pending"], pairs);
    Ok(())
}

#[tokio::test]
async fn a_migration_between_clusters_survives_leader_changes() -> Result<()> {
    let Some(pair) = Pair::of("a_migration_between_clusters_survives_leader_changes", 3).await? else {
        return Ok(());
    };
    let (source, target) = (pair.reference.client(0).await?, pair.subject.client(0).await?);
    create(&source, json!({"name": "ORDERS", "subjects": ["orders.>"], "num_replicas": 3})).await?;
    create_consumer(&source, "ORDERS", "billing", json!({})).await?;
    fill(&source, "orders", BACKLOG).await?;
    for ack in [true, false, true] {
        take(&source, "ORDERS", "billing", ack).await?;
    }
    let mut follower = Follower::start(&pair.reference, &pair.subject, &["--idle", "500ms"])?;
    follower.report("in_sync").await?;

    for (cluster, client) in [(&pair.reference, &source), (&pair.subject, &target)] {
        let other = cluster.other_than(cluster.index_of(&leader(client, "ORDERS").await?)?)?;
        lead(client, "ORDERS", cluster.node(other).name()).await?;
    }
    wait_until("a publish is stored", PATIENCE, async || {
        publish(&source, "orders.1", "after").await.map(Some)
    })
    .await?;
    api_ok(&source, "STREAM.MSG.DELETE.ORDERS", &json!({"seq": 100})).await?;
    let report = follower.cut_over().await?;

    let (before, after) = (contents(&source, &["ORDERS"]).await?, contents(&target, &["ORDERS"]).await?);
    for part in ["config", "state", "messages"] {
        assert_same(part, &before["ORDERS"][part], &after["ORDERS"][part])?;
    }
    assert_eq!(publish(&target, "orders.1", "after").await?["duplicate"], true);
    assert_eq!(report["warnings"], json!([]));
    for seq in [2, 4] {
        assert_eq!(take(&target, "ORDERS", "billing", true).await?, seq);
    }
    Ok(())
}
