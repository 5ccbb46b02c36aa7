//! Which messages and which state a stream is restored with.
//!
//! For a point in time, the state is that of the last backup before it, and later backups add their messages up to that time.
//! Starting from a later backup instead would repeat the purge or the overwrite that the operator wants to undo.

use levee_protocol::api::StreamConfig;
use levee_protocol::feed::{Lineage, Runs};
use levee_protocol::time::Timestamp;

use crate::format::{self, Manifest, Segment, StreamEntry, StreamIndex};
use crate::{Error, Repository};

/// The backups that a restore reads.
pub(super) struct Point {
    /// Oldest first. There are several only for a point in time.
    pub(super) manifests: Vec<Manifest>,
    pub(super) until: Option<i64>,
}

/// One stream, as it is to be restored.
pub(super) struct Plan {
    /// The cut that gives the consumers and all else but the messages. It has no segments.
    pub(super) cut: StreamIndex,
    pub(super) config: StreamConfig,
    /// By ascending sequence.
    pub(super) pieces: Vec<Piece>,
    pub(super) last_seq: u64,
    pub(super) backups: Backups,
}

/// Where a plan comes from, as positions in [`Point::manifests`].
#[derive(Clone, Copy)]
pub(super) struct Backups {
    /// The backup that gives its state.
    pub(super) state: usize,
    /// The last one that has a stream of its name.
    pub(super) last: usize,
    /// Whether an earlier one has another history under that name.
    pub(super) is_replacement: bool,
}

/// The live messages of a segment from a sequence on.
pub(super) struct Piece {
    pub(super) segment: Segment,
    pub(super) from: u64,
}

impl Point {
    /// `id` names the latest backup that may be used.
    pub(super) async fn find(
        repository: &Repository,
        id: Option<&str>,
        until: Option<i64>,
    ) -> Result<Self, Error> {
        let latest = repository.choose(id).await?;
        let Some(until) = until else {
            return Ok(Self { manifests: vec![repository.manifest(&latest).await?], until });
        };
        let mut ids = repository.ids().await?;
        ids.retain(|id| *id <= latest);
        // Up to the first that began after the time, and back to the last that ended before it.
        ids.truncate(ids.partition_point(|id| *id <= format::id_at(until)) + 1);
        let mut manifests = Vec::new();
        while let Some(id) = ids.pop()
            && manifests.first().is_none_or(|first: &Manifest| first.finished > until)
        {
            manifests.insert(0, repository.manifest(&id).await?);
        }
        // Otherwise the messages since that backup would seem to be restored, and `--overwrite` would delete them.
        if let Some(last) = manifests.last().filter(|last| last.finished < until) {
            return Err(Error::Refused(format!(
                "backup {} ended at {}, before that time; make another backup first to get the messages since then, or leave out --until",
                last.id(),
                Timestamp(last.finished)
            )));
        }
        Ok(Self { manifests, until: Some(until) })
    }

    /// The backup that gives the state, for each stream that it has.
    pub(super) fn first(&self) -> &Manifest {
        &self.manifests[0]
    }

    /// The moment that the restore goes back to. It marks the lineage of each restored stream.
    pub(super) fn time(&self) -> i64 {
        self.until.unwrap_or_else(|| self.first().finished)
    }

    /// The plan from a stream's entries, each with the position of its backup. `None` if it did not exist at the time.
    pub(super) async fn plan(
        &self,
        repository: &Repository,
        entries: &[(usize, &StreamEntry)],
    ) -> Result<Option<Plan>, Error> {
        let (until, mut plan) = (self.until.unwrap_or(i64::MAX), None::<Plan>);
        let last = entries.last().map_or(0, |(backup, _)| *backup);
        for &(state, entry) in entries {
            let mut cut: StreamIndex = repository.get(&entry.index).await?;
            let (segments, lineage) = (std::mem::take(&mut cut.segments), &cut.head.lineage);
            if let Some(plan) = plan.as_mut().filter(|plan| is_same_history(&plan.cut.head.lineage, lineage))
            {
                plan.extend(segments, cut.head.last_seq);
            } else if plan.as_ref().map_or(lineage.born, |_| epoch_began(lineage)) <= until {
                let (last_seq, backups) =
                    (cut.head.last_seq, Backups { state, last, is_replacement: plan.is_some() });
                // A standby's configuration has its origin's name.
                let config = StreamConfig { name: entry.name.clone(), ..cut.config()? };
                let mut new = Plan { config, cut, pieces: Vec::new(), last_seq: 0, backups };
                new.extend(segments, last_seq);
                plan = Some(new);
            }
        }
        if let Some(plan) = &mut plan {
            plan.end_at_time(repository, until).await?;
        }
        Ok(plan)
    }
}

impl Plan {
    /// Adds the messages behind the last sequence, from the segments of a cut that ends at `last_seq`.
    fn extend(&mut self, segments: Vec<Segment>, last_seq: u64) {
        let from = self.last_seq + 1;
        let later = segments.into_iter().filter(|segment| segment.last >= from);
        self.pieces.extend(later.map(|segment| Piece { segment, from }));
        self.last_seq = self.last_seq.max(last_seq);
    }

    /// Leaves out the first message that is later than `until`, and all behind it.
    async fn end_at_time(&mut self, repository: &Repository, until: i64) -> Result<(), Error> {
        for piece in self.pieces.iter().filter(|piece| piece.segment.newest > until) {
            let (batches, _) = repository.segment(&piece.segment).await?;
            let later = batches.iter().find_map(|batch| {
                let mut messages = format::sequences(&batch.seqs).zip(0..);
                messages.find(|(seq, at)| *seq >= piece.from && batch.block.record(*at).timestamp.0 > until)
            });
            if let Some((seq, _)) = later {
                self.end_at(seq - 1);
                break;
            }
        }
        Ok(())
    }

    /// Leaves out the messages behind a sequence.
    pub(super) fn end_at(&mut self, last_seq: u64) {
        self.last_seq = self.last_seq.min(last_seq);
        self.pieces.retain(|piece| piece.segment.first.max(piece.from) <= last_seq);
    }

    /// The sequences within a range that the stream will have.
    pub(super) async fn live(
        &self,
        repository: &Repository,
        (first, last): (u64, u64),
    ) -> Result<Runs, Error> {
        let mut runs = Vec::new();
        for Piece { segment, from } in self.pieces.iter().filter(|piece| piece.segment.last >= first) {
            let live = repository.live(segment).await?;
            runs.extend(format::within(&live, first.max(*from), last.min(self.last_seq)).iter());
        }
        Ok(runs.into_iter().collect())
    }

    /// How many messages the stream will have.
    pub(super) async fn messages(&self, repository: &Repository) -> Result<u64, Error> {
        let mut messages = 0;
        for Piece { segment, from } in &self.pieces {
            messages += if *from <= segment.first && segment.last <= self.last_seq {
                segment.messages
            } else {
                format::count(&format::within(&repository.live(segment).await?, *from, self.last_seq))
            };
        }
        Ok(messages)
    }
}

/// Not by identity, which changes when a stream becomes the first of its partitions.
fn is_same_history(one: &Lineage, other: &Lineage) -> bool {
    (one.born, &one.promotions) == (other.born, &other.promotions)
}

fn epoch_began(lineage: &Lineage) -> i64 {
    lineage.promotions.last().map_or(lineage.born, |promotion| promotion.at)
}
