//! A stream on this node: the replica that every voter holds, and what exists only while this node leads it.
//!
//! [`Replica`] ties the pure rules (`broker-core`) to their messages (`storage`) and their log (`raft`).
//! [`Leader`] is built when leadership is gained and dropped when it is lost, so its parts need no leadership
//! checks.

pub mod adoption;
pub(crate) mod announce;
mod announcements;
mod cold_reads;
mod compression;
pub mod content;
pub mod duty;
mod early_acks;
pub mod forward;
pub mod forwarder;
mod host;
pub mod ingest;
pub mod leader;
pub mod lock;
pub mod machine;
pub mod members;
pub mod memory;
pub mod no_responders;
pub mod probe;
mod read_failures;
pub mod read_queue;
pub mod reads;
mod refusals;
pub mod remote_info;
mod repair_wait;
pub mod replicas;
pub mod skips;
mod subject_spans;
mod sweeps;
mod tallies;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
pub mod ticker;
pub mod tier_damage;
pub mod tier_reads;
pub mod usage;
pub mod write;

use std::ops::ControlFlow;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};

use arc_swap::{ArcSwap, ArcSwapOption};
use levee_broker_core::stream::{Event, MessageView, ReadFailed, StreamMachine, SubjectSpans};
use levee_protocol::command::meta::StreamAssignment;
use levee_protocol::ids::{GroupId, Seq};
use levee_protocol::record::summary::RecordSummary;
use levee_protocol::record::{Block, Record, RecordRef};
use levee_protocol::time::Timestamp;
use levee_raft::Group;
use levee_runtime::clock::Clock;
use levee_storage::{MessageStore, Storage};
use parking_lot::{Mutex, RwLock};
use tokio::sync::Notify;

pub use self::host::StreamHost;
pub use self::leader::Leader;
use crate::stream::tier_reads::{Objects, TierReader};

/// The value of `Replica::applied_next` while a snapshot replaces the state.
const RELOADING: u64 = u64::MAX;

/// This node's copy of one stream.
pub struct Replica {
    group_id: GroupId,
    group: OnceLock<Group>,
    assignment: ArcSwap<StreamAssignment>,
    machine: RwLock<StreamMachine>,
    /// The bytes of its local messages, readable without the lock.
    pub(super) bytes: AtomicU64,
    /// Like `bytes`, including the tiered messages.
    pub(super) total_bytes: AtomicU64,
    /// The memory of its state, readable without the lock.
    memory_bytes: AtomicU64,
    /// The newest timestamp of any command, readable without the lock.
    clock: AtomicI64,
    /// The time of the last tick, readable without the lock.
    ticked: AtomicI64,
    /// Whether it has standbys in other sites, readable without the lock.
    has_standbys: AtomicBool,
    /// Whether it has a sweep to continue, readable without the lock.
    is_sweeping: AtomicBool,
    codec: compression::ActiveCodec,
    early_acks: early_acks::EarlyAckOption,
    /// The index after that of the last command, set under the state machine's lock. 0 if there was none since the state
    /// was loaded.
    applied_next: AtomicU64,
    messages: Arc<MessageStore>,
    storage: Arc<Storage>,
    skips: skips::SkipsBeforeEntries,
    /// Events from apply since the last flush; only a leader reads them.
    events: Mutex<Vec<Event>>,
    /// Taken before the stream's lock for a step of a tally, so that a writer waits for only one step.
    tally_turn: Mutex<()>,
    /// The cursors of archives in progress.
    archive_cursors: Mutex<Vec<Weak<dyn ArchiveReader>>>,
    /// Reads the messages that have moved to the object store.
    pub tier_reader: TierReader,
    refusals: Mutex<refusals::Refusals>,
    leader: ArcSwapOption<Leader>,
    /// Notified after each batch of applied entries, a snapshot, and a change of `assignment` or `leader`.
    changed: Notify,
}

levee_runtime::thread_safe! {
    Replica: group_id, group, assignment, machine, bytes, total_bytes, memory_bytes, clock, ticked,
    has_standbys, is_sweeping, codec, early_acks, applied_next, messages, storage, skips, events, tally_turn,
    archive_cursors, tier_reader, refusals, leader, changed
}

