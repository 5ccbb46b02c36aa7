//! One node's store: opens it, hands out logs and message stores, and is the only entry point to the writer.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::mpsc::sync_channel;

use bytes::Bytes;
use levee_protocol::ids::GroupId;
use levee_protocol::record::Block;
use levee_protocol::record::summary::BlockSummary;
use parking_lot::Mutex;

use crate::blocks::block_cache::BlockCache;
use crate::blocks::block_location::BlockLocation;
use crate::blocks::buffer_pool::BufferPool;
use crate::blocks::messages::MessageStore;
use crate::blocks::read_ahead::ReadAhead;
use crate::blocks::row_cache::RowBudget;
use crate::boot::Boot;
use crate::checksummed::strip_checksum;
use crate::engine::keys::{self, HardItem, KeyRange, Keyspace, Table};
use crate::engine::memory::{MemEngine, MemoryDisk};
use crate::engine::rocks::RocksEngine;
use crate::engine::{DiskUsage, Durability, Engine, Scan, View};
use crate::error::Error;
use crate::format::DirectoryLock;
use crate::gc::reclaim::{DeadRange, ExportGuard, Reclaimer};
use crate::log::entry_log::EntryLog;
use crate::log::group::{Group, GroupEntry, Sync};
use crate::metrics;
use crate::options::{Options, RESERVE_BYTES_MIN};
use crate::repair::findings::Findings;
use crate::snapshot::{SnapshotReader, SnapshotSize, SnapshotWriter, partial};
use crate::verified::VerifiedStore;
use crate::version::{self, FORMAT_LINKED_BLOCKS, FORMAT_NEWEST};
use crate::write::batch::Batch;
use crate::write::flusher::{Checkpoint, Flusher};
use crate::write::inline::InlineWriter;
use crate::write::job::{Done, Job, Work};
use crate::write::parts::Parts;
use crate::write::queue::{Queue, closed};
use crate::write::space::{SpaceClass, SpaceGate};
use crate::write::threads::WriterThreads;
use crate::write::watchdog::Watchdog;
use crate::write::writer::Writer;

/// Visitor that receives a checkpointed row: kind, key, value.
pub type RowVisitor<'a> = dyn FnMut(u8, &[u8], &[u8]) + 'a;

/// The store of one node, which holds the data of all its groups.
pub struct Storage {
    queue: Arc<Queue>,
    boot: Arc<Boot>,
    writer_mode: WriterMode,
    reclaimer: Option<Reclaimer>,
    flusher: Option<Flusher>,
    read_ahead: Option<ReadAhead>,
    watchdog: Option<Watchdog>,
    cache: BlockCache<Block>,
    summaries: BlockCache<BlockSummary>,
    locations: BlockCache<BlockLocation>,
    row_budget: Arc<RowBudget>,
    buffer_pool: Arc<BufferPool>,
    scale: usize,
    space: SpaceGate,
    exports: Arc<AtomicUsize>,
    written_bytes: Arc<AtomicU64>,
    opening: Mutex<()>,
    findings: Findings,
    /// The format version on disk. Locked while it is raised.
    format: Mutex<u32>,
    // Declared last, so that the database closes before the directory is unlocked.
    engine: Arc<dyn Engine>,
    lock: Option<DirectoryLock>,
}

/// What runs the writer.
enum WriterMode {
    Threads(WriterThreads),
    Inline(InlineWriter),
}

impl Storage {
    /// Opens or creates the store in `dir`. A store that [`VerifiedStore::verify`] refuses is left unchanged.
    pub fn open(dir: &Path, options: Options) -> Result<Arc<Self>, Error> {
        VerifiedStore::verify(dir, options, |_| Ok::<(), Error>(()))?.open()
    }

    /// Opens the store on an in-memory disk. Writes happen on the calling thread before the call returns,
    /// unless the disk is paused. Panics if the disk is corrupt; `open_memory` returns an error instead.
    #[must_use]
    pub fn in_memory(disk: MemoryDisk) -> Arc<Self> {
        Self::open_memory(disk, Options::default()).expect("an intact in-memory disk opens")
    }

