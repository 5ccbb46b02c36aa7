//! The value log: files of message blocks next to the database, written once and with direct I/O.
//!
//! RocksDB writes a large value three times: to the write-ahead log, when its memtable is flushed, and in
//! compactions. Here it is written once, bypassing the page cache, and the database holds a pointer to it
//! ([`ValuePointer`]). The write order keeps the database the source of truth. A pointer is written only after its
//! value is on stable storage, so it never dangles, and unreferenced bytes are garbage that recovery need not
//! find. Volatile values are the exception: writes do not wait for them, so a machine crash before they are
//! synced may leave dangling pointers (broker/design/value-log.md).
//!
//! Threads that append at the same time use different segments, and any number read. broker/design/value-log.md has the
//! rationale and measurements.

mod buffer;
mod cleaning;
mod lost_files;
mod pending;
mod prefetch;
mod segment;
mod spares;
pub(crate) mod tallies;
mod wipe;

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use levee_protocol::reader::ByteReader;
use parking_lot::{Mutex, RwLock};

use self::pending::PendingAppend;
use self::segment::Appender;
use self::spares::Spares;
use self::wipe::{Pins, SegmentMap};
use crate::blocks::buffer_pool::BufferPool;
use crate::checksummed::{checksum, strip_checksum};
use crate::failpoints::{self, Failpoint};
use crate::gc::group_filter::GroupFilter;
use crate::write::space::now;

pub(crate) use self::buffer::AlignedBuffer;
pub(crate) use self::cleaning::{Census, FREED_BYTES};
pub(crate) use self::pending::StoredValue;
pub(crate) use self::segment::{Segment, WriteMode, has_corrupt_header};
pub(crate) use self::wipe::{LiveRanges, Usage, ValuePin};

/// The target number of segments in a small log, and the ratio of the largest segment size to the smallest.
const SEGMENTS_WANTED: u64 = 8;
/// A disk holds at least this many segments, because the active ones and the room to copy one are lost to messages.
const SEGMENTS_PER_DISK_MIN: u64 = 64;
/// After one write of a paced append, commits get the disk for as long as it took. They need no more than this to get ahead of the next one.
const PACED_PAUSE_MAX: Duration = Duration::from_millis(1);

/// A pointer to a value in the value log.
#[derive(Clone, Copy, Debug, Eq, Hash, Ord, PartialEq, PartialOrd)]
pub(crate) struct ValuePointer {
    pub(crate) segment: u64,
    pub(crate) offset: u64,
    pub(crate) len: u32,
}

impl ValuePointer {
    pub(crate) fn encode(self) -> [u8; 24] {
        let mut row = [0; 24];
        let (fields, end) = row.split_at_mut(20);
        fields[..8].copy_from_slice(&self.segment.to_le_bytes());
        fields[8..16].copy_from_slice(&self.offset.to_le_bytes());
        fields[16..].copy_from_slice(&self.len.to_le_bytes());
        end.copy_from_slice(&checksum(fields));
        row
    }

    /// Whether the value is too small for direct I/O.
    pub(crate) fn is_small(self) -> bool {
        self.len < segment::DIRECT_BYTES_MIN
    }

    /// The offset that follows the value.
    pub(crate) fn end(self) -> u64 {
        self.offset.saturating_add(u64::from(self.len))
    }

    /// A pointer to a part of the value. `None` if the range is out of bounds.
    pub(crate) fn part(self, from: usize, len: usize) -> Option<Self> {
        from.checked_add(len).filter(|end| *end <= self.len as usize)?;
        let len = u32::try_from(len).ok()?;
        Some(Self { segment: self.segment, offset: self.offset + from as u64, len })
    }

    pub(crate) fn decode(row: &[u8]) -> Option<Self> {
        let mut fields = ByteReader::new(strip_checksum(row)?);
        let place = Self { segment: fields.u64_le()?, offset: fields.u64_le()?, len: fields.u32_le()? };
        fields.end()?;
        Some(place)
    }
}

/// A value to append, and its group.
pub(crate) type GroupValue<'a> = (GroupFilter, &'a [u8]);

/// A snapshot of the segments by number. Its files stay readable while it is held.
pub(crate) type Segments = Arc<BTreeMap<u64, Arc<Segment>>>;

