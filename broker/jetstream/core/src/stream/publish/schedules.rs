//! Message schedules: a stored message that specifies when another message is published.
//!
//! A schedule is active until it is removed, or a client stores another message on its subject. Messages that
//! name a scheduler leave it active, from feature level 3 on. When it is due, the leader proposes
//! the scheduled message, preceded by a claim that names the schedule, its due time and its next due time.
//! Replicas store the message if the claim refers to the active schedule and that time was not claimed
//! before. The claim alone determines the next state, so nodes need not agree on time zone rules.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use levee_protocol::api::schedule::{Schedule, ScheduleMark};
use levee_protocol::api::{ApiError, PublishIntent, RareIntent, Rollup, Ttl};
use levee_protocol::command::Undecodable;
use levee_protocol::record::{Block, BlockBuilder, RecordFlags, RecordRef};
use levee_protocol::subject::Subject;
use levee_protocol::time::Timestamp;
use levee_protocol::wire::headers::{HeaderBlock, HeaderBuilder};
use prost::Message;

use crate::old_rules::Rules;
use crate::rows::{RowKind, RowReader, StateRow};
use crate::stream::StreamMachine;
use crate::stream::messages::{Messages, Removals};
use crate::stream::outcome::PublishReply;
use crate::stream::publish::Admitted;
use crate::stream::reads::Reads;
use crate::stream::retention::limits::CapacityRequest;
use crate::stream::state::Settings;
use crate::stream::view::{MessageView, ReadFailed};
use crate::threshold::Threshold;

/// The most scheduled messages in one block.
const FIRED_MAX: Threshold<usize> = Threshold::new("schedules.fired", 256, 1);
/// A block of scheduled messages is closed once it reaches this size.
const FIRED_BYTES_MAX: usize = 1 << 20;
/// One pass tolerates this many unreadable schedules at each end of the due list.
const UNREADABLE_MAX: usize = 8;
/// The minimum number of schedules for a sweep of those whose message was removed.
const SWEEP_MIN: Threshold<usize> = Threshold::new("schedules.stale", 1024, 2);
/// A tick stops searching for removed schedules after this many live ones that are due. While those wait for
/// the wall clock, a tick runs every second.
const WAITING_MAX: usize = 4096;
/// The value of `Nats-Schedule-Next` when there is no next occurrence.
const PURGE: &str = "purge";

/// The active schedules.
#[derive(Debug, Default)]
pub(crate) struct Schedules {
    subjects: BTreeMap<Box<[u8]>, Pending>,
    due: BTreeSet<(Timestamp, Box<[u8]>)>,
    /// The subset of `due` that follows the stream's clock. Any number of others may be waiting for the wall
    /// clock.
    by_clock: BTreeSet<(Timestamp, Box<[u8]>)>,
    dirty: BTreeSet<Box<[u8]>>,
    /// Of a standby. Stored in the row of the empty subject.
    pub(in crate::stream) origin_mark: Option<ScheduleMark>,
}

/// An active schedule and its next occurrence.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
struct Pending {
    seq: u64,
    /// The last claimed due time, if any.
    claimed: Option<Timestamp>,
    next: Timestamp,
    /// Whether `next` is an absolute wall-clock time (`@at`) rather than derived from the stream's clock.
    is_absolute: bool,
}

impl Schedules {
    pub(crate) fn is_empty(&self) -> bool {
        self.subjects.is_empty()
    }

    pub(crate) fn next_due(&self) -> Option<Timestamp> {
        self.due.first().map(|(next, _)| *next)
    }

    /// Activates a stored schedule that follows the stream's clock.
    pub(crate) fn set(&mut self, subject: &[u8], seq: u64, next: Timestamp) {
        self.remove(subject);
        self.put(subject.into(), Pending { seq, claimed: None, next, is_absolute: false });
    }

    /// Activates a stored schedule with an absolute wall-clock time.
    pub(crate) fn set_absolute(&mut self, subject: &[u8], seq: u64, next: Timestamp) {
        self.remove(subject);
        self.put(subject.into(), Pending { seq, claimed: None, next, is_absolute: true });
    }

