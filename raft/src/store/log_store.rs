//! openraft's log storage over [`EntryLog`].
//!
//! Appends are readable when `append` returns, and reported when the writer has synced them. The writer
//! preserves the order of one group's appends, votes and truncations, so a vote never overtakes an append or
//! vice versa. Reads are served from the log's in-memory tail unless a follower is far behind.
//!
//! An [early](crate::early) or disposable append is reported once it is written, and an early one on the leader once that counts.
//!
//! Unsynced groups report an append once it is written, unless it changes the membership: a replica that lost
//! such a change would count votes and acknowledgements against a quorum that no longer exists.
//!
//! A read that needs a corrupt block waits briefly for its repair. After that, applying fails and stops the
//! group until the block is repaired, while replication only pauses.

use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::Stream;
use levee_protocol::ids::GroupId;
use levee_storage::kind::{BLOCK, MEMBERSHIP};
use levee_storage::{AppendMode, Batch, Durability, EntryLog, Error, Item, LogEntry, Storage, Sync};
use openraft::OptionalSend;
use openraft::storage::{IOFlushed, LogState, RaftLogReader, RaftLogStorage};
use parking_lot::Mutex;

use crate::early::EarlyAcks;
use crate::replication::codec;
use crate::runtime::tasks::run_blocking;
use crate::store::state_machine::{read_applied_row, write_completion};
use crate::types::{Entry, LogId, TypeConfig, Vote, log_id, stored_log_id};

/// The log of one group. Clones share it; openraft reads through clones.
#[derive(Clone)]
pub(crate) struct LogStore {
    group: GroupId,
    storage: Arc<Storage>,
    log: EntryLog,
    early: Arc<EarlyAcks>,
    /// Bytes of entries that one read returns, give or take one entry.
    read_bytes: usize,
    closing: Arc<AtomicBool>,
    /// Set when a leader requested the truncation of committed entries.
    truncated_committed: Arc<AtomicBool>,
}

/// Called with the result of an append.
trait Written: FnOnce(Result<(), Error>) + Send + 'static {}

impl<F: FnOnce(Result<(), Error>) + Send + 'static> Written for F {}

/// Interval between retries of an append while the disk is full.
const DISK_FULL_RETRY: Duration = Duration::from_millis(200);
/// How long a read waits for the repair of a block. Checkpoints of the group wait for an apply that does.
const REPAIR_WAIT: Duration = Duration::from_secs(2);
const REPAIR_POLL_INTERVAL: Duration = Duration::from_millis(20);

impl LogStore {
    pub(crate) fn new(
        group: GroupId,
        storage: Arc<Storage>,
        log: EntryLog,
        early: Arc<EarlyAcks>,
        read_bytes: usize,
        closing: Arc<AtomicBool>,
        taken_back: Arc<AtomicBool>,
    ) -> Self {
        Self { group, storage, log, early, read_bytes, closing, truncated_committed: taken_back }
    }

    /// A store outside any group.
    #[cfg(test)]
    pub(crate) fn alone(group: GroupId, storage: &Arc<Storage>, log: EntryLog, read_bytes: usize) -> Self {
        let peers = Arc::new(crate::election::peers::Peers::new(&crate::Config::default()));
        let early = EarlyAcks::new(levee_protocol::ids::NodeId(1), log.clone(), peers, Arc::default());
        Self::new(group, Arc::clone(storage), log, early, read_bytes, Arc::default(), Arc::default())
    }

    /// Appends, and waits first if the disk is full.
    async fn append_when_space(
        &self,
        entries: Vec<LogEntry>,
        mode: AppendMode,
        callback: impl Written,
    ) -> Result<(), io::Error> {
        let Err(mut callback) = self.append_if_space(entries.clone(), mode, callback) else {
            return Ok(());
        };
        // Proposals and appends from leaders are normally rejected earlier; those that slip through wait
        // here. The group stalls meanwhile, and another node takes over leadership if it can.
        tracing::warn!(group = %self.group, "the disk is full; log appends wait for space");
        while !self.closing.load(Ordering::Acquire) {
            tokio::time::sleep(DISK_FULL_RETRY).await;
            match self.append_if_space(entries.clone(), mode, callback) {
                Ok(()) => return Ok(()),
                Err(back) => callback = back,
            }
        }
        Err(io::Error::other(format!("group {}: closed while its log waited for disk space", self.group)))
    }

    /// Makes everything durable that an unsynced log has written. Recovery ends such a log before its first
    /// lost block, so the blocks must be durable too: an empty checkpoint syncs them, off the writer's
    /// thread.
    async fn sync(&self) -> Result<(), Error> {
        let (done, blocks_synced) = write_completion();
        run_blocking(|| self.storage.checkpoint(self.group, Batch::new(), done));
        blocks_synced.await?;
        let (done, entries_synced) = write_completion();
        run_blocking(|| self.storage.submit(Batch::new(), Durability::Synced, done));
        entries_synced.await
    }

