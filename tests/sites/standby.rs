//! Standby mirrors: what they follow, promotion, fencing and rejoin.

use anyhow::{Result, ensure};
use async_nats::jetstream::{self, kv};
use levee_tests::client::{api, api_ok, holders, lead};
use levee_tests::sites::{Plan, Sites};
use levee_tests::wait::{PATIENCE, wait_until};
use serde_json::{Value, json};

use crate::stream::{Stream, remote, says};

const CONSUMER_NOT_FOUND: u64 = 10014;
const STREAM_FENCED: u64 = 60032;

#[tokio::test]
async fn a_standby_follows_deletes_purges_and_limits_and_a_plain_mirror_does_not() -> Result<()> {
    let mut plan = Plan::new(1, 3);
    // The test chooses the leaders, so a busy machine must cause no election.
    plan.site("west").levee = "failure_timeout: \"2s\"".to_owned();
    let mut sites = Sites::with(plan).await?;
    sites.wait_for_link().await?;
    let (east, west) = (sites.east.client().await?, sites.west.client().await?);
    let origin = Stream::origin(&east, "O", json!({})).await?;
    let standby = Stream::standby(&west, "east", "O", 3).await?;
    let plain = json!({ "mirror": remote("east", "O", json!({})) });
    let plain = Stream::create(&west, "PLAIN", plain).await?;
    origin.fill("a", 1..=4).await?;
    origin.fill("b", 5..=8).await?;
    origin.fill("c", 9..=12).await?;
    standby.holds(12).await?;
    plain.holds(12).await?;

    origin.api("STREAM.MSG.DELETE", json!({ "seq": 2 })).await?;
    assert_eq!(standby.equals(&origin).await?, [1, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12]);
    origin.api("STREAM.PURGE", json!({ "filter": "O.b", "keep": 1 })).await?;
    assert_eq!(standby.equals(&origin).await?, [1, 3, 4, 8, 9, 10, 11, 12]);
    origin.update(|config| config["max_msgs"] = json!(7)).await?;
    assert_eq!(standby.equals(&origin).await?, [3, 4, 8, 9, 10, 11, 12]);
    assert_eq!(plain.contents().await?.len(), 12);

    // The origin restarts in between, so it has no record of what the standby missed.
    sites.west.kill()?;
    origin.api("STREAM.MSG.DELETE", json!({ "seq": 10 })).await?;
    origin.update(|config| config["max_msgs_per_subject"] = json!(3)).await?;
    origin.fill("a", 13..=14).await?;
    sites.east.kill()?;
    sites.east.restart().await?;
    sites.west.restart().await?;
    for node in holders(&west, "O").await? {
        lead(&west, "O", &node).await?;
        assert_eq!(standby.equals(&origin).await?, [4, 8, 9, 11, 12, 13, 14], "on {node}");
    }

    origin.api("STREAM.PURGE", json!({})).await?;
    let info = standby.info_until("it is empty", |info| info["state"]["messages"] == 0).await?;
    assert_eq!((&info["state"]["first_seq"], &info["state"]["last_seq"]), (&json!(15), &json!(14)));
    origin
        .update(|config| {
            config["max_age"] = json!(500_000_000);
            config["duplicate_window"] = json!(500_000_000);
        })
        .await?;
    origin.fill("a", [15]).await?;
    standby.info_until("the message expires", |info| info["state"]["first_seq"] == 16).await?;
    Ok(())
}

#[tokio::test]
async fn a_standby_of_a_work_queue_leaves_the_work_to_the_origin_and_takes_over_the_rest() -> Result<()> {
    let mut sites = Sites::linked(1, 1).await?;
    let (east, west) = (sites.east.client().await?, sites.west.client().await?);
    let origin = Stream::origin(&east, "JOBS", json!({ "retention": "workqueue" })).await?;
    let standby = Stream::standby(&west, "east", "JOBS", 1).await?;
    origin.fill("a", [1]).await?;
    origin.fill("b", 2..=3).await?;
    origin.fill("a", 4..=5).await?;
    standby.holds(5).await?;

    for token in ["a", "b"] {
        origin.put_consumer(token, json!({ "filter_subject": format!("JOBS.{token}") })).await?;
    }
    assert_eq!(origin.consume("b", 2).await?, [2, 3]);
    origin.holds(3).await?;
    assert_eq!(standby.equals(&origin).await?, [1, 4, 5]);
    standby.replication_until("it has both consumers", |state| state["consumers"] == 2).await?;
    sites.east.kill()?;
    standby.promote("east").await?;

    assert_eq!(standby.info().await?["config"]["retention"], "workqueue");
    assert_eq!(standby.consume("a", 3).await?, [1, 4, 5]);
    standby.holds(0).await?;
    Ok(())
}

