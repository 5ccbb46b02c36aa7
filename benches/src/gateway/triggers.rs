//! Triggers that deliver to a local sink.

use std::time::{Duration, Instant};

use serde_json::{Value, json};

use super::events::TYPE;
use super::http::Connection;
use super::sink::{MATCHING, Sink};
use super::testbed::{BUS_PATH, Testbed};
use super::{ingest, within};
use crate::pace::Lasting;

/// Rates over the same period, in events per second.
#[derive(Clone, Copy, Debug)]
pub struct Rates {
    /// Accepted by the bus.
    pub ingest: f64,
    /// Received by the sink.
    pub delivery: f64,
}

/// The events per second at which a new trigger delivers a backlog.
pub async fn drain(testbed: &Testbed, backlog: u64, transform: Option<&str>) -> anyhow::Result<f64> {
    let events = ingest::fill(testbed, backlog).await?;
    let (sink, mut connection) = (Sink::start().await?, Connection::open(&testbed.address).await?);
    let mut spec = spec(0, &sink);
    spec["transform"] = json!(transform);
    let start = Instant::now();
    connection.put(&path(0), &spec).await?;
    Ok(events as f64 / (sink.wait_for(events).await? - start).as_secs_f64())
}

/// Like [`drain`], on a bus that records its attempts.
pub async fn drain_recorded(testbed: &Testbed, backlog: u64) -> anyhow::Result<f64> {
    Connection::open(&testbed.address).await?.replace(BUS_PATH, &json!({ "attempts": {} })).await?;
    drain(testbed, backlog, None).await
}

/// Ingest into a bus with `triggers` triggers, of which one matches.
pub async fn ingest_beside(testbed: &Testbed, triggers: u32, lasting: Lasting) -> anyhow::Result<Rates> {
    let (sink, mut connection) = (Sink::start().await?, Connection::open(&testbed.address).await?);
    for index in 0..triggers {
        connection.put(&path(index), &spec(index, &sink)).await?;
    }
    for index in 0..triggers {
        within(Duration::ZERO, wait_until_running(&mut connection, index)).await?;
    }
    let delivered = async {
        tokio::time::sleep(lasting.warm).await;
        let before = sink.count();
        tokio::time::sleep(lasting.recorded).await;
        Ok(sink.count() - before)
    };
    let (ingest, delivered) = tokio::try_join!(ingest::run(testbed, 1, lasting), delivered)?;
    sink.wait_for(ingest.accepted).await?;
    Ok(Rates {
        ingest: ingest.events_per_second,
        delivery: delivered as f64 / lasting.recorded.as_secs_f64(),
    })
}

async fn wait_until_running(connection: &mut Connection, index: u32) -> anyhow::Result<()> {
    loop {
        let trigger: Value = serde_json::from_slice(&connection.get(&path(index)).await?)?;
        if trigger["status"]["state"] == "running" {
            return Ok(());
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

fn path(index: u32) -> String {
    format!("{BUS_PATH}/triggers/t{index}")
}

/// Only trigger 0 matches.
fn spec(index: u32, sink: &Sink) -> Value {
    let (kind, path) =
        if index == 0 { (TYPE.to_owned(), MATCHING) } else { (format!("order.other{index}"), "/other") };
    json!({ "filters": [{ "exact": { "type": kind } }], "sink": format!("{}{path}", sink.url), "from": "all" })
}
