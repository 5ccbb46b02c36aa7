use std::ops::ControlFlow;

use levee_protocol::api::{ApiError, DiscardPolicy, PurgeRequest, StreamConfig};
use levee_protocol::command::StreamCommand;
use levee_protocol::feature_level::FeatureLevel;
use levee_protocol::ids::Seq;
use levee_protocol::record::BlockBuilder;
use levee_protocol::time::{Nanos, Timestamp};
use levee_protocol::topic::{Compaction, KEY_RULE_KEY, ProducerBatch, RUN_CLAIM, RunClaim};
use proptest::prelude::*;
use prost::Message as _;

use super::producers::PRODUCERS_MAX;
use super::{Compactor, SteppedStart, TimeSearch};
use crate::stream::{Loading, PublishReply, Reply};
use crate::testing::Bench;

fn at(seconds: i64) -> Timestamp {
    Timestamp(1).plus(Nanos::from_secs(seconds))
}

fn stream(change: impl FnOnce(&mut StreamConfig)) -> Bench {
    let mut config =
        Box::new(StreamConfig { subjects: vec!["s".into(), "s.>".into()], ..StreamConfig::default() });
    change(&mut config);
    let mut stream = Bench::default();
    stream.apply(&StreamCommand::RaiseLevel { level: FeatureLevel(3) });
    stream.apply(&StreamCommand::Configure { now: at(0), created: at(0), revision: 1, config });
    stream
}

fn reload(stream: &mut Bench) {
    let mut loading = Loading::default();
    for row in stream.machine.all_rows() {
        loading.take(row.kind, &row.key, &row.value.unwrap()).unwrap();
    }
    stream.machine = loading.finish().unwrap();
}

pub(crate) fn claim((id, epoch, sequence): (u64, u32, u32), count: u32) -> RunClaim {
    RunClaim { count, producer: Some(ProducerBatch { id, epoch, sequence }), follows_first: false }
}

/// The sequence of the run's first record.
pub(crate) fn produce(stream: &mut Bench, claim: RunClaim) -> Result<u64, ApiError> {
    let (mut block, mut first) = (BlockBuilder::default(), Vec::new());
    let header = b"NATS/1.0\r\nKafka-Timestamp: 1\r\n\r\n";
    claim.producer.unwrap().write_header(
        claim.count,
        stream.machine.site().lineage().born,
        header,
        &mut first,
    );
    block.push_flagged(RUN_CLAIM, b"", b"", &claim.encode_to_vec());
    (0..claim.count).for_each(|number| {
        block.push(b"s", if number == 0 { &first } else { header }, &number.to_be_bytes())
    });
    let block = block.finish(stream.machine.clock().plus(Nanos(1)));
    let Reply::Publish(mut replies) = stream.apply(&StreamCommand::Publish(block)).reply else {
        panic!("no replies")
    };
    assert_eq!(replies.len(), claim.count as usize + 1);
    match replies.swap_remove(0) {
        PublishReply::Stored { seq, .. } | PublishReply::Duplicate { seq } => Ok(seq.0),
        PublishReply::Rejected(error) => Err(error),
        other => panic!("{other:?}"),
    }
}

fn publish(stream: &mut Bench, now: Timestamp, subject: &str, line: &str) {
    let mut block = BlockBuilder::default();
    block.push(subject.as_bytes(), format!("NATS/1.0\r\n{line}\r\n\r\n").as_bytes(), b"");
    stream.apply(&StreamCommand::Publish(block.finish(now)));
}

#[test]
fn a_producers_batches_are_stored_once_and_in_order() {
    let mut stream = stream(|_| {});
    for number in 0..6 {
        assert_eq!(produce(&mut stream, claim((7, 1, 2 * number), 2)), Ok(u64::from(2 * number + 1)));
    }
    reload(&mut stream);
    let mut send = |batch| produce(&mut stream, claim(batch, 2));

    assert_eq!(send((7, 1, 2)), Ok(3));
    assert_eq!(send((7, 1, 0)), Err(ApiError::producer_out_of_order(0)));
    assert_eq!(send((7, 1, 14)), Err(ApiError::producer_out_of_order(14)));
    assert_eq!(send((7, 0, 12)), Err(ApiError::producer_epoch_stale(0)));
    assert_eq!(send((7, 2, 12)), Err(ApiError::producer_out_of_order(12)));
    assert_eq!([send((7, 2, 0)), send((7, 2, 2))], [Ok(13), Ok(15)]);
    assert_eq!([send((8, 0, u32::MAX >> 1)), send((8, 0, 1))], [Ok(17), Ok(19)]);
}

#[test]
fn a_refused_batch_stores_nothing_and_is_not_overtaken() {
    let mut stream = stream(|config| (config.max_msgs, config.discard) = (2, DiscardPolicy::New));

    assert!(produce(&mut stream, claim((7, 0, 0), 3)).is_err());
    let second = RunClaim { follows_first: true, ..claim((7, 0, 3), 1) };
    assert_eq!(produce(&mut stream, second), Err(ApiError::not_available()));
    assert_eq!(stream.machine.last_seq(), Seq::NONE);
}

