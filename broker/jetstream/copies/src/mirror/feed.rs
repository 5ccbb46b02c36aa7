//! The reader's end of a feed: finds the origin's leader in the other site, receives its updates, and grants credit.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use futures::FutureExt;
use levee_broker_core::feed::{Delay, FeedReader};
use levee_broker_core::mirror::terms;
use levee_broker_core::mirror::window::FeedWindow;
use levee_cluster::site::{Channel, LinkError, Service};
use levee_meta::server::Server;
use levee_protocol::api::site::Lag;
use levee_protocol::api::{ApiError, StreamSource, StreamSourceInfo};
use levee_protocol::feed::{Progress, StandbyPosition, Subscribe, Update};
use levee_protocol::ids::AccountName;
use levee_protocol::mirror::{FetchRequest, Reader};
use levee_protocol::time::Nanos;
use levee_replica::stream::ingest::StandbySeqs;
use levee_runtime::clock::Clock;
use parking_lot::Mutex;
use prost::Message;

use crate::mirror::loops;

/// Updates in flight to all feeds of a server that are catching up.
const BUDGET_BYTES: u64 = 96 << 20;
/// The window of one feed: 240 MB/s at a round trip of 50 ms, and within the link's window for a channel.
const WINDOW_BYTES_MAX: u64 = 12 << 20;
const SHARE_BYTES_MIN: u64 = 64 << 10;
/// Attempts to find the leader before the reader backs off.
const REDIRECTS_MAX: usize = 3;

/// Why a feed is over. Without an error, the origin is between leaders.
pub(crate) type Failed = Option<ApiError>;

/// A stream in another site, as one reader sees it.
pub(crate) struct RemoteOrigin {
    site: String,
    account: AccountName,
    source: StreamSource,
    status: Arc<Mutex<Status>>,
}

#[derive(Default)]
struct Status {
    /// The server that leads the origin, as far as is known.
    leader: Option<String>,
    open_feeds: usize,
    average_bytes: u64,
    delay: Delay,
}

/// An open feed.
pub(crate) struct Feed {
    site: String,
    channel: Channel,
    reader: FeedReader,
    window: FeedWindow,
    clock: Clock,
    /// Received, and not yet returned.
    updates: VecDeque<Update>,
    /// What ends the feed after those.
    failure: Option<Failed>,
    status: Arc<Mutex<Status>>,
    share: Share,
}

/// A feed's part of the server's budget.
struct Share {
    busy_feeds: Arc<AtomicU64>,
    is_busy: bool,
}

impl RemoteOrigin {
    pub(crate) fn new(site: &str, account: &AccountName, source: &StreamSource) -> Self {
        Self {
            site: site.to_owned(),
            account: account.clone(),
            source: source.clone(),
            status: Arc::default(),
        }
    }

    /// Subscribes, and returns when the origin's leader has accepted.
    pub(crate) async fn subscribe(
        &self,
        server: &Server,
        request: FetchRequest,
        standby: Option<StandbyPosition>,
    ) -> Result<Feed, Failed> {
        let request = FetchRequest { stream: self.source.name.clone(), accepts_compression: true, ..request };
        let mut subscribe = Subscribe { request, standby, ..Subscribe::default() };
        for _ in 0..REDIRECTS_MAX {
            let leader = self.status.lock().leader.take();
            let mut feed = self.open(server, leader.as_deref()).await?;
            subscribe.window_bytes = feed.window_bytes();
            subscribe.may_tunnel = leader.is_some_and(|leader| leader != feed.channel.server);
            feed.send(subscribe.encode_to_vec()).await;
            let frame = feed.channel.receiver.recv().await;
            match feed.take(frame) {
                Ok(()) => {}
                Err(None) if self.status.lock().leader.is_some() => continue,
                Err(failed) => return Err(failed),
            }
            if feed.updates.front().is_some_and(|first| first.has_origins) {
                let reader = subscribe.request.reader.as_ref().map_or("", |reader| reader.stream.as_str());
                loops::check(server, &self.account, reader, &self.source).await?;
            }
            if !subscribe.may_tunnel {
                self.status.lock().leader = Some(feed.channel.server.clone());
            }
            return Ok(feed);
        }
        Err(None)
    }

    async fn open(&self, server: &Server, leader: Option<&str>) -> Result<Feed, Failed> {
        let opened = server.links().open(&self.site, &self.account, Service::Feed, leader).await;
        let channel = opened.map_err(|error| link_failed(&error))?;
        levee_meta::site_levels::require_floor(server, &self.site, &self.account).await?;
        self.status.lock().open_feeds += 1;
        let mut share = Share { busy_feeds: Arc::clone(&server.permits().busy_feeds), is_busy: false };
        share.set_busy(true);
        Ok(Feed {
            site: self.site.clone(),
            channel,
            reader: FeedReader::default(),
            window: FeedWindow::new(server.links().distance(&self.site), server.clock().now()),
            clock: server.clock().clone(),
            updates: VecDeque::new(),
            failure: None,
            status: Arc::clone(&self.status),
            share,
        })
    }

    /// Records the origin's leader. False if that is no news.
    pub(crate) fn set_leader(&self, server: &str) -> bool {
        self.status.lock().leader.replace(server.to_owned()).as_deref() != Some(server)
    }

