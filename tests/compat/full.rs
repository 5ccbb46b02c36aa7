//! Full object stores, buckets and accounts. Where Levee goes on and nats-server loses data or stops, a step states both results.

use std::collections::BTreeSet;
use std::fmt::Write as _;

use anyhow::{Context as _, Result, ensure};
use levee_tests::cluster::{Cluster, Setup};
use levee_tests::raw::Raw;
use levee_tests::wait::{PATIENCE, wait_until};
use serde_json::{Value, json};

use crate::pair::Pair;

const ACCOUNTS: &str = "accounts {
  A { users [{ user: a, password: a }], jetstream { max_store: 300000 } }
  B { users [{ user: b, password: b }], jetstream: enabled }
  S { users [{ user: s, password: s }] }
}
system_account: S
no_auth_user: b";
const QUOTA: u64 = 300_000;
const ROLLUP: &str = "NATS/1.0\r\nNats-Rollup: sub\r\n\r\n";
const OVER_QUOTA: u64 = 10002;
const STORE_FAILED: u64 = 10077;
const PURGE_FAILED: u64 = 10110;

async fn client(cluster: &Cluster, user: &str) -> Result<Raw> {
    let mut raw = Raw::connect(cluster.node(0).address()).await?;
    raw.hello(&json!({ "user": user, "pass": user })).await?;
    Ok(raw)
}

/// Creates a stream, and waits until it has a leader.
async fn create(raw: &mut Raw, config: &Value) -> Result<()> {
    let subject = format!("$JS.API.STREAM.CREATE.{}", config["name"].as_str().context("a name")?);
    wait_until("the stream is created", PATIENCE, async || {
        let created = raw.request_json(&subject, &config.to_string()).await?;
        ensure!(created["error"].is_null(), "{created}");
        Ok(Some(()))
    })
    .await
}

/// Sends messages, each with a subject, a header and a payload, without waiting for acks. Returns the error code of each, or 0.
async fn burst(raw: &mut Raw, messages: &[(&str, &str, &str)]) -> Result<Vec<u64>> {
    let mut text = "SUB acks.* acks\r\n".to_owned();
    for (index, (subject, header, payload)) in messages.iter().enumerate() {
        let sizes = format!("{} {}", header.len(), header.len() + payload.len());
        match header.is_empty() {
            true => write!(text, "PUB {subject} acks.{index} {}\r\n{payload}\r\n", payload.len())?,
            false => write!(text, "HPUB {subject} acks.{index} {sizes}\r\n{header}{payload}\r\n")?,
        }
    }
    raw.send(text.as_bytes()).await?;
    let mut codes = vec![0; messages.len()];
    for _ in messages {
        let ack = raw.next_message(PATIENCE).await?;
        let index: usize = ack.subject.trim_start_matches("acks.").parse()?;
        codes[index] =
            serde_json::from_str::<Value>(&ack.payload)?["error"]["err_code"].as_u64().unwrap_or(0);
    }
    // With a maximum, nats-server may remove the subscription only after it has ignored the next one of that id.
    raw.send(b"UNSUB acks\r\n").await?;
    Ok(codes)
}

/// The error code of one publish, or 0.
async fn publish(raw: &mut Raw, subject: &str, header: &str, payload: &str) -> Result<u64> {
    Ok(burst(raw, &[(subject, header, payload)]).await?[0])
}

/// Publishes until the account has no room for even an empty message.
async fn fill_account(raw: &mut Raw) -> Result<()> {
    create(raw, &json!({ "name": "REST" })).await?;
    for size in [20_000, 1000, 0] {
        while publish(raw, "REST", "", &"x".repeat(size)).await? == 0 {}
    }
    Ok(())
}

