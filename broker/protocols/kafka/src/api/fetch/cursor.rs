//! Hot path: one partition's part of a Fetch response.

use levee_kafka_wire::batch::{BatchWriter, Codec};
use levee_kafka_wire::message::Message;
use levee_kafka_wire::response::fetch::{Bounds, TopicKey};
use levee_protocol::api::site::Role;
use levee_protocol::ids::Seq;
use levee_protocol::record::RecordRef;
use levee_protocol::topic::KeyRule;
use levee_replica::log::{Log, Page, Position};
use levee_router::outbound::TrafficCount;
use levee_runtime::budget::Share;
use levee_runtime::tasks;
use uuid::Uuid;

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
    records: Option<BatchWriter>,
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
        Ok(Self { log, position, isolation: asked.isolation, from, next: from, room, records: None })
    }

    pub(super) fn log(&self) -> &Log {
        &self.log
    }

    /// Whether it has read all that there is, and has no mere gap to report.
    pub(super) fn may_wait(&self) -> bool {
        // An older client passes only so many offsets with each fetch, and would spin through the gap of a promotion.
        let is_wide = i32::try_from(self.next.0.saturating_sub(self.from.0)).is_err();
        self.is_at_end() && (self.records.is_some() || self.next == self.from || is_wide)
    }

    fn is_at_end(&self) -> bool {
        self.next > self.isolation.last(&self.position)
    }

    pub(super) async fn read(&mut self, user: &User, progress: &mut Progress) -> Result<(), Code> {
        let now = self.log.position().filter(|now| now.role == self.position.role && self.log.is_current());
        self.position = now.ok_or(Code::NotLeaderOrFollower)?;
        let room = self.room.min(progress.room());
        if room == 0 || self.is_at_end() {
            return Ok(());
        }
        let (key, before) = (KeyRule::of(&self.log.stream().config), progress.read_bytes);
        // Many reads may wait for the disk at once.
        progress.unread.set(before + room);
        let (Position { lineage, last, .. }, records) = (&self.position, &mut self.records);
        let visit = |seq: Seq, record: RecordRef<'_>| {
            progress.read_bytes += record.framed_bytes();
            if !user.may_receive(record.subject) {
                return;
            }
            let expected = || {
                (last.0.saturating_sub(seq.0) as usize + 2).saturating_mul(record.framed_bytes()).min(room)
            };
            let records = records.get_or_insert_with(|| BatchWriter::with_capacity(expected()));
            let (subject, header, payload) = (record.subject, record.header, record.payload);
            records.set_leader_epoch(leader_epoch(lineage.epoch_of(seq.0)));
            let message = Message { subject, header, payload, stored_millis: record.timestamp.millis() };
            records.push_message(offset(seq), message, || key.select(subject, header));
            progress.sent += TrafficCount { msgs: 1, bytes: payload.len() as u64 };
        };
        let read = match self.isolation {
            Isolation::ReadUncommitted => self.log.read_uncommitted(self.next, room, visit).await,
            Isolation::ReadCommitted => self.log.read(self.next, room, visit).await,
        };
        progress.unread.set(progress.read_bytes);
        let Page { through, last, stable } = read.map_err(|_| Code::KafkaStorageError)?;
        (self.next, self.position.last) = (through.next(), last);
        self.position.first_unstable = (stable < last).then(|| stable.next());
        self.room = self.room.saturating_sub(progress.read_bytes - before);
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
    pub(super) async fn finish(self, version: i16) -> Vec<u8> {
        let (through, is_at_end) = (Seq(self.next.0 - 1), self.is_at_end());
        let epoch = leader_epoch(self.position.lineage.epoch_of(through.0));
        match self.records {
            Some(mut records) => {
                if is_at_end {
                    records.end_at(offset(through), epoch, version);
                } else {
                    records.extend_through(offset(through), epoch);
                }
                let stream = self.log.stream();
                match stream
                    .config
                    .topic_config("compression.type")
                    .and_then(|name| Codec::of_topic(name, version))
                {
                    Some(codec) => compress(codec, records.into_vec()).await,
                    None => records.into_vec(),
                }
            }
            None if through >= self.from => {
                BatchWriter::gap(offset(self.from)..=offset(through), epoch, version)
            }
            None => Vec::new(),
        }
    }
}

async fn compress(codec: Codec, batches: Vec<u8>) -> Vec<u8> {
    if batches.len() <= INLINE_COMPRESSION_BYTES_MAX {
        return codec.compress_batches(&batches);
    }
    // This fails only at shutdown. Without records, the client keeps its position.
    tasks::offload(move || codec.compress_batches(&batches)).await.unwrap_or_default()
}
