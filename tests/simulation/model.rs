//! A reference model of a stream, with no indexes, blocks or lazy work. It applies the committed commands and
//! predicts the replies and the messages that every replica must have.
//!
//! It covers the features that the workload uses: limits, message ids, TTLs, rollups, purge, message
//! deletion, counters, atomic batches, schedules, limit changes and expiring duplicate windows. It also
//! covers work queues with one consumer, which acks explicitly or by flow-control replies, and interest
//! retention with several consumers, which ack explicitly and are reset, deleted and recreated. Consumer
//! guarantees are in [`deliveries`](crate::deliveries). It carries out purges and rollups [at once](purged).
//! [`unfinished`] says which other removals a command may leave to later ones.

mod purged;
mod unfinished;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use bytes::Bytes;
use levee_protocol::api::{ConsumerCreateAction, DiscardPolicy, RetentionPolicy, StreamConfig};
use levee_protocol::command::progress::Settlement;
use levee_protocol::command::{ConsumerProgress, StreamCommand};
use levee_protocol::ids::ConsumerName;
use levee_protocol::record::{Block, Record, RecordFlags, RecordRef, stored_bytes};
use levee_protocol::subject::Filter;
use levee_protocol::time::{Nanos, Timestamp};
use levee_protocol::wire::headers::HeaderBlock;

use self::purged::Purged;
use self::unfinished::{Applied, Phase, Unfinished};
use crate::counters;
use crate::deliveries::Expiry;
use crate::schedules::Timetable;

/// One message as it must be read back.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct Message {
    /// Its subject.
    pub(crate) subject: Bytes,
    /// Its header block.
    pub(crate) header: Bytes,
    /// Its body, which begins with a word that no other publish uses.
    pub(crate) payload: Bytes,
    /// The time at which the leader accepted it.
    pub(crate) at: Timestamp,
    bytes: u64,
}

impl Message {
    /// Converts a stored record.
    pub(crate) fn of(record: &RecordRef<'_>) -> Self {
        Self {
            subject: Bytes::copy_from_slice(record.subject),
            header: Bytes::copy_from_slice(record.header),
            payload: Bytes::copy_from_slice(record.payload),
            at: record.timestamp,
            bytes: 0,
        }
    }

    /// Whether a record that was read has exactly this message.
    pub(crate) fn is_stored_as(&self, record: &Record) -> bool {
        (&self.subject, &self.header, &self.payload, self.at)
            == (&record.subject, &record.header, &record.payload, record.timestamp)
    }

    /// Whether this is another stream's copy of `stored`. Headers are ignored, because a copy may add some.
    pub(crate) fn is_copy_of(&self, stored: &Self) -> bool {
        (&self.subject, &self.payload) == (&stored.subject, &stored.payload)
    }
}

/// The counters every replica must show after the same command.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(crate) struct Totals {
    /// Live messages.
    pub(crate) messages: u64,
    /// Their accounted size.
    pub(crate) bytes: u64,
    /// First live sequence, or one more than the last.
    pub(crate) first: u64,
    /// Last assigned sequence.
    pub(crate) last: u64,
}

/// The expected reply to a command.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) enum Expected {
    /// One per record.
    Publish(Vec<Verdict>),
    /// About this many messages were removed.
    Purged(RangeInclusive<u64>),
    /// The message was removed.
    Deleted,
    /// The configuration took effect.
    Configured,
    /// A rule refused it.
    Refused,
    /// The model makes no prediction.
    Anything,
}

/// The outcome for one record.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Verdict {
    /// Stored under this sequence.
    Stored(u64),
    /// A duplicate of this sequence.
    Duplicate(u64),
    /// Refused by a limit.
    Refused,
}

/// One consumer's interest.
struct Wanting {
    /// The log index of its creation or last reset.
    incarnation: u64,
    filters: Vec<Filter>,
}

