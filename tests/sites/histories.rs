//! Two histories of one stream are told apart: rival promotions, and an origin that goes back in time.

use std::cell::Cell;
use std::process::Command;
use std::time::Duration;

use anyhow::{Result, ensure};
use futures::future::try_join_all;
use levee_tests::client::{lead, replicas_current};
use levee_tests::sites::{Plan, Sites};
use levee_tests::wait::{PATIENCE, wait_until};
use levee_tests::{skip, tools};
use serde_json::{Value, json};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use crate::stream::{Stream, remote, says, sequences};

#[tokio::test]
async fn of_two_promotions_to_one_epoch_exactly_one_is_fenced() -> Result<()> {
    let sites = Sites::with(Plan::new(1, 1).proxied()).await?;
    sites.wait_for_link().await?;
    let origin = Stream::origin(&sites.east.client().await?, "O", json!({})).await?;
    let standby = Stream::standby(&sites.west.client().await?, "east", "O", 1).await?;
    let identity = standby.api("LEVEE.SITE.INFO", json!({})).await?["lineage"]["identity"].take();
    let fence = json!({ "site": "west", "identity": identity, "epoch": 1, "planned": true });
    origin.api("LEVEE.SITE.FENCE", fence).await?;

    sites.proxy().cut();
    assert_eq!(origin.promote("west").await?["replication"]["epoch"], 2);
    assert_eq!(standby.promote("east").await?["replication"]["epoch"], 2);
    sites.proxy().heal();

    origin.replication_until("the earlier promotion yields", |state| state["role"] == "fenced").await?;
    let is_settled = |state: &Value| state["unfenced_site"].is_null();
    assert_eq!(standby.replication_until("it has no rival", is_settled).await?["role"], "origin");
    let refusal =
        sites.east.levee(&["site", "promote", "--from", "west", "--all", "--yes"]).await?.failure()?;
    assert!(refusal.contains("west has taken it over"), "{refusal}");
    sites.east.levee(&["site", "rejoin", "--from", "west", "--all", "--yes"]).await?.success()?;
    standby.fill("a", [1]).await?;
    assert_eq!(origin.equals(&standby).await?, [1]);
    Ok(())
}

#[tokio::test]
async fn a_former_origin_acknowledges_nothing_while_a_rejoin_sets_it_aside() -> Result<()> {
    let sites = Sites::with(Plan::new(3, 1).proxied()).await?;
    sites.wait_for_link().await?;
    let (east, west) = (sites.east.cluster.clients().await?, sites.west.client().await?);
    let mut pairs = Vec::new();
    // Several streams, because a publish has to be under way at the right moment.
    for name in ["A", "B", "C", "D", "E", "F", "G", "H"] {
        let origin = Stream::origin(&east[0], name, json!({})).await?;
        pairs.push((origin, Stream::standby(&west, "east", name, 1).await?));
    }
    sites.proxy().cut();
    for (origin, standby) in &pairs {
        origin.fill("a", [1]).await?;
        standby.promote("east").await?;
    }
    sites.proxy().heal();
    sites.wait_for_link().await?;

    for (origin, _) in &pairs {
        origin.replication_until("it is fenced", |state| state["role"] == "fenced").await?;
        let has_rejoined = Cell::new(false);
        let publish = async |client| {
            while !has_rejoined.get() {
                // There are no responders once the stream is a standby.
                if let Ok(ack) = Stream::named(client, &origin.name).try_publish("a", "late").await {
                    ensure!(ack["error"].is_object(), "{ack}");
                }
            }
            Ok(())
        };
        let rejoin = async {
            let rejoined = origin.api("LEVEE.SITE.REJOIN", json!({ "from": "west" })).await;
            has_rejoined.set(true);
            rejoined
        };
        tokio::try_join!(try_join_all(east.iter().cycle().take(24).map(publish)), rejoin)?;
    }
    Ok(())
}

