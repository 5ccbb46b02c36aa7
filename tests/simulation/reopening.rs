//! Opens a stream's replica again once the corruption that stopped it is repaired, and rebuilds one that cannot
//! be repaired in place. In the broker, the reconciler makes these calls.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use levee_protocol::ids::GroupId;
use levee_raft::{Error, Groups, JoinMode};

use crate::streams::StreamKind;
use crate::world::{Host, Process, World};

/// The interval at which a lost replica asks its peers whether it can be rebuilt.
const REBUILD_RETRY: Duration = Duration::from_secs(1);

/// Runs until its process ends. Each step holds the host's lifecycle lock, and so is never aborted halfway.
pub(crate) async fn run(world: Arc<World>, host: Arc<Host>, groups: Arc<Groups>) {
    let all: Vec<StreamKind> = world.oracles.keys().copied().collect();
    let is_lost = |id: &GroupId| groups.is_lost(*id).unwrap_or(false);
    loop {
        let lost: BTreeSet<GroupId> = all.iter().map(|which| which.group()).filter(is_lost).collect();
        let (due, is_rebuild) = tokio::select! {
            repaired = groups.wait_for_repaired() => (repaired, false),
            requests = groups.wait_for_rebuild_requests() => (requests.into_keys().collect(), true),
            () = tokio::time::sleep(REBUILD_RETRY), if !lost.is_empty() => (lost.clone(), false),
        };
        let _lifecycle = host.lifecycle.lock().await;
        for which in all.iter().filter(|which| due.contains(&which.group())) {
            let Some(process) = host.started() else { return };
            if let Err(error) = reopen(&world, &host, &process, *which, is_rebuild).await
                && process.storage.failed().is_none()
            {
                world.oracle.violated(format!("{} does not reopen {}: {error}", host.id, which.name()));
            }
        }
    }
}

async fn reopen(
    world: &Arc<World>,
    host: &Arc<Host>,
    process: &Process,
    which: StreamKind,
    is_rebuild: bool,
) -> Result<(), Error> {
    let (groups, id) = (&process.groups, which.group());
    if !is_rebuild && groups.group(id).is_some_and(|group| !group.has_stopped()) {
        return Ok(());
    }
    let action = if is_rebuild { "rebuilds" } else { "reopens" };
    world.trace.note(format_args!("{} {action} {}", host.id, which.name()));
    let replica = process.streams().find(|stream| stream.which == which).map(|stream| &stream.replica);
    replica.inspect(|replica| replica.die());
    if is_rebuild {
        groups.mark_lost(id, None).await?;
    }
    groups.close(id).await;
    replica.inspect(|replica| replica.close());
    if let Err(blocked) = groups.prepare_rebuild(id, &world.voters()).await {
        world.trace.note(format_args!("{} cannot rebuild {} yet: {blocked}", host.id, which.name()));
        return Ok(());
    }
    // The oracle treats the replica like one of a new process, because it applies entries again.
    let incarnation = host.next_incarnation();
    if let Some(stream) = world.open_stream(host, process, which, incarnation, JoinMode::Existing).await? {
        world.follow(host, incarnation, &stream);
        host.replace_stream(stream);
    }
    Ok(())
}