    /// Deactivates the subject's schedule and returns its sequence.
    pub(crate) fn remove(&mut self, subject: &[u8]) -> Option<u64> {
        let (subject, pending) = self.subjects.remove_entry(subject)?;
        let place = (pending.next, subject);
        self.due.remove(&place);
        self.by_clock.remove(&place);
        self.dirty.insert(place.1);
        Some(pending.seq)
    }

    /// Drops due schedules whose message was removed.
    pub(crate) fn drop_stale_due(&mut self, now: Timestamp, is_present: impl Fn(u64, &[u8]) -> bool) {
        let (mut gone, mut waiting) = (Vec::new(), 0);
        for (_, subject) in self.due.iter().take_while(|(next, _)| *next <= now) {
            if self.subjects.get(subject).is_none_or(|pending| !is_present(pending.seq, subject)) {
                gone.push(subject.clone());
                continue;
            }
            waiting += 1;
            if waiting == WAITING_MAX {
                break;
            }
        }
        self.remove_all(gone);
    }

    /// Drops schedules whose message was removed, once there are at least twice as many schedules as
    /// messages.
    pub(crate) fn sweep(&mut self, messages: &Messages) {
        if self.subjects.len() < SWEEP_MIN.get() || (self.subjects.len() as u64) / 2 < messages.count {
            return;
        }
        let gone = self.subjects.iter().filter(|(_, pending)| !messages.is_live(pending.seq));
        self.remove_all(gone.map(|(subject, _)| subject.clone()).collect());
    }

    /// Deactivates all schedules.
    pub(crate) fn clear(&mut self) {
        self.remove_all(self.subjects.keys().cloned().collect());
        self.set_origin_mark(None);
    }

    pub(in crate::stream) fn set_origin_mark(&mut self, mark: Option<ScheduleMark>) {
        if std::mem::replace(&mut self.origin_mark, mark) != mark {
            self.dirty.insert(Box::default());
        }
    }

    /// The sequence of the subject's schedule, if that is active and recurs.
    pub(in crate::stream) fn recurring(&self, subject: &[u8]) -> Option<u64> {
        self.subjects.get(subject).filter(|pending| !pending.is_absolute).map(|pending| pending.seq)
    }

    fn remove_all(&mut self, subjects: Vec<Box<[u8]>>) {
        for subject in subjects {
            self.remove(&subject);
        }
    }

    /// Records the claim if it is valid, and returns whether it was.
    fn claim(&mut self, subject: &[u8], claim: Claim) -> bool {
        let Some(pending) = self.subjects.get(subject).copied() else { return false };
        if pending.seq != claim.seq || pending.claimed.is_some_and(|claimed| claim.due <= claimed) {
            return false;
        }
        self.remove(subject);
        if let Some(next) = claim.next {
            self.put(subject.into(), Pending { claimed: Some(claim.due), next, ..pending });
        }
        true
    }

    fn put(&mut self, subject: Box<[u8]>, pending: Pending) {
        self.dirty.insert(subject.clone());
        self.index(subject, pending);
    }

    fn index(&mut self, subject: Box<[u8]>, pending: Pending) {
        let place = (pending.next, subject.clone());
        if !pending.is_absolute {
            self.by_clock.insert(place.clone());
        }
        self.due.insert(place);
        self.subjects.insert(subject, pending);
    }

    pub(crate) fn dirty_rows(&mut self, rows: &mut Vec<StateRow>) {
        for subject in std::mem::take(&mut self.dirty) {
            let value = match subject.is_empty() {
                true => self.origin_mark.map(|mark| mark.encode_to_vec()),
                false => self.subjects.get(&subject).map(Pending::encode),
            };
            rows.push(StateRow { kind: RowKind::Schedule, key: subject.into_vec(), value });
        }
    }

    pub(crate) fn all_rows(&self, rows: &mut Vec<StateRow>) {
        rows.extend(self.origin_mark.map(|mark| StateRow::put(RowKind::Schedule, &[], mark.encode_to_vec())));
        rows.extend(
            self.subjects
                .iter()
                .map(|(subject, pending)| StateRow::put(RowKind::Schedule, subject, pending.encode())),
        );
    }

