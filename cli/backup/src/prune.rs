//! `levee backup prune`: deletes backups, and then the parts that nothing refers to.
//!
//! It finds all references before it deletes anything, and manifests go first. So wherever it stops, every backup that is
//! listed is whole.

use std::collections::HashSet;
use std::time::Duration;

use futures::{StreamExt as _, TryStreamExt as _};
use serde::Serialize;

use crate::damage::Findings;
use crate::error::readable;
use crate::format::{self, BACKUPS, Checkpoint, Erasures, PARTS, Part};
use crate::lock::{Lock, locked};
use crate::repository::CONCURRENT_REQUESTS;
use crate::{Error, Repository, loss};

/// Objects that are deleted between two confirmations of the lock.
const DELETIONS_PER_STEP: usize = 256;
/// Why a damaged manifest or index of a kept backup keeps all parts.
const UNKNOWN_NEEDS: &str = "because it is unknown what that backup needs. Find it with `levee backup verify --all`, and delete it with --remove";

/// Which backups stay. Without a rule, all do.
#[derive(Clone, Debug, Default)]
pub struct Options {
    /// The latest so many.
    pub keep_last: Option<usize>,
    /// Those that are younger than this.
    pub keep_within: Option<Duration>,
    /// Ids of backups to delete, whatever the rules say.
    pub remove: Vec<String>,
    /// Delete nothing.
    pub dry_run: bool,
}

/// What a prune has deleted, or would delete.
#[derive(Debug, Serialize)]
pub struct Pruned {
    /// The ids of the backups that stay.
    pub kept: Vec<String>,
    /// Those of the others.
    pub removed: Vec<String>,
    /// The parts that no backup needs.
    pub removed_parts: usize,
    /// Their size.
    pub removed_bytes: u64,
    /// The damage because of which no part is deleted, with advice.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub damage: Option<String>,
}

/// Prunes the repository. The rules always keep the latest backup, the latest that left nothing out, the latest such backup
/// without known damage, and the last one of a lost cluster that has not been restored.
pub async fn run(repository: &Repository, options: &Options) -> Result<Pruned, Error> {
    // Nothing proves that the objects at a URL without backups are ours.
    repository.choose(None).await?;
    let attempt = async |options: &Options| {
        locked(repository, "prune", async |lock| prune(repository, options, Some(lock)).await).await
    };
    match attempt(options).await {
        Err(Error::StoreFull(_)) if options.dry_run => prune(repository, options, None).await,
        Err(Error::StoreFull(_)) => {
            let first = make_room(repository, options).await?;
            let remove = options.remove.iter().filter(|id| !first.removed.contains(id)).cloned().collect();
            let rest = attempt(&Options { remove, ..options.clone() }).await?;
            Ok(Pruned {
                kept: rest.kept,
                removed: [first.removed, rest.removed].concat(),
                removed_parts: first.removed_parts + rest.removed_parts,
                removed_bytes: first.removed_bytes + rest.removed_bytes,
                damage: rest.damage,
            })
        }
        pruned => pruned,
    }
}

/// Only a dry run may be without the lock.
async fn prune(repository: &Repository, options: &Options, lock: Option<&Lock<'_>>) -> Result<Pruned, Error> {
    let findings = Findings::read(repository).await?;
    let (kept, removed) = select(repository, options, Some(&findings).filter(|all| !all.is_empty())).await?;
    let needed = match needed_parts(repository, &kept).await {
        Err(error @ Error::Damaged { .. }) => {
            // The damaged backup may have been taken for the last intact one.
            let (kept, removed) = select(repository, options, Some(&findings)).await?;
            if !options.dry_run {
                delete(repository, lock, manifests(&removed)).await?;
            }
            let damage = Some(format!("{error}; no part was deleted, {UNKNOWN_NEEDS}"));
            return Ok(Pruned { kept, removed, removed_parts: 0, removed_bytes: 0, damage });
        }
        needed => needed?,
    };
    let mut garbage = repository.objects(PARTS).await?;
    garbage.retain(|found| !needed.contains(&found.name));
    let garbage = repository.written_by_levee(garbage).await?;
    if !options.dry_run {
        delete(repository, lock, manifests(&removed)).await?;
        delete(repository, lock, garbage.iter().map(|found| found.name.clone()).collect()).await?;
        findings.revoke(repository, |path| !needed.contains(path)).await?;
        drop_erasures(repository, &kept).await?;
    }
    let removed_bytes = garbage.iter().map(|found| found.bytes).sum();
    Ok(Pruned { kept, removed, removed_parts: garbage.len(), removed_bytes, damage: None })
}

/// Drops the erasures whose messages none of the `kept` backups has.
async fn drop_erasures(repository: &Repository, kept: &[String]) -> Result<(), Error> {
    let (mut erasures, _) = Erasures::read(repository).await?;
    let count = erasures.entries.len();
    kept.first().into_iter().for_each(|oldest| erasures.drop_unneeded(oldest));
    if erasures.entries.len() < count { erasures.write(repository).await } else { Ok(()) }
}

