//! The store of a stopped server, opened without changing it, for tools that read it.
//!
//! Unlike [`EntryLog`](crate::EntryLog), which refuses a log with any damage, this reads one entry or block at a time, so
//! that the caller can continue around what is corrupt.

use std::collections::BTreeSet;
use std::fs::{File, TryLockError};
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use levee_protocol::ids::{GroupId, Seq};

use crate::blocks::messages::MessageStore;
use crate::encryption::{Encryption, StoreKey, conversion, marker};
use crate::engine::keys::{self, KeyRange, Table};
use crate::engine::memory::MemoryDisk;
use crate::engine::rocks::{self, SET_ASIDE_DIR};
use crate::engine::{Engine, Scan, Value};
use crate::error::Error;
use crate::format::streams_of_nats_server;
use crate::log::entry_row::{EntryRow, kind};
use crate::log::group::{Group, LogEntry};
use crate::options::Options;
use crate::storage::Storage;
use crate::values::has_corrupt_header;
use crate::version;

const LOCK_FILE: &str = "LEVEE";
const DATABASE_DIR: &str = "db";
const VALUES_DIR: &str = "values";
/// Messages are read once and in order, so a large cache would only take memory.
const READ_CACHE_BYTES: usize = 16 << 20;

/// A store that discards every write. No server can start on its directory while it is [open](Self::open).
pub struct ReadOnlyStore {
    storage: Arc<Storage>,
    dir: PathBuf,
    groups: BTreeSet<GroupId>,
    lost: BTreeSet<GroupId>,
    damaged_files: Vec<DamagedFile>,
    _lock: Option<File>,
}

/// A file that is corrupt, truncated or missing.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct DamagedFile {
    /// Its path below the store's directory.
    pub path: PathBuf,
    /// What is wrong with it.
    pub reason: String,
}

/// The extent of a group's stored log, as indexes.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct LogBounds {
    /// The first entry that is not purged.
    pub first: u64,
    /// The index behind the last entry.
    pub end: u64,
    /// The last entry that the server recorded as committed. It may have known of later ones.
    pub committed: Option<u64>,
}

/// The condition of the block that holds a message.
#[derive(Debug)]
pub struct BlockCheck {
    /// The last sequence in the block. The message's own if it is in no known block.
    pub last: Seq,
    /// Why the block cannot be read as a whole.
    pub fault: Option<Error>,
    /// The file with the fault, below the store's directory, if it is known.
    pub file: Option<PathBuf>,
    /// Whether [`MessageStore::record`] may succeed for some of its messages.
    pub has_readable_parts: bool,
}

impl ReadOnlyStore {
    /// Opens whatever is readable of the store in `dir`. Refuses a directory that holds none, one that a server is using, one
    /// of a newer release, and an encrypted one without its key. Checks all table files: `progress` receives the bytes done, and
    /// their total.
    pub fn open(
        dir: &Path,
        encryption: Option<&Encryption>,
        progress: &mut dyn FnMut(u64, u64),
    ) -> Result<Self, Error> {
        Self::read(dir, encryption, Some(progress))
    }

    /// Like [`Self::open`], for a few rows: it neither checks the table files nor locks the directory. If a server is running
    /// on it, a read may fail, or miss the latest writes.
    pub fn peek(dir: &Path, encryption: Option<&Encryption>) -> Result<Self, Error> {
        Self::read(dir, encryption, None)
    }

    fn read(
        dir: &Path,
        encryption: Option<&Encryption>,
        progress: Option<&mut dyn FnMut(u64, u64)>,
    ) -> Result<Self, Error> {
        rocks::check_library(dir)?;
        check_is_store(dir)?;
        let lock = if progress.is_some() { lock_shared(dir)? } else { None };
        let mut damaged_files = Vec::new();
        match version::check_file(dir) {
            // The database has the version too.
            Err(Error::Open { .. }) => {
                damaged_files
                    .push(DamagedFile { path: "format".into(), reason: "the file is corrupt".into() });
            }
            checked => checked?,
        }
        if conversion::committed(dir).is_some() {
            let reason = "its encryption was interrupted; start the server once to finish it".into();
            return Err(Error::Open { dir: dir.to_path_buf(), reason });
        }
        let key = StoreKey::unlock(dir, encryption)?;
        let options = Options { read_cache_bytes: READ_CACHE_BYTES, ..Options::default() };
        let (engine, found) = rocks::open_best_effort(dir, &options, progress)?;
        damaged_files.extend(found.into_iter().map(|file| DamagedFile {
            path: file.path.strip_prefix(dir).unwrap_or(&file.path).to_path_buf(),
            reason: format!("the file {}", file.reason),
        }));
        let segments = std::fs::read_dir(dir.join(VALUES_DIR)).into_iter().flatten().flatten();
        damaged_files.extend(segments.filter(|file| has_corrupt_header(&file.path())).map(|file| {
            DamagedFile {
                path: Path::new(VALUES_DIR).join(file.file_name()),
                reason: "the file's header is corrupt; no message depends on it".into(),
            }
        }));
        marker::check(dir, &engine, key.as_ref())?;
        let (mut engine, memory): (Arc<dyn Engine>, _) = (Arc::new(engine), Arc::default());
        if let Some(key) = key {
            engine = key.wrap_engine(engine, &memory);
        }
        // The in-memory disk only selects the inline writer, which needs no thread.
        let storage = Storage::start(engine, &options, memory, None, Some(MemoryDisk::new()))?;
        let groups = stored_groups(&storage)?;
        let lost = storage.lost_groups()?.into_iter().collect();
        Ok(Self { storage, dir: dir.to_path_buf(), groups, lost, damaged_files, _lock: lock })
    }

