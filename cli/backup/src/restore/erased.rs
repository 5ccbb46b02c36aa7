//! Leaves the messages out of a restore that were erased after their backup.

use std::collections::{HashMap, HashSet};

use levee_protocol::api::erasure::Erasure;
use levee_protocol::api::{BucketKind, call, code};
use levee_protocol::feed::Runs;
use levee_protocol::topic::partition_name;
use serde::Deserialize;

use super::Run;
use super::saved::Saved;
use crate::cluster::Api;
use crate::erasures::{Erased, before_split};
use crate::repository::records;
use crate::{Error, Repository, format};

/// What a plan says before their number.
pub(super) const NOTICE: &str = "messages that stay out because they were erased";

/// The part of an object's description that names its chunks.
#[derive(Deserialize)]
struct Description {
    nuid: String,
}

impl Run<'_> {
    /// The erasures that the first partition of `family` has had since the backup of its `members`.
    ///
    /// They apply to the other partitions too. The stream may have lacked those at the erasure, or have lost them with their
    /// lists since, but it always has a first one.
    pub(super) async fn later_erasures_of_first(
        &self,
        account: &str,
        family: &str,
        members: &[(String, Result<Saved, Error>)],
    ) -> Vec<Erasure> {
        let saved = || members.iter().filter_map(|(_, read)| read.as_ref().ok());
        if !saved().any(|one| is_later_partition(one) && self.selects(&one.config.name)) {
            return Vec::new();
        }
        let mut erasures = self.erasures_of(account, &partition_name(family, 0)).await;
        let earlier: HashSet<u64> = saved().flat_map(|one| &one.erasures).map(|own| own.id).collect();
        erasures.retain(|erasure| !earlier.contains(&erasure.id));
        erasures
    }

    /// Applies the erasures of its stream or partition, and those `of_first`.
    pub(super) async fn without_erased(
        &self,
        account: &str,
        mut saved: Saved,
        of_first: &[Erasure],
    ) -> Result<Saved, Error> {
        if !self.selects(&saved.config.name) {
            return Ok(saved);
        }
        let mut erasures = self.erasures_of(account, &saved.config.name).await;
        if is_later_partition(&saved) {
            erasures.extend_from_slice(of_first);
        }
        saved.leave_out_erased(self.repository, erasures).await?;
        Ok(saved)
    }

    /// Those that the repository knows, and those of the stream that the cluster has in this place.
    async fn erasures_of(&self, account: &str, name: &str) -> Vec<Erasure> {
        let mut erasures: Vec<Erasure> = self.erasures.of(account, name).cloned().collect();
        if self.options.overwrite || self.options.merge || self.options.rename.is_some() {
            match listed(&self.cluster.account(account), name).await {
                Ok(entries) => erasures.extend(entries),
                Err(error) => self.progress.note(&format!(
                    "{name}: its erasures cannot be listed, so only those that a backup has reported apply: {error}"
                )),
            }
        }
        erasures
    }
}

fn is_later_partition(saved: &Saved) -> bool {
    saved.config.partition().is_some_and(|own| own.index > 0)
}

/// The list of a stream or a partition, which may have gained or lost partitions since its backup. There are no retries,
/// because a stream is often replaced for having no leader.
async fn listed(api: &Api, name: &str) -> Result<Vec<Erasure>, Error> {
    let whole = before_split(name);
    let list = match api.call_once(&call::erasures(name)).await {
        Err(error) if error.has_code(&[code::STREAM_IS_PARTITIONED]) => {
            api.call_once(&call::erasures(&partition_name(name, 0))).await
        }
        Err(error) if error.has_code(&[code::STREAM_NOT_FOUND]) && whole != name => {
            api.call_once(&call::erasures(whole)).await
        }
        list => list,
    };
    match list {
        Err(error) if error.has_code(&[code::STREAM_NOT_FOUND]) => Ok(Vec::new()),
        list => list.map(|list| list.entries),
    }
}

impl Saved {
    /// Adds those of `erasures` that came after its messages were saved to its own, and sets [`Self::erased`].
    async fn leave_out_erased(
        &mut self,
        repository: &Repository,
        mut erasures: Vec<Erasure>,
    ) -> Result<(), Error> {
        erasures.retain(|erasure| self.erasures.iter().all(|own| own.id != erasure.id));
        erasures.sort_by_key(|erasure| (erasure.at, erasure.id));
        erasures.dedup_by_key(|erasure| erasure.id);
        let erased = Erased::new(&erasures, &self.cut.head.lineage);
        for piece in self.pieces.iter_mut().filter(|piece| piece.segment.first <= erased.reach) {
            let (batches, live) = piece.read(repository).await?;
            let covered = records(&batches, &live).filter(|(seq, record)| erased.covers(*seq, record));
            let covered: Vec<(u64, u64)> = covered.map(|(seq, _)| (seq, seq)).collect();
            self.erased += covered.len() as u64;
            piece.removed = piece.removed.iter().chain(covered).collect();
        }
        drop(erased);
        if !erasures.is_empty() && self.config.bucket_kind() == Some(BucketKind::ObjectStore) {
            let orphans = self.orphaned_chunks(repository).await?;
            self.erased += orphans.count();
            for piece in &mut self.pieces {
                let (first, last) = piece.range();
                piece.removed =
                    piece.removed.iter().chain(format::within(&orphans, first, last).iter()).collect();
            }
        }
        self.messages -= self.erased;
        self.erasures.append(&mut erasures);
        Ok(())
    }

    /// The chunks of an object store that no description names. An erasure names only the chunks of an object's last version,
    /// and the backup may have those of an earlier one, or of an upload that was in flight.
    async fn orphaned_chunks(&self, repository: &Repository) -> Result<Runs, Error> {
        let (mut chunks, mut named) = (HashMap::<Vec<u8>, Vec<u64>>::new(), HashSet::new());
        for piece in &self.pieces {
            let (batches, live) = piece.read(repository).await?;
            for (seq, record) in records(&batches, &live) {
                let tokens: Vec<&[u8]> = record.subject.splitn(4, |byte| *byte == b'.').collect();
                match tokens[..] {
                    [b"$O", _, b"C", nuid] => chunks.entry(nuid.to_vec()).or_default().push(seq),
                    [b"$O", _, b"M", _] => named.extend(
                        serde_json::from_slice(record.payload)
                            .ok()
                            .map(|Description { nuid }| nuid.into_bytes()),
                    ),
                    _ => {}
                }
            }
        }
        chunks.retain(|nuid, _| !named.contains(nuid));
        Ok(chunks.into_values().flatten().map(|seq| (seq, seq)).collect())
    }
}