/// The expected state of the stream.
#[derive(Default)]
pub(crate) struct Model {
    config: Option<StreamConfig>,
    live: BTreeMap<u64, Message>,
    /// Every message that was ever stored, by sequence.
    ever: BTreeMap<u64, Message>,
    /// The sequence of every message that was ever stored, by its `identity`.
    stored: BTreeMap<Bytes, u64>,
    /// The sequence and time at which each message id was stored.
    ids: BTreeMap<String, (u64, Timestamp)>,
    /// Expiry times of messages with a TTL.
    ends: BTreeMap<u64, Timestamp>,
    /// Each consumer's interest.
    wanted: BTreeMap<ConsumerName, Wanting>,
    timetable: Timetable,
    /// Messages that each consumer has finished with.
    done: BTreeSet<(ConsumerName, u64)>,
    bytes: u64,
    /// First sequence while the stream is empty.
    empty_first: u64,
    last: u64,
    purged: Purged,
    unfinished: Unfinished,
}

impl Model {
    /// The live messages.
    pub(crate) fn live(&self) -> &BTreeMap<u64, Message> {
        &self.live
    }

    /// The message that was stored under this sequence, at any time.
    pub(crate) fn ever(&self, seq: u64) -> Option<&Message> {
        self.ever.get(&seq)
    }

    /// The counters.
    pub(crate) fn totals(&self) -> Totals {
        let purged = &self.purged.counted;
        Totals {
            messages: (self.live.len() + purged.len()) as u64,
            bytes: self.bytes + purged.values().sum::<u64>(),
            first: self.live.keys().take(1).chain(purged.keys()).min().copied().unwrap_or(self.empty_first),
            last: self.last,
        }
    }

    /// Applies a committed command. `Err` if the command itself violates a guarantee, or a sweep does.
    pub(crate) fn apply(
        &mut self,
        command: &StreamCommand,
        applied: &Applied<'_>,
    ) -> Result<Expected, String> {
        let expected = self.apply_rules(command, applied)?;
        self.end_entry(command, applied);
        self.compare_purged(applied)?;
        Ok(expected)
    }

    fn apply_rules(&mut self, command: &StreamCommand, applied: &Applied<'_>) -> Result<Expected, String> {
        let index = applied.index;
        match command {
            StreamCommand::Configure { config, .. } => {
                self.configure((**config).clone(), applied)?;
                Ok(Expected::Configured)
            }
            StreamCommand::Publish(block) => self.publish(block, applied).map(Expected::Publish),
            StreamCommand::Purge { request, .. } => {
                if request.keep > 0 && request.seq > 0 {
                    return Ok(Expected::Refused);
                }
                Ok(self.purge(&request.filter, request.seq, request.keep, applied))
            }
            StreamCommand::DeleteMessage { seq, .. } | StreamCommand::EraseMessage { seq, .. } => {
                Ok(if self.remove(seq.0) { Expected::Deleted } else { Expected::Refused })
            }
            StreamCommand::Tick { .. } => {
                self.expire(applied);
                self.enforce(applied, Phase::BeforeStep);
                self.follow_step(applied)?;
                Ok(Expected::Anything)
            }
            StreamCommand::CreateConsumer { name, config, action, .. } => {
                if *action != ConsumerCreateAction::Update {
                    let filters = config.filters().filter_map(|filter| Filter::parse(filter).ok());
                    let wanting = || Wanting { incarnation: index, filters: filters.collect() };
                    self.wanted.entry(name.clone()).or_insert_with(wanting);
                }
                Ok(Expected::Anything)
            }
            StreamCommand::CopyConsumer { name, config, .. } => {
                let filters = config.filters().filter_map(|filter| Filter::parse(filter).ok());
                let wanting = || Wanting { incarnation: index, filters: filters.collect() };
                self.wanted.entry(name.clone()).or_insert_with(wanting);
                Ok(Expected::Anything)
            }
            StreamCommand::DeleteConsumer { name, .. } => {
                if !self.wanted.contains_key(name) {
                    return Ok(Expected::Refused);
                }
                self.release(name, applied, |model| {
                    model.wanted.remove(name);
                    model.done.retain(|(of, _)| of != name);
                });
                Ok(Expected::Anything)
            }
            StreamCommand::ResetConsumer { name, seq, .. } => {
                if !self.wanted.contains_key(name) {
                    return Ok(Expected::Refused);
                }
                self.release(name, applied, |model| model.begins_again(name, seq.0, index));
                Ok(Expected::Anything)
            }
            StreamCommand::Progress(progress) => {
                if self.retention() != RetentionPolicy::Limits {
                    progress.consumers.iter().for_each(|row| self.progress(row, applied));
                }
                Ok(Expected::Anything)
            }
            StreamCommand::PauseConsumer { .. }
            | StreamCommand::AdvanceConsumer { .. }
            | StreamCommand::EndTransaction { .. }
            | StreamCommand::RaiseLevel { .. }
            | StreamCommand::UnconfirmedCopies { .. }
            | StreamCommand::Tier { .. } => Ok(Expected::Anything),
            StreamCommand::Return { .. } => Err("a return that no operator requested".to_owned()),
            StreamCommand::Site { .. }
            | StreamCommand::RequestGap { .. }
            | StreamCommand::RenewLease { .. } => {
                Err("a site command in a stream without a standby".to_owned())
            }
            StreamCommand::Compact { .. } => Err("a compaction of a stream that is not compacted".to_owned()),
            StreamCommand::SkipUnsynced { .. } => {
                Err("a gap in a stream that syncs every message".to_owned())
            }
            StreamCommand::Erase { .. } => Err("an erasure that no operator requested".to_owned()),
            StreamCommand::SkipLost { .. } => Err("a skip that no operator requested".to_owned()),
            // A restored stream has no model.
            StreamCommand::RestoreBegin { .. }
            | StreamCommand::RestoreConsumer { .. }
            | StreamCommand::Restore(_)
            | StreamCommand::RestoreEnd { .. } => Err("a restore that nobody asked for".to_owned()),
        }
    }

