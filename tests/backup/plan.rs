//! What a restore decides before it changes anything: it drops no message, and no stream before its replacement is whole.

use anyhow::{Context as _, Result, ensure};
use async_nats::{Client, HeaderMap};
use levee_tests::client::{api, api_ok};
use levee_tests::cluster::{Cluster, Setup};
use levee_tests::tier::ObjectStore;
use levee_tests::wait::{PATIENCE, wait_until};
use serde_json::{Value, json};

use crate::fixture::{
    ACCOUNTS, Backups, PROBLEMS, bodies, check, contents, create, fill, holds, login, messages, publish,
    single, stream, take,
};

async fn names(client: &Client) -> Result<Value> {
    Ok(api_ok(client, "STREAM.NAMES", &json!({})).await?["streams"].take())
}

#[tokio::test]
async fn a_mirror_of_an_origin_that_was_created_again_comes_back_whole() -> Result<()> {
    let (_cluster, client, backups) = single().await?;
    create(&client, "S", json!({})).await?;
    create(&client, "M", json!({ "mirror": { "name": "S" } })).await?;
    create(&client, "MM", json!({ "mirror": { "name": "M" } })).await?;
    for body in ["1", "2", "3"] {
        publish(&client, "S.a", body, body).await?;
    }
    holds(&client, "MM", 3).await?;
    stream(&client, "DELETE", "S", Value::Null).await?;
    create(&client, "S", json!({})).await?;
    publish(&client, "S.a", "new", "new").await?;
    backups.create().await?;

    for words in ["restore --overwrite", "restore --overwrite --stream M"] {
        let report = backups.ok(words).await?;

        ensure!(report["notices"][0]["reason"].to_string().contains("created again"), "{report}");
        for name in ["M", "MM"] {
            assert_eq!(bodies(&client, name).await?, ["1", "2", "3"], "{name}");
        }
    }
    Ok(())
}

#[tokio::test]
async fn a_mirror_that_was_ahead_follows_its_origin_and_its_last_messages_are_kept() -> Result<()> {
    let (cluster, client, mut backups) = single().await?;
    create(&client, "SECRET", json!({})).await?;
    create(&client, "M", json!({ "mirror": { "name": "SECRET" } })).await?;
    publish(&client, "SECRET.a", "1", "both").await?;
    backups.connect(&cluster, "a");
    backups.create().await?;
    publish(&client, "SECRET.a", "2", "mirror only").await?;
    holds(&client, "M", 2).await?;
    // This user cannot read the origin, so the backup has it as of the one before.
    backups.connect(&cluster, "narrow");
    backups.fails("create", PROBLEMS, "SECRET").await?;

    backups.fails("restore --overwrite", PROBLEMS, "goes back to an earlier one").await?;
    assert_eq!(bodies(&client, "SECRET").await?, ["both", "mirror only"]);
    backups.fails("restore --overwrite --yes", PROBLEMS, "go into the stream M_AFTER_1").await?;

    publish(&client, "SECRET.a", "3", "new").await?;
    holds(&client, "M", 2).await?;
    assert_eq!(bodies(&client, "M").await?, ["both", "new"]);
    assert_eq!(bodies(&client, "M_AFTER_1").await?, ["mirror only"]);
    Ok(())
}

