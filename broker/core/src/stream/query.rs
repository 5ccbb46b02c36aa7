//! What can be asked of a stream. Nothing here changes anything.
//!
//! Answers come from the subject index where it knows them; otherwise the store is read, and only the part that the
//! index can not speak for.

use std::ops::ControlFlow;

use levee_protocol::api::{RetentionPolicy, StreamConfig, StreamState};
use levee_protocol::ids::{ConsumerName, Seq};
use levee_protocol::record::Record;
use levee_protocol::subject::{Filter, Filters};
use levee_protocol::time::Timestamp;

use super::StreamMachine;
use super::reads::Reads;
use super::subjects::SubjectEntry;
use super::view::{MessageView, ReadFailed};
use crate::consumer::{Ledger, Survey};

impl StreamMachine {
    /// The configuration in force; `None` before the first command.
    #[must_use]
    pub fn config(&self) -> Option<&StreamConfig> {
        self.settings.as_ref().map(|settings| &settings.config)
    }

    /// Whether messages leave when consumers are done with them: under work-queue and interest retention.
    #[must_use]
    pub fn acks_remove(&self) -> bool {
        self.config().is_some_and(|config| config.retention != RetentionPolicy::Limits)
    }

    /// Which of meta's decisions about the stream is in force.
    #[must_use]
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// When meta created the stream.
    #[must_use]
    pub fn created(&self) -> Timestamp {
        self.created
    }

    /// The newest time any command carried. A leader stamps nothing older.
    #[must_use]
    pub fn clock(&self) -> Timestamp {
        self.clock
    }

    /// What the stream holds, without the details that are listed on request.
    #[must_use]
    pub fn state(&self) -> StreamState {
        let messages = &self.messages;
        StreamState {
            messages: messages.count,
            bytes: messages.bytes,
            first_seq: Seq(messages.first),
            first_ts: messages.first_time,
            last_seq: Seq(messages.last),
            last_ts: messages.last_time,
            num_subjects: messages.subjects.len() as u64,
            num_deleted: if messages.count == 0 {
                0
            } else {
                messages.last + 1 - messages.first - messages.count
            },
            consumer_count: self.consumers.values().filter(|ledger| !ledger.config().direct).count() as u64,
            ..StreamState::default()
        }
    }

    /// Sequence of the first message; of an empty stream one more than the last, or 0 when nothing ever happened.
    #[must_use]
    pub fn first_seq(&self) -> Seq {
        Seq(self.messages.first)
    }

    /// The last sequence that was given out.
    #[must_use]
    pub fn last_seq(&self) -> Seq {
        Seq(self.messages.last)
    }

    /// How many messages live.
    pub(crate) fn messages(&self) -> u64 {
        self.messages.count
    }

    /// The average size of the messages.
    #[must_use]
    pub fn average_bytes(&self) -> u64 {
        self.messages.bytes / self.messages.count.max(1)
    }

    /// How many messages live from a sequence on.
    #[must_use]
    pub fn messages_from(&self, seq: Seq) -> u64 {
        self.messages.count_from(seq.0)
    }

    /// Whether the message is stored and not removed.
    #[must_use]
    pub fn is_live(&self, seq: Seq) -> bool {
        self.messages.is_live(seq.0)
    }

    /// What a message was about that left lately, if that was noted.
    pub(crate) fn subject_of_gone(&self, seq: Seq) -> Option<&[u8]> {
        self.messages.departures.subject(seq.0)
    }

    /// Removed sequences between the first and the last, as inclusive runs in order.
    pub fn deleted(&self) -> impl Iterator<Item = (Seq, Seq)> {
        self.messages
            .deleted
            .runs(self.messages.first, self.messages.last)
            .map(|(first, last)| (Seq(first), Seq(last)))
    }

    /// How many subjects match, and those from `offset` on, at most `len`, in their order, with how many messages each has.
    #[must_use]
    pub fn subjects(&self, filter: &Filter, offset: usize, len: usize) -> (usize, Vec<(&[u8], u64)>) {
        let mut matching = self.matching(std::slice::from_ref(filter));
        let total = matching.len();
        let (from, to) = (offset.min(total), offset.saturating_add(len).min(total));
        let in_order = |one: &&SubjectEntry, other: &&SubjectEntry| one.subject().cmp(other.subject());
        // There may be millions of them, for a page of thousands.
        if to < total {
            matching.select_nth_unstable_by(to, in_order);
            matching.truncate(to);
        }
        if from > 0 && from < to {
            matching.select_nth_unstable_by(from, in_order);
        }
        let page = &mut matching[from..];
        page.sort_unstable_by(in_order);
        (total, page.iter().map(|entry| (entry.subject(), entry.count)).collect())
    }

