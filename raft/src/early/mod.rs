//! Entries that commit before they are synced (broker/design/early-acks.md).
//!
//! An *early* entry commits when every voter has received it, or when a quorum has synced it. openraft knows nothing of that.
//! Replicas report such an entry once it is written, and the leader passes each report on only when it [counts](receipts).
//!
//! A *disposable* entry commits once it is written, if its group has no other member that could remember it after a power cut.
//!
//! Hot path: a group that has never had an early entry pays one atomic load for each append and response. Another takes one lock.

mod receipts;
pub(crate) mod suspicion;

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::StreamExt as _;
use futures::future::FutureExt as _;
use futures::stream::FuturesUnordered;
use levee_protocol::ids::NodeId;
use levee_storage::{AppendMode, Done, EntryLog, Sync};
use openraft::EntryPayload;
use openraft::async_runtime::WatchReceiver as _;
use openraft::storage::IOFlushed;
use parking_lot::{Mutex, RwLock};
use tokio::sync::Notify;
use tokio::time::Instant;

pub(crate) use self::receipts::Receipt;
use self::receipts::{Receipts, SKEW_MAX};
use crate::election::peers::Peers;
use crate::error::Error;
use crate::group::Group;
use crate::replication::network::{Link, Members};
use crate::runtime::tasks::spawn;
use crate::store::state_machine::write_completion;
use crate::types::{AppendRequest, Entry, LeaderId, LogId, StoredMembership, TypeConfig, Vote};

/// The time between the syncs of a log that has early appends. All groups of a node sync at the same instants.
const SYNC_INTERVAL_MILLIS: u64 = 40;
/// After so many intervals without an early append of messages, a power cut no longer makes the replica suspect. The next one is synced.
const IDLE_INTERVALS: u32 = 50;

/// Whether an entry without messages may commit before its sync.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct SyncWaiver {
    /// It is an [early entry](Group::propose_early), which each replica syncs unless it has had early messages just before.
    pub is_early: bool,
    /// Its loss harms nobody and need not be reported. That saves its sync in a group with one member.
    pub is_disposable: bool,
}

impl SyncWaiver {
    /// The entry commits when a quorum has synced it.
    pub const NONE: Self = Self { is_early: false, is_disposable: false };
}

/// One replica's part in early commits, as a leader or a follower.
pub(crate) struct EarlyAcks {
    node: NodeId,
    log: EntryLog,
    peers: Arc<Peers>,
    members: Arc<RwLock<Option<Members>>>,
    /// The index of the last membership that was appended. openraft publishes it a moment later.
    members_index: AtomicU64,
    /// Whether `leading` has a value.
    has_led: AtomicBool,
    leading: Mutex<Option<Leading>>,
    counted: Notify,
    /// The numbers of early appends that were queued, and that were reported.
    queued: AtomicU64,
    written: AtomicU64,
    /// Whether an early append with messages was queued since the syncer last looked. Only those keep the log's marker.
    has_new_messages: AtomicBool,
    /// Whether a disposable append was queued since the last membership.
    has_disposable: AtomicBool,
    is_syncer_running: AtomicBool,
}

/// The state of this node's last leadership that had early entries.
struct Leading {
    id: LeaderId,
    /// The entry from which the voters are.
    members: Option<LogId>,
    receipts: Receipts,
    /// The leader's own reports that do not count yet, with the index after their entries.
    held: VecDeque<(u64, IOFlushed<TypeConfig>)>,
}

/// What an append needs from the disk.
#[derive(Clone, Copy)]
pub(crate) struct Appending {
    pub(crate) mode: AppendMode,
    /// Its last entry, if this node leads and counts receipts.
    own: Option<LogId>,
}

impl Appending {
    fn new(early_messages: Option<u32>, own: Option<LogId>) -> Self {
        Self { mode: early_messages.map_or(AppendMode::Synced, AppendMode::Early), own }
    }
}

impl EarlyAcks {
    pub(crate) fn new(
        node: NodeId,
        log: EntryLog,
        peers: Arc<Peers>,
        members: Arc<RwLock<Option<Members>>>,
    ) -> Arc<Self> {
        let early = Arc::new(Self {
            node,
            log,
            peers,
            members,
            members_index: AtomicU64::new(0),
            has_led: AtomicBool::new(false),
            leading: Mutex::new(None),
            counted: Notify::new(),
            queued: AtomicU64::new(0),
            written: AtomicU64::new(0),
            has_new_messages: AtomicBool::new(false),
            has_disposable: AtomicBool::new(false),
            is_syncer_running: AtomicBool::new(false),
        });
        // A process that was killed has left unsynced appends.
        if early.log.needs_end_early() {
            early.on_queued();
            early.written.fetch_add(1, Ordering::SeqCst);
        }
        early
    }

