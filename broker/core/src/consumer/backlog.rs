//! What a consumer has not delivered yet: the exact count, and records read ahead of delivery.
//!
//! Hot path: a fetch reads runs of records with one scan into one buffer; per message there is one copy and no
//! allocation of its own.
//!
//! The count is kept, not computed: appended messages are counted once, removed ones taken out, delivered ones too.
//! What it was last brought in line with is remembered as the pair of the stream's last sequence and its number of
//! messages. One of the two moves with every append or removal and neither moves back, so an equal pair means an
//! unchanged stream, and a pair that the reported removals explain means that nothing else happened. Anything
//! unexplained (a report that comes late, a sequence that was skipped) leads to counting again, never to a wrong
//! count. Unless all messages are still there that were behind the delivered position: what left was not in the count.

use std::collections::{BTreeSet, VecDeque};
use std::ops::ControlFlow;

use bytes::BytesMut;
use levee_protocol::ids::Seq;
use levee_protocol::record::{Record, RecordRef};
use levee_protocol::subject::Filters;
use levee_protocol::time::Timestamp;

use crate::consumer::settle::{Marks, Run};
use crate::consumer::survey::{Survey, live};
use crate::stream::{MessageView, ReadFailed, StreamMachine};

/// Records read by one scan.
const READ_RECORDS_MAX: usize = 512;
/// Bytes read by one scan; one record may exceed it.
const READ_BYTES_MAX: usize = 512 * 1024;
/// From this payload size on, a shared record costs less than a copy.
const SHARE_BYTES_MIN: usize = 4 * 1024;
/// After so many records that do not match, the stream knows better where the next one is that does.
const MISSES_MAX: usize = 256;
/// After so many in all, others are to have their turn.
const PASSED_MAX: usize = 8192;
/// Reported removals kept until the next look at the stream.
const REMOVED_RUNS_MAX: usize = 4096;

/// The stream at one moment, and what may be read of it.
#[derive(Clone, Copy)]
pub(crate) struct Reading<'a> {
    pub(crate) stream: &'a StreamMachine,
    pub(crate) view: &'a dyn MessageView,
    pub(crate) filters: &'a Filters,
}

impl Reading<'_> {
    fn matches(&self, subject: &[u8]) -> bool {
        self.filters.is_empty() || self.filters.matches(subject)
    }
}

#[derive(Debug, Default)]
pub(crate) struct Backlog {
    /// What `count` is in line with; `None` counts again.
    stamp: Option<Stamp>,
    /// Live matching messages after the delivered position, those settled early included.
    count: u64,
    /// Those of them that were settled early.
    early: BTreeSet<Seq>,
    /// Settled early since the last `sync`: whether they are in the count is not known yet.
    settled: Vec<Seq>,
    removed: Vec<Run>,
    /// More was removed than that.
    removed_more: bool,
    /// Where messages were behind the delivered position after the last `sync`, and how many. As long as they are there,
    /// the count holds, whatever else left.
    remaining: Option<(Run, u64)>,
    /// All undelivered messages up to `read_to`, ascending.
    ahead: VecDeque<Record>,
    read_to: Seq,
    /// The stream's last sequence when this began to be told of messages that match.
    listens_from: Option<Seq>,
    /// No message in here matches.
    silence: Option<Run>,
    /// From where on messages were counted last.
    counted_from: Seq,
    /// What was read for the next `sync`.
    survey: Option<Survey>,
    /// Messages that were looked at since a search was last interrupted.
    looked_at: u64,
    /// There may be a next message that was not come to yet.
    is_interrupted: bool,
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
    /// Forgets everything; the filters or the position have changed.
    pub(crate) fn reset(&mut self) {
        *self = Self::default();
    }

    /// These messages are gone, by the stream's own account.
    pub(crate) fn removed(&mut self, run: Run) {
        if self.removed.len() < REMOVED_RUNS_MAX {
            self.removed.push(run);
        } else {
            self.removed_more = true;
        }
    }