    /// Appends unless the disk is full, in which case it returns the callback.
    fn append_if_space<F: Written>(
        &self,
        entries: Vec<LogEntry>,
        mode: AppendMode,
        callback: F,
    ) -> Result<(), F> {
        let refused = Arc::new(Mutex::new(None));
        let when_refused = Arc::clone(&refused);
        // A slow disk must block only this group, not the others.
        self.log.append_as(
            entries,
            mode,
            Box::new(move |result| match result {
                Err(Error::DiskFull { .. }) => *when_refused.lock() = Some(callback),
                // A group is removed after its instance has stopped, which cancels the appends that are still queued.
                Err(Error::GroupRemoved(_)) => {}
                result => callback(result),
            }),
            &|wait| run_blocking(wait),
        );
        // A disk-full rejection is reported before the call returns, and changes nothing.
        refused.lock().take().map_or(Ok(()), Err)
    }

    /// Reads about `read_bytes` of entries, up to the first corrupt block. Returns `None` if that is the first
    /// entry and is not repaired in time.
    async fn read(&self, from: u64, to: u64) -> Result<Option<Vec<Entry>>, io::Error> {
        let mut stored = self.read_stored(from, to, self.read_bytes)?;
        if stored.first().is_some_and(is_corrupt) {
            self.wait_for_repair(from).await;
            stored = self.read_stored(from, to, self.read_bytes)?;
            if stored.first().is_some_and(is_corrupt) {
                return Ok(None);
            }
        }
        let intact = stored.into_iter().take_while(|stored| !is_corrupt(stored));
        intact.map(|stored| self.decode(stored)).collect::<Result<_, _>>().map(Some)
    }

    fn read_stored(&self, from: u64, to: u64, bytes_max: usize) -> Result<Vec<LogEntry>, io::Error> {
        if from >= to {
            return Ok(Vec::new());
        }
        let read = || self.log.read_past_corruption(from, to, bytes_max).map_err(io::Error::other);
        // A worker that waits for the disk would hold up heartbeats and clients.
        if self.log.is_cached(from) { read() } else { run_blocking(read) }
    }

    async fn wait_for_repair(&self, index: u64) {
        let is_pending =
            || self.storage.wait_for_repair(self.group, Item::Block(index), Duration::ZERO).is_some();
        let repaired = async {
            while is_pending() && !self.closing.load(Ordering::Acquire) {
                tokio::time::sleep(REPAIR_POLL_INTERVAL).await;
            }
        };
        let _ = tokio::time::timeout(REPAIR_WAIT, repaired).await;
    }

    /// Whether openraft applies this entry while it opens the group. Of other entries it then needs only the
    /// ids and the memberships.
    fn is_replayed(&self, index: u64) -> Result<bool, io::Error> {
        let checkpoint = read_applied_row(&self.storage, self.group).map_err(io::Error::other)?;
        let checkpointed = checkpoint.and_then(|checkpoint| checkpoint.last_log_id).map(|id| id.index);
        Ok(Some(index) > checkpointed && Some(index) <= self.log.committed().map(|id| id.index))
    }

    fn corrupt_block_error(&self, index: u64) -> io::Error {
        io::Error::other(format!("group {}: log entry {index} is corrupt and not repaired yet", self.group))
    }

    fn decode(&self, stored: LogEntry) -> Result<Entry, io::Error> {
        let id = log_id(stored.id);
        codec::entry(id, stored.kind, stored.payload).map_err(|error| {
            io::Error::other(format!("group {}: log entry {}: {error}", self.group, stored.id.index))
        })
    }

    /// The range as `[from, to)`, clamped to the log.
    fn bounds(&self, range: &impl RangeBounds<u64>) -> (u64, u64) {
        let from = match range.start_bound() {
            Bound::Included(from) => *from,
            Bound::Excluded(before) => before + 1,
            Bound::Unbounded => 0,
        };
        let to = match range.end_bound() {
            Bound::Included(last) => last + 1,
            Bound::Excluded(to) => *to,
            Bound::Unbounded => u64::MAX,
        };
        let first = self.log.purged().map_or(0, |id| id.index + 1);
        let end = self.log.last().map_or(0, |id| id.index + 1);
        (from.max(first), to.min(end))
    }
}

