//! The leader's side of a snapshot transfer: when to offer one, and sending it.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures::stream::FuturesUnordered;
use futures::{StreamExt as _, TryStreamExt as _};
use levee_protocol::ids::GroupId;
use levee_runtime::backoff::Backoff;
use levee_storage::{ExportStep, SnapshotReader, SnapshotSize};
use openraft::RPCTypes;
use openraft::errors::{NetworkError, Timeout, Unreachable};
use openraft::raft::SnapshotResponse;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::Instant;

use super::SnapshotProgress;
use super::congestion::{CONGESTED_RATE, Congestion};
use crate::replication::codec::{self, Reader, Writer as _};
use crate::replication::messages::{Kind, SNAPSHOT_DECLINED};
use crate::replication::network::{Link, RpcError, malformed};
use crate::store::state_machine::{Snapshot, SnapshotData};
use crate::transport::{Frame, Lane, ResponseFuture};
use crate::types::{SnapshotMeta, TypeConfig, Vote};

/// Interval between probes of an unreachable node that needs a snapshot.
const UNREACHABLE_RETRY: Duration = Duration::from_millis(500);
/// Interval between snapshot offers to a node that lacked the disk space.
pub(crate) const NO_SPACE_RETRY: Duration = Duration::from_secs(5);
/// The pauses after a node rejected a snapshot; its group may be about to open.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), NO_SPACE_RETRY);
/// Each offer reads the snapshot again to measure its size. The backoff is at least this multiple of the time
/// that took.
const READ_TIME_BACKOFF_FACTOR: u32 = 20;

/// What a link keeps from one attempt to the next.
pub(crate) struct Attempts {
    /// A permit, held while openraft reads a fresh snapshot.
    permit: Option<OwnedSemaphorePermit>,
    backoff: Backoff,
}

impl Default for Attempts {
    fn default() -> Self {
        Self { permit: None, backoff: BACKOFF }
    }
}

/// A transfer that the follower has accepted.
struct Accepted {
    number: u64,
    is_by_difference: bool,
}

impl Link {
    /// Makes one attempt. After an error, openraft calls it again with a newer snapshot.
    pub(crate) async fn send_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
    ) -> Result<SnapshotResponse<TypeConfig>, RpcError> {
        let (group, target) = (self.network.group, self.target);
        let end = snapshot.meta.last_log_id.map_or(0, |last| last.index);
        self.network.catching_up.lock().insert(target, end);
        let permit = self.snapshot_attempts.permit.take();
        if !self.is_reachable().await {
            // An open snapshot keeps the store from deleting files. A newer one is taken when the node is back.
            drop((permit, snapshot));
            while !self.is_reachable().await {
                tokio::time::sleep(UNREACHABLE_RETRY).await;
            }
            return Err(Unreachable::from_string("the server was unreachable").into());
        }
        let begun = Instant::now();
        let SnapshotData::Outgoing(reader) = snapshot.snapshot else {
            return Err(NetworkError::from_string("a snapshot without content").into());
        };
        let (reader, size) = read_blocking(reader, |reader| reader.size()).await?;
        let size = size.map_err(|error| self.export_failed(&error))?;
        let reading = begun.elapsed();
        let permits = self.network.snapshots.permits(group, target, size.total());
        let Some(permit) = permit.or_else(|| Arc::clone(&permits).try_acquire_owned().ok()) else {
            // While waiting for a permit, the snapshot would pin files and the log, and become stale.
            drop(reader);
            self.network.catching_up.lock().remove(&target);
            let since = Instant::now();
            self.snapshot_attempts.permit = permits.acquire_owned().await.ok();
            // After a timeout openraft reads the next snapshot without a backoff.
            let (id, action, timeout) = (self.network.node, RPCTypes::InstallSnapshot, since.elapsed());
            return Err(RpcError::Timeout(Timeout { action, id, target, timeout }));
        };
        let (pause, error) = match self.begin_snapshot(&vote, &snapshot.meta, &size).await {
            Ok(Some(accepted)) => {
                tracing::info!(%group, %target, index = end, "sending a snapshot");
                let sent = Sending::new(self, accepted.number, size.total())
                    .run(reader, accepted.is_by_difference)
                    .await;
                if let Err(RpcError::Network(_)) = sent {
                    // The export may have met corruption. The next one fails too until that is repaired.
                    drop(permit);
                    tokio::time::sleep(self.snapshot_attempts.backoff.next_delay()).await;
                }
                return sent;
            }
            Ok(None) => {
                (NO_SPACE_RETRY, Unreachable::from_string("the server cannot accept a snapshot now").into())
            }
            Err(error) => (self.snapshot_attempts.backoff.next_delay(), error),
        };
        // Until the node accepts a snapshot, retain little for it and release the permit to other groups.
        drop((permit, reader));
        self.network.catching_up.lock().remove(&target);
        tokio::time::sleep(pause.max(reading * READ_TIME_BACKOFF_FACTOR)).await;
        Err(error)
    }

    /// Announces a snapshot. Returns `None` if the follower declines it.
    async fn begin_snapshot(
        &self,
        vote: &Vote,
        meta: &SnapshotMeta,
        size: &SnapshotSize,
    ) -> Result<Option<Accepted>, RpcError> {
        let mut head = BytesMut::new();
        head.put_vote(vote);
        head.put_number(size.total());
        head.extend_from_slice(&codec::encode_meta(meta));
        let mut payloads = vec![size.encode()];
        // A second payload says that this leader is suspect.
        payloads.extend(self.network.suspicion.is_suspect().then(|| Bytes::from_static(&[1])));
        let begun = self.call(Lane::Bulk, Kind::SnapshotBegin, head.freeze(), payloads);
        let response = self.await_snapshot_response(begun).await?;
        let mut fields = Reader::new(&response.head);
        let number = fields.number().map_err(malformed)?;
        let is_by_difference = !fields.is_at_end() && fields.flag().map_err(malformed)?;
        Ok((number != SNAPSHOT_DECLINED).then_some(Accepted { number, is_by_difference }))
    }

    async fn await_snapshot_response(&self, response: ResponseFuture) -> Result<Frame, RpcError> {
        self.await_frame(response, RPCTypes::InstallSnapshot, self.network.config.snapshot_timeout).await
    }

    fn export_failed(&self, error: &levee_storage::Error) -> RpcError {
        let (group, target) = (self.network.group, self.target);
        tracing::error!(%group, %target, "cannot send a snapshot, because reading it failed: {error}");
        NetworkError::new(error).into()
    }
}

