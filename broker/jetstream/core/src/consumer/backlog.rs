//! A consumer's undelivered messages: their exact count, and a read-ahead buffer.
//!
//! Hot path: a fetch reads runs of records with one scan into one buffer; per message there is one copy and
//! no allocation.
//!
//! The count is maintained incrementally: appended messages are counted once, and removed or delivered ones
//! are subtracted. A stamp records the stream's last sequence and message count at the last sync. Every
//! append or removal changes the stamp and it never returns to an earlier value, so an equal stamp means an
//! unchanged stream, and a stamp that the reported removals explain means that nothing else happened. An
//! unexplained change (a late report, a skipped sequence) causes a recount, never a wrong count. The recount
//! is skipped if all messages after the delivered position still exist, because the removed ones were then
//! not in the count.
//!
//! Reads stop at the last stable sequence. The count includes the messages behind it, and an abort is a removal like any other.
//! But a read may skip aborted or purged messages before their removal, which then does not lower the count, so a recount follows.

use std::collections::{BTreeSet, VecDeque};
use std::ops::ControlFlow;

use bytes::BytesMut;
use levee_protocol::ids::Seq;
use levee_protocol::record::{Record, RecordRef};
use levee_protocol::subject::Filters;
use levee_protocol::time::Timestamp;

use crate::consumer::pending_scan::{PendingScan, live};
use crate::consumer::settle::{AckState, Run};
use crate::stream::{MessageView, ReadFailed, StreamMachine};
use crate::threshold::Threshold;

/// Records read by one scan.
const READ_RECORDS_MAX: Threshold<usize> = Threshold::new("backlog.read", 512, 1);
/// Bytes read by one scan; one record may exceed it.
const READ_BYTES_MAX: usize = 512 * 1024;
/// From this payload size on, a shared record costs less than a copy.
const SHARE_BYTES_MIN: usize = 4 * 1024;
/// After this many consecutive non-matching records, the stream's own lookup finds the next match faster.
const MISSES_MAX: Threshold<usize> = Threshold::new("backlog.misses", 256, 2);
/// After this many non-matching records in total, the scan yields.
const SKIPPED_MAX: Threshold<usize> = Threshold::new("backlog.skipped", 8192, 4);
/// Maximum number of reported removals buffered until the next `sync`.
const REMOVED_RUNS_MAX: Threshold<usize> = Threshold::new("backlog.removed", 4096, 1);

/// A consistent view of the stream, with the consumer's filters.
#[derive(Clone, Copy)]
pub(crate) struct ReadContext<'a> {
    pub(crate) stream: &'a StreamMachine,
    pub(crate) view: &'a dyn MessageView,
    pub(crate) filters: &'a Filters,
}

impl ReadContext<'_> {
    fn matches(&self, subject: &[u8]) -> bool {
        self.filters.is_empty() || self.filters.matches(subject)
    }
}

#[derive(Debug, Default)]
pub(crate) struct Backlog {
    /// The stream state that `count` reflects; `None` forces a recount.
    stamp: Option<Stamp>,
    /// Live matching messages after the delivered position, including those settled early.
    count: u64,
    /// The counted messages that were settled early.
    settled_early: BTreeSet<Seq>,
    /// Messages settled early since the last `sync`. Whether `count` includes them is not known yet.
    settled: Vec<Seq>,
    removed: Vec<Run>,
    /// Whether `removed` overflowed.
    removed_more: bool,
    /// The sequence range after the delivered position at the last `sync`, and its number of messages. While
    /// they all exist the count is valid, whatever else was removed.
    remaining: Option<(Run, u64)>,
    /// All undelivered messages up to `read_to`, ascending.
    ahead: VecDeque<Record>,
    read_to: Seq,
    /// The stream's last sequence when match notifications were enabled.
    listening_from: Option<Seq>,
    /// A range known to contain no matching message.
    unmatched: Option<Run>,
    /// The start sequence of the most recent count.
    counted_from: Seq,
    /// The scan result for the next `sync`.
    pending_scan: Option<PendingScan>,
    /// Set while `count` is only an upper bound: a matching message, from which on deliveries need the exact count.
    estimated_until: Option<Seq>,
    /// Messages examined since a search last yielded.
    examined: u64,
    /// Whether the search yielded before it found the next message.
    is_interrupted: bool,
    /// Whether the last search could not go beyond the last stable sequence.
    has_unstable: bool,
    /// Whether `count` may include aborted or purged messages that a search has skipped.
    has_skipped: bool,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
struct Stamp {
    last: Seq,
    messages: u64,
}

impl Stamp {
    fn of(stream: &StreamMachine) -> Self {
        Self { last: stream.last_seq(), messages: stream.messages() }
    }
}

impl Backlog {
    /// Clears all state, after the filters or the position changed.
    pub(crate) fn reset(&mut self) {
        *self = Self::default();
    }