    /// The store's directory.
    #[must_use]
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// The store, for its node rows, checkpoints and messages.
    #[must_use]
    pub fn storage(&self) -> &Arc<Storage> {
        &self.storage
    }

    /// The format version.
    #[must_use]
    pub fn format(&self) -> u32 {
        self.storage.format()
    }

    /// The groups that have anything stored.
    #[must_use]
    pub fn groups(&self) -> &BTreeSet<GroupId> {
        &self.groups
    }

    /// Whether a damaged file, now or while the server ran, may have held rows of this group.
    #[must_use]
    pub fn may_lack_rows(&self, group: GroupId) -> bool {
        self.lost.contains(&group)
    }

    /// The damage that opening the store revealed.
    #[must_use]
    pub fn damaged_files(&self) -> &[DamagedFile] {
        &self.damaged_files
    }

    /// The size of RocksDB's files.
    #[must_use]
    pub fn database_bytes(&self) -> u64 {
        bytes_in(&self.dir.join(DATABASE_DIR))
    }

    /// The size of the value log.
    #[must_use]
    pub fn value_log_bytes(&self) -> u64 {
        bytes_in(&self.dir.join(VALUES_DIR))
    }

    /// The stores that the server has set aside in this one's directory.
    #[must_use]
    pub fn set_aside(&self) -> Vec<PathBuf> {
        let entries = std::fs::read_dir(self.dir.join(SET_ASIDE_DIR)).into_iter().flatten().flatten();
        let mut stores: Vec<PathBuf> =
            entries.map(|entry| entry.path()).filter(|path| check_is_store(path).is_ok()).collect();
        stores.sort();
        stores
    }

    /// Where a group's log begins and ends.
    pub fn log_bounds(&self, group: GroupId) -> Result<LogBounds, Error> {
        let engine = self.storage.engine();
        let log = Group::load(engine, group)?.log.into_inner();
        let first = log.first_index();
        let rows = KeyRange { from: keys::entry(group, first), to: keys::group_range(group).to };
        let mut rows = engine.scan(Table::Entries, &rows, Scan::Backward);
        let last = rows.next()?.and_then(|(key, _)| keys::trailing_number(key));
        let end = last.map_or(first, |last| last + 1);
        Ok(LogBounds { first, end, committed: log.known_committed().map(|id| id.index) })
    }

    /// Reads one entry of a group's log.
    pub fn log_entry(&self, group: GroupId, index: u64) -> Result<LogEntry, Error> {
        let engine = self.storage.engine();
        let row = engine.read(Table::Entries, &keys::entry(group, index))?;
        let row = row.ok_or(Error::MissingEntry { group, index })?;
        let row = EntryRow::decode(group, index, &row)?;
        if row.kind != kind::BLOCK {
            return Ok(row.inline());
        }
        let block = engine.read(Table::Blocks, &self.block_key(group, index)?)?;
        let payload = block.ok_or_else(|| {
            Error::corruption(group, Table::Blocks, format!("block {index}"), "it is missing")
        })?;
        row.check_block(group, &payload)?;
        Ok(LogEntry { id: row.id, kind: row.kind, payload })
    }

    /// The last sequence that a stream's block index has seen.
    #[must_use]
    pub fn last_indexed(&self, messages: &MessageStore) -> Seq {
        Seq(messages.index.read().meta.last_seq)
    }

    /// Reads the whole block that holds a message.
    #[must_use]
    pub fn check_block(&self, messages: &MessageStore, seq: Seq) -> BlockCheck {
        let engine = self.storage.engine();
        let (row, space) = {
            let index = messages.index.read();
            (index.containing(engine, seq.0), index.space)
        };
        let row = match row {
            Ok(Some(row)) => row,
            // It was relocated out of its block, or does not exist.
            Ok(None) => return BlockCheck { last: seq, fault: None, file: None, has_readable_parts: true },
            Err(error) => {
                let file = self.file_of_error(&error);
                return BlockCheck { last: seq, fault: Some(error), file, has_readable_parts: false };
            }
        };
        let fault = match messages.block(space, &row) {
            Ok(Some(_)) => None,
            Ok(None) => Some(messages.missing_block_error(Some(&row))),
            Err(error) => Some(error),
        };
        let is_stored =
            || matches!(engine.open_value(Table::Blocks, &space.numbered(row.log_index)), Ok(Some(_)));
        BlockCheck {
            last: Seq(row.last_seq()),
            file: fault.as_ref().and_then(|fault| self.file_of_block(space.group, row.log_index, fault)),
            has_readable_parts: fault.is_none() || is_stored(),
            fault,
        }
    }