#[test]
fn the_table_forgets_the_least_recently_used_and_idle_producers() {
    let mut stream = stream(|config| config.max_msgs = 1);
    let count = PRODUCERS_MAX as u64 + 1;
    (1..=count).for_each(|id| assert_eq!(produce(&mut stream, claim((id, 0, 0), 1)), Ok(id)));

    assert_eq!([2, 1].map(|id| produce(&mut stream, claim((id, 0, 0), 1))), [Ok(2), Ok(count + 1)]);
    stream.apply(&StreamCommand::Tick { now: at(90_000) });
    assert_eq!([0, 1].map(|id| produce(&mut stream, claim((id, 0, 0), 1))), [Ok(count + 2), Ok(count + 3)]);
}

#[test]
fn only_stream_wide_limits_and_unfiltered_purges_move_the_log_start() {
    let mut stream = stream(|config| (config.max_msgs, config.max_msgs_per_subject) = (3, 1));
    let purge = |filter: &str, seq| StreamCommand::Purge {
        now: at(1),
        request: PurgeRequest { filter: filter.into(), seq, keep: 0 },
    };

    ["s.a", "s.a", "s.b", "s.b", "s.c"]
        .iter()
        .for_each(|subject| publish(&mut stream, at(1), subject, "A: b"));
    assert_eq!(stream.machine.log_start(), Seq(1));
    publish(&mut stream, at(1), "s.d", "A: b");
    stream.apply(&purge("s.b", 0));
    reload(&mut stream);
    assert_eq!((stream.machine.log_start(), stream.machine.first_seq()), (Seq(3), Seq(5)));
    stream.apply(&purge("", 4));
    assert_eq!(stream.machine.log_start(), Seq(4));
    stream.apply(&purge("", 0));
    assert_eq!(stream.machine.log_start(), Seq(7));
}

#[test]
fn readers_see_retention_move_the_start_in_steps_and_a_purge_at_once() {
    let mut stream = stream(|config| config.max_msgs = 1);
    let start = |stream: &Bench, seconds| {
        let SteppedStart { reported, lowest } = stream.machine.stepped_start(at(seconds));
        (lowest.0, reported.0)
    };

    (0..=2).for_each(|second| publish(&mut stream, at(second), "s", "A: b"));
    assert_eq!([1799, 1800, 3600].map(|second| start(&stream, second)), [(1, 1), (1, 3), (3, 3)]);
    (1801..=1803).for_each(|second| publish(&mut stream, at(second), "s", "A: b"));
    assert_eq!([1804, 3601].map(|second| start(&stream, second)), [(1, 3), (3, 6)]);
    let request = PurgeRequest { seq: 4, ..PurgeRequest::default() };
    stream.apply(&StreamCommand::Purge { now: at(1805), request });
    assert_eq!(start(&stream, 1805), (4, 4));
    reload(&mut stream);
    assert_eq!(start(&stream, 1805), (6, 6));
}

#[test]
fn from_level_5_on_replicas_agree_on_the_steps_and_a_restart_takes_none() {
    let mut replicas = [(); 2].map(|()| stream(|config| config.max_msgs = 1));
    for stream in &mut replicas {
        (1..=3).for_each(|second| publish(stream, at(second), "s", "A: b"));
    }
    reload(&mut replicas[0]);

    for stream in &mut replicas {
        stream.apply(&StreamCommand::RaiseLevel { level: FeatureLevel(5) });
        publish(stream, at(4), "s", "A: b");
        reload(stream);

        let starts = [5, 1803].map(|second| stream.machine.stepped_start(at(second)));
        assert_eq!(starts.map(|start| (start.lowest.0, start.reported.0)), [(1, 3), (3, 4)]);
    }
    assert_eq!(replicas[0].machine.all_rows(), replicas[1].machine.all_rows());
}

#[test]
fn compaction_keeps_young_records_the_newest_of_each_key_and_those_without_one() {
    let mut stream = stream(|config| {
        config.metadata = [("levee.kafka.cleanup.policy".into(), "delete, compact".into())].into()
    });
    let mut compactor = Compactor::new(Compaction::of(stream.machine.config().unwrap()).unwrap().unwrap());
    let mut left_at = |stream: &mut Bench, now| {
        while let Some(runs) = compactor.step(&stream.machine, &stream.view, now).unwrap() {
            stream.apply(&StreamCommand::Compact { now, runs });
        }
        stream.machine.stored().runs(0, u64::MAX).flat_map(|(first, last)| first..=last).collect::<Vec<_>>()
    };
    ["s.a", "s.b", "s.a", "s", "s"].iter().for_each(|subject| publish(&mut stream, at(1), subject, "A: b"));

    assert_eq!(left_at(&mut stream, at(600)), [1, 2, 3, 4, 5]);
    assert_eq!(left_at(&mut stream, at(601)), [2, 3, 4, 5]);
    publish(&mut stream, at(1000), "s.b", "Kafka-Tombstone: true");
    publish(&mut stream, at(1000), "s.c", "Kafka-Tombstone: true");
    assert_eq!(left_at(&mut stream, at(87_999)), [3, 4, 5, 6, 7]);
    assert_eq!(left_at(&mut stream, at(88_000)), [3, 4, 5, 7], "the last record stays");
    publish(&mut stream, at(88_000), "s.d", "A: b");
    assert_eq!(left_at(&mut stream, at(88_000)), [3, 4, 5, 8]);
    assert_eq!(stream.machine.log_start(), Seq(1));
}

