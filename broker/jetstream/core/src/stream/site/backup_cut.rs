//! What a backup takes from a stream at one commit, besides its messages.

use std::ops::ControlFlow;

use levee_protocol::api::backup::{Base, CutHead, Page, ShrunkRange};
use levee_protocol::api::site::Role;
use levee_protocol::api::{StreamConfig, StreamSource};
use levee_protocol::feed::{OriginState, RemovedId};
use levee_protocol::history::Verdict;
use levee_protocol::ids::Seq;
use prost::Message;

use super::Site;
use crate::stream::carried::Carried;
use crate::stream::index::deleted::DeletedSet;
use crate::stream::{MessageView, ReadFailed};
use crate::threshold::Threshold;

/// A page is closed at this size.
const PAGE_BYTES: Threshold<usize> = Threshold::new("backup.state_page", 256 << 10, 64);

/// The start of a cut.
pub struct BackupCut {
    /// The encoded pages that precede the messages.
    pub pages: Vec<Vec<u8>>,
    /// The first sequence that the reader lacks.
    pub from: Seq,
}

/// A [`BackupCut`] before its ranges are listed and its pages encoded, which needs no lock on the stream.
pub struct BackupDraft {
    cut: BackupCut,
    shrunk: Vec<Shrunk>,
    /// The stream's first sequence, and its removed ones if a range has shrunk.
    first: u64,
    deleted: DeletedSet,
    consumer_pages: Vec<Vec<u8>>,
    removed_ids: Vec<RemovedId>,
}

/// The index and bounds of a range that has lost messages.
type Shrunk = (u32, u64, u64);

/// The last sequence of a base that a backup continues, and its ranges that have lost messages.
type Continuation = (u64, Vec<Shrunk>);

impl BackupDraft {
    /// The first sequence that the reader lacks.
    #[must_use]
    pub fn first_unread(&self) -> Seq {
        self.cut.from
    }

    /// Encodes the remaining pages.
    #[must_use]
    pub fn finish(self) -> BackupCut {
        let Self { mut cut, shrunk, first, deleted, consumer_pages, removed_ids } = self;
        let ranges = shrunk.into_iter().map(|(index, from, last)| ShrunkRange {
            index,
            live: deleted.runs_outside(from.max(first), last).collect(),
        });
        add_pages(&mut cut.pages, ranges, |page| &mut page.shrunk);
        cut.pages.extend(consumer_pages);
        add_pages(&mut cut.pages, removed_ids.into_iter(), |page| &mut page.removed_ids);
        cut
    }
}

impl Site<'_> {
    /// How a backup continues `base`, if it can. Fails if the message that identifies `base` cannot be read.
    pub(in crate::stream) fn continuation(
        self,
        base: Option<&Base>,
        view: &dyn MessageView,
    ) -> Result<Option<Continuation>, ReadFailed> {
        Ok(match base.and_then(|base| Some((base, self.shrunk_ranges(base)?))) {
            Some((base, shrunk)) if self.ends_like(base, view)? => Some((base.through, shrunk)),
            Some(_) | None => None,
        })
    }

    pub(in crate::stream) fn draft_after(
        self,
        continued: Option<Continuation>,
        carried: &Carried<'_>,
    ) -> BackupDraft {
        let head = Page {
            head: Some(self.cut_head(carried)),
            continues_base: continued.is_some(),
            ..Page::default()
        };
        let mut head = head.to_response();
        // A standby does not learn why its origin removed a message.
        if self.role() != Role::Standby {
            carried.recent_removals.to_log().append_to(&mut head);
        }
        carried.erasures.to_list().append_to(&mut head);
        let (through, shrunk) = continued.unwrap_or_default();
        let (messages, mut consumer_pages) = (self.messages, Vec::new());
        let consumers = self.replicated_consumers().filter_map(|name| self.replicated_consumer(name));
        add_pages(&mut consumer_pages, consumers, |page| &mut page.consumers);
        let is_live = |seq| self.messages.is_live(seq);
        let removed_to = if messages.deleted.is_empty() { messages.first } else { u64::MAX };
        BackupDraft {
            cut: BackupCut { pages: vec![head], from: Seq(through).next() },
            first: messages.first,
            deleted: if shrunk.is_empty() { DeletedSet::default() } else { messages.deleted.clone() },
            shrunk,
            consumer_pages,
            removed_ids: carried.removed_ids(0..=removed_to, is_live, true),
        }
    }

    fn cut_head(self, carried: &Carried<'_>) -> CutHead {
        let (lineage, config) = (self.lineage(), self.origin_config());
        let origin_site = self.fenced_by().or_else(|| self.config().and_then(StreamConfig::standby_of));
        let keys = config.into_iter().flat_map(|config| &config.sources).map(StreamSource::key);
        let keys =
            keys.flat_map(|source| self.sources.position_keys(source)).chain(crate::mirror::terms::keys(""));
        // A standby's positions are those of its last cut. Without them, a restore finds later ones in the messages.
        let are_current = self.promotion_point() == self.messages.last;
        let positions =
            keys.filter(|_| are_current).map(|key| self.source_position(key)).chain(self.mirror_position());
        CutHead {
            config: config.map(|config| OriginState::new(lineage.clone(), config).config).unwrap_or_default(),
            lineage,
            origin_site: origin_site.unwrap_or_default().to_owned(),
            last_seq: self.messages.last,
            messages: self.messages.count,
            bytes: self.messages.bytes,
            sources: positions
                .filter(|position| position.seq > 0)
                .chain(self.terms().to_position())
                .collect(),
            schedules: carried.schedule_mark,
            last_msg_id: Some(carried.last_msg_id.to_owned()),
            uncommitted: Some(self.uncommitted()).filter(|runs| !runs.is_empty()),
            transactions: self.transaction_summary(),
            sweeps: self.messages.sweeps.for_copies(),
        }
    }

    /// The index and bounds of each range that has lost messages. `None` if the base's sequences may mean other messages now.
    ///
    /// A stream can go back in time without a new history, as when its store is replaced by an older copy. It then ends too
    /// early, has more messages in a range, or fails [`Self::ends_like`].
    fn shrunk_ranges(self, base: &Base) -> Option<Vec<Shrunk>> {
        // Equal counts mean equal messages only while the base's history lasts.
        let has_ended = self.lineage().locate(&base.lineage.position(u64::MAX)) != Verdict::Valid;
        if has_ended || base.through > self.messages.last {
            return None;
        }
        let (mut shrunk, mut first) = (Vec::new(), 1);
        for (index, range) in (0..).zip(&base.ranges) {
            if range.last < first || range.last > base.through {
                return None;
            }
            let messages = self.messages.live_within(first, range.last);
            if messages > range.messages {
                return None;
            }
            shrunk.extend((messages < range.messages).then_some((index, first, range.last)));
            first = range.last + 1;
        }
        (self.messages.live_within(first, base.through) == 0).then_some(shrunk)
    }

    /// Whether the newest live message in the base's ranges can be one of the base. In a stream that went back it may be newer
    /// than all of those. If the base is of a copy that ran beside the stream, its last message has another time.
    fn ends_like(self, base: &Base, view: &dyn MessageView) -> Result<bool, ReadFailed> {
        let end = Seq(base.ranges.last().map_or(0, |range| range.last));
        let Some(newest) = self.messages.live_through(end.0) else { return Ok(true) };
        let mut is_known = false;
        view.outlines(newest, &mut |_, record| {
            is_known =
                record.timestamp.0 == base.newest || (record.timestamp.0 < base.newest && newest != end);
            ControlFlow::Break(())
        })?;
        Ok(is_known)
    }
}

