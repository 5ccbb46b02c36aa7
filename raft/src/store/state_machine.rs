//! openraft's state machine over [`ReplicatedMachine`]: applies in memory and checkpoints in the background.
//!
//! A checkpoint is one atomic, unsynced batch: the machine's dirty rows and the applied row (log id and
//! membership). Checkpoint, log and purge share one write-ahead log in that order, so after a crash the rows
//! are never newer than the log and the log always reaches back to the rows. openraft calls a checkpoint a
//! snapshot; its bytes are only read when a follower needs them.
//!
//! Applying continues while a checkpoint is written: its rows are already captured, and later changes go into
//! the next one. At most one is in flight, and nothing counts as checkpointed until it is written.

use std::future::Future;
use std::io;
use std::ops::{Deref, DerefMut};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use futures::{Stream, TryStreamExt};
use levee_protocol::ids::{GroupId, NodeId};
use levee_storage::{Batch, Done, EntryLog, SnapshotReader, SnapshotWriter, Storage, Sync};
use openraft::storage::{EntryResponder, RaftSnapshotBuilder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend};
use parking_lot::Mutex;
use tokio::sync::{OwnedMutexGuard, oneshot, watch};

use crate::config::Config;
use crate::error::Error;
use crate::machine::{CommittedEntry, ReplicatedMachine};
use crate::replication::codec;
use crate::runtime::tasks::run_blocking;
use crate::store::checkpoints::{DirtyGroups, Urgency};
use crate::types::{ApplyReply, LeaderId, LogId, SnapshotMeta, StoredMembership, TypeConfig, stored_log_id};

/// Kind of the state row in which a group keeps its applied position. Machines must not use it.
///
/// Persisted: never change.
pub const APPLIED_ROW_KIND: u8 = 0xff;

/// Applied bytes from which a checkpoint is not deferred. Its fixed cost is then shared by many entries.
const DEFERRABLE_BYTES_MAX: u64 = 64 << 10;

/// The contents of a snapshot, on the sending or receiving side.
pub(crate) enum SnapshotData {
    /// No contents: openraft requested a checkpoint and needs only its position.
    PositionOnly,
    /// Being sent to a follower.
    Outgoing(Box<SnapshotReader>),
    /// Received in full and verified, but not yet installed.
    Incoming(Box<SnapshotWriter>),
}

pub(crate) type Snapshot = openraft::alias::SnapshotOf<TypeConfig, SnapshotData>;

/// State machine progress, shared with the rest of the group.
#[derive(Debug)]
pub(crate) struct Applied {
    /// Next index to apply; 0 when nothing was applied.
    pub(crate) next: AtomicU64,
    /// Next index after the last checkpoint.
    pub(crate) checkpointed_next: AtomicU64,
    /// The machine wants the entries before this index purged without delay.
    pub(crate) unwanted_before: AtomicU64,
    /// The approximate size of a snapshot.
    pub(crate) snapshot_bytes: AtomicU64,
    /// The last leadership of this node whose first entry was applied here.
    pub(crate) own: watch::Sender<Option<LeaderId>>,
    /// Set while an openraft instance runs. While one is opening, openraft reads only the stored state.
    pub(crate) running: AtomicBool,
}

impl Applied {
    pub(crate) fn new() -> Self {
        Self {
            next: AtomicU64::new(0),
            checkpointed_next: AtomicU64::new(0),
            unwanted_before: AtomicU64::new(0),
            snapshot_bytes: AtomicU64::new(0),
            own: watch::Sender::new(None),
            running: AtomicBool::new(false),
        }
    }
}

