use levee_protocol::api::{AckPolicy, ConsumerConfig, ConsumerCreateAction, StreamConfig};
use levee_protocol::command::StreamCommand;
use levee_protocol::command::tier::{ObjectId, TierObject};
use levee_protocol::feature_level::FeatureLevel;
use levee_protocol::ids::{ConsumerName, Seq};
use levee_protocol::record::BlockBuilder;
use levee_protocol::time::Timestamp;
use levee_protocol::transaction::{OpenTransaction, SeqRange};

use super::*;
use crate::consumer::settle::{AckState, Sent};
use crate::invariants::assert_noticed;
use crate::stream::publish::dedup::MsgId;
use crate::testing::Bench;

const NOW: Timestamp = Timestamp(1000);

/// The messages 1, 2 and 4 on one subject, and a consumer that has delivered the first two.
pub(crate) fn valid() -> StreamMachine {
    let (mut bench, mut block, now) = (Bench::default(), BlockBuilder::default(), NOW);
    let config =
        Box::new(StreamConfig { name: "S".into(), subjects: vec!["s".into()], ..StreamConfig::default() });
    bench.apply(&StreamCommand::RaiseLevel { level: FeatureLevel(4) });
    bench.apply(&StreamCommand::Configure { now, created: now, revision: 1, config });
    for _ in 0..4 {
        block.push(b"s", b"", b"x");
    }
    bench.apply(&StreamCommand::Publish(block.finish(now)));
    bench.apply(&StreamCommand::DeleteMessage { now, seq: Seq(3) });
    let config = Box::new(ConsumerConfig { ack_policy: AckPolicy::Explicit, ..ConsumerConfig::default() });
    let action = ConsumerCreateAction::Create;
    bench.apply(&StreamCommand::CreateConsumer { now, name: name(), config, action, default_max: 0 });
    for seq in 1..=2 {
        let sent = Sent { seq: Seq(seq), consumer_seq: seq, attempt: 1, at: now };
        acks(&mut bench.machine).deliver(AckPolicy::Explicit, sent);
    }
    bench.machine
}

pub(crate) fn name() -> ConsumerName {
    ConsumerName::parse("C").unwrap()
}

pub(crate) fn acks(stream: &mut StreamMachine) -> &mut AckState {
    &mut stream.consumers.get_mut(&name()).unwrap().ack_state
}

pub(crate) fn check(stream: &StreamMachine) -> Checked {
    stream.check_invariants(&[])
}

fn open_at(stream: &mut StreamMachine, seq: u64) {
    let ranges = vec![SeqRange { first: seq, last: seq }];
    stream.messages.transactions.put(OpenTransaction { ranges, ..OpenTransaction::default() });
}

fn add_object(stream: &mut StreamMachine, last: Seq) {
    let (id, layout) = (ObjectId { epoch: 1, nonce: last.0 }, bytes::Bytes::new());
    stream.messages.tier.insert(TierObject { id, first: Seq(1), last, messages: 1, bytes: 1, layout });
}

#[test]
fn faults_in_the_counts_and_the_index_are_noticed() {
    assert_noticed(
        valid,
        check,
        &[
            ("lookups", |it| it.messages.first_time_unknown = true),
            ("lookups", |it| it.messages.last_unknown.push(0)),
            ("has bytes", |it| it.messages.bytes = 0),
            ("skipped sequences", |it| it.messages.last_used = 3),
            ("skipped sequences", |it| it.messages.last_used = 5),
            ("first message", |it| it.messages.first = 3),
            ("empty stream", |it| (it.messages.count, it.messages.bytes) = (0, 0)),
            ("count agrees", |it| it.messages.deleted.insert(2)),
            ("count agrees", |it| it.messages.subjects.entries[0].count = 2),
            ("begins and ends", |it| it.messages.subjects.entries[0].first = 3),
            ("begins and ends", |it| it.messages.subjects.entries[0].last = 3),
            ("fit between", |it| it.messages.subjects.entries[0].last = 2),
            ("history", |it| it.messages.keep_history = true),
        ],
    );
}

#[test]
fn faults_in_the_manifest_are_noticed() {
    assert_noticed(
        valid,
        check,
        &[
            ("overlap", |it| (1..=2).for_each(|last| add_object(it, Seq(last)))),
            ("prefix", |it| add_object(it, Seq(1))),
            ("prefix", |it| it.messages.tier.state.last = 5),
            ("in an object", |it| it.messages.tier.state.last = 1),
            ("tiered bytes", |it| it.messages.tier.state.message_bytes = 1),
        ],
    );
}

#[test]
fn state_that_is_ahead_of_the_stream_is_noticed() {
    assert_noticed(
        valid,
        check,
        &[
            ("has stored", |it| acks(it).advance(Seq(5))),
            ("behind an open transaction", |it| open_at(it, 2)),
            ("within the stream", |it| open_at(it, 5)),
            ("not ahead", |it| it.window.insert(MsgId::of("a"), Seq(5), NOW)),
            ("not ahead", |it| it.window.insert(MsgId::of("a"), Seq(4), Timestamp(1001))),
        ],
    );
}

#[test]
fn the_removal_of_a_live_message_from_the_store_is_noticed() {
    let removing = |last| valid().check_invariants(&[Change::Removed { first: Seq(3), last: Seq(last) }]);

    assert_eq!((removing(3), removing(5)), (Ok(()), Err("the store keeps every live message")));
}

#[test]
#[cfg(debug_assertions)]
#[should_panic(expected = "has bytes")]
fn apply_checks_the_invariants() {
    let mut bench = Bench::default();
    bench.machine.messages.bytes = 1;

    bench.apply(&StreamCommand::Tick { now: NOW });
}