    pub(crate) fn load_row(&mut self, key: &[u8], value: &[u8]) -> Result<(), Undecodable> {
        let mut reader = RowReader::new(RowKind::Schedule, value);
        if key.is_empty() {
            self.origin_mark = Some(ScheduleMark::decode(value).map_err(|_| reader.corrupt())?);
            return Ok(());
        }
        let seq = u64::from_le_bytes(reader.bytes()?);
        let claimed = Timestamp(i64::from_le_bytes(reader.bytes()?));
        let claimed = (claimed != Timestamp::ZERO).then_some(claimed);
        let next = Timestamp(i64::from_le_bytes(reader.bytes()?));
        // Older rows end here.
        let is_named = !reader.is_empty();
        self.index(key.into(), Pending { seq, claimed, next, is_absolute: is_named });
        Ok(())
    }
}

impl Pending {
    fn encode(&self) -> Vec<u8> {
        // Only `@at` can be due at `ZERO`, and such a schedule is removed once claimed.
        let claimed = self.claimed.unwrap_or(Timestamp::ZERO);
        let mut row = [self.seq.to_le_bytes(), claimed.0.to_le_bytes(), self.next.0.to_le_bytes()].concat();
        row.extend(self.is_absolute.then_some(1_u8));
        row
    }
}

/// The exclusive upper bound for the keys of all schedules due at `at`.
fn key_after(at: Timestamp) -> (Timestamp, Box<[u8]>) {
    (Timestamp(at.0.saturating_add(1)), Box::default())
}

/// The payload of the record that precedes a scheduled message. The record's subject is the schedule's.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
struct Claim {
    /// Sequence of the schedule.
    seq: u64,
    /// When it was due.
    due: Timestamp,
    /// When it is due next; `None` means never.
    next: Option<Timestamp>,
}

impl Claim {
    fn encode(self) -> Vec<u8> {
        let next = self.next.unwrap_or(Timestamp::ZERO);
        [self.seq.to_le_bytes(), self.due.0.to_le_bytes(), next.0.to_le_bytes()].concat()
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let mut reader = RowReader::new(RowKind::Schedule, bytes);
        let seq = u64::from_le_bytes(reader.bytes().ok()?);
        let due = Timestamp(i64::from_le_bytes(reader.bytes().ok()?));
        let next = Timestamp(i64::from_le_bytes(reader.bytes().ok()?));
        Some(Self { seq, due, next: (next != Timestamp::ZERO).then_some(next) })
    }
}

/// The effect of a message on schedules.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub(crate) enum Scheduling {
    /// Not a schedule. It deactivates any schedule on its own subject.
    #[default]
    None,
    /// A schedule that is due at this time on the stream's clock.
    Next(Timestamp),
    /// A schedule that is due at this absolute wall-clock time.
    At(Timestamp),
    /// Produced by a schedule.
    Fired,
    /// Ends the schedule on the given subject.
    Ends(Box<[u8]>),
}

impl StreamMachine {
    /// Validates a message's schedule headers, in nats-server's order, and returns their effect.
    pub(crate) fn check_schedule(
        &self,
        settings: &Settings,
        record: &RecordRef<'_>,
        intent: &PublishIntent<'_>,
        rare: &RareIntent<'_>,
    ) -> Result<Scheduling, ApiError> {
        let Some(pattern) = rare.schedule else {
            return self.check_end_of_schedule(settings, record, rare);
        };
        if !settings.config.allow_msg_schedules {
            return Err(ApiError::schedules_disabled());
        }
        let schedule = Schedule::parse(pattern, rare.schedule_time_zone)?;
        match rare.schedule_ttl.map(Ttl::parse) {
            None => {}
            Some(Ttl::Invalid) => return Err(ApiError::schedule_ttl_invalid()),
            Some(_) if !settings.config.allow_msg_ttl => return Err(ApiError::ttl_disabled()),
            Some(_) => {}
        }
        if rare.schedule_rollup.is_some_and(|rollup| rollup != "sub") {
            return Err(ApiError::schedule_rollup_invalid());
        }
        let is_captured =
            |text: &str| Subject::parse(text).is_ok() && settings.subjects.matches(text.as_bytes());
        let target =
            rare.schedule_target.filter(|target| target.as_bytes() != record.subject && is_captured(target));
        let Some(target) = target else { return Err(ApiError::schedule_target_invalid()) };
        let source = rare.schedule_source;
        if source.is_some_and(|source| {
            source.as_bytes() == record.subject || source == target || !is_captured(source)
        }) {
            return Err(ApiError::schedule_source_invalid());
        }
        if intent.rollup.is_some_and(|rollup| rollup != Rollup::Subject) {
            return Err(ApiError::schedule_rollup_invalid());
        }
        let next = schedule.first(record.timestamp).ok_or_else(ApiError::schedule_pattern_invalid)?;
        Ok(if let Schedule::At(_) = schedule { Scheduling::At(next) } else { Scheduling::Next(next) })
    }

