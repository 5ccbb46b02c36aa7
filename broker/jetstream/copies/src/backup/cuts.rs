//! The cuts that `levee backup` reads: a stream as of one commit, in pages that the client requests one by one.
//!
//! A task reads a few pages ahead with an [`ArchiveCursor`], which keeps the messages that are removed meanwhile. A cut
//! lives only on this server. After a leader change the client begins another, with what it has stored as its base.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use levee_broker_core::stream::{ReadFailed, StreamMachine};
use levee_broker_core::threshold::Threshold;
use levee_meta::unavailable;
use levee_protocol::api::backup::{Base, Messages, Page, ReadRequest};
use levee_protocol::api::{ApiError, StreamState};
use levee_protocol::ids::{GroupId, Seq};
use levee_protocol::record::{BlockBuilder, RecordFlags, RecordRef};
use levee_protocol::time::Timestamp;
use levee_replica::stream::{ArchiveReader, Replica};
use levee_runtime::tasks;
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::time::timeout;

use crate::backup::cursor::{ArchiveCursor, MessageSink};
use crate::backup::{Transfers, snapshot, standby};

/// A page of messages is closed at this size.
const PAGE_BYTES: Threshold<usize> = Threshold::new("backup.page", 1 << 20, 256);
/// Pages that wait for their request. The task stops reading while they do.
const PAGES_AHEAD: usize = 2;
/// A cut waits this long for the end of all sweeps, which spares it their messages. Then it carries them, or is refused.
const SWEEP_TIMEOUT: Duration = Duration::from_secs(1);
/// A cut ends when its client has requested no page for this long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

type Response = Result<Vec<u8>, ApiError>;

/// The open cuts, by stream and reader.
#[derive(Clone, Default)]
pub(super) struct Cuts(Arc<Mutex<HashMap<(GroupId, String), OpenCut>>>);

struct OpenCut {
    id: u64,
    next_page: u64,
    pages: Arc<tokio::sync::Mutex<mpsc::Receiver<Response>>>,
}

/// Responds with a page of a stream that this server leads.
pub async fn read(transfers: &Transfers, replica: Arc<Replica>, request: ReadRequest) -> Response {
    let key = (replica.group_id(), request.reader.clone());
    if request.page == 0 {
        transfers.cuts.0.lock().remove(&key);
        begin(transfers, replica, &request).await?;
    }
    let ended = || ApiError::backup_cut_ended("it was idle or replaced, or the stream has another leader");
    let pages = {
        let mut open = transfers.cuts.0.lock();
        let cut = open.get_mut(&key).filter(|cut| (cut.id, cut.next_page) == (request.cut, request.page));
        let cut = cut.ok_or_else(ended)?;
        cut.next_page += 1;
        Arc::clone(&cut.pages)
    };
    let page = pages.lock().await.recv().await;
    page.unwrap_or_else(|| Err(ended()))
}

async fn begin(transfers: &Transfers, replica: Arc<Replica>, request: &ReadRequest) -> Result<(), ApiError> {
    // An older command would store a backup that brings purged messages back.
    if !request.takes_sweeps {
        return Err(ApiError::backup_cut_ended("this server needs `levee backup` of release 0.8.0 or later"));
    }
    let _ = timeout(SWEEP_TIMEOUT, replica.sweep_until(|machine| !machine.is_sweeping())).await;
    let permit = transfers.acquire_snapshot_permit(&replica.assignment().account);
    let permit = permit.map_err(|error| ApiError::backup_cut_ended(error.description))?;
    // The cut must have everything that was acknowledged before the backup began.
    replica
        .group()
        .read_barrier()
        .await
        .map_err(|error| unavailable::because("confirming a leader for a backup", error))?;
    let (stream, base) = (Arc::clone(&replica), request.base.clone());
    let begun = tasks::offload(move || -> Result<_, ApiError> {
        let after = |base: Option<&Base>| {
            stream.try_read_messages(|machine, view| -> Result<_, ReadFailed> {
                if let Err(refusal) = check(machine) {
                    return Ok(Err(refusal));
                }
                let (draft, state) = (machine.backup_draft(base, view)?, machine.state());
                let unread = StreamState { first_seq: state.first_seq.max(draft.first_unread()), ..state };
                let cursor = ArchiveCursor::begin(&stream, &unread);
                cursor.follow_manifest(machine);
                Ok(Ok((draft, cursor)))
            })
        };
        // A base that cannot be verified is not continued.
        let (draft, cursor) =
            after(base.as_ref()).or_else(|_| after(None)).map_err(ApiError::backup_cut_ended)??;
        Ok((draft.finish().pages, cursor))
    });
    let (head, cursor) =
        begun.await.map_err(|error| unavailable::because("reading a stream for a backup", error))??;
    // The next backup could not build on messages that the stream has lost.
    let synced = replica.group().sync_committed().await;
    synced.map_err(|error| unavailable::because("syncing a stream for a backup", error))?;
    let (sender, receiver) = mpsc::channel(PAGES_AHEAD);
    let (cuts, key, id) = (transfers.cuts.clone(), (replica.group_id(), request.reader.clone()), request.cut);
    cuts.0.lock().insert(key.clone(), OpenCut { id, next_page: 0, pages: Arc::new(receiver.into()) });
    tasks::spawn("read a cut", async move {
        if send_pages(&sender, head, replica, cursor).await.is_some() {
            // Until the client has taken the last pages.
            drop(timeout(IDLE_TIMEOUT, sender.reserve_many(PAGES_AHEAD)).await);
        }
        cuts.0.lock().retain(|other, cut| *other != key || cut.id != id);
        drop(permit);
    });
    Ok(())
}