    /// Opens the store on an in-memory disk that may be corrupt.
    pub fn open_memory(disk: MemoryDisk, options: Options) -> Result<Arc<Self>, Error> {
        let engine: Arc<dyn Engine> = Arc::new(MemEngine::open(&disk));
        Self::start(engine, &options, Arc::default(), None, Some(disk))
    }

    pub(crate) fn start(
        engine: Arc<dyn Engine>,
        options: &Options,
        block_memory: Arc<BufferPool>,
        lock: Option<DirectoryLock>,
        inline: Option<MemoryDisk>,
    ) -> Result<Arc<Self>, Error> {
        let format = version::establish(engine.as_ref(), lock.as_ref().map(DirectoryLock::dir))?;
        engine.use_format(format);
        partial::recover(engine.as_ref())?;
        let reserve_bytes = options.reserve_bytes.max(RESERVE_BYTES_MIN);
        let queue = Arc::new(Queue::new(options.queue_bytes, options.quick_write));
        let written_bytes = Arc::new(AtomicU64::new(0));
        let boot = Arc::new(match &lock {
            Some(lock) => Boot::of_directory(lock.dir()),
            None => Boot::of_memory(inline.clone().unwrap_or_default()),
        });
        // The first watcher, because a later one ends the process.
        let failing = Arc::clone(&boot);
        queue.health.watch(Box::new(move |_| failing.end()));
        let (writing, counted) = (Arc::clone(&engine), Arc::clone(&written_bytes));
        let parts = match inline {
            Some(_) => Parts::without_threads(options.parts_max()),
            None => Parts::with_threads(options.parts_max())?,
        };
        let writer = Writer::new(writing, Arc::clone(&queue), Arc::clone(&boot), parts, options, counted);
        let exports = Arc::new(AtomicUsize::new(0));
        let (pump, reclaimer, flusher, read_ahead) = match inline {
            Some(disk) => (WriterMode::Inline(InlineWriter::new(writer, disk)), None, None, None),
            None => {
                let completions = Arc::clone(writer.completions());
                let threads = WriterThreads::start(writer, options.bulk_threads())?;
                let reclaimer = Reclaimer::start(
                    Arc::clone(&engine),
                    Arc::clone(&queue),
                    Arc::clone(&exports),
                    Arc::clone(&written_bytes),
                    reserve_bytes,
                )?;
                let flusher = Flusher::start(Arc::clone(&engine), Arc::clone(&queue), completions)?;
                (WriterMode::Threads(threads), Some(reclaimer), Some(flusher), Some(ReadAhead::start()?))
            }
        };
        let watch = |lock: &DirectoryLock| Watchdog::start(lock.probe()?, Arc::clone(&queue));
        let watchdog = lock.as_ref().map(watch).transpose()?;
        Ok(Arc::new(Self {
            queue,
            boot,
            writer_mode: pump,
            reclaimer,
            flusher,
            read_ahead,
            watchdog,
            cache: BlockCache::new(options.read_cache_bytes),
            summaries: BlockCache::new(options.summary_cache_bytes),
            locations: BlockCache::new(options.offset_cache_bytes),
            row_budget: RowBudget::new(options.summary_cache_bytes),
            buffer_pool: block_memory,
            scale: options.scale(),
            space: SpaceGate::new(reserve_bytes),
            exports,
            written_bytes,
            opening: Mutex::new(()),
            findings: Findings::default(),
            format: Mutex::new(format),
            engine,
            lock,
        }))
    }

    /// The format version of the store.
    #[must_use]
    pub fn format(&self) -> u32 {
        *self.format.lock()
    }

    /// Raises the format version to at least `version`, so that releases which do not know it refuse the
    /// store. Call it before writing anything that they would misread. Blocks until the version is durable;
    /// does nothing if it already is.
    pub fn require_format(&self, version: u32) -> Result<(), Error> {
        if version > FORMAT_NEWEST {
            return Err(Error::Format { found: version, known: FORMAT_NEWEST });
        }
        let mut format = self.format.lock();
        if *format >= version {
            return Ok(());
        }
        // The file first: a store must never be newer than its file says.
        if let Some(lock) = &self.lock {
            version::write_file(lock.dir(), version)?;
        }
        self.run(None, version::row(version), 0)?;
        self.engine.use_format(version);
        *format = version;
        Ok(())
    }

