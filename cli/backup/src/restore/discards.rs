//! Counts the live messages that a restore deletes and does not bring back.

use std::collections::{BTreeMap, BTreeSet};

use futures::{StreamExt as _, TryStreamExt as _};
use levee_protocol::api::backup::CutHead;
use levee_protocol::api::call;
use levee_protocol::api::site::Role;
use levee_protocol::api::site::inventory::{Inventory, RANGES_MAX, RangeDigest};
use levee_protocol::feed::Runs;
use levee_protocol::topic::partition_name;

use super::plan::Plan;
use super::saved::Saved;
use super::target::{Existing, Target};
use super::{histories, keep};
use crate::cluster::Api;
use crate::format::{self, family_name};
use crate::repository::CONCURRENT_REQUESTS;
use crate::{Error, Repository};

/// What a restore deletes of one stream or partition.
#[derive(Default)]
struct Discarded {
    messages: u64,
    /// Its lineage does not explain why the backup has other messages. Readers without terms, such as nats-server, miss that.
    is_unexplained: bool,
}

/// The count for each stream that is replaced. Adds a question to the plan if a stream's lineage proves wrong.
pub(super) async fn count(
    api: &Api,
    repository: &Repository,
    target: &Target,
    plan: &mut Plan,
) -> Result<BTreeMap<String, u64>, Error> {
    let (planned, mut sums, mut unexplained) = (&*plan, BTreeMap::new(), BTreeSet::<String>::new());
    let replaced =
        planned.replaced().into_iter().flat_map(|unit| target.named(unit).map(move |old| (unit, old)));
    let counts = futures::stream::iter(replaced)
        .map(async |(unit, old)| of_stream(api, repository, old, planned).await.map(|count| (unit, count)));
    for (unit, count) in counts.buffer_unordered(CONCURRENT_REQUESTS).try_collect::<Vec<_>>().await? {
        *sums.entry(unit.to_owned()).or_default() += count.messages;
        unexplained.extend(count.is_unexplained.then(|| unit.to_owned()));
    }
    for unit in unexplained {
        let text = "it has other messages than the backup under some of its sequences, as after a start from an older disk; \
             a mirror or source that is not restored with it may miss or repeat those, so check it afterwards, or restore a \
             copy with --as";
        plan.questions.push((unit, text.to_owned()));
    }
    Ok(sums)
}

async fn of_stream(
    api: &Api,
    repository: &Repository,
    old: &Existing,
    plan: &Plan,
) -> Result<Discarded, Error> {
    let (name, Ok(state)) = (old.config.name.as_str(), &old.state) else { return Ok(Discarded::default()) };
    let all = Discarded { messages: state.messages, is_unexplained: false };
    // A stream that gets partitions continues as the first of them.
    let step =
        [name, family_name(name), &partition_name(name, 0)].into_iter().find_map(|name| plan.steps.get(name));
    let both = step.map(|step| &step.saved).zip(state.lineage.as_ref());
    let Some((saved, lineage)) = both.filter(|(saved, lineage)| histories::is_of(&saved.cut.head, lineage))
    else {
        return Ok(all);
    };
    let restored = CutHead { last_seq: saved.last_seq, ..saved.cut.head.clone() };
    let Ok(report) = keep(name, api.call(call::site_terms(name)).await)?.1 else { return Ok(all) };
    let by_lineage = histories::shared_seq(&restored, lineage);
    let in_both = by_lineage.min(report.last_seq);
    let is_same_history = lineage.history().id() == restored.lineage.history().id();
    let divergence = saved.terms.divergence(&report.terms, in_both);
    let shared = divergence.unwrap_or(by_lineage);
    let all = Discarded { is_unexplained: shared < in_both, ..all };
    // Only another history or store can have brought back what was removed before the backup. A standby may still have it.
    let mut gaps = Runs::default();
    if shared > 0 && (divergence.is_some() || !is_same_history || state.role == Role::Standby) {
        let Ok(found) = keep(name, gaps_of(repository, saved, shared).await)?.1 else { return Ok(all) };
        gaps = found;
    }
    let edges = gaps.iter().flat_map(|(first, last)| [first.saturating_sub(1), last]).take(RANGES_MAX - 1);
    let ends: BTreeSet<u64> = edges.filter(|end| (1..shared).contains(end)).chain([shared]).collect();
    let ranges = ends.into_iter().map(|last| RangeDigest { last, ..RangeDigest::default() }).collect();
    let like = Inventory { last_seq: shared, ranges, ..Inventory::default() };
    let Ok(live) = keep(name, api.call(call::site_inventory(name, Some(&like))).await)?.1 else {
        return Ok(all);
    };
    // A message that both have proves that they agree up to it, with or without terms.
    if let Some(at) = live.ranges.iter().rposition(|range| range.messages > 0)
        && let Some(time) = live.ranges[at].newest
    {
        let Ok(is_saved) = keep(name, has_message_of(repository, saved, time).await)?.1 else {
            return Ok(all);
        };
        let first = live.ranges[..at].last().map_or(1, |before| before.last.saturating_add(1));
        let is_unexplained = format::within(&gaps, first, live.ranges[at].last).count() == 0;
        let has_terms = saved.terms.of(in_both).is_some() && report.terms.of(in_both).is_some();
        if !is_saved && (is_unexplained || !has_terms) {
            return Ok(Discarded { is_unexplained: is_unexplained || all.is_unexplained, ..all });
        }
    }
    // It ends before a backup of its own history, so it may be another copy of the store, with earlier messages of its own.
    if live.last_seq < shared {
        return Ok(all);
    }
    // The last range takes all further gaps, and may count too many.
    let (mut messages, mut first) = (live.messages_after, 1);
    for range in &live.ranges {
        messages += range.messages.min(format::within(&gaps, first, range.last).count());
        first = range.last.saturating_add(1);
    }
    Ok(Discarded { messages: messages.max(live.messages.saturating_sub(saved.messages)), ..all })
}

/// The sequences up to `last` for which the backup has no message.
async fn gaps_of(repository: &Repository, saved: &Saved, last: u64) -> Result<Runs, Error> {
    let mut live = Vec::new();
    for piece in &saved.pieces {
        live.extend(piece.among(&repository.live(&piece.segment).await?).iter());
    }
    Ok(std::iter::once((1, last)).collect::<Runs>().without(&live.into_iter().collect::<Runs>()))
}

/// Whether the backup has a message that was stored in this nanosecond.
async fn has_message_of(repository: &Repository, saved: &Saved, time: i64) -> Result<bool, Error> {
    // The first of these has it, unless a clock has gone back or the copies differ.
    for piece in saved.pieces.iter().filter(|piece| piece.segment.newest >= time) {
        if piece.segment.newest == time {
            return Ok(true);
        }
        let (batches, _) = repository.segment(&piece.segment).await?;
        if batches
            .iter()
            .any(|batch| (0..batch.block.count()).any(|at| batch.block.record(at).timestamp.0 == time))
        {
            return Ok(true);
        }
    }
    Ok(false)
}
