//! Configuration reload. Each test has its own node.

use anyhow::{Result, ensure};
use levee_tests::cluster::{Cluster, Setup};
use levee_tests::raw::{Frame, Raw};
use levee_tests::secured::Secured;
use levee_tests::wait::{PATIENCE, wait_until};
use rcgen::CertificateParams;
use serde_json::{Value, json};

const USERS: &str = "authorization {
  users: [
    { user: any, password: any }
    { user: stays, password: stays }
    { user: gone, password: gone }
    { user: less, password: less }
  ]
}
no_auth_user: any";

const DONE: &str = "Reloaded server configuration";

async fn start(extra: &str) -> Result<Cluster> {
    Cluster::with(Setup { extra: extra.to_owned(), ..Setup::default() }).await
}

async fn client(cluster: &Cluster, user: &str) -> Result<Raw> {
    let mut raw = Raw::connect(cluster.node(0).address()).await?;
    raw.hello(&json!({ "user": user, "pass": user })).await?;
    // An INFO follows the first PONG.
    raw.until_pong().await?;
    Ok(raw)
}

#[tokio::test]
async fn a_reload_keeps_disconnects_or_reauthorizes_clients() -> Result<()> {
    let cluster = start(USERS).await?;
    let (mut stays, mut gone) = (client(&cluster, "stays").await?, client(&cluster, "gone").await?);
    let mut less = client(&cluster, "less").await?;
    less.send(b"SUB a 1\r\nSUB b 2\r\n").await?;
    less.until_pong().await?;
    let before = cluster.node(0).monitoring("/varz").await?;

    let words = [
        ("{ user: gone, password: gone }", ""),
        ("password: less }", "password: less, permissions { publish: a, subscribe: a } }"),
    ];
    cluster.reload(0, &words, DONE).await?;

    assert_eq!(gone.next(PATIENCE).await?, Some(Frame::Closed));
    let refused = "'Permissions Violation for Subscription to \"b\" (sid \"2\")'".to_owned();
    assert_eq!(less.next(PATIENCE).await?, Some(Frame::Err(refused)));
    for subject in ["b", "a"] {
        stays.publish(subject, "", "", "x").await?;
    }
    assert_eq!(stays.until_pong().await?, []);
    assert_eq!(less.next_message(PATIENCE).await?.subject, "a");
    less.publish("b", "", "", "x").await?;
    let refused = "'Permissions Violation for Publish to \"b\"'".to_owned();
    assert_eq!(less.until_pong().await?, [Frame::Err(refused)]);
    ensure!(client(&cluster, "gone").await.is_err(), "it is let in again");
    let now = cluster.node(0).monitoring("/varz").await?;
    for field in ["config_load_time", "config_digest"] {
        ensure!(before[field] != now[field], "{field}: {}", now[field]);
    }
    Ok(())
}

#[tokio::test]
async fn an_invalid_or_non_reloadable_configuration_changes_nothing() -> Result<()> {
    let cluster = start(USERS).await?;
    let mut gone = client(&cluster, "gone").await?;
    let before = cluster.node(0).monitoring("/varz").await?;

    let words = [("{ user: gone, password: gone }", ""), ("no_auth_user", "bogus: 1\nno_auth_user")];
    cluster.reload(0, &words, "unknown field \"bogus\"").await?;
    let words = [("bogus: 1", ""), ("server_name: n1", "server_name: other")];
    cluster.reload(0, &words, "config reload not supported for ServerName: old=n1, new=other").await?;

    assert_eq!(gone.until_pong().await?, []);
    let now = cluster.node(0).monitoring("/varz").await?;
    assert_eq!(before["config_digest"], now["config_digest"]);
    Ok(())
}

#[tokio::test]
async fn limits_and_logging_change_for_connected_clients() -> Result<()> {
    let cluster = start("max_payload: 1000\ndebug: false").await?;
    let mut raw = client(&cluster, "").await?;

    let words = [("max_payload: 1000", "max_payload: 10"), ("debug: false", "debug: true")];
    cluster.reload(0, &words, DONE).await?;
    raw.publish("a", "", "", "more than ten").await?;

    let heard = raw.until_quiet(PATIENCE).await?;
    let refused = Frame::Err("'Maximum Payload Violation'".to_owned());
    ensure!(heard.ends_with(&[refused, Frame::Closed]), "{heard:?}");
    cluster.node(0).logs("it says more", PATIENCE, r"\[DBG\]").await
}

