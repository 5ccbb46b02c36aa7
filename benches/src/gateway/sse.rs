//! Many clients follow one stream with Server-Sent Events while events arrive at a fixed rate.

use std::sync::{Arc, LazyLock, Mutex, PoisonError};

use anyhow::{Context, ensure};
use hdrhistogram::Histogram;
use memchr::memmem::Finder;
use tokio::task::JoinSet;

use super::events::Requests;
use super::http::{self, Connection};
use super::testbed::{BUS_PATH, Testbed};
use super::{block_on, within};
use crate::pace::{self, Lasting, Pace};

/// The rate of the stream.
pub const EVENTS_PER_SECOND: f64 = 100.0;
/// The senders take turns, so that one slow response does not delay the next event.
const SENDERS: usize = 16;

static EVENT_ID: LazyLock<Finder<'static>> = LazyLock::new(|| Finder::new(b"\"id\":\""));

/// The outcome of a run.
#[derive(Clone, Copy, Debug)]
pub struct FanOut {
    /// The median time from when an event is due until a client has it.
    pub p50_ms: f64,
    /// Its 99th percentile.
    pub p99_ms: f64,
    /// The growth of the server's resident memory, divided by the clients.
    pub kilobytes_per_client: f64,
}

/// Checks that each client receives every event once, in stream order.
pub async fn run(testbed: &Testbed, clients: u32, lasting: Lasting) -> anyhow::Result<FanOut> {
    let memory_before = testbed.servers.memory()?;
    let mut connections = Vec::new();
    for _ in 0..clients {
        let mut connection = Connection::open(&testbed.address).await?;
        connection.get(&format!("{BUS_PATH}/events")).await?;
        connections.push(connection);
    }
    // The first call generates the text, which must not count as latency.
    drop(Requests::new());

    let (events, pace) = (lasting.messages(EVENTS_PER_SECOND), Pace::start_warm(EVENTS_PER_SECOND, lasting));
    let (latency, mut readers) = (Arc::new(Mutex::new(pace::histogram())), JoinSet::new());
    for connection in connections {
        readers.spawn(follow(connection, events, pace, Arc::clone(&latency)));
    }
    // On a thread of its own, so that the readers do not delay it.
    let (address, planned) = (testbed.address.clone(), lasting.warm + lasting.recorded);
    let sender = tokio::task::spawn_blocking(move || block_on(within(planned, send(&address, events, pace))));
    let reading = async {
        let mut finished = Vec::new();
        while let Some(reader) = readers.join_next().await {
            finished.push(reader??);
        }
        Ok(finished)
    };
    let ((), _still_open) = tokio::try_join!(async { sender.await? }, within(planned, reading))?;

    let growth = testbed.servers.memory()?.saturating_sub(memory_before);
    testbed.expect_stored(events)?;
    let latency = latency.lock().unwrap_or_else(PoisonError::into_inner);
    Ok(FanOut {
        p50_ms: latency.value_at_quantile(0.5) as f64 / 1e6,
        p99_ms: latency.value_at_quantile(0.99) as f64 / 1e6,
        kilobytes_per_client: growth as f64 / 1e3 / f64::from(clients),
    })
}

async fn send(address: &str, events: u64, pace: Pace) -> anyhow::Result<()> {
    let mut senders = JoinSet::new();
    for first in 0..SENDERS as u64 {
        let (mut connection, mut requests) = (Connection::open(address).await?, Requests::new());
        senders.spawn(async move {
            for id in (first..events).step_by(SENDERS) {
                tokio::time::sleep_until(pace.due(id).into()).await;
                connection.exchange(requests.post(id..id + 1)?, 202).await?;
            }
            anyhow::Ok(())
        });
    }
    while let Some(sender) = senders.join_next().await {
        sender??;
    }
    Ok(())
}

/// Returns the connection, so that the server still holds it when its memory is read.
async fn follow(
    mut connection: Connection,
    events: u64,
    pace: Pace,
    latency: Arc<Mutex<Histogram<u64>>>,
) -> anyhow::Result<Connection> {
    let (mut text, mut is_seen) = (Vec::new(), vec![false; events as usize]);
    let (mut seq, mut received) = (0, 0);
    while received < events {
        text.extend_from_slice(&connection.chunk().await?);
        let mut start = 0;
        for end in memchr::memchr_iter(b'\n', &text) {
            let line = &text[start..end];
            start = end + 1;
            if let Some(number) = line.strip_prefix(b"id: ") {
                seq = http::leading_number(number)?;
            } else if let Some(json) = line.strip_prefix(b"data: ") {
                received += 1;
                ensure!(seq == received, "a client got sequence {seq}, expected {received}");
                let at = EVENT_ID.find(json).context("an event without an id")?;
                let id = http::leading_number(&json[at + EVENT_ID.needle().len()..])?;
                let is_seen =
                    is_seen.get_mut(id as usize).context("a client got an event that was not sent")?;
                ensure!(!std::mem::replace(is_seen, true), "a client got event {id} twice");
                pace.record(&mut latency.lock().unwrap_or_else(PoisonError::into_inner), pace.due_ns(id));
            }
        }
        text.drain(..start);
    }
    Ok(connection)
}
