//! Sweeps take bounded steps, survive reloads, and end where one command at feature level 5 does.

use levee_protocol::api::StreamSource;
use levee_protocol::command::site::{Fence, SiteCommand};

use super::*;

pub(super) const NOW: Timestamp = Timestamp(1);
pub(super) const TICK: StreamCommand = StreamCommand::Tick { now: NOW };
const STEP: u64 = 4;

pub(super) fn configure(config: StreamConfig) -> StreamCommand {
    StreamCommand::Configure { now: NOW, created: NOW, revision: 1, config: Box::new(config) }
}

pub(super) fn limit(max_msgs_per_subject: i64) -> StreamCommand {
    configure(StreamConfig { max_msgs_per_subject, ..started() })
}

pub(super) fn interest() -> StreamCommand {
    configure(StreamConfig { retention: RetentionPolicy::Interest, ..started() })
}

pub(super) fn purge(filter: &str, seq: u64, keep: u64) -> StreamCommand {
    StreamCommand::Purge { now: NOW, request: PurgeRequest { filter: filter.into(), seq, keep } }
}

pub(super) fn publish(keys: impl IntoIterator<Item = u64>, header: &[u8]) -> StreamCommand {
    let mut block = BlockBuilder::default();
    keys.into_iter().for_each(|key| block.push(format!("s.{key}.x").as_bytes(), header, b"x"));
    StreamCommand::Publish(block.finish(NOW))
}

pub(super) fn rollup(key: u64) -> StreamCommand {
    publish([key], b"NATS/1.0\r\nNats-Rollup: sub\r\n\r\n")
}

pub(super) fn consumer(name: &str, filter: &str) -> StreamCommand {
    let config = Box::new(ConsumerConfig {
        durable_name: name.into(),
        filter_subject: filter.into(),
        ack_policy: AckPolicy::Explicit,
        ..ConsumerConfig::default()
    });
    let (name, action) = (ConsumerName::parse(name).unwrap(), ConsumerCreateAction::CreateOrUpdate);
    StreamCommand::CreateConsumer { now: NOW, name, config, action, default_max: 0 }
}

fn stream(level: FeatureLevel, commands: &[StreamCommand]) -> Bench {
    let mut bench = Bench::default();
    bench.machine.set_sweep_step(STEP);
    for command in [StreamCommand::RaiseLevel { level }, limit(-1)].iter().chain(commands) {
        bench.apply(command);
    }
    bench
}

/// 400 messages on 8 subjects.
fn fill() -> StreamCommand {
    publish((0..400).map(|number| number % 8), b"")
}

fn reload(bench: &mut Bench) {
    bench.checkpoint();
    bench.machine = bench.loaded();
    bench.machine.set_sweep_step(STEP);
}

pub(super) fn finish(bench: &mut Bench) {
    while bench.machine.is_sweeping() || bench.machine.is_shrinking() {
        bench.apply(&TICK);
    }
}

pub(super) fn live(bench: &Bench) -> Vec<Seq> {
    bench
        .view
        .records()
        .map(|record| record.seq)
        .filter(|seq| bench.machine.stored().contains(*seq))
        .collect()
}

#[test]
fn each_large_removal_takes_bounded_steps_among_publishes_and_reloads() {
    let consumers = || vec![interest(), consumer("all", ""), consumer("one", "s.1.x")];
    let name = ConsumerName::parse("all").unwrap();
    let created = stream(FeatureLevel(6), &consumers()).machine;
    let (.., idle) = delivering(&created, created.consumers.get(&name).unwrap(), NOW, 0);
    let passed = vec![ConsumerProgress { through: Seq(300), ..idle }];
    let cases = [
        (vec![], limit(1)),
        (vec![], limit(3)),
        (vec![], limit(100)),
        (vec![limit(60)], limit(-1)),
        (vec![], configure(StreamConfig { max_msgs_per_subject: 2, max_msgs: 16, ..started() })),
        (vec![], purge("", 200, 0)),
        (vec![], purge("", 0, 100)),
        (vec![], purge("s.1.x", 0, 0)),
        (vec![], purge("s.1.x", 0, 7)),
        (vec![], purge("s.*.x", 300, 0)),
        (vec![], purge("s.*.x", 0, 33)),
        (vec![], rollup(1)),
        (vec![consumer("one", "s.1.x")], interest()),
        (consumers(), consumer("all", "s.2.x")),
        (consumers(), StreamCommand::Progress(Progress { now: NOW, consumers: passed })),
        (consumers(), StreamCommand::DeleteConsumer { now: NOW, name, incarnation: None }),
    ];
    for (mut setup, removal) in cases {
        setup.push(fill());
        let [mut whole, mut stepped] = [FeatureLevel(5), FeatureLevel(6)].map(|level| stream(level, &setup));
        let (meanwhile, mut replies) = ([publish([1], b""), TICK], Vec::new());
        for command in std::iter::once(&removal).chain(meanwhile.iter().cycle()) {
            reload(&mut stepped);
            let before = stepped.machine.state().messages;
            stepped.view.reads.set(0);
            stepped.apply(command);
            replies.push(whole.apply(command).reply);

            assert!(stepped.view.reads.get() <= 10 * STEP, "{removal:?}");
            assert!(stepped.machine.state().messages + STEP >= before, "{removal:?}");
            if !stepped.machine.is_sweeping() {
                break;
            }
            assert_eq!(stepped.machine.next_tick(), Some(Timestamp::ZERO));
        }

        assert!(replies.len() > 10, "{removal:?}");
        assert_eq!(live(&stepped), live(&whole), "{removal:?}");
        assert_eq!(stepped.machine.log_start(), whole.machine.log_start(), "{removal:?}");
        if let Reply::Purged(count) = replies[0] {
            assert_eq!(stepped.machine.swept_by(setup.len() as u64 + 3), Some(count));
        }
        check_against_messages(&stepped);
    }
}

