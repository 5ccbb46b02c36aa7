//! Keys take turns and levels go in order, whatever the size of the backlog.

use std::collections::BTreeMap;

use levee_protocol::api::lanes::Wait;
use levee_protocol::api::{PurgeRequest, RetentionPolicy};
use levee_protocol::feature_level::FeatureLevel;
use proptest::prelude::*;

use super::*;
use crate::consumer::dispatch::sorting::PORTION;

const FAIR: (&str, &str) = ("levee.fair", "token:2");
const PRIORITY: (&str, &str) = ("levee.priority", "c1.*.0,c1.*.1");
const FLOOD: u64 = 30_000;

fn config(options: &[(&str, &str)]) -> ConsumerConfig {
    let metadata = options.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect();
    ConsumerConfig { ack_wait: Nanos::from_secs(3600), metadata, ..explicit() }
}

impl World {
    fn queue() -> Self {
        let mut world =
            Self::empty(StreamConfig { retention: RetentionPolicy::WorkQueue, ..StreamConfig::default() });
        world.raise_level();
        world
    }

    /// A queue with a flood of one key, and then one urgent job of another.
    fn flooded(flood: u64, options: &[(&str, &str)]) -> Self {
        let mut world = Self::queue();
        for _ in 0..flood / 1000 {
            world.publish_all(&[("c1.big.2", ""); 1000]);
        }
        world.publish("c1.small.0", "");
        world.consumer(config(options));
        world
    }

    /// Polls and commits until there is nothing to do, and returns the deliveries. No turn may do more than a portion.
    fn drain(&mut self, mut lines: Vec<String>) -> Vec<u64> {
        loop {
            let open = self.dispatch().num_open();
            self.view.reads.set(0);
            lines.extend(self.run());
            assert!(self.view.reads.get() < 2 * PORTION.get(), "{} reads in a turn", self.view.reads.get());
            assert!(open.abs_diff(self.dispatch().num_open()) < 2 * usize::try_from(PORTION.get()).unwrap());
            self.commit();
            lines.extend(self.released());
            if !self.dispatch().has_yielded() {
                break;
            }
        }
        let numbers = lines.iter().filter_map(|line| line.strip_prefix("mine c1")?.split(' ').nth(1));
        numbers.map(|numbers| numbers.split('.').nth(1).unwrap().parse().unwrap()).collect()
    }

    fn take(&mut self, batch: i64) -> Vec<u64> {
        let lines = self.fetch(batch);
        self.drain(lines)
    }

    fn ledger(&self) -> &Ledger {
        self.machine.consumer(&self.name).unwrap()
    }

    /// The keys and backlogs of the largest lanes, and why the consumer waits.
    fn largest(&mut self) -> (Vec<(String, u64)>, Option<Wait>) {
        self.dispatch().prepare_lanes();
        self.drain(Vec::new());
        let report = self.dispatch.as_ref().unwrap().lanes(&self.machine, &self.view, self.now).unwrap();
        (report.lanes.into_iter().map(|lane| (lane.key.unwrap(), lane.backlog)).collect(), report.waits_for)
    }
}

#[test]
fn a_job_behind_a_flood_is_among_the_next_two_also_under_a_new_leader() {
    for option in [FAIR, PRIORITY, ("levee.key", "token:2")] {
        let mut world = World::flooded(FLOOD, &[option]);
        let first = world.take(2);
        assert_eq!(BTreeSet::from_iter(&first), BTreeSet::from([&1, &(FLOOD + 1)]), "{option:?}");
        for seq in first {
            world.ack(seq, AckKind::Ack);
        }
        world.commit();
        world.publish("c1.other.1", "");

        world.lead();

        assert_eq!(BTreeSet::from_iter(world.take(2)), BTreeSet::from([2, FLOOD + 2]), "{option:?}");
        assert_eq!(world.numbers()[3..], [1, 2, 0, FLOOD - 2]);
        assert_eq!(world.machine.messages(), FLOOD);
        let bytes = world.ledger().encode();
        assert!(bytes.len() < 1000, "{} bytes", bytes.len());
        assert_eq!(&Ledger::decode(&bytes).unwrap(), world.ledger());
    }
}

#[test]
fn a_key_whose_jobs_fail_takes_neither_all_slots_nor_all_deliveries() {
    let mut world = World::queue();
    world.publish_all(&[("c1.bad.2", ""); 9]);
    world.consumer(ConsumerConfig { max_ack_pending: 3, ..config(&[FAIR]) });
    for seq in world.take(3) {
        world.ack(seq, AckKind::Nak(Nanos::from_secs(60)));
    }
    assert_eq!(world.largest().1, Some(Wait::Acks));
    world.publish_all(&[("c1.good.2", ""); 4]);

    assert_eq!(world.take(1), [10]);

    world.ack(10, AckKind::Ack);
    world.now = world.now.plus(Nanos::from_secs(61));
    for (expected, answer) in
        [1, 11, 2, 12].into_iter().zip([AckKind::Nak(Nanos::ZERO), AckKind::Ack].repeat(2))
    {
        assert_eq!(world.take(1), [expected]);
        world.ack(expected, answer);
    }
}

