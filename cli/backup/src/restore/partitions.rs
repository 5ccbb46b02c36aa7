//! A partitioned stream is restored as one stream, with its count of that time and one configuration
//! (broker/design/partitions.md).

use std::collections::{BTreeMap, BTreeSet};

use futures::{StreamExt as _, TryStreamExt as _};
use levee_protocol::topic::{PartitionName, partition_name, whole_config};

use super::keep;
use super::point::{Entry, Point, WITHOUT_LATER};
use super::saved::Saved;
use crate::format::Manifest;
use crate::repository::CONCURRENT_REQUESTS;
use crate::{Error, Repository};

impl Point {
    /// By name, the stream `family` and those that are named like its partitions, as far as they existed at
    /// the time.
    pub(super) async fn family(
        &self,
        repository: &Repository,
        account: &str,
        family: &str,
    ) -> Result<Vec<(String, Result<Saved, Error>)>, Error> {
        // A stream that gets partitions continues as the first of them.
        let (first, mut backups) = (
            partition_name(family, 0),
            self.manifests.iter().filter_map(|manifest| manifest.account(account)),
        );
        let continues = !backups.any(|one| one.stream(family).is_some() && one.stream(&first).is_some());
        let history_of = |entry: &Entry<'_>| {
            if continues && entry.stream.name == family { first.clone() } else { entry.stream.name.clone() }
        };
        let mut histories: BTreeMap<String, Vec<Entry<'_>>> = BTreeMap::new();
        for (backup, manifest) in self.manifests.iter().enumerate() {
            for entry in entries_in(manifest, backup, account, family) {
                histories.entry(history_of(&entry)).or_default().push(entry);
            }
        }
        // If the backup after the time lacks a stream, the next one that has it stands in, also for partitions that were added.
        let is_open =
            |entries: &Vec<Entry<'_>>| entries.last().is_none_or(|last| !self.is_after_time(account, last));
        for (backup, (id, manifest)) in (self.manifests.len()..).zip(&self.later) {
            if !histories.values().any(is_open) {
                break;
            }
            let read = manifest.get_or_try_init(|| repository.manifest(id)).await;
            let manifest = read.map_err(|error| error.advising(WITHOUT_LATER))?;
            let mut found = entries_in(manifest, backup, account, family);
            found.retain(|entry| {
                self.is_after_time(account, entry) && histories.get(&history_of(entry)).is_none_or(is_open)
            });
            if found.iter().any(|entry| histories.contains_key(&history_of(entry))) {
                for entry in found {
                    histories.entry(history_of(&entry)).or_default().push(entry);
                }
            }
        }
        let reads = futures::stream::iter(histories.values()).map(async |entries| {
            let name = entries.last().map_or(family, |entry| entry.stream.name.as_str());
            keep(name, self.stream(repository, account, entries).await)
        });
        let (mut streams, mut results, mut later) = (Vec::new(), Vec::new(), BTreeSet::new());
        for (name, saved) in reads.buffered(CONCURRENT_REQUESTS).try_collect::<Vec<_>>().await? {
            match saved {
                Ok(Some(saved)) => streams.push(saved),
                Ok(None) => later.extend(PartitionName::parse(&name).map(|own| own.index)),
                Err(error) => results.push((name, Err(error))),
            }
        }
        let (mut partitions, others): (Vec<_>, Vec<_>) = streams
            .into_iter()
            .partition(|saved| saved.config.name == family || saved.config.partition().is_some());
        unify(&mut partitions, &later);
        results
            .extend(partitions.into_iter().chain(others).map(|saved| (saved.config.name.clone(), Ok(saved))));
        Ok(results)
    }
}

fn entries_in<'a>(manifest: &'a Manifest, backup: usize, account: &str, family: &'a str) -> Vec<Entry<'a>> {
    let streams = manifest.account(account).into_iter().flat_map(|streams| streams.family(family));
    streams.map(|stream| Entry { backup, manifest, stream }).collect()
}

/// Gives the partitions of a stream one configuration, with the count of the time. `later` has those that were added after it.
fn unify(streams: &mut Vec<Saved>, later: &BTreeSet<u32>) {
    // The stream was created again or restored before the time, perhaps with fewer partitions.
    let replaced = streams.iter().filter_map(|saved| saved.backups.replacing).max();
    streams.retain(|saved| Some(saved.backups.last) >= replaced);

    let index = |saved: &Saved| saved.config.partition().map_or(0, |own| own.index);
    let (split, plain): (Vec<&Saved>, Vec<&Saved>) =
        streams.iter().partition(|saved| saved.config.partition().is_some());
    // A later backup may have the very setting that the operator wants to undo.
    let Some(earliest) = split.iter().map(|saved| saved.backups.state).min() else { return };
    let stated = split.iter().filter(|saved| saved.backups.state == earliest).chain(&plain);
    let Some(mut whole) = whole_config(stated.map(|saved| &saved.config)) else { return };
    let highest = streams.iter().map(index).max().unwrap_or(0);
    let count = split.iter().map(|saved| saved.config.partition_count()).max().unwrap_or(1);
    let count = later.range(highest + 1..).next().map_or(count, |added| count.min(*added));
    whole.set_partition_count(count);
    for saved in streams {
        saved.config = if count > 1 { whole.of_partition(index(saved)) } else { whole.clone() };
    }
}
