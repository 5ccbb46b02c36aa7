//! Republishing into streams that may not take the copies (broker/design/streams.md, broker/design/failover.md).
//!
//! A full or fenced stream refuses a copy, and a standby does not even capture it. So a source refuses a message, before it
//! stores it, if it knows that the destination would not take the copy. It learns that from meta for a standby, from the
//! [drain](super::drain) for a planned fence, and otherwise from the [barrier](super::barrier) behind its copies.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::future::{BoxFuture, FutureExt, TryFutureExt, join_all};
use levee_broker_core::stream::{Composition, PublishReply};
use levee_meta::directory::Directory;
use levee_meta::unavailable;
use levee_protocol::api::{ApiError, code};
use levee_protocol::ids::{AccountName, GroupId, Seq};
use levee_protocol::record::{Block, RecordFlags, RecordRef};
use levee_protocol::wire::headers::HeaderBlock;
use levee_router::RouteBatch;
use levee_runtime::clock::monotonic;
use levee_runtime::metric_names::COPIES_DROPPED;
use levee_runtime::rng::Rng;
use levee_runtime::tasks;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::stream::ingest::Ingest;
use crate::stream::ingest::barrier::{self, Copies, Report, Verdict};
use crate::stream::ingest::compose::copies::republish;
use crate::stream::refusals::is_routine;
use crate::stream::{Replica, StreamHost};

/// The errors of zero-loss mode, of a fenced stream, of a standby, and of a full account or server. Unlike the
/// destination's own limits, they also fail the publishes of a stream that does not confirm its copies.
const REFUSALS: [u16; 6] = [
    code::SYNC_SITE_UNREACHABLE,
    code::SYNC_SITE_UNCONFIRMED,
    code::STREAM_FENCED,
    code::STREAM_IS_STANDBY,
    code::ACCOUNT_RESOURCES_EXCEEDED,
    code::INSUFFICIENT_RESOURCES,
];
/// A barrier reports a refusal that came this long before it. It follows its copies at once.
pub(super) const REFUSAL_MEMORY: Duration = Duration::from_secs(1);
/// How long a barrier may take. A destination in zero-loss mode answers within three seconds.
const VERDICT_TIMEOUT: Duration = Duration::from_millis(3500);
/// How often a destination that refuses copies is asked whether it still does.
pub(super) const PROBE_INTERVAL: Duration = Duration::from_millis(250);
/// How often a required confirmation checks whether the destination's leader has changed.
const LEADER_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// An older copy is no longer held for a leader, so the state of its destination says nothing about it.
pub(super) const COPY_LIFETIME: Duration = Duration::from_secs(5);

/// What one leader knows of the copies that its stream sends and receives. Locked once per block.
#[derive(Default)]
pub(crate) struct Republishing(Mutex<State>);

#[derive(Default)]
struct State {
    /// Streams that are about to be fenced, and until when this one starts no new copies because of each.
    drains: BTreeMap<GroupId, Instant>,
    /// Destinations that refuse copies.
    refusing: BTreeMap<GroupId, ApiError>,
    /// Destinations, and when each got its last copy.
    copied_at: BTreeMap<GroupId, Instant>,
    /// Counts the blocks that had copies for other streams.
    blocks_copied: u64,
    /// The leader's own writes that are not yet republished.
    writes: usize,
    /// Messages up to here may lack their copies, so their retries are republished.
    uncopied_through: Seq,
    /// When this stream last refused a copy.
    last_refusal: Option<(Instant, ApiError)>,
}

/// Decides whether the messages of one block may be stored.
pub(super) struct CopyCheck<'a> {
    directory: &'a Directory,
    account: AccountName,
    is_draining: bool,
    minds_standbys: bool,
    /// Only a stream of this account and cluster can confirm a copy.
    needs_destination: bool,
    refusing: BTreeMap<GroupId, ApiError>,
}

/// Who sent a message.
#[derive(Clone, Copy, Eq, PartialEq)]
pub(crate) enum Sender {
    /// Another stream, which has stored it already. A drain must let it pass.
    Republisher,
    /// A client or the server, which can retry.
    Other,
}

