//! A few messages on a few subjects are removed in any order, several per log entry. After each entry, the
//! index must know the first and last message of every subject.

use super::*;
use crate::stream::EntryId;
use crate::testing::Watched;

/// The operation of one log entry.
#[derive(Clone, Debug)]
enum Entry {
    /// Stores messages, each on one of two subjects; some are rollups.
    Publish(Vec<(u8, u8)>),
    /// Settles some of the live messages, in this order, for one or both consumers.
    Settle { picks: Vec<u8>, by: u8 },
    /// Deletes one message.
    Delete(u8),
    /// Purges a subject, keeping `keep` messages.
    Purge { subject: u8, keep: u8 },
}

fn entry() -> impl Strategy<Value = Entry> {
    prop_oneof![
        4 => prop::collection::vec((0..2_u8, 0..12_u8), 1..5).prop_map(Entry::Publish),
        6 => (prop::collection::vec(any::<u8>(), 1..6), 0..4_u8)
            .prop_map(|(picks, by)| Entry::Settle { picks, by }),
        1 => any::<u8>().prop_map(Entry::Delete),
        1 => (0..2_u8, 0..3_u8).prop_map(|(subject, keep)| Entry::Purge { subject, keep }),
    ]
}

fn consumer(which: u8, now: Timestamp) -> StreamCommand {
    let name = format!("c{which}");
    let config = ConsumerConfig {
        durable_name: name.clone(),
        name: name.clone(),
        ack_policy: AckPolicy::Explicit,
        ..ConsumerConfig::default()
    };
    let name = ConsumerName::parse(&name).unwrap();
    let action = ConsumerCreateAction::Create;
    StreamCommand::CreateConsumer { now, name, config: Box::new(config), action, default_max: 0 }
}

fn command(bench: &Bench, entry: &Entry, now: Timestamp) -> StreamCommand {
    let machine = &bench.machine;
    let live: Vec<Seq> =
        bench.view.records().map(|record| record.seq).filter(|seq| machine.stored().contains(*seq)).collect();
    let pick = |at: u8| live.get(usize::from(at) % live.len().max(1)).copied();
    match entry {
        Entry::Publish(records) => {
            let mut block = BlockBuilder::default();
            for (subject, rollup) in records {
                let header: &[u8] = if *rollup == 0 { b"NATS/1.0\r\nNats-Rollup: sub\r\n\r\n" } else { b"" };
                block.push(format!("s.{subject}").as_bytes(), header, b"x");
            }
            StreamCommand::Publish(block.finish(now))
        }
        Entry::Settle { picks, by } => {
            let picks: Vec<Seq> = picks.iter().filter_map(|at| pick(*at)).collect();
            // Usually both consumers, because a message that only one of them settles is retained.
            let consumers = machine.consumers().enumerate().filter(|(at, _)| usize::from(*by) != *at);
            let consumers = consumers.map(|(_, (_, ledger))| settled(machine, ledger, &picks, now)).collect();
            StreamCommand::Progress(Progress { now, consumers })
        }
        Entry::Delete(at) => StreamCommand::DeleteMessage { now, seq: pick(*at).unwrap_or(Seq(1)) },
        Entry::Purge { subject, keep } => {
            let request = PurgeRequest { filter: format!("s.{subject}"), seq: 0, keep: u64::from(*keep) };
            StreamCommand::Purge { now, request }
        }
    }
}

/// A progress report that delivers everything and acks the given messages individually.
fn settled(machine: &StreamMachine, ledger: &Ledger, acked: &[Seq], now: Timestamp) -> ConsumerProgress {
    let (_, _, delivering) = delivering(machine, ledger, now, u64::MAX);
    let one = |seq: &Seq| SettledRun { first: *seq, last: *seq, how: Settlement::Acked };
    ConsumerProgress { settled: acked.iter().map(one).collect(), ..delivering }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 400, ..ProptestConfig::default() })]

    #[test]
    fn the_first_and_last_message_of_a_subject_are_known_after_any_removals(
        entries in prop::collection::vec(entry(), 1..25),
        consumers in 1..3_u8,
        per_subject in prop_oneof![3 => Just(-1_i64), 1 => Just(3), 1 => Just(260)],
        reloads in any::<bool>(),
    ) {
        let mut bench = Bench::default();
        bench.view.keeps_removed = reloads;
        let retention = if consumers == 1 { RetentionPolicy::WorkQueue } else { RetentionPolicy::Interest };
        let config = StreamConfig { retention, max_msgs_per_subject: per_subject, ..started() };
        let mut now = Timestamp(1);
        bench.apply(&StreamCommand::Configure { now, created: now, revision: 1, config: Box::new(config) });
        for which in 0..consumers {
            bench.apply(&consumer(which, now));
        }

        for entry in &entries {
            now = now.plus(Nanos::from_millis(1));
            let command = command(&bench, entry, now);
            bench.apply(&command);
            check_against_messages(&bench);
            if reloads {
                bench.checkpoint();
                bench.machine = bench.loaded();
                check_against_messages(&bench);
            }
        }
    }
}

/// A stream with these messages.
fn filled(subjects: &[&str]) -> Bench {
    let mut bench = Bench::default();
    let now = Timestamp(1);
    bench.apply(&StreamCommand::Configure { now, created: now, revision: 1, config: Box::new(started()) });
    let mut block = BlockBuilder::default();
    subjects.iter().for_each(|subject| block.push(subject.as_bytes(), b"", b"x"));
    bench.apply(&StreamCommand::Publish(block.finish(now)));
    bench
}

