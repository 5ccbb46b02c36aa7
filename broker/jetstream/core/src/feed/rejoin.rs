//! How a stream becomes a standby of the copy that was promoted in another site.

use levee_protocol::api::ApiError;
use levee_protocol::api::site::{Replication, Role};

/// What a rejoin has to do.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Rejoin {
    /// The stream already is a standby of that site.
    Done,
    /// The stream holds exactly what the other one had when it was promoted.
    InPlace,
    /// The stream has messages that the other lacks, or has removed some that the other keeps. It is set aside as the
    /// [seed](super::seed) of a new standby.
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
    let Some(own) = &local.lineage else {
        return Ok((if follows { Rejoin::Done } else { Rejoin::Rebuild }, 0));
    };
    if own.identity != theirs.identity {
        // The origin was replaced, or this stream was restored in place of one that the other site has taken over.
        if follows || (local.is_restored && theirs.promoted_epoch() > 1) {
            return Ok((Rejoin::Rebuild, 0));
        }
        return refuse(format!("the stream in site {site} has the same name but is not a copy of this one"));
    }
    if theirs.is_behind(own) {
        let (own, theirs) = (own.epoch(), theirs.epoch());
        return refuse(format!(
            "this site is at epoch {own} and site {site} at {theirs}; rejoin there instead"
        ));
    }
    let divergence = own.divergence(theirs);
    let common_seq = divergence.map_or(local.last_seq, |promotion| promotion.after_seq.min(local.last_seq));
    if follows && theirs.left_by(own, local.last_seq, local.messages).is_none() {
        return Ok((Rejoin::Done, common_seq));
    }
    // Until the promotion, the other stream removed only what this one had removed: equal counts mean equal sets.
    let is_unchanged = local.role != Role::Standby
        && theirs.promotions.starts_with(&own.promotions)
        && divergence.is_some_and(|at| (at.after_seq, at.messages) == (local.last_seq, local.messages));
    Ok((if is_unchanged { Rejoin::InPlace } else { Rejoin::Rebuild }, common_seq))
}
