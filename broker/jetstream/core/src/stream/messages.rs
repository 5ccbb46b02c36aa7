//! The state machine's view of a stream's messages: counters, live sequences and the subject index.
//!
//! Every removal ends in [`Messages::apply_removal`]. The caller supplies the subject and size, from the index if
//! possible and otherwise from the store. The store is read once per run, not once per message.

mod by_subject;
mod by_time;

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use levee_protocol::api::StorageType;
use levee_protocol::ids::Seq;
use levee_protocol::record::RecordRef;
use levee_protocol::record::summary::RecordSummary;
use levee_protocol::subject::Filter;
use levee_protocol::time::Timestamp;

use super::reads::Reads;
use super::retention::overdue::Overdue;
use super::retention::sweep::Sweeps;
use super::retention::triggers::TriggerHold;
use super::topic::{LogStart, TimeIndex};
use super::transactions::{Hold, Transactions};
use super::view::ReadFailed;
use crate::consumer::{Consumers, RemovedSubjects};
use crate::rows::RowKind;
use crate::stream::index::deleted::DeletedSet;
use crate::stream::index::subjects::{AfterRemoval, IndexedMessage, SubjectIndex};
use crate::stream::reads::bloom::SubjectBloomFilters;
use crate::stream::tier::Manifest;
use crate::threshold::Threshold;

/// The live messages and their totals.
#[derive(Debug)]
pub(crate) struct Messages {
    /// The first live sequence. Without messages it is `last + 1`, or 0 if the stream was never used.
    pub(crate) first: u64,
    /// The last assigned sequence.
    pub(crate) last: u64,
    /// The last sequence that was given to a message here. Those behind it were skipped.
    pub(crate) last_used: u64,
    pub(crate) count: u64,
    pub(crate) bytes: u64,
    pub(crate) first_time: Timestamp,
    pub(crate) last_time: Timestamp,
    pub(crate) log_start: LogStart,
    pub(crate) times: TimeIndex,
    pub(crate) deleted: DeletedSet,
    pub(crate) subjects: SubjectIndex,
    /// The messages that are not committed yet.
    pub(crate) transactions: Transactions,
    /// The messages that the limits leave to triggers.
    pub(crate) triggers: TriggerHold,
    /// Those of them whose TTL has ended.
    pub(crate) overdue: Overdue,
    /// The oldest messages, whose contents are in the object store.
    pub(crate) tier: Manifest,
    /// The removals that proceed in steps.
    pub(crate) sweeps: Sweeps,
    /// Bloom filters of the subjects in ranges that searches have scanned.
    pub(crate) bloom_filters: SubjectBloomFilters,
    /// The subjects of individually removed messages.
    pub(crate) departures: RemovedSubjects,
    /// Progress of chunked purges: no message below the sequence matches the filter. This is only a hint that
    /// shortens scans, and is neither replicated nor persisted.
    pub(super) purged: BTreeMap<Filter, u64>,
    pub(crate) storage: StorageType,
    /// Whether the subject index tracks every message of each subject.
    pub(crate) keep_history: bool,
    /// Messages exempt from `max_age`. Some may have been removed already.
    pub(crate) exempt: DeletedSet,
    /// All messages below this sequence are exempt. Zero while none are.
    pub(crate) aged: u64,
    /// While some messages are exempt, a lower bound for the timestamps of the others.
    pub(crate) aged_time: Timestamp,
    /// Whether a subject gets a delete marker when its last message expires.
    pub(crate) leaves_markers: bool,
    /// The message count at the start of the current command.
    pub(crate) count_before: u64,
    /// The byte count at the start of the current command.
    pub(crate) bytes_before: u64,
    /// The head moved in this command, and the timestamp of the new first message has not been read yet.
    pub(super) first_time_unknown: bool,
    /// Subjects whose newest message was removed in this command.
    pub(super) last_unknown: Vec<u32>,
}

impl Default for Messages {
    fn default() -> Self {
        Self {
            first: 0,
            last: 0,
            last_used: 0,
            count: 0,
            bytes: 0,
            first_time: Timestamp::ZERO,
            last_time: Timestamp::ZERO,
            log_start: LogStart::at(0),
            times: TimeIndex::default(),
            deleted: DeletedSet::default(),
            subjects: SubjectIndex::default(),
            transactions: Transactions::default(),
            triggers: TriggerHold::default(),
            overdue: Overdue::default(),
            tier: Manifest::default(),
            sweeps: Sweeps::default(),
            bloom_filters: SubjectBloomFilters::default(),
            departures: RemovedSubjects::default(),
            purged: BTreeMap::new(),
            storage: StorageType::File,
            keep_history: false,
            exempt: DeletedSet::of_kind(RowKind::Exempt),
            aged: 0,
            aged_time: Timestamp::ZERO,
            leaves_markers: false,
            count_before: 0,
            bytes_before: 0,
            first_time_unknown: false,
            last_unknown: Vec::new(),
        }
    }
}

