//! Removes messages by subject, and finds the oldest and newest ones that a subject has left.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use foldhash::HashMap;
use levee_protocol::ids::Seq;
use levee_protocol::subject::Filter;

use super::{Messages, Removals, indexed_bytes};
use crate::stream::index::subjects::IndexedMessage;
use crate::stream::reads::Reads;
use crate::stream::reads::bloom::SPAN;
use crate::stream::subject_spans::Sought;
use crate::stream::view::ReadFailed;
use crate::threshold::Threshold;

/// The most messages of a subject that are collected before they are removed.
const FOUND_MAX: Threshold<u64> = Threshold::new("subject.found", if cfg!(test) { 4 } else { 16 * 1024 }, 2);
/// The most filters whose purge progress is cached.
const PURGED_MAX: usize = 64;
/// The first chunk of a backward search, in sequences. Each further chunk is twice as large.
const BACKWARD_SCAN_MIN: u64 = 8;
const BACKWARD_SCAN_MAX: u64 = 16 * 1024;

impl Messages {
    /// Removes the messages of one subject below `below`: all, or all but its newest.
    pub(crate) fn remove_older(
        &mut self,
        subject: u32,
        below: u64,
        reads: &Reads<'_>,
        removals: &mut Removals,
    ) -> Result<(), ReadFailed> {
        let entry = self.subjects.at(subject);
        if let Some(held) = entry.known_messages() {
            for held in held.into_iter().filter(|held| held.seq < below) {
                self.remove_indexed(subject, held, removals);
            }
            return Ok(());
        }
        let mut from = entry.first.max(self.first);
        let mut left = entry.count - u64::from(entry.last >= below);
        // The message just below `below` is usually the newest to remove. Reading it separately avoids
        // scanning the range between it and the earlier ones.
        let newest = self.oldest_within(subject, (below - 1, below - 1), 1, reads)?;
        left -= newest.len() as u64;
        // There may be millions of earlier messages.
        while left > 0 {
            let found = self.oldest_within(subject, (from, below - 2), left.min(FOUND_MAX.get()), reads)?;
            let last = found.last().ok_or_else(|| ReadFailed::missing(Seq(from)))?;
            from = last.seq + 1;
            left -= found.len() as u64;
            for held in found {
                self.remove_indexed(subject, held, removals);
            }
        }
        for held in newest {
            self.remove_indexed(subject, held, removals);
        }
        Ok(())
    }

