//! The meta group on this node: the cluster's nodes, its streams, and their placement.
//!
//! [`machine`] applies committed commands. [`bootstrap`](crate::bootstrap) forms the cluster, once in its lifetime.

pub mod machine;
#[cfg(feature = "testing")]
pub mod testing;

use std::sync::{Arc, OnceLock};

use levee_broker_core::meta::{MetaMachine, MetaReply, RuledStreams, Touched};
use levee_protocol::command::MetaCommand;
use levee_protocol::ids::{GroupId, NodeId};
use levee_raft::{Group, ProposeError, SyncWaiver};
use levee_storage::Storage;
use levee_storage::kind::INLINE;
use parking_lot::{Mutex, RwLock};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::leader_wait::LeaderWait;

/// This node's copy of the meta state.
pub struct Meta {
    group: OnceLock<Attached>,
    machine: RwLock<MetaMachine>,
    /// While the replica is being rebuilt, the copy that it applies to instead of `machine`.
    staged: Mutex<Option<MetaMachine>>,
    /// That of `machine`. The message path reads it, and must not wait for a command that is being applied.
    ruled: RwLock<Arc<RuledStreams>>,
    storage: Arc<Storage>,
    /// Counts changes of the machine.
    changed: watch::Sender<u64>,
    /// Whether this copy has been current at least once since the process started.
    caught_up: watch::Sender<bool>,
}

levee_runtime::thread_safe! { Meta: group, machine, staged, ruled, storage, changed, caught_up }

/// An opened meta group, and the one that replaced it in a rebuild. Closed groups are kept, so that readers
/// need neither a lock nor a clone.
struct Attached {
    group: Group,
    next: Box<OnceLock<Self>>,
}

impl Meta {
    /// Loads the state as of the last checkpoint. It is empty if the store has lost it.
    pub fn load(storage: &Arc<Storage>) -> Result<Arc<Self>, levee_storage::Error> {
        let machine = match machine::load(storage) {
            Err(levee_storage::Error::Lost(_)) => MetaMachine::default(),
            loaded => loaded?,
        };
        Ok(Arc::new(Self {
            group: OnceLock::new(),
            ruled: RwLock::new(Arc::clone(machine.ruled_streams())),
            machine: RwLock::new(machine),
            staged: Mutex::new(None),
            storage: Arc::clone(storage),
            changed: watch::Sender::new(0),
            caught_up: watch::Sender::new(false),
        }))
    }

    /// The meta group's Raft group, once it is open. During a rebuild this is the closed one.
    #[must_use]
    pub fn group(&self) -> Option<&Group> {
        std::iter::successors(self.group.get(), |attached| attached.next.get()).last().map(|last| &last.group)
    }

    /// The leader that this node's replica knows.
    pub fn leader(&self) -> Option<NodeId> {
        self.group()?.leadership().borrow().leader
    }

    /// Begins a wait that notices changes of the meta leader.
    pub fn leader_wait(&self, deadline: Instant) -> LeaderWait<'static> {
        LeaderWait::of_replica(self.group().map(Group::leadership), deadline)
    }

    /// Attaches the opened group to the state. A staged copy becomes the state.
    pub fn attach(&self, group: Group) {
        let mut staged = self.staged.lock();
        if let Some(rebuilt) = staged.take() {
            self.write_current(|machine| *machine = rebuilt);
        }
        drop(staged);
        let mut slot = &self.group;
        while let Some(attached) = slot.get() {
            slot = &attached.next;
        }
        assert!(slot.set(Attached { group, next: Box::default() }).is_ok(), "one task opens the meta group");
        self.changed.send_modify(|count| *count += 1);
    }

    /// Makes the group that is opened next apply to a separate copy, until it is attached.
    pub fn stage(&self) -> Result<(), levee_storage::Error> {
        *self.staged.lock() = Some(machine::load(&self.storage)?);
        Ok(())
    }

    /// Changes the copy that the group applies to.
    fn write<T>(&self, change: impl FnOnce(&mut MetaMachine) -> T) -> T {
        match &mut *self.staged.lock() {
            Some(staged) => change(staged),
            None => self.write_current(change),
        }
    }

    fn write_current<T>(&self, change: impl FnOnce(&mut MetaMachine) -> T) -> T {
        let mut machine = self.machine.write();
        let result = change(&mut machine);
        if !Arc::ptr_eq(&self.ruled.read(), machine.ruled_streams()) {
            *self.ruled.write() = Arc::clone(machine.ruled_streams());
        }
        result
    }

    /// Reads which streams have the rules of a bus, without waiting for the state.
    pub fn ruled_streams<T>(&self, look: impl FnOnce(&RuledStreams) -> T) -> T {
        look(&self.ruled.read())
    }

    /// Reads the state.
    pub fn read<T>(&self, look: impl FnOnce(&MetaMachine) -> T) -> T {
        look(&self.machine.read())
    }

    /// Returns the streams that changed since the last call, and the next group id. Only the reconciler may
    /// call this.
    pub fn take_touched(&self) -> (Touched, GroupId) {
        let mut machine = self.machine.write();
        (machine.take_touched(), machine.next_group())
    }

    /// Watches for changes of the state.
    #[must_use]
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.changed.subscribe()
    }

    /// Waits until `is_reached`, which may depend only on the state, on the attached group and on its applied index.
    pub async fn wait_until(&self, is_reached: impl Fn(&MetaMachine) -> bool) {
        let mut changes = self.changes();
        while !self.read(&is_reached) {
            // The channel does not close while this copy exists.
            let _ = changes.changed().await;
        }
    }

    /// Becomes true, permanently, once this copy has applied everything that was committed before the process
    /// started.
    #[must_use]
    pub fn caught_up(&self) -> watch::Receiver<bool> {
        self.caught_up.subscribe()
    }

    /// Whether the group's stream is known to exist at a level that is served, so that its leader may serve it. Until this
    /// copy has caught up, a stream in it may have been deleted and recreated on other nodes.
    #[must_use]
    pub fn may_serve(&self, group: GroupId) -> bool {
        let caught_up = *self.caught_up.borrow();
        caught_up
            && self.read(|machine| !machine.is_level_pending() && machine.stream_of_group(group).is_some())
    }

    /// Waits until this copy has caught up, and then notifies the watchers of `caught_up`.
    pub async fn catch_up(&self) {
        let mut changes = self.changes();
        // Looked up each time, because a rebuild replaces the group.
        while let Some(group) = self.group() {
            let mut leadership = group.leadership();
            if group.is_current() {
                self.caught_up.send_replace(true);
                return;
            }
            // Neither channel closes while this copy exists.
            tokio::select! {
                _ = changes.changed() => {}
                _ = leadership.changed() => {}
            }
        }
    }

    /// Proposes a command and returns its reply. Fails on every node but the leader, and there until the level is served.
    pub async fn propose(&self, command: &MetaCommand) -> Result<MetaReply, ProposeError> {
        let group = self.group().ok_or(ProposeError::NotLeader { leader: None })?;
        let payload = command.encode().into_bytes();
        let proposal = match command {
            // Without it, a cluster on full disks would not serve reads or removals.
            MetaCommand::RaiseLevel { .. } => group.propose_essential(payload, SyncWaiver::NONE),
            _ if self.read(MetaMachine::is_level_pending) => {
                return Err(ProposeError::NotLeader { leader: None });
            }
            _ => group.propose(INLINE, payload),
        };
        let (_, reply) = proposal.await?;
        Ok(*reply.downcast::<MetaReply>().expect("the meta machine answers with a MetaReply"))
    }
}
