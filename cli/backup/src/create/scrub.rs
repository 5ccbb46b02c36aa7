//! Keeps the bytes of erased messages out of a new backup. It shares segments with earlier ones, and a segment keeps the messages
//! that its stream has removed.

use levee_protocol::api::backup::Messages;
use levee_protocol::feed::{Runs, Sweep};
use levee_protocol::record::{BlockBuilder, RecordFlags};
use levee_protocol::time::Timestamp;

use super::capture::upload;
use crate::erasures::Erased;
use crate::format::{self, SegmentData, StreamIndex};
use crate::repository::{Batch, records};
use crate::{Error, Repository};

/// Replaces each segment that has messages of the index's [`unscrubbed`](StreamIndex::unscrubbed) erasures with one that has only
/// its live messages. While an erasure's sweep may still be removing them, that is left to the next backup.
pub(super) async fn scrub(repository: &Repository, index: &mut StreamIndex) -> Result<(), Error> {
    if index.head.sweeps.iter().any(|sweep| sweep.rule == Sweep::PURGE) {
        return Ok(());
    }
    let due: Vec<_> =
        index.erasures().iter().filter(|one| index.unscrubbed.contains(&one.id)).cloned().collect();
    let erased = Erased::new(&due, &index.head.lineage);
    for segment in
        index.segments.iter_mut().filter(|one| one.messages < one.stored && one.first <= erased.reach)
    {
        let (batches, live) = repository.segment(segment).await?;
        let has_erased = |batch: &Batch| {
            format::sequences(&batch.seqs).zip(0..).any(|(seq, at)| {
                // No erasure covers the chunks of an object's earlier versions.
                let record = batch.block.record(at);
                erased.covers(seq, &record)
                    || due.iter().any(|one| seq <= one.last && one.selection.overwrites(&record))
            })
        };
        if batches.iter().any(has_erased) {
            let data =
                SegmentData { batches: batches.iter().filter_map(|batch| only(batch, &live)).collect() };
            if let Some(rewritten) = upload(repository, data).await? {
                *segment = rewritten;
            }
        }
    }
    index.unscrubbed.clear();
    Ok(())
}

/// The batch's messages with these sequences, if it has any.
fn only(batch: &Batch, live: &Runs) -> Option<Messages> {
    let (seqs, mut block) = (batch.seqs.without(&batch.seqs.without(live)), BlockBuilder::timed(0));
    for (_, record) in records(std::slice::from_ref(batch), &seqs) {
        block.push_timed(RecordFlags::PUBLISHED, &record);
    }
    (!seqs.is_empty()).then(|| Messages { seqs, block: block.finish(Timestamp(0)).as_bytes().clone() })
}
