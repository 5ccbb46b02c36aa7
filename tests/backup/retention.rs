//! Buckets that archive, withhold, lock or keep objects.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::{Context as _, Result, ensure};
use async_nats::Client;
use levee_tests::cluster::Cluster;
use levee_tests::tier::{Class, ObjectStore, object_lock, s3_error};
use serde_json::{Value, json};

use crate::damage::{add_segment, ids, reports_damage, timer};
use crate::fixture::{
    Backups, PROBLEMS, bodies, check, contents, create, fill, holds, login, now, single, stream, take,
};

/// A server with the stream `S`, and a bucket for its backups.
async fn bucket() -> Result<(Cluster, Client, Backups)> {
    let (cluster, client, _) = single().await?;
    let backups = Backups::new(ObjectStore::imitation()?, &cluster);
    create(&client, "S", json!({})).await?;
    Ok((cluster, client, backups))
}

/// Refuses to return the objects whose names begin with `prefix`.
fn deny(backups: &Backups, prefix: &str) -> Result<()> {
    let prefix = prefix.to_owned();
    backups.store.intercept(move |request| {
        (request.method == "GET" && request.name.starts_with(&prefix))
            .then(|| s3_error(403, "AccessDenied", ""))
    })
}

#[tokio::test]
async fn no_backup_builds_on_an_archived_part_and_a_prune_deletes_it() -> Result<()> {
    for class in [Class::Archived, Class::Restored] {
        let (cluster, client, backups) = bucket().await?;
        let archived = add_segment(&client, &backups, "S.a").await?;
        add_segment(&client, &backups, "S.b").await?;
        backups.store.set_class(&archived, class)?;
        backups.fails("list", PROBLEMS, "the bucket has archived it").await?;

        let backup = backups.ok("create").await?;

        ensure!(backup["warnings"].to_string().contains("can not be read"), "{backup}");
        backups.ok("verify").await?;
        let listed = backups.fails("list", PROBLEMS, &archived).await?;
        ensure!(listed["backups"][2]["id"] == backup["id"] && listed["backups"][2]["unreadable"].is_null());
        assert_eq!(backups.ok("prune --keep-last 3").await?["unreadable_parts"], 1);
        assert_eq!(timer(&backups).await?, Some(0));
        ensure!(!backups.below("parts/")?.contains_key(&archived) && !reports_damage(&cluster).await?);
        backups.ok("list").await?;
    }
    Ok(())
}

#[tokio::test]
async fn a_list_marks_the_backups_that_need_a_part_which_a_rule_has_expired() -> Result<()> {
    let (_cluster, client, backups) = bucket().await?;
    let expired = add_segment(&client, &backups, "S.a").await?;
    add_segment(&client, &backups, "S.b").await?;
    backups.ok("create --full").await?;
    backups.store.delete(&expired)?;

    let listed = backups.fails("list", PROBLEMS, "is missing").await?;

    assert_eq!([0, 1, 2].map(|at| listed["backups"][at]["unreadable"].is_null()), [false, false, true]);
    Ok(())
}

#[tokio::test]
async fn a_restore_names_an_archived_part_in_its_plan_and_uses_a_temporary_copy() -> Result<()> {
    let (_cluster, client, backups) = bucket().await?;
    create(&client, "OTHER", json!({})).await?;
    let archived = add_segment(&client, &backups, "S.a").await?;
    add_segment(&client, &backups, "S.b").await?;
    let expected = contents(&client, "S").await?;
    backups.store.set_class(&archived, Class::Archived)?;

    for words in ["verify", "restore --overwrite --dry-run", "restore --overwrite --delete-first --stream S"]
    {
        backups.fails(words, PROBLEMS, "restore it from the archive").await?;
    }
    check(&client, "S", &expected).await?;
    backups.fails("restore --stream S --as REST --skip-damaged", PROBLEMS, "sequences 1 to 16").await?;
    holds(&client, "REST", 16).await?;

    backups.store.set_class(&archived, Class::Restored)?;
    stream(&client, "DELETE", "S", Value::Null).await?;
    backups.ok("restore --stream S --no-gap").await?;
    check(&client, "S", &expected).await
}

