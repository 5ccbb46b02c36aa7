//! A stream's limits wait for its triggers. Feature level 8, and broker/design/event-gateway.md.
//!
//! | limit | spares | removes it later |
//! |---|---|---|
//! | `max_age`, `max_msgs`, `max_bytes` | all from the first message that a trigger has not finished | as any excess |
//! | `max_msgs_per_subject` | the same | in a tick, which reads on from the first spared message |
//! | `Nats-TTL` | each message that a trigger has not finished | as behind a transaction, and it is [overdue](super::overdue) until then |
//!
//! A trigger's dispatcher asks what is [due](StreamMachine::due_for_triggers), and delivers it or makes dead letters of it. If that
//! does not happen, the stream refuses publishes. Buckets are exempt, because their limits define their values and locks.

use levee_protocol::api::{ApiError, BucketKind};
use levee_protocol::ids::Seq;
use levee_protocol::time::{Nanos, Timestamp};

use super::limits::Limits;
use crate::old_rules::Rules;
use crate::stream::StreamMachine;
use crate::stream::messages::Messages;
use crate::stream::state::Settings;
use crate::stream::transactions::Hold;

/// Triggers may keep this much beyond the limits, however low those are.
const EXCESS_BYTES_MIN: u64 = if cfg!(test) { 10_000 } else { 64 << 20 };
/// They may keep one message for this long beyond `max_age`, however low that is.
const DELAY_MIN: Nanos = Nanos::from_secs(15 * 60);

/// What the limits leave to triggers.
#[derive(Debug, Default)]
pub(crate) struct TriggerHold {
    /// The first sequence that some trigger has not finished. `None` if the limits wait for no trigger. Derived.
    pub(crate) from: Option<u64>,
    /// No subject that exceeds its limit has a message before this one. `None` if none does. Stored.
    pub(crate) surplus_from: Option<u64>,
    /// What the subjects have beyond their limit. It may include messages that something else has removed. Stored.
    pub(crate) surplus: Size,
    /// The message that `max_age` waits for, and since when. Stored.
    pub(crate) delayed: Option<(u64, Timestamp)>,
    /// How much of the allowed excess the triggers have used, in percent. Derived.
    used_percent: u64,
}

/// A number of messages, and their stored bytes.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Size {
    pub(crate) count: u64,
    pub(crate) bytes: u64,
}

/// The events that `max_age` or a limit of the size would have removed without their triggers.
#[derive(Clone, Copy, Debug)]
pub struct Due {
    /// Those up to this sequence.
    pub through: u64,
    /// And those that were stored up to this time.
    pub stored_until: Option<Timestamp>,
}

impl Size {
    pub(crate) fn add(&mut self, bytes: u32) {
        self.count += 1;
        self.bytes += u64::from(bytes);
    }

    pub(crate) fn remove(&mut self, bytes: u32) {
        self.count = self.count.saturating_sub(1);
        self.bytes = self.bytes.saturating_sub(u64::from(bytes));
    }

    /// The part that has up to `count` messages of the average size.
    fn at_most(self, count: u64) -> Self {
        if self.count > count { Self { count, bytes: self.bytes / self.count * count } } else { self }
    }
}

impl TriggerHold {
    #[inline]
    pub(crate) fn covers(&self, seq: u64) -> bool {
        self.from.is_some_and(|from| from <= seq)
    }

    /// Whether a subject's surplus message stays for now. If so, a tick will come to it.
    #[inline]
    pub(crate) fn spares_surplus(&mut self, seq: u64) -> bool {
        let is_spared = self.covers(seq) || self.surplus_from.is_some_and(|from| from <= seq);
        if is_spared {
            self.surplus_from = Some(self.surplus_from.map_or(seq, |from| from.min(seq)));
        }
        is_spared
    }

    /// The first spared message of `max_msgs_per_subject`, if the triggers have finished it.
    pub(crate) fn released_surplus(&self) -> Option<u64> {
        self.surplus_from.filter(|from| !self.covers(*from))
    }

    /// Whether the stream refuses messages.
    #[inline]
    pub(crate) fn is_overfull(&self) -> bool {
        self.used_percent >= 100
    }
}