    /// Notes what is there behind the delivered position, right after the stream was looked at: from here on it may not be
    /// told of all that leaves.
    pub(crate) fn note_remaining(&mut self, stream: &StreamMachine, position: Seq) {
        let run = Run { first: position.next(), last: stream.last_seq().max(position) };
        if self.remaining.is_none_or(|(known, _)| known != run) {
            self.remaining = Some((run, live(run, stream)));
        }
    }

    /// As of the last `sync`: from here on `heard` is told of what matches.
    pub(crate) fn listens(&mut self) {
        self.listens_from = self.last_seq();
    }

    /// This is the first message that matches, of those that came since `listens`. What is known to have been read before
    /// that, and what comes before this one, need not be read to find it.
    pub(crate) fn heard(&mut self, first: Seq) {
        let Some(from) = self.listens_from.filter(|from| *from < first) else { return };
        let silence = Run { first: from.next(), last: first.previous() };
        if self.read_to >= from {
            self.read_to = self.read_to.max(silence.last);
        }
        self.silence = Some(silence);
    }

    /// Sequences that are or may be gone since the last `sync`; more than is reported when a report may be missing.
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

    /// Brings the count and the records read ahead in line with the stream. Everything else expects this first.
    pub(crate) fn sync(&mut self, reading: Reading<'_>, marks: &Marks) -> Result<(), ReadFailed> {
        let now = Stamp::of(reading.stream);
        if self.stamp == Some(now) && self.removed.is_empty() && self.settled.is_empty() {
            return Ok(());
        }
        let is_explained = self.stamp.is_some_and(|old| self.explained(old, now));
        let old = self.stamp.filter(|_| is_explained || self.remains(reading.stream));
        // Comes first, so that nothing has changed yet if there is too much to read.
        let appended = match old {
            Some(old) if now.last > old.last => self.count_appended(old.last, reading, marks)?,
            _ => 0,
        };
        self.stamp = None;
        let mut removed = std::mem::take(&mut self.removed);
        self.removed_more = false;
        if !is_explained {
            // What is counted again lost none of it, and neither did what is all there.
            removed.clear();
        }
        let in_line = match old {
            Some(old) => self.follow(old.last, &removed, reading, marks)?,
            None => false,
        };
        if in_line {
            self.count += appended;
        } else {
            self.count_again(reading, marks)?;
        }
        self.survey = None;
        self.remaining = None;
        self.stamp = Some(now);
        Ok(())
    }

    /// What is to be read before a `sync` that failed because it was too much.
    pub(crate) fn survey(&mut self, filters: &Filters, stream: &StreamMachine) -> Survey {
        let from = self.counted_from;
        let known = self.survey.take().and_then(|survey| survey.moved_to(filters, from, stream));
        known.unwrap_or_else(|| Survey::new(filters.clone(), from, stream))
    }

    /// It was read.
    pub(crate) fn surveyed(&mut self, survey: Survey) {
        self.survey = Some(survey);
    }

    /// How many messages are not delivered yet.
    pub(crate) fn undelivered(&self) -> u64 {
        self.count.saturating_sub(self.early.len() as u64)
    }

    /// A message that is not delivered was settled: it will be passed over.
    pub(crate) fn settled_early(&mut self, seq: Seq) {
        if let Ok(at) = self.ahead.binary_search_by_key(&seq, |record| record.seq) {
            self.ahead.remove(at);
        }
        self.settled.push(seq);
    }

