//! A purge or a rollup takes effect at its own entry: a stream with tiny steps behaves like one that removes all at once.

use levee_protocol::record::RecordFlags;

use super::sweeps::{NOW, TICK, configure, consumer, finish, interest, limit, live, publish, purge, rollup};
use super::*;
use crate::stream::publish::counter;

const AT_ONCE: u64 = 1 << 20;
const LATER: StreamCommand = StreamCommand::Tick { now: Timestamp(5_000_000_000) };

fn stream(step: u64, commands: &[StreamCommand]) -> Bench {
    let mut bench = Bench::default();
    bench.machine.set_sweep_step(step);
    bench.apply(&StreamCommand::RaiseLevel { level: FeatureLevel(7) });
    commands.iter().for_each(|command| drop(bench.apply(command)));
    bench
}

/// A stream that removes all at once, and one that is left with a sweep.
fn both(commands: &[StreamCommand]) -> [Bench; 2] {
    let [whole, stepped] = [AT_ONCE, 1].map(|step| stream(step, commands));
    assert!(stepped.machine.is_sweeping() && !whole.machine.is_sweeping());
    [whole, stepped]
}

fn header(lines: &str) -> Vec<u8> {
    format!("NATS/1.0\r\n{lines}\r\n\r\n").into_bytes()
}

/// What each kind of read finds.
fn reads(Bench { machine, view, .. }: &Bench) -> Vec<Vec<Seq>> {
    let mut found = Vec::new();
    for filters in [vec![], vec!["s.*.x"], vec!["s.1.x"], vec!["s.2.>", "s.0.y"]] {
        let filters: Filters = filters.into_iter().map(|filter| Filter::parse(filter).unwrap()).collect();
        let next = |from| {
            machine.visible_with_expired().next_match(&filters, from, view).unwrap().map(|record| record.seq)
        };
        found.push(std::iter::successors(next(Seq::NONE), |seq| next(seq.next())).collect());
        found.push(machine.last_matching(&filters).into_iter().collect());
        found.push(machine.select_lasts(&filters, view).unwrap().iter().collect());
        let mut earlier =
            machine.last_up_to(&filters, Seq(machine.last_seq().0 * 3 / 4), usize::MAX).unwrap();
        while !earlier.is_complete() {
            earlier.scan_step(machine, view).unwrap();
        }
        found.push(earlier.into_found());
    }
    let is_found =
        |seq, subject| machine.visible_with_expired().may_show(seq) && !machine.is_purged(seq, subject);
    found.push(view.records().filter(|it| is_found(it.seq, &it.subject)).map(|it| it.seq).collect());
    let request = levee_protocol::mirror::FetchRequest { from: 1, bytes_max: 1 << 20, ..Default::default() };
    found.push(
        crate::mirror::server::respond(machine, view, &request).unwrap().seqs.into_iter().map(Seq).collect(),
    );
    found
}

fn marked_subjects(bench: &Bench) -> Vec<Vec<u8>> {
    let block = bench.machine.pending_markers(NOW);
    block.iter().flat_map(|block| (0..block.count()).map(|at| block.record(at).subject.to_vec())).collect()
}

/// A leader assigns no timestamp before an earlier one.
fn forward_in_time(mut step: Step) -> Step {
    if let Step::Publish { later_ms, .. } = &mut step {
        *later_ms = later_ms.abs();
    }
    step
}

