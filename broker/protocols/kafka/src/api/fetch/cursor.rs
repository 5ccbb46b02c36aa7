//! Hot path: one partition's part of a Fetch response.

use levee_kafka_wire::batch::{BatchWriter, Codec};
use levee_kafka_wire::message::Message;
use levee_kafka_wire::response::fetch::{Bounds, TopicKey};
use levee_protocol::api::site::Role;
use levee_protocol::ids::Seq;
use levee_protocol::record::RecordRef;
use levee_protocol::time::Timestamp;
use levee_protocol::topic::KeyRule;
use levee_replica::log::{Log, Page, Position, Shown};
use levee_router::outbound::TrafficCount;
use levee_runtime::budget::Share;
use levee_runtime::tasks;
use uuid::Uuid;

use super::cache::{Entry, Found, Source, Summary};
use super::session::{Asked, Key};
use super::size;
use crate::error::{Code, Refusal};
use crate::topics::{IdLookup, Isolation, Readable, leader_epoch, offset, seq};
use crate::user::User;

/// One read holds the stream's lock.
const READ_BYTES_MAX: usize = 2 << 20;
/// A response may have this much even if the server's budget for unread messages is used up.
const RESPONSE_BYTES_MIN: usize = 64 << 10;
/// More would delay the other tasks of this thread.
const INLINE_COMPRESSION_BYTES_MAX: usize = 64 << 10;

pub(super) struct Cursor {
    log: Log,
    position: Position,
    isolation: Isolation,
    from: Seq,
    next: Seq,
    /// What the partition's limit leaves.
    room: usize,
    /// Of the Fetch request.
    version: i16,
    /// `None` if this reader's batches may differ from those of others.
    source: Option<Source>,
    /// Complete batches.
    batches: Vec<u8>,
    /// The records that follow them.
    open: Option<Open>,
}

/// Records that are being encoded.
struct Open {
    records: BatchWriter,
    /// Its range ends at the last record.
    summary: Summary,
    /// Whether the stream keeps messages in that range that are not among the records.
    has_hidden: bool,
}

/// What all partitions of a response have read.
pub(super) struct Progress {
    bytes_max: usize,
    /// Including messages that the user may not receive.
    pub(super) read_bytes: usize,
    pub(super) sent: TrafficCount,
    /// Counts the response until the socket's queue does. A fetch may hold it for a minute while it waits for more.
    unread: Share,
}

impl Progress {
    pub(super) fn new(bytes_max: usize, unread: Share) -> Self {
        Self { bytes_max, read_bytes: 0, sent: TrafficCount::default(), unread }
    }

    fn room(&self) -> usize {
        self.bytes_max.min(self.unread.unused().max(RESPONSE_BYTES_MIN)).saturating_sub(self.read_bytes)
    }
}

impl Cursor {
    pub(super) async fn open(
        user: &User,
        version: i16,
        key: &Key,
        asked: Asked,
        lookup: &mut IdLookup,
    ) -> Result<Self, Refusal> {
        let Readable { log, position } = match &key.topic {
            TopicKey::Name(name) => user.readable(name, key.partition, asked.leader_epoch)?,
            TopicKey::Id(id) => {
                let topic = lookup.find(user, Uuid::from_u128(*id), key.partition).await?;
                let readable = user.readable(&topic.name, key.partition, asked.leader_epoch)?;
                // The topic may have been created again since the lookup.
                let is_same = topic.group(key.partition) == Some(readable.log.stream().group);
                is_same.then_some(readable).ok_or(Code::UnknownTopicId)?
            }
        };
        let is_in_range = |from: &Seq| *from >= position.start || *from >= log.start().lowest;
        let from = seq(asked.offset).filter(is_in_range).ok_or(Code::OffsetOutOfRange)?;
        if from > position.skipped_to.next() {
            // The consumer resets its position after this error, so a deposed leader or a lagging standby must not send it.
            let is_certain = position.role != Role::Standby
                && log.confirm().await
                && log.position().is_some_and(|now| from > now.skipped_to.next());
            return Err(if is_certain { Code::OffsetOutOfRange } else { Code::NotLeaderOrFollower }.into());
        }
        let room = size(asked.bytes_max).clamp(1, READ_BYTES_MAX);
        // A copy of another stream may go back, and store other messages at the same sequences.
        let source = (position.role == Role::Origin && user.may_receive_all())
            .then(|| Source::of(&log, &position.lineage));
        let (isolation, batches) = (asked.isolation, Vec::new());
        Ok(Self { log, position, isolation, from, next: from, room, version, source, batches, open: None })
    }

