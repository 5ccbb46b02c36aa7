//! One file of the value log.
//!
//! ```text
//! file := head, padded to 4 KiB | append *      append := (padding, value) *, padded to 4 KiB
//! head := "levee values" | version u8 | number u64 | crc32c u32
//! ```
//!
//! Values are written with direct I/O. The readers of messages read them through the page cache, where the next reader finds
//! them. Scrubs, cleaning and snapshots read large values directly, because filling that cache costs five times as much as the read.
//!
//! Values carry their own checksums, which readers verify. A file is appended to until it is full, and is
//! removed as a whole.
//!
//! A volatile segment holds values whose writes do not wait for the disk (broker/design/value-log.md). It is written
//! and read through the page cache, and reaches the disk by write-back or an explicit sync. A machine crash may lose
//! any unsynced part. Its header is durable from the start, and it is never appended to after a restart.

use std::fs::{File, OpenOptions};
use std::io::{self, IoSlice, IoSliceMut, Seek, SeekFrom, Write};
use std::num::NonZero;
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use levee_protocol::reader::ByteReader;
use parking_lot::Mutex;
use rustix::fs::{Advice, OFlags, fadvise};
use rustix::io::{ReadWriteFlags, preadv2};

use super::buffer::{ALIGNMENT, AlignedBuffer, Layout, read_aligned};
use super::wipe::WindowGroups;
use super::{GroupValue, ValuePointer};
use crate::blocks::buffer_pool::BufferPool;
use crate::checksummed::{append_checksum, strip_checksum};
use crate::disk_waits;

const MAGIC: &[u8; 12] = b"levee values";
const VERSION: u8 = 1;
const HEADER_BYTES: usize = 12 + 1 + 8 + 4;
/// Values of at least this size are read with direct I/O, unless they are likely to be read again.
pub(super) const DIRECT_BYTES_MIN: u32 = 64 << 10;
/// How much of a value is read when a small part of it misses the page cache.
const PREFETCH_BYTES: u64 = 64 << 10;

/// How a file is written, which determines what survives a machine crash.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum WriteMode {
    /// A write is on stable storage when it returns.
    Synced,
    /// A write is on stable storage only after a later sync.
    Volatile,
}

impl WriteMode {
    const ALL: [Self; 2] = [Self::Synced, Self::Volatile];

    const fn extension(self) -> &'static str {
        match self {
            Self::Synced => "values",
            Self::Volatile => "volatile",
        }
    }
}

/// A file to read from.
pub(crate) struct Segment {
    pub(crate) number: u64,
    pub(crate) writes: WriteMode,
    path: PathBuf,
    file: File,
    /// A second handle for direct I/O, opened on first use. `None` if the file system does not support it.
    direct: OnceLock<Option<File>>,
    bytes: AtomicU64,
    /// Where the bytes of a reused file's earlier segment end.
    stale_end: AtomicU64,
    /// The prefix of a volatile file known to be on stable storage. 0 for a file from an earlier process.
    synced: AtomicU64,
    /// Set when the file has lost values. Nothing is appended to it then.
    is_retired: AtomicBool,
    /// Cleared when the file is deleted here, or was found deleted or truncated.
    is_watched: AtomicBool,
    /// The groups that may have bytes in each part of the file.
    pub(super) groups: Mutex<WindowGroups>,
    /// Where the [pending](super::pending) appends begin.
    pub(super) pending: Mutex<Vec<u64>>,
    /// The buffer pool for reads.
    memory: Arc<BufferPool>,
}

impl Segment {
    /// Opens a file that was written before.
    pub(crate) fn open(
        path: &Path,
        number: u64,
        writes: WriteMode,
        memory: &Arc<BufferPool>,
    ) -> io::Result<Self> {
        let file = File::open(path)?;
        let bytes = file.metadata()?.len();
        let mut head = [0; HEADER_BYTES];
        if bytes > 0 {
            match file.read_exact_at(&mut head, 0).ok().and_then(|()| strip_checksum(&head)) {
                Some(fields) => check_header(fields, number)
                    .map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", path.display())))?,
                // No value depends on the header, and each has its own checksum.
                None => tracing::warn!("the header of value log segment {number} is corrupt; ignoring it"),
            }
        }
        let groups = Mutex::new(WindowGroups::unknown(bytes));
        Ok(Self { groups, ..Self::new(path, number, writes, file, bytes, memory) })
    }

