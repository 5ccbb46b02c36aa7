//! Recognizes the backups of a cluster that was lost, and whose applications have created their streams again. The timer goes on
//! making them, so the latest is not the one that the operator wants.

use std::collections::BTreeMap;

use futures::StreamExt as _;
use levee_protocol::api::backup::CutHead;

use crate::error::usable;
use crate::format::{Manifest, StreamEntry, family_name};
use crate::repository::CONCURRENT_REQUESTS;
use crate::restore::histories;
use crate::{Error, NAMES_SHOWN, Repository};

/// What a backup lacks of an earlier one.
pub(crate) struct Loss {
    /// The id of the earlier one.
    pub(crate) last_good: String,
    pub(crate) description: String,
}

/// What the backups before the latest show.
#[derive(Default)]
pub(crate) struct Search {
    /// The losses that the readable ones show, and that no restore has made up for. The latest is first.
    pub(crate) losses: Vec<Loss>,
    /// The errors of the unreadable manifests that may be the last of a lost cluster. The latest is last.
    pub(crate) unread: Vec<Error>,
}

/// Of the backups around a time, oldest first: how many are of a cluster that was replaced by then. A new cluster has run since it
/// created a stream, which may be long before its first backup.
pub(crate) async fn replaced_by(
    repository: &Repository,
    backups: &[Manifest],
    time: i64,
) -> Result<usize, Error> {
    let Some(first) = backups.first() else { return Ok(0) };
    for (at, later) in backups.iter().enumerate().filter(|(_, later)| later.cluster != first.cluster) {
        for (_, stream) in selected(later, |_, _| true) {
            if head(repository, stream)
                .await?
                .is_some_and(|head| (first.started..=time).contains(&head.lineage.born))
            {
                return Ok(at);
            }
        }
    }
    Ok(0)
}

/// Looks for the losses that lie before `latest`. `selects` takes an account and a stream.
pub(crate) async fn before(
    repository: &Repository,
    latest: &Manifest,
    selects: impl Fn(&str, &str) -> bool + Copy,
) -> Result<Search, Error> {
    let (mut ids, mut search) = (repository.ids().await?, Search::default());
    ids.retain(|id| *id < latest.id());
    let reads = futures::stream::iter(&ids).map(|id| repository.manifest(id)).buffered(CONCURRENT_REQUESTS);
    let mut reads = reads.chain(futures::stream::iter([Ok(latest.clone())]));
    let (mut previous, mut skipped, mut replaced) = (None::<Manifest>, None, Vec::new());
    while let Some(read) = reads.next().await {
        let manifest = match read {
            Err(error) if error.is_unusable() => {
                skipped = Some(error);
                continue;
            }
            read => read?,
        };
        // What lies between two backups of one cluster is of that cluster too.
        let unread = skipped.take();
        if previous.as_ref().is_none_or(|previous| previous.cluster != manifest.cluster) {
            search.unread.extend(unread);
            replaced.extend(previous.map(|last| Replaced::new(&last, selects)));
        }
        for cluster in &mut replaced {
            cluster.forget_restored(repository, &manifest).await?;
        }
        previous = Some(manifest);
    }
    for cluster in replaced.into_iter().rev() {
        search.losses.extend(cluster.loss(repository, latest).await?);
    }
    Ok(search)
}

/// The loss, if `later` is of another cluster and lacks a stream that had messages.
pub(crate) async fn between(
    repository: &Repository,
    earlier: &Manifest,
    later: &Manifest,
) -> Result<Option<Loss>, Error> {
    Replaced::new(earlier, |_, _| true).loss(repository, later).await
}

/// The last backup of a cluster that another has followed.
struct Replaced {
    id: String,
    cluster: String,
    /// Its streams with messages that no later backup is known to have.
    streams: Vec<Missing>,
}

struct Missing {
    account: String,
    stream: StreamEntry,
    /// With the account, as the operator knows it.
    shown: String,
}

impl Replaced {
    fn new(last: &Manifest, selects: impl Fn(&str, &str) -> bool) -> Self {
        let tags = last.name_tags();
        let streams = selected(last, selects).into_iter().filter(|(_, stream)| stream.messages > 0);
        let streams = streams.map(|(account, stream)| Missing {
            account: account.to_owned(),
            stream: stream.clone(),
            shown: format!(
                "{}/{}",
                tags.get(account).map_or(account, String::as_str),
                family_name(&stream.name)
            ),
        });
        Self { id: last.id(), cluster: last.cluster.clone(), streams: streams.collect() }
    }

    /// A stream that is deleted after its restore is not lost. This stops at the first one that `later` lacks, because each
    /// comparison downloads two indexes.
    async fn forget_restored(&mut self, repository: &Repository, later: &Manifest) -> Result<(), Error> {
        while let Some(missing) = self.streams.last()
            && (later.cluster == self.cluster || missing.is_in(repository, later).await?)
        {
            self.streams.pop();
        }
        Ok(())
    }

    async fn loss(self, repository: &Repository, later: &Manifest) -> Result<Option<Loss>, Error> {
        let mut lost = BTreeMap::<String, u64>::new();
        for missing in self.streams {
            if later.cluster != self.cluster && !missing.is_in(repository, later).await? {
                *lost.entry(missing.shown).or_default() += missing.stream.messages;
            }
        }
        if lost.is_empty() {
            return Ok(None);
        }
        let shown = lost.iter().take(NAMES_SHOWN).map(|(stream, messages)| format!("{messages} in {stream}"));
        let more = (lost.len() > NAMES_SHOWN)
            .then(|| format!("and those of {} more streams", lost.len() - NAMES_SHOWN));
        let description = format!(
            "backup {} is of a new cluster, and lacks the messages of the lost cluster's backup {}: {}",
            later.id(),
            self.id,
            Vec::from_iter(shown.chain(more)).join(", ")
        );
        Ok(Some(Loss { last_good: self.id, description }))
    }
}

impl Missing {
    /// A stream that was restored or has changed sites counts, unless it continues from an earlier state. One that was created again
    /// does not, nor does the old entry that stands in for a stream which `later` could not read.
    async fn is_in(&self, repository: &Repository, later: &Manifest) -> Result<bool, Error> {
        let new = later.account(&self.account).and_then(|account| account.stream(&self.stream.name));
        let Some(new) = new.filter(|new| !later.has_missed(&self.account, &new.name)) else {
            return Ok(false);
        };
        let heads = head(repository, &self.stream).await?.zip(head(repository, new).await?);
        Ok(heads.is_some_and(|(old, new)| histories::has_passed(&new, &old)))
    }
}

fn selected(manifest: &Manifest, selects: impl Fn(&str, &str) -> bool) -> Vec<(&str, &StreamEntry)> {
    let accounts = manifest.accounts.iter();
    let all =
        accounts.flat_map(|account| account.streams.iter().map(|stream| (account.name.as_str(), stream)));
    all.filter(|(account, stream)| selects(account, &stream.name)).collect()
}

async fn head(repository: &Repository, stream: &StreamEntry) -> Result<Option<CutHead>, Error> {
    Ok(usable(repository.index(&stream.index).await)?.map(|index| index.head))
}
