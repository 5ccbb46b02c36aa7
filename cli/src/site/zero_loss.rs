//! Turns zero-loss mode on again in a rejoin, after an unplanned promotion or a restore has ended it.

use std::collections::BTreeSet;

use levee_protocol::api::call;
use levee_protocol::api::site::Role;
use levee_protocol::api::site::rejoin::SyncRequest;

use crate::site::Options;
use crate::site::api::Snapshot;
use crate::site::clients::moves::listed;
use crate::site::report::{Outcome, Row};

/// Those of the streams and partitions `names` that were in that mode, and are not in the site that has their origins. Partitions count as
/// their whole stream.
pub(super) fn ended<'a>(here: &Snapshot, there: &'a Snapshot, names: &BTreeSet<&str>) -> BTreeSet<&'a str> {
    let former_origins = here.streams.values().filter(|stream| stream.sync_site == there.name());
    let suspended_here = here.suspended_zero_loss.iter().filter(|(_, site)| *site == there.name());
    let suspended_there = there.suspended_zero_loss.iter().filter(|(_, site)| *site == here.name());
    let suspended = suspended_here.chain(suspended_there).map(|(name, _)| name);
    let had_it = former_origins.map(|stream| &stream.stream).chain(&here.left_zero_loss).chain(suspended);
    let origins =
        had_it.filter(|name| names.contains(name.as_str())).filter_map(|name| there.streams.get(name));
    let lacking = origins.filter(|origin| origin.role == Role::Origin && origin.sync_site.is_empty());
    lacking.map(|origin| there.whole_name(&origin.stream)).collect()
}

/// Turns the mode on where all rows of a stream have caught up, because its publishes would fail before that. Fails the rows of a
/// stream for which that does not work, and returns a note.
pub(super) async fn restore(
    here: &Snapshot,
    there: &Snapshot,
    mut streams: BTreeSet<&str>,
    rows: &mut [Row],
    options: &Options,
) -> Option<String> {
    for row in rows.iter().filter(|row| matches!(row.result, Outcome::Failed | Outcome::Skipped)) {
        streams.remove(there.whole_name(&row.stream));
    }
    let request = SyncRequest { site: here.name().to_owned() };
    let turn_on = async |name| (name, there.api.call(call::site_sync(name, &request)).await);
    let mut restored = Vec::new();
    for (name, result) in options.for_each("Restoring zero-loss mode", Vec::from_iter(streams), turn_on).await
    {
        let Err(error) = result else {
            restored.push(name);
            continue;
        };
        for row in rows.iter_mut().filter(|row| there.whole_name(&row.stream) == name) {
            *row = row.clone().failed_because(&format!("zero-loss mode is still off: {error:#}"));
        }
    }
    listed(restored.into_iter()).map(|names| format!("Zero-loss mode is on again for {names}."))
}