    /// Records a removal that the stream reported.
    pub(crate) fn removed(&mut self, run: Run) {
        if self.removed.len() < REMOVED_RUNS_MAX.get() {
            self.removed.push(run);
        } else {
            self.removed_more = true;
        }
    }

    /// Records the messages after the delivered position, right after a `sync`, because later removals may
    /// not all be reported.
    pub(crate) fn note_remaining(&mut self, stream: &StreamMachine, position: Seq) {
        let run = Run { first: position.next(), last: stream.last_seq().max(position) };
        if self.remaining.is_none_or(|(known, _)| known != run) {
            self.remaining = Some((run, live(run, stream)));
        }
    }

    /// Records that matches since the last `sync` will be reported through `on_first_match`.
    pub(crate) fn start_listening(&mut self) {
        self.listening_from = self.last_seq();
    }

    /// Records the first matching message appended since `start_listening`. The messages in between need not be read.
    pub(crate) fn on_first_match(&mut self, first: Seq) {
        let Some(from) = self.listening_from.filter(|from| *from < first) else { return };
        let silence = Run { first: from.next(), last: first.previous() };
        if self.read_to >= from {
            self.read_to = self.read_to.max(silence.last);
        }
        self.unmatched = Some(silence);
    }

    /// Returns the sequences removed since the last `sync`, or the whole stream if a report may be missing.
    pub(crate) fn gone(&self, stream: &StreamMachine) -> Vec<Run> {
        let now = Stamp::of(stream);
        match self.stamp {
            Some(old) if old == now && self.removed.is_empty() => Vec::new(),
            Some(old) if self.explained(old, now) => self.removed.clone(),
            _ => vec![Run { first: Seq::NONE, last: now.last }],
        }
    }

    /// The stream's last sequence, as of the last `sync`.
    pub(crate) fn last_seq(&self) -> Option<Seq> {
        self.stamp.map(|stamp| stamp.last)
    }

    /// Synchronizes the count and the read-ahead buffer with the stream. Call it before the other methods.
    pub(crate) fn sync(&mut self, reading: ReadContext<'_>, marks: &AckState) -> Result<(), ReadFailed> {
        if self.has_skipped && !reading.stream.counts_hidden() {
            (self.has_skipped, self.stamp) = (false, None);
        }
        let now = Stamp::of(reading.stream);
        if self.stamp == Some(now) && self.removed.is_empty() && self.settled.is_empty() {
            return Ok(());
        }
        let is_explained = self.stamp.is_some_and(|old| self.explained(old, now));
        let old = self.stamp.filter(|_| is_explained || self.remains(reading.stream));
        // Runs first, so that no state has changed if the scan budget is exceeded.
        let appended = match old {
            Some(old) if now.last > old.last => self.count_appended(old.last, reading, marks)?,
            _ => 0,
        };
        self.stamp = None;
        let mut removed = std::mem::take(&mut self.removed);
        self.removed_more = false;
        if !is_explained {
            // The removals are irrelevant: either a recount follows, or no counted message was removed.
            removed.clear();
        }
        let in_line = match old {
            Some(old) => self.apply_changes(old.last, &removed, reading, marks)?,
            None => false,
        };
        if in_line {
            self.count += appended;
        } else {
            self.recount(reading, marks)?;
        }
        self.pending_scan = None;
        self.remaining = None;
        self.stamp = Some(now);
        Ok(())
    }

    /// Returns the scan to complete before retrying a `sync` that exceeded its scan budget.
    pub(crate) fn required_scan(&mut self, filters: &Filters, stream: &StreamMachine) -> PendingScan {
        let from = self.counted_from;
        let known = self.pending_scan.take().and_then(|survey| survey.moved_to(filters, from, stream));
        known.unwrap_or_else(|| PendingScan::new(filters.clone(), from, stream))
    }

    /// Stores a completed scan for the next `sync`.
    pub(crate) fn set_pending_scan(&mut self, survey: PendingScan) {
        self.end_estimate();
        self.pending_scan = Some(survey);
    }

