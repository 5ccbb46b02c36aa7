//! Mirrors and sources that lack an import, or get nothing for another reason.

use anyhow::{Result, ensure};
use async_nats::{Client, ConnectOptions};
use levee_tests::client::{api_ok, holders};
use levee_tests::cluster::{Cluster, Setup};
use levee_tests::wait::{PATIENCE, wait_until};
use serde_json::{Value, json};

use crate::pair::Pair;

/// `$JS.FC.>` is missing.
const ACCOUNTS: &str = r#"accounts {
  SHOP {
    jetstream: enabled, users [{ user: shop, password: p }]
    exports [{ service: "$JS.API.CONSUMER.>", response_type: stream }, { stream: "to.billing.>" }]
  }
  BILLING {
    jetstream: enabled, users [{ user: billing, password: p }]
    imports [
      { service { account: SHOP, subject: "$JS.API.CONSUMER.>" }, to: "JS.shop.API.CONSUMER.>" }
      { stream { account: SHOP, subject: "to.billing.>" } }
    ]
  }
}
no_auth_user: shop"#;

async fn create(client: &Client, name: &str, mut config: Value) -> Result<()> {
    (config["name"], config["num_replicas"]) = (name.into(), 1.into());
    api_ok(client, &format!("STREAM.CREATE.{name}"), &config).await.map(drop)
}

async fn publish(client: &Client, subject: &'static str, count: usize, bytes: usize) -> Result<()> {
    for _ in 0..count {
        client.request(subject, vec![b'x'; bytes].into()).await?;
    }
    Ok(())
}

/// Returns the clients of both accounts. The second has a mirror `M` and a source `S` of the first one's empty `ORDERS`.
async fn copying(cluster: &Cluster) -> Result<(Client, Client)> {
    let shop = cluster.client(0).await?;
    let billing = ConnectOptions::with_user_and_password("billing".into(), "p".into());
    let billing = billing.connect(cluster.node(0).url()).await?;
    create(&shop, "ORDERS", json!({})).await?;
    create(&billing, "M", json!({ "mirror": origin("to.billing") })).await?;
    create(&billing, "S", json!({ "sources": [origin("to.billing")] })).await?;
    Ok((shop, billing))
}

fn origin(deliver: &str) -> Value {
    json!({ "name": "ORDERS", "external": { "api": "JS.shop.API", "deliver": deliver } })
}

/// Waits until `holds` accepts a stream's number of messages and the state of its origin, and returns that state.
async fn until(client: &Client, stream: &str, holds: impl Fn(&Value, &Value) -> bool) -> Result<Value> {
    wait_until(&format!("the state of {stream}"), PATIENCE, async || {
        let info = api_ok(client, &format!("STREAM.INFO.{stream}"), &Value::Null).await?;
        let origin = info.get("mirror").unwrap_or_else(|| &info["sources"][0]);
        ensure!(holds(&info["state"]["messages"], origin), "{info}");
        Ok(Some(origin.clone()))
    })
    .await
}

async fn is_complete(client: &Client, stream: &str, count: usize) -> Result<()> {
    until(client, stream, |messages, origin| *messages == count && origin["error"].is_null()).await.map(drop)
}

/// Waits until a stream's info has an error with this text, and checks that its server's problems and log have it too.
async fn reports(cluster: &Cluster, client: &Client, node: usize, stream: &str, text: &str) -> Result<Value> {
    let origin = until(client, stream, |_, origin| origin["error"].to_string().contains(text)).await?;
    let problems = cluster.node(node).monitoring("/problemz").await?;
    let is_listed = |problem: &Value| {
        let problem = problem.to_string();
        ["mirror_broken", text, &format!("\"{stream}\"")].iter().all(|part| problem.contains(part))
    };
    ensure!(problems["problems"].as_array().into_iter().flatten().any(is_listed), "{problems}");
    cluster
        .node(node)
        .logs("the error", PATIENCE, &format!("stream '{stream}' failed to copy.*{text}"))
        .await?;
    Ok(origin)
}

