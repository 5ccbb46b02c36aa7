//! Sends a stream to a client as an archive, in chunks.
//!
//! The stream keeps running, and the archive has its contents as of the start. Messages are read a slice at a
//! time so that apply is not blocked. Memory holds only a slice, the unacked chunks, and messages removed
//! before they were read. Flow control, statuses and their texts match nats-server.

use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use futures::future::BoxFuture;
use levee_meta::advisory::publish_one;
use levee_protocol::api::advisory::{self, Advisory};
use levee_protocol::api::{ApiError, SnapshotRequest, StreamConfig, StreamState};
use levee_protocol::archive::{self, Writer, consumer::ArchivedConsumer};
use levee_protocol::feed::Sweep;
use levee_protocol::ids::{AccountName, Seq};
use levee_protocol::record::RecordRef;
use levee_protocol::wire::headers::HeaderBuilder;
use levee_replica::stream::tier_reads::FetchFailed;
use levee_replica::stream::{ArchiveReader, Replica, StreamHost};
use levee_router::{MessageRef, RouteBatch, Router};
use levee_runtime::{clock, tasks};
use levee_tier::Fetch;

use crate::backup::cursor::{ArchiveCursor, MessageSink};
use crate::backup::permits::{TransferPermit, WaitBudget};
use crate::backup::{Backups, ENTRY_BYTES_MAX, TransferRegistration};

/// How long the client may take to subscribe to the deliver subject.
const INTEREST_TIMEOUT: Duration = Duration::from_secs(2);
const INTEREST_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Delay before the first chunk, so that the API response arrives first.
const HEAD_START: Duration = Duration::from_millis(10);
/// How long an archive waits for an unavailable object store.
const OUTAGE_MAX: Duration = Duration::from_secs(10);
const OUTAGE_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// A stream at the moment at which its archive begins.
pub struct Snapshot {
    /// Its configuration.
    pub config: StreamConfig,
    /// Its state.
    pub state: StreamState,
    consumers: Vec<(String, ArchivedConsumer)>,
    cursor: Arc<ArchiveCursor>,
    created: i64,
    /// The unfinished purges and rollups, whose messages only the state's counts include.
    sweeps: Vec<Sweep>,
    /// The transfer permit.
    _permit: TransferPermit,
}

/// The client that receives an archive.
pub struct Receiver {
    /// The stream's account.
    pub account: AccountName,
    /// The snapshot request.
    pub request: SnapshotRequest,
    /// The requesting client, for advisories.
    pub client: advisory::ClientInfo,
}

/// Why a snapshot was aborted.
#[derive(Debug, thiserror::Error)]
enum SnapshotAborted {
    #[error("no interest")]
    NoInterest,
    #[error("no flow response")]
    NoFlowResponse,
    #[error("{0}")]
    Failed(String),
}

impl Snapshot {
    /// Captures the stream's state and consumers. Fails if this node is at its snapshot limit, a transaction is open, or a
    /// release is unfinished.
    pub fn begin(backups: &Backups, replica: &Replica, request: &SnapshotRequest) -> Result<Self, ApiError> {
        let place = backups.transfers.acquire_snapshot_permit(&replica.assignment().account)?;
        replica.read(|machine, _| {
            // The format cannot mark open records, and the client would not report that they are left out.
            // The restore of an archive would evict the excess before any reader got it.
            if machine.has_unstable() || machine.has_released_excess() {
                return Err(ApiError::transactions_open("a snapshot, unlike `levee backup create`,"));
            }
            if machine.is_releasing() {
                return Err(sweeping());
            }
            let mut state = machine.state();
            let consumers: Vec<(String, ArchivedConsumer)> = machine
                .consumers()
                .filter(|(_, ledger)| !request.no_consumers && !ledger.config().direct)
                .map(|(name, ledger)| {
                    let config = ledger.config().clone();
                    let state = ledger.archived(state.last_seq);
                    (name.to_string(), ArchivedConsumer { config, state })
                })
                .collect();
            state.consumer_count = consumers.len() as u64;
            let cursor = ArchiveCursor::begin(replica, &state);
            cursor.follow_manifest(machine);
            Ok(Self {
                config: machine.config().cloned().unwrap_or_default(),
                cursor,
                state,
                consumers,
                created: backups.host.server.clock().now().0,
                sweeps: machine.sweeps(),
                _permit: place,
            })
        })
    }

