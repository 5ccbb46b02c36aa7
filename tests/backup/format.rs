//! Backups of every released format stay restorable. Never change a stored one.

use std::path::PathBuf;

use anyhow::{Context as _, Result};
use levee_tests::client::{api_ok, read_all};
use levee_tests::tier::{Class, ObjectStore, files_below};
use serde_json::{Value, json};

use crate::fixture::{Backups, login, messages, publish, single, take};

/// Two backups of account `A`. `S` got `one` to `four` with those ids, and a consumer that acknowledged `one`. Before the
/// second backup, `two` was deleted. `KEYS` has 200 keys, of which every other one was overwritten by then. There is a bus
/// with a hook.
#[tokio::test]
async fn format_1_is_restored() -> Result<()> {
    let (cluster, client, backups) = single().await?;
    install("format-1", &backups)?;

    assert_eq!(backups.ok("verify --all").await?.as_array().map(Vec::len), Some(2));
    assert_eq!(backups.ok("restore").await?["resources"], 2);

    let restored = read_all(&client, "S").await?.into_iter().map(|one| json!([one.seq, one.id, one.body]));
    assert_eq!(
        Value::from_iter(restored),
        json!([[1, "one", "one"], [3, "three", "three"], [4, "four", "four"]])
    );
    assert_eq!(messages(&client, "S").await?[0]["time"], "2026-12-27T09:33:57.278077867Z");
    assert_eq!(take(&client, "S", true).await?, b"three");
    assert_eq!(publish(&client, "S.a", "two", "again").await?["duplicate"], true);
    let keys = read_all(&client, "KEYS").await?.into_iter().map(|one| one.seq);
    assert!(keys.eq((2..=200).step_by(2).chain(201..=300)));
    let resources = api_ok(&login(&cluster, "sys").await?, "LEVEE.BACKUP.RESOURCES.A", &json!({})).await?;
    assert!(resources.to_string().contains("the-secret-of-the-hook"), "{resources}");
    Ok(())
}

/// Two backups of account `A`, by release 0.8.0. `S` got `ann` and `bob` on `S.ann` and `S.bob`. Before the second backup,
/// `S.ann` was erased, and then got `later`.
#[tokio::test]
async fn format_2_is_restored_without_its_erased_messages() -> Result<()> {
    let (_cluster, client, backups) = single().await?;
    install("format-2", &backups)?;
    let bodies = async || -> Result<Value> {
        Ok(read_all(&client, "S").await?.into_iter().map(|one| json!([one.seq, one.body])).collect())
    };

    assert_eq!(backups.ok("verify --all").await?.as_array().map(Vec::len), Some(2));
    let listed = backups.ok("list").await?["backups"].take();
    assert_eq!([&listed[0]["holds_erased"], &listed[1]["holds_erased"]], [&json!(true), &Value::Null]);

    backups.ok(&format!("restore --backup {}", listed[0]["id"].as_str().context("no id")?)).await?;
    assert_eq!(bodies().await?, json!([[2, "bob"]]));
    backups.ok("restore --overwrite --yes").await?;
    assert_eq!(bodies().await?, json!([[2, "bob"], [3, "later"]]));
    Ok(())
}

#[tokio::test]
async fn a_prune_deletes_archived_parts_whose_names_have_no_signature() -> Result<()> {
    let (cluster, ..) = single().await?;
    let backups = Backups::new(ObjectStore::imitation()?, &cluster);
    install("format-1", &backups)?;
    // Only the first backup needs these.
    for name in ["parts/3f/3fb1a3e4bd22aa165b1180ac31e42d5c", "parts/4d/4dafd4abf790e6cb73ce59f8cbfb9877"] {
        backups.store.set_class(name, Class::Archived)?;
    }

    assert_eq!(backups.ok("prune --keep-last 1").await?["removed_parts"], 2);

    backups.ok("verify --all").await.map(drop)
}

fn install(format: &str, backups: &Backups) -> Result<()> {
    let stored: PathBuf = [env!("CARGO_MANIFEST_DIR"), "backup", format].iter().collect();
    for name in files_below(&stored).into_keys() {
        backups.store.write(&name, &std::fs::read(stored.join(&name))?)?;
    }
    Ok(())
}
