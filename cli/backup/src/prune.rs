//! `levee backup prune`: deletes backups, and then the parts that nothing refers to.
//!
//! It finds all references before it deletes anything, and manifests go first. So wherever it stops, every backup that is
//! listed is whole.

use std::collections::{HashMap, HashSet};
use std::iter::once;
use std::time::Duration;

use futures::{StreamExt as _, TryStreamExt as _};
use levee_protocol::api::stream_config::is_zero;
use serde::Serialize;

use crate::damage::Findings;
use crate::error::usable;
use crate::format::{self, BACKUPS, Checkpoint, Erasures, PARTS, Part};
use crate::lock::{Lock, locked};
use crate::repository::{Authorship, CONCURRENT_REQUESTS};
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
#[derive(Debug, Default, Serialize)]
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
    /// The objects that no kept backup needs, but that stay, because the store does not return them and they may not be ours.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub left: Vec<String>,
    /// Whether the bucket keeps what is deleted as earlier versions, so that a prune alone frees no space.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_versioned: bool,
    /// The parts that kept backups need, and that are archived, missing or of another size.
    #[serde(skip_serializing_if = "is_zero")]
    pub unreadable_parts: usize,
}

/// What the rules make of the backups.
struct Selection {
    kept: Vec<String>,
    removed: Vec<String>,
}

/// The parts that only removed backups refer to.
#[derive(Default)]
struct Freed {
    segments: HashSet<Part>,
    /// Those that are named after their content.
    others: HashSet<Part>,
}

/// Prunes the repository. The rules always keep the latest backup, the latest that left nothing out, and the latest such backup
/// without known damage or else with archived parts. They keep the same of each lost cluster that has not been restored. They also
/// keep those whose manifests the store withholds, because any of them may be one of these.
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
                removed: [first.removed, rest.removed].concat(),
                removed_parts: first.removed_parts + rest.removed_parts,
                removed_bytes: first.removed_bytes + rest.removed_bytes,
                ..rest
            })
        }
        pruned => pruned,
    }
}

/// Only a dry run may be without the lock.
async fn prune(repository: &Repository, options: &Options, lock: Option<&Lock<'_>>) -> Result<Pruned, Error> {
    let findings = Findings::read(repository).await?;
    let Selection { kept, removed } = select(repository, options, &findings).await?;
    let is_versioned = repository.is_versioned().await?;
    let mut pruned = Pruned { kept, removed, is_versioned, ..Pruned::default() };
    let needed = match needed_parts(repository, &pruned.kept).await {
        Err(error) if error.is_unusable() => {
            if !options.dry_run {
                delete(repository, lock, manifests(&pruned.removed)).await?;
            }
            return Ok(Pruned {
                damage: Some(format!("{error}; no part was deleted, {UNKNOWN_NEEDS}")),
                ..pruned
            });
        }
        needed => needed?,
    };
    let mut garbage = repository.objects(PARTS).await?;
    garbage.retain(|found| !needed.contains_key(&found.name));
    let Authorship { own: mut garbage, withheld } = repository.written_by_levee(garbage).await?;
    if !withheld.is_empty() {
        // The names of earlier releases have no signature, but what a backup refers to is ours.
        let Freed { segments, others } = freed_by(repository, &pruned.removed, &needed).await?;
        let freed: HashSet<String> = segments.iter().chain(&others).map(Part::path).collect();
        for found in withheld {
            if freed.contains(&found.name) {
                garbage.push(found);
            } else {
                pruned.left.push(found.name);
            }
        }
    }
    if !options.dry_run {
        delete(repository, lock, manifests(&pruned.removed)).await?;
        delete(repository, lock, garbage.iter().map(|found| found.name.clone()).collect()).await?;
        findings.revoke(repository, |path| !needed.contains_key(path)).await?;
        drop_erasures(repository).await?;
    }
    Ok(Pruned {
        removed_parts: garbage.len(),
        removed_bytes: garbage.iter().map(|found| found.bytes).sum(),
        unreadable_parts: needed.values().filter(|is_listed| !**is_listed).count(),
        ..pruned
    })
}

