//! What is stored for a transactional id, and its transitions. Tags are a format: never renumber or reuse one.

use kafka_protocol::ResponseError;
use levee_protocol::transaction::{TransactionId, Verdict};
use prost::{Enumeration, Message};

use super::Decision;
use crate::context::Context;
use crate::messages::require;
use crate::records::OffsetRecord;

// Estimates for structs, map nodes and copies of names.
const RECORD_OVERHEAD_BYTES: usize = 512;
const PARTITION_OVERHEAD_BYTES: usize = 64;
const OFFSET_OVERHEAD_BYTES: usize = 256;

#[derive(Clone, Message, PartialEq)]
pub(super) struct TransactionRecord {
    #[prost(string, tag = "1")]
    pub(super) name: String,
    #[prost(message, required, tag = "2")]
    pub(super) producer: Producer,
    /// The same client before its epoch was bumped, as long as it may not know of that. A client that another has replaced is
    /// never here.
    #[prost(message, optional, tag = "3")]
    pub(super) previous: Option<Producer>,
    #[prost(int32, tag = "4")]
    pub(super) timeout_ms: i32,
    #[prost(enumeration = "State", tag = "5")]
    pub(super) state: i32,
    /// The current or last transaction.
    #[prost(message, required, tag = "6")]
    pub(super) id: TransactionId,
    #[prost(int64, tag = "7")]
    pub(super) started_at_ms: i64,
    #[prost(int64, tag = "8")]
    pub(super) updated_at_ms: i64,
    /// The last loss of the stream of groups, when `producer` got its id. After another, the client may be ahead of this record.
    #[prost(sint64, tag = "9")]
    pub(super) last_loss: i64,
    /// Ordered by topic and partition.
    #[prost(message, repeated, tag = "10")]
    pub(super) partitions: Vec<AddedPartition>,
    /// Ordered by group, topic and partition. They take effect with the commit.
    #[prost(message, repeated, tag = "11")]
    pub(super) offsets: Vec<OffsetRecord>,
}

impl TransactionRecord {
    pub(super) fn is_valid(&self) -> bool {
        State::try_from(self.state).is_ok()
            && self.partitions.is_sorted_by_key(AddedPartition::key)
            && self.offsets.is_sorted_by_key(OffsetRecord::key)
            && self.offsets.iter().all(|pending| pending.offset.topic_id.len() == 16)
    }

    pub(super) fn is_outdated(&self, cx: &Context) -> bool {
        self.last_loss != cx.last_loss
    }

    /// Requires the producer that now owns the transactional id.
    pub(super) fn check(&self, cx: &Context, producer: Producer) -> Result<(), ResponseError> {
        let is_known =
            producer.id == self.producer.id || self.previous.is_some_and(|old| old.id == producer.id);
        require(is_known, ResponseError::InvalidProducerIdMapping)?;
        require(producer == self.producer && !self.is_outdated(cx), ResponseError::ProducerFenced)
    }

    /// Whether the current or last transaction has the batches of this producer.
    pub(super) fn is_written_by(&self, producer: Producer) -> bool {
        (self.id.producer, self.id.epoch) == (producer.id.cast_unsigned(), producer.epoch.cast_unsigned())
    }

    /// Fences the present epoch. `previous` may still ask for the new one.
    pub(super) fn bump(&mut self, cx: &Context, previous: Option<Producer>) {
        self.previous = previous;
        if self.is_outdated(cx) || self.producer.epoch >= i32::from(i16::MAX - 1) {
            (self.producer, self.last_loss) = (Producer::new(cx, &self.name), cx.last_loss);
        } else {
            self.producer.epoch += 1;
        }
    }

    /// Begins a transaction unless one is ongoing.
    pub(super) fn begin(&mut self, cx: &Context) {
        if self.state() != State::Ongoing {
            let (producer, epoch) = (self.producer.id.cast_unsigned(), self.producer.epoch.cast_unsigned());
            self.id = TransactionId { producer, epoch, number: self.id.number + 1 };
            (self.previous, self.started_at_ms) = (None, cx.now_ms);
            self.set_state(State::Ongoing);
        }
    }

