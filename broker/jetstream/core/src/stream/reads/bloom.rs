//! Bloom filters of subjects, built as a side effect of searches through ranges that have no stored subject span.
//!
//! The next message of a rare subject may be a hundred thousand messages away. Sequences are divided into
//! spans, and a search that scans a whole span records its subjects in a Bloom filter. Later searches skip
//! spans that cannot contain their subjects.
//!
//! A filter is built only for a span that can receive no more messages. Removals add false positives but
//! never false negatives. Filters are neither replicated nor persisted, and do not affect search results.

use std::collections::BTreeMap;
use std::hash::BuildHasher;
use std::ops::ControlFlow;
use std::sync::{Mutex, MutexGuard, PoisonError};

use levee_protocol::record::summary::RecordSummary;

use super::Reads;
use crate::stream::ReadFailed;
use crate::stream::messages::Messages;
use crate::threshold::Threshold;

/// Sequences per span.
pub(crate) const SPAN: Threshold<u64> = Threshold::new("bloom.span", if cfg!(test) { 8 } else { 512 }, 8);
/// The most Bloom filters per stream: 25 MB if every message has a distinct subject.
const FILTERS_MAX: Threshold<usize> =
    Threshold::new("bloom.filters", if cfg!(test) { 64 } else { 32 * 1024 }, 4);
/// A search for more subjects than this would find one of them in almost every span.
const SOUGHT_MAX: usize = 64;
/// Filter bits per subject. With `PROBES` bits set for each, the false positive rate is 1 in 270.
const BITS: usize = 12;
const PROBES: u64 = 6;
/// Of Knuth's 64-bit linear congruential generator, which derives the probes from a hash.
const PROBE_MULTIPLIER: u64 = 6_364_136_223_846_793_005;

#[cfg(not(test))]
type SubjectHasher = foldhash::quality::RandomState;
/// Tests count reads, which false positives add to.
#[cfg(test)]
type SubjectHasher = foldhash::quality::FixedState;

/// The Bloom filters of a stream.
#[derive(Debug, Default)]
pub(crate) struct SubjectBloomFilters {
    /// The seed may differ between nodes.
    hasher: SubjectHasher,
    /// Keyed by span number. Needs a lock, because searches run concurrently with shared access to the
    /// stream.
    filters: Mutex<BTreeMap<u64, BloomFilter>>,
}

impl SubjectBloomFilters {
    fn hash(&self, subject: &[u8]) -> u64 {
        self.hasher.hash_one(subject)
    }

    /// The hashes of all subjects to search for; empty if there are too many.
    pub(crate) fn hashes<'a>(&self, subjects: impl ExactSizeIterator<Item = &'a [u8]>) -> Vec<u64> {
        if subjects.len() > SOUGHT_MAX {
            return Vec::new();
        }
        subjects.map(|subject| self.hash(subject)).collect()
    }

    /// Drops obsolete filters after the head moved from `before` to `first`.
    pub(crate) fn head_moved(&mut self, before: u64, first: u64) {
        if before / SPAN.get() == first / SPAN.get() {
            return;
        }
        let notes = self.filters.get_mut().unwrap_or_else(PoisonError::into_inner);
        while notes.first_key_value().is_some_and(|(span, _)| *span < first / SPAN.get()) {
            notes.pop_first();
        }
    }

    fn filters(&self) -> MutexGuard<'_, BTreeMap<u64, BloomFilter>> {
        self.filters.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Messages {
    /// Visits the messages of an inclusive range, possibly including removed ones, until the visitor breaks.
    /// Skips spans whose filter contains none of the subject hashes in `sought`. If `sought` is empty,
    /// nothing is skipped.
    pub(crate) fn scan_with_bloom_filters(
        &self,
        sought: &[u64],
        (first, last): (u64, u64),
        reads: &Reads<'_>,
        visit: &mut dyn FnMut(u64, RecordSummary<'_>) -> ControlFlow<()>,
    ) -> Result<(), ReadFailed> {
        if sought.is_empty() {
            return reads.scan(first, &mut |seq, record| {
                if seq > last { ControlFlow::Break(()) } else { visit(seq, record) }
            });
        }
        let mut search = Search::new(&self.bloom_filters, sought, (first, last));
        let mut next = if first.is_multiple_of(SPAN.get()) { search.enter(first) } else { Some(first) };
        while let Some(from) = next.take() {
            reads.scan(from, &mut |seq, record| {
                if seq / SPAN.get() > search.span {
                    let place = search.enter(seq);
                    if place != Some(seq) {
                        next = place;
                        return ControlFlow::Break(());
                    }
                }
                if seq > last {
                    return ControlFlow::Break(());
                }
                search.see(record.subject);
                visit(seq, record)
            })?;
        }
        Ok(())
    }
}

/// The state of a search across spans. It neither uses nor builds a filter for a partial first span, where
/// most searches end.
struct Search<'a> {
    spans: &'a SubjectBloomFilters,
    sought: &'a [u64],
    /// The last span of the range.
    end: u64,
    /// The current span.
    span: u64,
    /// Whether the current span is scanned in full and has no filter yet.
    builds_filter: bool,
    /// The subject hashes seen in the current span.
    seen: Vec<u64>,
}

