//! What matches on a part of a stream that is too long to be read at one time.
//!
//! The subject index knows what is pending, unless a subject has messages on both sides of where a consumer is. Then one
//! side is read, which may be most of the stream, and nothing is applied meanwhile. So whoever leads a consumer asks first
//! whether there is much to read ([`Dispatch::unread`](super::Dispatch::unread)). A survey reads it a portion at a time, and
//! the stream goes on in between.
//!
//! Nothing comes in between messages, they only go. A portion knows how many there were when it was read: as long as they
//! are there, it is not looked at again.
//!
//! A survey always makes progress. Once it is complete, [`Survey::count`] reads only the sequences behind its last portion,
//! which fit into any scan budget. If new messages exceed the budget before the count, the survey continues from there.

use std::ops::ControlFlow;

use levee_protocol::ids::Seq;
use levee_protocol::subject::Filters;

use crate::consumer::settle::Run;
use crate::stream::{MessageView, ReadFailed, StreamMachine};

/// Sequences that are looked at before others have their turn.
const PORTION: u64 = if cfg!(test) { 4 } else { 4096 };

/// How many messages match from a sequence on, as far as they have to be read to know.
#[derive(Debug)]
pub struct Survey {
    filters: Filters,
    /// The sequence to count from. It can move forward without discarding any portion.
    from: Seq,
    /// Whether the messages before `from` are read: of all that match, the others come later.
    is_before: bool,
    /// No message in here matches.
    silence: Option<Run>,
    /// Where the next portion begins.
    next: Seq,
    portions: Vec<Counted>,
}

/// What was read at one time.
#[derive(Debug)]
struct Counted {
    run: Run,
    /// How many messages there were.
    live: u64,
    /// How many of them matched.
    matching: u64,
    /// Which: a bit for each sequence of the run. Empty if none did.
    bits: Vec<u64>,
}

impl Survey {
    /// To be asked how many messages match from a sequence on.
    pub(crate) fn new(filters: Filters, from: Seq, stream: &StreamMachine) -> Self {
        let last = stream.last_seq();
        let (first, newest) = match &*filters {
            // The index knows where the messages of its subject are.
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
            filters,
            from,
            is_before,
            silence: (!is_before && newest < last).then(|| Run { first: newest.next(), last }),
            next: if is_before { first } else { from },
            portions: Vec::new(),
        }
    }

    /// Adapts the survey to a count from `from` on. A consumer's position can advance during its survey, and starting over
    /// each time might never finish. `None` if it cannot answer that count, or if `from` has skipped more than half of the
    /// remaining stream, where a new survey is shorter.
    pub(crate) fn moved_to(self, filters: &Filters, from: Seq, stream: &StreamMachine) -> Option<Self> {
        let skipped = from.0.checked_sub(self.from.0)?;
        let is_useful = self.filters == *filters && skipped <= stream.last_seq().0.saturating_sub(from.0);
        is_useful.then_some(Self { from, ..self })
    }

    /// Reads the next portion; the stream may have changed since the last one. Says whether that was all.
    pub fn look(&mut self, stream: &StreamMachine, view: &dyn MessageView) -> Result<bool, ReadFailed> {
        if !self.is_before && self.next < self.from {
            // The position has passed everything that was read.
            self.portions.clear();
            self.next = self.from;
            self.silence = self.silence.filter(|silence| silence.first >= self.from);
        }
        let (next, end) = (self.next, self.end(stream));
        if next > end {
            return Ok(true);
        }
        let portion = match self.silence.take_if(|silence| silence.first == next) {
            Some(run) => Counted { run, live: live(run, stream), matching: 0, bits: Vec::new() },
            None => {
                let before_silence = self.silence.map_or(end, |silence| silence.first.previous());
                self.read(Run { first: next, last: end.min(before_silence) }, stream, view)?
            }
        };
        self.next = portion.run.last.next();
        self.portions.push(portion);
        // The remainder is read by `count`, which also reads the first outline behind it.
        Ok(self.silence.is_none() && end.next().0 < self.next.0 + portion_len(view))
    }

    /// How many messages match from its sequence on, when it is complete. What came since is read.
    pub(crate) fn count(&self, stream: &StreamMachine, view: &dyn MessageView) -> Result<u64, ReadFailed> {
        let first = if self.is_before { self.next } else { self.next.max(self.from) };
        let rest = stream.count_read(&self.filters, (first, self.end(stream)), view)?;
        if self.is_before {
            let before = matching(&self.portions, stream) + rest;
            return Ok(stream.count_all_matching(&self.filters).saturating_sub(before));
        }
        let passed = self.portions.partition_point(|portion| portion.run.last < self.from);
        let portions = &self.portions[passed..];
        let before = portions.first().map_or(0, |portion| portion.recount(self.from.previous(), stream));
        Ok(matching(portions, stream) - before + rest)
    }

    /// The last sequence that has to be read.
    fn end(&self, stream: &StreamMachine) -> Seq {
        if self.is_before { self.from.previous().min(stream.last_seq()) } else { stream.last_seq() }
    }

    /// Reads a portion of a run. It ends before the next message, however many sequences are missing there.
    fn read(
        &self,
        mut run: Run,
        stream: &StreamMachine,
        view: &dyn MessageView,
    ) -> Result<Counted, ReadFailed> {
        let (mut live, mut matching, mut bits): (u64, u64, Vec<u64>) = (0, 0, Vec::new());
        let len = portion_len(view);
        view.outlines(run.first, &mut |seq, record| {
            if seq > run.last || seq.0 - run.first.0 >= len {
                run.last = run.last.min(seq.previous());
                return ControlFlow::Break(());
            }
            if stream.is_live(seq) {
                live += 1;
                if self.filters.matches(record.subject) {
                    let (word, bit) = place(run, seq);
                    bits.resize(WORDS, 0);
                    bits[word] |= bit;
                    matching += 1;
                }
            }
            ControlFlow::Continue(())
        })?;
        Ok(Counted { run, live, matching, bits })
    }
}

impl Counted {
    /// Counts the matching messages up to `last` that are still live.
    fn recount(&self, last: Seq, stream: &StreamMachine) -> u64 {
        let seqs = (self.run.first.0..=last.0).take(PORTION as usize).map(Seq);
        let matched = seqs.filter(|seq| {
            let (word, bit) = place(self.run, *seq);
            self.bits.get(word).is_some_and(|bits| bits & bit != 0)
        });
        matched.filter(|seq| stream.is_live(*seq)).count() as u64
    }
}

/// How many of the messages that matched are there still. Looks only at portions that lost something.
fn matching(portions: &[Counted], stream: &StreamMachine) -> u64 {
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

/// How many messages of a run are there.
pub(super) fn live(run: Run, stream: &StreamMachine) -> u64 {
    stream.messages_from(run.first) - stream.messages_from(run.last.next())
}

/// Sequences per portion.
fn portion_len(view: &dyn MessageView) -> u64 {
    PORTION.min(view.scan_budget())
}

const WORDS: usize = PORTION.div_ceil(64) as usize;

fn place(run: Run, seq: Seq) -> (usize, u64) {
    let at = seq.0 - run.first.0;
    ((at / 64) as usize, 1 << (at % 64))
}
