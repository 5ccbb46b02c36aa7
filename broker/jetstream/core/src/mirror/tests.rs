//! State machine tests of origins and the streams that mirror or source them: fetching, proposing and
//! storing.

use levee_protocol::api::{
    AckPolicy, ConsumerConfig, ExternalStream, PurgeRequest, RetentionPolicy, StreamConfig, StreamSource,
    SubjectTransform,
};
use levee_protocol::archive::consumer::ArchivedConsumer;
use levee_protocol::command::StreamCommand;
use levee_protocol::command::meta::StreamAssignment;
use levee_protocol::ids::{AccountName, ConsumerName, GroupId, Seq};
use levee_protocol::mirror::{FetchAnswer, FetchRequest, Reader};
use levee_protocol::record::{Block, BlockBuilder, RecordFlags, RecordRef};
use levee_protocol::time::{Nanos, Timestamp};
use levee_protocol::wire::headers::HeaderBlock;

use super::{Copied, Copier, FetchMode, Puller, readers, server};
use crate::stream::mirror::Origin;
use crate::stream::{Change, Outcome, PublishReply, Reply};
use crate::testing::Bench;

/// A stream and its clock.
struct Stream {
    bench: Bench,
    now: i64,
}

impl Stream {
    fn new(config: StreamConfig) -> Self {
        let mut stream = Self { bench: Bench::default(), now: 0 };
        stream.configure(config, 1);
        stream
    }

    fn configure(&mut self, config: StreamConfig, created: i64) {
        self.now += 1;
        let (now, created) = (Timestamp(self.now), Timestamp(created));
        self.bench.apply(&StreamCommand::Configure { now, created, revision: 1, config: Box::new(config) });
    }

    fn publish(&mut self, subject: &str, header: &str, body: &str) -> PublishReply {
        self.now += 1;
        let mut block = BlockBuilder::default();
        let header = if header.is_empty() { String::new() } else { format!("NATS/1.0\r\n{header}\r\n\r\n") };
        block.push(subject.as_bytes(), header.as_bytes(), body.as_bytes());
        let outcome = self.apply(&block.finish(Timestamp(self.now)));
        replies(outcome).remove(0)
    }

    /// Applies a block, and checks that the checkpoint rows capture all resulting state.
    fn apply(&mut self, block: &Block) -> Outcome {
        let outcome = self.bench.apply(&StreamCommand::Publish(block.clone()));
        self.bench.checkpoint();
        assert_eq!(self.bench.loaded().all_rows(), self.bench.machine.all_rows());
        outcome
    }

    fn delete(&mut self, seq: u64) {
        self.bench.apply(&StreamCommand::DeleteMessage { now: Timestamp(self.now), seq: Seq(seq) });
    }

    fn purge(&mut self) {
        self.bench
            .apply(&StreamCommand::Purge { now: Timestamp(self.now), request: PurgeRequest::default() });
    }

    fn ask(&self, puller: &mut Puller) -> FetchAnswer {
        let request = puller.next_request(FetchMode::Immediate, Timestamp(self.now));
        let answer = server::respond(&self.bench.machine, &self.bench.view, &request).unwrap();
        puller.on_response(&answer, Timestamp(self.now));
        answer
    }

    /// The next block that the stream would propose for a response.
    fn next_block(&self, copier: &Copier, answer: &FetchAnswer) -> Option<Block> {
        let messages = answer.messages().unwrap()?;
        let copied = Copied {
            identity: &answer.identity,
            born: answer.born,
            restored_to: answer.restored_to,
            block: &messages,
            seqs: &answer.seqs,
            through: answer.through,
        };
        copier
            .block(&self.bench.machine, &self.bench.view as _, &copied, Timestamp(self.now + 1000), &mut || 0)
            .unwrap()
            .unwrap()
    }

    /// Copies everything from the origin, and returns the blocks.
    fn catch_up(&mut self, copier: &Copier, origin: &Self) -> Vec<Block> {
        let source = copier.source();
        let mut puller = match copier.mirrors() {
            true => Puller::of_mirror(source, self.bench.machine.last_seq().0),
            false => Puller::of_source(source, &self.bench.machine.source(copier.key())),
        };
        let mut blocks = Vec::new();
        loop {
            let answer = origin.ask(&mut puller);
            while let Some(block) = self.next_block(copier, &answer) {
                let stored = replies(self.apply(&block));
                assert!(!stored[1..].contains(&PublishReply::Outdated), "{stored:?}");
                blocks.push(block);
            }
            if answer.through >= answer.last_seq {
                return blocks;
            }
        }
    }

    /// Sequence, time, subject and body of every message.
    fn messages(&self) -> Vec<(u64, i64, String, String)> {
        let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).unwrap();
        self.bench
            .view
            .records()
            .map(|record| (record.seq.0, record.timestamp.0, text(&record.subject), text(&record.payload)))
            .collect()
    }

    fn bodies(&self) -> Vec<String> {
        self.messages().into_iter().map(|(_, _, _, body)| body).collect()
    }

    fn header(&self, seq: u64, name: &str) -> Option<String> {
        let record = self.bench.view.records().find(|record| record.seq.0 == seq)?;
        HeaderBlock(&record.header).get_str(name).map(str::to_owned)
    }
}

fn replies(outcome: Outcome) -> Vec<PublishReply> {
    match outcome.reply {
        Reply::Publish(replies) => replies,
        other => panic!("{other:?}"),
    }
}

fn origin(name: &str) -> Stream {
    Stream::new(StreamConfig {
        name: name.into(),
        subjects: vec![format!("{}.>", name.to_ascii_lowercase())],
        ..limitless()
    })
}

fn limitless() -> StreamConfig {
    StreamConfig {
        max_msgs: -1,
        max_bytes: -1,
        max_msgs_per_subject: -1,
        max_msg_size: -1,
        ..StreamConfig::default()
    }
}

fn source(name: &str) -> StreamSource {
    StreamSource { name: name.into(), ..StreamSource::default() }
}

fn mirror(of: StreamSource, config: StreamConfig) -> (Stream, Copier) {
    let copier = Copier::of_mirror(&of).unwrap();
    (Stream::new(StreamConfig { name: "M".into(), mirror: Some(of), ..config }), copier)
}

fn gathering(sources: &[StreamSource], config: StreamConfig) -> (Stream, Vec<Copier>) {
    let copiers = sources.iter().map(|source| Copier::of_source(source).unwrap()).collect();
    (Stream::new(StreamConfig { name: "G".into(), sources: sources.to_vec(), ..config }), copiers)
}