impl Messages {
    /// How many of the newest messages the limits have room for, if that is not all. It takes their sizes for equal, and each
    /// subject for full.
    fn room(&self, limits: &Limits) -> Option<u64> {
        let ((max_msgs, max_bytes), open, overdue) =
            (limits.evicting(), self.transactions.totals(), self.overdue.size());
        let by_count = max_msgs.map(|max| max.saturating_add(open.count + overdue.count));
        let max_bytes = max_bytes
            .map(|max| max.saturating_add(open.bytes + overdue.bytes))
            .filter(|max| *max < self.bytes);
        let by_bytes = max_bytes.map(|max| max / self.bytes.div_ceil(self.count.max(1)));
        let by_subject = limits
            .per_subject
            .map(|limit| limit.saturating_mul(self.subjects.len() as u64).saturating_add(overdue.count));
        [by_count, by_bytes, by_subject].into_iter().flatten().min().filter(|room| *room < self.count)
    }

    /// The next message of `max_age`, if it is due and waits for a trigger.
    fn aged_and_held(&self, limits: &Limits, now: Timestamp) -> Option<u64> {
        let (seq, time) = self.next_to_age();
        let is_due = limits.max_age.is_some_and(|age| time.plus(age) <= now);
        (is_due && self.count > 0 && seq <= self.last && self.triggers.covers(seq)).then_some(seq)
    }
}

impl StreamMachine {
    /// Follows the triggers, after each command and after a load.
    #[inline]
    pub(in crate::stream) fn update_trigger_hold(&mut self) {
        let first = self.consumers.update_trigger_positions();
        let (messages, now) = (&mut self.messages, self.clock);
        let Some(settings) = self.settings.as_deref() else { return };
        let (limits, is_enabled) = (&settings.limits, self.level.limits_wait_for_triggers());
        let from = first.filter(|_| is_enabled && may_wait(settings)).map(|seq| seq.0);
        let surplus_from = messages.triggers.surplus_from.filter(|_| limits.per_subject.is_some());
        let (before, surplus) = (messages.triggers.delayed, messages.triggers.surplus);
        let surplus = surplus_from.map(|from| surplus.at_most(messages.count_from(from))).unwrap_or_default();
        messages.triggers = TriggerHold { from, surplus_from, surplus, ..TriggerHold::default() };
        let Some(from) = from else { return };

        let since = |seq| before.filter(|(of, _)| *of == seq).map_or(now, |(_, since)| since);
        let delayed = messages.aged_and_held(limits, now).map(|seq| (seq, since(seq)));
        // The age of the message would count the time in which the servers were down.
        let by_time = match delayed.zip(limits.max_age) {
            Some(((_, since), age)) if messages.bytes > EXCESS_BYTES_MIN => {
                (now.since(since).0 / (age.max(DELAY_MIN).0 / 100)).unsigned_abs()
            }
            _ => 0,
        };
        let by_size = messages.room(limits).map_or(0, |room| {
            let allowed = room.max(EXCESS_BYTES_MIN / (messages.bytes / messages.count).max(1)).max(1);
            messages.count_from(from).saturating_sub(room).saturating_mul(100) / allowed
        });
        (messages.triggers.delayed, messages.triggers.used_percent) = (delayed, by_time.max(by_size));
    }

    /// The error for a new message, if a trigger keeps more than the stream can afford.
    #[inline]
    pub(in crate::stream) fn trigger_refusal(&self) -> Option<ApiError> {
        if !self.messages.triggers.is_overfull() {
            return None;
        }
        let name = self.consumers.slowest_trigger()?;
        Some(ApiError::stream_store_failed(format!(
            "the stream is far beyond its limits, which wait for the consumer {name}; repair or delete its trigger"
        )))
    }

    /// Whether a message stays although its TTL has ended.
    #[inline]
    pub(in crate::stream) fn outlives_ttl(&self, seq: u64, now: Timestamp) -> bool {
        self.messages.outlives_ttl(&self.consumers, seq, now)
    }

    /// Whether that may be true of any message.
    #[inline]
    pub(in crate::stream) fn may_outlive_ttl(&self) -> bool {
        self.messages.triggers.from.is_some() || self.messages.transactions.holds_any(Hold::Brief, self.clock)
    }