/// The bytes that one command removes for expiry or a lowered limit. Removal is chunked because it blocks the
/// stream and reads small blocks in full. The value is twice the target block size, so that publishing cannot
/// outrun expiry, and no larger, so that a publish never waits for much more than its own size to be read. A
/// larger message is removed on its own.
pub(crate) const REMOVAL_CHUNK_BYTES: u64 = 2 << 20;
/// The messages that one command removes. Bounds a chunk of small messages.
pub(crate) const REMOVAL_CHUNK_COUNT: Threshold<u64> = Threshold::new("removal.chunk", 50_000, 2);

/// Sequences that a command removed, as runs in the order of removal.
#[derive(Debug, Default)]
pub(crate) struct Removals {
    pub(crate) runs: Vec<(u64, u64)>,
    pub(crate) count: u64,
    /// How many of them an earlier purge or rollup had taken, and counts.
    pub(crate) purged_earlier: u64,
    /// The bytes of individually removed messages.
    pub(crate) bytes: u64,
    /// Subjects that need a delete marker because their last message expired by age or TTL, with its
    /// sequence.
    pub(crate) expired: Vec<(Box<[u8]>, u64)>,
}

impl Removals {
    /// Whether a full chunk was removed, so that further removals are deferred to the next command.
    pub(crate) fn is_chunk_full(&self) -> bool {
        self.count >= REMOVAL_CHUNK_COUNT.get() || self.bytes >= REMOVAL_CHUNK_BYTES
    }

    pub(crate) fn push(&mut self, first: u64, last: u64) {
        self.count += last - first + 1;
        match self.runs.last_mut() {
            Some(run) if run.1 + 1 == first => run.1 = last,
            _ => self.runs.push((first, last)),
        }
    }
}

/// The effect of a new message on its subject.
pub(crate) struct Appended {
    pub(crate) seq: u64,
    /// The position of the subject's index entry.
    pub(crate) subject: u32,
    /// The subject's previous last sequence, or 0 if it had none.
    pub(crate) before: u64,
    /// The stored bytes of that message.
    pub(crate) before_bytes: u32,
    /// The subject's previous message, if it had exactly one.
    pub(crate) only_before: Option<IndexedMessage>,
}

impl Messages {
    pub(super) fn is_live(&self, seq: u64) -> bool {
        self.count > 0 && self.first <= seq && seq <= self.last && !self.deleted.contains(seq)
    }

    /// When a limit may remove a message that is due from `due` on. `None` while a trigger or an open transaction holds it.
    #[inline]
    pub(crate) fn postponed(&self, hold: Hold, seq: u64, due: Timestamp) -> Option<Timestamp> {
        self.transactions.postponed(hold, seq, due).filter(|_| !self.triggers.covers(seq))
    }

    /// Whether the stream-wide limits must spare a message at `now`.
    #[inline]
    pub(crate) fn is_held(&self, hold: Hold, seq: u64, now: Timestamp) -> bool {
        self.postponed(hold, seq, now) != Some(now)
    }

    /// Whether a message stays although its TTL has ended. TTLs end in any order, so an earlier message of a trigger holds no other.
    #[inline]
    pub(crate) fn outlives_ttl(&self, consumers: &Consumers, seq: u64, now: Timestamp) -> bool {
        self.transactions.is_held(Hold::Brief, seq, now)
            || (self.triggers.covers(seq) && self.is_live(seq) && consumers.trigger_needs(Seq(seq)))
    }

    /// The first live sequence not below `from`.
    pub(super) fn next_live(&self, from: u64) -> Option<u64> {
        let seq = self.deleted.next_outside(from.max(self.first));
        (self.count > 0 && seq <= self.last).then_some(seq)
    }

    /// The last live sequence.
    pub(super) fn last_live(&self) -> Option<u64> {
        (self.count > 0).then(|| self.deleted.previous_outside(self.last))
    }

    /// The last live message below `seq`.
    pub(super) fn live_before(&self, seq: Seq) -> Option<Seq> {
        let before = self.deleted.previous_outside(seq.0.checked_sub(1)?);
        self.is_live(before).then_some(Seq(before))
    }

