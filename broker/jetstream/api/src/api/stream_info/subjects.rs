//! Pages of a stream's subjects with their message counts.
//!
//! There may be millions of subjects. They are then scanned in chunks, so that the stream makes progress in
//! between, and only names that may be on the page are copied. A subject that is removed and added again
//! during the scan may be missing, and so may any subject if most are removed.
//!
//! Pages of long subjects have fewer entries, because the response shares queues with messages.

use std::collections::BTreeMap;

use levee_broker_core::stream::StreamMachine;
use levee_meta::json_size::json_bytes;
use levee_protocol::subject::Filter;
use levee_replica::stream::Replica;
use levee_runtime::blocking::run_blocking;
use levee_runtime::rng::Rng;
use tokio::sync::Semaphore;

/// Subjects scanned before the stream's lock is released: about a millisecond.
const CHUNK_SUBJECTS: usize = if cfg!(test) { 32 } else { 8 << 10 };
/// Most subject names in memory at once, besides the page.
const SORTED_MAX: usize = if cfg!(test) { 64 } else { 64 << 10 };
/// Sample size for estimating the median.
const SAMPLE: usize = 16;
/// Most bytes of subject names in a page.
const TEXT_BYTES_MAX: usize = 16 << 20;

/// One page of matching subjects.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Page {
    /// Number of matching subjects.
    pub(super) total: usize,
    /// Page size.
    pub(super) limit: usize,
    /// Message count by subject.
    pub(super) subjects: BTreeMap<String, u64>,
}

/// At most `len` sorted subjects from offset `from`. `None` if a long listing finds no permit in `turns`:
/// waiting here would block requests that complete at once.
pub(super) fn page(
    turns: &Semaphore,
    replica: &Replica,
    filter: &Filter,
    from: usize,
    len: usize,
) -> Option<Page> {
    let few = replica.read(|machine, _| {
        (machine.subject_candidates(filter) <= CHUNK_SUBJECTS).then(|| {
            let (total, subjects) = machine.subjects(filter, 0, usize::MAX);
            let longest = subjects.iter().map(|(subject, _)| json_bytes(subject)).max();
            let limit = limit_for(longest.unwrap_or(0), len);
            let page = subjects.into_iter().skip(from).take(limit);
            Page { total, limit, subjects: page.map(|(subject, count)| (shown(subject), count)).collect() }
        })
    });
    if few.is_some() {
        return few;
    }
    let _turn = turns.try_acquire().ok()?;
    Some(run_blocking(|| {
        let listing = Listing { filter, with_machine: &|look| replica.read(|machine, _| look(machine)) };
        listing.page(from, len)
    }))
}

/// The page size. It depends on the longest subject overall, because some clients assume that every page is
/// as long as the first.
fn limit_for(longest: usize, len: usize) -> usize {
    TEXT_BYTES_MAX.checked_div(longest).map_or(len, |fitting| fitting.clamp(1, len))
}

fn shown(subject: &[u8]) -> String {
    String::from_utf8_lossy(subject).into_owned()
}

/// Locks the stream for one read.
type WithMachine<'a> = &'a dyn Fn(&mut dyn FnMut(&StreamMachine));

/// Lists many subjects.
struct Listing<'a> {
    filter: &'a Filter,
    with_machine: WithMachine<'a>,
}

impl Listing<'_> {
    fn page(&self, from: usize, len: usize) -> Page {
        let (mut candidates, mut matching, mut longest) = (None, Vec::new(), 0);
        (self.with_machine)(&mut |machine: &StreamMachine| {
            candidates = Some(machine.candidate_positions(self.filter));
        });
        let candidates: Vec<u32> = candidates.into_iter().flatten().collect();
        self.visit(&candidates, |position, subject, _| {
            longest = longest.max(json_bytes(subject));
            matching.push(position);
        });
        drop(candidates);
        let (total, limit) = (matching.len(), limit_for(longest, len));
        let mut subjects = BTreeMap::new();
        self.list(matching, from, from.saturating_add(limit), &mut subjects);
        Page { total, limit, subjects }
    }

    /// Visits the subjects at `positions` that match and still exist.
    fn visit(&self, positions: &[u32], mut see: impl FnMut(u32, &[u8], u64)) {
        for portion in positions.chunks(CHUNK_SUBJECTS) {
            (self.with_machine)(&mut |machine: &StreamMachine| {
                for position in portion {
                    if let Some((subject, count)) = machine.subject_at(*position)
                        && self.filter.matches(subject)
                    {
                        see(*position, subject, count);
                    }
                }
            });
        }
    }

    /// Adds the subjects of rank `from` up to `to` to the page. Large sets are partitioned around a pivot, as
    /// in quickselect, and only partitions that overlap the page are scanned again.
    fn list(&self, positions: Vec<u32>, from: usize, to: usize, page: &mut BTreeMap<String, u64>) {
        if from >= positions.len() || to == 0 {
            return;
        }
        let middle = if positions.len() > SORTED_MAX { self.pivot(&positions) } else { None };
        let Some(middle) = middle else {
            let mut subjects = Vec::new();
            self.visit(&positions, |_, subject, count| subjects.push((subject.to_vec(), count)));
            subjects.sort_unstable();
            let subjects = subjects.into_iter().take(to).skip(from);
            page.extend(subjects.map(|(subject, count)| (shown(&subject), count)));
            return;
        };
        let (mut before, mut behind) = (Vec::new(), Vec::new());
        self.visit(&positions, |position, subject, _| {
            let side = if *subject < *middle { &mut before } else { &mut behind };
            side.push(position);
        });
        drop(positions);
        let count = before.len();
        self.list(before, from, to, page);
        self.list(behind, from.saturating_sub(count), to.saturating_sub(count), page);
    }

    /// A pivot near the median; `None` if hardly any subjects are left.
    fn pivot(&self, positions: &[u32]) -> Option<Vec<u8>> {
        // Sampled at random: clients choose the order of subjects, and could force lopsided partitions.
        let mut rng = Rng::new();
        let sample: Vec<u32> = (0..SAMPLE).map(|_| positions[rng.below(positions.len())]).collect();
        let mut subjects = Vec::new();
        self.visit(&sample, |_, subject, _| subjects.push(subject.to_vec()));
        subjects.sort_unstable();
        let middle = subjects.len() / 2;
        (middle > 0).then(|| subjects.swap_remove(middle))
    }
}