    /// Up to `count` of a subject's oldest messages within the inclusive range `run`.
    fn oldest_within(
        &self,
        subject: u32,
        run: (u64, u64),
        count: u64,
        reads: &Reads<'_>,
    ) -> Result<Vec<IndexedMessage>, ReadFailed> {
        let entry = self.subjects.at(subject);
        let sought = self.sought(std::iter::once(entry.subject())).near(run.0);
        let mut found = Vec::new();
        self.scan_for_subjects(&sought, run, reads, &mut |seq, record| {
            if record.subject == entry.subject() && self.is_live(seq) {
                found.push(IndexedMessage { seq, bytes: indexed_bytes(record.stored_bytes(self.storage)) });
            }
            if found.len() as u64 == count { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        })?;
        Ok(found)
    }

    /// Removes matching messages below `below`, oldest first, keeping the newest `keep` of all matches.
    pub(crate) fn remove_matching(
        &mut self,
        filter: &Filter,
        below: u64,
        keep: u64,
        reads: &Reads<'_>,
        removals: &mut Removals,
    ) -> Result<(), ReadFailed> {
        let purged_to = self.purged.get(filter).copied().unwrap_or(0);
        let matching = self.subjects.matching_below(filter, below);
        let total: u64 = matching.iter().map(|entry| entry.count).sum();
        let mut left = total.saturating_sub(keep);
        if left == 0 {
            return Ok(());
        }
        if keep == 0 && below <= self.last {
            if self.purged.len() >= PURGED_MAX {
                self.purged.clear();
            }
            self.purged.insert(filter.clone(), below.max(purged_to));
        }
        let known: Option<Vec<_>> = matching
            .iter()
            .map(|entry| entry.known_messages().map(|held| (self.subjects.position(entry.subject()), held)))
            .collect();
        if let Some(known) = known {
            let mut messages: Vec<(u32, IndexedMessage)> = known
                .into_iter()
                .flat_map(|(subject, held)| held.into_iter().filter_map(move |held| Some((subject?, held))))
                .filter(|(_, held)| held.seq < below)
                .collect();
            messages.sort_unstable_by_key(|(_, held)| held.seq);
            for (subject, held) in messages.into_iter().take(usize::try_from(left).unwrap_or(usize::MAX)) {
                self.remove_indexed(subject, held, removals);
            }
            return Ok(());
        }
        let first = matching.iter().map(|entry| entry.first).min().unwrap_or(self.first).max(purged_to);
        let last =
            matching.iter().map(|entry| entry.last).max().unwrap_or(self.last).min(below.saturating_sub(1));
        if first > last {
            return Ok(());
        }
        let sought = self.sought(matching.iter().map(|entry| entry.subject()));
        let mut unwanted = |_, subject: &[u8]| {
            let gone = left > 0 && filter.matches(subject);
            left -= u64::from(gone);
            gone
        };
        let mut next = Some(first);
        while let Some(from) = next {
            let stretch = self.stretch(&sought, (from, last), reads.view());
            for range in stretch.ranges_to_read() {
                self.remove_run(range, &mut unwanted, reads, removals)?;
            }
            next = self.after_stretch(&stretch, last, reads.view())?;
        }
        Ok(())
    }

    /// The oldest message of a subject.
    pub(crate) fn oldest_of(
        &mut self,
        subject: u32,
        reads: &Reads<'_>,
    ) -> Result<IndexedMessage, ReadFailed> {
        let entry = self.subjects.at(subject);
        if let Some(held) = entry.oldest() {
            return Ok(held);
        }
        if entry.first_is_exact() {
            let (_, bytes) = self.time_and_bytes(entry.first, reads)?;
            return Ok(IndexedMessage { seq: entry.first, bytes: indexed_bytes(bytes) });
        }
        let from = entry.first.max(self.first);
        let found = self.oldest_within(subject, (from, entry.last), 1, reads)?;
        let held = found.first().copied().ok_or_else(|| ReadFailed::missing(Seq(from)))?;
        self.subjects.found_first(subject, held.seq);
        Ok(held)
    }

    /// The oldest message of a subject that is not purged.
    pub(in crate::stream) fn oldest_present(
        &mut self,
        subject: u32,
        reads: &Reads<'_>,
    ) -> Result<Option<IndexedMessage>, ReadFailed> {
        let entry = self.subjects.at(subject);
        match self.purged_through(entry.subject()) {
            0 => self.oldest_of(subject, reads).map(Some),
            through if through >= entry.last => Ok(None),
            through => {
                Ok(self.oldest_within(subject, (self.first.max(through + 1), entry.last), 1, reads)?.pop())
            }
        }
    }

    /// Resolves the index state that this command's removals left unknown: the new last message of each
    /// subject that lost its newest. If that is also its first, it is read directly. The other subjects share
    /// one backward search in growing chunks, because the messages are usually near but may be arbitrarily far back.
    pub(crate) fn resolve_bounds(&mut self, reads: &Reads<'_>) -> Result<(), ReadFailed> {
        // Per subject: its entry's position, and its newest message in the current chunk.
        let mut wanted: HashMap<Box<[u8]>, (u32, Option<IndexedMessage>)> = HashMap::default();
        // In the order of their sequences, so that neighbors share a cached block.
        let mut located = BTreeMap::new();
        for subject in std::mem::take(&mut self.last_unknown) {
            let entry = self.subjects.at(subject);
            if entry.count == 0 || self.is_live(entry.last) {
                continue;
            }
            if entry.count == 1 && entry.first_is_exact() {
                located.insert(entry.first, subject);
            } else {
                wanted.insert(entry.subject().into(), (subject, None));
            }
        }
        for (seq, subject) in located {
            let (_, bytes) = self.time_and_bytes(seq, reads)?;
            self.subjects.found_last(subject, IndexedMessage { seq, bytes: indexed_bytes(bytes) });
        }
        let (mut last, mut portion) = (self.last, BACKWARD_SCAN_MIN);
        while !wanted.is_empty() {
            let to = wanted
                .values()
                .map(|(subject, _)| self.newest_upper_bound(*subject, last))
                .max()
                .unwrap_or(0);
            if to < self.first {
                return Err(ReadFailed::missing(Seq(self.first)));
            }
            let mut from = to.saturating_sub(portion - 1);
            let mut sought = Sought::default();
            if portion > SPAN.get() {
                // Farther back, subject spans and Bloom filters save reads.
                from -= from % SPAN.get();
                sought = self.sought(wanted.keys().map(|subject| &**subject));
            }
            let from = self.first.max(from);
            self.scan_for_subjects(&sought, (from, to), reads, &mut |seq, record| {
                if seq <= to
                    && self.is_live(seq)
                    && let Some((_, newest)) = wanted.get_mut(record.subject)
                {
                    *newest =
                        Some(IndexedMessage { seq, bytes: indexed_bytes(record.stored_bytes(self.storage)) });
                }
                if seq < to || portion > SPAN.get() {
                    ControlFlow::Continue(())
                } else {
                    ControlFlow::Break(())
                }
            })?;
            wanted.retain(|_, (subject, newest)| {
                if let Some(newest) = *newest {
                    self.subjects.found_last(*subject, newest);
                }
                newest.is_none()
            });
            last = from - 1;
            portion = (2 * portion).min(BACKWARD_SCAN_MAX);
        }
        self.read_first_time(reads)
    }

    /// An upper bound, at most `last`, for the newest remaining message of a subject that lost its last one.
    fn newest_upper_bound(&self, subject: u32, last: u64) -> u64 {
        let before = self.deleted.previous_outside(last.min(self.subjects.at(subject).last - 1));
        self.deleted.previous_outside(self.subjects.below_gap(subject, before))
    }
}

#[cfg(test)]
mod tests {
    use levee_protocol::api::{PurgeRequest, StreamConfig};
    use levee_protocol::command::StreamCommand;
    use levee_protocol::record::BlockBuilder;
    use levee_protocol::time::Timestamp;

    use crate::testing::Bench;

    #[test]
    fn a_purge_that_finds_nothing_is_not_cached() {
        let (mut bench, now) = (Bench::default(), Timestamp(1));
        let config = Box::new(StreamConfig { subjects: vec!["s.>".into()], ..StreamConfig::default() });
        bench.apply(&StreamCommand::Configure { now, created: now, revision: 1, config });
        let mut block = BlockBuilder::default();
        ["s.a", "s.a", "s.b"].iter().for_each(|subject| block.push(subject.as_bytes(), b"", b"x"));
        bench.apply(&StreamCommand::Publish(block.finish(now)));

        for (filter, remembered) in [("s.*.none", 0), ("s.none", 0), ("s.*", 1)] {
            let request = PurgeRequest { filter: filter.into(), seq: 2, keep: 0 };
            bench.apply(&StreamCommand::Purge { now, request });
            assert_eq!(bench.machine.messages.purged.len(), remembered, "{filter}");
        }
    }
}
