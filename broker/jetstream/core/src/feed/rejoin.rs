//! How a stream becomes a standby of the copy that was promoted in another site.

use levee_protocol::api::ApiError;
use levee_protocol::api::site::witnesses::Witnesses;
use levee_protocol::api::site::{Replication, Role};
use levee_protocol::feed::gap;
use levee_protocol::history::Verdict;
use levee_protocol::ids::Seq;

use super::standby::time_of;
use crate::stream::{MessageView, StreamMachine};

/// What a rejoin has to do.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Rejoin {
    /// The stream already is a standby of that site.
    Done,
    /// The stream holds exactly what the other one had when it was promoted.
    InPlace,
    /// The stream has messages or commits that the other lacks, or has removed some that the other keeps. It is set aside
    /// as the [seed](super::seed) of a new standby.
    Rebuild,
}

/// The plan for `local` to follow `origin` in `site`, and the last sequence that the two have in common.
pub fn plan(local: &Replication, origin: &Replication, site: &str) -> Result<(Rejoin, u64), ApiError> {
    let refuse = |why: String| Err(ApiError::replication_refused(why));
    let is_writable = matches!(origin.role, Role::Origin | Role::Mirror);
    let Some(theirs) = origin.lineage.as_ref().filter(|_| is_writable) else {
        return refuse(format!("the stream in site {site} is not an origin; promote it there first"));
    };
    let follows = local.role == Role::Standby && local.site == site;
    let Some((own, position)) = local.lineage.as_ref().zip(local.position()) else {
        return Ok((if follows { Rejoin::Done } else { Rejoin::Rebuild }, 0));
    };
    let verdict = theirs.locate(&position);
    let (may_yield, is_restored) = (local.may_yield_to(site), theirs.is_restored_since(own));
    if may_yield && (verdict == Verdict::Unrelated || (theirs.is_behind(own) && !is_restored)) {
        // The origin was replaced, or runs on an older store, and so no fork says what the two have in common.
        return Ok((Rejoin::Rebuild, 0));
    }
    if verdict == Verdict::Unrelated {
        // This stream was restored in place of one that the other site has taken over.
        if local.is_restored && theirs.promoted_epoch() > 1 {
            return Ok((Rejoin::Rebuild, 0));
        }
        return refuse(format!("the stream in site {site} has the same name but is not a copy of this one"));
    }
    if theirs.is_behind(own) && !may_yield {
        let (own, theirs) = (own.epoch(), theirs.epoch());
        return refuse(format!(
            "this site is at epoch {own} and site {site} at {theirs}; rejoin there instead"
        ));
    }
    // A restore that the other site has missed may have brought back what that site has removed, at any sequence.
    if own.is_restored_since(theirs) && origin.messages < gap::used(Some(theirs), origin.last_seq) {
        return Ok((Rejoin::Rebuild, 0));
    }
    let common_seq = verdict.resume_after(local.last_seq);
    if let Some(seq) = local.before_missed_commits(origin) {
        return Ok((Rejoin::Rebuild, common_seq.min(seq)));
    }
    if verdict != Verdict::Valid || theirs.is_behind(own) || (is_restored && local.last_seq > 0) {
        return Ok((Rejoin::Rebuild, common_seq));
    }
    if follows {
        return Ok((Rejoin::Done, common_seq));
    }
    // An origin that ends before the fork has gone back in time, and may have stored other messages since.
    let forked_at = theirs.locate(&own.position(u64::MAX)).resume_after(u64::MAX);
    let is_unchanged = local.role != Role::Standby
        && theirs.history().descends_from(&position.history)
        && forked_at == local.last_seq;
    Ok((if is_unchanged { Rejoin::InPlace } else { Rejoin::Rebuild }, common_seq))
}

/// The witnesses around a sequence.
#[must_use]
pub fn witnesses_around(machine: &StreamMachine, view: &dyn MessageView, seq: u64) -> Witnesses {
    let stamp = |seq: Seq| Some((seq.0, time_of(seq, view)?.0));
    let last = machine.last_seq().0;
    Witnesses {
        at_or_before: machine.stored().last_through(seq).and_then(stamp),
        at_or_after: machine.stored().first_from(Seq(seq.min(last + 1))).and_then(stamp),
        latest: machine.site().inherited_time(seq),
    }
}