#[test]
fn an_eviction_does_not_search_the_range_that_a_sweep_has_passed() {
    for removal in [limit(300), purge("s.1.x", 0, 300)] {
        // The even numbers are subjects whose messages stay.
        let keys = (0..1000).map(|number| if number % 2 == 1 { 1 } else { number });
        let mut bench = stream(FeatureLevel(6), &[publish(keys, b""), removal.clone(), limit(300)]);
        finish(&mut bench);
        bench.view.reads.set(0);

        bench.apply(&publish([1], b""));

        assert!(bench.view.reads.get() <= STEP, "{removal:?}: {}", bench.view.reads.get());
        assert_eq!(bench.machine.state().messages, 800);
        check_against_messages(&bench);
    }
}

#[test]
fn raising_the_history_of_a_bucket_reads_and_rewrites_nothing() {
    let mut bench = stream(FeatureLevel(6), &[limit(1), publish(0..100, b"")]);
    bench.checkpoint();
    bench.view.reads.set(0);

    bench.apply(&limit(5));

    assert_eq!((bench.machine.unwritten_rows(), bench.machine.is_sweeping()), (0, false));
    bench.apply(&publish([7; 9], b""));
    bench.apply(&limit(10));
    assert_eq!((bench.view.reads.get(), bench.machine.state().messages), (0, 104));
    assert_eq!(bench.machine.messages.subjects.iter().filter(|entry| entry.history.is_some()).count(), 1);
}

#[test]
fn a_later_command_does_not_count_the_messages_that_a_sweep_will_remove() {
    for later in [purge("", 0, 8), purge("s.*.x", 0, 8)] {
        for earlier in [rollup(1), purge("s.1.x", 0, 0)] {
            let commands = [publish([2; 10], b""), publish([1; 50], b""), earlier, later.clone()];
            let [whole, mut stepped] =
                [FeatureLevel(5), FeatureLevel(6)].map(|level| stream(level, &commands));

            reload(&mut stepped);
            finish(&mut stepped);

            assert_eq!(live(&stepped), live(&whole), "{later:?}");
        }
    }
}

#[test]
fn at_level_6_a_lower_size_limit_waits_for_the_sweeps() {
    let refusing = StreamConfig { max_msgs: 100, discard: DiscardPolicy::New, ..started() };
    let lowered = [
        StreamConfig { max_msgs: 20, ..started() },
        StreamConfig { max_bytes: 1000, ..started() },
        StreamConfig { max_msgs: 100, ..started() },
    ];
    for config in lowered {
        for removal in [purge("s.1.x", 0, 0), rollup(1)] {
            let commands =
                [configure(refusing.clone()), publish([2; 10], b""), publish([1; 50], b""), removal];
            let mut bench = stream(FeatureLevel(6), &commands);
            assert!(!bench.machine.postpones(&started(), 1), "other updates do not wait");

            while bench.machine.is_sweeping() {
                bench.apply(&configure(config.clone()));
                assert_eq!(bench.machine.config(), Some(&refusing));
                bench.apply(&TICK);
            }

            assert_eq!(bench.apply(&configure(config.clone())).reply, Reply::Configured);
            assert_eq!(bench.machine.first_seq(), Seq(1));
        }
    }
}

