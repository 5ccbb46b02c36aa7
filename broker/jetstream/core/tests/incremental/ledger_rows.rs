//! A ledger and its progress rows load as the ledger in memory, and cost what has changed.

use levee_broker_core::rows::RowKind;
use levee_protocol::api::{ConsumerConfig, DeliverPolicy, PurgeRequest, RetentionPolicy};
use levee_protocol::command::progress::{DeadMessage, DeathCause, DeliveredRun, SettledRun, Settlement};
use levee_protocol::command::{ConsumerProgress, Progress, StreamCommand};
use levee_protocol::feature_level::FeatureLevel;
use levee_protocol::ids::Seq;
use levee_protocol::time::{Nanos, Timestamp};
use proptest::prelude::*;

use crate::stream::{START, Stream, durable, name};

const MESSAGES: u64 = 6000;
/// One name is a prefix of the other, so that their keys are neighbors. The second has a message of each subject selected.
const NAMES: [&str; 2] = ["c", "c1"];

#[derive(Clone, Debug)]
enum Step {
    Deliver(u32),
    Redeliver(u64),
    Settle(u64, u64, Settlement),
    Defer(u64),
    Wait(u64),
    Kill(u64),
    Pass(u64),
    Pause,
    Reset(u64),
    Update(u8),
    Delete,
    Recreate,
    Purge(u64),
    Retain(RetentionPolicy),
    Finalize,
    Restart,
}

fn step() -> impl Strategy<Value = Step> {
    let how = prop_oneof![
        4 => Just(Settlement::Acked),
        1 => Just(Settlement::AckedAll),
        1 => Just(Settlement::Terminated),
        4 => Just(Settlement::Exhausted),
    ];
    // The stream's first sequence and the ack floor stay among these, so both decide which exhausted messages are kept.
    let seq = || prop_oneof![3 => 1..40_u64, 1 => 1..3000_u64];
    prop_oneof![
        10 => (1..20_u32).prop_map(Step::Deliver),
        2 => (1000..2000_u32).prop_map(Step::Deliver),
        5 => seq().prop_map(Step::Redeliver),
        20 => (seq(), 0..8_u64, how).prop_map(|(first, more, how)| Step::Settle(first, first + more, how)),
        3 => (1..5_u64).prop_map(Step::Defer),
        3 => seq().prop_map(Step::Wait),
        3 => seq().prop_map(Step::Kill),
        2 => (1..5_u64).prop_map(Step::Pass),
        1 => Just(Step::Pause),
        1 => (0..40_u64).prop_map(Step::Reset),
        1 => any::<u8>().prop_map(Step::Update),
        1 => Just(Step::Delete),
        2 => Just(Step::Recreate),
        3 => (2..40_u64).prop_map(Step::Purge),
        3 => prop_oneof![Just(RetentionPolicy::Limits), Just(RetentionPolicy::Interest)].prop_map(Step::Retain),
        2 => Just(Step::Finalize),
        2 => Just(Step::Restart),
    ]
}

fn config(consumer: &str) -> ConsumerConfig {
    let deliver_policy =
        if consumer == NAMES[1] { DeliverPolicy::LastPerSubject } else { DeliverPolicy::All };
    ConsumerConfig { deliver_policy, filter_subject: "s.*".into(), ..durable(consumer) }
}

fn run(stream: &mut Stream, consumer: &str, step: &Step, now: Timestamp) {
    let name = name(consumer);
    match *step {
        Step::Pause => {
            stream.apply(&StreamCommand::PauseConsumer { now, name, until: now.plus(Nanos::from_secs(1)) });
        }
        Step::Reset(seq) => {
            stream.apply(&StreamCommand::ResetConsumer { now, name, seq: Seq(seq) });
        }
        Step::Update(number) => {
            stream.put_consumer(ConsumerConfig { description: number.to_string(), ..config(consumer) }, 0);
        }
        Step::Delete => stream.delete_consumer(consumer),
        Step::Recreate => {
            stream.delete_consumer(consumer);
            assert_eq!(stream.put_consumer(config(consumer), 0), None);
            report(stream, consumer, &Step::Deliver(1500), now);
        }
        Step::Purge(seq) => {
            stream.apply(&StreamCommand::Purge {
                now,
                request: PurgeRequest { seq, ..PurgeRequest::default() },
            });
        }
        Step::Retain(retention) => stream.configure(retention),
        Step::Finalize => {
            stream.apply(&StreamCommand::RaiseLevel { level: FeatureLevel(4) });
        }
        Step::Restart => {
            stream.checkpoint();
            stream.machine = stream.loaded().unwrap();
        }
        _ => report(stream, consumer, step, now),
    }
}

