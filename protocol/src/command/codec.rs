//! The encoding of commands.
//!
//! The first byte says what follows. A publish batch is its own encoding: the first byte of a block is the
//! block's version, 1, so the numbers of all other stream commands start at 16. Their bodies are protobuf
//! messages, in which configurations are JSON documents. `meta` encodes the commands of the meta group.
//!
//! These bytes are in logs on disks: numbers and fields are appended to, never changed, never reused.

pub mod meta;
mod progress;
mod site;

use bytes::Bytes;
use prost::Message;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::api::{ConsumerCreateAction, PurgeRequest, SpanState};
use crate::command::progress::Progress;
use crate::command::tier::TierBody;
use crate::command::{Erase, StreamCommand};
use crate::feature_level::FeatureLevel;
use crate::feed::Runs;
use crate::ids::{ConsumerName, GroupId, Seq};
use crate::record::Block;
use crate::time::Timestamp;
use crate::transaction::{TransactionId, Verdict};

/// Persisted: never renumber, add at the end. Below 16 are versions of blocks.
mod number {
    pub(super) const BLOCK_LAST: u8 = 15;
    pub(super) const CONFIGURE: u8 = 16;
    pub(super) const PURGE: u8 = 17;
    pub(super) const DELETE_MESSAGE: u8 = 18;
    pub(super) const TICK: u8 = 19;
    pub(super) const CREATE_CONSUMER: u8 = 20;
    pub(super) const DELETE_CONSUMER: u8 = 21;
    pub(super) const PROGRESS: u8 = 22;
    pub(super) const PAUSE_CONSUMER: u8 = 23;
    pub(super) const RESTORE_BEGIN: u8 = 32;
    pub(super) const RESTORE_CONSUMER: u8 = 33;
    pub(super) const RESTORE_END: u8 = 34;
    pub(super) const RESET_CONSUMER: u8 = 48;
    /// Progress with fields that earlier releases do not know and must not ignore.
    pub(super) const EXTENDED_PROGRESS: u8 = 49;
    pub(super) const RAISE_LEVEL: u8 = 64;
    pub(super) const SITE: u8 = 65;
    pub(super) const ERASE_MESSAGE: u8 = 70;
    pub(super) const SKIP_LOST: u8 = 71;
    pub(super) const ERASE: u8 = 72;
    pub(super) const TIER: u8 = 75;
    pub(super) const UNCONFIRMED_COPIES: u8 = 80;
    pub(super) const COMPACT: u8 = 81;
    pub(super) const COPY_CONSUMER: u8 = 90;
    pub(super) const ADVANCE_CONSUMER: u8 = 91;
    pub(super) const END_TRANSACTION: u8 = 92;
    pub(super) const REQUEST_GAP: u8 = 104;
    pub(super) const SKIP_UNSYNCED: u8 = 112;
}

/// An encoded command, and how the log should keep it.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Encoded {
    /// A publish batch: its bytes are stored once, and the log refers to them.
    Block(Bytes),
    /// Anything else: its bytes are part of the log entry.
    Inline(Bytes),
}

impl Encoded {
    /// The bytes.
    #[must_use]
    pub fn into_bytes(self) -> Bytes {
        match self {
            Self::Block(bytes) | Self::Inline(bytes) => bytes,
        }
    }
}

/// Bytes that are not a command this version knows.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[error("command does not decode: {0}")]
pub struct Undecodable(pub String);

impl StreamCommand {
    /// Whether an encoded command is the progress of consumers, or a return.
    #[must_use]
    pub fn is_progress(encoded: &[u8]) -> bool {
        matches!(encoded.first().copied(), Some(number::PROGRESS | number::EXTENDED_PROGRESS))
    }

