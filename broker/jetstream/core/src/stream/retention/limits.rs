//! Stream limits and the discard policy that enforces them.

use std::collections::BTreeMap;

use levee_protocol::api::{ApiError, DiscardPolicy, StreamConfig};
use levee_protocol::record::RecordRef;
use levee_protocol::time::{Nanos, Timestamp};

use super::purge::remove_all_but_newest;
use super::triggers::Size;
use crate::stream::index::subjects::HISTORY_MAX;
use crate::stream::losses::Evictions;
use crate::stream::messages::{Appended, Messages, REMOVAL_CHUNK_BYTES, REMOVAL_CHUNK_COUNT, Removals};
use crate::stream::publish::batch::BatchEffects;
use crate::stream::reads::Reads;
use crate::stream::transactions::Hold;
use crate::stream::view::ReadFailed;

/// nats-server stores the length of a header block in 16 bits, and clients know its error.
const HEADER_BYTES_MAX: usize = 65_535;

/// The capacity that one more message requires.
pub(crate) struct CapacityRequest<'a> {
    pub(crate) record: &'a RecordRef<'a>,
    pub(crate) bytes: u64,
    pub(crate) rolls_up: bool,
    /// The capacity taken by earlier messages of its atomic batch.
    pub(crate) batch_effects: Option<&'a BatchEffects<'a>>,
}

/// A limit that one more message would exceed.
struct Shortage {
    reason: &'static str,
    /// The subject whose oldest message would be evicted. The new message still fits if that one is at least
    /// as large.
    replaces: Option<u32>,
}

/// The configured limits of a stream.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) struct Limits {
    max_msgs: Option<u64>,
    max_bytes: Option<u64>,
    pub(crate) max_age: Option<Nanos>,
    pub(crate) per_subject: Option<u64>,
    max_msg_size: Option<usize>,
    discard: DiscardPolicy,
    discard_new_per_subject: bool,
}

impl Limits {
    pub(crate) fn of(config: &StreamConfig) -> Self {
        let bound = |value: i64| u64::try_from(value).ok().filter(|value| *value > 0);
        Self {
            max_msgs: bound(config.max_msgs),
            max_bytes: bound(config.max_bytes),
            max_age: (config.max_age > Nanos::ZERO).then_some(config.max_age),
            per_subject: bound(config.max_msgs_per_subject),
            max_msg_size: usize::try_from(config.max_msg_size).ok().filter(|size| *size > 0),
            discard: config.discard,
            discard_new_per_subject: config.discard_new_per_subject,
        }
    }

    /// The same limits, with room for twice as many messages and bytes.
    pub(crate) fn doubled(self) -> Self {
        let double = |max: Option<u64>| max.map(|max| max.saturating_mul(2));
        Self { max_msgs: double(self.max_msgs), max_bytes: double(self.max_bytes), ..self }
    }

    /// The same limits without `max_msgs` and `max_bytes`.
    pub(crate) fn lifted(self) -> Self {
        Self { max_msgs: None, max_bytes: None, ..self }
    }

    /// Whether `max_msgs` or `max_bytes` refuse new messages instead of evicting old ones.
    pub(crate) fn refuse_when_full(&self) -> bool {
        self.discard == DiscardPolicy::New && self.max_msgs.or(self.max_bytes).is_some()
    }

    /// `max_msgs` and `max_bytes`, if they evict old messages.
    pub(crate) fn evicting(&self) -> (Option<u64>, Option<u64>) {
        if self.discard == DiscardPolicy::Old { (self.max_msgs, self.max_bytes) } else { (None, None) }
    }

    /// Whether `max_msgs` or `max_bytes` could evict a message that they would not under `other`.
    pub(crate) fn evict_before(&self, other: &Self) -> bool {
        let is_lower = |own: Option<u64>, others: Option<u64>| {
            own.unwrap_or(u64::MAX)
                < others.filter(|_| other.discard == DiscardPolicy::Old).unwrap_or(u64::MAX)
        };
        self.discard == DiscardPolicy::Old
            && (is_lower(self.max_msgs, other.max_msgs) || is_lower(self.max_bytes, other.max_bytes))
    }

