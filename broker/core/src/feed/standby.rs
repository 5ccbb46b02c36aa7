//! A standby's position, and the blocks that it makes of an update.

use levee_protocol::api::ApiError;
use levee_protocol::api::site::Role;
use levee_protocol::command::OriginClaim;
use levee_protocol::feed::{Runs, StandbyPosition, Update};
use levee_protocol::record::{Block, RecordFlags};
use levee_protocol::time::Timestamp;

use crate::mirror::copier::{ABSENT, GAP_RECORDS_MAX, messages_in_one_block, mirroring};
use crate::stream::{SEQ_MAX, StreamMachine};

/// What a standby subscribes with.
#[must_use]
pub fn position(machine: &StreamMachine, seeded: Runs) -> StandbyPosition {
    let (last_seq, messages) = (machine.last_seq().0, machine.messages());
    StandbyPosition { lineage: machine.followed_lineage(), last_seq, messages, seeded }
}

/// Whether what a standby has is a prefix of this origin.
pub fn check_position(origin: &StreamMachine, standby: &StandbyPosition) -> Result<(), ApiError> {
    let refuse = |why: String| Err(ApiError::replication_refused(why));
    if origin.origin_config().is_none() {
        return refuse("the origin is a standby that has not reached its own origin yet".to_owned());
    }
    let (lineage, last) = (origin.lineage(), standby.last_seq);
    if let Some(followed) = &standby.lineage {
        if followed.identity != lineage.identity {
            return Err(super::another_stream());
        }
        let (own, other) = (lineage.epoch(), followed.epoch());
        if other > own {
            return refuse(format!("the origin is at epoch {own}, behind this standby at epoch {other}"));
        }
        if let Some(promotion) = lineage.divergence(followed).filter(|promotion| promotion.after_seq < last) {
            return refuse(format!(
                "this standby has diverged from its origin after sequence {}; run `levee site rejoin`",
                promotion.after_seq
            ));
        }
    }
    if last > origin.last_seq().0 {
        return refuse(format!(
            "the origin ends at sequence {} and this standby at {last}: the origin has lost messages. Promote or delete the standby",
            origin.last_seq().0
        ));
    }
    Ok(())
}

/// The sequence that a standby confirms to its origin. `None` once it is promoted, so that an old origin in zero-loss mode
/// never acknowledges a message of the new epoch's sequences.
#[must_use]
pub fn confirmed_seq(machine: &StreamMachine) -> Option<u64> {
    (machine.role() == Role::Standby).then_some(machine.last_seq().0)
}

/// The next block to propose for an update whose parsed messages are `messages`. `None` when the standby has all of it.
/// Messages are copied verbatim.
pub fn next_block(
    machine: &StreamMachine,
    update: &Update,
    messages: Option<&Block>,
    now: Timestamp,
) -> Result<Option<Block>, ApiError> {
    let (answer, after) = (&update.answer, machine.last_seq().0);
    let refuse = |why: String| Err(ApiError::replication_refused(why));
    if answer.through <= after || answer.through < answer.from {
        return Ok(None);
    }
    let Some(lineage) = machine.followed_lineage().filter(|_| machine.role() == Role::Standby) else {
        return refuse("the stream is not a standby that knows its origin".to_owned());
    };
    if answer.from > after + 1 || answer.through >= SEQ_MAX {
        return refuse(format!("sequences {} to {} do not follow {after}", answer.from, answer.through));
    }
    let stored = answer.seqs.partition_point(|seq| *seq <= after);
    let rest = &answer.seqs[stored..];
    let seqs = &rest[..messages_in_one_block(rest)];
    let skipped_to = seqs.first().map_or(answer.through, |first| first - 1);
    let end = match seqs.last() {
        Some(last) if seqs.len() < rest.len() || answer.through - last > GAP_RECORDS_MAX => *last,
        Some(_) | None => answer.through,
    };
    let removed_ids =
        update.removed_ids.iter().filter(|id| after < id.seq && id.seq <= end).copied().collect();
    let (identity, born) = (lineage.identity, lineage.born);
    let claim = OriginClaim { identity, born, after, skipped_to, removed_ids, ..OriginClaim::default() };
    let mut block = mirroring(&claim, if seqs.is_empty() { 0 } else { answer.block.len() });
    let records = messages.into_iter().flat_map(|block| (0..block.count()).map(|at| block.record(at)));
    let mut last = skipped_to;
    for (seq, record) in seqs.iter().zip(records.skip(stored)) {
        (last + 1..*seq).for_each(|_| block.push_timed(RecordFlags::COPIED, &ABSENT));
        block.push_timed(RecordFlags::COPIED, &record);
        last = *seq;
    }
    (last..end).for_each(|_| block.push_timed(RecordFlags::COPIED, &ABSENT));
    Ok(Some(block.finish(now)))
}