fn publish(bench: &mut Bench, subject: &str, lines: &str) {
    let header = format!("NATS/1.0\r\n{lines}\r\n");
    let mut block = BlockBuilder::default();
    block.push(subject.as_bytes(), header.as_bytes(), b"x");
    bench.apply(&StreamCommand::Publish(block.finish(Timestamp(1))));
}

#[test]
fn a_rollup_of_one_message_does_not_read_the_messages_in_between() {
    let mut bench = filled(&[&["s.0"][..], &["s.1"; 1000]].concat());
    bench.view.reads.set(0);

    publish(&mut bench, "s.0", "Nats-Rollup: sub\r\n");

    assert!(bench.view.reads.get() < 10, "{} messages were read", bench.view.reads.get());
    check_against_messages(&bench);
}

#[test]
fn a_message_that_replaces_very_many_has_each_read_once() {
    let mut bench = filled(&[["s.0", "s.1"]; 500].concat());
    bench.view.reads.set(0);

    publish(&mut bench, "s.0", "Nats-Rollup: sub\r\n");

    assert!(bench.view.reads.get() < 1100, "{} messages were read", bench.view.reads.get());
    assert_eq!(bench.machine.state().messages, 501);
    check_against_messages(&bench);
}

#[test]
fn the_message_before_one_that_expires_is_found_by_outlines() {
    let mut bench = filled(&[&["s.0"; 2][..], &["s.1"; 1000]].concat());
    publish(&mut bench, "s.0", "Nats-TTL: 1s\r\n");

    let tick = StreamCommand::Tick { now: Timestamp(1).plus(Nanos::from_secs(3)) };
    let outlined = Watched(&bench.view, |seq| panic!("all of message {seq} was read"));
    let outcome = bench.machine.apply_entry(EntryId::in_first_term(9), &tick, &outlined).unwrap();

    bench.view.change(None, &outcome.changes);
    assert_eq!(bench.machine.state().messages, 1002);
    check_against_messages(&bench);
}

#[test]
fn history_is_built_only_after_a_lowered_limit_is_enforced() {
    let mut bench = filled(&["s.1"; 1000]);
    bench.view.reads.set(0);

    let (now, config) = (Timestamp(2), Box::new(StreamConfig { max_msgs_per_subject: 2, ..started() }));
    bench.apply(&StreamCommand::Configure { now, created: now, revision: 2, config });

    assert!(bench.view.reads.get() < 1100, "{} messages were read", bench.view.reads.get());
    assert_eq!(bench.machine.state().messages, 2);
    check_against_messages(&bench);
}

#[test]
fn of_a_stream_that_keeps_far_fewer_messages_only_those_are_read() {
    let mut bench = filled(&["s.1"; 1000]);
    bench.view.reads.set(0);

    let (now, config) = (Timestamp(2), Box::new(StreamConfig { max_msgs: 3, ..started() }));
    bench.apply(&StreamCommand::Configure { now, created: now, revision: 2, config });

    assert!(bench.view.reads.get() < 10, "{} messages were read", bench.view.reads.get());
    assert_eq!(bench.machine.state().messages, 3);
    check_against_messages(&bench);
}

#[test]
fn a_message_without_interest_still_rolls_up_and_ends_schedules() {
    let schedule = "Nats-Schedule: @at 2200-01-01T00:00:00Z\r\nNats-Schedule-Target: s.other\r\n";
    let end = "Nats-Schedule-Next: purge\r\nNats-Scheduler: s.wanted\r\n";
    for (wanted, unwanted) in [("", "Nats-Rollup: all\r\n"), (schedule, end)] {
        let mut bench = Bench::default();
        let now = Timestamp(1);
        let retention = RetentionPolicy::Interest;
        let config = Box::new(StreamConfig { retention, allow_msg_schedules: true, ..started() });
        bench.apply(&StreamCommand::Configure { now, created: now, revision: 1, config });
        let mut consumer = consumer(0, now);
        if let StreamCommand::CreateConsumer { config, .. } = &mut consumer {
            config.filter_subject = "s.wanted".into();
        }
        bench.apply(&consumer);
        publish(&mut bench, "s.wanted", wanted);
        assert_eq!(bench.machine.state().messages, 1);

        publish(&mut bench, "s.other", unwanted);

        let state = bench.machine.state();
        assert_eq!((state.messages, state.first_seq, state.last_seq), (0, Seq(3), Seq(2)), "{unwanted}");
        check_against_messages(&bench);
    }
}

#[test]
fn jobs_that_are_done_are_not_followed_by_a_search_over_the_backlog() {
    let mut bench = Bench::default();
    let now = Timestamp(1);
    bench.apply(&StreamCommand::Configure { now, created: now, revision: 1, config: Box::new(started()) });
    let publish = |subjects: &[&str]| {
        let mut block = BlockBuilder::default();
        subjects.iter().for_each(|subject| block.push(subject.as_bytes(), b"", b"x"));
        StreamCommand::Publish(block.finish(now))
    };
    bench.apply(&publish(&["s.0", "s.0"]));
    bench.apply(&publish(&["s.1"; 1000]));

    for job in 0..20 {
        bench.apply(&publish(&["s.0", "s.0"]));
        bench.view.reads.set(0);
        for seq in [1003 + 2 * job, 1004 + 2 * job] {
            bench.apply(&StreamCommand::DeleteMessage { now, seq: Seq(seq) });
        }
        let reads = bench.view.reads.get();
        assert!(reads < if job == 0 { 1100 } else { 10 }, "{reads} messages were read after job {job}");
        check_against_messages(&bench);
    }
}
