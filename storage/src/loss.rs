//! What a store has lost to corruption of RocksDB's files, as its users see it (broker/design/corruption.md).
//!
//! A lost group keeps its readable rows, but serves none of them: any row may be missing or outdated. The mark
//! is a row of the group, so resetting or removing the group clears it in the same write.

use std::collections::BTreeSet;
use std::path::PathBuf;

use bytes::Bytes;
use levee_protocol::ids::GroupId;
use levee_protocol::reader::ByteReader;

use crate::checksummed::{append_checksum, strip_checksum};
use crate::engine::Scan;
use crate::engine::keys::{self, HardItem, KeyRange, Table};
use crate::error::Error;
use crate::log::group::{Group, LogId};
use crate::storage::Storage;

/// The node row of a store that replaces one that was set aside. Empty once it is forgotten.
pub(crate) const REPLACED_ROW: &str = "\0replaced";

/// A group that may have lost rows, and what remains known of its Raft state.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Loss {
    /// The group.
    pub group: GroupId,
    /// The damage, without paths.
    pub cause: String,
    /// The newest known vote.
    pub vote: Option<Vec<u8>>,
    /// The last entry that is known to have been appended or purged.
    pub last: Option<LogId>,
    /// Whether the replica cast no later vote and acknowledged no later entry. Otherwise `vote` and `last` are
    /// only lower bounds.
    pub is_exact: bool,
}

/// The store that this one replaces, because it could not be opened or had lost synced writes. This store has
/// its node rows, and has marked its groups as lost.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Replaced {
    /// Where the old store is kept.
    pub path: PathBuf,
    /// Why it was set aside.
    pub cause: String,
    /// Whether its newest node rows and all of its groups are known. Otherwise it may have had more groups.
    pub is_exact: bool,
}

impl Replaced {
    /// Encodes the value of its node row, without the checksum.
    pub(crate) fn encode(&self) -> Vec<u8> {
        format!("{}\0{}\0{}", u8::from(self.is_exact), self.path.display(), self.cause).into_bytes()
    }

    pub(crate) fn decode(row: &[u8]) -> Option<Self> {
        let mut fields = std::str::from_utf8(row).ok()?.splitn(3, '\0');
        let is_exact = fields.next()? == "1";
        Some(Self { path: fields.next()?.into(), cause: fields.next()?.to_owned(), is_exact })
    }
}

/// The row that marks a group as lost.
#[derive(Clone, Debug, Default)]
pub(crate) struct LostRow {
    pub(crate) is_exact: bool,
    /// Value log segments below this number may hold values whose pointers were lost.
    pub(crate) held_segments: u64,
    pub(crate) cause: String,
}

impl LostRow {
    pub(crate) fn encode(&self) -> Bytes {
        let exact = [u8::from(self.is_exact)];
        append_checksum([&exact[..], &self.held_segments.to_le_bytes(), self.cause.as_bytes()].concat())
    }

    /// A row that does not decode still marks its group, and claims nothing.
    pub(crate) fn decode(row: &[u8]) -> Self {
        let decoded = strip_checksum(row).and_then(|row| {
            let mut fields = ByteReader::new(row);
            let (is_exact, held_segments) = (fields.u8()? == 1, fields.u64_le()?);
            Some(Self { is_exact, held_segments, cause: String::from_utf8_lossy(fields.rest()).into_owned() })
        });
        decoded.unwrap_or_else(|| Self { is_exact: false, held_segments: u64::MAX, cause: "unknown".into() })
    }
}

impl Storage {
    /// The groups that are marked as lost.
    pub fn lost_groups(&self) -> Result<Vec<GroupId>, Error> {
        let mut groups = BTreeSet::new();
        let mut rows = self.engine().scan(Table::HardState, &KeyRange::all(), Scan::Forward);
        while let Some((key, _)) = rows.next()? {
            if key.get(8) == Some(&(HardItem::Lost as u8)) {
                groups.extend(keys::leading_number(key).map(GroupId));
            }
        }
        Ok(groups.into_iter().collect())
    }

    /// What is known of a lost group; `None` if it is not lost. Blocks until queued writes are done. A lost
    /// group still accepts votes and entries, so close it first.
    pub fn loss(&self, group: GroupId) -> Result<Option<Loss>, Error> {
        let engine = self.engine();
        let row = || engine.read(Table::HardState, &keys::hard_state(group, HardItem::Lost));
        if row()?.is_none() {
            return Ok(None);
        }
        self.caught_up()?;
        let log = Group::load(engine, group)?.log.into_inner();
        let appended = engine.rocks().map(|rocks| rocks.last_appended(group)).transpose()?.flatten();
        // Read last, because the reads above may start another salvage.
        Ok(row()?.map(|row| {
            let LostRow { is_exact, cause, .. } = LostRow::decode(&row);
            Loss { group, cause, vote: log.vote, last: appended.max(log.purged), is_exact }
        }))
    }

    /// Registers a callback for groups that are lost from now on. It runs on the thread that met the
    /// corruption, and must neither block nor call the storage.
    pub fn on_loss(&self, watcher: Box<dyn Fn(GroupId) + Send>) {
        if let Some(rocks) = self.engine().rocks() {
            rocks.on_loss(watcher);
        }
    }

    /// The store that this one replaces, until [`forget_replaced`](Self::forget_replaced).
    pub fn replaced(&self) -> Result<Option<Replaced>, Error> {
        Ok(self.node_row(REPLACED_ROW)?.as_deref().and_then(Replaced::decode))
    }

    /// Records that the node has dealt with the replacement. The old store's files stay.
    pub fn forget_replaced(&self) -> Result<(), Error> {
        self.put_node_row(REPLACED_ROW, &[])
    }

    /// Fails with `Lost` if the group must not be read.
    pub(crate) fn check_not_lost(&self, group: GroupId) -> Result<(), Error> {
        self.engine().rocks().map_or(Ok(()), |rocks| rocks.check_not_lost(group))
    }
}
