//! Summary pages: the metadata of tiered messages, which stays on every replica so that no rule needs the object store.
//!
//! ```text
//! entry := what u8 | (distance uvarint)? | (shared uvarint, len uvarint, bytes)? | (text uvarint)? | (time uvarint)?
//! ```
//!
//! Unlike a block's summary, a page may skip sequences, and each time is a zigzag-encoded difference from the previous
//! message's. A message that is like its predecessor takes one byte. Pages are short, and are read from their start.

use std::ops::ControlFlow;

use bytes::Bytes;
use prost::Message;
use prost::encoding::encode_varint;

use super::{
    HAS_HEADER, HAS_SIZE, HAS_SUBJECT, HAS_TIME, HeaderSummary, IS_MARKER, RecordSummary, header_flags,
    read_subject, unzigzag, write_subject, zigzag,
};
use crate::ids::Seq;
use crate::reader::ByteReader;
use crate::record::{DamagedBlock, RecordRef};
use crate::time::Timestamp;

const HAS_DISTANCE: u8 = 32;
const ENTRIES_MAX: usize = 256;
const BYTES_MAX: usize = 8 << 10;

/// The summaries of some messages, in ascending order. Tags are persisted.
#[derive(Clone, Eq, PartialEq, Message)]
pub struct SummaryPage {
    /// The sequence of the first message.
    #[prost(uint64, tag = "1")]
    pub first: u64,
    /// The sequence of the last message.
    #[prost(uint64, tag = "2")]
    pub last: u64,
    #[prost(bytes = "bytes", tag = "3")]
    entries: Bytes,
}

/// The fields of the previous entry.
#[derive(Debug, Default)]
struct Previous {
    next_seq: u64,
    subject: Vec<u8>,
    text_bytes: usize,
    timestamp: Timestamp,
}

impl SummaryPage {
    /// Visits the messages from a sequence on, until the visitor breaks.
    pub fn visit(
        &self,
        from: Seq,
        visit: &mut dyn FnMut(Seq, RecordSummary<'_>) -> ControlFlow<()>,
    ) -> Result<ControlFlow<()>, DamagedBlock> {
        let mut previous = Previous { next_seq: self.first, ..Previous::default() };
        let mut rest = ByteReader::new(&self.entries);
        while let Some(what) = rest.u8() {
            let seq = previous.read(what, &mut rest).filter(|seq| *seq <= self.last);
            let seq = Seq(seq.ok_or(DamagedBlock::Layout)?);
            let header =
                HeaderSummary::Known { is_empty: what & HAS_HEADER == 0, is_marker: what & IS_MARKER != 0 };
            let Previous { subject, text_bytes, timestamp, .. } = &previous;
            let summary = RecordSummary { timestamp: *timestamp, subject, text_bytes: *text_bytes, header };
            if seq >= from && visit(seq, summary).is_break() {
                return Ok(ControlFlow::Break(()));
            }
        }
        Ok(ControlFlow::Continue(()))
    }
}

impl Previous {
    /// Applies the fields of an entry, and returns its sequence.
    fn read(&mut self, what: u8, rest: &mut ByteReader<'_>) -> Option<u64> {
        let distance = if what & HAS_DISTANCE == 0 { 0 } else { rest.varint()? };
        let seq = self.next_seq.checked_add(distance)?;
        self.next_seq = seq.checked_add(1)?;
        if what & HAS_SUBJECT != 0 {
            read_subject(&mut self.subject, rest)?;
        }
        if what & HAS_SIZE != 0 {
            self.text_bytes = usize::try_from(rest.varint()?).ok()?;
        }
        if what & HAS_TIME != 0 {
            self.timestamp.0 = self.timestamp.0.wrapping_add(unzigzag(rest.varint()?));
        }
        Some(seq)
    }
}

/// Builds the pages of messages that are pushed in ascending order.
#[derive(Debug, Default)]
pub struct SummaryPages {
    pages: Vec<SummaryPage>,
    /// The bytes of `pages`.
    page_bytes: usize,
    first: u64,
    count: usize,
    entries: Vec<u8>,
    previous: Previous,
}

impl SummaryPages {
    /// Adds a message.
    pub fn push(&mut self, Seq(seq): Seq, record: &RecordRef<'_>) {
        if self.count == 0 {
            self.first = seq;
            self.previous = Previous { next_seq: seq, ..Previous::default() };
        }
        let (previous, entries) = (&mut self.previous, &mut self.entries);
        let (at, mut what) = (entries.len(), header_flags(record.header));
        entries.push(0);
        if seq != previous.next_seq {
            what |= HAS_DISTANCE;
            encode_varint(seq - previous.next_seq, entries);
        }
        previous.next_seq = seq + 1;
        if record.subject != previous.subject {
            what |= HAS_SUBJECT;
            write_subject(&previous.subject, record.subject, entries);
            record.subject.clone_into(&mut previous.subject);
        }
        if record.text_bytes() != previous.text_bytes {
            what |= HAS_SIZE;
            previous.text_bytes = record.text_bytes();
            encode_varint(previous.text_bytes as u64, entries);
        }
        if record.timestamp != previous.timestamp {
            what |= HAS_TIME;
            encode_varint(zigzag(record.timestamp.0.wrapping_sub(previous.timestamp.0)), entries);
            previous.timestamp = record.timestamp;
        }
        entries[at] = what;
        self.count += 1;
        if self.count == ENTRIES_MAX || self.entries.len() >= BYTES_MAX {
            self.end_page();
        }
    }

