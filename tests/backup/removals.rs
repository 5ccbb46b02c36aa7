//! A restore to a time repeats the removals before that time, and undoes those after it.

use anyhow::{Result, ensure};
use async_nats::{Client, HeaderMap};
use serde_json::{Value, json};

use crate::fixture::{PROBLEMS, bodies, create, holds, now, single, stream, take};

/// Publishes each word on the subject `S.<its first letter>`. With `!` it is a rollup of that subject.
pub(crate) async fn store(client: &Client, words: &str) -> Result<()> {
    for word in words.split(' ') {
        let mut headers = HeaderMap::new();
        if word.ends_with('!') {
            headers.insert("Nats-Rollup", "sub");
        }
        let ack =
            client.request_with_headers(format!("S.{}", &word[..1]), headers, word.to_owned().into()).await?;
        ensure!(serde_json::from_slice::<Value>(&ack.payload)?["error"].is_null(), "{ack:?}");
    }
    Ok(())
}

pub(crate) async fn purge(client: &Client, request: Value) -> Result<()> {
    stream(client, "PURGE", "S", request).await.map(drop)
}

pub(crate) async fn words(client: &Client) -> Result<String> {
    Ok(bodies(client, "S").await?.join(" "))
}

/// Makes the stream forget its earlier purges: these have long filters, and remove nothing.
pub(crate) async fn overflow_log(client: &Client) -> Result<()> {
    for _ in 0..300 {
        purge(client, json!({ "filter": format!("S.{}", "x".repeat(1000)) })).await?;
    }
    Ok(())
}

#[tokio::test]
async fn purges_deletes_and_rollups_before_the_time_stay_and_those_after_it_are_undone() -> Result<()> {
    let (mut cluster, client, backups) = single().await?;
    create(&client, "S", json!({ "allow_rollup_hdrs": true })).await?;
    store(&client, "a1 b1 b2 c1 c2 c3 d1 d2 e1 e2 f1").await?;
    backups.create().await?;
    purge(&client, json!({ "seq": 2 })).await?;
    purge(&client, json!({ "filter": "S.b" })).await?;
    purge(&client, json!({ "filter": "S.c", "keep": 1 })).await?;
    stream(&client, "MSG.DELETE", "S", json!({ "seq": 7 })).await?;
    store(&client, "e3! b3").await?;
    let (time, expected) = (now(&client, "S").await?, words(&client).await?);
    purge(&client, json!({ "seq": 9 })).await?;
    store(&client, "f2!").await?;
    cluster.stop(0).await?;
    cluster.start(0)?;
    cluster.ready().await?;
    backups.create().await?;

    let report = backups.ok(&format!("restore --overwrite --until {time}")).await?;

    assert_eq!([&words(&cluster.any_client().await?).await?, &expected], ["c3 d2 f1 e3! b3"; 2]);
    assert_eq!((&report["plan"][0]["messages"], &report["notices"]), (&json!(5), &json!([])));
    Ok(())
}

#[tokio::test]
async fn what_the_limits_had_evicted_stays_out_although_a_purge_has_made_room_since() -> Result<()> {
    let (_cluster, client, backups) = single().await?;
    create(&client, "S", json!({ "max_msgs": 5 })).await?;
    store(&client, "o1 o2 d1 d2 d3").await?;
    backups.create().await?;
    store(&client, "o3").await?;
    purge(&client, json!({ "filter": "S.d" })).await?;
    store(&client, "o4 o5").await?;
    let time = now(&client, "S").await?;
    store(&client, "m1 m2").await?;
    backups.create().await?;

    backups.ok(&format!("restore --overwrite --until {time}")).await?;

    assert_eq!(words(&client).await?, "o2 o3 o4 o5");
    Ok(())
}

#[tokio::test]
async fn removals_of_unknown_time_are_counted_and_their_messages_evict_no_live_one() -> Result<()> {
    let (_cluster, client, backups) = single().await?;
    create(&client, "S", json!({ "max_msgs": 5 })).await?;
    store(&client, "o1 d1 d2 d3").await?;
    backups.create().await?;
    purge(&client, json!({ "filter": "S.d" })).await?;
    overflow_log(&client).await?;
    store(&client, "o2 o3").await?;
    let restore = format!("restore --overwrite --until {}", now(&client, "S").await?);
    backups.create().await?;

    let plan = backups.fails(&restore, PROBLEMS, "no room for 1 of the messages").await?;
    assert_eq!((&plan["plan"][0]["messages"], words(&client).await?.as_str()), (&json!(5), "o1 o2 o3"));
    let report = backups.ok(&format!("{restore} --yes")).await?;

    ensure!(report["notices"].to_string().contains("it gets back 2 of the messages"), "{report}");
    assert_eq!(words(&client).await?, "o1 d2 d3 o2 o3");
    Ok(())
}