    /// The events that its triggers must finish for the limits' sake. `None` if no limit waits for triggers.
    #[must_use]
    pub fn due_for_triggers(&self, now: Timestamp) -> Option<Due> {
        let (limits, messages) = (self.waiting_limits()?, &self.messages);
        let through = messages.room(limits).map_or(0, |room| match room {
            0 => messages.last,
            room => messages.start_of_newest(room, messages.last) - 1,
        });
        Some(Due { through, stored_until: limits.max_age.map(|age| now.plus(Nanos(-age.0))) })
    }

    /// Whether a message stays for a trigger although its TTL has ended.
    #[must_use]
    pub fn is_kept_past_ttl(&self, seq: Seq) -> bool {
        self.messages.overdue.contains(seq.0)
    }

    /// The position of the slowest trigger, if a limit waits for it now.
    #[must_use]
    pub fn awaited_trigger_position(&self, now: Timestamp) -> Option<Seq> {
        let (limits, messages) = (self.waiting_limits()?, &self.messages);
        // Also while a tick has yet to remove what the triggers have just finished, or they would pause until their next check.
        let is_awaited = limits.are_exceeded(messages)
            || messages.aged_and_held(limits, now).is_some()
            || messages.triggers.surplus_from.is_some()
            || messages.overdue.size().count > 0;
        messages.triggers.from.filter(|_| is_awaited).map(Seq)
    }

    /// Whether the triggers have used half of the excess at which the stream refuses messages.
    #[must_use]
    pub fn urges_triggers(&self) -> bool {
        self.messages.triggers.used_percent >= 50
    }

    fn waiting_limits(&self) -> Option<&Limits> {
        self.messages.triggers.from.and(self.settings.as_deref()).map(|settings| &settings.limits)
    }
}

/// Whether the stream has limits that remove messages, and is no bucket.
fn may_wait(Settings { config, limits, is_frozen, .. }: &Settings) -> bool {
    let removes = limits.evicting() != (None, None)
        || limits.max_age.is_some()
        || limits.per_subject.is_some()
        || config.allow_msg_ttl;
    removes && !is_frozen && BucketKind::of_name(&config.name).is_none()
}

#[cfg(test)]
mod tests {
    use levee_protocol::api::{AckPolicy, ConsumerConfig, ConsumerCreateAction, DiscardPolicy, StreamConfig};
    use levee_protocol::command::StreamCommand;
    use levee_protocol::feature_level::FeatureLevel;
    use levee_protocol::ids::ConsumerName;
    use levee_protocol::record::BlockBuilder;

    use super::*;
    use crate::old_rules::tests::changes_at;
    use crate::stream::{PublishReply, Reply};
    use crate::testing::Bench;

    const TRIGGER: &str = "trigger:b:t";
    const TTL: &str = "NATS/1.0\r\nNats-TTL: 1s\r\n\r\n";

    fn at(seconds: i64) -> Timestamp {
        Timestamp(Nanos::from_secs(seconds).0)
    }

    fn plain() -> StreamConfig {
        StreamConfig { name: "S".into(), subjects: vec!["e".into()], ..StreamConfig::default() }
    }

    fn configure(bench: &mut Bench, config: StreamConfig) {
        let (revision, config) = (bench.machine.revision() + 1, Box::new(config));
        bench.apply(&StreamCommand::Configure { now: at(1), created: at(1), revision, config });
    }

    fn stream(level: FeatureLevel, config: StreamConfig, consumer: &str) -> Bench {
        let mut bench = Bench::default();
        bench.apply(&StreamCommand::RaiseLevel { level });
        configure(&mut bench, config);
        let (name, action) = (ConsumerName::parse(consumer).unwrap(), ConsumerCreateAction::Create);
        let config = Box::new(ConsumerConfig {
            durable_name: consumer.into(),
            ack_policy: AckPolicy::Explicit,
            ..ConsumerConfig::default()
        });
        bench.apply(&StreamCommand::CreateConsumer { now: at(1), name, config, action, default_max: 0 });
        bench
    }