/// One group's machine, with its applied position and checkpoint state.
pub(crate) struct StateMachine {
    group: GroupId,
    node: NodeId,
    storage: Arc<Storage>,
    log: EntryLog,
    /// Never contended: openraft requires `Sync`, and `get_mut` takes no lock.
    machine: Mutex<Box<dyn ReplicatedMachine>>,
    applied: Option<LogId>,
    membership: StoredMembership,
    /// The position and membership of the last written checkpoint.
    checkpointed: SnapshotMeta,
    /// The checkpoint that is being written.
    in_flight: Option<InFlightCheckpoint>,
    /// Applied bytes that trigger an immediate checkpoint.
    checkpoint_bytes: u64,
    /// Applied bytes after which applying waits for the in-flight checkpoint.
    lag_bytes: u64,
    /// Bytes applied since the last checkpoint began.
    unwritten_bytes: u64,
    notified_purged: Option<u64>,
    config: Arc<Config>,
    shared: Arc<Applied>,
    dirty: Arc<DirtyGroups>,
    /// Dropped with the machine and its last write, so that closing a group can wait for both.
    drop_signal: Arc<oneshot::Sender<()>>,
}

/// The machine, lent to openraft while an instance runs.
pub(crate) struct MachineGuard(pub(crate) OwnedMutexGuard<StateMachine>);

impl Deref for MachineGuard {
    type Target = StateMachine;

    fn deref(&self) -> &StateMachine {
        &self.0
    }
}

impl DerefMut for MachineGuard {
    fn deref_mut(&mut self) -> &mut StateMachine {
        &mut self.0
    }
}

/// A checkpoint that is being written.
struct InFlightCheckpoint {
    covers: SnapshotMeta,
    written: oneshot::Receiver<Result<(), levee_storage::Error>>,
}

/// The inputs for opening a state machine.
pub(crate) struct Parts {
    pub(crate) group: GroupId,
    pub(crate) node: NodeId,
    pub(crate) storage: Arc<Storage>,
    pub(crate) log: EntryLog,
    pub(crate) machine: Box<dyn ReplicatedMachine>,
    pub(crate) config: Arc<Config>,
    pub(crate) shared: Arc<Applied>,
    pub(crate) dirty: Arc<DirtyGroups>,
    pub(crate) drop_signal: oneshot::Sender<()>,
}

impl StateMachine {
    /// Wraps the machine that the caller loaded, at the position of the stored applied row.
    pub(crate) fn open(parts: Parts) -> Result<Self, Error> {
        let meta = read_applied_row(&parts.storage, parts.group)?.unwrap_or_default();
        let next = meta.last_log_id.as_ref().map_or(0, |id| id.index + 1);
        parts.shared.next.store(next, Ordering::Relaxed);
        parts.shared.checkpointed_next.store(next, Ordering::Relaxed);
        parts.shared.snapshot_bytes.store(parts.machine.bytes(), Ordering::Relaxed);
        let config = &parts.config;
        let (checkpoint_bytes, lag_bytes) = match parts.log.sync() {
            Sync::Always => (config.checkpoint_bytes, config.checkpoint_bytes),
            Sync::Never => (config.volatile_checkpoint_bytes, config.volatile_lag_bytes),
        };
        Ok(Self {
            group: parts.group,
            node: parts.node,
            storage: parts.storage,
            log: parts.log,
            machine: Mutex::new(parts.machine),
            applied: meta.last_log_id,
            membership: meta.last_membership.clone(),
            checkpointed: meta,
            in_flight: None,
            checkpoint_bytes,
            lag_bytes,
            unwritten_bytes: 0,
            notified_purged: None,
            config: parts.config,
            shared: parts.shared,
            dirty: parts.dirty,
            drop_signal: Arc::new(parts.drop_signal),
        })
    }

    /// Checkpoints all applied entries and waits until that is written.
    pub(crate) async fn checkpoint(&mut self) -> Result<(), levee_storage::Error> {
        self.wait_until_written().await?;
        self.begin_checkpoint()?;
        self.wait_until_written().await?;
        // Callers purge the log or export the rows next.
        assert_eq!(self.checkpointed.last_log_id, self.applied, "the checkpoint covers every applied entry");
        Ok(())
    }

    /// Starts a checkpoint unless one is in flight. The group is marked dirty again when it is written.
    pub(crate) fn start_checkpoint(&mut self) -> Result<(), levee_storage::Error> {
        self.take_written()?;
        self.begin_checkpoint()?;
        let wanted = self.machine.get_mut().purge_wanted();
        self.shared.unwanted_before.store(wanted.map_or(0, |index| index + 1), Ordering::Relaxed);
        if wanted.is_some() {
            self.notified_purged = None;
        }
        self.notify_purged();
        Ok(())
    }

