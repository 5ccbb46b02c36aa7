//! The directories of streams in the tier, and the meta leader's task that deletes those of deleted streams.
//!
//! ```text
//! <cluster uid>/<group>-<creation time>/<object id>
//! ```
//!
//! A group is never allocated twice. So a directory whose group was allocated and has no stream is garbage for good, however old
//! this node's meta state is, and an empty meta state condemns nothing.

use std::sync::{Arc, Weak};
use std::time::Duration;

use levee_broker_core::meta::MetaMachine;
use levee_cluster::generation;
use levee_protocol::command::meta::StreamAssignment;
use levee_protocol::ids::GroupId;
use levee_storage::Failpoint;
use levee_tier::Tier;
use tokio::time::Instant;

use super::sweeper::{SECOND_SWEEP_AFTER, SWEEP_INTERVAL};
use crate::nodes::Nodes;
use crate::server::Server;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The second sweep after a deletion finds the uploads that were in flight. Slow ones are left to the third.
const IN_FLIGHT_WAIT: Duration = Duration::from_secs(5);
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// The directory for a stream's objects. `None` before the node belongs to a cluster.
pub(super) fn of_stream(nodes: &Nodes, stream: &StreamAssignment) -> Option<String> {
    Some(format!("{}/{}-{}", of_cluster(nodes)?, stream.group.0, stream.created.0))
}

/// A recovery from a lost quorum keeps it.
fn of_cluster(nodes: &Nodes) -> Option<String> {
    Some(generation::first_uid(&nodes.cluster_uid()?).to_owned())
}

fn group_of(directory: &str) -> Option<GroupId> {
    let (group, created) = directory.split_once('-')?;
    created.parse::<i64>().ok()?;
    group.parse().ok().map(GroupId)
}

/// Runs for as long as the node does.
pub async fn delete_abandoned(server: Weak<Server>, tier: Arc<Tier>) {
    // The count of deleted streams at the last check; `None` while this node does not lead.
    let mut seen = None;
    let (mut due, mut sweeps, mut is_failing) = (Instant::now(), 0, false);
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let Some(server) = server.upgrade() else { return };
        let leads = server.meta().group().is_some_and(|group| group.leadership().borrow().leading);
        let deleted = leads.then(|| server.meta().read(MetaMachine::deleted_streams));
        if std::mem::replace(&mut seen, deleted) != deleted {
            (due, sweeps) = (Instant::now(), 0);
        }
        if deleted.is_none_or(|deleted| deleted == 0) || Instant::now() < due {
            continue;
        }
        let swept = sweep(&server, &tier).await;
        if let (Err(error), false) = (&swept, is_failing) {
            tracing::warn!("can not delete the objects of deleted streams yet: {error}");
        }
        is_failing = swept.is_err();
        sweeps += u32::from(!is_failing);
        due = Instant::now()
            + match sweeps {
                _ if is_failing => RETRY_INTERVAL,
                1 => IN_FLIGHT_WAIT,
                2 => SECOND_SWEEP_AFTER,
                _ => SWEEP_INTERVAL,
            };
    }
}

async fn sweep(nodes: &Nodes, tier: &Tier) -> Result<(), levee_tier::Error> {
    let Some(cluster) = of_cluster(nodes) else { return Ok(()) };
    for directory in tier.list_directories(&cluster).await? {
        let is_deleted = group_of(&directory).is_some_and(|group| {
            nodes.meta().read(|meta| meta.was_allocated(group) && meta.stream_of_group(group).is_none())
        });
        if is_deleted {
            let objects = tier.list(&format!("{cluster}/{directory}")).await?;
            let names: Vec<String> = objects.into_iter().map(|object| object.name).collect();
            Failpoint::TierDeleting.reached();
            tier.delete_all(names).await?;
            Failpoint::TierDeleted.reached();
        }
    }
    Ok(())
}