impl Replica {
    /// Loads the stream as of its last checkpoint. The log behind it is applied when the group opens.
    pub fn load(
        storage: &Arc<Storage>,
        assignment: StreamAssignment,
    ) -> Result<Arc<Self>, levee_storage::Error> {
        let group_id = assignment.group;
        storage.set_stopped_at(group_id, None);
        let loaded = machine::load(storage, group_id)?;
        Ok(Arc::new(Self {
            group_id,
            group: OnceLock::new(),
            early_acks: early_acks::EarlyAckOption::new(&assignment, &loaded),
            assignment: ArcSwap::from_pointee(assignment),
            bytes: AtomicU64::new(loaded.local_bytes()),
            memory_bytes: AtomicU64::new(loaded.memory_bytes() as u64),
            total_bytes: AtomicU64::new(loaded.bytes()),
            clock: AtomicI64::new(loaded.clock().0),
            ticked: AtomicI64::new(loaded.ticked().0),
            is_sweeping: AtomicBool::new(loaded.is_sweeping()),
            has_standbys: AtomicBool::new(!loaded.site().standbys().is_empty()),
            codec: compression::ActiveCodec::new(loaded.codec()),
            machine: RwLock::new(loaded),
            applied_next: AtomicU64::new(0),
            messages: storage.messages(group_id)?,
            storage: Arc::clone(storage),
            skips: skips::SkipsBeforeEntries::load(storage, group_id)?,
            events: Mutex::new(Vec::new()),
            tally_turn: Mutex::new(()),
            archive_cursors: Mutex::default(),
            tier_reader: TierReader::default(),
            refusals: Mutex::default(),
            leader: ArcSwapOption::empty(),
            changed: Notify::new(),
        }))
    }

    /// The group's number.
    #[must_use]
    pub fn group_id(&self) -> GroupId {
        self.group_id
    }

    /// The Raft group. Attached before the replica becomes visible to other tasks.
    #[must_use]
    pub fn group(&self) -> &Group {
        self.group.get().expect("a replica is published after its group opened")
    }

    /// Ties the opened group to the replica.
    pub fn attach(&self, group: Group) {
        assert!(self.group.set(group).is_ok(), "a group opens once");
    }

    /// The stream's current meta assignment.
    #[must_use]
    pub fn assignment(&self) -> Arc<StreamAssignment> {
        self.assignment.load_full()
    }

    /// The bytes of its local messages as of the last command, without waiting for the stream.
    pub fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Acquire)
    }

    /// The log index up to which the state is applied, exclusive. Exact inside [`Self::read`], unlike the group's, which
    /// follows a moment later. `None` while a snapshot replaces the state.
    pub fn applied_next(&self) -> Option<u64> {
        let own = self.applied_next.load(Ordering::Acquire);
        (own != RELOADING).then(|| own.max(self.group().applied_next()))
    }

    /// Waits until `is_reached`, which may depend only on the applied state, the assignment and the leader state. It is called
    /// after each batch of entries, so it must be cheap. The wait does not end when the replica closes.
    pub async fn wait_until(&self, is_reached: impl Fn() -> bool) {
        loop {
            // Made first, so that it gets the notification of a change that the check misses.
            let changed = self.changed.notified();
            if is_reached() {
                return;
            }
            changed.await;
        }
    }

    /// The stored messages, without the state machine's lock. They may include removed ones.
    pub fn stored_messages(&self) -> &MessageStore {
        &self.messages
    }

    /// Replaces the assignment.
    pub fn assign(&self, assignment: StreamAssignment) {
        self.early_acks.on_assigned(&assignment);
        self.assignment.store(Arc::new(assignment));
        self.changed.notify_waiters();
    }

    /// The leader state, while this node leads.
    #[must_use]
    pub fn leader(&self) -> Option<Arc<Leader>> {
        self.leader.load_full()
    }

    /// Sets or clears the leader state.
    pub fn set_leader(&self, leader: Option<Arc<Leader>>) {
        if leader.is_none() {
            self.events.lock().clear();
        }
        self.leader.store(leader);
        self.changed.notify_waiters();
    }

    /// The timestamp for a command: now, but never before one that the stream has seen, whatever happened to
    /// this node's or the previous leader's clock. While this node leads, the whole stream uses the leader's
    /// clock: with two clocks, a message stored by one could be expired by the other.
    #[must_use]
    pub fn now(&self, clock: &Clock) -> Timestamp {
        let seen = Timestamp(self.clock.load(Ordering::Acquire));
        match &*self.leader.load() {
            Some(leader) => leader.clock().now_after(seen),
            None => clock.now().max(seen),
        }
    }

    /// The time of the last tick. Gets skip only the messages that had expired by then.
    #[must_use]
    pub fn ticked(&self) -> Timestamp {
        Timestamp(self.ticked.load(Ordering::Acquire))
    }

    /// Updates the values that are readable without the lock.
    fn update_cached(&self, machine: &StreamMachine) {
        self.bytes.store(machine.local_bytes(), Ordering::Release);
        self.total_bytes.store(machine.bytes(), Ordering::Release);
        self.memory_bytes.store(machine.memory_bytes() as u64, Ordering::Relaxed);
        self.clock.store(machine.clock().0, Ordering::Release);
        self.ticked.store(machine.ticked().0, Ordering::Release);
        self.is_sweeping.store(machine.is_sweeping(), Ordering::Release);
        self.has_standbys.store(!machine.site().standbys().is_empty(), Ordering::Relaxed);
        self.codec.set(machine.codec());
        self.early_acks.on_applied(machine);
    }

    /// Whether standbys in other sites follow the stream. Never waits for it.
    pub fn has_standbys(&self) -> bool {
        self.has_standbys.load(Ordering::Relaxed)
    }

    /// Marks the listeners that match a block's records, except those at `holes`, before the records become
    /// visible.
    fn note_stored(&self, log_index: u64, block: &Block, first_seq: Seq, holes: &[u32]) {
        let Some(leader) = self.leader() else { return };
        // A replica that does not lead reads little: what it removes.
        self.messages.cache_block(log_index, block);
        leader.consumers.note_stored(block, first_seq, holes);
    }

    /// Records an entry's removals before they become visible.
    fn note_removals(&self, events: &[Event]) {
        if let Some(leader) = self.leader() {
            leader.consumers.note_removals(events);
        }
    }

    /// Registers an archive's cursor to be notified before each removal, until it is dropped.
    pub fn register_cursor(&self, cursor: Weak<dyn ArchiveReader>) {
        self.archive_cursors.lock().push(cursor);
    }

    /// Whether an archive of the stream is in progress.
    pub fn has_backups(&self) -> bool {
        !self.archive_cursors().is_empty()
    }

    fn archive_cursors(&self) -> Vec<Arc<dyn ArchiveReader>> {
        let mut readings = self.archive_cursors.lock();
        readings.retain(|reading| reading.strong_count() > 0);
        readings.iter().filter_map(Weak::upgrade).collect()
    }

    /// Runs `look` on a consistent view of the state machine and the stored messages. Publishers wait for its disk reads, so
    /// readers of messages use `try_read_messages`.
    #[track_caller]
    pub fn read<T>(&self, look: impl FnOnce(&StreamMachine, &dyn MessageView) -> T) -> T {
        self.with_tiered(&self.read_lock(), &read_failures::MonitoredMessages(self), look)
    }

    /// Runs `look` on the tiered messages, if there are any, followed by the `local` ones.
    fn with_tiered<T>(
        &self,
        machine: &StreamMachine,
        local: &dyn MessageView,
        look: impl FnOnce(&StreamMachine, &dyn MessageView) -> T,
    ) -> T {
        if machine.tier().last() == Seq::NONE {
            return look(machine, local);
        }
        let next_wanted = |from| machine.site().next_stored(from);
        look(machine, &self.tier_reader.messages(Objects::of(machine), local, &next_wanted))
    }
}