#[test]
fn a_reset_reads_only_the_messages_that_it_passes() {
    let mut bench = stream(FeatureLevel(6), &[interest(), consumer("one", "s.1.x"), fill()]);
    let name = ConsumerName::parse("one").unwrap();
    let reset = |seq| StreamCommand::ResetConsumer { now: NOW, name: name.clone(), seq: Seq(seq) };

    for (seq, left) in [(0, 50), (10, 49)] {
        bench.apply(&reset(seq));

        assert_eq!((bench.machine.is_sweeping(), bench.machine.state().messages), (false, left));
    }
}

#[test]
fn a_fence_completes_a_purge() {
    let mut bench = stream(FeatureLevel(6), &[fill(), purge("s.1.x", 0, 0)]);
    let fence = Fence {
        site: "west".into(),
        identity: bench.machine.site().lineage().identity,
        epoch: 1,
        planned: true,
    };

    bench.apply(&StreamCommand::Site { now: NOW, command: SiteCommand::Fence(fence) });

    assert_eq!((bench.view.records().count(), bench.machine.swept_by(4)), (350, Some(50)));
}

#[test]
fn a_return_to_limits_retention_keeps_what_is_left() {
    let mut bench = stream(FeatureLevel(6), &[fill(), interest(), TICK, limit(-1)]);

    finish(&mut bench);

    assert_eq!(bench.machine.state().messages, 400 - STEP);
}

#[test]
fn a_purge_that_finds_the_queue_full_is_carried_out_at_once() {
    let mut bench = stream(FeatureLevel(6), &[fill()]);

    let queued = (0..100).position(|_| bench.apply(&purge("s.1.x", 0, 0)).reply == Reply::Purged(50));

    assert_eq!(queued, Some(64));
    finish(&mut bench);
    assert_eq!(bench.machine.state().messages, 350);
}

#[test]
fn an_update_that_begins_interest_and_lowers_a_limit_evicts_no_message_that_fits_afterward() {
    let both = configure(StreamConfig { retention: RetentionPolicy::Interest, max_msgs: 50, ..started() });
    let mut bench = stream(FeatureLevel(6), &[consumer("one", "s.1.x"), fill(), both]);

    finish(&mut bench);

    assert_eq!((bench.machine.state().messages, bench.machine.first_seq()), (50, Seq(2)));
}

#[test]
fn at_level_6_a_purge_that_keeps_messages_is_refused_until_an_update_has_taken_effect() {
    let mut bench = stream(FeatureLevel(6), &[publish(2..8, b""), publish([1; 50], b""), limit(1)]);

    assert_eq!(bench.apply(&purge("", 0, 3)).reply, Reply::Rejected(ApiError::not_available()));
    finish(&mut bench);

    assert_eq!(bench.apply(&purge("", 0, 3)).reply, Reply::Purged(4));
    assert_eq!(live(&bench), [5, 6, 56].map(Seq));
}

#[test]
fn a_purge_that_keeps_a_small_part_reads_only_that_in_bounded_steps() {
    let mut bench = stream(FeatureLevel(6), &[fill(), purge("", 0, 40)]);

    for _ in 0..40 / (2 * STEP) {
        bench.view.reads.set(0);
        bench.apply(&TICK);
        assert!(bench.view.reads.get() <= 2 * STEP + 1);
    }

    assert_eq!(bench.machine.swept_by(4), Some(360));
    check_against_messages(&bench);
}

#[test]
fn such_a_purge_has_the_same_result_whatever_interrupts_it() {
    let delete = |seq| StreamCommand::DeleteMessage { now: NOW, seq: Seq(seq) };
    let others = [
        publish([1, 9], b""),
        fill(),
        delete(5),
        delete(362),
        delete(400),
        limit(3),
        rollup(1),
        purge("", 0, 30),
        purge("", 0, 0),
        purge("", 395, 0),
        purge("s.1.x", 0, 0),
    ];
    for other in others {
        let commands = [fill(), delete(100), delete(380), purge("", 361, 0), TICK, TICK, other.clone()];
        let [whole, mut straight, mut reloaded] =
            [FeatureLevel(5), FeatureLevel(6), FeatureLevel(6)].map(|level| stream(level, &commands));
        reloaded.view.keeps_removed = true;

        while straight.machine.is_sweeping() {
            reload(&mut reloaded);
            assert_eq!(reloaded.apply(&TICK), straight.apply(&TICK), "{other:?}");
        }

        reload(&mut reloaded);
        assert_eq!(reloaded.machine.all_rows(), straight.machine.all_rows(), "{other:?}");
        assert_eq!(straight.machine.state(), whole.machine.state(), "{other:?}");
        assert_eq!(straight.machine.log_start(), whole.machine.log_start(), "{other:?}");
        check_against_messages(&straight);
    }
}