    /// Counts by upper bounds, which need no reads, until a scan is complete.
    pub(crate) fn begin_estimate(&mut self, last_match: Seq) {
        (self.estimated_until, self.stamp) = (Some(last_match), None);
    }

    /// Makes the next `sync` count exactly.
    pub(crate) fn end_estimate(&mut self) {
        if self.estimated_until.take().is_some() {
            self.stamp = None;
        }
    }

    pub(crate) fn is_estimated(&self) -> bool {
        self.estimated_until.is_some()
    }

    /// Whether this message may be the last one, which must not report that more are pending.
    pub(crate) fn needs_exact_count(&self, seq: Seq, stream: &StreamMachine) -> bool {
        self.estimated_until.is_some_and(|last| {
            seq >= last || !stream.visible_with_expired().with_uncommitted().may_show(last)
        })
    }

    /// Takes back a completed scan that no `sync` has used.
    pub(crate) fn take_pending_scan(&mut self) -> Option<PendingScan> {
        self.pending_scan.take()
    }

    /// The number of undelivered messages.
    pub(crate) fn undelivered(&self) -> u64 {
        if self.has_skipped && self.stamp.is_some_and(|stamp| stamp.last <= self.read_to) {
            return self.ahead.len() as u64;
        }
        self.count.saturating_sub(self.settled_early.len() as u64)
    }

    /// Records that an undelivered message was settled, so that it is skipped.
    pub(crate) fn settled_early(&mut self, seq: Seq) {
        if let Ok(at) = self.ahead.binary_search_by_key(&seq, |record| record.seq) {
            self.ahead.remove(at);
        }
        self.settled.push(seq);
    }

    /// Returns the next message to deliver for the first time. `appetite` is the number of messages wanted,
    /// which limits the read-ahead. Fails when the scan budget is exhausted; the next call resumes the
    /// search.
    pub(crate) fn peek(
        &mut self,
        appetite: u64,
        reading: ReadContext<'_>,
        marks: &AckState,
    ) -> Result<Option<&Record>, ReadFailed> {
        self.read_to = self.read_to.max(marks.delivered.stream);
        let stable = reading.stream.stable_seq();
        self.has_unstable = stable < reading.stream.last_seq();
        self.has_skipped |= reading.stream.counts_hidden();
        // The last message must not report that more are pending. While the count is too high, only a successor disproves that.
        let needed = 1 + usize::from(self.has_skipped);
        let appetite =
            usize::try_from(appetite).unwrap_or(usize::MAX).min(READ_RECORDS_MAX.get()).max(needed);
        let mut dropped = 0;
        loop {
            dropped += self.drop_withdrawn_successors(reading.stream);
            if self.ahead.len() >= needed || self.read_to >= stable {
                break;
            }
            if dropped >= SKIPPED_MAX.get() {
                self.is_interrupted = true;
                return Err(ReadFailed::Other("the search past purged messages yields".into()));
            }
            let read = match &marks.selection {
                Some(chosen) if self.read_to < chosen.resume => self.read_chosen(appetite, reading, marks),
                _ => self.read(appetite, reading, marks),
            };
            match read {
                // The message before a corrupt one is delivered, and the next call reports that.
                Err(ReadFailed::Repairing(..) | ReadFailed::Lost(..)) if !self.ahead.is_empty() => break,
                read => read?,
            }
        }
        Ok(self.ahead.front())
    }

    /// Drops the purged messages that directly follow the next one in the read-ahead buffer, and returns their number.
    #[inline]
    fn drop_withdrawn_successors(&mut self, stream: &StreamMachine) -> usize {
        let before = self.ahead.len();
        let is_withdrawn =
            |next: &Record| stream.visible_with_expired().withdrawn(next.seq, &next.borrowed()).is_some();
        while self.has_skipped && self.ahead.get(1).is_some_and(is_withdrawn) {
            self.ahead.remove(1);
        }
        before - self.ahead.len()
    }

    /// Whether messages may be waiting for the end of a transaction, as of the last `peek`.
    pub(crate) fn is_held_back(&self) -> bool {
        self.has_unstable && (self.count > 0 || self.has_skipped)
    }

    /// Whether `peek` failed because it exhausted the scan budget. Clears the flag.
    pub(crate) fn was_interrupted(&mut self) -> bool {
        std::mem::take(&mut self.is_interrupted)
    }

