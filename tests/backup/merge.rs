//! `levee backup restore --merge` adds what a purge or a delete has removed, and nothing else.

use anyhow::{Context as _, Result, ensure};
use async_nats::{Client, HeaderMap};
use levee_tests::client::{api, api_ok, read_all};
use levee_tests::cluster::{Cluster, Setup};
use levee_tests::tier::ObjectStore;
use serde_json::{Value, json};

use crate::fixture::{
    ACCOUNTS, Backups, PROBLEMS, bodies, create, holds, mixed_messages, now, publish, publish_all, single,
    single_with, stream, take,
};
use crate::removals::{overflow_log, purge, store, words};

const MERGE: &str = "restore --merge --stream S --yes";

/// How many messages a merge adds.
pub(crate) async fn merge(backups: &Backups, words: &str) -> Result<u64> {
    let report = backups.ok(words).await?;
    let added = &report["streams"][0]["messages"];
    ensure!(*added == report["plan"][0]["messages"], "{report}");
    added.as_u64().context("no count")
}

async fn header(client: &Client, seq: u64, name: &str) -> Result<Option<String>> {
    let stream = async_nats::jetstream::new(client.clone()).get_stream("S").await?;
    Ok(stream.get_raw_message(seq).await?.headers.get(name).map(ToString::to_string))
}

async fn with_header(client: &Client, subject: &str, (name, value): (&str, &str), body: &str) -> Result<()> {
    let mut headers = HeaderMap::new();
    headers.insert(name, value);
    let ack = client.request_with_headers(subject.to_owned(), headers, body.to_owned().into()).await?;
    ensure!(serde_json::from_slice::<Value>(&ack.payload)?["error"].is_null(), "{ack:?}");
    Ok(())
}

#[tokio::test]
async fn purged_and_deleted_messages_follow_the_newer_ones_once() -> Result<()> {
    let cluster = Cluster::with(Setup { nodes: 3, extra: ACCOUNTS.to_owned(), ..Setup::default() }).await?;
    let (client, backups) = (cluster.any_client().await?, Backups::new(ObjectStore::directory()?, &cluster));
    create(&client, "S", json!({ "num_replicas": 3 })).await?;
    publish(&client, "S.a", "its-id", "a1").await?;
    store(&client, "b1 a2 c1 c2").await?;
    backups.create().await?;
    purge(&client, json!({ "filter": "S.a" })).await?;
    stream(&client, "MSG.DELETE", "S", json!({ "seq": 4, "no_erase": true })).await?;
    store(&client, "a3").await?;

    assert_eq!(backups.ok(&format!("{MERGE} --dry-run")).await?["plan"][0]["messages"], 3);
    assert_eq!(merge(&backups, &format!("{MERGE} --subject S.c")).await?, 1);
    assert_eq!(merge(&backups, MERGE).await?, 2);
    assert_eq!(merge(&backups, MERGE).await?, 0);

    assert_eq!(words(&client).await?, "b1 c2 a3 c1 a1 a2");
    assert_eq!(header(&client, 8, "Levee-Merged-Sequence").await?.as_deref(), Some("1"));
    assert_eq!(header(&client, 8, "Levee-Merged-Nats-Msg-Id").await?.as_deref(), Some("its-id"));
    Ok(())
}

#[tokio::test]
async fn merged_messages_that_are_purged_again_come_back_once_from_either_backup() -> Result<()> {
    let (_cluster, client, backups) = single().await?;
    create(&client, "S", json!({})).await?;
    store(&client, "a1 a2").await?;
    let first = backups.ok("create").await?["id"].take();
    purge(&client, json!({})).await?;
    merge(&backups, MERGE).await?;
    backups.create().await?;
    purge(&client, json!({})).await?;

    assert_eq!(merge(&backups, MERGE).await?, 2);
    assert_eq!(merge(&backups, &format!("{MERGE} --backup {}", first.as_str().context("no id")?)).await?, 0);

    assert_eq!(words(&client).await?, "a1 a2");
    assert_eq!(header(&client, 6, "Levee-Merged-Sequence").await?.as_deref(), Some("2"));
    Ok(())
}