/// An archive in progress, which must contain the messages that the stream had at its start. The replica calls it while
/// it applies commands.
pub trait ArchiveReader: Send + Sync {
    /// Takes note of the stream's objects. Called at the start, and after each command.
    fn follow_manifest(&self, machine: &StreamMachine);

    /// Copies the unread messages of an inclusive range that is still in the store and about to be removed.
    fn copy_before_removal(&self, first: Seq, last: Seq, view: &dyn MessageView);

    /// Aborts the archive.
    fn abort(&self, why: &str);
}

/// A stream on the node that leads it.
pub struct LeaderHandle {
    /// The replica.
    pub replica: Arc<Replica>,
    /// Its leader state.
    pub leader: Arc<Leader>,
}

/// The stored messages, as the rules see them.
pub struct StoredMessages<'a>(pub &'a MessageStore);

impl MessageView for StoredMessages<'_> {
    fn record(&self, seq: Seq) -> Result<Option<Record>, ReadFailed> {
        self.0.record(seq).map_err(read_failed)
    }

    fn scan(
        &self,
        from: Seq,
        visit: &mut dyn FnMut(Seq, RecordRef<'_>) -> ControlFlow<()>,
    ) -> Result<(), ReadFailed> {
        self.0.scan(from, visit).map_err(read_failed)
    }

    fn subject_spans(&self) -> Option<&dyn SubjectSpans> {
        Some(self)
    }

    fn outlines(
        &self,
        from: Seq,
        visit: &mut dyn FnMut(Seq, RecordSummary<'_>) -> ControlFlow<()>,
    ) -> Result<(), ReadFailed> {
        self.0.summaries(from, visit).map_err(read_failed)
    }
}

fn read_failed(error: levee_storage::Error) -> ReadFailed {
    match error {
        levee_storage::Error::Tiered(seq) => ReadFailed::Tiered(seq),
        other => ReadFailed::Other(other.to_string()),
    }
}