#[test]
fn the_repeated_naks_of_one_key_hold_up_no_redelivery_of_another() {
    let mut world = World::queue();
    world.publish_all(&[("c1.bad.2", ""), ("c1.good.2", ""), ("c1.other.2", "")]);
    world.consumer(config(&[FAIR]));
    for (seq, delay) in world.take(3).into_iter().zip([0, 0, 1]) {
        world.ack(seq, AckKind::Nak(Nanos::from_secs(delay)));
    }
    world.now = world.now.plus(Nanos::from_secs(2));

    for expected in [1, 2, 3, 1] {
        assert_eq!(world.take(1), [expected]);
        world.ack(expected, AckKind::Nak(Nanos::ZERO));
    }
}

#[test]
fn unanswered_and_delayed_jobs_leave_slots_to_other_keys_also_under_a_new_leader() {
    // A new leader can tell only the long delays from unanswered jobs.
    for (delay, bad_keys) in [(None, 2), (Some(60), 1), (Some(7200), 3)] {
        let mut world = World::queue();
        world.consumer(ConsumerConfig { max_ack_pending: 50, ..config(&[FAIR]) });
        for key in 0..bad_keys {
            world.publish_all(&[(format!("c1.bad{key}.2").as_str(), ""); 60]);
            for _ in 0..2 {
                for seq in world.take(60) {
                    if let Some(delay) = delay {
                        world.ack(seq, AckKind::Nak(Nanos::from_secs(delay)));
                    }
                }
            }
            assert_eq!(world.largest().1, Some(Wait::Acks));
            world.lead();
        }
        world.publish("c1.good.2", "");

        assert_eq!(world.take(1), [bad_keys * 60 + 1], "{delay:?}");
    }
}

#[test]
fn a_very_long_backlog_is_delivered_while_it_is_sorted() {
    let mut world = World::flooded(10 * FLOOD, &[FAIR]);

    assert_eq!(world.take(3), [1, 2, 3]);
    assert_eq!(world.take(1), [10 * FLOOD + 1]);
}

#[test]
fn a_purged_lane_leaves_the_counts_the_floor_and_the_report() {
    let mut world = World::flooded(FLOOD, &[FAIR]);
    assert_eq!(world.largest(), (vec![("big".into(), FLOOD), ("small".into(), 1)], Some(Wait::Workers)));

    let request = PurgeRequest { seq: FLOOD + 1, ..PurgeRequest::default() };
    world.apply(StreamCommand::Purge { now: world.now, request });

    assert_eq!(world.info().num_pending, 1);
    assert_eq!(world.largest().0, [("small".into(), 1)]);
    assert_eq!(world.ledger().ack_state.floor.stream, Seq(FLOOD));
    assert_eq!(world.take(9), [FLOOD + 1]);
    assert_eq!(world.largest(), (Vec::new(), Some(Wait::Messages)));
}

#[test]
fn a_lane_that_leaves_the_filters_stays_in_a_work_queue() {
    let mut world = World::flooded(FLOOD, &[FAIR]);
    assert_eq!(world.take(1), [1]);

    world.consumer(ConsumerConfig { filter_subject: "c1.small.*".into(), ..config(&[FAIR]) });

    assert_eq!(world.take(9), [FLOOD + 1]);
    assert_eq!((world.info().num_pending, world.machine.messages()), (0, FLOOD + 1));
    assert!(world.ledger().ack_state.deferred.is_empty());
}

#[test]
fn filters_are_widened_only_where_no_backlog_hides_what_they_add() {
    for option in [FAIR, ("levee.key", "token:2")] {
        let filtered = |filter: &str| ConsumerConfig { filter_subject: filter.into(), ..config(&[option]) };
        let mut world = World::queue();
        world.publish_all(&[("c1.big.2", ""), ("c1.added.1", "")]);
        world.publish_all(&vec![("c1.big.2", ""); 5000]);
        world.consumer(filtered("c1.*.2"));
        assert_eq!(world.take(1), [1]);

        for wider in ["", "c1.>", "c1.added.1"] {
            let reply = world.request(filtered(wider), ConsumerCreateAction::Update);
            assert!(format!("{reply:?}").contains("5000 messages wait in lanes"), "{wider}: {reply:?}");
        }
        world.consumer(filtered("c1.big.2"));
        world.apply(StreamCommand::ResetConsumer {
            now: world.now,
            name: world.name.clone(),
            seq: Seq::NONE,
        });
        world.consumer(filtered("c1.>"));

        assert_eq!(world.take(2), [1, 2]);
    }
}