impl RaftLogReader<TypeConfig> for LogStore {
    /// Reads entries in chunks, so that applying a long range does not hold all of it in memory.
    async fn entries_stream<R>(
        &mut self,
        range: R,
    ) -> impl Stream<Item = Result<Entry, io::Error>> + OptionalSend
    where
        R: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let (from, to) = self.bounds(&range);
        let pieces = ChunkedReader { store: self.clone(), next: from, to, ready: Vec::new().into_iter() };
        futures::stream::unfold(pieces, |mut pieces| async move {
            pieces.next().await.map(|entry| (entry, pieces))
        })
    }

    async fn try_get_log_entries<R>(&mut self, range: R) -> Result<Vec<Entry>, io::Error>
    where
        R: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let (from, to) = self.bounds(&range);
        let mut entries = Vec::new();
        for stored in self.read_stored(from, to, usize::MAX)? {
            let index = stored.id.index;
            if is_corrupt(&stored) && self.is_replayed(index)? {
                let repaired = self.read(index, index + 1).await?;
                entries.extend(repaired.ok_or_else(|| self.corrupt_block_error(index))?);
            } else {
                entries.push(self.decode(stored)?);
            }
        }
        Ok(entries)
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, io::Error> {
        let Some(bytes) = self.log.vote() else { return Ok(None) };
        codec::decode_vote(&bytes).map(Some).map_err(|error| {
            io::Error::other(format!("group {}: the stored vote does not decode: {error}", self.group))
        })
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> Result<Vec<Entry>, io::Error> {
        // openraft sends a heartbeat in place of an empty read, and then reads again.
        let read = self.read(start, end).await.map(Option::unwrap_or_default);
        // openraft purges nothing that it is sending, and sends a snapshot to a follower that needs purged
        // entries. So this reader's replication has been cancelled, which it notices next. An error would
        // stop the group. Replication tasks also outlive a closed instance briefly, and may find its log removed.
        let is_cancelled = || {
            self.closing.load(Ordering::Acquire)
                || self.log.purged().is_some_and(|purged| start <= purged.index)
        };
        if read.is_err() && is_cancelled() {
            return Ok(Vec::new());
        }
        read
    }
}

fn is_corrupt(entry: &LogEntry) -> bool {
    entry.kind == BLOCK && entry.payload.is_empty()
}

/// Reads a range in chunks.
struct ChunkedReader {
    store: LogStore,
    next: u64,
    to: u64,
    ready: std::vec::IntoIter<Entry>,
}

