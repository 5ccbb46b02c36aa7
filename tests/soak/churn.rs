//! Streams, consumers and connections that come and go. No name is used twice, so anything that a server keeps per name
//! shows as growth.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use async_nats::Client;
use levee_tests::client::{api, api_ok};
use levee_tests::raw::Raw;
use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};
use serde_json::{Value, json};
use tokio::time::timeout;

use crate::flow::FLOWS;
use crate::load::{self, ATTEMPT, Counters, count, request, retry};

const STREAM_PAUSE: Duration = Duration::from_secs(2);
const MESSAGES: u64 = 5;
const CONNECTION_PAUSE: Duration = Duration::from_millis(200);
const STREAM_NOT_FOUND: u64 = 10059;

/// Creates a stream with a consumer, fills it, checks it and deletes it, until the load is stopped.
pub(crate) async fn streams(client: Client, counters: Arc<Counters>) -> Result<()> {
    let mut number = 0_u64;
    while counters.pace(STREAM_PAUSE).await {
        number += 1;
        let name = format!("TEMP-{number}");
        let storage = if number.is_multiple_of(3) { "memory" } else { "file" };
        let config = json!({ "name": name, "num_replicas": 3, "storage": storage });
        request(&client, &format!("STREAM.CREATE.{name}"), &config).await?;
        let consumer =
            json!({ "stream_name": name, "config": { "durable_name": "idle", "ack_policy": "explicit" } });
        request(&client, &format!("CONSUMER.CREATE.{name}.idle"), &consumer).await?;
        for expected in 1..=MESSAGES {
            let seq =
                load::publish(&client, &name, &format!("{name}-{expected}"), "temporary".into()).await?;
            ensure!(seq == expected, "message {expected} of {name} got sequence {seq}");
        }
        let (info, delete) = (format!("STREAM.INFO.{name}"), format!("STREAM.DELETE.{name}"));
        retry(&format!("finding the messages of {name}"), || async {
            let info = api_ok(&client, &info, &Value::Null).await?;
            ensure!(info["state"]["messages"] == MESSAGES, "{info}");
            Ok(())
        })
        .await?;
        retry(&delete, || async {
            let response = api(&client, &delete, &Value::Null).await?;
            ensure!(
                response["success"] == true || response["error"]["err_code"] == STREAM_NOT_FOUND,
                "{response}"
            );
            Ok(())
        })
        .await?;
        count(&counters.streams);
    }
    Ok(())
}

/// Opens short connections to random servers, until the load is stopped. Those to a server that is down fail.
pub(crate) async fn connections(addresses: Vec<String>, seed: u64, counters: Arc<Counters>) -> Result<()> {
    let mut random = StdRng::seed_from_u64(seed);
    let mut number = 0;
    while counters.pace(CONNECTION_PAUSE).await {
        number += 1;
        let address = &addresses[random.random_range(0..addresses.len())];
        if let Ok(Ok(())) = timeout(ATTEMPT, visit(address, number)).await {
            count(&counters.connections);
        }
    }
    Ok(())
}

/// Disconnects without cleaning up: it leaves a subscription, and sometimes an ephemeral consumer with a waiting pull.
async fn visit(address: &str, number: u64) -> Result<()> {
    let mut raw = Raw::connect(address).await?;
    raw.hello(&json!({})).await?;
    raw.request(&format!("nobody.{number}"), "", "").await?;
    if number.is_multiple_of(10) {
        let (stream, name) = (FLOWS[0].name, format!("visitor-{number}"));
        let config = json!({
            "name": name, "ack_policy": "none", "deliver_policy": "new", "inactive_threshold": 2_000_000_000_u64
        });
        let create = json!({ "stream_name": stream, "config": config }).to_string();
        raw.request_json(&format!("$JS.API.CONSUMER.CREATE.{stream}.{name}"), &create).await?;
        let pull = r#"{"batch":100,"expires":5000000000}"#;
        raw.request(&format!("$JS.API.CONSUMER.MSG.NEXT.{stream}.{name}"), "", pull).await?;
    }
    raw.send(format!("SUB visitor.{number}.> 9999\r\n").as_bytes()).await
}
