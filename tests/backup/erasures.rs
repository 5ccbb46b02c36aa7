//! No restore brings erased messages back.

use std::process::Stdio;

use anyhow::{Context as _, Result, ensure};
use async_nats::Client;
use levee_tests::program::Program;
use levee_tests::tier::{Class, ObjectStore};
use serde_json::{Value, json};
use tokio::process::Command;

use crate::fixture::{Backups, Ran, bodies, create, fill, holds, now, publish, single, stream};
use crate::merge::merge;
use crate::removals::{purge, store, words};

async fn erase(backups: &Backups, subject: &str) -> Result<()> {
    erase_in(backups, "S", subject).await
}

async fn erase_in(backups: &Backups, name: &str, subject: &str) -> Result<()> {
    let mut command = Command::new(Program::subject()?.path());
    command.args(["erase", name, "--account", "A", "--subject", subject, "--yes"]).env_clear();
    let ran = Ran::of(backups.start(command.stdin(Stdio::null()))?).await?;
    ensure!(ran.code == Some(0), "{ran:?}");
    Ok(())
}

async fn backup(backups: &Backups) -> Result<String> {
    Ok(backups.ok("create").await?["id"].as_str().context("no id")?.to_owned())
}

fn format(backups: &Backups) -> Result<Value> {
    Ok(serde_json::from_slice::<Value>(&backups.store.read("levee-backup.json")?)?["format"].take())
}

/// Whether each backup is listed as holding erased messages.
async fn holding(backups: &Backups) -> Result<Vec<bool>> {
    let listed = backups.ok("list").await?;
    Ok(listed["backups"].as_array().into_iter().flatten().map(|one| one["holds_erased"] == true).collect())
}

#[tokio::test]
async fn no_restore_of_an_earlier_backup_has_them_even_without_the_stream_and_the_later_backup() -> Result<()>
{
    let (_cluster, client, backups) = single().await?;
    create(&client, "S", json!({})).await?;
    store(&client, "a1 b1").await?;
    let first = backup(&backups).await?;
    store(&client, "a2 b2").await?;
    let time = now(&client, "S").await?;
    backup(&backups).await?;
    erase(&backups, "S.a").await?;
    let reporting = backup(&backups).await?;
    backups.ok(&format!("prune --remove {reporting}")).await?;
    stream(&client, "DELETE", "S", Value::Null).await?;

    backups.ok(&format!("restore --stream S --as COPY --until {time}")).await?;
    assert_eq!(bodies(&client, "COPY").await?, ["b1", "b2"]);
    let report = backups.ok(&format!("restore --backup {first}")).await?;
    assert_eq!((words(&client).await?.as_str(), &report["plan"][0]["messages"]), ("b1", &json!(1)));
    ensure!(report["notices"].to_string().contains("because they were erased: 1"), "{report}");
    stream(&client, "DELETE", "S", Value::Null).await?;
    create(&client, "S", json!({})).await?;
    merge(&backups, "restore --merge --stream S --yes").await?;
    assert_eq!(words(&client).await?, "b1 b2");
    Ok(())
}

#[tokio::test]
async fn the_stream_keeps_them_out_before_any_backup_knows_and_passes_that_on_to_its_replacement()
-> Result<()> {
    let (_cluster, client, backups) = single().await?;
    create(&client, "S", json!({})).await?;
    store(&client, "a1 b1").await?;
    let first = backup(&backups).await?;
    purge(&client, json!({})).await?;
    erase(&backups, "S.a").await?;

    assert_eq!(merge(&backups, "restore --merge --stream S").await?, 1);
    backups.ok("restore --stream S --as COPY").await?;
    backups.ok("restore --stream S --overwrite").await?;
    assert_eq!([bodies(&client, "S").await?, bodies(&client, "COPY").await?], [["b1"]; 2]);

    backup(&backups).await?;
    stream(&client, "DELETE", "S", Value::Null).await?;
    backups.ok(&format!("restore --backup {first}")).await?;
    assert_eq!(words(&client).await?, "b1");
    Ok(())
}

#[tokio::test]
async fn later_messages_of_the_subject_are_restored_also_under_a_sequence_that_was_erased() -> Result<()> {
    let (_cluster, client, backups) = single().await?;
    create(&client, "S", json!({})).await?;
    store(&client, "b1").await?;
    let first = backup(&backups).await?;
    store(&client, "a1 a2").await?;
    erase(&backups, "S.a").await?;
    store(&client, "a3").await?;
    let second = backup(&backups).await?;
    backups.ok(&format!("restore --overwrite --no-gap --backup {first}")).await?;
    store(&client, "a4").await?;
    let third = backup(&backups).await?;

    for (id, expected) in [(second, "b1 a3"), (third, "b1 a4")] {
        backups.ok(&format!("restore --overwrite --yes --backup {id}")).await?;
        assert_eq!(words(&client).await?, expected);
    }
    Ok(())
}

#[tokio::test]
async fn the_repository_keeps_the_erasure_and_the_bytes_only_as_long_as_an_earlier_backup() -> Result<()> {
    let (_cluster, client, backups) = single().await?;
    create(&client, "S", json!({})).await?;
    store(&client, "b1").await?;
    fill(&client, "S.a", 1).await?;
    store(&client, "b2").await?;
    let stored = || Ok::<u64, anyhow::Error>(backups.below("parts/")?.values().sum());
    backup(&backups).await?;
    backup(&backups).await?;
    erase(&backups, "S.a").await?;
    assert_eq!(format(&backups)?, 1);

    backup(&backups).await?;
    assert_eq!((format(&backups)?, holding(&backups).await?), (json!(2), vec![true, true, false]));
    backups.ok("prune --keep-last 2").await?;
    assert_eq!((format(&backups)?, stored()? > 1 << 20), (json!(2), true));
    backups.ok("prune --keep-last 1").await?;
    assert_eq!((format(&backups)?, stored()? < 64 << 10), (json!(1), true));

    store(&client, "b3").await?;
    backup(&backups).await?;
    assert_eq!((format(&backups)?, holding(&backups).await?), (json!(1), vec![false, false]));
    backups.ok("verify --all").await?;
    backups.ok("restore --overwrite").await?;
    assert_eq!(words(&client).await?, "b1 b2 b3");
    Ok(())
}