#[tokio::test]
async fn no_backup_builds_on_a_part_of_any_kind_that_is_denied() -> Result<()> {
    let (_cluster, client, backups) = bucket().await?;
    fill(&client, "S.a", 1).await?;
    take(&client, "S", true).await?;
    backups.create().await?;
    let parts = backups.below("parts/")?;
    assert_eq!(parts.len(), 3, "a segment, a list of consumers and an index");

    for name in parts.into_keys() {
        // As with a file of another user, or an object under a disabled key, a new one of this name can be read.
        let is_replaced = AtomicU64::new(0);
        backups.store.intercept(move |request| {
            let puts = is_replaced
                .fetch_add(u64::from(request.method == "PUT" && request.name == name), Ordering::Relaxed);
            (request.method == "GET" && request.name == name && puts == 0)
                .then(|| s3_error(403, "AccessDenied", ""))
        })?;
        backups.create().await?;
        backups.ok("verify").await?;
    }
    Ok(())
}

#[tokio::test]
async fn a_refusal_of_everything_is_no_damage_and_a_finding_ends_with_its_cause() -> Result<()> {
    let (_cluster, client, backups) = bucket().await?;
    let part = add_segment(&client, &backups, "S.a").await?;
    let reads = AtomicU64::new(0);
    backups.store.intercept(move |request| {
        let has_expired =
            reads.fetch_add(u64::from(request.name.starts_with("parts/")), Ordering::Relaxed) > 0;
        (has_expired || request.name.starts_with("parts/")).then(|| s3_error(403, "ExpiredToken", ""))
    })?;
    backups.fails("verify", 1, "ExpiredToken").await?;
    ensure!(backups.below("damaged/")?.is_empty());

    deny(&backups, &part)?;
    backups.fails("verify", PROBLEMS, "AccessDenied").await?;
    backups.fails("list", PROBLEMS, &part).await?;
    backups.store.intercept(|_| None)?;
    backups.ok("verify").await?;

    backups.ok("list").await?;
    assert_eq!(backups.create().await?, 0);
    Ok(())
}

#[tokio::test]
async fn the_status_warns_while_no_backup_can_be_read() -> Result<()> {
    let (cluster, client, backups) = bucket().await?;
    add_segment(&client, &backups, "S.a").await?;
    deny(&backups, "parts/")?;

    backups.fails("create", 1, "which it has just accepted").await?;

    ensure!(reports_damage(&cluster).await? && ids(&backups).await?.len() == 1);
    backups.store.intercept(|_| None)?;
    backups.create().await?;
    ensure!(!reports_damage(&cluster).await?);
    backups.ok("verify").await.map(drop)
}

#[tokio::test]
async fn a_backup_downloads_no_segment_to_check_it() -> Result<()> {
    let (_cluster, client, backups) = bucket().await?;
    for _ in 0..3 {
        add_segment(&client, &backups, "S.a").await?;
    }
    let counts = Arc::new([AtomicU64::new(0), AtomicU64::new(0)]);
    let counted = Arc::clone(&counts);
    backups.store.intercept(move |request| {
        let is_read = request.method == "GET" && request.name.starts_with("parts/");
        counted[usize::from(request.has_range)].fetch_add(u64::from(is_read), Ordering::Relaxed);
        None
    })?;

    assert_eq!(backups.create().await?, 0);

    // The index whole. The first bytes of the segments, of the index, and of the oldest part for its lock.
    assert_eq!(counts.each_ref().map(|count| count.load(Ordering::Relaxed)), [1, 5]);
    Ok(())
}

#[tokio::test]
async fn a_prune_reports_an_archived_object_that_may_not_be_a_part_and_deletes_the_rest() -> Result<()> {
    let (_cluster, client, backups) = bucket().await?;
    let purged = add_segment(&client, &backups, "S.a").await?;
    stream(&client, "PURGE", "S", Value::Null).await?;
    backups.create().await?;
    let foreign = "parts/01/0123456789abcdef0123456789abcdef";
    backups.store.write(foreign, b"of another program")?;
    backups.store.set_class(foreign, Class::Archived)?;

    let pruned = backups.fails("prune --keep-last 1", PROBLEMS, "left").await?;

    assert_eq!(pruned["left"], json!([foreign]));
    let objects = backups.store.objects()?;
    ensure!(!objects.contains_key(&purged) && objects.contains_key(foreign));
    Ok(())
}

