//! Storage errors, with one variant for each way a caller would react.

use std::path::PathBuf;

use levee_protocol::ids::{GroupId, Seq};

use crate::engine::keys::Table;
use crate::repair::{Finding, Item};

/// An I/O failure, corrupt data, or an invalid call.
#[derive(Clone, Debug, thiserror::Error)]
pub enum Error {
    /// Another process has locked the directory. Nothing was changed.
    #[error("store directory {dir} is in use by {holder}; stop that process or choose another directory")]
    InUse {
        /// The directory.
        dir: PathBuf,
        /// The holder, as recorded in the lock file.
        holder: String,
    },
    /// The directory cannot be opened at all.
    #[error("store directory {dir} cannot be opened: {reason}")]
    Open {
        /// The directory.
        dir: PathBuf,
        /// The error from the OS or RocksDB.
        reason: String,
    },
    /// The store is encrypted, and no key was given. Nothing was changed.
    #[error("store directory {0} is encrypted, and no key is configured; set `key` in the `jetstream` block")]
    KeyMissing(PathBuf),
    /// The store is encrypted with another key. Nothing was changed.
    #[error(
        "store directory {0} is encrypted with another key; to change the key, set `prev_key` to the one that it had \
         at its last start"
    )]
    KeyWrong(PathBuf),
    /// The directory was written by a newer release.
    #[error("store has format version {found}, this release knows up to {known}; use a newer release")]
    Format {
        /// The version in the directory.
        found: u32,
        /// The newest version this release reads.
        known: u32,
    },
    /// An earlier write or fsync failed. The state of the disk is unknown, so nothing more is written.
    #[error("storage stopped after a failed write: {0}")]
    Failed(String),
    /// Too little disk space is left. Nothing was changed, and the call can be retried once space is freed.
    #[error("disk is nearly full: {free} bytes free, {reserve} bytes are kept in reserve")]
    DiskFull {
        /// Free bytes at the last check.
        free: u64,
        /// Free bytes below which this kind of entry is refused.
        reserve: u64,
    },
    /// The log lacks an entry between its first and its last. The group must not serve.
    #[error("group {group}: log entry {index} is missing; restore this replica from the others")]
    MissingEntry {
        /// The group.
        group: GroupId,
        /// The first missing index.
        index: u64,
    },
    /// Stored data does not match its checksum or its metadata. It is never served.
    #[error("group {group}: {what} in table {table:?} is corrupt: {reason}")]
    Corruption {
        /// The group, or 0 for node rows.
        group: GroupId,
        /// The table.
        table: Table,
        /// The affected row.
        what: String,
        /// The kind of corruption.
        reason: String,
        /// The block or record, if a copy from another replica can replace it.
        finding: Option<Finding>,
    },
    /// The group may have lost rows to a corrupt file, and serves none until it is reset. See
    /// [`Storage::loss`](crate::Storage::loss).
    #[error("group {0} has lost rows to a corrupt file of the store")]
    Lost(GroupId),
    /// The contents of the message with this sequence, if there is one, are in the object store.
    #[error("message {0} is in the object store")]
    Tiered(Seq),
    /// A row that a caller stored does not decode, although its checksum matches.
    #[error("{0}; the store may be from a newer release")]
    Undecodable(String),
    /// The requested entry was purged. A follower that needs it requires a snapshot.
    #[error("group {group}: log entry {index} was purged, the log starts after {purged}")]
    Purged {
        /// The group.
        group: GroupId,
        /// The requested index.
        index: u64,
        /// The purge floor.
        purged: u64,
    },
    /// A call that would leave a hole in the log or reorder it. Nothing was changed.
    #[error("group {group}: {what}")]
    OutOfOrder {
        /// The group.
        group: GroupId,
        /// The refused call.
        what: String,
    },
    /// The call would truncate committed entries, which means that a quorum has lost its logs. Nothing was
    /// changed.
    #[error("group {group}: cannot truncate committed entry {index}; the other replicas have lost it")]
    Committed {
        /// The group.
        group: GroupId,
        /// The last committed index.
        index: u64,
    },
    /// The group was closed, but a reader or cleaning still holds its message store. Retry when they are
    /// done.
    #[error("group {0}: its message store is still in use from before it was closed")]
    MessagesInUse(GroupId),
    /// The group was removed from this node.
    #[error("group {0} was removed")]
    GroupRemoved(GroupId),
    /// A snapshot is truncated, corrupt, or from an incompatible release. The group is unchanged.
    #[error("snapshot refused: {0}")]
    Snapshot(String),
    /// The engine could not read.
    #[error("storage engine: {0}")]
    Engine(String),
}

impl Error {
    pub(crate) fn corruption(
        group: GroupId,
        table: Table,
        what: impl Into<String>,
        reason: impl ToString,
    ) -> Self {
        Self::Corruption { group, table, what: what.into(), reason: reason.to_string(), finding: None }
    }

    /// Attributes a failed read to the block at this log index. Errors of other tables are unchanged.
    pub(crate) fn in_block(self, group: GroupId, index: u64, sequences: Option<(Seq, Seq)>) -> Self {
        match self {
            Self::Corruption { table: Table::Blocks, reason, .. } | Self::Engine(reason) => {
                let finding = Some(Finding::new(Item::Block(index), sequences));
                let what = format!("block {index}");
                Self::Corruption { group, table: Table::Blocks, what, reason, finding }
            }
            other => other,
        }
    }

    pub(crate) fn corrupt_record(group: GroupId, seq: Seq) -> Self {
        Self::Corruption {
            group,
            table: Table::Kept,
            what: format!("message {seq}"),
            reason: "its checksum does not match".to_owned(),
            finding: Some(Finding::new(Item::Record(seq), Some((seq, seq)))),
        }
    }

    /// The corrupt block or record that a read failed on.
    #[must_use]
    pub fn finding(&self) -> Option<Finding> {
        match self {
            Self::Corruption { finding, .. } => *finding,
            _ => None,
        }
    }
}

impl From<rocksdb::Error> for Error {
    fn from(error: rocksdb::Error) -> Self {
        Self::Engine(error.into_string())
    }
}
