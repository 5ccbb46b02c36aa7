//! Stores that hold other files too, that restrict requests, or that are behind a proxy.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use anyhow::{Context as _, Result, ensure};
use levee_tests::tier::{ObjectStore, Request, object_lock, s3_error};
use serde_json::{Value, json};

use crate::fixture::{Backups, PROBLEMS, check, contents, create, fill, single, stream};

const HEX: &str = "0123456789abcdef0123456789abcdef";

#[tokio::test]
async fn other_objects_at_the_url_are_neither_deleted_nor_in_the_way() -> Result<()> {
    let (cluster, client, in_directory) = single().await?;
    let in_bucket = Backups::new(ObjectStore::imitation()?, &cluster);
    create(&client, "S", json!({})).await?;
    let (checkpoint, part) = (format!("progress/{HEX}"), format!("parts/01/{HEX}"));
    let files = [
        "progress/2026/report.txt",
        "locks/yarn.lock",
        "parts/inventory.csv",
        "parts/01/tab\tulated",
        "backups/twenty-characters-zZ",
        &checkpoint,
        &part,
    ];
    let keys = ["backups/", "locks/", "parts/", "parts/01/", "parts//a", "progress/../a"];

    for (backups, foreign) in [(&in_directory, files.to_vec()), (&in_bucket, [&files[..], &keys].concat())] {
        backups.store.write("levee-backup.json", b"my settings")?;
        backups.fails("create", 1, "that Levee has not written").await?;
        backups.store.delete("levee-backup.json")?;
        foreign.iter().try_for_each(|name| backups.store.write(name, b"mine"))?;
        fill(&client, "S.purged", 1).await?;
        backups.create().await?;
        stream(&client, "PURGE", "S", Value::Null).await?;
        backups.create().await?;
        backups.ok("list").await?;
        let like_a_backup = "backups/20200101T000000.000Z";
        backups.store.write(like_a_backup, b"mine")?;

        let pruned = backups.ok("prune --keep-last 1").await?;

        ensure!(pruned["removed_bytes"].as_u64() > Some(1 << 20), "{pruned}");
        ensure!(pruned["removed"].as_array().map(Vec::len) == Some(1), "{pruned}");
        backups.ok("verify").await?;
        for name in foreign.into_iter().chain([like_a_backup]) {
            ensure!(backups.store.read(name)? == b"mine", "{name} was changed");
        }
    }
    Ok(())
}

#[tokio::test]
async fn object_lock_and_credentials_that_may_not_delete_prevent_only_a_prune() -> Result<()> {
    let (cluster, client, _) = single().await?;
    let backups = Backups::new(ObjectStore::imitation()?, &cluster);
    let refused = Arc::new(Mutex::new(Vec::new()));
    let log = Arc::clone(&refused);
    backups.store.intercept(move |request| {
        if request.method != "DELETE" {
            return object_lock(request);
        }
        log.lock().unwrap_or_else(PoisonError::into_inner).push(request.name.to_owned());
        Some(s3_error(403, "AccessDenied", "no policy allows s3:DeleteObject"))
    })?;
    create(&client, "S", json!({})).await?;
    fill(&client, "S.a", 1).await?;
    let expected = contents(&client, "S").await?;

    for _ in 0..2 {
        let backup = backups.ok("create --full").await?;
        ensure!(backup["uploaded_bytes"].as_u64() > Some(1 << 20), "it used an old checkpoint: {backup}");
    }
    ensure!(backups.create().await? < 1 << 16);
    backups.ok("restore --overwrite --no-gap").await?;
    check(&client, "S", &expected).await?;
    backups.fails("prune --keep-last 1", 1, "AccessDenied: no policy allows s3:DeleteObject").await?;

    let mut refused = refused.lock().unwrap_or_else(PoisonError::into_inner).clone();
    refused.retain(|name| name.starts_with("backups/"));
    ensure!(refused.len() == BTreeSet::from_iter(&refused).len(), "a refusal was retried: {refused:?}");
    // A lock that is released by emptying it keeps no other machine out, and the first command that may delete removes it.
    let locks = backups.below("locks/")?;
    ensure!(locks.len() == 4 && locks.values().all(|bytes| *bytes < 64), "{locks:?}");
    backups.store.intercept(object_lock)?;
    backups.ok("prune --keep-last 1").await?;
    ensure!(backups.below("locks/")?.is_empty());
    backups.ok("verify --all").await.map(drop)
}

#[tokio::test]
async fn the_404_of_a_proxy_means_a_missing_object_only_if_the_store_is_behind_it() -> Result<()> {
    let (cluster, client, _) = single().await?;
    let backups = Backups::new(ObjectStore::imitation()?, &cluster);
    let not_found = || (404, "404 page not found".to_owned());
    create(&client, "S", json!({})).await?;

    // This store also refuses checksums, as some compatible ones do.
    backups.store.intercept(move |request| {
        let refusal = request.has_checksum.then(|| s3_error(501, "NotImplemented", "unknown header"));
        refusal.or_else(|| (request.method == "GET" && !request.exists).then(not_found))
    })?;
    backups.create().await?;
    let (part, _) = backups.below("parts/")?.pop_first().context("no part")?;
    backups.store.delete(&part)?;
    backups.fails("verify", PROBLEMS, "is missing").await?;

    backups.store.intercept(move |_| Some(not_found()))?;
    backups.fails("list", 1, "404 page not found").await.map(drop)
}

#[tokio::test]
async fn a_false_response_neither_damages_a_backup_nor_makes_it_look_damaged() -> Result<()> {
    let (cluster, client, _) = single().await?;
    let backups = Backups::new(ObjectStore::imitation()?, &cluster);
    // Gives the body with the status 200 to the requests of a method and a directory that have these numbers.
    let answer =
        |(method, directory): (&'static str, &'static str), numbers: [u64; 2], body: &'static str| {
            let count = AtomicU64::new(0);
            backups.store.intercept(move |request: &Request<'_>| {
                let is_meant = request.method == method && request.name.starts_with(directory);
                (is_meant && numbers.contains(&count.fetch_add(1, Ordering::Relaxed)))
                    .then(|| (200, body.to_owned()))
            })
        };
    let page = "<html>Back soon</html>";
    create(&client, "S", json!({})).await?;
    fill(&client, "S.a", 1).await?;

    answer(("PUT", "parts/"), [0, 2], page)?;
    backups.create().await?;
    answer(("LIST", "backups/"), [1, 2], "<ListBucketResult></ListBucketResult>")?;
    backups.fails("prune --keep-last 1", 1, "nothing was deleted").await?;
    answer(("GET", "parts/"), [0, 2], page)?;
    backups.ok("verify").await?;

    // The reason for a refusal is not hidden by that for the checksum.
    backups.store.intercept(|request| {
        let (status, code) =
            if request.has_checksum { (501, "NotImplemented") } else { (403, "QuotaExceeded") };
        (request.method == "PUT").then(|| s3_error(status, code, ""))
    })?;
    backups.fails("create", 1, "QuotaExceeded").await?;
    backups.store.intercept(|request| {
        let is_change = request.exists && matches!(request.method, "PUT" | "DELETE");
        is_change.then(|| s3_error(403, "RetentionPolicyNotMet", ""))
    })?;
    backups.fails("create", 1, "must allow overwrites").await.map(drop)
}
