//! Prepares an origin's messages for storing: rewrites subjects and headers, aggregates counters, and
//! prepends a claim that states their position in the origin.

use std::borrow::Cow;

use levee_protocol::api::stream_source::SourceHeader;
use levee_protocol::api::{ApiError, PublishIntent, StreamSource};
use levee_protocol::command::OriginClaim;
use levee_protocol::mirror::FetchAnswer;
use levee_protocol::record::{Block, BlockBuilder, RecordFlags, RecordRef};
use levee_protocol::subject::{InvalidTransform, Transform};
use levee_protocol::time::Timestamp;
use levee_protocol::wire::headers::{HeaderBlock, HeaderBuilder};

use crate::stream::mirror::{ORIGIN_CLAIM, Origin, SOURCE_HEADER};
use crate::stream::publish::counter::AggregatedSums;
use crate::stream::{Composition, MessageView, ReadFailed, SEQ_MAX, StreamMachine};
use crate::threshold::Threshold;

/// Maximum number of missing sequences that one mirror block encodes as placeholder records, of at least 28
/// bytes each. A gap beyond that ends the block, and the next block skips it.
const ABSENT_MAX: Threshold<u64> =
    Threshold::new("mirror.absent", if cfg!(test) { 200 } else { 32 * 1024 }, 4);
/// A longer gap costs more as records than a block of its own.
pub(crate) const ABSENT_RUN_MAX: Threshold<u64> =
    Threshold::new("mirror.gap", if cfg!(test) { 150 } else { 1024 }, 2);
/// Size limit of a block of aggregated counters, where each record may carry the totals of many sources.
const COUNTED_BYTES_MAX: usize = if cfg!(test) { 500 } else { 4 << 20 };

/// Copies one origin into one stream.
#[derive(Debug)]
pub struct Copier {
    source: StreamSource,
    /// Empty for a mirror.
    key: String,
    header: SourceHeader,
    transforms: Vec<Transform>,
}

/// Messages of an origin, to be copied.
#[derive(Clone, Copy, Debug)]
pub struct Copied<'a> {
    /// The [label](Origin::label) of the origin's incarnation.
    pub identity: &'a str,
    /// The creation time of that incarnation, in nanoseconds since the epoch.
    pub born: i64,
    /// The last sequence that the origin restored from an archive; 0 if it was not restored.
    pub restored_to: u64,
    /// The messages.
    pub block: &'a Block,
    /// Their sequences.
    pub seqs: &'a [u64],
    /// The last sequence that the origin scanned.
    pub through: u64,
}

impl Copied<'_> {
    /// The first `count` of these messages.
    #[must_use]
    pub fn truncated(self, count: usize) -> Self {
        match self.seqs.get(count) {
            Some(next) => Self { seqs: &self.seqs[..count], through: next.saturating_sub(1), ..self },
            None => self,
        }
    }
}

impl Copier {
    /// Creates the copier for a mirror.
    pub fn of_mirror(source: &StreamSource) -> Result<Self, InvalidTransform> {
        Self::new(source, String::new())
    }

    /// Creates the copier for a source.
    pub fn of_source(source: &StreamSource) -> Result<Self, InvalidTransform> {
        Self::new(source, source.key())
    }

    fn new(source: &StreamSource, key: String) -> Result<Self, InvalidTransform> {
        let (header, transforms) = (SourceHeader::of(source), source.transforms()?);
        Ok(Self { source: source.clone(), key, header, transforms })
    }

    /// The origin.
    #[must_use]
    pub fn source(&self) -> &StreamSource {
        &self.source
    }

    /// The key that identifies the origin among the stream's sources; empty for a mirror.
    #[must_use]
    pub fn key(&self) -> &str {
        &self.key
    }

    /// Whether the origin is mirrored rather than sourced.
    #[must_use]
    pub fn mirrors(&self) -> bool {
        self.key.is_empty()
    }

    /// Builds a block that only makes a mirror skip the sequences before the start of the response, which the
    /// origin no longer has.
    #[must_use]
    pub fn skip(&self, machine: &StreamMachine, answer: &FetchAnswer, now: Timestamp) -> Option<Block> {
        let skipped_to = answer.from.max(answer.first_seq).saturating_sub(1);
        let after = machine.last_seq().0;
        if skipped_to <= after {
            return None;
        }
        let (identity, born) = (answer.identity.clone(), answer.born);
        let claim = OriginClaim { identity, born, after, skipped_to, ..OriginClaim::default() };
        Some(mirroring(&claim, 0).finish(now))
    }

