//! Collects the attempts of a bus's triggers on this server, and stores many in one message. A delivery never waits for that.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use levee_protocol::ids::AccountName;
use levee_runtime::tasks;
use levee_stream_handle::Message;
use parking_lot::Mutex;

use super::{Line, bucket, provide_stream};
use crate::access::{Client, TIMEOUT};
use crate::catalog::{Entry, LiveBus};
use crate::gateway::Gateway;
use crate::problem::Problem;
use crate::{bus_streams, owned_streams};

const WRITE_INTERVAL: Duration = Duration::from_millis(100);
/// While this much waits, further attempts are only counted.
const PENDING_BYTES_MAX: usize = 4 << 20;
/// A message is closed at this size. The gateway's clients may exceed any `max_payload` by more.
const MESSAGE_BYTES: usize = 16 << 10;
/// Enough for an election. Readers leave out the lines that a retry repeats.
const TRIES_MAX: u32 = 5;
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The attempts that are not stored yet.
#[derive(Default)]
pub(crate) struct Recorder(Mutex<Pending>);

#[derive(Default)]
struct Pending {
    /// The payloads for each bucket.
    buckets: BTreeMap<u32, Vec<Vec<u8>>>,
    bytes: usize,
    has_writer: bool,
}

impl Recorder {
    /// If nothing waits, the writer has to end.
    fn take(&self, bus: &str) -> Vec<Message> {
        let mut pending = self.0.lock();
        let buckets = std::mem::take(&mut pending.buckets);
        (pending.bytes, pending.has_writer) = (0, !buckets.is_empty());
        drop(pending);
        let mut messages = Vec::new();
        for (bucket, payloads) in buckets {
            for payload in payloads {
                let subject = bus_streams::attempts_subject(bus, bucket).into();
                messages.push(Message { subject, payload: Bytes::from(payload), ..Message::default() });
            }
        }
        messages
    }

    fn has_writer(&self) -> bool {
        self.0.lock().has_writer
    }
}

pub(crate) fn add(gateway: &Arc<Gateway>, account: &AccountName, bus: &Arc<Entry<LiveBus>>, line: &Line<'_>) {
    let mut pending = bus.value.recorder.0.lock();
    if pending.bytes >= PENDING_BYTES_MAX {
        bus.value.metrics.unrecorded.increment(1);
        return;
    }
    let payloads = pending.buckets.entry(bucket(&line.id)).or_default();
    let mut payload = payloads.pop_if(|last| last.len() < MESSAGE_BYTES).unwrap_or_default();
    let before = payload.len();
    serde_json::to_writer(&mut payload, line).expect("a line is plain JSON");
    payload.push(b'\n');
    let added = payload.len() - before;
    payloads.push(payload);
    pending.bytes += added;
    if !std::mem::replace(&mut pending.has_writer, true) {
        tasks::spawn("attempt recorder", write(Arc::clone(gateway), account.clone(), Arc::clone(bus)));
    }
}

/// Waits until the attempts so far are stored or given up.
pub(crate) async fn finish(gateway: &Gateway) {
    let catalog = gateway.catalog.snapshot();
    for resources in catalog.0.values() {
        for node in resources.buses.values() {
            while node.bus.value.recorder.has_writer() {
                tokio::time::sleep(WRITE_INTERVAL).await;
            }
        }
    }
}

async fn write(gateway: Arc<Gateway>, account: AccountName, bus: Arc<Entry<LiveBus>>) {
    let LiveBus { name, recorder, metrics, .. } = &bus.value;
    loop {
        tokio::time::sleep(WRITE_INTERVAL).await;
        let mut messages = recorder.take(name);
        if messages.is_empty() {
            return;
        }
        let client = gateway.settings().access.own_client(&account);
        for tries in 1..=TRIES_MAX {
            let Err(problem) = store(&gateway, &client, name, &mut messages).await else { break };
            if tries < TRIES_MAX {
                tokio::time::sleep(RETRY_INTERVAL).await;
                continue;
            }
            let lost =
                messages.iter().flat_map(|one| one.payload.split_inclusive(|byte| *byte == b'\n')).count();
            metrics.unrecorded.increment(lost as u64);
            tracing::warn!("bus '{name}': {lost} attempts were not recorded: {}", problem.detail);
        }
    }
}

/// Removes the messages that it has stored.
async fn store(
    gateway: &Gateway,
    client: &Client,
    bus: &str,
    messages: &mut Vec<Message>,
) -> Result<(), Problem> {
    // A bus may have been promoted or restored without the stream.
    if !owned_streams::has_attempts(gateway, client.account(), bus) {
        let catalog = gateway.catalog.snapshot();
        let current = &catalog.bus(client.account(), bus)?.bus.value;
        let Some(limits) = &current.rules.spec.attempts else { return Ok(()) };
        provide_stream(gateway, client, bus, &current.rules.stream, limits).await?;
    }
    let batch = messages.clone();
    let outcomes =
        tokio::time::timeout(TIMEOUT, async { client.streams.append_batch(batch).await.await }).await;
    let (outcomes, mut result) = (outcomes.map_err(Problem::unavailable)?, Ok(()));
    for (message, outcome) in std::mem::take(messages).into_iter().zip(outcomes) {
        if let Err(error) = outcome {
            messages.push(message);
            result = Err(Problem::from(error));
        }
    }
    result
}
