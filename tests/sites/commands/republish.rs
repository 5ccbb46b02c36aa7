//! `levee site republish`.

use std::process::Stdio;

use anyhow::{Result, ensure};
use async_nats::{Client, HeaderMap};
use levee_tests::client::api_ok;
use levee_tests::sites::Sites;
use serde_json::{Value, json};

use super::{assert_row, failed, results, site};
use crate::stream::Stream;

/// Protects east's streams, stores what `write` sends only there, promotes west, and rejoins. Returns a client of west.
async fn diverge(sites: &mut Sites, write: impl Future<Output = Result<()>>) -> Result<Client> {
    diverge_and_return(sites, write).await?;
    results(&sites.east, "rejoin --from west --all --yes").await?;
    sites.west.client().await
}

/// The steps of [`diverge`] before the rejoin.
async fn diverge_and_return(sites: &mut Sites, write: impl Future<Output = Result<()>>) -> Result<()> {
    results(&sites.west, "protect --from east --all").await?;
    sites.west.kill()?;
    write.await?;
    sites.east.kill()?;
    sites.west.restart().await?;
    results(&sites.west, "promote --from east --all --yes").await?;
    sites.east.restart().await?;
    sites.wait_for_link().await
}

async fn put(client: &Client, subject: &str, value: &str, headers: &[(&'static str, &str)]) -> Result<()> {
    let mut map = HeaderMap::new();
    headers.iter().for_each(|(name, value)| map.insert(*name, *value));
    let ack = client.request_with_headers(subject.to_owned(), map, value.to_owned().into()).await?;
    let ack: Value = serde_json::from_slice(&ack.payload)?;
    ensure!(ack.get("error").is_none(), "{subject}: {ack}");
    Ok(())
}

async fn values(client: &Client, stream: &str) -> Result<Vec<String>> {
    let messages = Stream::named(client, stream).contents().await?;
    Ok(messages
        .iter()
        .map(|message| String::from_utf8_lossy(message.payload.as_ref()).into_owned())
        .collect())
}

#[tokio::test(flavor = "multi_thread")]
async fn each_message_is_stored_once_despite_retries_and_a_killed_command() -> Result<()> {
    let mut sites = Sites::linked(1, 1).await?;
    let (east, window) = (sites.east.client().await?, 100_000_000);
    let log = Stream::origin(&east, "S", json!({ "duplicate_window": window })).await?;
    let fields = json!({ "duplicate_window": window, "metadata": { "levee.partitions": "2" } });
    let partitioned = Stream::origin(&east, "P", fields).await?;
    log.fill("a", [0]).await?;
    let west = diverge(&mut sites, async {
        log.fill("a", 1..=4).await?;
        for number in 5..60 {
            put(&east, "S.a", &number.to_string(), &[]).await?;
        }
        for key in ["a", "b", "c", "d"] {
            partitioned.publish(key, key).await?;
        }
        anyhow::Ok(())
    })
    .await?;
    let log = Stream::named(&west, "S");
    log.fill("a", 1..=2).await?;
    Stream::named(&west, "P").publish("c", "c").await?;

    assert_row(&failed(&sites.east, "republish --from west --all --yes").await?, "S", "failed", "in west");
    assert!(site(&sites.west, "republish --from east --all").await?.failure()?.contains("--yes"));
    let plan = site(&sites.west, "republish --from east --all --dry-run --json").await?.json()?;
    assert_row(&plan, "S", "planned", "57 would be published, 2 already there");
    assert_row(&plan, "P", "planned", "3 would be published, 1 already there");

    let mut command = tokio::process::Command::new(sites.west.cluster.program().path());
    command.args("site republish --from east --stream S --yes --no-context --server".split(' '));
    let mut command = command.arg(sites.west.url()?).stdout(Stdio::null()).kill_on_drop(true).spawn()?;
    log.info_until("some are published", |info| info["state"]["messages"].as_u64() > Some(6)).await?;
    command.kill().await?;
    results(&sites.west, "republish --from east --all --yes").await?;

    assert_eq!(values(&west, "S").await?, (0..60).map(|number| number.to_string()).collect::<Vec<_>>());
    assert_eq!(Stream::named(&west, "P").info().await?["state"]["messages"], 4);
    let names = api_ok(&sites.east.client().await?, "STREAM.NAMES", &Value::Null).await?;
    assert_eq!(names["streams"], json!(["P~0", "P~1", "S"]));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn what_could_harm_newer_messages_is_kept_and_named() -> Result<()> {
    let mut sites = Sites::linked(1, 1).await?;
    let east = sites.east.client().await?;
    Stream::origin(&east, "KV_B", json!({ "max_msgs_per_subject": 2, "allow_rollup_hdrs": true })).await?;
    Stream::origin(&east, "S", json!({ "allow_rollup_hdrs": true, "allow_atomic": true })).await?;
    Stream::origin(&east, "OBJ_O", json!({ "subjects": ["$O.O.>"] })).await?;
    put(&east, "KV_B.a", "a1", &[]).await?;
    let west = diverge(&mut sites, async {
        put(&east, "KV_B.a", "a2", &[("Nats-Expected-Last-Subject-Sequence", "1")]).await?;
        put(&east, "KV_B.b", "b1", &[("Nats-Rollup", "sub")]).await?;
        put(&east, "KV_B.a", "a3", &[("Nats-Expected-Last-Subject-Sequence", "2"), ("Own", "kept")]).await?;
        put(&east, "S.a", "rollup", &[("Nats-Rollup", "all")]).await?;
        put(&east, "S.a", "expecting", &[("Nats-Expected-Last-Sequence", "1")]).await?;
        let batch = [("Nats-Batch-Id", "b"), ("Nats-Batch-Sequence", "1"), ("Nats-Batch-Commit", "1")];
        put(&east, "S.a", "batch", &batch).await?;
        put(&east, "S.a", "record", &[("Kafka-Timestamp", "1")]).await?;
        put(&east, "S.a", "derived", &[("ce-leveehops", "1")]).await?;
        put(&east, "$O.O.C.a", "chunk", &[]).await
    })
    .await?;
    put(&west, "KV_B.b", "b2", &[]).await?;
    put(&west, "S.a", "newer", &[]).await?;

    let printed = site(&sites.west, "republish --from east --all --yes").await?.failure()?;

    for reason in [
        "KV_B.b: kept: its key",
        "its rollup",
        "expected an earlier",
        "atomic batch",
        "Kafka record",
        "from a trigger",
        "object store",
    ] {
        assert!(printed.contains(reason), "{reason}: {printed}");
    }
    assert_eq!(values(&west, "KV_B").await?, ["b2", "a2", "a3"]);
    assert_eq!(values(&west, "S").await?, ["newer"]);
    let bucket = async_nats::jetstream::new(west.clone()).get_stream("KV_B").await?;
    assert!(bucket.get_last_raw_message_by_subject("KV_B.a").await?.headers.get("Own").is_some());

    let forced = failed(&sites.west, "republish --from east --all --yes --force").await?;

    assert_row(&forced, "KV_B", "done", "1 published");
    assert_row(&forced, "S", "failed", "2 kept");
    assert_eq!(values(&west, "KV_B").await?, ["a2", "a3", "b1"]);
    assert_eq!(values(&west, "S").await?, ["newer", "expecting", "batch", "derived"]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_message_is_kept_if_another_has_its_id_or_it_no_longer_fits() -> Result<()> {
    let mut sites = Sites::linked(1, 1).await?;
    let east = sites.east.client().await?;
    let fields = json!({ "duplicate_window": 3_600_000_000_000_u64, "max_msg_size": 256 });
    Stream::origin(&east, "S", fields).await?;
    let (id, large) = ([("Nats-Msg-Id", "order")], "x".repeat(200));
    let west = diverge(&mut sites, async {
        put(&east, "S.a", "created", &id).await?;
        put(&east, "S.a", &large, &[]).await?;
        put(&east, "S.a", "small", &[]).await
    })
    .await?;
    put(&west, "S.a", "paid", &id).await?;

    for (flags, reason) in [("--yes", "another subject or payload"), ("--yes --force", "duplicate window")] {
        let printed = site(&sites.west, &format!("republish --from east --all {flags}")).await?.failure()?;
        assert!(printed.contains(reason) && printed.contains("max_msg_size"), "{printed}");
    }

    assert_eq!(values(&west, "S").await?, ["paid", "small"]);
    assert_eq!(values(&sites.east.client().await?, "S_DIVERGED_1").await?, ["created", large.as_str()]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_stream_gives_up_only_older_messages() -> Result<()> {
    let mut sites = Sites::linked(1, 1).await?;
    let east = sites.east.client().await?;
    let fields = json!({ "max_msgs": 3 });
    let streams =
        [Stream::origin(&east, "S", fields.clone()).await?, Stream::origin(&east, "T", fields).await?];
    for stream in &streams {
        stream.fill("a", 0..3).await?;
    }
    let west = diverge(&mut sites, async {
        for stream in &streams {
            stream.fill("a", [3]).await?;
        }
        anyhow::Ok(())
    })
    .await?;
    Stream::named(&west, "S").fill("a", 4..7).await?;
    Stream::named(&west, "T").fill("a", 4..6).await?;

    let printed = site(&sites.west, "republish --from east --all --yes").await?.failure()?;

    assert!(printed.contains("would remove newer messages"), "{printed}");
    assert_eq!(values(&west, "S").await?, ["4", "5", "6"]);
    assert_eq!(values(&west, "T").await?, ["4", "5", "3"]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_positions_of_connectors_are_never_published() -> Result<()> {
    let mut sites = Sites::linked(1, 1).await?;
    let east = sites.east.client().await?;
    Stream::origin(&east, "KV_levee-connect", json!({})).await?;
    Stream::origin(&east, "KV_own", json!({ "metadata": { "_levee.connectors": "true" } })).await?;
    put(&east, "KV_levee-connect.a", "5", &[]).await?;
    put(&east, "KV_own.a", "5", &[]).await?;
    let west = diverge(&mut sites, async {
        put(&east, "KV_levee-connect.a", "10", &[]).await?;
        put(&east, "KV_own.a", "10", &[]).await
    })
    .await?;

    let report = failed(&sites.west, "republish --from east --all --yes --force").await?;

    for bucket in ["KV_levee-connect", "KV_own"] {
        assert_row(&report, bucket, "failed", "positions of connectors");
        assert_eq!(values(&west, bucket).await?, ["5"]);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_message_that_was_erased_meanwhile_is_published_neither_by_a_rejoin_nor_by_force() -> Result<()> {
    let mut sites = Sites::linked(1, 1).await?;
    let east = sites.east.client().await?;
    Stream::origin(&east, "S", json!({})).await?;
    results(&sites.west, "protect --from east --all").await?;
    sites.west.kill()?;
    put(&east, "S.ann", "erased", &[]).await?;
    put(&east, "S.bob", "stays", &[]).await?;
    sites.east.kill()?;
    sites.west.restart().await?;
    results(&sites.west, "promote --from east --all --yes").await?;
    crate::erase::erase(&sites.west.cluster, "S --subject S.ann --yes --json").await?.json()?;
    sites.east.restart().await?;
    sites.wait_for_link().await?;

    let rejoined = site(&sites.east, "rejoin --from west --yes --json").await?.json()?.to_string();
    let forced = failed(&sites.west, "republish --from east --all --yes --force").await?;

    assert!(rejoined.contains("1 published, 0 already there, 1 kept, of which 1 were erased"), "{rejoined}");
    assert_row(&forced, "S", "failed", "1 were erased");
    assert_eq!(values(&sites.west.client().await?, "S").await?, ["stays"]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn megabytes_are_published_past_a_message_that_the_added_headers_take_beyond_max_payload() -> Result<()>
{
    let mut sites = Sites::linked(1, 1).await?;
    let east = sites.east.client().await?;
    Stream::origin(&east, "S", json!({})).await?;
    let message = |number: usize| {
        let bytes = match number {
            1 => east.max_payload(),
            50 | 90 => east.max_payload() - 1000,
            _ => 3 + number * 37 % 2000,
        };
        format!("{number:03}{}", ".".repeat(bytes - 3))
    };
    let mut messages = Vec::from_iter((0..100).map(message));
    diverge_and_return(&mut sites, async {
        for message in &messages {
            put(&east, "S.a", message, &[]).await?;
        }
        anyhow::Ok(())
    })
    .await?;

    let rejoined = site(&sites.east, "rejoin --from west --yes --json").await?.json()?.to_string();
    let plan = site(&sites.west, "republish --from east --all --dry-run --json").await?.json()?;
    let printed = site(&sites.west, "republish --from east --all --yes").await?.failure()?;

    assert!(rejoined.contains("99 published, 0 already there, 1 kept"), "{rejoined}");
    assert_row(&plan, "S", "planned", "0 would be published, 0 already there, 1 kept");
    assert!(printed.contains("it exceeds max_payload"), "{printed}");
    let kept = [messages.remove(1)];
    ensure!(values(&sites.west.client().await?, "S").await? == messages, "the stream has other messages");
    ensure!(values(&sites.east.client().await?, "S_DIVERGED_1").await? == kept, "others are kept");
    Ok(())
}