    /// Builds a block without messages that records a source's position under its label, and moves it back to `seq`.
    #[must_use]
    pub fn reposition(&self, position: &Origin, seq: u64, now: Timestamp) -> Block {
        let claim = OriginClaim {
            source: self.key.clone(),
            identity: position.label(),
            born: position.created,
            after: position.seq,
            through: seq,
            restored_to: position.seq,
            witness: position.witness,
            ..OriginClaim::default()
        };
        let mut block = BlockBuilder::default();
        block.push_flagged(ORIGIN_CLAIM, b"", b"", &claim.encode());
        block.finish(now)
    }

    /// Returns an error if the stream cannot advance from its last sequence to `next`.
    #[must_use]
    pub fn check_gap(&self, machine: &StreamMachine, next: u64) -> Option<ApiError> {
        let is_beyond = self.mirrors() && next > machine.last_seq().0 && next > SEQ_MAX;
        is_beyond.then(|| ApiError::stream_general("mirror has given out all sequences that there are"))
    }

    /// How many of these messages the stream already has.
    #[must_use]
    pub fn stored(&self, machine: &StreamMachine, copied: &Copied<'_>) -> usize {
        let after = if self.mirrors() {
            machine.last_seq().0
        } else {
            machine.source(&self.key).seq_of(copied.identity, copied.restored_to)
        };
        copied.seqs.partition_point(|seq| *seq <= after)
    }

    /// Builds the next block to propose, or `None` if the stream has all of these messages. One block may not
    /// cover them all, so call it again for the rest.
    pub fn block(
        &self,
        machine: &StreamMachine,
        view: &dyn MessageView,
        copied: &Copied<'_>,
        now: Timestamp,
        draw: &mut dyn FnMut() -> u64,
    ) -> Result<Result<Option<Block>, ApiError>, ReadFailed> {
        if self.mirrors() {
            return Ok(Ok(self.mirrored(machine, copied, now, draw)));
        }
        self.sourced(machine, view, copied, now, draw)
    }

    fn mirrored(
        &self,
        machine: &StreamMachine,
        copied: &Copied<'_>,
        now: Timestamp,
        draw: &mut dyn FnMut() -> u64,
    ) -> Option<Block> {
        let after = machine.last_seq().0;
        let first = copied.seqs.partition_point(|seq| *seq <= after);
        let skipped_to = copied.seqs.get(first)? - 1;
        let (identity, born) = (copied.identity.to_owned(), copied.born);
        let messages = messages_in_one_block(&copied.seqs[first..]);
        let positions = (0..copied.block.count()).zip(copied.seqs).skip(first).take(messages);
        let times = positions.clone().map(|(position, _)| copied.block.record(position).timestamp.0);
        let witness = times.max().unwrap_or(0);
        let claim = OriginClaim { identity, born, after, skipped_to, witness, ..OriginClaim::default() };
        let bytes = positions.clone().map(|(position, _)| copied.block.record(position).framed_bytes()).sum();
        let mut block = mirroring(&claim, bytes);
        let mut last = skipped_to;
        for (position, seq) in positions {
            for _ in last + 1..*seq {
                block.push_timed(RecordFlags::COPIED, &ABSENT);
            }
            let record = copied.block.record(position);
            let subject = self.subject(machine.composition(), record.subject, draw);
            let header = self.header(&record, *seq, "");
            block
                .push_timed(RecordFlags::COPIED, &RecordRef { subject: &subject, header: &header, ..record });
            last = *seq;
        }
        Some(block.finish(now))
    }