    /// The next message to deliver for the first time. `appetite` is how many are wanted, which is as far as it
    /// makes sense to read ahead. Fails when others are to have their turn, and goes on the next time.
    pub(crate) fn peek(
        &mut self,
        appetite: u64,
        reading: Reading<'_>,
        marks: &Marks,
    ) -> Result<Option<&Record>, ReadFailed> {
        self.read_to = self.read_to.max(marks.delivered.stream);
        while self.ahead.is_empty() && self.read_to < reading.stream.last_seq() {
            let appetite = usize::try_from(appetite).unwrap_or(usize::MAX).clamp(1, READ_RECORDS_MAX);
            match &marks.chosen {
                Some(chosen) if self.read_to < chosen.resume => self.read_chosen(appetite, reading, marks)?,
                _ => self.read(appetite, reading, marks)?,
            }
        }
        Ok(self.ahead.front())
    }

    /// Whether `peek` failed because others are to have their turn. Says so once.
    pub(crate) fn was_interrupted(&mut self) -> bool {
        std::mem::take(&mut self.is_interrupted)
    }

    /// Gives back the records that were read ahead. `peek` reads them again.
    pub(crate) fn rests(&mut self) {
        if let Some(first) = self.ahead.front() {
            self.read_to = first.seq.previous();
            self.ahead = VecDeque::new();
        }
    }

    /// Takes the message that `peek` has shown; the delivered position moves to it next.
    pub(crate) fn take(&mut self) {
        let Some(record) = self.ahead.pop_front() else { return };
        let mut gone = 1;
        while self.early.first().is_some_and(|first| *first < record.seq) {
            self.early.pop_first();
            gone += 1;
        }
        self.count = self.count.saturating_sub(gone);
    }

    /// There was nothing to peek at: the delivered position moves to the end of the stream, which is returned.
    pub(crate) fn take_rest(&mut self) -> Option<Seq> {
        debug_assert!(self.ahead.is_empty(), "messages would be skipped");
        self.count = 0;
        self.early.clear();
        self.stamp.map(|stamp| stamp.last)
    }

    /// Whether appends and the reported removals lead from one stamp to the other.
    fn explained(&self, old: Stamp, now: Stamp) -> bool {
        let gone: u64 = self.removed.iter().map(|run| run.last.0 - run.first.0 + 1).sum();
        !self.removed_more
            && now.last >= old.last
            && (old.messages + (now.last.0 - old.last.0)).checked_sub(gone) == Some(now.messages)
    }

    /// Whether nothing left of what was behind the delivered position.
    fn remains(&self, stream: &StreamMachine) -> bool {
        self.remaining.is_some_and(|(run, count)| live(run, stream) == count)
    }

    /// How many of the messages behind `last` match.
    fn count_appended(&mut self, last: Seq, reading: Reading<'_>, marks: &Marks) -> Result<u64, ReadFailed> {
        self.count_from(last.max(marks.delivered.stream).next(), reading)
    }

    /// How many messages match from here on. What is known to be silent is not read.
    fn count_from(&mut self, from: Seq, reading: Reading<'_>) -> Result<u64, ReadFailed> {
        let Reading { stream, view, filters } = reading;
        let silence = self.silence.filter(|silence| silence.first <= from);
        let from = silence.map_or(from, |silence| from.max(silence.last.next()));
        self.counted_from = from;
        self.survey = self.survey.take().and_then(|survey| survey.moved_to(filters, from, stream));
        match &self.survey {
            Some(survey) => survey.count(stream, view),
            None => stream.count_matching(filters, from, view),
        }
    }

    /// Takes in what was removed and what was settled early since everything up to `counted_to` was counted. Says whether
    /// that was possible without counting again.
    fn follow(
        &mut self,
        counted_to: Seq,
        removed: &[Run],
        reading: Reading<'_>,
        marks: &Marks,
    ) -> Result<bool, ReadFailed> {
        for run in removed {
            if !self.forget(*run, counted_to, reading, marks) {
                return Ok(false);
            }
        }
        for seq in std::mem::take(&mut self.settled) {
            if is_counted(seq, reading, marks)? {
                self.early.insert(seq);
            }
        }
        Ok(true)
    }