#[test]
fn a_mirror_has_the_sequences_times_and_gaps_of_its_origin() {
    let mut origin = origin("O");
    for body in ["1", "2", "3", "4", "5"] {
        origin.publish("o.a", "", body);
    }
    origin.delete(2);
    origin.delete(4);
    let (mut mirror, copier) = mirror(source("O"), limitless());

    mirror.catch_up(&copier, &origin);

    assert_eq!(mirror.messages(), origin.messages());
    let (here, there) = (mirror.bench.machine.state(), origin.bench.machine.state());
    assert_eq!((here.first_seq, here.last_seq, here.num_deleted), (there.first_seq, there.last_seq, 2));
    assert_eq!((here.first_ts, here.last_ts, here.bytes), (there.first_ts, there.last_ts, there.bytes));
    origin.publish("o.b", "", "6");
    mirror.catch_up(&copier, &origin);
    assert_eq!(mirror.messages(), origin.messages());
}

#[test]
fn a_promoted_mirror_knows_the_ids_of_copied_messages() {
    let mut origin = origin("O");
    origin.publish("o.a", "Nats-Msg-Id: one", "1");
    origin.publish("o.a", "", "2");
    let (mut mirror, copier) = mirror(source("O"), limitless());
    mirror.catch_up(&copier, &origin);

    let duplicate_window = Nanos::from_secs(2);
    let subjects = vec!["o.>".into()];
    mirror.configure(StreamConfig { name: "M".into(), subjects, duplicate_window, ..limitless() }, 1);

    assert_eq!(mirror.publish("o.a", "Nats-Msg-Id: one", "1"), PublishReply::Duplicate { seq: Seq(1) });
    assert_eq!(mirror.bodies(), ["1", "2"]);
    mirror.publish("o.a", "Nats-Msg-Id: two", "3");
    assert_eq!(mirror.bodies(), ["1", "2", "3"]);
}

#[test]
fn a_mirror_that_takes_over_the_sources_of_its_origin_resumes_at_their_positions() {
    for at_once in [true, false] {
        let mut origin = origin("O");
        let (mut gathering, copiers) = gathering(&[source("O")], limitless());
        let (mut mirror, mirrors) = mirror(source("G"), limitless());
        for body in ["1", "2"] {
            origin.publish("o.a", "", body);
        }
        gathering.catch_up(&copiers[0], &origin);
        mirror.catch_up(&mirrors, &gathering);

        let config = StreamConfig { name: "M".into(), subjects: vec!["m".into()], ..limitless() };
        if !at_once {
            mirror.configure(config.clone(), 1);
            mirror.publish("m", "", "own");
        }
        mirror.configure(StreamConfig { sources: vec![source("O")], ..config }, 1);
        origin.publish("o.a", "", "3");
        mirror.catch_up(&copiers[0], &origin);

        let expected = if at_once { vec!["1", "2", "3"] } else { vec!["1", "2", "own", "3"] };
        assert_eq!(mirror.bodies(), expected);
        let has = mirror.bench.machine.source(copiers[0].key());
        assert_eq!(Origin { witness: 0, ..has }, gathering_of(&origin, 3));
    }
}

#[test]
fn a_stream_is_not_read_through_for_a_source_that_it_never_had() {
    let mut origin = origin("O");
    origin.publish("o.a", "", "1");
    let (mut gathering, copiers) = gathering(&[source("O")], limitless());
    gathering.catch_up(&copiers[0], &origin);
    let read = gathering.bench.view.reads.get();

    let sources = vec![source("O"), source("OTHER")];
    gathering.configure(StreamConfig { name: "G".into(), sources, ..limitless() }, 1);

    assert_eq!(gathering.bench.view.reads.get(), read);
}

/// A stream configuration with features that mirrors do not allow.
fn scheduling(name: &str) -> StreamConfig {
    StreamConfig {
        name: name.into(),
        subjects: vec!["o.>".into()],
        allow_msg_ttl: true,
        allow_msg_schedules: true,
        allow_rollup_hdrs: true,
        ..limitless()
    }
}

fn seconds(seconds: i64) -> Timestamp {
    Timestamp(seconds * 1_000_000_000)
}

#[test]
fn headers_of_copied_messages_take_effect_once_the_stream_allows_them() {
    let mut origin = Stream::new(scheduling("O"));
    origin.publish("o.a", "Nats-TTL: 5s", "short");
    origin.publish("o.b", "Nats-TTL: never", "lasting");
    origin.publish("o.c", "", "plain");
    origin.publish("o.s", "Nats-Schedule: @every 30s\r\nNats-Schedule-Target: o.t", "later");
    let (mut mirror, copier) = mirror(source("O"), limitless());
    mirror.catch_up(&copier, &origin);

    mirror.configure(StreamConfig { max_age: Nanos::from_secs(60), ..scheduling("M") }, 1);

    let bench = &mut mirror.bench;
    assert_eq!(bench.machine.due_schedules(seconds(20), &bench.view), Ok(None));
    assert!(bench.machine.due_schedules(seconds(40), &bench.view).unwrap().is_some());
    bench.apply(&StreamCommand::Tick { now: seconds(10) });
    assert_eq!(mirror.bodies(), ["lasting", "plain", "later"]);
    mirror.bench.apply(&StreamCommand::Tick { now: seconds(100) });
    assert_eq!(mirror.bodies(), ["lasting"]);
}

#[test]
fn a_schedule_that_has_fired_does_not_fire_again_where_it_was_copied() {
    for allow_rollup_hdrs in [true, false] {
        let mut origin = Stream::new(scheduling("O"));
        let (mut mirror, copier) = mirror(source("O"), StreamConfig { allow_rollup_hdrs, ..limitless() });
        origin.publish("o.s", "Nats-Schedule: @at 1970-01-01T00:00:01Z\r\nNats-Schedule-Target: o.t", "1");
        mirror.catch_up(&copier, &origin);
        let fired = origin.bench.machine.due_schedules(seconds(2), &origin.bench.view).unwrap();
        origin.apply(&fired.unwrap());

        mirror.catch_up(&copier, &origin);

        assert_eq!(mirror.messages().len(), if allow_rollup_hdrs { 1 } else { 2 });
        mirror.configure(scheduling("M"), 1);
        let bench = &mirror.bench;
        assert_eq!(bench.machine.due_schedules(seconds(9), &bench.view), Ok(None));
    }
}

#[test]
fn a_mirror_that_catches_up_drops_expired_messages() {
    let mut origin = Stream::new(scheduling("O"));
    origin.publish("o.a", "Nats-TTL: never", "lasting");
    let config = StreamConfig { allow_msg_ttl: true, max_age: Nanos::from_secs(10), ..limitless() };
    let (mut mirror, copier) = mirror(source("O"), config);
    mirror.catch_up(&copier, &origin);
    mirror.bench.apply(&StreamCommand::Tick { now: seconds(100) });

    origin.publish("o.b", "", "old");
    mirror.catch_up(&copier, &origin);

    assert_eq!(mirror.bodies(), ["lasting"]);
}

