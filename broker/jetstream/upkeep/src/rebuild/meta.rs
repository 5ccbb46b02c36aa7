//! Opens the meta group, and rebuilds this server's replica of it.
//!
//! A replica that is being filled passes through old states, in which streams are missing or assigned as they
//! once were. The reconciler would delete or bootstrap replicas on those. So the replica fills a staged copy,
//! and the server keeps its previous meta state until that copy is current. At the start it has no usable
//! previous state, and opens no stream until then.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use levee_meta::machine::Machine;
use levee_meta::server::Server;
use levee_protocol::ids::{GroupId, NodeId};
use levee_raft::{Error, Group, JoinMode, RebuildError};
use levee_runtime::backoff::Backoff;
use levee_runtime::blocking::run_blocking;
use levee_runtime::tasks;
use levee_storage::Sync;

use super::status::Subject;
use super::{POLL_INTERVAL, TRANSFER_TIMEOUT, is_filled, is_loss, losses};
use crate::rebuild::Rebuilds;

const META: GroupId = GroupId::META;
/// Persisted: a node row that is not empty from before the meta replica is emptied until it is current again.
const STAGED_ROW: &str = "meta/rebuilding";
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(1));

/// Opens the meta group and attaches it, after rebuilding it if necessary.
pub async fn open(rebuilds: &Arc<Rebuilds>, birth: JoinMode) -> Result<(), Error> {
    losses::record_at_start(rebuilds).await?;
    tasks::spawn("rebuild requests", losses::forward_requests(Arc::clone(rebuilds)));
    let is_staged = rebuilds.host.server.storage().node_row(STAGED_ROW)?.is_some_and(|row| !row.is_empty());
    if is_staged || rebuilds.host.server.groups().is_lost(META)? {
        rebuild(rebuilds).await?;
    } else {
        match open_group(&rebuilds.host.server, birth).await {
            Ok(group) => rebuilds.host.nodes.meta().attach(group),
            Err(error) if is_loss(&error) => {
                losses::mark(rebuilds, META, &error.to_string()).await?;
                rebuild(rebuilds).await?;
            }
            Err(error) => return Err(error),
        }
    }
    losses::record_unlisted(rebuilds).await
}

/// Rebuilds the meta replica whenever that is requested. Returns only if the store fails.
pub async fn follow_requests(rebuilds: &Rebuilds) -> Error {
    loop {
        rebuilds.meta_requested.notified().await;
        let Some(cause) = rebuilds.take_request(META) else { continue };
        if let Err(error) = replace(rebuilds, &cause).await {
            return error;
        }
    }
}

async fn replace(rebuilds: &Rebuilds, cause: &str) -> Result<(), Error> {
    let Some(group) = rebuilds.host.nodes.meta().group() else { return Ok(()) };
    if group.stable_voters().iter().eq([&rebuilds.host.nodes.node()]) {
        // Its state in memory is intact, and the operator needs it to save the streams.
        tracing::error!(
            "the stored list of streams is damaged ({cause}), and no other server has it. Back up the streams with \
             `nats account backup` before this server stops, and restore them to an empty store directory"
        );
        return Ok(());
    }
    let leads = group.leadership().borrow().leading;
    if let Some(to) = group.successor(|node| rebuilds.host.nodes.peers().is_connected(node)).filter(|_| leads)
    {
        let _ = tokio::time::timeout(TRANSFER_TIMEOUT, group.transfer(to)).await;
    }
    losses::mark(rebuilds, META, cause).await?;
    rebuild(rebuilds).await?;
    // This process knows all of its streams, even if the store that it replaced did not list them.
    Ok(run_blocking(|| rebuilds.host.server.storage().forget_replaced())?)
}

/// Fills a replica that is marked as lost or was emptied, and then makes it the server's meta state.
async fn rebuild(rebuilds: &Rebuilds) -> Result<(), Error> {
    let storage = rebuilds.host.server.storage();
    run_blocking(|| storage.put_node_row(STAGED_ROW, &[1]))?;
    let group = loop {
        prepare(rebuilds).await?;
        rebuilds.host.nodes.meta().stage()?;
        let group = open_group(&rebuilds.host.server, JoinMode::Existing).await?;
        rebuilds.statuses.filling(META, &Subject::Meta);
        while !is_filled(&group) && !rebuilds.is_requested(META) {
            rebuilds.statuses.show_progress(&group, &Subject::Meta);
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        match rebuilds.take_request(META) {
            Some(cause) => losses::mark(rebuilds, META, &cause).await?,
            None => break group,
        }
    };
    // The synced write of the row covers the checkpoint, so no later start sees an older state.
    group.checkpoint().await?;
    run_blocking(|| storage.put_node_row(STAGED_ROW, &[]))?;
    rebuilds.host.nodes.meta().attach(group);
    rebuilds.statuses.finish(META, &Subject::Meta);
    Ok(())
}

/// Waits until the replica has been emptied.
async fn prepare(rebuilds: &Rebuilds) -> Result<(), Error> {
    rebuilds.statuses.announce(META, &Subject::Meta);
    let mut backoff = BACKOFF;
    loop {
        // The replica is closed, so these requests are about the data that is discarded.
        rebuilds.take_request(META);
        let mut peers: BTreeSet<NodeId> = rebuilds.host.nodes.reachable().into_iter().collect();
        rebuilds.host.nodes.meta().read(|machine| peers.extend(machine.nodes().map(|node| node.id)));
        match rebuilds.host.server.groups().prepare_rebuild(META, &peers).await {
            Ok(()) => return Ok(()),
            Err(RebuildError::Failed(error)) => return Err(error),
            Err(blocked) => rebuilds.statuses.blocked(rebuilds, META, &Subject::Meta, &blocked),
        }
        tokio::time::sleep(backoff.next_delay()).await;
    }
}

async fn open_group(server: &Server, birth: JoinMode) -> Result<Group, Error> {
    let machine = Box::new(Machine::new(Arc::clone(server.nodes.meta())));
    server.groups().open(META, Sync::Always, machine, birth).await
}
