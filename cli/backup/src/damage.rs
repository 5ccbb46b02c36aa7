//! What a verification has found. The repository keeps it, so that no later backup builds on a damaged part, and no prune
//! takes a damaged backup for the last good one.
//!
//! Each finding is an object of its own, so a verification needs no lock.

use std::collections::BTreeMap;
use std::iter::once;
use std::time::Duration;

use futures::{StreamExt as _, TryStreamExt as _};
use levee_tier::Listed;

use crate::format::{DAMAGED, Finding, LastVerified, Manifest, PARTS, Part, VERIFIED};
use crate::repository::{CONCURRENT_REQUESTS, is_revoked};
use crate::{Error, Repository};

/// The findings that are in force, by the paths of their parts.
#[derive(Default)]
pub(crate) struct Findings(BTreeMap<String, Listed>);

impl Findings {
    pub(crate) async fn read(repository: &Repository) -> Result<Self, Error> {
        let listed = repository.objects(DAMAGED).await?.into_iter().filter(|found| !is_revoked(found));
        let by_part = listed.filter_map(|found| {
            let name = found.name.rsplit_once('/')?.1.to_owned();
            Some((Part { name, bytes: 0 }.path(), found))
        });
        Ok(Self(by_part.collect()))
    }

    pub(crate) fn paths(&self) -> impl Iterator<Item = &str> {
        self.0.keys().map(String::as_str)
    }

    /// Fails if one of these parts was found damaged.
    pub(crate) fn check<'a>(&self, parts: impl Iterator<Item = &'a Part>) -> Result<(), Error> {
        let damaged = parts.map(Part::path).find(|path| self.0.contains_key(path));
        damaged.map_or(Ok(()), |path| Err(Error::damaged(&path, "has failed a verification")))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The first known reason why a backup can not be read: the listing of the parts, a finding, or one of its indexes.
    pub(crate) async fn damage_of(
        &self,
        repository: &Repository,
        manifest: &Manifest,
    ) -> Result<Option<Error>, Error> {
        let check = |part: &Part| repository.check_listed(once(part)).and_then(|()| self.check(once(part)));
        let checked = async {
            manifest.accounts.iter().flat_map(|account| &account.resources).try_for_each(check)?;
            let indexes =
                futures::stream::iter(manifest.streams()).map(|stream| repository.index(&stream.index));
            let mut indexes = indexes.buffered(CONCURRENT_REQUESTS);
            while let Some(index) = indexes.try_next().await? {
                index.parts().try_for_each(check)?;
            }
            Ok::<_, Error>(())
        };
        match checked.await {
            Err(error) if error.is_unusable() => Ok(Some(error)),
            checked => checked.map(|()| None),
        }
    }

    /// Withdraws the findings about parts that were stored again, deleted or read well.
    pub(crate) async fn revoke(
        &self,
        repository: &Repository,
        is_settled: impl Fn(&str) -> bool,
    ) -> Result<(), Error> {
        let settled = self.0.iter().filter(|(path, _)| is_settled(path));
        repository.revoke_all(settled.map(|(_, found)| found.clone()).collect()).await
    }
}

/// Records the damaged objects, which are paths with reasons, and makes the next verification due.
pub(crate) async fn record(repository: &Repository, damaged: &BTreeMap<String, String>) -> Result<(), Error> {
    let parts = damaged.iter().filter(|(path, _)| path.starts_with(PARTS));
    let writes = futures::stream::iter(parts).map(async |(path, reason)| {
        let name = path.rsplit('/').next().unwrap_or_default();
        repository.write(&format!("{DAMAGED}/{name}"), &Finding { reason: reason.clone() }).await
    });
    writes.buffer_unordered(CONCURRENT_REQUESTS).try_collect::<()>().await?;
    record_verified(repository, 0).await
}

/// Records that the backup which began at `started` is intact.
pub(crate) async fn record_verified(repository: &Repository, started: i64) -> Result<(), Error> {
    repository.write(VERIFIED, &LastVerified { started }).await
}

/// Whether the backup which began at `started` is to be verified, if that is to happen once in each `interval`.
pub(crate) async fn is_verification_due(
    repository: &Repository,
    started: i64,
    interval: Duration,
) -> Result<bool, Error> {
    match repository.read::<LastVerified>(VERIFIED).await {
        Err(error) if error.is_unusable() => Ok(true),
        last => Ok(u128::from(started.abs_diff(last?.started)) >= interval.as_nanos()),
    }
}
