//! What a restore does to streams that exist, that it has begun, and that feed each other.

use anyhow::{Context as _, Result, ensure};
use async_nats::HeaderMap;
use levee_tests::client::{GAP_MIN, api, api_ok};
use levee_tests::cluster::{Cluster, Setup};
use levee_tests::tier::ObjectStore;
use levee_tests::wait::{PATIENCE, wait_until};
use serde_json::{Value, json};

use crate::fixture::{
    ACCOUNTS, Backups, PROBLEMS, Ran, bodies, check, contents, create, fill, holds, login, messages, publish,
    single, stream, take,
};

#[tokio::test]
async fn a_half_restored_stream_is_unusable_until_another_run_finishes_it() -> Result<()> {
    let (cluster, client, mut backups) = single().await?;
    create(&client, "S", json!({ "allow_direct": true })).await?;
    fill(&client, "S.early", 5).await?;
    backups.create().await?;
    fill(&client, "S.late", 1).await?;
    backups.create().await?;
    let expected = contents(&client, "S").await?;
    backups.fails("restore", PROBLEMS, "it exists already").await?;
    stream(&client, "DELETE", "S", Value::Null).await?;

    // The limit delays the second segment.
    let mut restoring = backups.spawn("restore --bandwidth 128KB")?;
    wait_until("a part of the messages is restored", PATIENCE, async || {
        Ok((stream(&client, "INFO", "S", Value::Null).await?["state"]["messages"].as_u64() > Some(0))
            .then_some(()))
    })
    .await?;
    restoring.kill().await?;

    let consumer = json!({ "stream_name": "S", "config": {} });
    for (endpoint, request) in [
        ("STREAM.MSG.GET.S", json!({ "seq": 1 })),
        ("CONSUMER.CREATE.S", consumer),
        ("STREAM.UPDATE.S", json!({ "name": "S", "subjects": ["S.>"] })),
        ("LEVEE.SITE.PROMOTE.S", json!({ "from": "$IMPORT" })),
    ] {
        assert_eq!(api(&client, endpoint, &request).await?["error"]["err_code"], 60106, "{endpoint}");
    }
    for subject in ["S.new", "$JS.API.DIRECT.GET.S"] {
        ensure!(client.request(subject, r#"{"seq":1}"#.into()).await.is_err(), "{subject} has a responder");
    }
    backups.ok("restore --no-gap").await?;
    check(&client, "S", &expected).await?;
    assert_eq!(backups.ok("restore").await?["streams"][0]["outcome"], "already_restored");
    let epochs = api_ok(&client, "LEVEE.SITE.INFO.S", &Value::Null).await?["lineage"]["promotions"].take();
    let mut epochs = epochs.as_array().context("no new epoch")?.iter().peekable();
    ensure!(
        epochs.peek().is_some()
            && epochs.all(|epoch| epoch["is_rollback"] == true && epoch["after_seq"] == 96)
    );

    // A partition that is filled stays unusable while another one is not.
    let mut split = json!({ "name": "P", "subjects": ["P.*"], "metadata": { "levee.partitions": "2" } });
    stream(&client, "CREATE", "P", split.clone()).await?;
    backups.create().await?;
    stream(&client, "DELETE", "P", Value::Null).await?;
    backups.connect(&cluster, "partial");
    backups.fails("restore --stream P", PROBLEMS, "it waits for stream P~1").await?;
    wait_until("the first partition is whole", PATIENCE, async || {
        let info = stream(&client, "INFO", "P~0", Value::Null).await?;
        Ok(info["config"]["metadata"]["levee.restoring"].is_null().then_some(()))
    })
    .await?;
    split["name"] = json!("P~0");
    assert_eq!(api(&client, "STREAM.UPDATE.P~0", &split).await?["error"]["err_code"], 60106);
    backups.connect(&cluster, "a");
    backups.ok("restore --stream P").await.map(drop)
}

#[tokio::test]
async fn a_source_that_names_its_own_domain_misses_nothing_that_left_its_queue_during_the_backup()
-> Result<()> {
    let setup = Setup { extra: ACCOUNTS.to_owned(), jetstream: "domain: hub".to_owned(), ..Setup::default() };
    let cluster = Cluster::with(setup).await?;
    let (client, backups) = (cluster.any_client().await?, Backups::new(ObjectStore::directory()?, &cluster));
    let source = json!({ "name": "JOBS", "external": { "api": "$JS.hub.API" } });
    create(&client, "JOBS", json!({ "retention": "workqueue" })).await?;
    create(&client, "ARCHIVE", json!({ "sources": [source] })).await?;
    create(&client, "BULK", json!({})).await?;
    fill(&client, "BULK.a", 1).await?;

    // A slow backup reads one stream after another, in the order of their names.
    let creating = backups.spawn("create --bandwidth 256KB")?;
    backups.has_checkpoint().await?;
    publish(&client, "JOBS.a", "1", "one").await?;
    holds(&client, "ARCHIVE", 1).await?;
    holds(&client, "JOBS", 0).await?;
    assert_eq!(Ran::of(creating).await?.code, Some(0));
    backups.ok("restore --overwrite --stream ARCHIVE --stream JOBS").await?;

    // On a very slow machine the job comes after the cut of its queue.
    if stream(&client, "INFO", "JOBS", Value::Null).await?["state"]["last_seq"] == 1 {
        holds(&client, "ARCHIVE", 1).await?;
    }
    Ok(())
}

#[tokio::test]
async fn a_restore_until_a_time_undoes_a_later_purge_and_a_copy_leaves_the_original_alone() -> Result<()> {
    let (_cluster, client, backups) = single().await?;
    create(&client, "S", json!({})).await?;
    create(&client, "ALL", json!({ "sources": [{ "name": "S" }] })).await?;
    publish(&client, "S.purged", "1", "one").await?;
    holds(&client, "ALL", 1).await?;
    take(&client, "S", true).await?;
    backups.create().await?;
    publish(&client, "S.kept", "2", "two").await?;
    holds(&client, "ALL", 2).await?;
    let time = messages(&client, "ALL").await?[1]["time"].as_str().context("no time")?.to_owned();
    stream(&client, "PURGE", "S", json!({ "filter": "S.purged" })).await?;
    publish(&client, "S.kept", "3", "three").await?;
    create(&client, "LATER", json!({})).await?;
    backups.create().await?;

    backups.ok(&format!("restore --until {time} --stream S --as COPY")).await?;
    assert_eq!(bodies(&client, "COPY").await?, ["one", "two"]);
    assert_eq!(bodies(&client, "S").await?, ["two", "three"]);
    assert_eq!(take(&client, "COPY", true).await?, b"two");

    backups.fails(&format!("restore --until {time} --stream LATER"), PROBLEMS, "did not exist").await?;
    backups.ok(&format!("restore --until {time} --overwrite")).await?;
    assert!(publish(&client, "S.kept", "4", "four").await?["seq"].as_u64() > Some(GAP_MIN));
    holds(&client, "ALL", 3).await?;
    assert_eq!(bodies(&client, "ALL").await?, ["one", "two", "four"]);
    Ok(())
}

#[tokio::test]
async fn a_restore_until_a_time_follows_the_history_that_the_stream_had_then() -> Result<()> {
    let (_cluster, client, backups) = single().await?;
    let store = async |body: &str| -> Result<String> {
        publish(&client, "S.a", body, body).await?;
        let stored = messages(&client, "S").await?;
        Ok(stored.last().and_then(|last| last["time"].as_str()).context("no time")?.to_owned())
    };
    create(&client, "S", json!({})).await?;
    store("first").await?;
    let oldest = backups.ok("create").await?["id"].as_str().context("no id")?.to_owned();
    stream(&client, "PURGE", "S", Value::Null).await?;
    let before_restore = store("abandoned").await?;
    backups.create().await?;
    // The history continues from the oldest backup, and not from the last one before it.
    backups.ok(&format!("restore --overwrite --backup {oldest}")).await?;
    let after_restore = store("second").await?;
    store("third").await?;
    stream(&client, "PURGE", "S", json!({ "seq": 2 })).await?;
    backups.create().await?;
    backups.ok(&format!("restore --overwrite --backup {oldest}")).await?;
    let after_both = store("another second").await?;
    stream(&client, "PURGE", "S", json!({ "seq": 2 })).await?;
    backups.create().await?;

    for (name, time, expected) in [
        ("A", &before_restore, &["abandoned"][..]),
        ("B", &after_restore, &["first", "second"]),
        ("C", &after_both, &["first", "another second"]),
    ] {
        let report = backups.ok(&format!("restore --until {time} --stream S --as {name}")).await?;
        assert_eq!(report["backup"], oldest, "{name}");
        assert_eq!(bodies(&client, name).await?, expected, "{name}");
    }
    // Without that backup, the later one has all that is left of the history.
    backups.store.delete(&format!("backups/{oldest}"))?;
    let report = backups.ok(&format!("restore --until {after_restore} --stream S --overwrite")).await?;
    ensure!(report["notices"].to_string().contains("no backup has an earlier state"), "{report}");
    assert_eq!(bodies(&client, "S").await?, ["second"]);
    Ok(())
}

#[tokio::test]
async fn mirrors_sources_republishing_and_schedules_neither_repeat_nor_skip() -> Result<()> {
    let (_cluster, client, backups) = single().await?;
    create(&client, "S", json!({ "republish": { "src": "S.>", "dest": "AUDIT.>" } })).await?;
    create(&client, "AUDIT", json!({})).await?;
    create(&client, "MIRROR", json!({ "mirror": { "name": "S" } })).await?;
    create(&client, "QUEUE", json!({ "retention": "workqueue" })).await?;
    create(&client, "ALL", json!({ "sources": [{ "name": "S" }, { "name": "QUEUE" }] })).await?;
    create(&client, "TIMERS", json!({ "allow_msg_schedules": true, "allow_rollup_hdrs": true })).await?;
    for (name, schedule) in [("past", "@at 2020-01-01T00:00:00Z"), ("future", "@at 2200-01-01T00:00:00Z")] {
        let mut headers = HeaderMap::new();
        headers.insert("Nats-Schedule", schedule);
        headers.insert("Nats-Schedule-Target", "TIMERS.fired");
        client.request_with_headers(format!("TIMERS.{name}"), headers, name.into()).await?;
    }
    wait_until("the schedule fires", PATIENCE, async || {
        Ok(messages(&client, "TIMERS")
            .await?
            .iter()
            .any(|one| one["subject"] == "TIMERS.fired")
            .then_some(()))
    })
    .await?;
    publish(&client, "S.a", "s1", "old").await?;
    publish(&client, "QUEUE.a", "q1", "old").await?;
    holds(&client, "ALL", 2).await?;
    holds(&client, "MIRROR", 1).await?;
    // No header is left to tell the positions.
    stream(&client, "PURGE", "ALL", Value::Null).await?;
    let timers = contents(&client, "TIMERS").await?;
    backups.create().await?;
    for name in ["ALL", "MIRROR", "S", "AUDIT", "QUEUE", "TIMERS"] {
        stream(&client, "DELETE", name, Value::Null).await?;
    }

    backups.ok("restore --no-gap").await?;

    publish(&client, "S.a", "s2", "new").await?;
    publish(&client, "QUEUE.a", "q2", "new").await?;
    for (name, expected) in [("ALL", ["new", "new"]), ("MIRROR", ["old", "new"]), ("AUDIT", ["old", "new"])] {
        holds(&client, name, 2).await?;
        assert_eq!(bodies(&client, name).await?, expected, "{name}");
    }
    holds(&client, "QUEUE", 0).await?;
    check(&client, "TIMERS", &timers).await
}

#[tokio::test]
async fn a_tiered_stream_that_is_larger_than_the_local_limit_waits_for_the_uploader() -> Result<()> {
    let tier = ObjectStore::directory()?;
    let extra = format!("{ACCOUNTS}\n{}", tier.config());
    let mut cluster = Cluster::with(Setup { nodes: 1, extra, ..Setup::default() }).await?;
    let (client, backups) = (cluster.any_client().await?, Backups::new(ObjectStore::directory()?, &cluster));
    let config = json!({ "metadata": { "levee.local_retention": "65536" } });
    create(&client, "S", config.clone()).await?;
    fill(&client, "S.bulk", 6).await?;
    backups.create().await?;
    let expected = stream(&client, "INFO", "S", Value::Null).await?["state"].take();
    stream(&client, "DELETE", "S", Value::Null).await?;
    cluster.kill(0)?;
    cluster.reword(0, &[("max_file: 20GB", "max_file: 1MB")])?;
    cluster.start(0)?;
    cluster.ready().await?;
    let client = cluster.any_client().await?;
    tier.stop()?;
    create(&client, "FILLER", config).await?;
    wait_until("the server is full", PATIENCE, async || {
        let ack = client.request("FILLER.x", vec![0; 64 << 10].into()).await?;
        Ok(serde_json::from_slice::<Value>(&ack.payload)?.get("error").map(|_| ()))
    })
    .await?;

    backups.fails("restore --wait 200ms", PROBLEMS, "the tier makes no room").await?;
    let restore = backups.spawn("restore --no-gap")?;
    tier.resume()?;
    let ran = Ran::of(restore).await?;

    ensure!(ran.code == Some(0), "{ran:?}");
    assert_eq!(stream(&client, "INFO", "S", Value::Null).await?["state"], expected);
    Ok(())
}

#[tokio::test]
async fn a_restore_that_cannot_work_deletes_nothing() -> Result<()> {
    let (_cluster, client, backups) = single().await?;
    create(&client, "S", json!({ "max_bytes": 1 << 20 })).await?;
    create(&client, "OTHER", json!({})).await?;
    publish(&client, "S.a", "1", "one").await?;
    backups.create().await?;
    publish(&client, "S.a", "2", "two").await?;
    publish(&client, "OTHER.a", "1", "kept").await?;

    backups.fails("restore --overwrite --replicas 3", PROBLEMS, "could not be created again").await?;
    backups.fails("restore --overwrite --stream S --as S", 2, "another name").await?;
    create(&client, "MIRROR", json!({ "mirror": { "name": "S" } })).await?;
    holds(&client, "MIRROR", 2).await?;
    backups.fails("restore --overwrite", PROBLEMS, "its mirror MIRROR is at sequence 2").await?;

    assert_eq!(bodies(&client, "S").await?, ["one", "two"]);
    assert_eq!(bodies(&client, "OTHER").await?, ["kept"]);
    stream(&client, "DELETE", "MIRROR", Value::Null).await?;
    backups.ok("restore --overwrite").await?;
    assert_eq!(bodies(&client, "S").await?, ["one"]);
    assert_eq!(api_ok(&client, "STREAM.NAMES", &json!({})).await?["streams"], json!(["OTHER", "S"]));
    Ok(())
}

#[tokio::test]
async fn a_mirror_copies_again_what_it_removed_after_the_point_in_time() -> Result<()> {
    let (_cluster, client, backups) = single().await?;
    create(&client, "S", json!({})).await?;
    create(&client, "LAST", json!({ "mirror": { "name": "S" }, "max_msgs": 1 })).await?;
    let has_last = async |body: &str| {
        wait_until(body, PATIENCE, async || Ok((bodies(&client, "LAST").await? == [body]).then_some(())))
            .await
    };
    publish(&client, "S.a", "1", "one").await?;
    has_last("one").await?;
    backups.create().await?;
    publish(&client, "S.a", "2", "two").await?;
    let time = messages(&client, "S").await?[1]["time"].as_str().context("no time")?.to_owned();
    publish(&client, "S.a", "3", "three").await?;
    has_last("three").await?;
    backups.create().await?;

    backups.ok(&format!("restore --until {time} --overwrite")).await?;

    has_last("two").await
}

#[tokio::test]
async fn a_time_outside_the_backups_or_a_user_of_another_account_replaces_nothing() -> Result<()> {
    let (cluster, client, mut backups) = single().await?;
    create(&client, "S", json!({})).await?;
    backups.create().await?;
    publish(&client, "S.a", "1", "not backed up").await?;
    let time = messages(&client, "S").await?[0]["time"].as_str().context("no time")?.to_owned();
    let other = login(&cluster, "b").await?;
    create(&other, "S", json!({})).await?;
    publish(&other, "S.a", "1", "of B").await?;

    backups.fails(&format!("restore --overwrite --until {time}"), 1, "make another backup first").await?;
    backups.fails("restore --overwrite --until 2020-01-01T00:00:00Z", 1, "no stream that existed").await?;
    backups.connect(&cluster, "b");
    backups.fails("restore --overwrite --account A", 1, "this user's account B").await?;

    assert_eq!(bodies(&client, "S").await?, ["not backed up"]);
    assert_eq!(bodies(&other, "S").await?, ["of B"]);
    backups.ok("restore --account A --stream S --as OF_A").await?;
    holds(&other, "OF_A", 0).await
}

#[tokio::test]
async fn a_copy_has_no_age_limit_that_would_remove_its_messages() -> Result<()> {
    let (_cluster, client, backups) = single().await?;
    create(&client, "S", json!({ "max_age": 3_600_000_000_000_u64 })).await?;
    backups.create().await?;

    backups.ok("restore --stream S --as COPY").await?;

    assert_eq!(stream(&client, "INFO", "COPY", Value::Null).await?["config"]["max_age"], 0);
    Ok(())
}