    pub(super) fn decide(&mut self, verdict: Verdict) {
        match verdict {
            Verdict::Commit => self.set_state(State::PrepareCommit),
            Verdict::Abort => {
                self.set_state(State::PrepareAbort);
                self.offsets = Vec::new();
            }
        }
    }

    /// Aborts against the producer's will. Its epoch is fenced, or it would commit the rest of its records as a new transaction.
    pub(super) fn force_abort(&mut self, cx: &Context) {
        self.decide(Verdict::Abort);
        // An outdated record refuses every epoch already, and must still recognize the producer's id.
        if !self.is_outdated(cx) {
            self.bump(cx, Some(self.producer));
        }
    }

    /// What the partitions must still be told.
    pub(super) fn decision(&self) -> Option<Decision> {
        let verdict = self.state().verdict().filter(|_| self.state().is_ending())?;
        let partitions = self.partitions.iter().map(|added| (added.topic.clone(), added.partition)).collect();
        Some(Decision { name: self.name.clone(), id: self.id, verdict, partitions })
    }

    pub(super) fn find_partition(&self, topic: &str, partition: i32) -> Result<usize, usize> {
        self.partitions.binary_search_by_key(&(topic, partition), AddedPartition::key)
    }

    pub(super) fn memory_bytes(&self) -> usize {
        RECORD_OVERHEAD_BYTES
            + 2 * self.name.len()
            + self.encoded_len()
            + PARTITION_OVERHEAD_BYTES * self.partitions.len()
            + OFFSET_OVERHEAD_BYTES * self.offsets.len()
    }
}

/// A producer id with an epoch, as clients send them.
#[derive(Clone, Copy, Eq, Message, PartialEq)]
pub(super) struct Producer {
    #[prost(int64, tag = "1")]
    pub(super) id: i64,
    #[prost(int32, tag = "2")]
    pub(super) epoch: i32,
}

impl Producer {
    /// Ids are random, because a counter would go back with a restore. Flink relies on the first epoch being 0.
    pub(super) fn new(cx: &Context, name: &str) -> Self {
        let random = cx.unique(name);
        Self { id: (i64::from_be_bytes(std::array::from_fn(|at| random[at])) & i64::MAX).max(1), epoch: 0 }
    }

    pub(super) fn of(id: i64, epoch: i16) -> Self {
        Self { id, epoch: epoch.into() }
    }
}

#[derive(Clone, Message, PartialEq)]
pub(super) struct AddedPartition {
    #[prost(string, tag = "1")]
    pub(super) topic: String,
    #[prost(int32, tag = "2")]
    pub(super) partition: i32,
    /// The partition's last loss when it was added. Another has aborted the records there.
    #[prost(sint64, tag = "3")]
    pub(super) last_loss: i64,
}

impl AddedPartition {
    pub(super) fn key(&self) -> (&str, i32) {
        (&self.topic, self.partition)
    }
}

/// Kafka's states of a transactional id.
#[derive(Clone, Copy, Debug, Enumeration, Eq, PartialEq)]
pub(super) enum State {
    Empty = 0,
    Ongoing = 1,
    PrepareCommit = 2,
    PrepareAbort = 3,
    CompleteCommit = 4,
    CompleteAbort = 5,
}

impl State {
    pub(super) fn verdict(self) -> Option<Verdict> {
        match self {
            Self::Empty | Self::Ongoing => None,
            Self::PrepareCommit | Self::CompleteCommit => Some(Verdict::Commit),
            Self::PrepareAbort | Self::CompleteAbort => Some(Verdict::Abort),
        }
    }

    /// Whether it is decided, and some partitions may not know that.
    pub(super) fn is_ending(self) -> bool {
        matches!(self, Self::PrepareCommit | Self::PrepareAbort)
    }

    pub(super) fn is_idle(self) -> bool {
        self != Self::Ongoing && !self.is_ending()
    }

    pub(super) fn as_str(self) -> &'static str {
        match self {
            Self::Empty => "Empty",
            Self::Ongoing => "Ongoing",
            Self::PrepareCommit => "PrepareCommit",
            Self::PrepareAbort => "PrepareAbort",
            Self::CompleteCommit => "CompleteCommit",
            Self::CompleteAbort => "CompleteAbort",
        }
    }
}