    /// The bytes of the command.
    #[must_use]
    pub fn encode(&self) -> Encoded {
        let bytes = match self {
            Self::Publish(block) | Self::Restore(block) => {
                return Encoded::Block(block.as_bytes().clone());
            }
            Self::Configure { now, created, revision, config } => framed(
                number::CONFIGURE,
                &ConfigureBody { now: now.0, created: created.0, config: json(config), revision: *revision },
            ),
            Self::Purge { now, request: PurgeRequest { filter, seq, keep } } => framed(
                number::PURGE,
                &PurgeBody { now: now.0, filter: filter.clone(), seq: *seq, keep: *keep },
            ),
            Self::DeleteMessage { now, seq } => {
                framed(number::DELETE_MESSAGE, &DeleteMessageBody { now: now.0, seq: seq.0 })
            }
            Self::EraseMessage { now, seq } => {
                framed(number::ERASE_MESSAGE, &DeleteMessageBody { now: now.0, seq: seq.0 })
            }
            Self::Erase { now, erase } => {
                framed(number::ERASE, &EraseBody { now: now.0, erase: (**erase).clone() })
            }
            Self::SkipLost { now, ranges } => {
                let bounds = ranges.iter().flat_map(|(first, last)| [first.0, last.0]).collect();
                framed(number::SKIP_LOST, &SkipLostBody { now: now.0, bounds })
            }
            Self::SkipUnsynced { now, messages_max } => {
                framed(number::SKIP_UNSYNCED, &SkipUnsyncedBody { now: now.0, messages_max: *messages_max })
            }
            Self::RequestGap { now } => framed(number::REQUEST_GAP, &TickBody { now: now.0 }),
            Self::Tick { now } => framed(number::TICK, &TickBody { now: now.0 }),
            Self::CreateConsumer { now, name, config, action, default_max } => framed(
                number::CREATE_CONSUMER,
                &CreateConsumerBody {
                    now: now.0,
                    name: name.as_str().to_owned(),
                    config: json(config),
                    action: action_number(*action),
                    default_max: *default_max,
                },
            ),
            Self::DeleteConsumer { now, name, incarnation } => framed(
                number::DELETE_CONSUMER,
                &DeleteConsumerBody {
                    now: now.0,
                    name: name.as_str().to_owned(),
                    incarnation: incarnation.unwrap_or(0),
                },
            ),
            Self::Progress(progress) => progress.encode(),
            Self::Return { now, name, incarnation, seq } => {
                Progress::of_return(*now, name.clone(), *incarnation, *seq).encode()
            }
            Self::PauseConsumer { now, name, until } => framed(
                number::PAUSE_CONSUMER,
                &PauseBody { now: now.0, name: name.as_str().to_owned(), until: until.0 },
            ),
            Self::RestoreBegin { now, first } => {
                framed(number::RESTORE_BEGIN, &SeqBody { now: now.0, seq: first.0 })
            }
            Self::RestoreConsumer { now, name, consumer } => framed(
                number::RESTORE_CONSUMER,
                &RestoreConsumerBody { now: now.0, name: name.as_str().to_owned(), consumer: json(consumer) },
            ),
            Self::RestoreEnd { now, last, last_time } => framed(
                number::RESTORE_END,
                &RestoreEndBody { now: now.0, last: last.0, last_time: last_time.0 },
            ),
            Self::ResetConsumer { now, name, seq } => framed(
                number::RESET_CONSUMER,
                &ResetBody { now: now.0, name: name.as_str().to_owned(), seq: seq.0 },
            ),
            Self::RaiseLevel { level } => framed(number::RAISE_LEVEL, &LevelBody { level: level.0 }),
            Self::Site { now, command } => site::encode(*now, command),
            Self::RenewLease { now, registration } => site::encode_renewal(*now, registration),
            Self::Tier { now, command } => framed(number::TIER, &TierBody::new(now.0, command)),
            Self::CopyConsumer { now, name, config } => framed(
                number::COPY_CONSUMER,
                &CopyConsumerBody { now: now.0, name: name.as_str().to_owned(), config: json(config) },
            ),
            Self::AdvanceConsumer { now, name, incarnation, state } => framed(
                number::ADVANCE_CONSUMER,
                &AdvanceConsumerBody {
                    now: now.0,
                    name: name.as_str().to_owned(),
                    incarnation: *incarnation,
                    state: state.as_str().to_owned(),
                },
            ),
            Self::EndTransaction { now, id, verdict } => framed(
                number::END_TRANSACTION,
                &EndTransactionBody { now: now.0, id: *id, is_commit: *verdict == Verdict::Commit },
            ),
            Self::Compact { now, runs } => {
                framed(number::COMPACT, &CompactBody { now: now.0, runs: runs.clone() })
            }
            Self::UnconfirmedCopies { now, destination, from } => framed(
                number::UNCONFIRMED_COPIES,
                &CopiesBody { now: now.0, destination: destination.0, from: from.0 },
            ),
        };
        Encoded::Inline(bytes)
    }