    /// The lag of the reader that `info` describes.
    pub(crate) fn lag(&self, info: &StreamSourceInfo) -> Lag {
        let status = self.status.lock();
        Lag {
            site: self.site.clone(),
            stream: self.source.name.clone(),
            connected: status.open_feeds > 0 && info.error.is_none() && info.active > 0,
            messages: info.lag,
            bytes: info.lag.saturating_mul(status.average_bytes),
            time: if info.lag == 0 { Nanos::ZERO } else { status.delay.time() },
            last_contact: (info.active > 0).then_some(Nanos(info.active)),
            error: info.error.as_ref().map(|error| error.description.clone()).unwrap_or_default(),
        }
    }
}

impl Feed {
    /// The next update, merged with those that have arrived behind it. Cancel safe.
    pub(crate) async fn next(&mut self) -> Result<Update, Failed> {
        self.window.on_ready(self.clock.now());
        while self.updates.is_empty() {
            if let Some(failure) = &self.failure {
                return Err(failure.clone());
            }
            let frame = self.channel.receiver.recv().await;
            self.failure = self.take(frame).err();
        }
        while self.failure.is_none()
            && FeedReader::mergeable(&self.updates) == self.updates.len()
            && let Some(frame) = self.channel.receiver.recv().now_or_never()
        {
            self.failure = self.take(frame).err();
        }
        let count = FeedReader::mergeable(&self.updates);
        let update = FeedReader::merge(self.updates.drain(..count).collect());
        let update = update.ok_or_else(|| self.malformed("its messages do not decode"))?;
        self.window.on_taken(self.reader.consumed_bytes(), self.share.is_busy, self.clock.now());
        self.share.set_busy(update.answer.through < update.answer.last_seq || !self.updates.is_empty());
        if terms::report_in(&update.answer).is_none() {
            self.note(&update);
        }
        Ok(update)
    }

    /// Tells the origin what is committed, and grants credit for the updates taken.
    pub(crate) async fn report(&mut self, reader: &Reader) {
        let progress = self.reader.progress(self.window_bytes(), reader.stored, reader.identity.clone());
        self.send(Progress { history: reader.history.clone(), ..progress }.encode_to_vec()).await;
    }

    /// Like [`report`](Self::report), for a standby.
    pub(crate) async fn confirm(&mut self, stored_seq: u64, seqs: StandbySeqs) {
        let progress = self.reader.progress(self.window_bytes(), stored_seq, String::new());
        let (confirmed_seq, promotion_seq) = (Some(seqs.confirmed), Some(seqs.kept));
        let transactions = seqs.transactions;
        self.send(Progress { confirmed_seq, promotion_seq, transactions, ..progress }.encode_to_vec()).await;
    }

    async fn send(&mut self, frame: Vec<u8>) {
        // The receiving direction fails too, after the updates that explain why.
        let _ = self.channel.sender.send(frame.into()).await;
    }

    fn window_bytes(&self) -> u64 {
        let share = BUDGET_BYTES / self.share.busy_feeds.load(Ordering::Relaxed).max(1);
        share.clamp(SHARE_BYTES_MIN, WINDOW_BYTES_MAX).min(self.window.bytes())
    }

    fn take(&mut self, frame: Result<Option<Bytes>, LinkError>) -> Result<(), Failed> {
        let frame = frame.map_err(|error| link_failed(&error))?.ok_or(None)?;
        let mut bytes = frame.len();
        let mut update = Update::decode(frame).map_err(|error| self.malformed(error))?;
        // The window bounds the reader's memory, so both ends count an update without compression.
        let compressed_len = update.encoded_len();
        if update.answer.decompress().map_err(|error| self.malformed(error))? {
            bytes = (bytes + update.encoded_len()).saturating_sub(compressed_len);
        }
        if update.answer.elsewhere {
            self.status.lock().leader = Some(update.leader).filter(|leader| !leader.is_empty());
            return Err(None);
        }
        if let Some(error) = update.answer.refusal() {
            return Err(Some(error));
        }
        if self.reader.accept(&update, bytes).map_err(|_| self.malformed("it is out of order"))? {
            self.updates.push_back(update);
        }
        Ok(())
    }

    fn note(&self, update: &Update) {
        let mut status = self.status.lock();
        status.average_bytes = update.average_bytes;
        status.delay.on_update(update, self.clock.now());
    }

    fn malformed(&self, why: impl std::fmt::Display) -> Failed {
        Some(ApiError::replication_refused(format_args!(
            "an update from site {} is malformed: {why}",
            self.site
        )))
    }
}

impl Drop for Feed {
    fn drop(&mut self) {
        self.share.set_busy(false);
        self.status.lock().open_feeds -= 1;
    }
}

impl Share {
    fn set_busy(&mut self, is_busy: bool) {
        match (std::mem::replace(&mut self.is_busy, is_busy), is_busy) {
            (false, true) => drop(self.busy_feeds.fetch_add(1, Ordering::Relaxed)),
            (true, false) => drop(self.busy_feeds.fetch_sub(1, Ordering::Relaxed)),
            (false, false) | (true, true) => {}
        }
    }
}

fn link_failed(error: &LinkError) -> Failed {
    Some(if error.is_retryable() {
        ApiError::origin_unreachable(error)
    } else {
        ApiError::replication_refused(error)
    })
}