/// A write of the leader itself, which a drain waits for.
#[must_use]
pub(crate) struct OwnWrite(Arc<Republishing>);

impl Republishing {
    /// `None` if nothing can be refused. A stream that is not [replicated](levee_broker_core::stream::Site::is_replicated)
    /// has always been in this site, so its copies were never meant for a standby's origin. `needs_destination` is for the
    /// publishes whose copies a stream must capture.
    pub(super) fn check<'a>(
        &self,
        directory: &'a Directory,
        account: &AccountName,
        is_replicated: bool,
        needs_destination: bool,
    ) -> Option<CopyCheck<'a>> {
        let mut state = self.0.lock();
        let (is_draining, refusing) = (state.is_draining(), state.refusing.clone());
        drop(state);
        let minds_standbys = is_replicated && directory.has_standby_subjects(account);
        (is_draining || !refusing.is_empty() || minds_standbys || needs_destination).then(|| CopyCheck {
            directory,
            account: account.clone(),
            is_draining,
            minds_standbys,
            needs_destination,
            refusing,
        })
    }

    /// Records that a block's copies are on their way to these streams.
    pub(super) fn note_copies(&self, destinations: &BTreeSet<GroupId>) {
        if !destinations.is_empty() {
            let (now, mut state) = (monotonic(), self.0.lock());
            state.blocks_copied += 1;
            state.copied_at.extend(destinations.iter().map(|group| (*group, now)));
        }
    }

    pub(super) fn note_uncopied(&self, through: Seq) {
        let mut state = self.0.lock();
        state.uncopied_through = state.uncopied_through.max(through);
    }

    pub(super) fn uncopied_through(&self) -> Seq {
        self.0.lock().uncopied_through
    }

    /// Records that this stream has refused a copy, for the barrier that follows it.
    pub(super) fn note_refusal(&self, error: &ApiError) {
        self.0.lock().last_refusal = Some((monotonic(), error.clone()));
    }

    /// Waits until a destination has answered these copies, and returns those that it has rejected. Without a required
    /// confirmation, the destination's own limits are no error, and a timeout returns `None`.
    pub(super) fn copies_stored(
        self: &Arc<Self>,
        host: &Arc<StreamHost>,
        group: GroupId,
        is_required: bool,
        copies: Copies,
    ) -> BoxFuture<'static, Result<Option<BTreeMap<u64, String>>, ApiError>> {
        let through = Seq(copies.last);
        let report = if is_required {
            confirmation(host, group, copies).left_future()
        } else {
            verdict(host, group).map_ok(|()| BTreeMap::new()).right_future()
        };
        let (this, host) = (Arc::clone(self), Arc::downgrade(host));
        Box::pin(async move {
            match report.await {
                Ok(rejected) => {
                    if let Some((last, _)) = rejected.last_key_value() {
                        this.note_uncopied(Seq(*last));
                    }
                    Ok(Some(rejected))
                }
                Err(error) if !is_required && concerns_only_confirmed(&error) => {
                    Ok(is_own_limit(&error).then(BTreeMap::new))
                }
                Err(error) => {
                    this.note_uncopied(through);
                    this.refuse_until_probed(host, group, error.clone());
                    Err(error)
                }
            }
        })
    }

    /// Refuses messages whose copies go to `group`, until that stream takes copies again or has no subjects.
    pub(super) fn refuse_until_probed(
        self: &Arc<Self>,
        host: Weak<StreamHost>,
        group: GroupId,
        error: ApiError,
    ) {
        if self.0.lock().refusing.insert(group, error).is_some() {
            return;
        }
        let this = Arc::downgrade(self);
        tasks::spawn("probe a republish destination", async move {
            while this.strong_count() > 0 {
                tokio::time::sleep(PROBE_INTERVAL).await;
                let Some(host) = host.upgrade() else { return };
                let captures =
                    host.server.directory().subjects(group).is_some_and(|stream| !stream.subjects.is_empty());
                let probe = verdict(&host, group);
                drop(host);
                if !captures || probe.await.is_ok() {
                    break;
                }
            }
            if let Some(this) = this.upgrade() {
                this.0.lock().refusing.remove(&group);
            }
        });
    }

    /// Starts no new copies until `until`, or until [`end_drain`](Self::end_drain).
    pub(super) fn begin_drain(&self, fenced: GroupId, until: Instant) {
        self.0.lock().drains.insert(fenced, until);
    }

    pub(super) fn end_drain(&self, fenced: GroupId) {
        self.0.lock().drains.remove(&fenced);
    }

    pub(super) fn has_own_writes(&self) -> bool {
        self.0.lock().writes > 0
    }

    /// Waits until the destinations have stored all copies so far. Returns how many blocks have had copies.
    pub(super) async fn flush(&self, host: &Arc<StreamHost>) -> Result<u64, ApiError> {
        let (blocks_copied, copied_at) = {
            let mut state = self.0.lock();
            state.copied_at.retain(|group, _| !host.server.directory().is_gone(*group));
            (state.blocks_copied, state.copied_at.clone())
        };
        let barriers = copied_at.iter().map(|(group, at)| {
            let is_recent = at.elapsed() < COPY_LIFETIME;
            verdict(host, *group).map(move |verdict| match verdict {
                Err(error) if is_recent && !is_own_limit(&error) => {
                    Err(ApiError::replication_refused(format_args!(
                        "stream '{}' has not stored its republished copies: {}",
                        host.server.directory().name(*group).unwrap_or_default(),
                        error.description
                    )))
                }
                Ok(()) | Err(_) => Ok(()),
            })
        });
        join_all(barriers).await.into_iter().collect::<Verdict>()?;
        let mut state = self.0.lock();
        if state.blocks_copied == blocks_copied {
            state.copied_at.clear();
        }
        Ok(blocks_copied)
    }

    fn begin_write(self: &Arc<Self>) -> OwnWrite {
        self.0.lock().writes += 1;
        OwnWrite(Arc::clone(self))
    }
}

