//! A stream on one simulated node: the real rules over the real message store, driven by the real Raft group
//! and checked by the oracle.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use levee_broker_core::stream::{Change, Event, MessageView, ReadFailed, StreamMachine};
use levee_jetstream::stream::StoredMessages;
use levee_jetstream::stream::machine::{load, write_rows};
use levee_protocol::command::StreamCommand;
use levee_protocol::ids::{GroupId, NodeId, Seq};
use levee_protocol::record::summary::RecordSummary;
use levee_protocol::record::{Record, RecordRef};
use levee_raft::{CommittedEntry, ReplicatedMachine, Reply};
use levee_storage::{Batch, Error, MessageStore, Storage};
use parking_lot::{Mutex, RwLock};

use crate::leader::Leader;
use crate::oracle::{Oracle, Seen};
use crate::plan::{InjectedBug, Plan};
use crate::rng::Rng;
use crate::streams::StreamKind;

/// One node's replica, for the lifetime of its process.
pub(crate) struct Replica {
    /// The node.
    pub(crate) node: NodeId,
    /// How often the node has been started, including this time.
    pub(crate) incarnation: u64,
    group: GroupId,
    machine: RwLock<StreamMachine>,
    /// The stored messages, until the replica is closed.
    messages: Mutex<Option<Arc<MessageStore>>>,
    storage: Arc<Storage>,
    oracle: Arc<Oracle>,
    /// Cleared when the process ends. Failures after that are expected.
    alive: AtomicBool,
    leader: Mutex<Option<Arc<Leader>>>,
    events: Mutex<Vec<Event>>,
    injected_bug: InjectedBug,
    has_bit_rot: bool,
    rng: Mutex<Rng>,
}

impl Replica {
    /// Loads the stream as of the last checkpoint.
    pub(crate) fn load(
        storage: &Arc<Storage>,
        oracle: &Arc<Oracle>,
        which: StreamKind,
        (node, incarnation): (NodeId, u64),
        rng: Rng,
        plan: &Plan,
    ) -> Result<Arc<Self>, Error> {
        Ok(Arc::new(Self {
            node,
            incarnation,
            group: which.group(),
            machine: RwLock::new(load(storage, which.group())?),
            messages: Mutex::new(Some(storage.messages(which.group())?)),
            storage: Arc::clone(storage),
            oracle: Arc::clone(oracle),
            alive: AtomicBool::new(true),
            leader: Mutex::default(),
            events: Mutex::default(),
            injected_bug: plan.injected_bug,
            has_bit_rot: plan.bit_rot,
            rng: Mutex::new(rng),
        }))
    }

    /// Reads the state machine and the stored messages as one consistent view.
    pub(crate) fn read<T>(&self, look: impl FnOnce(&StreamMachine, &dyn MessageView) -> T) -> T {
        look(&self.machine.read(), &CheckedView(self))
    }

    /// The stored messages.
    pub(crate) fn messages(&self) -> Result<Arc<MessageStore>, Error> {
        self.messages.lock().clone().ok_or_else(|| Error::Engine("the replica is closed".to_owned()))
    }

    /// Releases the stored messages, so that the same process can load the replica again.
    pub(crate) fn close(&self) {
        self.messages.lock().take();
    }

    /// Whether reads may fail: the replica has ended, or the store has recorded injected corruption.
    pub(crate) fn may_fail(&self) -> bool {
        !self.is_alive() || (self.has_bit_rot && self.storage.is_corrupt(self.group))
    }

    /// Marks the process as ended: errors are expected from now on.
    pub(crate) fn die(&self) {
        self.alive.store(false, Ordering::Relaxed);
        let leader = self.leader.lock().take();
        if let Some(leader) = leader {
            leader.end();
        }
    }

    /// Whether the process is running.
    pub(crate) fn is_alive(&self) -> bool {
        self.alive.load(Ordering::Relaxed)
    }

    /// The leader-side state, while the node leads.
    pub(crate) fn leader(&self) -> Option<Arc<Leader>> {
        self.leader.lock().clone()
    }

    /// Sets or clears the leader-side state.
    pub(crate) fn set_leader(&self, leader: Option<Arc<Leader>>) {
        if leader.is_none() {
            self.events.lock().clear();
        }
        *self.leader.lock() = leader;
    }

    /// Checks the bytes that a read has returned.
    fn check_bytes(&self, seq: Seq, record: &RecordRef<'_>) {
        if self.has_bit_rot && !self.oracle.contents.is_intact(seq, record) {
            self.oracle.violated(format!("{}: reading {seq} returned corrupt bytes: {record:?}", self.node));
        }
    }

    /// Reads back one live message and checks it against the committed one.
    fn read_one_back(&self) {
        let seq = {
            let machine = self.machine.read();
            let (first, last) = (machine.first_seq().0, machine.last_seq().0);
            if last < first {
                return;
            }
            let from = self.rng.lock().between(first, last);
            (from..=last).map(Seq).find(|seq| machine.is_live(*seq))
        };
        let Some(seq) = seq else { return };
        let mut read = self.messages().and_then(|messages| messages.record(seq));
        if let Ok(Some(record)) = &mut read {
            if self.injected_bug == InjectedBug::ChecksumsAreIgnored && seq.0.is_multiple_of(17) {
                record.timestamp.0 ^= 1;
            }
            self.check_bytes(seq, &record.borrowed());
        }
        if self.is_alive() && (read.is_ok() || !self.may_fail()) {
            self.oracle.read_back(self.node, seq, read);
        }
    }

