//! A standby's position, and the blocks that it makes of an update.

use std::cmp::Ordering;
use std::ops::ControlFlow;

use levee_protocol::api::ApiError;
use levee_protocol::api::site::stop_reason::REJOIN;
use levee_protocol::api::site::{IMPORT_SITE, Role};
use levee_protocol::command::OriginClaim;
use levee_protocol::command::site::RemoteStream;
use levee_protocol::feed::{Changes, Lineage, MessageStamp, Runs, StandbyPosition, Update};
use levee_protocol::history::Verdict;
use levee_protocol::ids::Seq;
use levee_protocol::record::{Block, RecordFlags};
use levee_protocol::time::Timestamp;

use crate::mirror::copier::{ABSENT, ABSENT_RUN_MAX, messages_in_one_block, mirroring};
use crate::stream::{MessageView, SEQ_MAX, StreamMachine};

/// What a standby subscribes with.
#[must_use]
pub fn position(machine: &StreamMachine, seeded: Runs) -> StandbyPosition {
    let (last_seq, messages) = (machine.last_seq().0, machine.messages());
    StandbyPosition {
        lineage: machine.site().followed_lineage(),
        last_seq,
        messages,
        seeded,
        confirmed_seq: confirmed_seq(machine),
        erasures: machine.site().erasure_count(),
        newest: None,
        origin_removed: machine.site().origin_removed(),
        takes_state: true,
        promotion_seq: Some(machine.site().promotion_point()),
        committed_at: machine.last_commit().0,
        takes_sweeps: true,
        newest_erasure: machine.carried().erasures.newest(),
    }
}

/// The stamp of the newest live message, for [`StandbyPosition::newest`].
#[must_use]
pub fn newest(machine: &StreamMachine, view: &dyn MessageView) -> Option<MessageStamp> {
    let seq = machine.stored().last()?;
    Some(MessageStamp { seq: seq.0, at: time_of(seq, view)?.0 })
}

/// When a live message was stored. Its outline is local even if the message is tiered.
#[must_use]
pub fn time_of(seq: Seq, view: &dyn MessageView) -> Option<Timestamp> {
    let mut time = None;
    let read = view.outlines(seq, &mut |_, record| {
        time = Some(record.timestamp);
        ControlFlow::Break(())
    });
    read.ok().and(time)
}

/// Whether a standby proves that this origin has gone back in time without beginning a history, as it does when its store is
/// replaced by an older copy.
#[must_use]
pub fn is_rolled_back(origin: &StreamMachine, view: &dyn MessageView, standby: &StandbyPosition) -> bool {
    let lineage = origin.site().lineage();
    let is_valid = standby.position().is_some_and(|position| lineage.locate(&position) == Verdict::Valid)
        && standby.lineage.as_ref().is_some_and(|followed| !lineage.is_behind(followed))
        && standby.before_missed_commits(&lineage).is_none()
        && !predates_restore(&lineage, standby);
    let has_missed_commit = standby.committed_at > origin.last_commit().0
        && standby.promotion_seq.is_some_and(|seq| seq > origin.committed_seq().0);
    let is_another = |MessageStamp { seq, at }| {
        if origin.stored().contains(Seq(seq)) {
            return time_of(Seq(seq), view).is_some_and(|time| time.0 != at);
        }
        // Timestamps ascend, so in the same history no message before it is later.
        origin.first_since(Timestamp(at.saturating_add(1)), view).is_ok_and(|later| later.0 < seq)
            || origin.site().never_stored(MessageStamp { seq, at })
    };
    origin.site().role() == Role::Origin
        && is_valid
        && (standby.last_seq > origin.last_seq().0
            || standby.origin_removed > origin.removed()
            || has_missed_commit
            || standby.newest.is_some_and(is_another))
}

/// When the term of a standby's last sequence began, or 0 if that is unknown.
#[must_use]
pub fn last_term(machine: &StreamMachine) -> i64 {
    machine.site().terms().of(machine.last_seq().0).map_or(0, |term| term.at)
}

