//! The manifest's rules. `MemoryView` refuses the contents of tiered messages, so every test also shows that no rule reads them.

use bytes::Bytes;
use levee_protocol::api::tiering::KEY;
use levee_protocol::api::{
    ConsumerConfig, ConsumerCreateAction, DeliverPolicy, PurgeRequest, StreamConfig, StreamSource,
};
use levee_protocol::command::StreamCommand;
use levee_protocol::command::tier::{ObjectId, TierObject};
use levee_protocol::feature_level::FeatureLevel;
use levee_protocol::feed::SourcePosition;
use levee_protocol::ids::ConsumerName;
use levee_protocol::record::BlockBuilder;
use levee_protocol::record::summary::page::SummaryPages;
use levee_protocol::time::{Nanos, Timestamp};
use proptest::prelude::*;

use super::*;
use crate::testing::Bench;

const NOW: Timestamp = Timestamp(1);

fn config(retention: &str) -> StreamConfig {
    let metadata = [(KEY.to_owned(), retention.to_owned())].into();
    StreamConfig { subjects: vec!["*".into()], allow_rollup_hdrs: true, metadata, ..StreamConfig::default() }
}

fn configure(config: StreamConfig, now: Timestamp) -> StreamCommand {
    StreamCommand::Configure { now, created: NOW, revision: 1, config: Box::new(config) }
}

fn stream(config: StreamConfig) -> Bench {
    let mut bench = Bench::default();
    bench.apply(&StreamCommand::RaiseLevel { level: FeatureLevel(2) });
    bench.apply(&configure(config, NOW));
    begin_epoch(&mut bench);
    bench
}

fn begin_epoch(bench: &mut Bench) {
    bench
        .apply(&StreamCommand::Tier { now: NOW, command: TierCommand::BeginEpoch { directory: "d".into() } });
}

fn publish(bench: &mut Bench, count: usize, payload_bytes: usize, now: Timestamp) {
    let (mut block, payload) = (BlockBuilder::default(), vec![0; payload_bytes]);
    (0..count).for_each(|_| block.push(b"a", b"", &payload));
    bench.apply(&StreamCommand::Publish(block.finish(now)));
}

/// The object of the live messages in a range, as an uploader would build it now.
fn upload(bench: &Bench, first: u64, last: u64) -> Option<UploadedObject> {
    let is_wanted = |seq: Seq| (first..=last).contains(&seq.0) && bench.machine.stored().contains(seq);
    let records: Vec<_> = bench.view.records().filter(|record| is_wanted(record.seq)).collect();
    let mut pages = SummaryPages::default();
    records.iter().for_each(|record| pages.push(record.seq, &record.borrowed()));
    let tier = bench.machine.tier();
    let (first, last, messages) =
        (records.first()?.seq, records.last()?.seq, u32::try_from(records.len()).ok()?);
    let id = ObjectId { epoch: tier.epoch(), nonce: first.0 << 32 | u64::from(messages) };
    let object =
        TierObject { id, first, last, messages, bytes: SPARSE_BYTES_MIN.get(), layout: Bytes::new() };
    let replaces = tier.objects_from(first).next().map(|old| old.id);
    Some(UploadedObject { object, replaces, erasures: tier.erasures(), summary: pages.finish() })
}

fn commit(bench: &mut Bench, uploaded: Option<UploadedObject>) -> Outcome {
    bench.apply(&StreamCommand::Tier { now: NOW, command: TierCommand::Commit(Box::new(uploaded.unwrap())) })
}

fn tier_range(bench: &mut Bench, first: u64, last: u64) -> Outcome {
    let uploaded = upload(bench, first, last);
    commit(bench, uploaded)
}

fn rejection(outcome: Outcome) -> String {
    let Reply::Rejected(error) = outcome.reply else { panic!("{outcome:?}") };
    error.description
}

fn stale(bench: &Bench) -> Vec<(u64, u64)> {
    bench.machine.tier().stale_from(Seq::NONE).map(|object| (object.first.0, object.last.0)).collect()
}

#[test]
fn an_object_of_an_earlier_epoch_or_without_all_messages_is_never_committed() {
    let mut bench = stream(config("1h"));
    publish(&mut bench, 10, 1, NOW);
    let late = upload(&bench, 1, 5);
    begin_epoch(&mut bench);

    assert_eq!(rejection(commit(&mut bench, late)), "the object is of an earlier epoch");
    assert_eq!(rejection(tier_range(&mut bench, 2, 5)), "the object lacks messages");
    let twice = upload(&bench, 1, 5);
    assert_eq!(commit(&mut bench, twice.clone()).reply, Reply::None);
    assert_eq!(rejection(commit(&mut bench, twice)), "the object does not continue the tiered messages");
    assert_eq!(bench.machine.tier().last(), Seq(5));
}