    /// Reads what `encode` wrote, in this or an older version. The checksum of a block is not compared: the
    /// log does that when an entry is appended, and whenever one is read from a disk.
    pub fn decode(bytes: Bytes) -> Result<Self, Undecodable> {
        let Some(&first) = bytes.first() else {
            return Err(Undecodable("it is empty".to_owned()));
        };
        let body = &bytes[1..];
        match first {
            ..=number::BLOCK_LAST => {
                let block = Block::parse_compared(bytes).map_err(|error| Undecodable(error.to_string()))?;
                Ok(if block.placed_at().is_some() { Self::Restore(block) } else { Self::Publish(block) })
            }
            number::CONFIGURE => {
                let ConfigureBody { now, created, config, revision } = message(body)?;
                Ok(Self::Configure {
                    now: Timestamp(now),
                    created: Timestamp(created),
                    revision,
                    config: Box::new(from_json(&config)?),
                })
            }
            number::PURGE => {
                let PurgeBody { now, filter, seq, keep } = message(body)?;
                Ok(Self::Purge { now: Timestamp(now), request: PurgeRequest { filter, seq, keep } })
            }
            number::DELETE_MESSAGE => {
                let DeleteMessageBody { now, seq } = message(body)?;
                Ok(Self::DeleteMessage { now: Timestamp(now), seq: Seq(seq) })
            }
            number::ERASE_MESSAGE => {
                let DeleteMessageBody { now, seq } = message(body)?;
                Ok(Self::EraseMessage { now: Timestamp(now), seq: Seq(seq) })
            }
            number::ERASE => {
                let EraseBody { now, erase } = message(body)?;
                Ok(Self::Erase { now: Timestamp(now), erase: Box::new(erase) })
            }
            number::SKIP_LOST => {
                let SkipLostBody { now, bounds } = message(body)?;
                let ranges =
                    bounds.as_chunks().0.iter().map(|&[first, last]| (Seq(first), Seq(last))).collect();
                Ok(Self::SkipLost { now: Timestamp(now), ranges })
            }
            number::SKIP_UNSYNCED => {
                let SkipUnsyncedBody { now, messages_max } = message(body)?;
                Ok(Self::SkipUnsynced { now: Timestamp(now), messages_max })
            }
            number::REQUEST_GAP => {
                message(body).map(|TickBody { now }| Self::RequestGap { now: Timestamp(now) })
            }
            number::TICK => {
                let TickBody { now } = message(body)?;
                Ok(Self::Tick { now: Timestamp(now) })
            }
            number::CREATE_CONSUMER => {
                let CreateConsumerBody { now, name, config, action, default_max } = message(body)?;
                Ok(Self::CreateConsumer {
                    now: Timestamp(now),
                    name: consumer_name(&name)?,
                    config: Box::new(from_json(&config)?),
                    action: action_from(action)?,
                    default_max,
                })
            }
            number::DELETE_CONSUMER => {
                let DeleteConsumerBody { now, name, incarnation } = message(body)?;
                Ok(Self::DeleteConsumer {
                    now: Timestamp(now),
                    name: consumer_name(&name)?,
                    // No consumer was created by the first entry of a log.
                    incarnation: (incarnation > 0).then_some(incarnation),
                })
            }
            number::PROGRESS | number::EXTENDED_PROGRESS => Progress::decode(body).map(Self::from_progress),
            number::PAUSE_CONSUMER => {
                let PauseBody { now, name, until } = message(body)?;
                Ok(Self::PauseConsumer {
                    now: Timestamp(now),
                    name: consumer_name(&name)?,
                    until: Timestamp(until),
                })
            }
            number::RESTORE_BEGIN => {
                let SeqBody { now, seq } = message(body)?;
                Ok(Self::RestoreBegin { now: Timestamp(now), first: Seq(seq) })
            }
            number::RESTORE_CONSUMER => {
                let RestoreConsumerBody { now, name, consumer } = message(body)?;
                Ok(Self::RestoreConsumer {
                    now: Timestamp(now),
                    name: consumer_name(&name)?,
                    consumer: Box::new(from_json(&consumer)?),
                })
            }
            number::RESTORE_END => {
                let RestoreEndBody { now, last, last_time } = message(body)?;
                Ok(Self::RestoreEnd { now: Timestamp(now), last: Seq(last), last_time: Timestamp(last_time) })
            }
            number::RESET_CONSUMER => {
                let ResetBody { now, name, seq } = message(body)?;
                Ok(Self::ResetConsumer { now: Timestamp(now), name: consumer_name(&name)?, seq: Seq(seq) })
            }
            number::RAISE_LEVEL => {
                let LevelBody { level } = message(body)?;
                Ok(Self::RaiseLevel { level: supported(FeatureLevel(level))? })
            }
            number::SITE => site::decode(body),
            number::TIER => {
                let body: TierBody = message(body)?;
                Ok(Self::Tier { now: Timestamp(body.now), command: body.into_command()? })
            }
            number::COPY_CONSUMER => {
                let CopyConsumerBody { now, name, config } = message(body)?;
                let (name, config) = (consumer_name(&name)?, Box::new(from_json(&config)?));
                Ok(Self::CopyConsumer { now: Timestamp(now), name, config })
            }
            number::ADVANCE_CONSUMER => {
                let AdvanceConsumerBody { now, name, incarnation, state } = message(body)?;
                let unknown = || Undecodable(format!("unknown state of a consumer: {state}"));
                let (name, state) = (consumer_name(&name)?, SpanState::parse(&state).ok_or_else(unknown)?);
                Ok(Self::AdvanceConsumer { now: Timestamp(now), name, incarnation, state })
            }
            number::END_TRANSACTION => {
                let EndTransactionBody { now, id, is_commit } = message(body)?;
                let verdict = if is_commit { Verdict::Commit } else { Verdict::Abort };
                Ok(Self::EndTransaction { now: Timestamp(now), id, verdict })
            }
            number::COMPACT => {
                let CompactBody { now, runs } = message(body)?;
                Ok(Self::Compact { now: Timestamp(now), runs })
            }
            number::UNCONFIRMED_COPIES => {
                let CopiesBody { now, destination, from } = message(body)?;
                Ok(Self::UnconfirmedCopies {
                    now: Timestamp(now),
                    destination: GroupId(destination),
                    from: Seq(from),
                })
            }
            unknown => Err(Undecodable(format!(
                "unknown stream command {unknown}; it may come from a newer release"
            ))),
        }
    }
}

