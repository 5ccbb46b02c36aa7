//! Overwrites the writes of some groups in RocksDB's write-ahead log files, for secure deletes (broker/design/value-log.md).
//!
//! A byte stays only if it belongs to a complete batch with valid checksums that puts no row of those groups. The records of other
//! batches are filled with zeros and stay valid, so that a later wipe can read past them. [`wal`] describes the format.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;

use levee_protocol::reader::ByteReader;
use rocksdb::properties;
use rustix::fs::{Advice, fadvise};

use super::database::Database;
use super::wal::{self, BATCH_HEADER_BYTES, BLOCK_BYTES, CHECKSUMMED_FROM, FIRST, FULL, HEADER_BYTES, LAST};
use super::{FILLER_BYTES, FILLER_KEY, redundant};
use crate::error::Error;
use crate::gc::group_filter::GroupFilter;

/// A file is synced after this many writes, so that appends queue behind about a MiB at most.
const WRITES_PER_SYNC: u64 = 256;

// The tags of a batch's operations. The first three name no column family.
const DELETE: u8 = 0x0;
const PUT: u8 = 0x1;
const BLOB: u8 = 0x3;
const FAMILY_DELETE: u8 = 0x4;
const FAMILY_PUT: u8 = 0x5;
const FAMILY_DELETE_RANGE: u8 = 0xe;
const DELETE_RANGE: u8 = 0xf;

/// Makes all existing log files obsolete, and overwrites these groups' writes in them.
///
/// The files that wait to be recycled come first, so that the log can continue in one of them. A new file would have to be
/// preallocated, which writes as much as the log itself. So would most of a file that was used briefly, because RocksDB truncates
/// it. Therefore the flush that `compact` may cause also ends the current file, instead of following a flush of our own.
pub(super) fn wipe_logs(
    db: &Database,
    groups: GroupFilter,
    compact: impl FnOnce() -> Result<(), Error>,
) -> Result<(), Error> {
    let retiring = without_recycling(db, || {
        let (first_live, mut live) = (first_live_log(db)?, Vec::new());
        for (number, path) in wal::live_logs(db.path(), 0).map_err(failed)? {
            match open(&path).map_err(failed)? {
                Some(file) if number < first_live => wipe_file(&file, groups).map_err(failed)?,
                file => live.extend(file),
            }
        }
        Ok(live)
    })?;
    compact()?;
    if without_recycling(db, || is_any_live(db, &retiring))? {
        db.flush_all()?;
    }
    without_recycling(db, || {
        // Another flush may have recycled one of them already, with the old writes at its end.
        if is_any_live(db, &retiring)? {
            db.flush_all()?;
            if is_any_live(db, &retiring)? {
                return Err(Error::Engine("a write-ahead log file is in use after a flush".into()));
            }
        }
        retiring.iter().try_for_each(|file| wipe_file(file, groups)).map_err(failed)
    })
}

/// RocksDB recycles no log file while file deletions are disabled.
fn without_recycling<T>(db: &Database, work: impl FnOnce() -> Result<T, Error>) -> Result<T, Error> {
    db.disable_file_deletions()?;
    // This write waits for a switch to a recycled file that has already begun. It also makes the next flush start another file.
    let result = db.put(FILLER_KEY, redundant::COMPLETE).map_err(Error::from).and_then(|()| work());
    db.enable_file_deletions()?;
    result
}

fn first_live_log(db: &Database) -> Result<u64, Error> {
    Ok(db.property_int_value(properties::MIN_LOG_NUMBER_TO_KEEP)?.unwrap_or(0))
}