    fn configure(&mut self, config: StreamConfig, applied: &Applied<'_>) -> Result<(), String> {
        let first = self.config.is_none();
        self.config = Some(config);
        if !first {
            if applied.has_sweep_of(applied.index) {
                // An update that begins a sweep takes a step of the oldest one.
                self.follow_step(applied)?;
            }
            self.enforce_subjects(applied);
            self.enforce(applied, Phase::AfterStep);
        }
        Ok(())
    }

    /// Removes the messages whose TTL has ended.
    fn expire(&mut self, applied: &Applied<'_>) {
        if self.unfinished.suspends_limits() {
            return;
        }
        let clock = applied.clock();
        let due: Vec<u64> = self.ends.iter().filter(|(_, end)| **end <= clock).map(|(seq, _)| *seq).collect();
        for seq in due {
            if self.leaves_to_next_chunk(seq, applied) {
                continue;
            }
            self.ends.remove(&seq);
            self.remove(seq);
        }
    }

    fn publish(&mut self, block: &Block, applied: &Applied<'_>) -> Result<Vec<Verdict>, String> {
        let clock = applied.clock();
        self.expire(applied);
        self.enforce(applied, Phase::BeforeStep);
        if self.unfinished.suspends_limits() {
            self.follow_step(applied)?;
        }
        let mut verdicts = Vec::new();
        let window = self.config.as_ref().map_or(Nanos::ZERO, |config| config.duplicate_window);
        if window < WINDOW_BEYOND_RETRIES {
            self.ids.retain(|_, (_, at)| clock.since(*at) < window);
        }
        let mut broken = BTreeSet::new();
        let mut position = 0;
        while position < block.count() {
            let (flags, chain) = (block.flags(position), block.chain(position));
            let last = match flags {
                _ if chain > 0 && broken.contains(&chain) => {
                    verdicts.push(Verdict::Refused);
                    position
                }
                RecordFlags::CLAIM => {
                    verdicts.push(Verdict::Refused);
                    verdicts.push(self.fire(block, position, applied)?);
                    position + 1
                }
                _ if flags.contains(RecordFlags::IN_BATCH) => {
                    let last = end_of(block, position);
                    self.publish_batch(block, position..=last, applied, &mut verdicts)?;
                    last
                }
                _ => {
                    let message = self.message(block, position);
                    let verdict = match self.judge(&message) {
                        Some(verdict) => verdict,
                        None => self.store(message, clock, applied)?,
                    };
                    if verdict == Verdict::Refused {
                        broken.insert(chain);
                    }
                    verdicts.push(verdict);
                    position
                }
            };
            position = last + 1;
        }
        self.enforce(applied, Phase::AfterStep);
        Ok(verdicts)
    }

