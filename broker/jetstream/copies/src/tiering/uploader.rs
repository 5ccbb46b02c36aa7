//! The leader's task that uploads messages which have left the local retention, and rewrites stale objects.
//!
//! An object is proposed at most once, after the cluster's own store has returned it. If the outcome of that is unknown, a new
//! epoch settles it: the object is then either in the manifest, or an orphan that can never get there.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::join_all;
use levee_broker_core::stream::tier::{UploadPlan, object_path};
use levee_broker_core::stream::{ReadFailed, Reply};
use levee_protocol::api::ApiError;
use levee_protocol::command::StreamCommand;
use levee_protocol::command::tier::{ObjectId, TierCommand, TierObject, UploadedObject};
use levee_protocol::ids::Seq;
use levee_raft::ProposeError;
use levee_replica::stream::tier_damage::live_frames;
use levee_replica::stream::{Replica, StreamHost};
use levee_replica::tier_ownership::UploadRefused;
use levee_runtime::blocking::run_blocking;
use levee_runtime::rng::Rng;
use levee_storage::Failpoint;
use levee_tier::{Object, Tier};
use tokio::time::Instant;

use super::packer::{Packed, Packer, Unpacked};
use super::retry::{Retry, Work};
use super::{Shared, directories};

/// The objects of one stream that are uploaded at the same time.
const CONCURRENT_UPLOADS_MAX: usize = 4;
/// How often a changing stream is examined.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// The pause after an object that is not full. It bounds the requests of a stream with a tiny retention.
const SMALL_OBJECT_PAUSE: Duration = Duration::from_secs(1);
/// Poll interval when nothing is due, in case the clock was adjusted.
const IDLE_MAX: Duration = Duration::from_secs(60);

