//! Reads the exact states of consumers from a snapshot of their stream.
//!
//! From nats-server 2.15 on, the consumers come first, but those of a cluster have only their ack floors. Earlier versions send
//! the stream's [files], with the consumers last.

mod files;

use std::collections::BTreeMap;

use anyhow::{Context as _, ensure};
use async_nats::Subscriber;
use bytes::Bytes;
use futures::StreamExt as _;
use levee_protocol::api::{ConsumerInfo, SnapshotRequest, StorageType, StreamInfo, call};
use levee_protocol::archive::consumer::{ArchivedConsumer, ConsumerState};
use levee_protocol::archive::{self, Bounds, Name};
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::side::Side;

const ARCHIVE_VERSION_MIN: (u32, u32) = (2, 15);
const BOUNDS: Bounds = Bounds { message_bytes_max: 65 << 20, document_bytes_max: 256 << 20 };
/// The largest stream whose files are read. The applications are stopped meanwhile.
const FILES_GIB_MAX: u64 = 4;

/// By the consumer's name.
pub(super) type States = BTreeMap<String, ConsumerState>;

/// Whether the states can be read without the messages.
pub(super) fn has_consumers_first(source: &Side) -> bool {
    let version = source.client.nats().server_info().version;
    let mut numbers = version.split('.').map(|number| number.parse().unwrap_or(0));
    (numbers.next().unwrap_or(0), numbers.next().unwrap_or(0)) >= ARCHIVE_VERSION_MIN
}

/// Whether the cut-over can expect the exact states of a stream's consumers.
pub(super) fn has_states(source: &Side, stream: &StreamInfo) -> bool {
    if has_consumers_first(source) {
        return source.client.nats().server_info().cluster.is_none();
    }
    stream.config.storage == StorageType::File && stream.state.bytes <= FILES_GIB_MAX << 30
}

/// The states of those `consumers` that have not moved since they were listed.
pub(super) async fn states(
    source: &Side,
    stream: &StreamInfo,
    consumers: &[&ConsumerInfo],
) -> anyhow::Result<States> {
    let is_archive = has_consumers_first(source);
    ensure!(
        is_archive || has_states(source, stream),
        "before nats-server 2.15, the acks are read only for file streams of up to {FILES_GIB_MAX} GiB"
    );
    let snapshot = Snapshot::request(source, &stream.config.name).await?;
    let mut states = if is_archive { snapshot.read_archive().await? } else { snapshot.read_files().await? };
    states.retain(|name, state| {
        let state = state.lanes.as_ref().map_or(&*state, |lanes| &lanes.state);
        consumers.iter().any(|listed| {
            listed.name == *name
                && listed.delivered.consumer_seq == state.delivered.consumer_seq
                && listed.num_ack_pending == state.pending.as_ref().map_or(0, BTreeMap::len) as u64
        })
    });
    Ok(states)
}

/// Dropping it ends the snapshot on the source.
struct Snapshot<'a> {
    source: &'a Side,
    chunks: Subscriber,
}

impl<'a> Snapshot<'a> {
    async fn request(source: &'a Side, stream: &str) -> anyhow::Result<Self> {
        let inbox = source.client.nats().new_inbox();
        let request = SnapshotRequest { deliver_subject: inbox.clone(), ..SnapshotRequest::default() };
        let begin = async {
            let chunks = source.client.nats().subscribe(inbox.clone()).await?;
            source.call(call::stream_snapshot(stream, &request)).await?;
            anyhow::Ok(Self { source, chunks })
        };
        source.client.denials().guard(&[inbox.as_str()], begin).await?
    }

    async fn read_archive(mut self) -> anyhow::Result<States> {
        let (mut archive, mut states) = (archive::Reader::new(BOUNDS), States::new());
        loop {
            match archive.next_entry()?.map(|entry| (entry.name, entry.payload)) {
                Some((Name::State, _)) => {}
                Some((Name::Consumer(name), document)) => {
                    let ArchivedConsumer { state, .. } = serde_json::from_slice(&document)?;
                    states.insert(name, state);
                }
                Some((Name::Message { .. } | Name::End, _)) => return Ok(states),
                None => archive.feed(self.next_chunk().await?.context("the snapshot ended early")?),
            }
        }
    }

    async fn read_files(mut self) -> anyhow::Result<States> {
        let (sender, mut chunks) = mpsc::channel(1);
        let reading =
            tokio::task::spawn_blocking(move || files::states(std::iter::from_fn(|| chunks.blocking_recv())));
        while let Some(chunk) = self.next_chunk().await? {
            if sender.send(chunk).await.is_err() {
                break;
            }
        }
        drop(sender);
        reading.await?
    }

    /// `None` at the end.
    async fn next_chunk(&mut self) -> anyhow::Result<Option<Bytes>> {
        let chunk = timeout(self.source.connection.timeout(), self.chunks.next()).await.ok().flatten();
        let chunk = chunk.context("the snapshot has stalled")?;
        if let Some(reply) = chunk.reply {
            self.source.client.nats().publish(reply, "".into()).await?;
        }
        Ok(Some(chunk.payload).filter(|payload| !payload.is_empty()))
    }
}
