//! Brings the backup of one stream up to a new cut.
//!
//! Within one lineage a sequence always means the same message, and messages are only removed. So whatever was stored from
//! any earlier cut is a base for the next one. That is how an incremental backup works, and also how a backup continues after
//! a leader change or a kill.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::{StreamExt as _, TryStreamExt as _};
use levee_protocol::api::ConsumerConfig;
use levee_protocol::api::backup::{Base, BaseRange, Messages, Page, RANGES_MAX, ShrunkRange};
use levee_protocol::api::site::terms::Terms;
use levee_protocol::feed::{ConsumerState, Runs};
use levee_protocol::record::Block;
use serde::Deserialize;
use tokio::time::Instant;

use super::scrub::scrub;
use crate::cluster::Api;
use crate::cut::{Beginning, Cut};
use crate::error::usable;
use crate::format::{self, Checkpoint, List, Segment, SegmentData, StreamIndex};
use crate::key::random;
use crate::repository::CONCURRENT_REQUESTS;
use crate::{Error, Progress, Repository};

/// A segment is closed at this size, or at what the bandwidth limit allows in a second.
const SEGMENT_BYTES: u64 = 8 << 20;
const CONCURRENT_UPLOADS: usize = 3;
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(5);
/// Reading less than this again is cheaper than a checkpoint.
const CHECKPOINT_BYTES_MIN: u64 = 256 << 10;
/// Cuts of one stream that may end early although they made progress. More means that the backup does not catch up.
const CUTS_MAX: usize = 100;

pub(super) struct Capture<'a> {
    pub(super) repository: &'a Repository,
    pub(super) api: &'a Api,
    pub(super) progress: &'a dyn Progress,
    pub(super) stream: &'a str,
    /// Where the checkpoint goes.
    pub(super) checkpoint: String,
    /// The index so far.
    pub(super) state: Checkpoint,
    /// Set once the run has waited in vain for a standby. With the link down, it must not wait as long for each of the others.
    pub(super) has_given_up_standby: &'a AtomicBool,
}

/// What has happened since the capture began.
#[derive(Default)]
struct CaptureProgress {
    /// Messages that the progress display expects, and that are not stored yet.
    expected: u64,
    bytes_since_checkpoint: u64,
    checkpoint_due: Option<Instant>,
}

