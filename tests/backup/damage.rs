//! Damaged parts, a full disk, and the package's timer.

use std::process::Stdio;

use anyhow::{Context as _, Result, ensure};
use async_nats::Client;
use levee_tests::client::api_ok;
use levee_tests::cluster::Cluster;
use levee_tests::disk::SmallDisk;
use levee_tests::program::Program;
use levee_tests::skip;
use serde_json::{Value, json};
use tokio::process::Command;

use crate::fixture::{Backups, PROBLEMS, Ran, create, fill, holds, now, publish, single, stream};

const SERVICE: &str = include_str!("../../deploy/debian/levee-backup.service");

/// Adds a mebibyte to a stream and makes a backup. Returns the segment that has those 16 messages.
pub(crate) async fn add_segment(client: &Client, backups: &Backups, subject: &str) -> Result<String> {
    let before = backups.below("parts/")?;
    fill(client, subject, 1).await?;
    backups.create().await?;
    let mut parts = backups.below("parts/")?.into_iter();
    Ok(parts.find(|(name, bytes)| *bytes > 1 << 19 && !before.contains_key(name)).context("no segment")?.0)
}

/// Runs the command of the timer's service, which keeps only what the rules always keep, and returns its exit code.
pub(crate) async fn timer(backups: &Backups) -> Result<Option<i32>> {
    let (_, rest) = SERVICE.split_once("ExecStart=/bin/sh -c '").context("no command")?;
    let script = rest.split('\'').next().unwrap_or_default().replace("\\\n", " ").replace("$$", "$");
    let mut command = Command::new("/bin/sh");
    command.args(["-c", &script.replace("/usr/bin/levee", r#""$LEVEE""#)]).env_clear().stdin(Stdio::null());
    command.env("LEVEE", Program::subject()?.path());
    command.envs([("LEVEE_BACKUP_KEEP", "1ms"), ("LEVEE_BACKUP_VERIFY_EVERY", "1d")]);
    Ok(Ran::of(backups.start(&mut command)?).await?.code)
}

pub(crate) async fn ids(backups: &Backups) -> Result<Vec<String>> {
    let listed = backups.run("list").await?.json;
    let ids = listed["backups"].as_array().into_iter().flatten().filter_map(|one| one["id"].as_str());
    Ok(ids.map(str::to_owned).collect())
}

pub(crate) async fn reports_damage(cluster: &Cluster) -> Result<bool> {
    Ok(cluster.node(0).monitoring("/problemz").await?.to_string().contains("backup_damaged"))
}

#[tokio::test]
async fn the_backup_after_a_verification_builds_on_no_part_that_was_damaged() -> Result<()> {
    let (_cluster, client, backups) = single().await?;
    create(&client, "S", json!({})).await?;
    fill(&client, "S.a", 1).await?;
    crate::fixture::take(&client, "S", true).await?;
    backups.create().await?;

    // A segment, and a list of consumers, whose name is that of its content.
    let mut parts = Vec::from_iter(backups.below("parts/")?);
    parts.sort_by_key(|(_, bytes)| *bytes);
    for (name, _) in &parts {
        backups.flip(name)?;
        let ran = backups.run("verify --all").await?;
        ensure!(ran.code == Some(PROBLEMS), "{ran:?}");
        backups.create().await?;
        backups.ok("verify").await?;
    }

    assert_eq!(backups.create().await?, 0, "the findings are settled");
    backups.ok("prune --keep-last 1").await?;
    ensure!(backups.below("damaged/")?.is_empty());
    stream(&client, "DELETE", "S", Value::Null).await?;
    backups.ok("restore").await?;
    holds(&client, "S", 16).await
}

#[tokio::test]
async fn a_damaged_part_leaves_no_unfinished_stream_and_the_rest_is_restored_on_request() -> Result<()> {
    let (_cluster, client, backups) = single().await?;
    create(&client, "S", json!({ "republish": { "src": "S.none", "dest": "FED.a" } })).await?;
    create(&client, "FED", json!({})).await?;
    create(&client, "OTHER", json!({})).await?;
    add_segment(&client, &backups, "FED.a").await?;
    let damaged = add_segment(&client, &backups, "FED.b").await?;
    add_segment(&client, &backups, "FED.c").await?;
    backups.flip(&damaged)?;
    backups.fails("restore --overwrite --skip-damaged", 1, "pass --yes").await?;
    holds(&client, "FED", 48).await?;
    for name in ["S", "FED", "OTHER"] {
        stream(&client, "DELETE", name, Value::Null).await?;
    }

    backups.fails("restore", PROBLEMS, "--skip-damaged restores the rest").await?;
    assert_eq!(api_ok(&client, "STREAM.NAMES", &json!({})).await?["streams"], json!(["OTHER"]));
    backups
        .fails(
            "restore --skip-damaged --no-gap",
            PROBLEMS,
            "16 damaged messages, with the sequences 17 to 32",
        )
        .await?;

    holds(&client, "FED", 32).await?;
    assert_eq!(publish(&client, "FED.d", "next", "next").await?["seq"], 49);
    assert_eq!(backups.ok("create --verify-every 1d").await?["streams"], 3);
    Ok(())
}

#[tokio::test]
async fn the_timer_reports_damage_until_it_has_made_an_intact_backup_and_keeps_the_last_one() -> Result<()> {
    let (cluster, client, backups) = single().await?;
    create(&client, "S", json!({})).await?;
    add_segment(&client, &backups, "S.a").await?;
    let intact = ids(&backups).await?.remove(0);
    backups.flip(&add_segment(&client, &backups, "S.b").await?)?;

    assert_eq!(timer(&backups).await?, Some(PROBLEMS));
    let kept = ids(&backups).await?;
    ensure!(reports_damage(&cluster).await? && kept.len() == 2 && kept[0] == intact, "{kept:?}");

    assert_eq!(timer(&backups).await?, Some(0));
    ensure!(!reports_damage(&cluster).await? && ids(&backups).await?.len() == 1);
    assert_eq!(backups.ok("create --verify-every 1d").await?["verified"], Value::Null);
    assert_eq!(backups.ok("create --verify-every 1ms").await?["verified"]["damage"], json!([]));
    Ok(())
}

#[tokio::test]
async fn the_timer_prunes_after_an_incomplete_backup_and_keeps_the_last_complete_one() -> Result<()> {
    let (cluster, client, mut backups) = single().await?;
    create(&client, "SECRET", json!({})).await?;
    backups.connect(&cluster, "a");
    for _ in 0..2 {
        backups.create().await?;
    }
    let complete = ids(&backups).await?.remove(1);
    backups.connect(&cluster, "narrow");

    for _ in 0..2 {
        assert_eq!(timer(&backups).await?, Some(PROBLEMS));
    }

    let kept = ids(&backups).await?;
    ensure!(kept.len() == 2 && kept[0] == complete, "{kept:?}");
    Ok(())
}

#[tokio::test]
async fn a_prune_makes_room_on_a_full_disk() -> Result<()> {
    let disk = match SmallDisk::mount(6) {
        Ok(disk) => disk,
        Err(why) => return skip::unprivileged("a_prune_makes_room_on_a_full_disk", &why.to_string()),
    };
    let (_cluster, client, backups) = single().await?;
    let url = disk.path().join("backups").display().to_string();
    create(&client, "S", json!({ "max_msgs": 16 })).await?;
    for _ in 0..3 {
        fill(&client, "S.a", 1).await?;
        backups.ok(&format!("create --to {url}")).await?;
    }
    disk.fill(0)?;
    backups.fails(&format!("create --to {url}"), 1, "its disk is full").await?;
    let planned = backups.ok(&format!("prune --keep-last 1 --dry-run --from {url}")).await?;

    let pruned = backups.ok(&format!("prune --keep-last 1 --from {url}")).await?;

    ensure!(pruned == planned && pruned["removed_bytes"].as_u64() > Some(2 << 20), "{pruned}, {planned}");
    backups.ok(&format!("create --verify-every 1d --to {url}")).await.map(drop)
}

#[tokio::test]
async fn a_restore_to_a_time_takes_damaged_messages_from_a_later_backup() -> Result<()> {
    for is_inherited in [false, true] {
        let (_cluster, client, backups) = single().await?;
        create(&client, "S", json!({})).await?;
        backups.flip(&add_segment(&client, &backups, "S.a").await?)?;
        publish(&client, "S.a", "good", "good").await?;
        let restore = format!("restore --overwrite --until {}", now(&client, "S").await?);
        publish(&client, "S.a", "bad", "bad").await?;
        if is_inherited {
            backups.create().await?;
        }
        backups.fails("verify", PROBLEMS, "damaged").await?;
        backups.create().await?;

        backups.ok(&restore).await?;

        holds(&client, "S", 17).await?;
    }
    Ok(())
}

#[tokio::test]
async fn a_later_backup_that_lacks_some_damaged_messages_is_used_only_on_request() -> Result<()> {
    let (_cluster, client, backups) = single().await?;
    create(&client, "S", json!({})).await?;
    backups.flip(&add_segment(&client, &backups, "S.a").await?)?;
    let restore = format!("restore --overwrite --yes --until {}", now(&client, "S").await?);
    stream(&client, "PURGE", "S", json!({ "seq": 4 })).await?;
    backups.ok("create --full").await?;

    backups.fails(&restore, PROBLEMS, "--skip-damaged restores the rest").await?;
    let lost = "3 damaged messages, with the sequences 1 to 3";
    backups.fails(&format!("{restore} --skip-damaged"), PROBLEMS, lost).await?;

    holds(&client, "S", 13).await
}

#[tokio::test]
async fn a_damaged_index_keeps_all_parts_and_the_last_intact_backup_but_no_other_expired_one() -> Result<()> {
    let (_cluster, client, backups) = single().await?;
    create(&client, "S", json!({})).await?;
    for _ in 0..2 {
        add_segment(&client, &backups, "S.a").await?;
    }
    let before = backups.below("parts/")?;
    add_segment(&client, &backups, "S.a").await?;
    let (all, parts) = (ids(&backups).await?, backups.below("parts/")?);
    parts.keys().filter(|name| !before.contains_key(*name)).try_for_each(|name| backups.flip(name))?;

    let pruned = backups.fails("prune --keep-last 1", PROBLEMS, "no part was deleted").await?;

    assert_eq!((&pruned["removed"], ids(&backups).await?), (&json!(all[..1]), all[1..].to_vec()));
    assert_eq!(backups.below("parts/")?, parts);
    Ok(())
}