    fn begin_checkpoint(&mut self) -> Result<(), levee_storage::Error> {
        let urgency = self.urgency();
        if self.in_flight.is_some() {
            // The one in flight may ask for a later round than these entries need.
            self.dirty.mark(self.group, urgency);
            return Ok(());
        }
        if self.machine.get_mut().purge_wanted().is_some() {
            // The next round notifies the machine again, even if the group is idle.
            self.dirty.mark(self.group, Urgency::Prompt);
        }
        if self.applied == self.checkpointed.last_log_id {
            return Ok(());
        }
        let covers = SnapshotMeta { last_log_id: self.applied, last_membership: self.membership.clone() };
        let mut batch = Batch::new();
        self.machine.get_mut().checkpoint(&mut batch)?;
        batch.put_state(self.group, APPLIED_ROW_KIND, &[], &codec::encode_meta(&covers));
        let (sender, written) = oneshot::channel();
        let (dirty, group, gone) = (Arc::clone(&self.dirty), self.group, Arc::clone(&self.drop_signal));
        let done = move |result| {
            let _ = sender.send(result);
            // The next round completes the checkpoint, which allows a purge.
            dirty.mark(group, urgency);
            drop(gone);
        };
        let write = || self.storage.checkpoint(self.group, batch, Box::new(done));
        if self.log.is_writer_behind() {
            run_blocking(write)
        } else {
            write()
        }
        self.in_flight = Some(InFlightCheckpoint { covers, written });
        self.unwritten_bytes = 0;
        Ok(())
    }

    /// How soon the entries since the last checkpoint need the next.
    fn urgency(&mut self) -> Urgency {
        if self.unwritten_bytes < DEFERRABLE_BYTES_MAX && self.machine.get_mut().may_defer_checkpoint() {
            Urgency::Deferrable
        } else {
            Urgency::Prompt
        }
    }

    /// Completes the in-flight checkpoint if it has been written.
    fn take_written(&mut self) -> Result<(), levee_storage::Error> {
        match self.in_flight.as_mut().map(|checkpoint| checkpoint.written.try_recv()) {
            None | Some(Err(oneshot::error::TryRecvError::Empty)) => Ok(()),
            Some(Ok(result)) => self.written(result),
            Some(Err(oneshot::error::TryRecvError::Closed)) => self.written(Err(writer_stopped())),
        }
    }

    /// Waits for the writer without blocking this thread, which other groups need.
    async fn wait_until_written(&mut self) -> Result<(), levee_storage::Error> {
        let Some(checkpoint) = &mut self.in_flight else { return Ok(()) };
        let result = (&mut checkpoint.written).await.unwrap_or_else(|_| Err(writer_stopped()));
        self.written(result)
    }

    fn written(&mut self, result: Result<(), levee_storage::Error>) -> Result<(), levee_storage::Error> {
        let Some(InFlightCheckpoint { covers, .. }) = self.in_flight.take() else { return Ok(()) };
        result?;
        if let Some(last) = &covers.last_log_id {
            debug_assert!(
                self.checkpointed.last_log_id.is_none_or(|before| before.index < last.index),
                "a checkpoint never replaces a later checkpoint or snapshot"
            );
            debug_assert!(
                self.applied.is_some_and(|applied| last.index <= applied.index),
                "a checkpoint covers only applied entries"
            );
            self.shared.snapshot_bytes.store(self.machine.get_mut().bytes(), Ordering::Relaxed);
            self.shared.checkpointed_next.store(last.index + 1, Ordering::Relaxed);
        }
        self.checkpointed = covers;
        // The machine may only free data that a written checkpoint records as dead, so notify it again.
        self.notified_purged = None;
        self.notify_purged();
        Ok(())
    }

    /// Notifies the machine of the purge floor, if the floor or the checkpoint has changed.
    fn notify_purged(&mut self) {
        let Some(purged) = self.log.purged().map(|id| id.index) else { return };
        if self.notified_purged == Some(purged) {
            return;
        }
        self.notified_purged = Some(purged);
        self.machine.get_mut().purged(purged);
    }