#[tokio::test]
async fn a_stream_works_until_its_replacement_is_whole_also_if_the_command_and_the_server_are_killed()
-> Result<()> {
    let (mut cluster, client, backups) = single().await?;
    create(&client, "S", json!({ "max_bytes": 1 << 30 })).await?;
    fill(&client, "S.bulk", 3).await?;
    take(&client, "S", true).await?;
    // In several segments, because the limit does not delay the first.
    backups.ok("create --bandwidth 1MB").await?;
    let saved = contents(&client, "S").await?;
    publish(&client, "S.a", "later", "later").await?;
    let old = contents(&client, "S").await?;

    let stage = async || {
        let mut restoring = backups.spawn("restore --overwrite --yes --bandwidth 128KB")?;
        let group = wait_until("the replacement is staged", PATIENCE, async || {
            let mut state =
                api_ok(&client, "LEVEE.SITE.INFO.RESTORING_S", &json!({ "survey": true })).await?;
            Ok(Some(state["group"].take()))
        })
        .await?;
        restoring.kill().await?;
        anyhow::Ok(group)
    };
    // Between one restore's check and its replacement, another one stages a copy of its own.
    let checked = stage().await?;
    stream(&client, "DELETE", "RESTORING_S", Value::Null).await?;
    stage().await?;
    let refused = api(&client, "LEVEE.BACKUP.REPLACE.S", &json!({ "staged": [checked] })).await?;
    ensure!(refused["error"]["description"].to_string().contains("by another restore"), "{refused}");
    cluster.kill(0)?;
    cluster.start(0)?;
    cluster.ready().await?;

    let client = cluster.any_client().await?;
    check(&client, "S", &old).await?;
    let first = backups.ok("list").await?["backups"][0]["id"].take();
    assert_eq!(backups.ok("create").await?["streams"], 1);
    backups
        .ok(&format!("restore --overwrite --no-gap --backup {}", first.as_str().context("no id")?))
        .await?;
    // The request is repeated if its response was lost.
    let group = api_ok(&client, "LEVEE.SITE.INFO.S", &json!({ "survey": true })).await?["group"].take();
    api_ok(&client, "LEVEE.BACKUP.REPLACE.S", &json!({ "staged": [group] })).await?;
    check(&client, "S", &saved).await?;
    assert_eq!(names(&client).await?, json!(["S"]));
    let ack = publish(&client, "S.a", "new", "new").await?;
    assert_eq!((&ack["stream"], &ack["seq"]), (&json!("S"), &json!(49)));
    Ok(())
}

#[tokio::test]
async fn a_restore_keeps_within_the_limits_of_its_account_and_asks_if_both_streams_do_not_fit() -> Result<()>
{
    let limited = "B { jetstream { max_file: 3MB }, limits { max_payload: 100KB },";
    let extra = ACCOUNTS.replacen("B { jetstream: enabled,", limited, 1);
    let cluster = Cluster::with(Setup { extra, ..Setup::default() }).await?;
    let (client, mut backups) =
        (login(&cluster, "b").await?, Backups::new(ObjectStore::directory()?, &cluster));
    backups.connect(&cluster, "b");
    create(&client, "S", json!({})).await?;
    fill(&client, "S.bulk", 1).await?;
    backups.create().await?;

    assert_eq!(backups.ok("restore --overwrite").await?["plan"][0]["action"], "replace");
    fill(&client, "S.bulk", 1).await?;
    assert_eq!(backups.ok("restore --overwrite --dry-run").await?["plan"][0]["action"], "delete_first");
    backups.fails("restore --overwrite", PROBLEMS, "max_file leaves no room").await?;
    holds(&client, "S", 32).await?;
    backups.ok("restore --overwrite --yes").await?;
    holds(&client, "S", 16).await
}

#[tokio::test]
async fn the_plan_names_the_limits_of_the_server_and_of_consumers() -> Result<()> {
    let (_lost, client, mut backups) = single().await?;
    create(&client, "S", json!({})).await?;
    fill(&client, "S.bulk", 2).await?;
    take(&client, "S", true).await?;
    backups.create().await?;
    let extra = ACCOUNTS.replacen("A { jetstream: enabled,", "A { jetstream { max_ack_pending: 10 },", 1);
    let cluster =
        Cluster::with(Setup { extra, jetstream: "max_file_store: 3MB".to_owned(), ..Setup::default() })
            .await?;
    backups.connect(&cluster, "sys");

    let report = backups.ok("restore").await?;

    ensure!(report["notices"].to_string().contains("max_ack_pending of 10"), "{report}");
    backups.fails("restore --overwrite", PROBLEMS, "the servers' max_file seems too low").await?;
    backups.ok("restore --overwrite --delete-first").await?;
    holds(&cluster.any_client().await?, "S", 32).await
}