    /// The approximate size of all pages.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.page_bytes + self.entries.len()
    }

    /// The pages.
    #[must_use]
    pub fn finish(mut self) -> Vec<SummaryPage> {
        self.end_page();
        self.pages
    }

    fn end_page(&mut self) {
        if std::mem::take(&mut self.count) > 0 {
            let entries = Bytes::copy_from_slice(&self.entries);
            self.page_bytes += entries.len();
            self.pages.push(SummaryPage { first: self.first, last: self.previous.next_seq - 1, entries });
            self.entries.clear();
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::api::StorageType;

    const HEADERS: [&[u8]; 3] =
        [b"", b"NATS/1.0\r\nA: b\r\n\r\n", b"NATS/1.0\r\nNats-Marker-Reason: MaxAge\r\n\r\n"];

    fn facts(seq: Seq, summary: &RecordSummary<'_>) -> (Seq, Timestamp, Vec<u8>, u64, bool) {
        let bytes = summary.stored_bytes(StorageType::File);
        (seq, summary.timestamp, summary.subject.to_vec(), bytes, summary.is_delete_marker())
    }

    #[test]
    fn messages_of_one_batch_take_about_a_byte_each() {
        let mut pages = SummaryPages::default();
        let record =
            RecordRef { timestamp: Timestamp(1 << 60), subject: b"orders", header: b"", payload: b"x" };
        (1..=10_000).for_each(|seq| pages.push(Seq(seq), &record));

        assert!(pages.bytes() < 11_000, "{}", pages.bytes());
    }

    proptest! {
        #[test]
        fn pages_match_the_records(
            messages in prop::collection::vec((1_u64..4, 0_u16..20, 0_usize..3, 0_usize..3, any::<i64>()), 0..700),
            from in 0_u64..900,
        ) {
            let (mut pages, mut expected, mut seq) = (SummaryPages::default(), Vec::new(), Seq(0));
            for (step, subject, header, payload, time) in messages {
                seq.0 += step;
                let subject = format!("orders.{subject}");
                let record = RecordRef {
                    timestamp: Timestamp(time),
                    subject: subject.as_bytes(),
                    header: HEADERS[header],
                    payload: &b"abc"[..payload],
                };
                pages.push(seq, &record);
                expected.extend((seq.0 >= from).then(|| facts(seq, &record.into())));
            }

            let mut read = Vec::new();
            for page in pages.finish() {
                let flow = page.visit(Seq(from), &mut |seq, summary| {
                    read.push(facts(seq, &summary));
                    ControlFlow::Continue(())
                });
                prop_assert_eq!(flow, Ok(ControlFlow::Continue(())));
            }
            prop_assert_eq!(read, expected);
        }

        #[test]
        fn arbitrary_entries_never_panic(entries in prop::collection::vec(any::<u8>(), 0..60), first in any::<u64>()) {
            let page = SummaryPage { first, last: u64::MAX, entries: entries.into() };
            let _ = page.visit(Seq(0), &mut |_, _| ControlFlow::Continue(()));
        }
    }
}
