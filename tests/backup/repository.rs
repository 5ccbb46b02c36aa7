//! Keys, damage, locks, pruning and permissions.

use anyhow::{Context as _, Result, ensure};
use levee_tests::client::api;
use levee_tests::cluster::{Cluster, Setup};
use levee_tests::ports::Port;
use levee_tests::tier::ObjectStore;
use serde_json::{Value, json};

use crate::fixture::{
    ACCOUNTS, Backups, KEY, PROBLEMS, check, contents, create, fill, gateway, login, publish, single, stream,
};

#[tokio::test]
async fn a_wrong_key_and_each_damaged_object_are_named() -> Result<()> {
    let (_cluster, client, mut backups) = single().await?;
    create(&client, "S", json!({})).await?;
    publish(&client, "S.a", "1", "one").await?;
    crate::fixture::take(&client, "S", true).await?;
    backups.create().await?;
    let expected = contents(&client, "S").await?;

    backups.key = "another key, which is long enough too";
    for words in ["create", "list", "verify", "prune --keep-last 1", "restore"] {
        backups.fails(words, 1, "wrong key").await?;
    }
    backups.key = "short";
    backups.fails("create", 2, "at least 32").await?;
    backups.key = KEY;
    for name in backups.below("parts/")?.into_keys().chain(backups.below("backups/")?.into_keys()) {
        backups.flip(&name)?;
        backups.fails("verify", PROBLEMS, &name).await?;
        backups
            .fails("restore --overwrite", if name.starts_with("parts/") { PROBLEMS } else { 1 }, &name)
            .await?;
        backups.flip(&name)?;
    }
    check(&client, "S", &expected).await?;

    // The next backup does not build on what is gone.
    backups.below("parts/")?.keys().try_for_each(|name| backups.store.delete(name))?;
    backups.store.delete("levee-backup.json")?;
    backups.fails("verify", PROBLEMS, "is missing").await?;
    backups.create().await?;
    backups.ok("verify").await?;
    backups.store.write("levee-backup.json", br#"{"format":3}"#)?;
    backups.fails("restore", 1, "format 3").await.map(drop)
}

#[tokio::test]
async fn a_prune_keeps_what_kept_and_unfinished_backups_need_and_no_two_commands_write_at_once() -> Result<()>
{
    let (_cluster, client, backups) = single().await?;
    let size = || Ok::<u64, anyhow::Error>(backups.below("parts/")?.values().sum());
    create(&client, "S", json!({})).await?;
    for subject in ["S.purged", "S.kept"] {
        fill(&client, subject, 1).await?;
        backups.create().await?;
    }
    stream(&client, "PURGE", "S", json!({ "filter": "S.purged" })).await?;
    backups.create().await?;
    let expected = contents(&client, "S").await?;
    fill(&client, "S.later", 8).await?;

    let mut slow = backups.begin_slowly().await?;
    for words in ["create", "prune --keep-last 1"] {
        backups.fails(words, 1, "`levee backup create`").await?;
    }
    slow.kill().await?;
    let before = size()?;
    assert_eq!(backups.ok("prune --keep-within 1h --keep-last 1").await?["removed"], json!([]));
    ensure!(backups.ok("prune --keep-last 1 --dry-run").await?["removed"][1].is_string());
    assert_eq!(backups.below("backups/")?.len(), 3);
    let pruned = backups.ok("prune --keep-last 0").await?;

    ensure!(pruned["kept"].as_array().map(Vec::len) == Some(1) && size()? < before - (1 << 20), "{pruned}");
    ensure!(backups.create().await? < 15 << 19, "the killed backup's work was lost");
    backups.ok("verify --all").await?;
    let kept = pruned["kept"][0].as_str().context("no id")?;
    backups.ok(&format!("restore --overwrite --no-gap --backup {kept}")).await?;
    check(&client, "S", &expected).await?;

    backups.flip(&format!("backups/{kept}"))?;
    backups.fails("prune --keep-last 2", PROBLEMS, "no part was deleted").await?;
    backups.ok(&format!("prune --remove {kept}")).await?;
    backups.ok("verify --all").await.map(drop)
}

#[tokio::test]
async fn a_user_gets_only_what_it_may_read_and_is_told_what_was_left_out() -> Result<()> {
    let port = Port::take()?;
    let extra =
        format!("{ACCOUNTS}\nlevee {{ event_gateway {{ listen: \"127.0.0.1:{}\" }} }}", port.number());
    let cluster = Cluster::with(Setup { nodes: 1, extra, ..Setup::default() }).await?;
    let (client, mut backups) =
        (cluster.any_client().await?, Backups::new(ObjectStore::directory()?, &cluster));
    for name in ["OPEN", "SECRET"] {
        create(&client, name, json!({})).await?;
    }
    create(&login(&cluster, "b").await?, "OTHER", json!({})).await?;
    gateway(&client, "PUT", "/v1/buses/shop", json!({})).await?;
    backups.connect(&cluster, "narrow");

    let backup = backups.fails("create", PROBLEMS, "lacks a permission").await?;

    assert_eq!([&backup["accounts"], &backup["streams"]], [1, 2]);
    let left_out = backup["left_out"].as_array().context("no list")?;
    assert_eq!(left_out.iter().map(|one| &one["stream"]).collect::<Vec<_>>(), ["", "SECRET"]);
    backups.fails("verify", PROBLEMS, "SECRET").await?;
    backups.fails("restore --overwrite --stream OPEN --stream SECRET", 1, "no stream SECRET").await?;
    backups.ok("create --exclude A/SECRET --no-resources").await?;
    ensure!(cluster.node(0).metric("levee_backup_age_seconds").await.is_err(), "a tenant has set the metric");
    backups.connect(&cluster, "sys");
    backups.fails("create", 1, "use another URL").await?;
    // The system account has the requests of a backup there, and no others.
    let get =
        api(&login(&cluster, "sys").await?, "LEVEE.BACKUP.ACCOUNT.A.STREAM.PURGE.OPEN", &Value::Null).await?;
    assert_eq!(get["error"]["err_code"], 10003);
    Ok(())
}