/// Why the stream's present state would not be restored correctly.
fn check(machine: &StreamMachine) -> Result<(), ApiError> {
    // A new stream has a leader a moment before it has a configuration.
    machine.config().ok_or_else(ApiError::not_available)?;
    standby::check_whole(machine)?;
    if machine.is_releasing() {
        return Err(snapshot::sweeping());
    }
    Ok(())
}

/// `None` if the client is gone.
async fn send_pages(
    sender: &mpsc::Sender<Response>,
    head: Vec<Vec<u8>>,
    replica: Arc<Replica>,
    cursor: Arc<ArchiveCursor>,
) -> Option<()> {
    for page in head {
        timeout(IDLE_TIMEOUT, sender.send(Ok(page))).await.ok()?.ok()?;
    }
    loop {
        let page = next_page(&replica, &cursor).await;
        let is_last = !matches!(page, Ok((_, true)));
        timeout(IDLE_TIMEOUT, sender.send(page.map(|(page, _)| page))).await.ok()?.ok()?;
        if is_last {
            return Some(());
        }
    }
}

/// The next messages, and whether more follow.
async fn next_page(replica: &Arc<Replica>, cursor: &Arc<ArchiveCursor>) -> Result<(Vec<u8>, bool), ApiError> {
    let _fetch = cursor.fetch(replica).await.map_err(ApiError::backup_cut_ended)?;
    let (replica, cursor) = (Arc::clone(replica), Arc::clone(cursor));
    let read = tasks::offload(move || {
        let mut page = PageBuilder { block: BlockBuilder::timed(0), seqs: Vec::new() };
        loop {
            let before = page.block.len();
            let has_more = cursor.slice(&replica, &mut page).map_err(ApiError::backup_cut_ended)?;
            // A slice without messages has stopped at a tiered one.
            if !has_more || page.block.len() == before || page.block.bytes() >= PAGE_BYTES.get() {
                return Ok((page.finish(has_more), has_more));
            }
        }
    });
    read.await.map_err(ApiError::backup_cut_ended)?
}

struct PageBuilder {
    block: BlockBuilder,
    seqs: Vec<(u64, u64)>,
}

impl PageBuilder {
    fn finish(self, has_more: bool) -> Vec<u8> {
        let messages = (!self.seqs.is_empty()).then(|| Messages {
            seqs: self.seqs.into_iter().collect(),
            block: self.block.finish(Timestamp(0)).as_bytes().clone(),
        });
        Page { messages, is_last: !has_more, ..Page::default() }.to_response()
    }
}

impl MessageSink for PageBuilder {
    fn add(&mut self, seq: Seq, record: RecordRef<'_>) {
        self.block.push_timed(RecordFlags::PUBLISHED, &record);
        match self.seqs.last_mut() {
            Some((_, last)) if *last + 1 == seq.0 => *last = seq.0,
            _ => self.seqs.push((seq.0, seq.0)),
        }
    }
}