#[tokio::test]
async fn a_prune_deletes_no_part_of_a_backup_whose_manifest_is_denied() -> Result<()> {
    let (_cluster, client, backups) = bucket().await?;
    add_segment(&client, &backups, "S.a").await?;
    backups.ok("create --full").await?;
    let first = ids(&backups).await?.remove(0);
    deny(&backups, &format!("backups/{first}"))?;

    backups.fails("prune --keep-last 1", PROBLEMS, "no part was deleted").await?;

    backups.store.intercept(|_| None)?;
    assert_eq!(backups.ok("verify --all").await?.as_array().map(Vec::len), Some(2));
    deny(&backups, &format!("backups/{first}"))?;
    assert_eq!(backups.ok(&format!("prune --remove {first}")).await?["removed_parts"], 2);
    Ok(())
}

/// Makes a backup, and returns its id and the name of its manifest.
async fn back_up(backups: &Backups) -> Result<(String, String)> {
    let id = backups.ok("create").await?["id"].as_str().context("no id")?.to_owned();
    let manifest = format!("backups/{id}");
    Ok((id, manifest))
}

/// Runs a command that must refuse, name the manifest, and say how to go on without it.
async fn refuses(backups: &Backups, words: &str, manifest: &str) -> Result<()> {
    let ran = backups.run(words).await?;
    let explains = ran.errors.contains(manifest) && ran.errors.contains("with --backup");
    ensure!(ran.code == Some(1) && explains, "{words}: {ran:?}");
    Ok(())
}

#[tokio::test]
async fn no_restore_chooses_a_backup_while_that_of_a_lost_cluster_is_unreadable() -> Result<()> {
    let (_lost, client, mut backups) = bucket().await?;
    create(&client, "GONE", json!({})).await?;
    fill(&client, "S.a", 1).await?;
    let (old, manifest) = back_up(&backups).await?;
    let until = format!("restore --overwrite --until {}", now(&client, "S").await?);
    let (cluster, client, _) = single().await?;
    backups.connect(&cluster, "sys");
    create(&client, "S", json!({})).await?;
    let (new, _) = back_up(&backups).await?;
    let all_refuse = async || {
        for words in ["restore", "restore --stream GONE", "restore --merge --stream S", until.as_str()] {
            refuses(&backups, words, &manifest).await?;
        }
        backups.fails("verify --all", PROBLEMS, &manifest).await?;
        backups.ok(&format!("restore --overwrite --dry-run --backup {new}")).await.map(drop)
    };

    deny(&backups, &manifest)?;
    all_refuse().await?;
    backups.store.intercept(|_| None)?;
    backups.flip(&manifest)?;
    all_refuse().await?;
    backups.flip(&manifest)?;
    backups.store.set_class(&manifest, Class::Archived)?;
    all_refuse().await?;
    backups.fails("restore", 1, "restore it from the archive").await?;

    backups.store.set_class(&manifest, Class::Restored)?;
    for words in ["restore", "restore --merge --stream S"] {
        backups.fails(words, 1, "is of a new cluster").await?;
    }
    backups.ok(&format!("restore --overwrite --yes --backup {old}")).await?;
    holds(&client, "S", 16).await
}

#[tokio::test]
async fn a_restore_asks_for_a_backup_until_every_lost_stream_is_back_although_the_new_cluster_has_more()
-> Result<()> {
    let (_lost, client, mut backups) = single().await?;
    for name in ["READINGS", "INVOICES", "EMPTY"] {
        create(&client, name, json!({})).await?;
    }
    for subject in ["READINGS.a", "INVOICES.a", "INVOICES.b"] {
        client.request(subject, subject.into()).await?;
    }
    let (old, _) = back_up(&backups).await?;
    let (cluster, client, _) = single().await?;
    backups.connect(&cluster, "sys");
    for name in ["READINGS", "INVOICES"] {
        create(&client, name, json!({})).await?;
    }
    fill(&client, "READINGS.a", 1).await?;

    let (_, printed) = backups.at_terminal("create", "").await?;
    let new = ids(&backups).await?.pop().context("no backup")?;
    let lost = "2 in A/INVOICES, 1 in A/READINGS;";
    ensure!(printed.contains(lost) && printed.contains(&format!("--backup {old}")), "{printed}");
    for text in [lost, &format!("--backup {old}"), &format!("--backup {new}")] {
        backups.fails("restore --overwrite --yes", 1, text).await?;
    }
    backups.ok(&format!("restore --overwrite --dry-run --backup {new}")).await?;

    backups.ok(&format!("restore --overwrite --stream INVOICES --backup {old}")).await?;
    back_up(&backups).await?;
    backups.fails("restore --overwrite", 1, &format!("{old}: 1 in A/READINGS;")).await?;
    backups.ok("restore --overwrite --stream INVOICES").await?;
    backups.ok(&format!("prune --remove {old}")).await?;
    backups.ok("restore --overwrite").await?;
    assert_eq!(bodies(&client, "INVOICES").await?, ["INVOICES.a", "INVOICES.b"]);
    holds(&client, "READINGS", 16).await
}