    /// Returns the error of the first message.
    fn publish(bench: &mut Bench, count: usize, header: &str, now: Timestamp) -> Option<String> {
        let mut block = BlockBuilder::default();
        (0..count).for_each(|_| block.push(b"e", header.as_bytes(), &[0; 100]));
        let Reply::Publish(replies) = bench.apply(&StreamCommand::Publish(block.finish(now))).reply else {
            panic!("a block has a reply for each message");
        };
        if let PublishReply::Rejected(error) = &replies[0] { Some(error.description.clone()) } else { None }
    }

    fn skip_to(bench: &mut Bench, seq: u64) {
        let name = ConsumerName::parse(TRIGGER).unwrap();
        bench.apply(&StreamCommand::ResetConsumer { now: at(1), name, seq: Seq(seq) });
    }

    /// The first sequence after a restart and the ticks that are due.
    fn first_at(bench: &mut Bench, now: Timestamp) -> u64 {
        bench.checkpoint();
        bench.machine = bench.loaded();
        for _ in 0..100 {
            if bench.machine.next_tick().is_none_or(|due| due > now) {
                return bench.machine.first_seq().0;
            }
            bench.apply(&StreamCommand::Tick { now });
        }
        panic!("the ticks do not end");
    }

    #[test]
    fn each_limit_removes_a_message_only_after_the_trigger_has_finished_it() {
        for (config, header, due) in [
            (StreamConfig { max_msgs: 2, ..plain() }, "", 8),
            (StreamConfig { max_bytes: 300, ..plain() }, "", 8),
            (StreamConfig { max_msgs_per_subject: 1, ..plain() }, "", 9),
            (StreamConfig { max_msgs_per_subject: 2, ..plain() }, "", 8),
            (StreamConfig { max_age: Nanos::from_secs(1), ..plain() }, "", 10),
            (StreamConfig { allow_msg_ttl: true, ..plain() }, TTL, 10),
        ] {
            // The limit is there from the start, or is set later.
            for initial in [config.clone(), StreamConfig { allow_msg_ttl: config.allow_msg_ttl, ..plain() }] {
                let mut bench = stream(FeatureLevel(8), initial, TRIGGER);
                publish(&mut bench, 10, header, at(1));
                configure(&mut bench, config.clone());

                assert_eq!(first_at(&mut bench, at(10)), 1, "{config:?}");
                let (machine, horizon) = (&bench.machine, bench.machine.due_for_triggers(at(10)).unwrap());
                let is_due = |seq: &Seq| {
                    seq.0 <= horizon.through
                        || horizon.stored_until >= Some(at(1))
                        || machine.is_kept_past_ttl(*seq)
                };
                assert!((1..=10).map(Seq).filter(is_due).eq((1..=due).map(Seq)), "{config:?}");
                assert!(machine.visible(at(10)).get(Seq(1), &bench.view).unwrap().is_some());
                assert_eq!(machine.awaited_trigger_position(at(10)), Some(Seq(1)));

                skip_to(&mut bench, 5);
                assert_eq!(first_at(&mut bench, at(20)), 5, "{config:?}");
                skip_to(&mut bench, 11);
                assert_eq!(first_at(&mut bench, at(30)), due + 1, "{config:?}");
                assert_eq!(bench.machine.awaited_trigger_position(at(30)), None, "{config:?}");
            }
        }
    }