    fn new(
        path: &Path,
        number: u64,
        writes: WriteMode,
        file: File,
        bytes: u64,
        memory: &Arc<BufferPool>,
    ) -> Self {
        // The kernel would read ahead into the values of other streams.
        let _ = fadvise(&file, 0, None, Advice::Random);
        let (path, direct, memory) = (path.to_path_buf(), OnceLock::new(), Arc::clone(memory));
        let (bytes, stale_end, synced) = (AtomicU64::new(bytes), AtomicU64::new(0), AtomicU64::new(0));
        let (is_retired, is_watched) = (AtomicBool::new(false), AtomicBool::new(true));
        let groups = Mutex::default();
        Self {
            number,
            writes,
            path,
            file,
            direct,
            bytes,
            stale_end,
            synced,
            is_retired,
            is_watched,
            groups,
            pending: Mutex::default(),
            memory,
        }
    }

    pub(crate) fn retire(&self) {
        self.is_retired.store(true, Ordering::Release);
    }

    pub(crate) fn is_retired(&self) -> bool {
        self.is_retired.load(Ordering::Acquire)
    }

    /// Whether the file has no name any more. It stays readable until the process ends.
    pub(crate) fn is_deleted(&self) -> bool {
        self.file.metadata().is_ok_and(|metadata| metadata.nlink() == 0)
    }

    /// Reports once that the file was deleted or truncated from outside.
    pub(crate) fn check_file(&self) -> io::Result<Option<&'static str>> {
        // Read first, because an append extends the file before it counts the bytes.
        let written = self.bytes();
        let metadata = self.file.metadata()?;
        // A file that is continued after a crash counts as padded.
        let is_truncated = metadata.len().next_multiple_of(ALIGNMENT as u64) < written;
        let fate = if metadata.nlink() == 0 { Some("deleted") } else { is_truncated.then_some("truncated") };
        Ok(fate.filter(|_| self.is_watched.swap(false, Ordering::AcqRel)))
    }

    /// Bytes that were written to it.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Acquire)
    }

    /// The length of the file, which exceeds `bytes` while it has a stale end.
    pub(crate) fn file_bytes(&self) -> u64 {
        self.bytes().max(self.stale_end.load(Ordering::Relaxed))
    }

    /// Whether the pointer is within the file's bounds.
    pub(crate) fn holds(&self, place: ValuePointer) -> bool {
        place.offset >= ALIGNMENT as u64
            && place.offset.checked_add(u64::from(place.len)).is_some_and(|end| end <= self.bytes())
    }

    /// Whether a value is read past the page cache. A direct read of a volatile file would first write back its dirty pages.
    pub(crate) fn is_read_directly(&self, place: ValuePointer) -> bool {
        !place.is_small() && self.writes == WriteMode::Synced
    }

    /// Whether the end of a value is known to be in the page cache.
    pub(crate) fn is_cached(&self, place: ValuePointer) -> bool {
        let last = place.end().saturating_sub(1);
        preadv2(&self.file, &mut [IoSliceMut::new(&mut [0])], last, ReadWriteFlags::NOWAIT).is_ok()
    }

    pub(crate) fn read(&self, place: ValuePointer) -> io::Result<Bytes> {
        self.read_with(place, &|| ())
    }

    /// Reads a part of `value`. A miss also prefetches what the value has around it, so that random reads of single messages
    /// wait for the disk less often.
    pub(crate) fn read_part(&self, value: ValuePointer, part: ValuePointer) -> io::Result<Bytes> {
        let start = part.offset / PREFETCH_BYTES * PREFETCH_BYTES;
        self.read_with(part, &|| {
            self.prefetch(start.max(value.offset)..(start + PREFETCH_BYTES).min(value.end()))
        })
    }

    /// Calls `on_miss` before a read through the page cache that may wait for the disk.
    pub(crate) fn read_with(&self, place: ValuePointer, on_miss: &dyn Fn()) -> io::Result<Bytes> {
        if self.is_read_directly(place)
            && let Some(direct) = self.direct.get_or_init(|| open_direct(&self.path).ok())
        {
            let read = || read_aligned(direct, place.offset, place.len as usize, &self.memory);
            match disk_waits::certain(|| disk_waits::counted(read)) {
                Err(error) if is_refused(&error) => {}
                read => return read,
            }
        }
        self.read_buffered(place, on_miss)
    }

    /// Reads a value of any size through the page cache.
    pub(crate) fn read_buffered(&self, place: ValuePointer, on_miss: &dyn Fn()) -> io::Result<Bytes> {
        self.memory.fill_with(place.len as usize, |value| self.read_cached(value, place.offset, on_miss))
    }

    fn read_cached(&self, value: &mut [u8], offset: u64, on_miss: &dyn Fn()) -> io::Result<()> {
        let wanted = value.len();
        let cached = preadv2(&self.file, &mut [IoSliceMut::new(value)], offset, ReadWriteFlags::NOWAIT);
        let read = || {
            on_miss();
            // The kernel would protect pages that are read twice from eviction.
            let done = cached.unwrap_or(0);
            disk_waits::counted(|| self.file.read_exact_at(&mut value[done..], offset + done as u64))
        };
        match cached {
            Ok(bytes) if bytes == wanted => Ok(()),
            // This file system does not tell what it has cached. A large read is worth a thread's wake-up in any case.
            Err(rustix::io::Errno::OPNOTSUPP) if wanted < DIRECT_BYTES_MIN as usize => {
                disk_waits::possible(read)
            }
            Ok(_) | Err(_) => disk_waits::certain(read),
        }
    }

    /// Starts to read a range into the page cache. Only advice: without it, later reads take longer.
    pub(super) fn prefetch(&self, range: Range<u64>) {
        if let Some(bytes) = NonZero::new(range.end.saturating_sub(range.start)) {
            let _ = fadvise(&self.file, range.start, Some(bytes), Advice::WillNeed);
        }
    }

    pub(crate) fn is_synced(&self) -> bool {
        self.writes == WriteMode::Synced || self.synced.load(Ordering::Acquire) >= self.bytes()
    }

    /// Syncs a volatile file.
    pub(crate) fn sync(&self) -> io::Result<()> {
        let bytes = self.bytes();
        if !self.is_synced() {
            self.file.sync_data()?;
            self.synced.fetch_max(bytes, Ordering::Release);
        }
        Ok(())
    }

    /// Unlinks the file. Its space stays allocated while the returned handle is open. Returns `None` if the
    /// file was already deleted.
    pub(crate) fn delete(&self) -> io::Result<Option<File>> {
        self.is_watched.store(false, Ordering::Release);
        let file = match OpenOptions::new().write(true).open(&self.path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            file => file?,
        };
        std::fs::remove_file(&self.path)?;
        Ok(Some(file))
    }

    /// Advises the kernel to drop the file's cached pages.
    pub(crate) fn evict(&self) {
        let _ = fadvise(&self.file, 0, None, Advice::DontNeed);
    }
}

