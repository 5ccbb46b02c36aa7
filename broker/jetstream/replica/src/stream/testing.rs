//! A test stream whose log the test writes directly, on an in-memory disk and without a Raft group.
#![allow(clippy::unwrap_used, missing_docs)]

use std::sync::Arc;

use levee_broker_core::stream::Reply;
use levee_protocol::api::{ConsumerConfig, ConsumerCreateAction, StreamConfig};
use levee_protocol::command::StreamCommand;
use levee_protocol::command::meta::StreamAssignment;
use levee_protocol::ids::{AccountName, ConsumerName, GroupId, NodeId};
use levee_protocol::time::Timestamp;
use levee_raft::{CommittedEntry, ReplicatedMachine};
use levee_storage::kind::{BLOCK, INLINE};
use levee_storage::{EntryLog, LogEntry, LogId, MemoryDisk, Storage, Sync};

use crate::stream::Replica;
use crate::stream::machine::Machine;

const GROUP: GroupId = GroupId(20);

/// The command that creates a consumer.
pub fn create_consumer(now: Timestamp, name: &ConsumerName, config: ConsumerConfig) -> StreamCommand {
    let (name, config, action) = (name.clone(), Box::new(config), ConsumerCreateAction::Create);
    StreamCommand::CreateConsumer { now, name, config, action, default_max: 0 }
}

/// Holds the stream's lock as a long command would, until the result is dropped.
pub fn block_readers(replica: &Replica) -> impl Sized {
    replica.machine.write()
}

pub struct Logged {
    pub replica: Arc<Replica>,
    pub machine: Machine,
    log: EntryLog,
    index: u64,
}

impl Logged {
    /// Creates a stream with this configuration.
    pub fn new(config: StreamConfig) -> Self {
        Self::on(Storage::in_memory(MemoryDisk::new()), config)
    }

    /// Like `new`, in this store.
    pub fn on(storage: Arc<Storage>, config: StreamConfig) -> Self {
        let (account, now, nodes) = (AccountName::global(), Timestamp(1), vec![NodeId(1)]);
        let assignment = StreamAssignment::founded(account, GROUP, config.clone(), now, nodes);
        let replica = Replica::load(&storage, assignment).unwrap();
        let log = storage.entry_log(GROUP, Sync::Always).unwrap();
        let machine = Machine::new(Arc::clone(&replica));
        let mut stream = Self { replica, machine, log, index: 0 };
        let config = Box::new(config);
        stream.apply(&StreamCommand::Configure { now, created: now, revision: 1, config });
        stream
    }

    /// Appends a command to the log and applies it.
    pub fn apply(&mut self, command: &StreamCommand) -> Reply {
        let kind = if matches!(command, StreamCommand::Publish(_)) { BLOCK } else { INLINE };
        let payload = command.encode().into_bytes();
        let id = LogId { raft_term: 1, node: NodeId(1), index: self.index };
        let entry = LogEntry { id, kind, payload: payload.clone() };
        self.log.append(vec![entry], Box::new(|appended| appended.unwrap()));
        let entry = CommittedEntry { index: self.index, raft_term: 1, kind, payload };
        self.index += 1;
        *self.machine.apply(entry).unwrap().downcast::<Reply>().unwrap()
    }
}
