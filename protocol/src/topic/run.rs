//! A run: consecutive records of a block that are stored together or not at all, behind a claim that describes them.

use std::io::Write as _;

use prost::Message;

use super::TIMED_HEADER_START;
use crate::record::RecordFlags;
use crate::wire::headers::HeaderBlock;

/// The flags of the record whose payload is a [`RunClaim`]. In a transaction, its header is a
/// [`Ticket`](crate::transaction::Ticket).
pub const RUN_CLAIM: RecordFlags = RecordFlags::CLAIM.and(RecordFlags::IN_BATCH);
/// The subject of a claim whose run is stored even if the stream is full. Feature level 5.
pub const FREE_RUN: &[u8] = b"free";
/// On the first record of a producer's batch. Claims are not stored, so standbys and backups learn of batches from this.
const BATCH_HEADER: &str = "Kafka-Batch";

/// Fields are pinned: never renumber, add at the end.
#[derive(Clone, Copy, Eq, PartialEq, Message)]
pub struct RunClaim {
    /// The records that follow.
    #[prost(uint32, tag = "1")]
    pub count: u32,
    /// Set if the producer is idempotent.
    #[prost(message, optional, tag = "2")]
    pub producer: Option<ProducerBatch>,
    /// The producer's previous batch was sent a moment ago, and is not known to be stored. This one must not overtake it.
    #[prost(bool, tag = "3")]
    pub follows_first: bool,
}

/// Identifies one batch of an idempotent producer. Fields are pinned.
#[derive(Clone, Copy, Eq, PartialEq, Message)]
pub struct ProducerBatch {
    /// The producer.
    #[prost(fixed64, tag = "1")]
    pub id: u64,
    /// A higher epoch starts its sequence numbers anew.
    #[prost(uint32, tag = "2")]
    pub epoch: u32,
    /// The producer's number for the first record. It wraps at 2³¹.
    #[prost(uint32, tag = "3")]
    pub sequence: u32,
}

impl ProducerBatch {
    /// Whether the same producer numbered it after `other`, in the same epoch.
    #[must_use]
    pub fn is_after(self, other: Self) -> bool {
        let distance = self.sequence.wrapping_sub(other.sequence) & (u32::MAX >> 1);
        (self.id, self.epoch) == (other.id, other.epoch) && (1..1 << 30).contains(&distance)
    }

    /// Writes `header` with a line that describes a batch of `count` records. `born` is that of the stream's lineage, so
    /// that the line means nothing in a stream that gets a copy of the record.
    pub fn write_header(self, count: u32, born: i64, header: &[u8], out: &mut Vec<u8>) {
        let Self { id, epoch, sequence } = self;
        out.extend_from_slice(header.strip_suffix(b"\r\n").unwrap_or(b"NATS/1.0\r\n"));
        write!(out, "{BATCH_HEADER}: {id:x}.{epoch:x}.{sequence:x}.{count:x}.{born:x}\r\n\r\n")
            .expect("memory does not fail");
    }

    /// The batch that begins with a record of the stream that was `born` then, and its size.
    #[must_use]
    pub fn of_header(header: &[u8], born: i64) -> Option<(Self, u32)> {
        let value =
            header.starts_with(TIMED_HEADER_START).then(|| HeaderBlock(header).get_str(BATCH_HEADER))??;
        let mut numbers = value.split('.').map_while(|digits| u64::from_str_radix(digits, 16).ok());
        let id = numbers.next()?;
        let mut small = || u32::try_from(numbers.next()?).ok();
        let (epoch, sequence, count) = (small()?, small()?, small()?);
        (numbers.next()? == born.cast_unsigned()).then_some((Self { id, epoch, sequence }, count))
    }
}