    /// Syncs the disposable entries if these ones change the members. openraft replicates to a new member as soon as the append
    /// has begun, and that member must not apply an entry that this one can still lose.
    pub(crate) async fn sync_before_new_members(
        &self,
        entries: &[Entry],
    ) -> Result<(), levee_storage::Error> {
        if entries.iter().any(is_membership) && self.has_disposable.swap(false, Ordering::Relaxed) {
            self.sync_log().await?;
        }
        Ok(())
    }

    async fn sync_log(&self) -> Result<(), levee_storage::Error> {
        let (done, synced) = write_completion();
        self.log.sync_early(done);
        synced.await
    }

    /// Decides how entries are appended. This must precede their append, after which replication may send them.
    pub(crate) fn begin_append(self: &Arc<Self>, entries: &[Entry]) -> Appending {
        if let Some(members) = entries.iter().rfind(|entry| is_membership(entry)) {
            self.members_index.store(members.log_id.index, Ordering::Relaxed);
        }
        let asked =
            entries.iter().try_fold(0, |sum: u32, entry| Some(sum.saturating_add(early_messages(entry)?)));
        let appending = match entries.last().map(|last| last.log_id) {
            None => Appending::new(None, None),
            // No leader sends the entries of an earlier one as early.
            Some(last) if last.leader_id.node_id != self.node => Appending::new(asked, None),
            Some(last)
                if entries.iter().all(is_disposable)
                    && self.log.sync() == Sync::Always
                    && self.is_alone() =>
            {
                self.begin_disposable_append(last)
            }
            Some(last) => self.begin_own_append(entries, last, asked),
        };
        if let AppendMode::Early(messages) = appending.mode {
            self.has_new_messages.fetch_or(messages > 0, Ordering::SeqCst);
            // Also without messages or a marker: if a voter is away, only the syncer makes the leader's own write count.
            self.on_queued();
        }
        appending
    }

    /// Such an append gives no receipt, because it is neither early nor synced.
    fn begin_disposable_append(&self, last: LogId) -> Appending {
        self.has_disposable.store(true, Ordering::Relaxed);
        if let Some(leading) = self.leading.lock().as_mut().filter(|leading| leading.id == last.leader_id) {
            leading.receipts.append_other(last.index + 1);
        }
        Appending { mode: AppendMode::Disposable, own: None }
    }

    fn begin_own_append(&self, entries: &[Entry], last: LogId, asked: Option<u32>) -> Appending {
        let synced = Appending::new(None, None);
        if asked.is_none() && !self.has_led.load(Ordering::Acquire) {
            return synced;
        }
        let (first, mut leading) = (last.index + 1 - entries.len() as u64, self.leading.lock());
        if asked.is_some() && leading.as_ref().is_none_or(|leading| leading.id != last.leader_id) {
            let receipts = Receipts::new(first);
            *leading = Some(Leading { id: last.leader_id, members: None, receipts, held: VecDeque::new() });
            self.has_led.store(true, Ordering::Release);
        }
        let Some(leading) = leading.as_mut().filter(|leading| leading.id == last.leader_id) else {
            return synced;
        };
        let asked = asked
            .filter(|_| self.has_settled_voters(leading) && leading.receipts.are_all_prompt(Instant::now()));
        match asked {
            Some(_) => leading.receipts.append_early(first, entries.iter().filter_map(early_messages)),
            None => leading.receipts.append_other(last.index + 1),
        }
        Appending::new(asked, Some(last))
    }

    /// Reads the members, if this node votes and no change is in progress.
    fn with_settled_members<T>(&self, read: impl FnOnce(&StoredMembership) -> T) -> Option<T> {
        let members = self.members.read();
        let server = members.as_ref()?.borrow_watched();
        let (latest, id) = (&server.membership_config, (*server.membership_config.log_id())?);
        // The founders have agreed on the first entry before they wrote it.
        let is_committed = id.index == 0 || Some(id) == *server.committed_membership_config.log_id();
        let is_settled = id.index >= self.members_index.load(Ordering::Relaxed)
            && is_committed
            && latest.membership().get_joint_config().len() == 1
            && latest.voter_ids().any(|voter| voter == self.node);
        is_settled.then(|| read(latest))
    }

    /// Whether the group has no other member, not even a learner.
    pub(crate) fn is_alone(&self) -> bool {
        self.with_settled_members(|members| members.nodes().count()) == Some(1)
    }

