//! The same commands on both sides of the level that changed a rule. The rules of standbys are in `feed::tests::old_levels`, and
//! others are tested beside their subjects.

use std::fmt::Debug;

use levee_protocol::api::{
    AckPolicy, ConsumerCreateAction, DiscardPolicy, RetentionPolicy, SpanState, StreamSource, fsync, tiering,
};
use levee_protocol::command::progress::{DeadMessage, DeathCause, DeliveredRun, SettledRun, Settlement};
use levee_protocol::command::{ConsumerProgress, OriginClaim, Progress, StreamCommand};
use levee_protocol::ids::{ConsumerName, Seq};
use levee_protocol::record::{BlockBuilder, RecordFlags};
use levee_protocol::time::{Nanos, Timestamp};
use levee_protocol::topic::{FREE_RUN, RUN_CLAIM, RunClaim};
use levee_protocol::transaction::{Ticket, TransactionId};
use prost::Message as _;

use super::*;
use crate::mirror::copier::mirroring;
use crate::mirror::terms;
use crate::rows::RowKind;
use crate::stream::Reply;
use crate::stream::messages::REMOVAL_CHUNK_BYTES;
use crate::stream::topic::tests::claim;
use crate::testing::Bench;

const NOW: Timestamp = Timestamp(1_000_000_000_000);

/// Checks the results of a scenario at the level before `since`, and at that level.
#[track_caller]
pub(crate) fn changes_at<T: Debug + PartialEq>(
    since: u32,
    expected: [T; 2],
    run: impl Fn(FeatureLevel) -> T,
) {
    assert_eq!([since - 1, since].map(FeatureLevel).map(run), expected);
}

fn plain() -> StreamConfig {
    let (subjects, duplicate_window) = (vec!["s.>".into()], Nanos::from_secs(60));
    StreamConfig { name: "S".into(), subjects, duplicate_window, ..StreamConfig::default() }
}

fn with_option(key: &str, value: &str) -> StreamConfig {
    StreamConfig { metadata: [(key.into(), value.into())].into(), ..plain() }
}

fn partition() -> StreamConfig {
    with_option("levee.partitions", "3").of_partition(1)
}

fn origin() -> StreamSource {
    StreamSource { name: "O".into(), ..StreamSource::default() }
}

fn mirror() -> StreamConfig {
    StreamConfig { subjects: Vec::new(), mirror: Some(origin()), ..plain() }
}

fn sourcing() -> StreamConfig {
    StreamConfig { sources: vec![origin()], ..plain() }
}

fn configure(stream: &mut Bench, config: StreamConfig) {
    let (revision, config) = (stream.machine.revision() + 1, Box::new(config));
    stream.apply(&StreamCommand::Configure { now: NOW, created: NOW, revision, config });
}

fn stream(level: FeatureLevel, config: StreamConfig) -> Bench {
    let mut stream = Bench::default();
    stream.apply(&StreamCommand::RaiseLevel { level });
    configure(&mut stream, config);
    stream
}

fn restart(stream: &mut Bench) {
    stream.checkpoint();
    stream.machine = stream.loaded();
}

fn message(subject: &str, headers: &str) -> BlockBuilder {
    let mut block = BlockBuilder::default();
    block.push(subject.as_bytes(), format!("NATS/1.0\r\n{headers}\r\n\r\n").as_bytes(), b"x");
    block
}

fn publish(stream: &mut Bench, headers: &str) {
    stream.apply(&StreamCommand::Publish(message("s.a", headers).finish(NOW)));
}

/// Applies a claim with these subjects and headers.
fn copy(stream: &mut Bench, claim: &OriginClaim, messages: &[(&str, &str)]) {
    let mut block = mirroring(claim, 0);
    for (subject, headers) in messages {
        block.push_timed(RecordFlags::COPIED, &message(subject, headers).finish(NOW).record(0));
    }
    stream.apply(&StreamCommand::Publish(block.finish(NOW)));
}

/// The claim of a source's first messages in an incarnation of its origin.
fn first_of(born: i64, through: u64) -> OriginClaim {
    let (source, identity, seqs) = (origin().key(), format!("o{born}"), (1..=through).collect());
    OriginClaim { source, identity, born, seqs, through, ..OriginClaim::default() }
}

fn worker(name: &str) -> ConsumerConfig {
    ConsumerConfig { durable_name: name.into(), ack_policy: AckPolicy::Explicit, ..ConsumerConfig::default() }
}