#[tokio::test]
async fn accounts_are_added_and_are_removed_only_without_streams() -> Result<()> {
    let one = "A { jetstream: enabled, users: [{ user: a, password: a }] }";
    let other = "B { jetstream { max_file: 1M }, users: [{ user: b, password: b }] }";
    let both = format!("{one}\n  {other}");
    let both = both.as_str();
    let cluster = start(&format!("accounts {{\n  {one}\n}}\nno_auth_user: a")).await?;
    if !cluster.program().is_levee() {
        // nats-server also removes an account that has streams.
        return Ok(());
    }
    let served = async |call: &str, body: Value| -> Result<Value> {
        let mut b = client(&cluster, "b").await?;
        wait_until(call, PATIENCE, async || {
            let answer = b.request_json(call, &body.to_string()).await?;
            ensure!(answer.get("error").is_none(), "{answer}");
            Ok(Some(answer))
        })
        .await
    };

    cluster.reload(0, &[(one, both)], DONE).await?;
    let config = json!({ "name": "S", "subjects": ["s"], "storage": "file", "num_replicas": 1 });
    served("$JS.API.STREAM.CREATE.S", config).await?;
    assert_eq!(served("s", json!("kept")).await?["seq"], 1);

    cluster.reload(0, &[(both, one)], "could not reach its stream S").await?;
    assert_eq!(served("s", json!("more")).await?["seq"], 2);
    let config = json!({ "stream_name": "S", "config": { "durable_name": "C", "ack_policy": "none" } });
    served("$JS.API.CONSUMER.DURABLE.CREATE.S.C", config).await?;
    assert_eq!(served("$JS.API.CONSUMER.MSG.NEXT.S.C", json!(1)).await?, "kept");
    client(&cluster, "b").await?.request_json("$JS.API.STREAM.DELETE.S", "").await?;
    let mut b = client(&cluster, "b").await?;

    cluster.reload(0, &[], DONE).await?;
    assert_eq!(b.next(PATIENCE).await?, Some(Frame::Closed));
    ensure!(client(&cluster, "b").await.is_err(), "it is let in again");
    Ok(())
}

#[tokio::test]
async fn storage_limits_change_for_existing_streams() -> Result<()> {
    let cluster = start("").await?;
    if !cluster.program().is_levee() {
        // nats-server lowers no limit.
        return Ok(());
    }
    let mut raw = client(&cluster, "").await?;
    raw.request_json("$JS.API.STREAM.CREATE.S", r#"{"name":"S"}"#).await?;
    assert_eq!(raw.request_json("S", &"x".repeat(2000)).await?["seq"], 1);

    cluster.reload(0, &[("max_file: 20GB", "max_file: 1000")], DONE).await?;
    assert_eq!(raw.request_json("S", "x").await?["error"]["err_code"], 10023);
    cluster.reload(0, &[("max_file: 1000", "max_file: 9000")], DONE).await?;

    assert_eq!(raw.request_json("S", "x").await?["seq"], 2);
    assert_eq!(cluster.node(0).monitoring("/jsz").await?["config"]["max_storage"], 9000);
    cluster.reload(0, &[("max_file: 9000", "")], "not supported for JetStreamMaxStore: old=9000, new=").await
}

#[tokio::test]
async fn the_limits_of_consumers_and_batches_change_for_existing_streams() -> Result<()> {
    let cluster = start("").await?;
    let mut raw = client(&cluster, "").await?;
    raw.request_json("$JS.API.STREAM.CREATE.S", r#"{"name":"S","allow_atomic":true}"#).await?;
    assert_eq!(raw.request_json("S", "x").await?["seq"], 1);

    let limits = "jetstream {\n  limits { max_ack_pending: 7, batch { max_msgs: 1 } }";
    cluster.reload(0, &[("jetstream {", limits)], DONE).await?;

    let config = json!({ "stream_name": "S", "config": { "durable_name": "C", "ack_policy": "explicit" } });
    let consumer = raw.request_json("$JS.API.CONSUMER.CREATE.S.C", &config.to_string()).await?;
    assert_eq!(consumer["config"]["max_ack_pending"], 7, "{consumer}");
    let header =
        |sequence: u8| format!("NATS/1.0\r\nNats-Batch-Id: b\r\nNats-Batch-Sequence: {sequence}\r\n\r\n");
    raw.request("S", &header(1), "x").await?;
    let refused = raw.request("S", &header(2), "x").await?.payload;
    ensure!(refused.contains("10199"), "{refused}");
    Ok(())
}

#[tokio::test]
async fn certificates_and_tls_settings_change_and_an_unpinned_client_is_closed() -> Result<()> {
    let mut secured = Secured::start(None, "verify: false", "").await?;
    if !secured.cluster.program().is_levee() {
        // nats-server checks connected clients against the pins from before the reload.
        return Ok(());
    }
    secured.client(None).await?;

    secured.renew()?;
    secured.certify("other", CertificateParams::new(["127.0.0.1".to_owned()])?)?;
    let words = [("server.pem", "other.pem"), ("server.key", "other.key"), ("verify: false", "verify: true")];
    secured.cluster.reload(0, &words, DONE).await?;

    let node = secured.cluster.node(0);
    assert_eq!(Raw::connect(node.address()).await?.info()["tls_verify"], true);
    ensure!(secured.client(None).await.is_err(), "it needs no certificate");
    let own = secured.certify("client", CertificateParams::default())?;
    let connected = secured.client(Some(&own)).await?;
    let closed = format!("/connz?state=closed&cid={}", connected.server_info().client_id);

    let pinned = format!("verify: true, pinned_certs: [\"{}\"]", "0".repeat(64));
    secured.cluster.reload(0, &[("verify: true", &pinned)], DONE).await?;

    wait_until("the client is closed", PATIENCE, async || {
        Ok((node.monitoring(&closed).await?["connections"][0]["reason"] == "Authentication Failure")
            .then_some(()))
    })
    .await?;
    ensure!(secured.client(Some(&own)).await.is_err(), "it is let in again");
    Ok(())
}