/// Refuses a recorded level whose rules this build does not have: applying by other rules would make replicas
/// diverge.
pub fn supported(level: FeatureLevel) -> Result<FeatureLevel, Undecodable> {
    if level > FeatureLevel::LATEST {
        return Err(Undecodable(format!("feature level {level} is that of a newer release")));
    }
    Ok(level)
}

fn framed(number: u8, body: &impl Message) -> Bytes {
    let mut bytes = Vec::with_capacity(1 + body.encoded_len());
    bytes.push(number);
    body.encode_raw(&mut bytes);
    bytes.into()
}

fn message<T: Message + Default>(body: &[u8]) -> Result<T, Undecodable> {
    T::decode(body).map_err(|error| Undecodable(error.to_string()))
}

fn json(document: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(document).expect("commands have string keys and memory does not fail")
}

fn from_json<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, Undecodable> {
    serde_json::from_slice(bytes).map_err(|error| Undecodable(error.to_string()))
}

fn consumer_name(text: &str) -> Result<ConsumerName, Undecodable> {
    ConsumerName::parse(text).map_err(|error| Undecodable(format!("consumer {text:?}: {error}")))
}

/// Persisted: never renumber, add at the end.
const fn action_number(action: ConsumerCreateAction) -> u32 {
    match action {
        ConsumerCreateAction::CreateOrUpdate => 0,
        ConsumerCreateAction::Create => 1,
        ConsumerCreateAction::Update => 2,
    }
}

fn action_from(number: u32) -> Result<ConsumerCreateAction, Undecodable> {
    match number {
        0 => Ok(ConsumerCreateAction::CreateOrUpdate),
        1 => Ok(ConsumerCreateAction::Create),
        2 => Ok(ConsumerCreateAction::Update),
        unknown => Err(Undecodable(format!("unknown create action {unknown}"))),
    }
}

// The bodies. Tags are persisted: never renumber, never reuse.

#[derive(Clone, PartialEq, Message)]
struct ConfigureBody {
    #[prost(sfixed64, tag = "1")]
    now: i64,
    #[prost(sfixed64, tag = "2")]
    created: i64,
    #[prost(bytes = "vec", tag = "3")]
    config: Vec<u8>,
    #[prost(uint64, tag = "4")]
    revision: u64,
}

#[derive(Clone, PartialEq, Message)]
struct PurgeBody {
    #[prost(sfixed64, tag = "1")]
    now: i64,
    #[prost(string, tag = "2")]
    filter: String,
    #[prost(uint64, tag = "3")]
    seq: u64,
    #[prost(uint64, tag = "4")]
    keep: u64,
}

#[derive(Clone, PartialEq, Message)]
struct SeqBody {
    #[prost(sfixed64, tag = "1")]
    now: i64,
    #[prost(uint64, tag = "2")]
    seq: u64,
}

