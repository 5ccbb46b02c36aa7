//! What a recovery puts at risk besides the latest messages of its streams: tiered objects, and the readers of those streams.

use std::collections::BTreeSet;

use super::plan::{Survivors, Verdict};
use super::survey::{ListedStream, ReplicaState, Survey};

/// The most risks of single streams that a plan lists.
const LISTED_MAX: usize = 200;

/// The risks in sentences. `meta` is the survey with the latest list of streams.
pub(super) fn list(survivors: &Survivors, meta: &Survey) -> Vec<String> {
    let (mut risks, mut rolled_back) = (Vec::new(), BTreeSet::new());
    for (group, stream) in &meta.streams {
        let replica = match survivors.verdict(*group) {
            Verdict::Intact => continue,
            Verdict::Blocked { source, .. } => Some(&survivors.0[&source].replicas[group]),
            Verdict::Lost => None,
        };
        rolled_back.insert((&stream.account, &stream.name));
        risks.extend(of_stream(stream, replica));
    }
    for stream in meta.streams.values() {
        for origin in stream.origins.iter().filter(|origin| rolled_back.contains(&(&stream.account, *origin)))
        {
            let name = name(stream);
            risks.push(format!("{name} copies from '{origin}', and may hold messages that are lost there."));
        }
    }
    if let Some(more) = risks.len().checked_sub(LISTED_MAX).filter(|more| *more > 0) {
        risks.truncate(LISTED_MAX);
        risks.push(format!("{more} more risks are not listed."));
    }
    risks
}

fn of_stream(stream: &ListedStream, replica: Option<&ReplicaState>) -> Vec<String> {
    let name = name(stream);
    let Some(replica) = replica else {
        let tiered = format!(
            "{name} is tiered, but only the store of one of its lost replicas can decrypt its objects."
        );
        return Vec::from_iter(stream.is_tiered.then_some(tiered));
    };
    let mut risks = Vec::new();
    if replica.tiered_through > 0 {
        risks.push(format!(
            "{name} has its messages up to sequence {} in the object store. An object is missing if the lost servers replaced or \
             emptied it more than a grace period ago; `levee scrub` finds those.",
            replica.tiered_through
        ));
    }
    if replica.tiered_through > 0 || stream.is_tiered {
        risks.push(format!("{name} may have later messages in the object store, which only the lost servers' stores can decrypt."));
    }
    if replica.has_transactions {
        risks.push(format!("{name} aborts its open transactions. Those, and any that it has lost, may be committed in other streams."));
    }
    if replica.standbys > 0 {
        risks.push(format!("{name} has a standby in another site, which may hold the lost messages and then stops until it rejoins."));
    }
    risks
}

fn name(stream: &ListedStream) -> String {
    format!("Stream '{} > {}'", stream.account, stream.name)
}