/// A file to append to.
pub(crate) struct Appender {
    segment: Arc<Segment>,
    /// Unless the segment is volatile, opened with `O_DSYNC` and, where supported, `O_DIRECT`.
    file: File,
    buffer: AlignedBuffer,
}

impl Appender {
    /// Creates a file, or reuses `spare`. It and its directory entry are on stable storage when this returns.
    pub(crate) fn create(
        dir: &Path,
        number: u64,
        writes: WriteMode,
        spare: Option<&Path>,
        memory: &Arc<BufferPool>,
    ) -> io::Result<Self> {
        let path = file_path(dir, number, writes);
        let mut buffer = AlignedBuffer::default();
        let mut file = open_synced(spare.unwrap_or(&path), &mut buffer, number)?;
        if let Some(spare) = spare {
            std::fs::rename(spare, &path)?;
        }
        if writes == WriteMode::Volatile {
            file = OpenOptions::new().write(true).open(&path)?;
        }
        File::open(dir)?.sync_all()?;
        let to_read = File::open(&path)?;
        let segment = Arc::new(Segment::new(&path, number, writes, to_read, ALIGNMENT as u64, memory));
        segment.stale_end.store(file.metadata()?.len(), Ordering::Relaxed);
        Ok(Self { segment, file, buffer })
    }

    /// Continues a file that is not volatile, after any partial write that a crash left at its end.
    pub(crate) fn resume(segment: Arc<Segment>) -> io::Result<Self> {
        let mut buffer = AlignedBuffer::default();
        let file = open_synced(&segment.path, &mut buffer, segment.number)?;
        let end = segment.bytes().max(ALIGNMENT as u64).next_multiple_of(ALIGNMENT as u64);
        segment.bytes.store(end, Ordering::Release);
        Ok(Self { segment, file, buffer })
    }

    pub(crate) fn segment(&self) -> &Arc<Segment> {
        &self.segment
    }

    /// Durably cuts up to `step` bytes off a stale end of more than `kept` bytes. Returns whether there was one.
    pub(super) fn cut_stale(&mut self, kept: u64, step: u64) -> io::Result<bool> {
        let (written, length) = (self.segment.bytes(), self.segment.file_bytes());
        if length - written <= kept {
            return Ok(false);
        }
        let end = length.saturating_sub(step).max(written);
        // Extending a file that was truncated from outside would hide the loss.
        self.file.set_len(end.min(self.file.metadata()?.len()))?;
        self.file.sync_all()?;
        self.segment.stale_end.store(end, Ordering::Relaxed);
        Ok(true)
    }