#[test]
fn the_ttls_of_replaced_messages_are_dropped_one_slot_at_a_time() {
    let mut bench = stream(FeatureLevel(6), &[limit(1)]);
    for hours in 1..=11 {
        bench.apply(&publish(0..100, format!("NATS/1.0\r\nNats-TTL: {hours}h\r\n\r\n").as_bytes()));
    }

    for slots in (1..=10).rev() {
        reload(&mut bench);
        assert_eq!(
            (bench.machine.expiries.count, bench.machine.next_tick()),
            (100 * slots, Some(Timestamp::ZERO))
        );
        bench.apply(&TICK);
    }

    assert_eq!(bench.machine.expiries.count, 100);
    assert!(bench.machine.next_tick() > Some(NOW));
}

#[test]
fn a_former_mirror_searches_for_the_position_of_a_silent_source_once() {
    let source = StreamSource { name: "O".into(), ..StreamSource::default() };
    let mirror = configure(StreamConfig { mirror: Some(source.clone()), ..started() });
    let sourcing = configure(StreamConfig { sources: vec![source], ..started() });
    let mut bench = stream(FeatureLevel(6), &[fill(), mirror, limit(-1)]);

    for reads in [400, 0] {
        bench.view.reads.set(0);
        bench.apply(&sourcing);

        assert_eq!(bench.view.reads.get(), reads);
    }
}

#[test]
fn a_step_among_many_subjects_is_a_quarter_as_large() {
    let bench = stream(FeatureLevel(6), &[publish(0..100, b""), purge("", 50, 0), TICK]);

    assert_eq!(bench.machine.state().messages, 100 - STEP / 4);
}

/// Commands whose results do not depend on how far an earlier sweep has come.
fn overlapping() -> impl Strategy<Value = StreamCommand> {
    let filter = prop::sample::select(vec!["", "s.1.x", "s.*.x"]);
    prop_oneof![
        4 => prop::collection::vec(0..6_u64, 1..9).prop_map(|keys| publish(keys, b"")),
        4 => Just(TICK),
        1 => (0..6_u64).prop_map(rollup),
        1 => (filter, 0..400_u64).prop_map(|(filter, seq)| purge(filter, seq, 0)),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 40, ..ProptestConfig::default() })]

    #[test]
    fn overlapping_sweeps_end_where_whole_commands_do(
        keys in prop::collection::vec(prop_oneof![4 => Just(1), 1 => 0..6_u64], 1..400),
        rounds in prop::collection::vec(prop::option::of(prop::collection::vec(overlapping(), 0..15)), 4),
    ) {
        let setup = [publish(keys, b"")];
        let [mut whole, mut stepped] = [FeatureLevel(5), FeatureLevel(6)].map(|level| stream(level, &setup));
        for (commands, per_subject) in rounds.into_iter().zip([257, 30, 3, 1]) {
            let Some(commands) = commands else { continue };
            for command in std::iter::once(limit(per_subject)).chain(commands) {
                whole.apply(&command);
                stepped.apply(&command);
            }
        }

        finish(&mut stepped);

        prop_assert_eq!(live(&stepped), live(&whole));
        check_against_messages(&stepped);
    }

    #[test]
    fn replicas_agree_whatever_interrupts_a_sweep(
        level in prop::sample::select(vec![FeatureLevel(6), FeatureLevel(7)]),
        steps in prop::collection::vec(step(), 1..60),
    ) {
        let setup = [publish((0..60).map(|number| number % 3), b"")];
        let [mut straight, mut reloaded] = [level; 2].map(|level| stream(level, &setup));
        reloaded.view.keeps_removed = true;
        let (mut config, mut now) = (started(), NOW);
        for step in &steps {
            let command = command(&straight.machine, &mut config, &mut now, step);
            prop_assert_eq!(reloaded.apply(&command), straight.apply(&command));
            if !straight.machine.counts_purged() {
                check_against_messages(&straight);
            }
            reload(&mut reloaded);
        }

        prop_assert_eq!(reloaded.machine.all_rows(), straight.machine.all_rows());
        finish(&mut straight);
        let limits = straight.machine.settings.as_ref().unwrap().limits;
        prop_assert!(limits.surplus(&straight.machine.messages).is_empty());
    }
}