impl State {
    fn is_draining(&mut self) -> bool {
        self.drains.retain(|_, until| *until > monotonic());
        !self.drains.is_empty()
    }
}

impl Drop for OwnWrite {
    fn drop(&mut self) {
        self.0.0.lock().writes -= 1;
    }
}

impl CopyCheck<'_> {
    /// Refuses a message that would be stored under `subject`, if its copy would be lost. `is_confirmed` says whether it has a
    /// PubAck that needs the copy.
    pub(super) fn admit(
        &self,
        composition: &Composition,
        subject: &[u8],
        sender: Sender,
        is_confirmed: bool,
        rng: &mut Rng,
    ) -> Verdict {
        let Some(subject) = composition.republished_subject(subject, &mut || rng.draw()) else {
            return Ok(());
        };
        let refuse = |group, why: &str| {
            Err(ApiError::republish_refused(self.directory.name(group).unwrap_or_default(), why))
        };
        let Some(group) = self.directory.capturing(&self.account, &subject) else {
            let standby =
                self.directory.standby_capturing(&self.account, &subject).filter(|_| self.minds_standbys);
            return match standby {
                Some(group) => refuse(group, "it is a standby"),
                None if self.needs_destination && sender == Sender::Other => {
                    Err(ApiError::republish_uncaptured(String::from_utf8_lossy(&subject)))
                }
                None => Ok(()),
            };
        };
        // The copy's key, which selects its partition, is known only once the message is stored.
        let partitions = self.directory.siblings(group);
        let others = partitions.iter().flat_map(|partitions| partitions.groups.iter().flatten());
        let mut refusals = others.chain([&group]).filter_map(|group| self.refusing.get_key_value(group));
        match refusals.find(|(_, error)| is_confirmed || !concerns_only_confirmed(error)) {
            Some((group, error)) => refuse(*group, &error.description),
            None if self.is_draining && sender == Sender::Other => {
                refuse(group, "a switchover is in progress")
            }
            None => Ok(()),
        }
    }
}

impl Sender {
    pub(crate) fn of(header: &[u8]) -> Self {
        if HeaderBlock(header).get("Nats-Stream").is_some() { Self::Republisher } else { Self::Other }
    }
}

