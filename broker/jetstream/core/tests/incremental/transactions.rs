//! Transactions agree with a model that keeps the state of every record.

mod removals;
mod standbys;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

use levee_broker_core::mirror::server;
use levee_broker_core::rows::RowKind;
use levee_broker_core::stream::topic::Compactor;
use levee_broker_core::stream::{
    Change, EntryId, Event, Loading, MessageView, Outcome, PublishReply, ReadFailed, Reply, StreamMachine,
};
use levee_protocol::api::{PurgeRequest, RetentionPolicy, StreamConfig, code};
use levee_protocol::command::StreamCommand;
use levee_protocol::feature_level::FeatureLevel;
use levee_protocol::ids::Seq;
use levee_protocol::mirror::FetchRequest;
use levee_protocol::record::{BlockBuilder, Record, RecordRef};
use levee_protocol::subject::{Filter, Filters};
use levee_protocol::time::{Nanos, Timestamp};
use levee_protocol::topic::{Compaction, ProducerBatch, RUN_CLAIM, RunClaim};
use levee_protocol::transaction::{Ended, Ticket, TransactionId, Verdict};
use proptest::prelude::*;
use prost::Message as _;

/// A stream with its store and checkpoint rows.
#[derive(Default)]
struct Stream {
    machine: StreamMachine,
    store: Store,
    rows: BTreeMap<(RowKind, Vec<u8>), Vec<u8>>,
    now: Timestamp,
    log_index: u64,
    /// By producer and epoch, the sequence number of the next batch.
    sequences: BTreeMap<(u64, u32), u32>,
}

/// Removed messages stay readable, as they do in a block that other messages keep alive.
#[derive(Default)]
struct Store(BTreeMap<Seq, Record>);

impl MessageView for Store {
    fn record(&self, seq: Seq) -> Result<Option<Record>, ReadFailed> {
        Ok(self.0.get(&seq).cloned())
    }

    fn scan(
        &self,
        from: Seq,
        visit: &mut dyn FnMut(Seq, RecordRef<'_>) -> ControlFlow<()>,
    ) -> Result<(), ReadFailed> {
        let _ = self.0.range(from..).try_for_each(|(seq, record)| visit(*seq, record.borrowed()));
        Ok(())
    }
}

impl Stream {
    fn new(level: FeatureLevel, config: StreamConfig) -> Self {
        let mut stream = Self { now: Timestamp(1), ..Self::default() };
        stream.apply(&StreamCommand::RaiseLevel { level });
        stream.configure(config);
        stream
    }

    fn configure(&mut self, config: StreamConfig) -> Reply {
        let config = Box::new(StreamConfig { subjects: vec!["s".into(), "s.>".into()], ..config });
        self.apply(&StreamCommand::Configure { now: self.now, created: Timestamp(1), revision: 1, config })
            .reply
    }

    fn apply(&mut self, command: &StreamCommand) -> Outcome {
        self.log_index += 1;
        let outcome =
            self.machine.apply_entry(EntryId::in_first_term(self.log_index), command, &self.store).unwrap();
        if let (StreamCommand::Publish(block), Some(Change::Stored { first_seq, holes })) =
            (command, outcome.changes.first())
        {
            let stored = (0..block.count()).filter(|position| !holes.contains(position));
            let records = (first_seq.0..).map(Seq).zip(stored);
            self.store.0.extend(records.map(|(seq, position)| (seq, block.record_owned(position, seq))));
        }
        outcome
    }

    fn publish(&mut self, subject: &str) {
        let mut block = BlockBuilder::default();
        block.push(subject.as_bytes(), b"", b"x");
        self.apply(&StreamCommand::Publish(block.finish(self.now)));
    }

    /// Appends the next batch of a transaction's producer. Returns the code of the error, if any.
    fn append(&mut self, id: TransactionId, subjects: &[&str]) -> Result<(), u16> {
        self.append_with(id, &Ticket { id, name: "name".into() }.encode_to_vec(), subjects)
    }

    fn append_with(&mut self, id: TransactionId, ticket: &[u8], subjects: &[&str]) -> Result<(), u16> {
        let (producer, count) = ((id.producer, id.epoch), subjects.len() as u32);
        let sequence = self.sequences.get(&producer).copied().unwrap_or(0);
        let batch = ProducerBatch { id: id.producer, epoch: id.epoch, sequence };
        let claim = RunClaim { count, producer: Some(batch), follows_first: false };
        let mut block = BlockBuilder::default();
        block.push_flagged(RUN_CLAIM, b"", ticket, &claim.encode_to_vec());
        subjects.iter().for_each(|subject| block.push(subject.as_bytes(), b"", b"x"));
        let reply = self.apply(&StreamCommand::Publish(block.finish(self.now))).reply;
        let Reply::Publish(replies) = reply else { panic!("{reply:?}") };
        if let PublishReply::Rejected(error) = &replies[0] {
            return Err(error.err_code);
        }
        self.sequences.insert(producer, sequence + count);
        Ok(())
    }

