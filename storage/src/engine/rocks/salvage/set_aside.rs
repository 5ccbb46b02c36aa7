//! Keeps what a store cannot use any more.
//!
//! ```text
//! set-aside/<n>/      a whole store, laid out like any other; only an operator deletes it
//! set-aside/moving/   the store that is being set aside; a start that finds it continues the move
//! set-aside/tables/   the damaged table files of a salvage, until no group is lost
//! ```

use std::path::{Path, PathBuf};
use std::{fs, io};

use levee_protocol::ids::GroupId;

use super::super::database::Database;
use super::super::redundant::RaftState;
use super::super::setup::lenient_options;
use super::super::{DATABASE_DIR, MARK_FILE, RocksEngine, VALUES_DIR, state_file, wal};
use super::directories::{self, sync};
use super::io_error;
use super::replacement::{self, Links};
use crate::engine::sync_mark::SyncMark;
use crate::error::Error;
use crate::loss::{LostRow, REPLACED_ROW, Replaced};
use crate::options::Options;
use crate::{metrics, version};

pub(crate) const DIR: &str = "set-aside";
const MOVING: &str = "set-aside/moving";
const TABLES: &str = "set-aside/tables";
/// The file that says why a store was set aside. It is written once all of the store has moved.
const CAUSE_FILE: &str = "cause";
/// A disk that has ruined this many stores needs an operator.
const STORES_MAX: usize = 3;

/// The cause of a move that a crash interrupted, if there is one.
pub(in crate::engine::rocks) fn interrupted(dir: &Path) -> Option<String> {
    let moving = dir.join(MOVING);
    let cause = fs::read_to_string(moving.join(CAUSE_FILE)).ok().filter(|cause| !cause.is_empty());
    moving.exists().then(|| cause.unwrap_or_else(|| "an earlier start found it damaged".into()))
}

pub(super) fn check_room(dir: &Path, cause: &str) -> Result<(), Error> {
    if stores(dir).map_err(io_error)?.len() < STORES_MAX {
        return Ok(());
    }
    let reason = format!(
        "{cause}. The server would set it aside and rebuild from its peers, but {} already holds {STORES_MAX} damaged \
         stores. Check the disk, and delete or move at least one of them",
        dir.join(DIR).display()
    );
    Err(Error::Open { dir: dir.to_path_buf(), reason })
}

fn stores(dir: &Path) -> io::Result<Vec<(u64, PathBuf)>> {
    directories::numbered(&dir.join(DIR), |name| Some(name))
}

/// Moves the store aside and creates one that has its node rows and knows its groups as lost.
pub(super) fn replace_store(dir: &Path, cause: &str, options: &Options) -> Result<(), Error> {
    let moving = dir.join(MOVING);
    if !moving.join(CAUSE_FILE).exists() {
        move_store(dir, &moving, cause).map_err(io_error)?;
    }
    let number = stores(dir).map_err(io_error)?.last().map_or(1, |(number, _)| number + 1);
    let path = dir.join(DIR).join(number.to_string());
    let (mut state, is_exact) = last_known(&moving, options);
    let earlier = state.node_row(REPLACED_ROW.as_bytes()).and_then(Replaced::decode);
    let replaced = Replaced {
        path: path.clone(),
        cause: cause.to_owned(),
        is_exact: is_exact && earlier.is_none_or(|earlier| earlier.is_exact),
    };
    state.set_node_row(REPLACED_ROW.as_bytes(), replaced.encode());
    let has_meta = state.groups().contains(&GroupId::META);
    for group in state.groups().into_iter().chain((!has_meta).then_some(GroupId::META)) {
        let is_exact = is_exact && state.lost(group).is_none_or(|lost| lost.is_exact);
        let cause = "the store was damaged and has been set aside".to_owned();
        state.set_lost(group, &LostRow { is_exact, held_segments: 0, cause });
    }
    state.is_complete = true;
    replacement::raise_format(&mut state);
    version::write_file(dir, version::FORMAT_WITH_LOSSES)?;
    replacement::finish(replacement::open_empty(&directories::partial(dir), 0, options)?, &state)?;
    let commit = || {
        directories::switch(dir)?;
        // Without a mark, nothing could be known for certain if this store is set aside in turn.
        SyncMark::open(&dir.join(MARK_FILE))?.advance(1)?;
        fs::rename(&moving, &path)?;
        sync(&dir.join(DIR))
    };
    commit().map_err(io_error)?;
    tracing::error!(
        "the store is damaged: {cause}. It was moved to {}, and this server rebuilds its replicas from its peers. \
         Streams without another replica remain only there: get them with `levee store export`",
        path.display()
    );
    Ok(())
}