/// Why an upload or a rewrite failed. Clients see the text in stream info.
#[derive(Debug, thiserror::Error)]
enum UploadFailed {
    #[error(transparent)]
    Refused(#[from] UploadRefused),
    #[error(transparent)]
    Plan(#[from] ReadFailed),
    #[error("local messages are unreadable; the server's log has the cause")]
    Unreadable,
    #[error(transparent)]
    Tier(#[from] levee_tier::Error),
    #[error("{0:?} lacks its messages")]
    Incomplete(Box<TierObject>),
    #[error(transparent)]
    Propose(#[from] ProposeError),
    #[error("{}", .0.description)]
    Rejected(ApiError),
    #[error("this server belongs to no cluster")]
    NoCluster,
    #[error("the stream is not configured yet")]
    NotConfigured,
}

struct Uploader {
    host: Arc<StreamHost>,
    replica: Arc<Replica>,
    tier: Arc<Tier>,
    shared: Arc<Shared>,
    /// `None` before the first epoch of this leader, and after a proposal with an unknown outcome.
    epoch: Option<u64>,
    /// The time before which no more is uploaded.
    paused_until: Instant,
    /// Rewrites take turns from this sequence on, so that an unreadable object does not hold up the others.
    next_stale: Seq,
    has_committed: bool,
}

/// Runs until it is dropped.
pub(super) async fn run(host: Arc<StreamHost>, replica: Arc<Replica>, tier: Arc<Tier>, shared: Arc<Shared>) {
    let mut uploader = Uploader {
        host,
        replica: Arc::clone(&replica),
        tier,
        shared: Arc::clone(&shared),
        epoch: None,
        paused_until: Instant::now(),
        next_stale: Seq::NONE,
        has_committed: false,
    };
    let (mut uploads, mut rewrites) = (Retry::new(Work::Upload), Retry::new(Work::Rewrite));
    loop {
        let mut wake = Instant::now() + IDLE_MAX;
        if uploads.pending().is_none() {
            let next = uploads.record(&shared.failures, &replica, uploader.upload_due().await);
            wake = next.flatten().map_or(wake, |next| next.min(wake));
        }
        if rewrites.pending().is_none()
            && rewrites.record(&shared.failures, &replica, uploader.rewrite_next().await) == Some(true)
        {
            wake = Instant::now();
        }
        let wake = [uploads.pending(), rewrites.pending()].into_iter().flatten().fold(wake, Instant::min);
        tokio::select! {
            () = tokio::time::sleep_until(wake) => {}
            () = shared.changed.notified() => tokio::time::sleep_until(wake.min(Instant::now() + CHECK_INTERVAL)).await,
        }
    }
}

impl Uploader {
    /// Uploads some of the messages that are due. Returns when to call again if the stream does not change.
    async fn upload_due(&mut self) -> Result<Option<Instant>, UploadFailed> {
        if self.replica.read(|machine, _| machine.tier().epoch() > 0) {
            // Also without an upload, because only then can the previous leader's orphans be collected.
            self.epoch().await?;
        }
        if Instant::now() < self.paused_until {
            return Ok(Some(self.paused_until));
        }
        let now = self.replica.now(self.host.server.clock());
        let plan =
            run_blocking(|| self.replica.read_messages(|machine, view| machine.upload_plan(now, view)));
        match plan? {
            UploadPlan::Wait(due) => {
                Ok(due.map(|due| Instant::now() + due.since(now).to_std().min(IDLE_MAX)))
            }
            UploadPlan::Upload { last, bytes } => {
                self.upload(last, bytes).await?;
                Ok(Some(self.paused_until))
            }
        }
    }

    async fn upload(&mut self, last: Seq, mut bytes: u64) -> Result<(), UploadFailed> {
        self.check_ownership().await?;
        let epoch = self.epoch().await?;
        let host = Arc::clone(&self.host);
        let slots = &host.server.permits().tier_uploads;
        let mut permits: Vec<_> = slots.acquire().await.into_iter().collect();
        let mut from = self.replica.read(|machine, _| machine.tier().last().next());
        let (mut objects, mut has_full_object) = (Vec::new(), false);
        while let Some((packed, is_full)) = run_blocking(|| self.pack_local(from, last, bytes))? {
            (from, bytes) = (packed.last.next(), bytes.saturating_sub(packed.stored_bytes));
            has_full_object |= is_full;
            objects.push(packed);
            if !is_full || bytes == 0 || objects.len() == CONCURRENT_UPLOADS_MAX {
                break;
            }
            let Ok(permit) = slots.try_acquire() else { break };
            permits.push(permit);
        }
        let uploads = join_all(objects.into_iter().map(|packed| self.put(epoch, packed, None))).await;
        drop(permits);
        let mut result = Ok(());
        for upload in uploads {
            match upload {
                Ok(uploaded) if result.is_ok() => result = self.commit(uploaded).await,
                // Objects are committed in order.
                Ok(uploaded) => self.shared.discard(uploaded.object.id),
                Err(error) => result = result.and(Err(error)),
            }
        }
        if result.is_ok() && !has_full_object {
            self.paused_until = Instant::now() + SMALL_OBJECT_PAUSE;
        }
        result
    }

    /// Packs the local messages of one object, and returns whether it is full. `None` if they were all removed.
    fn pack_local(&self, first: Seq, last: Seq, bytes: u64) -> Result<Option<(Packed, bool)>, UploadFailed> {
        let mut packer = self.replica.read(|machine, _| Packer::new(machine, first, last));
        let Some(from) = packer.next_live() else { return Ok(None) };
        let scanned = self.replica.stored_messages().scan_uncached(from, &mut |seq, record| {
            packer.offer(seq, &record);
            let is_done = packer.has_reached(bytes) || packer.next_live().is_none();
            if is_done { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        });
        if let Err(error) = scanned {
            // The error may name files, which clients must not see.
            tracing::error!("stream '{}': {error}", self.replica.assignment().config.name);
            return Err(UploadFailed::Unreadable);
        }
        let is_full = packer.has_reached(u64::MAX);
        Ok(packer.finish().map(|packed| (packed, is_full)))
    }

    /// Replaces one stale object by one with only its live messages. False if there is none.
    async fn rewrite_next(&mut self) -> Result<bool, UploadFailed> {
        let stale = self.replica.read(|machine, _| {
            let tier = machine.tier();
            let old = tier.stale_from(self.next_stale).chain(tier.stale_from(Seq::NONE)).next();
            // The object may hold late arrivals, which a rewrite would drop.
            let old = old.filter(|_| machine.site().late_arrivals().is_none())?;
            Some((old.clone(), tier.path(old), live_frames(machine, old)))
        });
        let Some((old, path, frames)) = stale else { return Ok(false) };
        self.next_stale = old.last.next();
        self.check_ownership().await?;
        let epoch = self.epoch().await?;
        let host = Arc::clone(&self.host);
        let permit = host.server.permits().tier_uploads.acquire().await;
        let unpacked = Unpacked::read_frames(&self.tier, path, &old, &frames).await?;
        let packed = run_blocking(|| {
            let mut packer = self.replica.read(|machine, _| Packer::new(machine, old.first, old.last));
            unpacked.messages().for_each(|(seq, record)| packer.offer(seq, &record));
            packer.finish()
        });
        let Some(packed) = packed else {
            return if self.has_live(&old) { Err(UploadFailed::Incomplete(Box::new(old))) } else { Ok(true) };
        };
        let uploaded = self.put(epoch, packed, Some(old.id)).await?;
        drop(permit);
        self.commit(uploaded).await.map(|()| true)
    }

    async fn put(
        &self,
        epoch: u64,
        packed: Packed,
        replaces: Option<ObjectId>,
    ) -> Result<UploadedObject, UploadFailed> {
        let Packed { object, summary, first, last, messages, erasures, .. } = packed;
        let id = ObjectId { epoch, nonce: Rng::new().draw() };
        let path = self.replica.read(|machine, _| object_path(machine.tier().directory(), id));
        // After a failure it may have been stored anyway.
        let layout = self.tier.put(&path, object).await.inspect_err(|_| self.shared.discard(id))?;
        Failpoint::TierUploaded.reached();
        let object =
            TierObject { id, first, last, messages, bytes: layout.bytes(), layout: layout.encode().into() };
        self.tier.confirm_upload(Object::new(path, layout)).await.inspect_err(|_| self.shared.discard(id))?;
        Ok(UploadedObject { object, replaces, erasures, summary })
    }

    async fn commit(&mut self, uploaded: UploadedObject) -> Result<(), UploadFailed> {
        let object = uploaded.object.clone();
        let epoch = self.epoch.take();
        let reply = self.propose(TierCommand::Commit(Box::new(uploaded))).await?;
        self.epoch = epoch.filter(|epoch| self.replica.read(|machine, _| machine.tier().epoch() == *epoch));
        let Reply::Rejected(error) = reply else {
            self.host.tier_ownership().note_upload(!std::mem::replace(&mut self.has_committed, true));
            return Ok(());
        };
        self.shared.discard(object.id);
        if self.has_live(&object) { Err(UploadFailed::Rejected(error)) } else { Ok(()) }
    }

    async fn check_ownership(&self) -> Result<(), UploadFailed> {
        let assignment = self.replica.assignment();
        Ok(self.host.tier_ownership().permit_upload(&assignment.replicas).await?)
    }

    fn has_live(&self, object: &TierObject) -> bool {
        self.replica.read(|machine, _| machine.live_within((object.first, object.last)).is_some())
    }

    /// This leader's epoch. Begins one if there is none.
    async fn epoch(&mut self) -> Result<u64, UploadFailed> {
        if let Some(epoch) = self.epoch {
            return Ok(epoch);
        }
        let directory = directories::of_stream(&self.host.nodes, &self.replica.assignment());
        let directory = directory.ok_or(UploadFailed::NoCluster)?;
        let Reply::TierEpoch(epoch) = self.propose(TierCommand::BeginEpoch { directory }).await? else {
            return Err(UploadFailed::NotConfigured);
        };
        Failpoint::TierBegun.reached();
        self.epoch = Some(epoch);
        self.shared.is_collection_due.store(true, Ordering::Release);
        self.shared.has_garbage.notify_one();
        Ok(epoch)
    }

    async fn propose(&self, command: TierCommand) -> Result<Reply, UploadFailed> {
        let command = StreamCommand::Tier { now: self.replica.now(self.host.server.clock()), command };
        Ok(self.replica.commit(&command).await?)
    }
}
