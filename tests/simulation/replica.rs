//! A stream on one simulated node: the real rules over the real message store, driven by the real Raft group
//! and checked by the oracle.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use levee_broker::jetstream::stream::StoredMessages;
use levee_broker::jetstream::stream::machine::{load, write_rows};
use levee_broker_core::stream::{Change, Event, MessageView, ReadFailed, StreamMachine};
use levee_protocol::command::StreamCommand;
use levee_protocol::ids::{GroupId, NodeId, Seq};
use levee_raft::{CommittedEntry, ReplicatedMachine, Reply};
use levee_storage::{Batch, Error, MessageStore, Storage};
use parking_lot::{Mutex, RwLock};

use crate::leader::Leader;
use crate::oracle::{Oracle, Seen};
use crate::plan::InjectedBug;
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
    /// The stored messages.
    pub(crate) messages: Arc<MessageStore>,
    storage: Arc<Storage>,
    oracle: Arc<Oracle>,
    /// Cleared when the process ends. Failures after that are expected.
    alive: AtomicBool,
    leader: Mutex<Option<Arc<Leader>>>,
    events: Mutex<Vec<Event>>,
    injected_bug: InjectedBug,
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
        injected_bug: InjectedBug,
    ) -> Result<Arc<Self>, Error> {
        Ok(Arc::new(Self {
            node,
            incarnation,
            group: which.group(),
            machine: RwLock::new(load(storage, which.group())?),
            messages: storage.messages(which.group())?,
            storage: Arc::clone(storage),
            oracle: Arc::clone(oracle),
            alive: AtomicBool::new(true),
            leader: Mutex::default(),
            events: Mutex::default(),
            injected_bug,
            rng: Mutex::new(rng),
        }))
    }

    /// Reads the state machine and the stored messages as one consistent view.
    pub(crate) fn read<T>(&self, look: impl FnOnce(&StreamMachine, &dyn MessageView) -> T) -> T {
        look(&self.machine.read(), &StoredMessages(&self.messages))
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

    /// Reports that a consumer failed to read stored messages.
    pub(crate) fn unreadable(&self, error: &ReadFailed) {
        self.failed("reading for a consumer", &Error::Engine(error.to_string()));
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
        let read = self.messages.record(seq);
        if self.alive.load(Ordering::Relaxed) {
            self.oracle.read_back(self.node, seq, read);
        }
    }

    fn failed(&self, attempted: &str, error: &Error) {
        // After an injected write failure the store returns errors everywhere, which is no violation.
        if self.alive.load(Ordering::Relaxed) && self.storage.failed().is_none() {
            self.oracle.violated(format!("{}: {attempted} failed: {error}", self.node));
        }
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
        let mut machine = replica.machine.write();
        let outcome = machine
            .apply(entry.index, &command, &StoredMessages(&replica.messages))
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
                    replica.messages.stored(entry.index, block, *first_seq, holes);
                    if let Some(leader) = &leader {
                        leader.consumers.note_stored(block, *first_seq, holes);
                    }
                }
                Change::Removed { first, last } => {
                    replica.messages.removed(*first, *last)?;
                }
            }
        }
        let is_stored = outcome.changes.iter().any(|change| matches!(change, Change::Stored { .. }));
        if !is_stored && matches!(command, StreamCommand::Publish(_) | StreamCommand::Restore(_)) {
            replica.messages.refused(entry.index);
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
        self.apply_command(&entry)
            .inspect_err(|error| self.0.failed(&format!("applying {}", entry.index), error))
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
        self.0.messages.checkpoint(batch);
        Ok(())
    }

    fn reload(&mut self) -> Result<(), Error> {
        let loaded = load(&self.0.storage, self.0.group).and_then(|machine| {
            self.0.messages.reload()?;
            Ok(machine)
        });
        let machine = loaded.inspect_err(|error| self.0.failed("loading a snapshot", error))?;
        self.0.oracle.reloaded(self.0.node, self.0.incarnation, &machine);
        *self.0.machine.write() = machine;
        Ok(())
    }

    fn purged(&mut self, index: u64) {
        if let Err(error) = self.0.messages.clean(index) {
            self.0.failed("cleaning", &error);
        }
    }
}
