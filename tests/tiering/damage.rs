//! `levee scrub` finds missing and corrupt objects, and `levee skip` gives up exactly their messages.

use anyhow::{Context as _, Result, ensure};
use levee_tests::tier::{Class, ObjectStore};
use levee_tests::wait::{PATIENCE, wait_until};
use serde_json::{Value, json};

use crate::fixture::{COUNT, Tiered};
use crate::manifest::run;

#[tokio::test]
async fn a_scrub_finds_missing_and_corrupt_objects_and_skip_removes_only_their_messages() -> Result<()> {
    let store = ObjectStore::directory()?;
    let tiered = Tiered::start(store, 1).await?;
    let (stream, store) = (tiered.filled("S").await?, &tiered.store);
    tiered.settled_objects(stream).await?;
    let mut objects = Vec::from_iter(store.objects()?);
    objects.sort_by_key(|(_, bytes)| *bytes);
    let (small, large) = (&objects.first().context("no object")?.0, &objects.last().context("no object")?.0);
    let expect = async |arguments: &[&str], status: i32, text: &str| {
        let (code, output) = run(&tiered.cluster, 0, arguments).await?;
        ensure!(code == status && output.contains(text), "{arguments:?} exited with {code}: {output}");
        Ok(output)
    };

    let good = store.read(small)?;
    store.delete(small)?;
    expect(&["scrub"], 3, "is missing from the object store").await?;
    stream.reports("see `levee skip`").await?;
    store.stop()?;
    expect(&["skip", "S", "--yes"], 1, "may still exist").await?;
    store.resume()?;
    store.write(small, &good)?;
    expect(&["skip", "S", "--yes"], 0, "is known to be lost").await?;

    store.delete(small)?;
    let mut flipped = store.read(large)?;
    flipped[3 << 19] ^= 1;
    store.write(large, &flipped)?;
    expect(&["scrub", "--tier"], 3, "frame 1 fails its checksum").await?;
    let skipped: Value = serde_json::from_str(&expect(&["skip", "S", "--yes", "--json"], 0, "lost").await?)?;

    let bounds = |range: &Value| Some(range["first"].as_u64()?..=range["last"].as_u64()?);
    let lost: Vec<_> = skipped["lost"].as_array().into_iter().flatten().filter_map(bounds).collect();
    ensure!(lost.len() == 2 && *lost[0].start() > 1 && lost[0].clone().count() < 500, "{skipped}");
    // The rewrite after a secure delete must not need the corrupt frame.
    stream.api("MSG.DELETE", json!({ "seq": 1 })).await?;
    ensure!(!tiered.settled_objects(stream).await?.contains(large));
    stream.check_replay((2..=COUNT).filter(|seq| lost.iter().all(|range| !range.contains(seq)))).await?;
    // One more pass may still report the resolved problem.
    wait_until("a scrub finds nothing", PATIENCE, async || {
        expect(&["scrub", "--tier"], 0, "No corruption found").await.map(|_| Some(()))
    })
    .await
}

#[tokio::test]
async fn an_archived_object_is_reported_before_a_client_needs_it_and_is_never_given_up() -> Result<()> {
    let mut tiered = Tiered::start(ObjectStore::imitation()?, 1).await?;
    let stream = tiered.filled("S").await?;
    let name = tiered.settled_objects(stream).await?.remove(0);
    tiered.store.set_class(&name, Class::Archived)?;

    let (code, output) = run(&tiered.cluster, 0, &["scrub"]).await?;
    ensure!(code != 0 && output.contains("InvalidObjectState"), "{code}: {output}");
    // A new leader compares the listing with its manifest.
    tiered.cluster.kill(0)?;
    tiered.restart(0).await?;
    tiered.stream("S").reports("InvalidObjectState").await?;
    let (_, output) = run(&tiered.cluster, 0, &["skip", "S", "--yes"]).await?;
    ensure!(output.contains("is known to be lost"), "{output}");

    tiered.store.set_class(&name, Class::Restored)?;
    wait_until("the report ends", PATIENCE, async || {
        Ok(tiered.stream("S").tier().await?["error"].as_str().is_none_or(str::is_empty).then_some(()))
    })
    .await?;
    tiered.stream("S").check_replay(1..=COUNT).await
}