#[tokio::test]
async fn the_summary_counts_what_is_in_place_and_what_has_expired() -> Result<()> {
    let (_cluster, client, backups) = single().await?;
    create(&client, "KEY", json!({ "max_msgs_per_subject": 1 })).await?;
    create(&client, "TTL", json!({ "allow_msg_ttl": true })).await?;
    publish(&client, "KEY.a", "1", "old").await?;
    publish(&client, "TTL.a", "1", "stays").await?;
    let mut headers = HeaderMap::new();
    headers.insert("Nats-TTL", "1s");
    // On a slow machine the message expires before the backup has read it.
    wait_until("a backup has the message with the TTL", PATIENCE, async || {
        holds(&client, "TTL", 1).await?;
        client.request_with_headers("TTL.a", headers.clone(), "expires".into()).await?;
        Ok((backups.ok("create").await?["messages"] == 3).then_some(()))
    })
    .await?;
    publish(&client, "KEY.a", "2", "in no backup").await?;
    publish(&client, "KEY.a", "3", "new").await?;
    let time = messages(&client, "KEY").await?[0]["time"].as_str().context("no time")?.to_owned();
    holds(&client, "TTL", 1).await?;
    backups.create().await?;

    let report = backups.ok(&format!("restore --overwrite --until {time}")).await?;

    let counts = [0, 1].map(|at| [&report["streams"][at]["messages"], &report["streams"][at]["expired"]]);
    assert_eq!(counts, [[1, 0], [1, 1]]);
    ensure!(report["notices"].to_string().contains("no backup has 1 of"), "{report}");
    assert_eq!(report["plan"][0]["messages"], 1);
    backups.ok(&format!("restore --until {time} --stream TTL --as COPY")).await?;
    assert_eq!(bodies(&client, "COPY").await?, ["stays", "expires"]);

    // No backup shows whether a limit was raised before the time or after it.
    let raised = json!({ "name": "KEY", "subjects": ["KEY.>"], "max_msgs_per_subject": 5 });
    stream(&client, "UPDATE", "KEY", raised).await?;
    publish(&client, "KEY.a", "4", "newer").await?;
    let time = messages(&client, "KEY").await?[1]["time"].as_str().context("no time")?.to_owned();
    publish(&client, "KEY.a", "5", "too late").await?;
    backups.create().await?;
    let restore = format!("restore --overwrite --until {time} --stream KEY");
    backups.fails(&restore, PROBLEMS, "max_msgs_per_subject differs").await?;
    holds(&client, "KEY", 3).await?;
    backups.ok(&format!("{restore} --yes")).await?;
    assert_eq!(bodies(&client, "KEY").await?[..].last_chunk(), Some(&["new", "newer"].map(str::to_owned)));
    Ok(())
}

#[tokio::test]
async fn the_backups_of_a_cluster_that_began_anew_do_not_displace_that_of_the_lost_one() -> Result<()> {
    let (lost, client, mut backups) = single().await?;
    create(&client, "S", json!({})).await?;
    fill(&client, "S.bulk", 1).await?;
    let good = backups.ok("create").await?["id"].as_str().context("no id")?.to_owned();
    drop(lost);
    let (cluster, client, _) = single().await?;
    backups.connect(&cluster, "sys");
    create(&client, "S", json!({})).await?;
    for _ in 0..2 {
        backups.create().await?;
    }

    assert_eq!(backups.ok("prune --keep-last 1").await?["kept"][0], good);
    backups.fails("restore --overwrite", 1, &good).await?;

    backups.ok(&format!("restore --overwrite --backup {good}")).await?;
    stream(&client, "PURGE", "S", Value::Null).await?;
    backups.create().await?;
    backups.ok("restore --overwrite").await?;
    holds(&client, "S", 0).await
}