fn removal() -> impl Strategy<Value = Step> {
    let rollup = |subject| Draft { subject, size: 0, id: 15, rollup: 1, expect: 3, ttl: 2 };
    prop_oneof![
        3 => (0..5_u8, any::<u8>(), prop_oneof![Just(0), 0..9_u8]).prop_map(|(filter, seq, keep)| Step::Purge { filter, seq, keep }),
        1 => (0..6_u8).prop_map(move |subject| Step::Publish { later_ms: 0, records: vec![rollup(subject)] }),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 500, ..ProptestConfig::default() })]

    #[test]
    fn no_reader_or_writer_can_tell_tiny_steps_from_none(
        keys in prop::collection::vec(0..3_u64, 20..90),
        steps in prop::collection::vec((prop_oneof![4 => step().prop_map(forward_in_time), 1 => removal()], any::<bool>()), 1..40),
    ) {
        let setup = [limit(-1), publish(keys, b"")];
        let [mut whole, mut stepped] = [AT_ONCE, 1].map(|step| stream(step, &setup));
        let (mut config, mut now) = (started(), NOW);
        // An ack names the deliveries of one dispatcher, whose positions differ between the streams.
        for (step, reloads) in steps.iter().filter(|(step, _)| !matches!(step, Step::Progress { .. })) {
            let command = command(&whole.machine, &mut config, &mut now, step);

            match (whole.apply(&command).reply, stepped.apply(&command).reply) {
                (Reply::Purged(_), Reply::Purged(_)) | (Reply::Rejected(_), Reply::Rejected(_)) => {}
                (expected, reply) => prop_assert_eq!(reply, expected, "{:?}", step),
            }
            // Updates and releases do take effect in steps, and their responses wait for that.
            let mut is_waiting = !matches!(step, Step::Publish { .. } | Step::Markers);
            while std::mem::take(&mut is_waiting) {
                is_waiting = stepped.machine.suspends_size_limits() || stepped.machine.is_shrinking();
                if is_waiting || matches!(step, Step::Configure { .. }) {
                    whole.apply(&StreamCommand::Tick { now });
                    stepped.apply(&StreamCommand::Tick { now });
                }
            }
            if *reloads {
                stepped.checkpoint();
                stepped.machine = stepped.loaded();
                stepped.machine.set_sweep_step(1);
            }

            prop_assert_eq!(reads(&stepped), reads(&whole), "{:?}", step);
            prop_assert_eq!(marked_subjects(&stepped), marked_subjects(&whole), "{:?}", step);
        }

        whole.apply(&TICK);
        stepped.apply(&TICK);
        finish(&mut stepped);

        prop_assert_eq!(stepped.machine.state(), whole.machine.state());
        check_against_messages(&stepped);
    }
}

#[test]
fn a_purged_counter_starts_again() {
    let increments = |sums: std::ops::RangeInclusive<u64>| {
        let mut block = BlockBuilder::default();
        for sum in sums {
            let body = counter::body(&sum.to_string());
            block.push_flagged(RecordFlags::COUNTED, b"s.1.x", &header("Nats-Incr: 1"), &body);
        }
        StreamCommand::Publish(block.finish(NOW))
    };
    let counting = configure(StreamConfig { allow_msg_counter: true, ..started() });

    for mut bench in both(&[counting, increments(1..=40), purge("s.1.x", 0, 0)]) {
        let replies = [41, 1].map(|sum| bench.apply(&increments(sum..=sum)).reply);

        let stored = PublishReply::Stored { seq: Seq(41), before: Some(Seq::NONE) };
        assert_eq!(replies, [PublishReply::Outdated, stored].map(|reply| Reply::Publish(vec![reply])));
    }
}

#[test]
fn an_expected_sequence_does_not_outlive_its_purge() {
    for about in ["s.1.x", "*.1.x"] {
        for mut bench in both(&[limit(-1), publish([2], b""), publish([1; 40], b""), purge("s.1.x", 0, 0)]) {
            let lines = format!(
                "Nats-Expected-Last-Subject-Sequence: 41\r\nNats-Expected-Last-Subject-Sequence-Subject: {about}"
            );

            let reply = bench.apply(&publish([1], &header(&lines))).reply;

            assert_eq!(reply, Reply::Publish(vec![PublishReply::Rejected(ApiError::wrong_last_sequence(0))]));
        }
    }
}

#[test]
fn purged_messages_count_toward_no_limit_and_only_for_their_purge() {
    let refusing = StreamConfig { discard: DiscardPolicy::New, ..started() };
    let configs = [
        StreamConfig { max_msgs: 50, ..started() },
        StreamConfig { max_bytes: 50 * 36, ..started() },
        StreamConfig { max_msgs_per_subject: 40, ..started() },
        StreamConfig { max_msgs: 50, ..refusing.clone() },
        StreamConfig { max_bytes: 50 * 36, ..refusing.clone() },
        StreamConfig { max_msgs_per_subject: 40, discard_new_per_subject: true, ..refusing },
    ];
    for config in configs {
        let commands =
            [configure(config.clone()), publish([2; 10], b""), publish([1; 40], b""), purge("s.1.x", 0, 0)];
        let [mut whole, mut stepped] = both(&commands);

        for count in [1, 30, 20] {
            let more = publish(vec![1; count], b"");
            assert_eq!(stepped.apply(&more).reply, whole.apply(&more).reply, "{config:?}");
            assert_eq!(reads(&stepped), reads(&whole), "{config:?}");
        }

        finish(&mut stepped);
        assert_eq!(stepped.machine.swept_by(5), Some(40), "{config:?}");
    }
}