    /// Whether no change of the members is in progress. If so, `leading` gets the present voters.
    fn has_settled_voters(&self, leading: &mut Leading) -> bool {
        let adopt = |members: &StoredMembership| {
            if std::mem::replace(&mut leading.members, *members.log_id()) != *members.log_id() {
                leading.receipts.set_voters(members.voter_ids());
            }
        };
        self.with_settled_members(adopt).is_some()
    }

    /// The membership that was appended last may be gone. The remaining one is published before this node leads again.
    pub(crate) fn on_truncation(&self) {
        self.members_index.store(0, Ordering::Relaxed);
    }

    /// Tells openraft of a written append, now or once that counts.
    pub(crate) fn end_append(&self, appending: Appending, report: IOFlushed<TypeConfig>) {
        let is_synced = appending.mode == AppendMode::Synced;
        match appending.own {
            Some(last) => {
                let receipt = Receipt { node: self.node, next: last.index + 1, is_synced, asked_at: None };
                self.record_and_hold(last.leader_id, receipt, Some(report));
            }
            None => report.io_completed(Ok(())),
        }
        if matches!(appending.mode, AppendMode::Early(_)) {
            self.written.fetch_add(1, Ordering::SeqCst);
        }
    }

    /// The number of messages in a request, if its follower may respond before the sync.
    pub(crate) fn early_messages_of(&self, request: &AppendRequest) -> Option<u32> {
        let first = request.prev_log_id?.index + 1;
        let next = first + request.entries.len() as u64;
        self.with_receipts(*request.vote.leader_id(), |receipts| receipts.early_messages(first, next))?
    }

    /// Records a voter's receipt for a leader, and returns whether it counts.
    pub(crate) fn record(&self, leader: LeaderId, receipt: Receipt) -> bool {
        self.has_led() && self.record_and_hold(leader, receipt, None)
    }

    pub(crate) fn has_led(&self) -> bool {
        self.has_led.load(Ordering::Acquire)
    }

    /// Also passes on the leader's own reports that count from now on.
    fn record_and_hold(
        &self,
        leader: LeaderId,
        receipt: Receipt,
        own: Option<IOFlushed<TypeConfig>>,
    ) -> bool {
        let mut state = self.leading.lock();
        // A later leadership has begun with an entry whose report has covered this one.
        let Some(Leading { receipts, held, .. }) = state.as_mut().filter(|leading| leading.id == leader)
        else {
            return false;
        };
        receipts.record(receipt, Instant::now());
        let mut released = None;
        match own {
            // A leader that is leaving the group is no voter.
            Some(report) if receipt.is_synced => {
                held.clear();
                released = Some(report);
            }
            Some(report) => held.push_back((receipt.next, report)),
            None => {}
        }
        // openraft takes a report to cover all earlier ones.
        while held.front().is_some_and(|(next, _)| receipts.counts(self.node, *next)) {
            released = held.pop_front().map(|(_, report)| report);
        }
        let counts = receipts.counts(receipt.node, receipt.next);
        drop(state);
        if let Some(report) = released {
            report.io_completed(Ok(()));
        }
        self.counted.notify_waiters();
        counts
    }

    /// Waits briefly until a follower's receipt counts. If it does not, the leader begins its own sync, and the caller must ask
    /// the follower for one.
    pub(crate) async fn counts_soon(self: &Arc<Self>, leader: LeaderId, node: NodeId, next: u64) -> bool {
        let counted = async {
            loop {
                let changed = self.counted.notified();
                if self.with_receipts(leader, |receipts| receipts.counts(node, next)) == Some(true) {
                    return;
                }
                changed.await;
            }
        };
        let counts = tokio::time::timeout(SKEW_MAX, counted).await.is_ok();
        if !counts {
            if let Some(leading) = self.leading.lock().as_mut().filter(|leading| leading.id == leader) {
                leading.receipts.pause(Instant::now());
            }
            self.sync(Box::new(drop));
        }
        counts
    }

    fn with_receipts<T>(&self, leader: LeaderId, read: impl FnOnce(&Receipts) -> T) -> Option<T> {
        if !self.has_led() {
            return None;
        }
        self.leading
            .lock()
            .as_ref()
            .filter(|leading| leading.id == leader)
            .map(|leading| read(&leading.receipts))
    }

    /// Syncs the early appends that are written, and counts that if this node leads.
    fn sync(self: &Arc<Self>, done: Done) {
        let own =
            self.leading.lock().as_ref().map(|leading| (leading.id, leading.receipts.received(self.node)));
        let this = Arc::downgrade(self);
        self.log.sync_early(Box::new(move |result| {
            if let (Ok(()), Some(this), Some((leader, next))) = (&result, this.upgrade(), own) {
                this.record(leader, Receipt { node: this.node, next, is_synced: true, asked_at: None });
            }
            done(result);
        }));
    }