    /// Reads a node row, which belongs to no group.
    pub fn node_row(&self, key: &str) -> Result<Option<Vec<u8>>, Error> {
        let Some(value) = self.engine.read(Table::Node, key.as_bytes())? else { return Ok(None) };
        match strip_checksum(&value) {
            Some(value) => Ok(Some(value.to_vec())),
            None => Err(Error::corruption(GroupId(0), Table::Node, key, "its checksum does not match")),
        }
    }

    /// Stores a node row and blocks until it is synced.
    pub fn put_node_row(&self, key: &str, value: &[u8]) -> Result<(), Error> {
        let work = Work::NodeRow { key: key.as_bytes().to_vec(), value: value.to_vec() };
        self.run(None, work, 0)?;
        if let Some(rocks) = self.engine.rocks() {
            rocks.node_row_changed();
        }
        Ok(())
    }

    /// Opens or creates the log of a group. Scans the stored log and refuses one with a missing entry or a corrupt row.
    /// Corrupt blocks become findings.
    pub fn entry_log(self: &Arc<Self>, group: GroupId, sync: Sync) -> Result<EntryLog, Error> {
        self.check_not_lost(group)?;
        let group = self.group(group)?;
        EntryLog::open(self, group, sync)
    }

    /// Opens the messages of a group as of its last checkpoint. Fails with `MessagesInUse` while an earlier handle
    /// exists.
    pub fn messages(self: &Arc<Self>, group: GroupId) -> Result<Arc<MessageStore>, Error> {
        let group = self.group(group)?;
        let mut known = group.messages.lock();
        if known.strong_count() > 0 {
            return Err(Error::MessagesInUse(group.id));
        }
        let messages = MessageStore::open(self, Arc::clone(&group))?;
        *known = Arc::downgrade(&messages);
        Ok(messages)
    }

    /// One row of a group's state machine as of the last checkpoint.
    pub fn state_row(&self, group: GroupId, kind: u8, key: &[u8]) -> Result<Option<Bytes>, Error> {
        read_state_row(&*self.engine, self.group(group)?.space(), kind, key)
    }

    /// Visits the rows of a group's state machine as of the last checkpoint: kind, key, value, in order.
    pub fn state_rows(&self, group: GroupId, visit: &mut RowVisitor<'_>) -> Result<(), Error> {
        let space = self.group(group)?.space();
        let mut cursor = self.engine.sorted_state(space)?;
        while let Some((key, value)) = cursor.next()? {
            let damaged = |why| Error::corruption(group, Table::State, "a row", why);
            let (kind, key) =
                key[Keyspace::PREFIX_BYTES..].split_first().ok_or_else(|| damaged("its key is short"))?;
            let value = strip_checksum(value).ok_or_else(|| damaged("its checksum does not match"))?;
            visit(*kind, key, value);
        }
        Ok(())
    }

    /// Writes a batch after everything queued earlier. Blocks until it has the requested durability.
    pub fn write(&self, batch: Batch, durability: Durability) -> Result<(), Error> {
        let (sender, receiver) = sync_channel(1);
        self.submit(batch, durability, Box::new(move |result| drop(sender.send(result))));
        receiver.recv().unwrap_or_else(|_| Err(closed()))
    }

    /// Like `write`, but reports the result to `done`. Blocks only if the queue is full.
    pub fn submit(&self, batch: Batch, durability: Durability, done: Done) {
        // Open every group of the batch, so that the writer knows it.
        if let Err(error) = batch.groups().into_iter().try_for_each(|group| self.writable(group)) {
            return done(Err(error));
        }
        self.queue.push_rows(batch, durability, done);
        self.kick();
    }

    /// Writes a checkpoint of a group's state, unsynced and ordered after everything that it covers. For an
    /// unsynced group, the covered entries are first synced in the background: a log may lose a suffix, but
    /// nothing before its last checkpoint.
    pub fn checkpoint(&self, group: GroupId, batch: Batch, done: Done) {
        let is_synced = match self.group(group) {
            Ok(group) => group.sync() == Sync::Always,
            Err(error) => return done(Err(error)),
        };
        match &self.flusher {
            _ if is_synced => self.submit(batch, Durability::Ordered, done),
            Some(flusher) => flusher.request(Checkpoint { batch, done }),
            None => {
                self.push(None, Work::SyncValues);
                self.submit(batch, Durability::Ordered, done);
            }
        }
    }