#[test]
fn a_purge_that_keeps_messages_does_not_count_those_of_earlier_sweeps() {
    let name = ConsumerName::parse("one").unwrap();
    let release = StreamCommand::DeleteConsumer { now: NOW, name, incarnation: None };
    for earlier in [rollup(1), purge("s.1.x", 0, 0), limit(4), release] {
        let setup = [interest(), consumer("one", "s.1.x"), consumer("two", "s.2.x")];
        let commands =
            [&setup[..], &[publish([2; 10], b""), publish([1; 50], b""), earlier.clone()]].concat();
        let [mut whole, mut stepped] = both(&commands);

        whole.apply(&purge("", 0, 6));
        assert!(matches!(stepped.apply(&purge("", 0, 6)).reply, Reply::Purged(_)), "{earlier:?}");

        assert_eq!(reads(&stepped)[0][0], reads(&whole)[0][0], "{earlier:?}");
        finish(&mut stepped);
        assert_eq!(live(&stepped), live(&whole), "{earlier:?}");
    }
}

#[test]
fn expiry_leaves_the_markers_that_it_would_after_the_sweep() {
    let marking = |max_msgs_per_subject| {
        let subject_delete_marker_ttl = Nanos::from_secs(1);
        configure(StreamConfig { max_msgs_per_subject, subject_delete_marker_ttl, ..started() })
    };
    let (lasting, expiring) = (publish([1; 40], b""), publish([1; 40], &header("Nats-TTL: 1s")));
    let cases = [
        (vec![expiring, purge("s.1.x", 0, 0)], 0),
        (vec![lasting.clone(), publish([1], &header("Nats-TTL: 1s\r\nNats-Rollup: sub"))], 1),
        (vec![lasting, publish([1], &header("Nats-TTL: 1s")), marking(1)], 1),
    ];
    for (commands, markers) in cases {
        for mut bench in both(&[vec![marking(-1)], commands.clone()].concat()) {
            bench.apply(&LATER);
            finish(&mut bench);
            bench.apply(&LATER);

            assert_eq!((live(&bench).len(), marked_subjects(&bench).len()), (0, markers), "{commands:?}");
        }
    }
}

#[test]
fn a_key_that_expires_during_an_update_does_not_return_to_an_earlier_value() {
    let commands = [limit(-1), publish([1; 40], b""), publish([1], &header("Nats-TTL: 1s")), limit(1)];
    for mut bench in both(&commands) {
        bench.apply(&LATER);

        bench.apply(&publish([1], &header("Nats-Expected-Last-Subject-Sequence: 0")));

        assert_eq!(live(&bench), [Seq(42)]);
    }
}

#[test]
fn a_purged_schedule_does_not_fire() {
    let scheduling = configure(StreamConfig { allow_msg_schedules: true, ..started() });
    let schedules = publish(0..20, &header("Nats-Schedule: @every 1s\r\nNats-Schedule-Target: s.target"));
    let unpurged = stream(1, &[scheduling.clone(), schedules.clone()]);
    let due = unpurged.machine.due_schedules(LATER.now(), &unpurged.view).unwrap().unwrap();

    for mut bench in both(&[scheduling, schedules, purge("s.*.x", 0, 0)]) {
        assert!(bench.machine.due_schedules(LATER.now(), &bench.view).unwrap().is_none());
        bench.apply(&StreamCommand::Publish(due.clone()));

        assert_eq!(bench.machine.last_seq(), Seq(20));
    }
}

#[test]
fn at_level_6_readers_skip_what_a_rollup_has_replaced_and_a_purge_takes_effect_with_the_upgrade() {
    let mut bench = Bench::default();
    bench.machine.set_sweep_step(1);
    bench.apply(&StreamCommand::RaiseLevel { level: FeatureLevel(6) });
    for command in [limit(-1), publish([1; 10], b""), publish([2; 10], b""), rollup(1), purge("s.2.x", 0, 0)]
    {
        bench.apply(&command);
    }
    assert_eq!(reads(&bench)[0], (11..=21).map(Seq).collect::<Vec<_>>());

    bench.apply(&StreamCommand::RaiseLevel { level: FeatureLevel(7) });

    assert_eq!((&reads(&bench)[0], bench.machine.state().messages), (&vec![Seq(21)], 21));
}
