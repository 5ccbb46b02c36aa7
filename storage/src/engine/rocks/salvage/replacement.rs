//! Builds a database that lacks the damaged files, and decides which groups lost rows.
//!
//! The replacement starts as links to the intact files. In the key range of a damaged file it then misses rows,
//! and shows old rows that the file had overwritten or deleted. So that range is copied from the damaged
//! database, group by group. A group is lost exactly if RocksDB cannot read a range that the group still uses.

use std::collections::BTreeSet;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use levee_protocol::ids::GroupId;
use rocksdb::{DB, properties};

use super::super::database::Database;
use super::super::redundant::RaftState;
use super::super::setup::{families, read_only_options};
use super::super::{POINTERS, VALUES_DIR, wal};
use super::readable::{FamilyCopy, write_unlogged};
use super::tables::DamagedTable;
use super::{directories, io_error, is_corruption, manifest, set_aside};
use crate::engine::keys::{self, HardItem, KeyRange, Keyspace, Table};
use crate::error::Error;
use crate::loss::LostRow;
use crate::options::Options;
use crate::version;
use crate::write::space::now;

pub(super) const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// What a replacement starts from.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Base {
    /// The intact table files, the MANIFEST and the write-ahead log.
    Files,
    /// Nothing, because the MANIFEST or the log is damaged too. All rows are copied.
    Empty,
}

/// How a replacement refers to the intact table files.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Links {
    /// It will outlive the damaged database.
    Hard,
    /// It is temporary, and may be on another file system.
    Symbolic,
}

impl Links {
    pub(super) fn create(self, file: &Path, dir: &Path) -> io::Result<()> {
        let link = dir.join(file.file_name().unwrap_or_default());
        match self {
            Self::Hard => match fs::hard_link(file, &link) {
                // Not every file system has hard links.
                Err(_) if !link.exists() => copy_into(file, dir),
                linked => linked,
            },
            Self::Symbolic => symlink(std::path::absolute(file)?, link),
        }
    }
}

/// A complete replacement, closed and on stable storage.
pub(super) struct Replacement {
    /// The groups that lost rows in this salvage.
    pub(super) lost: BTreeSet<GroupId>,
    base: Base,
}

/// Builds the replacement of `source`, whose files must not change, at `path`. `dir` is the store's directory.
pub(super) fn build(
    source: &Database,
    dir: &Path,
    damaged: &[DamagedTable],
    base: Base,
    path: &Path,
    links: Links,
    options: &Options,
) -> Result<Replacement, Error> {
    let mut state = RaftState::read(source)?;
    let linked = match base {
        Base::Files => open_linked(source, damaged, path, links, options)?,
        Base::Empty => None,
    };
    let (target, base) = match linked {
        Some(target) => (target, Base::Files),
        None => (open_empty(path, source.latest_sequence_number(), options)?, Base::Empty),
    };
    let (mut logged, mut bytes) = (now(), 0);
    let mut progress = |copied| {
        bytes += copied;
        if logged.elapsed() >= PROGRESS_INTERVAL {
            logged = now();
            tracing::info!(bytes, "copying the readable rows");
        }
    };
    let mut lost = BTreeSet::new();
    let tables = Table::ALL.into_iter().filter(|table| !matches!(table, Table::HardState | Table::Node));
    for (family, table) in tables.map(|table| (table.name(), table)).chain([(POINTERS, Table::Blocks)]) {
        let files: Vec<_> = damaged.iter().filter(|file| file.table.column_family_name == family).collect();
        let ranges = match base {
            Base::Files => merged(files.iter().map(|file| file.range()).collect()),
            Base::Empty => vec![KeyRange::all()],
        };
        let mut copy = FamilyCopy::new(source, &target, family, &mut progress);
        let mut incomplete = BTreeSet::new();
        for range in ranges {
            incomplete.extend(copy_groups(&mut copy, &state, table, &range)?);
        }
        let held_segments = if family == POINTERS { next_segment(dir).map_err(io_error)? } else { 0 };
        let cause =
            files.first().map_or_else(|| "a table file is corrupt".into(), |first| first.file.to_string());
        for group in incomplete {
            let new = || LostRow { is_exact: state.is_complete, held_segments, cause: cause.clone() };
            let row = state.lost(group).unwrap_or_else(new);
            state.set_lost(group, &LostRow { held_segments: held_segments.max(row.held_segments), ..row });
            lost.insert(group);
        }
    }
    if !lost.is_empty() {
        raise_format(&mut state);
    }
    finish(target, &state)?;
    Ok(Replacement { lost, base })
}

impl Replacement {
    /// Makes the replacement in `db.partial` the store's database, and returns its path.
    pub(super) fn commit(
        &self,
        old: &Database,
        dir: &Path,
        damaged: &[DamagedTable],
    ) -> Result<PathBuf, Error> {
        for table in damaged {
            tracing::error!(table = table.table.column_family_name, "the store's file {}", table.file);
        }
        if !self.lost.is_empty() {
            let unused: Vec<PathBuf> = match self.base {
                Base::Files => damaged.iter().map(|table| table.file.path.clone()).collect(),
                Base::Empty => manifest::table_names(old)?.iter().map(|name| old.path().join(name)).collect(),
            };
            set_aside::keep_tables(dir, &unused).map_err(io_error)?;
            version::write_file(dir, version::FORMAT_WITH_LOSSES)?;
        }
        directories::switch(dir).map_err(io_error)
    }
}