#[test]
fn a_secure_delete_makes_its_object_stale_also_during_the_upload() {
    let mut bench = stream(config("1h"));
    publish(&mut bench, 10, 1, NOW);
    let erase = |seq| StreamCommand::EraseMessage { now: NOW, seq: Seq(seq) };

    let first = upload(&bench, 1, 5);
    bench.apply(&StreamCommand::DeleteMessage { now: NOW, seq: Seq(2) });
    commit(&mut bench, first);
    assert_eq!(stale(&bench), []);
    let second = upload(&bench, 6, 10);
    bench.apply(&erase(7));
    commit(&mut bench, second);
    assert_eq!(stale(&bench), [(6, 10)]);

    let rewritten = upload(&bench, 6, 10);
    let old = rewritten.as_ref().unwrap().replaces.unwrap();
    bench.apply(&erase(10));
    assert_eq!(commit(&mut bench, rewritten).events, [Event::ObjectDropped(old)]);
    assert_eq!(stale(&bench), [(6, 10)]);
    tier_range(&mut bench, 6, 10);
    bench.apply(&erase(3));
    assert_eq!(stale(&bench), [(1, 5)]);
}

#[test]
fn a_stream_with_sources_is_tiered_from_level_3() {
    let sources = vec![StreamSource { name: "O".into(), ..StreamSource::default() }];
    let mut bench = stream(StreamConfig { sources, ..config("1h") });
    publish(&mut bench, 10, 1, NOW);
    assert_eq!(rejection(tier_range(&mut bench, 1, 5)), "the stream is no longer tiered");

    bench.apply(&StreamCommand::RaiseLevel { level: FeatureLevel(3) });

    assert_eq!(tier_range(&mut bench, 1, 5).reply, Reply::None);
    // As in a rejoin: the headers that hold the position may be in the tier.
    let position = SourcePosition { key: "O".into(), seq: 7, ..SourcePosition::default() };
    bench.machine.sources.set_position(&position, FeatureLevel(3));
    bench.machine.forget_source_positions();
    assert_eq!(bench.machine.source("O").seq, 7);
}

#[test]
fn a_purge_drops_adjacent_objects_as_one_change() {
    let mut bench = stream(config("1h"));
    publish(&mut bench, 10, 1, NOW);
    for first in [1, 4, 7] {
        tier_range(&mut bench, first, first + 2);
    }

    let request = PurgeRequest { seq: 8, ..PurgeRequest::default() };
    let outcome = bench.apply(&StreamCommand::Purge { now: NOW, request });

    assert_eq!(outcome.changes[1..], [Change::Tiered { first: Seq(1), last: Seq(6), summary: Vec::new() }]);
    assert_eq!(outcome.events.iter().filter(|event| matches!(event, Event::ObjectDropped(_))).count(), 2);
    assert_eq!(bench.machine.tier().message_bytes(), 2 * bench.machine.local_bytes());
}

#[test]
fn a_size_limit_uploads_at_least_half_of_itself() {
    let mut bench = stream(config("1000"));
    let plan = |bench: &Bench| bench.machine.upload_plan(NOW, &bench.view).unwrap();

    publish(&mut bench, 10, 69, NOW);
    assert_eq!(plan(&bench), UploadPlan::Wait(None));
    publish(&mut bench, 1, 69, NOW);
    assert_eq!(plan(&bench), UploadPlan::Upload { last: Seq(11), bytes: 500 });
    publish(&mut bench, 10, 69, NOW);
    assert_eq!(plan(&bench), UploadPlan::Upload { last: Seq(21), bytes: 1100 });
    assert_eq!(bench.machine.tier_info(NOW, &bench.view).unwrap().upload_lag_bytes, 1100);
}