    /// The groups that have anything stored.
    pub fn groups(&self) -> Result<Vec<GroupId>, Error> {
        let mut groups: BTreeSet<GroupId> = self.queue.groups.read().keys().copied().collect();
        let mut cursor = self.engine.scan(Table::HardState, &KeyRange::all(), Scan::Forward);
        while let Some((key, _)) = cursor.next()? {
            groups.extend(keys::leading_number(key).map(GroupId));
        }
        groups.retain(|id| self.queue.groups.read().get(id).is_none_or(|known| known.live().is_some()));
        Ok(groups.into_iter().collect())
    }

    /// Removes all data of a group in a synced write. Remaining handles get `GroupRemoved`.
    pub fn remove_group(&self, id: GroupId) -> Result<(), Error> {
        self.remove_by(id, Work::Remove { node_row: None })
    }

    /// Like `remove_group`, and atomically deletes a node row that refers to the group.
    pub fn remove_group_and_row(&self, id: GroupId, row: &str) -> Result<(), Error> {
        self.remove_by(id, Work::Remove { node_row: Some(row.as_bytes().to_vec()) })
    }

    /// Resets a group in one synced write: removes all its data, sets its vote to `vote`, and stores a node
    /// row that refers to it. Remaining handles get `GroupRemoved`.
    pub fn reset_group(&self, id: GroupId, vote: Vec<u8>, row: &str, value: &[u8]) -> Result<(), Error> {
        // A new generation keeps later writes apart from the old data, whose space is still being reclaimed.
        let generation = self.group(id)?.new_generation();
        let mark = (row.as_bytes().to_vec(), value.to_vec());
        self.remove_by(id, Work::Reset { vote, generation, mark })
    }

    fn remove_by(&self, id: GroupId, work: Work) -> Result<(), Error> {
        let group = self.group(id)?;
        // Keeps the group from being reopened before it is deleted.
        let _one_at_a_time = self.opening.lock();
        group.set_removed();
        self.run(Some(Arc::clone(&group)), work, 0)?;
        // Keep a tombstone, so that a late checkpoint does not resurrect part of the group. The rest of its
        // memory is freed with the last handle.
        let generation = group.newest_generation();
        self.queue.groups.write().insert(id, GroupEntry::Removed { generation });
        let space = Keyspace { group: id, generation };
        self.cache.evict_group(id);
        self.summaries.evict_group(id);
        self.locations.evict_group(id);
        let keys = KeyRange { from: keys::group_range(id).from, to: space.range().to };
        self.reclaim(vec![DeadRange::all_of(space, keys)]);
        Ok(())
    }

    /// The reason why the store accepts no more writes, if it has failed. Only a restart clears it.
    #[must_use]
    pub fn failed(&self) -> Option<String> {
        self.queue.health.failed()
    }

    /// Registers a callback for when the store fails. It may run more than once, and runs immediately if the
    /// store has already failed. It runs on a storage thread and must not block.
    pub fn on_failure(&self, watcher: Box<dyn Fn(&str) + Send>) {
        self.queue.health.watch(watcher);
    }

    /// Checks whether there is disk space to append. Call it before proposing and before accepting entries
    /// from a leader: a failed append stops the Raft group, while a refused proposal is only an error to its
    /// client.
    pub fn check_space(&self, room: SpaceClass) -> Result<(), Error> {
        self.space.check(self.engine.as_ref(), room).inspect_err(|_| metrics::disk_full())
    }

    /// Like `room`, but does not count a refusal in the metrics.
    #[must_use]
    pub fn has_space(&self, room: SpaceClass) -> bool {
        self.space.check(self.engine.as_ref(), room).is_ok()
    }

    /// The free disk space above the reserve.
    #[must_use]
    pub fn headroom_bytes(&self) -> u64 {
        self.space.headroom(self.engine.as_ref())
    }

    /// The bytes of removed messages that the value log frees if the disk fills. May block on the disk.
    #[must_use]
    pub fn reclaimable_bytes(&self) -> u64 {
        self.engine.rocks().map_or(0, RocksEngine::reclaimable_bytes)
    }

