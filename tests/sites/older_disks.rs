//! East changes between two copies of its store. Its standbys, backups and readers notice that, whatever messages remain.

use std::process::Command;

use anyhow::{Result, ensure};
use levee_tests::sites::Sites;
use serde_json::{Value, json};

use crate::names::{backup, protected, run};
use crate::stream::{Stream, remote, says};

const RESTORE: &str = "restore --stream O --overwrite --yes --from";

async fn copy_store(sites: &mut Sites) -> Result<()> {
    let store = sites.east.cluster.node(0).store().to_owned();
    sites.east.kill()?;
    ensure!(Command::new("cp").arg("-a").arg(&store).arg(store.with_extension("other")).status()?.success());
    sites.east.restart().await
}

async fn swap_stores(sites: &mut Sites) -> Result<()> {
    let store = sites.east.cluster.node(0).store().to_owned();
    let [other, moved] = ["other", "moved"].map(|name| store.with_extension(name));
    sites.east.kill()?;
    for (from, to) in [(&store, &moved), (&other, &store), (&moved, &other)] {
        std::fs::rename(from, to)?;
    }
    sites.east.restart().await
}

async fn purge(stream: &Stream, token: &str) -> Result<()> {
    stream.api("STREAM.PURGE", json!({ "filter": format!("{}.{token}", stream.name) })).await.map(drop)
}

/// Waits until a stream has exactly the messages with these numbers.
async fn has(stream: &Stream, numbers: &[u64]) -> Result<()> {
    let messages = stream.holds(numbers.len() as u64).await?;
    let found: Vec<_> =
        messages.iter().map(|one| String::from_utf8_lossy(&one.payload).into_owned()).collect();
    let expected: Vec<_> = numbers.iter().map(u64::to_string).collect();
    ensure!(found == expected, "{} has {found:?} instead of {expected:?}", stream.name);
    Ok(())
}

/// A stream of east with two messages, and a stream of west that has sourced them.
async fn sourced(sites: &Sites, name: &str, fields: Value) -> Result<(Stream, Stream)> {
    let origin = Stream::origin(&sites.east.client().await?, name, fields).await?;
    // The duplicate window must not hide a repeat.
    let fields = json!({ "sources": [remote("east", name, json!({}))], "duplicate_window": 100_000_000 });
    let source = Stream::create(&sites.west.client().await?, &format!("OF_{name}"), fields).await?;
    origin.fill("a", 1..=2).await?;
    source.holds(2).await?;
    Ok((origin, source))
}

#[tokio::test]
async fn a_standby_keeps_the_messages_whose_sequences_its_origin_has_reused_and_purged() -> Result<()> {
    let mut sites = Sites::linked(1, 1).await?;
    let pairs = [protected(&sites, "O").await?, protected(&sites, "NOT_RESTORED").await?];
    copy_store(&mut sites).await?;
    for (east, west) in &pairs {
        east.fill("lost", 3..=4).await?;
        west.holds(4).await?;
    }
    sites.west.kill()?;
    swap_stores(&mut sites).await?;
    for (east, _) in &pairs {
        east.fill("new", 13..=15).await?;
        purge(east, "new").await?;
    }
    backup(&sites, &sites.east, "create --to").await?;
    backup(&sites, &sites.east, RESTORE).await?;

    sites.west.restart().await?;

    for (_, west) in &pairs {
        west.info_until("it stops", |info| says(&info["mirror"]["error"], "has diverged")).await?;
    }
    run(&sites.west, "site rejoin --from east --all --yes").await?;
    for (east, west) in &pairs {
        west.equals(east).await?;
        has(&Stream::named(&west.client, &format!("{}_DIVERGED_1", west.name)), &[3, 4]).await?;
    }
    Ok(())
}

#[tokio::test]
async fn the_former_disk_keeps_its_messages_when_it_rejoins_the_older_disks_successor() -> Result<()> {
    let mut sites = Sites::linked(1, 1).await?;
    let (east, west) = protected(&sites, "O").await?;
    sites.west.kill()?;
    copy_store(&mut sites).await?;
    east.fill("lost", 3..=4).await?;
    swap_stores(&mut sites).await?;
    east.fill("new", 13..=15).await?;
    sites.west.restart().await?;
    west.holds(5).await?;
    west.promote("east").await?;
    purge(&west, "new").await?;
    swap_stores(&mut sites).await?;
    east.replication_until("it is fenced", |state| state["role"] == "fenced").await?;

    run(&sites.east, "site rejoin --from west --all --yes").await?;

    has(&Stream::named(&east.client, "O_DIVERGED_1"), &[3, 4]).await
}

