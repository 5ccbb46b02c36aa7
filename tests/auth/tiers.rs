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

#[tokio::test]
async fn a_consumer_counts_toward_the_tier_of_its_own_replicas() -> Result<()> {
    let (operator, account) = (Operator::new(), KeyPair::new_account());
    let tiers = json!({
        "R1": { "disk_storage": 10_000, "streams": -1, "consumer": 2, "max_ack_pending": 7 },
        "R3": { "disk_storage": 10_000, "streams": -1, "consumer": 1 },
    });
    let jwt = operator.account(&account, &json!({ "nats": { "limits": { "tiered_limits": tiers } } }));
    let cluster = operator.start(3, FULL, &[jwt]).await?;
    let mut client = User::new(&account, &json!({})).login_eventually(cluster.node(0)).await?;
    create(&mut client, &stream("S", 3, -1)).await?;

    for (name, durable_name, replicas, max_ack_pending) in [
        ("ONE", "ONE", 1, Some(7)),
        ("THREE", "THREE", 0, Some(1000)),
        ("THREE_MORE", "THREE_MORE", 3, None),
        ("EPHEMERAL", "", 0, Some(7)),
        ("ONE_MORE", "ONE_MORE", 1, None),
        ("ONE", "ONE", 1, Some(7)),
    ] {
        let config = json!({
            "name": name, "durable_name": durable_name, "num_replicas": replicas, "ack_policy": "explicit",
            "inactive_threshold": 600_000_000_000_u64,
        });
        let (subject, request) =
            (format!("$JS.API.CONSUMER.CREATE.S.{name}"), json!({ "stream_name": "S", "config": config }));
        if let Some(expected) = max_ack_pending {
            assert_eq!(
                api(&mut client, &subject, &request).await?["config"]["max_ack_pending"],
                expected,
                "{name}"
            );
        } else {
            let refused = client.request_json(&subject, &request.to_string()).await?;
            assert_eq!(refused["error"]["err_code"], 10026, "{name}: {refused}");
        }
    }

    let tiers = wait_until("the consumers are counted", PATIENCE, async || {
        let tiers = client.request_json("$JS.API.INFO", "").await?["tiers"].take();
        anyhow::ensure!(tiers["R1"]["consumers"] == 2 && tiers["R3"]["consumers"] == 1, "{tiers}");
        Ok(Some(tiers))
    })
    .await?;
    for omitted in ["max_ack_pending", "memory_max_stream_bytes", "storage_max_stream_bytes"] {
        assert_eq!(tiers["R3"]["limits"][omitted], -1, "{omitted}");
    }
    Ok(())
}
