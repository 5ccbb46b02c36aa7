//! Stream backup and restore.

use anyhow::{Context as _, Result, ensure};
use async_nats::{Client, Subscriber};
use futures::StreamExt as _;
use levee_tests::archive::{Backup, api, backup, restore, seen};
use levee_tests::base64::decoded;
use levee_tests::wait::{PATIENCE, wait_until};
use serde_json::{Value, json};
use tokio::time::timeout;

use crate::features::Bare;
use crate::fixture::Ground;

/// A stream with gaps at both ends and in the middle, headers, and a consumer that is halfway through it.
async fn filled(ground: &Ground, hint: &str, fields: Value) -> Result<Bare> {
    let stream = Bare::new(ground, hint, fields).await?;
    for number in 1..=40_u32 {
        let id = number.to_string();
        let body = "x".repeat(number as usize * 20);
        stream.publish(&format!("k{}", number % 7), &body, &[("Nats-Msg-Id", &id)]).await?;
    }
    for seq in [1, 2, 17, 18, 40] {
        let deleted = stream.api("STREAM.MSG.DELETE", &json!({ "seq": seq })).await?;
        ensure!(deleted["success"] == true, "{deleted}");
    }
    let name = &stream.name;
    let config = json!({"durable_name": "half", "ack_policy": "explicit", "ack_wait": 600_000_000_000_u64});
    let request = json!({"stream_name": name, "config": config});
    let created = api(&stream.client, &format!("CONSUMER.CREATE.{name}.half"), &request).await?;
    ensure!(created.get("error").is_none(), "{created}");
    let inbox = stream.client.new_inbox();
    let mut messages = stream.client.subscribe(inbox.clone()).await?;
    let next = format!("$JS.API.CONSUMER.MSG.NEXT.{name}.half");
    stream.client.publish_with_reply(next, inbox, r#"{"batch":10}"#.into()).await?;
    for number in 0..10 {
        let message = timeout(PATIENCE, messages.next()).await?.context("a message")?;
        // Some stay unacked, but not the first.
        if number % 3 != 2 {
            let reply = message.reply.context("a reply subject")?;
            timeout(PATIENCE, stream.client.request(reply, "+ACK".into())).await??;
        }
    }
    Ok(stream)
}

async fn delete(stream: &Bare) -> Result<()> {
    let deleted = stream.api("STREAM.DELETE", &json!({})).await?;
    ensure!(deleted["success"] == true, "{deleted}");
    Ok(())
}

pub(crate) async fn a_stream_is_restored_from_its_archive(ground: &Ground) -> Result<()> {
    for storage in ["file", "memory"] {
        let stream = filled(ground, "BACKUP", json!({ "storage": storage })).await?;
        let before = seen(&stream.client, &stream.name).await?;
        let saved = backup(&stream.client, &stream.name, &json!({"chunk_size": 1024})).await?;
        assert_eq!(saved.state["messages"], 35, "{}", saved.state);
        assert!(saved.chunks > 1, "one chunk shows no flow");
        delete(&stream).await?;

        let request = json!({"config": saved.config, "state": saved.state});
        let answer = restore(&stream.client, &request, &saved.archive, 700).await?;

        assert_eq!(answer["type"], "io.nats.jetstream.api.v1.stream_create_response", "{answer}");
        assert_eq!(answer["state"]["last_seq"], 40, "{answer}");
        assert_eq!(seen(&stream.client, &stream.name).await?, before);
        let again = stream.publish("k1", "again", &[("Nats-Msg-Id", "33")]).await?;
        assert_eq!((&again["duplicate"], &again["seq"]), (&json!(true), &json!(33)), "{again}");
        assert_eq!(stream.publish("k1", "new", &[]).await?["seq"], 41);
    }
    Ok(())
}

/// Waits until the stream's last sequence is `last`, and returns all message bodies.
async fn bodies(client: &Client, name: &str, last: u64) -> Result<Vec<String>> {
    wait_until(&format!("{name} has sequence {last}"), PATIENCE, async || {
        let info = api(client, &format!("STREAM.INFO.{name}"), &json!({})).await?;
        Ok((info["state"]["last_seq"].as_u64() >= Some(last)).then_some(()))
    })
    .await?;
    let seen = seen(client, name).await?;
    seen["messages"].as_array().context("messages")?.iter().map(|message| decoded(&message["data"])).collect()
}

pub(crate) async fn a_mirror_and_a_sourcing_stream_resume_where_their_archives_end(
    ground: &Ground,
) -> Result<()> {
    let origin = Bare::new(ground, "BACK_ORIGIN", json!({})).await?;
    let client = &ground.client;
    let copies = [
        (ground.name("BACK_MIRROR"), json!({"mirror": {"name": origin.name}})),
        (ground.name("BACK_SOURCE"), json!({"sources": [{"name": origin.name}]})),
    ];
    for number in 1..=6 {
        origin.publish("a", &number.to_string(), &[]).await?;
    }
    let mut saved = Vec::new();
    for (name, config) in &copies {
        let mut config = config.clone();
        config["name"] = json!(name);
        config["num_replicas"] = json!(ground.replicas);
        let created = api(client, &format!("STREAM.CREATE.{name}"), &config).await?;
        ensure!(created.get("error").is_none(), "{created}");
        assert_eq!(bodies(client, name, 6).await?.len(), 6);
        saved.push(backup(client, name, &json!({})).await?);
        api(client, &format!("STREAM.DELETE.{name}"), &json!({})).await?;
    }
    let of_origin = backup(client, &origin.name, &json!({})).await?;
    let back = async |backup: &Backup| {
        let request = json!({"config": backup.config, "state": backup.state});
        let answer = restore(client, &request, &backup.archive, 1000).await?;
        ensure!(answer.get("error").is_none(), "{answer}");
        anyhow::Ok(())
    };

    origin.publish("a", "7", &[]).await?;
    for (backup, (name, _)) in saved.iter().zip(&copies) {
        back(backup).await?;
        assert_eq!(bodies(client, name, 7).await?, ["1", "2", "3", "4", "5", "6", "7"], "{name}");
    }
    // The origin is restored too, as a new incarnation with the same messages.
    for name in copies.iter().map(|(name, _)| name).chain([&origin.name]) {
        api(client, &format!("STREAM.DELETE.{name}"), &json!({})).await?;
    }
    for backup in saved.iter().chain([&of_origin]) {
        back(backup).await?;
    }
    origin.publish("a", "new", &[]).await?;
    origin.publish("a", "newer", &[]).await?;
    for (name, _) in &copies {
        let expected = ["1", "2", "3", "4", "5", "6", "new", "newer"];
        assert_eq!(bodies(client, name, 8).await?, expected, "{name}");
    }
    Ok(())
}

pub(crate) async fn a_restore_can_be_requested_again_before_its_first_chunk(ground: &Ground) -> Result<()> {
    let stream = filled(ground, "ASKED", json!({})).await?;
    let saved = backup(&stream.client, &stream.name, &json!({})).await?;
    delete(&stream).await?;
    let request = json!({"config": saved.config, "state": saved.state});

    let lost = stream.api("STREAM.RESTORE", &request).await?;
    let answer = restore(&stream.client, &request, &saved.archive, 1000).await?;

    assert_eq!(answer["state"]["messages"], 35, "{answer}");
    let subject = lost["deliver_subject"].as_str().context("where the first one listened")?.to_owned();
    assert!(stream.client.request(subject, "x".into()).await.is_err(), "nobody listens there any more");
    delete(&stream).await?;

    // Once a chunk has arrived, the restore belongs to its sender.
    let begun = stream.api("STREAM.RESTORE", &request).await?;
    let subject = begun["deliver_subject"].as_str().context("where to send it")?.to_owned();
    stream.client.request(subject.clone(), saved.archive[..100].to_vec().into()).await?;
    let again = stream.api("STREAM.RESTORE", &request).await?;
    assert_eq!(again["error"]["err_code"], 10130, "{again}");
    stream.client.request(subject.clone(), saved.archive[100..].to_vec().into()).await?;
    let last = stream.client.request(subject, "".into()).await?;
    let last: Value = serde_json::from_slice(&last.payload)?;
    assert_eq!(last["state"]["messages"], 35, "{last}");
    Ok(())
}

pub(crate) async fn a_stream_is_restored_with_a_changed_configuration(ground: &Ground) -> Result<()> {
    let stream = filled(ground, "CHANGED", json!({})).await?;
    let saved = backup(&stream.client, &stream.name, &json!({"no_consumers": true})).await?;
    delete(&stream).await?;

    let mut config = saved.config.clone();
    config["max_msgs_per_subject"] = json!(2);
    config["subjects"] = json!([format!("{}.k1", stream.name)]);
    let request = json!({"config": config, "state": saved.state});
    let answer = restore(&stream.client, &request, &saved.archive, 100_000).await?;

    assert_eq!(answer["state"]["messages"], 14, "{answer}");
    assert_eq!(answer["state"]["consumer_count"], 0, "{answer}");
    assert_eq!(stream.publish("k1", "new", &[]).await?["seq"], 41);
    let elsewhere = stream.client.request(format!("{}.k2", stream.name), "".into()).await;
    assert!(elsewhere.is_err(), "nobody takes what the stream does not capture any more");
    Ok(())
}

pub(crate) async fn a_bad_archive_is_refused_and_leaves_nothing_behind(ground: &Ground) -> Result<()> {
    let stream = filled(ground, "BAD", json!({})).await?;
    let saved = backup(&stream.client, &stream.name, &json!({})).await?;
    let request = json!({"config": saved.config, "state": saved.state});
    let exists = restore(&stream.client, &request, &saved.archive, 1000).await?;
    assert_eq!(exists["error"]["err_code"], 10130, "{exists}");
    delete(&stream).await?;

    let good = &saved.archive;
    let mut flipped = good.clone();
    // In the first checksum: elsewhere a flipped bit can yield the same bytes, copied from another offset.
    flipped[b"\xff\x06\x00\x00S2sTwO\x00len".len()] ^= 4;
    let bad: [(&str, Vec<u8>, &str); 6] = [
        ("nothing", Vec::new(), "truncated"),
        ("cut", good[..good.len() - 30].to_vec(), "truncated"),
        ("flipped", flipped, "damaged"),
        ("garbage", vec![b'x'; 5000], "not an S2 stream"),
        ("tar", b"\xff\x06\x00\x00S2sTwO\x01\x0c\x00\x00".to_vec(), "truncated"),
        ("twice", [&good[..], &good[10..]].concat(), "behind its end"),
    ];
    for (what, archive, why) in bad {
        let answer = restore(&stream.client, &request, &archive, 1000).await?;
        assert_eq!(answer["error"]["err_code"], 10062, "{what}: {answer}");
        let text = answer["error"]["description"].as_str().unwrap_or_default();
        assert!(text.starts_with("restore failed: ") && text.contains(why), "{what}: {text}");
        let gone = stream.api("STREAM.INFO", &json!({})).await?;
        assert_eq!(gone["error"]["err_code"], 10059, "{what}: {gone}");
    }
    let mut other = request.clone();
    other["config"]["name"] = json!("ANOTHER");
    let call = format!("STREAM.RESTORE.{}", stream.name);
    assert_eq!(api(&stream.client, &call, &other).await?["error"]["err_code"], 10056);
    assert_eq!(api(&stream.client, &call, &json!({})).await?["error"]["err_code"], 10003);

    let answer = restore(&stream.client, &request, good, 1000).await?;
    assert_eq!(answer["state"]["messages"], 35, "{answer}");
    Ok(())
}

pub(crate) async fn a_stream_is_invisible_until_it_is_restored(ground: &Ground) -> Result<()> {
    let stream = filled(ground, "HIDDEN", json!({})).await?;
    let saved = backup(&stream.client, &stream.name, &json!({})).await?;
    delete(&stream).await?;
    let request = json!({"config": saved.config, "state": saved.state});
    let begun = stream.api("STREAM.RESTORE", &request).await?;
    let subject = begun["deliver_subject"].as_str().context("where to send it")?.to_owned();
    let half = saved.archive[..saved.archive.len() / 2].to_vec();
    stream.client.request(subject.clone(), half.into()).await?;

    assert_eq!(stream.api("STREAM.INFO", &json!({})).await?["error"]["err_code"], 10059);
    let names = api(&stream.client, "STREAM.NAMES", &json!({})).await?;
    let names = names["streams"].as_array().cloned().unwrap_or_default();
    assert!(!names.contains(&json!(stream.name)), "{names:?}");
    assert!(stream.client.request(format!("{}.k1", stream.name), "".into()).await.is_err());
    let again = stream.api("STREAM.CREATE", &saved.config).await?;
    assert_eq!(again["error"]["err_code"], 10058, "{again}");

    // The client abandons the restore, which is cleaned up after a while.
    wait_until("the restore that nobody goes on with is given up", PATIENCE, async || {
        let created = stream.api("STREAM.CREATE", &saved.config).await?;
        Ok((created.get("error").is_none()).then_some(()))
    })
    .await?;
    assert_eq!(stream.state().await?["messages"], 0);
    assert!(stream.client.request(subject, "x".into()).await.is_err(), "nobody listens any more");
    Ok(())
}

/// Starts a snapshot through the raw API. Returns the response and the subscription for the chunks, which
/// wait for acks once the window is full.
async fn begin(stream: &Bare, chunk_bytes: u64, window_bytes: u64) -> Result<(Value, Subscriber)> {
    let inbox = stream.client.new_inbox();
    let chunks = stream.client.subscribe(inbox.clone()).await?;
    let request = json!({"deliver_subject": inbox, "chunk_size": chunk_bytes, "window_size": window_bytes});
    let begun = stream.api("STREAM.SNAPSHOT", &request).await?;
    ensure!(begun.get("error").is_none(), "{begun}");
    Ok((begun, chunks))
}

pub(crate) async fn a_snapshot_respects_its_window_and_reports_why_it_ends(ground: &Ground) -> Result<()> {
    let stream = Bare::new(ground, "WINDOW", json!({})).await?;
    for number in 0..30_u32 {
        let noise: String = (0..1000_u32)
            .map(|at| char::from(b'a' + (number * 7919 + at * at).to_le_bytes()[1] % 26))
            .collect();
        stream.publish("x", &noise, &[]).await?;
    }
    let (_, mut chunks) = begin(&stream, 1024, 4096).await?;

    let mut sizes = Vec::new();
    let end = loop {
        let chunk = timeout(PATIENCE, chunks.next()).await?.context("a chunk")?;
        if chunk.payload.is_empty() {
            break chunk;
        }
        let reply = chunk.reply.context("where acks go")?.to_string();
        assert!(reply.starts_with(&format!("$JS.SNAPSHOT.ACK.{}.", stream.name)), "{reply}");
        assert!(reply.ends_with(&format!(".1024.{}", sizes.len() + 1)), "{reply}");
        sizes.push(chunk.payload.len());
    };
    assert_eq!(sizes, [1024; 4], "without acks a window and no more");
    assert_eq!(end.status.map(|status| status.as_u16()), Some(408));
    assert_eq!(end.description.as_deref(), Some("No Flow Response"));
    for (body, code) in
        [(json!({}), 10003), (json!({"deliver_subject": "a.*"}), 10015), (json!({"chunk_size": 1}), 10015)]
    {
        assert_eq!(stream.api("STREAM.SNAPSHOT", &body).await?["error"]["err_code"], code, "{body}");
    }
    Ok(())
}

/// Random letters, which do not compress.
fn noise(mut state: u64, len: usize) -> String {
    let letters = (0..len).map(|_| {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        char::from(b'a' + state.to_le_bytes()[7] % 26)
    });
    letters.collect()
}

pub(crate) async fn keys_that_are_overwritten_meanwhile_are_archived_as_they_were(
    ground: &Ground,
) -> Result<()> {
    let stream = Bare::new(ground, "OVERWRITTEN", json!({"max_msgs_per_subject": 1})).await?;
    for key in 0..12 {
        stream.publish(&key.to_string(), &noise(key, 60_000), &[]).await?;
    }
    let before = seen(&stream.client, &stream.name).await?;
    let (begun, mut chunks) = begin(&stream, 65_536, 65_536).await?;

    let mut archive = Vec::new();
    loop {
        let chunk = timeout(PATIENCE, chunks.next()).await?.context("a chunk")?;
        if chunk.payload.is_empty() {
            assert_eq!(chunk.status.map(|status| status.as_u16()), Some(204), "{:?}", chunk.description);
            break;
        }
        if archive.is_empty() {
            // The remaining chunks wait for its ack.
            for key in 0..12 {
                stream.publish(&key.to_string(), "new", &[]).await?;
            }
        }
        archive.extend_from_slice(&chunk.payload);
        if let Some(reply) = chunk.reply {
            stream.client.publish(reply, "".into()).await?;
        }
    }
    delete(&stream).await?;
    let request = json!({"config": begun["config"], "state": begun["state"]});
    let answer = restore(&stream.client, &request, &archive, 100_000).await?;

    assert_eq!(answer["state"]["messages"], 12, "{answer}");
    assert!(seen(&stream.client, &stream.name).await? == before, "other values came back");
    Ok(())
}