    fn check_end_of_schedule(
        &self,
        settings: &Settings,
        record: &RecordRef<'_>,
        rare: &RareIntent<'_>,
    ) -> Result<Scheduling, ApiError> {
        let (next, scheduler) = match (rare.schedule_next, rare.scheduler) {
            (None, None) => return Ok(Scheduling::None),
            (next, scheduler) => (next, scheduler.unwrap_or_default()),
        };
        let is_literal = Subject::parse(scheduler).is_ok();
        if next != Some(PURGE) || !is_literal || scheduler.as_bytes() == record.subject {
            return Err(ApiError::scheduler_invalid());
        }
        if !settings.config.allow_msg_schedules {
            return Err(ApiError::schedules_disabled());
        }
        let subject = scheduler.as_bytes();
        let is_schedule = self.schedules.subjects.contains_key(subject);
        if !is_schedule && self.messages.present_subject(subject).is_some() {
            return Err(ApiError::scheduler_invalid());
        }
        Ok(Scheduling::Ends(subject.into()))
    }

    /// Updates the schedules for a message stored under `seq`.
    pub(crate) fn note_schedule(
        &mut self,
        subject: &[u8],
        seq: u64,
        scheduling: Scheduling,
        reads: &Reads<'_>,
        removals: &mut Removals,
    ) -> Result<(), ReadFailed> {
        match scheduling {
            Scheduling::None if self.schedules.is_empty() => {}
            Scheduling::None => drop(self.schedules.remove(subject)),
            Scheduling::Next(next) => self.schedules.set(subject, seq, next),
            Scheduling::At(next) => self.schedules.set_absolute(subject, seq, next),
            Scheduling::Fired => self.note_message_of_scheduler(subject),
            Scheduling::Ends(scheduler) => {
                self.note_message_of_scheduler(subject);
                self.end_schedule(&scheduler, reads, removals)?;
            }
        }
        Ok(())
    }

    /// A message that another subject's schedule produced, or that ends one, was stored on `subject`.
    pub(in crate::stream) fn note_message_of_scheduler(&mut self, subject: &[u8]) {
        if !self.level.schedule_survives_other_schedules() {
            self.schedules.remove(subject);
        }
    }

    pub(crate) fn end_schedule(
        &mut self,
        scheduler: &[u8],
        reads: &Reads<'_>,
        removals: &mut Removals,
    ) -> Result<(), ReadFailed> {
        if let Some(seq) = self.schedules.remove(scheduler)
            && self.messages.is_live(seq)
        {
            self.messages.remove(seq, reads, removals)?;
            self.messages.resolve_bounds(reads)?;
        }
        Ok(())
    }

    /// Removes the copy of a schedule when a copied message ends it. As in nats-server, it is found by
    /// subject, because a stream that copies has no active schedules.
    pub(crate) fn end_copied_schedule(
        &mut self,
        settings: &Settings,
        intent: &PublishIntent<'_>,
        reads: &Reads<'_>,
        removals: &mut Removals,
    ) -> Result<(), ReadFailed> {
        let may_remove = settings.config.allow_rollup_hdrs && !settings.config.deny_purge;
        let ending = intent.rare.as_ref().filter(|rare| may_remove && rare.schedule_next == Some(PURGE));
        let scheduler = ending.and_then(|rare| rare.scheduler);
        let subject = scheduler.and_then(|subject| self.messages.subjects.position(subject.as_bytes()));
        let Some(subject) = subject else { return Ok(()) };
        if !self.level.ends_only_the_copied_schedule() {
            self.messages.remove_older(subject, self.messages.last, reads, removals)?;
        } else {
            // A schedule replaces all earlier messages of its subject. Later ones came from other schedules.
            let schedule = self.messages.oldest_present(subject, reads)?;
            if let Some(schedule) = schedule.filter(|schedule| schedule.seq < self.messages.last) {
                self.messages.remove_indexed(subject, schedule, removals);
            }
        }
        self.messages.resolve_bounds(reads)
    }