impl Ingest {
    /// Registers a block that the leader itself has built. Fails if one of its copies would be lost.
    pub(crate) fn begin_own_write(
        &self,
        host: &StreamHost,
        replica: &Replica,
        block: &Block,
    ) -> Result<OwnWrite, ApiError> {
        // Before the check, so that a drain either refuses this write or waits for it.
        let write = self.republishing.begin_write();
        if let Some((composition, is_replicated)) = republisher(replica)
            && let Some(check) = self.republishing.check(
                host.server.directory(),
                &replica.assignment().account,
                is_replicated,
                false,
            )
        {
            // A drain waits for pending markers, so they are never refused.
            let is_exempt =
                |flags: RecordFlags| flags == RecordFlags::MARKER || flags.contains(RecordFlags::CLAIM);
            let mut rng = Rng::new();
            for position in (0..block.count()).filter(|position| !is_exempt(block.flags(*position))) {
                check.admit(&composition, block.record(position).subject, Sender::Other, false, &mut rng)?;
            }
        }
        Ok(write)
    }

    /// Permits a tick, which can leave delete markers to write. `None` during a drain.
    pub(crate) fn begin_tick(&self) -> Option<OwnWrite> {
        let write = self.republishing.begin_write();
        let is_draining = self.republishing.0.lock().is_draining();
        (!is_draining).then_some(write)
    }

    /// A [`barrier`](Self::barrier) that fails if the stream may have refused copies that came before it, or would now.
    pub(super) fn barrier_for_copies(self: &Arc<Self>, copies: Copies) -> BoxFuture<'static, Report> {
        let (passed, asked_at, ingest) = (self.barrier(), monotonic(), Arc::downgrade(self));
        Box::pin(async move {
            let ingest =
                passed.await.ok().and_then(|()| ingest.upgrade()).ok_or_else(ApiError::not_available)?;
            let last_refusal = ingest.republishing.0.lock().last_refusal.clone();
            if let Some((_, error)) = last_refusal.filter(|(at, _)| *at + REFUSAL_MEMORY >= asked_at) {
                return Err(error);
            }
            let replica = ingest.replica.upgrade().ok_or_else(ApiError::not_available)?;
            // The source's task must not wait for a busy stream.
            replica.machine.try_read().and_then(|machine| machine.role_error()).map_or(Ok(()), Err)?;
            ingest.check_sync_site(&replica, &replica.assignment().config)?;
            let host = ingest.host.upgrade().ok_or_else(ApiError::not_available)?;
            ingest.report_on_copies(&host, &replica, &copies, asked_at).await
        })
    }

    /// Notices the copies that the stream has rejected. Takes the messages of a block and their replies.
    pub(super) fn note_refused_copies<'a>(
        &self,
        messages: impl Iterator<Item = RecordRef<'a>>,
        replies: &[PublishReply],
    ) {
        if !replies.iter().any(|reply| matches!(reply, PublishReply::Rejected(_))) {
            return;
        }
        self.note_copies_among(messages.zip(replies).filter_map(|(message, reply)| {
            let PublishReply::Rejected(error) = reply else { return None };
            Some((message.header, error))
        }));
    }

    /// Notices the copies among refused messages. Takes the header block and the error of each.
    pub(super) fn note_copies_among<'a, 'e>(&self, refused: impl Iterator<Item = (&'a [u8], &'e ApiError)>) {
        let (mut refusal, mut dropped) = (None, 0);
        for (header, error) in refused {
            if Sender::of(header) != Sender::Republisher {
                continue;
            }
            if REFUSALS.contains(&error.err_code) || is_own_limit(error) || error.is_transient() {
                refusal = Some(error);
            } else if !is_routine(error) {
                // The copy itself is the cause. No retry would store it, and it must not stop the other messages.
                self.copy_reports.note_rejected(header, &error.description);
                dropped += 1;
            }
        }
        if let Some(error) = refusal {
            self.republishing.note_refusal(error);
        }
        if dropped > 0 {
            metrics::counter!(COPIES_DROPPED).increment(dropped);
        }
    }
}

/// Whether a stream is full or sealed. One that stores each subject once treats a second message as a duplicate.
fn is_own_limit(error: &ApiError) -> bool {
    matches!(error.err_code, code::STREAM_STORE_FAILED | code::STREAM_SEALED) && !is_routine(error)
}