#[tokio::test]
async fn the_plan_counts_the_acknowledged_messages_that_a_queue_gets_back() -> Result<()> {
    let (_cluster, client, backups) = single().await?;
    create(&client, "S", json!({ "retention": "workqueue" })).await?;
    store(&client, "a1 a2").await?;
    backups.create().await?;
    take(&client, "S", true).await?;
    holds(&client, "S", 1).await?;
    let time = now(&client, "S").await?;
    backups.create().await?;

    let notices =
        backups.ok(&format!("restore --overwrite --until {time} --dry-run")).await?["notices"].to_string();

    ensure!(notices.contains("it gets back 1 of the messages"), "{notices}");
    ensure!(notices.contains("must create them again: c"), "{notices}");
    Ok(())
}

#[tokio::test]
async fn a_purge_is_repeated_although_no_backup_has_the_messages_that_it_kept() -> Result<()> {
    for filter in ["", "S.a"] {
        let (_cluster, client, backups) = single().await?;
        create(&client, "S", json!({})).await?;
        store(&client, "a1 a2 a3").await?;
        backups.create().await?;
        store(&client, "a4 a5").await?;
        purge(&client, json!({ "filter": filter, "keep": 3 })).await?;
        let time = now(&client, "S").await?;
        purge(&client, json!({})).await?;
        backups.create().await?;

        backups.ok(&format!("restore --overwrite --yes --until {time}")).await?;

        assert_eq!(words(&client).await?, "a3");
    }
    Ok(())
}

#[tokio::test]
async fn a_queue_that_refuses_new_messages_gets_back_only_what_fits() -> Result<()> {
    let (_cluster, client, backups) = single().await?;
    create(&client, "S", json!({ "retention": "workqueue", "discard": "new", "max_msgs": 3 })).await?;
    store(&client, "a1 a2 a3").await?;
    backups.create().await?;
    for _ in 0..2 {
        take(&client, "S", true).await?;
    }
    holds(&client, "S", 1).await?;
    store(&client, "a4").await?;
    let restore = format!("restore --overwrite --until {}", now(&client, "S").await?);
    backups.create().await?;

    backups.fails(&restore, PROBLEMS, "no room for 1 of the messages").await?;
    backups.ok(&format!("{restore} --yes")).await?;

    let state = stream(&client, "INFO", "S", Value::Null).await?["state"].take();
    assert_eq!([&state["messages"], &state["first_seq"]], [3, 2]);
    Ok(())
}

#[tokio::test]
async fn a_message_that_had_expired_takes_no_room_from_a_live_one() -> Result<()> {
    let (_cluster, client, backups) = single().await?;
    create(&client, "S", json!({ "allow_msg_ttl": true, "max_msgs": 2 })).await?;
    store(&client, "a1").await?;
    let mut headers = HeaderMap::new();
    headers.insert("Nats-TTL", "3s");
    client.request_with_headers("S.t", headers, "t1".into()).await?;
    backups.create().await?;
    holds(&client, "S", 1).await?;
    store(&client, "a2").await?;
    let time = now(&client, "S").await?;
    store(&client, "a3").await?;
    backups.create().await?;

    backups.ok(&format!("restore --overwrite --yes --until {time}")).await?;

    assert_eq!(words(&client).await?, "a1 a2");
    Ok(())
}

#[tokio::test]
async fn the_plan_asks_if_acknowledged_messages_may_take_the_room_of_older_ones() -> Result<()> {
    let (_cluster, client, backups) = single().await?;
    create(&client, "S", json!({ "retention": "workqueue", "max_msgs": 2 })).await?;
    store(&client, "a1 a2").await?;
    backups.create().await?;
    take(&client, "S", true).await?;
    holds(&client, "S", 1).await?;
    store(&client, "a3").await?;
    let restore = format!("restore --overwrite --until {}", now(&client, "S").await?);
    backups.create().await?;

    backups.fails(&restore, PROBLEMS, "no room for 1 of the messages").await.map(drop)
}