/// A running transfer. Its progress is visible for as long as it exists.
struct Sending<'a> {
    link: &'a Link,
    number: u64,
    chunks: u64,
    congestion: Congestion,
    progress: SnapshotProgress,
}

impl<'a> Sending<'a> {
    fn new(link: &'a Link, number: u64, total_bytes: u64) -> Self {
        Self {
            link,
            number,
            chunks: 0,
            congestion: Congestion::default(),
            progress: SnapshotProgress { total_bytes, ..SnapshotProgress::default() },
        }
    }

    async fn run(
        mut self,
        mut reader: Box<SnapshotReader>,
        is_by_difference: bool,
    ) -> Result<SnapshotResponse<TypeConfig>, RpcError> {
        let (link, mut in_flight) = (self.link, FuturesUnordered::new());
        let network = &link.network;
        if is_by_difference {
            reader.send_difference();
        }
        loop {
            network.snapshot_progress.lock().insert(link.target, self.progress);
            let (back, step) =
                self.while_receiving(&mut in_flight, read_blocking(reader, SnapshotReader::step)).await??;
            reader = back;
            let step = step.transpose().map_err(|error| link.export_failed(&error))?;
            if let Some(ExportStep::Chunk(chunk)) = step {
                let bytes = chunk.len() as u64;
                let (rate, in_flight_max) = self.limits();
                self.while_receiving(&mut in_flight, network.snapshots.sent.pace(bytes, rate)).await?;
                let (sent_at, response) = (Instant::now(), self.call(Kind::SnapshotChunk, vec![chunk]));
                in_flight.push(async move {
                    link.await_snapshot_response(response).await.map(|_| (bytes, sent_at.elapsed()))
                });
                self.chunks += 1;
                self.progress.received_bytes += bytes;
                while in_flight.len() >= in_flight_max
                    && let Some((bytes, round_trip)) = in_flight.try_next().await?
                {
                    self.congestion.observe(bytes, round_trip);
                }
                continue;
            }
            while let Some(acknowledged) = in_flight.next().await {
                acknowledged?;
            }
            if step.is_none() {
                let mut position = BytesMut::new();
                position.put_number(network.applied.next.load(Ordering::Acquire));
                let installed = link
                    .await_snapshot_response(self.call(Kind::SnapshotEnd, vec![position.freeze()]))
                    .await?;
                return Ok(SnapshotResponse::new(codec::decode_vote(&installed.head).map_err(malformed)?));
            }
            let compared = link.await_snapshot_response(self.call(Kind::SnapshotCompare, Vec::new())).await?;
            self.progress.reused_bytes = Reader::new(&compared.head).number().map_err(malformed)?;
            reader.request(&compared.payloads.concat()).map_err(|error| link.export_failed(&error))?;
        }
    }

    /// The rate for the next chunk, and the number of chunks that may be in flight.
    fn limits(&self) -> (u64, usize) {
        let network = &self.link.network;
        let (rate, chunks) =
            (network.snapshots.rate(network.group), network.config.snapshot_chunks_in_flight);
        if rate == 0 && network.group != GroupId::META && self.congestion.is_present() {
            // The rate alone would not relieve a node that many others send to.
            return (CONGESTED_RATE, chunks.div_ceil(2));
        }
        (rate, chunks)
    }

    /// Takes the responses to chunks during `work`, so that their round trips do not include it.
    async fn while_receiving<T>(
        &mut self,
        in_flight: &mut FuturesUnordered<impl Future<Output = Result<(u64, Duration), RpcError>>>,
        work: impl Future<Output = T>,
    ) -> Result<T, RpcError> {
        let mut work = pin!(work);
        loop {
            tokio::select! {
                biased;
                Some(response) = in_flight.next() => {
                    let (bytes, round_trip) = response?;
                    self.congestion.observe(bytes, round_trip);
                }
                done = &mut work => return Ok(done),
            }
        }
    }

    fn call(&self, kind: Kind, payloads: Vec<Bytes>) -> ResponseFuture {
        let mut head = BytesMut::new();
        head.put_number(self.number);
        head.put_number(self.chunks);
        self.link.call(Lane::Bulk, kind, head.freeze(), payloads)
    }
}

impl Drop for Sending<'_> {
    fn drop(&mut self) {
        self.link.network.snapshot_progress.lock().remove(&self.link.target);
    }
}

/// Reads a snapshot on the blocking pool, so that disk I/O does not stall this thread's other tasks.
async fn read_blocking<T: Send + 'static>(
    mut reader: Box<SnapshotReader>,
    read: impl FnOnce(&mut SnapshotReader) -> T + Send + 'static,
) -> Result<(Box<SnapshotReader>, T), RpcError> {
    let reading = tokio::task::spawn_blocking(move || {
        let found = read(&mut reader);
        (reader, found)
    });
    reading.await.map_err(|error| NetworkError::new(&error).into())
}
