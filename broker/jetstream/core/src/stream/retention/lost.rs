//! Removes messages of which no replica has a readable copy.
//!
//! Their subjects and sizes are unknown, so the counters and the subject index are rebuilt from the messages that
//! remain. Those must all be readable: one command removes every lost range.

use levee_protocol::ids::Seq;

use crate::stream::StreamMachine;
use crate::stream::messages::Removals;
use crate::stream::outcome::{Outcome, Reply};
use crate::stream::reads::Reads;
use crate::stream::view::{MessageView, ReadFailed};

impl StreamMachine {
    /// The first and last live sequence of an inclusive range.
    #[must_use]
    pub fn live_within(&self, (first, last): (Seq, Seq)) -> Option<(Seq, Seq)> {
        let first = self.messages.next_live(first.0).filter(|first| *first <= last.0)?;
        Some((Seq(first), Seq(self.messages.deleted.previous_outside(last.0.min(self.messages.last)))))
    }

    /// Applies also to a stream that is sealed, frozen or denies deletes, because the messages are gone anyway.
    pub(in crate::stream) fn skip_lost(
        &mut self,
        ranges: &[(Seq, Seq)],
        view: &dyn MessageView,
    ) -> Result<Outcome, ReadFailed> {
        let mut live: Vec<(Seq, Seq)> = ranges.iter().filter_map(|range| self.live_within(*range)).collect();
        live.sort_unstable();
        let (messages, mut removals) = (&mut self.messages, Removals::default());
        for (first, last) in &live {
            let runs: Vec<(u64, u64)> = messages.deleted.runs_outside(first.0, last.0).collect();
            for (first, last) in runs {
                messages.deleted.insert_run(first, last);
                removals.push(first, last);
            }
        }
        let count = removals.count;
        if count > 0 {
            let unreadable: Vec<u64> = live.iter().map(|(first, _)| first.0).collect();
            messages.advance_to(messages.first);
            messages.rebuild_index_around(&unreadable, messages.count - count, &Reads::stored_only(view))?;
        }
        Ok(Outcome::removed(removals, Reply::Purged(count)))
    }
}

#[cfg(test)]
mod tests {
    use std::ops::ControlFlow;

    use levee_protocol::api::StreamConfig;
    use levee_protocol::command::StreamCommand;
    use levee_protocol::record::{BlockBuilder, Record, RecordRef};
    use levee_protocol::subject::Filter;
    use levee_protocol::time::Timestamp;
    use proptest::prelude::*;

    use super::*;
    use crate::stream::EntryId;
    use crate::testing::Bench;

    const NOW: Timestamp = Timestamp(1);
    const SUBJECTS: [&str; 3] = ["s.a", "s.b", "s.c"];

    /// Fails on reaching a message in one of the ranges.
    struct Lossy<'a>(&'a dyn MessageView, &'a [(Seq, Seq)]);

    impl Lossy<'_> {
        fn check(&self, seq: Seq) -> Result<(), ReadFailed> {
            let range = self.1.iter().find(|(first, last)| (*first..=*last).contains(&seq));
            range.map_or(Ok(()), |(first, last)| Err(ReadFailed::Lost(*first, *last)))
        }
    }

    impl MessageView for Lossy<'_> {
        fn record(&self, seq: Seq) -> Result<Option<Record>, ReadFailed> {
            self.check(seq).and_then(|()| self.0.record(seq))
        }

        fn scan(
            &self,
            from: Seq,
            visit: &mut dyn FnMut(Seq, RecordRef<'_>) -> ControlFlow<()>,
        ) -> Result<(), ReadFailed> {
            let mut checked = Ok(());
            self.0.scan(from, &mut |seq, record| {
                checked = self.check(seq);
                if checked.is_ok() { visit(seq, record) } else { ControlFlow::Break(()) }
            })?;
            checked
        }
    }

    fn filled(max_msgs_per_subject: i64, deleted: &[u64]) -> Bench {
        let mut bench = Bench::default();
        let config =
            StreamConfig { subjects: vec!["s.>".into()], max_msgs_per_subject, ..StreamConfig::default() };
        bench.apply(&StreamCommand::Configure {
            now: NOW,
            created: NOW,
            revision: 1,
            config: Box::new(config),
        });
        for number in 0..20 {
            let mut block = BlockBuilder::default();
            block.push(SUBJECTS[number % 7 % 3].as_bytes(), b"", &vec![0; number]);
            bench.apply(&StreamCommand::Publish(block.finish(Timestamp(1 + number as i64))));
        }
        for seq in deleted {
            bench.apply(&StreamCommand::DeleteMessage { now: NOW, seq: Seq(*seq) });
        }
        bench
    }

    proptest! {
        #[test]
        fn skipping_unreadable_messages_leaves_the_state_that_deleting_them_would(
            limit in prop::sample::select(vec![-1, 2, 5]),
            deleted in prop::collection::vec(1_u64..21, 0..6),
            ranges in prop::collection::vec((0_u64..24, 0_u64..24), 0..4),
        ) {
            let ranges: Vec<_> = ranges.into_iter().map(|(first, last)| (Seq(first), Seq(last))).collect();
            let lost = ranges.iter().flat_map(|(first, last)| first.0..=last.0);
            let expected = filled(limit, &deleted.iter().copied().chain(lost).collect::<Vec<_>>()).machine;
            let mut bench = filled(limit, &deleted);
            let before = bench.machine.state().messages;
            let live: Vec<_> = ranges.iter().filter_map(|range| bench.machine.live_within(*range)).collect();

            let skip = StreamCommand::SkipLost { now: NOW, ranges };
            let outcome = bench.machine.apply_entry(EntryId::in_first_term(100), &skip, &Lossy(&bench.view, &live)).unwrap();

            prop_assert_eq!(outcome.reply, Reply::Purged(before - expected.state().messages));
            bench.checkpoint();
            for machine in [&bench.machine, &bench.loaded()] {
                prop_assert_eq!(machine.state(), expected.state());
                for filter in SUBJECTS.map(|subject| Filter::parse(subject).unwrap()) {
                    prop_assert_eq!(machine.last_for(&filter), expected.last_for(&filter));
                }
            }
        }
    }
}