    fn end(&mut self, id: TransactionId, verdict: Verdict) -> Outcome {
        self.apply(&StreamCommand::EndTransaction { now: self.now, id, verdict })
    }

    /// Lets time pass, and applies a tick if the machine asks for one.
    fn wait(&mut self, seconds: i64) {
        self.now = self.now.plus(Nanos::from_secs(seconds));
        if self.machine.next_tick().is_some_and(|due| due <= self.now) {
            self.apply(&StreamCommand::Tick { now: self.now });
        }
        assert!(self.machine.next_tick().is_none_or(|due| due > self.now), "the ticker would spin");
    }

    /// Checkpoints the machine, and replaces it by the one that its rows give.
    fn restart(&mut self) {
        for row in self.machine.dirty_rows() {
            if row.deletes_kind() {
                self.rows.retain(|(kind, _), _| *kind != row.kind);
            } else if let Some(value) = row.value {
                self.rows.insert((row.kind, row.key), value);
            } else {
                self.rows.remove(&(row.kind, row.key));
            }
        }
        let mut loading = Loading::default();
        self.rows.iter().for_each(|((kind, key), value)| loading.take(*kind, key, value).unwrap());
        let loaded = loading.finish().unwrap();
        assert_eq!(loaded.all_rows(), self.machine.all_rows());
        self.machine = loaded;
    }

    /// What a consumer or a get with this filter can find.
    fn readable(&self, filter: &str) -> Vec<u64> {
        let filters = Filters::from_iter([Filter::parse(filter).unwrap()]);
        let next = |from: u64| {
            self.machine
                .visible_with_expired()
                .next_match(&filters, Seq(from), &self.store)
                .unwrap()
                .map(|it| it.seq.0)
        };
        std::iter::successors(next(1), |seq| next(seq + 1)).collect()
    }