#[tokio::test]
async fn merged_messages_that_are_restored_and_purged_again_come_back() -> Result<()> {
    let (_cluster, client, backups) = single().await?;
    create(&client, "S", json!({})).await?;
    store(&client, "a1 a2").await?;
    backups.create().await?;
    purge(&client, json!({})).await?;
    merge(&backups, MERGE).await?;
    backups.create().await?;
    backups.ok("restore --overwrite --yes").await?;
    purge(&client, json!({})).await?;

    assert_eq!(merge(&backups, MERGE).await?, 2);

    assert_eq!(words(&client).await?, "a1 a2");
    Ok(())
}

#[tokio::test]
async fn merged_messages_that_a_limit_has_removed_are_not_reported_as_added_again() -> Result<()> {
    let (_cluster, client, backups) = single().await?;
    create(&client, "S", json!({})).await?;
    store(&client, "a1 a2").await?;
    backups.create().await?;
    purge(&client, json!({})).await?;
    merge(&backups, MERGE).await?;
    for limit in [1, -1] {
        let mut config = stream(&client, "INFO", "S", Value::Null).await?["config"].take();
        config["max_msgs"] = limit.into();
        stream(&client, "UPDATE", "S", config).await?;
        holds(&client, "S", 1).await?;
    }

    backups.fails(MERGE, PROBLEMS, "until the duplicate window ends").await?;

    assert_eq!(words(&client).await?, "a2");
    Ok(())
}

#[tokio::test]
async fn after_a_later_backup_the_plan_names_the_one_to_use_and_a_time_works_too() -> Result<()> {
    let (_cluster, client, backups) = single().await?;
    create(&client, "S", json!({})).await?;
    store(&client, "a1 b1 c1").await?;
    let id = backups.ok("create").await?["id"].take();
    purge(&client, json!({ "filter": "S.a" })).await?;
    let time = now(&client, "S").await?;
    purge(&client, json!({ "filter": "S.b" })).await?;
    backups.create().await?;

    let notices = backups.ok(MERGE).await?["notices"].to_string();
    ensure!(notices.contains(&format!("pass --backup {}", id.as_str().context("no id")?)), "{notices}");
    merge(&backups, &format!("{MERGE} --until {time}")).await?;

    assert_eq!(words(&client).await?, "c1 b1");
    Ok(())
}

#[tokio::test]
async fn evicted_and_expired_messages_stay_out_and_a_ttl_keeps_running() -> Result<()> {
    let (_cluster, client, backups) = single().await?;
    create(&client, "S", json!({ "allow_msg_ttl": true, "max_msgs": 4 })).await?;
    store(&client, "a1 a2").await?;
    with_header(&client, "S.t", ("Nats-TTL", "1h"), "long").await?;
    with_header(&client, "S.t", ("Nats-TTL", "4s"), "short").await?;
    backups.create().await?;
    store(&client, "a3 a4").await?;
    holds(&client, "S", 3).await?;
    purge(&client, json!({})).await?;

    let report = backups.ok(MERGE).await?;

    assert_eq!((words(&client).await?.as_str(), &report["plan"][0]["expired"]), ("long", &json!(1)));
    let left: u64 = header(&client, 7, "Nats-TTL").await?.context("no TTL")?.parse()?;
    ensure!((3000..3597).contains(&left), "{left}");
    Ok(())
}

#[tokio::test]
async fn it_refuses_if_a_limit_would_evict_a_message() -> Result<()> {
    for (limit, value) in [("max_msgs", 3), ("max_bytes", 300)] {
        let (_cluster, client, backups) = single().await?;
        create(&client, "S", json!({ limit: value })).await?;
        store(&client, "a1 a2").await?;
        backups.create().await?;
        purge(&client, json!({})).await?;
        store(&client, "b1 b2").await?;

        backups.fails(MERGE, PROBLEMS, &format!("its {limit} leaves no room for 2 more")).await?;

        assert_eq!(words(&client).await?, "b1 b2");
    }
    Ok(())
}