impl<'a> Search<'a> {
    fn new(spans: &'a SubjectBloomFilters, sought: &'a [u64], (first, last): (u64, u64)) -> Self {
        Self {
            spans,
            sought,
            end: last / SPAN.get(),
            span: first / SPAN.get(),
            builds_filter: false,
            seen: Vec::new(),
        }
    }

    fn see(&mut self, subject: &[u8]) {
        if self.builds_filter {
            self.seen.push(self.spans.hash(subject));
        }
    }

    /// Enters the span of `seq`, which is its first message; everything before was scanned or skipped.
    /// Returns where to continue: at `seq`, or after the spans that cannot contain a match.
    fn enter(&mut self, seq: u64) -> Option<u64> {
        let note = self.builds_filter.then(|| BloomFilter::of(&mut self.seen));
        self.seen.clear();
        let mut notes = self.spans.filters();
        if let Some(note) = note {
            evict_if_full(&mut notes, self.span);
            notes.insert(self.span, note);
        }
        let mut span = seq / SPAN.get();
        for (noted, note) in notes.range(span..) {
            if *noted != span || span > self.end || note.may_have_one_of(self.sought) {
                break;
            }
            span += 1;
        }
        self.span = span;
        self.builds_filter = !notes.contains_key(&span);
        (span <= self.end).then(|| seq.max(span * SPAN.get()))
    }
}

/// Evicts the filter farthest from `span` if the limit is reached.
fn evict_if_full(notes: &mut BTreeMap<u64, BloomFilter>, span: u64) {
    if notes.len() < FILTERS_MAX.get() {
        return;
    }
    let distance = |end: Option<(&u64, &BloomFilter)>| end.map(|(noted, _)| noted.abs_diff(span));
    if distance(notes.first_key_value()) > distance(notes.last_key_value()) {
        notes.pop_first();
    } else {
        notes.pop_last();
    }
}

/// The Bloom filter of one span's subjects.
#[derive(Debug)]
struct BloomFilter(Box<[u64]>);

impl BloomFilter {
    fn of(hashes: &mut Vec<u64>) -> Self {
        hashes.sort_unstable();
        hashes.dedup();
        let mut words = vec![0; (hashes.len() * BITS).div_ceil(64)].into_boxed_slice();
        let len = words.len();
        for (word, bit) in hashes.iter().flat_map(|hash| bit_positions(*hash, len)) {
            words[word] |= bit;
        }
        Self(words)
    }

    fn may_have_one_of(&self, hashes: &[u64]) -> bool {
        let is_set = |(word, bit): (usize, u64)| self.0.get(word).is_some_and(|bits| bits & bit != 0);
        hashes.iter().any(|hash| bit_positions(*hash, self.0.len()).all(is_set))
    }
}