/// Replaces an object by one whose last chunk is too large. Returns the errors of that chunk and of the description, and the upload
/// that the store then lists.
async fn replace_object(cluster: &Cluster, user: &str, bucket: &str, extra: &Value) -> Result<Value> {
    let mut raw = client(cluster, user).await?;
    let mut config = json!({
        "name": format!("OBJ_{bucket}"), "subjects": [format!("$O.{bucket}.C.>"), format!("$O.{bucket}.M.>")],
        "discard": "new", "allow_rollup_hdrs": true, "allow_direct": true,
    });
    config.as_object_mut().context("an object")?.extend(extra.as_object().cloned().unwrap_or_default());
    create(&mut raw, &config).await?;
    let name = format!("$O.{bucket}.M.cmVwb3J0");
    let mut codes = Vec::new();
    for (nuid, last_bytes) in [("old", 10), ("new", 400_000)] {
        let (chunks, last) = (format!("$O.{bucket}.C.{nuid}"), "x".repeat(last_bytes));
        let description =
            json!({ "name": "report", "bucket": bucket, "nuid": nuid, "chunks": 2 }).to_string();
        codes = burst(&mut raw, &[(&chunks, "", "first"), (&chunks, "", &last)]).await?;
        codes.push(publish(&mut raw, &name, ROLLUP, &description).await?);
    }
    let listed = raw.request_json(&format!("$JS.API.DIRECT.GET.OBJ_{bucket}.{name}"), "").await?;
    Ok(json!([codes[1], codes[2], listed["nuid"]]))
}

#[tokio::test]
async fn a_failed_upload_leaves_the_previous_version_unlike_on_nats_server() -> Result<()> {
    let test = "a_failed_upload_leaves_the_previous_version_unlike_on_nats_server";
    let Some(pair) = Pair::start(test, ACCOUNTS).await? else { return Ok(()) };
    let republish = json!({ "src": "$O.copied.M.>", "dest": "changes.>" });

    for (user, bucket, extra, error) in [
        ("b", "limited", json!({ "max_bytes": 100_000 }), STORE_FAILED),
        ("b", "copied", json!({ "max_msg_size": 1000, "republish": republish }), 10054),
        ("a", "quota", json!({}), OVER_QUOTA),
    ] {
        assert_eq!(replace_object(&pair.reference, user, bucket, &extra).await?, json!([error, 0, "new"]));
        assert_eq!(replace_object(&pair.subject, user, bucket, &extra).await?, json!([error, error, "old"]));
    }
    Ok(())
}

/// Uploads two versions of an object. Purges the new chunks as a client does after a missed ack, and then other chunks on purpose.
/// Returns how many messages each purge removed, or its error code.
async fn purge_uploads(cluster: &Cluster) -> Result<Vec<Value>> {
    let mut raw = client(cluster, "b").await?;
    create(&mut raw, &json!({ "name": "OBJ_b", "subjects": ["$O.b.>"], "allow_rollup_hdrs": true })).await?;
    let describe = |nuid: &str| json!({ "nuid": nuid, "chunks": 1 }).to_string();
    let messages = [
        ("$O.b.C.old", "", "1"),
        ("$O.b.M.name", ROLLUP, &describe("old")),
        ("$O.b.C.abandoned", "", "2"),
        ("$O.b.C.concurrent", "", "3"),
        ("$O.b.C.new", "", "4"),
        ("$O.b.M.other", ROLLUP, &describe("concurrent")),
        ("$O.b.M.name", ROLLUP, &describe("new")),
    ];
    assert_eq!(burst(&mut raw, &messages).await?, [0; 7]);
    let mut results = Vec::new();
    for nuid in ["new", "abandoned", "concurrent", "old", "new"] {
        let request = json!({ "filter": format!("$O.b.C.{nuid}") }).to_string();
        let response = raw.request_json("$JS.API.STREAM.PURGE.OBJ_b", &request).await?;
        results.push(response.pointer("/error/err_code").unwrap_or_else(|| &response["purged"]).clone());
    }
    Ok(results)
}

#[tokio::test]
async fn a_client_cannot_purge_a_listed_version_unlike_on_nats_server() -> Result<()> {
    let test = "a_client_cannot_purge_a_listed_version_unlike_on_nats_server";
    let Some(pair) = Pair::start(test, ACCOUNTS).await? else { return Ok(()) };

    assert_eq!(purge_uploads(&pair.reference).await?, [1, 1, 1, 1, 0]);
    assert_eq!(purge_uploads(&pair.subject).await?, [PURGE_FAILED, 1, PURGE_FAILED, 1, PURGE_FAILED]);
    Ok(())
}