#[tokio::test]
async fn a_restore_counts_the_messages_whose_sequences_its_backup_has_purged() -> Result<()> {
    let mut sites = Sites::linked(1, 1).await?;
    let origin = Stream::origin(&sites.east.client().await?, "O", json!({})).await?;
    origin.fill("a", 1..=2).await?;
    copy_store(&mut sites).await?;
    origin.fill("lost", 3..=4).await?;
    purge(&origin, "lost").await?;
    backup(&sites, &sites.east, "create --to").await?;
    swap_stores(&mut sites).await?;
    origin.fill("new", 13..=14).await?;
    purge(&origin, "a").await?;

    let plan = backup(&sites, &sites.east, "restore --overwrite --dry-run --from").await?;

    ensure!(plan.contains("2 live messages") && plan.contains("some of its sequences"), "{plan}");
    Ok(())
}

#[tokio::test]
async fn readers_notice_that_the_former_disk_returns() -> Result<()> {
    let mut sites = Sites::linked(1, 1).await?;
    let queue = json!({ "retention": "workqueue" });
    let pairs = [sourced(&sites, "O", json!({})).await?, sourced(&sites, "QUEUE", queue).await?];
    copy_store(&mut sites).await?;
    for (origin, source) in &pairs {
        origin.fill("lost", [3]).await?;
        source.holds(3).await?;
    }
    sites.west.kill()?;
    for (origin, _) in &pairs {
        origin.fill("lost", 4..=6).await?;
    }
    swap_stores(&mut sites).await?;
    sites.west.restart().await?;
    for (origin, source) in &pairs {
        origin.fill("new", 13..=15).await?;
        source.holds(6).await?;
    }
    let mirror = Stream::mirror(&sites.west.client().await?, "east", "O", json!({})).await?;
    mirror.holds(5).await?;

    swap_stores(&mut sites).await?;

    for (_, source) in &pairs {
        has(source, &[1, 2, 3, 13, 14, 15, 4, 5, 6]).await?;
    }
    mirror.info_until("it stops", |info| says(&info["mirror"]["error"], "after 2 again")).await?;
    has(&mirror, &[1, 2, 13, 14, 15]).await
}

#[tokio::test]
async fn a_source_gets_the_lost_messages_once_from_a_backup() -> Result<()> {
    for is_created_again in [false, true] {
        let mut sites = Sites::linked(1, 1).await?;
        let (origin, source) = sourced(&sites, "O", json!({})).await?;
        sites.west.kill()?;
        copy_store(&mut sites).await?;
        origin.fill("lost", 3..=5).await?;
        backup(&sites, &sites.east, "create --to").await?;
        swap_stores(&mut sites).await?;
        sites.west.restart().await?;
        origin.fill("new", [13]).await?;
        source.holds(3).await?;
        if is_created_again {
            origin.api("STREAM.DELETE", Value::Null).await?;
            Stream::origin(&origin.client, "O", json!({})).await?;
        }
        origin.fill("new", [14]).await?;
        source.holds(4).await?;

        backup(&sites, &sites.east, RESTORE).await?;

        has(&source, &[1, 2, 13, 14, 3, 4, 5]).await?;
    }
    Ok(())
}

#[tokio::test]
async fn a_restored_source_notices_the_former_disk_after_many_terms() -> Result<()> {
    let mut sites = Sites::linked(1, 1).await?;
    let (origin, source) = sourced(&sites, "O", json!({})).await?;
    sites.west.kill()?;
    copy_store(&mut sites).await?;
    origin.fill("lost", 3..=4).await?;
    swap_stores(&mut sites).await?;
    for number in 11..=28 {
        origin.fill("new", [number]).await?;
        sites.east.kill()?;
        sites.east.restart().await?;
    }
    sites.west.restart().await?;
    source.holds(20).await?;
    sites.east.kill()?;
    backup(&sites, &sites.west, "create --to").await?;
    backup(&sites, &sites.west, "restore --overwrite --yes --from").await?;

    swap_stores(&mut sites).await?;

    has(&source, &(1..=2).chain(11..=28).chain(3..=4).collect::<Vec<_>>()).await
}

#[tokio::test]
async fn restarts_of_the_origin_during_an_outage_stop_no_standby() -> Result<()> {
    let mut sites = Sites::linked(1, 1).await?;
    let (east, west) = protected(&sites, "O").await?;
    sites.west.kill()?;
    for number in 3..=5 {
        sites.east.kill()?;
        sites.east.restart().await?;
        east.fill("a", [number]).await?;
    }

    sites.west.restart().await?;

    west.equals(&east).await?;
    assert_eq!(east.api("LEVEE.SITE.INFO", json!({})).await?["epoch"], 1);
    Ok(())
}
