//! Imports and mappings of a hub, for a nats-server that is linked to two of its accounts as a leaf.

use anyhow::{Context as _, Result, ensure};
use levee_tests::cluster::{Cluster, Setup};
use levee_tests::ports::Port;
use levee_tests::raw::Raw;
use levee_tests::wait::{PATIENCE, wait_until};
use levee_tests::{skip_without, tools};
use serde_json::json;

use crate::fixture::{JETSTREAM, client, create_stream, holds, raw};

/// A hub of three servers, and a leaf whose accounts `A` and `B` are linked to those of its first server.
async fn start() -> Result<(Cluster, Cluster, Port)> {
    let port = Port::take()?;
    let address = format!("127.0.0.1:{}", port.number());
    let single = vec![format!("leafnodes {{ listen: \"{address}\" }}"), String::new(), String::new()];
    let hub =
        Cluster::with(Setup { nodes: 3, single, extra: JETSTREAM.to_owned(), ..Setup::steady() }).await?;
    let extra = format!(
        r#"accounts {{
          A {{ users [{{ user: a, password: a }}], jetstream: enabled }}
          B {{ users [{{ user: b, password: b }}] }}
        }}
        no_auth_user: a
        server_name: edge
        leafnodes {{
          remotes [{{ url: "nats://a:a@{address}", account: A }}, {{ url: "nats://b:b@{address}", account: B }}]
        }}"#
    );
    let program = Some(tools::nats_server().context("nats-server is missing; deploy/test installs it")?);
    let leaf = Cluster::with(Setup { program, extra, name: "edge", ..Setup::default() }).await?;
    Ok((hub, leaf, port))
}

/// Waits until a server has announced interest in a subject to the leaf, or has withdrawn it.
async fn is_announced(leaf: &Cluster, account: &str, subject: &str, wanted: bool) -> Result<()> {
    wait_until(&format!("interest in {subject} is {wanted}"), PATIENCE, async || {
        let links = leaf.node(0).monitoring(&format!("/leafz?subs=1&acc={account}")).await?;
        let subjects = links["leafs"][0]["subscriptions_list"].as_array().context("a link")?;
        Ok((subjects.contains(&json!(subject)) == wanted).then_some(()))
    })
    .await
}

async fn answer(service: &mut Raw, requester: &mut Raw, inbox: &str) -> Result<()> {
    requester.publish("a.orders.price", inbox, "", "").await?;
    let request = service.next_message(PATIENCE).await?;
    ensure!(request.subject == "orders.price" && request.header.contains(r#""acc":"B""#), "{request:?}");
    service.publish(&request.reply, "", "", "12").await?;
    ensure!(requester.next_message(PATIENCE).await?.payload == "12");
    Ok(())
}

#[tokio::test]
async fn interest_and_messages_follow_imports_over_leaf_links() -> Result<()> {
    skip_without!(nats_server);
    let (hub, leaf, _port) = start().await?;
    let mut publisher = raw(&leaf, 0, "a", "").await?;

    // The importer's subscriptions, on any server, are the exporter's interest under its own names.
    let mut near = raw(&hub, 0, "b", "SUB a.events.near 1\r\n").await?;
    let mut far = raw(&hub, 2, "b", "SUB a.*.far q 1\r\n").await?;
    for (subject, subscriber) in [("events.near", &mut near), ("events.far", &mut far)] {
        is_announced(&leaf, "A", subject, true).await?;
        publisher.publish(subject, "", "", "").await?;
        ensure!(subscriber.next_message(PATIENCE).await?.subject == format!("a.{subject}"));
        subscriber.send(b"UNSUB 1\r\n").await?;
        is_announced(&leaf, "A", subject, false).await?;
    }

    // So are the subjects of its streams. A mapping's source is interest in its own account.
    let b = client(&hub, 1, "b").await?;
    create_stream(&b, json!({ "name": "ALL", "subjects": ["a.events.kept", "new.*"] })).await?;
    is_announced(&leaf, "A", "events.kept", true).await?;
    is_announced(&leaf, "B", "new.*", true).await?;
    is_announced(&leaf, "B", "old.*", true).await?;
    publisher.publish("events.kept", "", "", "").await?;
    let mut requester = raw(&leaf, 0, "b", "SUB inbox 1\r\nPUB old.1 0\r\n\r\n").await?;
    holds(&b, "ALL", 2).await?;

    // A service behind the exporter's link answers the importer, on the hub and behind its own link.
    let mut service = raw(&leaf, 0, "a", "SUB orders.price 1\r\n").await?;
    far.send(b"SUB far 2\r\n").await?;
    far.reaches("a.orders.price", &mut [&mut service]).await?;
    answer(&mut service, &mut far, "far").await?;
    answer(&mut service, &mut requester, "inbox").await
}