#[tokio::test]
async fn a_small_copy_needs_no_flow_control() -> Result<()> {
    let Some(pair) = Pair::start("a_small_copy_needs_no_flow_control", ACCOUNTS).await? else {
        return Ok(());
    };
    for cluster in [&pair.reference, &pair.subject] {
        let (shop, billing) = copying(cluster).await?;

        publish(&shop, "ORDERS", 20, 20_000).await?;

        for stream in ["M", "S"] {
            is_complete(&billing, stream, 20).await?;
        }
    }
    Ok(())
}

#[tokio::test]
async fn a_large_copy_reports_its_stall_until_the_import_is_added() -> Result<()> {
    let Some(pair) = Pair::start("a_large_copy_reports_its_stall", ACCOUNTS).await? else { return Ok(()) };
    for cluster in [&pair.reference, &pair.subject] {
        let (shop, billing) = copying(cluster).await?;

        publish(&shop, "ORDERS", 100, 40_000).await?;

        for stream in ["M", "S"] {
            let origin = until(&billing, stream, |_, origin| origin["error"].is_object()).await?;
            ensure!(origin["error"]["code"] == 500 && origin["error"]["err_code"] == 10228, "{origin}");
            if cluster.program().is_levee() {
                reports(cluster, &billing, 0, stream, "import the service").await?;
                until(&billing, stream, |has, origin| {
                    has.as_u64().map(|has| 100 - has) == origin["lag"].as_u64()
                })
                .await?;
            }
        }
        let export = ("exports [", r#"exports [{ service: "$JS.FC.>" }, "#);
        let import = ("imports [", r#"imports [{ service { account: SHOP, subject: "$JS.FC.>" } }"#);
        cluster.reload(0, &[export, import], "Reloaded server configuration").await?;
        for stream in ["M", "S"] {
            is_complete(&billing, stream, 100).await?;
        }
    }
    Ok(())
}

#[tokio::test]
async fn a_copy_reports_any_stall_but_only_while_it_may_be_behind() -> Result<()> {
    let cluster = Cluster::with(Setup { extra: ACCOUNTS.to_owned(), ..Setup::default() }).await?;
    let (shop, billing) = copying(&cluster).await?;
    // That is enough for a flow control request, and too little to fill the window.
    publish(&shop, "ORDERS", 35, 40_000).await?;
    is_complete(&billing, "M", 35).await?;
    let config = json!({
        "durable_name": "c", "deliver_subject": "to.c", "ack_policy": "flow_control", "pause_until": "2200-01-01T00:00:00Z"
    });
    api_ok(&shop, "CONSUMER.CREATE.ORDERS.c", &json!({ "stream_name": "ORDERS", "config": config })).await?;
    let consumer = json!({ "name": "c", "deliver_subject": "to.c" });

    create(&shop, "PAUSED", json!({ "mirror": { "name": "ORDERS", "consumer": consumer } })).await?;
    create(&billing, "DEAF", json!({ "mirror": origin("not.imported") })).await?;

    ensure!(reports(&cluster, &shop, 0, "PAUSED", "whether it is paused").await?["lag"] == 35);
    reports(&cluster, &billing, 0, "DEAF", "nothing arrives on the deliver subject").await?;
    is_complete(&billing, "M", 35).await?;
    api_ok(&shop, "CONSUMER.PAUSE.ORDERS.c", &Value::Null).await?;
    is_complete(&shop, "PAUSED", 35).await
}

#[tokio::test]
async fn a_copy_reports_an_origin_without_a_leader() -> Result<()> {
    let mut cluster = Cluster::three_steady().await?;
    let client = cluster.client(0).await?;
    create(&client, "ORDERS", json!({})).await?;
    create(&client, "M", json!({ "mirror": { "name": "ORDERS" } })).await?;
    let holder =
        async |stream| cluster.index_of(&holders(&client, stream).await?.pop_first().unwrap_or_default());
    let (from, to) = (holder("ORDERS").await?, holder("M").await?);
    let client = cluster.client(to).await?;
    publish(&client, "ORDERS", 1, 1).await?;
    is_complete(&client, "M", 1).await?;

    cluster.kill(from)?;

    reports(&cluster, &client, to, "M", "the origin does not respond").await?;
    cluster.start(from)?;
    is_complete(&client, "M", 1).await
}