/// Frees space on a disk that has none for the lock. It deletes only what no running backup can come to use: that builds on the
/// latest backup or a checkpoint, and shares no other segment, because segments have random names.
async fn make_room(repository: &Repository, options: &Options) -> Result<Pruned, Error> {
    let (mut kept, mut removed) =
        select(repository, options, Some(&Findings::read(repository).await?)).await?;
    if removed.last() > kept.last() {
        kept.extend(removed.pop());
    }
    let needed = needed_parts(repository, &kept).await.map_err(of_unknown_needs)?;
    let (mut indexes, mut segments) = (HashSet::new(), HashSet::new());
    for id in &removed {
        let manifest = readable(repository.manifest(id).await)?.unwrap_or_default();
        indexes.extend(manifest.streams().map(|stream| stream.index.clone()));
    }
    for part in indexes.iter().filter(|part| !needed.contains(&part.path())) {
        let index = readable(repository.index(part).await)?.unwrap_or_default();
        segments.extend(index.segments.into_iter().map(|segment| segment.data));
    }
    segments.retain(|part| !needed.contains(&part.path()));
    delete(repository, None, manifests(&removed)).await?;
    delete(repository, None, segments.iter().map(Part::path).collect()).await?;
    let removed_bytes = segments.iter().map(|part| part.bytes).sum();
    Ok(Pruned { kept, removed, removed_parts: segments.len(), removed_bytes, damage: None })
}

fn manifests(ids: &[String]) -> Vec<String> {
    ids.iter().map(|id| format!("{BACKUPS}/{id}")).collect()
}

fn of_unknown_needs(error: Error) -> Error {
    match error {
        Error::Damaged { .. } => Error::Refused(format!("{error}; nothing was deleted, {UNKNOWN_NEEDS}")),
        other => other,
    }
}

/// The ids to keep, and those to remove. Without `findings`, every backup counts as intact, and no index is read.
async fn select(
    repository: &Repository,
    options: &Options,
    findings: Option<&Findings>,
) -> Result<(Vec<String>, Vec<String>), Error> {
    let mut ids = repository.ids().await?;
    // Every part would count as garbage.
    if ids.is_empty() {
        return Err(Error::Refused("the store no longer lists any backup; nothing was deleted".to_owned()));
    }
    if let Some(unknown) = options.remove.iter().find(|id| !ids.contains(id)) {
        return Err(Error::Refused(format!("there is no backup {unknown}")));
    }
    let all = ids.clone();
    ids.retain(|id| !options.remove.contains(id));
    if options.keep_last.is_some() || options.keep_within.is_some() {
        let (mut complete, mut intact) = (None, None);
        for id in ids.iter().rev() {
            let manifest = repository.manifest(id).await?;
            if manifest.left_out.is_empty() {
                complete.get_or_insert_with(|| id.clone());
                let is_damaged = match findings {
                    Some(findings) => findings.affect(repository, &manifest).await?,
                    None => false,
                };
                if !is_damaged {
                    intact = Some(id.clone());
                    break;
                }
            }
        }
        let lost = match ids.last() {
            Some(latest) => {
                loss::before(repository, &repository.manifest(latest).await?, |_, _| true).await?
            }
            None => None,
        };
        let needed = [complete, intact, lost.map(|lost| lost.last_good)];
        let recent = ids.split_off(ids.len().saturating_sub(options.keep_last.unwrap_or(1).max(1)));
        let age = |within: Duration| i64::try_from(within.as_nanos()).unwrap_or(i64::MAX);
        let oldest =
            options.keep_within.map(|within| format::id_at(crate::now().saturating_sub(age(within)).max(0)));
        ids.retain(|id| {
            needed.iter().flatten().any(|one| one == id) || oldest.as_ref().is_some_and(|oldest| id >= oldest)
        });
        ids.extend(recent);
    }
    let (kept, mut removed): (_, Vec<String>) = all.into_iter().partition(|id| ids.binary_search(id).is_ok());
    debug_assert!(kept == ids, "every backup that a rule selects is kept");
    // A rule removes no object that only has the name of a backup.
    let path = |id: &String| format!("{BACKUPS}/{id}");
    let expired: HashSet<String> =
        removed.iter().filter(|id| !options.remove.contains(id)).map(path).collect();
    let mut listed = repository.objects(BACKUPS).await?;
    listed.retain(|found| expired.contains(&found.name));
    let own: HashSet<String> =
        repository.written_by_levee(listed).await?.into_iter().map(|found| found.name).collect();
    removed.retain(|id| options.remove.contains(id) || own.contains(&path(id)));
    Ok((kept, removed))
}

/// The paths of the parts that these backups, and unfinished ones, refer to.
async fn needed_parts(repository: &Repository, ids: &[String]) -> Result<HashSet<String>, Error> {
    let mut needed = HashSet::new();
    for id in ids {
        let manifest = repository.manifest(id).await?;
        needed.extend(manifest.accounts.iter().flat_map(|account| &account.resources).map(Part::path));
        let unread: Vec<&Part> =
            manifest.streams().map(|one| &one.index).filter(|part| needed.insert(part.path())).collect();
        let mut indexes = futures::stream::iter(unread)
            .map(|part| repository.index(part))
            .buffer_unordered(CONCURRENT_REQUESTS);
        while let Some(index) = indexes.try_next().await? {
            needed.extend(index.parts().map(Part::path));
        }
    }
    for path in repository.checkpoints().await? {
        match repository.read::<Checkpoint>(&path).await {
            // No backup continues from it.
            Err(Error::Damaged { .. }) => {}
            checkpoint => needed.extend(checkpoint?.index.parts().map(Part::path)),
        }
    }
    Ok(needed)
}

async fn delete(repository: &Repository, lock: Option<&Lock<'_>>, paths: Vec<String>) -> Result<(), Error> {
    for step in paths.chunks(DELETIONS_PER_STEP) {
        if let Some(lock) = lock {
            lock.confirm().await?;
        }
        let deletions = futures::stream::iter(step).map(|path| repository.delete(path));
        deletions.buffer_unordered(CONCURRENT_REQUESTS).try_collect::<()>().await?;
    }
    Ok(())
}