/// The bit positions of a subject hash in a filter of `words` words.
fn bit_positions(hash: u64, words: usize) -> impl Iterator<Item = (usize, u64)> {
    let mut state = hash;
    (0..PROBES).map(move |_| {
        // With a constant stride, all probes of some subjects would hit the same bit in every filter.
        state = state.wrapping_mul(PROBE_MULTIPLIER).wrapping_add(1);
        let at = ((state >> 32) * 64 * words as u64) >> 32;
        ((at / 64) as usize, 1 << (at % 64))
    })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use levee_protocol::api::{PurgeRequest, StreamConfig};
    use levee_protocol::command::StreamCommand;
    use levee_protocol::ids::Seq;
    use levee_protocol::record::{BlockBuilder, Record};
    use levee_protocol::subject::{Filter, Filters};
    use levee_protocol::time::Timestamp;
    use proptest::prelude::*;

    use super::FILTERS_MAX;
    use crate::testing::Bench;

    const NOW: Timestamp = Timestamp(1);

    fn bench(max_msgs_per_subject: i64) -> Bench {
        let mut bench = Bench::default();
        let subjects = vec!["s.>".into()];
        let config = Box::new(StreamConfig { subjects, max_msgs_per_subject, ..StreamConfig::default() });
        bench.apply(&StreamCommand::Configure { now: NOW, created: NOW, revision: 1, config });
        bench
    }

    fn publish(bench: &mut Bench, subjects: impl IntoIterator<Item = String>) {
        let mut block = BlockBuilder::default();
        subjects.into_iter().for_each(|subject| block.push(subject.as_bytes(), b"", b"x"));
        bench.apply(&StreamCommand::Publish(block.finish(NOW)));
    }

    fn delete(seq: u64) -> StreamCommand {
        StreamCommand::DeleteMessage { now: NOW, seq: Seq(seq) }
    }

    fn names<const N: usize>(subjects: [&str; N]) -> [String; N] {
        subjects.map(str::to_owned)
    }

    /// `count` distinct subjects.
    fn others(count: u32) -> impl Iterator<Item = String> {
        (0..count).map(|number| format!("s.other.{number}"))
    }

    fn filters(texts: &[&str]) -> Filters {
        texts.iter().map(|text| Filter::parse(text).unwrap()).collect()
    }

    fn live(bench: &Bench) -> impl Iterator<Item = &Record> {
        bench.view.records().filter(move |record| bench.machine.stored().contains(record.seq))
    }

    #[test]
    fn no_subject_is_a_false_positive_in_many_filters() {
        let bloom = super::SubjectBloomFilters::default();
        let mut hashes = others(20_000).map(|subject| bloom.hash(subject.as_bytes()));
        let filters: Vec<_> =
            (0..100).map(|_| super::BloomFilter::of(&mut hashes.by_ref().take(16).collect())).collect();

        let hits = hashes.map(|hash| filters.iter().filter(|filter| filter.may_have_one_of(&[hash])).count());

        assert!(hits.max() < Some(15));
    }

    /// The number of messages that `work` reads.
    fn reads(bench: &mut Bench, work: impl FnOnce(&mut Bench)) -> u64 {
        bench.view.reads.set(0);
        work(bench);
        bench.view.reads.get()
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 60, ..ProptestConfig::default() })]

        /// One stream is searched; the other only applies the commands.
        #[test]
        fn bloom_filters_do_not_change_search_results(
            subjects in prop::collection::vec(0..200_u32, 300..900),
            deleted in prop::collection::vec(1..900_u64, 1..120),
        ) {
            let (mut searched, mut other) = (bench(-1), bench(-1));
            searched.view.keeps_removed = true;
            for bench in [&mut searched, &mut other] {
                // Low numbers are frequent, high ones rare.
                publish(bench, subjects.iter().map(|number| format!("s.{}", number * number / 400)));
            }
            let sought: [&[&str]; 5] = [&["s.99"], &["s.93"], &["s.97", "s.90", "s.85"], &["s.50"], &["*.98"]];
            let sought = sought.map(filters);

            for deleted in deleted.chunks(30) {
                for filters in &sought {
                    for from in (1..900).step_by(23).map(Seq) {
                        let matches = |record: &&Record| {
                            record.seq >= from && filters.iter().any(|filter| filter.matches(&record.subject))
                        };
                        let expected = live(&searched).find(matches).map(|record| record.seq);
                        let found = searched.machine.visible_with_expired().next_match(filters, from, &searched.view).unwrap();
                        let found = found.map(|record| record.seq);
                        prop_assert_eq!(found, expected, "{:?} from {}", filters, from);
                    }
                }
                // Also deletes the newest message of some subjects, which triggers a search for the previous
                // one.
                let newest = searched.machine.last_per_subject(&[]);
                for seq in deleted.iter().copied().chain(newest.iter().step_by(7).map(|seq| seq.0)) {
                    prop_assert_eq!(searched.apply(&delete(seq)), other.apply(&delete(seq)));
                }
                let mut newest = BTreeMap::new();
                for record in live(&searched) {
                    newest.insert(&record.subject, record.seq);
                }
                let mut newest: Vec<Seq> = newest.into_values().collect();
                newest.sort_unstable();
                prop_assert_eq!(searched.machine.last_per_subject(&[]), newest);
            }

            prop_assert_eq!(searched.machine.all_rows(), other.machine.all_rows());
        }
    }

    #[test]
    fn later_searches_skip_spans_that_an_earlier_one_scanned() {
        let mut bench = bench(-1);
        let rare = || names(["s.a", "s.b", "s.c", "s.d"]).into_iter();
        publish(&mut bench, rare().chain(others(400)).chain(rare()));
        let look = |texts: &[&str], expected| {
            let filters = filters(texts);
            move |bench: &mut Bench| {
                let found =
                    bench.machine.visible_with_expired().next_match(&filters, Seq(5), &bench.view).unwrap();
                assert_eq!(found.map(|record| record.seq), Some(Seq(expected)));
            }
        };

        assert!(reads(&mut bench, look(&["s.a"], 405)) > 400);

        let cases: [(&[&str], u64); 3] = [(&["s.a"], 405), (&["s.b"], 406), (&["s.d", "s.c"], 407)];
        for (texts, expected) in cases {
            let reads = reads(&mut bench, look(texts, expected));
            assert!(reads < 60, "{reads} messages were read for {texts:?}");
        }
    }

    #[test]
    fn the_message_before_the_newest_is_found_without_reading_all_between_again() {
        let mut bench = bench(-1);
        let both = || names(["s.a", "s.b"]).into_iter();
        publish(&mut bench, both().chain(both()).chain(others(400)).chain(both()));
        let without = |seq| move |bench: &mut Bench| drop(bench.apply(&delete(seq)));

        assert!(reads(&mut bench, without(405)) > 400);

        let reads = reads(&mut bench, without(406));
        assert!(reads < 60, "{reads} messages were read");
        let last = ["s.a", "s.b"].map(|subject| bench.machine.last_for(&Filter::parse(subject).unwrap()));
        assert_eq!(last, [Some(Seq(3)), Some(Seq(4))]);
    }

    #[test]
    fn per_subject_eviction_uses_the_bloom_filters_of_earlier_searches() {
        // A limit above `HISTORY_MAX`, so that no history is tracked.
        let mut bench = bench(300);
        let both = || names(["s.a", "s.b"]).into_iter();
        publish(&mut bench, both().chain(others(400)));
        (1..300).for_each(|_| publish(&mut bench, both()));
        let twice = |subject| {
            move |bench: &mut Bench| {
                publish(bench, names([subject]));
                publish(bench, names([subject]));
            }
        };

        assert!(reads(&mut bench, twice("s.a")) > 400);

        let reads = reads(&mut bench, twice("s.b"));
        assert!(reads < 60, "{reads} messages were read");
        let is_live = [1, 2, 403, 404, 405, 406].map(|seq| bench.machine.stored().contains(Seq(seq)));
        assert_eq!(is_live, [false, false, false, false, true, true]);
    }

    #[test]
    fn bloom_filters_are_bounded_and_dropped_with_their_messages() {
        let mut bench = bench(-1);
        publish(&mut bench, names(["s.a"]).into_iter().chain(others(1000)).chain(names(["s.a"])));
        let noted = |bench: &Bench| bench.machine.messages.bloom_filters.filters().len();
        let purge = |seq| {
            let request = PurgeRequest { seq, ..PurgeRequest::default() };
            StreamCommand::Purge { now: NOW, request }
        };

        bench.machine.visible_with_expired().next_match(&filters(&["s.a"]), Seq(2), &bench.view).unwrap();
        assert_eq!(noted(&bench), FILTERS_MAX.get());

        bench.apply(&purge(990));
        assert_eq!(noted(&bench), 2);
        bench.apply(&purge(0));
        assert_eq!(noted(&bench), 0);
    }
}
