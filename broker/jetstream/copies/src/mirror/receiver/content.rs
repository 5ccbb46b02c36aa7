//! Applies the rules of a bus to the messages that its stream copies from an origin.

use bytes::Bytes;
use levee_broker_core::mirror::{Copied, Copier};
use levee_protocol::api::ApiError;
use levee_protocol::record::{Block, BlockBuilder, RecordFlags, RecordRef};
use levee_replica::stream::Replica;
use levee_replica::stream::content::{Candidate, Checked, Rewrite, Rules, Verdict};

/// What the rules make of the messages that the stream does not have yet.
pub(super) struct Passed {
    /// `None` if no message is left.
    block: Option<Block>,
    seqs: Vec<u64>,
    through: u64,
    pub(super) checked: Checked,
    /// Why the messages end early. Copying stops at a refused message, because no publisher could be notified of its loss.
    pub(super) refusal: Option<ApiError>,
}

impl Passed {
    pub(super) async fn of(rules: &Rules, replica: &Replica, copier: &Copier, copied: &Copied<'_>) -> Self {
        let (stored, composition) =
            replica.read(|machine, _| (copier.stored(machine, copied), machine.composition().cloned()));
        let new: Vec<(u32, u64)> =
            (0..copied.block.count()).zip(copied.seqs.iter().copied()).skip(stored).collect();
        let mut candidates = Vec::with_capacity(new.len());
        for (position, _) in &new {
            let record = copied.block.record(*position);
            let subject =
                Bytes::copy_from_slice(&copier.subject(composition.as_ref(), record.subject, &mut || 0));
            let (header, payload) =
                (Bytes::copy_from_slice(record.header), Bytes::copy_from_slice(record.payload));
            candidates.push(Candidate { stored_subject: subject.clone(), subject, header, payload });
        }
        let (verdicts, checked) = rules.apply(candidates, Rewrite::Allowed).await;
        let mut block = BlockBuilder::timed(copied.block.as_bytes().len());
        let (mut seqs, mut through, mut refusal) = (Vec::new(), copied.through, None);
        for ((position, seq), verdict) in new.into_iter().zip(&verdicts) {
            let record = copied.block.record(position);
            let kept = match verdict {
                Verdict::Unchanged => record,
                Verdict::Changed { header, payload } => RecordRef { header, payload, ..record },
                Verdict::Dropped => continue,
                Verdict::Refused(error) => {
                    let description = format!("message {seq}: {}", error.reportable());
                    through = seq.saturating_sub(1);
                    refusal = Some(ApiError { description, ..error.clone() });
                    break;
                }
            };
            block.push_timed(RecordFlags::COPIED, &kept);
            seqs.push(seq);
        }
        let block = (!seqs.is_empty()).then(|| block.finish(copied.block.timestamp()));
        Self { block, seqs, through, checked, refusal }
    }

    /// These messages in place of the fetched ones.
    pub(super) fn replace<'a>(&'a self, fetched: Copied<'a>) -> Copied<'a> {
        let block = self.block.as_ref().unwrap_or(fetched.block);
        Copied { block, seqs: &self.seqs, through: self.through, ..fetched }
    }
}