#[tokio::test]
async fn a_rollup_comes_back_as_an_ordinary_message_unless_its_subject_has_a_newer_one() -> Result<()> {
    let (_cluster, client, backups) = single().await?;
    create(&client, "S", json!({ "allow_rollup_hdrs": true })).await?;
    with_header(&client, "S.x", ("Nats-Rollup", "all"), "x1").await?;
    store(&client, "a1! a2 b1 c1!").await?;
    backups.create().await?;
    purge(&client, json!({})).await?;
    store(&client, "b2! c2 d1").await?;

    merge(&backups, MERGE).await?;

    assert_eq!(words(&client).await?, "b2! c2 d1 x1 a1! a2");
    assert_eq!(merge(&backups, MERGE).await?, 0);
    Ok(())
}

#[tokio::test]
async fn a_bucket_gets_back_only_the_keys_without_a_newer_value() -> Result<()> {
    let (_cluster, client, backups) = single().await?;
    let config = async_nats::jetstream::kv::Config { bucket: "b".into(), history: 3, ..Default::default() };
    let bucket = async_nats::jetstream::new(client.clone()).create_key_value(config).await?;
    for (key, value) in [("lost", "1"), ("lost", "2"), ("newer", "1"), ("deleted", "1"), ("later", "1")] {
        bucket.put(key, value.into()).await?;
    }
    bucket.delete("deleted").await?;
    backups.create().await?;
    stream(&client, "PURGE", "KV_b", json!({})).await?;
    bucket.put("newer", "2".into()).await?;
    bucket.delete("later").await?;

    for expected in [2, 0] {
        assert_eq!(merge(&backups, "restore --merge --stream KV_b").await?, expected);
    }

    for (key, value) in [("lost", Some("2")), ("newer", Some("2")), ("deleted", None), ("later", None)] {
        assert_eq!(bucket.get(key).await?.as_deref(), value.map(str::as_bytes), "{key}");
    }
    Ok(())
}

#[tokio::test]
async fn a_queue_gets_back_no_finished_job_even_after_the_merged_ones_are_finished() -> Result<()> {
    let (_cluster, client, backups) = single().await?;
    create(&client, "S", json!({ "retention": "workqueue" })).await?;
    store(&client, "a1 a2 a3 a4 a5").await?;
    take(&client, "S", true).await?;
    backups.create().await?;
    for is_acked in [false, true] {
        take(&client, "S", is_acked).await?;
    }
    purge(&client, json!({})).await?;

    let notices = backups.ok(MERGE).await?["notices"].to_string();

    ensure!(notices.contains("may have finished them; a copy with --as has them: 2"), "{notices}");
    assert_eq!([take(&client, "S", true).await?, take(&client, "S", true).await?], [b"a4", b"a5"]);
    assert_eq!(merge(&backups, MERGE).await?, 0);
    api_ok(&client, "CONSUMER.DELETE.S.c", &Value::Null).await?;
    assert_eq!(merge(&backups, MERGE).await?, 0);
    Ok(())
}

#[tokio::test]
async fn the_plan_names_the_consumers_and_triggers_that_will_see_the_messages_and_asks() -> Result<()> {
    let (_cluster, client, backups) = single().await?;
    create(&client, "S", json!({})).await?;
    store(&client, "a1 b1").await?;
    for (name, filter) in [("billing", "S.a"), ("other", "S.b"), ("trigger:shop:mail", "S.*")] {
        let config = json!({ "durable_name": name, "ack_policy": "explicit", "filter_subject": filter });
        api_ok(
            &client,
            &format!("CONSUMER.CREATE.S.{name}"),
            &json!({ "stream_name": "S", "config": config }),
        )
        .await?;
    }
    backups.create().await?;
    purge(&client, json!({ "filter": "S.a" })).await?;

    let plan = backups.fails("restore --merge --stream S", 1, "pass --yes").await?;

    let questions = plan["questions"].as_array().into_iter().flatten().map(|one| &one["reason"]);
    assert_eq!(
        Vec::from_iter(questions),
        [
            "these consumers will see the messages as new ones: billing",
            "these triggers will see the messages as new ones: shop:mail"
        ]
    );
    assert_eq!(words(&client).await?, "b1");
    Ok(())
}

