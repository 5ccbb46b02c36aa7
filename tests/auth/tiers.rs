//! The JetStream limits of account JWTs.

use anyhow::Result;
use levee_tests::raw::Raw;
use levee_tests::wait::{PATIENCE, wait_until};
use nkeys::KeyPair;
use serde_json::{Value, json};

use crate::issuer::{FULL, Operator, User};
use crate::resolver::api;

fn stream(name: &str, replicas: u8, max_bytes: i64) -> Value {
    json!({ "name": name, "num_replicas": replicas, "max_bytes": max_bytes })
}

async fn create(client: &mut Raw, config: &Value) -> Result<Value> {
    api(client, &format!("$JS.API.STREAM.CREATE.{}", config["name"].as_str().unwrap_or_default()), config)
        .await
}

async fn error_code(client: &mut Raw, action: &str, config: &Value) -> Result<Value> {
    let subject = format!("$JS.API.STREAM.{action}.{}", config["name"].as_str().unwrap_or_default());
    Ok(client.request_json(&subject, &config.to_string()).await?["error"]["err_code"].take())
}

#[tokio::test]
async fn each_tier_has_its_own_streams_and_storage() -> Result<()> {
    let (operator, account) = (Operator::new(), KeyPair::new_account());
    let cluster = operator.start(3, FULL, &[operator.account(&account, &json!({}))]).await?;
    let mut client = User::new(&account, &json!({})).login_eventually(cluster.node(0)).await?;
    wait_until("JetStream is off for the account", PATIENCE, async || {
        Ok((client.request_json("$JS.API.INFO", "").await?["error"]["err_code"] == 10039).then_some(()))
    })
    .await?;
    let tiers = json!({
        "R1": { "disk_storage": 10_000, "streams": 1, "consumer": -1 },
        "R3": { "disk_storage": 100_000, "streams": 2, "consumer": -1 },
    });
    operator
        .push(cluster.node(0), &account, &json!({ "nats": { "limits": { "tiered_limits": tiers } } }))
        .await?;

    create(&mut client, &stream("A", 3, 60_000)).await?;
    create(&mut client, &stream("ONE", 1, -1)).await?;
    assert_eq!(error_code(&mut client, "CREATE", &stream("B", 3, 50_000)).await?, 10047);
    create(&mut client, &stream("B", 3, 40_000)).await?;
    assert_eq!(error_code(&mut client, "CREATE", &stream("TWO", 1, -1)).await?, 10027);
    assert_eq!(error_code(&mut client, "CREATE", &stream("R2", 2, -1)).await?, 10120);
    assert!(error_code(&mut client, "UPDATE", &stream("B", 1, 40_000)).await?.is_number());

    let payload = json!("x".repeat(4000));
    wait_until("the tier is full", PATIENCE, async || {
        Ok((client.request_json("ONE", &payload.to_string()).await?["error"]["err_code"] == 10002)
            .then_some(()))
    })
    .await?;
    for _ in 0..12 {
        api(&mut client, "A", &payload).await?;
    }
    let tiers = client.request_json("$JS.API.INFO", "").await?["tiers"].take();
    assert_eq!((&tiers["R1"]["streams"], &tiers["R3"]["streams"]), (&json!(1), &json!(2)));
    assert_eq!(
        (&tiers["R3"]["limits"]["max_storage"], &tiers["R3"]["reserved_storage"]),
        (&json!(100_000), &json!(100_000))
    );
    Ok(())
}