    /// Used and free disk space.
    pub fn disk_usage(&self) -> Result<DiskUsage, Error> {
        self.engine.disk_usage()
    }

    /// The name of the store's file system, if it does not overwrite in place. Erased bytes may then stay on the disk.
    pub fn copy_on_write(&self) -> Result<Option<&'static str>, Error> {
        self.engine.rocks().map_or(Ok(None), RocksEngine::copy_on_write)
    }

    /// The factor, from 1 to 8, by which the store's batches and buffers exceed those of a small server.
    #[must_use]
    pub fn scale(&self) -> usize {
        self.scale
    }

    /// Bytes written since the store was opened.
    #[must_use]
    pub fn written_bytes(&self) -> u64 {
        self.written_bytes.load(Ordering::Relaxed)
    }

    /// A group's data as of its last checkpoint, as a stream of chunks.
    pub fn export(self: &Arc<Self>, group: GroupId) -> Result<SnapshotReader, Error> {
        Ok(SnapshotReader::start(self, self.group(group)?.space(), 0, &[])?.0)
    }

    /// Like `export`, and also reads from the same view the state row that records what the snapshot covers.
    pub fn export_with_row(
        self: &Arc<Self>,
        group: GroupId,
        kind: u8,
        key: &[u8],
    ) -> Result<(SnapshotReader, Option<Bytes>), Error> {
        SnapshotReader::start(self, self.group(group)?.space(), kind, key)
    }

    /// Starts replacing a group's data with another node's export of about `bytes`. Fails with `DiskFull` if
    /// that does not fit in addition to the current data, running imports and the reserve. Also fails while
    /// another import of the group is running.
    pub fn import(self: &Arc<Self>, group: GroupId, bytes: u64) -> Result<SnapshotWriter, Error> {
        SnapshotWriter::start(self, self.group(group)?, bytes, None)
    }

    /// Like `import`, but [by difference](SnapshotWriter::is_by_difference) if the store's format allows that. Then only
    /// what the group seems to lack must fit.
    pub fn import_difference(
        self: &Arc<Self>,
        group: GroupId,
        size: &SnapshotSize,
    ) -> Result<SnapshotWriter, Error> {
        let difference = (self.format() >= FORMAT_LINKED_BLOCKS).then_some(size);
        SnapshotWriter::start(self, self.group(group)?, size.total(), difference)
    }

    /// Writes one batch of the jobs that a paused in-memory disk holds back. Returns false if there were
    /// none.
    pub fn step(&self) -> bool {
        match &self.writer_mode {
            WriterMode::Threads(_) => false,
            WriterMode::Inline(writer) => writer.step(),
        }
    }

    /// The writer, if it has a thread.
    pub(crate) fn threaded_writer(&self) -> Option<&Mutex<Writer>> {
        match &self.writer_mode {
            WriterMode::Threads(threads) => Some(threads.writer()),
            WriterMode::Inline(_) => None,
        }
    }

    /// `None` on an in-memory disk.
    pub(crate) fn watchdog(&self) -> Option<&Watchdog> {
        self.watchdog.as_ref()
    }

    pub(crate) fn engine(&self) -> &dyn Engine {
        self.engine.as_ref()
    }

    pub(crate) fn recorded(&self) -> &Findings {
        &self.findings
    }

    /// The group, if it was opened and not removed since.
    pub(crate) fn opened_group(&self, id: GroupId) -> Option<Arc<Group>> {
        self.queue.groups.read().get(&id).and_then(GroupEntry::live).cloned()
    }

    pub(crate) fn boot(&self) -> &Boot {
        &self.boot
    }

    pub(crate) fn queue(&self) -> &Queue {
        &self.queue
    }

    /// The buffer pool for message blocks, which all producers for this store may share.
    #[must_use]
    pub fn buffer_pool(&self) -> &Arc<BufferPool> {
        &self.buffer_pool
    }

    pub(crate) fn cache(&self) -> &BlockCache<Block> {
        &self.cache
    }

    pub(crate) fn summaries(&self) -> &BlockCache<BlockSummary> {
        &self.summaries
    }

    pub(crate) fn row_budget(&self) -> &Arc<RowBudget> {
        &self.row_budget
    }

    pub(crate) fn locations(&self) -> &BlockCache<BlockLocation> {
        &self.locations
    }

    pub(crate) fn read_ahead(&self) -> Option<&ReadAhead> {
        self.read_ahead.as_ref()
    }

    pub(crate) fn admit(&self, room: SpaceClass, bytes: u64) -> Result<(), Error> {
        self.space.admit(self.engine.as_ref(), room, bytes)
    }

    pub(crate) fn space(&self) -> &SpaceGate {
        &self.space
    }

    /// Runs the writer inline if it has no thread. Must not be called under a lock that the writer takes.
    pub(crate) fn kick(&self) {
        if let WriterMode::Inline(writer) = &self.writer_mode {
            writer.kick();
        }
    }

    /// Queues work without backpressure: for callers that hold a lock the writer takes, and for small
    /// bookkeeping writes.
    pub(crate) fn push(&self, group: Option<Arc<Group>>, work: Work) {
        self.queue.push(Job { group, work, bytes: 0, done: None });
        self.kick();
    }

    /// Queues a batch without backpressure. Call `kick` afterwards, and wait for `caught_up` before queuing
    /// more.
    pub(crate) fn enqueue(&self, batch: Batch, durability: Durability) -> Result<(), Error> {
        self.queue.health.check()?;
        let bytes = batch.bytes();
        let work = Work::Rows { batch, durability, committed: Vec::new() };
        self.queue.reserve_now(bytes);
        self.queue.push(Job { group: None, work, bytes, done: None });
        Ok(())
    }

    /// Returns once everything queued earlier is written. Must not be called under a lock that the writer
    /// takes. An in-memory disk returns immediately: it has either written everything or is paused, and the
    /// caller may be the one to resume it.
    pub(crate) fn caught_up(&self) -> Result<(), Error> {
        match self.writer_mode {
            WriterMode::Threads(_) => self.run(None, Work::Barrier, 0),
            WriterMode::Inline(_) => Ok(()),
        }
    }

    /// Queues work with a completion callback, without backpressure. The caller waits for `done` before
    /// sending more.
    pub(crate) fn push_with_callback(&self, group: Option<Arc<Group>>, work: Work, bytes: usize, done: Done) {
        self.queue.reserve_now(bytes);
        self.queue.push(Job { group, work, bytes, done: Some(done) });
        self.kick();
    }

    /// Queues work and blocks until it is done.
    pub(crate) fn run(&self, group: Option<Arc<Group>>, work: Work, bytes: usize) -> Result<(), Error> {
        self.queue.reserve(bytes);
        let written = self.queue.push_watched(group, work, bytes);
        if let WriterMode::Inline(writer) = &self.writer_mode {
            writer.end_lag();
        }
        self.kick();
        written()
    }

    /// Reclaims the space of deleted blocks in the background.
    pub(crate) fn reclaim(&self, ranges: Vec<DeadRange>) {
        if let Some(reclaimer) = &self.reclaimer {
            reclaimer.request(ranges);
        }
    }

    /// Prevents table files from being dropped while the returned guard exists.
    pub(crate) fn export_started(&self) -> ExportGuard {
        ExportGuard::new(&self.exports)
    }

    /// Opens the group for a write, but fails instead of recreating a removed one.
    fn writable(&self, id: GroupId) -> Result<(), Error> {
        if self.queue.groups.read().get(&id).is_some_and(|known| known.live().is_none()) {
            return Err(Error::GroupRemoved(id));
        }
        self.group(id).map(drop)
    }

    /// Returns the group, creating it if it does not exist or was removed.
    fn group(&self, id: GroupId) -> Result<Arc<Group>, Error> {
        let known = || self.opened_group(id);
        if let Some(group) = known() {
            return Ok(group);
        }
        let _one_at_a_time = self.opening.lock();
        if let Some(group) = known() {
            return Ok(group);
        }
        let group = Arc::new(Group::load(self.engine.as_ref(), id)?);
        if let Some(removed) = self.queue.groups.read().get(&id) {
            // A new generation keeps later writes apart from the old data, whose space is still being
            // reclaimed.
            group.set_generation(group.space().generation.max(removed.newest_generation() + 1));
        }
        self.queue.groups.write().insert(id, GroupEntry::Opened(Arc::clone(&group)));
        let value = group.space().generation.to_le_bytes().to_vec();
        // So that the group is listed after a restart, however little was written to it.
        self.push(Some(Arc::clone(&group)), Work::HardRow { item: HardItem::Generation, value });
        Ok(group)
    }
}