    /// How many subjects are looked at to find those that match.
    #[must_use]
    pub fn subject_candidates(&self, filter: &Filter) -> usize {
        self.messages.subjects.candidates(std::slice::from_ref(filter))
    }

    /// Where those are, for whoever looks at them a portion at a time.
    #[must_use]
    pub fn subject_positions(&self, filter: &Filter) -> Vec<u32> {
        self.messages.subjects.branches.candidates(filter).collect()
    }

    /// The subject that is there now, and how many messages it has. Where one was that is gone, there may be another.
    #[must_use]
    pub fn subject_at(&self, position: u32) -> Option<(&[u8], u64)> {
        let entry = self.messages.subjects.entries.get(position as usize)?;
        (entry.count > 0).then(|| (entry.subject(), entry.count))
    }

    /// The newest live message that matches.
    #[must_use]
    pub fn last_for(&self, filter: &Filter) -> Option<Seq> {
        self.last_matching(std::slice::from_ref(filter))
    }

    /// The newest live message that matches one of `filters`; no filters match everything.
    pub(crate) fn last_matching(&self, filters: &[Filter]) -> Option<Seq> {
        if self.wants_all(filters) {
            return self.messages.last_live().map(Seq);
        }
        self.messages.subjects.matching(filters).into_iter().map(|entry| Seq(entry.last)).max()
    }

    /// The newest live message of every subject that matches one of `filters`, ascending.
    #[must_use]
    pub fn last_per_subject(&self, filters: &[Filter]) -> Vec<Seq> {
        let mut seqs: Vec<Seq> = self.matching(filters).into_iter().map(|entry| Seq(entry.last)).collect();
        seqs.sort_unstable();
        seqs
    }

    /// The first live message that is not older than `at`, or the next one to come. Times may go back, as in a restored stream:
    /// then several may follow an older one, and it is one of those.
    ///
    /// Every replica has to find the same one. So live messages are asked, a few of them: which removed ones a store still has
    /// differs.
    pub fn first_since(&self, at: Timestamp, view: &dyn MessageView) -> Result<Seq, ReadFailed> {
        let reads = Reads::stored_only(view);
        let next = self.messages.last + 1;
        let (mut low, mut high, mut found) = (self.messages.first, next, next);
        while low < high {
            let middle = low + (high - low) / 2;
            match self.messages.next_live(middle) {
                None => high = middle,
                Some(seq) if reads.record(seq)?.timestamp < at => low = seq + 1,
                Some(seq) => (found, high) = (seq, middle),
            }
        }
        Ok(Seq(found))
    }

    /// The first live message at or after `from` that matches one of `filters`; no filters match everything.
    pub fn next_match(
        &self,
        filters: &Filters,
        from: Seq,
        view: &dyn MessageView,
    ) -> Result<Option<Record>, ReadFailed> {
        let Some(from) = self.messages.next_live(from.0) else { return Ok(None) };
        let reads = Reads::stored_only(view);
        if self.wants_all(filters) {
            return reads.record(from).map(Some);
        }
        let found = if let [filter] = &**filters
            && filter.is_literal()
        {
            let Some(entry) = self.messages.subjects.get(filter.as_bytes()) else { return Ok(None) };
            if let Some(held) = entry.held() {
                let next = held.into_iter().find(|held| held.seq >= from);
                return next.map(|held| reads.record(held.seq)).transpose();
            }
            if from == entry.last || (from <= entry.first && entry.first_is_exact()) {
                return reads.record(from.max(entry.first)).map(Some);
            }
            let sought = [self.messages.spans.hash(filter.as_bytes())];
            self.read_match(filters, &sought, (from.max(entry.first), entry.last), &reads)?
        } else {
            self.look_for_match(filters, from, &reads)?
        };
        found.map(|seq| reads.record(seq)).transpose()
    }