    /// Stores an atomic batch completely or not at all.
    fn publish_batch(
        &mut self,
        block: &Block,
        positions: RangeInclusive<u32>,
        applied: &Applied<'_>,
        verdicts: &mut Vec<Verdict>,
    ) -> Result<(), String> {
        let messages: Vec<Message> = positions.map(|position| self.message(block, position)).collect();
        let is_stored = messages.iter().all(|message| self.judge(message).is_none());
        for message in messages {
            verdicts.push(if is_stored {
                self.store(message, applied.clock(), applied)?
            } else {
                Verdict::Refused
            });
        }
        Ok(())
    }

    /// Handles a scheduled message and the leader's claim that precedes it.
    fn fire(&mut self, block: &Block, position: u32, applied: &Applied<'_>) -> Result<Verdict, String> {
        let live = &self.live;
        let is_live = |seq| live.contains_key(&seq);
        let claim = block.record(position);
        let Some(gone) = self.timetable.claimed(&claim, block.timestamp(), is_live)? else {
            return Ok(Verdict::Refused);
        };
        let verdict = self.store(self.message(block, position + 1), block.timestamp(), applied)?;
        if let Some(seq) = gone {
            self.remove(seq);
        }
        Ok(verdict)
    }

    fn message(&self, block: &Block, position: u32) -> Message {
        let record = block.record_owned(position, levee_protocol::ids::Seq::NONE);
        let storage = self.config.as_ref().map(|config| config.storage).unwrap_or_default();
        Message {
            bytes: stored_bytes(storage, record.subject.len(), record.header.len(), record.payload.len()),
            subject: record.subject,
            header: record.header,
            payload: record.payload,
            at: block.timestamp(),
        }
    }

    /// Why a message is not stored, if it is not.
    fn judge(&self, message: &Message) -> Option<Verdict> {
        let header = HeaderBlock(&message.header);
        let config = self.config.clone().unwrap_or_default();
        if header.get("Nats-TTL").is_some() && !config.allow_msg_ttl {
            return Some(Verdict::Refused);
        }
        if let Some((seq, _)) = header.get_str("Nats-Msg-Id").and_then(|id| self.ids.get(id)) {
            return Some(Verdict::Duplicate(*seq));
        }
        let expected = header.get_str("Nats-Expected-Last-Sequence");
        if expected.is_some_and(|expected| expected.parse() != Ok(self.last)) {
            return Some(Verdict::Refused);
        }
        if config.allow_msg_counter && !self.adds_up(message) {
            return Some(Verdict::Refused);
        }
        let refused = config.discard == DiscardPolicy::New && !self.has_room(&config, message);
        refused.then_some(Verdict::Refused)
    }

    /// Whether an increment's sum equals the previous sum plus the increment.
    fn adds_up(&self, message: &Message) -> bool {
        let before = self.live.values().rev().find(|other| other.subject == message.subject);
        let before = before.map_or(Some(0), |other| counters::shown(&other.payload));
        let increment = HeaderBlock(&message.header).get_str("Nats-Incr").and_then(|text| text.parse().ok());
        let sum = before.zip(increment).map(|(before, increment): (i64, i64)| before + increment);
        sum.is_some() && sum == counters::shown(&message.payload)
    }

