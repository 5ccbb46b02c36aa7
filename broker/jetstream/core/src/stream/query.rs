//! Read-only queries of a stream.
//!
//! Results come from the subject index where possible. The store is read only for the part that the index
//! cannot answer.

use std::ops::{ControlFlow, Range};

use levee_protocol::api::{ApiError, RetentionPolicy, StreamConfig, StreamState};
use levee_protocol::feed::RemovedId;
use levee_protocol::ids::{ConsumerName, Seq};
use levee_protocol::record::Record;
use levee_protocol::subject::{Filter, Filters};
use levee_protocol::time::Timestamp;

use super::reads::Reads;
use super::subject_spans::{Sought, Stretch};
use super::view::{MessageView, ReadFailed};
use super::{StreamMachine, gap};
use crate::consumer::{Ledger, PendingScan};
use crate::meta::recovery::REVISION_JUMP;
use crate::stream::index::subjects::SubjectEntry;
use crate::stream::index::tallies::AT_ONCE_MAX;
use crate::threshold::Threshold;

impl StreamMachine {
    /// The active configuration; `None` before the first command.
    #[must_use]
    pub fn config(&self) -> Option<&StreamConfig> {
        self.settings.as_ref().map(|settings| &settings.config)
    }

    /// Whether settling a message can remove it, as under work-queue and interest retention.
    #[must_use]
    pub fn acks_remove(&self) -> bool {
        self.config().is_some_and(|config| config.retention != RetentionPolicy::Limits)
    }

    /// The number of messages that stay in a work queue or an interest stream because they have exceeded a consumer's
    /// `max_deliver`.
    #[must_use]
    pub fn num_exhausted(&self) -> u64 {
        let mut seqs: Vec<Seq> = self.consumers().flat_map(|(_, ledger)| self.exhausted(ledger)).collect();
        seqs.sort_unstable();
        seqs.dedup();
        seqs.len() as u64
    }

    /// The messages of [`Self::num_exhausted`] that belong to one consumer.
    pub fn exhausted(&self, ledger: &Ledger) -> impl Iterator<Item = Seq> {
        let kept = self.acks_remove().then(|| ledger.ack_state().exhausted.keys().copied());
        kept.into_iter().flatten().filter(move |seq| self.stored().contains(*seq))
    }

    /// Why the stream refuses writes, if it is a standby or fenced.
    #[must_use]
    pub fn role_error(&self) -> Option<ApiError> {
        self.site().is_frozen().then(|| self.site().frozen_error())
    }

    /// The meta group's revision of the active configuration.
    #[must_use]
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// When the meta group created the stream.
    #[must_use]
    pub fn created(&self) -> Timestamp {
        self.created
    }

    /// The newest time any command carried. A leader never assigns an older timestamp.
    #[must_use]
    pub fn clock(&self) -> Timestamp {
        self.clock
    }

