//! A stream on this node: the replica that every voter holds, and what exists only while this node leads it.
//!
//! [`Replica`] ties the pure rules (`broker-core`) to their messages (`storage`) and their log (`raft`).
//! [`Leader`] is built when leadership is gained and dropped when it is lost; nothing asks "do I lead?" twice.

pub mod adoption;
mod announce;
mod batches;
pub(crate) mod compose;
mod damage;
pub mod directory;
pub mod forward;
mod held;
pub mod ingest;
pub mod known;
pub mod leader;
pub mod machine;
pub mod members;
mod queue;
pub mod quota;
pub mod reads;
pub mod removals;
pub mod single;
#[cfg(test)]
pub(crate) mod testing;
pub mod ticker;
pub mod told;
pub mod unanswered;

use std::ops::ControlFlow;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use arc_swap::{ArcSwap, ArcSwapOption};
use levee_broker_core::stream::{Event, MessageView, ReadFailed, StreamMachine};
use levee_protocol::command::meta::StreamAssignment;
use levee_protocol::ids::{GroupId, Seq};
use levee_protocol::record::outline::RecordOutline;
use levee_protocol::record::{Block, Record, RecordRef};
use levee_protocol::time::Timestamp;
use levee_raft::Group;
use levee_storage::{MessageStore, Storage};
use parking_lot::{Mutex, MutexGuard, RwLock};
use tokio::runtime::{Handle, RuntimeFlavor};

use crate::runtime::clock::Clock;
use crate::transfer::reading::Reading;

pub use leader::Leader;
use removals::Removals;

/// Whoever waits for a stream longer than this does so aside: something looks through all of it.
pub(crate) const SHORT_WAIT: Duration = Duration::from_millis(1);

/// This node's copy of one stream.
pub struct Replica {
    group_id: GroupId,
    group: OnceLock<Group>,
    assignment: ArcSwap<StreamAssignment>,
    machine: RwLock<StreamMachine>,
    /// What its messages take, for who must not wait for it.
    bytes: AtomicU64,
    /// The newest time any command carried, likewise.
    clock: AtomicI64,
    /// Whether it has standbys in other sites, likewise.
    has_standbys: AtomicBool,
    messages: Arc<MessageStore>,
    storage: Arc<Storage>,
    /// What apply reported since the last flush; only a leader reads them.
    events: Mutex<Vec<Event>>,
    /// What was removed, while there is somebody who keeps count.
    removals: Mutex<Removals>,
    /// Of the archives that are made of it.
    readings: Mutex<Vec<Weak<Reading>>>,
    leader: ArcSwapOption<Leader>,
}

impl Replica {
    /// Loads the stream as of its last checkpoint. The log behind it is applied when the group opens.
    pub fn load(
        storage: &Arc<Storage>,
        assignment: StreamAssignment,
    ) -> Result<Arc<Self>, levee_storage::Error> {
        let group_id = assignment.group;
        let loaded = machine::load(storage, group_id)?;
        Ok(Arc::new(Self {
            group_id,
            group: OnceLock::new(),
            assignment: ArcSwap::from_pointee(assignment),
            bytes: AtomicU64::new(loaded.bytes()),
            clock: AtomicI64::new(loaded.clock().0),
            has_standbys: AtomicBool::new(!loaded.standbys().is_empty()),
            machine: RwLock::new(loaded),
            messages: storage.messages(group_id)?,
            storage: Arc::clone(storage),
            events: Mutex::new(Vec::new()),
            removals: Mutex::default(),
            readings: Mutex::default(),
            leader: ArcSwapOption::empty(),
        }))
    }

    /// The group's number.
    #[must_use]
    pub fn group_id(&self) -> GroupId {
        self.group_id
    }

    /// The Raft group. Present as soon as the replica can be found by anybody but its opener.
    #[must_use]
    pub fn group(&self) -> &Group {
        self.group.get().expect("a replica is published after its group opened")
    }

    /// Ties the opened group to the replica.
    pub fn attach(&self, group: Group) {
        assert!(self.group.set(group).is_ok(), "a group opens once");
    }

    /// What meta says of this stream now.
    #[must_use]
    pub fn assignment(&self) -> Arc<StreamAssignment> {
        self.assignment.load_full()
    }