    fn store(
        &mut self,
        message: Message,
        clock: Timestamp,
        applied: &Applied<'_>,
    ) -> Result<Verdict, String> {
        self.last += 1;
        let header = HeaderBlock(&message.header);
        if let Some(id) = header.get_str("Nats-Msg-Id") {
            self.ids.insert(id.to_owned(), (self.last, clock));
        }
        let stored = Ok(Verdict::Stored(self.last));
        if self.retention() == RetentionPolicy::Interest && !self.is_wanted(&message.subject) {
            if header.get_str("Nats-Rollup") == Some("all") {
                self.roll_up(None);
            }
            if self.live.is_empty() {
                self.empty_first = self.last + 1;
            }
            return stored;
        }
        let word = identity(&message.header, &message.payload);
        let window = self.config.as_ref().map_or(Nanos::ZERO, |config| config.duplicate_window);
        // A retry after the duplicate window is not detected as a duplicate.
        if let Some(before) = self.stored.insert(word.clone(), self.last)
            && window >= WINDOW_BEYOND_RETRIES
        {
            let word = String::from_utf8_lossy(&word).into_owned();
            return Err(format!("{word} is stored twice, as {before} and as {}", self.last));
        }
        self.bytes += message.bytes;
        if let Some(ttl) = header.get_str("Nats-TTL") {
            self.ends.insert(self.last, end(message.at, ttl));
        }
        self.timetable.stored(&message.subject, self.last, &message.header, message.at);
        let rollup = header.get_str("Nats-Rollup").map(str::to_owned);
        let subject = message.subject.clone();
        self.ever.insert(self.last, message.clone());
        self.live.insert(self.last, message);
        if let Some(scope) = rollup {
            self.roll_up((scope == "sub").then_some(&subject));
        }
        self.enforce_subject(&subject, applied);
        stored
    }

    /// Whether no schedule is pending.
    pub(crate) fn nothing_is_scheduled(&self) -> bool {
        self.timetable.is_done(|seq| self.live.contains_key(&seq))
    }

    /// Removes all messages before the last one, or only those on `subject`.
    fn roll_up(&mut self, subject: Option<&Bytes>) {
        let before = self.live.range(..self.last);
        let rolled = before.filter(|(_, message)| subject.is_none_or(|subject| message.subject == *subject));
        let gone: Vec<u64> = rolled.map(|(seq, _)| *seq).collect();
        self.take(&gone, subject.is_none());
    }

    fn retention(&self) -> RetentionPolicy {
        self.config.as_ref().map_or(RetentionPolicy::Limits, |config| config.retention)
    }

    fn is_wanted(&self, subject: &[u8]) -> bool {
        self.wanted.values().any(|wanting| wants(&wanting.filters, subject))
    }

    /// Whether a consumer is interested in a message and has not finished with it.
    fn needs(&self, name: &ConsumerName, seq: u64) -> bool {
        let Some((wanting, message)) = self.wanted.get(name).zip(self.live.get(&seq)) else { return false };
        wants(&wanting.filters, &message.subject) && !self.done.contains(&(name.clone(), seq))
    }

    fn is_needed(&self, seq: u64) -> bool {
        self.wanted.keys().any(|name| self.needs(name, seq))
    }

    /// Resets a consumer: it needs only the messages from `start` on, or all live ones if `start` is zero.
    fn begins_again(&mut self, name: &ConsumerName, start: u64, index: u64) {
        self.done.retain(|(of, _)| of != name);
        self.done.extend(self.live.range(..start).map(|(seq, _)| (name.clone(), *seq)));
        if let Some(wanting) = self.wanted.get_mut(name) {
            wanting.incarnation = index;
        }
    }

    /// Applies a change to a consumer. Under interest retention, removes the messages that no consumer needs
    /// any more.
    fn release(&mut self, name: &ConsumerName, applied: &Applied<'_>, change: impl FnOnce(&mut Self)) {
        let needed: Vec<u64> = self.live.keys().copied().filter(|seq| self.needs(name, *seq)).collect();
        change(self);
        if self.retention() == RetentionPolicy::Interest {
            for seq in needed {
                if !self.is_needed(seq) && !self.leaves_to_release(seq, applied) {
                    self.remove(seq);
                }
            }
        }
    }