#[tokio::test]
async fn what_the_backups_lack_of_a_stream_is_named_and_is_not_deleted_without_asking() -> Result<()> {
    let (_cluster, client, backups) = single().await?;
    let split = json!({ "name": "P", "subjects": ["P.*"], "metadata": { "levee.partitions": "2" } });
    stream(&client, "CREATE", "P", split).await?;
    for name in ["DELETED", "EXCLUDED"] {
        create(&client, name, json!({})).await?;
    }
    backups.ok("create --exclude P~1").await?;

    backups.fails("restore --overwrite", PROBLEMS, "lacks its partition P~1").await?;
    assert_eq!(names(&client).await?, json!(["DELETED", "EXCLUDED", "P~0", "P~1"]));

    for name in ["DELETED", "EXCLUDED"] {
        publish(&client, &format!("{name}.a"), "1", "in no backup").await?;
    }
    let time = messages(&client, "EXCLUDED").await?[0]["time"].as_str().context("no time")?.to_owned();
    stream(&client, "DELETE", "DELETED", Value::Null).await?;
    backups.ok("create --exclude EXCLUDED").await?;
    let restore = format!("restore --overwrite --until {time} --stream");

    backups.fails(&format!("{restore} EXCLUDED"), PROBLEMS, "end before that time").await?;
    assert_eq!(bodies(&client, "EXCLUDED").await?, ["in no backup"]);
    let report = backups.ok(&format!("{restore} DELETED")).await?;
    ensure!(report["notices"].to_string().contains("end before that time"), "{report}");
    assert_eq!(backups.ok(&format!("{restore} P")).await?["questions"], json!([]));

    // A later backup stands in for those that lack the stream.
    publish(&client, "EXCLUDED.a", "2", "too late").await?;
    backups.ok("create --exclude EXCLUDED").await?;
    backups.create().await?;
    assert_eq!(backups.ok(&format!("{restore} EXCLUDED")).await?["notices"], json!([]));
    assert_eq!(bodies(&client, "EXCLUDED").await?, ["in no backup"]);
    Ok(())
}

#[tokio::test]
async fn the_plan_counts_the_live_messages_that_it_discards_and_asks_before_a_source_repeats() -> Result<()> {
    let (_cluster, client, backups) = single().await?;
    let store = async |bodies: &[&str]| {
        for body in bodies {
            publish(&client, "S.a", body, *body).await?;
        }
        anyhow::Ok(())
    };
    create(&client, "S", json!({})).await?;
    create(&client, "READER", json!({ "sources": [{ "name": "S" }] })).await?;
    store(&["1", "2"]).await?;
    backups.create().await?;
    store(&["3", "4", "5"]).await?;
    holds(&client, "READER", 5).await?;
    for seq in [1, 4] {
        stream(&client, "MSG.DELETE", "S", json!({ "seq": seq, "no_erase": true })).await?;
    }

    assert_eq!(backups.ok("restore --overwrite --stream S").await?["plan"][0]["discarded"], 2);
    assert_eq!(backups.ok("restore --overwrite --stream S --dry-run").await?["plan"][0]["discarded"], 0);

    stream(&client, "DELETE", "S", Value::Null).await?;
    create(&client, "S", json!({})).await?;
    store(&["new"]).await?;
    holds(&client, "READER", 6).await?;
    let report = backups.fails("restore --overwrite --stream S", PROBLEMS, "restore READER with it").await?;
    assert_eq!(report["plan"][0]["discarded"], 1);
    assert_eq!(bodies(&client, "S").await?, ["new"]);
    backups.ok("restore --overwrite --stream S --stream READER").await?;
    store(&["next"]).await?;
    holds(&client, "READER", 3).await?;
    assert_eq!(bodies(&client, "READER").await?, ["1", "2", "next"]);
    Ok(())
}

