//! One step of a sweep. Subject spans and token indexes differ between replicas, so they may only save reads.

use std::ops::ControlFlow;

use levee_protocol::subject::Filter;

use super::{Rule, Sweep};
use crate::stream::index::subjects::IndexedMessage;
use crate::stream::messages::{Messages, Removals, indexed_bytes};
use crate::stream::reads::Reads;
use crate::stream::retention::purge::seq_after;
use crate::stream::state::Settings;
use crate::stream::subject_spans::Sought;
use crate::stream::view::ReadFailed;
use crate::stream::{StreamMachine, retention};

/// A search by subject passes up to this many messages for each one that its step may remove.
const SEARCHED_PER_REMOVED: u64 = 8;

/// Messages in ascending order, each with the position of its subject's entry.
pub(super) type Found = Vec<(u32, IndexedMessage)>;

impl StreamMachine {
    /// Removes at most `count` messages one by one, and narrows the sweep's range.
    pub(super) fn step(
        &mut self,
        sweep: &mut Sweep,
        count: u64,
        settings: &Settings,
        reads: &Reads<'_>,
        removals: &mut Removals,
    ) -> Result<(), ReadFailed> {
        // A standby would get the whole removal in one entry, and read the kept messages in one piece.
        if let Rule::Truncate(recount) = &sweep.rule
            && (!self.site().standbys().is_empty() || !recount.is_viable(&self.messages, sweep.last))
        {
            sweep.rule = Rule::Purge { filter: Filter::everything(), keep: 0 };
        }
        let messages = &mut self.messages;
        let (first, last) = (messages.next_live(sweep.next).unwrap_or(messages.last + 1), sweep.last);
        let searched = count * SEARCHED_PER_REMOVED;
        let ahead = |messages: &Messages, count| (first, last.min(seq_after(messages, first, count) - 1));
        let run = ahead(messages, count);
        let reached = match &mut sweep.rule {
            Rule::Truncate(recount) => {
                if recount.step(messages, last, reads, removals)? {
                    last
                } else {
                    first - 1
                }
            }
            Rule::Purge { filter, keep: 0 } if *filter == Filter::everything() => {
                messages.remove_run(run, &mut |_, _| true, reads, removals)?;
                messages.log_start.truncate_below(run.1 + 1);
                run.1
            }
            Rule::Purge { filter, keep: 0 } => {
                let (sought, run) = (messages.sought_by(filter), ahead(messages, searched));
                let found = messages.find(&sought, |subject| filter.matches(subject), run, count, reads)?;
                messages.remove_found(&found, count, removals).unwrap_or(run.1)
            }
            // The range first shrinks from its end, until the messages to keep are outside.
            Rule::Purge { filter, keep } => {
                let (sought, from) =
                    (messages.sought_by(filter), messages.start_of_newest(searched / 2, last));
                let run = (from.max(first), last);
                let found =
                    messages.find(&sought, |subject| filter.matches(subject), run, u64::MAX, reads)?;
                let oldest_kept = found.iter().rev().zip(1_u64..).find(|(_, kept)| *kept == *keep);
                sweep.last = oldest_kept.map_or(run.0, |((_, held), _)| held.seq) - 1;
                *keep = keep.saturating_sub(found.len() as u64);
                first - 1
            }
            Rule::Rollup(own) => {
                let own: &[u8] = own;
                let (sought, run) = (messages.sought(std::iter::once(own)), ahead(messages, searched));
                let found = messages.find(&sought, |subject| subject == own, run, count, reads)?;
                messages.remove_found(&found, count, removals).unwrap_or(run.1)
            }
            Rule::Unneeded(before) => {
                let store = retention::Store { messages, reads, removals };
                retention::remove_unneeded(
                    settings.config.retention,
                    self.level,
                    &self.consumers,
                    before.as_deref(),
                    run,
                    store,
                )?;
                run.1
            }
            Rule::SubjectLimit => {
                let limit = settings.limits.per_subject.unwrap_or(u64::MAX);
                let found = messages.find(&Sought::default(), |_| true, run, count, reads)?;
                if found.len() as u64 != messages.live_within(run.0, run.1) {
                    return Err(ReadFailed::Other(format!(
                        "messages between {} and {} should be stored and are not",
                        run.0, run.1
                    )));
                }
                for (subject, held) in found {
                    // A subject over its limit has no earlier message: `Limits::enforce_subject` sees to that.
                    let is_over = messages.counted_of(subject) > limit;
                    if is_over && !messages.triggers.spares_surplus(held.seq) {
                        messages.remove_oldest(subject, held, removals);
                    } else {
                        if is_over {
                            messages.triggers.surplus.add(held.bytes);
                        }
                        messages.subjects.relist(subject, held, messages.keep_history);
                    }
                }
                run.1
            }
        };
        sweep.next = reached + 1;
        Ok(())
    }

