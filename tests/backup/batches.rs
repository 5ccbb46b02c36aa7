//! Backups and restores of more than one request or page holds.

use anyhow::{Context as _, Result, ensure};
use async_nats::Client;
use async_nats::jetstream::{self, kv};
use futures::{StreamExt as _, TryStreamExt as _};
use levee_tests::client::{api_ok, read_all};
use levee_tests::ports::Port;
use levee_tests::wait::PATIENCE;
use serde_json::{Value, json};

use crate::fixture::{
    bodies, create, gateway, holds, mixed_messages, publish_all, single, single_with, stream,
};
use crate::removals::{purge, store};

/// More messages, ids or removals than one update of a restore has.
const ITEMS: usize = 17_000;
/// More streams or consumers than one page of a list has.
const LISTED: usize = 260;

#[tokio::test]
async fn messages_of_mixed_sizes_are_restored_in_parts_within_any_max_payload() -> Result<()> {
    let (_lost, client, mut backups) = single().await?;
    create(&client, "S", json!({})).await?;
    let messages = mixed_messages(client.max_payload() - 50);
    publish_all(&client, &messages).await?;
    backups.create().await?;
    backups.ok("verify").await?;

    for lines in ["", "max_payload: 64KB"] {
        let (cluster, client, _) = single_with(lines).await?;
        backups.connect(&cluster, "sys");
        backups.ok("restore --no-gap").await?;
        let restored = read_all(&client, "S").await?.into_iter().map(|one| (one.subject, one.body));
        ensure!(restored.eq(messages.iter().cloned()), "the stream has other messages with {lines:?}");
    }
    Ok(())
}

#[tokio::test]
async fn the_duplicate_window_keeps_the_ids_of_thousands_of_removed_messages() -> Result<()> {
    let (_lost, client, mut backups) = single().await?;
    create(&client, "S", json!({ "duplicate_window": 3_600_000_000_000_u64 })).await?;
    let messages = vec![("S.a".to_owned(), String::new()); ITEMS];
    publish_all(&client, &messages).await?;
    purge(&client, json!({ "keep": 10 })).await?;
    backups.create().await?;
    let (cluster, client, _) = single().await?;
    backups.connect(&cluster, "sys");

    backups.ok("restore").await?;

    assert_eq!(publish_all(&client, &messages).await?, ITEMS);
    holds(&client, "S", 10).await
}

/// The configurations of the consumers of `S`, and how many messages each has pending.
async fn consumers(client: &Client) -> Result<Vec<Value>> {
    let mut all = Vec::new();
    loop {
        let page = api_ok(client, "CONSUMER.LIST.S", &json!({ "offset": all.len() })).await?;
        let listed = page["consumers"].as_array().context("no list")?;
        all.extend(listed.iter().map(|one| json!([one["config"], one["num_pending"]])));
        if page["total"] == all.len() {
            return Ok(all);
        }
    }
}

#[tokio::test]
async fn hundreds_of_consumers_are_restored_and_the_plan_counts_those_that_it_deletes() -> Result<()> {
    let (_cluster, client, backups) = single().await?;
    create(&client, "S", json!({})).await?;
    store(&client, "a1 b1 b2").await?;
    let add = async |name: String, filter: &str| {
        let config =
            json!({ "durable_name": name, "filter_subject": filter, "description": ".".repeat(4000) });
        api_ok(
            &client,
            &format!("CONSUMER.CREATE.S.{name}"),
            &json!({ "stream_name": "S", "config": config }),
        )
        .await
    };
    let added =
        futures::stream::iter(0..LISTED).map(|number| add(format!("c{number}"), ["S.a", "S.b"][number % 2]));
    added.buffered(32).try_collect::<Vec<_>>().await?;
    let before = consumers(&client).await?;
    backups.create().await?;
    add("on_the_last_page".to_owned(), "S.a").await?;

    let report = backups.ok("restore --overwrite").await?;

    ensure!(report.to_string().contains("on_the_last_page"), "{report}");
    ensure!(before.len() == LISTED && consumers(&client).await? == before, "the stream has other consumers");
    Ok(())
}

#[tokio::test]
async fn a_restore_finds_the_stream_to_replace_among_hundreds() -> Result<()> {
    let (_cluster, client, backups) = single().await?;
    create(&client, "S", json!({})).await?;
    store(&client, "a1").await?;
    backups.create().await?;
    store(&client, "a2").await?;
    let others = futures::stream::iter(0..LISTED).map(async |number| {
        let name = format!("OTHER{number}");
        stream(&client, "CREATE", &name, json!({ "name": name, "storage": "memory" })).await
    });
    others.buffered(32).try_collect::<Vec<_>>().await?;

    let report = backups.ok("restore --overwrite").await?;

    assert_eq!(report["plan"][0]["discarded"], 1);
    assert_eq!(bodies(&client, "S").await?, ["a1"]);
    Ok(())
}

#[tokio::test]
async fn a_watcher_gets_thousands_of_restored_values() -> Result<()> {
    let (_cluster, client, backups) = single().await?;
    let config = kv::Config { bucket: "a".into(), ..Default::default() };
    let bucket = jetstream::new(client.clone()).create_key_value(config).await?;
    let values = Vec::from_iter((0..ITEMS).map(|key| (format!("$KV.a.{key}"), key.to_string())));
    publish_all(&client, &values).await?;
    backups.create().await?;
    stream(&client, "PURGE", "KV_a", Value::Null).await?;

    backups.ok("restore --overwrite").await?;

    let changes = bucket.watch_all_from_revision(ITEMS as u64 + 1).await?.take(ITEMS);
    let changes: Vec<kv::Entry> = tokio::time::timeout(PATIENCE, changes.try_collect()).await??;
    for (entry, (_, value)) in changes.iter().zip(&values) {
        ensure!(entry.key == *value && entry.value == value.as_bytes(), "{entry:?} instead of {value}");
    }
    holds(&client, "KV_a", ITEMS as u64).await
}

#[tokio::test]
async fn megabytes_of_gateway_resources_are_restored() -> Result<()> {
    let start = async |port: &Port| {
        single_with(&format!("levee {{ event_gateway {{ listen: \"127.0.0.1:{}\" }} }}", port.number())).await
    };
    let ports = [Port::take()?, Port::take()?];
    let (_lost, client, mut backups) = start(&ports[0]).await?;
    gateway(&client, "PUT", "/v1/buses/shop", json!({})).await?;
    let schema = |number: usize| json!({ "description": format!("{number}{}", "\"".repeat(50_000)) });
    let path = |number: usize| format!("/v1/buses/shop/types/t{number}");
    for number in 0..25 {
        gateway(&client, "PUT", &path(number), json!({ "schema": schema(number) })).await?;
    }
    backups.create().await?;
    let (cluster, client, _) = start(&ports[1]).await?;
    backups.connect(&cluster, "sys");

    backups.ok("restore").await?;

    for number in 0..25 {
        let found = gateway(&client, "GET", &path(number), Value::Null).await?;
        ensure!(found["schema"] == schema(number), "type {number} has another schema");
    }
    Ok(())
}