    fn failed(&self, attempted: &str, error: &Error) {
        // After an injected write failure the store returns errors everywhere, which is no violation.
        if !self.may_fail() && self.storage.failed().is_none() {
            self.oracle.violated(format!("{}: {attempted} failed: {error}", self.node));
        }
    }
}

/// A replica's stored messages. Reports corrupt bytes, and failed reads, which some readers would only retry.
struct CheckedView<'a>(&'a Replica);

impl CheckedView<'_> {
    fn with<T>(
        &self,
        read: impl FnOnce(StoredMessages<'_>) -> Result<T, ReadFailed>,
    ) -> Result<T, ReadFailed> {
        let messages = self.0.messages().map_err(|_| ReadFailed::missing(Seq::NONE))?;
        read(StoredMessages(&messages))
            .inspect_err(|error| self.0.failed("reading", &Error::Engine(error.to_string())))
    }
}

impl MessageView for CheckedView<'_> {
    fn record(&self, seq: Seq) -> Result<Option<Record>, ReadFailed> {
        let record = self.with(|view| view.record(seq))?;
        record.as_ref().inspect(|record| self.0.check_bytes(seq, &record.borrowed()));
        Ok(record)
    }

    fn scan(
        &self,
        from: Seq,
        visit: &mut dyn FnMut(Seq, RecordRef<'_>) -> ControlFlow<()>,
    ) -> Result<(), ReadFailed> {
        self.with(|view| {
            view.scan(from, &mut |seq, record| {
                self.0.check_bytes(seq, &record);
                visit(seq, record)
            })
        })
    }

    fn outlines(
        &self,
        from: Seq,
        visit: &mut dyn FnMut(Seq, RecordSummary<'_>) -> ControlFlow<()>,
    ) -> Result<(), ReadFailed> {
        self.with(|view| view.outlines(from, visit))
    }
}

/// The machine of a [`Replica`], as the group drives it.
pub(crate) struct Machine(pub(crate) Arc<Replica>);

impl Machine {
    fn apply_command(&mut self, entry: &CommittedEntry) -> Result<Reply, Error> {
        let replica = &*self.0;
        let mut command =
            StreamCommand::decode(entry.payload.clone()).map_err(|error| Error::Engine(error.to_string()))?;
        if replica.injected_bug == InjectedBug::OneReplicaDiffers
            && replica.node == NodeId(2)
            && let StreamCommand::DeleteMessage { seq, .. } = &mut command
        {
            *seq = seq.next();
        }
        let messages = replica.messages()?;
        let mut machine = replica.machine.write();
        let outcome = machine
            .apply(entry.index, &command, &StoredMessages(&messages))
            .map_err(|error| Error::Engine(error.to_string()))?;
        let leader = replica.leader();
        for change in &outcome.changes {
            match change {
                Change::Stored { first_seq, holes } => {
                    let (StreamCommand::Publish(block) | StreamCommand::Restore(block)) = &command else {
                        return Err(Error::Engine(
                            "something else than a publish stored messages".to_owned(),
                        ));
                    };
                    messages.stored(entry.index, block, *first_seq, holes);
                    if replica.has_bit_rot {
                        replica.oracle.contents.stored(block, *first_seq, holes);
                    }
                    if let Some(leader) = &leader {
                        leader.consumers.note_stored(block, *first_seq, holes);
                    }
                }
                Change::Removed { first, last } => {
                    messages.removed(*first, *last)?;
                }
                Change::Tiered { first, last, summary } => messages.tiered(*first, *last, summary.clone())?,
            }
        }
        let is_stored = outcome.changes.iter().any(|change| matches!(change, Change::Stored { .. }));
        if !is_stored && matches!(command, StreamCommand::Publish(_) | StreamCommand::Restore(_)) {
            messages.refused(entry.index);
        }
        let seen = Seen { node: replica.node, incarnation: replica.incarnation, entry, command: &command };
        replica.oracle.applied(&seen, &outcome, &machine);
        if let Some(leader) = leader.filter(|_| !outcome.events.is_empty()) {
            leader.consumers.note_removals(&outcome.events);
            replica.events.lock().extend(outcome.events);
        }
        Ok(Box::new(outcome.reply))
    }
}

impl ReplicatedMachine for Machine {
    fn apply(&mut self, entry: CommittedEntry) -> Result<Reply, Error> {
        self.apply_command(&entry).inspect_err(|error| {
            self.0.failed(&format!("applying {}", entry.index), error);
            // The entry may be half applied. The group stops until it is opened again.
            self.0.die();
        })
    }

    fn flushed(&mut self) {
        self.0.read_one_back();
        let events = std::mem::take(&mut *self.0.events.lock());
        if let Some(leader) = self.0.leader()
            && !events.is_empty()
        {
            leader.consumers.on_events(&events);
        }
    }

    fn unwritten_rows(&self) -> usize {
        self.0.machine.read().unwritten_rows()
    }

    fn checkpoint(&mut self, batch: &mut Batch) -> Result<(), Error> {
        write_rows(batch, self.0.group, self.0.machine.write().dirty_rows());
        self.0.messages()?.checkpoint(batch);
        Ok(())
    }

    fn reload(&mut self) -> Result<(), Error> {
        let loaded = load(&self.0.storage, self.0.group).and_then(|machine| {
            self.0.messages()?.reload()?;
            Ok(machine)
        });
        let machine = loaded.inspect_err(|error| self.0.failed("loading a snapshot", error))?;
        self.0.oracle.reloaded(self.0.node, self.0.incarnation, &machine);
        *self.0.machine.write() = machine;
        Ok(())
    }

    fn purged(&mut self, index: u64) {
        if let Err(error) = self.0.messages().and_then(|messages| messages.clean(index)) {
            self.0.failed("cleaning", &error);
        }
    }
}