    /// Waits for the next message if it is tiered. A short outage of the object store does not abort the archive.
    async fn fetch(&self, replica: &Replica) -> Result<Option<Fetch>, FetchFailed> {
        let begun = clock::monotonic();
        loop {
            match self.cursor.fetch(replica).await {
                Err(FetchFailed::Unavailable(_)) if begun.elapsed() < OUTAGE_MAX => {
                    tokio::time::sleep(OUTAGE_POLL_INTERVAL).await;
                }
                fetched => return fetched,
            }
        }
    }

    fn head(&self) -> Result<Writer, SnapshotAborted> {
        let mut writer = Writer::new();
        writer.document(archive::STATE, self.created, &json(&self.state));
        for (name, consumer) in &self.consumers {
            let document = json(consumer);
            check_document(name, document.len())?;
            writer.document(&format!("{}{name}", archive::CONSUMERS), self.created, &document);
        }
        Ok(writer)
    }
}

/// Adds the messages to an archive that none of the sweeps has taken.
struct Unpurged<'a>(&'a mut Writer, &'a [Sweep]);

impl MessageSink for Unpurged<'_> {
    fn add(&mut self, seq: Seq, record: RecordRef<'_>) {
        if !self.1.iter().any(|sweep| sweep.has_taken(seq.0, record.subject)) {
            self.0.add(seq, record);
        }
    }
}

/// The error for a copy that would begin during a sweep which it cannot carry. A restored stream would keep the rest of its
/// messages for good.
#[must_use]
pub fn sweeping() -> ApiError {
    ApiError::backup_cut_ended("a large removal has yet to end")
}

/// Rejects a consumer document that is too large to be restored.
fn check_document(consumer: &str, bytes: usize) -> Result<(), SnapshotAborted> {
    if bytes <= ENTRY_BYTES_MAX {
        return Ok(());
    }
    let why = format!("consumer '{consumer}' has too many unacked messages: back up without consumers");
    Err(SnapshotAborted::Failed(why))
}

fn json(document: &impl serde::Serialize) -> Vec<u8> {
    serde_json::to_vec(document).expect("these documents have string keys and memory does not fail")
}

/// Sends the archive, ending with a success or error status.
pub fn send(
    backups: Arc<Backups>,
    replica: Arc<Replica>,
    to: Receiver,
    snapshot: Snapshot,
) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let start = backups.host.server.clock().now();
        let stream = snapshot.config.name.clone();
        let client = Box::new(to.client.clone());
        let state = Box::new(snapshot.state.clone());
        let begun = Advisory::SnapshotCreate { stream: stream.clone(), state, client: client.clone() };
        publish_one(&backups.host.server, &to.account, &begun);
        tokio::time::sleep(HEAD_START).await;

        let open = TransferRegistration::new(&backups, &to.account, replica.group_id());
        let mut sending = Sending {
            router: Arc::clone(backups.host.server.router()),
            route: backups.host.server.router().batch(),
            ack_prefix: format!("$JS.SNAPSHOT.ACK.{stream}.{}", open.id),
            open,
            waiting: BytesMut::new(),
            in_flight: 0,
            wait_budget: WaitBudget::default(),
            index: 0,
            to,
        };
        let sent = sending.archive(&backups.host, &replica, snapshot).await;
        let header = match &sent {
            // As in nats-server, an archive smaller than a chunk ends without a status.
            Ok(()) if sending.index == 0 => Vec::new(),
            Ok(()) => HeaderBuilder::status(204, "").finish(),
            Err(SnapshotAborted::NoInterest) => HeaderBuilder::status(408, "No Interest").finish(),
            Err(SnapshotAborted::NoFlowResponse) => HeaderBuilder::status(408, "No Flow Response").finish(),
            Err(SnapshotAborted::Failed(why)) => HeaderBuilder::status(500, why).finish(),
        };
        sending.send(b"", &header, b"");
        sending.route.flush();
        let error = sent.err().map(|why| why.to_string()).unwrap_or_default();
        if !error.is_empty() {
            tracing::warn!("snapshot of stream '{stream}' was aborted: {error}");
        }
        let end = backups.host.server.clock().now();
        let complete = Advisory::SnapshotComplete { stream, start, end, client, error };
        publish_one(&backups.host.server, &sending.to.account, &complete);
    })
}

struct Sending {
    router: Arc<Router>,
    route: RouteBatch,
    open: TransferRegistration,
    ack_prefix: String,
    /// Bytes of the archive that were not sent yet.
    waiting: BytesMut,
    in_flight: usize,
    /// The time budget for the client's acks.
    wait_budget: WaitBudget,
    /// Chunks that were sent.
    index: usize,
    to: Receiver,
}

