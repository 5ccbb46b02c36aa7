//! Hot path: the batches that one fetch has encoded, for the other readers of its partition (broker/design/kafka.md).
//!
//! Nothing here learns of removals. Instead, a reader asks the log whether an entry's messages are still those that it would read.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use levee_kafka_wire::batch::Codec;
use levee_protocol::feed::Lineage;
use levee_protocol::ids::{GroupId, Seq};
use levee_replica::log::{Leadership, Log, Shown};
use levee_runtime::clock;
use parking_lot::Mutex;

use crate::server::Server;

/// Fewer bytes of messages are encoded about as fast as they are looked up.
const READ_BYTES_MIN: usize = 4 << 10;
/// The memory that an entry takes beside its batches.
const OVERHEAD_BYTES: usize = 256;
/// How long an entry is kept, and how long a partition's reader is remembered.
const LIFETIME: Duration = Duration::from_secs(10);
const EXPIRY_INTERVAL: Duration = Duration::from_secs(5);

/// The encoded batches of all partitions on this server.
pub(crate) struct BatchCache {
    bytes_max: usize,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    partitions: HashMap<GroupId, Partition>,
    /// Oldest first. An entry that is dropped early still counts until its turn.
    inserted: VecDeque<Insertion>,
    bytes: usize,
}

struct Insertion {
    group: GroupId,
    from: Seq,
    bytes: usize,
    at: u64,
}

struct Partition {
    source: Source,
    /// The connection that has read last, and when.
    reader: (u64, u64),
    /// When one connection last followed another. A lone reader would only pay for the copies.
    shared_at: Option<u64>,
    entries: BTreeMap<Seq, Arc<Entry>>,
}

/// All that batches depend on, beside their messages and their codec.
#[derive(Clone, PartialEq)]
pub(super) struct Source {
    group: GroupId,
    leadership: Leadership,
    /// Of the stream's configuration.
    revision: u64,
    lineage: Lineage,
}

impl Source {
    pub(super) fn of(log: &Log, lineage: &Lineage) -> Self {
        let stream = log.stream();
        let (group, revision) = (stream.group, stream.revision);
        Self { group, leadership: log.leadership(), revision, lineage: lineage.clone() }
    }
}

/// Complete batches.
pub(super) struct Entry {
    pub(super) summary: Summary,
    pub(super) codec: Option<Codec>,
    pub(super) batches: Box<[u8]>,
}

/// The messages of some batches.
#[derive(Clone, Copy)]
pub(super) struct Summary {
    pub(super) shown: Shown,
    /// Their size with frames, by which fetches are limited.
    pub(super) read_bytes: usize,
    pub(super) payload_bytes: u64,
}

/// What the cache has for a reader's position.
#[derive(Default)]
pub(super) struct Found {
    /// The entry that begins there, which may be stale.
    pub(super) entry: Option<Arc<Entry>>,
    /// Where the next entry begins.
    pub(super) next: Option<Seq>,
}

impl BatchCache {
    pub(crate) fn new(bytes_max: usize) -> Self {
        Self { bytes_max, state: Mutex::default() }
    }

    /// Also records that the connection `reader` reads the partition.
    pub(super) fn find(&self, source: &Source, reader: u64, from: Seq) -> Found {
        let now = clock::ticks();
        let new = || Partition {
            source: source.clone(),
            reader: (reader, now),
            shared_at: None,
            entries: BTreeMap::new(),
        };
        let mut state = self.state.lock();
        let partition = state.partitions.entry(source.group).or_insert_with(new);
        if partition.source != *source {
            *partition = new();
        }
        if std::mem::replace(&mut partition.reader, (reader, now)).0 != reader {
            partition.shared_at = Some(now);
        }
        let next = partition.entries.range(from.next()..).next().map(|(next, _)| *next);
        Found { entry: partition.entries.get(&from).cloned(), next }
    }

    /// Keeps a copy of the batches if their partition has several readers.
    pub(super) fn offer(&self, source: &Source, summary: Summary, codec: Option<Codec>, batches: &[u8]) {
        let (from, bytes) = (summary.shown.from, batches.len() + OVERHEAD_BYTES);
        let is_wanted = |partition: &Partition| {
            partition.source == *source
                && partition.shared_at.is_some_and(is_recent)
                && !partition.entries.contains_key(&from)
        };
        if summary.read_bytes < READ_BYTES_MIN
            || bytes > self.bytes_max
            || !self.state.lock().partitions.get(&source.group).is_some_and(is_wanted)
        {
            return;
        }
        // The copy is made without the lock.
        let entry = Arc::new(Entry { summary, codec, batches: batches.into() });
        let mut state = self.state.lock();
        state.evict_while(|state| state.bytes + bytes > self.bytes_max);
        if let Some(partition) = state.partitions.get_mut(&source.group).filter(|found| is_wanted(found)) {
            partition.entries.insert(from, entry);
            state.inserted.push_back(Insertion { group: source.group, from, bytes, at: clock::ticks() });
            state.bytes += bytes;
        }
    }

    /// Drops the entries of a partition, after one was found stale. A removal seldom affects only one.
    pub(super) fn clear(&self, source: &Source) {
        if let Some(partition) = self.state.lock().partitions.get_mut(&source.group) {
            partition.entries.clear();
        }
    }
}

impl State {
    fn evict_while(&mut self, must_evict: impl Fn(&Self) -> bool) {
        while must_evict(self)
            && let Some(Insertion { group, from, bytes, .. }) = self.inserted.pop_front()
        {
            self.bytes -= bytes;
            if let Some(partition) = self.partitions.get_mut(&group) {
                partition.entries.remove(&from);
            }
        }
    }
}

/// Drops old entries for as long as the frontend runs. That returns their memory, and leaves no copy of an erased message.
pub(crate) async fn expire(server: Arc<Server>) {
    loop {
        tokio::time::sleep(EXPIRY_INTERVAL).await;
        let mut state = server.batches.state.lock();
        state.evict_while(|state| state.inserted.front().is_some_and(|oldest| !is_recent(oldest.at)));
        state.partitions.retain(|_, partition| is_recent(partition.reader.1));
    }
}

fn is_recent(at: u64) -> bool {
    clock::since(at) < LIFETIME
}