    /// Stores a scheduled message if the preceding claim is valid.
    pub(crate) fn fire(
        &mut self,
        settings: &Settings,
        claim: &RecordRef<'_>,
        record: &RecordRef<'_>,
        position: u32,
        reads: &mut Reads<'_>,
        removals: &mut Removals,
    ) -> Result<PublishReply, ReadFailed> {
        let claimed = Claim::decode(claim.payload).filter(|_| !settings.config.sealed);
        let Some(claimed) = claimed.filter(|claimed| self.messages.is_present(claimed.seq, claim.subject))
        else {
            return Ok(PublishReply::Outdated);
        };
        if !self.schedules.claim(claim.subject, claimed) {
            return Ok(PublishReply::Outdated);
        }
        let bytes = record.stored_bytes(settings.config.storage);
        let intent = PublishIntent::parse(record.header).unwrap_or_default();
        let wanted =
            CapacityRequest { record, bytes, rolls_up: intent.rollup.is_some(), batch_effects: None };
        let refused = match settings.limits.check_size(record) {
            Err(error) => Some(error),
            Ok(()) => self.check_capacity(settings, &wanted, reads, removals)?,
        };
        let reply = match refused {
            Some(error) => PublishReply::Rejected(error),
            None => {
                reads.accept(position);
                let ttl = intent.ttl.filter(|_| settings.config.allow_msg_ttl);
                let message = Admitted::of_schedule(bytes, ttl, intent.rollup.is_some());
                self.store(settings, record, message, reads, removals)?
            }
        };
        if claimed.next.is_none() && self.messages.is_live(claimed.seq) {
            self.messages.remove(claimed.seq, reads, removals)?;
            self.messages.resolve_bounds(reads)?;
        }
        Ok(reply)
    }

    /// A block of due scheduled messages for the leader to propose, not necessarily all. `None` if none are
    /// due. Unreadable schedules are skipped and stay due. Fails only if none can be read.
    pub fn due_schedules(&self, now: Timestamp, view: &dyn MessageView) -> Result<Option<Block>, ReadFailed> {
        self.due_schedules_at(now, now, view)
    }

    /// Like `due_schedules`, for a stream clock `now` that may be ahead of the wall clock `day`. Schedules
    /// with an absolute time wait for the wall clock.
    pub fn due_schedules_at(
        &self,
        now: Timestamp,
        day: Timestamp,
        view: &dyn MessageView,
    ) -> Result<Option<Block>, ReadFailed> {
        let is_suspended = self.settings.as_ref().is_none_or(|settings| settings.ignores_time());
        if is_suspended || self.schedules.next_due().is_none_or(|next| next > now) {
            return Ok(None);
        }
        let reads = Reads::stored_only(view);
        let mut block = BlockBuilder::default();
        // Past the wall-clock time, only schedules that follow the stream's clock are due.
        let today = key_after(day.min(now));
        let ahead = self.schedules.by_clock.range(today.clone()..key_after(now));
        let mut due = self.schedules.due.range(..today).chain(ahead);
        let (mut fired, mut unreadable, mut failure) = (0, 0, None);
        while fired < FIRED_MAX.get() && unreadable < 2 * UNREADABLE_MAX && block.bytes() < FIRED_BYTES_MAX {
            // One corrupt block may hold any number of schedules, which stay at the front, so try the other
            // end too.
            let next = if unreadable < UNREADABLE_MAX { due.next() } else { due.next_back() };
            let Some((at, subject)) = next else { break };
            if let Some(pending) = self.schedules.subjects.get(subject)
                && self.messages.is_present(pending.seq, subject)
            {
                match self.write_fired(*at, subject, pending.seq, now, &reads, &mut block) {
                    Ok(()) => fired += 1,
                    Err(error) => (unreadable, failure) = (unreadable + 1, Some(error)),
                }
            }
        }
        match failure {
            Some(error) if block.is_empty() => Err(error),
            _ => Ok((!block.is_empty()).then(|| block.finish(now))),
        }
    }

    /// Whether a schedule is due by the stream's clock but still waits for the wall clock.
    #[must_use]
    pub fn has_early_schedules(&self, now: Timestamp, day: Timestamp) -> bool {
        let Schedules { due, by_clock, .. } = &self.schedules;
        let ahead = key_after(day.min(now))..key_after(now);
        due.range(ahead.clone()).ne(by_clock.range(ahead))
    }

