//! Clusters with accounts whose users are named like them, and have their names as passwords.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use async_nats::{Client, ConnectOptions};
use levee_tests::client::api_ok;
use levee_tests::cluster::{Cluster, Setup};
use levee_tests::raw::Raw;
use levee_tests::wait::{PATIENCE, wait_until};
use serde_json::{Value, json};

/// `A` exports its JetStream to `B`, which calls it under `JS.a.API`.
pub(crate) const JETSTREAM: &str = r#"accounts {
  A {
    users [{ user: a, password: a }], jetstream: enabled
    exports [
      { service: "$JS.API.>", response_type: stream }
      { service: "$JS.ACK.>" }, { service: "$JS.FC.>" }, { service: "$KV.>" }, { service: "orders.>" }
      { stream: "to.b.>", accounts: [B] }, { stream: "events.>" }
    ]
  }
  B {
    users [{ user: b, password: b }], jetstream: enabled
    imports [
      { service { account: A, subject: "$JS.API.>" }, to: "JS.a.API.>" }
      { service { account: A, subject: "$KV.>" }, to: "JS.a.API.$KV.>" }
      { service { account: A, subject: "$JS.ACK.>" } }
      { service { account: A, subject: "$JS.FC.>" } }
      { service { account: A, subject: "orders.>" }, to: "a.orders.>" }
      { stream { account: A, subject: "to.b.>" } }
      { stream { account: A, subject: "events.>" }, prefix: a }
    ]
    mappings { "old.*": "new.$1" }
  }
}
no_auth_user: a"#;

pub(crate) async fn start(nodes: usize, accounts: &str) -> Result<Cluster> {
    Cluster::with(Setup { nodes, extra: accounts.to_owned(), ..Setup::steady() }).await
}

pub(crate) async fn client(cluster: &Cluster, node: usize, user: &str) -> Result<Client> {
    let options = ConnectOptions::with_user_and_password(user.to_owned(), user.to_owned());
    let options = options.ignore_discovered_servers().request_timeout(Some(Duration::from_secs(20)));
    options.connect(cluster.node(node).url()).await.context("connect")
}

/// A connection that has sent these protocol lines.
pub(crate) async fn raw(cluster: &Cluster, node: usize, user: &str, lines: &str) -> Result<Raw> {
    let mut raw = Raw::connect(cluster.node(node).address()).await?;
    raw.hello(&json!({ "user": user, "pass": user })).await?;
    raw.send(lines.as_bytes()).await?;
    let frames = raw.until_pong().await?;
    ensure!(!format!("{frames:?}").contains("Violation"), "{frames:?}");
    Ok(raw)
}

pub(crate) async fn create_stream(client: &Client, mut config: Value) -> Result<()> {
    if config["num_replicas"].is_null() {
        config["num_replicas"] = 1.into();
    }
    let name = config["name"].as_str().context("a name")?;
    api_ok(client, &format!("STREAM.CREATE.{name}"), &config).await.map(drop)
}

/// Publishes the numbers of a range, padded to `bytes`, and waits for their acknowledgements.
pub(crate) async fn store(
    client: &Client,
    subject: &str,
    numbers: std::ops::Range<usize>,
    bytes: usize,
) -> Result<()> {
    let jetstream = async_nats::jetstream::ContextBuilder::new().timeout(PATIENCE).build(client.clone());
    let mut acks = Vec::new();
    for number in numbers {
        acks.push(jetstream.publish(subject.to_owned(), format!("{number:bytes$}").into()).await?);
    }
    for ack in acks {
        ack.await?;
    }
    Ok(())
}

/// Waits until a stream has exactly this many messages, and returns its info.
pub(crate) async fn holds(client: &Client, stream: &str, messages: usize) -> Result<Value> {
    wait_until(&format!("{stream} has {messages} messages"), PATIENCE, async || {
        let info = api_ok(client, &format!("STREAM.INFO.{stream}"), &Value::Null).await?;
        ensure!(info["state"]["messages"] == messages, "{info}");
        Ok(Some(info))
    })
    .await
}