    pub(super) fn log(&self) -> &Log {
        &self.log
    }

    /// Whether it has read all that there is, and has no mere gap to report.
    pub(super) fn may_wait(&self) -> bool {
        // An older client passes only so many offsets with each fetch, and would spin through the gap of a promotion.
        let is_wide = i32::try_from(self.next.0.saturating_sub(self.from.0)).is_err();
        let has_records = self.open.is_some() || !self.batches.is_empty();
        self.is_at_end() && (has_records || self.next == self.from || is_wide)
    }

    fn is_at_end(&self) -> bool {
        self.next > self.isolation.last(&self.position)
    }

    fn refresh(&mut self) -> Result<(), Code> {
        let now = self.log.position().filter(|now| now.role == self.position.role && self.log.is_current());
        self.position = now.ok_or(Code::NotLeaderOrFollower)?;
        Ok(())
    }

    pub(super) async fn read(&mut self, user: &User, progress: &mut Progress) -> Result<(), Code> {
        self.refresh()?;
        let (room, before) = (self.room.min(progress.room()), progress.read_bytes);
        while progress.read_bytes - before < room && !self.is_at_end() {
            let read = progress.read_bytes - before;
            let Found { entry, next } = self.find(user);
            match entry {
                Some(entry) if entry.summary.read_bytes <= room - read => {
                    self.reuse(user, &entry, progress).await?
                }
                // A small rest would only move this reader off the offsets at which the others fetch.
                _ if read > room / 2 => break,
                _ => {
                    // Ending before the next entry brings this reader to those offsets.
                    let until = next.map_or(Seq(u64::MAX), Seq::previous);
                    match self.encode(user, until, room - read, progress).await {
                        Ok(()) if Some(self.next) == next => {}
                        Err(code) if read == 0 => return Err(code),
                        // The next fetch meets the same error.
                        Ok(()) | Err(_) => break,
                    }
                }
            }
        }
        self.room = self.room.saturating_sub(progress.read_bytes - before);
        Ok(())
    }

    /// Looks up the next offset in the cache. An entry that it returns has what a read would give now.
    fn find(&self, user: &User) -> Found {
        let (Some(source), cache) = (&self.source, &user.server.batches) else { return Found::default() };
        let Found { entry, next } = cache.find(source, user.client.cid, self.next);
        let entry = entry.filter(|entry| entry.codec == self.codec());
        if entry.as_ref().is_some_and(|entry| !self.log.still_shows(entry.summary.shown)) {
            cache.clear(source);
            return Found::default();
        }
        Found { entry, next }
    }

    async fn reuse(&mut self, user: &User, entry: &Entry, progress: &mut Progress) -> Result<(), Code> {
        self.complete_batches(user).await?;
        let Summary { shown, read_bytes, payload_bytes } = entry.summary;
        self.batches.extend_from_slice(&entry.batches);
        self.next = shown.through.next();
        if self.is_at_end() {
            // The entry may be newer than the position, and a response has no records beyond its bounds.
            self.refresh()?;
        }
        progress.read_bytes += read_bytes;
        progress.sent += TrafficCount { msgs: shown.count, bytes: payload_bytes };
        progress.unread.set(progress.read_bytes);
        user.account.metrics.cached.increment(shown.count);
        Ok(())
    }

