//! Reads a partition from both sides again, and compares every record.
//!
//! A record that only the copy has was removed by Kafka's compaction, and is removed here too. Its tombstone may have expired
//! before the copy got to it, and its key would then come back.

use anyhow::Context as _;
use levee_protocol::api::StreamInfo;
use levee_protocol::feed::{Changes, Removals};
use levee_protocol::record::Record;

use super::KafkaSides;
use super::survey::Seen;
use crate::migrate::reader::{Batch, Reader};
use crate::migrate::side::Transient;
use crate::migrate::standby::Standby;
use crate::migrate::verify::checksum;
use crate::progress::Progress;

pub(super) struct Verifier<'a> {
    sides: &'a KafkaSides,
    pub(super) target: Reader<'a>,
    pub(super) done: Verified,
}

#[derive(Clone, Copy, Default)]
pub(super) struct Verified {
    /// The first offset that is not compared yet.
    pub(super) through: u64,
    pub(super) records: u64,
    /// The wrapping sum of their checksums.
    pub(super) checksum: u128,
    /// The size of the copy.
    pub(super) bytes: u64,
}

impl<'a> Verifier<'a> {
    pub(super) fn new(sides: &'a KafkaSides, stream: &str) -> Self {
        Self { sides, target: Reader::new(&sides.target, stream), done: Verified::default() }
    }

    /// Compares for one turn. Fails at the first difference, and so does the next call.
    pub(super) async fn advance(
        &mut self,
        seen: &Seen,
        standby: &mut Standby<'_>,
        progress: &Progress,
    ) -> anyhow::Result<()> {
        let copy = self.sides.target.stream_info(&seen.info.config.name).await?;
        let copy = copy.ok_or_else(|| Transient("the copy was deleted on the target".to_owned()))?;
        let mut batches = self.sides.source.read(seen, self.done.through);
        while let Some(batch) = batches.recv().await.transpose()? {
            self.compare(seen, &batch, standby, &copy).await?;
            let Verified { records, checksum: sum, .. } = self.done;
            self.done = Verified {
                through: batch.through,
                records: records + batch.messages.len() as u64,
                checksum: batch.messages.iter().map(checksum).fold(sum, u128::wrapping_add),
                bytes: copy.state.bytes,
            };
            progress.advance(batch.messages.len() as u64);
        }
        Ok(())
    }

    async fn compare(
        &mut self,
        seen: &Seen,
        batch: &Batch,
        standby: &mut Standby<'_>,
        copy: &StreamInfo,
    ) -> anyhow::Result<()> {
        let difference = |message: &Record, what: &str| {
            format!(
                "verification failed: the record at offset {} {what}; delete the copy with `nats stream rm {}` on the target to start over",
                message.seq.0 - 1,
                copy.config.name
            )
        };
        let (mut originals, mut through) = (batch.messages.iter().peekable(), self.done.through);
        while through < batch.through {
            let (read, mut removed) =
                (self.target.read(copy, through + 1..=batch.through).await?, Vec::new());
            through = read.through;
            let mut copies = read.messages.iter().peekable();
            while let Some(original) = originals.next_if(|original| original.seq.0 <= through) {
                removed.extend(std::iter::from_fn(|| copies.next_if(|copy| copy.seq < original.seq)));
                // The subject follows from the key and from a cleanup policy that may have changed.
                let is_equal = |copy: &&Record| {
                    (copy.seq, &copy.header, &copy.payload)
                        == (original.seq, &original.header, &original.payload)
                };
                copies
                    .next_if(is_equal)
                    .with_context(|| difference(original, "is missing or different on the target"))?;
            }
            removed.extend(copies);
            if let Some(first) = removed.first() {
                anyhow::ensure!(
                    seen.info.config.is_compacted(),
                    difference(first, "is no longer on the source")
                );
                let removals =
                    Removals { below: 0, runs: removed.iter().map(|one| (one.seq.0, one.seq.0)).collect() };
                standby
                    .change(&seen.info, Changes { removals: Some(removals), ..Changes::default() })
                    .await?;
            }
        }
        Ok(())
    }
}