#[test]
fn a_block_that_comes_twice_or_too_early_or_too_late_changes_nothing() {
    let mut origin = origin("O");
    let (mut mirror, copier) = mirror(source("O"), limitless());
    let (mut gathering, copiers) = gathering(&[source("O")], limitless());
    let mut blocks = (Vec::new(), Vec::new());
    for body in ["1", "2", "3"] {
        origin.publish("o.a", "", body);
        blocks.0.extend(mirror.catch_up(&copier, &origin));
        blocks.1.extend(gathering.catch_up(&copiers[0], &origin));
    }
    let expected = (mirror.messages(), gathering.messages());

    let (mut fresh_mirror, _) = self::mirror(source("O"), limitless());
    let (mut fresh_gathering, _) = self::gathering(&[source("O")], limitless());
    for order in [2, 1, 0, 0, 2, 1, 0, 2, 1, 2] {
        fresh_mirror.apply(&blocks.0[order]);
        fresh_gathering.apply(&blocks.1[order]);
    }

    assert_eq!((fresh_mirror.messages(), fresh_gathering.messages()), expected);
}

#[test]
fn short_gaps_become_placeholder_records_and_long_ones_are_skipped() {
    let mut origin = origin("O");
    for number in 0..301 {
        origin.publish(if number % 150 == 0 { "o.a" } else { "o.b" }, "", &number.to_string());
    }
    let filtered = StreamSource { filter_subject: "o.a".into(), ..source("O") };
    let (mut mirror, copier) = mirror(filtered, limitless());

    let blocks = mirror.catch_up(&copier, &origin);

    assert_eq!(blocks.iter().map(Block::count).collect::<Vec<_>>(), [1 + 1 + 149 + 1, 2]);
    assert_eq!(mirror.messages().iter().map(|message| message.0).collect::<Vec<_>>(), [1, 151, 301]);
    let state = mirror.bench.machine.state();
    assert_eq!((state.messages, state.last_seq, state.num_deleted), (3, Seq(301), 2 * 149));
}

#[test]
fn a_mirror_skips_a_gap_of_any_length() {
    let (mut origin, now, last) = (origin("O"), Timestamp(2), 1 << 40);
    origin.bench.apply(&StreamCommand::RestoreBegin { now, first: Seq(1) });
    for seq in [1, last] {
        let mut block = BlockBuilder::placed(Seq(seq), 0);
        let record = RecordRef { timestamp: now, subject: b"o.a", header: b"", payload: b"x" };
        block.push_timed(RecordFlags::PUBLISHED, &record);
        assert_eq!(origin.bench.apply(&StreamCommand::Restore(block.finish(now))).reply, Reply::None);
    }
    origin.bench.apply(&StreamCommand::RestoreEnd { now, last: Seq(last), last_time: now });
    let (mut mirror, copier) = mirror(source("O"), limitless());

    mirror.catch_up(&copier, &origin);

    assert_eq!(mirror.messages(), origin.messages());
    let state = mirror.bench.machine.state();
    assert_eq!((state.messages, state.last_seq), (2, Seq(last)));
    assert_eq!(Vec::from_iter(mirror.bench.machine.deleted()), [(Seq(2), Seq(last - 1))]);
    assert_eq!(state.num_deleted, 0, "a gap as wide as a promotion's does not count");
    assert_eq!(copier.check_gap(&mirror.bench.machine, 1 << 62), None);
    assert!(copier.check_gap(&mirror.bench.machine, 1 << 63).is_some());
}

#[test]
fn a_mirror_skips_what_its_origin_has_no_more_and_stores_what_comes_then() {
    let mut origin = origin("O");
    for body in ["1", "2", "3"] {
        origin.publish("o.a", "", body);
    }
    origin.purge();
    let (mut mirror, copier) = mirror(source("O"), limitless());
    let nothing = origin.ask(&mut Puller::of_mirror(&source("O"), 0));
    let skip = copier.skip(&mirror.bench.machine, &nothing, Timestamp(50)).unwrap();

    let outcome = mirror.apply(&skip);

    assert_eq!(outcome.changes, Vec::<Change>::new());
    let state = mirror.bench.machine.state();
    assert_eq!((state.first_seq, state.last_seq), (Seq(4), Seq(3)));
    assert_eq!(copier.skip(&mirror.bench.machine, &nothing, Timestamp(50)), None);
    origin.publish("o.a", "", "4");
    mirror.catch_up(&copier, &origin);
    assert_eq!(mirror.messages(), origin.messages());
}

#[test]
fn a_promoted_mirror_rejects_copies_and_continues_the_sequence() {
    let mut origin = origin("O");
    origin.publish("o.a", "", "1");
    let (mut mirror, copier) = mirror(source("O"), limitless());
    mirror.catch_up(&copier, &origin);
    origin.publish("o.a", "", "2");
    let late = mirror.next_block(&copier, &origin.ask(&mut Puller::of_mirror(&source("O"), 1))).unwrap();

    mirror.configure(StreamConfig { name: "M".into(), subjects: vec!["m".into()], ..limitless() }, 1);

    assert_eq!(replies(mirror.apply(&late)), [PublishReply::Outdated, PublishReply::Outdated]);
    assert_eq!(mirror.publish("m", "", "own"), PublishReply::Stored { seq: Seq(2), before: Some(Seq(0)) });
    assert_eq!(mirror.bench.machine.source("").seq, 1, "the position in the origin is unchanged");
}

#[test]
fn a_mirror_applies_its_own_limits_and_stalls_when_full() {
    let mut origin = origin("O");
    for body in ["1", "2", "3"] {
        origin.publish("o.a", "", body);
    }
    let (mut newest, copier) = mirror(source("O"), StreamConfig { max_msgs: 2, ..limitless() });
    let discard = levee_protocol::api::DiscardPolicy::New;
    let (mut first, _) = mirror(source("O"), StreamConfig { max_msgs: 2, discard, ..limitless() });
    newest.catch_up(&copier, &origin);
    let block = first.next_block(&copier, &origin.ask(&mut Puller::of_mirror(&source("O"), 0))).unwrap();

    let stored = replies(first.apply(&block));

    assert_eq!(newest.bodies(), ["2", "3"]);
    assert_eq!(first.bodies(), ["1", "2"]);
    assert!(matches!(&stored[3], PublishReply::Rejected(error) if error.err_code == 10077), "{stored:?}");
    assert_eq!(first.bench.machine.last_seq(), Seq(2));
    first.purge();
    first.catch_up(&copier, &origin);
    assert_eq!(first.bodies(), ["3"]);
}