    fn on_queued(self: &Arc<Self>) {
        let before = self.queued.fetch_add(1, Ordering::SeqCst);
        if !self.is_syncer_running.swap(true, Ordering::SeqCst) {
            spawn("syncs early appends", sync_until_idle(Arc::downgrade(self), before));
        }
    }

    /// Syncs the log of a group that has stopped, so that no later power cut makes it suspect.
    pub(crate) async fn close(&self) {
        if self.log.needs_end_early() {
            let (done, ended) = write_completion();
            self.log.end_early(done);
            // The store reports its own failure, and the marker then stays.
            let _ = ended.await;
        }
    }
}

fn early_messages(entry: &Entry) -> Option<u32> {
    match &entry.payload {
        EntryPayload::Normal(proposed) => proposed.early_messages,
        EntryPayload::Blank | EntryPayload::Membership(_) => None,
    }
}

fn is_membership(entry: &Entry) -> bool {
    matches!(entry.payload, EntryPayload::Membership(_))
}

/// A blank entry commits the earlier ones, which the leader's vote has synced, and changes no state.
fn is_disposable(entry: &Entry) -> bool {
    match &entry.payload {
        EntryPayload::Normal(proposed) => proposed.is_disposable,
        EntryPayload::Blank => true,
        EntryPayload::Membership(_) => false,
    }
}

/// `covered` is the number of early appends for which a sync has begun.
async fn sync_until_idle(early: Weak<EarlyAcks>, mut covered: u64) {
    let (mut idle, mut without_messages) = (0, 0);
    loop {
        let Some(millis) = early.upgrade().map(|early| early.peers.millis()) else { return };
        tokio::time::sleep(Duration::from_millis(SYNC_INTERVAL_MILLIS - millis % SYNC_INTERVAL_MILLIS)).await;
        let Some(early) = early.upgrade() else { return };
        let written = early.written.load(Ordering::SeqCst);
        idle = if early.queued.load(Ordering::SeqCst) == covered { idle + 1 } else { 0 };
        let has_messages = early.has_new_messages.swap(false, Ordering::SeqCst);
        without_messages = if has_messages { 0 } else { without_messages + 1 };
        if std::mem::replace(&mut covered, written) != written {
            early.sync(Box::new(drop));
        }
        if idle >= IDLE_INTERVALS || without_messages >= IDLE_INTERVALS {
            without_messages = 0;
            early.log.end_early(Box::new(drop));
        }
        if idle >= IDLE_INTERVALS {
            early.is_syncer_running.store(false, Ordering::SeqCst);
            // An append in between saw this task running, and relies on it.
            if early.queued.load(Ordering::SeqCst) == covered
                || early.is_syncer_running.swap(true, Ordering::SeqCst)
            {
                return;
            }
        }
    }
}

impl Group {
    /// On the leader: returns once a quorum has synced all that was committed before the call. That is at once unless there were
    /// early or disposable entries. A copy that must never be ahead of the group calls this between reading and sending.
    pub async fn sync_committed(&self) -> Result<(), Error> {
        let (core, network) = (&self.0, &self.0.instance.network);
        let early = &network.early;
        if core.log.has_unsynced_disposable() {
            early.sync_log().await?;
        }
        let unsynced = |leading: &Leading| {
            Some((
                leading.id,
                leading.receipts.unsynced_commit()?,
                leading.receipts.voters().collect::<Vec<_>>(),
            ))
        };
        let Some((leader, next, voters)) = early.leading.lock().as_ref().and_then(unsynced) else {
            return Ok(());
        };
        let seen = *core.leadership.borrow();
        if !seen.leading {
            return Err(Error::NotLeader { group: core.id, leader: seen.leader });
        }
        // A later leadership has begun with a synced vote or entry.
        if seen.raft_term != leader.term {
            return Ok(());
        }
        let (vote, last) = (Vote::new_committed(leader.term, core.node), LogId::new(leader, next - 1));
        let (done, own) = write_completion();
        early.sync(done);
        let followers = voters.into_iter().filter(|voter| *voter != core.node);
        let mut syncs: FuturesUnordered<_> = followers
            .map(|voter| Link::new(network, voter).request_sync(vote, last).map(drop).boxed())
            .chain([own.map(drop).boxed()])
            .collect();
        while syncs.next().await.is_some() {
            if early.with_receipts(leader, |receipts| receipts.is_synced_by_quorum(next)) == Some(true) {
                return Ok(());
            }
        }
        Err(Error::NoQuorum { group: core.id, attempted: "a sync" })
    }
}