#[tokio::test]
async fn a_restore_names_each_of_two_lost_clusters_and_no_stream_that_was_deleted_after_its_restore()
-> Result<()> {
    let (_lost, client, mut backups) = single().await?;
    for name in ["COMMON", "INVOICES"] {
        create(&client, name, json!({})).await?;
    }
    client.request("INVOICES.a", "first".into()).await?;
    let (first, _) = back_up(&backups).await?;
    let (cluster, client, _) = single().await?;
    backups.connect(&cluster, "sys");
    for name in ["COMMON", "READINGS"] {
        create(&client, name, json!({})).await?;
    }
    client.request("READINGS.a", "second".into()).await?;
    let (second, _) = back_up(&backups).await?;
    let (cluster, client, _) = single().await?;
    backups.connect(&cluster, "sys");
    create(&client, "COMMON", json!({})).await?;
    back_up(&backups).await?;

    for text in [format!("{first}: 1 in A/INVOICES;"), format!("{second}: 1 in A/READINGS;")] {
        backups.fails("restore --overwrite --yes", 1, &text).await?;
    }

    for lost in [first, second] {
        backups.ok(&format!("restore --overwrite --yes --backup {lost}")).await?;
    }
    back_up(&backups).await?;
    stream(&client, "DELETE", "INVOICES", Value::Null).await?;
    back_up(&backups).await?;
    backups.ok("restore --overwrite --yes").await?;
    assert_eq!(bodies(&client, "READINGS").await?, ["second"]);
    Ok(())
}

#[tokio::test]
async fn a_restore_to_a_time_after_the_loss_of_a_cluster_asks_for_a_backup() -> Result<()> {
    let (_lost, client, mut backups) = bucket().await?;
    fill(&client, "S.a", 1).await?;
    create(&client, "GONE", json!({})).await?;
    let (old, _) = back_up(&backups).await?;
    let restore = |time| format!("restore --overwrite --dry-run --until {time}");
    let before_loss = restore(now(&client, "S").await?);
    let (cluster, client, _) = single().await?;
    backups.connect(&cluster, "sys");
    create(&client, "S", json!({})).await?;
    let before_its_first_backup = restore(now(&client, "S").await?);
    back_up(&backups).await?;
    let after_its_first_backup = restore(now(&client, "S").await?);
    let (latest, _) = back_up(&backups).await?;

    let choice = format!("--backup {latest}");
    for until in [before_its_first_backup, after_its_first_backup] {
        for text in ["is of a new cluster", old.as_str(), choice.as_str()] {
            backups.fails(&until, 1, text).await?;
        }
        backups.ok(&format!("{until} {choice}")).await?;
        backups.fails(&format!("{until} {choice} --stream GONE"), 1, "has no stream GONE").await?;
    }

    backups.ok(&format!("{before_loss} --stream GONE")).await.map(drop)
}

#[tokio::test]
async fn an_unreadable_manifest_stops_only_the_restores_that_it_could_change() -> Result<()> {
    let (_cluster, client, backups) = bucket().await?;
    create(&client, "GONE", json!({})).await?;
    back_up(&backups).await?;
    let until = format!("restore --overwrite --dry-run --until {}", now(&client, "S").await?);
    stream(&client, "DELETE", "GONE", Value::Null).await?;
    let (after_time, _) = back_up(&backups).await?;
    let (_, middle) = back_up(&backups).await?;
    let (_, latest) = back_up(&backups).await?;

    deny(&backups, &latest)?;
    refuses(&backups, "restore --overwrite", &latest).await?;
    backups.fails("verify", PROBLEMS, &latest).await?;

    deny(&backups, &middle)?;
    backups.ok("restore --overwrite --dry-run").await?;
    // The backup after the time lacks a stream, so a later one may stand in.
    refuses(&backups, &until, &middle).await?;
    let ran = backups.run(&format!("{until} --backup {after_time}")).await?;
    ensure!(ran.json["plan"].to_string().contains("GONE"), "{ran:?}");
    Ok(())
}

