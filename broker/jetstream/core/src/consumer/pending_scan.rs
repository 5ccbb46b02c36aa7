//! Incrementally counts the matching messages in a range that is too long to scan at once.
//!
//! The subject index gives the pending count, unless a subject has messages on both sides of the consumer's
//! position. Then one side must be read, which may be most of the stream and blocks applying entries. So the
//! driver first checks whether the scan is long ([`Dispatch::required_scan`](super::Dispatch::required_scan)). A [`PendingScan`]
//! reads the range in portions, and the stream applies entries in between. A subject span is one portion.
//!
//! Messages are only removed from a scanned range, never inserted. Each portion records its number of
//! messages, and is only recounted if that number changes.
//!
//! A scan always makes progress. Once it is complete, [`PendingScan::count`] reads only the sequences after its
//! last portion, which fit into any scan budget. If new messages exceed the budget before the count, the scan
//! continues from there.

use std::ops::ControlFlow;

use levee_protocol::ids::Seq;
use levee_protocol::subject::Filters;

use crate::consumer::settle::Run;
use crate::stream::{MessageView, ReadFailed, Sought, StreamMachine, Stretch};
use crate::threshold::Threshold;

/// Number of sequences scanned before yielding.
const PORTION: Threshold<u64> = Threshold::new("count.portion", if cfg!(test) { 4 } else { 4096 }, 2);

/// An incremental scan that counts the matching messages starting at a sequence.
#[derive(Debug)]
pub struct PendingScan {
    filters: Filters,
    /// The matching subjects of the messages up to `sought_to`. Later messages may have others.
    sought: Sought,
    sought_to: Seq,
    /// The sequence to count from. It can move forward without discarding any portion.
    from: Seq,
    /// Whether the messages before `from` are scanned, and their count subtracted from the total.
    is_before: bool,
    /// A range known to contain no matching message.
    unmatched: Option<Run>,
    /// The start of the next portion.
    next: Seq,
    portions: Vec<ScannedPortion>,
    /// The start of the next portion, if a read has failed within it.
    unfinished: Option<ScannedPortion>,
}

/// The result of scanning one portion.
#[derive(Debug)]
struct ScannedPortion {
    run: Run,
    /// The number of messages at scan time.
    live: u64,
    /// The number of matching messages at scan time.
    matching: u64,
    /// A bitmap of the matching sequences in `run`. Empty if none matched.
    bits: Vec<u64>,
}

impl PendingScan {
    /// Creates a scan that counts the matching messages starting at `from`.
    pub(crate) fn new(filters: Filters, from: Seq, stream: &StreamMachine) -> Self {
        let last = stream.last_seq();
        let (first, newest) = match &*filters {
            // The subject index gives the sequence range of a literal subject.
            [filter] if filter.is_literal() => {
                stream.span_of(&filters, Seq::NONE, usize::MAX).unwrap_or((from, last))
            }
            _ => (stream.first_seq(), last),
        };
        let newest = newest.max(from.previous());
        // The side with fewer messages is read.
        let is_before = first < from
            && live(Run { first, last: from.previous() }, stream)
                < live(Run { first: from, last: newest }, stream);
        Self {
            sought: stream.sought_by(&filters),
            sought_to: last,
            filters,
            from,
            is_before,
            unmatched: (!is_before && newest < last).then(|| Run { first: newest.next(), last }),
            next: if is_before { first } else { from },
            portions: Vec::new(),
            unfinished: None,
        }
    }

    /// Adapts the scan to count from `from`. A consumer's position can advance during its scan, and
    /// restarting each time might never finish. Returns `None` if the scan cannot provide that count, or if
    /// `from` has skipped more than half of the remaining stream, so that a new scan is shorter.
    pub(crate) fn moved_to(self, filters: &Filters, from: Seq, stream: &StreamMachine) -> Option<Self> {
        let skipped = from.0.checked_sub(self.from.0)?;
        let is_useful = self.filters == *filters && skipped <= stream.last_seq().0.saturating_sub(from.0);
        is_useful.then_some(Self { from, ..self })
    }

    /// Reads the next portion; the stream may have changed since the last one. Returns whether the scan is
    /// complete.
    pub fn advance(&mut self, stream: &StreamMachine, view: &dyn MessageView) -> Result<bool, ReadFailed> {
        if !self.is_before && self.next < self.from {
            // The position has passed everything that was read.
            self.portions.clear();
            self.next = self.from;
            self.unmatched = self.unmatched.filter(|silence| silence.first >= self.from);
        }
        let (next, end) = (self.next, self.end(stream));
        if next > end {
            return Ok(true);
        }
        let portion = match self.unmatched.take_if(|silence| silence.first == next) {
            Some(run) => ScannedPortion { run, live: live(run, stream), matching: 0, bits: Vec::new() },
            None => {
                let before_silence = self.unmatched.map_or(end, |silence| silence.first.previous());
                self.read(Run { first: next, last: end.min(before_silence) }, stream, view)?
            }
        };
        self.next = portion.run.last.next();
        self.portions.push(portion);
        // `count` reads the remainder, and also the first outline after it.
        Ok(self.unmatched.is_none() && end.next().0 < self.next.0 + portion_len(view))
    }