    fn sourced(
        &self,
        machine: &StreamMachine,
        view: &dyn MessageView,
        copied: &Copied<'_>,
        now: Timestamp,
        draw: &mut dyn FnMut() -> u64,
    ) -> Result<Result<Option<Block>, ApiError>, ReadFailed> {
        let has = machine.source(&self.key);
        let after = has.seq_of(copied.identity, copied.restored_to);
        let first = copied.seqs.partition_point(|seq| *seq <= after);
        let mut seqs = copied.seqs[first..].to_vec();
        if seqs.is_empty() {
            return Ok(Ok(None));
        }
        let counts = machine.composition().is_some_and(|composition| composition.counts);
        let mut sums = AggregatedSums::default();
        let mut records = Vec::with_capacity(seqs.len());
        let (mut refused, mut bytes) = (None, 0);
        let identity = super::identity_of(copied.identity);
        let mut witness = if has.identity == identity { has.witness } else { 0 };
        for (position, seq) in (0..copied.block.count()).zip(copied.seqs).skip(first) {
            let record = copied.block.record(position);
            witness = witness.max(record.timestamp.0);
            let subject = self.subject(machine.composition(), record.subject, draw);
            let header = self.header(&record, *seq, identity);
            let header = match machine.composition() {
                Some(composition) => composition.header(header, &intent_of(&record)),
                None => header,
            };
            if !counts {
                records.push((RecordFlags::COPIED, subject, header, Cow::Borrowed(record.payload)));
                continue;
            }
            let arrived = RecordRef { subject: &subject, header: &header, ..record };
            match machine.aggregate_counter(
                &mut sums,
                self.header.origin(),
                record.subject,
                &arrived,
                view,
            )? {
                Ok((header, body)) => {
                    let flags = RecordFlags::COPIED.and(RecordFlags::COUNTED);
                    bytes += header.len() + body.len();
                    records.push((flags, subject, Cow::Owned(header), Cow::Owned(body)));
                    if bytes >= COUNTED_BYTES_MAX {
                        break;
                    }
                }
                Err(error) => {
                    refused = Some(error);
                    break;
                }
            };
        }
        let is_whole = records.len() == seqs.len();
        seqs.truncate(records.len());
        let through = match (refused, seqs.last()) {
            (Some(error), None) => return Ok(Err(error)),
            (_, Some(last)) if !is_whole => *last,
            _ => copied.through,
        };
        let claim = OriginClaim {
            source: self.key.clone(),
            identity: copied.identity.to_owned(),
            after,
            seqs,
            through,
            born: copied.born,
            skipped_to: 0,
            restored_to: copied.restored_to,
            witness,
            ..OriginClaim::default()
        };
        let mut block = BlockBuilder::with_capacity(copied.block.as_bytes().len());
        block.push_flagged(ORIGIN_CLAIM, b"", b"", &claim.encode());
        for (flags, subject, header, body) in &records {
            block.push_flagged(*flags, subject, header, body);
        }
        Ok(Ok(Some(block.finish(now))))
    }

    /// The subject to store a message under: applies the source's first matching transform, then the
    /// stream's.
    pub fn subject<'a>(
        &self,
        composition: Option<&std::sync::Arc<Composition>>,
        subject: &'a [u8],
        draw: &mut dyn FnMut() -> u64,
    ) -> Cow<'a, [u8]> {
        let changed = self.transforms.iter().find_map(|transform| transform.apply(subject, draw));
        let changed = changed.filter(|changed| crate::stream::is_valid_subject(changed));
        let subject = changed.map_or(Cow::Borrowed(subject), Cow::Owned);
        let Some(composition) = composition else { return subject };
        match composition.subject(&subject, draw) {
            Cow::Owned(changed) => Cow::Owned(changed),
            Cow::Borrowed(_) => subject,
        }
    }

    /// The header block to store, without the headers that applied only to the origin.
    fn header<'a>(&self, record: &RecordRef<'a>, seq: u64, identity: &str) -> Cow<'a, [u8]> {
        let lines = HeaderBlock(record.header);
        let has = |prefix: &str| lines.iter().any(|(name, _)| name.starts_with(prefix.as_bytes()));
        let is_clean = !has("Nats-Expected-") && !has("Nats-Batch-");
        if self.mirrors() && is_clean {
            return Cow::Borrowed(record.header);
        }
        let mut header = HeaderBuilder::from_block(record.header);
        if !is_clean {
            header.remove_prefix("Nats-Expected-").remove_prefix("Nats-Batch-");
        }
        if !self.mirrors() {
            header.remove(SOURCE_HEADER);
            header.push(SOURCE_HEADER, self.header.value(seq, record.subject, identity));
        }
        Cow::Owned(header.finish())
    }
}

/// How many of the messages with these sequences a mirror stores in one block, with records for the gaps
/// between them.
pub(crate) fn messages_in_one_block(seqs: &[u64]) -> usize {
    let mut absent = 0_u64;
    let gaps = seqs.windows(2).map(|pair| pair[1] - pair[0] - 1);
    let following = gaps.take_while(|gap| {
        absent = absent.saturating_add(*gap);
        *gap <= ABSENT_RUN_MAX.get() && absent <= ABSENT_MAX.get()
    });
    seqs.len().min(1 + following.count())
}

/// The placeholder for a sequence that the origin does not have.
pub(crate) const ABSENT: RecordRef<'_> =
    RecordRef { timestamp: Timestamp::ZERO, subject: b"", header: b"", payload: b"" };

/// Starts a mirror block with its claim.
pub(crate) fn mirroring(claim: &OriginClaim, bytes: usize) -> BlockBuilder {
    let mut block = BlockBuilder::timed(bytes);
    block.push_timed(ORIGIN_CLAIM, &RecordRef { payload: &claim.encode(), ..ABSENT });
    block
}

/// Parses a message's publish headers; the default if they are invalid.
fn intent_of<'a>(record: &RecordRef<'a>) -> PublishIntent<'a> {
    PublishIntent::parse(record.header).unwrap_or_default()
}