#[tokio::test]
async fn a_damaged_record_of_erasures_is_collected_from_the_backups() -> Result<()> {
    let (_cluster, client, backups) = single().await?;
    create(&client, "S", json!({})).await?;
    store(&client, "a1 b1").await?;
    let first = backup(&backups).await?;
    erase(&backups, "S.a").await?;
    backup(&backups).await?;
    stream(&client, "DELETE", "S", Value::Null).await?;
    backups.flip("erasures")?;

    backups.ok(&format!("restore --backup {first}")).await?;

    assert_eq!(words(&client).await?, "b1");
    for is_damaged in [true, false] {
        assert_eq!(backups.at_terminal("create", "").await?.1.contains("erasures is damaged"), is_damaged);
    }
    Ok(())
}

async fn split(client: &Client) -> Result<()> {
    let config = json!({ "name": "S", "subjects": ["S.>"], "metadata": { "levee.partitions": "4" } });
    stream(client, "UPDATE", "S", config).await.map(drop)
}

#[tokio::test]
async fn a_stream_that_has_got_partitions_since_the_backup_keeps_them_out() -> Result<()> {
    let (_cluster, client, backups) = single().await?;
    create(&client, "S", json!({})).await?;
    store(&client, "a1 b1").await?;
    backup(&backups).await?;
    split(&client).await?;
    erase(&backups, "S.a").await?;

    backups.ok("restore --stream S --as COPY").await?;
    backups.ok("restore --stream S --overwrite --yes").await?;

    assert_eq!([bodies(&client, "S").await?, bodies(&client, "COPY").await?], [["b1"]; 2]);
    Ok(())
}

#[tokio::test]
async fn they_stay_out_of_the_partitions_that_a_restore_has_dropped_before_or_after_the_erasure() -> Result<()>
{
    for is_erased_first in [false, true] {
        let (_cluster, client, backups) = single().await?;
        create(&client, "S", json!({})).await?;
        store(&client, "b1").await?;
        let plain = backup(&backups).await?;
        split(&client).await?;
        for key in (0..20).flat_map(|key| [format!("S.a.{key}"), format!("S.b.{key}")]) {
            publish(&client, &key, &key, "x").await?;
        }
        let partitioned = backup(&backups).await?;
        if is_erased_first {
            erase(&backups, "S.a.*").await?;
        }
        backups.ok(&format!("restore --overwrite --yes --backup {plain}")).await?;
        if !is_erased_first {
            erase(&backups, "S.a.*").await?;
        }

        backups.ok(&format!("restore --stream S --as COPY --backup {partitioned}")).await?;
        backup(&backups).await?;
        stream(&client, "DELETE", "S", Value::Null).await?;
        backups.ok(&format!("restore --stream S --backup {partitioned}")).await?;

        for name in ["COPY", "S"] {
            assert_eq!(stream(&client, "INFO", name, Value::Null).await?["state"]["messages"], 21, "{name}");
        }
    }
    Ok(())
}

#[tokio::test]
async fn the_chunks_of_an_erased_objects_earlier_version_stay_out() -> Result<()> {
    let (_cluster, client, backups) = single().await?;
    let config = async_nats::jetstream::object_store::Config { bucket: "o".into(), ..Default::default() };
    let objects = async_nats::jetstream::new(client.clone()).create_object_store(config).await?;
    objects.put("ann", &mut &b"first"[..]).await?;
    objects.put("bob", &mut &b"stays"[..]).await?;
    let first = backup(&backups).await?;
    objects.put("ann", &mut &b"second"[..]).await?;
    erase_in(&backups, "OBJ_o", "$O.o.M.YW5u").await?;
    backup(&backups).await?;

    backups.ok(&format!("restore --overwrite --yes --backup {first}")).await?;

    holds(&client, "OBJ_o", 2).await?;
    assert_eq!(bodies(&client, "OBJ_o").await?[0], "stays");
    Ok(())
}

#[tokio::test]
async fn archived_objects_neither_bring_erased_messages_back_nor_keep_their_bytes() -> Result<()> {
    let (cluster, client, _) = single().await?;
    let backups = Backups::new(ObjectStore::imitation()?, &cluster);
    create(&client, "S", json!({})).await?;
    store(&client, "a1 b1").await?;
    let (first, parts) = (backup(&backups).await?, backups.below("parts/")?);
    parts.keys().try_for_each(|name| backups.store.set_class(name, Class::Archived))?;
    erase(&backups, "S.a").await?;
    backup(&backups).await?;
    parts.keys().try_for_each(|name| backups.store.set_class(name, Class::Restored))?;
    stream(&client, "DELETE", "S", Value::Null).await?;

    backups.store.set_class("erasures", Class::Archived)?;
    backups.fails(&format!("restore --backup {first}"), 1, "erasures").await?;
    backups.store.set_class("erasures", Class::Restored)?;
    backups.ok(&format!("restore --backup {first}")).await?;
    assert_eq!(words(&client).await?, "b1");

    parts.keys().try_for_each(|name| backups.store.set_class(name, Class::Archived))?;
    backups.ok("prune --keep-last 1").await?;
    ensure!(backups.below("parts/")?.keys().all(|name| !parts.contains_key(name)));
    Ok(())
}