    /// The last live message up to `seq`, which may be beyond the stream's end.
    pub(super) fn live_through(&self, seq: u64) -> Option<Seq> {
        self.live_before(Seq(seq.min(self.last) + 1))
    }

    /// The runs of live messages within `first..=last`, in order.
    pub(super) fn live_runs(&self, first: u64, last: u64) -> impl Iterator<Item = (u64, u64)> {
        let last = if self.count == 0 { 0 } else { last.min(self.last) };
        self.deleted.runs_outside(first.max(self.first).max(1), last)
    }

    /// How many live messages have a sequence of at least `from`.
    pub(crate) fn count_from(&self, from: u64) -> u64 {
        if self.count == 0 || from > self.last {
            return 0;
        }
        if from <= self.first {
            return self.count;
        }
        self.last - from + 1 - self.deleted_from(from)
    }

    /// How many live messages are in an inclusive range. The cost depends on its length.
    pub(crate) fn live_within(&self, first: u64, last: u64) -> u64 {
        let (first, last) = (first.max(self.first), last.min(self.last));
        if self.count == 0 || first > last {
            return 0;
        }
        last - first + 1 - self.deleted.count_within(first, last)
    }

    /// The oldest of the newest `count` live messages up to `last`, or the first sequence if there are fewer.
    pub(crate) fn start_of_newest(&self, mut count: u64, last: u64) -> u64 {
        let (mut low, mut high) = (self.first, last.min(self.last));
        while low < high {
            let middle = high - (high - low) / 2;
            let above = self.live_within(middle, high);
            if above >= count {
                low = middle;
            } else {
                (high, count) = (middle - 1, count - above);
            }
        }
        low
    }

    /// The number of removed sequences from `from` to the last, counted on the shorter side of `from`.
    fn deleted_from(&self, from: u64) -> u64 {
        if self.last - from < from - self.first {
            return self.deleted.count_within(from, self.last);
        }
        let all = self.last + 1 - self.first - self.count;
        all - self.deleted.count_within(self.first, from - 1)
    }

    /// Sets the sequence of the first message. Zero leaves it unset, and the first message gets 1.
    pub(crate) fn begin_at(&mut self, first: u64) {
        // A restored archive may have lower sequences than were purged.
        self.purged.clear();
        self.log_start = LogStart::at(first);
        if first > 0 {
            self.first = first;
            (self.last, self.last_used) = (first - 1, first - 1);
        }
    }

    /// Assigns the next sequence to a message.
    pub(crate) fn append(&mut self, record: &RecordRef<'_>, bytes: u64, now: Timestamp) -> Appended {
        let seq = self.last + 1;
        (self.last, self.last_used) = (seq, seq);
        self.last_time = now;
        // A mirror that is catching up receives messages older than those it has already checked for age.
        self.aged_time = self.aged_time.min(record.timestamp);
        if self.count == 0 {
            self.first = seq;
            self.first_time = record.timestamp;
            self.first_time_unknown = false;
        }
        self.count += 1;
        self.bytes += bytes;
        self.times.append(self.first, seq, record);
        let held = IndexedMessage { seq, bytes: indexed_bytes(bytes) };
        let (subject, before, only_before) = self.subjects.stored(record.subject, held, self.keep_history);
        Appended { seq, subject, before: before.seq, before_bytes: before.bytes, only_before }
    }

    /// Marks all sequences up to `last` as assigned, without messages.
    pub(crate) fn skip_to(&mut self, last: u64) {
        if last <= self.last {
            return;
        }
        if self.count == 0 {
            self.first = last + 1;
        } else {
            self.deleted.insert_run(self.last + 1, last);
        }
        self.last = last;
    }

    /// Assigns the next sequence to an unwanted message and removes it immediately.
    pub(crate) fn skip(&mut self, now: Timestamp, removals: &mut Removals) -> u64 {
        let seq = self.last + 1;
        (self.last, self.last_used) = (seq, seq);
        self.last_time = now;
        if self.count == 0 {
            self.first = seq + 1;
        } else {
            self.deleted.insert(seq);
        }
        removals.push(seq, seq);
        seq
    }

    /// Removes a live message.
    pub(crate) fn remove(
        &mut self,
        seq: u64,
        reads: &Reads<'_>,
        removals: &mut Removals,
    ) -> Result<(), ReadFailed> {
        reads.outline(seq, self.tier.last(), |record| self.remove_record(seq, record, removals))
    }