fn report(stream: &mut Stream, consumer: &str, step: &Step, now: Timestamp) {
    let Some(ledger) = stream.machine.consumer(&name(consumer)) else { return };
    let at = ledger.ack_state().delivered();
    let run = |first_seq, count, attempt| DeliveredRun {
        first_consumer_seq: at.consumer + 1,
        first_seq,
        count,
        attempt,
        at: now,
    };
    let mut report = ConsumerProgress {
        name: name(consumer),
        incarnation: ledger.incarnation(),
        passed: Vec::new(),
        delivered: Vec::new(),
        through: Seq::NONE,
        waits: Vec::new(),
        dead: Vec::new(),
        settled: Vec::new(),
    };
    match *step {
        // Keys need explicit acks, so no consumer has both.
        Step::Defer(_) if consumer == NAMES[0] => return,
        Step::Settle(.., Settlement::AckedAll) if consumer == NAMES[1] => return,
        Step::Deliver(count) => report.delivered.push(run(at.stream.next(), count, 1)),
        Step::Redeliver(seq) => report.delivered.push(run(Seq(seq), 1, 2)),
        Step::Settle(_, last, how @ Settlement::AckedAll) => {
            report.settled.push(SettledRun { first: Seq(last), last: Seq(last), how });
        }
        Step::Settle(first, last, how) => {
            report.settled.push(SettledRun { first: Seq(first), last: Seq(last), how })
        }
        Step::Defer(ahead) => report.passed.push(Seq(at.stream.0 + ahead)),
        Step::Wait(seq) => report.waits.push((Seq(seq), now)),
        Step::Kill(seq) => {
            report.dead.push(DeadMessage {
                seq: Seq(seq),
                cause: DeathCause::Terminated,
                detail: "why".into(),
            });
        }
        Step::Pass(ahead) => report.through = Seq(at.stream.0 + ahead),
        _ => panic!("{step:?} is no progress"),
    }
    match *step {
        Step::Deliver(count) => stream.publish_through(at.stream.0 + u64::from(count)),
        Step::Defer(ahead) | Step::Pass(ahead) => stream.publish_through(at.stream.0 + ahead),
        _ => {}
    }
    stream.apply(&StreamCommand::Progress(Progress { now, consumers: vec![report] }));
}

fn progress_rows(stream: &Stream) -> usize {
    stream.rows.keys().filter(|(kind, _)| *kind == RowKind::ConsumerProgress).count()
}

/// A stream whose one consumer has this many unacked messages, after a checkpoint. Also returns the size of its row.
fn with_unacked(count: u32) -> (Stream, usize) {
    let mut stream = Stream::new(FeatureLevel(4), RetentionPolicy::Limits, 0);
    assert_eq!(stream.put_consumer(durable("c"), 0), None);
    report(&mut stream, "c", &Step::Deliver(count), START);
    let bytes = stream.checkpoint();
    (stream, bytes)
}

/// Delivers and acks some more messages, and returns the bytes that the next checkpoint writes.
fn finish_jobs(stream: &mut Stream, count: u32) -> usize {
    let before = stream.machine.consumer(&name("c")).unwrap().ack_state().delivered().stream.0;
    report(stream, "c", &Step::Deliver(count), START);
    report(stream, "c", &Step::Settle(before + 1, before + u64::from(count), Settlement::Acked), START);
    stream.checkpoint()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(40))]

    #[test]
    fn the_rows_load_as_the_ledgers_after_any_step(
        level in prop_oneof![1 => Just(FeatureLevel(3)), 3 => Just(FeatureLevel(4))],
        steps in prop::collection::vec((step(), 0..NAMES.len(), prop::bool::weighted(0.7)), 1..80),
    ) {
        levee_broker_core::invariants::check_any_size();
        let mut stream = Stream::new(level, RetentionPolicy::Limits, MESSAGES);
        // It acks nothing, so interest retention removes no message.
        prop_assert_eq!(stream.put_consumer(durable("keeper"), 0), None);
        let mut now = START;
        for consumer in NAMES {
            run(&mut stream, consumer, &Step::Recreate, now);
        }

        for (step, which, checkpoints) in steps {
            now = now.plus(Nanos::from_millis(1));
            run(&mut stream, NAMES[which], &step, now);
            if checkpoints {
                stream.checkpoint();
                let loaded = stream.loaded().unwrap();
                prop_assert!(loaded.consumers().eq(stream.machine.consumers()), "after {:?}", step);
                prop_assert!(stream.machine.level() >= FeatureLevel(4) || progress_rows(&stream) == 0);
            }
        }

        NAMES.into_iter().for_each(|consumer| stream.delete_consumer(consumer));
        stream.checkpoint();
        prop_assert_eq!(progress_rows(&stream), 0);
    }
}

#[test]
fn the_bytes_written_follow_the_progress_and_not_the_unacked_messages() {
    for unacked in [2000, 200_000] {
        let (mut stream, _) = with_unacked(unacked);

        let written: usize = (0..10_000).map(|_| finish_jobs(&mut stream, 1)).sum();

        assert!(written < 10_000 * 300, "{written} bytes beside {unacked} unacked messages");
        assert!(progress_rows(&stream) <= 4096);
    }
}

#[test]
fn a_load_applies_about_as_many_messages_again_as_the_ledger_has_at_most() {
    let (mut stream, ledger_bytes) = with_unacked(10_000);

    let appended = (0..100).take_while(|_| finish_jobs(&mut stream, 1000) < ledger_bytes).count();

    assert!((4..=5).contains(&appended), "{appended} times 1000 deliveries and acks");
    assert_eq!(progress_rows(&stream), 0);
}

#[test]
fn a_small_ledger_stays_one_row() {
    let (mut stream, _) = with_unacked(100);

    finish_jobs(&mut stream, 1);

    assert_eq!(progress_rows(&stream), 0);
}

#[test]
fn a_missing_row_is_noticed() {
    let check = |kind, key: &[u8], expected: &str| {
        let (mut stream, _) = with_unacked(10_000);
        finish_jobs(&mut stream, 1);
        finish_jobs(&mut stream, 1);

        stream.rows.remove(&(kind, key.to_vec())).unwrap();

        assert_eq!(stream.loaded().unwrap_err().0, expected);
    };

    check(RowKind::ConsumerProgress, b"c\0\0\0\0", "consumer c lacks progress row 0");
    check(RowKind::Consumer, b"c", "consumer c lacks its ledger");
}