    /// Checkpoints and purges all but the last entry. Every member must have them. A resumed leader probes
    /// its followers by sending them the entries that it still has.
    pub(crate) async fn purge_all_but_last(&mut self) {
        let Some(before) = self.applied.as_ref().and_then(|last| last.index.checked_sub(1)) else { return };
        // The group was checkpointed when it began to quiesce, but openraft may have applied more before it
        // stopped.
        let cut = match self.checkpoint().await.and_then(|()| self.log.log_id(before)) {
            Ok(Some(id)) => self.log.purge_to(id),
            Ok(None) => Ok(()),
            Err(error) => Err(error),
        };
        if let Err(error) = cut {
            tracing::warn!(group = %self.group, "failed to purge the log of a quiesced group: {error}");
        }
        self.notify_purged();
    }

    fn apply_one(&mut self, (entry, responder): EntryResponder<TypeConfig>) -> Result<(), io::Error> {
        let id = entry.log_id;
        debug_assert_eq!(
            self.applied.as_ref().map_or(0, |id| id.index + 1),
            id.index,
            "entries are applied in order"
        );
        let reply = match entry.payload {
            EntryPayload::Blank => {
                if id.leader_id.node_id == self.node {
                    self.shared.own.send_replace(Some(id.leader_id));
                }
                Box::new(())
            }
            EntryPayload::Membership(members) => {
                self.membership = StoredMembership::new(Some(id), members);
                Box::new(())
            }
            EntryPayload::Normal(proposed) => {
                self.unwritten_bytes += proposed.payload.len() as u64 + 64;
                let stored = stored_log_id(&id);
                let entry = CommittedEntry {
                    index: id.index,
                    raft_term: stored.raft_term,
                    kind: proposed.kind,
                    payload: proposed.payload,
                };
                self.machine
                    .get_mut()
                    .apply(entry)
                    .map_err(|error| self.broken("applying an entry", id.index, &error))?
            }
        };
        self.applied = Some(id);
        self.shared.next.store(id.index + 1, Ordering::Release);
        if let Some(responder) = responder {
            responder.send(ApplyReply(reply));
        }
        Ok(())
    }

    fn broken(&self, attempted: &str, index: u64, error: &dyn std::fmt::Display) -> io::Error {
        tracing::error!(group = %self.group, index, "{attempted} failed; the group stops on this server: {error}");
        io::Error::other(format!("group {}: {attempted} at {index}: {error}", self.group))
    }

    async fn checkpoint_or_stop(&mut self) -> Result<(), io::Error> {
        let index = self.applied.as_ref().map_or(0, |id| id.index);
        self.checkpoint().await.map_err(|error| self.broken("a checkpoint", index, &error))
    }

    /// Starts a checkpoint if enough has changed since the last one. Beyond `lag_bytes` it first waits for
    /// the in-flight checkpoint, which bounds the state that exists only in memory.
    async fn checkpoint_if_much_changed(&mut self) -> Result<(), io::Error> {
        let bytes = self.unwritten_bytes;
        let begun = if bytes >= self.lag_bytes {
            match self.wait_until_written().await {
                Ok(()) => self.begin_checkpoint(),
                failed => failed,
            }
        } else if bytes >= self.checkpoint_bytes
            || self.machine.get_mut().unwritten_rows() >= self.config.checkpoint_rows
        {
            self.take_written().and_then(|()| self.begin_checkpoint())
        } else {
            Ok(())
        };
        let index = self.applied.as_ref().map_or(0, |id| id.index);
        begun.map_err(|error| self.broken("a checkpoint", index, &error))
    }
}