#[test]
fn an_archive_keeps_the_lanes_and_repeats_for_a_server_without_them() {
    let mut world = World::flooded(FLOOD, &[FAIR]);
    assert_eq!(world.take(3), [1, FLOOD + 1, 2]);
    world.ack(1, AckKind::Ack);
    world.commit();
    let ledger = world.ledger();

    let text = serde_json::to_string(&ledger.archived(world.machine.last_seq())).unwrap();

    let restored =
        |level| restored_ack_state(&ledger.config, &serde_json::from_str(&text).unwrap(), level).unwrap();
    let mut expected = ledger.ack_state.clone();
    (expected.delivered_at, expected.settled_at) = (None, None);
    assert_eq!(restored(FeatureLevel::LATEST), expected);
    let older = restored(FeatureLevel(7));
    assert_eq!((older.delivered.stream, older.num_unacked(), older.deferred.len()), (Seq(2), 1, 0));
    assert!(text.len() < 1000, "{text}");
}

#[test]
fn lanes_need_level_8_and_exclude_an_ordering_key() {
    let mut world = World::with_six_messages();
    world.apply(StreamCommand::RaiseLevel { level: FeatureLevel(7) });
    let refusal = |world: &mut World, options: &[(&str, &str)]| {
        format!("{:?}", world.request(config(options), ConsumerCreateAction::Create))
    };

    for option in [FAIR, PRIORITY] {
        assert!(refusal(&mut world, &[option]).contains("needs feature level 8"));
    }
    world.raise_level();
    for option in [FAIR, PRIORITY] {
        assert!(refusal(&mut world, &[option, ("levee.key", "token:2")]).contains("cannot be combined"));
    }
}

/// What a consumer has to do, by brute force. A message has a key and a level.
#[derive(Default)]
struct Model {
    waiting: BTreeMap<u64, (u64, u64)>,
    in_flight: BTreeMap<u64, (u64, u64)>,
    is_fair: bool,
    has_levels: bool,
}

impl Model {
    fn lane(&self, (key, level): (u64, u64)) -> (u64, u64) {
        (if self.is_fair { key } else { 0 }, if self.has_levels { level } else { 0 })
    }

    fn deliver(&mut self, seq: u64) {
        let lane = self.lane(self.waiting[&seq]);
        let rank =
            |lane: (u64, u64)| (lane.1, self.in_flight.values().filter(|it| self.lane(**it) == lane).count());
        for (other, message) in &self.waiting {
            assert!(rank(self.lane(*message)) >= rank(lane), "{seq} overtakes the lane of {other}");
            assert!(self.lane(*message) != lane || *other >= seq, "{seq} overtakes {other}");
        }
        self.in_flight.extend(self.waiting.remove_entry(&seq));
    }
}

proptest! {
    #[test]
    fn deliveries_and_counts_are_those_of_a_slow_model(
        steps in prop::collection::vec((0..16_u8, 0..60_u64), 0..120),
    ) {
        let (mut world, mut model) = (World::queue(), Model { is_fair: true, ..Model::default() });
        world.consumer(config(&[FAIR]));

        for (step, number) in steps {
            match step {
                0..=5 => {
                    let (key, level) = (number % 4, number % 3);
                    world.publish(&format!("c1.{key}.{level}"), "payload");
                    model.waiting.insert(world.machine.last_seq().0, (key, level));
                }
                6..=8 => {
                    let (batch, available) = (number % 3 + 1, model.waiting.len() as u64);
                    let lines = world.fetch(batch.cast_signed());
                    prop_assert!(lines.iter().all(|line| !line.contains(" c1.") || line.ends_with("payload")));
                    let taken = world.drain(lines);
                    prop_assert_eq!(taken.len() as u64, batch.min(available));
                    taken.into_iter().for_each(|seq| model.deliver(seq));
                }
                9..=11 => {
                    if let Some(seq) = model.in_flight.keys().copied().find(|seq| *seq >= number / 2) {
                        world.ack(seq, AckKind::Ack);
                        model.in_flight.remove(&seq);
                    }
                }
                12 => {
                    world.delete(number);
                    model.waiting.remove(&number);
                    model.in_flight.remove(&number);
                }
                13 => world.lead(),
                _ => {
                    (model.is_fair, model.has_levels) = (number % 2 == 0, number % 4 < 2);
                    let options = [model.is_fair.then_some(FAIR), model.has_levels.then_some(PRIORITY)];
                    world.consumer(config(&Vec::from_iter(options.into_iter().flatten())));
                }
            }
            world.drain(Vec::new());

            let (info, open) = (world.info(), model.waiting.len() + model.in_flight.len());
            prop_assert_eq!((info.num_pending, info.num_ack_pending), (model.waiting.len() as u64, model.in_flight.len() as u64));
            let deferred = model.waiting.range(..=info.delivered.stream_seq.0).count();
            prop_assert_eq!(info.num_deferred, deferred as u64);
            prop_assert_eq!(world.machine.messages(), open as u64);
            for seq in model.waiting.keys().chain(model.in_flight.keys()).copied().map(Seq) {
                prop_assert!(world.ledger().needs_if_wanted(seq) && world.ledger().ack_state.floor.stream < seq);
            }
        }
    }
}
