//! Opens the meta group, and rebuilds this server's replica of it.
//!
//! A replica that is being filled passes through old states, in which streams are missing or assigned as they
//! once were. The reconciler would delete or bootstrap replicas on those. So the replica fills a staged copy,
//! and the server keeps its previous meta state until that copy is current. At the start it has no usable
//! previous state, and opens no stream until then.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use levee_protocol::ids::{GroupId, NodeId};
use levee_raft::{Error, Group, JoinMode, RebuildError};
use levee_runtime::tasks;
use levee_storage::Sync;

use super::status::Subject;
use super::{POLL_INTERVAL, RETRY_MAX, TRANSFER_TIMEOUT, is_filled, is_loss, losses};
use crate::JetStream;
use crate::meta::machine::Machine;
use crate::stream::run_blocking;

const META: GroupId = GroupId::META;
/// Persisted: a node row that is not empty from before the meta replica is emptied until it is current again.
const STAGED_ROW: &str = "meta/rebuilding";
const RETRY_MIN: Duration = Duration::from_millis(100);

/// Opens the meta group and attaches it, after rebuilding it if necessary.
pub async fn open(jetstream: &Arc<JetStream>, birth: JoinMode) -> Result<(), Error> {
    losses::record_at_start(jetstream).await?;
    tasks::spawn("rebuild requests", losses::forward_requests(Arc::clone(jetstream)));
    let is_staged = jetstream.storage().node_row(STAGED_ROW)?.is_some_and(|row| !row.is_empty());
    if is_staged || jetstream.groups().is_lost(META)? {
        rebuild(jetstream).await?;
    } else {
        match open_group(jetstream, birth).await {
            Ok(group) => jetstream.meta().attach(group),
            Err(error) if is_loss(&error) => {
                losses::mark(jetstream, META, &error.to_string()).await?;
                rebuild(jetstream).await?;
            }
            Err(error) => return Err(error),
        }
    }
    losses::record_unlisted(jetstream).await
}

/// Rebuilds the meta replica whenever that is requested. Returns only if the store fails.
pub async fn follow_requests(jetstream: &JetStream) -> Error {
    loop {
        jetstream.rebuilds().meta_requested.notified().await;
        let Some(cause) = jetstream.rebuilds().take_request(META) else { continue };
        if let Err(error) = replace(jetstream, &cause).await {
            return error;
        }
    }
}

async fn replace(jetstream: &JetStream, cause: &str) -> Result<(), Error> {
    let Some(group) = jetstream.meta().group() else { return Ok(()) };
    if group.stable_voters().iter().eq([&jetstream.node()]) {
        // Its state in memory is intact, and the operator needs it to save the streams.
        tracing::error!(
            "the stored list of streams is damaged ({cause}), and no other server has it. Back up the streams with \
             `nats account backup` before this server stops, and restore them to an empty store directory"
        );
        return Ok(());
    }
    let leads = group.leadership().borrow().leading;
    if let Some(to) = group.successor(|node| jetstream.peers().is_connected(node)).filter(|_| leads) {
        let _ = tokio::time::timeout(TRANSFER_TIMEOUT, group.transfer(to)).await;
    }
    losses::mark(jetstream, META, cause).await?;
    rebuild(jetstream).await?;
    // This process knows all of its streams, even if the store that it replaced did not list them.
    Ok(run_blocking(|| jetstream.storage().forget_replaced())?)
}

/// Fills a replica that is marked as lost or was emptied, and then makes it the server's meta state.
async fn rebuild(jetstream: &JetStream) -> Result<(), Error> {
    let (storage, rebuilds) = (jetstream.storage(), jetstream.rebuilds());
    run_blocking(|| storage.put_node_row(STAGED_ROW, &[1]))?;
    let group = loop {
        prepare(jetstream).await?;
        jetstream.meta().stage()?;
        let group = open_group(jetstream, JoinMode::Existing).await?;
        rebuilds.statuses.filling(META, &Subject::Meta);
        while !is_filled(&group) && !rebuilds.is_requested(META) {
            rebuilds.statuses.show_progress(&group, &Subject::Meta);
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        match rebuilds.take_request(META) {
            Some(cause) => losses::mark(jetstream, META, &cause).await?,
            None => break group,
        }
    };
    // The synced write of the row covers the checkpoint, so no later start sees an older state.
    group.checkpoint().await?;
    run_blocking(|| storage.put_node_row(STAGED_ROW, &[]))?;
    jetstream.meta().attach(group);
    rebuilds.statuses.finish(META, &Subject::Meta);
    Ok(())
}

/// Waits until the replica has been emptied.
async fn prepare(jetstream: &JetStream) -> Result<(), Error> {
    let rebuilds = jetstream.rebuilds();
    rebuilds.statuses.announce(META, &Subject::Meta);
    let mut pause = RETRY_MIN;
    loop {
        // The replica is closed, so these requests are about the data that is discarded.
        rebuilds.take_request(META);
        let mut peers: BTreeSet<NodeId> = jetstream.nodes().reachable().into_iter().collect();
        jetstream.meta().read(|machine| peers.extend(machine.nodes().map(|node| node.id)));
        match jetstream.groups().prepare_rebuild(META, &peers).await {
            Ok(()) => return Ok(()),
            Err(RebuildError::Failed(error)) => return Err(error),
            Err(blocked) => rebuilds.statuses.blocked(jetstream, META, &Subject::Meta, &blocked),
        }
        tokio::time::sleep(pause).await;
        pause = (2 * pause).min(RETRY_MAX / 4);
    }
}

async fn open_group(jetstream: &JetStream, birth: JoinMode) -> Result<Group, Error> {
    let machine = Box::new(Machine::new(Arc::clone(jetstream.meta())));
    jetstream.groups().open(META, Sync::Always, machine, birth).await
}
