//! Streams, consumers and connections that come and go in east. No name is used twice, so anything that a server keeps per
//! name shows as growth.

use std::time::Duration;

use anyhow::{Result, ensure};
use async_nats::Client;
use levee_tests::client::api_ok;
use levee_tests::raw::Raw;
use levee_tests::sites::Side;
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use super::Load;
use super::writer::publish;
use crate::application::LOCAL;
use crate::history::Name;
use crate::route::{ATTEMPT, NATS_PORT, Route, Session};

const STREAM_PAUSE: Duration = Duration::from_secs(3);
const MESSAGES: u64 = 5;
const CONNECTION_PAUSE: Duration = Duration::from_millis(200);

/// Creates a stream with a consumer, fills it, checks it and deletes it. The checker never sees these streams.
pub(super) async fn streams(load: &Load) -> Result<()> {
    let (mut session, mut number) = (Session::new(&load.route.to(Side::East)), 0_u64);
    loop {
        sleep(STREAM_PAUSE).await;
        let _exists = load.churn.lock().await;
        number += 1;
        let name = format!("TEMP-{number}");
        let storage = if number.is_multiple_of(3) { "memory" } else { "file" };
        let config = json!({ "name": name, "num_replicas": 3, "storage": storage });
        session.request(LOCAL, &format!("STREAM.CREATE.{name}"), &config).await?;
        let consumer =
            json!({ "stream_name": name, "config": { "durable_name": "idle", "ack_policy": "explicit" } });
        session.request(LOCAL, &format!("CONSUMER.CREATE.{name}.idle"), &consumer).await?;
        for expected in 1..=MESSAGES {
            let id = format!("{name}-{expected}");
            let attempt = async |client: &Client| publish(client, &id, &name, &[], "temporary".into()).await;
            let (_, seq) = session.retry(LOCAL, &format!("publishing {id}"), attempt).await?;
            ensure!(seq == expected, "message {expected} of {name} got sequence {seq}");
        }
        let count = async |client: &Client| {
            let info = api_ok(client, &format!("STREAM.INFO.{name}"), &Value::Null).await?;
            ensure!(info["state"]["messages"] == MESSAGES, "{info}");
            Ok(())
        };
        session.retry(LOCAL, &format!("finding the messages of {name}"), count).await?;
        session.delete(LOCAL, &format!("STREAM.DELETE.{name}")).await?;
    }
}

/// Opens short connections to random servers.
pub(super) async fn connections(route: &Route, stream: Name) -> Result<()> {
    let mut number = 0;
    loop {
        sleep(CONNECTION_PAUSE).await;
        number += 1;
        // Those to a server that is down fail.
        let _ = timeout(ATTEMPT, visit(&route.any_server(Side::East, NATS_PORT).to_string(), stream, number))
            .await;
    }
}

/// Disconnects without cleaning up: it leaves a subscription, and sometimes an ephemeral consumer with a waiting pull.
async fn visit(address: &str, Name { account, stream }: Name, number: u64) -> Result<()> {
    let mut raw = Raw::connect(address).await?;
    raw.hello(&json!({ "user": account, "pass": account })).await?;
    raw.request(&format!("nobody.{number}"), "", "").await?;
    if number.is_multiple_of(10) {
        let name = format!("visitor-{number}");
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