/// Encodes items as further pages, in the field that `list` selects.
fn add_pages<T: Message>(
    pages: &mut Vec<Vec<u8>>,
    items: impl Iterator<Item = T>,
    list: fn(&mut Page) -> &mut Vec<T>,
) {
    let (mut page, mut bytes, mut items) = (Page::default(), 0, items.peekable());
    while let Some(item) = items.next() {
        bytes += item.encoded_len();
        list(&mut page).push(item);
        if bytes >= PAGE_BYTES.get() || items.peek().is_none() {
            pages.push(std::mem::take(&mut page).to_response());
            bytes = 0;
        }
    }
}

#[cfg(test)]
mod tests {
    use levee_protocol::api::backup::BaseRange;
    use levee_protocol::command::StreamCommand;
    use levee_protocol::feed::Promotion;
    use levee_protocol::record::BlockBuilder;
    use levee_protocol::time::Timestamp;

    use super::*;
    use crate::feed::standby::time_of;
    use crate::testing::Bench;

    const NOW: Timestamp = Timestamp(1_000_000_000_000);

    /// A stream with the messages 1 to 6, and a base that has 1 to 4 in two ranges.
    fn stream() -> (Bench, Base) {
        let (mut bench, mut block) = (Bench::default(), BlockBuilder::default());
        let config = Box::new(StreamConfig { subjects: vec!["a".into()], ..StreamConfig::default() });
        bench.apply(&StreamCommand::Configure { now: NOW, created: NOW, revision: 1, config });
        (0..6).for_each(|_| block.push(b"a", b"", b"x"));
        bench.apply(&StreamCommand::Publish(block.finish(NOW)));
        let ranges = vec![BaseRange { last: 2, messages: 2 }, BaseRange { last: 4, messages: 2 }];
        let newest = time_of(Seq(4), &bench.view).unwrap().0;
        let base = Base { lineage: bench.machine.site().lineage(), through: 4, newest, ranges };
        (bench, base)
    }

    #[test]
    fn only_ranges_that_lost_messages_before_the_cut_are_listed() {
        let (mut bench, base) = stream();
        bench.apply(&StreamCommand::DeleteMessage { now: NOW, seq: Seq(3) });

        let draft = bench.machine.backup_draft(Some(&base), &bench.view).unwrap();
        bench.apply(&StreamCommand::DeleteMessage { now: NOW, seq: Seq(4) });
        let cut = draft.finish();

        let page = Page::from_response(&cut.pages[1].clone().into()).unwrap();
        assert_eq!(page.shrunk, [ShrunkRange { index: 1, live: [(4, 4)].into_iter().collect() }]);
        assert_eq!((cut.from, cut.pages.len()), (Seq(5), 2));
    }

    #[test]
    fn a_base_of_another_history_is_not_continued() {
        let (bench, base) = stream();
        let changes: [fn(&mut Base); 7] = [
            |base| base.lineage.identity.push('x'),
            |base| base.lineage.promotions.push(Promotion::default()),
            |base| base.through = 7,
            |base| base.through = 5,
            |base| base.newest = NOW.0 - 1,
            |base| base.newest += 1,
            |base| base.ranges[0].messages = 1,
        ];

        for (index, change) in changes.iter().enumerate() {
            let mut base = base.clone();
            change(&mut base);
            assert_eq!(
                bench.machine.backup_draft(Some(&base), &bench.view).unwrap().finish().from,
                Seq(1),
                "{index}"
            );
        }
    }
}