/// Whether a standby that this origin would accept has its last sequence from [another term](last_term). Unlike
/// [`is_rolled_back`], this does not depend on the messages that either still has.
#[must_use]
pub fn is_of_other_term(origin: &StreamMachine, standby: &StandbyPosition, last_term: i64) -> bool {
    let differs = match origin.site().terms().of(standby.last_seq) {
        Some(term) => term.at != last_term,
        None => {
            origin.site().role() == Role::Origin
                && origin.site().terms().never_had(standby.last_seq)
                && standby.lineage.as_ref().is_some_and(|own| own.has_history_of(&origin.site().lineage()))
        }
    };
    last_term != 0 && differs && check_position(origin, standby).is_ok()
}

/// Why an origin cannot verify a standby that it would otherwise accept. The standby might remove messages that the origin
/// never had, or go on without some that it has.
#[must_use]
pub fn doubt(
    origin: &StreamMachine,
    view: &dyn MessageView,
    standby: &StandbyPosition,
    last_term: i64,
    name: &RemoteStream,
) -> Option<&'static str> {
    // A standby without terms may have copied its messages as an ordinary mirror.
    if last_term == 0 || check_position(origin, standby).is_err() {
        return None;
    }
    if origin.site().terms().has_forgotten(standby.last_seq)
        && standby.newest.is_some_and(|newest| !origin.stored().contains(Seq(newest.seq)))
    {
        return Some("has changed its leader too often since to tell");
    }
    contradicts_lease(origin, view, standby.newest, standby.last_seq, name)
        .then_some("has no record of sending its latest sequences")
}

/// Whether a standby's lease rules out that `newest` is its last message up to `last_seq`.
#[must_use]
pub fn contradicts_lease(
    origin: &StreamMachine,
    view: &dyn MessageView,
    newest: Option<MessageStamp>,
    last_seq: u64,
    name: &RemoteStream,
) -> bool {
    let is_shared = |MessageStamp { seq, at }| {
        origin.stored().contains(Seq(seq)) && time_of(Seq(seq), view) == Some(Timestamp(at))
    };
    let own_newest = origin.stored().last_through(last_seq);
    let lacked = own_newest.filter(|own| newest.is_none_or(|newest| newest.seq < own.0));
    newest.is_some_and(|newest| origin.site().never_sent(name, newest) && !is_shared(newest))
        || lacked.is_some_and(|seq| origin.site().is_since_contact(name, seq.0))
}

/// The last sequence that an origin which [is rolled back](is_rolled_back) certainly shares with that standby: its last message
/// that is no later than the standby's newest. All that it has stored since it went back is later.
#[must_use]
pub fn shared_seq(origin: &StreamMachine, view: &dyn MessageView, standby: &StandbyPosition) -> u64 {
    let Some(MessageStamp { seq, at }) = standby.newest else { return 0 };
    let Ok(later) = origin.first_since(Timestamp(at.saturating_add(1)), view) else { return 0 };
    let shared = origin.stored().last_before(later).filter(|shared| match shared.0.cmp(&seq) {
        Ordering::Less => true,
        Ordering::Equal => time_of(*shared, view) == Some(Timestamp(at)),
        // The clock has gone back too, or a block of messages has one time.
        Ordering::Greater => false,
    });
    // A fork at the standby's end would not refuse it.
    shared.map_or(0, |shared| shared.0.min(standby.last_seq.saturating_sub(1)))
}

