//! Mirrors and sources that are ahead of their restored origin, which gives their sequences to new messages.

use anyhow::{Context as _, Result};
use async_nats::Client;
use levee_tests::client::api_ok;
use levee_tests::cluster::{Cluster, Setup};
use levee_tests::tier::ObjectStore;
use levee_tests::wait::{PATIENCE, wait_until};
use serde_json::{Value, json};

use crate::fixture::{ACCOUNTS, Backups, bodies, create, holds, login, publish, stream};

const EXPORTS: &str = r#"A { exports: [
    { service: "$JS.API.>", response_type: stream }, { service: "$JS.FC.>" }, { stream: "to.b.>" }
  ],"#;
const IMPORTS: &str = r#"B { imports: [
    { service { account: A, subject: "$JS.API.>" }, to: "JS.a.API.>" }
    { service { account: A, subject: "$JS.FC.>" } }
    { stream { account: A, subject: "to.b.>" } }
  ],"#;

async fn publish_all(client: &Client, subject: &str, bodies: &[&str]) -> Result<()> {
    for body in bodies {
        publish(client, subject, body, *body).await?;
    }
    Ok(())
}

/// One server whose account `B` may read the streams of `A`, a client in each, and their backups.
async fn two_accounts() -> Result<(Cluster, [Client; 2], Backups)> {
    let extra = ACCOUNTS.replacen("A {", EXPORTS, 1).replacen("B {", IMPORTS, 1);
    let cluster = Cluster::with(Setup { nodes: 1, extra, ..Setup::default() }).await?;
    let clients = [login(&cluster, "a").await?, login(&cluster, "b").await?];
    let backups = Backups::new(ObjectStore::directory()?, &cluster);
    Ok((cluster, clients, backups))
}

fn of_a(name: &str) -> Value {
    json!({ "name": name, "external": { "api": "JS.a.API", "deliver": "to.b" } })
}

#[tokio::test]
async fn a_mirror_in_another_account_stops_and_its_queue_keeps_the_new_messages() -> Result<()> {
    let (_cluster, [a, b], backups) = two_accounts().await?;
    create(&a, "Q", json!({ "retention": "workqueue" })).await?;
    publish_all(&a, "Q.a", &["1"]).await?;
    backups.create().await?;
    let mirror = json!({ "mirror": of_a("Q") });
    create(&b, "M", mirror.clone()).await?;
    publish_all(&a, "Q.a", &["2", "3"]).await?;
    holds(&b, "M", 3).await?;

    backups.ok("restore --overwrite --no-gap --stream Q").await?;
    publish_all(&a, "Q.a", &["new 2", "new 3", "new 4"]).await?;

    wait_until("the mirror stops", PATIENCE, async || {
        let error = stream(&b, "INFO", "M", Value::Null).await?["mirror"]["error"].to_string();
        Ok(error.contains("uses the sequences after 1 again").then_some(()))
    })
    .await?;
    assert_eq!(bodies(&b, "M").await?, ["1", "2", "3"]);
    stream(&b, "DELETE", "M", Value::Null).await?;
    create(&b, "M", mirror).await?;
    holds(&b, "M", 4).await?;
    assert_eq!(bodies(&b, "M").await?, ["1", "new 2", "new 3", "new 4"]);
    Ok(())
}

#[tokio::test]
async fn sources_neither_skip_nor_repeat_when_a_lost_stream_is_restored_twice_from_one_backup() -> Result<()>
{
    let (_cluster, [client, b], backups) = two_accounts().await?;
    create(&client, "S", json!({})).await?;
    let config = json!({ "durable_name": "c", "deliver_subject": "to.c", "ack_policy": "flow_control" });
    api_ok(&client, "CONSUMER.CREATE.S.c", &json!({ "stream_name": "S", "config": config })).await?;
    publish_all(&client, "S.a", &["kept"]).await?;
    backups.create().await?;
    let consumer = json!({ "name": "c", "deliver_subject": "to.c" });
    create(&client, "FETCHES", json!({ "sources": [{ "name": "S" }] })).await?;
    create(&client, "CONSUMES", json!({ "sources": [{ "name": "S", "consumer": consumer }] })).await?;
    create(&b, "IMPORTS", json!({ "sources": [of_a("S")] })).await?;
    let mut expected = vec!["kept"];

    for (is_restored, new) in [(false, "first"), (true, "second"), (true, "third")] {
        if is_restored {
            stream(&client, "DELETE", "S", Value::Null).await?;
            backups.ok("restore --no-gap").await?;
        }
        assert_eq!(publish(&client, "S.a", new, new).await?["seq"], 2);

        expected.push(new);
        for (client, name) in [(&client, "FETCHES"), (&client, "CONSUMES"), (&b, "IMPORTS")] {
            holds(client, name, expected.len() as u64).await?;
            assert_eq!(bodies(client, name).await?, expected, "{name}");
        }
    }
    Ok(())
}

