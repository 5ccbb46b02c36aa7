//! Senders in a closed loop: each connection has one request in flight.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use tokio::task::JoinSet;

use super::events::Requests;
use super::http::Connection;
use super::testbed::Testbed;
use super::within;
use crate::pace::Lasting;

/// How many connections send.
pub const CONNECTIONS: usize = 64;
/// The events in a request in batch mode.
pub const BATCH_EVENTS: u64 = 100;

/// The outcome of a run.
#[derive(Clone, Copy, Debug)]
pub struct Ingest {
    /// The events of the whole run. Their ids are the numbers below this.
    pub accepted: u64,
    /// The rate in the recorded period.
    pub events_per_second: f64,
}

/// Sends `batch` events per request to an empty bus, and checks that the stream holds them.
pub async fn run(testbed: &Testbed, batch: u64, lasting: Lasting) -> anyhow::Result<Ingest> {
    let senders = connect(testbed).await?;
    let start = Instant::now() + lasting.warm;
    let load = send(senders, batch, u64::MAX, start..start + lasting.recorded);
    let (accepted, recorded) = within(lasting.warm + lasting.recorded, load).await?;
    testbed.expect_stored(accepted)?;
    Ok(Ingest { accepted, events_per_second: recorded as f64 / lasting.recorded.as_secs_f64() })
}

/// Sends about `events` events to an empty bus, fewer if the server is very slow. Returns their number.
pub(super) async fn fill(testbed: &Testbed, events: u64) -> anyhow::Result<u64> {
    let (senders, now) = (connect(testbed).await?, Instant::now());
    let limit = Duration::from_secs(events.div_ceil(1000));
    let (accepted, _) = within(limit, send(senders, BATCH_EVENTS, events, now..now + limit)).await?;
    testbed.expect_stored(accepted)?;
    Ok(accepted)
}

async fn connect(testbed: &Testbed) -> anyhow::Result<Vec<(Connection, Requests)>> {
    let mut senders = Vec::new();
    for _ in 0..CONNECTIONS {
        senders.push((Connection::open(&testbed.address).await?, Requests::new()));
    }
    Ok(senders)
}

/// Sends until `period` ends or `events_max` are sent. Returns the accepted events: all, and those within `period`.
async fn send(
    senders: Vec<(Connection, Requests)>,
    batch: u64,
    events_max: u64,
    period: Range<Instant>,
) -> anyhow::Result<(u64, u64)> {
    let (next_id, mut tasks) = (Arc::new(AtomicU64::new(0)), JoinSet::new());
    for (mut connection, mut requests) in senders {
        let (next_id, period) = (Arc::clone(&next_id), period.clone());
        tasks.spawn(async move {
            let mut recorded = 0;
            while next_id.load(Ordering::Relaxed) < events_max {
                let first = next_id.fetch_add(batch, Ordering::Relaxed);
                connection.exchange(requests.post(first..first + batch)?, 202).await?;
                match Instant::now() {
                    now if now >= period.end => break,
                    now if now >= period.start => recorded += batch,
                    _ => {}
                }
            }
            anyhow::Ok(recorded)
        });
    }
    let mut recorded = 0;
    while let Some(sender) = tasks.join_next().await {
        recorded += sender??;
    }
    Ok((next_id.load(Ordering::Relaxed), recorded))
}
