//! Turns the store's reports of lost rows into lost replicas.

use std::collections::BTreeSet;
use std::sync::Arc;

use levee_protocol::command::meta::StreamAssignment;
use levee_protocol::ids::GroupId;
use levee_raft::{Error, Remembered};
use levee_runtime::blocking::run_blocking;

use crate::rebuild::Rebuilds;

const SET_ASIDE: &str = "the store was damaged and has been set aside";

/// Passes on requests for as long as the server runs.
pub(super) async fn forward_requests(rebuilds: Arc<Rebuilds>) {
    loop {
        for (group, cause) in rebuilds.host.server.groups().wait_for_rebuild_requests().await {
            rebuilds.request(group, cause);
        }
    }
}

/// Marks the replicas that the store reports as lost, and subscribes to later losses. Call it before any group
/// is opened: other servers may need these replicas' reports to elect a meta leader or rebuild their own.
pub(super) async fn record_at_start(rebuilds: &Rebuilds) -> Result<(), Error> {
    let (storage, groups) = (rebuilds.host.server.storage(), Arc::downgrade(rebuilds.host.server.groups()));
    storage.on_loss(Box::new(move |group| {
        if let Some(groups) = groups.upgrade() {
            groups.request_rebuild(group, "a corrupt file of the store held some of its rows");
        }
    }));
    let replaced = storage.replaced()?;
    // An earlier mark may have been followed by a whole rebuild, in writes that are lost.
    let are_marks_stale = replaced.as_ref().is_some_and(|replaced| !replaced.is_exact);
    if let Some(replaced) = replaced {
        let _ = rebuilds.set_aside.set(replaced.path);
    }
    for group in run_blocking(|| storage.lost_groups())? {
        if are_marks_stale || !rebuilds.host.server.groups().is_lost(group)? {
            mark(rebuilds, group, SET_ASIDE).await?;
        }
    }
    Ok(())
}

/// Closes a replica and marks it as lost. The store's own cause, if it has one, replaces `cause`.
pub(super) async fn mark(rebuilds: &Rebuilds, group: GroupId, cause: &str) -> Result<(), Error> {
    // An open replica's vote and log position come from memory, so this need not be final.
    let loss = run_blocking(|| rebuilds.host.server.storage().loss(group))?;
    rebuilds.statuses.begin(group, loss.as_ref().map_or(cause, |loss| &loss.cause));
    let exact = loss.filter(|loss| loss.is_exact);
    let remembered = exact.and_then(|loss| Some(Remembered { vote: loss.vote?, last: loss.last? }));
    rebuilds.host.server.groups().mark_lost(group, remembered).await
}

/// Marks the streams that a store which was set aside may have held without a trace. They would otherwise be
/// bootstrapped again, empty. Call it once the meta state is current, and before any stream is opened.
pub(super) async fn record_unlisted(rebuilds: &Rebuilds) -> Result<(), Error> {
    let storage = rebuilds.host.server.storage();
    let Some(replaced) = storage.replaced()? else { return Ok(()) };
    if !replaced.is_exact {
        let listed: BTreeSet<GroupId> = run_blocking(|| storage.groups())?.into_iter().collect();
        let may_be_here =
            |stream: &&StreamAssignment| super::stream::holders(stream).contains(&rebuilds.host.nodes.node());
        let held: Vec<GroupId> =
            rebuilds.host.nodes.meta().read(|machine| {
                machine.all_streams().filter(may_be_here).map(|stream| stream.group).collect()
            });
        for group in held.into_iter().filter(|group| !listed.contains(group)) {
            mark_unlisted(rebuilds, group).await?;
        }
    }
    Ok(run_blocking(|| storage.forget_replaced())?)
}

async fn mark_unlisted(rebuilds: &Rebuilds, group: GroupId) -> Result<(), Error> {
    rebuilds.statuses.begin(group, SET_ASIDE);
    rebuilds.host.server.groups().mark_lost(group, None).await
}