    /// Frees the read-ahead buffer. `peek` reads the records again.
    pub(crate) fn release_read_ahead(&mut self) {
        if let Some(first) = self.ahead.front() {
            self.read_to = first.seq.previous();
            self.ahead = VecDeque::new();
        }
    }

    /// Removes the message that `peek` returned. The caller then advances the delivered position to it.
    pub(crate) fn take(&mut self) {
        let Some(record) = self.ahead.pop_front() else { return };
        let mut gone = 1;
        while self.settled_early.first().is_some_and(|first| *first < record.seq) {
            self.settled_early.pop_first();
            gone += 1;
        }
        self.count = self.count.saturating_sub(gone);
    }

    /// Returns the stream's last sequence after `peek` found nothing up to there. The caller advances the delivered
    /// position to it.
    pub(crate) fn take_rest(&mut self) -> Option<Seq> {
        debug_assert!(self.ahead.is_empty(), "messages would be skipped");
        if self.has_unstable {
            return None;
        }
        self.count = 0;
        self.settled_early.clear();
        self.stamp.map(|stamp| stamp.last)
    }

    /// Whether appends and the reported removals fully explain the difference between two stamps.
    fn explained(&self, old: Stamp, now: Stamp) -> bool {
        let gone: u64 = self.removed.iter().map(|run| run.last.0 - run.first.0 + 1).sum();
        !self.removed_more
            && now.last >= old.last
            && (old.messages + (now.last.0 - old.last.0)).checked_sub(gone) == Some(now.messages)
    }

    /// Whether all messages that were after the delivered position still exist.
    fn remains(&self, stream: &StreamMachine) -> bool {
        self.remaining.is_some_and(|(run, count)| live(run, stream) == count)
    }

    /// Counts the matching messages after `last`.
    fn count_appended(
        &mut self,
        last: Seq,
        reading: ReadContext<'_>,
        marks: &AckState,
    ) -> Result<u64, ReadFailed> {
        let from = last.max(marks.delivered.stream).next();
        if self.is_estimated() {
            return Ok(reading.stream.messages_from(from));
        }
        self.count_from(from, reading)
    }

    /// Counts the matching messages starting at `from`, skipping the range known to have no match.
    fn count_from(&mut self, from: Seq, reading: ReadContext<'_>) -> Result<u64, ReadFailed> {
        let ReadContext { stream, view, filters } = reading;
        let silence = self.unmatched.filter(|silence| silence.first <= from);
        let from = silence.map_or(from, |silence| from.max(silence.last.next()));
        self.counted_from = from;
        self.pending_scan =
            self.pending_scan.take().and_then(|survey| survey.moved_to(filters, from, stream));
        match &self.pending_scan {
            Some(survey) => survey.count(stream, view),
            None if self.is_estimated() => stream.count_matching_max(filters, from, view),
            None => stream.count_matching(filters, from, view),
        }
    }

    /// Applies the removals and early settlements since the count up to `counted_to`. Returns false if a
    /// recount is needed.
    fn apply_changes(
        &mut self,
        counted_to: Seq,
        removed: &[Run],
        reading: ReadContext<'_>,
        marks: &AckState,
    ) -> Result<bool, ReadFailed> {
        for run in removed {
            if !self.subtract_removed(*run, counted_to, reading, marks) {
                return Ok(false);
            }
        }
        for seq in std::mem::take(&mut self.settled) {
            if is_counted(seq, reading, marks)? {
                self.settled_early.insert(seq);
            }
        }
        Ok(true)
    }

    /// Subtracts removed messages from the count. Returns false if a recount is needed.
    fn subtract_removed(
        &mut self,
        run: Run,
        counted_to: Seq,
        reading: ReadContext<'_>,
        marks: &AckState,
    ) -> bool {
        let first = run.first.max(marks.delivered.stream.next());
        let last = run.last.min(counted_to);
        if first > last {
            return true;
        }
        if self.settled.iter().any(|seq| (first..=last).contains(seq)) {
            return false;
        }
        let start = self.ahead.partition_point(|record| record.seq < first);
        let end = self.ahead.partition_point(|record| record.seq <= last);
        self.ahead.drain(start..end);
        self.count = self.count.saturating_sub((end - start) as u64);
        // Messages settled early are in the count but not in the read-ahead buffer.
        let early: Vec<Seq> = self.settled_early.range(first..=last).copied().collect();
        for seq in early {
            self.settled_early.remove(&seq);
            self.count = self.count.saturating_sub(u64::from(seq <= self.read_to));
        }

        let mut first = first.max(self.read_to.next());
        if let Some(chosen) = &marks.selection {
            self.count = self.count.saturating_sub(chosen.seqs.count_within(first, last));
            first = first.max(chosen.resume.next());
        }
        if first > last {
            return true;
        }
        if reading.filters.is_empty() {
            self.count = self.count.saturating_sub(last.0 - first.0 + 1);
            return true;
        }
        for seq in (first.0..=last.0).map(Seq) {
            let Some(subject) = reading.stream.subject_of_removed(seq) else { return false };
            self.count = self.count.saturating_sub(u64::from(reading.matches(subject)));
        }
        true
    }

