//! Opens the database at the start, after salvaging it or setting the store aside if it is damaged.

use std::path::Path;

use levee_protocol::ids::GroupId;

use super::super::DATABASE_DIR;
use super::super::database::Database;
use super::super::setup::lenient_options;
use super::replacement::{self, Base, Links};
use super::{directories, io_error, is_corruption, log_progress, report, set_aside, tables};
use crate::error::Error;
use crate::options::Options;
use crate::write::space::now;

/// The damage that the verification of a store has found.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) enum Damage {
    /// A table file is corrupt or missing.
    Tables,
    /// The store cannot be opened or has lost synced writes, for this reason.
    Store(String),
}

/// Deals with the damage of a locked store, so that it can be opened.
pub(crate) fn mend(dir: &Path, damage: Damage, options: &Options) -> Result<(), Error> {
    let mended = match damage {
        Damage::Tables => salvage(dir, options),
        Damage::Store(cause) => replace(dir, &cause, options),
    };
    mended.map_err(|error| cannot_open(dir, error))
}

/// Opens or creates the database of a locked and verified store.
pub(in crate::engine::rocks) fn open(dir: &Path, options: &Options) -> Result<Database, Error> {
    let open = || {
        directories::settle(dir).map_err(io_error)?;
        let database = dir.join(DATABASE_DIR);
        std::fs::create_dir_all(&database).map_err(|error| Error::Engine(error.to_string()))?;
        Database::open(&database, options)
    };
    let opened = match open() {
        // The verification does not read every file.
        Err(error) if is_corruption(&error) => salvage(dir, options).and_then(|()| open()),
        opened => opened,
    };
    set_aside::report(dir);
    opened.map_err(|error| cannot_open(dir, error))
}

fn salvage(dir: &Path, options: &Options) -> Result<(), Error> {
    match salvage_tables(dir, options) {
        Err(error) if is_corruption(&error) => replace(dir, &error.to_string(), options),
        salvaged => salvaged,
    }
}

fn salvage_tables(dir: &Path, options: &Options) -> Result<(), Error> {
    let started = now();
    let database = directories::current(dir).map_err(io_error)?;
    let source = Database::open_read_only(&database, &lenient_options(), options)?;
    let damaged = tables::find_damaged(&source, dir, &mut log_progress())?;
    let partial = directories::partial(dir);
    let built = replacement::build(&source, dir, &damaged, Base::Files, &partial, Links::Hard, options);
    let usable = built.and_then(|built| {
        if built.lost.contains(&GroupId::META) && !options.has_peers {
            let files: Vec<String> = damaged.iter().map(|table| table.file.to_string()).collect();
            return Err(only_copy(dir, &format!("the list of streams has lost rows: {}", files.join(", "))));
        }
        Ok(built)
    });
    let built = usable.inspect_err(|_| drop(directories::remove(&partial)))?;
    built.commit(&source, dir, &damaged)?;
    report(&damaged, &built.lost, started);
    Ok(())
}

fn replace(dir: &Path, cause: &str, options: &Options) -> Result<(), Error> {
    check_replaceable(dir, cause, options)?;
    set_aside::replace_store(dir, cause, options)
}

/// Refuses to set a store aside if no peer could refill its replacement, or if too many are kept already.
pub(in crate::engine::rocks) fn check_replaceable(
    dir: &Path,
    cause: &str,
    options: &Options,
) -> Result<(), Error> {
    if !options.has_peers {
        return Err(only_copy(dir, cause));
    }
    set_aside::check_room(dir, cause)
}

/// The refusal of a damaged store that no peer can rebuild.
pub(crate) fn only_copy(dir: &Path, cause: &str) -> Error {
    let reason = format!(
        "{cause}. This server has no peers to rebuild from, so it leaves the store unchanged. Restore the directory \
         from a backup; or save what is readable with `levee store export`, start on an empty directory, and load \
         the archives with `nats backup restore stream`"
    );
    Error::Open { dir: dir.to_path_buf(), reason }
}

pub(in crate::engine::rocks) fn cannot_open(dir: &Path, error: Error) -> Error {
    match error {
        Error::Engine(reason) => Error::Open { dir: dir.to_path_buf(), reason },
        error => error,
    }
}