#[tokio::test]
async fn a_standby_that_is_ahead_of_a_recovered_origin_stops_until_it_rejoins() -> Result<()> {
    let mut sites = Sites::linked(3, 1).await?;
    let east = sites.east.client().await?;
    let origin = Stream::origin(&east, "O", json!({ "num_replicas": 3 })).await?;
    let standby = Stream::standby(&sites.west.client().await?, "east", "O", 1).await?;
    origin.fill("a", 1..=2).await?;
    replicas_current(&east, "O", 3).await?;
    sites.east.cluster.stop(2).await?;
    origin.fill("a", 3..=4).await?;
    standby.holds(4).await?;

    // The standby first sees the origin when that has passed it again.
    sites.west.kill()?;
    sites.east.kill()?;
    sites.east.cluster.start(2)?;
    wait_until("east is recovered", PATIENCE, async || {
        sites.east.levee(&["recover", "--no-gap", "--yes"]).await?.success().map(Some)
    })
    .await?;
    let origin = Stream::named(&sites.east.client().await?, "O");
    origin.fill("a", 13..=15).await?;
    sites.west.restart().await?;

    rejoins_after(&sites, &origin, &standby, 2).await
}

#[tokio::test]
async fn copies_notice_that_a_recovery_has_committed_the_log_of_a_deposed_leader() -> Result<()> {
    let mut plan = Plan::new(3, 1);
    // The leader must still append a message after its followers have stopped.
    plan.site("east").levee = "failure_timeout: \"2s\"".to_owned();
    let mut sites = Sites::with(plan).await?;
    sites.wait_for_link().await?;
    let origin =
        Stream::origin(&sites.east.cluster.client(0).await?, "O", json!({ "num_replicas": 3 })).await?;
    let standby = Stream::standby(&sites.west.client().await?, "east", "O", 1).await?;
    let mirror_of = async |name: &str, filter: &str| {
        let mirror = remote("east", "O", json!({ "filter_subject": filter }));
        Stream::create(&standby.client, name, json!({ "mirror": mirror })).await
    };
    let (intact, diverged) = (mirror_of("A", "O.a").await?, mirror_of("B", "O.b").await?);
    lead(&origin.client, "O", "n1").await?;
    origin.fill("a", 1..=2).await?;
    [1, 2].into_iter().try_for_each(|follower| sites.east.cluster.pause(follower))?;
    assert!(origin.try_publish("a", "uncommitted").await?["error"].is_object());
    sites.east.kill()?;
    [1, 2].into_iter().try_for_each(|follower| sites.east.cluster.start(follower))?;
    let successor = Stream::named(&sites.east.client().await?, "O");
    successor.fill("b", [3]).await?;
    successor.fill("c", [4]).await?;
    standby.holds(4).await?;
    diverged.holds(1).await?;

    sites.east.kill()?;
    sites.east.cluster.start(0)?;
    wait_until("east is recovered", PATIENCE, async || {
        sites.east.levee(&["recover", "--no-gap", "--yes"]).await?.success().map(Some)
    })
    .await?;
    sites.wait_for_link().await?;
    sites.west.levee(&["site", "rejoin", "--from", "east", "--all", "--yes"]).await?.success()?;

    assert_eq!(standby.equals(&origin).await?, [1, 2, 3]);
    assert_eq!(sequences(&intact.holds(3).await?), [1, 2, 3]);
    diverged.info_until("it stops", |info| says(&info["mirror"]["error"], "would skip new messages")).await?;
    assert_eq!(sequences(&Stream::named(&standby.client, "O_DIVERGED_1").holds(2).await?), [3, 4]);
    Ok(())
}

#[tokio::test]
async fn a_schedule_that_is_due_at_a_recovery_fires_in_the_new_epoch() -> Result<()> {
    let mut sites = Sites::linked(3, 1).await?;
    let east = sites.east.client().await?;
    // Many streams, because the schedule races with the start of the epoch.
    let names: Vec<String> = (0..16).map(|number| format!("S{number}")).collect();
    let create = async |name: &String| {
        let stream =
            Stream::origin(&east, name, json!({ "num_replicas": 3, "allow_msg_schedules": true })).await?;
        stream.put_consumer("idle", json!({})).await?;
        let mut headers = async_nats::HeaderMap::new();
        headers.insert("Nats-Schedule", "@every 1s");
        headers.insert("Nats-Schedule-Target", format!("{name}.fired"));
        east.request_with_headers(format!("{name}.timer"), headers, "".into()).await?;
        replicas_current(&east, name, 3).await
    };
    try_join_all(names.iter().map(create)).await?;

    sites.east.kill()?;
    let killed = OffsetDateTime::now_utc();
    // All schedules fall due.
    tokio::time::sleep(Duration::from_secs(1)).await;
    sites.east.cluster.start(2)?;
    wait_until("east is recovered", PATIENCE, async || {
        sites.east.levee(&["recover", "--yes"]).await?.success().map(Some)
    })
    .await?;

    let east = sites.east.client().await?;
    for stream in names.iter().map(|name| Stream::named(&east, name)) {
        let state = stream.replication_until("it has a new epoch", |state| state["epoch"] == 2).await?;
        let seq = &state["lineage"]["promotions"][0]["after_seq"];
        let last = stream.api("STREAM.MSG.GET", json!({ "seq": seq })).await?;
        let stored = OffsetDateTime::parse(last["message"]["time"].as_str().unwrap_or_default(), &Rfc3339)?;
        assert!(stored < killed, "the old epoch of {} ends with a new message: {last}", stream.name);
    }
    Ok(())
}

