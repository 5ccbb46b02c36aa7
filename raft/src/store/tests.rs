//! openraft's storage suite, on our log store and state machine.
//!
//! The suite skips indexes, which openraft never does and our store refuses, so the wrappers here fill the gaps with blank
//! entries. They also stand in for the checkpoint loop and the snapshot transport.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures::{Stream, TryStreamExt as _};
use levee_protocol::ids::{GroupId, NodeId};
use levee_storage::{Batch, Error, MemoryDisk, Options, Storage, Sync};
use openraft::storage::{EntryResponder, IOFlushed, LogState, RaftLogStorage, RaftStateMachine};
use openraft::testing::log::{StoreBuilder, Suite};
use openraft::{EntryPayload, OptionalSend, StorageError};
use tempfile::TempDir;
use tokio::sync::{Mutex, oneshot};

use crate::config::Config;
use crate::machine::{CommittedEntry, ReplicatedMachine, Reply};
use crate::store::checkpoints::DirtyGroups;
use crate::store::log_store::LogStore;
use crate::store::state_machine::{
    Applied, Checkpointed, MachineGuard, Parts, Snapshot, SnapshotData, StateMachine, write_completion,
};
use crate::types::{Entry, LogId, SnapshotMeta, StoredMembership, TypeConfig, Vote};

const GROUP: GroupId = GroupId(16);

#[tokio::test(start_paused = true)]
async fn a_log_in_its_tail_passes_the_suite_of_openraft() {
    for sync in [Sync::Always, Sync::Never] {
        let open = |_: &TempDir| Storage::in_memory(MemoryDisk::new());
        Box::pin(Suite::test_all(Builder { open, sync, read_bytes: 1 << 20 })).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_log_that_is_read_from_disk_entry_by_entry_passes_the_suite_of_openraft() {
    let open = |dir: &TempDir| {
        let options = Options { tail_bytes: 0, prepared_log_bytes: 0, ..Options::default() };
        Storage::open(dir.path(), options).unwrap()
    };
    Box::pin(Suite::test_all(Builder { open, sync: Sync::Always, read_bytes: 0 })).await.unwrap();
}

struct Builder {
    open: fn(&TempDir) -> Arc<Storage>,
    sync: Sync,
    read_bytes: usize,
}

impl StoreBuilder<TypeConfig, GaplessLog, GaplessMachine, TempDir> for Builder {
    async fn build(&self) -> Result<(TempDir, GaplessLog, GaplessMachine), StorageError<TypeConfig>> {
        let dir = TempDir::new().unwrap();
        let (storage, shared, config) = ((self.open)(&dir), Arc::new(Applied::new()), Config::default());
        let log = storage.entry_log(GROUP, self.sync).unwrap();
        let machine = StateMachine::open(Parts {
            group: GROUP,
            node: NodeId(0),
            storage: Arc::clone(&storage),
            log: log.clone(),
            machine: Box::new(Stateless),
            dirty: Arc::new(DirtyGroups::new(config.checkpoint_after)),
            config: Arc::new(config),
            shared: Arc::clone(&shared),
            drop_signal: oneshot::channel().0,
        });
        let machine = MachineGuard(Arc::new(Mutex::new(machine.unwrap())).lock_owned().await);
        let log = LogStore::alone(GROUP, &storage, log, self.read_bytes);
        Ok((dir, GaplessLog(log), GaplessMachine { machine, storage, shared }))
    }
}

fn blanks_between(last: Option<LogId>, next: LogId) -> impl Iterator<Item = Entry> {
    (last.map_or(0, |last| last.index + 1)..next.index)
        .map(move |index| Entry { log_id: LogId::new(next.leader_id, index), payload: EntryPayload::Blank })
}

struct GaplessLog(LogStore);

impl RaftLogStorage<TypeConfig> for GaplessLog {
    type LogReader = LogStore;

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries = Vec::from_iter(entries);
        let last = self.0.get_log_state().await?.last_log_id;
        self.0.append(blanks_between(last, entries[0].log_id).chain(entries), callback).await
    }

    async fn get_log_state(&mut self) -> io::Result<LogState<TypeConfig>> {
        self.0.get_log_state().await
    }

    async fn get_log_reader(&mut self) -> LogStore {
        self.0.get_log_reader().await
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        self.0.save_vote(vote).await
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        self.0.save_committed(committed).await?;
        // The suite would skip its test of the replay.
        assert_eq!(self.0.read_committed().await?, committed);
        Ok(())
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        self.0.read_committed().await
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        self.0.truncate_after(last).await
    }

    async fn purge(&mut self, upto: LogId) -> io::Result<()> {
        self.0.purge(upto).await
    }
}

struct GaplessMachine {
    machine: MachineGuard,
    storage: Arc<Storage>,
    shared: Arc<Applied>,
}

impl RaftStateMachine<TypeConfig> for GaplessMachine {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = Checkpointed;

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin + OptionalSend,
    {
        let (mut last, mut gapless) = (self.machine.applied_state().await?.0, Vec::new());
        while let Some((entry, responder)) = entries.try_next().await? {
            gapless.extend(
                blanks_between(last.replace(entry.log_id), entry.log_id).map(|blank| Ok((blank, None))),
            );
            gapless.push(Ok((entry, responder)));
        }
        self.machine.apply(futures::stream::iter(gapless)).await?;
        // The suite takes applied entries to be stored, as they are when a group opens or purges its log.
        self.machine.checkpoint().await.map_err(io::Error::other)
    }

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        self.machine.applied_state().await
    }

    async fn try_create_snapshot_builder(&mut self, force: bool) -> Option<Checkpointed> {
        // Until now, the machine behaves as it does while its group opens.
        self.shared.running.store(true, Ordering::Release);
        self.machine.try_create_snapshot_builder(force).await
    }

    async fn get_snapshot_builder(&mut self) -> Checkpointed {
        self.machine.get_snapshot_builder().await
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        self.machine.get_current_snapshot().await
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, snapshot: SnapshotData) -> io::Result<()> {
        let SnapshotData::Outgoing(chunks) = snapshot else { panic!("the snapshot has no contents") };
        let mut import = self.storage.import(GROUP, 0).unwrap();
        for chunk in chunks {
            let (done, written) = write_completion();
            import.push(&chunk.unwrap(), done);
            written.await.unwrap();
        }
        self.shared.running.store(true, Ordering::Release);
        self.machine.install_snapshot(meta, SnapshotData::Incoming(Box::new(import))).await
    }
}

struct Stateless;

impl ReplicatedMachine for Stateless {
    fn apply(&mut self, _: CommittedEntry) -> Result<Reply, Error> {
        unreachable!("the suite has only blank and membership entries")
    }

    fn checkpoint(&mut self, _: &mut Batch) -> Result<(), Error> {
        Ok(())
    }

    fn reload(&mut self) -> Result<(), Error> {
        Ok(())
    }
}
