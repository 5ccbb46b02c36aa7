//! The part of a pass that checks the objects of a tiered stream. The stream's leader does that, because it is the one that
//! `levee skip` asks.

use std::collections::HashMap;

use levee_protocol::api::scrub::{Outcome, Problem};
use levee_protocol::command::tier::TierObject;
use levee_protocol::ids::Seq;
use levee_replica::stream::Replica;
use levee_replica::stream::tier_damage::live_frames;
use levee_replica::tier_ownership::Ownership;
use levee_tier::Error;

use super::Scrubber;
use super::pass::name;
use super::problems::merged;
use super::progress::Progress;

/// Checks that each object is there with its size, or downloads them all if the request asks for that.
pub(super) async fn run(scrubber: &Scrubber, ownership: &Ownership, progress: &Progress, replica: &Replica) {
    if !replica.has_tiered_messages() {
        return;
    }
    let skip = |why: &dyn std::fmt::Display| {
        progress.skip(format!("the objects of {} were not verified: {why}", name(&replica.assignment())));
    };
    let is_leader = replica.leader().is_some();
    if is_leader && ownership.doubts_store() {
        return skip(&"the servers may not use the right object store; see `levee tier status`");
    }
    if !is_leader && replica.group().leader_seen().is_none() {
        skip(&"it has no leader");
    }
    if let Err(error) = verify(scrubber, progress, replica, is_leader).await {
        skip(&error);
    }
    if let Some(first) = replica.tier_damage().first() {
        tracing::error!(
            "scrub: {} has unreadable tiered messages: {}",
            name(&replica.assignment()),
            first.cause
        );
        scrubber.problems.record_objects(replica.group_id());
    }
}

/// Fails if the object store is unavailable or refuses a read. The replica records the damage that is found.
async fn verify(
    scrubber: &Scrubber,
    progress: &Progress,
    replica: &Replica,
    is_leader: bool,
) -> Result<(), Error> {
    let known: Vec<Seq> = replica.tier_damage().iter().map(|unreadable| unreadable.range.0).collect();
    for seq in known {
        if let Err(error) = replica.verify_tiered(seq).await
            && !error.is_damage()
        {
            return Err(error);
        }
    }
    if !is_leader {
        return Ok(());
    }
    let objects = to_download(replica, progress.report().scope.tier).await?;
    let total: u64 = objects.iter().map(|object| object.bytes).sum();
    progress.update(|report| report.work_total += total);
    let mut part = progress.part(total);
    for object in objects {
        let frames = replica.read(|machine, _| live_frames(machine, &object));
        for seq in frames {
            match replica.verify_tiered(seq).await {
                Ok(bytes) => {
                    part.advance(bytes);
                    progress.update(|report| report.bytes_verified += bytes);
                    scrubber.pace(bytes).await;
                }
                Err(Error::Missing(_)) => break,
                Err(Error::Corrupt { .. }) => {}
                Err(error @ (Error::Unavailable(_) | Error::Full(_) | Error::Refused(_))) => {
                    return Err(error);
                }
            }
        }
    }
    part.finish();
    Ok(())
}

/// All objects, or those that the store does not list with their size, or lists as archived.
async fn to_download(replica: &Replica, wants_all: bool) -> Result<Vec<TierObject>, Error> {
    let (directory, mut objects): (String, Vec<TierObject>) = replica.read(|machine, _| {
        (machine.tier().directory().to_owned(), machine.tier().objects().values().cloned().collect())
    });
    if let Some(tier) = replica.tier_reader.tier().filter(|_| !wants_all) {
        let listed = tier.list(&directory).await?;
        let sizes: HashMap<&str, u64> = listed
            .iter()
            .filter(|listed| !listed.is_archived)
            .filter_map(|listed| Some((listed.name.rsplit('/').next()?, listed.bytes)))
            .collect();
        objects.retain(|object| sizes.get(object.id.to_string().as_str()) != Some(&object.bytes));
    }
    Ok(objects)
}

/// A problem with a stream's objects as it is now.
pub(super) fn assess(replica: &Replica, problem: Problem) -> Problem {
    let damage = replica.tier_damage();
    let Some(first) = damage.first() else {
        let is_live =
            |(first, _): &(u64, u64)| replica.read(|machine, _| machine.stored().contains(Seq(*first)));
        let outcome =
            if problem.sequences.iter().any(is_live) { Outcome::Repaired } else { Outcome::Removed };
        return Problem { outcome, detail: "in the object store".to_owned(), ..problem };
    };
    let sequences = merged(damage.iter().map(|unreadable| (unreadable.range.0.0, unreadable.range.1.0)));
    Problem { outcome: Outcome::NoGoodCopy, detail: first.cause.to_string(), sequences, ..problem }
}
