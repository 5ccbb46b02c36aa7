//! Finds the messages of some subjects in a range: from its spans where it has them, and otherwise by reading.

use std::ops::ControlFlow;

use levee_protocol::ids::Seq;
use levee_protocol::record::summary::RecordSummary;

use super::{PARTS_MAX, SubjectSpan, SubjectSpans, subject_hash};
use crate::stream::messages::Messages;
use crate::stream::reads::Reads;
use crate::stream::{MessageView, ReadFailed};

/// For more subjects than this, the spans are no cheaper than the messages.
const SOUGHT_MAX: usize = 64 << 10;
/// Reading a part costs about as much as reading this many outlines.
const PART_COST: u64 = 96;
/// Decoding this many runs costs about as much as reading one outline.
const RUNS_PER_OUTLINE: u64 = 8;
/// Scanning past this many messages is cheaper than starting another scan.
const SCANNED_GAP_MAX: u64 = 512;
/// A search for a message that is usually near first scans this many sequences for each subject, up to the maximum.
const NEAR_PER_SUBJECT: u64 = 256;
const NEAR_MAX: u64 = 4096;

/// The subjects of a search. The default stands for any subject, and has every message read.
#[derive(Debug, Default)]
pub(crate) struct Sought {
    /// Their hashes in spans, ascending.
    hashes: Vec<u128>,
    /// Their hashes in Bloom filters.
    bloom_hashes: Vec<u64>,
    /// Messages before this sequence are read even if a span lists them.
    spans_from: u64,
}

impl Sought {
    /// For a search from `from` on that ends at its first match, which is often so near that a span is not worth reading.
    pub(crate) fn near(self, from: u64) -> Self {
        Self { spans_from: from + (self.hashes.len() as u64 * NEAR_PER_SUBJECT).min(NEAR_MAX), ..self }
    }

    /// The first span that may be used within an inclusive range, and the sequence from which on.
    fn next_span<'a>(
        &self,
        (first, last): (u64, u64),
        view: &'a dyn MessageView,
    ) -> Option<(&'a dyn SubjectSpans, SubjectSpan, u64)> {
        let first = first.max(self.spans_from);
        let spans = view.subject_spans().filter(|_| !self.hashes.is_empty() && first <= last)?;
        let span = spans.span_from(first).filter(|span| span.first <= last)?;
        Some((spans, span, first.max(span.first)))
    }

    /// The runs that a span lists for the subjects, in no order.
    fn runs_in(&self, span: SubjectSpan, spans: &dyn SubjectSpans) -> Option<Vec<(u64, u64)>> {
        let mut runs = Vec::new();
        for hashes in self.hashes.chunk_by(|one, next| span.part_of(*one) == span.part_of(*next)) {
            let part = spans.part(span, span.part_of(hashes[0]))?;
            span.decode(&part, |hash| hashes.binary_search(&hash).is_ok(), |_, run| runs.push(run))?;
        }
        Some(runs)
    }

    fn cost_of(&self, span: SubjectSpan) -> u64 {
        self.hashes.len().min(PARTS_MAX as usize).min(span.parts().into()) as u64 * PART_COST
    }
}

/// The start of a searched range: either within one span, or outside of all.
pub(crate) struct Stretch {
    first: u64,
    pub(crate) last: u64,
    /// The live messages of the subjects, as ascending inclusive runs. `None` if only reading can find them.
    pub(crate) matches: Option<Vec<(u64, u64)>>,
    /// What finding `matches` has cost, in outlines.
    pub(crate) cost: u64,
}

impl Stretch {
    /// The inclusive ranges whose scans meet all live messages of the subjects.
    pub(crate) fn ranges_to_read(&self) -> Vec<(u64, u64)> {
        let Some(matches) = &self.matches else { return vec![(self.first, self.last)] };
        let near = matches.chunk_by(|one, next| next.0 - one.1 <= SCANNED_GAP_MAX);
        near.map(|runs| (runs[0].0, runs[runs.len() - 1].1)).collect()
    }
}

