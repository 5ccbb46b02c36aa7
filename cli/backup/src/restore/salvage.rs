//! `--skip-damaged`: a stream comes back without the parts of its backup that are damaged.

use futures::{StreamExt as _, TryStreamExt as _};

use super::saved::Saved;
use crate::error::readable;
use crate::format::{List, Part};
use crate::{CONCURRENT_STREAMS, Error, Repository};

/// Follows the reason for leaving out a stream that has a damaged part.
pub(super) const ADVICE: &str = "--skip-damaged restores the rest of the stream";

impl Saved {
    /// Reads all parts, so that the plan is exact, drops the damaged ones, and sets [`Self::skipped`].
    pub(super) async fn skip_damaged(&mut self, repository: &Repository) -> Result<(), Error> {
        let reads = futures::stream::iter(std::mem::take(&mut self.pieces))
            .map(async |piece| readable(piece.read(repository).await).map(|read| (piece, read.is_some())));
        for (piece, is_good) in reads.buffered(CONCURRENT_STREAMS).try_collect::<Vec<_>>().await? {
            if is_good {
                self.pieces.push(piece);
                continue;
            }
            let (first, last) = (piece.segment.first.max(piece.from), piece.segment.last.min(piece.to));
            let count = piece.segment.messages.min(last - first + 1);
            self.skipped
                .push(format!("up to {count} damaged messages, with the sequences {first} to {last}"));
        }
        if drop_damaged(repository, &mut self.cut.consumers).await? {
            self.skipped.push("the consumers in a damaged part".to_owned());
        }
        if drop_damaged(repository, &mut self.cut.removed_ids).await? {
            self.skipped.push("the ids of removed messages in a damaged part".to_owned());
        }
        Ok(())
    }
}

/// Returns whether any of the lists was damaged.
async fn drop_damaged(repository: &Repository, lists: &mut Vec<Part>) -> Result<bool, Error> {
    let count = lists.len();
    for part in std::mem::take(lists) {
        lists.extend(readable(repository.get::<List>(&part).await)?.map(|_| part));
    }
    Ok(lists.len() < count)
}
