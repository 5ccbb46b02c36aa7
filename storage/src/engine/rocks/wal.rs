//! Reads RocksDB's write-ahead log, to find its tears and its end.
//!
//! Recovery assumes that the store holds a prefix of what was written. RocksDB stops replaying at a corrupt
//! record, but not where a file ends early at a record boundary, is missing, or has a block of zeros: it
//! continues with the next records. A power cut can leave the unsynced end of the log like that, and a
//! damaged disk any part of it.
//!
//! RocksDB's `track_and_verify_wals` cannot be used to detect this with recycled files (broker/design/corruption.md).
//! Instead, this module checks that the sequence numbers of the write batches are consecutive. It reads only
//! the recyclable record format:
//!
//! ```text
//! file   := block of 32 KiB *      block := record *, padded with less than a header
//! record := masked crc32c u32 | length u16 | type u8 | file number u32 | a fragment of a batch
//! batch  := first sequence number u64 | count u32 | operations
//! ```

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use levee_protocol::reader::ByteReader;

pub(super) const BLOCK_BYTES: usize = 32 << 10;
pub(super) const HEADER_BYTES: usize = 11;
/// The checksum covers the header from its type on, and the fragment.
pub(super) const CHECKSUMMED_FROM: usize = 6;
const CHECKSUM_MASK: u32 = 0xa282_ead8;
pub(super) const BATCH_HEADER_BYTES: usize = 12;
pub(super) const FULL: u8 = 5;
pub(super) const FIRST: u8 = 6;
const MIDDLE: u8 = 7;
pub(super) const LAST: u8 = 8;

/// The manifest's view of the write-ahead log.
#[derive(Clone, Copy, Debug)]
pub(super) struct Manifest {
    /// Files with lower numbers are obsolete and only wait to be recycled.
    pub(super) first_log: u64,
    /// At least the last sequence number in table files. It may include writes that are only in the log.
    pub(super) last_sequence: u64,
}

/// The part of the log that can be replayed in order.
#[derive(Debug)]
pub(super) struct Prefix {
    /// The sequence number of the last write before the tear, or before the end.
    pub(super) last_sequence: u64,
    pub(super) tear: Option<Tear>,
}

/// Intact writes that follow missing ones.
#[derive(Debug)]
pub(crate) struct Tear {
    /// The files that hold them, each with the length that it has without them.
    files: Vec<(PathBuf, u64)>,
}

impl Tear {
    /// Removes the writes after the tear, durably. The newest go first, so a crash leaves the same tear to be
    /// found again.
    pub(super) fn truncate(&self) -> io::Result<()> {
        for (path, length) in self.files.iter().rev() {
            let file = File::options().write(true).open(path)?;
            file.set_len(*length)?;
            file.sync_all()?;
        }
        Ok(())
    }
}

/// Reads the log in the database directory up to its first tear. Writes nothing.
pub(super) fn ordered_prefix(database: &Path, manifest: Manifest) -> io::Result<Prefix> {
    let logs = live_logs(database, manifest.first_log)?;
    let mut next = None;
    // RocksDB starts a new file only after writing to the previous one, so the log begins at the start of its
    // first file.
    let mut has_start = None;
    for (position, (number, path)) in logs.iter().enumerate() {
        let batches = batches(path, *number)?;
        let has_start =
            *has_start.get_or_insert_with(|| batches.first().is_some_and(|batch| batch.offset == 0));
        // Recovery markers, padding and the filler of earlier releases have no operations and take no sequence number.
        for batch in batches.iter().filter(|batch| batch.count > 0) {
            let follows = match next {
                Some(next) => batch.sequence == next,
                None => has_start && batch.sequence <= manifest.last_sequence + 1,
            };
            if !follows {
                let later = logs[position + 1..].iter().map(|(_, path)| (path.clone(), 0));
                let files = [(path.clone(), batch.offset)].into_iter().chain(later).collect();
                let before = manifest.last_sequence.min(batch.sequence.saturating_sub(1));
                let last_sequence = next.map_or(before, |next: u64| next - 1);
                return Ok(Prefix { last_sequence, tear: Some(Tear { files }) });
            }
            next = Some(batch.sequence + u64::from(batch.count));
        }
    }
    Ok(Prefix { last_sequence: next.map_or(manifest.last_sequence, |next| next - 1), tear: None })
}

/// The sequence number of the newest write in any log file, whether or not it can be replayed.
pub(super) fn highest_sequence(database: &Path) -> io::Result<u64> {
    let mut highest = 0;
    for (number, path) in if database.exists() { live_logs(database, 0)? } else { Vec::new() } {
        let writes = batches(&path, number)?.into_iter().filter(|batch| batch.count > 0);
        highest = writes.map(|batch| batch.sequence + u64::from(batch.count) - 1).fold(highest, u64::max);
    }
    Ok(highest)
}

/// The files that RocksDB would replay, oldest first.
pub(super) fn live_logs(database: &Path, first_log: u64) -> io::Result<Vec<(u64, PathBuf)>> {
    let mut logs = Vec::new();
    for entry in std::fs::read_dir(database)? {
        let path = entry?.path();
        let name = path.file_name().and_then(|name| name.to_str());
        let number = name.and_then(|name| name.strip_suffix(".log")?.parse::<u64>().ok());
        logs.extend(number.filter(|number| *number >= first_log).map(|number| (number, path)));
    }
    logs.sort();
    Ok(logs)
}