#[tokio::test]
async fn a_promoted_standby_has_the_latest_configuration_and_consumers_of_its_origin() -> Result<()> {
    let mut sites = Sites::linked(1, 3).await?;
    let (east, west) = (sites.east.client().await?, sites.west.client().await?);
    let origin = Stream::origin(&east, "O", json!({})).await?;
    origin.fill("a", 1..=6).await?;
    origin.put_consumer("billing", json!({})).await?;
    origin.put_consumer("obsolete", json!({})).await?;
    let standby = Stream::standby(&west, "east", "O", 3).await?;
    standby.replication_until("it has two consumers", |state| state["consumers"] == 2).await?;

    origin
        .update(|config| {
            config["subjects"] = json!(["O.>", "added"]);
            config["max_msgs"] = json!(100);
            config["metadata"]["owner"] = json!("sales");
        })
        .await?;
    assert_eq!(origin.consume("billing", 4).await?, [1, 2, 3, 4]);
    origin.put_consumer("billing", json!({ "max_deliver": 7 })).await?;
    api_ok(&east, "CONSUMER.DELETE.O.obsolete", &Value::Null).await?;
    standby.replication_until("it has one consumer", |state| state["consumers"] == 1).await?;
    // Consumers travel together, so a standby that has this later one also has the changes above.
    origin
        .put_consumer("audit", json!({ "deliver_policy": "by_start_sequence", "opt_start_seq": 6 }))
        .await?;
    standby.replication_until("it has two consumers again", |state| state["consumers"] == 2).await?;
    let info = standby.info_until("it has the new limit", |info| info["config"]["max_msgs"] == 100).await?;
    assert!(info["config"]["subjects"].as_array().is_none_or(Vec::is_empty), "{info}");

    sites.east.kill()?;
    sites.west.kill()?;
    sites.west.restart().await?;
    standby.info().await?;
    assert_eq!(standby.promote("east").await?["changed"], true);
    assert_eq!(standby.promote("east").await?["changed"], false);

    let config = &standby.info().await?["config"];
    assert_eq!(config["subjects"], json!(["O.>", "added"]));
    assert_eq!((&config["num_replicas"], &config["metadata"]["owner"]), (&json!(3), &json!("sales")));
    assert_eq!(standby.publish("a", "7").await?["seq"], 7);
    assert_eq!(standby.consumer("billing").await?["config"]["max_deliver"], 7);
    assert_eq!(standby.consume("billing", 3).await?, [5, 6, 7]);
    assert_eq!(standby.consume("audit", 2).await?, [6, 7]);
    assert_eq!(standby.consumer("obsolete").await?["error"]["err_code"], CONSUMER_NOT_FOUND);
    Ok(())
}

#[tokio::test]
async fn a_promotion_during_a_partition_raises_the_epoch_and_fences_the_origin() -> Result<()> {
    let mut sites = Sites::with(Plan::new(3, 1).proxied()).await?;
    let (east, west) = (sites.east.client().await?, sites.west.client().await?);
    let origin = Stream::origin(&east, "O", json!({ "num_replicas": 3 })).await?;
    let standby = Stream::standby(&west, "east", "O", 1).await?;
    origin.fill("a", 1..=3).await?;
    standby.equals(&origin).await?;

    sites.proxy().cut();
    standby.promote("east").await?;
    let state = standby.replication_until("it is an origin", |state| state["role"] == "origin").await?;
    assert_eq!((&state["epoch"], &state["unfenced_site"]), (&json!(2), &json!("east")));
    assert_eq!(standby.publish("a", "west").await?["seq"], 4);
    assert_eq!(origin.publish("a", "east").await?["seq"], 4, "a partitioned origin still accepts writes");
    sites.proxy().heal();

    let state = origin.replication_until("it is fenced", |state| state["role"] == "fenced").await?;
    assert_eq!(state["site"], "west");
    standby.replication_until("the fence is confirmed", |state| state.get("unfenced_site").is_none()).await?;
    assert_fenced(&origin).await?;
    // The fence is durable and does not need the other site.
    sites.west.kill()?;
    sites.east.kill()?;
    sites.east.restart().await?;
    assert_fenced(&origin).await?;
    assert_eq!(origin.info().await?["state"]["messages"], 4);
    Ok(())
}

async fn assert_fenced(origin: &Stream) -> Result<()> {
    let ack = wait_until("the leader responds to a publish", PATIENCE, async || {
        let ack = origin.try_publish("a", "fenced").await?;
        ensure!(ack["error"]["code"] != 503, "{ack}");
        Ok(Some(ack))
    })
    .await?;
    assert!(ack["error"]["err_code"] == STREAM_FENCED && says(&ack["error"], "west"), "{ack}");
    Ok(())
}