    fn write_fired(
        &self,
        due: Timestamp,
        subject: &[u8],
        seq: u64,
        now: Timestamp,
        reads: &Reads<'_>,
        block: &mut BlockBuilder,
    ) -> Result<(), ReadFailed> {
        let schedule = reads.record(seq)?;
        let intent = PublishIntent::parse(&schedule.header).unwrap_or_default();
        // The schedule was validated when it was stored.
        let Some(rare) = &intent.rare else { return Ok(()) };
        let pattern = Schedule::parse(rare.schedule.unwrap_or_default(), rare.schedule_time_zone);
        let next = pattern.ok().and_then(|pattern| pattern.next(due, now));
        let source = rare.schedule_source.and_then(|source| self.messages.present_subject(source.as_bytes()));
        let content = match source {
            Some(entry) => Some(reads.record(entry.last)?),
            None => None,
        };
        let content = content.filter(|source| !self.is_expired(source.seq, &source.borrowed(), now));
        let content = content.unwrap_or_else(|| schedule.clone());
        block.push_flagged(RecordFlags::CLAIM, subject, b"", &Claim { seq, due, next }.encode());
        let mut header = HeaderBuilder::from_block(&content.header);
        header.remove_prefix("Nats-Schedule").remove_prefix("Nats-Expected-");
        for name in ["Nats-Scheduler", "Nats-Msg-Id", "Nats-TTL", "Nats-Rollup"] {
            header.remove(name);
        }
        header.push("Nats-Scheduler", subject);
        match next {
            Some(next) => header.push("Nats-Schedule-Next", next.to_string()),
            None => header.push("Nats-Schedule-Next", PURGE),
        };
        if let Some(ttl) = rare.schedule_ttl {
            header.push("Nats-TTL", ttl);
        }
        if let Some(rollup) = rare.schedule_rollup {
            header.push("Nats-Rollup", rollup);
        }
        let (target, header) = (rare.schedule_target.unwrap_or_default().as_bytes(), header.finish());
        let intent = PublishIntent::parse(&header).unwrap_or_default();
        // The state machine has no randomness, so a random bucket is derived from the schedule and its due
        // time.
        let mut drawn = seq ^ due.0.cast_unsigned();
        let mut draw = || {
            drawn = drawn.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            drawn >> 32
        };
        let (target, header) = match self.composition() {
            Some(composition) => {
                (composition.subject(target, &mut draw), composition.header(Cow::Borrowed(&header), &intent))
            }
            None => (Cow::Borrowed(target), Cow::Borrowed(&header[..])),
        };
        block.push_flagged(RecordFlags::FIRED, &target, &header, &content.payload);
        Ok(())
    }
}

/// Adds a subject rollup to a schedule's headers, so that it replaces earlier messages on its subject. `None`
/// if there is a rollup header already.
pub(crate) fn with_rollup(header: &[u8]) -> Option<Vec<u8>> {
    if HeaderBlock(header).get("Nats-Rollup").is_some() {
        return None;
    }
    let mut rolling = HeaderBuilder::from_block(header);
    rolling.push("Nats-Rollup", "sub");
    Some(rolling.finish())
}

#[cfg(test)]
mod tests {
    use levee_protocol::feature_level::FeatureLevel;
    use std::cell::Cell;

    use levee_protocol::api::{PurgeRequest, StreamConfig, SubjectTransform};
    use levee_protocol::command::StreamCommand;
    use levee_protocol::ids::Seq;
    use levee_protocol::subject::Filter;
    use levee_protocol::time::Nanos;

    use super::*;
    use crate::testing::{Bench, Watched};

    fn bench() -> Bench {
        let now = Timestamp(0);
        let mut bench = Bench::default();
        let config = StreamConfig {
            name: "S".into(),
            subjects: vec!["s.>".into(), "out".into()],
            max_msgs: -1,
            max_bytes: -1,
            max_msgs_per_subject: -1,
            allow_msg_schedules: true,
            allow_rollup_hdrs: true,
            ..StreamConfig::default()
        };
        bench.apply(&StreamCommand::Configure { now, created: now, revision: 1, config: Box::new(config) });
        bench
    }

