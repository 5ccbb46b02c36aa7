//! The leader's task that deletes a stream's objects: those that left the manifest, and orphans.
//!
//! An orphan is an object of an earlier epoch that is not in the manifest. No entry can commit it any more, so the verdict holds
//! however old this replica's state is, and also if this node no longer leads. But it holds only for this cluster's log, so
//! an object is deleted only after a grace period in which no other cluster has claimed it (broker/design/tiering.md).

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use levee_broker_core::stream::tier::object_path;
use levee_broker_core::threshold::Threshold;
use levee_protocol::command::tier::ObjectId;
use levee_protocol::ids::Seq;
use levee_replica::stream::Replica;
use levee_replica::tier_ownership::Ownership;
use levee_runtime::blocking::run_blocking;
use levee_storage::Failpoint;
use levee_tier::{Error, Listed, Tier};
use tokio::time::Instant;

use super::Shared;
use super::retry::{Retry, Work};

/// The second collection of an epoch finds the uploads that the previous leader still had in flight.
pub(super) const SECOND_COLLECTION_AFTER: Duration = Duration::from_secs(120);
pub(super) const COLLECTION_INTERVAL: Duration = Duration::from_secs(6 * 3600);
/// The objects that are deleted on the strength of one look at the ownership.
pub(super) const DELETES_PER_STEP: Threshold<usize> = Threshold::new("tier.deletes", 256, 1);
/// The manifest entries that are read under one hold of the stream's lock.
const ENTRIES_PER_STEP: Threshold<usize> = Threshold::new("tier.entries", 4096, 1);

/// Runs until it is dropped.
pub(super) async fn run(
    replica: Arc<Replica>,
    tier: Arc<Tier>,
    ownership: Arc<Ownership>,
    shared: Arc<Shared>,
) {
    let mut checks = ownership.standing.subscribe();
    let (mut deletes, mut collections) = (Retry::new(Work::Delete), Retry::new(Work::Collect));
    // When the next collection is due, and the interval after it.
    let mut collection: Option<(Instant, Duration)> = None;
    loop {
        if shared.is_collection_due.swap(false, Ordering::AcqRel) {
            collection = Some((Instant::now(), SECOND_COLLECTION_AFTER));
        }
        if let Some((due, interval)) = collection
            && due <= Instant::now()
        {
            let orphans = collections.record(&shared.failures, &replica, find_orphans(&replica, &tier).await);
            collection = Some(match orphans {
                Some(orphans) => {
                    orphans.into_iter().for_each(|id| shared.discard(id));
                    (Instant::now() + interval, COLLECTION_INTERVAL)
                }
                None => (collections.pending().unwrap_or(due), interval),
            });
        }
        if deletes.pending().is_none() {
            deletes.record(
                &shared.failures,
                &replica,
                delete_garbage(&replica, &tier, &ownership, &shared).await,
            );
        }
        let has_garbage = !shared.garbage.lock().is_empty();
        let wake = deletes.pending().into_iter().chain(collection.map(|(due, _)| due)).min();
        tokio::select! {
            () = tokio::time::sleep_until(wake.unwrap_or_else(Instant::now)), if wake.is_some() => {}
            () = shared.has_garbage.notified() => {}
            // Only a check ends a grace period.
            Ok(()) = checks.changed(), if has_garbage => {}
        }
    }
}

/// A backup that is in progress may still read the objects that the manifest had when it began.
async fn delete_garbage(
    replica: &Replica,
    tier: &Tier,
    ownership: &Ownership,
    shared: &Shared,
) -> Result<(), Error> {
    let mut garbage: Vec<(Instant, ObjectId)> = {
        let garbage = shared.garbage.lock();
        garbage.iter().filter(|(_, at)| ownership.may_delete(**at)).map(|(id, at)| (*at, *id)).collect()
    };
    garbage.sort_unstable();
    for step in garbage.chunks(DELETES_PER_STEP.get()) {
        if replica.has_backups() || !step.last().is_some_and(|(found_at, _)| ownership.may_delete(*found_at))
        {
            break;
        }
        let paths: Vec<String> = replica.read(|machine, _| {
            debug_assert!(
                machine.tier().objects().values().all(|object| step.iter().all(|(_, id)| *id != object.id)),
                "no object in the manifest is deleted"
            );
            step.iter().map(|(_, id)| object_path(machine.tier().directory(), *id)).collect()
        });
        Failpoint::TierDeleting.reached();
        tier.delete_all(paths).await?;
        Failpoint::TierDeleted.reached();
        let mut garbage = shared.garbage.lock();
        for (_, id) in step {
            garbage.remove(id);
        }
    }
    Ok(())
}

/// Compares the stream's directory with its manifest. Also records the objects that the tier has lost or archived.
async fn find_orphans(replica: &Replica, tier: &Tier) -> Result<Vec<ObjectId>, Error> {
    let (directory, epoch) =
        replica.read(|machine, _| (machine.tier().directory().to_owned(), machine.tier().epoch()));
    if epoch == 0 {
        return Ok(Vec::new());
    }
    let listed = tier.list(&directory).await?;
    let id_of =
        |listed: &Listed| ObjectId::parse(listed.name.strip_prefix(directory.as_str())?.strip_prefix('/')?);
    let (orphans, lost, in_archive) = run_blocking(|| {
        let archived: HashSet<ObjectId> =
            listed.iter().filter(|one| one.is_archived).filter_map(id_of).collect();
        let listed =
            listed.iter().filter_map(|one| Some((id_of(one).filter(|id| id.epoch < epoch)?, one.bytes)));
        let mut orphans: HashMap<ObjectId, u64> = listed.collect();
        let (mut from, mut lost, mut in_archive) = (Some(Seq::NONE), Vec::new(), Vec::new());
        while let Some(seq) = from.take() {
            replica.read(|machine, _| {
                for object in machine.tier().objects_from(seq).take(ENTRIES_PER_STEP.get()) {
                    from = Some(object.last.next());
                    let found = orphans.remove(&object.id);
                    if object.id.epoch < epoch && found != Some(object.bytes) {
                        lost.push((object.clone(), found));
                    } else if archived.contains(&object.id) {
                        in_archive.push(object.first);
                    }
                }
            });
        }
        (orphans, lost, in_archive)
    });
    if let Some((first, _)) = lost.first() {
        tier.prove_working().await?;
        tracing::error!(
            "{} objects of stream '{}' are missing from {directory} in the object store, or have the wrong size; the first is {first:?}",
            lost.len(),
            replica.assignment().config.name,
        );
    }
    for (object, _) in lost.iter().filter(|(_, bytes)| bytes.is_none()) {
        let missing = Error::Missing(object_path(&directory, object.id));
        replica.tier_reader.damage.record(object, object.first, Err(&missing));
    }
    // A temporary copy may make them readable. The replica reports a read that is refused, and repeats it until it succeeds.
    for seq in in_archive {
        if replica.verify_tiered(seq).await.is_err_and(|error| !error.is_damage()) {
            break;
        }
    }
    Ok(orphans.into_keys().collect())
}