#[tokio::test]
async fn a_prune_keeps_an_archived_backup_while_no_other_is_intact() -> Result<()> {
    let (_cluster, client, backups) = bucket().await?;
    let archived = add_segment(&client, &backups, "S.a").await?;
    backups.store.set_class(&archived, Class::Archived)?;
    backups.flip(&add_segment(&client, &backups, "S.b").await?)?;
    backups.fails("verify", PROBLEMS, "damaged").await?;

    assert_eq!(backups.ok("prune --keep-last 1").await?["removed"], json!([]));

    backups.create().await?;
    backups.ok("prune --keep-last 1").await?;
    assert_eq!(ids(&backups).await?.len(), 1);
    Ok(())
}

#[tokio::test]
async fn a_prune_keeps_the_backup_of_a_lost_cluster_that_the_new_one_has_outgrown() -> Result<()> {
    let (_lost, client, mut backups) = bucket().await?;
    client.request("S.a", "old".into()).await?;
    let (old, _) = back_up(&backups).await?;
    let (cluster, client, _) = single().await?;
    backups.connect(&cluster, "sys");
    create(&client, "S", json!({})).await?;
    fill(&client, "S.a", 1).await?;
    let (new, _) = back_up(&backups).await?;

    backups.ok("prune --keep-last 1").await?;
    assert_eq!(ids(&backups).await?, [old.clone(), new]);

    backups.ok(&format!("restore --overwrite --yes --backup {old}")).await?;
    let (restored, _) = back_up(&backups).await?;
    backups.ok("prune --keep-last 1").await?;
    assert_eq!(ids(&backups).await?, [restored]);
    Ok(())
}

#[tokio::test]
async fn a_prune_keeps_the_backup_of_a_lost_stream_that_a_later_backup_could_not_read() -> Result<()> {
    let (lost, client, mut backups) = single().await?;
    backups.connect(&lost, "a");
    create(&client, "SECRET", json!({})).await?;
    client.request("SECRET.a", "old".into()).await?;
    let (old, _) = back_up(&backups).await?;
    let (cluster, client, _) = single().await?;
    create(&client, "SECRET", json!({})).await?;
    backups.connect(&cluster, "narrow");
    backups.fails("create", PROBLEMS, "lacks a permission").await?;
    backups.connect(&cluster, "a");
    let (new, _) = back_up(&backups).await?;

    backups.ok("prune --keep-last 1").await?;

    backups.fails("restore --overwrite --yes", 1, "1 in A/SECRET;").await?;
    assert_eq!(ids(&backups).await?, [old, new]);
    Ok(())
}

#[tokio::test]
async fn a_prune_keeps_the_backup_of_a_lost_stream_that_was_restored_to_an_earlier_state() -> Result<()> {
    let (_lost, client, mut backups) = bucket().await?;
    client.request("S.a", "first".into()).await?;
    let (earlier, _) = back_up(&backups).await?;
    client.request("S.a", "second".into()).await?;
    let (last, _) = back_up(&backups).await?;
    let (cluster, _, _) = single().await?;
    backups.connect(&cluster, "sys");
    backups.ok(&format!("restore --yes --backup {earlier}")).await?;
    let (new, _) = back_up(&backups).await?;

    backups.ok("prune --keep-last 1").await?;

    assert_eq!(ids(&backups).await?, [last, new]);
    Ok(())
}

#[tokio::test]
async fn a_prune_keeps_the_backup_of_a_replacement_after_the_first_cluster_has_returned() -> Result<()> {
    let (first, _, mut backups) = bucket().await?;
    back_up(&backups).await?;
    let (second, client, _) = single().await?;
    backups.connect(&second, "sys");
    create(&client, "S", json!({})).await?;
    client.request("S.a", "meanwhile".into()).await?;
    let (meanwhile, _) = back_up(&backups).await?;
    backups.connect(&first, "sys");
    let (latest, _) = back_up(&backups).await?;

    backups.ok("prune --keep-last 1").await?;

    assert_eq!(ids(&backups).await?, [meanwhile, latest]);
    Ok(())
}

