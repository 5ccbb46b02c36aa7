//! The leader's task that deletes a stream's objects: those that left the manifest, and orphans.
//!
//! An orphan is an object of an earlier epoch that is not in the manifest. No entry can commit it any more, so the verdict holds
//! however old this replica's state is, and also if this node no longer leads.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use levee_broker_core::stream::tier::object_path;
use levee_protocol::command::tier::ObjectId;
use levee_protocol::ids::Seq;
use levee_runtime::blocking::run_blocking;
use levee_storage::Failpoint;
use levee_tier::Tier;
use tokio::time::Instant;

use super::Shared;
use super::retry::{Retry, Work};
use crate::stream::Replica;

/// The second sweep of an epoch finds the uploads that the previous leader still had in flight.
pub(super) const SECOND_SWEEP_AFTER: Duration = Duration::from_secs(120);
pub(super) const SWEEP_INTERVAL: Duration = Duration::from_secs(6 * 3600);
const BACKUP_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// A failure repeats the deletion of this many objects at most.
const DELETES_PER_STEP: usize = 256;
/// The manifest entries that are read under one hold of the stream's lock.
const ENTRIES_PER_STEP: usize = 4096;

/// Runs until it is dropped.
pub(super) async fn run(replica: Arc<Replica>, tier: Arc<Tier>, shared: Arc<Shared>) {
    let (mut deletes, mut sweeps) = (Retry::new(Work::Delete), Retry::new(Work::Sweep));
    // When the next sweep is due, and the interval after it.
    let mut sweep: Option<(Instant, Duration)> = None;
    loop {
        if shared.is_sweep_due.swap(false, Ordering::AcqRel) {
            sweep = Some((Instant::now(), SECOND_SWEEP_AFTER));
        }
        if let Some((due, interval)) = sweep
            && due <= Instant::now()
        {
            let orphans = sweeps.record(&shared.failures, &replica, find_orphans(&replica, &tier).await);
            sweep = Some(match orphans {
                Some(orphans) => {
                    shared.garbage.lock().extend(orphans);
                    (Instant::now() + interval, SWEEP_INTERVAL)
                }
                None => (sweeps.pending().unwrap_or(due), interval),
            });
        }
        if deletes.pending().is_none() {
            deletes.record(&shared.failures, &replica, delete_garbage(&replica, &tier, &shared).await);
        }
        let has_garbage = !shared.garbage.lock().is_empty();
        let retry =
            has_garbage.then(|| deletes.pending().unwrap_or_else(|| Instant::now() + BACKUP_POLL_INTERVAL));
        let wake = retry.into_iter().chain(sweep.map(|(due, _)| due)).min();
        tokio::select! {
            () = tokio::time::sleep_until(wake.unwrap_or_else(Instant::now)), if wake.is_some() => {}
            () = shared.has_garbage.notified() => {}
        }
    }
}

/// A backup that is in progress may still read the objects that the manifest had when it began.
async fn delete_garbage(replica: &Replica, tier: &Tier, shared: &Shared) -> Result<(), String> {
    loop {
        let ids = {
            let mut garbage = shared.garbage.lock();
            if garbage.is_empty() || replica.has_backups() {
                return Ok(());
            }
            let kept = garbage.len().saturating_sub(DELETES_PER_STEP);
            garbage.split_off(kept)
        };
        let paths: Vec<String> = replica
            .read(|machine, _| ids.iter().map(|id| object_path(machine.tier().directory(), *id)).collect());
        Failpoint::TierDeleting.reached();
        if let Err(error) = tier.delete_all(paths).await {
            shared.garbage.lock().extend(ids);
            return Err(error.to_string());
        }
        Failpoint::TierDeleted.reached();
    }
}

/// Compares the stream's directory with its manifest. Also logs the objects that the tier has lost.
async fn find_orphans(replica: &Replica, tier: &Tier) -> Result<Vec<ObjectId>, String> {
    let (directory, epoch) =
        replica.read(|machine, _| (machine.tier().directory().to_owned(), machine.tier().epoch()));
    if epoch == 0 {
        return Ok(Vec::new());
    }
    let listed = tier.list(&directory).await.map_err(|error| error.to_string())?;
    Ok(run_blocking(|| {
        let listed = listed.iter().filter_map(|listed| {
            let id = ObjectId::parse(listed.name.strip_prefix(directory.as_str())?.strip_prefix('/')?)?;
            (id.epoch < epoch).then_some((id, listed.bytes))
        });
        let mut orphans: HashMap<ObjectId, u64> = listed.collect();
        let (mut from, mut lost) = (Some(Seq::NONE), Vec::new());
        while let Some(seq) = from.take() {
            replica.read(|machine, _| {
                for object in machine.tier().objects_from(seq).take(ENTRIES_PER_STEP) {
                    from = Some(object.last.next());
                    if object.id.epoch < epoch && orphans.remove(&object.id) != Some(object.bytes) {
                        lost.push(object.clone());
                    }
                }
            });
        }
        if let Some(first) = lost.first() {
            tracing::error!(
                "{} objects of stream '{}' are missing from {directory} in the object store, or have the wrong size; the first is {first:?}",
                lost.len(),
                replica.assignment().config.name,
            );
        }
        orphans.into_keys().collect()
    }))
}
