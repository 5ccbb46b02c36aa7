//! The follower's side of a snapshot transfer. The replica is unchanged until openraft installs the complete snapshot.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use levee_protocol::ids::NodeId;
use levee_storage::{SnapshotSize, SnapshotWriter};
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::{SnapshotProgress, Snapshots};
use crate::group::{GroupCore, Stopping};
use crate::metrics;
use crate::replication::codec::{self, Malformed, Reader, Writer as _};
use crate::replication::messages::{Failure, Kind, SNAPSHOT_DECLINED, response_frame};
use crate::replication::receive::{Refused, check_sender, ready, respond_resumed};
use crate::runtime::tasks::{run_blocking, spawn};
use crate::store::state_machine::{Snapshot, SnapshotData, write_completion};
use crate::transport::{Frame, HandlerFuture};
use crate::types::{SnapshotMeta, Vote};

/// Interval between checks whether a transfer was abandoned.
const WATCH_INTERVAL: Duration = Duration::from_secs(2);

/// An incoming snapshot transfer.
pub(crate) struct Transfer {
    number: u64,
    vote: Vote,
    meta: SnapshotMeta,
    /// The owner of [`GroupCore::incoming_next`].
    next_index: Arc<u64>,
    next_chunk: u64,
    /// When it began or last advanced.
    active_at: Instant,
    /// `None` during a comparison.
    writer: Option<SnapshotWriter>,
    pub(super) progress: SnapshotProgress,
}

pub(crate) fn begin(
    group: &Arc<GroupCore>,
    from: NodeId,
    frame: &Frame,
    snapshots: &Snapshots,
) -> Result<HandlerFuture, Refused> {
    let mut reader = Reader::new(&frame.head);
    let vote = reader.vote()?;
    check_sender(&vote, from)?;
    let total_bytes = reader.number()?;
    let meta = reader.rest_as_meta()?;
    let size =
        frame.payloads.first().map(|size| SnapshotSize::decode(size).ok_or(Malformed("snapshot size")));
    let size = size.transpose()?;
    if group.awaiting_first_append.load(Ordering::Acquire) {
        // A node that lost its log is a voter in the snapshot's membership; a joining node is not.
        if meta.last_membership.voter_ids().any(|voter| voter == group.node) {
            return Err(Refused::Lost);
        }
        group.initialize_log(&vote, meta.last_log_id);
    }
    if frame.payloads.len() > 1 {
        group.follow_suspect(&vote);
    }
    if group.detect_divergence(&vote, meta.last_log_id.iter()) {
        return Err(Refused::Diverged);
    }
    let respond = |number, is_by_difference| {
        let mut head = BytesMut::new();
        head.put_number(number);
        head.put_flag(is_by_difference);
        Ok(ready(response_frame(group.id, Kind::SnapshotBegin, head.freeze())))
    };
    // The snapshot would be transferred in full and never installed.
    if *group.stopping.borrow() == Stopping::Stopped {
        return respond(SNAPSHOT_DECLINED, false);
    }
    let mut transfer = group.transfer.lock();
    // Drop the old writer first: there can be only one at a time, and the new one continues it.
    *transfer = None;
    let import = match &size {
        Some(size) => group.storage.import_difference(group.id, size),
        None => group.storage.import(group.id, total_bytes),
    };
    let writer = match import {
        Err(levee_storage::Error::DiskFull { .. }) => return respond(SNAPSHOT_DECLINED, false),
        import => import?,
    };
    let index = meta.last_log_id.map_or(0, |last| last.index);
    tracing::info!(group = %group.id, leader = %from, index, "receiving a snapshot");
    let (number, is_by_difference) =
        (snapshots.last_transfer.fetch_add(1, Ordering::Relaxed) + 1, writer.is_by_difference());
    let progress = SnapshotProgress { total_bytes, ..SnapshotProgress::default() };
    let (active_at, writer) = (Instant::now(), Some(writer));
    let next_index = Arc::new(index + 1);
    *group.incoming_next.lock() = Arc::downgrade(&next_index);
    *transfer = Some(Transfer { number, vote, meta, next_index, next_chunk: 0, active_at, writer, progress });
    drop(transfer);
    spawn("watch a snapshot transfer", drop_if_abandoned(Arc::downgrade(group), number));
    respond(number, is_by_difference)
}

/// A leader that dies during a transfer never ends it. The next one may catch the replica up from its log.
async fn drop_if_abandoned(group: Weak<GroupCore>, number: u64) {
    let log_end = group.upgrade().and_then(|group| group.log.last());
    loop {
        tokio::time::sleep(WATCH_INTERVAL).await;
        let Some(group) = group.upgrade() else { return };
        let idle_max =
            if group.log.last() > log_end { WATCH_INTERVAL } else { group.config.snapshot_timeout };
        let mut current = group.transfer.lock();
        let Some(transfer) = current.as_ref().filter(|transfer| transfer.number == number) else { return };
        if transfer.writer.is_some() && transfer.active_at.elapsed() > idle_max {
            *current = None;
        }
    }
}