#[tokio::test]
async fn a_mirror_that_is_ahead_of_a_recovered_queue_stops_and_the_queue_keeps_the_new_messages() -> Result<()>
{
    let mut sites = Sites::linked(3, 1).await?;
    let (east, west) = (sites.east.client().await?, sites.west.client().await?);
    let queue = Stream::origin(&east, "Q", json!({ "num_replicas": 3, "retention": "workqueue" })).await?;
    let idle = Stream::origin(&east, "IDLE", json!({ "num_replicas": 3 })).await?;
    let ahead = Stream::mirror(&west, "east", "Q", json!({})).await?;
    let level = Stream::mirror(&west, "east", "IDLE", json!({})).await?;
    for (origin, mirror) in [(&queue, &ahead), (&idle, &level)] {
        origin.fill("a", 1..=2).await?;
        mirror.holds(2).await?;
        replicas_current(&east, &origin.name, 3).await?;
    }
    sites.east.cluster.stop(2).await?;
    queue.fill("a", 3..=4).await?;
    ahead.holds(4).await?;

    sites.west.kill()?;
    sites.east.kill()?;
    sites.east.cluster.start(2)?;
    wait_until("east is recovered", PATIENCE, async || {
        sites.east.levee(&["recover", "--no-gap", "--yes"]).await?.success().map(Some)
    })
    .await?;
    let east = sites.east.client().await?;
    let (queue, idle) = (Stream::named(&east, "Q"), Stream::named(&east, "IDLE"));
    queue.fill("a", 13..=15).await?;
    idle.fill("a", [13]).await?;
    sites.west.restart().await?;

    let has_stopped = |info: &Value| info["mirror"]["error"].to_string().contains("after 2 again");
    assert_eq!(ahead.info_until("it stops", has_stopped).await?["state"]["last_seq"], 4);
    assert_eq!(level.equals(&idle).await?, [1, 2, 3]);
    ahead.api("STREAM.DELETE", json!({})).await?;
    queue.info_until("its reader has left", |info| info["state"]["consumer_count"] == 0).await?;
    let copy = Stream::mirror(&west, "east", "Q", json!({})).await?;
    assert_eq!(sequences(&copy.holds(3).await?), [3, 4, 5]);
    Ok(())
}

#[tokio::test]
async fn a_standby_notices_that_its_origin_runs_on_an_older_copy_of_its_store() -> Result<()> {
    let mut sites = Sites::linked(1, 1).await?;
    let origin = Stream::origin(&sites.east.client().await?, "O", json!({})).await?;
    let standby = Stream::standby(&sites.west.client().await?, "east", "O", 1).await?;
    origin.fill("a", 1..=2).await?;
    let store = sites.east.cluster.node(0).store().to_owned();
    let older = store.with_extension("older");
    sites.east.cluster.stop(0).await?;
    ensure!(Command::new("cp").arg("-a").arg(&store).arg(&older).status()?.success());
    sites.east.restart().await?;
    origin.fill("a", 3..=4).await?;
    standby.holds(4).await?;

    sites.west.kill()?;
    sites.east.kill()?;
    std::fs::remove_dir_all(&store)?;
    std::fs::rename(&older, &store)?;
    sites.east.restart().await?;
    origin.fill("a", 13..=15).await?;
    sites.west.restart().await?;

    rejoins_after(&sites, &origin, &standby, 2).await
}