/// Whether the consumer is created or updated.
fn accepts(stream: &mut Bench, config: ConsumerConfig) -> bool {
    let (name, config) = (ConsumerName::parse(&config.durable_name).unwrap(), Box::new(config));
    let action = ConsumerCreateAction::CreateOrUpdate;
    let command = StreamCommand::CreateConsumer { now: NOW, name, config, action, default_max: 0 };
    matches!(stream.apply(&command).reply, Reply::Consumer(_))
}

#[test]
fn triggers_shared_the_default_limit_of_consumers() {
    changes_at(8, [false, true], |level| {
        let mut stream = stream(level, plain());
        assert!((0..1000).all(|index| accepts(&mut stream, worker(&format!("trigger:bus:{index}")))));
        accepts(&mut stream, worker("C"))
    });
}

#[test]
fn a_worker_had_to_ask_for_all_replicas_of_its_queue() {
    changes_at(8, [false, true], |level| {
        let queue = StreamConfig { retention: RetentionPolicy::WorkQueue, num_replicas: 3, ..plain() };
        accepts(&mut stream(level, queue), ConsumerConfig { num_replicas: 1, ..worker("C") })
    });
}

/// A stream of three messages, whose consumer has acknowledged the first or given up on it. Also the return of that message.
fn with_finished_job(level: FeatureLevel, consumer: &str, is_dead: bool) -> (Bench, StreamCommand) {
    let (mut stream, name, seq) = (stream(level, plain()), ConsumerName::parse(consumer).unwrap(), Seq(1));
    (0..3).for_each(|_| publish(&mut stream, "A: b"));
    assert!(accepts(&mut stream, worker(consumer)));
    let incarnation = stream.machine.consumer(&name).unwrap().incarnation();
    let death = DeadMessage { seq, cause: DeathCause::Terminated, detail: "bad".into() };
    let ack = SettledRun { first: seq, last: seq, how: Settlement::Acked };
    let row = ConsumerProgress {
        name: name.clone(),
        incarnation,
        passed: Vec::new(),
        delivered: vec![DeliveredRun {
            first_consumer_seq: 1,
            first_seq: seq,
            count: 1,
            attempt: 1,
            at: NOW,
        }],
        through: Seq::NONE,
        waits: Vec::new(),
        dead: Vec::from_iter(is_dead.then_some(death)),
        settled: Vec::from_iter((!is_dead).then_some(ack)),
    };
    stream.apply(&StreamCommand::Progress(Progress { now: NOW, consumers: vec![row] }));
    (stream, StreamCommand::Return { now: NOW, name, incarnation, seq })
}

#[test]
fn the_copied_end_of_a_schedule_leaves_the_later_messages_of_its_subject() {
    changes_at(3, [1, 2], |level| {
        let mut stream = stream(level, StreamConfig { allow_rollup_hdrs: true, ..sourcing() });
        let end = ("s.b", "Nats-Scheduler: s.a\r\nNats-Schedule-Next: purge");
        copy(&mut stream, &first_of(1, 3), &[("s.a", "A: b"), ("s.a", "A: b"), end]);
        stream.machine.messages()
    });
}

#[test]
fn a_partition_stores_a_message_that_expects_its_whole_stream() {
    changes_at(4, [0, 1], |level| {
        let mut stream = stream(level, partition());
        publish(&mut stream, "Nats-Expected-Stream: S");
        stream.machine.messages()
    });
}

#[test]
fn a_message_may_expect_any_id_in_the_window() {
    changes_at(6, [2, 3], |level| {
        let mut stream = stream(level, plain());
        publish(&mut stream, "Nats-Msg-Id: 1");
        publish(&mut stream, "Nats-Msg-Id: 2");
        publish(&mut stream, "Nats-Expected-Last-Msg-Id: 1\r\nNats-Expected-In-Window: true");
        stream.machine.messages()
    });
}

#[test]
fn a_copy_shares_a_work_queue_with_its_worker() {
    changes_at(2, [false, true], |level| {
        let mut stream = stream(level, StreamConfig { retention: RetentionPolicy::WorkQueue, ..plain() });
        assert!(accepts(&mut stream, worker("w")));
        accepts(&mut stream, ConsumerConfig { sourcing: true, ..worker("copy") })
    });
}