    /// The bytes of its messages as of the last command, without waiting for the stream.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Acquire)
    }

    /// Meta changed its mind.
    pub fn assign(&self, assignment: StreamAssignment) {
        self.assignment.store(Arc::new(assignment));
    }

    /// The leading half, while this node leads.
    #[must_use]
    pub fn leader(&self) -> Option<Arc<Leader>> {
        self.leader.load_full()
    }

    /// Leadership came or went.
    pub fn set_leader(&self, leader: Option<Arc<Leader>>) {
        if leader.is_none() {
            self.events.lock().clear();
            self.removals.lock().forget();
        }
        self.leader.store(leader);
    }

    /// The time to stamp on a command: now, but never before what the stream has seen already, whatever happened to
    /// this node's clock or to that of the leader before it. While this node leads, all of the stream goes by the leader's
    /// clock: by two, what was stored by one would be too old by the other.
    #[must_use]
    pub fn now(&self, clock: &Clock) -> Timestamp {
        let seen = Timestamp(self.clock.load(Ordering::Acquire));
        match &*self.leader.load() {
            Some(leader) => leader.clock().now_after(seen),
            None => clock.now().max(seen),
        }
    }

    /// Notes what others want to know of the machine without waiting for it.
    fn note_known(&self, machine: &StreamMachine) {
        self.bytes.store(machine.bytes(), Ordering::Release);
        self.clock.store(machine.clock().0, Ordering::Release);
        self.has_standbys.store(!machine.standbys().is_empty(), Ordering::Relaxed);
    }

    /// Whether standbys in other sites follow the stream. Never waits for it.
    pub(crate) fn has_standbys(&self) -> bool {
        self.has_standbys.load(Ordering::Relaxed)
    }

    /// Looks at what was removed lately.
    pub fn with_removals<T>(&self, look: impl FnOnce(&Removals) -> T) -> T {
        look(&self.removals.lock())
    }

    /// Notes whom the records of a block concern, all but those at `holes`, before anybody can see that they are stored.
    fn note_stored(&self, log_index: u64, block: &Block, first_seq: Seq, holes: &[u32]) {
        let Some(leader) = self.leader() else { return };
        // A replica that does not lead reads little: what it removes.
        self.messages.keep(log_index, block);
        let mut holes = holes.iter().copied().peekable();
        let stored = (0..block.count()).filter(|position| holes.next_if_eq(position).is_none());
        leader.listeners().stored(first_seq, stored.map(|position| block.record(position).subject));
    }

    /// Notes what an entry removed, before anybody can see that it is applied.
    fn note_removals(&self, events: &[Event]) {
        let Some(leader) = self.leader() else { return };
        for event in events {
            if let Event::Removed { first, last } = event {
                leader.listeners().removed(*first, *last);
            }
        }
        let mut removals = self.removals.lock();
        if !leader.is_anybody_awake() {
            return removals.forget();
        }
        for event in events {
            if let Event::Removed { first, last } = event {
                removals.push(*first, *last);
            }
        }
    }

    /// From now on, and for as long as it lives, this is told what is about to be removed.
    pub(crate) fn keep_for(&self, reading: &Arc<Reading>) {
        self.readings.lock().push(Arc::downgrade(reading));
    }

    fn readings(&self) -> Vec<Arc<Reading>> {
        let mut readings = self.readings.lock();
        readings.retain(|reading| reading.strong_count() > 0);
        readings.iter().filter_map(Weak::upgrade).collect()
    }

    /// Looks at the machine and the stored messages in one consistent moment.
    pub fn read<T>(&self, look: impl FnOnce(&StreamMachine, &dyn MessageView) -> T) -> T {
        let machine = self.machine.try_read_for(SHORT_WAIT).unwrap_or_else(|| aside(|| self.machine.read()));
        look(&machine, &damage::MonitoredMessages(self))
    }
}

/// Does what may take long while the other tasks of this thread go on elsewhere, where there are other threads.
pub(crate) fn aside<T>(work: impl FnOnce() -> T) -> T {
    match Handle::try_current().map(|runtime| runtime.runtime_flavor()) {
        Ok(RuntimeFlavor::MultiThread) => tokio::task::block_in_place(work),
        _ => work(),
    }
}

/// Takes a lock whose holder may be waiting for a stream.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.try_lock_for(SHORT_WAIT).unwrap_or_else(|| aside(|| mutex.lock()))
}

/// A stream on the node that leads it.
pub struct Led {
    /// The replica.
    pub replica: Arc<Replica>,
    /// Its leading half.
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

    fn outlines(
        &self,
        from: Seq,
        visit: &mut dyn FnMut(Seq, RecordOutline<'_>) -> ControlFlow<()>,
    ) -> Result<(), ReadFailed> {
        self.0.outlines(from, visit).map_err(read_failed)
    }
}

fn read_failed(error: levee_storage::Error) -> ReadFailed {
    ReadFailed(error.to_string())
}