    pub(crate) fn append(&mut self, values: &[GroupValue<'_>]) -> io::Result<Vec<ValuePointer>> {
        let start = self.segment.bytes();
        let layout = Layout::of(values.iter().map(|(_, value)| *value));
        let mut places = Vec::with_capacity(values.len());
        let mut groups = self.segment.groups.lock();
        for ((group, value), offset) in values.iter().zip(&layout.offsets) {
            let len = u32::try_from(value.len()).map_err(|_| io::ErrorKind::FileTooLarge)?;
            let place = ValuePointer { segment: self.segment.number, offset: start + *offset as u64, len };
            groups.add(*group, place.offset..place.end());
            places.push(place);
        }
        drop(groups);
        let end = match self.segment.writes {
            WriteMode::Synced => {
                write_pieces(&self.file, start, &mut layout.gather(&mut self.buffer))?;
                start + layout.padded_bytes() as u64
            }
            WriteMode::Volatile => {
                for ((_, value), place) in values.iter().zip(&places) {
                    self.file.write_all_at(value, place.offset)?;
                }
                places.last().map_or(start, |last| last.end())
            }
        };
        self.segment.bytes.store(end, Ordering::Release);
        Ok(places)
    }
}

fn write_pieces(mut file: &File, offset: u64, mut pieces: &mut [IoSlice<'_>]) -> io::Result<()> {
    file.seek(SeekFrom::Start(offset))?;
    while !pieces.is_empty() {
        match file.write_vectored(pieces) {
            Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
            Ok(bytes) => IoSlice::advance_slices(&mut pieces, bytes),
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

pub(super) fn file_path(dir: &Path, number: u64, writes: WriteMode) -> PathBuf {
    dir.join(format!("{number:020}.{}", writes.extension()))
}

/// Whether `path` is a segment whose header does not match its checksum. Its values may still be intact.
pub(crate) fn has_corrupt_header(path: &Path) -> bool {
    let mut head = [0; HEADER_BYTES];
    parse_file_name(path).is_some()
        && File::open(path).is_ok_and(|file| file.read_exact_at(&mut head, 0).is_ok())
        && strip_checksum(&head).is_none()
}

/// Parses the number and kind from a segment's file name. Returns `None` for other files.
pub(crate) fn parse_file_name(path: &Path) -> Option<(u64, WriteMode)> {
    let writes = WriteMode::ALL
        .into_iter()
        .find(|writes| path.extension().is_some_and(|end| end == writes.extension()))?;
    Some((path.file_stem()?.to_str()?.parse().ok()?, writes))
}

/// Opens or creates a file and writes its header. Falls back to the page cache on file systems that reject
/// direct I/O, on open or on the first write.
fn open_synced(path: &Path, buffer: &mut AlignedBuffer, number: u64) -> io::Result<File> {
    let head = encode_header(number);
    let mut open = |flags: OFlags| -> io::Result<File> {
        let flags = i32::try_from((flags | OFlags::DSYNC).bits()).unwrap_or(0);
        let file =
            OpenOptions::new().write(true).create(true).truncate(false).custom_flags(flags).open(path)?;
        file.write_all_at(buffer.fill(&[&head]), 0)?;
        Ok(file)
    };
    match open(OFlags::DIRECT) {
        Err(error) if is_refused(&error) => open(OFlags::empty()),
        opened => opened,
    }
}

fn open_direct(path: &Path) -> io::Result<File> {
    let flags = i32::try_from(OFlags::DIRECT.bits()).unwrap_or(0);
    OpenOptions::new().read(true).custom_flags(flags).open(path)
}

fn is_refused(error: &io::Error) -> bool {
    error.raw_os_error() == Some(rustix::io::Errno::INVAL.raw_os_error())
}

fn encode_header(number: u64) -> Bytes {
    let mut head = Vec::with_capacity(HEADER_BYTES);
    head.extend_from_slice(MAGIC);
    head.push(VERSION);
    head.extend_from_slice(&number.to_le_bytes());
    append_checksum(head)
}

fn check_header(fields: &[u8], number: u64) -> io::Result<()> {
    let damaged = |reason: &str| Err(io::Error::new(io::ErrorKind::InvalidData, reason.to_owned()));
    let Some(rest) = fields.strip_prefix(MAGIC) else { return damaged("it is not a value segment") };
    let mut fields = ByteReader::new(rest);
    match (fields.u8(), fields.u64_le()) {
        (Some(VERSION), Some(found)) if found == number => Ok(()),
        (Some(VERSION), _) => damaged("its header has a different segment number"),
        _ => damaged("its version is unknown; it may come from a newer release"),
    }
}