impl Sending {
    async fn archive(
        &mut self,
        host: &StreamHost,
        replica: &Arc<Replica>,
        snapshot: Snapshot,
    ) -> Result<(), SnapshotAborted> {
        let mut writer = snapshot.head()?;
        loop {
            self.chunks(&mut writer).await?;
            let _fetch =
                snapshot.fetch(replica).await.map_err(|error| SnapshotAborted::Failed(error.to_string()))?;
            let (replica, reading) = (Arc::clone(replica), Arc::clone(&snapshot.cursor));
            let sweeps = snapshot.sweeps.clone();
            let read = tasks::offload(move || {
                let more = reading.slice(&replica, &mut Unpurged(&mut writer, &sweeps));
                (writer, more)
            });
            let (read, more) = read.await.map_err(|error| SnapshotAborted::Failed(error.to_string()))?;
            writer = read;
            if !more.map_err(|error| SnapshotAborted::Failed(error.to_string()))? {
                break;
            }
            if host.replica(self.open.inbox.group).is_none() {
                return Err(SnapshotAborted::Failed("stream was deleted".into()));
            }
        }
        writer.finish();
        self.chunks(&mut writer).await?;
        if !self.waiting.is_empty() {
            let rest = self.waiting.split();
            if self.index == 0 {
                self.interested().await?;
            }
            self.send(b"", b"", &rest);
        }
        Ok(())
    }

    /// Sends the buffered data that fills whole chunks.
    async fn chunks(&mut self, writer: &mut Writer) -> Result<(), SnapshotAborted> {
        self.waiting.extend_from_slice(&writer.take());
        let chunk_bytes = self.to.request.chunk_bytes();
        while self.waiting.len() >= chunk_bytes {
            self.slot().await?;
            if self.index == 0 {
                self.interested().await?;
            }
            let chunk = self.waiting.split_to(chunk_bytes);
            self.index += 1;
            let reply = format!("{}.{}.{}", self.ack_prefix, chunk.len(), self.index);
            if self.send(reply.as_bytes(), b"", &chunk) == 0 {
                return Err(SnapshotAborted::NoInterest);
            }
            self.in_flight += 1;
            self.wait_budget.earn(chunk.len());
            self.route.flush();
            if self.route.pressure() {
                self.route.wait_for_drain().await;
            }
            if self.waiting.is_empty() {
                self.waiting = BytesMut::new();
            }
        }
        Ok(())
    }

    /// Waits until the flow-control window allows another chunk.
    async fn slot(&mut self) -> Result<(), SnapshotAborted> {
        self.in_flight = self.in_flight.saturating_sub(self.open.inbox.take_all());
        if self.in_flight < self.to.request.in_flight_max() {
            return Ok(());
        }
        match self.wait_budget.wait(self.open.inbox.next()).await {
            Some(Some(_)) => {
                self.in_flight -= 1;
                Ok(())
            }
            Some(None) => Err(SnapshotAborted::Failed("more acks than chunks".into())),
            None => Err(SnapshotAborted::NoFlowResponse),
        }
    }

    /// Waits for a literal subscription to the deliver subject. Clients subscribe after the API response, and
    /// may already have a matching wildcard on which nothing is waiting yet; that is accepted only after the
    /// timeout.
    async fn interested(&mut self) -> Result<(), SnapshotAborted> {
        let subject = self.to.request.deliver_subject.as_bytes();
        let mut waited = Duration::ZERO;
        while !self.router.has_literal_interest(&self.to.account, subject) {
            if waited >= INTEREST_TIMEOUT {
                let any = self.router.has_interest(&self.to.account, subject);
                return if any { Ok(()) } else { Err(SnapshotAborted::NoInterest) };
            }
            tokio::time::sleep(INTEREST_POLL_INTERVAL).await;
            waited += INTEREST_POLL_INTERVAL;
        }
        Ok(())
    }

    fn send(&mut self, reply: &[u8], header: &[u8], payload: &[u8]) -> usize {
        let subject = self.to.request.deliver_subject.as_bytes();
        self.route.send(&self.to.account, subject, MessageRef { subject, reply, header, payload })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_consumer_that_could_not_be_restored_is_not_archived() {
        assert!(check_document("c", ENTRY_BYTES_MAX).is_ok());
        assert!(check_document("c", ENTRY_BYTES_MAX + 1).is_err());
    }
}