    /// Whether the subject index should track every message of each subject.
    pub(crate) fn keep_history(&self) -> bool {
        self.per_subject.is_some_and(|limit| (2..=HISTORY_MAX.get()).contains(&limit))
    }

    /// Checks a message against the size limits, in nats-server's order.
    pub(crate) fn check_size(&self, record: &RecordRef<'_>) -> Result<(), ApiError> {
        if self.max_msg_size.is_some_and(|max| record.header.len() + record.payload.len() > max) {
            return Err(ApiError::message_exceeds_maximum());
        }
        if record.header.len() > HEADER_BYTES_MAX {
            return Err(ApiError::header_exceeds_maximum());
        }
        Ok(())
    }

    /// Under discard policy `new`, returns the error for a message that does not fit. A message that evicts
    /// an older one of its subject takes over that one's capacity, and a rollup takes over that of all of
    /// them.
    pub(crate) fn check_capacity(
        &self,
        messages: &mut Messages,
        wanted: &CapacityRequest<'_>,
        reads: &Reads<'_>,
    ) -> Result<Option<ApiError>, ReadFailed> {
        let Some(Shortage { reason, replaces }) = self.shortage(messages, wanted) else { return Ok(None) };
        if let Some(subject) = replaces
            && u64::from(messages.oldest_of(subject, reads)?.bytes) >= wanted.bytes
        {
            return Ok(None);
        }
        Ok(Some(ApiError::stream_store_failed(reason)))
    }

    /// Predicts [`check_capacity`](Self::check_capacity) without reading the store; true if the result depends on a
    /// read.
    pub(crate) fn may_have_capacity(&self, messages: &Messages, wanted: &CapacityRequest<'_>) -> bool {
        let shortage = self.shortage(messages, wanted).filter(|_| !messages.has_purges());
        let Some(Shortage { replaces, .. }) = shortage else { return true };
        let oldest = replaces.map(|subject| messages.subjects.at(subject).oldest());
        oldest.is_some_and(|oldest| oldest.is_none_or(|oldest| u64::from(oldest.bytes) >= wanted.bytes))
    }

    /// Whether `max_msgs` or `max_bytes` would refuse a message that replaces none.
    pub(crate) fn lack_room(&self, messages: &Messages, wanted: &CapacityRequest<'_>) -> bool {
        let (count, bytes) = wanted.batch_effects.map_or((0, 0), |ahead| (ahead.count, ahead.bytes));
        let size = messages.without_surplus();
        self.discard == DiscardPolicy::New
            && self.exceeded_by(size.count + count + 1, || size.bytes + bytes + wanted.bytes).is_some()
    }

    /// The position of a message's subject, if that is at a limit which refuses messages.
    pub(crate) fn full_subject(&self, messages: &Messages, wanted: &CapacityRequest<'_>) -> Option<u32> {
        let limit = self.per_subject.filter(|_| self.discard_new_per_subject)?;
        let own = wanted.batch_effects.and_then(|ahead| ahead.subjects.get(wanted.record.subject));
        let subject = messages.subjects.position(wanted.record.subject)?;
        (messages.counted_of(subject) + own.copied().unwrap_or(0) >= limit).then_some(subject)
    }

    /// Whether the current command has taken the stream beyond a limit that evicts, or further beyond it.
    pub(crate) fn are_outgrown(&self, messages: &Messages) -> bool {
        let extra = messages.uncounted();
        let exceeds = |max: Option<u64>, extra: u64, size: u64, before: u64| {
            max.is_some_and(|max| size > max.saturating_add(extra).max(before))
        };
        self.discard == DiscardPolicy::Old
            && !messages.sweeps.suspend_size_limits()
            && (exceeds(self.max_msgs, extra.count, messages.count, messages.count_before)
                || exceeds(self.max_bytes, extra.bytes, messages.bytes, messages.bytes_before))
    }