#[tokio::test]
async fn a_stream_that_was_created_again_gets_the_messages_of_the_deleted_one() -> Result<()> {
    let (_cluster, client, backups) = single().await?;
    create(&client, "S", json!({})).await?;
    store(&client, "a1 a2").await?;
    backups.create().await?;
    stream(&client, "DELETE", "S", Value::Null).await?;
    backups.fails(MERGE, PROBLEMS, "restore it without --merge").await?;
    create(&client, "S", json!({})).await?;
    store(&client, "b1").await?;

    assert_eq!([merge(&backups, MERGE).await?, merge(&backups, MERGE).await?], [2, 0]);

    assert_eq!(words(&client).await?, "b1 a1 a2");
    Ok(())
}

#[tokio::test]
async fn messages_return_to_their_partitions_and_are_not_transformed_again() -> Result<()> {
    let (_cluster, client, backups) = single().await?;
    let split = json!({ "name": "P", "subjects": ["P.*"], "metadata": { "levee.partitions": "2" } });
    stream(&client, "CREATE", "P", split).await?;
    create(&client, "S", json!({ "subject_transform": { "src": "S.>", "dest": "in.S.>" } })).await?;
    for key in 0..20 {
        publish(&client, &format!("P.{key}"), &key.to_string(), key.to_string()).await?;
    }
    store(&client, "a1").await?;
    let before = [bodies(&client, "P~0").await?, bodies(&client, "P~1").await?];
    backups.create().await?;
    for name in ["P", "S"] {
        stream(&client, "PURGE", name, json!({})).await?;
    }

    assert_eq!(merge(&backups, &format!("{MERGE} --stream P")).await?, 20);

    assert_eq!([bodies(&client, "P~0").await?, bodies(&client, "P~1").await?], before);
    assert_eq!(read_all(&client, "S").await?.len(), 1);
    assert_eq!(stream(&client, "MSG.GET", "S", json!({ "seq": 2 })).await?["message"]["subject"], "in.S.a");
    Ok(())
}

#[tokio::test]
async fn a_user_of_the_account_merges_more_than_fits_in_a_request() -> Result<()> {
    merge_mixed_sizes(1 << 20).await
}

#[tokio::test]
async fn a_merge_keeps_within_a_small_max_payload() -> Result<()> {
    merge_mixed_sizes(64 << 10).await
}

async fn merge_mixed_sizes(max_payload: usize) -> Result<()> {
    let (cluster, client, mut backups) = single_with(&format!("max_payload: {max_payload}")).await?;
    backups.connect(&cluster, "a");
    create(&client, "S", json!({})).await?;
    let mut messages = mixed_messages(max_payload - 300);
    // This one leaves no room for the headers of a merge.
    messages[3001].1 = ".".repeat(max_payload - 50);
    publish_all(&client, &messages).await?;
    backups.create().await?;
    purge(&client, json!({})).await?;

    for added in [4999, 0] {
        let report =
            backups.fails(MERGE, PROBLEMS, "beyond max_payload; a copy with --as has them: 1").await?;
        assert_eq!(report["streams"][0]["messages"], added);
    }

    messages.remove(3001);
    let merged = read_all(&client, "S").await?.into_iter().map(|one| (one.subject, one.body));
    ensure!(merged.eq(messages), "the stream has other messages");
    Ok(())
}

#[tokio::test]
async fn what_it_cannot_bring_back_is_reported() -> Result<()> {
    let (_cluster, client, backups) = single().await?;
    create(&client, "S", json!({ "max_msg_size": 100 })).await?;
    create(&client, "M", json!({ "mirror": { "name": "S" } })).await?;
    store(&client, "a1 b1").await?;
    backups.create().await?;
    purge(&client, json!({ "filter": "S.a" })).await?;

    backups.fails(MERGE, PROBLEMS, "beyond max_msg_size").await?;
    stream(&client, "UPDATE", "S", json!({ "name": "S", "subjects": ["S.>"] })).await?;
    overflow_log(&client).await?;
    backups.fails(MERGE, PROBLEMS, "the stream has no record").await?;
    backups.fails("restore --merge --stream M", PROBLEMS, "it is a mirror").await?;
    backups.fails(&format!("{MERGE} --subject S..a"), 2, "not a valid filter").await?;
    backups.fails("restore --merge", 2, "--stream").await?;
    backups.fails(&format!("{MERGE} --overwrite"), 2, "cannot be used with").await?;

    assert_eq!(words(&client).await?, "b1");
    Ok(())
}