#[tokio::test]
async fn a_user_whose_account_is_still_lost_is_asked_for_a_backup() -> Result<()> {
    let (lost, client, mut backups) = single().await?;
    for client in [client, login(&lost, "b").await?] {
        create(&client, "S", json!({})).await?;
        client.request("S.a", "old".into()).await?;
    }
    back_up(&backups).await?;
    let (cluster, _, _) = single().await?;
    backups.connect(&cluster, "sys");
    backups.ok("restore --yes --account A").await?;
    back_up(&backups).await?;

    backups.connect(&cluster, "b");

    backups.fails("restore --yes", 1, "1 in B/S;").await.map(drop)
}

#[tokio::test]
async fn a_prune_keeps_an_intact_backup_of_each_lost_cluster() -> Result<()> {
    let (_lost, client, mut backups) = bucket().await?;
    add_segment(&client, &backups, "S.a").await?;
    backups.flip(&add_segment(&client, &backups, "S.b").await?)?;
    backups.fails("verify", PROBLEMS, "damaged").await?;
    for messages in [3, 0] {
        let (cluster, client, _) = single().await?;
        backups.connect(&cluster, "sys");
        create(&client, "S", json!({})).await?;
        for _ in 0..messages {
            client.request("S.a", "new".into()).await?;
        }
        backups.create().await?;
    }
    let before = ids(&backups).await?;

    backups.ok("prune --keep-last 1").await?;

    assert_eq!(ids(&backups).await?, before[before.len() - 4..]);
    Ok(())
}

#[tokio::test]
async fn a_backup_says_how_long_the_bucket_protects_its_parts() -> Result<()> {
    let (_cluster, client, backups) = bucket().await?;
    let warns = async |words: &str, text: &str| {
        let backup = backups.ok(words).await?;
        ensure!(backup["warnings"].to_string().contains(text), "{backup}");
        Ok(())
    };
    let (past, future) = ("2020-01-01T00:00:00Z", "2200-01-01T00:00:00Z");
    let lock =
        |until: &str| backups.store.set_headers(&[&format!("x-amz-object-lock-retain-until-date: {until}")]);
    fill(&client, "S.a", 1).await?;
    assert_eq!(backups.ok("create").await?["warnings"], Value::Null);

    backups.store.intercept(object_lock)?;
    warns("create", "allow s3:GetObjectRetention").await?;
    lock(past)?;
    warns("create", "have no Object Lock").await?;
    backups.ok("create --full").await?;
    lock(future)?;
    fill(&client, "S.a", 1).await?;
    warns("create", &format!("Object Lock ended at {past}")).await?;
    let backup = backups.ok("create --full").await?;
    assert_eq!([&backup["locked_until"], &backup["warnings"]], [&json!(future), &Value::Null]);
    let sooner = "2100-01-01T00:00:00Z";
    lock(sooner)?;
    assert_eq!(backups.ok("create").await?["locked_until"], sooner);
    backups.store.set_headers(&[])?;
    warns("create", "the new objects of this backup have no Object Lock").await?;

    backups
        .store
        .set_headers(&[r#"x-amz-expiration: expiry-date="Fri, 21 Dec 2040 00:00:00 GMT", rule-id="old""#])?;
    warns("create --full", "deletes a part of this backup on Fri, 21 Dec 2040").await
}

#[tokio::test]
async fn a_prune_says_that_a_versioned_bucket_keeps_what_it_deletes() -> Result<()> {
    let (_cluster, client, backups) = bucket().await?;
    add_segment(&client, &backups, "S.a").await?;

    for (version, is_versioned) in [("null", false), ("3HL4kqtJ", true)] {
        backups.store.set_headers(&[&format!("x-amz-version-id: {version}")])?;
        backups.create().await?;

        let (code, text) = backups.at_terminal("prune --keep-last 1", "").await?;

        ensure!(code == Some(0) && text.contains("noncurrent versions") == is_versioned, "{text}");
    }
    Ok(())
}