#[test]
fn a_source_is_rewritten_and_says_where_it_is_from() {
    let mut origin = origin("O");
    origin.publish("o.a", "A: b", "0");
    let transforms = [("o.a", "x.a"), ("o.b", "")];
    let transforms = transforms.map(|(src, dest)| SubjectTransform { src: src.into(), dest: dest.into() });
    let rewritten = StreamSource { subject_transforms: transforms.to_vec(), ..source("O") };
    let (mut gathering, copiers) = gathering(&[rewritten], limitless());

    gathering.catch_up(&copiers[0], &origin);

    let identity = server::identity(&origin.bench.machine);
    let messages = gathering.messages();
    assert_eq!((messages[0].0, &messages[0].2[..], &messages[0].3[..]), (1, "x.a", "0"));
    assert_eq!(
        gathering.header(1, "Nats-Stream-Source"),
        Some(format!("O 1 o.a\u{c}o.b x.a\u{c}> o.a {identity}"))
    );
    assert_eq!(gathering.header(1, "A"), Some("b".into()));
}

#[test]
fn a_message_that_the_origin_accepted_fits_a_stream_with_the_same_limits() {
    let limited = || StreamConfig { max_msg_size: 100, ..limitless() };
    let subjects = vec!["o.>".into()];
    let mut origin = Stream::new(StreamConfig { name: "O".into(), subjects, ..limited() });
    let (mut gathering, copiers) = gathering(&[source("O")], limited());
    let (mut mirror, mirrors) = mirror(source("G"), limited());
    for letter in ["1", "2"] {
        origin.publish("o.a", "", &letter.repeat(100));
    }

    let mut blocks = gathering.catch_up(&copiers[0], &origin);
    blocks.extend(mirror.catch_up(&mirrors, &gathering));

    assert_eq!((gathering.bodies(), mirror.bodies()), (origin.bodies(), origin.bodies()));
    let check = |record: &RecordRef<'_>| gathering.bench.machine.check_size(record);
    assert!(blocks.iter().all(|block| check(&block.record(1)).is_ok()), "leaders check before proposing");
    assert!(check(&RecordRef { payload: &[0; 101], ..blocks[0].record(1) }).is_err());
}

#[test]
fn headers_that_were_for_the_origin_do_not_go_further() {
    let mut origin =
        Stream::new(StreamConfig { name: "O".into(), subjects: vec!["o".into()], ..limitless() });
    origin.publish("o", "Nats-Expected-Last-Sequence: 0\r\nNats-Msg-Id: one\r\nNats-Rollup: x", "1");
    origin.publish("o", "Nats-Expected-Stream: O\r\nA: b", "2");
    let (mut mirror, copier) = mirror(source("O"), limitless());
    let (mut gathering, copiers) = gathering(&[source("O")], limitless());

    mirror.catch_up(&copier, &origin);
    gathering.catch_up(&copiers[0], &origin);

    assert_eq!(origin.bodies(), ["2"], "a rollup is not allowed");
    for (stream, seq) in [(&mirror, 1), (&gathering, 1)] {
        assert_eq!(stream.header(seq, "Nats-Expected-Stream"), None);
        assert_eq!(stream.header(seq, "A"), Some("b".into()));
    }
    assert_eq!(mirror.header(1, "Nats-Stream-Source"), None);
}

#[test]
fn several_sources_are_each_copied_once_and_deduplicated_by_id() {
    let (mut one, mut two) = (origin("ONE"), origin("TWO"));
    for number in 0..4 {
        one.publish("one.a", &format!("Nats-Msg-Id: {number}"), &format!("one {number}"));
        two.publish("two.a", &format!("Nats-Msg-Id: {}", number + 2), &format!("two {number}"));
    }
    let sources = [
        source("ONE"),
        StreamSource { opt_start_seq: 2, ..source("TWO") },
        StreamSource { filter_subject: "one.none".into(), ..source("ONE") },
    ];
    let window = Nanos::from_secs(1);
    let (mut gathering, copiers) =
        gathering(&sources, StreamConfig { duplicate_window: window, ..limitless() });

    gathering.catch_up(&copiers[0], &one);
    gathering.catch_up(&copiers[1], &two);
    gathering.catch_up(&copiers[2], &one);

    assert_eq!(gathering.bodies(), ["one 0", "one 1", "one 2", "one 3", "two 2", "two 3"]);
    let seq = |copier: &Copier| gathering.bench.machine.source(copier.key()).seq;
    assert_eq!(copiers.iter().map(seq).collect::<Vec<_>>(), [4, 4, 0]);
}

#[test]
fn an_origin_that_is_created_again_is_read_from_its_beginning() {
    let mut before = origin("O");
    for body in ["1", "2", "3"] {
        before.publish("o.a", "", body);
    }
    let (mut gathering, copiers) = gathering(&[source("O")], limitless());
    let late = gathering.catch_up(&copiers[0], &before);
    let mut after = origin("O");
    let config = after.bench.machine.config().unwrap().clone();
    after.bench = Bench::default();
    after.configure(config, 2);
    after.publish("o.a", "", "again");

    gathering.catch_up(&copiers[0], &after);
    gathering.apply(&late[0]);

    assert_eq!(gathering.bodies(), ["1", "2", "3", "again"]);
    assert_eq!(gathering.bench.machine.source(copiers[0].key()).seq, 1);
}

/// Saves a stream to an archive's commands, as far as this sequence, and restores it as another incarnation.
fn restored(from: &Stream, config: StreamConfig, last: u64, created: i64) -> Stream {
    let consumers = from.bench.machine.consumers().map(|(name, ledger)| {
        let (config, state) = (ledger.config().clone(), ledger.archived(Seq(last)));
        (name.clone(), ArchivedConsumer { config, state })
    });
    restored_with(from, config, last, created, consumers.collect())
}

fn restored_with(
    from: &Stream,
    config: StreamConfig,
    last: u64,
    created: i64,
    consumers: Vec<(ConsumerName, ArchivedConsumer)>,
) -> Stream {
    let mut stream = Stream { bench: Bench::default(), now: 5000 };
    stream.configure(config, created);
    let now = Timestamp(stream.now);
    stream.bench.apply(&StreamCommand::RestoreBegin { now, first: Seq(1) });
    for (name, consumer) in consumers {
        let command = StreamCommand::RestoreConsumer { now, name, consumer: Box::new(consumer) };
        assert_eq!(stream.bench.apply(&command).reply, Reply::None);
    }
    let mut block = BlockBuilder::placed(Seq(1), 0);
    for record in from.bench.view.records().filter(|record| record.seq.0 <= last) {
        let timestamp = record.timestamp;
        let (subject, header, payload) = (&record.subject, &record.header, &record.payload);
        block.push_timed(RecordFlags::PUBLISHED, &RecordRef { timestamp, subject, header, payload });
    }
    assert_eq!(stream.bench.apply(&StreamCommand::Restore(block.finish(now))).reply, Reply::None);
    let end = StreamCommand::RestoreEnd { now, last: Seq(last), last_time: now };
    assert_eq!(stream.bench.apply(&end).reply, Reply::None);
    stream
}