impl Drop for Storage {
    fn drop(&mut self) {
        self.queue.close();
        // Joining threads that wait for a hung disk would block the process from exiting.
        let hangs = self.watchdog.take().is_some_and(Watchdog::end);
        if let Some(read_ahead) = self.read_ahead.take() {
            if hangs { read_ahead.detach() } else { drop(read_ahead) }
        }
        let is_writer = matches!(&self.writer_mode, WriterMode::Threads(threads) if threads.is_current());
        // A callback may drop the last handle on the writer's own thread. The other threads may be waiting
        // for the writer, so joining them would deadlock.
        let waits_for_none = hangs || is_writer;
        if let Some(reclaimer) = self.reclaimer.take() {
            if waits_for_none { reclaimer.detach() } else { drop(reclaimer) }
        }
        if let Some(flusher) = self.flusher.take() {
            if waits_for_none { flusher.detach() } else { drop(flusher) }
        }
        match &mut self.writer_mode {
            WriterMode::Threads(_) if waits_for_none => {}
            WriterMode::Threads(threads) => threads.join(),
            WriterMode::Inline(writer) => writer.kick(),
        }
        // Callbacks and tails refer back to groups.
        self.queue.groups.write().clear();
    }
}

/// A row of a state machine as `view` shows it.
pub(crate) fn read_state_row(
    view: &dyn View,
    space: Keyspace,
    kind: u8,
    key: &[u8],
) -> Result<Option<Bytes>, Error> {
    let key = space.key(&[&[kind], key].concat());
    let Some(row) = view.read(Table::State, &key)? else { return Ok(None) };
    let value = strip_checksum(&row).ok_or_else(|| {
        Error::corruption(space.group, Table::State, format!("row {kind}"), "its checksum does not match")
    })?;
    Ok(Some(row.slice_ref(value)))
}