impl ChunkedReader {
    async fn next(&mut self) -> Option<Result<Entry, io::Error>> {
        if let Some(entry) = self.ready.next() {
            return Some(Ok(entry));
        }
        if self.next >= self.to {
            return None;
        }
        let read = self.store.read(self.next, self.to).await;
        match read.and_then(|read| read.ok_or_else(|| self.store.corrupt_block_error(self.next))) {
            Ok(entries) if entries.is_empty() => {
                let (group, next) = (self.store.group, self.next);
                self.next = self.to;
                Some(Err(io::Error::other(format!("group {group}: log entry {next} is missing"))))
            }
            Ok(entries) => {
                self.next += entries.len() as u64;
                self.ready = entries.into_iter();
                self.ready.next().map(Ok)
            }
            Err(error) => {
                self.next = self.to;
                Some(Err(error))
            }
        }
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<TypeConfig>, io::Error> {
        let last_purged_log_id = self.log.purged().map(log_id);
        let last_log_id = self.log.last().map(log_id).or(last_purged_log_id);
        Ok(LogState { last_purged_log_id, last_log_id })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), io::Error> {
        let stored = self.log.vote().and_then(|stored| codec::decode_vote(&stored).ok());
        debug_assert!(
            stored.is_none_or(|stored| stored.leader_id().term <= vote.leader_id().term),
            "the stored term never decreases"
        );
        // A resumed leader saves the vote that it has.
        if stored == Some(*vote) {
            return Ok(());
        }
        // The only member has synced its vote for itself, and now notes that it has won. After a crash it campaigns anyway.
        let has_won_alone =
            stored.is_some_and(|stored| stored.leader_id() == vote.leader_id()) && self.early.is_alone();
        let durability = if has_won_alone { Durability::Ordered } else { Durability::Synced };
        let (done, saved) = write_completion();
        self.log.save_vote_as(codec::encode_vote(vote), durability, done);
        saved.await.map_err(io::Error::other)
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), io::Error> {
        self.log.save_committed(committed.as_ref().map(stored_log_id));
        Ok(())
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, io::Error> {
        Ok(self.log.committed().map(log_id))
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries = Vec::from_iter(entries);
        self.early.sync_before_new_members(&entries).await.map_err(io::Error::other)?;
        let (appending, early) = (self.early.begin_append(&entries), Arc::clone(&self.early));
        let entries = entries
            .into_iter()
            .map(|entry| {
                let (kind, payload): (u8, Bytes) = codec::stored_payload(entry.payload);
                LogEntry { id: stored_log_id(&entry.log_id), kind, payload }
            })
            .collect::<Vec<_>>();
        // The initial membership entry is synced by the vote that follows it.
        let changes_members = |entry: &LogEntry| entry.kind == MEMBERSHIP && entry.id.index > 0;
        if self.log.sync() == Sync::Always || !entries.iter().any(changes_members) {
            let report = move |written: Result<(), Error>| match written {
                Ok(()) => early.end_append(appending, callback),
                Err(error) => callback.io_completed(Err(io::Error::other(error))),
            };
            return self.append_when_space(entries, appending.mode, report).await;
        }
        // openraft takes a reported append to cover all earlier ones, so no later one may start before this
        // is durable.
        let (done, written) = write_completion();
        self.append_when_space(entries, AppendMode::Synced, done).await?;
        written.await.map_err(io::Error::other)?;
        self.sync().await.map_err(io::Error::other)?;
        callback.io_completed(Ok(()));
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> Result<(), io::Error> {
        tracing::debug!(group = %self.group, after = ?last.as_ref().map(|id| id.index), "truncating conflicting log entries");
        self.early.on_truncation();
        let truncated = self.log.truncate_after(last.map(|id| id.index));
        if matches!(truncated, Err(Error::Committed { .. })) {
            self.truncated_committed.store(true, Ordering::Release);
        }
        truncated.map_err(io::Error::other)
    }

    async fn purge(&mut self, upto: LogId) -> Result<(), io::Error> {
        self.log.purge_to(stored_log_id(&upto)).map_err(io::Error::other)
    }
}

#[cfg(test)]
mod tests {
    use levee_protocol::ids::NodeId;
    use levee_storage::kind::INLINE;
    use levee_storage::{MemoryDisk, Options};
    use openraft::EntryPayload;

    use super::*;
    use crate::runtime::tasks::{others_go_on, spawn};
    use crate::types::{LeaderId, Proposed};

    const GROUP: GroupId = GroupId(16);

    fn entry(index: u64, payload: &'static [u8]) -> Entry {
        let log_id = LogId::new(LeaderId { term: 1, node_id: NodeId(1) }, index);
        let payload = Bytes::from_static(payload);
        Entry { log_id, payload: EntryPayload::Normal(Proposed::synced(INLINE, payload)) }
    }

    #[tokio::test]
    async fn a_replication_read_of_purged_entries_is_empty_and_does_not_fail() {
        let storage = Storage::in_memory(MemoryDisk::new());
        let log = storage.entry_log(GROUP, Sync::Always).unwrap();
        let mut store = LogStore::alone(GROUP, &storage, log, 1 << 20);
        store.append((0..10).map(|index| entry(index, b"x")), IOFlushed::noop()).await.unwrap();

        store.purge(entry(5, b"x").log_id).await.unwrap();

        assert!(store.limited_get_log_entries(3, 8).await.unwrap().is_empty());
        assert_eq!(store.limited_get_log_entries(6, 8).await.unwrap().len(), 2);
    }

    #[tokio::test]
    async fn removal_cancels_appends_and_replication_reads_and_is_not_taken_for_corruption() {
        let options = Options { tail_bytes: 0, ..Options::default() };
        let storage = Storage::open_memory(MemoryDisk::new(), options).unwrap();
        let log = storage.entry_log(GROUP, Sync::Always).unwrap();
        let closing = Arc::new(AtomicBool::new(true));
        let mut store = LogStore { closing, ..LogStore::alone(GROUP, &storage, log, 1 << 20) };
        store.append((0..10).map(|index| entry(index, b"x")), IOFlushed::noop()).await.unwrap();

        storage.remove_group(GROUP).unwrap();

        assert!(store.limited_get_log_entries(3, 8).await.unwrap().is_empty());
        assert!(storage.corrupt_groups().is_empty());
        let reported = |result: Result<(), Error>| panic!("a cancelled append reported {result:?}");
        store.append_when_space(Vec::new(), AppendMode::Synced, reported).await.unwrap();
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn other_tasks_run_while_an_append_waits_for_a_slow_disk() {
        let disk = MemoryDisk::new();
        let options = Options { queue_bytes: 1000, ..Options::default() };
        let storage = Storage::open_memory(disk.clone(), options).unwrap();
        let log = storage.entry_log(GROUP, Sync::Always).unwrap();
        let mut store = LogStore::alone(GROUP, &storage, log.clone(), 1 << 20);
        let (first, second) = (entry(0, &[0; 1000]), entry(1, &[0; 1000]));
        disk.pause();
        store.append([first], IOFlushed::noop()).await.unwrap();

        let appending =
            spawn("appends", async move { store.append([second], IOFlushed::noop()).await.unwrap() });
        let go_on = others_go_on();
        disk.resume();
        storage.step();
        appending.await.unwrap();

        assert!(go_on);
        assert_eq!(log.last().map(|id| id.index), Some(1));
    }
}