impl Messages {
    /// Prepares a search for these subjects.
    pub(crate) fn sought<'a>(&self, subjects: impl ExactSizeIterator<Item = &'a [u8]> + Clone) -> Sought {
        if subjects.len() > SOUGHT_MAX {
            return Sought::default();
        }
        let mut hashes: Vec<u128> = subjects.clone().map(subject_hash).collect();
        hashes.sort_unstable();
        Sought { hashes, bloom_hashes: self.bloom_filters.hashes(subjects), spans_from: 0 }
    }

    /// The first stretch of an inclusive range.
    pub(crate) fn stretch(
        &self,
        sought: &Sought,
        (first, last): (u64, u64),
        view: &dyn MessageView,
    ) -> Stretch {
        let unlisted = |last| Stretch { first, last, matches: None, cost: 0 };
        let Some((spans, span, from)) = sought.next_span((first, last), view) else { return unlisted(last) };
        if from > first {
            return unlisted(from - 1);
        }
        let last = last.min(span.last);
        let Some(mut runs) = sought.runs_in(span, spans) else { return unlisted(last) };
        let cost = sought.cost_of(span) + runs.len() as u64 / RUNS_PER_OUTLINE;
        let live_from = first.max(self.first);
        runs.retain_mut(|run| {
            *run = (run.0.max(live_from), run.1.min(last));
            run.0 <= run.1
        });
        if self.live_within(span.first, span.last) != u64::from(span.messages) {
            let (single, long): (Vec<_>, Vec<_>) = runs.into_iter().partition(|run| run.0 == run.1);
            runs = single;
            runs.retain(|run| self.is_live(run.0));
            runs.extend(long.into_iter().flat_map(|(first, last)| self.deleted.runs_outside(first, last)));
        }
        runs.sort_unstable();
        Stretch { first, last, matches: Some(runs), cost }
    }

    /// Where the next stretch of a range that ends at `last` starts, if there is one. Charges this one to the scan budget.
    pub(crate) fn after_stretch(
        &self,
        stretch: &Stretch,
        last: u64,
        view: &dyn MessageView,
    ) -> Result<Option<u64>, ReadFailed> {
        let next = (stretch.last < last).then(|| self.next_live(stretch.last + 1)).flatten();
        let Some(next) = next.filter(|next| *next <= last) else { return Ok(None) };
        view.spend_scan_budget(stretch.cost, Seq(next))?;
        Ok(Some(next))
    }

    /// Visits messages of an inclusive range until the visitor breaks: all live ones of the subjects, and possibly others and
    /// removed ones.
    pub(crate) fn scan_for_subjects(
        &self,
        sought: &Sought,
        (first, last): (u64, u64),
        reads: &Reads<'_>,
        visit: &mut dyn FnMut(u64, RecordSummary<'_>) -> ControlFlow<()>,
    ) -> Result<(), ReadFailed> {
        let mut next = Some(first);
        while let Some(from) = next {
            let stretch = self.stretch(sought, (from, last), reads.view());
            let bloom_hashes = if stretch.matches.is_none() { &sought.bloom_hashes[..] } else { &[] };
            for range in stretch.ranges_to_read() {
                let mut flow = ControlFlow::Continue(());
                self.scan_with_bloom_filters(bloom_hashes, range, reads, &mut |seq, record| {
                    flow = visit(seq, record);
                    flow
                })?;
                if flow.is_break() {
                    return Ok(());
                }
            }
            next = self.after_stretch(&stretch, last, reads.view())?;
        }
        Ok(())
    }

    /// Counts the live messages of the subjects in an inclusive range. `is_sought` recognizes those that have to be read.
    pub(crate) fn count_subjects(
        &self,
        sought: &Sought,
        is_sought: impl Fn(&[u8]) -> bool,
        (first, last): (u64, u64),
        view: &dyn MessageView,
    ) -> Result<u64, ReadFailed> {
        let (mut count, mut next) = (0, Some(first));
        while let Some(from) = next {
            let stretch = self.stretch(sought, (from, last), view);
            match &stretch.matches {
                Some(runs) => count += runs.iter().map(|(first, last)| last - first + 1).sum::<u64>(),
                None => Reads::stored_only(view).scan(from, &mut |seq, record| {
                    if seq > stretch.last {
                        return ControlFlow::Break(());
                    }
                    count += u64::from(is_sought(record.subject) && self.is_live(seq));
                    ControlFlow::Continue(())
                })?,
            }
            next = self.after_stretch(&stretch, last, view)?;
        }
        Ok(count)
    }

    /// Estimates the cost of [`count_subjects`](Self::count_subjects) in outlines. Stops at some value above `cost_max`.
    pub(crate) fn counting_cost(
        &self,
        sought: &Sought,
        (mut first, last): (u64, u64),
        cost_max: u64,
        view: &dyn MessageView,
    ) -> u64 {
        let mut cost = 0;
        while let Some((_, span, from)) = sought.next_span((first, last), view) {
            cost += self.live_within(first, from.saturating_sub(1)) + sought.cost_of(span);
            if cost > cost_max {
                return cost;
            }
            first = span.last + 1;
        }
        cost + self.count_from(first).saturating_sub(self.count_from(last + 1))
    }
}
