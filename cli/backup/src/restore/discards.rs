//! Counts the live messages that a restore deletes and does not bring back.

use std::collections::BTreeMap;

use futures::{StreamExt as _, TryStreamExt as _};
use levee_protocol::api::backup::CutHead;
use levee_protocol::api::call;
use levee_protocol::api::site::InfoRequest;
use levee_protocol::topic::partition_name;

use super::plan::Plan;
use super::target::{Existing, Target};
use super::{histories, keep};
use crate::Error;
use crate::cluster::Api;
use crate::format::family_name;
use crate::repository::CONCURRENT_REQUESTS;

/// The count for each stream that is replaced.
pub(super) async fn count(api: &Api, target: &Target, plan: &Plan) -> Result<BTreeMap<String, u64>, Error> {
    let replaced =
        plan.replaced().into_iter().flat_map(|unit| target.named(unit).map(move |old| (unit, old)));
    let counts = futures::stream::iter(replaced)
        .map(async |(unit, old)| of_stream(api, old, plan).await.map(|count| (unit, count)));
    let mut sums = BTreeMap::new();
    for (unit, count) in counts.buffer_unordered(CONCURRENT_REQUESTS).try_collect::<Vec<_>>().await? {
        *sums.entry(unit.to_owned()).or_default() += count;
    }
    Ok(sums)
}

async fn of_stream(api: &Api, old: &Existing, plan: &Plan) -> Result<u64, Error> {
    let (name, Ok(state)) = (old.config.name.as_str(), &old.state) else { return Ok(0) };
    // A stream that gets partitions continues as the first of them.
    let step =
        [name, family_name(name), &partition_name(name, 0)].into_iter().find_map(|name| plan.steps.get(name));
    let both = step.map(|step| &step.saved).zip(state.lineage.as_ref());
    let Some((saved, lineage)) = both.filter(|(saved, lineage)| histories::is_of(&saved.cut.head, lineage))
    else {
        return Ok(state.messages);
    };
    let restored = CutHead { last_seq: saved.last_seq, ..saved.cut.head.clone() };
    let request =
        InfoRequest { after_seq: histories::shared_seq(&restored, lineage), ..InfoRequest::default() };
    let counted = keep(name, api.call(call::site_info(name, &request)).await)?.1;
    // After an earlier restore, it can also have older messages that this backup lacks.
    Ok(counted
        .map_or(state.messages, |live| live.messages_after.max(live.messages.saturating_sub(saved.messages))))
}
