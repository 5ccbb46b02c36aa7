//! Searches with subject spans, against a model and against a replica that has none.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::ops::ControlFlow;

use levee_broker_core::stream::{MessageView, Reply, StreamMachine};
use levee_protocol::api::{PurgeRequest, StreamConfig};
use levee_protocol::command::StreamCommand;
use levee_protocol::feature_level::FeatureLevel;
use levee_protocol::ids::{AccountName, Seq};
use levee_protocol::record::summary::RecordSummary;
use levee_protocol::record::{Block, BlockBuilder, Record, RecordRef};
use levee_protocol::subject::{Filter, Filters};
use levee_protocol::time::Timestamp;
use levee_raft::ReplicatedMachine;
use levee_runtime::testing::wait_until;
use levee_storage::kind::BLOCK;
use levee_storage::{Batch, Durability};
use proptest::prelude::*;

use super::*;
use crate::stream::testing::Logged;
use crate::testing::{lead, serving};

const NOW: Timestamp = Timestamp(2);
const RAISE: StreamCommand = StreamCommand::RaiseLevel { level: FeatureLevel::FLOOR };

fn config() -> StreamConfig {
    StreamConfig { name: "S".into(), subjects: vec!["s.>".into()], max_msgs: -1, ..StreamConfig::default() }
}

/// Runs of one subject, interleaved subjects, subjects with one message, and a rare one.
fn subject(seq: u64) -> String {
    match seq {
        _ if seq % 20_000 == 7 => "s.rare".into(),
        _ if seq % 3000 < 200 => "s.run".into(),
        _ if seq.is_multiple_of(11) => format!("s.once.{seq}"),
        _ => format!("s.device.{}", seq % 40),
    }
}

fn block(seqs: impl IntoIterator<Item = u64>, now: Timestamp) -> Block {
    let mut block = BlockBuilder::default();
    seqs.into_iter().for_each(|seq| block.push(subject(seq).as_bytes(), b"", b"x"));
    block.finish(now)
}

fn filters(texts: &[&str]) -> Filters {
    texts.iter().map(|text| Filter::parse(text).unwrap()).collect()
}

/// A stream without spans.
fn stream_of(messages: u64) -> Logged {
    let mut stream = Logged::new(config());
    stream.apply(&RAISE);
    let seqs: Vec<u64> = (1..=messages).collect();
    for seqs in seqs.chunks(2000) {
        stream.apply(&StreamCommand::Publish(block(seqs.iter().copied(), NOW)));
    }
    stream
}

fn build_spans(replica: &Replica) {
    while let drafts = next_drafts(replica).unwrap()
        && !drafts.is_empty()
    {
        for mut draft in drafts {
            while !draft.advance(&StoredMessages(&replica.messages)).unwrap() {}
            assert!(store(replica, draft, replica.messages.generation()).unwrap());
        }
    }
}

fn spans_of(spans: &dyn SubjectSpans) -> Vec<SubjectSpan> {
    std::iter::successors(spans.span_from(0), |span| spans.span_from(span.last + 1)).collect()
}

/// Counts the outlines that are read, and has a small scan budget.
struct Counted<'a>(&'a dyn MessageView, Cell<u64>);