#[test]
fn restored_mirrors_and_sources_resume_at_their_positions() {
    let mut origin = origin("O");
    let (mut mirror, mirrors) = mirror(source("O"), limitless());
    let (mut gathering, copiers) = gathering(&[source("O")], limitless());
    let sources = &copiers[0];
    for body in ["1", "2", "3", "4"] {
        origin.publish("o.a", "", body);
    }
    mirror.catch_up(&mirrors, &origin);
    gathering.catch_up(sources, &origin);
    let config = |stream: &Stream| stream.bench.machine.config().unwrap().clone();
    let mut mirror = restored(&mirror, config(&mirror), 3, 20);
    let mut again = restored(&gathering, config(&gathering), 3, 20);
    assert_eq!((again.bench.machine.source(sources.key()).seq, again.bodies().len()), (3, 3));

    origin.publish("o.a", "", "5");
    mirror.catch_up(&mirrors, &origin);
    again.catch_up(sources, &origin);

    assert_eq!(mirror.bodies(), ["1", "2", "3", "4", "5"]);
    assert_eq!(again.bodies(), ["1", "2", "3", "4", "5"]);
    assert_eq!(Origin { witness: 0, ..again.bench.machine.source(sources.key()) }, gathering_of(&origin, 5));
}

fn gathering_of(origin: &Stream, seq: u64) -> Origin {
    Origin { identity: server::identity(&origin.bench.machine), created: 1, seq, ..Origin::default() }
}

#[test]
fn a_restored_origin_is_read_from_the_last_common_position() {
    let mut first = origin("O");
    let (mut gathering, copiers) = gathering(&[source("O")], limitless());
    let sources = &copiers[0];
    for body in ["1", "2", "3", "4"] {
        first.publish("o.a", "", body);
    }
    gathering.catch_up(sources, &first);
    let config = first.bench.machine.config().unwrap().clone();
    let gathered = gathering.bench.machine.config().unwrap().clone();

    // The origin's archive is older, then the reader's is older, then both are complete.
    for (origin_last, has, expected) in [
        (2, 4, vec!["1", "2", "3", "4", "new"]),
        (4, 2, vec!["1", "2", "3", "4", "new"]),
        (4, 4, vec!["1", "2", "3", "4", "new"]),
    ] {
        let mut origin = restored(&first, config.clone(), origin_last, 30);
        let mut stream = restored(&gathering, gathered.clone(), has, 31);
        origin.publish("o.a", "", "new");
        let blocks = stream.catch_up(sources, &origin);
        assert_eq!(stream.bodies(), expected, "{origin_last} {has}");
        for block in blocks {
            assert_eq!(replies(stream.apply(&block))[1], PublishReply::Outdated);
        }
    }

    let mut anew = Stream { bench: Bench::default(), now: 6000 };
    anew.configure(config, 40);
    anew.publish("o.a", "", "other");
    let mut stream = restored(&gathering, gathered, 4, 41);
    stream.catch_up(sources, &anew);
    assert_eq!(stream.bodies(), ["1", "2", "3", "4", "other"], "a recreated origin shares no old messages");
}

fn counter(name: &str) -> Stream {
    let subjects = vec!["c".into()];
    Stream::new(StreamConfig { name: name.into(), subjects, allow_msg_counter: true, ..limitless() })
}

/// Stores an increment. `increment` may be followed by further header lines.
fn add(stream: &mut Stream, increment: &str, sum: &str) {
    let mut block = BlockBuilder::default();
    let header = format!("NATS/1.0\r\nNats-Incr: {increment}\r\n\r\n");
    let body = crate::stream::publish::counter::body(sum);
    block.push_flagged(RecordFlags::COUNTED, b"c", header.as_bytes(), &body);
    let stored = replies(stream.apply(&block.finish(Timestamp(5))));
    assert!(matches!(stored[0], PublishReply::Stored { .. }), "{stored:?}");
}