    /// Removes a message once all interested consumers have finished with it.
    fn progress(&mut self, row: &ConsumerProgress, applied: &Applied<'_>) {
        // Ignore rows from before a reset, or from an earlier consumer of the same name.
        if self.wanted.get(&row.name).is_none_or(|wanting| wanting.incarnation != row.incarnation) {
            return;
        }
        for run in row.settled.iter().filter(|run| run.how != Settlement::Exhausted) {
            let settled: Vec<u64> = match run.how {
                Settlement::AckedAll => self.live.range(..=run.last.0).map(|(seq, _)| *seq).collect(),
                _ => (run.first.0..=run.last.0).collect(),
            };
            for seq in settled {
                // A cumulative ack also covers the messages that an earlier one has left to a sweep.
                if !self.done.insert((row.name.clone(), seq)) && self.unfinished.is_releasing(seq) {
                    continue;
                }
                let Some(message) = self.live.get(&seq) else { continue };
                let is_wanted = wants(&self.wanted[&row.name].filters, &message.subject);
                if is_wanted
                    && !self.is_needed(seq)
                    && !(run.how == Settlement::AckedAll && self.leaves_to_release(seq, applied))
                {
                    self.remove(seq);
                }
            }
        }
    }

    fn has_room(&self, config: &StreamConfig, message: &Message) -> bool {
        let same_subject = || self.live.values().filter(|other| other.subject == message.subject);
        let takes_a_place =
            limit(config.max_msgs_per_subject).is_some_and(|max| same_subject().count() as u64 >= max);
        if !takes_a_place && limit(config.max_msgs).is_some_and(|max| self.live.len() as u64 >= max) {
            return false;
        }
        if limit(config.max_bytes).is_some_and(|max| self.bytes + message.bytes > max) {
            let freed =
                if takes_a_place { same_subject().next().map_or(0, |oldest| oldest.bytes) } else { 0 };
            return freed >= message.bytes;
        }
        true
    }

    fn enforce_subjects(&mut self, applied: &Applied<'_>) {
        let subjects: BTreeSet<Bytes> = self.live.values().map(|message| message.subject.clone()).collect();
        for subject in subjects {
            self.enforce_subject(&subject, applied);
        }
    }

    fn enforce_subject(&mut self, subject: &Bytes, applied: &Applied<'_>) {
        let Some(max) = self.config.as_ref().and_then(|config| limit(config.max_msgs_per_subject)) else {
            return;
        };
        loop {
            let mut of_subject = self.live.iter().filter(|(_, message)| message.subject == subject);
            let oldest = of_subject.next().map(|(seq, _)| *seq);
            match oldest {
                Some(oldest)
                    if of_subject.count() as u64 + 1 > max && !applied.leaves_to_subject_limit(oldest) =>
                {
                    self.remove(oldest)
                }
                _ => return,
            };
        }
    }

    fn enforce(&mut self, applied: &Applied<'_>, phase: Phase) {
        let (config, clock) = (self.config.clone().unwrap_or_default(), applied.clock());
        let (max_msgs, max_bytes) = self.size_limits(&config, applied, phase);
        let bounded = config.discard == DiscardPolicy::Old;
        while let Some((seq, oldest)) = self.live.first_key_value() {
            let too_many = max_msgs.is_some_and(|max| self.live.len() as u64 > max);
            let too_large = max_bytes.is_some_and(|max| self.bytes > max);
            let too_old = config.max_age.0 > 0 && oldest.at.plus(config.max_age) <= clock;
            let seq = *seq;
            let is_large = bounded && (too_many || too_large);
            let over = too_old || (is_large && !self.leaves_to_purge(seq, &config, applied));
            if !over || self.leaves_to_next_chunk(seq, applied) {
                return;
            }
            self.remove(seq);
        }
    }