#[tokio::test]
async fn the_server_refuses_a_request_without_messages() -> Result<()> {
    let (_cluster, client, _backups) = single().await?;
    create(&client, "S", json!({})).await?;

    let response = api(&client, "LEVEE.BACKUP.MERGE.S", &json!("no block")).await?;

    assert_eq!(response["error"]["description"], "bad request");
    Ok(())
}

#[tokio::test]
async fn a_key_whose_deletion_may_be_gone_too_comes_back_only_by_force() -> Result<()> {
    for purge in [json!({}), json!({ "filter": "$KV.b.revoked" })] {
        let (_cluster, client, backups) = single().await?;
        let config =
            async_nats::jetstream::kv::Config { bucket: "b".into(), history: 1, ..Default::default() };
        let bucket = async_nats::jetstream::new(client.clone()).create_key_value(config).await?;
        for key in ["stays", "revoked", "early"] {
            bucket.put(key, "valid".into()).await?;
        }
        backups.create().await?;
        stream(&client, "PURGE", "KV_b", json!({ "filter": "$KV.b.early" })).await?;
        bucket.delete("revoked").await?;
        stream(&client, "PURGE", "KV_b", purge.clone()).await?;

        backups.fails("restore --merge --stream KV_b --yes", PROBLEMS, "--force adds them").await?;

        assert_eq!(bucket.get("revoked").await?, None);
        assert_eq!(bucket.get("early").await?.is_some(), purge["filter"].is_string());
        merge(&backups, "restore --merge --stream KV_b --force").await?;
        holds(&client, "KV_b", 3).await?;
    }
    Ok(())
}

#[tokio::test]
async fn jobs_that_no_consumer_has_covered_since_the_backup_come_back_only_by_force() -> Result<()> {
    let (_cluster, client, backups) = single().await?;
    create(&client, "S", json!({ "retention": "workqueue" })).await?;
    store(&client, "a1 a2").await?;
    backups.create().await?;
    for is_acked in [false, true] {
        take(&client, "S", is_acked).await?;
    }
    api_ok(&client, "CONSUMER.DELETE.S.c", &Value::Null).await?;
    purge(&client, json!({})).await?;

    backups.fails(MERGE, PROBLEMS, "--force adds them: 2").await?;

    assert_eq!(merge(&backups, &format!("{MERGE} --force")).await?, 2);
    Ok(())
}

#[tokio::test]
async fn a_stream_that_was_created_again_gets_no_second_copy_of_what_it_sources() -> Result<()> {
    let (_cluster, client, backups) = single().await?;
    let sourcing = json!({ "subjects": ["S.>"], "sources": [{ "name": "O" }] });
    create(&client, "O", json!({})).await?;
    create(&client, "S", sourcing.clone()).await?;
    publish(&client, "O.a", "1", "sourced").await?;
    holds(&client, "S", 1).await?;
    store(&client, "own").await?;
    backups.create().await?;
    stream(&client, "DELETE", "S", Value::Null).await?;
    create(&client, "S", sourcing).await?;
    holds(&client, "S", 1).await?;

    backups.fails("restore --merge --stream S", 1, "pass --yes").await?;
    merge(&backups, MERGE).await?;

    assert_eq!(words(&client).await?, "sourced own");
    Ok(())
}

#[tokio::test]
async fn a_subject_with_room_under_its_limit_gets_its_messages_back_behind_a_newer_one() -> Result<()> {
    let (_cluster, client, backups) = single().await?;
    create(&client, "S", json!({ "max_msgs_per_subject": 3 })).await?;
    store(&client, "a1 a2 b1 b2").await?;
    backups.create().await?;
    purge(&client, json!({})).await?;
    store(&client, "a3 b3 b4").await?;

    backups.fails(MERGE, PROBLEMS, "its max_msgs_per_subject leaves no room").await?;
    merge(&backups, &format!("{MERGE} --subject S.a")).await?;

    assert_eq!(words(&client).await?, "a3 b3 b4 a1 a2");
    Ok(())
}
