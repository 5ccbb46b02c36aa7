//! The result of a run. Its serialized form is the output of `levee store --json`.

use std::path::PathBuf;

use levee_protocol::api::{StorageType, StreamState};
use levee_protocol::feature_level::FeatureLevel;
use levee_protocol::ids::{GroupId, Seq};
use serde::Serialize;

/// What a store holds, and what is wrong with it.
#[derive(Clone, Debug, Serialize)]
pub struct Report {
    /// Whether the run found a problem, here or in a stream.
    pub damaged: bool,
    /// The server that wrote the store.
    pub server: ServerReport,
    /// The selected streams, by account and name.
    pub streams: Vec<StreamReport>,
    /// Problems of files and of the cluster metadata.
    pub problems: Vec<Problem>,
}

impl Report {
    pub(super) fn new(server: ServerReport, streams: Vec<StreamReport>, problems: Vec<Problem>) -> Self {
        let damaged = !problems.is_empty() || streams.iter().any(|stream| !stream.problems.is_empty());
        Self { damaged, server, streams, problems }
    }
}

/// A server and its store. Fields are `None` if damage hides them.
#[derive(Clone, Debug, Serialize)]
pub struct ServerReport {
    /// The store's directory.
    pub directory: String,
    /// The server name.
    pub name: Option<String>,
    /// The server's id in its cluster.
    pub id: Option<String>,
    /// The names of the cluster's servers, including this one.
    pub cluster: Vec<String>,
    /// The store's format version.
    pub store_format: u32,
    /// The cluster's feature level.
    pub feature_level: Option<FeatureLevel>,
    /// Bytes of RocksDB's files.
    pub database_bytes: u64,
    /// Bytes of the value log.
    pub value_log_bytes: u64,
    /// The meta group's log.
    pub meta_log: Option<LogReport>,
    /// The directories of earlier stores that the server found damaged and set aside.
    pub set_aside: Vec<String>,
}

/// One stream.
#[derive(Clone, Debug, Serialize)]
pub struct StreamReport {
    /// Its account. `None` if the cluster metadata does not list the stream.
    pub account: Option<String>,
    /// Its name.
    pub name: String,
    /// Its Raft group.
    pub group: GroupId,
    /// Its storage type.
    pub storage: Option<StorageType>,
    /// The servers that it is assigned to.
    pub replicas: Vec<String>,
    /// Whether this store has a replica.
    pub held: bool,
    /// The replica's state after its whole log.
    pub state: Option<StreamState>,
    /// The replica's log.
    pub log: Option<LogReport>,
    /// The sequences from log entries that the server did not know to be committed. Publishers may or may not have received
    /// their PubAcks.
    pub unconfirmed: Option<Sequences>,
    /// Its consumers.
    pub consumers: Vec<ConsumerReport>,
    /// Its archive, after an export.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub exported: Option<Exported>,
    /// What an operator should know, other than damage.
    pub notes: Vec<String>,
    /// What cannot be read.
    pub problems: Vec<Problem>,
}

/// The positions of a Raft log, as indexes.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct LogReport {
    /// The last entry that the checkpoint covers.
    pub checkpoint: Option<u64>,
    /// The last entry that the server knew to be committed.
    pub committed: Option<u64>,
    /// The last entry.
    pub last: Option<u64>,
}

impl LogReport {
    /// The number of entries that the server did not know to be committed.
    #[must_use]
    pub fn unconfirmed_entries(&self) -> u64 {
        let next = |index: Option<u64>| index.map_or(0, |index| index + 1);
        next(self.last).saturating_sub(next(self.committed))
    }
}

/// One consumer.
#[derive(Clone, Debug, Serialize)]
pub struct ConsumerReport {
    /// Its name.
    pub name: String,
    /// Whether it is durable.
    pub durable: bool,
    /// The stream sequence of its last delivery.
    pub delivered: Seq,
    /// The stream sequence up to which everything is acknowledged.
    pub ack_floor: Seq,
    /// Messages that are delivered and not acknowledged.
    pub ack_pending: u64,
    /// Those of them that were delivered more than once.
    pub redelivered: u64,
}

/// A stream's archive.
#[derive(Clone, Debug, Serialize)]
pub struct Exported {
    /// The directory to give to `nats backup restore stream`.
    pub directory: String,
    /// The messages in it.
    pub messages: u64,
    /// The consumers in it.
    pub consumers: u64,
    /// The size of the archive file.
    pub archive_bytes: u64,
}

/// Messages in an inclusive range of sequences.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Serialize)]
pub struct Sequences {
    /// The first sequence.
    pub first: Seq,
    /// The last sequence.
    pub last: Seq,
    /// The number of messages. Removed ones do not count.
    pub messages: u64,
}

/// Something that is corrupt or missing.
#[derive(Clone, Debug, Serialize)]
pub struct Problem {
    /// The file, relative to the store's directory, if it is known.
    pub file: Option<PathBuf>,
    /// The messages that cannot be read because of it.
    pub sequences: Option<Sequences>,
    /// What is wrong.
    pub reason: String,
}

impl Problem {
    pub(super) fn new(reason: String) -> Self {
        Self { file: None, sequences: None, reason }
    }
}