/// Drops the erasures whose messages no backup has.
async fn drop_erasures(repository: &Repository) -> Result<(), Error> {
    let (mut erasures, _) = Erasures::read(repository).await?;
    let count = erasures.entries.len();
    repository.ids().await?.first().into_iter().for_each(|oldest| erasures.drop_unneeded(oldest));
    if erasures.entries.len() < count { erasures.write(repository).await } else { Ok(()) }
}

/// Frees space on a disk that has none for the lock. It deletes only what no running backup can come to use: that builds on the
/// latest backup or a checkpoint, and shares no other segment, because segments have random names.
async fn make_room(repository: &Repository, options: &Options) -> Result<Pruned, Error> {
    let Selection { mut kept, mut removed } =
        select(repository, options, &Findings::read(repository).await?).await?;
    if removed.last() > kept.last() {
        kept.extend(removed.pop());
    }
    let needed = needed_parts(repository, &kept).await.map_err(of_unknown_needs)?;
    let segments = freed_by(repository, &removed, &needed).await?.segments;
    delete(repository, None, manifests(&removed)).await?;
    delete(repository, None, segments.iter().map(Part::path).collect()).await?;
    let removed_bytes = segments.iter().map(|part| part.bytes).sum();
    Ok(Pruned { kept, removed, removed_parts: segments.len(), removed_bytes, ..Pruned::default() })
}

/// The parts of the `removed` backups that are not `needed`, as far as their manifests and indexes can be read.
async fn freed_by(
    repository: &Repository,
    removed: &[String],
    needed: &HashMap<String, bool>,
) -> Result<Freed, Error> {
    let (mut indexes, mut freed) = (HashSet::<Part>::new(), Freed::default());
    for id in removed {
        let manifest = usable(repository.manifest(id).await)?.unwrap_or_default();
        indexes.extend(manifest.streams().map(|stream| stream.index.clone()));
        freed.others.extend(manifest.accounts.into_iter().filter_map(|account| account.resources));
    }
    indexes.retain(|part| !needed.contains_key(&part.path()));
    for part in indexes {
        let index = usable(repository.index(&part).await)?.unwrap_or_default();
        for segment in index.segments {
            freed.segments.insert(segment.data);
            freed.others.extend(segment.live_part);
        }
        freed.others.extend(index.consumers.into_iter().chain(index.removed_ids).chain([part]));
    }
    freed.segments.retain(|part| !needed.contains_key(&part.path()));
    freed.others.retain(|part| !needed.contains_key(&part.path()));
    Ok(freed)
}

fn manifests(ids: &[String]) -> Vec<String> {
    ids.iter().map(|id| format!("{BACKUPS}/{id}")).collect()
}

fn of_unknown_needs(error: Error) -> Error {
    match error {
        error if error.is_unusable() => {
            Error::Refused(format!("{error}; nothing was deleted, {UNKNOWN_NEEDS}"))
        }
        other => other,
    }
}

/// The latest complete backup among `ids`, and the latest without known damage. If there is none without, any that is withheld may be
/// the only one that can be restored.
async fn last_resorts(
    repository: &Repository,
    findings: &Findings,
    ids: &[String],
) -> Result<Vec<String>, Error> {
    let (mut complete, mut withheld) = (None, Vec::new());
    for id in ids.iter().rev() {
        let Some(manifest) = usable(repository.manifest(id).await)? else { continue };
        if manifest.left_out.is_empty() {
            complete.get_or_insert_with(|| id.clone());
            match findings.damage_of(repository, &manifest).await? {
                None => return Ok(complete.into_iter().chain([id.clone()]).collect()),
                Some(Error::Withheld { .. }) => withheld.push(id.clone()),
                Some(_) => {}
            }
        }
    }
    Ok(complete.into_iter().chain(withheld).collect())
}