    #[test]
    fn the_surplus_of_one_subject_takes_no_room_from_another() {
        let other = |bench: &mut Bench, subject: &str, now| {
            let mut block = BlockBuilder::default();
            block.push(subject.as_bytes(), b"", &[0; 100]);
            bench.apply(&StreamCommand::Publish(block.finish(now)));
        };
        for (max_msgs, max_bytes, kept, discard) in [
            (3, 0, 1, DiscardPolicy::Old),
            (0, 450, 1, DiscardPolicy::Old),
            (0, 600, 2, DiscardPolicy::Old),
            (3, 0, 1, DiscardPolicy::New),
        ] {
            let (subjects, max_msgs_per_subject) = (vec!["*".into()], kept);
            let config =
                StreamConfig { subjects, max_msgs, max_bytes, max_msgs_per_subject, discard, ..plain() };
            let mut bench = stream(FeatureLevel(8), config, TRIGGER);
            other(&mut bench, "a", at(1));
            skip_to(&mut bench, 2);
            publish(&mut bench, 20, "", at(1));
            other(&mut bench, "b", at(1));
            assert_eq!((first_at(&mut bench, at(10)), bench.machine.messages()), (1, 22));
            skip_to(&mut bench, 10);
            assert_eq!((first_at(&mut bench, at(20)), bench.machine.messages()), (1, 14));

            // The limit still holds for the rest.
            other(&mut bench, "c", at(20));
            assert_eq!(bench.machine.messages(), 14);
            let end = bench.machine.last_seq().0 + 1;
            skip_to(&mut bench, end);
            first_at(&mut bench, at(30));
            assert_eq!(bench.machine.messages(), kept.unsigned_abs() + 2);
        }
    }

    #[test]
    fn a_message_that_outlives_its_ttl_takes_no_room_from_older_ones() {
        for config in [
            StreamConfig { max_msgs: 10, ..plain() },
            StreamConfig { max_bytes: 1600, ..plain() },
            StreamConfig { max_msgs_per_subject: 10, ..plain() },
            StreamConfig { max_msgs: 10, discard: DiscardPolicy::New, ..plain() },
        ] {
            // Without a trigger, the messages expire in time.
            let [held, expected] = [TRIGGER, "worker"].map(|consumer| {
                let config = StreamConfig { allow_msg_ttl: true, ..config.clone() };
                let mut bench = stream(FeatureLevel(8), config, consumer);
                publish(&mut bench, 5, "", at(1));
                skip_to(&mut bench, 6);
                for round in 1..=4 {
                    assert_eq!(publish(&mut bench, 5, TTL, at(10 * round)), None);
                    // Otherwise the next block meets these messages before a tick does.
                    if round % 2 == 0 {
                        assert_eq!(first_at(&mut bench, at(10 * round + 2)), 1);
                    }
                }
                assert!(bench.machine.due_for_triggers(at(42)).is_none_or(|due| due.through == 0));
                bench.apply(&StreamCommand::DeleteMessage { now: at(50), seq: Seq(7) });
                // The limit still holds for the rest.
                publish(&mut bench, 9, "", at(50));
                let end = bench.machine.last_seq().0 + 1;
                skip_to(&mut bench, end);
                (first_at(&mut bench, at(60)), bench.machine.messages(), bench.machine.last_seq())
            });

            assert_eq!(held, expected, "{config:?}");
        }
    }

    #[test]
    fn limits_wait_from_level_8_on_and_neither_in_a_bucket_nor_for_other_consumers() {
        let kept = |level, name: &str, consumer| {
            let config = StreamConfig { name: name.into(), max_msgs_per_subject: 1, ..plain() };
            let mut bench = stream(level, config, consumer);
            publish(&mut bench, 3, "", at(1));
            bench.machine.messages()
        };

        changes_at(8, [1, 3], |level| kept(level, "S", TRIGGER));
        for (name, consumer) in [("KV_b", TRIGGER), ("S", "trigger:b:schedule:s"), ("S", "worker")] {
            assert_eq!(kept(FeatureLevel(8), name, consumer), 1);
        }
    }

    #[test]
    fn a_stream_refuses_messages_while_a_trigger_keeps_far_too_much() {
        for config in [
            StreamConfig { max_msgs: 2, ..plain() },
            StreamConfig { max_msgs_per_subject: 2, ..plain() },
            StreamConfig { max_age: Nanos::from_secs(1), ..plain() },
        ] {
            let mut bench = stream(FeatureLevel(8), config, TRIGGER);
            for (count, seconds) in [(10, 1), (1, 5000), (100, 6000)] {
                assert_eq!(publish(&mut bench, count, "", at(seconds)), None);
            }
            first_at(&mut bench, at(6000));

            assert!(publish(&mut bench, 1, "", at(6000)).is_some_and(|error| error.contains(TRIGGER)));
            skip_to(&mut bench, 100);
            assert_eq!(publish(&mut bench, 1, "", at(6000)), None);
        }
    }
}
