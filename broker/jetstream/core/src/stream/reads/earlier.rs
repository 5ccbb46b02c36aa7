//! The newest message of each subject as of an earlier sequence.
//!
//! The subject index has the answer for subjects without later messages and for those with a tracked history.
//! All others share one backward search in chunks, because their messages are usually near and the caller can
//! release the stream between chunks.

use std::ops::ControlFlow;

use foldhash::HashMap;
use levee_protocol::ids::Seq;
use levee_protocol::subject::Filter;

use super::Reads;
use crate::stream::index::subjects::SubjectEntry;
use crate::stream::{MessageView, ReadFailed, StreamMachine};
use crate::threshold::Threshold;

/// The size of the first chunk, in sequences. Each further chunk is twice as large.
const CHUNK_MIN: Threshold<u64> = Threshold::new("earlier.chunk", if cfg!(test) { 4 } else { 1024 }, 2);
const CHUNK_MAX: u64 = if cfg!(test) { 64 } else { 16 * 1024 };

/// A search for the newest messages of subjects as of an earlier sequence.
#[derive(Debug)]
pub struct LastUpTo {
    found: Vec<Seq>,
    /// Unresolved subjects, each with its newest sequence in the current chunk, or 0.
    wanted: HashMap<Box<[u8]>, u64>,
    /// No unresolved subject has a message below this.
    first: u64,
    /// Everything above this has been scanned.
    last: u64,
    chunk_len: u64,
}

impl StreamMachine {
    /// Starts a search for the newest message at or below `up_to` of each subject that matches one of
    /// `filters`. `None` if more than `subjects_max` subjects may have one.
    #[must_use]
    pub(crate) fn last_up_to(&self, filters: &[Filter], up_to: Seq, subjects_max: usize) -> Option<LastUpTo> {
        let mut matching = self.messages.subjects.matching(filters);
        let purged_through = |entry: &SubjectEntry| self.messages.purged_through(entry.subject());
        matching.retain(|entry| entry.first <= up_to.0 && purged_through(entry) < entry.last.min(up_to.0));
        (matching.len() <= subjects_max).then(|| self.search_up_to(matching, up_to))
    }

    /// Like [`Self::last_up_to`], but may fail to have a tally built.
    pub fn try_last_up_to(
        &self,
        filters: &[Filter],
        up_to: Seq,
        subjects_max: usize,
        view: &dyn MessageView,
    ) -> Result<Option<LastUpTo>, ReadFailed> {
        if self.messages.has_purges() {
            self.await_tally(filters, None, view)?;
            return Ok(self.last_up_to(filters, up_to, subjects_max));
        }
        let beyond_max = self.wide_tally(filters, None, |tally| tally.lasts.iter().nth(subjects_max));
        if beyond_max.flatten().is_some_and(|seq| seq <= up_to) {
            return Ok(None);
        }
        let split = Some(up_to.next());
        self.await_tally(filters, split, view)?;
        let tallied = self.wide_tally(filters, split, |tally| {
            let are_few = tally.earlier.len() <= subjects_max;
            are_few.then(|| self.search_up_to(self.messages.subjects.entries_at(&tally.earlier), up_to))
        });
        Ok(tallied.unwrap_or_else(|| self.last_up_to(filters, up_to, subjects_max)))
    }

    fn search_up_to(&self, matching: Vec<&SubjectEntry>, up_to: Seq) -> LastUpTo {
        let mut search = LastUpTo {
            found: Vec::new(),
            wanted: HashMap::default(),
            first: u64::MAX,
            last: up_to.0,
            chunk_len: CHUNK_MIN.get(),
        };
        for entry in matching {
            let lowest = entry.first.max(self.messages.purged_through(entry.subject()) + 1);
            if entry.last <= up_to.0 && self.is_kept(Seq(entry.last)) {
                search.found.push(Seq(entry.last));
            } else if let Some(held) = entry.known_messages() {
                let seqs = held.into_iter().map(|held| Seq(held.seq));
                search.found.extend(
                    seqs.filter(|seq| (lowest..=up_to.0).contains(&seq.0) && self.is_kept(*seq)).max(),
                );
            } else {
                search.first = search.first.min(lowest);
                search.wanted.insert(entry.subject().into(), 0);
            }
        }
        search
    }
}