    /// Takes removed messages out of the count. Says whether that was possible without counting again.
    fn forget(&mut self, run: Run, counted_to: Seq, reading: Reading<'_>, marks: &Marks) -> bool {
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
        // What was settled early is in the count, and was not read ahead.
        let early: Vec<Seq> = self.early.range(first..=last).copied().collect();
        for seq in early {
            self.early.remove(&seq);
            self.count = self.count.saturating_sub(u64::from(seq <= self.read_to));
        }

        let mut first = first.max(self.read_to.next());
        if let Some(chosen) = &marks.chosen {
            let start = chosen.seqs.partition_point(|seq| *seq < first);
            let end = chosen.seqs.partition_point(|seq| *seq <= last);
            self.count = self.count.saturating_sub(end.saturating_sub(start) as u64);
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
            let Some(subject) = reading.stream.subject_of_gone(seq) else { return false };
            self.count = self.count.saturating_sub(u64::from(reading.matches(subject)));
        }
        true
    }

    fn count_again(&mut self, reading: Reading<'_>, marks: &Marks) -> Result<(), ReadFailed> {
        let stream = reading.stream;
        self.ahead.retain(|record| stream.is_live(record.seq));
        let position = marks.delivered.stream;
        let (chosen, from) = match &marks.chosen {
            None => (0, position.next()),
            Some(chosen) => {
                let live = chosen.seqs.iter().filter(|seq| stream.is_live(**seq)).count() as u64;
                (live, position.max(chosen.resume).next())
            }
        };
        self.count = chosen + self.count_from(from, reading)?;
        self.settled.clear();
        self.early.clear();
        for seq in &marks.early {
            if is_counted(*seq, reading, marks)? {
                self.early.insert(*seq);
            }
        }
        Ok(())
    }

    fn read_chosen(
        &mut self,
        appetite: usize,
        reading: Reading<'_>,
        marks: &Marks,
    ) -> Result<(), ReadFailed> {
        let Some(chosen) = &marks.chosen else { return Ok(()) };
        let start = chosen.seqs.partition_point(|seq| *seq <= self.read_to);
        let mut bytes = 0;
        for seq in chosen.seqs.range(start..) {
            if self.ahead.len() == appetite || bytes >= READ_BYTES_MAX {
                return Ok(());
            }
            if reading.stream.is_live(*seq) && !marks.early.contains(seq) {
                let record = reading.view.record(*seq)?.ok_or_else(|| ReadFailed::missing(*seq))?;
                bytes += record.header.len() + record.payload.len();
                self.ahead.push_back(record);
            }
            self.read_to = *seq;
        }
        self.read_to = chosen.resume;
        Ok(())
    }

    fn read(&mut self, appetite: usize, reading: Reading<'_>, marks: &Marks) -> Result<(), ReadFailed> {
        let Reading { stream, view, filters } = reading;
        let from = self.read_to.next();
        let portion = view.portion(self.looked_at);
        let first = stream.next_match(filters, from, &portion);
        self.looked_at = portion.looked_at();
        if let Some(next) = portion.goes_on_at() {
            self.read_to = self.read_to.max(next.previous());
            (self.looked_at, self.is_interrupted) = (0, true);
        }
        let Some(first) = first? else {
            self.read_to = stream.last_seq();
            return Ok(());
        };
        self.read_to = first.seq;
        // One that was far away mostly has no others near, unless what lay between is gone.
        let is_near = first.seq.0 - from.0 < MISSES_MAX as u64 || !stream.is_live(first.seq.previous());
        if !marks.early.contains(&first.seq) {
            self.ahead.push_back(first);
        }
        if is_near && self.ahead.len() < appetite && self.read_to < stream.last_seq() {
            self.scan(appetite, reading, marks)?;
        }
        Ok(())
    }