    fn recount(&mut self, reading: ReadContext<'_>, marks: &AckState) -> Result<(), ReadFailed> {
        let stream = reading.stream;
        self.ahead.retain(|record| stream.stored().contains(record.seq));
        let position = marks.delivered.stream;
        let (chosen, from) = match &marks.selection {
            None => (0, position.next()),
            Some(chosen) => (stream.stored().count_among(&chosen.seqs), position.max(chosen.resume).next()),
        };
        self.count = chosen + self.count_from(from, reading)?;
        self.settled.clear();
        self.settled_early.clear();
        for seq in &marks.settled_early {
            if is_counted(*seq, reading, marks)? {
                self.settled_early.insert(*seq);
            }
        }
        Ok(())
    }

    fn read_chosen(
        &mut self,
        appetite: usize,
        reading: ReadContext<'_>,
        marks: &AckState,
    ) -> Result<(), ReadFailed> {
        let Some(chosen) = &marks.selection else { return Ok(()) };
        let mut bytes = 0;
        for seq in reading.stream.stored().among(&chosen.seqs, self.read_to.next()) {
            if self.ahead.len() == appetite || bytes >= READ_BYTES_MAX {
                return Ok(());
            }
            if !marks.settled_early.contains(&seq) {
                let record = reading.view.record(seq).inspect_err(|error| {
                    let following = reading.stream.stored().among(&chosen.seqs, seq.next());
                    reading.view.load_also(error, following.take(appetite - self.ahead.len() - 1));
                });
                let record = record?.ok_or_else(|| ReadFailed::missing(seq))?;
                bytes += record.header.len() + record.payload.len();
                self.ahead.push_back(record);
            }
            self.read_to = seq;
        }
        self.read_to = chosen.resume;
        Ok(())
    }

    fn read(
        &mut self,
        appetite: usize,
        reading: ReadContext<'_>,
        marks: &AckState,
    ) -> Result<(), ReadFailed> {
        let ReadContext { stream, view, filters } = reading;
        let from = self.read_to.next();
        let portion = view.budgeted(self.examined);
        // The dispatch settles expired messages.
        let visible = stream.visible_with_expired();
        let first = visible.next_match(filters, from, &portion);
        // A search that is repeated needs the same budget to get further.
        if first.is_ok() {
            self.examined = portion.spent();
        }
        if let Some(next) = portion.resume_at() {
            self.read_to = self.read_to.max(next.previous());
            (self.examined, self.is_interrupted) = (0, true);
        }
        let Some(first) = first? else {
            self.read_to = self.read_to.max(visible.last_seq());
            return Ok(());
        };
        self.read_to = first.seq;
        // A distant match rarely has others nearby, unless the messages in between were removed.
        let is_near =
            first.seq.0 - from.0 < MISSES_MAX.get() as u64 || !visible.may_show(first.seq.previous());
        if !marks.settled_early.contains(&first.seq) {
            self.ahead.push_back(first);
        }
        if is_near && self.ahead.len() < appetite && self.read_to < visible.last_seq() {
            self.scan(appetite, reading, marks)?;
        }
        Ok(())
    }