    async fn encode(
        &mut self,
        user: &User,
        until: Seq,
        room: usize,
        progress: &mut Progress,
    ) -> Result<(), Code> {
        let (key, from) = (KeyRule::of(&self.log.stream().config), self.next);
        // Many reads may wait for the disk at once.
        progress.unread.set(progress.read_bytes + room);
        let (Position { lineage, last, .. }, open) = (&self.position, &mut self.open);
        let visit = |seq: Seq, record: RecordRef<'_>| {
            progress.read_bytes += record.framed_bytes();
            if !user.may_receive(record.subject) {
                return;
            }
            let expected = || {
                (last.0.saturating_sub(seq.0) as usize + 2).saturating_mul(record.framed_bytes()).min(room)
            };
            let open = open.get_or_insert_with(|| Open::new(from, expected()));
            let (subject, header, payload) = (record.subject, record.header, record.payload);
            open.records.set_leader_epoch(leader_epoch(lineage.epoch_of(seq.0)));
            let message = Message { subject, header, payload, stored_millis: record.timestamp.millis() };
            open.records.push_message(offset(seq), message, || key.select(subject, header));
            open.count(seq, &record);
            progress.sent += TrafficCount { msgs: 1, bytes: payload.len() as u64 };
        };
        let read = match self.isolation {
            Isolation::ReadUncommitted => self.log.read_uncommitted(from..=until, room, visit).await,
            Isolation::ReadCommitted => self.log.read(from..=until, room, visit).await,
        };
        progress.unread.set(progress.read_bytes);
        let Page { through, last, stable, has_hidden } = read.map_err(|_| Code::KafkaStorageError)?;
        (self.next, self.position.last) = (through.next(), last);
        self.position.first_unstable = (stable < last).then(|| stable.next());
        if let Some(open) = &mut self.open {
            open.has_hidden |= has_hidden;
        }
        Ok(())
    }

    pub(super) fn bounds(&self) -> Bounds {
        // A consumer that stands in a final gap is at the end too, which clients recognize only by an equal offset.
        let end = self.position.last.next().max(self.from);
        let start = self.log.start().reported.min(end);
        let stable = self.position.first_unstable.unwrap_or(end).max(start);
        Bounds { start: offset(start), stable: offset(stable), end: offset(end) }
    }

    /// The batches, which take the consumer to the first offset that was not read.
    pub(super) async fn finish(mut self, user: &User) -> Vec<u8> {
        let (through, epoch) = self.last_read();
        if self.open.is_none() && self.batches.is_empty() && through >= self.from {
            return BatchWriter::gap(offset(self.from)..=offset(through), epoch, self.version);
        }
        // Without records, the client keeps its position.
        self.complete_batches(user).await.map(|()| self.batches).unwrap_or_default()
    }

    /// The last sequence that was read or skipped, and its leader epoch.
    fn last_read(&self) -> (Seq, i32) {
        let through = Seq(self.next.0 - 1);
        (through, leader_epoch(self.position.lineage.epoch_of(through.0)))
    }

    fn codec(&self) -> Option<Codec> {
        let stream = self.log.stream();
        stream.config.topic_config("compression.type").and_then(|name| Codec::of_topic(name, self.version))
    }

    /// Turns the open records into batches, and offers them to the cache. Fails only at shutdown.
    async fn complete_batches(&mut self, user: &User) -> Result<(), Code> {
        let Some(Open { mut records, mut summary, has_hidden }) = self.open.take() else { return Ok(()) };
        let ((through, epoch), codec) = (self.last_read(), self.codec());
        if self.is_at_end() {
            records.end_at(offset(through), epoch, self.version);
        } else {
            records.extend_through(offset(through), epoch);
        }
        let batches = match codec {
            Some(codec) => compress(codec, records.into_vec()).await.ok_or(Code::KafkaStorageError)?,
            None => records.into_vec(),
        };
        // A gap at the end is encoded for the client's version and isolation level.
        let stable = self.position.stable();
        let suits_all = through < stable || (through == stable && summary.shown.through == through);
        if let Some(source) = self.source.as_ref().filter(|_| suits_all && !has_hidden) {
            summary.shown.through = through;
            user.server.batches.offer(source, summary, codec, &batches);
        }
        if self.batches.is_empty() {
            self.batches = batches;
        } else {
            self.batches.extend_from_slice(&batches);
        }
        Ok(())
    }
}

impl Open {
    fn new(from: Seq, capacity: usize) -> Self {
        let shown = Shown { from, through: from, count: 0, oldest: Timestamp(i64::MAX) };
        let summary = Summary { shown, read_bytes: 0, payload_bytes: 0 };
        Self { records: BatchWriter::with_capacity(capacity), summary, has_hidden: false }
    }

    fn count(&mut self, seq: Seq, record: &RecordRef<'_>) {
        let Summary { shown, read_bytes, payload_bytes } = &mut self.summary;
        (shown.through, shown.count, shown.oldest) =
            (seq, shown.count + 1, shown.oldest.min(record.timestamp));
        *read_bytes += record.framed_bytes();
        *payload_bytes += record.payload.len() as u64;
    }
}

async fn compress(codec: Codec, batches: Vec<u8>) -> Option<Vec<u8>> {
    if batches.len() <= INLINE_COMPRESSION_BYTES_MAX {
        return Some(codec.compress_batches(&batches));
    }
    tasks::offload(move || codec.compress_batches(&batches)).await.ok()
}
