//! Streams that republish into each other while their roles change, or space runs out.

use std::collections::BTreeSet;

use anyhow::Result;
use futures::future::try_join_all;
use levee_tests::client::{holders, lead};
use levee_tests::cluster::{Cluster, Setup};
use levee_tests::sites::Sites;
use levee_tests::wait::{PATIENCE, wait_until};
use serde_json::{Value, json};

use super::{Pair, STREAM_FENCED};
use crate::stream::{Stream, says};

pub(super) const UNCONFIRMED: u64 = 60037;
const REFUSED: u64 = 60038;

/// Republishes `<from>.in.>` to `<to>.copy.>`.
fn republishing(from: &str, to: &str, replicas: usize) -> Value {
    json!({ "num_replicas": replicas, "republish": { "src": format!("{from}.in.>"), "dest": format!("{to}.copy.>") } })
}

async fn payloads(stream: &Stream, token: &str) -> Result<BTreeSet<Vec<u8>>> {
    let messages = stream.contents().await?.into_iter();
    Ok(messages
        .filter(|message| message.subject.split('.').nth(1) == Some(token))
        .map(|message| message.payload.to_vec())
        .collect())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_switchover_of_a_cycle_under_load_loses_no_copy() -> Result<()> {
    let sites = Sites::linked(3, 1).await?;
    let (a, b) = (
        Pair::new(&sites, "A", republishing("A", "B", 3)).await?,
        Pair::new(&sites, "B", republishing("B", "A", 3)).await?,
    );
    for (pair, node) in [&a, &b].into_iter().zip(holders(&a.east.client, "A").await?) {
        lead(&pair.east.client, &pair.east.name, &node).await?;
    }
    let publish_until_fenced = async |(publisher, stream): (usize, &Stream)| {
        for number in 0.. {
            let ack = stream.try_publish("in.x", &format!("{publisher}-{number}")).await?;
            if ack["error"]["err_code"] == STREAM_FENCED {
                break;
            }
            assert!(ack.get("error").is_none_or(|error| error["err_code"] == REFUSED), "{ack}");
        }
        anyhow::Ok(())
    };
    let publishers = [&a.east, &b.east].into_iter().cycle().take(16).enumerate().map(publish_until_fenced);
    let fence = async {
        a.east.info_until("it is busy", |info| info["state"]["messages"].as_u64() > Some(100)).await?;
        a.fence().await?;
        b.fence().await
    };

    tokio::try_join!(try_join_all(publishers), fence)?;
    a.take_over().await?;
    b.take_over().await?;

    assert_eq!(payloads(&a.west, "in").await?, payloads(&b.west, "copy").await?);
    assert_eq!(payloads(&b.west, "in").await?, payloads(&a.west, "copy").await?);
    Ok(())
}

#[tokio::test]
async fn a_message_is_not_stored_while_the_destination_of_its_copy_is_fenced_or_a_standby() -> Result<()> {
    let sites = Sites::linked(1, 1).await?;
    let (a, b) =
        (Pair::new(&sites, "A", republishing("A", "B", 1)).await?, Pair::new(&sites, "B", json!({})).await?);
    let is_refused = async |stream: &Stream, why: &str| {
        let error = stream.try_publish("in.x", "refused").await?["error"].take();
        assert!(error["err_code"] == REFUSED && says(&error, "'B'") && says(&error, why), "{error}");
        anyhow::Ok(())
    };

    b.fence().await?;
    is_refused(&a.east, "fenced").await?;
    assert_eq!(a.east.try_publish("other", "not republished").await?["seq"], 1);

    a.fence().await?;
    a.take_over().await?;
    b.west
        .info_until("it knows its origin's subjects", |info| {
            info["config"]["metadata"].to_string().contains("B.>")
        })
        .await?;
    is_refused(&a.west, "standby").await?;

    b.take_over().await?;
    assert_eq!(a.west.try_publish("in.x", "copied").await?["seq"], 2);
    assert_eq!(b.west.contents().await?.len(), 1);
    Ok(())
}

#[tokio::test]
async fn the_retry_of_a_message_whose_copy_was_refused_republishes_it() -> Result<()> {
    let sites = Sites::linked(1, 1).await?;
    let b = Pair::new(&sites, "B", json!({})).await?;
    let a = Stream::origin(&b.east.client, "A", republishing("A", "B", 1)).await?;
    // As after a promotion in the other site, A is not told.
    b.send_fence(false).await?;

    assert_eq!(a.try_publish("in.x", "1").await?["error"]["err_code"], UNCONFIRMED);
    assert_eq!(a.try_publish("in.x", "2").await?["error"]["err_code"], REFUSED);

    b.east.promote("west").await?;
    assert_eq!(a.publish("in.x", "1").await?["duplicate"], true);
    assert_eq!(b.east.contents().await?.len(), 1);
    Ok(())
}

#[tokio::test]
async fn a_copy_that_finds_no_space_fails_its_publish_until_there_is_space() -> Result<()> {
    let mut cluster = Cluster::with(Setup { started: 0, ..Setup::default() }).await?;
    cluster.reword(0, &[("max_mem: 512MB", "max_mem: 64KB")])?;
    cluster.start(0)?;
    cluster.ready().await?;
    let client = cluster.any_client().await?;
    let b = Stream::origin(&client, "B", json!({ "storage": "memory" })).await?;
    let a = Stream::origin(&client, "A", republishing("A", "B", 1)).await?;
    let id = |number: u64| format!("{number:02000}");
    let mut number = 0;

    let refusal = wait_until("a publish fails", PATIENCE, async || {
        number += 1;
        Ok(a.try_publish("in.x", &id(number)).await?.get("error").cloned())
    })
    .await?;

    assert_eq!(refusal["err_code"], UNCONFIRMED, "{refusal}");
    assert_eq!(b.api("STREAM.PURGE", json!({})).await?["purged"], number - 1);
    assert_eq!(a.publish("in.x", &id(number)).await?["duplicate"], true);
    assert_eq!(b.contents().await?.len(), 1);
    Ok(())
}

#[tokio::test]
async fn a_stream_that_stays_in_its_site_may_republish_to_the_subjects_of_a_standby() -> Result<()> {
    let sites = Sites::linked(1, 1).await?;
    let b = Pair::new(&sites, "B", json!({})).await?;
    let knows_subjects = |info: &Value| info["config"]["metadata"].to_string().contains("B.>");
    b.west.info_until("it knows its origin's subjects", knows_subjects).await?;
    let a = Stream::origin(&b.west.client, "A", republishing("A", "B", 1)).await?;

    assert_eq!(a.try_publish("in.x", "1").await?["seq"], 1);
    Ok(())
}