impl Capture<'_> {
    pub(super) async fn run(mut self) -> Result<StreamIndex, Error> {
        let (api, mut captured, mut cuts) = (self.api, CaptureProgress::default(), 0);
        let (mut retries, mut id) = (api.retries(), u64::from_le_bytes(random()));
        let result = loop {
            let before = self.state.index.through;
            let read = self.read_cut(id, &mut captured).await;
            let is_behind = read.as_ref().is_err_and(Error::is_standby_behind);
            if !is_behind {
                id = u64::from_le_bytes(random());
            }
            let error = match read {
                Ok(true) => break Ok(()),
                Ok(false) if before > 0 => {
                    self.progress
                        .note(&format!("{}: it differs from its backup, and is read in full", self.stream));
                    self.state.index = StreamIndex::default();
                    continue;
                }
                Ok(false) => Error::malformed("the cut does not have the messages that it counts"),
                Err(error) if is_behind && self.has_given_up_standby.load(Ordering::Relaxed) => {
                    break Err(error);
                }
                Err(error) => error,
            };
            if self.state.index.through > before && cuts < CUTS_MAX {
                cuts += 1;
                retries.reset();
            }
            if let Err(error) = retries.pause(error).await {
                self.has_given_up_standby.fetch_or(is_behind, Ordering::Relaxed);
                break Err(error);
            }
        };
        if !matches!(result, Err(Error::Store(_) | Error::StoreRefused(_) | Error::StoreFull(_))) {
            self.save(&mut captured).await?;
        }
        result.map(|()| self.state.index)
    }

    /// False if the base and the cut do not add up to the stream, or the base proves damaged.
    async fn read_cut(&mut self, id: u64, captured: &mut CaptureProgress) -> Result<bool, Error> {
        let (repository, group) = (self.repository, self.segments_per_range(id));
        let base = base_of(&self.state.index, group);
        let (mut cut, Beginning { head, removals, erasures, page }) =
            Cut::begin(self.api, self.stream, repository.reader(), id, base).await?;
        let earlier = std::mem::take(&mut self.state.index);
        let (terms, earlier_terms) = (Terms::among(&head.sources), Terms::among(&earlier.head.sources));
        if page.continues_base && terms.divergence(&earlier_terms, earlier.through).is_some() {
            return Ok(false);
        }
        let ids = erasures.entries.iter().map(|erasure| erasure.id);
        let unscrubbed = ids.filter(|id| !(page.continues_base && earlier.lacks_bytes_of(*id))).collect();
        let erasures = (!erasures.entries.is_empty()).then_some(erasures);
        let (through, segments) =
            if page.continues_base { (earlier.through, earlier.segments) } else { (0, Vec::new()) };
        self.state.index =
            StreamIndex { head, through, segments, removals, erasures, unscrubbed, ..StreamIndex::default() };

        let described = self.read_description(&mut cut, page, group).await;
        self.state.index.segments.retain(|segment| segment.messages > 0);
        let page = described?;
        let lacking = self.state.index.head.messages.saturating_sub(self.state.index.messages());
        self.progress.expect(lacking.saturating_sub(captured.expected));
        captured.expected = captured.expected.max(lacking);
        self.read_messages(cut, page, captured).await?;
        let index = &mut self.state.index;
        debug_assert!(
            index.segments.is_sorted_by(|a, b| a.last < b.first),
            "a backup's segments are in order, and do not overlap"
        );
        index.through = index.head.last_seq;
        Ok(index.messages() == index.head.messages && usable(scrub(repository, index).await)?.is_some())
    }

    /// Each backup adds a segment, so the base of an old stream has to group them to fit in its request.
    fn segments_per_range(&self, id: u64) -> usize {
        let index = &self.state.index;
        let fits = |group| {
            Cut::can_begin(self.api, self.stream, self.repository.reader(), id, base_of(index, group))
        };
        let mut group = index.segments.len().div_ceil(RANGES_MAX).max(1);
        while group < index.segments.len() && !fits(group) {
            group *= 2;
        }
        group
    }

    /// Takes the pages before the messages. Returns the first of the others.
    async fn read_description(
        &mut self,
        cut: &mut Cut<'_>,
        mut page: Page,
        group: usize,
    ) -> Result<Page, Error> {
        let (repository, index, mut dead_letters) = (self.repository, &mut self.state.index, BTreeSet::new());
        while page.messages.is_none() && !page.is_last {
            shrink(repository, &mut index.segments, group, &page.shrunk).await?;
            if !page.consumers.is_empty() {
                dead_letters.extend(page.consumers.iter().filter_map(dead_letter_subject));
                let list = List { consumers: page.consumers, ..List::default() };
                index.consumers.push(repository.put_shared(&list).await?);
            }
            if !page.removed_ids.is_empty() {
                let list = List { removed_ids: page.removed_ids, ..List::default() };
                index.removed_ids.push(repository.put_shared(&list).await?);
            }
            page = cut.next_page().await?;
        }
        index.dead_letters = dead_letters.into_iter().collect();
        Ok(page)
    }

    async fn read_messages(
        &mut self,
        cut: Cut<'_>,
        first: Page,
        captured: &mut CaptureProgress,
    ) -> Result<(), Error> {
        let repository = self.repository;
        let bytes_max =
            repository.throttle.bytes_per_second.map_or(SEGMENT_BYTES, |rate| rate.get().min(SEGMENT_BYTES));
        // A failure follows the segments before it, so those are kept.
        let segments = futures::stream::unfold((cut, Some(Ok(first))), async |(mut cut, next)| {
            let (data, next) = match next? {
                Ok(page) => cut.next_segment(page, bytes_max).await,
                Err(error) => return Some((Err(error), (cut, None))),
            };
            Some((Ok(data), (cut, next)))
        });
        let uploads = segments.map(async |data: Result<SegmentData, Error>| upload(repository, data?).await);
        let mut uploads = std::pin::pin!(uploads.buffered(CONCURRENT_UPLOADS));
        while let Some(uploaded) = uploads.try_next().await? {
            let (Some(segment), index) = (uploaded, &mut self.state.index) else { continue };
            if segment.first <= index.through {
                return Err(Error::malformed("the cut's messages are out of order"));
            }
            self.progress.advance(segment.messages);
            captured.expected = captured.expected.saturating_sub(segment.messages);
            captured.bytes_since_checkpoint += segment.data.bytes;
            index.through = segment.last;
            index.segments.push(segment);
            if captured.checkpoint_due.is_none_or(|due| Instant::now() >= due) {
                self.save(captured).await?;
            }
        }
        Ok(())
    }

    async fn save(&self, captured: &mut CaptureProgress) -> Result<(), Error> {
        if captured.bytes_since_checkpoint >= CHECKPOINT_BYTES_MIN {
            self.repository.write(&self.checkpoint, &self.state).await?;
            (captured.bytes_since_checkpoint, captured.checkpoint_due) =
                (0, Some(Instant::now() + CHECKPOINT_INTERVAL));
        }
        Ok(())
    }
}