#[cfg(test)]
mod tests {
    use std::cell::{Cell, RefCell};
    use std::sync::Arc;

    use levee_protocol::api::StreamConfig;
    use levee_protocol::command::StreamCommand;
    use levee_protocol::record::BlockBuilder;
    use levee_protocol::time::Timestamp;
    use levee_replica::stream::testing::Logged;

    use super::*;

    fn publish(stream: &mut Logged, subjects: impl Iterator<Item = String>) {
        let mut block = BlockBuilder::default();
        subjects.for_each(|subject| block.push(subject.as_bytes(), b"", b"x"));
        stream.apply(&StreamCommand::Publish(block.finish(Timestamp(2))));
    }

    fn stream() -> Logged {
        Logged::new(StreamConfig { subjects: vec![">".into()], ..StreamConfig::default() })
    }

    #[test]
    fn pages_of_long_subjects_are_shorter_and_all_have_as_many() {
        const COUNT: usize = 1000;
        let mut stream = stream();
        // Each of these characters takes six bytes in the response.
        let long = "\u{1}".repeat(4000);
        let subjects = (0..COUNT - 1).map(|n| format!("{n:03}.x"));
        publish(&mut stream, subjects.chain([format!("999.{long}")]));
        let turns = Semaphore::new(1);
        let page = |filter: &str, from| {
            page(&turns, &stream.replica, &Filter::parse(filter).unwrap(), from, COUNT).unwrap()
        };

        let first = page(">", 0);
        let second = page(">", first.limit);

        assert_eq!(first.limit, TEXT_BYTES_MAX / json_bytes(format!("999.{long}").as_bytes()));
        assert_eq!((second.limit, first.subjects.len()), (first.limit, first.limit));
        assert_eq!(first.subjects.len() + second.subjects.len(), COUNT);
        assert_eq!(page("999.*", 0).limit, first.limit, "of few, too");
        assert_eq!(page("*.x", 0).limit, COUNT);
    }

    #[test]
    fn a_long_listing_without_a_permit_fails_at_once() {
        let mut stream = stream();
        publish(&mut stream, (0..100).map(|n| format!("s.{n}")));
        let turns = Semaphore::new(1);
        let total = |filter: &str| {
            let filter = Filter::parse(filter).unwrap();
            page(&turns, &stream.replica, &filter, 0, 10).map(|page| page.total)
        };

        let others = turns.try_acquire().unwrap();
        assert_eq!((total("s.*"), total("s.7")), (None, Some(1)));
        drop(others);

        assert_eq!(total("s.*"), Some(100));
    }

    #[test]
    fn a_stream_makes_progress_while_many_subjects_are_listed() {
        let mut stream = stream();
        publish(&mut stream, (0..1000).map(|n| format!("s.{}", n * 7919 % 1000)));
        publish(&mut stream, (0..1000).step_by(3).map(|n| format!("s.{n}")));
        let (replica, filter) = (Arc::clone(&stream.replica), Filter::parse("s.*").unwrap());
        let all: Vec<(String, u64)> = replica.read(|machine, _| {
            let (_, subjects) = machine.subjects(&filter, 0, usize::MAX);
            subjects.into_iter().map(|(subject, count)| (shown(subject), count)).collect()
        });
        let (stream, looks) = (RefCell::new(stream), Cell::new(0));
        let listing = Listing {
            filter: &filter,
            with_machine: &|look| {
                looks.set(looks.get() + 1);
                publish(&mut stream.borrow_mut(), std::iter::once(format!("other.{}", looks.get())));
                replica.read(|machine, _| look(machine));
            },
        };

        for from in (0..1200).step_by(150) {
            let subjects = all.iter().skip(from).take(150).cloned().collect();
            let expected = Page { total: 1000, limit: 150, subjects };
            assert_eq!(listing.page(from, 150), expected, "from {from}");
            assert_eq!(page(&Semaphore::new(1), &replica, &filter, from, 150), Some(expected));
        }
        assert!(looks.get() > 8 * 1000 / CHUNK_SUBJECTS, "{} looks", looks.get());
    }
}
