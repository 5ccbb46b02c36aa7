//! Decides which spans a replica should have, and builds them.

use std::ops::ControlFlow;

use levee_protocol::ids::Seq;

use super::{SHORT_PER_LONG, SHORT_SPAN, SubjectSpan, SubjectSpans, subject_hash};
use crate::old_rules::Rules;
use crate::stream::{MessageView, ReadFailed, StreamMachine};
use crate::threshold::Threshold;

/// A range with fewer live messages gets no span.
const LIVE_MIN: Threshold<u64> = Threshold::new("spans.live", 64, 1);
/// A span is built again once it lists this many times the live messages, which bounds its size by theirs.
const LISTED_PER_LIVE_MAX: u64 = 4;
/// The most spans that a plan has built.
const DRAFTS_MAX: usize = 16;
/// The most outlines that a draft reads in one step.
const OUTLINES_PER_STEP: Threshold<usize> = Threshold::new("spans.step", 4096, 2);

/// The next changes to a replica's spans.
#[derive(Debug, Default)]
pub struct SpanPlan {
    /// The spans to delete.
    pub obsolete: Vec<SubjectSpan>,
    /// The spans to build, oldest first. Each replaces the stored ones in its range.
    pub drafts: Vec<SpanDraft>,
}

impl StreamMachine {
    /// A value that changes when [`plan_spans`](Self::plan_spans) may have something new. `None` while it cannot have.
    #[must_use]
    pub fn span_revision(&self) -> Option<(u64, u64, bool)> {
        let (last, count) = (self.messages.last, self.messages.count);
        let may_have_spans = self.level.has_subject_spans() && last >= SHORT_SPAN.get() - 1;
        may_have_spans.then(|| (last / SHORT_SPAN.get(), (last - count) / LIVE_MIN.get(), self.needs_spans()))
    }

    /// Compares the stored spans with those that the messages call for.
    #[must_use]
    pub fn plan_spans(&self, spans: &dyn SubjectSpans) -> SpanPlan {
        let messages = &self.messages;
        let is_needed = self.level.has_subject_spans() && self.needs_spans();
        let is_outdated =
            |span: SubjectSpan, live: u64| u64::from(span.messages) > LISTED_PER_LIVE_MAX * live;
        let stored = std::iter::successors(spans.span_from(0), |span| spans.span_from(span.last + 1));
        let obsolete = stored.filter(|span| {
            let live = messages.live_within(span.first, span.last);
            live < LIVE_MIN.get() || (!is_needed && is_outdated(*span, live))
        });
        let obsolete = obsolete.collect();
        let mut drafts = Vec::new();
        let mut next = messages.next_live(0).filter(|_| is_needed);
        while let Some(seq) = next.filter(|_| drafts.len() < DRAFTS_MAX) {
            let mut ranges = [SHORT_PER_LONG.get() * SHORT_SPAN.get(), SHORT_SPAN.get()]
                .into_iter()
                .map(|len| (seq - seq % len, seq | (len - 1)));
            let Some((first, last)) = ranges.find(|(_, last)| *last <= messages.last) else { break };
            let live = messages.live_within(first, last);
            let stored = spans.span_from(first).filter(|span| (span.first, span.last) == (first, last));
            if live >= LIVE_MIN.get() && stored.is_none_or(|span| is_outdated(span, live)) {
                drafts.push(SpanDraft { first, last, next: seq, messages: Vec::new() });
            }
            next = messages.next_live(last + 1);
        }
        SpanPlan { obsolete, drafts }
    }

    /// Whether a search by subject may have to read messages that it does not return.
    fn needs_spans(&self) -> bool {
        let (messages, subjects) = (&self.messages, self.messages.subjects.len() as u64);
        !messages.keep_history && 1 < subjects && subjects < messages.count
    }
}

/// A span that is being built. Only [`finish`](Self::finish) needs the state machine, so the stream applies entries meanwhile.
#[derive(Debug)]
pub struct SpanDraft {
    first: u64,
    last: u64,
    /// The first sequence that was not read yet.
    next: u64,
    /// The hash of the subject and the sequence of each message, possibly including removed ones.
    messages: Vec<(u128, u64)>,
}

impl SpanDraft {
    /// Whether a long span will soon replace this one, if the stream keeps growing.
    #[must_use]
    pub fn is_short(&self) -> bool {
        self.last - self.first < SHORT_SPAN.get()
    }

    /// Reads the next messages, from the spans that this one replaces if there are any. Returns whether all are read.
    pub fn advance(&mut self, view: &dyn MessageView) -> Result<bool, ReadFailed> {
        let until = self.messages.len() + OUTLINES_PER_STEP.get();
        while self.next <= self.last && self.messages.len() < until {
            let spans = view.subject_spans();
            let span =
                spans.and_then(|spans| spans.span_from(self.next)).filter(|span| span.last <= self.last);
            match spans.zip(span) {
                Some((_, span)) if span.first > self.next => self.read(span.first - 1, until, view)?,
                Some((spans, span)) if self.copy(span, spans).is_some() => self.next = span.last + 1,
                _ => self.read(span.map_or(self.last, |span| span.last), until, view)?,
            }
        }
        let is_complete = self.next > self.last;
        if is_complete {
            self.messages.sort_unstable();
        }
        Ok(is_complete)
    }

    /// The span and its parts, once all messages are read. `None` if a live message of the range was not among them.
    #[must_use]
    pub fn finish(self, machine: &StreamMachine) -> Option<(SubjectSpan, Vec<Vec<u8>>)> {
        let Self { first, last, mut messages, .. } = self;
        messages.retain(|(_, seq)| machine.messages.is_live(*seq));
        let span = SubjectSpan { first, last, messages: u32::try_from(messages.len()).ok()? };
        let is_whole = machine.messages.live_within(first, last) == u64::from(span.messages);
        (is_whole && last <= machine.messages.last).then(|| (span, span.encode(&messages)))
    }

    /// Reads outlines up to the sequence `last`, or until the draft has `until` messages.
    fn read(&mut self, last: u64, until: usize, view: &dyn MessageView) -> Result<(), ReadFailed> {
        let mut next = last + 1;
        view.outlines(Seq(self.next), &mut |seq, record| {
            if seq.0 > last || self.messages.len() >= until {
                next = next.min(seq.0);
                return ControlFlow::Break(());
            }
            self.messages.push((subject_hash(record.subject), seq.0));
            ControlFlow::Continue(())
        })?;
        self.next = next;
        Ok(())
    }

    /// Takes the unread messages that a stored span lists. Changes nothing if the span is unreadable.
    fn copy(&mut self, span: SubjectSpan, spans: &dyn SubjectSpans) -> Option<()> {
        let mut listed = Vec::new();
        for part in 0..span.parts() {
            span.decode(
                &spans.part(span, part)?,
                |_| true,
                |hash, (first, last)| listed.extend((first.max(self.next)..=last).map(|seq| (hash, seq))),
            )?;
        }
        self.messages.append(&mut listed);
        Some(())
    }
}