/// Whether what a standby has is a prefix of this origin.
pub fn check_position(origin: &StreamMachine, standby: &StandbyPosition) -> Result<(), ApiError> {
    let refuse = |why: String| Err(ApiError::replication_refused(why));
    if origin.site().origin_config().is_none() {
        return refuse("the origin is a standby that has not reached its own origin yet".to_owned());
    }
    let (lineage, last) = (origin.site().lineage(), standby.last_seq);
    // The standby would adopt the first half of the restore's fork, and then pass for one that has been rebuilt.
    if origin.config().is_some_and(|config| config.standby_of() == Some(IMPORT_SITE))
        && lineage.promotions.last().is_some_and(|mark| mark.is_rollback)
    {
        return refuse(format!("the origin is being restored; run `{REJOIN}` afterwards"));
    }
    if let Some((followed, position)) = standby.lineage.as_ref().zip(standby.position()) {
        match lineage.locate(&position) {
            Verdict::Unrelated => return Err(super::another_stream()),
            verdict if predates_restore(&lineage, standby) => {
                return refuse(format!(
                    "this standby has diverged from its origin after sequence {}, because of a restore from a backup; run `{REJOIN}`",
                    verdict.resume_after(last)
                ));
            }
            _ if lineage.is_behind(followed) => {
                let (own, other) = (lineage.epoch(), followed.epoch());
                return refuse(format!(
                    "the origin is at epoch {own}, behind this standby at epoch {other}; run `{REJOIN}`, or promote the standby"
                ));
            }
            Verdict::GoBack { seq, fork } => {
                let mut promotions = lineage.promotions.iter().chain(&followed.promotions);
                let cause = if promotions.any(|at| at.is_rollback && at.fork().id() == fork.id()) {
                    ", because the origin was recovered or has lost messages"
                } else {
                    ""
                };
                return refuse(format!(
                    "this standby has diverged from its origin after sequence {seq}{cause}; run `{REJOIN}`"
                ));
            }
            Verdict::Valid => {}
        }
    }
    if let Some(seq) = standby.before_missed_commits(&lineage) {
        return refuse(format!(
            "this standby has diverged from its origin after sequence {seq}, because the origin has lost the commit of a \
             transaction; run `{REJOIN}`"
        ));
    }
    if last > origin.last_seq().0 {
        return refuse(format!(
            "the origin ends at sequence {} and this standby at {last}: the origin has lost messages. Promote or delete the standby",
            origin.last_seq().0
        ));
    }
    if standby.origin_removed > origin.removed() {
        return refuse(
            "the origin has messages that this standby has removed. Promote or delete the standby".to_owned(),
        );
    }
    Ok(())
}

/// Whether a standby must be rebuilt because its origin was restored. A restore can undo some removals and add others, so no count
/// shows whether the two are equal.
fn predates_restore(lineage: &Lineage, standby: &StandbyPosition) -> bool {
    standby.last_seq > 0
        && standby.lineage.as_ref().is_some_and(|followed| lineage.is_restored_since(followed))
}

/// The sequence that a standby confirms to its origin. `None` once it is promoted, so that an old origin in zero-loss mode
/// never acknowledges a message of the new history.
#[must_use]
pub fn confirmed_seq(machine: &StreamMachine) -> Option<u64> {
    (machine.site().role() == Role::Standby).then(|| machine.site().confirmed_seq())
}

/// What to propose before the blocks of an update, if anything.
#[must_use]
pub fn take_changes(machine: &StreamMachine, update: &mut Update) -> Option<Changes> {
    let has_block =
        update.answer.through > machine.last_seq().0 && update.answer.through >= update.answer.from;
    let changes =
        update.changes.take().or_else(|| (update.cut.is_some() && !has_block).then(Changes::default));
    changes.map(|changes| Changes { cut: update.cut.clone().map(Box::new), ..changes })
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
    let Some(lineage) = machine.site().followed_lineage().filter(|_| machine.site().role() == Role::Standby)
    else {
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
        Some(last) if seqs.len() < rest.len() || answer.through - last > ABSENT_RUN_MAX.get() => *last,
        Some(_) | None => answer.through,
    };
    let removed_ids =
        update.removed_ids.iter().filter(|id| after < id.seq && id.seq <= end).copied().collect();
    let (identity, born) = (lineage.identity, lineage.born);
    let cut = update.cut.clone();
    let claim = OriginClaim { identity, born, after, skipped_to, removed_ids, cut, ..OriginClaim::default() };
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