    fn purge(&mut self, filter: &str, below: u64, keep: u64, applied: &Applied<'_>) -> Expected {
        let everything = filter.is_empty() || filter == ">";
        let filter =
            Filter::parse(if everything { ">" } else { filter }).expect("the workload's filters are valid");
        let below = if below > 0 { below } else { u64::MAX };
        let matching = self.live.range(..below).filter(|(_, message)| filter.matches(&message.subject));
        let mut gone: Vec<u64> = matching.map(|(seq, _)| *seq).collect();
        if keep > 0 {
            let newest = self.newest_unkept(&gone, keep, applied);
            gone.retain(|seq| Some(*seq) <= newest);
        }
        let counts = self.take(&gone, everything);
        if everything && keep == 0 && below == u64::MAX {
            self.empty_first = self.empty_first.max(self.last + 1);
        } else if everything && keep == 0 && below > self.last {
            // As in NATS: sequences up to the requested one count as assigned.
            self.last = below - 1;
            self.empty_first = below;
        }
        self.note_purge(counts, applied)
    }

    /// Adopts the stream's view of whether an expired message is still stored. Consumers skip it without
    /// settling it, so retention may remove it on a different ack than the model expects, or leave it to the
    /// tick.
    pub(crate) fn follow_expired(&mut self, seq: u64, is_stored: bool) {
        if !is_stored {
            self.remove(seq);
        } else if self.live.insert(seq, self.ever[&seq].clone()).is_none() {
            self.bytes += self.ever[&seq].bytes;
        }
    }

    /// The expired messages whose removal `command` may decide through the consumers' retention.
    pub(crate) fn expired_at_stake(&self, command: &StreamCommand, expiry: Expiry) -> Vec<u64> {
        let settles = matches!(
            command,
            StreamCommand::Progress(_)
                | StreamCommand::DeleteConsumer { .. }
                | StreamCommand::ResetConsumer { .. }
        );
        if !settles || self.retention() == RetentionPolicy::Limits {
            return Vec::new();
        }
        self.live.iter().filter(|(_, message)| expiry.covers(message)).map(|(seq, _)| *seq).collect()
    }

    fn remove(&mut self, seq: u64) -> bool {
        let Some(gone) = self.live.remove(&seq) else { return false };
        self.bytes -= gone.bytes;
        self.empty_first = self.last + 1;
        true
    }
}

/// A duplicate window longer than any client keeps retrying.
pub(crate) const WINDOW_BEYOND_RETRIES: Nanos = Nanos::from_secs(3600);

fn wants(filters: &[Filter], subject: &[u8]) -> bool {
    filters.is_empty() || filters.iter().any(|filter| filter.matches(subject))
}

/// Identifies a message whose body has no unique word.
pub(crate) const WORD_HEADER: &str = "Sim-Word";

/// A message's unique identity: the id of a dead letter, the word in the header, or the first word of the
/// body. A scheduled message adds its scheduler and next due time.
pub(crate) fn identity(header: &[u8], payload: &Bytes) -> Bytes {
    let header = HeaderBlock(header);
    let named = header.get("Levee-Dead-Sequence").and_then(|_| header.get("Nats-Msg-Id"));
    let word =
        named.or_else(|| header.get(WORD_HEADER)).map_or_else(|| first_word(payload), Bytes::copy_from_slice);
    match (header.get("Nats-Scheduler"), header.get("Nats-Schedule-Next")) {
        (Some(scheduler), Some(next)) => [&word, scheduler, next].join(&b" "[..]).into(),
        _ => word,
    }
}

/// Where the batch that begins at `first` ends.
fn end_of(block: &Block, first: u32) -> u32 {
    let ends = |position: &u32| block.flags(*position).contains(RecordFlags::ENDS_BATCH);
    (first..block.count()).find(ends).expect("the workload ends its batches")
}

/// The word that identifies a body.
fn first_word(payload: &Bytes) -> Bytes {
    let end = payload.iter().position(|byte| *byte == b' ').unwrap_or(payload.len());
    payload.slice(..end)
}

/// The expiry time of a message with a TTL.
fn end(at: Timestamp, ttl: &str) -> Timestamp {
    let span = levee_protocol::api::duration_text::parse_duration(ttl).unwrap_or(Nanos::ZERO);
    at.plus(span)
}

fn limit(value: i64) -> Option<u64> {
    u64::try_from(value).ok().filter(|value| *value > 0)
}