    fn publish(bench: &mut Bench, pattern: &str, count: usize, payload: &[u8]) {
        let header = format!("NATS/1.0\r\nNats-Schedule: {pattern}\r\nNats-Schedule-Target: out\r\n\r\n");
        let mut block = BlockBuilder::default();
        for number in 0..count {
            block.push(format!("s.{number}").as_bytes(), header.as_bytes(), payload);
        }
        bench.apply(&StreamCommand::Publish(block.finish(Timestamp(0))));
    }

    fn due(bench: &Bench, now: Timestamp) -> Option<Block> {
        bench.machine.due_schedules(now, &bench.view).unwrap()
    }

    fn restart(bench: &mut Bench) {
        bench.checkpoint();
        bench.machine = bench.loaded();
    }

    #[test]
    fn a_block_of_large_messages_ends_early_and_the_rest_follow() {
        let mut bench = bench();
        publish(&mut bench, "@at 1970-01-01T00:00:01Z", 3, &vec![b'x'; FIRED_BYTES_MAX / 2]);

        let now = Timestamp(2_000_000_000);
        for fired in [2, 1] {
            let block = due(&bench, now).unwrap();
            assert_eq!(block.count(), fired * 2, "a claim and a message each");
            bench.apply(&StreamCommand::Publish(block));
        }
        assert_eq!(due(&bench, now), None);
    }

    #[test]
    fn unreadable_schedules_do_not_block_others() {
        let mut bench = bench();
        publish(&mut bench, "@at 1970-01-01T00:00:01Z", 100, b"x");
        let now = Timestamp(1_000_000_000);
        // This is the last schedule in subject order.
        let damaged =
            |seq: Seq| if seq == Seq(100) { Ok(()) } else { Err(ReadFailed::Other("damaged".into())) };

        let block = bench.machine.due_schedules(now, &Watched(&bench.view, damaged)).unwrap().unwrap();
        assert_eq!((block.count(), block.record(0).subject), (2, &b"s.99"[..]));
        bench.apply(&StreamCommand::Publish(block));

        assert!(bench.machine.due_schedules(now, &Watched(&bench.view, damaged)).is_err());
        assert_eq!(due(&bench, now).unwrap().count(), 2 * 99);
    }

    #[test]
    fn an_absolute_time_waits_for_the_wall_clock_when_the_stream_clock_is_ahead() {
        for pattern in ["@at 1970-01-01T00:01:00Z", "@every 60s"] {
            let is_named = pattern.starts_with("@at");
            let mut bench = bench();
            publish(&mut bench, pattern, 1, b"x");
            restart(&mut bench);
            let due = |now: i64, day: i64| {
                let (now, day) = (Timestamp(now * 1_000_000_000), Timestamp(day * 1_000_000_000));
                let block = bench.machine.due_schedules_at(now, day, &bench.view).unwrap();
                (block.is_some(), bench.machine.has_early_schedules(now, day))
            };

            assert_eq!(due(59, 0), (false, false), "{pattern}");
            assert_eq!(due(100, 59), (!is_named, is_named), "{pattern}");
            assert_eq!(due(101, 60), (true, false), "{pattern}");
        }
    }

    #[test]
    fn a_tick_checks_a_bounded_number_of_waiting_schedules() {
        let mut schedules = Schedules::default();
        for seq in 0..2 * WAITING_MAX {
            schedules.set_absolute(format!("s.{seq}").as_bytes(), seq as u64, Timestamp(1));
        }

        let looked_at = Cell::new(0);
        schedules.drop_stale_due(Timestamp(2), |seq, _| {
            looked_at.update(|looked_at| looked_at + 1);
            seq > 0
        });

        assert_eq!(looked_at.get(), WAITING_MAX + 1);
        assert_eq!(schedules.subjects.len(), 2 * WAITING_MAX - 1, "the first one was removed");
    }

