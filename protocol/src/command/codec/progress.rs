//! The encoding of consumers' progress, and of returns.
//!
//! Release 0.5.0 wrote a return as progress whose only delivery has attempt 0, which no dispatcher reports. A return keeps those bytes.

use bytes::Bytes;
use prost::Message;

use super::{Undecodable, consumer_name, framed, message, number};
use crate::command::StreamCommand;
use crate::command::progress::{
    ConsumerProgress, DeadMessage, DeathCause, DeliveredRun, Progress, SettledRun, Settlement,
};
use crate::ids::{ConsumerName, Seq};
use crate::time::Timestamp;

impl Progress {
    /// The bytes of its log entry.
    pub(crate) fn encode(&self) -> Bytes {
        let number = if self.is_extended() { number::EXTENDED_PROGRESS } else { number::PROGRESS };
        framed(number, &ProgressBody::from(self))
    }

    /// Reads what follows the number of its log entry.
    pub(crate) fn decode(body: &[u8]) -> Result<Self, Undecodable> {
        message::<ProgressBody>(body)?.into_progress()
    }

    /// The progress that encodes a return.
    pub(crate) fn of_return(now: Timestamp, name: ConsumerName, incarnation: u64, seq: Seq) -> Self {
        let delivery = DeliveredRun { first_consumer_seq: 0, first_seq: seq, count: 1, attempt: 0, at: now };
        let row = ConsumerProgress {
            name,
            incarnation,
            delivered: vec![delivery],
            passed: Vec::new(),
            through: Seq::NONE,
            waits: Vec::new(),
            dead: Vec::new(),
            settled: Vec::new(),
        };
        Self { now, consumers: vec![row] }
    }
}

impl StreamCommand {
    /// The command that this progress encodes.
    pub(crate) fn from_progress(progress: Progress) -> Self {
        if let [row] = &progress.consumers[..]
            && let [DeliveredRun { first_seq: seq, attempt: 0, .. }] = row.delivered[..]
        {
            return Self::Return {
                now: progress.now,
                name: row.name.clone(),
                incarnation: row.incarnation,
                seq,
            };
        }
        Self::Progress(progress)
    }
}

/// Persisted: never renumber, add at the end.
const fn settlement_number(how: Settlement) -> u32 {
    match how {
        Settlement::Acked => 0,
        Settlement::AckedAll => 1,
        Settlement::Terminated => 2,
        Settlement::Exhausted => 3,
        Settlement::Unwanted => 4,
    }
}

impl DeathCause {
    /// The number it is persisted as.
    #[must_use]
    pub const fn number(self) -> u32 {
        match self {
            Self::MaxDeliver => 0,
            Self::Terminated => 1,
        }
    }

    /// The cause that is persisted as this number.
    pub fn from_number(number: u32) -> Result<Self, Undecodable> {
        match number {
            0 => Ok(Self::MaxDeliver),
            1 => Ok(Self::Terminated),
            unknown => Err(Undecodable(format!("unknown dead-letter cause {unknown}"))),
        }
    }
}

pub(super) fn settlement_from(number: u32) -> Result<Settlement, Undecodable> {
    match number {
        0 => Ok(Settlement::Acked),
        1 => Ok(Settlement::AckedAll),
        2 => Ok(Settlement::Terminated),
        3 => Ok(Settlement::Exhausted),
        4 => Ok(Settlement::Unwanted),
        unknown => Err(Undecodable(format!("unknown settlement {unknown}"))),
    }
}

// Tags are persisted: never renumber, never reuse.

#[derive(Clone, PartialEq, Message)]
struct ProgressBody {
    #[prost(sfixed64, tag = "1")]
    now: i64,
    #[prost(message, repeated, tag = "2")]
    consumers: Vec<ConsumerProgressBody>,
}

#[derive(Clone, PartialEq, Message)]
struct ConsumerProgressBody {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(uint64, tag = "2")]
    incarnation: u64,
    #[prost(message, repeated, tag = "3")]
    delivered: Vec<DeliveredBody>,
    #[prost(message, repeated, tag = "4")]
    settled: Vec<SettledBody>,
    #[prost(message, repeated, tag = "5")]
    dead: Vec<DeadBody>,
    #[prost(uint64, repeated, tag = "6")]
    passed: Vec<u64>,
    #[prost(message, repeated, tag = "7")]
    waits: Vec<WaitBody>,
    #[prost(uint64, tag = "8")]
    through: u64,
}