    /// The file that is to blame for `error`, which reading the log entry or block at `index` returned.
    #[must_use]
    pub fn file_of_block(&self, group: GroupId, index: u64, error: &Error) -> Option<PathBuf> {
        self.file_of_error(error).or_else(|| {
            let key = self.block_key(group, index).ok()?;
            let is_of_block = matches!(error, Error::Corruption { table: Table::Blocks, .. });
            match self.storage.engine().open_value(Table::Blocks, &key) {
                Ok(Some(Value::InSegment(_, place) | Value::Encrypted(_, place, _))) if is_of_block => {
                    Some(self.segment_file(place.segment))
                }
                _ => None,
            }
        })
    }

    /// The table file or value segment that an error names. RocksDB names files only in the text of its errors.
    #[must_use]
    pub fn file_of_error(&self, error: &Error) -> Option<PathBuf> {
        let text = error.to_string();
        let is_digit = |char: char| char.is_ascii_digit();
        if let Some((before, _)) = text.rsplit_once(".sst") {
            let number = &before[before.trim_end_matches(is_digit).len()..];
            return Some(Path::new(DATABASE_DIR).join(format!("{number}.sst")));
        }
        let (_, after) = text.split_once("value segment ")?;
        Some(self.segment_file(after.split(|char| !is_digit(char)).next()?.parse().ok()?))
    }

    fn segment_file(&self, number: u64) -> PathBuf {
        let path = |extension: &str| Path::new(VALUES_DIR).join(format!("{number:020}.{extension}"));
        if self.dir.join(path("volatile")).exists() { path("volatile") } else { path("values") }
    }

    fn block_key(&self, group: GroupId, index: u64) -> Result<Vec<u8>, Error> {
        Ok(Group::load(self.storage.engine(), group)?.space().numbered(index))
    }
}

/// The groups with a row in `hard_state`, and those that have lost theirs but still have a checkpoint.
fn stored_groups(storage: &Storage) -> Result<BTreeSet<GroupId>, Error> {
    let mut groups: BTreeSet<GroupId> = storage.groups()?.into_iter().collect();
    let mut rest = KeyRange::all();
    loop {
        let mut rows = storage.engine().scan(Table::State, &rest, Scan::Forward);
        let Ok(Some((key, _))) = rows.next() else { return Ok(groups) };
        let Some(group) = keys::leading_number(key).map(GroupId) else { return Ok(groups) };
        groups.insert(group);
        rest.from = keys::group_range(group).to;
    }
}

/// Whether `dir` holds a store, even a damaged one.
#[must_use]
pub fn is_store(dir: &Path) -> bool {
    // A damaged store may lack any one of these, and other programs also have a directory `db`.
    let has = |name: &str| dir.join(name).exists();
    has(LOCK_FILE) || [DATABASE_DIR, VALUES_DIR, "synced"].into_iter().filter(|name| has(name)).count() >= 2
}

/// Whether a server is running on the store in `dir`.
#[must_use]
pub fn is_in_use(dir: &Path) -> bool {
    File::open(dir.join(LOCK_FILE))
        .is_ok_and(|file| matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock)))
}

fn check_is_store(dir: &Path) -> Result<(), Error> {
    let refused = |reason: String| Err(Error::Open { dir: dir.to_path_buf(), reason });
    if let Err(error) = std::fs::read_dir(dir) {
        return refused(error.to_string());
    }
    if is_store(dir) {
        Ok(())
    } else if streams_of_nats_server(dir) > 0 {
        refused("it is a store of nats-server, which Levee does not read".into())
    } else {
        refused("it is not a Levee store; name the server's `store_dir`".into())
    }
}

/// Takes the directory's lock together with other readers. Needs no write permission.
fn lock_shared(dir: &Path) -> Result<Option<File>, Error> {
    let unusable = |error: io::Error| Error::Open { dir: dir.to_path_buf(), reason: error.to_string() };
    let file = match File::open(dir.join(LOCK_FILE)) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(unusable(error)),
    };
    match file.try_lock_shared() {
        Ok(()) => Ok(Some(file)),
        Err(TryLockError::WouldBlock) => {
            let mut holder = String::new();
            let _ = file.take(200).read_to_string(&mut holder);
            let reason = format!("a server is running on it ({}); stop that server first", holder.trim());
            Err(Error::Open { dir: dir.to_path_buf(), reason })
        }
        Err(TryLockError::Error(error)) => Err(unusable(error)),
    }
}

fn bytes_in(dir: &Path) -> u64 {
    let files = std::fs::read_dir(dir).into_iter().flatten().flatten();
    files.filter_map(|file| file.metadata().ok()).map(|metadata| metadata.len()).sum()
}