    fn shortage(&self, messages: &Messages, wanted: &CapacityRequest<'_>) -> Option<Shortage> {
        if self.discard == DiscardPolicy::Old {
            let reason = "the stream is full of messages that an open transaction holds back, and no coordinator has ended it";
            return messages.is_abort_overdue().then_some(Shortage { reason, replaces: None });
        }
        let CapacityRequest { record, bytes, rolls_up, batch_effects: ahead } = *wanted;
        let full = |reason| Some(Shortage { reason, replaces: None });
        let (count, stored) = ahead.map_or((0, 0), |ahead| (ahead.count, ahead.bytes));
        let own = ahead.and_then(|ahead| ahead.subjects.get(record.subject)).copied().unwrap_or(0);
        if self.discard_new_per_subject && !rolls_up && self.per_subject.is_some_and(|limit| own >= limit) {
            return full("maximum messages per subject exceeded");
        }
        let subject = messages.subjects.position(record.subject).filter(|_| self.per_subject.is_some());
        let at_limit = subject.filter(|subject| {
            self.per_subject.is_some_and(|limit| messages.counted_of(*subject) + own >= limit)
        });
        if at_limit.is_some() && self.discard_new_per_subject && !rolls_up {
            return full("maximum messages per subject exceeded");
        }
        let size = messages.without_surplus();
        if at_limit.is_none() && self.max_msgs.is_some_and(|max| size.count + count >= max) {
            return full("maximum messages exceeded");
        }
        if self.max_bytes.is_some_and(|max| size.bytes + stored + bytes > max) {
            // A subject's oldest message frees capacity only once: for the first message of the batch that
            // evicts one.
            let is_first = |subject| self.per_subject == Some(messages.counted_of(subject) + own);
            let replaces = at_limit.filter(|subject| own == 0 || is_first(*subject));
            return Some(Shortage { reason: "maximum bytes exceeded", replaces });
        }
        None
    }

    /// Enforces the per-subject limit after an append by evicting the subject's oldest messages.
    pub(crate) fn enforce_subject(
        &self,
        messages: &mut Messages,
        appended: &Appended,
        reads: &Reads<'_>,
        removals: &mut Removals,
    ) -> Result<(), ReadFailed> {
        let Some(limit) = self.per_subject else { return Ok(()) };
        if limit == 1
            && let Some(before) = appended.only_before
        {
            if messages.triggers.spares_surplus(before.seq) {
                messages.triggers.surplus.add(before.bytes);
            } else {
                messages.remove_indexed(appended.subject, before, removals);
            }
            return Ok(());
        }
        while messages.counted_of(appended.subject) > limit {
            if messages.sweeps.has_subject_limit() {
                // The sweep has kept no message of such a subject yet, and will come to the oldest without a search.
                let entry = messages.subjects.at(appended.subject);
                if entry.oldest().is_none() && (messages.keep_history || entry.count > limit + 1) {
                    break;
                }
            }
            // The first test saves the search for a subject that already waits.
            let first = messages.subjects.at(appended.subject).first;
            if messages.triggers.surplus_from.is_none_or(|from| from > first) {
                let oldest = messages.oldest_of(appended.subject, reads)?;
                if !messages.triggers.spares_surplus(oldest.seq) {
                    messages.remove_indexed(appended.subject, oldest, removals);
                    continue;
                }
            }
            // Without a list, the previous message stands in for the one that has become surplus. With a limit of one, it is that one.
            let entry = messages.subjects.at(appended.subject);
            let position = usize::try_from(entry.count - limit - 1).unwrap_or(usize::MAX);
            let listed = entry.history.as_ref().and_then(|history| history.get(position));
            let bytes = listed.map_or(appended.before_bytes, |held| held.bytes);
            messages.triggers.surplus.add(bytes);
            break;
        }
        Ok(())
    }

    /// Whether the stream exceeds its stream-wide limits, as it does while a lowered limit is being enforced.
    pub(crate) fn are_exceeded(&self, messages: &Messages) -> bool {
        let extra = messages.uncounted();
        let bytes = || messages.bytes.saturating_sub(extra.bytes);
        self.discard == DiscardPolicy::Old
            && self.exceeded_by(messages.count.saturating_sub(extra.count), bytes).is_some()
    }