    /// Reads on from `read_to` until there is enough, or too little of it matches.
    fn scan(&mut self, appetite: usize, reading: Reading<'_>, marks: &Marks) -> Result<(), ReadFailed> {
        let Reading { stream, view, .. } = reading;
        let last = stream.last_seq();
        let mut found = Found::default();
        let room = appetite - self.ahead.len();
        let (mut misses, mut passed) = (0, 0);
        let mut stopped = false;
        let mut read_to = self.read_to;
        view.scan(self.read_to.next(), &mut |seq, record| {
            if seq > last {
                return ControlFlow::Break(());
            }
            read_to = seq;
            if !stream.is_live(seq) || !reading.matches(record.subject) || marks.early.contains(&seq) {
                (misses, passed) = (misses + 1, passed + 1);
            } else {
                misses = 0;
                found.push(seq, record);
            }
            let is_enough = found.layout.len() >= room || found.bytes.len() + found.shared >= READ_BYTES_MAX;
            stopped = is_enough || misses >= MISSES_MAX || passed >= PASSED_MAX;
            if stopped { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        })?;
        self.looked_at += passed as u64;
        if let Err(error) = found.records(view, &mut self.ahead) {
            // What comes behind the last one that could be read is looked for again.
            self.read_to = self.ahead.back().map_or(self.read_to, |record| record.seq);
            return Err(error);
        }
        self.read_to = if stopped { read_to } else { last };
        Ok(())
    }
}

/// Whether a message that was settled without being delivered is in the count.
fn is_counted(seq: Seq, reading: Reading<'_>, marks: &Marks) -> Result<bool, ReadFailed> {
    if !reading.stream.is_live(seq) {
        return Ok(false);
    }
    Ok(match &marks.chosen {
        Some(chosen) if seq <= chosen.resume => chosen.seqs.binary_search(&seq).is_ok(),
        _ if reading.filters.is_empty() => true,
        _ => reading.view.record(seq)?.is_some_and(|record| reading.matches(&record.subject)),
    })
}

/// Records found by one scan, one after another in one buffer.
#[derive(Default)]
struct Found {
    bytes: BytesMut,
    /// Bytes of those that are not in there, because they are shared.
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

impl Found {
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

    /// Somebody waits for all of so many messages of this size, each on a subject of its own.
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
    fn what_was_read_ahead_of_a_rest_is_read_again_after_it() {
        for deliver_policy in [DeliverPolicy::All, DeliverPolicy::LastPerSubject] {
            let mut world = awaited(deliver_policy, 5, 10);
            let World { machine, view, now, dispatch, .. } = &mut world;
            let dispatch = dispatch.as_mut().unwrap();
            let step = dispatch.poll(machine, view, &|_| true, *now).unwrap();
            assert!(matches!(step, Step::Deliver(_)));
            view.reads.set(0);

            dispatch.rests();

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
                Seq(3) => Err(ReadFailed("for now".into())),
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

        // Each with each would be 400 million pairs, each time.
        assert_eq!(world.next(1), ["mine c1.7 1.4001.1.0 mine"]);
    }

    #[test]
    fn others_have_their_turn_while_a_rare_message_is_looked_for() {
        let mut world = World::empty(StreamConfig::default());
        world.publish("c1.rare", "first");
        world.publish_all(&[("c1.other", "x"); 10_000]);
        world.publish("c1.rare", "last");
        world.consumer(ConsumerConfig { filter_subject: "c1.rare".into(), ..no_acks() });
        assert_eq!(world.next(1), ["mine c1.rare 1.1.1.1 first"]);
        let request = || PullRequest { batch: 1, expires: Nanos::from_secs(1), ..PullRequest::default() };

        // Requests end in time meanwhile.
        assert_eq!(world.pull(request()), [""; 0]);
        assert!(world.dispatch().searches_on());
        world.now = world.now.plus(Nanos::from_secs(2));
        let timeout = "mine 408 Request Timeout, Nats-Pending-Messages: 1, Nats-Pending-Bytes: 0";
        assert_eq!(world.run(), [timeout]);
        assert!(!world.dispatch().searches_on());

        let mut turns = 1;
        let mut sent = world.pull(request());
        while world.dispatch().searches_on() {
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
