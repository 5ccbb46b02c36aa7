//! Triggers of users that a JWT describes work in their names, and only for as long as those are valid.

use anyhow::{Result, ensure};
use levee_tests::ports::Port;
use levee_tests::raw::Raw;
use levee_tests::wait::{PATIENCE, wait_until};
use nkeys::KeyPair;
use serde_json::{Value, json};

use crate::issuer::{FULL, Operator, User, now};

const TRIGGER: &str = "/v1/buses/b/triggers/t";

pub(crate) fn gateway_settings(port: &Port) -> String {
    format!("levee {{ event_gateway {{ listen: \"127.0.0.1:{}\" }} }}", port.number())
}

async fn gateway(client: &mut Raw, method: &str, path: &str, body: Value) -> Result<Value> {
    let request = json!({ "method": method, "path": path, "body": body }).to_string();
    let mut response = client.request_json("$LEVEE.API.GATEWAY", &request).await?;
    ensure!(response["status"].as_u64() < Some(300), "{response}");
    Ok(response["body"].take())
}

/// Creates the buses `b` and `out`.
pub(crate) async fn create_buses(client: &mut Raw) -> Result<()> {
    for path in ["/v1/buses/b", "/v1/buses/out"] {
        wait_until(path, PATIENCE, async || gateway(client, "PUT", path, json!({})).await.map(Some)).await?;
    }
    Ok(())
}

/// Makes the client the author of a trigger from `b` to `out`.
pub(crate) async fn write_trigger(client: &mut Raw) -> Result<()> {
    gateway(client, "PUT", &format!("{TRIGGER}?keep_author=false"), json!({ "sink": "bus:out" }))
        .await
        .map(drop)
}

/// Waits until the trigger is suspended for this reason, and returns its author.
pub(crate) async fn suspended(client: &mut Raw, reason: &str) -> Result<Value> {
    wait_until(reason, PATIENCE, async || {
        let mut status = gateway(client, "GET", TRIGGER, Value::Null).await?["status"].take();
        let has_reason = status["reason"].as_str().is_some_and(|text| text.contains(reason));
        ensure!(status["state"] == "suspended" && has_reason, "{status}");
        Ok(Some(status["author"].take()))
    })
    .await
}

async fn count(client: &mut Raw) -> Result<Value> {
    Ok(client.request_json("$JS.API.STREAM.INFO.BUS_out", "").await?["state"]["messages"].take())
}

pub(crate) async fn delivered(client: &mut Raw, total: u64) -> Result<()> {
    wait_until("the deliveries", PATIENCE, async || Ok((count(client).await? == total).then_some(()))).await
}

#[tokio::test]
async fn a_trigger_stops_when_its_author_is_revoked_or_narrowed_and_a_takeover_resumes_it() -> Result<()> {
    let (operator, account, port) = (Operator::new(), KeyPair::new_account(), Port::take()?);
    let scoped = KeyPair::new_account();
    let scope = |allowed: Value| {
        let template = json!({ "pub": { "allow": allowed } });
        json!([{ "kind": "user_scope", "key": scoped.public_key(), "template": template }])
    };
    let mut claims =
        json!({ "nats": { "limits": { "disk_storage": -1 }, "signing_keys": scope(json!([">"])) } });
    let settings = format!("{FULL}\n{}", gateway_settings(&port));
    let cluster = operator.start(1, &settings, &[operator.account(&account, &claims)]).await?;
    let (node, first) = (cluster.node(0), User::new(&account, &json!({})));
    let second = User::with_exactly(&scoped, &json!({ "nats": { "issuer_account": account.public_key() } }));
    let mut admin = User::new(&account, &json!({})).login_eventually(node).await?;
    create_buses(&mut admin).await?;
    write_trigger(&mut first.login(node).await?).await?;
    admin.request_json("bus.b.x", "1").await?;
    delivered(&mut admin, 1).await?;

    claims["nats"]["revocations"] = json!({ first.key.public_key(): now() });
    operator.push(node, &account, &claims).await?;
    assert_eq!(suspended(&mut admin, "revoked").await?, first.key.public_key());
    admin.request_json("bus.b.x", "2").await?;
    write_trigger(&mut second.login(node).await?).await?;
    delivered(&mut admin, 2).await?;

    claims["nats"]["signing_keys"] = scope(json!(["other"]));
    operator.push(node, &account, &claims).await?;
    assert_eq!(suspended(&mut admin, "CONSUMER.CREATE").await?, second.key.public_key());
    Ok(())
}