/// The first release would serve a lost group, so it must refuse the store.
pub(super) fn raise_format(state: &mut RaftState) {
    let stored = state.node_row(version::ROW_KEY).and_then(|row| row.try_into().ok()).map(u32::from_le_bytes);
    let format = stored.unwrap_or(0).max(version::FORMAT_WITH_LOSSES);
    state.set_node_row(version::ROW_KEY, format.to_le_bytes().to_vec());
}

/// Copies what the groups use of `range`, and deletes the rest of it. Returns the groups that lost rows.
fn copy_groups(
    copy: &mut FamilyCopy<'_>,
    state: &RaftState,
    table: Table,
    range: &KeyRange,
) -> Result<Vec<GroupId>, Error> {
    let mut lost = Vec::new();
    let mut done = range.from.clone();
    for group in state.groups() {
        let used = used_range(state, table, group);
        let part = KeyRange { from: used.from.max(range.from.clone()), to: used.to.min(range.to.clone()) };
        if part.from < part.to {
            copy.clear(&done, &part.from)?;
            if !copy.copy(&part)? {
                lost.push(group);
            }
            done = part.to;
        }
    }
    copy.clear(&done, &range.to)?;
    Ok(lost)
}

/// The keys at which a group may have rows: not purged entries, and not earlier generations.
fn used_range(state: &RaftState, table: Table, group: GroupId) -> KeyRange {
    let end = keys::group_range(group).to;
    if table != Table::Entries {
        return KeyRange {
            from: Keyspace { group, generation: state.generation(group) }.range().from,
            to: end,
        };
    }
    let after = |item| keys::entry(group, state.log_id(group, item).map_or(0, |id| id.index + 1));
    KeyRange {
        from: after(HardItem::Purged),
        to: if state.is_complete { after(HardItem::Appended) } else { end },
    }
}

fn merged(mut ranges: Vec<KeyRange>) -> Vec<KeyRange> {
    ranges.sort_by(|a, b| a.from.cmp(&b.from));
    let mut merged: Vec<KeyRange> = Vec::new();
    for range in ranges {
        match merged.last_mut() {
            Some(last) if range.from <= last.to => last.to = range.to.max(std::mem::take(&mut last.to)),
            _ => merged.push(range),
        }
    }
    merged
}

fn next_segment(dir: &Path) -> io::Result<u64> {
    let segments = directories::numbered(&dir.join(VALUES_DIR), |name| Some(name.split_once('.')?.0))?;
    Ok(segments.last().map_or(0, |(number, _)| number + 1))
}

/// Opens the intact files of `source` as a database at `path`. `None` if they do not add up to its state.
fn open_linked(
    source: &Database,
    damaged: &[DamagedTable],
    path: &Path,
    links: Links,
    options: &Options,
) -> Result<Option<Database>, Error> {
    let mut tables = manifest::table_names(source)?;
    tables.retain(|name| damaged.iter().all(|file| manifest::table_name(&file.table) != name));
    let first_log = source.property_int_value(properties::MIN_LOG_NUMBER_TO_KEEP)?.unwrap_or(0);
    // RocksDB lists column families by id, and we never drop one.
    let families = DB::list_cf(&read_only_options(), source.path())?;
    let from = source.path();
    let link = || {
        create_empty(path)?;
        let blobs = directories::numbered(from, |name| name.strip_suffix(".blob"))?.into_iter();
        let mut linked = tables.iter().map(|name| from.join(name)).chain(blobs.map(|(_, file)| file));
        linked.try_for_each(|file| links.create(&file, path))?;
        let logs = wal::live_logs(from, first_log)?.into_iter().map(|(_, file)| file);
        let mut copied = logs.chain([from.join(manifest::CURRENT), manifest::path(from)?]);
        copied.try_for_each(|file| copy_into(&file, path))?;
        damaged.iter().try_for_each(|DamagedTable { table, .. }| {
            let family = families.iter().position(|name| *name == table.column_family_name);
            manifest::remove_table(path, family.unwrap_or(0) as u64, table)
        })
    };
    link().map_err(io_error)?;
    match open(path, options) {
        Ok(target) => {
            Ok((target.latest_sequence_number() >= source.latest_sequence_number()).then_some(target))
        }
        Err(error) if is_corruption(&error) => {
            tracing::warn!(%error, "the intact files do not open as a database; copying all rows instead");
            Ok(None)
        }
        Err(error) => Err(error),
    }
}

/// Creates a database whose sequence numbers continue after `sequence`, so that the sync mark stays valid.
pub(super) fn open_empty(path: &Path, sequence: u64, options: &Options) -> Result<Database, Error> {
    create_empty(path).map_err(io_error)?;
    drop(open(path, options)?);
    manifest::continue_after(path, sequence).map_err(io_error)?;
    open(path, options)
}

fn open(path: &Path, options: &Options) -> Result<Database, Error> {
    let mut how = read_only_options();
    how.create_if_missing(true);
    how.create_missing_column_families(true);
    how.set_atomic_flush(true);
    how.set_log_level(rocksdb::LogLevel::Warn);
    Ok(Database::new(DB::open_cf_descriptors(&how, path, families(options))?))
}

/// Writes the small tables, flushes the database and closes it.
pub(super) fn finish(target: Database, state: &RaftState) -> Result<(), Error> {
    write_unlogged(&target, state.batch(&target))?;
    target.flush_all()
}

fn create_empty(path: &Path) -> io::Result<()> {
    directories::remove(path)?;
    fs::create_dir(path)
}

/// Copies the content only: the original may be read-only.
pub(super) fn copy_into(file: &Path, dir: &Path) -> io::Result<()> {
    let mut copy = fs::File::create_new(dir.join(file.file_name().unwrap_or_default()))?;
    io::copy(&mut fs::File::open(file)?, &mut copy)?;
    copy.sync_all()
}