#[derive(Clone, PartialEq, Message)]
struct WaitBody {
    #[prost(uint64, tag = "1")]
    seq: u64,
    #[prost(sfixed64, tag = "2")]
    at: i64,
}

#[derive(Clone, PartialEq, Message)]
struct DeadBody {
    #[prost(uint64, tag = "1")]
    seq: u64,
    #[prost(uint32, tag = "2")]
    cause: u32,
    #[prost(string, tag = "3")]
    detail: String,
}

#[derive(Clone, PartialEq, Message)]
struct DeliveredBody {
    #[prost(uint64, tag = "1")]
    first_consumer_seq: u64,
    #[prost(uint64, tag = "2")]
    first_seq: u64,
    #[prost(uint32, tag = "3")]
    count: u32,
    #[prost(uint32, tag = "4")]
    attempt: u32,
    #[prost(sfixed64, tag = "5")]
    at: i64,
}

#[derive(Clone, PartialEq, Message)]
struct SettledBody {
    #[prost(uint64, tag = "1")]
    first: u64,
    #[prost(uint64, tag = "2")]
    last: u64,
    #[prost(uint32, tag = "3")]
    how: u32,
}

impl From<&Progress> for ProgressBody {
    fn from(progress: &Progress) -> Self {
        let delivered = |run: &DeliveredRun| DeliveredBody {
            first_consumer_seq: run.first_consumer_seq,
            first_seq: run.first_seq.0,
            count: run.count,
            attempt: run.attempt,
            at: run.at.0,
        };
        let settled = |run: &SettledRun| SettledBody {
            first: run.first.0,
            last: run.last.0,
            how: settlement_number(run.how),
        };
        let dead = |dead: &DeadMessage| DeadBody {
            seq: dead.seq.0,
            cause: dead.cause.number(),
            detail: dead.detail.clone(),
        };
        let consumer = |consumer: &ConsumerProgress| ConsumerProgressBody {
            name: consumer.name.as_str().to_owned(),
            incarnation: consumer.incarnation,
            delivered: consumer.delivered.iter().map(delivered).collect(),
            settled: consumer.settled.iter().map(settled).collect(),
            dead: consumer.dead.iter().map(dead).collect(),
            passed: consumer.passed.iter().map(|seq| seq.0).collect(),
            waits: consumer.waits.iter().map(|(seq, at)| WaitBody { seq: seq.0, at: at.0 }).collect(),
            through: consumer.through.0,
        };
        Self { now: progress.now.0, consumers: progress.consumers.iter().map(consumer).collect() }
    }
}

impl ProgressBody {
    fn into_progress(self) -> Result<Progress, Undecodable> {
        let delivered = |run: DeliveredBody| DeliveredRun {
            first_consumer_seq: run.first_consumer_seq,
            first_seq: Seq(run.first_seq),
            count: run.count,
            attempt: run.attempt,
            at: Timestamp(run.at),
        };
        let settled = |run: SettledBody| {
            Ok(SettledRun { first: Seq(run.first), last: Seq(run.last), how: settlement_from(run.how)? })
        };
        let dead = |dead: DeadBody| {
            let cause = DeathCause::from_number(dead.cause)?;
            Ok(DeadMessage { seq: Seq(dead.seq), cause, detail: dead.detail })
        };
        let consumer = |consumer: ConsumerProgressBody| {
            Ok(ConsumerProgress {
                name: consumer_name(&consumer.name)?,
                incarnation: consumer.incarnation,
                passed: consumer.passed.into_iter().map(Seq).collect(),
                delivered: consumer.delivered.into_iter().map(delivered).collect(),
                through: Seq(consumer.through),
                waits: consumer.waits.iter().map(|wait| (Seq(wait.seq), Timestamp(wait.at))).collect(),
                dead: consumer.dead.into_iter().map(dead).collect::<Result<_, Undecodable>>()?,
                settled: consumer.settled.into_iter().map(settled).collect::<Result<_, Undecodable>>()?,
            })
        };
        Ok(Progress {
            now: Timestamp(self.now),
            consumers: self.consumers.into_iter().map(consumer).collect::<Result<_, Undecodable>>()?,
        })
    }
}
