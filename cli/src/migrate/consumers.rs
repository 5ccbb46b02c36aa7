//! The positions of the source's durable consumers.
//!
//! Consumer info has the ack floor and the last delivery, but not which messages between them are acknowledged. Only a snapshot
//! of the stream says that. From nats-server 2.15 on, the consumers come first in a snapshot, so the cut-over reads its start.
//! The snapshots of a cluster have only ack floors. Without the exact state, a consumer with unacknowledged messages resumes at its
//! ack floor.

use std::collections::BTreeMap;

use anyhow::{Context as _, ensure};
use futures::StreamExt as _;
use levee_protocol::api::{ConsumerInfo, DeliverPolicy, SequenceInfo, SnapshotRequest, StreamInfo, call};
use levee_protocol::archive::consumer::{ArchivedConsumer, ConsumerState, SequencePair};
use levee_protocol::archive::{self, Bounds, Name};
use levee_protocol::ids::Seq;
use levee_protocol::time::Timestamp;
use tokio::time::timeout;

use super::reader::Reader;
use super::side::Side;

const SNAPSHOT_VERSION_MIN: (u32, u32) = (2, 15);
const SNAPSHOT_BOUNDS: Bounds = Bounds { message_bytes_max: 65 << 20, document_bytes_max: 256 << 20 };

/// Whether a consumer is one of an application's durable consumers.
pub(super) fn is_copied(consumer: &ConsumerInfo) -> bool {
    consumer.config.as_ref().is_some_and(|config| config.is_durable() && !config.sourcing)
}

/// Whether consumer info tells the whole state.
pub(super) fn is_settled(consumer: &ConsumerInfo) -> bool {
    consumer.num_ack_pending == 0 && consumer.num_redelivered == 0
}

/// A consumer as the target is to have it. `exact` is its state in a snapshot.
pub(super) async fn document(
    reader: &Reader<'_>,
    stream: &StreamInfo,
    consumer: &ConsumerInfo,
    exact: Option<ConsumerState>,
) -> anyhow::Result<ArchivedConsumer> {
    let mut config = consumer.config.clone().unwrap_or_default();
    // In Levee a consumer has the replicas of its stream, which --replicas may have lowered.
    if config.num_replicas > 1 {
        config.num_replicas = 0;
    }
    if let Some(state) = exact {
        return Ok(ArchivedConsumer { config, state });
    }
    let mut position = pair(&consumer.delivered);
    if consumer.num_ack_pending > 0 {
        let delivered = position.stream_seq.0;
        position = pair(&consumer.ack_floor);
        // Before the first ack, the floor can be 0 although the consumer started later.
        if position.stream_seq.0 == 0 {
            let start = match config.deliver_policy {
                DeliverPolicy::ByStartSequence => config.opt_start_seq,
                DeliverPolicy::ByStartTime => {
                    first_since(reader, stream, config.opt_start_time.unwrap_or(Timestamp::ZERO)).await?
                }
                DeliverPolicy::New => first_since(reader, stream, consumer.created).await?,
                _ => 0,
            };
            position.stream_seq = Seq(start.min(delivered).saturating_sub(1));
        }
    }
    let state = ConsumerState { delivered: position, ack_floor: position, ..ConsumerState::default() };
    Ok(ArchivedConsumer { config, state })
}

fn pair(info: &SequenceInfo) -> SequencePair {
    SequencePair { consumer_seq: info.consumer_seq, stream_seq: info.stream_seq }
}

/// A sequence that all earlier messages are below, and no message of `time` or later.
async fn first_since(reader: &Reader<'_>, stream: &StreamInfo, time: Timestamp) -> anyhow::Result<u64> {
    let (mut low, mut high) = (stream.state.first_seq.0.max(1), stream.state.last_seq.0 + 1);
    while low < high {
        let middle = low + (high - low) / 2;
        match reader.next_from(middle).await? {
            Some(message) if message.timestamp < time => low = message.seq.0 + 1,
            _ => high = middle,
        }
    }
    Ok(low)
}

/// The states of `consumers` in a snapshot, for those that have not moved since they were listed.
pub(super) async fn exact_states(
    source: &Side,
    stream: &str,
    consumers: &[ConsumerInfo],
) -> anyhow::Result<BTreeMap<String, ConsumerState>> {
    let version = source.client.nats().server_info().version;
    let mut numbers = version.split('.').map(|number| number.parse().unwrap_or(0));
    ensure!(
        (numbers.next().unwrap_or(0), numbers.next().unwrap_or(0)) >= SNAPSHOT_VERSION_MIN,
        "nats-server {version} does not report which messages are acknowledged"
    );
    // Dropping the subscription ends the snapshot on the source.
    let inbox = source.client.nats().new_inbox();
    let mut chunks = source.client.nats().subscribe(inbox.clone()).await?;
    let request = SnapshotRequest { deliver_subject: inbox, ..SnapshotRequest::default() };
    source.call(call::stream_snapshot(stream, &request)).await?;
    let mut archive = archive::Reader::new(SNAPSHOT_BOUNDS);
    let mut states = BTreeMap::new();
    loop {
        match archive.next_entry()?.map(|entry| (entry.name, entry.payload)) {
            Some((Name::State, _)) => {}
            Some((Name::Consumer(name), document)) => {
                let ArchivedConsumer { state, .. } = serde_json::from_slice(&document)?;
                let is_current = |listed: &ConsumerInfo| {
                    listed.name == name
                        && listed.delivered.consumer_seq == state.delivered.consumer_seq
                        && listed.num_ack_pending == state.pending.as_ref().map_or(0, BTreeMap::len) as u64
                };
                if consumers.iter().any(is_current) {
                    states.insert(name, state);
                }
            }
            Some((Name::Message { .. } | Name::End, _)) => return Ok(states),
            None => {
                let chunk = timeout(source.connection.timeout(), chunks.next()).await.ok().flatten();
                let chunk =
                    chunk.filter(|chunk| !chunk.payload.is_empty()).context("the snapshot ended early")?;
                archive.feed(chunk.payload);
                if let Some(reply) = chunk.reply {
                    source.client.nats().publish(reply, "".into()).await?;
                }
            }
        }
    }
}