    /// The stream's state, without the details that are only listed on request.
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
                // Some clients have only 32 bits for it.
                messages.last + 1 - messages.first - messages.count - gap::wide_seqs(messages)
            },
            consumer_count: self.consumers.count_listed() as u64,
            ..StreamState::default()
        }
    }

    /// The first sequence. In an empty stream it is one more than the last, or 0 if the stream was never
    /// used.
    #[must_use]
    pub fn first_seq(&self) -> Seq {
        Seq(self.messages.first)
    }

    /// The last assigned sequence.
    #[must_use]
    pub fn last_seq(&self) -> Seq {
        Seq(self.messages.last)
    }

    /// The number of live messages.
    pub(crate) fn messages(&self) -> u64 {
        self.messages.count
    }

    /// The average size of the messages.
    #[must_use]
    pub fn average_bytes(&self) -> u64 {
        self.messages.bytes / self.messages.count.max(1)
    }

    /// The number of live messages from `seq` on.
    #[must_use]
    pub fn messages_from(&self, seq: Seq) -> u64 {
        self.messages.count_from(seq.0)
    }

    /// The subject of a recently removed message, if it was recorded.
    pub(crate) fn subject_of_removed(&self, seq: Seq) -> Option<&[u8]> {
        self.messages.departures.subject(seq.0)
    }

    /// Removed sequences between the first and the last, as inclusive runs in order.
    pub fn deleted(&self) -> impl Iterator<Item = (Seq, Seq)> {
        self.messages
            .deleted
            .runs(self.messages.first, self.messages.last)
            .map(|(first, last)| (Seq(first), Seq(last)))
    }

    /// The runs of [`deleted`](Self::deleted) that `num_deleted` counts.
    pub fn deleted_outside_gaps(&self) -> impl Iterator<Item = (Seq, Seq)> {
        self.deleted().filter(|(first, last)| !gap::is_wide(first.0, last.0))
    }

    /// How many of the stream's sequences have no message. Within a history, this only grows.
    pub(crate) fn removed(&self) -> u64 {
        self.messages.last - self.messages.count
    }

    /// The runs of removed messages within `first..=last` that lie behind the first message, in order.
    pub(crate) fn removed_runs(&self, first: u64, last: u64) -> impl Iterator<Item = (u64, u64)> {
        self.messages.deleted.runs(first.max(self.messages.first), last.min(self.messages.last))
    }

    /// The entries of the duplicate window from a sequence on, in order.
    pub(crate) fn ids_from(&self, seq: u64) -> impl Iterator<Item = RemovedId> {
        self.window.entries_from(seq)
    }

    /// Whether this revision comes from a `levee recover` that the stream has not recorded yet.
    #[must_use]
    pub fn missed_recovery(&self, revision: u64) -> bool {
        self.settings.is_some() && revision / REVISION_JUMP > self.revision / REVISION_JUMP
    }

    /// The total number of matching subjects, and a sorted page of up to `len` of them from `offset`, with
    /// their message counts.
    #[must_use]
    pub fn subjects(&self, filter: &Filter, offset: usize, len: usize) -> (usize, Vec<(&[u8], u64)>) {
        let mut matching = self.matching_present(std::slice::from_ref(filter));
        let total = matching.len();
        let (from, to) = (offset.min(total), offset.saturating_add(len).min(total));
        let in_order = |one: &&SubjectEntry, other: &&SubjectEntry| one.subject().cmp(other.subject());
        // Avoids a full sort: there may be millions of subjects for a page of thousands.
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

    /// The number of candidate subjects that must be examined to find the matches.
    #[must_use]
    pub fn subject_candidates(&self, filter: &Filter) -> usize {
        self.messages.subjects.candidates(std::slice::from_ref(filter))
    }

    /// The subject now at `position` and its message count. The position of a removed subject may have been
    /// reused.
    #[must_use]
    pub fn subject_at(&self, position: u32) -> Option<(&[u8], u64)> {
        let entry = self.messages.subjects.entries.get(position as usize)?;
        (entry.count > 0 && self.messages.has_present(entry)).then(|| (entry.subject(), entry.count))
    }

    /// The newest message that matches.
    #[must_use]
    pub fn last_for(&self, filter: &Filter) -> Option<Seq> {
        self.last_matching(std::slice::from_ref(filter))
    }

    /// The newest message that matches one of `filters` and is not purged; no filters match everything.
    pub(crate) fn last_matching(&self, filters: &[Filter]) -> Option<Seq> {
        if self.wants_all(filters) {
            return self.messages.last_present(&[], self.messages.last_live()).map(Seq);
        }
        let subjects = &self.messages.subjects;
        let listed = || subjects.matching(filters).into_iter().map(|entry| Seq(entry.last)).max();
        let last_live = subjects.with_tally(filters, None, |tally| tally.lasts.last()).unwrap_or_else(listed);
        self.messages.last_present(filters, last_live.map(|seq| seq.0)).map(Seq)
    }

    /// The newest message of every subject that matches one of `filters`, ascending.
    #[must_use]
    pub fn last_per_subject(&self, filters: &[Filter]) -> Vec<Seq> {
        let mut seqs: Vec<Seq> =
            self.matching_present(filters).into_iter().map(|entry| Seq(entry.last)).collect();
        seqs.sort_unstable();
        seqs
    }

    /// The first live message not older than `at`, or else the next sequence to be assigned. Timestamps may
    /// go backward, as in a restored stream. Several such messages may then follow an older one, and one of
    /// them is returned.
    ///
    /// All replicas must get the same result, so the binary search reads only live messages. Stores differ in
    /// which removed messages they still hold.
    pub fn first_since(&self, at: Timestamp, view: &dyn MessageView) -> Result<Seq, ReadFailed> {
        let first = view.first_bounds().map_or(Seq(self.messages.first), |(first, _)| first);
        self.first_since_from(first, at, view)
    }

    /// Like `first_since`, among the messages from `from` on.
    pub(super) fn first_since_from(
        &self,
        from: Seq,
        at: Timestamp,
        view: &dyn MessageView,
    ) -> Result<Seq, ReadFailed> {
        let reads = Reads::stored_only(view);
        let next = self.messages.last + 1;
        // A repeated search probes the messages that were loaded for it, although the stream has grown.
        let known_next = view.first_bounds().map_or(next, |(_, last)| next.min(last.0 + 1));
        let found = match self.bisect_by_time(from.0..known_next, at, &reads)? {
            None => self.bisect_by_time(from.0.max(known_next)..next, at, &reads)?,
            found => found,
        };
        Ok(Seq(found.unwrap_or(next)))
    }

    fn bisect_by_time(
        &self,
        seqs: Range<u64>,
        at: Timestamp,
        reads: &Reads<'_>,
    ) -> Result<Option<u64>, ReadFailed> {
        let (mut low, mut high, mut found) = (seqs.start, seqs.end, None);
        while low < high {
            let middle = low + (high - low) / 2;
            match self.messages.next_live(middle) {
                None => high = middle,
                Some(seq) if self.messages.time_and_bytes(seq, reads)?.0 < at => low = seq + 1,
                Some(seq) => (found, high) = (Some(seq), middle),
            }
        }
        Ok(found)
    }

    /// Whether a message is live, and neither aborted nor purged.
    fn is_shown(&self, seq: Seq, subject: &[u8]) -> bool {
        self.is_kept(seq) && !self.is_purged(seq, subject)
    }

    /// The message at `from` must be live.
    pub(super) fn next_live_match(
        &self,
        filters: &Filters,
        from: u64,
        view: &dyn MessageView,
    ) -> Result<Option<Record>, ReadFailed> {
        let reads = Reads::stored_only(view);
        let found = if self.wants_all(filters) {
            if self.counts_purged() {
                self.read_match(&Filters::default(), &Sought::default(), (from, self.messages.last), &reads)?
            } else {
                Some(from)
            }
        } else if let [filter] = &**filters
            && filter.is_literal()
        {
            let Some(entry) = self.messages.present_subject(filter.as_bytes()) else { return Ok(None) };
            let from = from.max(self.messages.purged_through(entry.subject()) + 1);
            if let Some(held) = entry.known_messages() {
                let next = held.into_iter().find(|held| held.seq >= from);
                return next.map(|held| reads.record(held.seq)).transpose();
            }
            if from == entry.last || (from <= entry.first && entry.first_is_exact()) {
                return reads.record(from.max(entry.first)).map(Some);
            }
            let from = from.max(entry.first);
            let sought = self.messages.sought(std::iter::once(filter.as_bytes())).near(from);
            self.read_match(filters, &sought, (from, entry.last), &reads)?
        } else {
            self.search_match(filters, from, &reads)?
        };
        found.map(|seq| reads.record(seq)).transpose()
    }

    /// Scans forward for a nearby match. Once the scan has cost as much as an index lookup would, the subject
    /// index supplies the remaining range and the subjects to search for, or shows that there is no match.
    fn search_match(
        &self,
        filters: &Filters,
        from: u64,
        reads: &Reads<'_>,
    ) -> Result<Option<u64>, ReadFailed> {
        let last = self.messages.last;
        let near = from.saturating_add(NEAR.get()).min(last);
        if let Some(found) = self.read_match(filters, &Sought::default(), (from, near), reads)? {
            return Ok(Some(found));
        }
        let subjects = &self.messages.subjects;
        let tallied = subjects.with_tally(filters, None, |tally| tally.subjects.len().min(AT_ONCE_MAX.get()));
        let examined = tallied.unwrap_or_else(|| subjects.candidates(filters));
        let cost = examined as u64 / READ_COST;
        let far = if examined > AT_ONCE_MAX.get() && subjects.may_tally(filters) {
            // This scan may yield. It ends at a round sequence, so that its continuation ends there too.
            near | (cost.next_power_of_two() - 1)
        } else {
            reads.raise_scan_budget(2 * cost);
            near.saturating_add(cost)
        };
        let far = far.min(last);
        if let Some(found) = self.read_match(filters, &Sought::default(), (near + 1, far), reads)? {
            return Ok(Some(found));
        }
        let Some(first) = self.messages.next_live(far + 1) else { return Ok(None) };
        self.await_tally(filters, None, reads.view())?;
        let wide = self.wide_tally(filters, None, |tally| {
            let next_last = tally.lasts.iter_from(Seq(first)).next()?.0;
            let start = if tally.has_only_lasts() { next_last } else { first.max(tally.first_min?) };
            Some((start, tally.lasts.last()?.0))
        });
        if let Some(run) = wide {
            return run.map_or(Ok(None), |run| self.read_match(filters, &Sought::default(), run, reads));
        }
        let matching = self.reaching(filters, first);
        let Some(run) = run_of(&matching, first) else { return Ok(None) };
        let sought = self.messages.sought(matching.iter().map(|entry| entry.subject())).near(run.0);
        self.read_match(filters, &sought, run, reads)
    }

    /// Scans an inclusive range for the first match that [is shown](Self::is_shown). `sought` has all matching subjects, or is the default.
    fn read_match(
        &self,
        filters: &Filters,
        sought: &Sought,
        (first, last): (u64, u64),
        reads: &Reads<'_>,
    ) -> Result<Option<u64>, ReadFailed> {
        if first > last {
            return Ok(None);
        }
        let mut found = None;
        self.messages.scan_for_subjects(sought, (first, last), reads, &mut |seq, record| {
            if (filters.is_empty() || filters.matches(record.subject))
                && self.is_shown(Seq(seq), record.subject)
            {
                found = Some(seq);
                return ControlFlow::Break(());
            }
            ControlFlow::Continue(())
        })?;
        Ok(found)
    }

    /// A range that contains all live matches at or after `from`, narrowed by the subject index if that
    /// examines at most `subjects_max` subjects. `None` if there are no matches.
    pub(crate) fn span_of(&self, filters: &[Filter], from: Seq, subjects_max: usize) -> Option<(Seq, Seq)> {
        let messages = &self.messages;
        let (first, last) = (messages.next_live(from.0.max(messages.purged_below()))?, messages.last);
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
        if let Some(count) = self.count_tallied(filters, Seq(from), view)? {
            return Ok(count);
        }
        let matching = self.matching(filters);
        if matching.len() == self.messages.subjects.len() {
            return Ok(self.messages.count_from(from));
        }
        let mut count = 0;
        let mut cut: Vec<&SubjectEntry> = Vec::new();
        for entry in matching {
            match entry.count_from(if from <= self.messages.first { 0 } else { from }) {
                Some(known) => count += known,
                None => cut.push(entry),
            }
        }
        Ok(count + self.count_straddling(&cut, from, view)?)
    }

    /// How many live messages match one of `filters`. Uses only the subject index, so it needs no scan
    /// budget.
    pub(crate) fn count_all_matching(
        &self,
        filters: &[Filter],
        view: &dyn MessageView,
    ) -> Result<u64, ReadFailed> {
        self.await_tally(filters, None, view)?;
        let listed = || self.matching(filters).into_iter().map(|entry| entry.count).sum();
        Ok(self.wide_tally(filters, None, |tally| tally.messages).unwrap_or_else(listed))
    }

    /// An upper bound for [`count_matching`](Self::count_matching) that needs no read. It is 0 only if the count is.
    pub(crate) fn count_matching_max(
        &self,
        filters: &[Filter],
        from: Seq,
        view: &dyn MessageView,
    ) -> Result<u64, ReadFailed> {
        self.await_tally(filters, None, view)?;
        let tallied = self.wide_tally(filters, None, |tally| match tally.lasts.count_from(from) {
            0 => 0,
            lasts => lasts + tally.messages - tally.subjects.len() as u64,
        });
        let listed = || self.reaching(filters, from.0).into_iter().map(|entry| entry.count).sum();
        Ok(tallied.unwrap_or_else(listed).min(self.messages.count_from(from.0)))
    }

    /// Prepares a search for the subjects that match now, or for any subject if they cannot be listed at once.
    pub(crate) fn sought_by(&self, filters: &[Filter]) -> Sought {
        if self.wanted_tally(filters, None).is_some() || self.wide_tally(filters, None, |_| ()).is_some() {
            return Sought::default();
        }
        self.messages.sought(self.matching(filters).iter().map(|entry| entry.subject()))
    }

    /// Estimates the cost of a count through an inclusive range in outlines. Stops at some value above `cost_max`.
    pub(crate) fn counting_cost(
        &self,
        sought: &Sought,
        (first, last): (Seq, Seq),
        cost_max: u64,
        view: &dyn MessageView,
    ) -> u64 {
        self.messages.counting_cost(sought, (first.0, last.0), cost_max, view)
    }

    /// The first stretch of a search through an inclusive range.
    pub(crate) fn stretch(
        &self,
        sought: &Sought,
        (first, last): (Seq, Seq),
        view: &dyn MessageView,
    ) -> Stretch {
        self.messages.stretch(sought, (first.0, last.0), view)
    }

    /// Like [`count_matching`](Self::count_matching), but returns a scan to run first if counting would
    /// exceed the scan budget. `known` is that scan once it has run.
    pub fn count_or_scan(
        &self,
        filters: &Filters,
        from: Seq,
        known: Option<&PendingScan>,
        view: &dyn MessageView,
    ) -> Result<Result<u64, PendingScan>, ReadFailed> {
        if let Some(known) = known {
            return known.count(self, view).map(Ok);
        }
        let portion = view.budgeted(0);
        let count = self.count_matching(filters, from, &portion);
        if portion.resume_at().is_none() {
            return count.map(Ok);
        }
        Ok(Err(PendingScan::new(filters.clone(), from, self)))
    }

    /// Counts the live messages from `first` to `last` that match one of `filters` by reading that range and
    /// nothing else.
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

    /// Counts the messages at or after `from` for subjects that straddle it, on the side where that is cheaper.
    pub(super) fn count_straddling(
        &self,
        cut: &[&SubjectEntry],
        from: u64,
        view: &dyn MessageView,
    ) -> Result<u64, ReadFailed> {
        let bounds = |entry: &&SubjectEntry| (entry.first, entry.last);
        let Some((lowest, highest)) =
            cut.iter().map(bounds).reduce(|one, other| (one.0.min(other.0), one.1.max(other.1)))
        else {
            return Ok(0);
        };
        let wanted: std::collections::BTreeSet<&[u8]> = cut.iter().map(|entry| entry.subject()).collect();
        let total: u64 = cut.iter().map(|entry| entry.count).sum();
        let messages = &self.messages;
        let sought = messages.sought(wanted.iter().copied());
        let (before, after) = ((lowest.max(messages.first), from - 1), (from, highest));
        let cost_after = messages.counting_cost(&sought, after, u64::MAX, view);
        let below = messages.counting_cost(&sought, before, cost_after, view) < cost_after;
        let range = if below { before } else { after };
        let count = messages.count_subjects(&sought, |subject| wanted.contains(subject), range, view)?;
        Ok(if below { total - count } else { count })
    }

    /// The consumer with this name.
    #[must_use]
    pub fn consumer(&self, name: &ConsumerName) -> Option<&Ledger> {
        self.consumers.get(name)
    }

    /// All consumers, in order of their names.
    pub fn consumers(&self) -> impl Iterator<Item = (&ConsumerName, &Ledger)> {
        self.consumers.iter()
    }

    /// The number of consumers that count against a limit: all but those that servers create internally.
    #[must_use]
    pub fn limited_consumers(&self) -> usize {
        self.consumers.count_limited()
    }

    /// Whether interest retention would store the next message if it had this subject.
    #[must_use]
    pub fn has_interest(&self, subject: &[u8]) -> bool {
        super::retention::is_wanted(&self.consumers, self.last_seq().next(), subject)
    }

    fn matching(&self, filters: &[Filter]) -> Vec<&SubjectEntry> {
        if filters.iter().any(|filter| self.covers(filter)) {
            return self.messages.subjects.matching(&[]);
        }
        self.messages.subjects.matching(filters)
    }

    /// The subjects that match, without those whose messages are all purged.
    fn matching_present(&self, filters: &[Filter]) -> Vec<&SubjectEntry> {
        let mut matching = self.matching(filters);
        if self.messages.has_purges() {
            matching.retain(|entry| self.messages.has_present(entry));
        }
        matching
    }

    /// Whether the filters match every possible message of the stream. No filters match everything.
    pub(crate) fn wants_all(&self, filters: &[Filter]) -> bool {
        filters.is_empty() || filters.iter().any(|filter| self.covers(filter))
    }

    /// Whether the filter matches every possible message of the stream.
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

/// Reading a message costs about as much as examining this many subjects in the index.
const READ_COST: u64 = 4;
/// The number of messages scanned before the index is consulted. Smaller in tests, which have few messages.
const NEAR: Threshold<u64> = Threshold::new("scan.near", if cfg!(test) { 1 } else { 64 }, 1);

/// A range that contains all messages of these subjects at or after `from`. Each subject must have such a
/// message.
fn run_of(subjects: &[&SubjectEntry], from: u64) -> Option<(u64, u64)> {
    let runs = subjects.iter().map(|entry| (first_from(entry, from), entry.last));
    runs.reduce(|one, other| (one.0.min(other.0), one.1.max(other.1)))
}

/// A lower bound for the subject's first message at or after `from`. The subject must have such a message.
fn first_from(entry: &SubjectEntry, from: u64) -> u64 {
    if entry.first >= from {
        return entry.first;
    }
    let held = entry.known_messages().unwrap_or_default();
    held.into_iter().map(|held| held.seq).find(|seq| *seq >= from).unwrap_or(from)
}