#[cfg(test)]
mod tests {
    use levee_protocol::ids::NodeId;

    use super::*;
    use crate::log::entry_row::kind;
    use crate::log::group::{LogEntry, LogId};

    #[test]
    fn a_removed_group_leaves_a_tombstone_and_late_entries_are_refused() {
        let storage = Storage::in_memory(MemoryDisk::new());
        let log = storage.entry_log(GroupId(16), Sync::Always).unwrap();
        let append = |index| {
            let id = LogId { raft_term: 1, node: NodeId(1), index };
            let entry = LogEntry { id, kind: kind::INLINE, payload: Bytes::from_static(b"entry") };
            let (sender, receiver) = sync_channel(1);
            log.append(vec![entry], Box::new(move |result| drop(sender.send(result))));
            receiver.recv().unwrap()
        };
        append(0).unwrap();

        storage.remove_group(GroupId(16)).unwrap();

        let known = storage.queue.groups.read();
        assert!(matches!(known.get(&GroupId(16)), Some(GroupEntry::Removed { generation: 0 })));
        assert!(size_of::<GroupEntry>() <= 16);
        drop(known);
        assert!(matches!(append(1), Err(Error::GroupRemoved(GroupId(16)))));
    }

    #[test]
    fn a_recreated_group_gets_a_new_keyspace() {
        let disk = MemoryDisk::new();
        let storage = Storage::in_memory(disk.clone());
        let id = GroupId(16);
        let removed = storage.group(id).unwrap().space();
        storage.remove_group(id).unwrap();

        let space = storage.group(id).unwrap().space();

        assert!(removed.range().to <= space.range().from);
        drop(storage);
        assert_eq!(Storage::in_memory(disk).group(id).unwrap().space(), space);
    }

    #[test]
    fn the_generation_of_an_aborted_import_is_not_reused() {
        let storage = Storage::in_memory(MemoryDisk::new());
        let id = GroupId(16);
        drop(storage.import(id, 0).unwrap());

        assert_eq!(storage.group(id).unwrap().new_generation(), 2);
        storage.remove_group(id).unwrap();
        assert_eq!(storage.group(id).unwrap().space().generation, 3);
    }
}