#[tokio::test]
async fn a_stream_from_a_backup_never_accepts_writes_beside_the_site_that_took_over() -> Result<()> {
    let sites = Sites::with(Plan::new(1, 1).proxied()).await?;
    sites.wait_for_link().await?;
    let origin = Stream::origin(&sites.east.client().await?, "O", json!({})).await?;
    let standby = Stream::standby(&sites.west.client().await?, "east", "O", 1).await?;
    origin.fill("a", 1..=2).await?;
    standby.holds(2).await?;
    let [key, url] = ["key", "backups"].map(|name| sites.east.cluster.dir().join(name).display().to_string());
    std::fs::write(&key, "the key of this test, which is long enough")?;
    let restore = ["backup", "restore", "--from", &url, "--key-file", &key, "--overwrite", "--yes"];
    sites.east.levee(&["backup", "create", "--to", &url, "--key-file", &key]).await?.success()?;

    sites.proxy().cut();
    standby.promote("east").await?;
    sites.east.levee(&restore).await?.success()?;
    sites.proxy().heal();

    origin.replication_until("the restored stream yields", |state| state["role"] == "fenced").await?;
    let refused = sites.east.levee(&restore).await?;
    ensure!(refused.code == Some(3) && refused.stdout.contains("its origin is in site west"), "{refused:?}");
    assert_eq!(origin.api("LEVEE.SITE.INFO", json!({})).await?["role"], "fenced");
    standby.fill("a", [3]).await
}

/// The standby has four messages and the origin five, which are known to be the same up to `common_seq`.
async fn rejoins_after(sites: &Sites, origin: &Stream, standby: &Stream, common_seq: u64) -> Result<()> {
    let cause = format!("diverged from its origin after sequence {common_seq}");
    let info = standby.info_until("it has stopped", |info| says(&info["mirror"]["error"], &cause)).await?;
    assert_eq!(info["state"]["last_seq"], 4);
    assert_eq!(origin.api("LEVEE.SITE.INFO", json!({})).await?["epoch"], 2);

    sites.west.levee(&["site", "rejoin", "--from", "east", "--all", "--yes"]).await?.success()?;

    assert_eq!(standby.equals(origin).await?, [1, 2, 3, 4, 5]);
    let diverged = Stream::named(&standby.client, "O_DIVERGED_1").holds(4 - common_seq).await?;
    assert_eq!(sequences(&diverged), Vec::from_iter(common_seq + 1..=4));
    Ok(())
}

#[tokio::test]
async fn a_restored_origin_is_followed_or_fenced_as_the_operator_decides() -> Result<()> {
    if tools::nats_cli().is_none() {
        return skip::missing(
            "a_restored_origin_is_followed_or_fenced_as_the_operator_decides",
            "there is no `nats`",
        );
    }
    let sites = Sites::linked(1, 1).await?;
    let (east, west) = (sites.east.client().await?, sites.west.client().await?);
    let mut pairs = Vec::new();
    for name in ["EAST", "WEST"] {
        let origin = Stream::origin(&east, name, json!({})).await?;
        let standby = Stream::standby(&west, "east", name, 1).await?;
        origin.fill("a", 1..=2).await?;
        let backup = sites.east.cluster.dir().join(name).display().to_string();
        sites.east.nats(&["stream", "backup", name, &backup, "--no-progress"]).await?.success()?;
        origin.fill("a", 3..=4).await?;
        standby.holds(4).await?;
        origin.api("STREAM.DELETE", Value::Null).await?;
        sites.east.nats(&["stream", "restore", &backup, "--no-progress"]).await?.success()?;
        origin.fill("a", 13..=15).await?;
        standby.info_until("it has stopped", |info| says(&info["mirror"]["error"], "restored")).await?;
        pairs.push((origin, standby));
    }

    sites.west.levee(&["site", "rejoin", "--from", "east", "--stream", "EAST", "--yes"]).await?.success()?;
    assert_eq!(pairs[0].1.equals(&pairs[0].0).await?, [1, 2, 3, 4, 5]);
    Stream::named(&west, "EAST_DIVERGED_1").holds(4).await?;

    pairs[1].1.promote("east").await?;
    pairs[1].0.replication_until("it is fenced", |state| state["role"] == "fenced").await?;
    sites.east.levee(&["site", "rejoin", "--from", "west", "--stream", "WEST", "--yes"]).await?.success()?;
    assert_eq!(pairs[1].0.equals(&pairs[1].1).await?, [1, 2, 3, 4]);
    Stream::named(&east, "WEST_DIVERGED_1").holds(5).await.map(drop)
}