#[test]
fn old_messages_wait_a_quarter_of_the_retention_unless_they_fill_an_object() {
    let mut bench = stream(config("100s"));
    let at = |secs| NOW.plus(Nanos::from_secs(secs));
    let plan = |bench: &Bench, secs| bench.machine.upload_plan(at(secs), &bench.view).unwrap();
    publish(&mut bench, 2, 1, at(0));
    publish(&mut bench, 2, 1, at(50));

    assert_eq!(plan(&bench, 99), UploadPlan::Wait(Some(at(100))));
    assert_eq!(plan(&bench, 101), UploadPlan::Wait(Some(at(125))));
    assert_eq!(plan(&bench, 125), UploadPlan::Upload { last: Seq(2), bytes: u64::MAX });

    tier_range(&mut bench, 1, 2);
    publish(&mut bench, 17, 1 << 20, at(50));
    assert_eq!(plan(&bench, 151), UploadPlan::Upload { last: Seq(21), bytes: OBJECT_BYTES });
}

/// The command for a step of the comparison below.
fn command(kind: u8, number: u8, now: Timestamp, last: u64) -> StreamCommand {
    let (subject, seq) = (["a", "b", "c"][usize::from(number % 3)], u64::from(number) % (last + 1));
    let purge = |filter: &str, seq, keep| StreamCommand::Purge {
        now,
        request: PurgeRequest { filter: filter.into(), seq, keep },
    };
    let limit = i64::from(number % 20) + 1;
    match kind {
        0 => StreamCommand::DeleteMessage { now, seq: Seq(seq) },
        1 => StreamCommand::EraseMessage { now, seq: Seq(seq) },
        2 => purge(subject, 0, u64::from(number % 4)),
        3 => purge("", seq.max(1), 0),
        4 => configure(StreamConfig { max_msgs: limit, ..config("1h") }, now),
        5 => configure(StreamConfig { max_msgs_per_subject: limit % 5, ..config("1h") }, now),
        6 => configure(StreamConfig { max_age: Nanos(limit), ..config("1h") }, now),
        7 => StreamCommand::Tick { now },
        8 => {
            let opt_start_time = Some(Timestamp(limit));
            let config = ConsumerConfig {
                deliver_policy: DeliverPolicy::ByStartTime,
                opt_start_time,
                ..ConsumerConfig::default()
            };
            let (name, action) =
                (ConsumerName::parse(&format!("c{}", now.0)).unwrap(), ConsumerCreateAction::Create);
            StreamCommand::CreateConsumer { now, name, config: Box::new(config), action, default_max: -1 }
        }
        _ => {
            let mut block = BlockBuilder::default();
            let header: &[u8] = if kind == 9 { b"NATS/1.0\r\nNats-Rollup: sub\r\n\r\n" } else { b"" };
            (0..=number % 5)
                .for_each(|size| block.push(subject.as_bytes(), header, &b"abcd"[..usize::from(size)]));
            StreamCommand::Publish(block.finish(now))
        }
    }
}

proptest! {
    #[test]
    fn a_tiered_stream_behaves_like_a_local_one(steps in prop::collection::vec((0_u8..24, any::<u8>()), 1..60)) {
        let (mut tiered, mut local) = (stream(config("1h")), stream(config("1h")));
        for (time, (kind, number)) in (2..).zip(steps) {
            let (manifest, last) = (tiered.machine.tier(), tiered.machine.last_seq().0);
            if kind >= 19 {
                let next = manifest.last().0 + 1;
                let stale = manifest.stale_from(Seq::NONE).next().filter(|_| kind == 19);
                let (first, last) = stale.map_or_else(|| (next, next + u64::from(number % 8)), |old| (old.first.0, old.last.0));
                if let Some(uploaded) = upload(&tiered, first, last) {
                    prop_assert_eq!(commit(&mut tiered, Some(uploaded)).reply, Reply::None);
                }
            } else {
                let command = command(kind, number, Timestamp(time), last);
                prop_assert_eq!(tiered.apply(&command).reply, local.apply(&command).reply);
            }

            let machine = &tiered.machine;
            prop_assert_eq!(machine.state(), local.machine.state());
            let live: Vec<_> = tiered.view.records().filter(|record| record.seq <= machine.tier().last()).collect();
            let bytes: u64 = live.iter().map(|record| record.borrowed().stored_bytes(machine.messages.storage)).sum();
            prop_assert_eq!(machine.tier().message_bytes(), bytes);
            let holder = |seq| machine.tier().objects_from(seq).next().filter(|object| object.first <= seq);
            let mut needed: Vec<_> = live.iter().map(|record| holder(record.seq)).collect();
            needed.dedup();
            prop_assert_eq!(needed, machine.tier().objects_from(Seq::NONE).map(Some).collect::<Vec<_>>());
            tiered.checkpoint();
            prop_assert_eq!(tiered.loaded().all_rows(), tiered.machine.all_rows());
        }
    }
}