#[tokio::test]
async fn readers_of_one_restore_notice_the_restore_of_a_later_backup() -> Result<()> {
    let (_cluster, [a, b], backups) = two_accounts().await?;
    create(&a, "S", json!({})).await?;
    publish_all(&a, "S.a", &["1"]).await?;
    let early = backups.ok("create").await?["id"].take();
    let early = early.as_str().context("no id")?;
    publish_all(&a, "S.a", &["2", "3"]).await?;
    backups.create().await?;
    backups.ok(&format!("restore --overwrite --no-gap --stream S --backup {early}")).await?;
    publish_all(&a, "S.a", &["other 2"]).await?;
    create(&b, "MIRROR", json!({ "mirror": of_a("S") })).await?;
    create(&b, "SOURCE", json!({ "sources": [of_a("S")] })).await?;
    for reader in ["MIRROR", "SOURCE"] {
        holds(&b, reader, 2).await?;
    }

    backups.ok("restore --overwrite --no-gap --stream S").await?;

    holds(&b, "SOURCE", 4).await?;
    assert_eq!(bodies(&b, "SOURCE").await?, ["1", "other 2", "2", "3"]);
    wait_until("the mirror stops", PATIENCE, async || {
        let error = stream(&b, "INFO", "MIRROR", Value::Null).await?["mirror"]["error"].to_string();
        Ok(error.contains("uses the sequences after 1 again").then_some(()))
    })
    .await?;
    assert_eq!(bodies(&b, "MIRROR").await?, ["1", "other 2"]);
    Ok(())
}

#[tokio::test]
async fn a_restored_interest_stream_keeps_messages_for_sources_that_are_newer_than_its_backup() -> Result<()>
{
    let (_cluster, [a, b], backups) = two_accounts().await?;
    for name in ["REPLACED", "LOST"] {
        create(&a, name, json!({ "retention": "interest" })).await?;
    }
    backups.create().await?;
    create(&a, "NEAR", json!({ "sources": [{ "name": "LOST" }] })).await?;
    create(&b, "FAR", json!({ "sources": [of_a("REPLACED")] })).await?;
    let readers = [("LOST", &a, "NEAR"), ("REPLACED", &b, "FAR")];
    for (origin, client, reader) in readers {
        wait_until("the source has its consumer", PATIENCE, async || {
            let info = stream(&a, "INFO", origin, Value::Null).await?;
            Ok((info["state"]["consumer_count"] == 1).then_some(()))
        })
        .await?;
        publish_all(&a, &format!("{origin}.a"), &["old"]).await?;
        holds(client, reader, 1).await?;
    }
    stream(&a, "DELETE", "LOST", Value::Null).await?;

    backups.ok("restore --overwrite --stream LOST --stream REPLACED").await?;
    for (origin, ..) in readers {
        publish_all(&a, &format!("{origin}.a"), &["new 1", "new 2"]).await?;
    }

    for (_, client, reader) in readers {
        holds(client, reader, 3).await?;
        assert_eq!(bodies(client, reader).await?, ["old", "new 1", "new 2"], "{reader}");
    }
    Ok(())
}

#[tokio::test]
async fn a_source_that_a_restore_replaces_leaves_no_consumer_in_another_account() -> Result<()> {
    let (_cluster, [a, b], backups) = two_accounts().await?;
    create(&a, "Q", json!({ "retention": "workqueue" })).await?;
    create(&b, "S", json!({ "sources": [of_a("Q")] })).await?;
    publish_all(&a, "Q.a", &["1"]).await?;
    holds(&b, "S", 1).await?;
    backups.create().await?;

    backups.ok("restore --overwrite --stream S").await?;
    publish_all(&a, "Q.a", &["2"]).await?;

    holds(&b, "S", 2).await?;
    holds(&a, "Q", 0).await?;
    assert_eq!(stream(&a, "INFO", "Q", Value::Null).await?["state"]["consumer_count"], 1);
    Ok(())
}