impl LastUpTo {
    /// Whether the search is complete.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.wanted.is_empty()
    }

    /// Scans the next chunk. The stream may have changed since the previous one.
    pub fn scan_step(&mut self, machine: &StreamMachine, view: &dyn MessageView) -> Result<(), ReadFailed> {
        let messages = &machine.messages;
        let first = self.first.max(messages.first);
        let last = messages.deleted.previous_outside(self.last);
        if last < first {
            self.wanted.clear();
            return Ok(());
        }
        let from = first.max(last.saturating_sub(self.chunk_len - 1));
        Reads::stored_only(view).scan(from, &mut |seq, record| {
            if seq > last {
                return ControlFlow::Break(());
            }
            if let Some(newest) = self.wanted.get_mut(record.subject)
                && machine.is_kept(Seq(seq))
                && !messages.is_purged(seq, record.subject)
            {
                *newest = seq;
            }
            ControlFlow::Continue(())
        })?;
        // The order is arbitrary; results are sorted at the end.
        self.wanted.retain(|_, newest| {
            if *newest > 0 {
                self.found.push(Seq(*newest));
            }
            *newest == 0
        });
        self.last = from - 1;
        self.chunk_len = (self.chunk_len * 2).min(CHUNK_MAX);
        Ok(())
    }

    /// The sequences found, ascending. Some may have been removed since.
    #[must_use]
    pub fn into_found(mut self) -> Vec<Seq> {
        self.found.sort_unstable();
        self.found
    }
}

#[cfg(test)]
mod tests {
    use levee_protocol::api::StreamConfig;
    use levee_protocol::command::StreamCommand;
    use levee_protocol::record::BlockBuilder;
    use levee_protocol::time::Timestamp;

    use super::*;
    use crate::testing::Bench;

    const NOW: Timestamp = Timestamp(1);

    /// A stream with these messages, one of them deleted.
    fn bench(config: StreamConfig, subjects: &[String], gone: Seq) -> Bench {
        let mut bench = Bench::default();
        bench.view.keeps_removed = true;
        let config = Box::new(StreamConfig { subjects: vec!["s.>".into()], ..config });
        bench.apply(&StreamCommand::Configure { now: NOW, created: NOW, revision: 1, config });
        let mut block = BlockBuilder::default();
        subjects.iter().for_each(|subject| block.push(subject.as_bytes(), b"", b"x"));
        bench.apply(&StreamCommand::Publish(block.finish(NOW)));
        bench.apply(&StreamCommand::DeleteMessage { now: NOW, seq: gone });
        bench
    }

    /// The search result and the number of messages read.
    fn look(bench: &Bench, up_to: Seq) -> (Vec<Seq>, u64) {
        bench.view.reads.set(0);
        let mut search = bench.machine.last_up_to(&[Filter::everything()], up_to, 100).unwrap();
        while !search.is_complete() {
            search.scan_step(&bench.machine, &bench.view).unwrap();
        }
        (search.into_found(), bench.view.reads.get())
    }

    fn expected(bench: &Bench, subjects: &[String], up_to: Seq) -> Vec<Seq> {
        let mut newest = std::collections::BTreeMap::new();
        for (seq, subject) in (1..=up_to.0).map(Seq).zip(subjects) {
            if bench.machine.stored().contains(seq) {
                newest.insert(subject, seq);
            }
        }
        let mut seqs: Vec<Seq> = newest.into_values().collect();
        seqs.sort_unstable();
        seqs
    }

    #[test]
    fn earlier_messages_of_many_subjects_are_found_in_one_pass() {
        let often = (0..1000).map(|number| format!("s.{}", number % 10));
        let seldom = || std::iter::once("s.seldom".to_owned());
        let late = std::iter::repeat_n("s.late".to_owned(), 3);
        let subjects: Vec<String> =
            seldom().chain(often).chain(seldom()).chain(seldom()).chain(late).collect();
        let bench = bench(StreamConfig::default(), &subjects, Seq(500));

        for up_to in [0, 1, 2, 7, 11, 499, 500, 501, 1001, 1002, 1003, 1004, 1006].map(Seq) {
            let (found, reads) = look(&bench, up_to);

            assert_eq!(found, expected(&bench, &subjects, up_to), "up to {up_to}");
            assert!(reads <= up_to.0 + up_to.0 / 10 + 10, "{reads} messages were read up to {up_to}");
        }
        let too_many = |up_to| bench.machine.last_up_to(&[Filter::everything()], up_to, 10).is_none();
        assert!(too_many(Seq(11)) && !too_many(Seq(10)), "only subjects that were there count");
    }

    #[test]
    fn nothing_is_read_of_subjects_with_a_short_history() {
        let subjects: Vec<String> = (0..40).map(|number| format!("s.{}", number % 10)).collect();
        let config = StreamConfig { max_msgs_per_subject: 8, ..StreamConfig::default() };
        let bench = bench(config, &subjects, Seq(15));

        let (found, reads) = look(&bench, Seq(17));

        assert_eq!((found, reads), (expected(&bench, &subjects, Seq(17)), 0));
    }
}
