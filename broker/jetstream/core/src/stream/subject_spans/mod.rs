//! Subject spans: for an aligned range of sequences, the sequences of each subject in it (broker/design/reads.md).
//!
//! Each replica derives them from its own messages in the background, and may lack any of them. They only save reads, and never
//! change a result. A span lists the messages that were live when it was built. It is not updated when they are removed,
//! because a search checks which of them still are.
//!
//! A span is stored in parts, by the hash of the subject, so that a search for one subject reads one part.
//!
//! ```text
//! part  := (hash [16] | length varint | run*)*     ascending by hash
//! run   := (gap << 1 | is_long) varint | (len - 1) varint if is_long
//! ```
//!
//! `gap` counts the sequences since the subject's previous run, or since the start of the span.

mod build;
mod search;

use bytes::Bytes;
use levee_protocol::reader::ByteReader;
use prost::encoding::encode_varint;
use siphasher::sip128::SipHasher13;

pub use self::build::{SpanDraft, SpanPlan};
pub(crate) use self::search::{Sought, Stretch};
use crate::threshold::Threshold;

/// The sequences of a span among the newest messages. A search reads the messages after the last one.
const SHORT_SPAN: Threshold<u64> = Threshold::new("spans.short", 1024, 8);
/// The number of short spans that a long one replaces.
const SHORT_PER_LONG: Threshold<u64> = Threshold::new("spans.long", 64, 2);
const MESSAGES_PER_PART: u32 = 1024;
const PARTS_MAX: u32 = 64;

/// A stored span.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct SubjectSpan {
    /// Its first sequence.
    pub first: u64,
    /// Its last sequence.
    pub last: u64,
    /// The number of messages that it lists.
    pub messages: u32,
}

/// The stored spans of a replica. They do not overlap, and each lists at least the live messages of its range.
pub trait SubjectSpans {
    /// The first span that ends at `seq` or later.
    fn span_from(&self, seq: u64) -> Option<SubjectSpan>;

    /// One part of a span. `None` if it is unreadable, or if the span is gone.
    fn part(&self, span: SubjectSpan, part: u8) -> Option<Bytes>;
}

impl SubjectSpan {
    fn parts(self) -> u8 {
        (self.messages / MESSAGES_PER_PART).next_power_of_two().min(PARTS_MAX) as u8
    }

    /// Ascending hashes are in ascending parts.
    fn part_of(self, hash: u128) -> u8 {
        (((hash >> 120) * u128::from(self.parts())) >> 8) as u8
    }

    /// Encodes the hashes and sequences of messages, which must be sorted.
    fn encode(self, messages: &[(u128, u64)]) -> Vec<Vec<u8>> {
        let mut parts = vec![Vec::new(); usize::from(self.parts())];
        let mut runs = Vec::new();
        for subject in messages.chunk_by(|one, next| one.0 == next.0) {
            let mut next = self.first;
            for run in subject.chunk_by(|one, next| one.1 + 1 == next.1) {
                let (first, len) = (run[0].1, run.len() as u64);
                encode_varint(((first - next) << 1) | u64::from(len > 1), &mut runs);
                if len > 1 {
                    encode_varint(len - 1, &mut runs);
                }
                next = first + len;
            }
            let hash = subject[0].0;
            let part = &mut parts[usize::from(self.part_of(hash))];
            part.extend_from_slice(&hash.to_le_bytes());
            encode_varint(runs.len() as u64, part);
            part.append(&mut runs);
        }
        parts
    }

    /// Visits the inclusive runs of the subjects in a part that `is_wanted` selects. `None` if the part does not decode.
    fn decode(
        self,
        part: &[u8],
        mut is_wanted: impl FnMut(u128) -> bool,
        mut visit: impl FnMut(u128, (u64, u64)),
    ) -> Option<()> {
        let mut subjects = ByteReader::new(part);
        while !subjects.is_empty() {
            let hash = u128::from_le_bytes(subjects.array()?);
            let mut runs = ByteReader::new(subjects.length_prefixed()?);
            if !is_wanted(hash) {
                continue;
            }
            let mut next = self.first;
            while !runs.is_empty() {
                let head = runs.varint()?;
                let first = next.checked_add(head >> 1)?;
                let last = if head & 1 == 1 { first.checked_add(runs.varint()?)? } else { first };
                if last > self.last {
                    return None;
                }
                visit(hash, (first, last));
                next = last + 1;
            }
        }
        Some(())
    }
}

/// Stands for a subject. With 128 bits, no two subjects collide in practice. Persisted: never change it.
fn subject_hash(subject: &[u8]) -> u128 {
    SipHasher13::new().hash(subject).as_u128()
}