/// Applies the rules.
async fn select(repository: &Repository, options: &Options, findings: &Findings) -> Result<Selection, Error> {
    let mut ids = repository.ids().await?;
    // Every part would count as garbage.
    if ids.is_empty() {
        return Err(Error::Refused("the store no longer lists any backup; nothing was deleted".to_owned()));
    }
    if let Some(unknown) = options.remove.iter().find(|id| !ids.contains(id)) {
        return Err(Error::Refused(format!("there is no backup {unknown}")));
    }
    repository.list_parts().await?;
    let all = ids.clone();
    ids.retain(|id| !options.remove.contains(id));
    if options.keep_last.is_some() || options.keep_within.is_some() {
        let mut needed = last_resorts(repository, findings, &ids).await?;
        if let Some(latest) = ids.last() {
            let search = loss::before(repository, &repository.manifest(latest).await?, |_, _| true).await?;
            // It may be a lost cluster's last, and be readable again when the prune deletes.
            for error in &search.unread {
                if let Error::Withheld { name, .. } = error {
                    needed.extend(ids.iter().find(|id| *name == format!("{BACKUPS}/{id}")).cloned());
                }
            }
            for loss::Loss { last_good, .. } in search.losses {
                let until_loss = &ids[..ids.partition_point(|id| *id <= last_good)];
                needed.extend(last_resorts(repository, findings, until_loss).await?);
                needed.push(last_good);
            }
        }
        let recent = ids.split_off(ids.len().saturating_sub(options.keep_last.unwrap_or(1).max(1)));
        let age = |within: Duration| i64::try_from(within.as_nanos()).unwrap_or(i64::MAX);
        let oldest =
            options.keep_within.map(|within| format::id_at(crate::now().saturating_sub(age(within)).max(0)));
        ids.retain(|id| needed.contains(id) || oldest.as_ref().is_some_and(|oldest| id >= oldest));
        ids.extend(recent);
    }
    let (mut kept, mut removed): (Vec<String>, Vec<String>) =
        all.into_iter().partition(|id| ids.binary_search(id).is_ok());
    debug_assert!(kept == ids, "every backup that a rule selects is kept");
    // A rule removes no object that only has the name of a backup.
    let path = |id: &String| format!("{BACKUPS}/{id}");
    let expired: HashSet<String> =
        removed.iter().filter(|id| !options.remove.contains(id)).map(path).collect();
    let mut listed = repository.objects(BACKUPS).await?;
    listed.retain(|found| expired.contains(&found.name));
    let Authorship { own, withheld } = repository.written_by_levee(listed).await?;
    let own: HashSet<String> = own.into_iter().map(|found| found.name).collect();
    let withheld: HashSet<String> = withheld.into_iter().map(|found| found.name).collect();
    kept.extend(removed.iter().filter(|id| withheld.contains(&path(id))).cloned());
    kept.sort();
    removed.retain(|id| options.remove.contains(id) || own.contains(&path(id)));
    Ok(Selection { kept, removed })
}

/// The paths of the parts that these backups, and unfinished ones, refer to. The value is false if one of these backups needs a part
/// that the listing shows to be unreadable.
async fn needed_parts(repository: &Repository, ids: &[String]) -> Result<HashMap<String, bool>, Error> {
    let mut needed = HashMap::new();
    let mut add =
        |part: &Part| needed.insert(part.path(), repository.check_listed(once(part)).is_ok()).is_none();
    for id in ids {
        let manifest = repository.manifest(id).await?;
        for part in manifest.accounts.iter().flat_map(|account| &account.resources) {
            add(part);
        }
        let unread: Vec<&Part> = manifest.streams().map(|one| &one.index).filter(|part| add(part)).collect();
        let mut indexes = futures::stream::iter(unread)
            .map(|part| repository.index(part))
            .buffer_unordered(CONCURRENT_REQUESTS);
        while let Some(index) = indexes.try_next().await? {
            for part in index.parts() {
                add(part);
            }
        }
    }
    for path in repository.checkpoints().await? {
        // No backup continues from one that it can not read.
        let checkpoint = usable(repository.read::<Checkpoint>(&path).await)?.unwrap_or_default();
        for part in checkpoint.index.parts() {
            needed.entry(part.path()).or_insert(true);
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