    /// Returns the count of a complete scan, after reading the messages appended since.
    pub(crate) fn count(&self, stream: &StreamMachine, view: &dyn MessageView) -> Result<u64, ReadFailed> {
        let first = if self.is_before { self.next } else { self.next.max(self.from) };
        let rest = stream.count_read(&self.filters, (first, self.end(stream)), view)?;
        if self.is_before {
            let before = matching(&self.portions, stream) + rest;
            return Ok(stream.count_all_matching(&self.filters, view)?.saturating_sub(before));
        }
        let passed = self.portions.partition_point(|portion| portion.run.last < self.from);
        let portions = &self.portions[passed..];
        let before = portions.first().map_or(0, |portion| portion.recount(self.from.previous(), stream));
        Ok(matching(portions, stream) - before + rest)
    }

    /// Whether the rest of the scan costs more than reading this many outlines.
    pub(crate) fn costs_more_than(
        &self,
        outlines: u64,
        stream: &StreamMachine,
        view: &dyn MessageView,
    ) -> bool {
        let end = self.unmatched.map_or_else(|| self.end(stream), |silence| silence.first.previous());
        stream.counting_cost(&self.sought, (self.next, end), outlines, view) > outlines
    }

    /// The last sequence that has to be read.
    fn end(&self, stream: &StreamMachine) -> Seq {
        if self.is_before { self.from.previous().min(stream.last_seq()) } else { stream.last_seq() }
    }

    /// Reads one portion of a run. The portion extends to just before the next message, however long the gap.
    fn read(
        &mut self,
        mut run: Run,
        stream: &StreamMachine,
        view: &dyn MessageView,
    ) -> Result<ScannedPortion, ReadFailed> {
        if let Stretch { last, matches: Some(matches), .. } =
            stream.stretch(&self.sought, (run.first, run.last.min(self.sought_to)), view)
        {
            return Ok(ScannedPortion::of_matches(
                Run { first: run.first, last: Seq(last) },
                &matches,
                stream,
            ));
        }
        let begun =
            self.unfinished.take().filter(|begun| begun.run.first == run.first && begun.run.last <= run.last);
        let (mut next, mut live, mut matching, mut bits) = match begun {
            Some(begun) => (begun.run.last.next(), begun.live, begun.matching, begun.bits),
            None => (run.first, 0, 0, Vec::new()),
        };
        let len = portion_len(view);
        let scanned = view.outlines(next, &mut |seq, record| {
            if seq > run.last || seq.0 - run.first.0 >= len {
                run.last = run.last.min(seq.previous());
                return ControlFlow::Break(());
            }
            next = seq.next();
            if stream.stored().contains(seq) {
                live += 1;
                if self.filters.matches(record.subject) {
                    let (word, bit) = bit_position(run, seq);
                    bits.resize(len.div_ceil(64) as usize, 0);
                    bits[word] |= bit;
                    matching += 1;
                }
            }
            ControlFlow::Continue(())
        });
        if let Err(error) = scanned {
            if next > run.first {
                run.last = next.previous();
                self.unfinished = Some(ScannedPortion { run, live, matching, bits });
            }
            return Err(error);
        }
        Ok(ScannedPortion { run, live, matching, bits })
    }
}

impl ScannedPortion {
    /// A portion whose live matches are known, as inclusive runs.
    fn of_matches(run: Run, matches: &[(u64, u64)], stream: &StreamMachine) -> Self {
        let words = matches.last().map_or(0, |(_, last)| bit_position(run, Seq(*last)).0 + 1);
        let (mut matching, mut bits) = (0, vec![0; words]);
        for seq in matches.iter().flat_map(|(first, last)| *first..=*last) {
            let (word, bit) = bit_position(run, Seq(seq));
            bits[word] |= bit;
            matching += 1;
        }
        Self { run, live: live(run, stream), matching, bits }
    }

    /// Counts the matching messages up to `last` that are still live.
    fn recount(&self, last: Seq, stream: &StreamMachine) -> u64 {
        let seqs = (self.run.first.0..=last.0).take(64 * self.bits.len()).map(Seq);
        let matched = seqs.filter(|seq| {
            let (word, bit) = bit_position(self.run, *seq);
            self.bits.get(word).is_some_and(|bits| bits & bit != 0)
        });
        matched.filter(|seq| stream.stored().contains(*seq)).count() as u64
    }
}

/// Counts the matching messages that still exist. Only portions that lost messages are recounted.
fn matching(portions: &[ScannedPortion], stream: &StreamMachine) -> u64 {
    let (Some(first), Some(last)) = (portions.first(), portions.last()) else { return 0 };
    let run = Run { first: first.run.first, last: last.run.last };
    if live(run, stream) == portions.iter().map(|portion| portion.live).sum::<u64>() {
        return portions.iter().map(|portion| portion.matching).sum();
    }
    if let [portion] = portions {
        return if portion.matching == 0 { 0 } else { portion.recount(run.last, stream) };
    }
    let (one, other) = portions.split_at(portions.len() / 2);
    matching(one, stream) + matching(other, stream)
}

/// The number of live messages in a run.
pub(super) fn live(run: Run, stream: &StreamMachine) -> u64 {
    stream.messages_from(run.first) - stream.messages_from(run.last.next())
}

/// Sequences per portion.
fn portion_len(view: &dyn MessageView) -> u64 {
    PORTION.get().min(view.scan_budget())
}

fn bit_position(run: Run, seq: Seq) -> (usize, u64) {
    let at = seq.0 - run.first.0;
    ((at / 64) as usize, 1 << (at % 64))
}