/// Whether a destination is at its own limits or unavailable. Refusing a plain publish for that would lose the original too.
fn concerns_only_confirmed(error: &ApiError) -> bool {
    is_own_limit(error) || (error.is_transient() && !REFUSALS.contains(&error.err_code))
}

/// Republishes a block that did not pass the composer. With `own`, a later drain waits for the copies' destinations.
pub(crate) fn republish_committed(
    host: &StreamHost,
    replica: &Replica,
    block: &Block,
    replies: &[PublishReply],
    own: Option<&OwnWrite>,
    route: &mut RouteBatch,
    rng: &mut Rng,
) {
    let Some((composition, is_replicated)) = republisher(replica) else { return };
    let (stream, directory, mut destinations) =
        (replica.assignment(), host.server.directory(), BTreeSet::new());
    let mut published = |subject: &[u8], header: &[u8]| {
        if own.is_some() {
            destinations.extend(destination(directory, &stream.account, subject, header, is_replicated));
        }
    };
    republish(route, &stream.account, &composition, block, replies, rng, &mut published);
    route.flush();
    if let Some(OwnWrite(republishing)) = own {
        republishing.note_copies(&destinations);
    }
}

/// The stream's composition if it republishes, and whether the stream is replicated.
fn republisher(replica: &Replica) -> Option<(Arc<Composition>, bool)> {
    replica.read(|machine, _| {
        let composition = machine.composition().filter(|all| all.republishes())?;
        Some((Arc::clone(composition), machine.site().is_replicated()))
    })
}

/// The stream that a copy on this subject is meant for. See [`Republishing::check`] for `is_replicated`.
pub(super) fn destination(
    directory: &Directory,
    account: &AccountName,
    subject: &[u8],
    header: &[u8],
    is_replicated: bool,
) -> Option<GroupId> {
    directory
        .storing(account, subject, header)
        .or_else(|| is_replicated.then(|| directory.standby_capturing(account, subject)).flatten())
}

/// Like [`verdict`], but follows the copies to the destination's next leader.
fn confirmation(
    host: &Arc<StreamHost>,
    group: GroupId,
    copies: Copies,
) -> impl Future<Output = Report> + use<> {
    let (began, host) = (monotonic(), Arc::clone(host));
    let mut asked = (host.server.directory().leader(group), barrier::request(&host, group, copies.clone()));
    let confirmed = async move {
        loop {
            if let (leader, Some(barrier)) = asked {
                let replaced = async {
                    while host.server.directory().leader(group) == leader {
                        tokio::time::sleep(LEADER_POLL_INTERVAL).await;
                    }
                };
                tokio::select! {
                    biased;
                    answer = barrier => if answer != Err(ApiError::not_available()) {
                        let has_dropped = host.forwarder().has_dropped_since(group, began);
                        return if has_dropped { Err(ApiError::publish_outcome_unknown()) } else { answer };
                    },
                    () = replaced => {}
                }
            }
            // Only the former leader knew whether it had passed them on.
            if !copies.sources.is_empty() && host.server.directory().relays_copies(group) {
                return Err(ApiError::publish_outcome_unknown());
            }
            // The next barrier must not overtake copies that the former leader has yet to return.
            loop {
                tokio::time::sleep(LEADER_POLL_INTERVAL).await;
                if !host.forwarder().has_unanswered_from(group, began) {
                    break;
                }
            }
            asked = (host.server.directory().leader(group), barrier::request(&host, group, copies.clone()));
        }
    };
    in_time(began, confirmed)
}

/// Sends a barrier now, and waits for its verdict.
pub(super) fn verdict(host: &Arc<StreamHost>, group: GroupId) -> impl Future<Output = Verdict> + use<> {
    let barrier = barrier::request(host, group, Copies::default());
    in_time(monotonic(), async move { barrier.ok_or_else(ApiError::not_available)?.await.map(drop) })
}

async fn in_time<T>(
    began: Instant,
    verdict: impl Future<Output = Result<T, ApiError>>,
) -> Result<T, ApiError> {
    tokio::time::timeout_at(began + VERDICT_TIMEOUT, verdict)
        .await
        .unwrap_or_else(|error| Err(unavailable::because("confirming republished copies", error)))
}