pub(crate) fn chunk(
    group: &Arc<GroupCore>,
    from: NodeId,
    frame: Frame,
    snapshots: &Arc<Snapshots>,
) -> Result<HandlerFuture, Refused> {
    let [payload] = <[Bytes; 1]>::try_from(frame.payloads).map_err(|_| Malformed("snapshot chunk"))?;
    let bytes = payload.len() as u64;
    let (done, written) = write_completion();
    let mut current = group.transfer.lock();
    let transfer = continued(&mut current, from, &frame.head)?;
    transfer.writer.as_mut().ok_or(Refused::NoTransfer)?.push(&payload, done);
    transfer.next_chunk += 1;
    transfer.progress.received_bytes += bytes;
    let number = transfer.number;
    drop(current);
    metrics::snapshot_received(bytes);
    let (group, snapshots) = (Arc::clone(group), Arc::clone(snapshots));
    Ok(Box::pin(async move {
        if let Err(error) = written.await {
            drop(group.transfer.lock().take_if(|transfer| transfer.number == number));
            return Failure::frame(group.id, &Refused::from(error));
        }
        // Senders have few chunks in flight, so a late response slows them down, however many they are.
        snapshots.received.pace(bytes, snapshots.rate(group.id)).await;
        response_frame(group.id, Kind::SnapshotChunk, Bytes::new())
    }))
}

pub(crate) fn compare(group: &Arc<GroupCore>, from: NodeId, head: &[u8]) -> Result<HandlerFuture, Refused> {
    let mut current = group.transfer.lock();
    let transfer = continued(&mut current, from, head)?;
    let (number, writer) = (transfer.number, transfer.writer.take().ok_or(Refused::NoTransfer)?);
    drop(current);
    let (id, group) = (group.id, Arc::clone(group));
    let (respond, response) = oneshot::channel();
    // A task of its own, because it blocks on the disk, and the connection serves other transfers too.
    spawn("compare a snapshot", async move {
        let compared = run_blocking(|| run_comparison(&group, number, writer));
        let _ = respond.send(compared.unwrap_or_else(|refused| Failure::frame(id, &refused)));
    });
    Ok(Box::pin(async move { response.await.unwrap_or_else(|_| Failure::frame(id, &Refused::NotOpen)) }))
}

/// Returns the writer to its transfer afterwards, unless that has failed or was dropped meanwhile.
fn run_comparison(group: &GroupCore, number: u64, mut writer: SnapshotWriter) -> Result<Frame, Refused> {
    let before = writer.tally();
    let lacking = writer.compare();
    let diverged_blocks = writer.tally().diverged_blocks - before.diverged_blocks;
    let corrupt_blocks = writer.tally().corrupt_blocks - before.corrupt_blocks;
    if diverged_blocks + corrupt_blocks > 0 {
        tracing::info!(group = %group.id, diverged_blocks, corrupt_blocks, "a snapshot replaces blocks that differ from the leader's");
    }
    let mut current = group.transfer.lock();
    let mut transfer = current.take_if(|transfer| transfer.number == number).ok_or(Refused::NoTransfer)?;
    let (payloads, reused_bytes) = (vec![lacking?], writer.tally().reused_bytes);
    metrics::snapshot_reused(reused_bytes - before.reused_bytes);
    transfer.progress.reused_bytes = reused_bytes;
    *current = Some(Transfer { active_at: Instant::now(), writer: Some(writer), ..transfer });
    let mut head = BytesMut::new();
    head.put_number(reused_bytes);
    Ok(Frame { payloads, ..response_frame(group.id, Kind::SnapshotCompare, head.freeze()) })
}

pub(crate) fn end(group: &Arc<GroupCore>, from: NodeId, frame: &Frame) -> Result<HandlerFuture, Refused> {
    let mut current = group.transfer.lock();
    continued(&mut current, from, &frame.head)?;
    let Some(Transfer { vote, meta, next_index, writer: Some(mut writer), .. }) = current.take() else {
        return Err(Refused::NoTransfer);
    };
    drop(current);
    if let Some(position) = frame.payloads.first() {
        group.record_position_after_snapshot(Reader::new(position).number()?);
    }
    // openraft drops a snapshot that this replica does not need.
    writer.stop_resuming();
    let (id, snapshot) = (group.id, Snapshot { meta, snapshot: SnapshotData::Incoming(Box::new(writer)) });
    Ok(respond_resumed(group, move |raft| async move {
        let installed = raft.install_full_snapshot(vote, snapshot).await;
        drop(next_index);
        match installed {
            Ok(response) => {
                response_frame(id, Kind::SnapshotEnd, Bytes::from(codec::encode_vote(&response.vote)))
            }
            Err(error) => Failure::frame(id, &error),
        }
    }))
}

/// The transfer that a request continues, if all chunks before the request have arrived.
fn continued<'a>(
    current: &'a mut Option<Transfer>,
    from: NodeId,
    head: &[u8],
) -> Result<&'a mut Transfer, Refused> {
    let mut reader = Reader::new(head);
    let position = (reader.number()?, reader.number()?);
    reader.end()?;
    let transfer = current.as_mut().filter(|transfer| (transfer.number, transfer.next_chunk) == position);
    let transfer = transfer.ok_or(Refused::NoTransfer)?;
    check_sender(&transfer.vote, from)?;
    transfer.active_at = Instant::now();
    Ok(transfer)
}