    /// The timestamp and the stored bytes of a live message.
    pub(crate) fn time_and_bytes(&self, seq: u64, reads: &Reads<'_>) -> Result<(Timestamp, u64), ReadFailed> {
        reads.outline(seq, self.tier.last(), |record| (record.timestamp, record.stored_bytes(self.storage)))
    }

    /// Removes a live message, given the position of its subject's entry.
    pub(crate) fn remove_indexed(&mut self, subject: u32, held: IndexedMessage, removals: &mut Removals) {
        let text = self.subjects.at(subject).subject();
        self.departures.record(held.seq, text);
        self.sweeps.credit(held.seq, text, removals);
        let after = self.subjects.removed_at(subject, held.seq);
        self.apply_removal(held.seq, u64::from(held.bytes), after, removals);
    }

    /// Removes the live messages of a run that `unwanted` selects by sequence and subject.
    pub(crate) fn remove_run(
        &mut self,
        run: (u64, u64),
        unwanted: &mut dyn FnMut(u64, &[u8]) -> bool,
        reads: &Reads<'_>,
        removals: &mut Removals,
    ) -> Result<(), ReadFailed> {
        let mut from = self.next_live(run.0);
        if run.0 == run.1 {
            // Individual acks are the common case: use a point lookup instead of a scan.
            if from == Some(run.0) {
                reads.outline(run.0, self.tier.last(), |record| {
                    if unwanted(run.0, record.subject) {
                        self.remove_record(run.0, record, removals);
                    }
                })?;
            }
            return Ok(());
        }
        if from.is_none_or(|from| from > run.1) {
            return Ok(());
        }
        reads.scan(from.unwrap_or(run.0), &mut |seq, record| {
            if from.is_none_or(|from| from > run.1 || from < seq) {
                return ControlFlow::Break(());
            }
            if from == Some(seq) {
                if unwanted(seq, record.subject) {
                    self.remove_record(seq, &record, removals);
                }
                from = self.next_live(seq + 1);
            }
            ControlFlow::Continue(())
        })?;
        match from {
            Some(from) if from <= run.1 => Err(ReadFailed::missing(Seq(from))),
            _ => Ok(()),
        }
    }

    /// Evicts messages from the head while `over` returns true. It receives the first message's timestamp.
    pub(crate) fn evict_while(
        &mut self,
        over: &mut dyn FnMut(&Self, &Removals, Timestamp) -> bool,
        reads: &Reads<'_>,
        removals: &mut Removals,
    ) -> Result<(), ReadFailed> {
        self.evict_observed(over, |_, _| {}, reads, removals)
    }