impl MessageView for Counted<'_> {
    fn record(&self, seq: Seq) -> Result<Option<Record>, ReadFailed> {
        self.0.record(seq)
    }

    fn scan(
        &self,
        from: Seq,
        visit: &mut dyn FnMut(Seq, RecordRef<'_>) -> ControlFlow<()>,
    ) -> Result<(), ReadFailed> {
        self.0.scan(from, visit)
    }

    fn outlines(
        &self,
        from: Seq,
        visit: &mut dyn FnMut(Seq, RecordSummary<'_>) -> ControlFlow<()>,
    ) -> Result<(), ReadFailed> {
        self.0.outlines(from, &mut |seq, outline| {
            self.1.update(|reads| reads + 1);
            visit(seq, outline)
        })
    }

    fn subject_spans(&self) -> Option<&dyn SubjectSpans> {
        self.0.subject_spans()
    }

    fn scan_budget(&self) -> u64 {
        1000
    }
}

/// The result of a search, and the number of outlines that it has read.
fn search<T>(stream: &Logged, look: impl FnOnce(&StreamMachine, &dyn MessageView) -> T) -> (T, u64) {
    stream.replica.read(|machine, view| {
        let view = Counted(view, Cell::new(0));
        (look(machine, &view), view.1.get())
    })
}

/// Counts as a consumer does: within the budget, or else in portions.
fn count(stream: &Logged, filters: &Filters, from: u64) -> (u64, u64) {
    search(stream, |machine, view| {
        machine.count_or_scan(filters, Seq(from), None, view).unwrap().unwrap_or_else(|mut scan| {
            while !scan.advance(machine, view).unwrap() {}
            machine.count_or_scan(filters, Seq(from), Some(&scan), view).unwrap().unwrap()
        })
    })
}

/// Searches as a consumer does, resuming whenever the budget is spent.
fn next_match(stream: &Logged, filters: &Filters, from: u64) -> (Option<u64>, u64) {
    search(stream, |machine, view| {
        let mut from = Seq(from);
        loop {
            let portion = view.budgeted(0);
            let found = machine.visible_with_expired().next_match(filters, from, &portion);
            match portion.resume_at() {
                Some(next) => from = next,
                None => return found.unwrap().map(|record| record.seq.0),
            }
        }
    })
}

/// The commands of a purge, as the leader proposes them.
fn purge_commands(stream: &Logged, request: PurgeRequest) -> Vec<StreamCommand> {
    let (requests, _) = search(stream, |machine, view| {
        let Some(mut chunks) = machine.chunked_purge(&request) else { return vec![request] };
        while !chunks.scan_step(machine, view).unwrap() {}
        std::iter::from_fn(|| chunks.next(machine, view)).collect()
    });
    requests.into_iter().map(|request| StreamCommand::Purge { now: NOW, request }).collect()
}

#[derive(Clone, Debug)]
enum Step {
    Publish(u64),
    Build,
    /// Deletes the message at this percentage of the stream, securely or not.
    Delete(u64, bool),
    PurgeBelow(u64),
    PurgeFilter(&'static str, u64),
}

const FILTERS: [&[&str]; 6] =
    [&["s.rare"], &["s.run"], &["s.device.3"], &["s.device.*"], &["s.once.*"], &["s.rare", "s.device.5"]];

fn step() -> impl Strategy<Value = Step> {
    let filter = prop::sample::select(vec!["s.rare", "s.run", "s.device.3", "s.device.*", "s.once.*"]);
    prop_oneof![
        (1..9000_u64).prop_map(Step::Publish),
        Just(Step::Build),
        (0..100_u64, any::<bool>()).prop_map(|(at, erases)| Step::Delete(at, erases)),
        (0..60_u64).prop_map(Step::PurgeBelow),
        (filter, prop::sample::select(vec![0, 1, 700]))
            .prop_map(|(filter, keep)| Step::PurgeFilter(filter, keep)),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 6, max_shrink_iters: 20, ..ProptestConfig::default() })]

    #[test]
    fn spans_change_no_count_match_or_outcome(
        mut last in 58_000..70_000_u64,
        steps in prop::collection::vec((step(), 0..100_u64), 8),
    ) {
        let (mut indexed, mut plain) = (stream_of(last), stream_of(last));
        let mut model: BTreeMap<u64, String> = (1..=last).map(|seq| (seq, subject(seq))).collect();
        build_spans(&indexed.replica);

        for (step, from) in steps {
            let commands = match step {
                Step::Publish(count) => {
                    let seqs = last + 1..=last + count;
                    last += count;
                    model.extend(seqs.clone().map(|seq| (seq, subject(seq))));
                    vec![StreamCommand::Publish(block(seqs, NOW))]
                }
                Step::Build => {
                    build_spans(&indexed.replica);
                    Vec::new()
                }
                Step::Delete(at, erases) => {
                    let (now, seq) = (NOW, Seq(last * at / 100));
                    model.remove(&seq.0);
                    vec![if erases {
                        StreamCommand::EraseMessage { now, seq }
                    } else {
                        StreamCommand::DeleteMessage { now, seq }
                    }]
                }
                Step::PurgeBelow(at) => {
                    let seq = 1 + last * at / 100;
                    model = model.split_off(&seq);
                    purge_commands(&indexed, PurgeRequest { seq, ..PurgeRequest::default() })
                }
                Step::PurgeFilter(filter, keep) => {
                    let purged = filters(&[filter]);
                    let matching = model.iter().rev().filter(|(_, subject)| purged.matches(subject.as_bytes()));
                    let gone: Vec<u64> = matching.skip(keep as usize).map(|(seq, _)| *seq).collect();
                    gone.iter().for_each(|seq| drop(model.remove(seq)));
                    purge_commands(&indexed, PurgeRequest { filter: filter.into(), seq: 0, keep })
                }
            };
            for command in &commands {
                prop_assert_eq!(indexed.apply(command), plain.apply(command));
            }
            // Counts lag until a large purge is swept.
            while indexed.replica.read(|machine, _| machine.is_sweeping()) {
                let tick = StreamCommand::Tick { now: NOW };
                prop_assert_eq!(indexed.apply(&tick), plain.apply(&tick));
            }

            let rows = |stream: &Logged| stream.replica.read(|machine, _| machine.all_rows());
            prop_assert!(rows(&indexed) == rows(&plain), "the replicas differ");
            let from = last * from / 100;
            for filters in FILTERS.map(filters) {
                let matching = model.range(from..).filter(|(_, subject)| filters.matches(subject.as_bytes()));
                let mut matching = matching.map(|(seq, _)| *seq).peekable();
                prop_assert_eq!(next_match(&indexed, &filters, from).0, matching.peek().copied(), "{:?}", filters);
                prop_assert_eq!(count(&indexed, &filters, from).0, matching.count() as u64, "{:?}", filters);
            }
        }
    }
}

