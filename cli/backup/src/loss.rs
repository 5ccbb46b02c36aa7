//! Recognizes the backups of a cluster that was lost, and whose applications have created their streams again. The timer goes on
//! making them, so the latest is not the one that the operator wants.

use std::collections::BTreeMap;

use futures::StreamExt as _;

use crate::error::usable;
use crate::format::{Manifest, StreamEntry, family_name};
use crate::repository::CONCURRENT_REQUESTS;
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
    /// The last loss that the readable ones show, and that no restore has made up for.
    pub(crate) loss: Option<Loss>,
    /// The error of the latest unreadable manifest that may be the last of a lost cluster.
    pub(crate) unread: Option<Error>,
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
            if born(repository, stream).await?.is_some_and(|born| (first.started..=time).contains(&born)) {
                return Ok(at);
            }
        }
    }
    Ok(0)
}

/// Looks for a loss that lies before `latest`. `selects` takes an account and a stream.
pub(crate) async fn before(
    repository: &Repository,
    latest: &Manifest,
    selects: impl Fn(&str, &str) -> bool + Copy,
) -> Result<Search, Error> {
    let (mut ids, mut search) = (repository.ids().await?, Search::default());
    ids.retain(|id| *id < latest.id());
    let Some(oldest) = ids.first() else { return Ok(search) };
    if usable(repository.manifest(oldest).await)?.is_some_and(|oldest| oldest.cluster == latest.cluster) {
        return Ok(search);
    }
    let reads = futures::stream::iter(ids.iter().rev()).map(|id| repository.manifest(id));
    let (mut reads, mut next, mut skipped) = (reads.buffered(CONCURRENT_REQUESTS), latest.clone(), None);
    while let Some(read) = reads.next().await {
        let earlier = match read {
            Err(error) if error.is_unusable() => {
                skipped = skipped.or(Some(error));
                continue;
            }
            read => read?,
        };
        // What lies between two backups of one cluster is of that cluster too.
        let unread = skipped.take().filter(|_| earlier.cluster != next.cluster);
        search.unread = search.unread.or(unread);
        if between(repository, &earlier, &next, selects).await?.is_some()
            && let Some(loss) = between(repository, &earlier, latest, selects).await?
        {
            return Ok(Search { loss: Some(loss), ..search });
        }
        next = earlier;
    }
    Ok(Search { loss: None, unread: search.unread.or(skipped) })
}

/// The loss, if `later` is of another cluster and lacks a stream that had messages. What the new cluster has stored since does not
/// make up for that. A stream that was restored or has changed sites is the same stream, whatever its size.
pub(crate) async fn between(
    repository: &Repository,
    earlier: &Manifest,
    later: &Manifest,
    selects: impl Fn(&str, &str) -> bool,
) -> Result<Option<Loss>, Error> {
    if earlier.cluster == later.cluster {
        return Ok(None);
    }
    let (tags, mut lost) = (earlier.name_tags(), BTreeMap::<String, u64>::new());
    for (account, old) in selected(earlier, selects).into_iter().filter(|(_, old)| old.messages > 0) {
        if let Some(new) = later.account(account).and_then(|account| account.stream(&old.name))
            && let Some(at) = born(repository, old).await?
            && born(repository, new).await? == Some(at)
        {
            continue;
        }
        let account = tags.get(account).map_or(account, String::as_str);
        *lost.entry(format!("{account}/{}", family_name(&old.name))).or_default() += old.messages;
    }
    if lost.is_empty() {
        return Ok(None);
    }
    let shown = lost.iter().take(NAMES_SHOWN).map(|(stream, messages)| format!("{messages} in {stream}"));
    let more =
        (lost.len() > NAMES_SHOWN).then(|| format!("and those of {} more streams", lost.len() - NAMES_SHOWN));
    let (id, last_good) = (later.id(), earlier.id());
    let description = format!(
        "backup {id} is of a new cluster, and lacks the messages of the lost cluster's backup {last_good}: {}",
        Vec::from_iter(shown.chain(more)).join(", ")
    );
    Ok(Some(Loss { last_good, description }))
}

fn selected(manifest: &Manifest, selects: impl Fn(&str, &str) -> bool) -> Vec<(&str, &StreamEntry)> {
    let accounts = manifest.accounts.iter();
    let all =
        accounts.flat_map(|account| account.streams.iter().map(|stream| (account.name.as_str(), stream)));
    all.filter(|(account, stream)| selects(account, &stream.name)).collect()
}

async fn born(repository: &Repository, stream: &StreamEntry) -> Result<Option<i64>, Error> {
    Ok(usable(repository.index(&stream.index).await)?.map(|index| index.head.lineage.born))
}
