//! A rollup removes nothing behind a link that its publisher may not write.

use anyhow::{Result, ensure};
use async_nats::{Client, ConnectOptions, HeaderMap};
use levee_tests::client::api_ok;
use levee_tests::wait::{PATIENCE, wait_until};
use serde_json::{Value, json};

use crate::side::Kind::Levee;
use crate::side::{Options, Side, next, spread};

const USERS: &str = r#"
accounts { A { jetstream: enabled, users: [
  { user: app, password: pw }
  { user: narrow, password: pw, permissions { publish { deny: "k.other" } } }
] } }
no_auth_user: app
"#;
const ROLLUP_FAILED: u64 = 10111;

async fn create(side: &Side, name: &str, subject: &str) -> Result<()> {
    let config =
        json!({ "name": name, "subjects": [subject], "allow_rollup_hdrs": true, "allow_direct": true });
    api_ok(side.client(), &format!("STREAM.CREATE.{name}"), &config).await.map(drop)
}

async fn messages(side: &Side, stream: &str) -> Result<Value> {
    Ok(api_ok(side.client(), &format!("STREAM.INFO.{stream}"), &json!({})).await?["state"]["messages"].take())
}

async fn narrow_client(side: &Side, node: usize) -> Result<Client> {
    let options = ConnectOptions::with_user_and_password("narrow".into(), "pw".into());
    Ok(options.connect(side.cluster.node(node).url()).await?)
}

async fn roll_up(client: &Client, subject: &'static str, scope: &str) -> Result<Value> {
    let mut headers = HeaderMap::new();
    headers.insert("Nats-Rollup", scope);
    Ok(serde_json::from_slice(&client.request_with_headers(subject, headers, "".into()).await?.payload)?)
}

/// A leaf of the hub's first server, whose stream `K` has one message on `k.other`.
async fn leaf_with_stream(hub: &Side) -> Result<Side> {
    let leaf = Side::start("edge", Levee(1), Options::remote(&hub.urls("nats://")[..1], "")).await?;
    create(&leaf, "K", "k.>").await?;
    spread(&[hub, &leaf]).await?;
    leaf.client().request("k.other", "".into()).await?;
    Ok(leaf)
}

#[tokio::test]
async fn a_stream_of_this_cluster_does_not_open_the_link_of_a_peer() -> Result<()> {
    let hub = Side::start("hub", Levee(3), Options::extra(USERS)).await?;
    create(&hub, "OWN", "k.own").await?;
    let mut subscriber = hub.client().subscribe("k.own").await?;
    spread(&[&hub]).await?;

    // A plain subscriber on another server is no obstacle.
    assert_eq!(roll_up(&narrow_client(&hub, 1).await?, "k.own", "all").await?["stream"], "OWN");
    next(&mut subscriber).await?;

    let leaf = leaf_with_stream(&hub).await?;
    for node in 0..3 {
        let client = narrow_client(&hub, node).await?;
        for (subject, scope) in [("k.own", "all"), ("k.*", "sub")] {
            assert_eq!(roll_up(&client, subject, scope).await?["error"]["err_code"], ROLLUP_FAILED);
        }
    }
    spread(&[&hub, &leaf]).await?;
    let kept = leaf.client().request("$JS.API.DIRECT.GET.K.k.other", "".into()).await?;
    assert_eq!(kept.status, None);
    Ok(())
}

#[tokio::test]
async fn a_limited_link_rolls_up_nothing_behind_another_link() -> Result<()> {
    let hub = Side::start("hub", Levee(1), Options::extra(USERS)).await?;
    let leaf = leaf_with_stream(&hub).await?;
    let narrow = Side::start("shop", Levee(1), Options::remote(&hub.urls("nats://narrow:pw@"), "")).await?;
    spread(&[&hub, &leaf, &narrow]).await?;

    for (subject, scope) in [("k.own", "all"), ("k.*", "sub")] {
        assert_eq!(roll_up(narrow.client(), subject, scope).await?["error"]["err_code"], ROLLUP_FAILED);
    }
    assert_eq!(roll_up(narrow.client(), "k.own", "sub").await?["seq"], 2);
    assert_eq!(messages(&leaf, "K").await?, 2);

    // The response to a get has the stored headers, and is no rollup.
    create(&narrow, "STATE", "state").await?;
    roll_up(narrow.client(), "state", "all").await?;
    let got = wait_until("a get across both links", PATIENCE, async || {
        Ok(leaf.client().request("$JS.shop.API.DIRECT.GET.STATE.state", "".into()).await.ok())
    });
    ensure!(got.await?.headers.is_some_and(|headers| headers.get("Nats-Rollup").is_some()));
    Ok(())
}