#[test]
fn a_local_retention_takes_effect() {
    changes_at(2, [false, true], |level| {
        stream(level, with_option(tiering::KEY, "1h")).machine.local_retention().is_some()
    });
}

#[test]
fn a_long_stream_may_have_subject_spans() {
    changes_at(4, [false, true], |level| {
        let mut stream = stream(level, plain());
        (0..1024).for_each(|_| publish(&mut stream, "A: b"));
        stream.machine.span_revision().is_some()
    });
}

#[test]
fn a_part_of_a_spanning_consumer_is_not_updated_alone() {
    changes_at(4, [true, false], |level| {
        let (mut stream, mut part) = (stream(level, partition()), worker("w"));
        part.set_span(Some(SpanState::Active));
        assert!(accepts(&mut stream, part));
        accepts(&mut stream, ConsumerConfig { max_deliver: 3, ..worker("w") })
    });
}

#[test]
fn a_consumer_takes_only_the_options_of_its_level() {
    for (since, key, value) in [
        (5, "levee.disconnect_grace", "5s"),
        (5, "levee.keep_options", "true"),
        (5, "levee.nak_uses_backoff", "false"),
        (6, "levee.max_deliver", "3"),
        (6, "levee.nak_delays", "1s"),
        (8, "levee.fair", "token:1"),
        (8, "levee.priority", "a"),
    ] {
        changes_at(since, [(key, false), (key, true)], |level| {
            let config = ConsumerConfig { metadata: [(key.into(), value.into())].into(), ..worker("w") };
            (key, accepts(&mut stream(level, plain()), config))
        });
    }
}

#[test]
fn a_settled_message_can_be_returned() {
    changes_at(5, [Reply::Rejected(ApiError::not_available()), Reply::Reset { seq: Seq(1) }], |level| {
        let (mut stream, give_back) = with_finished_job(level, "w", false);
        stream.apply(&give_back).reply
    });
}

#[test]
fn a_return_leaves_a_receipt() {
    changes_at(6, [0, 1], |level| {
        let (mut stream, give_back) = with_finished_job(level, "w", false);
        stream.apply(&give_back);
        restart(&mut stream);
        stream.machine.consumers().map(|(_, ledger)| ledger.ack_state().receipts.len()).sum::<usize>()
    });
}

#[test]
fn a_trigger_that_moves_forward_still_needs_its_returned_message() {
    changes_at(6, [false, true], |level| {
        let (mut stream, give_back) = with_finished_job(level, "trigger:t", false);
        let name = ConsumerName::parse("trigger:t").unwrap();
        stream.apply(&give_back);
        stream.apply(&StreamCommand::ResetConsumer { now: NOW, name: name.clone(), seq: Seq(3) });
        stream.machine.consumer(&name).unwrap().needs_if_wanted(Seq(1))
    });
}

#[test]
fn dead_letters_without_a_subject_block_no_update() {
    changes_at(6, [false, true], |level| {
        let (mut stream, _) = with_finished_job(level, "w", true);
        accepts(&mut stream, ConsumerConfig { max_deliver: 3, ..worker("w") })
    });
}

#[test]
fn a_claim_without_messages_records_the_origin() {
    changes_at(4, ["", "o1"].map(String::from), |level| {
        let mut stream = stream(level, sourcing());
        copy(&mut stream, &first_of(1, 0), &[]);
        stream.machine.source(&origin().key()).label()
    });
}

#[test]
fn a_source_that_starts_over_keeps_its_earlier_position() {
    changes_at(5, [vec![], vec![2]], |level| {
        let mut stream = stream(level, sourcing());
        copy(&mut stream, &first_of(1, 2), &[("s.a", "A: b"); 2]);
        copy(&mut stream, &first_of(2, 1), &[("s.a", "A: b")]);
        stream.machine.earlier_positions(&origin().key()).iter().map(|position| position.seq).collect()
    });
}

#[test]
fn a_reader_records_the_terms_of_its_origin() {
    changes_at(5, ["", "o1"].map(String::from), |level| {
        let (mut stream, [key, _]) = (stream(level, sourcing()), terms::keys(&origin().key()));
        copy(&mut stream, &OriginClaim { source: key.clone(), ..first_of(1, 0) }, &[]);
        stream.machine.source(&key).label()
    });
}