    /// The name of a stream-wide limit that so many messages exceed.
    pub(crate) fn exceeded_by(&self, count: u64, bytes: impl FnOnce() -> u64) -> Option<&'static str> {
        if self.max_msgs.is_some_and(|max| count > max) {
            return Some("max_msgs");
        }
        self.max_bytes.is_some_and(|max| bytes() > max).then_some("max_bytes")
    }

    /// Evicts the oldest messages to enforce the stream-wide limits and `max_age`. Whatever a command adds is
    /// offset by its end, but an existing excess is removed one chunk per command. With such an excess, both wait for sweeps.
    pub(crate) fn enforce(
        &self,
        messages: &mut Messages,
        now: Timestamp,
        reads: &Reads<'_>,
        removals: &mut Removals,
        evictions: &mut Evictions<'_>,
    ) -> Result<(), ReadFailed> {
        let first = messages.first;
        self.evict(messages, now, reads, removals, evictions)?;
        if let Some((_, evicted)) = removals.runs.last().filter(|_| messages.first > first) {
            messages.log_start.exact = messages.first.min(evicted + 1).max(messages.log_start.exact);
        }
        Ok(())
    }

    fn evict(
        &self,
        messages: &mut Messages,
        now: Timestamp,
        reads: &Reads<'_>,
        removals: &mut Removals,
        evictions: &mut Evictions<'_>,
    ) -> Result<(), ReadFailed> {
        let bounded = self.discard == DiscardPolicy::Old && !messages.sweeps.suspend_size_limits();
        let extra = messages.uncounted();
        let max_msgs = self.max_msgs.filter(|_| bounded).unwrap_or(u64::MAX).saturating_add(extra.count);
        let max_bytes = self.max_bytes.filter(|_| bounded).unwrap_or(u64::MAX).saturating_add(extra.bytes);
        let mut max_age = self.max_age;
        if let Some(age) = max_age
            && (messages.leaves_markers || !messages.exempt.is_empty())
        {
            // Without markers and exemptions, the oldest messages go first, which changes the result of no sweep.
            if !messages.sweeps.suspend_expiry() {
                messages.evict_aged(age, now, reads, removals, evictions)?;
            }
            max_age = None;
        }
        let most_leave = messages.count_before > max_msgs
            && !messages.sweeps.has_removals()
            && messages.count / 2 >= max_msgs
            && !messages.transactions.holds_any(Hold::Brief, now)
            && !messages.triggers.covers(messages.last);
        let kept_bytes = messages.bytes / messages.count.max(1) * max_msgs.min(REMOVAL_CHUNK_COUNT.get());
        if most_leave
            && max_msgs <= REMOVAL_CHUNK_COUNT.get()
            && kept_bytes <= 16 * REMOVAL_CHUNK_BYTES
            && !messages.is_slow_below(messages.start_of_newest(max_msgs, messages.last))
        {
            evictions.note_all_but_newest(messages, max_msgs, reads);
            // Reads only the messages that remain.
            remove_all_but_newest(messages, max_msgs, reads, removals)?;
        }
        let mut over = |messages: &Messages, removals: &Removals, first_time: Timestamp| {
            let is_portion = removals.is_chunk_full();
            let exceeds = |size: u64, max: u64, before: u64| {
                // An existing excess may be the very messages that a sweep is about to remove.
                size > max
                    && (size > before || !is_portion)
                    && (before <= max || !messages.sweeps.has_removals())
            };
            let is_large = exceeds(messages.count, max_msgs, messages.count_before)
                || exceeds(messages.bytes, max_bytes, messages.bytes_before);
            let is_old = !is_portion && max_age.is_some_and(|age| first_time.plus(age) <= now);
            let is_free = |hold| !messages.is_held(hold, messages.first, now);
            (is_large && is_free(Hold::Brief)) || (is_old && is_free(Hold::Age))
        };
        messages.evict_observed(&mut over, |seq, subject| evictions.note(seq, subject), reads, removals)
    }

    /// Enforces a lowered per-subject limit on all subjects.
    pub(crate) fn enforce_all_subjects(
        &self,
        messages: &mut Messages,
        reads: &Reads<'_>,
        removals: &mut Removals,
    ) -> Result<(), ReadFailed> {
        let mut surplus = self.surplus(messages);
        if surplus.is_empty() {
            return Ok(());
        }
        let mut unwanted = |_, subject: &[u8]| Self::take_surplus(&mut surplus, subject);
        messages.remove_run((messages.first, messages.last), &mut unwanted, reads, removals)
    }

    /// The subjects that exceed the per-subject limit, and by how many messages.
    pub(crate) fn surplus(&self, messages: &Messages) -> BTreeMap<Box<[u8]>, u64> {
        let Some(limit) = self.per_subject else { return BTreeMap::new() };
        let over = messages.subjects.iter().filter(|entry| entry.count > limit);
        over.map(|entry| (entry.subject().into(), entry.count - limit)).collect()
    }

    /// Counts one message off its subject's [`surplus`](Self::surplus). False if none is left.
    pub(crate) fn take_surplus(surplus: &mut BTreeMap<Box<[u8]>, u64>, subject: &[u8]) -> bool {
        surplus.get_mut(subject).filter(|left| **left > 0).map(|left| *left -= 1).is_some()
    }
}