#[test]
fn counters_are_aggregated_without_double_counting() {
    let (mut one, mut two) = (counter("ONE"), counter("TWO"));
    add(&mut one, "5", "5");
    add(&mut one, "7", "12");
    add(&mut two, "100", "100");
    let config = StreamConfig { allow_msg_counter: true, ..limitless() };
    let (mut gathering, copiers) = gathering(&[source("ONE"), source("TWO")], config);

    gathering.catch_up(&copiers[0], &one);
    let stale = gathering
        .next_block(&copiers[1], &two.ask(&mut Puller::of_source(&source("TWO"), &Origin::default())));
    add(&mut one, "-2", "10");
    gathering.catch_up(&copiers[0], &one);

    assert_eq!(replies(gathering.apply(&stale.unwrap()))[1], PublishReply::Outdated);
    gathering.catch_up(&copiers[1], &two);
    assert_eq!(gathering.bodies(), ["5", "12", "10", "110"].map(|sum| format!("{{\"val\":\"{sum}\"}}")));
    assert_eq!(gathering.header(3, "Nats-Incr"), Some("-2".into()));
    let totals = Some(r#"{"ONE":{"c":"10"},"TWO":{"c":"100"}}"#.into());
    assert_eq!(gathering.header(4, "Nats-Counter-Sources"), totals);
}

#[test]
fn large_counters_are_aggregated_in_several_blocks() {
    let mut one = counter("ONE");
    (1..=9).for_each(|sum| add(&mut one, "1", &sum.to_string()));
    let config = StreamConfig { allow_msg_counter: true, ..limitless() };
    let (mut gathering, copiers) = gathering(&[source("ONE")], config);

    let blocks = gathering.catch_up(&copiers[0], &one);

    assert!(blocks.len() > 1 && blocks.iter().all(|block| block.as_bytes().len() < 1000), "{}", blocks.len());
    assert_eq!(gathering.bodies(), (1..=9).map(|sum| format!("{{\"val\":\"{sum}\"}}")).collect::<Vec<_>>());
}

#[test]
fn invalid_totals_do_not_block_counter_aggregation() {
    for (carried, sums) in [
        ("null", ["1", "11"]),
        ("none", ["1", "11"]),
        (r#"{"ONE":null}"#, ["1", "11"]),
        (r#"{"ONE":{"c":null}}"#, ["1", "11"]),
        (r#"{"ONE":{"c":"4"},"TWO":null}"#, ["1", "7"]),
    ] {
        let mut one = counter("ONE");
        add(&mut one, "10", "10");
        let config = StreamConfig { allow_msg_counter: true, ..limitless() };
        let (mut gathering, copiers) = gathering(&[source("ONE")], config);
        add(&mut gathering, &format!("1\r\nNats-Counter-Sources: {carried}"), "1");

        gathering.catch_up(&copiers[0], &one);

        assert_eq!(gathering.bodies(), sums.map(|sum| format!("{{\"val\":\"{sum}\"}}")), "{carried}");
    }
}

#[test]
fn a_reader_backs_off_and_resumes_from_the_stored_position() {
    let mut puller = Puller::of_mirror(&StreamSource { opt_start_seq: 7, ..source("O") }, 0);
    let ask = |puller: &mut Puller| {
        let request = puller.next_request(FetchMode::Wait(9), Timestamp(0));
        (request.from, request.start_seq, request.wait_ms)
    };
    assert_eq!(ask(&mut puller), (0, 7, 9));

    let answer = FetchAnswer { from: 7, through: 20, last_seq: 30, seqs: vec![8], ..FetchAnswer::default() };
    puller.on_response(&answer, Timestamp(0));
    assert_eq!(ask(&mut puller), (21, 7, 9));

    let has = Origin { seq: 8, ..Origin::default() };
    let pauses: Vec<i64> = (0..6).map(|_| puller.on_failure(&has, None).0 / 1_000_000).collect();
    assert_eq!(pauses, [100, 200, 400, 800, 1600, 2000]);
    assert_eq!(ask(&mut puller), (9, 7, 9));
    puller.on_stored();
    assert_eq!(puller.on_failure(&has, None), Nanos::from_millis(100));
}

fn keeping(retention: RetentionPolicy, bodies: &[&str]) -> Stream {
    let mut origin = Stream::new(StreamConfig {
        name: "O".into(),
        subjects: vec!["o.>".into()],
        retention,
        ..limitless()
    });
    if retention == RetentionPolicy::Interest {
        // Without a consumer, the stream would keep no messages.
        note(&mut origin, &FetchRequest::default(), reader(0, ""));
    }
    for body in bodies {
        origin.publish("o.a", "", body);
    }
    origin
}

/// A reader that reports this stored position.
fn reader(stored: u64, identity: &str) -> Reader {
    let consumer = readers::consumer_name("G", "O > >");
    let identity = identity.to_owned();
    Reader { stream: "G".into(), consumer, stored, identity, group: 7, ..Reader::default() }
}

/// Applies all commands that track a reader. Returns the origin's payloads and its number of consumers.
fn note(origin: &mut Stream, request: &FetchRequest, reader: Reader) -> (Vec<String>, usize) {
    let request = FetchRequest { reader: Some(reader), ..request.clone() };
    let bench = &mut origin.bench;
    while let Some(command) =
        readers::tracking_command(&bench.machine, &bench.view, &request, Timestamp(9)).unwrap()
    {
        let outcome = bench.apply(&command);
        assert!(!matches!(outcome.reply, Reply::Rejected(_)), "{:?}", outcome.reply);
    }
    (origin.bodies(), origin.bench.machine.consumers().count())
}

/// Calls `note` with a mirror's next request.
fn note_mirror(origin: &mut Stream, mirror: &Stream) -> (Vec<String>, usize) {
    let has = mirror.bench.machine.source("");
    let request = FetchRequest { from: has.seq + 1, ..FetchRequest::default() };
    note(origin, &request, Reader { mirrors: true, ..reader(has.seq, &has.identity) })
}

fn owned(bodies: &[&str]) -> Vec<String> {
    bodies.iter().map(|body| (*body).to_owned()).collect()
}

#[test]
fn an_origin_removes_what_its_reader_has_stored_and_nothing_else() {
    let mut origin = keeping(RetentionPolicy::WorkQueue, &["1", "2", "3"]);
    let identity = server::identity(&origin.bench.machine);
    let anything = FetchRequest::default();

    assert_eq!(note(&mut origin, &anything, reader(0, "")), (owned(&["1", "2", "3"]), 1));
    assert_eq!(note(&mut origin, &anything, reader(3, "of another")), (owned(&["1", "2", "3"]), 1));
    assert_eq!(note(&mut origin, &anything, reader(2, &identity)), (owned(&["3"]), 1));
    assert_eq!(note(&mut origin, &anything, reader(1, &identity)), (owned(&["3"]), 1));
    let leaves = Reader { leaves: true, ..reader(2, &identity) };
    assert_eq!(note(&mut origin, &anything, leaves), (owned(&["3"]), 0));
}

#[test]
fn a_reader_that_leaves_a_work_queue_leaves_nothing_there_that_it_has_stored() {
    let mut origin = keeping(RetentionPolicy::WorkQueue, &["1", "2", "3"]);
    let identity = server::identity(&origin.bench.machine);
    let anything = FetchRequest::default();
    note(&mut origin, &anything, reader(0, ""));

    let leaves = Reader { leaves: true, ..reader(2, &identity) };

    assert_eq!(note(&mut origin, &anything, leaves), (owned(&["3"]), 0));
}

#[test]
fn an_origin_that_switches_to_interest_retention_knows_its_readers() {
    let mut origin = keeping(RetentionPolicy::Limits, &["1", "2", "3"]);
    let sources = vec![source("OTHER"), source("O")];
    let reads = StreamConfig { name: "G".into(), sources, ..limitless() };
    let account = AccountName::parse("A").unwrap();
    let reads = StreamAssignment::founded(account, GroupId(7), reads, Timestamp(1), Vec::new());

    let questions = readers::initial_requests(&reads, "O", "");
    assert_eq!(questions.len(), 1);
    let bench = &mut origin.bench;
    let ahead =
        readers::preregister_command(&bench.machine, &bench.view, &questions[0], Timestamp(9)).unwrap();
    bench.apply(&ahead.unwrap());
    assert_eq!(
        readers::preregister_command(&bench.machine, &bench.view, &questions[0], Timestamp(9)),
        Ok(None)
    );
    let config = bench.machine.config().unwrap().clone();
    origin.configure(StreamConfig { retention: RetentionPolicy::Interest, ..config }, 1);
    origin.publish("o.a", "", "4");

    assert_eq!(origin.bodies(), ["1", "2", "3", "4"]);
    let identity = server::identity(&origin.bench.machine);
    let noted = note(&mut origin, &FetchRequest::default(), reader(2, &identity));
    assert_eq!(noted, (owned(&["3", "4"]), 1));
}

#[test]
fn a_reader_that_calls_its_origin_by_the_clusters_own_prefix_is_known() {
    let questions = |api: &str| {
        let external = Some(ExternalStream { api: api.into(), deliver: String::new() });
        let sources = vec![StreamSource { external, ..source("O") }];
        let reads = StreamConfig { name: "G".into(), sources, ..limitless() };
        let account = AccountName::global();
        let reads = StreamAssignment::founded(account, GroupId(7), reads, Timestamp(1), Vec::new());
        readers::initial_requests(&reads, "O", "hub").len()
    };

    assert_eq!(["", "$JS.API", "$JS.hub.API", "$JS.leaf.API"].map(questions), [1, 1, 1, 0]);
}

#[test]
fn messages_before_a_readers_start_stay_at_the_origin() {
    for request in [
        FetchRequest { start_seq: 3, ..FetchRequest::default() },
        FetchRequest { start_time: Some(4), ..FetchRequest::default() },
    ] {
        let mut origin = keeping(RetentionPolicy::WorkQueue, &["1", "2", "3", "4"]);
        let identity = server::identity(&origin.bench.machine);
        assert_eq!(origin.messages()[2].1, 4, "the third is of the time 4");

        note(&mut origin, &request, reader(0, ""));

        assert_eq!(note(&mut origin, &request, reader(3, &identity)), (owned(&["1", "2", "4"]), 1));
    }
}

#[test]
fn a_restored_work_queue_removes_messages_that_its_reader_has() {
    let before = keeping(RetentionPolicy::WorkQueue, &["1", "2", "3", "4"]);
    let identity = server::identity(&before.bench.machine);
    let config = before.bench.machine.config().unwrap().clone();
    for (start_seq, left) in [(0, vec!["4"]), (2, vec!["1", "4"])] {
        let mut origin = restored(&before, config.clone(), 4, 30);
        let request =
            FetchRequest { from: 4, start_seq, identity: identity.clone(), ..FetchRequest::default() };

        assert_eq!(note(&mut origin, &request, reader(3, &identity)), (owned(&left), 1), "from {start_seq}");
    }
    let mut created_again = keeping(RetentionPolicy::WorkQueue, &["1", "2"]);
    let noted = note(&mut created_again, &FetchRequest::default(), reader(2, "of the one before"));
    assert_eq!(noted, (owned(&["1", "2"]), 1));
}

#[test]
fn an_origin_restored_in_another_cluster_removes_messages_that_its_reader_has() {
    for retention in [RetentionPolicy::WorkQueue, RetentionPolicy::Interest] {
        let mut before = keeping(retention, &["1", "2", "3"]);
        let identity = server::identity(&before.bench.machine);
        note(&mut before, &FetchRequest::default(), reader(0, ""));
        let config = before.bench.machine.config().unwrap().clone();
        let mut origin = restored(&before, config, 3, 30);
        assert_eq!(origin.bodies(), ["1", "2", "3"]);
        let request = FetchRequest { from: 3, identity: identity.clone(), ..FetchRequest::default() };

        // The other cluster numbers its groups independently.
        let noted = note(&mut origin, &request, Reader { group: 6, ..reader(2, &identity) });

        assert_eq!(noted, (owned(&["3"]), 1), "{retention:?}");
    }
}

#[test]
fn a_readers_consumer_from_nats_server_is_restored_only_under_interest_retention() {
    let reads = keeping(RetentionPolicy::Interest, &[]);
    let (_, of_reader) = reads.bench.machine.consumers().next().unwrap();
    let name = String::from("JS_SRC_other");
    let other = ConsumerConfig { durable_name: name.clone(), name, ..of_reader.config().clone() };
    let worker = ConsumerConfig {
        durable_name: "worker".into(),
        ack_policy: AckPolicy::Explicit,
        ..ConsumerConfig::default()
    };
    let archived = [worker, other].map(|config| {
        let name = ConsumerName::parse(&config.durable_name).unwrap();
        (name, ArchivedConsumer { config, ..ArchivedConsumer::default() })
    });
    for (retention, consumers) in [
        (RetentionPolicy::Limits, vec!["worker"]),
        (RetentionPolicy::WorkQueue, vec!["worker"]),
        (RetentionPolicy::Interest, vec!["JS_SRC_other", "worker"]),
    ] {
        let before = keeping(retention, &["1", "2"]);
        let config = before.bench.machine.config().unwrap().clone();

        let origin = restored_with(&before, config, 2, 30, archived.to_vec());

        let names: Vec<&str> = origin.bench.machine.consumers().map(|(name, _)| name.as_str()).collect();
        assert_eq!((names, origin.bodies()), (consumers, owned(&["1", "2"])), "{retention:?}");
    }
}

#[test]
fn a_mirror_settles_nothing_of_an_origin_that_was_created_again() {
    let before = keeping(RetentionPolicy::WorkQueue, &["1", "2", "3"]);
    let (mut mirror, copier) = mirror(source("O"), limitless());
    mirror.catch_up(&copier, &before);
    let mut after = keeping(RetentionPolicy::WorkQueue, &[]);
    let config = after.bench.machine.config().unwrap().clone();
    after.bench = Bench::default();
    after.configure(config, 2);
    after.publish("o.a", "", "again 1");
    after.publish("o.a", "", "again 2");

    assert_eq!(note_mirror(&mut after, &mirror), (owned(&["again 1", "again 2"]), 1));
    for body in ["again 3", "4"] {
        after.publish("o.a", "", body);
    }

    // The mirror has stopped, so the messages stay for the one that replaces it.
    let noted = note_mirror(&mut after, &mirror);
    assert_eq!(noted, (owned(&["again 1", "again 2", "again 3", "4"]), 1));
    let (mut next, copier) = self::mirror(source("O"), limitless());
    next.catch_up(&copier, &after);
    assert_eq!(next.bodies(), noted.0);
    assert_eq!(note_mirror(&mut after, &next), (owned(&[]), 1));
}

#[test]
fn a_mirror_settles_no_messages_that_reuse_sequences_after_a_restore() {
    let before = keeping(RetentionPolicy::WorkQueue, &["1", "2", "3", "4"]);
    let (mut mirror, copier) = mirror(source("O"), limitless());
    mirror.catch_up(&copier, &before);
    let config = before.bench.machine.config().unwrap().clone();
    let mut after = restored(&before, config, 2, 30);
    after.publish("o.a", "", "again 3");
    after.publish("o.a", "", "again 4");

    assert_eq!(note_mirror(&mut after, &mirror), (owned(&["again 3", "again 4"]), 1));
    after.publish("o.a", "", "5");

    // The mirror has stopped, also now that the origin has passed it.
    assert_eq!(note_mirror(&mut after, &mirror), (owned(&["again 3", "again 4", "5"]), 1));
}

#[test]
fn a_deleted_reader_does_not_affect_its_successor_of_the_same_name() {
    for retention in [RetentionPolicy::WorkQueue, RetentionPolicy::Interest] {
        let mut origin = keeping(retention, &["1", "2", "3"]);
        let identity = server::identity(&origin.bench.machine);
        let anything = FetchRequest::default();
        note(&mut origin, &anything, reader(0, ""));
        note(&mut origin, &anything, reader(1, &identity));
        let successor = |stored: u64, identity: &str| Reader { group: 8, ..reader(stored, identity) };
        let kept = owned(&["2", "3"]);

        assert_eq!(note(&mut origin, &anything, successor(0, "")), (kept.clone(), 1));
        let leaves = Reader { leaves: true, ..reader(3, &identity) };
        assert_eq!(note(&mut origin, &anything, leaves), (kept.clone(), 1));
        assert_eq!(note(&mut origin, &anything, reader(3, &identity)), (kept, 1));
        assert_eq!(note(&mut origin, &anything, successor(2, &identity)), (owned(&["3"]), 1));
    }
}

#[test]
fn a_reader_keeps_its_consumer_wherever_its_stream_moves() {
    for origin_site in ["east", "west", "north"] {
        let mut origin = keeping(RetentionPolicy::WorkQueue, &["1", "2", "3", "4"]);
        let identity = server::identity(&origin.bench.machine);
        let home = levee_protocol::feed::Home { site: "east".to_owned(), created: 1 };
        let mut names = Vec::new();

        for (stored, site, group) in [(1, "east", 7), (2, "west", 3), (3, "east", 9)] {
            let home = (stored > 1).then(|| home.clone());
            let mut reader = Reader { group, home, ..reader(stored, &identity) };
            readers::identify(&mut reader, site, origin_site);
            note(&mut origin, &FetchRequest::default(), Reader { stored: 0, ..reader.clone() });
            names.push(reader.consumer.clone());

            let (left, consumers) = note(&mut origin, &FetchRequest::default(), reader);

            assert_eq!((left.len() as u64, consumers), (4 - stored, 1), "{origin_site} {stored}");
        }
        assert!(names.iter().all(|name| *name == names[0]), "{names:?}");
    }
}

#[test]
fn a_moved_reader_shares_its_consumer_neither_with_its_former_origin_nor_with_a_new_stream_of_its_name() {
    let mut origin = keeping(RetentionPolicy::Interest, &["1", "2"]);
    let identity = server::identity(&origin.bench.machine);
    let mut note_in = |site: &str, mut reader: Reader| {
        readers::identify(&mut reader, site, "north");
        note(&mut origin, &FetchRequest::default(), reader)
    };
    let former = |stored| Reader { epoch: 1, created: 1, ..reader(stored, &identity) };
    let home = Some(levee_protocol::feed::Home { site: "east".to_owned(), created: 1 });
    let promoted = |stored| Reader { epoch: 2, group: 3, home: home.clone(), ..former(stored) };
    let namesake = |stored| Reader { group: 8, created: 2, ..former(stored) };
    note_in("east", former(0));
    note_in("west", promoted(0));
    // The local reader that has kept the messages so far.
    note_in("north", Reader { leaves: true, ..reader(0, &identity) });

    assert_eq!(note_in("east", former(2)), (owned(&["1", "2"]), 1));
    assert_eq!(note_in("east", Reader { leaves: true, ..former(2) }), (owned(&["1", "2"]), 1));
    assert_eq!(note_in("east", namesake(0)), (owned(&["1", "2"]), 2));
    assert_eq!(note_in("east", namesake(1)), (owned(&["1", "2"]), 2));
    assert_eq!(note_in("west", promoted(2)), (owned(&["2"]), 2));
    assert_eq!(note_in("east", Reader { leaves: true, ..namesake(2) }), (owned(&[]), 1));
}

#[test]
fn a_moved_reader_replaces_the_consumer_that_was_registered_under_its_plain_name() {
    let mut origin = keeping(RetentionPolicy::Interest, &["1", "2"]);
    let identity = server::identity(&origin.bench.machine);
    note(&mut origin, &FetchRequest::default(), reader(0, ""));
    let home = Some(levee_protocol::feed::Home { site: "east".to_owned(), created: 1 });
    let mut moved = Reader { home, ..reader(1, &identity) };
    readers::identify(&mut moved, "west", "west");

    assert_eq!(note(&mut origin, &FetchRequest::default(), moved), (owned(&["2"]), 1));
}

#[test]
fn a_consumer_whose_reader_is_gone_is_an_orphan() {
    let mut origin = keeping(RetentionPolicy::WorkQueue, &[]);
    note(&mut origin, &FetchRequest::default(), reader(0, ""));
    let consumer = origin.bench.machine.consumers().next().unwrap().1.config().clone();
    let reads = StreamConfig { name: "G".into(), sources: vec![source("O")], ..limitless() };
    let filtered = StreamSource { filter_subject: "o.b".into(), ..source("O") };
    let otherwise = StreamConfig { sources: vec![filtered], ..reads.clone() };
    let later = StreamSource { opt_start_seq: 3, ..source("O") };
    let later = StreamConfig { sources: vec![later], ..reads.clone() };
    let is_orphan = |stream: Option<&StreamConfig>| readers::is_orphan(&consumer, "O", |_| stream);

    let orphans = [None, Some(&otherwise), Some(&reads), Some(&later)].map(is_orphan);

    assert_eq!(orphans, [true, true, false, false]);
}

#[test]
fn a_long_filtered_scan_runs_in_steps() {
    let mut origin =
        Stream::new(StreamConfig { name: "O".into(), subjects: vec!["o.>".into()], ..limitless() });
    let mut block = BlockBuilder::default();
    for number in 0..20_001 {
        // More subjects than the limit for an index lookup.
        block.push(format!("o.{}", number % 10_000).as_bytes(), b"", b"");
    }
    block.push(b"o.x.y", b"", b"");
    origin.bench.apply(&StreamCommand::Publish(block.finish(Timestamp(5))));
    let wanted = StreamSource { filter_subject: "o.x.*".into(), ..source("O") };
    let mut puller = Puller::of_mirror(&wanted, 0);

    let answers: Vec<FetchAnswer> = (0..3).map(|_| origin.ask(&mut puller)).collect();

    let told = answers.iter().map(|answer| (answer.from, answer.through, answer.seqs.len()));
    assert_eq!(told.collect::<Vec<_>>(), [(1, 8192, 0), (8193, 16384, 0), (16385, 20002, 1)]);
    let literal = StreamSource { filter_subject: "o.x.y".into(), ..source("O") };
    assert_eq!(origin.ask(&mut Puller::of_mirror(&literal, 0)).seqs, [20002]);
}

#[test]
fn of_too_many_former_sources_the_oldest_are_evicted() {
    let names: Vec<String> = (0..258).map(|number| format!("S{number}")).collect();
    let sources: Vec<StreamSource> = names.iter().map(|name| source(name)).collect();
    let (mut gathering, copiers) = gathering(&sources, limitless());
    for (copier, created) in copiers.iter().zip(1..) {
        let mut origin = Stream { bench: Bench::default(), now: 0 };
        let name = copier.source().name.clone();
        origin.configure(StreamConfig { name, subjects: vec!["o.a".into()], ..limitless() }, created);
        origin.publish("o.a", "", "1");
        gathering.catch_up(copier, &origin);
    }

    gathering.configure(StreamConfig { name: "G".into(), ..limitless() }, 1);

    let known = |copier: &&Copier| gathering.bench.machine.source(copier.key()).seq == 1;
    let forgotten: Vec<&str> =
        copiers.iter().filter(|copier| !known(copier)).map(|copier| &copier.source().name[..]).collect();
    assert_eq!(forgotten, ["S0", "S1"]);
}