    /// What comes soon is found by reading. When that has cost as much as asking the subject index does, the index says
    /// where to go on and what to look for, or that there is nothing more.
    fn look_for_match(
        &self,
        filters: &Filters,
        from: u64,
        reads: &Reads<'_>,
    ) -> Result<Option<u64>, ReadFailed> {
        let last = self.messages.last;
        let near = from.saturating_add(NEAR).min(last);
        if let Some(found) = self.read_match(filters, &[], (from, near), reads)? {
            return Ok(Some(found));
        }
        let cost = self.messages.subjects.candidates(filters) as u64 / READ_COST;
        reads.allow(2 * cost);
        let far = near.saturating_add(cost).min(last);
        if let Some(found) = self.read_match(filters, &[], (near + 1, far), reads)? {
            return Ok(Some(found));
        }
        let Some(first) = self.messages.next_live(far + 1) else { return Ok(None) };
        let matching = self.reaching(filters, first);
        let Some(run) = run_of(&matching, first) else { return Ok(None) };
        let sought = self.messages.spans.hashes(matching.iter().map(|entry| entry.subject()));
        self.read_match(filters, &sought, run, reads)
    }

    /// Reads messages from the first to the last of these for one that lives and matches. `sought` has the hashes of all
    /// subjects that do, or none.
    fn read_match(
        &self,
        filters: &Filters,
        sought: &[u64],
        (first, last): (u64, u64),
        reads: &Reads<'_>,
    ) -> Result<Option<u64>, ReadFailed> {
        if first > last {
            return Ok(None);
        }
        let mut found = None;
        self.messages.look_for(sought, (first, last), reads, &mut |seq, record| {
            if filters.matches(record.subject) && self.messages.is_live(seq) {
                found = Some(seq);
                return ControlFlow::Break(());
            }
            ControlFlow::Continue(())
        })?;
        Ok(found)
    }

    /// Between which sequences all live messages are that match one of `filters` and come at or after `from`, as far as
    /// the subject index knows without looking at more than `subjects_max` subjects. `None` when there are none.
    pub(crate) fn span_of(&self, filters: &[Filter], from: Seq, subjects_max: usize) -> Option<(Seq, Seq)> {
        let messages = &self.messages;
        let (first, last) = (messages.next_live(from.0)?, messages.last);
        if self.wants_all(filters) {
            return Some((Seq(first), Seq(last)));
        }
        if messages.subjects.candidates(filters) > subjects_max {
            return Some((Seq(first), Seq(last)));
        }
        run_of(&self.reaching(filters, first), first).map(|(first, last)| (Seq(first), Seq(last)))
    }

    /// The subjects that match and have messages at or after `first`.
    fn reaching(&self, filters: &[Filter], first: u64) -> Vec<&SubjectEntry> {
        let mut matching = self.messages.subjects.matching(filters);
        matching.retain(|entry| entry.last >= first);
        matching
    }

    /// How many live messages at or after `from` match one of `filters`; no filters match everything.
    pub fn count_matching(
        &self,
        filters: &Filters,
        from: Seq,
        view: &dyn MessageView,
    ) -> Result<u64, ReadFailed> {
        let from = from.0;
        if self.messages.count == 0 || from > self.messages.last {
            return Ok(0);
        }
        if self.wants_all(filters) {
            return Ok(self.messages.count_from(from));
        }
        let messages_left = self.messages.last - from;
        if messages_left.saturating_mul(READ_COST) < self.messages.subjects.candidates(filters) as u64 {
            return self.count_read(filters, (Seq(from), self.last_seq()), view);
        }
        let matching = self.matching(filters);
        let mut count = 0;
        let mut cut: Vec<&SubjectEntry> = Vec::new();
        for entry in matching {
            if entry.first >= from || from <= self.messages.first {
                count += entry.count;
            } else if entry.last >= from {
                match entry.held() {
                    Some(held) => count += held.iter().filter(|held| held.seq >= from).count() as u64,
                    None => cut.push(entry),
                }
            }
        }
        Ok(count + self.count_cut(&cut, from, view)?)
    }

    /// How many live messages match one of `filters`. Uses only the subject index, so it needs no scan budget.
    pub(crate) fn count_all_matching(&self, filters: &[Filter]) -> u64 {
        self.matching(filters).into_iter().map(|entry| entry.count).sum()
    }

    /// The same as [`count_matching`](Self::count_matching), or what is to be read first, if that is too much at one time. `known` is what was read.
    pub fn count_or_survey(
        &self,
        filters: &Filters,
        from: Seq,
        known: Option<&Survey>,
        view: &dyn MessageView,
    ) -> Result<Result<u64, Survey>, ReadFailed> {
        if let Some(known) = known {
            return known.count(self, view).map(Ok);
        }
        let portion = view.portion(0);
        let count = self.count_matching(filters, from, &portion);
        if portion.goes_on_at().is_none() {
            return count.map(Ok);
        }
        Ok(Err(Survey::new(filters.clone(), from, self)))
    }