struct Batch {
    offset: u64,
    sequence: u64,
    count: u32,
}

/// The complete batches of a file. After an invalid record, reading resumes at the next block.
fn batches(path: &Path, number: u64) -> io::Result<Vec<Batch>> {
    let mut file = File::open(path)?;
    let mut batches = Vec::new();
    let mut fragments = Fragments::default();
    let mut block = Vec::with_capacity(BLOCK_BYTES);
    for block_offset in (0_u64..).step_by(BLOCK_BYTES) {
        block.clear();
        if file.by_ref().take(BLOCK_BYTES as u64).read_to_end(&mut block)? == 0 {
            break;
        }
        let mut at = 0;
        while at + HEADER_BYTES <= block.len() {
            let Some((kind, fragment)) = record(&block[at..], number) else {
                fragments = Fragments::default();
                break;
            };
            batches.extend(fragments.add(block_offset + at as u64, kind, fragment));
            at += HEADER_BYTES + fragment.len();
        }
    }
    Ok(batches)
}

/// The offset and the first bytes of a batch whose last fragment is still to come.
#[derive(Default)]
struct Fragments(Option<(u64, Vec<u8>)>);

impl Fragments {
    /// Adds the record at `offset`, and returns the batch that it completes.
    fn add(&mut self, offset: u64, kind: u8, fragment: &[u8]) -> Option<Batch> {
        if matches!(kind, FULL | FIRST) {
            self.0 = Some((offset, Vec::with_capacity(BATCH_HEADER_BYTES)));
        }
        if let Some((_, header)) = &mut self.0 {
            header.extend(fragment.iter().take(BATCH_HEADER_BYTES - header.len()));
        }
        let (offset, header) = self.0.take_if(|_| matches!(kind, FULL | LAST))?;
        let mut fields = ByteReader::new(&header);
        Some(Batch { offset, sequence: fields.u64_le()?, count: fields.u32_le()? })
    }
}

/// Reads a file while RocksDB writes it.
pub(super) struct Follower {
    file: File,
    number: u64,
    /// The end of the last record that was read.
    offset: u64,
    /// The sequence number of the last complete write before it.
    sequence: Option<u64>,
    fragments: Fragments,
    block: Vec<u8>,
}

impl Follower {
    pub(super) fn new(file: File, number: u64) -> Self {
        Self {
            file,
            number,
            offset: 0,
            sequence: None,
            fragments: Fragments::default(),
            block: vec![0; BLOCK_BYTES],
        }
    }

    pub(super) fn offset(&self) -> u64 {
        self.offset
    }

    /// Reads the new records, and returns whether the file has the write with this sequence number or a later one.
    pub(super) fn reaches(&mut self, sequence: u64) -> io::Result<bool> {
        loop {
            let room = BLOCK_BYTES - (self.offset % BLOCK_BYTES as u64) as usize;
            let read = self.file.read_at(&mut self.block[..room], self.offset)?;
            let mut at = 0;
            while let Some((kind, fragment)) = record(&self.block[at..read], self.number) {
                let batch = self.fragments.add(self.offset + at as u64, kind, fragment);
                if let Some(Batch { sequence, count: count @ 1.., .. }) = batch {
                    self.sequence = Some(sequence + u64::from(count) - 1);
                }
                at += HEADER_BYTES + fragment.len();
            }
            if room - at >= HEADER_BYTES {
                self.offset += at as u64;
                return Ok(self.sequence >= Some(sequence));
            }
            self.offset += room as u64;
        }
    }
}

/// The length of a blob whose batch makes a record of exactly `record_bytes`, if there is one.
pub(super) fn blob_bytes(record_bytes: usize) -> Option<usize> {
    // A blob has a tag, and its length as a varint.
    match record_bytes.checked_sub(HEADER_BYTES + BATCH_HEADER_BYTES + 1)? {
        0 | 129 => None,
        rest @ 1..=128 => Some(rest - 1),
        rest => Some(rest - 2),
    }
}

/// The type and fragment of the record at the start of `bytes`. `None` if it is corrupt or left from the
/// file's previous use.
fn record(bytes: &[u8], number: u64) -> Option<(u8, &[u8])> {
    let (kind, file, fragment) = record_of_any_file(bytes)?;
    (u64::from(file) == number & u64::from(u32::MAX)).then_some((kind, fragment))
}

/// The type, file number and fragment of the record at the start of `bytes`, unless it is corrupt.
pub(super) fn record_of_any_file(bytes: &[u8]) -> Option<(u8, u32, &[u8])> {
    let mut fields = ByteReader::new(bytes);
    let (masked, length, kind, file) = (fields.u32_le()?, fields.u16_le()?, fields.u8()?, fields.u32_le()?);
    let end = HEADER_BYTES + usize::from(length);
    let is_valid = matches!(kind, FULL | FIRST | MIDDLE | LAST)
        && masked_checksum(bytes.get(CHECKSUMMED_FROM..end)?) == masked;
    is_valid.then(|| (kind, file, &bytes[HEADER_BYTES..end]))
}

/// The checksum of a record in a log or a MANIFEST.
pub(super) fn masked_checksum(bytes: &[u8]) -> u32 {
    crc32c::crc32c(bytes).rotate_right(15).wrapping_add(CHECKSUM_MASK)
}