#[test]
fn searches_by_subject_read_few_messages() {
    let mut stream = stream_of(140_000);
    build_spans(&stream.replica);
    let rare = filters(&["s.rare"]);

    for texts in FILTERS {
        let (_, reads) = count(&stream, &filters(texts), 50_000);
        assert!(reads < 2000, "{reads} messages were read to count {texts:?}");
    }
    let (found, reads) = next_match(&stream, &rare, 40_008);
    assert_eq!(found, Some(60_007));
    assert!(reads < 300, "{reads} messages were read");
    let purge = purge_commands(&stream, PurgeRequest { filter: "s.rare".into(), ..PurgeRequest::default() });
    assert_eq!(purge.len(), 1);
    assert_eq!(stream.apply(&purge[0]), Reply::Purged(7));
}

#[test]
fn spans_follow_their_messages() {
    let mut stream = stream_of(67_000);
    let replica = Arc::clone(&stream.replica);
    let listed =
        || spans_of(&*replica).into_iter().map(|span| (span.first, span.messages)).collect::<Vec<_>>();
    let purge =
        |seq| StreamCommand::Purge { now: NOW, request: PurgeRequest { seq, ..PurgeRequest::default() } };
    build_spans(&replica);
    assert_eq!(listed(), [(0, 65_535), (65_536, 1024)]);

    stream.apply(&StreamCommand::EraseMessage { now: NOW, seq: Seq(66_000) });
    assert_eq!(listed(), [(0, 65_535)], "an erased message leaves no hash");
    stream.apply(&purge(65_000));
    build_spans(&replica);
    assert_eq!(listed(), [(0, 536), (65_536, 1023)]);

    stream.apply(&purge(0));
    build_spans(&replica);
    assert_eq!(listed(), []);
}

#[test]
fn a_start_keeps_only_the_spans_that_its_checkpoint_covers() {
    let mut stream = stream_of(1500);
    let (storage, group) = (Arc::clone(&stream.replica.storage), stream.replica.group_id);
    let mut batch = Batch::new();
    stream.machine.checkpoint(&mut batch).unwrap();
    storage.write(batch, Durability::Ordered).unwrap();
    let checkpointed_next = stream.replica.applied_next.load(Ordering::Acquire);
    let snapshot = || storage.export(group).unwrap().map(Result::unwrap).collect::<Vec<_>>();
    let without_spans = snapshot();
    build_spans(&stream.replica);
    stream.apply(&StreamCommand::Publish(block(1501..2500, NOW)));
    build_spans(&stream.replica);
    assert_eq!(spans_of(&*stream.replica).len(), 2);
    assert_eq!(snapshot(), without_spans);
    drop(stream);

    // A later checkpoint does not bring the second span back.
    for checkpointed_next in [checkpointed_next, u64::MAX] {
        let messages = storage.messages(group).unwrap();
        messages.load_subject_spans(checkpointed_next).unwrap();

        let spans = spans_of(&StoredMessages(&messages));
        assert_eq!(spans, [SubjectSpan { first: 0, last: 1023, messages: 1023 }]);
        assert!(StoredMessages(&messages).part(spans[0], 0).is_some());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_builds_its_spans_in_the_background_and_again_if_one_is_unreadable() {
    let host = serving().await;
    let replica = lead(&host, &AccountName::global(), config()).await.replica;
    let block = block(1..=1500, replica.now(host.server.clock()));
    replica.group().propose(BLOCK, block.as_bytes().clone()).await.unwrap();
    replica.commit(&StreamCommand::Tick { now: replica.now(host.server.clock()) }).await.unwrap();
    wait_until("there is a span", || replica.span_from(0).is_some()).await;
    replica.messages.wait_for_subject_spans().unwrap();
    let span = replica.span_from(0).unwrap();

    wait_until("it is deleted", || {
        replica.part(span, 1).is_none() && replica.messages.subject_span_deletions() > 0
    })
    .await;
    replica.commit(&StreamCommand::Tick { now: replica.now(host.server.clock()) }).await.unwrap();

    wait_until("it is back", || replica.part(span, 0).is_some()).await;
}