/// Compares inodes, because a recycled file gets a new name.
fn is_any_live(db: &Database, files: &[File]) -> Result<bool, Error> {
    let mut live = BTreeSet::new();
    for (_, path) in wal::live_logs(db.path(), first_live_log(db)?).map_err(failed)? {
        live.insert(path.metadata().map_err(failed)?.ino());
    }
    for file in files {
        if live.contains(&file.metadata().map_err(failed)?.ino()) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// `None` if RocksDB had already scheduled the file's deletion.
fn open(path: &Path) -> io::Result<Option<File>> {
    let file = match File::options().read(true).write(true).open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        file => file?,
    };
    // Reading ahead would cache the file in large folios, which the kernel writes as a whole.
    let _ = fadvise(&file, 0, None, Advice::Random);
    Ok(Some(file))
}

fn failed(error: io::Error) -> Error {
    Error::Engine(format!("overwriting the write-ahead log: {error}"))
}

/// Durably wipes an obsolete file that has not been read yet. It keeps its length.
fn wipe_file(file: &File, groups: GroupFilter) -> io::Result<()> {
    let (mut writer, mut batch) = (Overwriter { file, writes: 0 }, PendingBatch::default());
    let mut block = Vec::with_capacity(BLOCK_BYTES);
    for block_offset in (0_u64..).step_by(BLOCK_BYTES) {
        block.clear();
        if file.take(BLOCK_BYTES as u64).read_to_end(&mut block)? == 0 {
            break;
        }
        let mut at = 0;
        while let Some((kind, number, fragment)) = wal::record_of_any_file(&block[at..]) {
            let is_start = matches!(kind, FULL | FIRST);
            // The end of a recycled file has fragments from its earlier uses.
            if is_start || batch.file_number != Some(number) {
                batch.blank(&mut writer)?;
                batch.file_number = is_start.then_some(number);
            }
            batch.add(block_offset + at as u64, &block[at..at + HEADER_BYTES], fragment);
            at += HEADER_BYTES + fragment.len();
            if matches!(kind, FULL | LAST) {
                if batch.file_number.is_some() && is_free_of(&batch.bytes, groups) == Some(true) {
                    batch.clear();
                } else {
                    batch.blank(&mut writer)?;
                }
            }
        }
        let rest = &mut block[at..];
        if rest.len() >= HEADER_BYTES {
            batch.blank(&mut writer)?;
        }
        if !is_zero(rest) {
            rest.fill(0);
            writer.write(rest, block_offset + at as u64)?;
        }
    }
    batch.blank(&mut writer)?;
    file.sync_data()
}

/// The records of a batch whose last fragment is still to come.
#[derive(Default)]
struct PendingBatch {
    /// The file number in its records. `None` if its first fragment is missing.
    file_number: Option<u32>,
    /// The offset, the header and the fragment's length of each record.
    records: Vec<(u64, [u8; HEADER_BYTES], usize)>,
    bytes: Vec<u8>,
}

impl PendingBatch {
    fn add(&mut self, offset: u64, header: &[u8], fragment: &[u8]) {
        self.records.push((offset, std::array::from_fn(|at| header[at]), fragment.len()));
        self.bytes.extend_from_slice(fragment);
    }

    /// Fills the fragments with zeros, unless an earlier wipe has, and forgets them.
    fn blank(&mut self, writer: &mut Overwriter<'_>) -> io::Result<()> {
        if !is_zero(&self.bytes) {
            for (offset, header, length) in &self.records {
                let mut record = header.to_vec();
                record.resize(HEADER_BYTES + length, 0);
                let checksum = wal::masked_checksum(&record[CHECKSUMMED_FROM..]).to_le_bytes();
                record[..checksum.len()].copy_from_slice(&checksum);
                writer.write(&record, *offset)?;
            }
        }
        self.clear();
        Ok(())
    }

    fn clear(&mut self) {
        self.file_number = None;
        self.records.clear();
        self.bytes.clear();
    }
}

/// Uses small writes, so that the file stays as good for recycling as any other.
struct Overwriter<'a> {
    file: &'a File,
    writes: u64,
}

impl Overwriter<'_> {
    fn write(&mut self, bytes: &[u8], offset: u64) -> io::Result<()> {
        for (piece, at) in bytes.chunks(FILLER_BYTES).zip((offset..).step_by(FILLER_BYTES)) {
            self.file.write_all_at(piece, at)?;
            self.writes += 1;
            if self.writes.is_multiple_of(WRITES_PER_SYNC) {
                self.file.sync_data()?;
            }
        }
        Ok(())
    }
}