#[derive(Clone, PartialEq, Message)]
struct RestoreEndBody {
    #[prost(sfixed64, tag = "1")]
    now: i64,
    #[prost(uint64, tag = "2")]
    last: u64,
    #[prost(sfixed64, tag = "3")]
    last_time: i64,
}

#[derive(Clone, PartialEq, Message)]
struct RestoreConsumerBody {
    #[prost(sfixed64, tag = "1")]
    now: i64,
    #[prost(string, tag = "2")]
    name: String,
    #[prost(bytes = "vec", tag = "3")]
    consumer: Vec<u8>,
}

#[derive(Clone, PartialEq, Message)]
struct DeleteMessageBody {
    #[prost(sfixed64, tag = "1")]
    now: i64,
    #[prost(uint64, tag = "2")]
    seq: u64,
}

#[derive(Clone, PartialEq, Message)]
struct SkipUnsyncedBody {
    #[prost(sfixed64, tag = "1")]
    now: i64,
    #[prost(uint64, tag = "2")]
    messages_max: u64,
}

#[derive(Clone, PartialEq, Message)]
struct EraseBody {
    #[prost(sfixed64, tag = "1")]
    now: i64,
    #[prost(message, required, tag = "2")]
    erase: Erase,
}

#[derive(Clone, PartialEq, Message)]
struct CompactBody {
    #[prost(sfixed64, tag = "1")]
    now: i64,
    #[prost(message, required, tag = "2")]
    runs: Runs,
}

#[derive(Clone, PartialEq, Message)]
struct CopiesBody {
    #[prost(sfixed64, tag = "1")]
    now: i64,
    #[prost(uint64, tag = "2")]
    destination: u64,
    #[prost(uint64, tag = "3")]
    from: u64,
}

#[derive(Clone, PartialEq, Message)]
struct SkipLostBody {
    #[prost(sfixed64, tag = "1")]
    now: i64,
    /// The first and the last sequence of each range.
    #[prost(uint64, repeated, tag = "2")]
    bounds: Vec<u64>,
}

#[derive(Clone, PartialEq, Message)]
struct LevelBody {
    #[prost(uint32, tag = "1")]
    level: u32,
}

#[derive(Clone, PartialEq, Message)]
struct TickBody {
    #[prost(sfixed64, tag = "1")]
    now: i64,
}

#[derive(Clone, PartialEq, Message)]
struct CreateConsumerBody {
    #[prost(sfixed64, tag = "1")]
    now: i64,
    #[prost(string, tag = "2")]
    name: String,
    #[prost(bytes = "vec", tag = "3")]
    config: Vec<u8>,
    #[prost(uint32, tag = "4")]
    action: u32,
    #[prost(sint64, tag = "5")]
    default_max: i64,
}

#[derive(Clone, PartialEq, Message)]
struct CopyConsumerBody {
    #[prost(sfixed64, tag = "1")]
    now: i64,
    #[prost(string, tag = "2")]
    name: String,
    #[prost(bytes = "vec", tag = "3")]
    config: Vec<u8>,
}

#[derive(Clone, PartialEq, Message)]
struct AdvanceConsumerBody {
    #[prost(sfixed64, tag = "1")]
    now: i64,
    #[prost(string, tag = "2")]
    name: String,
    #[prost(uint64, tag = "3")]
    incarnation: u64,
    #[prost(string, tag = "4")]
    state: String,
}

#[derive(Clone, PartialEq, Message)]
struct EndTransactionBody {
    #[prost(sfixed64, tag = "1")]
    now: i64,
    #[prost(message, required, tag = "2")]
    id: TransactionId,
    #[prost(bool, tag = "3")]
    is_commit: bool,
}

#[derive(Clone, PartialEq, Message)]
struct DeleteConsumerBody {
    #[prost(sfixed64, tag = "1")]
    now: i64,
    #[prost(string, tag = "2")]
    name: String,
    #[prost(uint64, tag = "3")]
    incarnation: u64,
}

#[derive(Clone, PartialEq, Message)]
struct PauseBody {
    #[prost(sfixed64, tag = "1")]
    now: i64,
    #[prost(string, tag = "2")]
    name: String,
    #[prost(sfixed64, tag = "3")]
    until: i64,
}

#[derive(Clone, PartialEq, Message)]
struct ResetBody {
    #[prost(sfixed64, tag = "1")]
    now: i64,
    #[prost(string, tag = "2")]
    name: String,
    #[prost(uint64, tag = "3")]
    seq: u64,
}

#[cfg(test)]
mod tests;
