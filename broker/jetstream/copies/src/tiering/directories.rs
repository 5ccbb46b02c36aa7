//! The directories of streams in the tier, and the meta leader's task that deletes those of deleted streams.
//!
//! ```text
//! <cluster uid>/<group>-<creation time>/<object id>
//! ```
//!
//! A group is never allocated twice. So a directory whose group was allocated and has no stream is garbage for good, however old
//! this node's meta state is, and an empty meta state condemns nothing. Like all garbage, it is deleted only after a grace
//! period in which no other cluster has claimed the objects (broker/design/tiering.md).

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use levee_broker_core::meta::MetaMachine;
use levee_cluster::generation;
use levee_meta::nodes::Nodes;
use levee_protocol::command::meta::StreamAssignment;
use levee_protocol::command::tier::ObjectId;
use levee_protocol::ids::GroupId;
use levee_replica::stream::StreamHost;
use levee_replica::tier_ownership::Ownership;
use levee_storage::Failpoint;
use levee_tier::Tier;
use tokio::time::Instant;

use super::collector::{COLLECTION_INTERVAL, DELETES_PER_STEP, SECOND_COLLECTION_AFTER};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The second collection after a deletion finds the uploads that were in flight. Slow ones are left to the third.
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
pub async fn delete_abandoned(host: Weak<StreamHost>, tier: Arc<Tier>) {
    // The count of deleted streams at the last check; `None` while this node does not lead.
    let mut seen = None;
    let (mut due, mut collections, mut is_failing) = (Instant::now(), 0_u32, false);
    // The directories of deleted streams, and when this leader found each.
    let mut abandoned = BTreeMap::new();
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let Some(host) = host.upgrade() else { return };
        let leads = host.nodes.meta().group().is_some_and(|group| group.leadership().borrow().leading);
        let deleted = leads.then(|| host.nodes.meta().read(MetaMachine::deleted_streams));
        if std::mem::replace(&mut seen, deleted) != deleted {
            (due, collections) = (Instant::now(), 0);
        }
        let is_collection_due = due <= Instant::now();
        if deleted.is_none_or(|deleted| deleted == 0) || (is_failing && !is_collection_due) {
            continue;
        }
        let mut collected =
            if is_collection_due { find(&host.nodes, &tier, &mut abandoned).await } else { Ok(()) };
        if collected.is_ok() {
            collected = delete(&tier, host.tier_ownership(), &mut abandoned).await;
        }
        if let (Err(error), false) = (&collected, is_failing) {
            tracing::warn!("can not delete the objects of deleted streams yet: {error}");
        }
        is_failing = collected.is_err();
        if is_failing {
            due = Instant::now() + RETRY_INTERVAL;
        } else if is_collection_due {
            collections += 1;
            due = Instant::now()
                + match collections {
                    1 => IN_FLIGHT_WAIT,
                    2 => SECOND_COLLECTION_AFTER,
                    _ => COLLECTION_INTERVAL,
                };
        }
    }
}

/// Adds the directories of deleted streams to `abandoned`.
async fn find(
    nodes: &Nodes,
    tier: &Tier,
    abandoned: &mut BTreeMap<String, Instant>,
) -> Result<(), levee_tier::Error> {
    let Some(cluster) = of_cluster(nodes) else { return Ok(()) };
    for directory in tier.list_directories(&cluster).await? {
        let is_deleted = group_of(&directory).is_some_and(|group| {
            nodes.meta().read(|meta| meta.was_allocated(group) && meta.stream_of_group(group).is_none())
        });
        if is_deleted {
            abandoned.entry(format!("{cluster}/{directory}")).or_insert_with(Instant::now);
        }
    }
    Ok(())
}

/// Deletes the directories whose grace period has ended.
async fn delete(
    tier: &Tier,
    ownership: &Ownership,
    abandoned: &mut BTreeMap<String, Instant>,
) -> Result<(), levee_tier::Error> {
    let due = abandoned.iter().filter(|(_, found_at)| ownership.may_delete(**found_at));
    for (directory, found_at) in due.map(|(name, at)| (name.clone(), *at)).collect::<Vec<_>>() {
        let mut objects = tier.list(&directory).await?;
        let id_of = |name: &str| ObjectId::parse(name.strip_prefix(directory.as_str())?.strip_prefix('/')?);
        objects.retain(|object| id_of(&object.name).is_some());
        for step in objects.chunks(DELETES_PER_STEP.get()) {
            if !ownership.may_delete(found_at) {
                return Ok(());
            }
            let names: Vec<String> = step.iter().map(|object| object.name.clone()).collect();
            Failpoint::TierDeleting.reached();
            tier.delete_all(names).await?;
            Failpoint::TierDeleted.reached();
        }
        abandoned.remove(&directory);
    }
    Ok(())
}