    /// Scans forward from `read_to` until it has enough records or too few match.
    fn scan(
        &mut self,
        appetite: usize,
        reading: ReadContext<'_>,
        marks: &AckState,
    ) -> Result<(), ReadFailed> {
        let ReadContext { stream, view, .. } = reading;
        let visible = stream.visible_with_expired();
        let last = visible.last_seq();
        let mut found = ScanBuffer::default();
        let room = appetite - self.ahead.len();
        let (mut misses, mut passed) = (0, 0);
        let mut stopped = false;
        let mut read_to = self.read_to;
        let scanned = view.scan(self.read_to.next(), &mut |seq, record| {
            if seq > last {
                return ControlFlow::Break(());
            }
            read_to = seq;
            if !reading.matches(record.subject)
                || !visible.shows(seq, &record)
                || marks.settled_early.contains(&seq)
            {
                (misses, passed) = (misses + 1, passed + 1);
            } else {
                misses = 0;
                found.push(seq, record);
            }
            let is_enough = found.layout.len() >= room || found.bytes.len() + found.shared >= READ_BYTES_MAX;
            stopped = is_enough || misses >= MISSES_MAX.get() || passed >= SKIPPED_MAX.get();
            if stopped { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        });
        // The messages before an unreadable one are delivered, and the next call reports it.
        if scanned.is_err() && !found.layout.is_empty() {
            stopped = true;
        } else {
            scanned?;
        }
        self.examined += passed as u64;
        if let Err(error) = found.records(view, &mut self.ahead) {
            // The next call retries after the last record that could be read.
            self.read_to = self.ahead.back().map_or(self.read_to, |record| record.seq);
            return Err(error);
        }
        self.read_to = if stopped { read_to } else { last };
        Ok(())
    }
}

/// Whether a message that was settled without being delivered is in the count.
fn is_counted(seq: Seq, reading: ReadContext<'_>, marks: &AckState) -> Result<bool, ReadFailed> {
    if !reading.stream.stored().contains(seq) {
        return Ok(false);
    }
    Ok(match &marks.selection {
        Some(chosen) if seq <= chosen.resume => chosen.seqs.contains(seq),
        _ if reading.filters.is_empty() => true,
        _ => {
            let mut matches = false;
            reading.view.outlines(seq, &mut |found, record| {
                matches = found == seq && reading.matches(record.subject);
                ControlFlow::Break(())
            })?;
            matches
        }
    })
}

/// Records found by one scan, stored contiguously in one buffer.
#[derive(Default)]
struct ScanBuffer {
    bytes: BytesMut,
    /// Total size of the records that are shared instead of copied into `bytes`.
    shared: usize,
    layout: Vec<Layout>,
}

struct Layout {
    seq: Seq,
    timestamp: Timestamp,
    start: usize,
    subject: usize,
    header: usize,
    payload: usize,
    shared: bool,
}

impl ScanBuffer {
    fn push(&mut self, seq: Seq, record: RecordRef<'_>) {
        let shared = record.payload.len() >= SHARE_BYTES_MIN;
        self.layout.push(Layout {
            seq,
            timestamp: record.timestamp,
            start: self.bytes.len(),
            subject: record.subject.len(),
            header: record.header.len(),
            payload: record.payload.len(),
            shared,
        });
        if shared {
            self.shared += record.header.len() + record.payload.len();
        } else {
            self.bytes.extend_from_slice(record.subject);
            self.bytes.extend_from_slice(record.header);
            self.bytes.extend_from_slice(record.payload);
        }
    }