#[test]
fn an_update_does_not_search_again_for_a_source_that_has_never_delivered() {
    changes_at(6, [true, false], |level| {
        let mut stream = stream(level, mirror());
        copy(&mut stream, &OriginClaim::default(), &[("s.a", "A: b")]);
        configure(&mut stream, sourcing());
        let reads = stream.view.reads.get();
        configure(&mut stream, sourcing());
        stream.view.reads.get() > reads
    });
}

#[test]
fn the_start_of_the_log_survives_a_restart_and_the_raise_derives_it() {
    changes_at(3, [(Seq(1), Seq(3)), (Seq(3), Seq(3))], |level| {
        let mut stream = stream(level, StreamConfig { max_msgs: 1, ..plain() });
        (0..3).for_each(|_| publish(&mut stream, "A: b"));
        restart(&mut stream);
        let loaded = stream.machine.log_start();
        stream.apply(&StreamCommand::RaiseLevel { level: FeatureLevel::FLOOR });
        (loaded, stream.machine.log_start())
    });
}

#[test]
fn the_time_of_a_producer_is_indexed() {
    changes_at(3, [false, true], |level| {
        let mut stream = stream(level, plain());
        restart(&mut stream);
        publish(&mut stream, "Kafka-Timestamp: 1");
        stream.machine.all_rows().iter().any(|row| row.kind == RowKind::TimeSpan)
    });
}

#[test]
fn a_full_stream_stores_a_free_run() {
    changes_at(5, [Seq(1), Seq(2)], |level| {
        let mut stream = stream(level, StreamConfig { max_msgs: 1, discard: DiscardPolicy::New, ..plain() });
        publish(&mut stream, "A: b");
        let (mut block, claim) = (BlockBuilder::default(), RunClaim { count: 1, ..RunClaim::default() });
        block.push_flagged(RUN_CLAIM, FREE_RUN, b"", &claim.encode_to_vec());
        block.push(b"s.a", b"", b"x");
        stream.apply(&StreamCommand::Publish(block.finish(NOW)));
        stream.machine.last_seq()
    });
}

#[test]
fn a_stream_that_acknowledges_early_takes_no_transactions() {
    changes_at(7, [true, false], |level| {
        stream(level, with_option(fsync::KEY, fsync::BACKGROUND)).machine.check_transactional().is_ok()
    });
}

#[test]
fn a_transaction_counts_its_record_although_that_has_removed_a_larger_one() {
    changes_at(7, [false, true], |level| {
        let mut stream = stream(level, StreamConfig { allow_msg_ttl: true, ..plain() });
        // One message fills the chunk of a block, so the last is removed only for the write that depends on it.
        let (mut block, large) =
            (BlockBuilder::default(), vec![0; usize::try_from(REMOVAL_CHUNK_BYTES).unwrap()]);
        for subject in [b"s.b", b"s.c", b"s.a"] {
            block.push(subject, b"NATS/1.0\r\nNats-TTL: 1s\r\n\r\n", &large);
        }
        stream.apply(&StreamCommand::Publish(block.finish(NOW)));
        let id = TransactionId { producer: 1, epoch: 0, number: 0 };
        let (mut block, ticket) = (BlockBuilder::default(), Ticket { id, name: "t".into() }.encode_to_vec());
        block.push_flagged(RUN_CLAIM, b"", &ticket, &claim((1, 0, 0), 1).encode_to_vec());
        block.push(b"s.a", b"NATS/1.0\r\nNats-Expected-Last-Subject-Sequence: 0\r\n\r\n", b"x");
        stream.apply(&StreamCommand::Publish(block.finish(NOW.plus(Nanos::from_secs(5)))));
        stream.machine.open_transactions().next().unwrap().bytes > 0
    });
}

#[test]
fn a_rollup_with_a_wildcard_removes_the_matching_subjects() {
    let left_after = |level, headers| {
        let mut stream = stream(level, StreamConfig { allow_rollup_hdrs: true, ..plain() });
        for (subject, headers) in [("s.a", "A: 1"), ("s.a", "A: 2"), ("s.a.b", "A: 3"), ("s.*", headers)] {
            stream.apply(&StreamCommand::Publish(message(subject, headers).finish(NOW)));
        }
        stream.machine.state().messages
    };

    changes_at(8, [4, 2], |level| left_after(level, "Nats-Rollup: sub"));
    assert_eq!(left_after(V8, "Nats-Rollup: sub\r\nNats-Marker-Reason: MaxAge"), 4);
}
