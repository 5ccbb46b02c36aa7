//! Clusters with a system account, and clients that send system requests.

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};

use crate::cluster::{Cluster, Node, Setup};
use crate::raw::Raw;
use crate::wait::{PATIENCE, wait_until};

/// Every password is `secret`. Clients without credentials are `ann`.
const ACCOUNTS: &str = r#"
accounts {
  OPS { users [{ user: ops, password: secret }] }
  A { jetstream: enabled, users [{ user: ann, password: secret }] }
  B { users [{ user: bob, password: secret }] }
}
system_account: OPS
no_auth_user: ann
max_connections: 1000
"#;

/// That many servers with the system account `OPS`, and the accounts `A` and `B`.
pub fn with_accounts(nodes: usize) -> Setup {
    let single = (1..=nodes).map(|nth| format!("server_tags: [\"az:{nth}\"]")).collect();
    Setup { nodes, extra: ACCOUNTS.to_owned(), single, ..Setup::steady() }
}

/// Starts a cluster, and waits until each node's requests reach all nodes.
pub async fn start(setup: Setup) -> Result<Cluster> {
    let cluster = Cluster::with(setup).await?;
    for node in cluster.nodes() {
        wait_until("all nodes answer a ping", PATIENCE, async || {
            let mut ops = login(node, "ops").await?;
            gather(&mut ops, "$SYS.REQ.SERVER.PING", "", cluster.nodes().len()).await.map(Some)
        })
        .await?;
    }
    Ok(cluster)
}

/// Connects as `ops`, `ann` or `bob`.
pub async fn login(node: &Node, user: &str) -> Result<Raw> {
    let mut client = Raw::connect(node.address()).await?;
    client
        .hello(&json!({ "user": user, "pass": "secret", "name": format!("{user}'s \"app\""), "protocol": 1 }))
        .await?;
    Ok(client)
}

/// The id of the server that the client is connected to.
pub fn server_id(client: &Raw) -> Result<String> {
    client.info()["server_id"].as_str().map(str::to_owned).context("no server id")
}

/// Sends a request, and returns the first `count` responses by server name.
pub async fn gather(client: &mut Raw, subject: &str, body: &str, count: usize) -> Result<Vec<Value>> {
    let sid = rand::random::<u64>();
    let inbox = format!("_INBOX.{sid}");
    client.send(format!("SUB {inbox} {sid}\r\nUNSUB {sid} {count}\r\n").as_bytes()).await?;
    client.publish(subject, &inbox, "", body).await?;
    let mut responses = Vec::new();
    while responses.len() < count {
        let response = client.next_message(PATIENCE).await.with_context(|| format!("{subject} {body}"))?;
        ensure!(response.subject == inbox && response.status().is_empty(), "{subject}: {response:?}");
        responses.push(serde_json::from_str::<Value>(&response.payload)?);
    }
    responses.sort_by_key(|response| response["server"]["name"].to_string());
    Ok(responses)
}

/// Whether a request gets the status 503.
pub async fn has_no_responders(client: &mut Raw, subject: &str) -> Result<bool> {
    Ok(client.request(subject, "", "").await?.status().starts_with("503"))
}

/// The value at a JSON pointer in each item.
pub fn each<'a>(items: impl IntoIterator<Item = &'a Value>, pointer: &str) -> Value {
    items.into_iter().map(|item| item.pointer(pointer).cloned().unwrap_or_default()).collect()
}

/// The items of a JSON array; none for any other value.
pub fn items(array: &Value) -> &[Value] {
    array.as_array().map_or(&[], Vec::as_slice)
}

/// Creates the stream `ORDERS` with five messages, and the consumer `eu`, whose filter matches three of them.
pub async fn add_orders(cluster: &Cluster) -> Result<()> {
    let mut ann = login(cluster.node(0), "ann").await?;
    let stream = json!({ "name": "ORDERS", "subjects": ["orders.>"], "num_replicas": cluster.nodes().len() });
    let config = json!({ "durable_name": "eu", "ack_policy": "explicit", "filter_subject": "orders.eu.*" });
    let consumer = json!({ "stream_name": "ORDERS", "config": config });
    let creations =
        [("$JS.API.STREAM.CREATE.ORDERS", stream), ("$JS.API.CONSUMER.DURABLE.CREATE.ORDERS.eu", consumer)];
    let publishes = ["orders.eu.1", "orders.us.1", "orders.eu.2", "orders.us.2", "orders.eu.3"];
    for (subject, body) in creations.into_iter().chain(publishes.map(|subject| (subject, json!(1)))) {
        // nats-server may respond before this node can route to the new stream.
        wait_until(subject, PATIENCE, async || {
            let response = ann.request_json(subject, &body.to_string()).await?;
            ensure!(response.get("error").is_none(), "{response}");
            Ok(Some(()))
        })
        .await?;
    }
    Ok(())
}
