//! Damaged parts: a restore to a time takes their messages from another backup, and `--skip-damaged` goes on without the rest.

use futures::{StreamExt as _, TryStreamExt as _};
use levee_protocol::feed::Runs;

use super::saved::{Piece, Saved};
use crate::error::usable;
use crate::format::{self, List, Part, StreamIndex};
use crate::{CONCURRENT_STREAMS, Error, Repository};

/// Follows the reason for leaving out a stream that has a damaged part.
pub(super) const ADVICE: &str = "--skip-damaged restores the rest of the stream";

/// A cut, and the last sequence that it shares with the restored history.
pub(super) type Source<'a> = (&'a StreamIndex, u64);

impl Saved {
    /// Replaces each damaged piece with a copy from another cut. A copy that lacks messages will do only if `skips_damaged`.
    pub(super) async fn replace_damaged(
        &mut self,
        repository: &Repository,
        sources: &[Source<'_>],
        skips_damaged: bool,
    ) -> Result<(), Error> {
        for piece in std::mem::take(&mut self.pieces) {
            let best = best_copy(&piece, repository, sources).await?;
            let Some((copy, lost)) = best.filter(|(_, lost)| skips_damaged || lost.is_empty()) else {
                self.pieces.push(piece);
                continue;
            };
            self.pieces.extend(copy);
            let ends = lost.iter().reduce(|all, run| (all.0, run.1));
            self.skipped.extend(ends.map(|ends| describe(lost.count(), ends)));
        }
        Ok(())
    }

    /// Reads all parts, so that the plan is exact, drops the damaged ones, and sets [`Self::skipped`].
    pub(super) async fn skip_damaged(&mut self, repository: &Repository) -> Result<(), Error> {
        let reads = futures::stream::iter(std::mem::take(&mut self.pieces))
            .map(async |piece| usable(piece.read(repository).await).map(|read| (piece, read.is_some())));
        for (piece, is_good) in reads.buffered(CONCURRENT_STREAMS).try_collect::<Vec<_>>().await? {
            if is_good {
                self.pieces.push(piece);
                continue;
            }
            let (first, last) = piece.range();
            self.skipped.push(describe(piece.segment.messages.min(last - first + 1), (first, last)));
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

impl Piece {
    /// The sequences between which its messages are.
    pub(super) fn range(&self) -> (u64, u64) {
        (self.segment.first.max(self.from), self.segment.last.min(self.to))
    }

    /// The same range in a cut that has stored it anew. Otherwise empty.
    fn copy_in(&self, (index, shared): Source<'_>) -> Vec<Self> {
        let (from, to) = (self.range().0, self.range().1.min(shared));
        let later = &index.segments[index.segments.partition_point(|segment| segment.last < from)..];
        let segments = later.iter().take_while(|segment| from <= to && segment.first <= to);
        let others = segments.filter(|segment| segment.data != self.segment.data);
        let copies = others.map(|segment| {
            let uncommitted = format::within(&self.uncommitted, segment.first, segment.last);
            Self { segment: segment.clone(), from, to, uncommitted, ..Self::default() }
        });
        copies.collect()
    }
}

/// If a piece is damaged: its most complete intact copy, and the sequences that this lacks. Reads nothing if there is no copy.
async fn best_copy(
    piece: &Piece,
    repository: &Repository,
    sources: &[Source<'_>],
) -> Result<Option<(Vec<Piece>, Runs)>, Error> {
    let mut copies: Vec<Vec<Piece>> = sources.iter().map(|source| piece.copy_in(*source)).collect();
    copies.retain(|copy| !copy.is_empty());
    if copies.is_empty() || usable(piece.read(repository).await)?.is_some() {
        return Ok(None);
    }
    let Some(live) = usable(repository.live(&piece.segment).await)? else { return Ok(None) };
    let (wanted, mut best) = (piece.among(&live), None::<(Vec<Piece>, Runs)>);
    for copy in copies {
        let (mut good, mut lost) = (Vec::new(), wanted.clone());
        for other in copy {
            // It must not bring back a message that the piece no longer had.
            if let Some((_, has)) = usable(other.read(repository).await)?
                && has.without(&wanted).is_empty()
            {
                lost = lost.without(&has);
                good.push(other);
            }
        }
        if lost.is_empty() {
            return Ok(Some((good, lost)));
        }
        if lost.count() < best.as_ref().map_or(&wanted, |(_, least)| least).count() {
            best = Some((good, lost));
        }
    }
    Ok(best)
}

fn describe(count: u64, (first, last): (u64, u64)) -> String {
    format!("up to {count} damaged messages, with the sequences {first} to {last}")
}

/// Returns whether any of the lists was damaged.
async fn drop_damaged(repository: &Repository, lists: &mut Vec<Part>) -> Result<bool, Error> {
    let count = lists.len();
    for part in std::mem::take(lists) {
        lists.extend(usable(repository.get::<List>(&part).await)?.map(|_| part));
    }
    Ok(lists.len() < count)
}