impl RaftStateMachine<TypeConfig> for MachineGuard {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = Checkpointed;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        Ok((self.applied, self.membership.clone()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> Result<(), io::Error>
    where
        S: Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin + OptionalSend,
    {
        while let Some(entry) = entries.try_next().await? {
            self.apply_one(entry)?;
        }
        self.log.set_unapplied_from(self.shared.next.load(Ordering::Relaxed));
        self.machine.get_mut().flushed();
        self.checkpoint_if_much_changed().await?;
        // Also right after a checkpoint, which only the next round completes.
        let urgency = self.urgency();
        self.dirty.mark(self.group, urgency);
        Ok(())
    }

    async fn try_create_snapshot_builder(&mut self, _force: bool) -> Option<Checkpointed> {
        // Called before a purge and while opening. The last checkpoint is recent enough for both.
        Some(Checkpointed(Ok(self.checkpointed.clone())))
    }

    async fn get_snapshot_builder(&mut self) -> Checkpointed {
        Checkpointed(self.checkpoint_or_stop().await.map(|()| self.checkpointed.clone()))
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: SnapshotData,
    ) -> Result<(), io::Error> {
        let index = meta.last_log_id.as_ref().map_or(0, |id| id.index);
        let SnapshotData::Incoming(writer) = snapshot else {
            return Err(io::Error::other(format!("group {}: a snapshot without content", self.group)));
        };
        let covered = meta.last_log_id.as_ref().map(stored_log_id);
        let covered = covered.ok_or_else(|| io::Error::other("a snapshot that covers nothing"))?;
        // A checkpoint of the old state must complete or fail before the snapshot replaces that state.
        let _ = self.wait_until_written().await;
        // Replaces the stored state, and the log that the snapshot covers, in one synced write.
        let (done, installed) = write_completion();
        let tally = writer.tally();
        writer.finish(covered, done);
        installed.await.map_err(|error| self.broken("installing a snapshot", index, &error))?;
        let stored = read_applied_row(&self.storage, self.group)
            .map_err(|error| self.broken("reading an installed snapshot", index, &error))?;
        if stored.as_ref().map(|stored| &stored.last_log_id) != Some(&meta.last_log_id) {
            return Err(self.broken(
                "checking an installed snapshot",
                index,
                &"its last log id is not the announced one",
            ));
        }
        run_blocking(|| self.machine.get_mut().reload())
            .map_err(|error| self.broken("loading a snapshot", index, &error))?;
        self.applied = meta.last_log_id;
        self.membership = meta.last_membership.clone();
        self.checkpointed = meta.clone();
        self.unwritten_bytes = 0;
        self.shared.next.store(index + 1, Ordering::Release);
        self.shared.checkpointed_next.store(index + 1, Ordering::Relaxed);
        self.machine.get_mut().flushed();
        tracing::info!(
            group = %self.group,
            index,
            received_bytes = tally.received_bytes,
            reused_bytes = tally.reused_bytes,
            resumed_bytes = tally.resumed_bytes,
            "a snapshot replaced the state"
        );
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot>, io::Error> {
        if !self.shared.running.load(Ordering::Acquire) {
            return Ok(None);
        }
        self.checkpoint_or_stop().await?;
        // The row comes from the same view as the chunks, so the announced metadata matches the data sent.
        let (reader, row) =
            self.storage.export_with_row(self.group, APPLIED_ROW_KIND, &[]).map_err(io::Error::other)?;
        let Some(row) = row else { return Ok(None) };
        let meta = codec::decode_meta(&row).map_err(|_| io::Error::other(Error::AppliedRow(self.group)))?;
        Ok(Some(Snapshot { meta, snapshot: SnapshotData::Outgoing(Box::new(reader)) }))
    }
}

/// openraft's snapshot builder. The checkpoint is already written when it is created.
pub(crate) struct Checkpointed(Result<SnapshotMeta, io::Error>);

impl RaftSnapshotBuilder<TypeConfig> for Checkpointed {
    type SnapshotData = SnapshotData;

    async fn build_snapshot(&mut self) -> Result<Snapshot, io::Error> {
        match &self.0 {
            Ok(meta) => Ok(Snapshot { meta: meta.clone(), snapshot: SnapshotData::PositionOnly }),
            Err(error) => Err(io::Error::other(error.to_string())),
        }
    }
}

fn writer_stopped() -> levee_storage::Error {
    levee_storage::Error::Failed("the writer stopped".to_owned())
}

/// Returns a completion callback for a storage write, and a future that awaits it without blocking a thread.
pub(crate) fn write_completion() -> (Done, impl Future<Output = Result<(), levee_storage::Error>> + Send) {
    let (sender, written) = oneshot::channel();
    let done = Box::new(move |result| drop(sender.send(result)));
    (done, async move { written.await.unwrap_or_else(|_| Err(writer_stopped())) })
}

/// The stored position of a group's state; `None` before its first checkpoint.
pub(crate) fn read_applied_row(
    storage: &Arc<Storage>,
    group: GroupId,
) -> Result<Option<SnapshotMeta>, Error> {
    let row = storage.state_row(group, APPLIED_ROW_KIND, &[])?;
    row.map(|row| codec::decode_meta(&row)).transpose().map_err(|_| Error::AppliedRow(group))
}

#[cfg(test)]
mod tests {
    use levee_storage::{Durability, MemoryDisk, Options};

    use super::*;
    use crate::machine::Reply;
    use crate::runtime::tasks::{others_go_on, spawn};
    use crate::types::{Entry, Proposed};

    const GROUP: GroupId = GroupId(16);

    /// Counts applied entries and stores the count in a row.
    #[derive(Default)]
    struct Counter {
        applied: u64,
        unwritten: usize,
    }

    impl ReplicatedMachine for Counter {
        fn apply(&mut self, _: CommittedEntry) -> Result<Reply, levee_storage::Error> {
            self.applied += 1;
            self.unwritten += 1;
            Ok(Box::new(()))
        }

        fn unwritten_rows(&self) -> usize {
            self.unwritten
        }

        fn may_defer_checkpoint(&self) -> bool {
            true
        }

        fn checkpoint(&mut self, batch: &mut Batch) -> Result<(), levee_storage::Error> {
            self.unwritten = 0;
            batch.put_state(GROUP, 1, b"applied", &self.applied.to_le_bytes());
            Ok(())
        }

        /// Blocks until another task has run.
        fn reload(&mut self) -> Result<(), levee_storage::Error> {
            assert!(others_go_on());
            Ok(())
        }
    }

    fn machine(storage: &Arc<Storage>, config: Config) -> StateMachine {
        StateMachine::open(Parts {
            group: GROUP,
            node: NodeId(1),
            storage: Arc::clone(storage),
            log: storage.entry_log(GROUP, Sync::Always).unwrap(),
            machine: Box::new(Counter::default()),
            dirty: Arc::new(DirtyGroups::new(config.checkpoint_after)),
            config: Arc::new(config),
            shared: Arc::new(Applied::new()),
            drop_signal: oneshot::channel().0,
        })
        .unwrap()
    }

    /// Applies entries up to and including `last`, each as its own batch.
    async fn apply_to(machine: &mut StateMachine, last: u64) {
        let id = |index| LogId::new(LeaderId { term: 1, node_id: NodeId(1) }, index);
        // Entry 0 of a log is its first membership.
        for log_id in (machine.applied.get_or_insert_with(|| id(0)).index + 1..=last).map(id) {
            let payload = EntryPayload::Normal(Proposed::synced(0, bytes::Bytes::from_static(b"x")));
            machine.apply_one((Entry { log_id, payload }, None)).unwrap();
            machine.checkpoint_if_much_changed().await.unwrap();
        }
    }

    fn stored(storage: &Storage) -> Option<u64> {
        let row = storage.state_row(GROUP, 1, b"applied").unwrap()?;
        Some(u64::from_le_bytes(row[..].try_into().unwrap()))
    }

    #[tokio::test]
    async fn applying_goes_on_while_a_checkpoint_is_written_and_nothing_counts_before_it_is() {
        let disk = MemoryDisk::new();
        let storage = Storage::in_memory(disk.clone());
        let mut machine = machine(&storage, Config { checkpoint_rows: 3, ..Config::default() });
        disk.pause();

        apply_to(&mut machine, 9).await;

        machine.start_checkpoint().unwrap();
        assert_eq!(machine.shared.checkpointed_next.load(Ordering::Relaxed), 0);
        assert_eq!(stored(&storage), None);

        disk.resume();
        storage.step();

        machine.start_checkpoint().unwrap();
        assert_eq!(machine.shared.checkpointed_next.load(Ordering::Relaxed), 4);
        assert_eq!(stored(&storage), Some(9), "the next one was begun with all that was applied meanwhile");
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn other_tasks_run_while_a_snapshot_is_loaded() {
        let source = Storage::in_memory(MemoryDisk::new());
        let mut sender = machine(&source, Config::default());
        apply_to(&mut sender, 3).await;
        sender.checkpoint().await.unwrap();
        let covered = sender.checkpointed.clone();
        let storage = Storage::in_memory(MemoryDisk::new());
        let receiver = Arc::new(tokio::sync::Mutex::new(machine(&storage, Config::default())));
        let mut import = storage.import(GROUP, 0).unwrap();
        for chunk in source.export(GROUP).unwrap() {
            import.push(&chunk.unwrap(), Box::new(|written| written.unwrap()));
        }

        let installing = spawn("installs", async move {
            let mut receiver = MachineGuard(receiver.lock_owned().await);
            let snapshot = SnapshotData::Incoming(Box::new(import));
            receiver.install_snapshot(&covered, snapshot).await.unwrap();
        });

        installing.await.unwrap();
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn other_tasks_run_while_a_checkpoint_waits_for_a_slow_disk() {
        let disk = MemoryDisk::new();
        let options = Options { queue_bytes: 1000, ..Options::default() };
        let storage = Storage::open_memory(disk.clone(), options).unwrap();
        let mut machine = machine(&storage, Config { checkpoint_rows: 3, ..Config::default() });
        disk.pause();
        let mut rows = Batch::new();
        rows.put_state(GROUP, 1, b"large", &[0; 1000]);
        storage.submit(rows, Durability::Ordered, Box::new(|written| written.unwrap()));

        let applying = spawn("applies", async move { apply_to(&mut machine, 3).await });
        let go_on = others_go_on();
        disk.resume();
        storage.step();
        applying.await.unwrap();

        assert!(go_on);
    }

    #[tokio::test]
    async fn a_group_is_dirty_again_when_its_checkpoint_is_written() {
        let storage = Storage::in_memory(MemoryDisk::new());
        let mut machine = machine(&storage, Config { checkpoint_rows: 3, ..Config::default() });

        apply_to(&mut machine, 3).await;

        assert!(machine.dirty.is_marked(GROUP), "so that the log is purged up to it");
    }

    #[tokio::test]
    async fn a_checkpoint_is_deferred_only_while_there_is_little_to_replay() {
        let storage = Storage::in_memory(MemoryDisk::new());
        let mut machine = machine(&storage, Config::default());

        apply_to(&mut machine, 1000).await;
        assert_eq!(machine.urgency(), Urgency::Deferrable);
        apply_to(&mut machine, 1024).await;
        assert_eq!(machine.urgency(), Urgency::Prompt);
        machine.checkpoint().await.unwrap();
        assert_eq!(machine.urgency(), Urgency::Deferrable);
    }

    #[tokio::test]
    async fn the_last_applied_entries_are_checkpointed_before_a_purge() {
        let storage = Storage::in_memory(MemoryDisk::new());
        let mut machine = machine(&storage, Config::default());
        apply_to(&mut machine, 2).await;

        machine.purge_all_but_last().await;

        assert_eq!(stored(&storage), Some(2));
    }

    #[tokio::test]
    async fn a_failed_write_of_a_checkpoint_stops_the_group() {
        let disk = MemoryDisk::new();
        let storage = Storage::in_memory(disk.clone());
        let mut machine = machine(&storage, Config { checkpoint_rows: 3, ..Config::default() });
        apply_to(&mut machine, 2).await;
        disk.fail_after(Some(0));

        let id = LogId::new(LeaderId { term: 1, node_id: NodeId(1) }, 3);
        let payload = EntryPayload::Normal(Proposed::synced(0, bytes::Bytes::from_static(b"x")));
        machine.apply_one((Entry { log_id: id, payload }, None)).unwrap();
        machine.checkpoint_if_much_changed().await.unwrap();

        assert!(machine.start_checkpoint().is_err());
    }
}