    fn live(&self) -> Vec<u64> {
        (1..=self.machine.last_seq().0).filter(|seq| self.machine.stored().contains(Seq(*seq))).collect()
    }
}

fn id(producer: u64, epoch: u32, number: u64) -> TransactionId {
    TransactionId { producer, epoch, number }
}

fn plain() -> Stream {
    Stream::new(FeatureLevel(4), StreamConfig::default())
}

fn refusal(reply: Reply) -> Option<u16> {
    if let Reply::Rejected(error) = reply { Some(error.err_code) } else { None }
}

const SUBJECTS: [&str; 3] = ["s.a", "s.b", "s.c"];

#[derive(Clone, Debug)]
enum Step {
    Publish(&'static str),
    /// With any id, so that requests are also late, early and repeated.
    Append(TransactionId, Vec<&'static str>),
    End(TransactionId, Verdict),
    Delete(u64),
    Restart,
}

fn step() -> impl Strategy<Value = Step> {
    let ids =
        || (1..4_u64, 0..2_u32, 0..3_u64).prop_map(|(producer, epoch, number)| id(producer, epoch, number));
    let subject = || prop::sample::select(SUBJECTS.to_vec());
    let verdict = prop::sample::select(vec![Verdict::Commit, Verdict::Abort]);
    prop_oneof![
        2 => subject().prop_map(Step::Publish),
        6 => (ids(), prop::collection::vec(subject(), 1..4)).prop_map(|(id, all)| Step::Append(id, all)),
        5 => (ids(), verdict).prop_map(|(id, verdict)| Step::End(id, verdict)),
        1 => (1..30_u64).prop_map(Step::Delete),
        1 => Just(Step::Restart),
    ]
}

/// Every record that was stored, by its sequence less one.
#[derive(Default)]
struct Model {
    records: Vec<ModelRecord>,
    ended: BTreeSet<TransactionId>,
    epochs: BTreeMap<u64, u32>,
}

struct ModelRecord {
    subject: &'static str,
    open_in: Option<TransactionId>,
    is_live: bool,
}

impl Model {
    fn accepts(&self, id: TransactionId) -> bool {
        !self.ended.iter().any(|ended| ended.producer == id.producer && *ended >= id)
            && self.epochs.get(&id.producer).is_none_or(|epoch| *epoch <= id.epoch)
    }

    fn store(&mut self, subject: &'static str, open_in: Option<TransactionId>) {
        self.records.push(ModelRecord { subject, open_in, is_live: true });
    }

    fn end(&mut self, id: TransactionId, verdict: Verdict) -> u64 {
        self.ended.insert(id);
        let mut count = 0;
        for record in self.records.iter_mut().filter(|record| record.open_in == Some(id)) {
            record.open_in = None;
            record.is_live &= verdict == Verdict::Commit;
            count += 1;
        }
        count
    }

    fn stable(&self) -> u64 {
        self.records.iter().take_while(|record| record.open_in.is_none()).count() as u64
    }

    fn readable(&self, filter: &str) -> Vec<u64> {
        let is_wanted = |record: &ModelRecord| record.is_live && (filter == ">" || record.subject == filter);
        (1..=self.stable())
            .zip(&self.records)
            .filter(|(_, record)| is_wanted(record))
            .map(|(seq, _)| seq)
            .collect()
    }
}

proptest! {
    #[test]
    fn readers_see_exactly_the_committed_records_before_the_oldest_open_one(
        steps in prop::collection::vec(step(), 1..60),
    ) {
        let (mut stream, mut model) = (plain(), Model::default());

        for step in steps {
            match step {
                Step::Publish(subject) => {
                    stream.publish(subject);
                    model.store(subject, None);
                }
                Step::Append(id, subjects) => {
                    prop_assert_eq!(stream.append(id, &subjects).is_ok(), model.accepts(id));
                    if model.accepts(id) {
                        model.epochs.insert(id.producer, id.epoch);
                        subjects.into_iter().for_each(|subject| model.store(subject, Some(id)));
                    }
                }
                Step::End(id, verdict) => {
                    let (before, outcome) = (model.stable(), stream.end(id, verdict));
                    let count = model.end(id, verdict);
                    let is_counted = matches!(outcome.reply, Reply::TransactionEnded(ended) if ended.count == count);
                    prop_assert!(is_counted);
                    prop_assert_eq!(outcome.events.contains(&Event::Released), model.stable() > before);
                }
                Step::Delete(seq) => {
                    stream.apply(&StreamCommand::DeleteMessage { now: stream.now, seq: Seq(seq) });
                    if let Some(record) = model.records.get_mut(seq as usize - 1) {
                        record.is_live = false;
                    }
                }
                Step::Restart => stream.restart(),
            }

            let Stream { machine, store, now, .. } = &stream;
            prop_assert_eq!(machine.stable_seq().0, model.stable());
            for filter in SUBJECTS.into_iter().chain([">"]) {
                prop_assert_eq!(stream.readable(filter), model.readable(filter));
            }
            let newest: BTreeSet<u64> = SUBJECTS.iter().filter_map(|it| model.readable(it).pop()).collect();
            let found = machine.last_stable_per_subject(&[], store).unwrap();
            prop_assert_eq!(found.iter().map(|seq| seq.0).collect::<BTreeSet<_>>(), newest);
            let request = FetchRequest { from: 1, bytes_max: u64::MAX, ..FetchRequest::default() };
            let mirrored = server::respond_at(machine, store, &request, *now).unwrap();
            prop_assert_eq!((mirrored.seqs, mirrored.through), (model.readable(">"), model.stable()));
        }
    }
}

#[test]
fn a_late_batch_or_end_does_not_touch_the_next_transaction() {
    let mut stream = plain();
    stream.end(id(1, 0, 1), Verdict::Abort);
    stream.restart();
    assert_eq!(stream.append(id(1, 0, 1), &["s.a"]), Err(code::TRANSACTION_ENDED));
    stream.append(id(1, 0, 2), &["s.a"]).unwrap();

    let repeated = stream.end(id(1, 0, 1), Verdict::Commit).reply;

    assert_eq!(repeated, Reply::TransactionEnded(Ended { verdict: Verdict::Abort, count: 0 }));
    assert_eq!((stream.live(), stream.readable(">")), (vec![1], vec![]));
    assert_eq!(stream.append_with(id(1, 0, 2), b"", &["s.a"]), Err(code::TRANSACTION_REQUIRED));
    stream.end(id(1, 1, 0), Verdict::Abort);
    assert_eq!(stream.append(id(1, 0, 2), &["s.a"]), Err(code::PRODUCER_EPOCH_STALE));
}

#[test]
fn at_level_4_a_large_abort_holds_back_readers_until_ticks_have_removed_it() {
    let mut stream = plain();
    (0..60).for_each(|_| stream.append(id(1, 0, 0), &vec!["s.a"; 2000]).unwrap());
    stream.publish("s.b");

    stream.end(id(1, 0, 0), Verdict::Abort);
    stream.restart();

    assert!(stream.machine.has_unstable() && stream.readable(">").is_empty());
    let late = stream.end(id(1, 0, 0), Verdict::Commit).reply;
    assert_eq!(late, Reply::TransactionEnded(Ended { verdict: Verdict::Abort, count: 0 }));
    while stream.machine.next_tick().is_some() {
        stream.apply(&StreamCommand::Tick { now: stream.now });
    }
    assert_eq!((stream.live(), stream.readable(">")), (vec![120_001], vec![120_001]));
}

#[test]
fn records_evict_older_messages_only_from_their_commit_on() {
    let mut stream = Stream::new(FeatureLevel(4), StreamConfig { max_msgs: 3, ..StreamConfig::default() });
    (0..3).for_each(|_| stream.publish("s.a"));

    stream.append(id(1, 0, 0), &["s.a"; 3]).unwrap();
    assert_eq!(stream.append(id(2, 0, 0), &["s.a"]), Err(code::TRANSACTION_LIMIT));
    stream.sequences.clear();
    assert_eq!(stream.append(id(1, 0, 0), &["s.a"; 3]), Ok(()), "a retry needs no room");
    assert_eq!(stream.machine.next_tick(), None);
    stream.end(id(1, 0, 0), Verdict::Abort);
    assert_eq!(stream.live(), [1, 2, 3]);

    stream.append(id(1, 0, 1), &["s.a"; 2]).unwrap();
    stream.end(id(1, 0, 1), Verdict::Commit);
    assert_eq!(stream.live(), [3, 7, 8]);
}

#[test]
fn an_open_record_supersedes_nothing_in_a_compacted_stream() {
    let mut config = StreamConfig::default();
    config.metadata.insert("levee.kafka.cleanup.policy".into(), "compact".into());
    let mut stream = Stream::new(FeatureLevel(4), config);
    let policy = Compaction { key_prefix: "s.".into(), lag: Nanos::ZERO, tombstone_retention: Nanos::ZERO };
    let mut compactor = Compactor::new(policy);
    let mut compact = |stream: &mut Stream| {
        while let Some(runs) = compactor.step(&stream.machine, &stream.store, stream.now).unwrap() {
            stream.apply(&StreamCommand::Compact { now: stream.now, runs });
        }
        stream.live()
    };
    stream.publish("s.a");
    stream.publish("s.b");
    stream.append(id(1, 0, 0), &["s.a"]).unwrap();
    stream.append(id(2, 0, 0), &["s.b"]).unwrap();
    assert_eq!(compact(&mut stream), [1, 2, 3, 4]);

    stream.end(id(1, 0, 0), Verdict::Abort);
    stream.end(id(2, 0, 0), Verdict::Commit);

    assert_eq!(compact(&mut stream), [1, 4]);
}

#[test]
fn rules_that_act_on_arrival_never_meet_an_open_record() {
    let keyed = || StreamConfig { max_msgs_per_subject: 1, ..StreamConfig::default() };
    let queue = StreamConfig { retention: RetentionPolicy::WorkQueue, ..StreamConfig::default() };
    for (level, config) in
        [(FeatureLevel(4), keyed()), (FeatureLevel(4), queue), (FeatureLevel(3), StreamConfig::default())]
    {
        assert_eq!(Stream::new(level, config).append(id(1, 0, 0), &["s.a"]), Err(code::TRANSACTIONS_REFUSED));
    }
    let mut stream = plain();
    stream.publish("s.a");
    stream.append(id(1, 0, 0), &["s.a"]).unwrap();

    let request = PurgeRequest { keep: 1, ..PurgeRequest::default() };
    let purged = stream.apply(&StreamCommand::Purge { now: stream.now, request }).reply;
    assert_eq!([refusal(purged), refusal(stream.configure(keyed()))], [Some(code::TRANSACTIONS_OPEN); 2]);
    stream.end(id(1, 0, 0), Verdict::Abort);

    assert_eq!((stream.configure(keyed()), stream.live()), (Reply::Configured, vec![1]));
}

#[test]
fn a_producer_with_an_open_transaction_is_not_evicted() {
    let mut stream = plain();
    stream.append(id(1, 0, 0), &["s.a"]).unwrap();
    stream.append_with(id(2, 0, 0), b"", &["s.a"]).unwrap();

    stream.now = stream.now.plus(Nanos::from_secs(2 * 86_400));
    stream.append_with(id(3, 0, 0), b"", &["s.a"]).unwrap();

    assert_eq!(stream.machine.producers().map(|producer| producer.id).collect::<Vec<_>>(), [1, 3]);
}

fn aging(level: FeatureLevel) -> Stream {
    Stream::new(
        level,
        StreamConfig { max_age: Nanos::from_secs(10), allow_msg_ttl: true, ..StreamConfig::default() },
    )
}

#[test]
fn from_level_5_on_nothing_ages_out_before_readers_have_had_time_to_get_it() {
    let cases = [
        (FeatureLevel(4), Verdict::Commit, vec![]),
        (FeatureLevel(5), Verdict::Commit, vec![2, 3]),
        (FeatureLevel(5), Verdict::Abort, vec![3]),
    ];
    for (level, verdict, kept) in cases {
        // A message that never expires makes the stream evict in another way.
        for header in [&b""[..], &b"NATS/1.0\r\nNats-TTL: never\r\n\r\n"[..]] {
            let (mut stream, mut block) = (aging(level), BlockBuilder::default());
            block.push(b"s.b", header, b"x");
            stream.apply(&StreamCommand::Publish(block.finish(stream.now)));
            stream.append(id(1, 0, 0), &["s.a"]).unwrap();
            stream.publish("s.a");
            stream.restart();
            stream.wait(100);
            assert_eq!(stream.machine.stored().contains(Seq(1)), !header.is_empty());

            stream.end(id(1, 0, 0), verdict);
            stream.restart();
            stream.wait(5);

            assert_eq!(stream.readable("s.a"), kept, "{level:?} {verdict:?}");
            let last = stream.store.0[&Seq(3)].borrowed();
            assert_eq!(
                stream.machine.visible(stream.now).withdrawn(Seq(3), &last).is_some(),
                kept.is_empty()
            );
            stream.wait(5);
            assert!(stream.readable("s.a").is_empty());
        }
    }
}

#[test]
fn transactions_that_always_overlap_do_not_stop_aging() {
    let mut stream = aging(FeatureLevel(5));

    for producer in 1..100 {
        stream.append(id(producer, 0, 0), &["s.a"]).unwrap();
        stream.end(id(producer - 1, 0, 0), Verdict::Commit);
        stream.wait(1);

        assert!(stream.live().len() <= 11, "{:?}", stream.live());
    }
}

#[test]
fn an_abort_of_many_keys_asks_for_its_ticks_without_a_pause() {
    let (mut stream, keys) = (plain(), (0..5000).map(|key| format!("s.{key}")).collect::<Vec<_>>());
    let keys: Vec<&str> = keys.iter().map(String::as_str).collect();
    stream.append_with(id(2, 0, 0), b"", &keys).unwrap();
    stream.append(id(1, 0, 0), &keys).unwrap();

    stream.end(id(1, 0, 0), Verdict::Abort);

    assert!(stream.machine.has_unstable());
    while stream.machine.has_unstable() {
        stream.apply(&StreamCommand::Tick { now: stream.now });
        assert_eq!(stream.machine.left_some_due(), stream.machine.has_unstable());
    }
}

#[test]
fn level_5_takes_more_interleaved_batches() {
    let mut stream = plain();
    (0..1_u64 << 18).for_each(|batch| stream.append(id(batch % 2, 0, 0), &["s"]).unwrap());
    assert_eq!(stream.append(id(0, 0, 0), &["s"]), Err(code::TRANSACTION_LIMIT));

    stream.apply(&StreamCommand::RaiseLevel { level: FeatureLevel(5) });

    assert_eq!(stream.append(id(0, 0, 0), &["s"]), Ok(()));
}

#[test]
fn from_level_5_on_a_fenced_producer_stores_nothing_without_a_ticket() {
    for (level, expected) in [(FeatureLevel(4), Ok(())), (FeatureLevel(5), Err(code::PRODUCER_EPOCH_STALE))] {
        let mut stream = Stream::new(level, StreamConfig::default());
        stream.append(id(1, 0, 0), &["s.a"]).unwrap();

        stream.end(id(1, 0, 0), Verdict::Abort);

        assert_eq!(stream.append_with(id(1, 0, 0), b"", &["s.a"]), expected);
        assert_eq!(stream.append_with(id(1, 1, 0), b"", &["s.a"]), Ok(()));
    }
}