#[test]
fn compaction_finds_the_key_of_a_record_under_another_subject() {
    let mut stream =
        stream(|config| config.metadata = [("levee.kafka.cleanup.policy".into(), "compact".into())].into());
    for (subject, lines) in [
        ("s", "Kafka-Key: ann"),
        ("s", "Kafka-Key: base64:/w=="),
        ("s.shared", "Kafka-Key: bob"),
        ("s.shared", "Kafka-Key: cy"),
        ("s", "Kafka-Key: dee"),
        ("s", "Kafka-Key: dee"),
        ("s.ann", "Kafka-Key: ann\r\nKafka-Tombstone: true"),
        ("s.%FF", "A: b"),
    ] {
        publish(&mut stream, at(1), subject, lines);
    }

    let mut compactor = Compactor::new(Compaction::of(stream.machine.config().unwrap()).unwrap().unwrap());
    while let Some(runs) = compactor.step(&stream.machine, &stream.view, at(90_000)).unwrap() {
        stream.apply(&StreamCommand::Compact { now: at(90_000), runs });
    }

    let left: Vec<_> =
        stream.machine.stored().runs(0, u64::MAX).flat_map(|(first, last)| first..=last).collect();
    assert_eq!(left, [3, 4, 6, 8]);
}

#[test]
fn a_tombstone_removes_the_earlier_messages_that_consumers_get_with_its_key() {
    let mut stream = stream(|config| {
        let metadata = [("levee.kafka.cleanup.policy", "compact"), (KEY_RULE_KEY, "token:2")];
        config.metadata = metadata.map(|(key, value)| (key.into(), value.into())).into();
    });
    for (subject, lines) in [
        ("s.ann.eu", "A: b"),
        ("s.ann.us", "A: b"),
        ("s.bob.eu", "A: b"),
        ("s.bob.us", "A: b"),
        ("s.c:d", "A: b"),
        ("s.ann", "Kafka-Key: ann\r\nKafka-Tombstone: true"),
        ("s.c%3Ad", "Kafka-Key: c:d\r\nKafka-Tombstone: true"),
        ("s.bob", "Kafka-Key: bob"),
        ("s.ann.ch", "A: b"),
    ] {
        publish(&mut stream, at(1), subject, lines);
    }

    let mut compactor = Compactor::new(Compaction::of(stream.machine.config().unwrap()).unwrap().unwrap());
    while let Some(runs) = compactor.step(&stream.machine, &stream.view, at(90_000)).unwrap() {
        stream.apply(&StreamCommand::Compact { now: at(90_000), runs });
    }

    let left: Vec<_> =
        stream.machine.stored().runs(0, u64::MAX).flat_map(|(first, last)| first..=last).collect();
    assert_eq!(left, [3, 4, 8, 9]);
}

proptest! {
    #[test]
    fn a_search_by_time_agrees_with_a_scan(
        records in prop::collection::vec((prop::option::weighted(0.3, 0..40_000_i64), prop::bool::weighted(0.3)), 0..30),
        at_least in prop::option::of(0..40_000_i64),
    ) {
        let (mut stream, mut live) = (stream(|_| {}), Vec::new());
        for ((own, is_deleted), number) in records.into_iter().zip(1_u32..) {
            let (now, seq) = (at(number.into()), Seq(number.into()));
            publish(&mut stream, now, "s", &own.map_or_else(|| "A: b".into(), |time| format!("Kafka-Timestamp: {time}")));
            if is_deleted {
                stream.apply(&StreamCommand::DeleteMessage { now, seq });
            } else {
                live.push((seq, own.unwrap_or_else(|| now.millis())));
            }
        }
        reload(&mut stream);

        let mut search = TimeSearch::new(&stream.machine, &stream.view, at_least).unwrap();
        let found = loop {
            if let ControlFlow::Break(found) = search.step(&stream.machine, &stream.view).unwrap() {
                break found;
            }
        };

        match at_least {
            Some(least) => prop_assert_eq!(found, live.into_iter().find(|(_, time)| *time >= least)),
            None => prop_assert_eq!(found.map(|(_, time)| time), live.into_iter().map(|(_, time)| time).max()),
        }
    }
}