    /// Removes a step of the messages that `max_msgs_per_subject` has spared for triggers which have finished them since. Returns
    /// whether more are due. Sweeps go first, because they may have yet to remove earlier messages of a subject.
    pub(in crate::stream) fn remove_released_surplus(
        &mut self,
        settings: &Settings,
        reads: &Reads<'_>,
        removals: &mut Removals,
    ) -> Result<bool, ReadFailed> {
        let from = self.messages.triggers.released_surplus().filter(|_| !self.is_sweeping());
        let Some((from, limit)) = from.zip(settings.limits.per_subject) else { return Ok(false) };
        let messages = &mut self.messages;
        let (first, count) = (messages.next_live(from).unwrap_or(messages.last + 1), messages.step_max());
        let end = seq_after(messages, first, count).min(messages.triggers.from.unwrap_or(u64::MAX));
        let run = (first, messages.last.min(end.saturating_sub(1)));
        for (subject, held) in messages.find(&Sought::default(), |_| true, run, count, reads)? {
            // With a limit of one, a later message has replaced this one even if it has expired since.
            let count =
                if limit == 1 { messages.subjects.at(subject).count } else { messages.counted_of(subject) };
            if count > limit {
                messages.triggers.surplus.remove(held.bytes);
                messages.remove_oldest(subject, held, removals);
            }
        }
        messages.resolve_bounds(reads)?;
        messages.triggers.surplus_from =
            Some(end).filter(|end| *end <= messages.last && messages.history_max() > limit);
        Ok(messages.triggers.released_surplus().is_some())
    }
}

impl Messages {
    /// An inclusive range with all matches, narrowed by the subjects if they are quick to list. `None` if there is no match.
    pub(super) fn range_of(&self, filter: &Filter) -> Option<(u64, u64)> {
        if self.subjects.candidates(std::slice::from_ref(filter)) > self.sweeps.subjects_max() {
            return self.last_live().map(|last| (self.first, last));
        }
        let ranges =
            self.subjects.matching_below(filter, u64::MAX).into_iter().map(|entry| (entry.first, entry.last));
        let (first, last) = ranges.reduce(|one, other| (one.0.min(other.0), one.1.max(other.1)))?;
        Some((first.max(self.first), last))
    }

    /// The subjects that match, if they are quick to list.
    pub(super) fn sought_by(&self, filter: &Filter) -> Sought {
        if self.subjects.candidates(std::slice::from_ref(filter)) > self.sweeps.subjects_max() {
            return Sought::default();
        }
        self.sought(self.subjects.matching_below(filter, u64::MAX).iter().map(|entry| entry.subject()))
    }

    /// The oldest `count` live messages of an inclusive range whose subjects match.
    pub(super) fn find(
        &self,
        sought: &Sought,
        matches: impl Fn(&[u8]) -> bool,
        run: (u64, u64),
        count: u64,
        reads: &Reads<'_>,
    ) -> Result<Found, ReadFailed> {
        let mut found = Found::new();
        if run.0 > run.1 {
            return Ok(found);
        }
        self.scan_for_subjects(sought, run, reads, &mut |seq, record| {
            if seq >= run.0
                && matches(record.subject)
                && self.is_live(seq)
                && let Some(subject) = self.subjects.position(record.subject)
            {
                let bytes = indexed_bytes(record.stored_bytes(self.storage));
                found.push((subject, IndexedMessage { seq, bytes }));
            }
            if found.len() as u64 == count { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        })?;
        Ok(found)
    }

    /// Removes the oldest message of a subject. Its bound moves along, or the next search would read all that the sweep has passed.
    fn remove_oldest(&mut self, subject: u32, held: IndexedMessage, removals: &mut Removals) {
        if !self.subjects.at(subject).first_is_exact() {
            self.subjects.found_first(subject, held.seq);
        }
        self.remove_indexed(subject, held, removals);
    }

    /// Removes the result of a search for `count` messages. Returns where that stopped, if it found so many.
    fn remove_found(
        &mut self,
        found: &[(u32, IndexedMessage)],
        count: u64,
        removals: &mut Removals,
    ) -> Option<u64> {
        for (subject, held) in found {
            self.remove_oldest(*subject, *held, removals);
        }
        found.last().filter(|_| found.len() as u64 == count).map(|(_, held)| held.seq)
    }
}