    /// Counts the live messages from `first` to `last` that match one of `filters` by reading that range and nothing else.
    pub(crate) fn count_read(
        &self,
        filters: &Filters,
        (first, last): (Seq, Seq),
        view: &dyn MessageView,
    ) -> Result<u64, ReadFailed> {
        let first = first.0.max(self.messages.first);
        if first > last.0 {
            return Ok(0);
        }
        let mut count = 0;
        Reads::stored_only(view).scan(first, &mut |seq, record| {
            if seq > last.0 {
                return ControlFlow::Break(());
            }
            count += u64::from(filters.matches(record.subject) && self.messages.is_live(seq));
            ControlFlow::Continue(())
        })?;
        Ok(count)
    }

    /// Counts messages at or after `from` of subjects that have messages on both sides of it, by reading whichever
    /// side has fewer.
    fn count_cut(&self, cut: &[&SubjectEntry], from: u64, view: &dyn MessageView) -> Result<u64, ReadFailed> {
        let bounds = |entry: &&SubjectEntry| (entry.first, entry.last);
        let Some((lowest, highest)) =
            cut.iter().map(bounds).reduce(|one, other| (one.0.min(other.0), one.1.max(other.1)))
        else {
            return Ok(0);
        };
        let wanted: std::collections::BTreeSet<&[u8]> = cut.iter().map(|entry| entry.subject()).collect();
        let total: u64 = cut.iter().map(|entry| entry.count).sum();
        let live = |first, behind| self.messages.count_from(first) - self.messages.count_from(behind);
        let below = live(lowest, from) < live(from, highest + 1);
        let (first, last) = if below { (lowest, from - 1) } else { (from, highest) };
        let mut count = 0;
        Reads::stored_only(view).scan(first.max(self.messages.first), &mut |seq, record| {
            if seq > last {
                return ControlFlow::Break(());
            }
            if wanted.contains(record.subject) && self.messages.is_live(seq) {
                count += 1;
            }
            ControlFlow::Continue(())
        })?;
        Ok(if below { total - count } else { count })
    }

    /// One consumer.
    #[must_use]
    pub fn consumer(&self, name: &ConsumerName) -> Option<&Ledger> {
        self.consumers.get(name)
    }

    /// All consumers, in order of their names.
    pub fn consumers(&self) -> impl Iterator<Item = (&ConsumerName, &Ledger)> {
        self.consumers.iter()
    }

    fn matching(&self, filters: &[Filter]) -> Vec<&SubjectEntry> {
        if filters.iter().any(|filter| self.covers(filter)) {
            return self.messages.subjects.matching(&[]);
        }
        self.messages.subjects.matching(filters)
    }

    /// Whether every message there can be matches one of the filters; without any, all are wanted.
    pub(crate) fn wants_all(&self, filters: &[Filter]) -> bool {
        filters.is_empty() || filters.iter().any(|filter| self.covers(filter))
    }

    /// Whether every message there can be matches the filter.
    pub(super) fn covers(&self, filter: &Filter) -> bool {
        if filter.as_str() == ">" {
            return true;
        }
        self.settings.as_ref().is_some_and(|settings| {
            !self.has_foreign_subjects
                && settings.stores_only_its_subjects()
                && settings.subjects.iter().all(|subject| subject.is_subset_of(filter))
        })
    }
}

/// Reading a message costs about as much as looking at so many subjects of the index.
const READ_COST: u64 = 4;
/// So many messages are read before anything is looked up in the index. Tests have few messages.
const NEAR: u64 = if cfg!(test) { 1 } else { 64 };

/// Between which sequences all messages of these subjects are that come at or after `from`. None of them ends before that.
fn run_of(subjects: &[&SubjectEntry], from: u64) -> Option<(u64, u64)> {
    let runs = subjects.iter().map(|entry| (first_from(entry, from), entry.last));
    runs.reduce(|one, other| (one.0.min(other.0), one.1.max(other.1)))
}

/// The subject has no message from `from` on that comes before this one. Its last one does not come before `from`.
fn first_from(entry: &SubjectEntry, from: u64) -> u64 {
    if entry.first >= from {
        return entry.first;
    }
    let held = entry.held().unwrap_or_default();
    held.into_iter().map(|held| held.seq).find(|seq| *seq >= from).unwrap_or(from)
}
