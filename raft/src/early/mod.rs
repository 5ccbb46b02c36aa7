//! Entries that commit before they are synced (broker/design/early-acks.md).
//!
//! An *early* entry commits when every voter has received it, or when a quorum has synced it. openraft knows nothing of that.
//! Replicas report such an entry once it is written, and the leader passes each report on only when it [counts](receipts).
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
use levee_storage::{Done, EntryLog};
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
use crate::types::{AppendRequest, Entry, LeaderId, LogId, TypeConfig, Vote};

/// The time between the syncs of a log that has early appends. All groups of a node sync at the same instants.
const SYNC_INTERVAL_MILLIS: u64 = 40;
/// After so many intervals without an early append, a power cut no longer makes the replica suspect. The next one is synced.
const IDLE_INTERVALS: u32 = 50;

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
    /// The number of its messages, if it may be reported before its sync.
    pub(crate) early_messages: Option<u32>,
    /// Its last entry, if this node leads and counts receipts.
    own: Option<LogId>,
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
            is_syncer_running: AtomicBool::new(false),
        });
        // A process that was killed has left unsynced appends.
        if early.log.needs_end_early() {
            early.on_queued();
            early.written.fetch_add(1, Ordering::SeqCst);
        }
        early
    }

    /// Decides how entries are appended. This must precede their append, after which replication may send them.
    pub(crate) fn begin_append(self: &Arc<Self>, entries: &[Entry]) -> Appending {
        let is_membership = |entry: &&Entry| matches!(entry.payload, EntryPayload::Membership(_));
        if let Some(members) = entries.iter().rfind(is_membership) {
            self.members_index.store(members.log_id.index, Ordering::Relaxed);
        }
        let asked =
            entries.iter().try_fold(0, |sum: u32, entry| Some(sum.saturating_add(early_messages(entry)?)));
        let appending = match entries.last().map(|last| last.log_id) {
            None => Appending { early_messages: None, own: None },
            // No leader sends the entries of an earlier one as early.
            Some(last) if last.leader_id.node_id != self.node => {
                Appending { early_messages: asked, own: None }
            }
            Some(last) => self.begin_own_append(entries, last, asked),
        };
        if appending.early_messages.is_some() {
            self.on_queued();
        }
        appending
    }

    fn begin_own_append(&self, entries: &[Entry], last: LogId, asked: Option<u32>) -> Appending {
        let synced = Appending { early_messages: None, own: None };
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
            None => leading.receipts.append_synced(last.index + 1),
        }
        Appending { early_messages: asked, own: Some(last) }
    }

    /// Whether no change of the members is in progress. If so, `leading` gets the present voters.
    fn has_settled_voters(&self, leading: &mut Leading) -> bool {
        let members = self.members.read();
        let Some(server) = members.as_ref().map(|members| members.borrow_watched()) else { return false };
        let (latest, id) = (&server.membership_config, *server.membership_config.log_id());
        let is_settled = id.is_some_and(|id| id.index >= self.members_index.load(Ordering::Relaxed))
            && id == *server.committed_membership_config.log_id()
            && latest.membership().get_joint_config().len() == 1
            && latest.voter_ids().any(|voter| voter == self.node);
        if is_settled && std::mem::replace(&mut leading.members, id) != id {
            leading.receipts.set_voters(latest.voter_ids());
        }
        is_settled
    }

    /// The membership that was appended last may be gone. The remaining one is published before this node leads again.
    pub(crate) fn on_truncation(&self) {
        self.members_index.store(0, Ordering::Relaxed);
    }

    /// Tells openraft of a written append, now or once that counts.
    pub(crate) fn end_append(&self, appending: Appending, report: IOFlushed<TypeConfig>) {
        let is_synced = appending.early_messages.is_none();
        match appending.own {
            Some(last) => {
                let receipt = Receipt { node: self.node, next: last.index + 1, is_synced, asked_at: None };
                self.record_and_hold(last.leader_id, receipt, Some(report));
            }
            None => report.io_completed(Ok(())),
        }
        if !is_synced {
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
        // A later leadership has begun with a synced entry, whose report has covered this one.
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

/// `covered` is the number of early appends for which a sync has begun.
async fn sync_until_idle(early: Weak<EarlyAcks>, mut covered: u64) {
    let mut idle = 0;
    loop {
        let Some(millis) = early.upgrade().map(|early| early.peers.millis()) else { return };
        tokio::time::sleep(Duration::from_millis(SYNC_INTERVAL_MILLIS - millis % SYNC_INTERVAL_MILLIS)).await;
        let Some(early) = early.upgrade() else { return };
        let written = early.written.load(Ordering::SeqCst);
        idle = if early.queued.load(Ordering::SeqCst) == covered { idle + 1 } else { 0 };
        if std::mem::replace(&mut covered, written) != written {
            early.sync(Box::new(drop));
        }
        if idle >= IDLE_INTERVALS {
            early.log.end_early(Box::new(drop));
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
    /// early entries. A copy that must never be ahead of the group calls this between reading and sending.
    pub async fn sync_committed(&self) -> Result<(), Error> {
        let (core, network) = (&self.0, &self.0.instance.network);
        let early = &network.early;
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
        // A later leadership has begun with a synced entry.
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