/// Whether a batch puts no row of these groups. `None` if it has an operation that this store never writes.
fn is_free_of(batch: &[u8], groups: GroupFilter) -> Option<bool> {
    let mut fields = ByteReader::new(batch.get(BATCH_HEADER_BYTES..)?);
    while let Some(tag) = fields.u8() {
        if matches!(tag, FAMILY_DELETE | FAMILY_PUT | FAMILY_DELETE_RANGE) {
            fields.varint()?;
        }
        let key = fields.length_prefixed()?;
        match tag {
            FAMILY_PUT if groups.intersects(GroupFilter::of_key(key)) => return Some(false),
            // The default column family has no messages.
            PUT | FAMILY_PUT | DELETE_RANGE | FAMILY_DELETE_RANGE => {
                fields.length_prefixed()?;
            }
            DELETE | FAMILY_DELETE | BLOB => {}
            _ => return None,
        }
    }
    Some(true)
}

fn is_zero(bytes: &[u8]) -> bool {
    bytes.iter().all(|byte| *byte == 0)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use levee_protocol::ids::GroupId;

    use super::*;
    use crate::engine::keys::{Keyspace, Table};
    use crate::engine::rocks::RocksEngine;
    use crate::engine::{Durability, Engine, WriteSet};
    use crate::options::Options;

    const SIZES: [usize; 4] = [64, 5000, 100_000, 640];

    /// A log file in which the groups 16, 17 and 18 take turns. The values of each consist of a byte of its own.
    fn log_file() -> Vec<u8> {
        let dir = tempfile::tempdir().unwrap();
        let options = Options { prepared_log_bytes: 0, ..Options::default() };
        let engine = RocksEngine::open(dir.path(), &options, &Arc::default()).unwrap();
        for (index, bytes) in (0..).zip(SIZES) {
            for group in 16..=18 {
                let (space, mut set) =
                    (Keyspace { group: GroupId(group), generation: 0 }, WriteSet::default());
                set.delete(Table::Blocks, space.numbered(9));
                set.delete_range(Table::Kept, space.range());
                set.put(Table::Kept, space.numbered(index), vec![mark(group); bytes].into());
                engine.write(set, Durability::Synced).unwrap();
            }
        }
        std::fs::read(wal::live_logs(engine.db().path(), 0).unwrap().pop().unwrap().1).unwrap()
    }

    fn mark(group: u64) -> u8 {
        0xa0 + group as u8
    }

    /// The runs of a group's byte.
    fn count(file: &[u8], group: u64) -> usize {
        file.windows(8).filter(|window| *window == [mark(group); 8]).count()
    }

    fn wiped(bytes: &[u8], group: u64) -> Vec<u8> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), bytes).unwrap();
        wipe_file(&open(file.path()).unwrap().unwrap(), GroupFilter::of(GroupId(group))).unwrap();
        std::fs::read(file.path()).unwrap()
    }

    #[test]
    fn each_wipe_overwrites_only_the_writes_of_its_group() {
        let log = log_file();
        let all = [16, 17, 18].map(|group| count(&log, group));
        assert!(all.iter().all(|count| *count > 100_000));

        let once = wiped(&log, 17);
        let twice = wiped(&once, 16);

        assert_eq!([16, 17, 18].map(|group| count(&once, group)), [all[0], 0, all[2]]);
        assert_eq!([16, 17, 18].map(|group| count(&twice, group)), [0, 0, all[2]]);
        assert!(wiped(&twice, 17) == twice && twice.len() == log.len());
    }

    #[test]
    fn nothing_of_the_group_stays_in_a_file_that_is_cut_off_corrupt_or_partly_overwritten() {
        let log = log_file();

        for at in (0..log.len()).step_by(log.len() / 12) {
            let (mut flipped, mut overwritten) = (log.clone(), log.clone());
            flipped[at] ^= 1;
            overwritten[..at].fill(0);
            for damaged in [&log[..at], &flipped[..], &overwritten[..]] {
                assert_eq!(count(&wiped(damaged, 17), 17), 0, "at {at}");
            }
        }
    }
}
