//! What a standby removes, and when: overwritten keys, and secure deletes.

use anyhow::{Result, ensure};
use levee_tests::files::files_containing;
use levee_tests::sites::{Plan, Sites};
use levee_tests::wait::{PATIENCE, wait_until};
use serde_json::json;

use crate::stream::Stream;

#[tokio::test]
async fn keys_keep_a_value_when_the_origin_is_lost_amid_overwrites() -> Result<()> {
    const KEYS: u64 = 100;
    let mut plan = Plan::new(1, 1);
    plan.site("east").remote("west").extra = "max_bandwidth: 1MB".into();
    let mut sites = Sites::with(plan).await?;
    sites.wait_for_link().await?;
    let east = sites.east.client().await?;
    let origin = Stream::origin(&east, "KV", json!({ "max_msgs_per_subject": 1, "discard": "new" })).await?;
    let standby = Stream::standby(&sites.west.client().await?, "east", "KV", 1).await?;
    for key in 1..=KEYS {
        origin.fill(&key.to_string(), [key]).await?;
    }
    standby.holds(KEYS).await?;

    // Twice, so that replacements are replaced before they are sent. The link then needs six seconds.
    sites.west.kill()?;
    for key in (1..=KEYS).chain(1..=KEYS) {
        east.publish(format!("KV.{key}"), vec![0; 60_000].into()).await?;
    }
    origin.info_until("it has them all", |info| info["state"]["last_seq"] == 3 * KEYS).await?;
    sites.west.restart().await?;
    standby.info_until("it has some", |info| info["state"]["last_seq"].as_u64() > Some(2 * KEYS)).await?;
    sites.east.kill()?;
    let promoted = standby.promote("east").await?;

    assert!(promoted["replication"]["last_seq"].as_u64() < Some(3 * KEYS), "the standby had caught up");
    let state = &standby.info().await?["state"];
    assert_eq!((&state["num_subjects"], &state["messages"]), (&json!(KEYS), &json!(KEYS)));
    Ok(())
}

#[tokio::test]
async fn a_secure_delete_reaches_a_standby_that_was_offline() -> Result<()> {
    const SECRET: &str = "Zq7#xW2!kV9$jH4%";
    let mut sites = Sites::linked(1, 1).await?;
    let origin = Stream::origin(&sites.east.client().await?, "O", json!({})).await?;
    let standby = Stream::standby(&sites.west.client().await?, "east", "O", 1).await?;
    for id in ["first", SECRET, "last"] {
        origin.publish("a", id).await?;
    }
    standby.holds(3).await?;
    sites.west.kill()?;
    let store = sites.west.cluster.node(0).store().to_owned();
    ensure!(!files_containing(&store, SECRET)?.is_empty(), "the search does not find the message");

    origin.api("STREAM.MSG.DELETE", json!({ "seq": 2 })).await?;
    sites.east.kill()?;
    sites.east.restart().await?;
    sites.west.restart().await?;

    assert_eq!(standby.equals(&origin).await?, [1, 3]);
    sites.west.logs("overwrote securely deleted messages").await?;
    wait_until("no file of the standby has the message", PATIENCE, async || {
        Ok(files_containing(&store, SECRET)?.is_empty().then_some(()))
    })
    .await
}
