//! Leaves the messages out of a restore that were erased after their backup.

use levee_protocol::api::erasure::Erasure;
use levee_protocol::api::{call, code};

use super::Run;
use super::saved::Saved;
use crate::erasures::Erased;
use crate::repository::records;
use crate::{Error, Repository};

/// What a plan says before their number.
pub(super) const NOTICE: &str = "messages that stay out because they were erased";

impl Run<'_> {
    /// Applies the erasures that the repository knows, and those of the stream that the cluster has under this name.
    pub(super) async fn without_erased(&self, account: &str, mut saved: Saved) -> Result<Saved, Error> {
        let name = saved.config.name.clone();
        if !self.selects(&name) {
            return Ok(saved);
        }
        let mut erasures: Vec<Erasure> = self.erasures.of(account, &name).cloned().collect();
        if self.options.overwrite || self.options.rename.is_some() {
            // Without retries, because a stream is often replaced for having no leader.
            match self.cluster.account(account).call_once(&call::erasures(&name)).await {
                Ok(list) => erasures.extend(list.entries),
                Err(error) if error.has_code(&[code::STREAM_NOT_FOUND]) => {}
                Err(error) => self.progress.note(&format!(
                    "{name}: its erasures cannot be listed, so only those that a backup has reported apply: {error}"
                )),
            }
        }
        saved.leave_out_erased(self.repository, erasures).await?;
        Ok(saved)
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
        self.messages -= self.erased;
        self.erasures.append(&mut erasures);
        Ok(())
    }
}
