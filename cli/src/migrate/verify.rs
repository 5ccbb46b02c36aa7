//! Reads a stream from both sides and compares the checksum of every message.
//!
//! Stored messages never change, so each is compared once, while the source is still in use. The cut-over only has to compare the
//! newest messages and the counts.

use std::collections::VecDeque;

use anyhow::{bail, ensure};
use levee_protocol::api::StreamInfo;
use levee_protocol::record::Record;
use sha2::{Digest as _, Sha256};
use tokio::time::Instant;

use super::Sides;
use super::reader::Reader;
use crate::progress::Progress;

/// The comparison of one stream.
pub(super) struct Verifier<'a> {
    source: Cursor<'a>,
    target: Cursor<'a>,
    /// Every message of the source up to this sequence is on the target.
    pub(super) through: u64,
    /// Messages that were found equal.
    pub(super) messages: u64,
    /// The wrapping sum of their checksums.
    pub(super) checksum: u128,
}

/// How far one side has been read.
struct Cursor<'a> {
    reader: Reader<'a>,
    /// Sequences and checksums of messages that are read and not compared yet.
    unmatched: VecDeque<(u64, u128)>,
    through: u64,
}

impl<'a> Verifier<'a> {
    pub(super) fn new(sides: &'a Sides, stream: &str) -> Self {
        let cursor =
            |side| Cursor { reader: Reader::new(side, stream), unmatched: VecDeque::new(), through: 0 };
        Self {
            source: cursor(&sides.source),
            target: cursor(&sides.target),
            through: 0,
            messages: 0,
            checksum: 0,
        }
    }

    pub(super) fn readers(&mut self) -> [&mut Reader<'a>; 2] {
        [&mut self.source.reader, &mut self.target.reader]
    }

    /// Compares up to the target's last sequence, or until the deadline. Fails at the first difference.
    pub(super) async fn advance(
        &mut self,
        source: &StreamInfo,
        target: &StreamInfo,
        deadline: Instant,
        progress: &Progress,
    ) -> anyhow::Result<()> {
        let last = target.state.last_seq.0.min(source.state.last_seq.0);
        while self.through < last {
            let filled = tokio::join!(self.source.fill(source, last), self.target.fill(target, last));
            filled.0.and(filled.1)?;
            let (through, before) = (self.source.through.min(self.target.through), self.messages);
            self.compare(source, through).await?;
            self.through = through;
            progress.advance(self.messages - before);
            if Instant::now() >= deadline {
                break;
            }
        }
        Ok(())
    }

    /// A difference stays at the front of the queues, so the next call fails again.
    async fn compare(&mut self, info: &StreamInfo, through: u64) -> anyhow::Result<()> {
        // The source has no message between a sequence that was checked and this one.
        let mut removed_below = 0;
        while let Some((seq, checksum)) =
            self.source.unmatched.front().copied().filter(|(seq, _)| *seq <= through)
        {
            // Messages that only the target has were removed from the source after they were copied. The counts cover those.
            self.target.discard_through(seq - 1);
            match self.target.unmatched.front() {
                Some((found, copy)) if *found == seq => {
                    ensure!(*copy == checksum, "{}", difference(info, seq, "differs between the source and"));
                    self.messages += 1;
                    self.checksum = self.checksum.wrapping_add(checksum);
                }
                _ if seq < removed_below => {}
                _ => match self.source.reader.next_from(seq).await? {
                    Some(message) if message.seq.0 == seq => {
                        bail!("{}", difference(info, seq, "is missing on"));
                    }
                    next => removed_below = next.map_or(u64::MAX, |message| message.seq.0),
                },
            }
            self.source.unmatched.pop_front();
        }
        self.target.discard_through(through);
        Ok(())
    }
}

impl Cursor<'_> {
    /// Reads the next batch once the previous one is compared.
    async fn fill(&mut self, info: &StreamInfo, last: u64) -> anyhow::Result<()> {
        if self.unmatched.is_empty() && self.through < last {
            let batch = self.reader.read(info, self.through + 1..=last).await?;
            self.unmatched.extend(batch.messages.iter().map(|message| (message.seq.0, checksum(message))));
            self.through = batch.through;
        }
        Ok(())
    }

    fn discard_through(&mut self, last: u64) {
        while self.unmatched.front().is_some_and(|(seq, _)| *seq <= last) {
            self.unmatched.pop_front();
        }
    }
}

fn difference(info: &StreamInfo, seq: u64, what: &str) -> String {
    format!(
        "verification failed: message {seq} {what} the target; delete the copy with `nats stream rm {}` on the target to start over",
        info.config.name
    )
}

/// The first 128 bits of the SHA-256 of everything that a client can see of a message.
pub(super) fn checksum(message: &Record) -> u128 {
    let mut hash = Sha256::new();
    hash.update(message.seq.0.to_le_bytes());
    hash.update(message.timestamp.0.to_le_bytes());
    for part in [&message.subject, &message.header, &message.payload] {
        hash.update((part.len() as u64).to_le_bytes());
        hash.update(part);
    }
    u128::from_be_bytes(*hash.finalize().first_chunk().expect("a SHA-256 has 32 bytes"))
}

#[cfg(test)]
mod tests {
    use levee_protocol::ids::Seq;
    use levee_protocol::time::Timestamp;

    use super::*;

    #[test]
    fn the_checksum_covers_every_part_and_their_boundaries() {
        let message = |seq, time, parts: [&'static str; 3]| {
            let [subject, header, payload] = parts.map(Into::into);
            checksum(&Record { seq: Seq(seq), timestamp: Timestamp(time), subject, header, payload })
        };

        let all = [
            message(1, 1, ["a", "b", "c"]),
            message(2, 1, ["a", "b", "c"]),
            message(1, 2, ["a", "b", "c"]),
            message(1, 1, ["x", "b", "c"]),
            message(1, 1, ["a", "b", "x"]),
            message(1, 1, ["a", "", "bc"]),
        ];

        assert_eq!(std::collections::BTreeSet::from(all).len(), all.len());
    }
}
