//! Reads a MANIFEST through RocksDB, and writes the few edits to one that RocksDB has no call for.
//!
//! The encoding is that of RocksDB's `db/version_edit.cc` and `db/log_format.h`, which it keeps for
//! compatibility. `storage/tests/storage/salvage.rs` pins it.
//!
//! ```text
//! record := masked crc32c u32 | length u16 | type u8 | a fragment of an edit, within a block of 32 KiB
//! edit   := (tag varint | fields) *
//! ```

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use prost::encoding::encode_varint;
use rocksdb::{LiveFile, properties};

use super::super::database::Database;
use super::super::setup::lenient_options;
use super::super::wal::{self, BLOCK_BYTES, Manifest};
use crate::error::Error;
use crate::options::Options;

pub(super) const CURRENT: &str = "CURRENT";
/// The name of the table file in a database that `create_for_table` made.
pub(super) const ONLY_TABLE: &str = "000002.sst";

const HEADER_BYTES: usize = 7;
/// The record types of a recycled write-ahead log, which no intact MANIFEST has.
const RECYCLED_TYPES: [u8; 6] = [5, 6, 7, 8, 11, 131];
/// Above the sequence number of any row, and within RocksDB's 56 bits.
const SEQUENCE_MAX: u64 = 1 << 55;

const COMPARATOR: u64 = 1;
const LOG_NUMBER: u64 = 2;
const NEXT_FILE_NUMBER: u64 = 3;
const LAST_SEQUENCE: u64 = 4;
const DELETED_FILE: u64 = 6;
const NEW_FILE: u64 = 100;
const COLUMN_FAMILY: u64 = 200;

/// Reads what the MANIFEST says of the write-ahead log, and the names of the table files that it lists.
pub(in crate::engine::rocks) fn read(
    database: &Path,
    options: &Options,
) -> Result<(Manifest, BTreeSet<String>), Error> {
    let mut how = lenient_options();
    // A directory without logs, so that none is replayed.
    how.set_wal_dir(database.join(".."));
    let db = Database::open_read_only(database, &how, options)?;
    let first_log = db.property_int_value(properties::MIN_LOG_NUMBER_TO_KEEP)?;
    let first_log = first_log.expect("every RocksDB instance has this property");
    Ok((Manifest { first_log, last_sequence: db.latest_sequence_number() }, table_names(&db)?))
}

/// Refuses a MANIFEST in which corruption has given a record a recycled type. RocksDB 11.8 would read that record again and
/// again, and never return. It reports all other damage itself, an unreadable file included.
pub(in crate::engine::rocks) fn check_record_types(database: &Path) -> Result<(), Error> {
    let bytes = path(database).and_then(fs::read).unwrap_or_default();
    if bytes.chunks(BLOCK_BYTES).any(reaches_recycled_type) {
        return Err(Error::Engine("Corruption: a record of the MANIFEST has an invalid type".into()));
    }
    Ok(())
}

/// Like RocksDB, it ignores the rest of a block after a record that is cut short or fails its checksum.
fn reaches_recycled_type(mut block: &[u8]) -> bool {
    while let Some(&[checksum @ .., low, high, kind]) = block.first_chunk::<HEADER_BYTES>() {
        if RECYCLED_TYPES.contains(&kind) {
            return true;
        }
        let end = HEADER_BYTES + usize::from(u16::from_le_bytes([low, high]));
        if block.get(HEADER_BYTES - 1..end).map(wal::masked_checksum) != Some(u32::from_le_bytes(checksum)) {
            break;
        }
        block = &block[end..];
    }
    false
}

pub(super) fn table_names(db: &Database) -> Result<BTreeSet<String>, Error> {
    Ok(db.live_files()?.iter().map(|file| table_name(file).to_owned()).collect())
}

pub(super) fn table_name(file: &LiveFile) -> &str {
    file.name.trim_start_matches('/')
}

/// The MANIFEST that the file `CURRENT` names.
pub(super) fn path(database: &Path) -> io::Result<PathBuf> {
    Ok(database.join(fs::read_to_string(database.join(CURRENT))?.trim_end()))
}

/// Removes a table file from a closed database. `family` is the id of its column family.
pub(super) fn remove_table(database: &Path, family: u64, file: &LiveFile) -> io::Result<()> {
    let number = table_name(file).trim_end_matches(".sst").parse().map_err(io::Error::other)?;
    let level = u64::try_from(file.level).map_err(io::Error::other)?;
    append(&path(database)?, &numbers(&[DELETED_FILE, level, number, COLUMN_FAMILY, family]))
}

/// Makes a closed, empty database continue after the given sequence number.
pub(super) fn continue_after(database: &Path, sequence: u64) -> io::Result<()> {
    append(&path(database)?, &numbers(&[LAST_SEQUENCE, sequence]))
}

/// Makes an empty directory a database that consists of `file` alone, under the name [`ONLY_TABLE`].
pub(super) fn create_for_table(database: &Path, file: &LiveFile) -> io::Result<()> {
    let mut edit = numbers(&[COMPARATOR]);
    put_bytes(&mut edit, b"leveldb.BytewiseComparator");
    edit.extend(numbers(&[LOG_NUMBER, 0, NEXT_FILE_NUMBER, 3, LAST_SEQUENCE, SEQUENCE_MAX]));
    // Level 0 and file number 2.
    edit.extend(numbers(&[NEW_FILE, 0, 2, file.size as u64]));
    for (key, sequence) in [(&file.start_key, SEQUENCE_MAX), (&file.end_key, 0)] {
        // An internal key ends in its sequence number and its type, here that of a put.
        put_bytes(
            &mut edit,
            &[key.as_deref().unwrap_or_default(), &(sequence << 8 | 1).to_le_bytes()].concat(),
        );
    }
    edit.extend(numbers(&[0, SEQUENCE_MAX]));
    fs::write(database.join("MANIFEST-000001"), records(0, &edit))?;
    fs::write(database.join(CURRENT), "MANIFEST-000001\n")
}

fn numbers(numbers: &[u64]) -> Vec<u8> {
    let mut bytes = Vec::new();
    numbers.iter().for_each(|number| encode_varint(*number, &mut bytes));
    bytes
}

fn put_bytes(edit: &mut Vec<u8>, bytes: &[u8]) {
    encode_varint(bytes.len() as u64, edit);
    edit.extend_from_slice(bytes);
}

fn append(manifest: &Path, edit: &[u8]) -> io::Result<()> {
    let mut file = File::options().append(true).open(manifest)?;
    let offset = (file.metadata()?.len() % BLOCK_BYTES as u64) as usize;
    file.write_all(&records(offset, edit))?;
    file.sync_all()
}

/// Frames an edit that starts at `offset` within a block.
fn records(offset: usize, mut edit: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::new();
    let mut is_first = true;
    while !edit.is_empty() {
        let left = BLOCK_BYTES - (offset + bytes.len()) % BLOCK_BYTES;
        let Some(room) = left.checked_sub(HEADER_BYTES) else {
            bytes.resize(bytes.len() + left, 0);
            continue;
        };
        let (fragment, rest) = edit.split_at(edit.len().min(room));
        let kind: u8 = match (is_first, rest.is_empty()) {
            (true, true) => 1,
            (true, false) => 2,
            (false, false) => 3,
            (false, true) => 4,
        };
        bytes.extend(wal::masked_checksum(&[&[kind], fragment].concat()).to_le_bytes());
        bytes.extend((fragment.len() as u16).to_le_bytes());
        bytes.push(kind);
        bytes.extend_from_slice(fragment);
        (edit, is_first) = (rest, false);
    }
    bytes
}
