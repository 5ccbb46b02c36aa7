//! The progress of all consumers of a stream since the last report, batched into one entry.

use crate::ids::{ConsumerName, Seq};
use crate::time::Timestamp;

/// One progress entry.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Progress {
    /// The leader's time.
    pub now: Timestamp,
    /// One row for each consumer that did something.
    pub consumers: Vec<ConsumerProgress>,
}

impl Progress {
    /// Whether it uses dead letters, keys or persisted ack waits, which earlier releases do not know.
    #[must_use]
    pub(crate) fn is_extended(&self) -> bool {
        self.consumers.iter().any(|consumer| {
            !consumer.dead.is_empty()
                || !consumer.passed.is_empty()
                || !consumer.waits.is_empty()
                || consumer.through != Seq::NONE
        })
    }
}

/// One consumer's progress, applied in this order: skipped messages, deliveries, restarted ack waits, dead
/// letters, settlements.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct ConsumerProgress {
    /// Which consumer.
    pub name: ConsumerName,
    /// The incarnation of the consumer this speaks of (its creation sequence in the log), so that progress of
    /// a deleted and re-created consumer of the same name is dropped.
    pub incarnation: u64,
    /// Messages that were skipped to wait in their lanes, ascending. They are delivered later.
    pub passed: Vec<Seq>,
    /// Deliveries, in order.
    pub delivered: Vec<DeliveredRun>,
    /// Everything up to this sequence was delivered or does not match the consumer. Set when its filters
    /// change, because only the leader knows how far it has scanned; `NONE` otherwise.
    pub through: Seq,
    /// Unacked messages whose ack wait starts at a time other than their delivery, possibly in the future:
    /// after an in-progress ack or a delayed nak.
    pub waits: Vec<(Seq, Timestamp)>,
    /// Messages that become dead letters. They stay unacked until settled and are not redelivered.
    pub dead: Vec<DeadMessage>,
    /// Settled stream sequences, as inclusive runs, in order.
    pub settled: Vec<SettledRun>,
}

/// A message that becomes a dead letter.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct DeadMessage {
    /// Its stream sequence.
    pub seq: Seq,
    /// Why it becomes a dead letter.
    pub cause: DeathCause,
    /// The reason from the client that terminated it, or empty.
    pub detail: String,
}

/// Why a message becomes a dead letter.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum DeathCause {
    /// It was delivered `max_deliver` times.
    MaxDeliver,
    /// A client terminated it.
    Terminated,
}

/// Consecutive deliveries: delivery `i` of the run sent stream sequence `first_seq + i` under consumer
/// sequence `first_consumer_seq + i`.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct DeliveredRun {
    /// Consumer sequence of the first delivery.
    pub first_consumer_seq: u64,
    /// Stream sequence of the first delivery.
    pub first_seq: Seq,
    /// How many deliveries.
    pub count: u32,
    /// Which attempt this was, 1 for a first delivery; the same for the whole run. 0 is reserved for the encoding of
    /// a command that returns a settled message to the consumer.
    pub attempt: u32,
    /// When the leader sent them.
    pub at: Timestamp,
}

/// Consecutive stream sequences that were settled in one way.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct SettledRun {
    /// First stream sequence.
    pub first: Seq,
    /// Last stream sequence, inclusive.
    pub last: Seq,
    /// How.
    pub how: Settlement,
}

/// How a delivery ended.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Settlement {
    /// Acknowledged one by one.
    Acked,
    /// Acknowledged by "all": everything up to and including `last` is settled; `first` equals `last`.
    AckedAll,
    /// Terminated: never again.
    Terminated,
    /// Reached `max_deliver`: no longer pending, but the message stays in the stream.
    Exhausted,
    /// It waited in a lane, and no longer matches the filters. A work queue keeps it for another consumer. Feature level 8.
    Unwanted,
}