type ActiveSegment = Mutex<Option<Appender>>;

pub(crate) struct ValueLog {
    dir: PathBuf,
    /// The upper bound of `segment_bytes`.
    segment_bytes_max: u64,
    /// Size at which a segment is full now, if the disk is large enough.
    segment_bytes: AtomicU64,
    disk_bytes: AtomicU64,
    /// The size of the largest segment when one was last added or removed.
    largest_bytes: AtomicU64,
    segments: RwLock<Segments>,
    /// The active segments, one for each concurrent append, because a file system extends a file for one write at a time.
    active: Vec<ActiveSegment>,
    /// The same for volatile values.
    volatile: Vec<ActiveSegment>,
    /// The active segment for copies of values and of inline blocks. Only the thread that cleans appends to it, and writes
    /// their pointers before its next count.
    copies: ActiveSegment,
    /// How long the last paced write took.
    write_delay: Mutex<Duration>,
    next_segment: AtomicU64,
    /// Unlinked segments whose space is still to be freed.
    removed: Mutex<Vec<(Arc<Segment>, Arc<File>)>>,
    spares: Mutex<Spares>,
    /// The buffer pool for reads.
    memory: Arc<BufferPool>,
    /// Serializes syncs, so that a second caller finds little left to do.
    syncing: Mutex<()>,
    pins: Pins,
}

impl ValueLog {
    /// Opens or creates the log in `dir`. Up to two segments that are not full and not volatile are continued.
    pub(crate) fn open(dir: &Path, segment_bytes_max: u64, memory: Arc<BufferPool>) -> io::Result<Self> {
        std::fs::create_dir_all(dir)?;
        if let Some(parent) = dir.parent() {
            File::open(parent)?.sync_all()?;
        }
        spares::delete_interrupted(dir)?;
        let mut log = Self::open_read_only(dir, segment_bytes_max, memory)?;
        let segments = log.segments();
        let newest = segments.values().rfind(|segment| segment.writes == WriteMode::Synced);
        if let Some(newest) = newest.filter(|newest| newest.bytes() < log.segment_bytes()) {
            *log.active[0].get_mut() = Some(Appender::resume(Arc::clone(newest))?);
        }
        // Otherwise every restart would leave a small segment of copies behind.
        let mut older = segments.values().rev().filter(|segment| segment.writes == WriteMode::Synced).skip(1);
        if let Some(older) = older.find(|older| older.bytes() < log.segment_bytes_max / SEGMENTS_WANTED) {
            *log.copies.get_mut() = Some(Appender::resume(Arc::clone(older))?);
        }
        Ok(log)
    }

