//! Standbys whose origins are gone. Only a record of the deletion tells a deleted stream from a site that has lost its disks.

use std::collections::BTreeSet;

use anyhow::Result;
use futures::{StreamExt as _, TryStreamExt as _};
use levee_failover::copies::{is_other_stream, is_standby_of};
use levee_failover::{LeftOut, LeftOutKind, Selection};
use levee_protocol::api::call;
use levee_protocol::api::site::{OriginLoss, Replication};

use crate::site::CONCURRENCY;
use crate::site::api::Snapshot;

/// By what the other site has now, whatever the standby remembers.
pub(super) fn loss(stream: &Replication, there: &Snapshot) -> Option<OriginLoss> {
    match there.streams.get(stream.origins.first().map_or(&stream.stream, |origin| &origin.stream)) {
        _ if !is_standby_of(stream, there.name()) => None,
        None => Some(OriginLoss::Deleted),
        Some(origin) => is_other_stream(stream, origin).then_some(OriginLoss::Recreated),
    }
}

/// Whether the other site remembers deleting a standby's origin.
pub(super) async fn is_on_record(here: &Snapshot, standby: &str) -> Result<bool> {
    Ok(here.api.call(call::site_deletion(standby)).await?.is_on_record())
}

/// The standbys whose origins the other site has lost without a record of deleting them. Each may be the only copy.
pub(super) async fn forgotten<'a>(here: &'a Snapshot, there: &Snapshot) -> Result<BTreeSet<&'a str>> {
    // A standby that has never reached its origin has nothing to lose.
    let in_doubt = here.streams.values().filter(|stream| {
        stream.origin_loss.is_none() && stream.lineage.is_some() && loss(stream, there).is_some()
    });
    let check = async |stream: &'a Replication| {
        anyhow::Ok((!is_on_record(here, &stream.stream).await?).then_some(stream.stream.as_str()))
    };
    let found: Vec<Option<&str>> =
        futures::stream::iter(in_doubt).map(check).buffer_unordered(CONCURRENCY).try_collect().await?;
    Ok(found.into_iter().flatten().collect())
}

/// Fails those of the selected streams, in place of advice that takes them for deleted.
pub(super) async fn fail_forgotten(
    here: &Snapshot,
    there: &Snapshot,
    selection: Selection<'_>,
    left_out: &mut Vec<LeftOut>,
) -> Result<()> {
    let mut forgotten = forgotten(here, there).await?;
    let selected = selection.among(here.streams.values(), &[&**here]);
    forgotten.retain(|name| selected.contains(name));
    let detail = format!(
        "{} has lost its origin without a record of deleting it, as after a loss of its disks; `levee site promote` takes \
         over with this copy, and `levee site prune --stream NAME` deletes it",
        there.name()
    );
    let failed = |name: &&str| LeftOut {
        stream: (*name).to_owned(),
        kind: LeftOutKind::Failed,
        detail: detail.clone(),
    };
    left_out.retain(|one| !forgotten.contains(one.stream.as_str()));
    left_out.extend(forgotten.iter().map(failed));
    Ok(())
}