    /// Like [`Self::evict_while`], and passes the sequence and subject of each message that is not purged to `observe`.
    pub(crate) fn evict_observed(
        &mut self,
        over: &mut dyn FnMut(&Self, &Removals, Timestamp) -> bool,
        mut observe: impl FnMut(u64, &[u8]),
        reads: &Reads<'_>,
        removals: &mut Removals,
    ) -> Result<(), ReadFailed> {
        self.read_first_time(reads)?;
        if self.count == 0 || !over(self, removals, self.first_time) {
            return Ok(());
        }
        let mut missing = true;
        reads.scan(self.first, &mut |seq, record| {
            if seq < self.first {
                return ControlFlow::Continue(());
            }
            if seq > self.first {
                return ControlFlow::Break(());
            }
            if !over(self, removals, record.timestamp) {
                self.first_time = record.timestamp;
                self.first_time_unknown = false;
                missing = false;
                return ControlFlow::Break(());
            }
            if !self.is_purged(seq, record.subject) {
                observe(seq, record.subject);
            }
            self.remove_record(seq, &record, removals);
            missing = self.count > 0;
            if missing { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        })?;
        if missing { Err(ReadFailed::missing(Seq(self.first))) } else { Ok(()) }
    }

    /// Removes every message below `target`.
    pub(crate) fn remove_below(
        &mut self,
        target: u64,
        reads: &Reads<'_>,
        removals: &mut Removals,
    ) -> Result<(), ReadFailed> {
        if self.count == 0 || target <= self.first {
            return Ok(());
        }
        let remaining = self.count_from(target);
        if remaining > self.count - remaining {
            return self.evict_while(&mut |messages, _, _| messages.first < target, reads, removals);
        }
        for (first, last) in self.deleted.runs_outside(self.first, self.last.min(target - 1)) {
            removals.push(first, last);
        }
        self.advance_to(target.min(self.last + 1));
        self.rebuild_index(remaining, reads)
    }

    /// Rebuilds the counters and the subject index from the stored messages. Used when a purge removes more
    /// than it keeps, and when the indexing mode changes.
    pub(crate) fn rebuild_index(&mut self, count: u64, reads: &Reads<'_>) -> Result<(), ReadFailed> {
        self.rebuild_index_around(&[], count, reads)
    }

    /// Like `rebuild_index`, without reading the runs of removed messages that contain one of the sequences in
    /// `unreadable`, which is ascending.
    pub(crate) fn rebuild_index_around(
        &mut self,
        unreadable: &[u64],
        count: u64,
        reads: &Reads<'_>,
    ) -> Result<(), ReadFailed> {
        self.subjects.clear();
        self.last_unknown.clear();
        self.count = 0;
        self.bytes = 0;
        self.tier.state.message_bytes = 0;
        self.first_time = Timestamp::ZERO;
        self.first_time_unknown = false;
        let mut next = self.first;
        while self.count < count {
            let until = unreadable.get(unreadable.partition_point(|seq| *seq <= next)).copied();
            let from = next;
            next = self.index_run((from, until.unwrap_or(u64::MAX)), count, reads)?;
            if next == from {
                return Err(ReadFailed::missing(Seq(next)));
            }
        }
        self.drop_removed_overdue();
        Ok(())
    }

    /// Counts and indexes the live messages in `from..until`, up to a total of `count`. Returns the next live
    /// sequence.
    fn index_run(
        &mut self,
        (from, until): (u64, u64),
        count: u64,
        reads: &Reads<'_>,
    ) -> Result<u64, ReadFailed> {
        let mut expected = from;
        reads.scan(from, &mut |seq, record| {
            if seq < expected {
                return ControlFlow::Continue(());
            }
            if seq > expected {
                return ControlFlow::Break(());
            }
            if self.count == 0 {
                self.first_time = record.timestamp;
            }
            let bytes = record.stored_bytes(self.storage);
            self.count += 1;
            self.bytes += bytes;
            if seq <= self.tier.state.last {
                self.tier.state.message_bytes += bytes;
            }
            self.subjects.stored(
                record.subject,
                IndexedMessage { seq, bytes: indexed_bytes(bytes) },
                self.keep_history,
            );
            expected = self.deleted.next_outside(seq + 1);
            if self.count == count || expected > until {
                ControlFlow::Break(())
            } else {
                ControlFlow::Continue(())
            }
        })?;
        Ok(expected)
    }

    fn read_first_time(&mut self, reads: &Reads<'_>) -> Result<(), ReadFailed> {
        if self.first_time_unknown {
            (self.first_time, _) = self.time_and_bytes(self.first, reads)?;
            self.first_time_unknown = false;
        }
        Ok(())
    }

    fn remove_record(&mut self, seq: u64, record: &RecordSummary<'_>, removals: &mut Removals) {
        self.departures.record(seq, record.subject);
        self.sweeps.credit(seq, record.subject, removals);
        let after = self.subjects.removed(record.subject, seq);
        self.apply_removal(seq, record.stored_bytes(self.storage), after, removals);
    }

    fn apply_removal(&mut self, seq: u64, bytes: u64, after: AfterRemoval, removals: &mut Removals) {
        debug_assert!(self.is_live(seq), "message {seq} was already removed");
        removals.push(seq, seq);
        removals.bytes += bytes;
        self.bytes -= bytes;
        if seq <= self.tier.state.last {
            self.tier.state.message_bytes -= bytes;
        }
        self.count -= 1;
        self.overdue.remove(seq);
        if let AfterRemoval::LastUnknown(subject) = after {
            self.last_unknown.push(subject);
        }
        if self.count == 0 {
            self.advance_to(self.last + 1);
            self.first_time = Timestamp::ZERO;
            self.first_time_unknown = false;
        } else if seq == self.first {
            self.advance_to(seq + 1);
            self.first_time_unknown = true;
        } else {
            self.deleted.insert(seq);
        }
    }

    /// Advances the head to the first live sequence not below `target`, which is at most one past the last.
    pub(crate) fn advance_to(&mut self, target: u64) {
        let before = self.first;
        self.bloom_filters.head_moved(before, target);
        if !self.exempt.is_empty() {
            self.exempt.remove_range(0, target);
        }
        if self.deleted.is_empty() {
            self.first = target;
            return;
        }
        self.first = self.deleted.next_outside(target);
        self.deleted.remove_range(before, self.first);
    }
}

pub(super) fn indexed_bytes(bytes: u64) -> u32 {
    u32::try_from(bytes).expect("a message is far below 4 GiB")
}