impl Messages {
    /// What evicts no other message. Records count from their commit on, since an abort could not bring back what they had evicted.
    #[inline]
    fn uncounted(&self) -> Size {
        let (open, surplus) = (self.transactions.totals(), self.surplus());
        Size { count: open.count + surplus.count, bytes: open.bytes + surplus.bytes }
    }

    /// What would be gone without the triggers, because of a limit per subject or a TTL.
    #[inline]
    fn surplus(&self) -> Size {
        let (of_subjects, overdue) = (self.triggers.surplus, self.overdue.size());
        Size { count: of_subjects.count + overdue.count, bytes: of_subjects.bytes + overdue.bytes }
    }

    /// What takes room under discard policy `new`.
    #[inline]
    fn without_surplus(&self) -> Size {
        let Size { count, bytes } = self.surplus();
        Size { count: self.count.saturating_sub(count), bytes: self.bytes.saturating_sub(bytes) }
    }
}

#[cfg(test)]
mod tests {
    use levee_protocol::command::StreamCommand;
    use levee_protocol::ids::Seq;
    use levee_protocol::record::BlockBuilder;
    use proptest::prelude::*;

    use super::*;
    use crate::testing::Bench;

    proptest! {
        #[test]
        fn the_prediction_of_capacity_agrees_with_apply(
            (max_msgs, max_bytes, max_msgs_per_subject) in (0_i64..6, 0_i64..400, 0_i64..4),
            discard_new_per_subject in any::<bool>(),
            steps in prop::collection::vec((0_u8..4, 0_usize..60, 1_u64..30), 1..40),
        ) {
            let (mut bench, now) = (Bench::default(), Timestamp(1));
            let config = Box::new(StreamConfig {
                subjects: vec!["s.*".into()],
                discard: DiscardPolicy::New,
                max_msgs,
                max_bytes,
                max_msgs_per_subject,
                discard_new_per_subject,
                ..StreamConfig::default()
            });
            bench.apply(&StreamCommand::Configure { now, created: now, revision: 1, config });

            for (subject, bytes, deleted) in steps {
                let mut block = BlockBuilder::default();
                block.push(format!("s.{subject}").as_bytes(), b"", &vec![0; bytes]);
                let block = block.finish(now);
                let (predicted, last) = (bench.machine.may_have_capacity_for(&block.record(0)), bench.machine.last_seq());

                bench.apply(&StreamCommand::Publish(block));

                prop_assert_eq!(predicted, bench.machine.last_seq() > last);
                bench.apply(&StreamCommand::DeleteMessage { now, seq: Seq(deleted) });
            }
        }
    }
}