    #[test]
    fn an_out_of_range_time_fires_immediately_or_never() {
        for restarts in [false, true] {
            let mut bench = bench();
            publish(&mut bench, "@at 1600-01-01T00:00:00Z", 1, b"past");
            if restarts {
                restart(&mut bench);
            }
            let block = due(&bench, Timestamp(0)).unwrap();
            bench.apply(&StreamCommand::Publish(block));
            assert_eq!(bench.view.records().map(|record| &*record.payload).collect::<Vec<_>>(), [b"past"]);
            assert_eq!(bench.machine.last_for(&Filter::parse("out").unwrap()), Some(Seq(2)));
            assert_eq!(bench.machine.next_tick(), None);
        }

        let mut bench = bench();
        publish(&mut bench, "@at 2300-01-01T00:00:00Z", 1, b"future");
        assert_eq!(bench.machine.next_tick(), Some(Timestamp(i64::MAX)));
        assert_eq!(due(&bench, Timestamp(i64::MAX - 1)), None);
    }

    #[test]
    fn a_scheduled_message_leaves_the_schedule_of_its_target_active_from_level_3_on() {
        for (level, is_active) in [(FeatureLevel(2), false), (FeatureLevel(3), true)] {
            let mut bench = bench();
            bench.apply(&StreamCommand::RaiseLevel { level });
            publish(&mut bench, "@at 1970-01-01T00:00:05Z", 1, b"later");
            let mut block = BlockBuilder::default();
            let header =
                "NATS/1.0\r\nNats-Schedule: @at 1970-01-01T00:00:01Z\r\nNats-Schedule-Target: s.0\r\n\r\n";
            block.push(b"s.first", header.as_bytes(), b"first");
            bench.apply(&StreamCommand::Publish(block.finish(Timestamp(0))));

            let block = due(&bench, Timestamp(1_000_000_000)).unwrap();
            bench.apply(&StreamCommand::Publish(block));
            restart(&mut bench);

            assert_eq!(due(&bench, Timestamp(5_000_000_000)).is_some(), is_active, "level {level}");
        }
    }

    #[test]
    fn a_time_is_claimed_once() {
        let mut bench = bench();
        publish(&mut bench, "@every 1s", 1, b"x");
        let block = due(&bench, Timestamp(1_000_000_000)).unwrap();
        bench.apply(&StreamCommand::Publish(block.clone()));
        restart(&mut bench);
        let before = bench.machine.state();
        bench.apply(&StreamCommand::Publish(block));
        assert_eq!(bench.machine.state(), before);
    }

    #[test]
    fn a_message_of_a_schedule_is_stored_like_one_that_a_client_publishes() {
        let (mut bench, now) = (bench(), Timestamp(0));
        let config = StreamConfig {
            subject_transform: Some(SubjectTransform { src: "out".into(), dest: "stored.out".into() }),
            allow_msg_ttl: true,
            subject_delete_marker_ttl: Nanos::from_secs(5),
            ..bench.machine.config().unwrap().clone()
        };
        bench.apply(&StreamCommand::Configure { now, created: now, revision: 2, config: Box::new(config) });
        publish(&mut bench, "@at 1970-01-01T00:00:01Z\r\nNats-Schedule-TTL: 1s", 1, b"x");

        let block = due(&bench, Timestamp(1_000_000_000)).unwrap();
        bench.apply(&StreamCommand::Publish(block));

        let stored = bench.view.records().next().unwrap();
        assert_eq!(stored.subject, "stored.out");
        assert_eq!(HeaderBlock(&stored.header).get_str("Nats-TTL"), Some("5"));
    }

    #[test]
    fn stale_schedules_are_swept_once_they_dominate() {
        let now = Timestamp(0);
        let mut bench = bench();
        publish(&mut bench, "@at 2200-01-01T00:00:00Z", SWEEP_MIN.get(), b"x");
        let held = |bench: &Bench| bench.machine.schedules.subjects.len();
        let kept = SWEEP_MIN.get() / 2;
        let request = PurgeRequest { seq: (SWEEP_MIN.get() - kept) as u64, ..PurgeRequest::default() };
        bench.apply(&StreamCommand::Purge { now, request });
        bench.apply(&StreamCommand::Tick { now });
        assert_eq!(held(&bench), SWEEP_MIN.get(), "not yet twice as many as messages");

        bench.apply(&StreamCommand::DeleteMessage { now, seq: Seq(SWEEP_MIN.get() as u64) });
        bench.apply(&StreamCommand::Tick { now });
        assert_eq!(held(&bench) as u64, bench.machine.messages.count);
        assert_eq!(bench.machine.schedules.due.len(), held(&bench));
        bench.checkpoint();
        assert_eq!(bench.loaded().all_rows(), bench.machine.all_rows());
    }
}