#[tokio::test]
async fn ids_of_messages_that_were_removed_before_they_were_mirrored_are_duplicates_after_promotion()
-> Result<()> {
    let mut sites = Sites::with(Plan::new(1, 1).proxied()).await?;
    let (east, west) = (sites.east.client().await?, sites.west.client().await?);
    let window = json!({ "duplicate_window": 600_000_000_000_u64, "max_msgs_per_subject": 1 });
    let origin = Stream::origin(&east, "O", window).await?;
    // 1 is overwritten before the standby exists, and 3 and 5 are removed while the link is cut.
    origin.fill("a", 1..=2).await?;
    let standby = Stream::standby(&west, "east", "O", 1).await?;
    standby.equals(&origin).await?;
    sites.proxy().cut();
    origin.fill("b", 3..=4).await?;
    origin.fill("c", [5]).await?;
    origin.api("STREAM.MSG.DELETE", json!({ "seq": 5 })).await?;
    // A new connection, so that no retransmission carries the removed messages.
    sites.west.kill()?;
    sites.proxy().heal();
    sites.west.restart().await?;
    assert_eq!(standby.equals(&origin).await?, [2, 4]);
    standby.info_until("it has the last sequence", |info| info["state"]["last_seq"] == 5).await?;

    sites.east.kill()?;
    standby.promote("east").await?;
    sites.west.kill()?;
    sites.west.restart().await?;

    for seq in 1..=5 {
        let ack = standby.publish("a", &seq.to_string()).await?;
        assert!(ack["duplicate"] == true && ack["seq"] == seq, "{seq}: {ack}");
    }
    assert_eq!(standby.publish("a", "new").await?["seq"], 6);
    Ok(())
}

#[tokio::test]
async fn a_rejoin_after_diverging_overwrites_ends_equal_and_keeps_the_lost_writes() -> Result<()> {
    let sites = Sites::with(Plan::new(1, 1).proxied()).await?;
    let (east, west) = (sites.east.client().await?, sites.west.client().await?);
    let config = kv::Config { bucket: "B".to_owned(), history: 1, ..Default::default() };
    let east_bucket = jetstream::new(east.clone()).create_key_value(config).await?;
    let old = Stream::named(&east, "KV_B");
    for key in ["untouched", "east", "west", "both", "purged"] {
        east_bucket.put(key, "common".into()).await?;
    }
    let new = Stream::standby(&west, "east", "KV_B", 1).await?;
    new.equals(&old).await?;

    // East's overwrites remove common messages that west still has, so the rejoin must fetch those again.
    sites.proxy().cut();
    let end = new.promote("east").await?["replication"]["last_seq"].as_u64().unwrap_or(0);
    let west_bucket = jetstream::new(west.clone()).get_key_value("B").await?;
    for key in ["east", "both", "only-east"] {
        east_bucket.put(key, "from east".into()).await?;
    }
    east_bucket.purge("purged").await?;
    for key in ["west", "both"] {
        west_bucket.put(key, "from west".into()).await?;
    }
    let lost: Vec<_> = old.contents().await?.into_iter().filter(|message| message.seq > 5).collect();
    sites.proxy().heal();
    sites.wait_for_link().await?;
    old.replication_until("it is fenced", |state| state["role"] == "fenced").await?;

    let planned = old.api("LEVEE.SITE.REJOIN", json!({ "from": "west", "dry_run": true })).await?;
    assert_eq!(old.api("LEVEE.SITE.INFO", json!({})).await?["role"], "fenced");
    let rejoined = old.api("LEVEE.SITE.REJOIN", json!({ "from": "west" })).await?;
    for report in [&planned, &rejoined] {
        assert_eq!((&report["common_seq"], &report["diverged_messages"]), (&json!(5), &json!(4)), "{report}");
    }
    old.replication_until("it is a standby", |state| state["role"] == "standby" && state["seeding"] == false)
        .await?;

    assert_eq!(old.equals(&new).await?, [1, 2, 5, end + 1, end + 2]);
    let name = rejoined["diverged_stream"].as_str().unwrap_or_default();
    assert!(name.starts_with("KV_B_DIVERGED_"), "{rejoined}");
    assert_eq!(Stream::named(&east, name).holds(4).await?, lost);
    west_bucket.put("untouched", "later".into()).await?;
    assert_eq!(old.equals(&new).await?, [2, 5, end + 1, end + 2, end + 3]);
    let again = api(&east, "LEVEE.SITE.REJOIN.KV_B", &json!({ "from": "west" })).await?;
    assert_eq!(again["changed"], false, "{again}");
    Ok(())
}
