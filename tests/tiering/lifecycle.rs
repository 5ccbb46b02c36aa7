//! What is uploaded, and what removes objects.

use anyhow::{Context as _, Result, ensure};
use levee_tests::client::{api, holders, lead};
use levee_tests::sites::Output;
use levee_tests::tier::ObjectStore;
use levee_tests::wait::{PATIENCE, wait_until};
use serde_json::{Value, json};
use tokio::process::Command;

use crate::fixture::{COUNT, Tiered};

#[tokio::test]
async fn three_replicas_upload_each_message_once_and_each_can_serve_it() -> Result<()> {
    let Some(store) = ObjectStore::s3("three_replicas_upload_each_message_once")? else { return Ok(()) };
    let tiered = Tiered::start(store, 3).await?;

    let stream = tiered.filled("S").await?;

    let (objects, tier) = (tiered.settled_objects(stream).await?, stream.tier().await?);
    let number = |name: &str| tier[name].as_u64().with_context(|| format!("no {name} in {tier}"));
    ensure!(objects.len() >= 2 && number("object_bytes")? < number("remote_bytes")? * 11 / 10, "{tier}");
    ensure!(tiered.metric("levee_tier_uploaded_bytes_total").await? == number("object_bytes")?);
    for (series, field) in [
        ("levee_tier_", "local_bytes"),
        ("levee_tier_", "remote_bytes"),
        ("levee_stream_tier_", "remote_bytes"),
    ] {
        ensure!(tiered.metric(&format!("{series}{field}")).await? == number(field)?, "{series}{field}");
    }
    for node in holders(&tiered.client, "S").await? {
        lead(&tiered.client, "S", &node).await?;
        stream.check_replay(1..=COUNT).await.context(node)?;
    }
    Ok(())
}

#[tokio::test]
async fn secure_delete_retention_purge_and_deletion_remove_objects_from_s3() -> Result<()> {
    let Some(store) = ObjectStore::s3("removals_remove_objects_from_s3")? else { return Ok(()) };
    removals(&Tiered::start(store, 3).await?).await
}

#[tokio::test]
async fn secure_delete_retention_purge_and_deletion_remove_objects_from_a_directory() -> Result<()> {
    removals(&Tiered::start(ObjectStore::directory()?, 1).await?).await
}

#[tokio::test]
async fn an_erasure_rewrites_the_objects_that_still_have_purged_messages() -> Result<()> {
    let tiered = Tiered::start(ObjectStore::directory()?, 1).await?;
    let stream = tiered.filled("S").await?;
    let subject = stream.subject(5);
    stream.api("PURGE", json!({ "filter": subject })).await?;
    let purged = tiered.settled_objects(stream).await?;

    let mut command = Command::new(tiered.cluster.program().path());
    command.args(["erase", "S", "--subject", &subject, "--yes", "--server", &tiered.cluster.node(0).url()]);
    let receipt = Output::of(&mut command).await?.success()?;

    ensure!(receipt.contains("  rewritten in the object store"), "{receipt}");
    let erased = tiered.settled_objects(stream).await?;
    ensure!(erased.iter().all(|name| !purged.contains(name)), "{purged:?} became {erased:?}");
    stream.check_replay((1..=COUNT).filter(|seq| stream.subject(*seq) != subject)).await
}

async fn removals(tiered: &Tiered) -> Result<()> {
    let stream = tiered.filled("S").await?;
    let filled = tiered.settled_objects(stream).await?;

    stream.api("MSG.DELETE", json!({ "seq": 5 })).await?;
    let erased = tiered.settled_objects(stream).await.context("secure delete")?;
    let replaced = filled.iter().filter(|name| !erased.contains(name)).count();
    ensure!(replaced == 1 && erased.len() == filled.len(), "{filled:?} became {erased:?}");
    ensure!(api(&tiered.client, "STREAM.MSG.GET.S", &json!({ "seq": 5 })).await?["error"]["code"] == 404);
    stream.check_replay((1..=COUNT).filter(|seq| *seq != 5)).await?;

    stream.update("max_msgs", json!(200)).await?;
    let limited = tiered.settled_objects(stream).await.context("retention")?;
    ensure!((1..erased.len()).contains(&limited.len()), "{erased:?} became {limited:?}");
    stream.check_replay(COUNT - 199..=COUNT).await?;

    stream.api("PURGE", Value::Null).await?;
    ensure!(tiered.settled_objects(stream).await.context("purge")?.is_empty());

    stream.publish(COUNT + 1..=COUNT + 100).await?;
    stream.uploaded().await?;
    ensure!(!tiered.store.objects()?.is_empty());
    stream.api("DELETE", Value::Null).await?;
    wait_until("the deleted stream has no objects", PATIENCE, async || {
        Ok(tiered.store.objects()?.is_empty().then_some(()))
    })
    .await
}