impl Cut<'_> {
    /// Collects messages from `page` on. Also returns the page that follows, if the cut has one.
    async fn next_segment(
        &mut self,
        mut page: Page,
        bytes_max: u64,
    ) -> (SegmentData, Option<Result<Page, Error>>) {
        let (mut data, mut bytes) = (SegmentData::default(), 0);
        loop {
            bytes += page.messages.as_ref().map_or(0, |messages| messages.block.len() as u64);
            data.batches.extend(page.messages);
            if page.is_last {
                return (data, None);
            }
            match self.next_page().await {
                Ok(next) if bytes < bytes_max => page = next,
                next => return (data, Some(next)),
            }
        }
    }
}

/// What the server needs to know of an index. Each range covers `group` segments.
fn base_of(index: &StreamIndex, group: usize) -> Option<Base> {
    let ranges = index.segments.chunks(group).map(|segments| BaseRange {
        last: segments[segments.len() - 1].last,
        messages: segments.iter().map(|segment| segment.messages).sum(),
    });
    (index.through > 0).then(|| Base {
        lineage: index.head.lineage.clone(),
        through: index.through,
        newest: index.segments.iter().map(|segment| segment.newest).max().unwrap_or(0),
        ranges: ranges.collect(),
    })
}

/// Records which messages are left in the segments that have lost some.
async fn shrink(
    repository: &Repository,
    segments: &mut [Segment],
    group: usize,
    shrunk: &[ShrunkRange],
) -> Result<(), Error> {
    let mut changes = Vec::new();
    for (index, segments) in segments.chunks_mut(group).enumerate() {
        let Ok(at) = shrunk.binary_search_by_key(&index, |range| range.index as usize) else { continue };
        for segment in segments {
            let live = format::within(&shrunk[at].live, segment.first, segment.last);
            if live.count() < segment.messages {
                changes.push(repository.set_live(segment, live));
            }
        }
    }
    futures::stream::iter(changes).buffer_unordered(CONCURRENT_REQUESTS).try_collect().await
}

/// `None` if there are no messages.
pub(super) async fn upload(repository: &Repository, data: SegmentData) -> Result<Option<Segment>, Error> {
    let live: Runs = data.batches.iter().flat_map(|batch| batch.seqs.iter()).collect();
    let (Some((first, _)), Some((_, last))) = (live.iter().next(), live.iter().last()) else {
        return Ok(None);
    };
    let batches = data.batches.clone();
    let newest = crate::compute(move || {
        batches.iter().try_fold(i64::MIN, |newest, one| Some(newest.max(newest_of(one)?)))
    });
    let newest = newest.await.ok_or_else(|| Error::malformed("a block of the cut is damaged"))?;
    let (stored, data) = (live.count(), repository.put(data).await?);
    let mut segment = Segment { data, first, last, stored, newest, ..Segment::default() };
    repository.set_live(&mut segment, live).await?;
    Ok(Some(segment))
}

/// The latest time of these messages. `None` if they could not be restored.
fn newest_of(messages: &Messages) -> Option<i64> {
    let block = Block::parse(messages.block.clone()).ok()?;
    let is_whole = block.is_timed() && u64::from(block.count()) == messages.seqs.count();
    (0..block.count()).filter(|_| is_whole).map(|position| block.record(position).timestamp.0).max()
}

fn dead_letter_subject(consumer: &ConsumerState) -> Option<String> {
    #[derive(Deserialize)]
    struct Document {
        config: ConsumerConfig,
    }
    serde_json::from_slice::<Document>(&consumer.document).ok()?.config.extensions().ok()?.dead_letter
}
