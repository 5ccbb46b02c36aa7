//! The node row that marks a database as encrypted, and identifies its data key.
//!
//! With the wrong data key, or none, every row would look corrupt, and repairs would discard the store. So the key
//! files alone never decide how a database is read.

use std::path::Path;

use super::key_file::{self, FILES};
use super::rows::is_encrypted;
use super::{StoreKey, refused};
use crate::checksummed::append_checksum;
use crate::engine::keys::{KeyRange, Table};
use crate::engine::{Durability, Engine, Scan, WriteSet};
use crate::error::Error;
use crate::version::{self, FORMAT_ENCRYPTED};

const ROW_KEY: &[u8] = b"\0encryption";

/// Refuses a database that is marked with another key than `key`. Returns whether it is marked.
pub(crate) fn check(dir: &Path, engine: &dyn Engine, key: Option<&StoreKey>) -> Result<bool, Error> {
    match (engine.read(Table::Node, ROW_KEY)?, key) {
        (None, _) => Ok(false),
        (Some(_), None) => {
            Err(key_file::unusable(dir, &format!("`{}` and `{}` are missing", FILES[0], FILES[1])))
        }
        (Some(marker), Some(key)) if marker == append_checksum(key.id()) => Ok(true),
        (Some(_), Some(_)) => {
            Err(key_file::unusable(dir, &format!("`{}` belongs to another store", FILES[0])))
        }
    }
}

/// Like `check`, and marks a database that has a key and no data yet.
pub(crate) fn establish(dir: &Path, engine: &dyn Engine, key: Option<&StoreKey>) -> Result<(), Error> {
    let is_marked = check(dir, engine, key)?;
    let Some(key) = key.filter(|_| !is_marked) else { return Ok(()) };
    for table in Table::ALL.into_iter().filter(|table| is_encrypted(*table)) {
        if engine.scan(table, &KeyRange::all(), Scan::Forward).next()?.is_some() {
            let [file, copy] = FILES;
            let reason = format!(
                "its database is not encrypted, so the files `{file}` and `{copy}` belong to another store; move them away"
            );
            return Err(refused(dir, reason));
        }
    }
    write(engine, key)
}

/// Marks a database durably, and raises its format so that releases without encryption refuse it.
pub(super) fn write(engine: &dyn Engine, key: &StoreKey) -> Result<(), Error> {
    let mut set = WriteSet::default();
    set.put(Table::Node, ROW_KEY, append_checksum(key.id()));
    version::raise_in(&mut set, engine, FORMAT_ENCRYPTED)?;
    engine.write(set, Durability::Synced)
}