    /// Opens the segments in `dir` without writing anything. A missing directory has none.
    pub(crate) fn open_read_only(
        dir: &Path,
        segment_bytes_max: u64,
        memory: Arc<BufferPool>,
    ) -> io::Result<Self> {
        let files = match std::fs::read_dir(dir) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            files => Some(files?),
        };
        let mut segments = BTreeMap::new();
        for file in files.into_iter().flatten() {
            let path = file?.path();
            let Some((number, writes)) = segment::parse_file_name(&path) else { continue };
            segments.insert(number, Arc::new(Segment::open(&path, number, writes, &memory)?));
        }
        let next_segment = segments.last_key_value().map_or(1, |(newest, _)| newest + 1);
        let segment_bytes = segment_bytes_for(&segments, segment_bytes_max);
        Ok(Self {
            dir: dir.to_path_buf(),
            segment_bytes_max,
            segment_bytes: AtomicU64::new(segment_bytes),
            disk_bytes: AtomicU64::new(u64::MAX),
            largest_bytes: AtomicU64::new(largest_of(&segments)),
            segments: RwLock::new(Arc::new(segments)),
            active: vec![Mutex::new(None)],
            volatile: vec![Mutex::new(None)],
            copies: Mutex::new(None),
            write_delay: Mutex::new(PACED_PAUSE_MAX),
            next_segment: AtomicU64::new(next_segment),
            removed: Mutex::default(),
            spares: Mutex::default(),
            memory,
            syncing: Mutex::new(()),
            pins: Pins::default(),
        })
    }

    /// Allows this many appends at once.
    pub(crate) fn with_appenders(mut self, count: usize) -> Self {
        self.active.resize_with(count, Mutex::default);
        self.volatile.resize_with(count, Mutex::default);
        self
    }

    /// Appends values to one segment, and returns once they are on stable storage.
    pub(crate) fn append(&self, values: &[GroupValue<'_>]) -> io::Result<Vec<StoredValue>> {
        self.spares.lock().count_appended(values);
        self.append_to(&self.active, WriteMode::Synced, values)
    }

    /// Appends volatile values, which are on stable storage after the next [`sync`](Self::sync).
    pub(crate) fn append_volatile(&self, values: &[GroupValue<'_>]) -> io::Result<Vec<StoredValue>> {
        self.append_to(&self.volatile, WriteMode::Volatile, values)
    }

    /// Like `append`, for the thread that cleans, so that no commit waits for it.
    pub(crate) fn append_copies(&self, values: &[GroupValue<'_>]) -> io::Result<Vec<ValuePointer>> {
        self.unsealed(&mut self.copies.lock(), WriteMode::Synced)?.append(values)
    }

    /// Like `append_copies`, in writes of about `step_bytes` with pauses between them, so that no commit waits long for the
    /// disk.
    pub(crate) fn append_paced(
        &self,
        mut values: &[GroupValue<'_>],
        step_bytes: usize,
    ) -> io::Result<Vec<ValuePointer>> {
        self.spares.lock().count_appended(values);
        let mut copies = self.copies.lock();
        let appender = self.unsealed(&mut copies, WriteMode::Synced)?;
        let mut places = Vec::with_capacity(values.len());
        loop {
            let mut bytes = 0;
            let last = values.iter().position(|(_, value)| {
                bytes += value.len();
                bytes >= step_bytes
            });
            let (piece, rest) = values.split_at(last.map_or(values.len(), |last| last + 1));
            let started = now();
            places.extend(appender.append(piece)?);
            *self.write_delay.lock() = started.elapsed();
            if rest.is_empty() {
                return Ok(places);
            }
            values = rest;
            std::thread::sleep(self.write_delay().min(PACED_PAUSE_MAX));
        }
    }

    pub(crate) fn write_delay(&self) -> Duration {
        *self.write_delay.lock()
    }

    /// The pins that keep values from being overwritten while they are read.
    pub(crate) fn pins(&self) -> &Pins {
        &self.pins
    }

    /// Overwrites the garbage of these groups in a segment, unless the segment is gone.
    pub(crate) fn wipe(&self, number: u64, map: &SegmentMap, groups: GroupFilter) -> io::Result<()> {
        let Some(segment) = self.segments().get(&number).cloned() else { return Ok(()) };
        let path = segment::file_path(&self.dir, number, segment.writes);
        match wipe::wipe_file(&path, segment.writes, &segment.groups, map, groups) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            wiped => wiped,
        }
    }

    /// Returns once all volatile values of earlier calls are on stable storage.
    pub(crate) fn sync(&self) -> io::Result<()> {
        let _one_at_a_time = self.syncing.lock();
        self.segments().values().try_for_each(|segment| segment.sync())
    }

    /// Prefers the first segments, so that the others begin only under a load that needs them.
    fn append_to(
        &self,
        active: &[ActiveSegment],
        writes: WriteMode,
        values: &[GroupValue<'_>],
    ) -> io::Result<Vec<StoredValue>> {
        let mut free = active.iter().find_map(Mutex::try_lock).unwrap_or_else(|| active[0].lock());
        let appender = self.unsealed(&mut free, writes)?;
        let pending = PendingAppend::begin(appender.segment());
        Ok(pending.into_values(appender.append(values)?))
    }

    fn appenders(&self) -> impl Iterator<Item = &ActiveSegment> {
        self.active.iter().chain(&self.volatile).chain([&self.copies])
    }

    /// The appender for the values of one call. Begins a segment if the last one is full.
    fn unsealed<'a>(
        &self,
        appender: &'a mut Option<Appender>,
        writes: WriteMode,
    ) -> io::Result<&'a mut Appender> {
        self.seal_if_full(appender);
        match appender {
            Some(appender) => Ok(appender),
            None => Ok(appender.insert(self.begin_segment(writes)?)),
        }
    }

    fn seal_if_full(&self, appender: &mut Option<Appender>) {
        let is_full = |segment: &Segment| {
            segment.bytes() >= self.segment_bytes().max(segment.file_bytes()) || segment.is_retired()
        };
        if appender.as_ref().is_some_and(|appender| is_full(appender.segment())) {
            *appender = None;
        }
    }

    /// The size at which a segment is full. It is a fraction of the log, so that the garbage in the active
    /// segment stays small relative to the live data.
    fn segment_bytes(&self) -> u64 {
        let share = self.disk_bytes.load(Ordering::Relaxed) / SEGMENTS_PER_DISK_MIN;
        self.segment_bytes.load(Ordering::Relaxed).min(share.max(self.segment_bytes_max / SEGMENTS_WANTED))
    }

    /// Keeps new segments small relative to a disk of this size.
    pub(crate) fn fit_to_disk(&self, bytes: u64) {
        self.disk_bytes.store(bytes, Ordering::Relaxed);
    }

    /// About the size of the largest segment, once the active ones are full.
    pub(crate) fn largest_segment_bytes(&self) -> u64 {
        self.largest_bytes.load(Ordering::Relaxed).max(self.segment_bytes())
    }

    /// The current segments.
    pub(crate) fn segments(&self) -> Segments {
        Arc::clone(&self.segments.read())
    }

    /// The segment that a pointer refers to, or `None` if it is gone.
    pub(crate) fn segment(&self, place: ValuePointer) -> Option<Arc<Segment>> {
        self.segments.read().get(&place.segment).cloned()
    }

    /// Reads a value. Returns `None` if its segment is gone because the value was moved or removed meanwhile.
    pub(crate) fn read(&self, place: ValuePointer) -> io::Result<Option<Bytes>> {
        self.segment(place).map(|segment| segment.read(place)).transpose()
    }

    /// Bytes of all segments and spares.
    pub(crate) fn bytes(&self) -> u64 {
        self.segments().values().map(|segment| segment.file_bytes()).sum::<u64>() + self.spares.lock().bytes()
    }

    fn begin_segment(&self, writes: WriteMode) -> io::Result<Appender> {
        let number = self.next_segment.fetch_add(1, Ordering::Relaxed);
        let reused = if writes == WriteMode::Synced { self.reuse_spare(number)? } else { None };
        let appender = match reused {
            Some(appender) => appender,
            None => Appender::create(&self.dir, number, writes, None, &self.memory)?,
        };
        failpoints::reached(Failpoint::SegmentCreated);
        let segment = Arc::clone(appender.segment());
        self.change_segments(|segments| segments.insert(number, segment));
        Ok(appender)
    }

    /// Adds or removes a segment, and recomputes the segment size.
    fn change_segments<T>(&self, change: impl FnOnce(&mut BTreeMap<u64, Arc<Segment>>) -> T) {
        let mut segments = self.segments.write();
        change(Arc::make_mut(&mut segments));
        self.largest_bytes.store(largest_of(&segments), Ordering::Relaxed);
        self.segment_bytes.store(segment_bytes_for(&segments, self.segment_bytes_max), Ordering::Relaxed);
    }

    /// Removes a segment. Readers that hold it can still read it. After them, its file is reused, or
    /// [`free_some`](Self::free_some) reclaims its space.
    fn remove(&self, number: u64) -> io::Result<()> {
        let Some(segment) = self.segments().get(&number).cloned() else { return Ok(()) };
        let file = if self.keep_as_spare(&segment) { None } else { segment.delete()? };
        self.change_segments(|segments| segments.remove(&number));
        self.removed.lock().extend(file.map(|file| (segment, Arc::new(file))));
        Ok(())
    }
}

fn bytes_of(segments: &BTreeMap<u64, Arc<Segment>>) -> u64 {
    segments.values().map(|segment| segment.bytes()).sum()
}

fn largest_of(segments: &BTreeMap<u64, Arc<Segment>>) -> u64 {
    segments.values().map(|segment| segment.bytes()).max().unwrap_or(0)
}

/// The segment size for a log with these segments.
fn segment_bytes_for(segments: &BTreeMap<u64, Arc<Segment>>, bytes_max: u64) -> u64 {
    (bytes_of(segments) / SEGMENTS_WANTED).clamp(bytes_max / SEGMENTS_WANTED, bytes_max)
}

#[cfg(test)]
mod tests;
