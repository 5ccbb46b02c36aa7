//! A budgeted view of stored messages, for searches that block apply while they run. When the budget is
//! spent, the search yields and later resumes where it stopped.

use std::cell::Cell;
use std::ops::ControlFlow;

use levee_protocol::ids::Seq;
use levee_protocol::record::summary::RecordSummary;
use levee_protocol::record::{Record, RecordRef};

use crate::stream::{MessageView, ReadFailed, SubjectSpans, WantedTally};

/// A view that serves a limited number of outlines in ascending order, and fails when more are read.
pub struct ScanBudget<'a> {
    view: &'a dyn MessageView,
    spent: Cell<u64>,
    /// The number of outlines after which the search must yield.
    max: Cell<u64>,
    /// Everything before this sequence has been scanned.
    next: Cell<Seq>,
    is_exhausted: Cell<bool>,
}

impl dyn MessageView + '_ {
    /// A budgeted view of the same messages. `looked_at` is the budget already spent since the caller last
    /// yielded.
    #[must_use]
    pub fn budgeted(&self, looked_at: u64) -> ScanBudget<'_> {
        ScanBudget {
            view: self,
            spent: Cell::new(looked_at),
            max: Cell::new(self.scan_budget()),
            next: Cell::new(Seq::NONE),
            is_exhausted: Cell::new(false),
        }
    }
}

impl ScanBudget<'_> {
    /// The sequence at which to resume if the budget ran out; otherwise `None`.
    #[must_use]
    pub fn resume_at(&self) -> Option<Seq> {
        self.is_exhausted.get().then(|| self.next.get())
    }

    /// The number of outlines read.
    #[must_use]
    pub fn spent(&self) -> u64 {
        self.spent.get()
    }

    fn check(&self) -> Result<(), ReadFailed> {
        if self.is_exhausted.get() {
            return Err(ReadFailed::Other("scan budget exceeded".into()));
        }
        Ok(())
    }
}

impl MessageView for ScanBudget<'_> {
    fn record(&self, seq: Seq) -> Result<Option<Record>, ReadFailed> {
        self.view.record(seq)
    }

    fn scan(
        &self,
        from: Seq,
        visit: &mut dyn FnMut(Seq, RecordRef<'_>) -> ControlFlow<()>,
    ) -> Result<(), ReadFailed> {
        self.view.scan(from, visit)
    }

    fn first_bounds(&self) -> Option<(Seq, Seq)> {
        self.view.first_bounds()
    }

    fn miss_tally(&self, wanted: WantedTally) -> Result<(), ReadFailed> {
        self.view.miss_tally(wanted)
    }

    fn subject_spans(&self) -> Option<&dyn SubjectSpans> {
        self.view.subject_spans()
    }

    fn outlines(
        &self,
        from: Seq,
        visit: &mut dyn FnMut(Seq, RecordSummary<'_>) -> ControlFlow<()>,
    ) -> Result<(), ReadFailed> {
        self.next.set(from);
        self.view.outlines(from, &mut |seq, record| {
            if self.spent.get() >= self.max.get() {
                self.is_exhausted.set(true);
                return ControlFlow::Break(());
            }
            self.spent.update(|looked_at| looked_at + 1);
            let flow = visit(seq, record);
            if flow.is_continue() {
                self.next.set(seq.next());
            }
            flow
        })?;
        self.check()
    }

    fn spend_scan_budget(&self, outlines: u64, next: Seq) -> Result<(), ReadFailed> {
        self.spent.update(|spent| spent + outlines);
        if self.spent.get() >= self.max.get() {
            self.next.set(next);
            self.is_exhausted.set(true);
        }
        self.check()
    }

    fn raise_scan_budget(&self, messages: u64) {
        self.max.update(|max| max.max(messages));
    }

    fn scan_budget(&self) -> u64 {
        self.view.scan_budget()
    }
}

#[cfg(test)]
mod tests {
    use levee_protocol::api::StreamConfig;
    use levee_protocol::command::StreamCommand;
    use levee_protocol::record::BlockBuilder;
    use levee_protocol::subject::{Filter, Filters};
    use levee_protocol::time::Timestamp;

    use super::*;
    use crate::stream::view::SCAN_BUDGET;
    use crate::testing::Bench;

    #[test]
    fn a_budgeted_search_finds_what_an_unbounded_one_does() {
        let mut bench = Bench::default();
        let now = Timestamp(1);
        let config = Box::new(StreamConfig { subjects: vec!["s.>".into()], ..StreamConfig::default() });
        bench.apply(&StreamCommand::Configure { now, created: now, revision: 1, config });
        let mut block = BlockBuilder::default();
        let others = std::iter::repeat_n("s.other", 3 * SCAN_BUDGET.get() as usize);
        let subjects = ["s.a.1", "s.a.2"].into_iter().chain(others).chain(["s.a.2", "s.a.1"]);
        subjects.for_each(|subject| block.push(subject.as_bytes(), b"", b"x"));
        bench.apply(&StreamCommand::Publish(block.finish(now)));
        let (machine, view): (_, &dyn MessageView) = (&bench.machine, &bench.view);

        let last = 3 * SCAN_BUDGET.get() + 4;
        let cases: [(&[&str], u64); 4] = [
            (&["s.a.1"], last),
            (&["s.a.2"], last - 1),
            (&["s.a.1", "s.a.2"], last - 1),
            (&["s.a.*"], last - 1),
        ];
        for (texts, expected) in cases {
            let filters: Filters = texts.iter().map(|text| Filter::parse(text).unwrap()).collect();
            let (mut from, mut portions) = (Seq(3), 1);
            let found = loop {
                bench.view.reads.set(0);
                let portion = view.budgeted(0);
                let found = machine.visible_with_expired().next_match(&filters, from, &portion);
                assert!(
                    bench.view.reads.get() < SCAN_BUDGET.get() + 10,
                    "{} messages were read",
                    bench.view.reads.get()
                );
                match portion.resume_at() {
                    Some(next) => (from, portions) = (next, portions + 1),
                    None => break found.unwrap(),
                }
            };

            assert_eq!(found.map(|record| record.seq), Some(Seq(expected)), "{texts:?}");
            assert!(portions > 2, "{portions} time slices for {texts:?}");
        }
    }
}