/// Fills an object store, and describes its object as deleted. Returns the error code, or 0.
async fn delete_from_full_store(cluster: &Cluster) -> Result<u64> {
    let mut raw = client(cluster, "b").await?;
    let config = json!({
        "name": "OBJ_b", "subjects": ["$O.b.>"], "allow_rollup_hdrs": true, "discard": "new", "max_bytes": 1000,
    });
    create(&mut raw, &config).await?;
    let description = json!({ "nuid": "a", "chunks": 1, "digest": "x".repeat(52) }).to_string();
    assert_eq!(
        burst(&mut raw, &[("$O.b.C.a", "", "1"), ("$O.b.M.name", ROLLUP, &description)]).await?,
        [0; 2]
    );
    while publish(&mut raw, "$O.b.C.rest", "", "").await? == 0 {}
    publish(&mut raw, "$O.b.M.name", ROLLUP, r#"{"nuid": "a", "chunks": 0, "deleted": true}"#).await
}

#[tokio::test]
async fn an_object_can_be_deleted_from_a_full_store_unlike_on_nats_server() -> Result<()> {
    let test = "an_object_can_be_deleted_from_a_full_store_unlike_on_nats_server";
    let Some(pair) = Pair::start(test, ACCOUNTS).await? else { return Ok(()) };

    assert_eq!(delete_from_full_store(&pair.reference).await?, STORE_FAILED);
    assert_eq!(delete_from_full_store(&pair.subject).await?, 0);
    Ok(())
}

/// Lets the keys of a full bucket expire. Returns how many it had, and how many got a marker.
async fn expire_keys(cluster: &Cluster) -> Result<(u64, u64)> {
    let mut raw = client(cluster, "b").await?;
    let bucket = |name: &str, max_age: u64| {
        json!({
            "name": format!("KV_{name}"), "subjects": [format!("$KV.{name}.>")], "max_msgs_per_subject": 1, "discard": "new",
            "max_bytes": 2000, "max_age": max_age, "duplicate_window": 1_000_000_000, "allow_rollup_hdrs": true,
            "allow_msg_ttl": true, "subject_delete_marker_ttl": 3_600_000_000_000_u64,
        })
    };
    create(&mut raw, &bucket("online", 0)).await?;
    let mut keys = 0;
    while publish(&mut raw, &format!("$KV.online.{keys}"), "", "up").await? == 0 {
        keys += 1;
    }
    let expiring = bucket("online", 1_000_000_000).to_string();
    let updated = raw.request_json("$JS.API.STREAM.UPDATE.KV_online", &expiring).await?;
    ensure!(updated["error"].is_null(), "{updated}");
    // nats-server keeps a key whose marker does not fit, so a later key in a bucket with room shows that the time has passed.
    create(&mut raw, &bucket("later", 1_000_000_000)).await?;
    assert_eq!(publish(&mut raw, "$KV.later.key", "", "up").await?, 0);

    // Each marker takes a sequence.
    wait_until("the keys have expired", PATIENCE, async || {
        let mut last = [0; 2];
        for (last, name) in last.iter_mut().zip(["later", "online"]) {
            let info = raw.request_json(&format!("$JS.API.STREAM.INFO.KV_{name}"), "").await?;
            *last = info["state"]["last_seq"].as_u64().context("a sequence")?;
        }
        let markers = last[1] - keys;
        ensure!(
            last[0] > 1 && (markers >= keys || !cluster.program().is_levee()),
            "{last:?} for {keys} keys"
        );
        Ok(Some((keys, markers)))
    })
    .await
}

#[tokio::test]
async fn every_expired_key_of_a_full_bucket_gets_its_marker_unlike_on_nats_server() -> Result<()> {
    let test = "every_expired_key_of_a_full_bucket_gets_its_marker_unlike_on_nats_server";
    let Some(pair) = Pair::start(test, ACCOUNTS).await? else { return Ok(()) };

    let ((expected_keys, expected_markers), (keys, markers)) =
        tokio::try_join!(expire_keys(&pair.reference), expire_keys(&pair.subject))?;

    assert_eq!((keys, markers), (expected_keys, expected_keys));
    assert!(expected_markers < expected_keys, "nats-server stores all {expected_keys} markers by now");
    Ok(())
}

/// Sends bursts of messages of many sizes, each larger than the quota, to a stream that has all of it. Returns the error codes.
async fn overfill_stream(cluster: &Cluster) -> Result<BTreeSet<u64>> {
    let mut raw = client(cluster, "a").await?;
    create(&mut raw, &json!({ "name": "LOGS", "max_bytes": QUOTA })).await?;
    let text = "x".repeat(3000);
    let messages: Vec<_> = (0..400).map(|index| ("LOGS", "", &text[..index * 37 % 3000])).collect();
    let mut codes = BTreeSet::new();
    for _ in 0..3 {
        codes.extend(burst(&mut raw, &messages).await?);
    }
    for message in &messages[..100] {
        codes.extend(burst(&mut raw, &[*message]).await?);
    }
    let used = raw.request_json("$JS.API.INFO", "").await?["storage"].take();
    ensure!(used.as_u64().is_some_and(|used| used <= QUOTA), "{used}");
    Ok(codes)
}

#[tokio::test]
async fn a_stream_as_large_as_its_quota_continues_unlike_on_nats_server() -> Result<()> {
    let test = "a_stream_as_large_as_its_quota_continues_unlike_on_nats_server";
    let Some(pair) = Pair::start(test, ACCOUNTS).await? else { return Ok(()) };

    assert_eq!(overfill_stream(&pair.reference).await?, [0, OVER_QUOTA].into());
    assert_eq!(overfill_stream(&pair.subject).await?, [0].into());
    Ok(())
}

#[tokio::test]
async fn a_stream_as_large_as_its_server_continues_as_on_nats_server() -> Result<()> {
    let test = "a_stream_as_large_as_its_server_continues_as_on_nats_server";
    let Some(pair) = Pair::start_in_jetstream(test, "max_file_store: 10000").await? else { return Ok(()) };
    // With its subject and the overhead, a message takes a tenth of the limit.
    let payload = "x".repeat(969);

    for cluster in [&pair.reference, &pair.subject] {
        let mut raw = client(cluster, "").await?;
        create(&mut raw, &json!({ "name": "S", "max_bytes": 10_000 })).await?;
        assert_eq!(burst(&mut raw, &[("S", "", payload.as_str()); 10]).await?, [0; 10]);
        assert_eq!(cluster.node(0).monitoring("/jsz").await?["storage"], 10_000);
        // A new leader makes Levee sample its usage at the next publish.
        create(&mut raw, &json!({ "name": "OTHER", "storage": "memory" })).await?;

        assert_eq!(publish(&mut raw, "S", "", &payload).await?, 0);
    }
    Ok(())
}

/// The error codes of publishes in a full account: first those that replace a message, then those that need room.
async fn replace_in_full_account(cluster: &Cluster) -> Result<[Vec<u64>; 2]> {
    let mut raw = client(cluster, "a").await?;
    create(&mut raw, &json!({ "name": "LOGS", "max_bytes": 2500 })).await?;
    let bucket = json!({
        "name": "KV_b", "subjects": ["$KV.b.>"], "max_msgs_per_subject": 2, "discard": "new", "allow_rollup_hdrs": true,
    });
    create(&mut raw, &bucket).await?;
    let (value, larger) = ("x".repeat(1000), "x".repeat(2000));
    let (log, put) = (("LOGS", "", value.as_str()), ("$KV.b.full", "", value.as_str()));
    assert_eq!(burst(&mut raw, &[log, log, put, put, ("$KV.b.once", "", &value)]).await?, [0; 5]);
    fill_account(&mut raw).await?;

    let growing =
        [("$KV.b.new", "", value.as_str()), ("$KV.b.once", "", &value), ("$KV.b.full", "", &larger)];
    let replacing = [log, put, ("$KV.b.once", ROLLUP, "")];
    let mut codes = [Vec::new(), Vec::new()];
    for (index, messages) in [(1, growing), (0, replacing)] {
        for message in messages {
            codes[index].extend(burst(&mut raw, &[message]).await?);
        }
    }
    Ok(codes)
}

#[tokio::test]
async fn a_full_account_takes_what_replaces_a_message_unlike_on_nats_server() -> Result<()> {
    let test = "a_full_account_takes_what_replaces_a_message_unlike_on_nats_server";
    let Some(pair) = Pair::start(test, ACCOUNTS).await? else { return Ok(()) };

    assert_eq!(replace_in_full_account(&pair.reference).await?, [[OVER_QUOTA; 3], [OVER_QUOTA; 3]]);
    assert_eq!(replace_in_full_account(&pair.subject).await?, [[0; 3], [OVER_QUOTA; 3]]);
    Ok(())
}

/// Waits until each of three servers reports the usage of whole accounts, and its peers as current. On nats-server only the meta
/// leader knows that.
async fn check_reports(cluster: &Cluster) -> Result<()> {
    for user in ["a", "b"] {
        let mut raw = client(cluster, user).await?;
        for (name, storage, replicas) in [("R", "file", 3), ("F", "file", 1), ("M", "memory", 1)] {
            create(&mut raw, &json!({ "name": name, "storage": storage, "num_replicas": replicas })).await?;
            // nats-server may respond before this server knows the stream's subjects.
            wait_until("the message is stored", PATIENCE, async || {
                let ack = raw.request(name, "NATS/1.0\r\nNats-Msg-Id: 1\r\n\r\n", &"x".repeat(1000)).await?;
                Ok(ack.payload.contains(r#""seq":1"#).then_some(()))
            })
            .await?;
        }
    }
    let (in_file, in_memory) = (1063, 1045);
    for node in cluster.nodes() {
        wait_until("the report is as expected", PATIENCE, async || {
            let jsz = node.monitoring("/jsz?accounts=true").await?;
            for name in ["A", "B"] {
                let mut accounts = jsz["account_details"].as_array().into_iter().flatten();
                let account = accounts.find(|account| account["name"] == name).context(name)?;
                ensure!(account["storage"] == 4 * in_file && account["memory"] == in_memory, "{account}");
            }
            let varz = node.monitoring("/varz").await?;
            for meta in [&jsz["meta_cluster"], &varz["jetstream"]["meta"]] {
                let peers = meta["replicas"].as_array().into_iter().flatten();
                let current: Vec<bool> = peers.map(|peer| peer["current"] == true).collect();
                let knows_peers = cluster.program().is_levee() || meta["leader"] == node.name();
                ensure!(meta["leader"].is_string() && (current == [true, true] || !knows_peers), "{meta}");
            }
            Ok(Some(()))
        })
        .await?;
    }
    Ok(())
}

#[tokio::test]
async fn every_server_reports_accounts_and_the_meta_group_as_nats_server_does() -> Result<()> {
    let test = "every_server_reports_accounts_and_the_meta_group_as_nats_server_does";
    let setup = || Setup { nodes: 3, extra: ACCOUNTS.to_owned(), ..Setup::steady() };
    let Some(mut pair) = Pair::with(test, &setup).await? else { return Ok(()) };

    tokio::try_join!(check_reports(&pair.reference), check_reports(&pair.subject))?;

    pair.subject.kill(2)?;
    for node in &pair.subject.nodes()[..2] {
        wait_until("only the server that is down is not current", PATIENCE, async || {
            let meta = node.monitoring("/jsz").await?["meta_cluster"].take();
            let peers = meta["replicas"].as_array().into_iter().flatten();
            let current: Vec<bool> = peers.map(|peer| peer["current"] == true).collect();
            ensure!(current == [true, false], "{meta}");
            Ok(Some(()))
        })
        .await?;
    }
    Ok(())
}