#[tokio::test]
async fn a_restore_to_a_time_names_the_settings_that_changed_between_its_backups() -> Result<()> {
    let (_cluster, client, backups) = single().await?;
    create(&client, "S", json!({})).await?;
    backups.create().await?;
    let wider = json!({ "name": "S", "subjects": ["S.>", "refunds"], "metadata": { "team": "billing" } });
    stream(&client, "UPDATE", "S", wider).await?;
    publish(&client, "refunds", "1", "one").await?;
    let time = messages(&client, "S").await?[0]["time"].as_str().context("no time")?.to_owned();
    backups.create().await?;
    let restore = format!("restore --until {time} --stream S");

    backups.fails(&format!("{restore} --overwrite"), PROBLEMS, "(metadata team, subjects)").await?;

    assert_eq!(publish(&client, "refunds", "2", "two").await?["seq"], 2);
    assert_eq!(backups.ok(&format!("{restore} --as COPY")).await?["notices"], json!([]));
    stream(&client, "DELETE", "S", Value::Null).await?;
    let report = backups.ok(&restore).await?;
    ensure!(report["notices"].to_string().contains("its configuration differs"), "{report}");
    Ok(())
}

#[tokio::test]
async fn live_messages_are_discarded_only_after_a_yes() -> Result<()> {
    let (_cluster, client, backups) = single().await?;
    create(&client, "S", json!({})).await?;
    backups.create().await?;
    publish(&client, "S.a", "1", "later").await?;

    let unattended = backups.spawn("restore --overwrite")?.wait_with_output().await?;
    ensure!(unattended.status.code() == Some(1), "{unattended:?}");
    holds(&client, "S", 1).await?;

    for (typed, expected, messages) in [("n", 1, 1), ("y", 0, 0)] {
        let (code, text) = backups.at_terminal("restore --overwrite", typed).await?;

        ensure!(code == Some(expected) && text.contains("1 live message"), "{code:?}: {text}");
        holds(&client, "S", messages).await?;
    }
    Ok(())
}

#[tokio::test]
async fn the_plan_counts_the_messages_that_an_earlier_restore_has_brought_back() -> Result<()> {
    let (_cluster, client, backups) = single().await?;
    create(&client, "S", json!({})).await?;
    publish(&client, "S.a", "1", "purged").await?;
    let first = backups.ok("create").await?["id"].as_str().context("no id")?.to_owned();
    stream(&client, "PURGE", "S", Value::Null).await?;
    publish(&client, "S.a", "2", "later").await?;
    backups.create().await?;
    backups.ok(&format!("restore --overwrite --backup {first}")).await?;

    assert_eq!(backups.ok("restore --overwrite --dry-run").await?["plan"][0]["discarded"], 1);
    Ok(())
}

#[tokio::test]
async fn a_source_that_was_restored_to_a_time_does_not_repeat_a_history_that_returns() -> Result<()> {
    let (_cluster, client, backups) = single().await?;
    let store = async |body: &str, count| {
        publish(&client, "S.a", body, body).await?;
        holds(&client, "READER", count).await?;
        anyhow::Ok(stream(&client, "INFO", "READER", Value::Null).await?["ts"].take())
    };
    let restore = async |words: &str, value: &Value| {
        backups.ok(&format!("restore --overwrite {words} {}", value.as_str().unwrap_or_default())).await
    };
    create(&client, "S", json!({})).await?;
    // The duplicate window must not hide a repeat.
    create(&client, "READER", json!({ "sources": [{ "name": "S" }], "duplicate_window": 100_000_000 }))
        .await?;
    store("a", 1).await?;
    let first = backups.ok("create").await?;
    let time = store("b", 2).await?;
    let second = backups.ok("create").await?;
    restore("--stream READER --until", &time).await?;
    restore("--stream S --backup", &first["id"]).await?;
    store("c", 3).await?;

    restore("--stream S --backup", &second["id"]).await?;

    store("d", 4).await?;
    assert_eq!(bodies(&client, "READER").await?, ["a", "b", "c", "d"]);
    Ok(())
}