    fn records(self, view: &dyn MessageView, into: &mut VecDeque<Record>) -> Result<(), ReadFailed> {
        let bytes = self.bytes.freeze();
        for at in self.layout {
            if at.shared {
                into.push_back(view.record(at.seq)?.ok_or_else(|| ReadFailed::missing(at.seq))?);
                continue;
            }
            let header = at.start + at.subject;
            let payload = header + at.header;
            into.push_back(Record {
                seq: at.seq,
                timestamp: at.timestamp,
                subject: bytes.slice(at.start..header),
                header: bytes.slice(header..payload),
                payload: bytes.slice(payload..payload + at.payload),
            });
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use levee_protocol::api::{ConsumerConfig, DeliverPolicy, PullRequest, StreamConfig};
    use levee_protocol::time::Nanos;

    use super::*;
    use crate::consumer::Step;
    use crate::consumer::tests::{World, no_acks};
    use crate::testing::Watched;

    /// Publishes `count` messages of this size, each on its own subject, and pulls all of them.
    fn awaited(deliver_policy: DeliverPolicy, count: i64, bytes: usize) -> World {
        let mut world = World::empty(StreamConfig::default());
        for number in 0..count {
            world.publish(&format!("c1.{number}"), &"x".repeat(bytes));
        }
        world.consumer(ConsumerConfig { deliver_policy, filter_subject: "c1.*".into(), ..no_acks() });
        let (request, now) = (PullRequest { batch: count, ..PullRequest::default() }, world.now);
        assert!(world.dispatch().on_pull(&request, Bytes::from_static(b"mine"), now).is_empty());
        world
    }

    #[test]
    fn of_large_messages_few_are_read_ahead() {
        for deliver_policy in [DeliverPolicy::All, DeliverPolicy::LastPerSubject] {
            let mut world = awaited(deliver_policy, 50, READ_BYTES_MAX / 4);
            let World { machine, view, now, dispatch, .. } = &mut world;
            view.reads.set(0);

            let step = dispatch.as_mut().unwrap().poll(machine, view, &|_| true, *now).unwrap();

            assert!(matches!(step, Step::Deliver(_)));
            assert!(view.reads.get() < 15, "{} messages were read", view.reads.get());
        }
    }

    #[test]
    fn the_read_ahead_buffer_is_refilled_after_parking() {
        for deliver_policy in [DeliverPolicy::All, DeliverPolicy::LastPerSubject] {
            let mut world = awaited(deliver_policy, 5, 10);
            let World { machine, view, now, dispatch, .. } = &mut world;
            let dispatch = dispatch.as_mut().unwrap();
            let step = dispatch.poll(machine, view, &|_| true, *now).unwrap();
            assert!(matches!(step, Step::Deliver(_)));
            view.reads.set(0);

            dispatch.release_read_ahead();

            assert_eq!(world.run().len(), 4);
            assert!(world.view.reads.get() > 0);
        }
    }

    #[test]
    fn messages_that_can_not_be_read_for_a_while_are_delivered_afterwards() {
        for deliver_policy in [DeliverPolicy::All, DeliverPolicy::LastPerSubject] {
            let mut world = awaited(deliver_policy, 5, SHARE_BYTES_MIN);
            let World { machine, view, now, dispatch, .. } = &mut world;
            let damaged = Watched(view, |seq| match seq {
                Seq(3) => Err(ReadFailed::Other("for now".into())),
                _ => Ok(()),
            });

            let failed = dispatch.as_mut().unwrap().poll(machine, &damaged, &|_| true, *now);

            assert!(failed.is_err());
            assert_eq!(world.run().len(), 5);
        }
    }

    #[test]
    fn no_message_is_compared_with_each_of_thousands_of_filters() {
        let mut world = World::empty(StreamConfig::default());
        world.publish_all(&[("c1.other", "x"); 4000]);
        world.publish("c1.7", "mine");
        let filter_subjects = (0..100_000).map(|number| format!("c1.{number}")).collect();
        world.consumer(ConsumerConfig { filter_subjects, ..no_acks() });

        // Comparing every message with every filter would take 400 million comparisons per pass.
        assert_eq!(world.next(1), ["mine c1.7 1.4001.1.0 mine"]);
    }

    #[test]
    fn the_search_for_a_rare_message_yields() {
        let mut world = World::empty(StreamConfig::default());
        world.publish("c1.rare", "first");
        world.publish_all(&[("c1.other", "x"); 10_000]);
        world.publish("c1.rare", "last");
        world.consumer(ConsumerConfig { filter_subject: "c1.rare".into(), ..no_acks() });
        assert_eq!(world.next(1), ["mine c1.rare 1.1.1.1 first"]);
        let request = || PullRequest { batch: 1, expires: Nanos::from_secs(1), ..PullRequest::default() };

        // Requests still expire on time during the search.
        assert_eq!(world.pull(request()), [""; 0]);
        assert!(world.dispatch().has_yielded());
        world.now = world.now.plus(Nanos::from_secs(2));
        let timeout = "mine 408 Request Timeout, Nats-Pending-Messages: 1, Nats-Pending-Bytes: 0";
        assert_eq!(world.run(), [timeout]);
        assert!(!world.dispatch().has_yielded());

        let mut turns = 1;
        let mut sent = world.pull(request());
        while world.dispatch().has_yielded() {
            assert_eq!(sent, [""; 0]);
            world.view.reads.set(0);
            sent = world.run();
            assert!(world.view.reads.get() < 5000, "{} messages in a turn", world.view.reads.get());
            turns += 1;
        }
        assert_eq!(sent, ["mine c1.rare 1.10002.2.0 last"]);
        assert_eq!(turns, 2, "it goes on where it was");
    }
}
