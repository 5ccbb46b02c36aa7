//! What a backup takes from a stream at one commit, besides its messages.

use levee_protocol::api::backup::{Base, CutHead, Page, ShrunkRange};
use levee_protocol::api::{StreamConfig, StreamSource};
use levee_protocol::feature_level::FeatureLevel;
use levee_protocol::feed::OriginState;
use levee_protocol::history::Verdict;
use levee_protocol::ids::Seq;
use prost::Message;

use crate::feed::standby::time_of;
use crate::stream::{MessageView, StreamMachine};

/// A page is closed at this size.
const PAGE_BYTES: usize = 256 << 10;

/// The start of a cut.
pub struct BackupCut {
    /// The encoded pages that precede the messages.
    pub pages: Vec<Vec<u8>>,
    /// The first sequence that the reader lacks.
    pub from: Seq,
}

impl StreamMachine {
    /// Describes the stream for a reader that has `base`.
    #[must_use]
    pub fn backup_cut(&self, base: Option<&Base>, view: &dyn MessageView) -> BackupCut {
        let continued = base.and_then(|base| Some((base.through, self.shrunk_ranges(base, view)?)));
        let first =
            Page { head: Some(self.cut_head()), continues_base: continued.is_some(), ..Page::default() };
        let (through, shrunk) = continued.unwrap_or_default();
        let mut pages = vec![first.to_response()];
        let ranges = shrunk
            .into_iter()
            .map(|(index, first, last)| ShrunkRange { index, live: self.live_runs(first, last).collect() });
        add_pages(&mut pages, ranges, |page| &mut page.shrunk);
        let consumers = self.replicated_consumers().filter_map(|name| self.replicated_consumer(name));
        add_pages(&mut pages, consumers, |page| &mut page.consumers);
        let (is_live, with_batches) = (|seq| self.is_live(Seq(seq)), self.level >= FeatureLevel::V4);
        let removed_ids = self.carried().removed_ids(0..=u64::MAX, is_live, with_batches);
        add_pages(&mut pages, removed_ids.into_iter(), |page| &mut page.removed_ids);
        BackupCut { pages, from: Seq(through).next() }
    }

    fn cut_head(&self) -> CutHead {
        let (lineage, config) = (self.lineage(), self.origin_config());
        let origin_site = self.fenced_by().or_else(|| self.config().and_then(StreamConfig::standby_of));
        let keys = config.into_iter().flat_map(|config| &config.sources).map(StreamSource::key);
        let keys = keys.flat_map(|source| self.position_keys(source)).chain(crate::mirror::terms::keys(""));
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
            bytes: self.bytes(),
            sources: positions
                .filter(|position| position.seq > 0)
                .chain(self.terms().to_position())
                .collect(),
            schedules: self.schedule_mark(),
            last_msg_id: Some(self.carried().last_msg_id.to_owned()),
            uncommitted: Some(self.uncommitted()).filter(|runs| !runs.is_empty()),
            transactions: self.transaction_summary(),
        }
    }

    /// The index and bounds of each range that has lost messages. `None` if the base's sequences may mean other messages now.
    ///
    /// A stream can go back in time without a new history, as when its store is replaced by an older copy. It then ends too
    /// early, has more messages in a range, or has a message that is newer than all in the base. If the base is of a copy that
    /// ran beside it, its message at the base's end has another time, which may be earlier.
    fn shrunk_ranges(&self, base: &Base, view: &dyn MessageView) -> Option<Vec<(u32, u64, u64)>> {
        // Equal counts mean equal messages only while the base's history lasts.
        let has_ended = self.lineage().locate(&base.lineage.position(u64::MAX)) != Verdict::Valid;
        if has_ended || base.through > self.messages.last {
            return None;
        }
        let (mut shrunk, mut first, mut newest) = (Vec::new(), 1, None);
        for (index, range) in (0..).zip(&base.ranges) {
            if range.last < first || range.last > base.through {
                return None;
            }
            let mut messages = 0;
            for (from, to) in self.live_runs(first, range.last) {
                (messages, newest) = (messages + to - from + 1, Some(to));
            }
            if messages > range.messages {
                return None;
            }
            shrunk.extend((messages < range.messages).then_some((index, first, range.last)));
            first = range.last + 1;
        }
        let is_known = |seq: u64| {
            let is_end = seq + 1 == first;
            time_of(Seq(seq), view)
                .is_some_and(|time| time.0 == base.newest || (time.0 < base.newest && !is_end))
        };
        (self.live_runs(first, base.through).next().is_none() && newest.is_none_or(is_known))
            .then_some(shrunk)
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
        if bytes >= PAGE_BYTES || items.peek().is_none() {
            pages.push(std::mem::take(&mut page).to_response());
            bytes = 0;
        }
    }
}

#[cfg(test)]
mod tests {
    use levee_protocol::api::backup::BaseRange;
    use levee_protocol::command::entry::StreamCommand;
    use levee_protocol::feed::Promotion;
    use levee_protocol::record::BlockBuilder;
    use levee_protocol::time::Timestamp;

    use super::*;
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
        let base = Base { lineage: bench.machine.lineage(), through: 4, newest, ranges };
        (bench, base)
    }

    #[test]
    fn only_ranges_that_lost_messages_are_listed() {
        let (mut bench, base) = stream();
        bench.apply(&StreamCommand::DeleteMessage { now: NOW, seq: Seq(3) });

        let cut = bench.machine.backup_cut(Some(&base), &bench.view);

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
            assert_eq!(bench.machine.backup_cut(Some(&base), &bench.view).from, Seq(1), "{index}");
        }
    }
}
