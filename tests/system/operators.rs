//! Who operates a server without accounts.

use anyhow::{Result, ensure};
use levee_tests::cluster::{Cluster, Setup};
use levee_tests::ports::Port;
use levee_tests::raw::Raw;
use levee_tests::system::{login, server_id};
use levee_tests::wait::{PATIENCE, wait_until};
use serde_json::{Value, json};

const USERS: &str = r#"no_auth_user: ops
authorization { users [{ user: ops, password: secret }, { user: app, password: secret, permissions { publish { deny: [x, "k.root"] } } }] }"#;
const PURGE: &str = "$JS.API.ACCOUNT.PURGE.$G";

/// The subjects in the manual's table, which a unit test compares with the server's.
fn system_requests() -> impl Iterator<Item = &'static str> {
    let manual = include_str!("../../deploy/docs/reference/system-account.md");
    let rows = manual.lines().filter(|line| line.starts_with("| `$"));
    rows.filter_map(|row| row.split('|').nth(1)).flat_map(|cell| cell.split('`').skip(1).step_by(2))
}

async fn api(client: &mut Raw, request: &str, body: &Value) -> Result<Value> {
    let response = client.request_json(&format!("$JS.API.{request}"), &body.to_string()).await?;
    ensure!(response.get("error").is_none(), "{request}: {response}");
    Ok(response)
}

#[tokio::test]
async fn a_restricted_user_is_refused_each_request_of_the_system_account() -> Result<()> {
    let cluster = Cluster::with(Setup { extra: USERS.to_owned(), ..Setup::default() }).await?;
    let mut app = login(cluster.node(0), "app").await?;
    let id = server_id(&app)?;

    for filter in system_requests() {
        let response = app.request(&filter.replace('>', "*.JSZ").replace('*', &id), "", "").await?;
        if filter.contains("CLAIMS") {
            ensure!(response.status().starts_with("503"), "{filter}: {response:?}");
        } else {
            let response: Value = serde_json::from_str(&response.payload)?;
            ensure!(response["error"]["code"] == 403, "{filter}: {response}");
        }
    }

    assert!(system_requests().count() > 30);
    Ok(())
}

#[tokio::test]
async fn a_restricted_user_cannot_have_such_a_request_sent_for_it() -> Result<()> {
    let cluster = Cluster::with(Setup { extra: USERS.to_owned(), ..Setup::default() }).await?;
    let (mut ops, mut app) = (login(cluster.node(0), "ops").await?, login(cluster.node(0), "app").await?);
    let mut watcher = login(cluster.node(0), "ops").await?;
    watcher.send(format!("SUB {PURGE} 1\r\n").as_bytes()).await?;
    watcher.until_pong().await?;
    let copying = json!({ "name": "S", "subjects": ["s"], "republish": { "src": "s", "dest": PURGE } });
    api(&mut app, "STREAM.CREATE.S", &copying).await?;
    let pushing = json!({ "stream_name": "S", "config": { "deliver_subject": PURGE, "ack_policy": "none" } });
    api(&mut app, "CONSUMER.CREATE.S", &pushing).await?;

    // The PubAck, the republished copy, the delivery, and the response of an unrestricted service.
    app.publish("s", PURGE, "", "{}").await?;
    ops.publish(PURGE, "", "", "{}").await?;
    for _ in 0..4 {
        watcher.next_message(PATIENCE).await?;
    }

    // A purge that had begun would be committed before this.
    api(&mut ops, "STREAM.CREATE.LATER", &json!({ "name": "LATER" })).await?;
    assert_eq!(api(&mut ops, "STREAM.INFO.S", &json!({})).await?["state"]["messages"], 1);
    assert_eq!(ops.request_json(PURGE, "").await?["initiated"], true);
    wait_until("an operator's purge", PATIENCE, async || {
        Ok(ops.request_json("$JS.API.STREAM.INFO.S", "").await?.get("error").map(drop))
    })
    .await
}

#[tokio::test]
async fn a_leaf_link_does_not_widen_a_users_permissions() -> Result<()> {
    let port = Port::take()?;
    let address = format!("127.0.0.1:{}", port.number());
    let extra = format!("leafnodes {{ listen: \"{address}\" }}");
    let hub = Cluster::with(Setup { extra, jetstream: "domain: hub".to_owned(), ..Setup::default() }).await?;
    let extra = format!("{USERS}\nleafnodes {{ remotes [{{ url: \"nats://{address}\" }}] }}");
    let leaf = Cluster::with(Setup { extra, name: "edge", ..Setup::default() }).await?;
    let (mut ops, mut app) = (login(hub.node(0), "ops").await?, login(leaf.node(0), "app").await?);
    api(&mut ops, "STREAM.CREATE.S", &json!({ "name": "S" })).await?;
    api(
        &mut ops,
        "STREAM.CREATE.DEAD",
        &json!({ "name": "DEAD", "subjects": ["x", "y", "k.*"], "allow_rollup_hdrs": true }),
    )
    .await?;
    wait_until("the link", PATIENCE, async || app.request_json("$JS.hub.API.INFO", "").await.map(Some))
        .await?;

    assert_eq!(app.request_json("$JS.hub.API.ACCOUNT.PURGE.$G", "").await?["error"]["err_code"], 60003);
    wait_until("the stream's interest", PATIENCE, async || app.request_json("k.own", "").await.map(Some))
        .await?;
    for (subject, scope) in [("k.*", "sub"), ("k.own", "all")] {
        let rollup = app.request(subject, &format!("NATS/1.0\r\nNats-Rollup: {scope}\r\n\r\n"), "").await?;
        assert_eq!(serde_json::from_str::<Value>(&rollup.payload)?["error"]["err_code"], 10111);
    }
    for (subject, is_denied) in [("x", true), ("y", false)] {
        let metadata = json!({ "levee.dead_letter": subject });
        let config =
            json!({ "durable_name": "C", "ack_policy": "explicit", "max_deliver": 1, "metadata": metadata });
        let request = json!({ "stream_name": "S", "config": config }).to_string();
        let response = app.request_json("$JS.hub.API.CONSUMER.CREATE.S.C", &request).await?;

        let error = response["error"]["description"].as_str();
        assert_eq!(
            error.map(|text| text.contains("may not publish")),
            is_denied.then_some(true),
            "{response}"
        );
    }
    Ok(())
}