fn move_store(dir: &Path, moving: &Path, cause: &str) -> io::Result<()> {
    directories::settle(dir)?;
    fs::create_dir_all(moving)?;
    sync(&dir.join(DIR))?;
    sync(dir)?;
    for name in [DATABASE_DIR, VALUES_DIR, MARK_FILE, state_file::FILE, version::FILE, TABLES] {
        let from = dir.join(name);
        match fs::rename(&from, moving.join(from.file_name().unwrap_or_default())) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            moved => moved?,
        }
    }
    sync(dir)?;
    sync(moving)?;
    fs::write(moving.join(CAUSE_FILE), cause)?;
    sync(&moving.join(CAUSE_FILE))?;
    sync(moving)
}

/// The newest Raft state that a damaged store reveals, and whether nothing was written after it.
fn last_known(store: &Path, options: &Options) -> (RaftState, bool) {
    let database = store.join(DATABASE_DIR);
    // The bindings create a missing directory.
    let db = database.exists().then(|| Database::open_read_only(&database, &lenient_options(), options));
    let db = db.and_then(Result::ok);
    let recovered = db.as_ref().map_or(0, |db| db.latest_sequence_number());
    let synced = SyncMark::read(&store.join(MARK_FILE)).ok().filter(|synced| *synced > 0);
    let logged = wal::highest_sequence(&database).ok();
    let newest = synced.zip(logged).map(|(synced, logged)| synced.max(logged).max(recovered));
    match state_file::read(store) {
        Some((sequence, state)) if newest.is_some_and(|newest| sequence >= newest) => (state, true),
        saved => {
            // Both may be behind, and the database may have skipped writes. So take the rows of both.
            let read = db.and_then(|db| RaftState::read(&db).ok()).map(|state| (recovered, state));
            let mut known: Vec<_> = saved.into_iter().chain(read).collect();
            known.sort_by_key(|(sequence, _)| *sequence);
            let rows = known.into_iter().flat_map(|(_, state)| state.rows).collect();
            (RaftState { rows, is_complete: true }, false)
        }
    }
}

/// Keeps table files that hold lost rows, for recovery by hand.
pub(super) fn keep_tables(dir: &Path, files: &[PathBuf]) -> io::Result<()> {
    let tables = dir.join(TABLES);
    // One directory per salvage, because file numbers repeat in a new database.
    let number =
        directories::numbered(&tables, |name| Some(name))?.last().map_or(1, |(number, _)| number + 1);
    let kept = tables.join(number.to_string());
    fs::create_dir_all(&kept)?;
    files.iter().filter(|file| file.exists()).try_for_each(|file| Links::Hard.create(file, &kept))?;
    [kept, tables, dir.join(DIR)].iter().try_for_each(|path| sync(path))
}

/// Deletes the kept table files once no group is lost.
pub(in crate::engine::rocks) fn release_tables(engine: &RocksEngine) {
    let tables = engine.dir.join(TABLES);
    if !engine.db().has_lost() && tables.exists() {
        // A salvage may be adding to them.
        let _no_salvage = engine.writes.read();
        let db = engine.db();
        if !db.has_lost() && !db.is_stopped() {
            let _ = directories::remove(&tables);
        }
    }
}

/// Tells the operator how much space the stores that were set aside take.
pub(super) fn report(dir: &Path) {
    for (_, store) in stores(dir).unwrap_or_default() {
        let bytes = bytes_below(&store);
        tracing::warn!(
            bytes,
            "{} holds a damaged store; delete it when you no longer need it",
            store.display()
        );
    }
    metrics::set_aside(bytes_below(&dir.join(DIR)));
}

pub(crate) fn bytes_below(dir: &Path) -> u64 {
    let bytes = |entry: fs::DirEntry| match entry.metadata() {
        Ok(metadata) if metadata.is_dir() => bytes_below(&entry.path()),
        metadata => metadata.map_or(0, |metadata| metadata.len()),
    };
    fs::read_dir(dir).into_iter().flatten().flatten().map(bytes).sum()
}
