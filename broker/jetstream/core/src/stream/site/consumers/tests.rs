//! Consumers and schedules across a promotion.

use levee_protocol::api::site::{diverged_config, promoted_config, standby_config};
use levee_protocol::api::{AckPolicy, StreamSource};
use levee_protocol::command::progress::{DeadMessage, DeathCause, DeliveredRun, SettledRun, Settlement};
use levee_protocol::command::site::SiteCommand;
use levee_protocol::command::{ConsumerProgress, Progress, StreamCommand};
use levee_protocol::feature_level::FeatureLevel;
use levee_protocol::feed::{Changes, OriginState};
use levee_protocol::mirror::FetchRequest;
use levee_protocol::record::BlockBuilder;
use levee_protocol::time::{Nanos, Timestamp};

use super::*;
use crate::consumer::dead_letter;
use crate::mirror::{Copied, Copier, server};
use crate::stream::{MessageView, Reply};
use crate::testing::Bench;

const START: Timestamp = Timestamp(1_000_000_000_000_000_000);

fn at(seconds: i64) -> Timestamp {
    START.plus(Nanos::from_secs(seconds))
}

fn name(text: &str) -> ConsumerName {
    ConsumerName::parse(text).unwrap()
}

fn config(retention: RetentionPolicy) -> StreamConfig {
    StreamConfig {
        name: "S".into(),
        subjects: vec!["s.>".into()],
        retention,
        num_replicas: 3,
        ..StreamConfig::default()
    }
}

fn configure(stream: &mut Bench, config: StreamConfig, now: Timestamp) {
    let (revision, config) = (stream.machine.revision() + 1, Box::new(config));
    stream.apply(&StreamCommand::Configure { now, created: START, revision, config });
}

fn stream(config: StreamConfig, level: FeatureLevel) -> Bench {
    let mut stream = Bench::default();
    stream.apply(&StreamCommand::RaiseLevel { level });
    configure(&mut stream, config, START);
    stream
}

fn publish(stream: &mut Bench, subject: &str, header: &str, now: Timestamp) {
    let mut block = BlockBuilder::default();
    block.push(subject.as_bytes(), header.as_bytes(), b"x");
    stream.apply(&StreamCommand::Publish(block.finish(now)));
}

fn create(stream: &mut Bench, text: &str, config: ConsumerConfig) {
    let config =
        Box::new(ConsumerConfig { durable_name: text.into(), ack_policy: AckPolicy::Explicit, ..config });
    let (name, action) = (name(text), ConsumerCreateAction::Create);
    let reply = stream
        .apply(&StreamCommand::CreateConsumer { now: START, name, config, action, default_max: 0 })
        .reply;
    assert!(matches!(reply, Reply::Consumer(_)), "{reply:?}");
}

/// Delivers a message, and then acknowledges or terminates it.
fn finish(stream: &mut Bench, consumer: &str, seq: u64, how: Settlement) {
    let (seq, now) = (Seq(seq), stream.machine.clock());
    let death = DeadMessage { seq, cause: DeathCause::Terminated, detail: "bad".into() };
    let row = ConsumerProgress {
        name: name(consumer),
        incarnation: stream.machine.consumer(&name(consumer)).unwrap().incarnation(),
        passed: Vec::new(),
        delivered: vec![DeliveredRun {
            first_consumer_seq: seq.0,
            first_seq: seq,
            count: 1,
            attempt: 1,
            at: now,
        }],
        through: Seq::NONE,
        waits: Vec::new(),
        dead: Vec::from_iter((how == Settlement::Terminated).then_some(death)),
        settled: Vec::from_iter((how == Settlement::Acked).then_some(SettledRun {
            first: seq,
            last: seq,
            how,
        })),
    };
    stream.apply(&StreamCommand::Progress(Progress { now, consumers: vec![row] }));
}

fn follow(standby: &mut Bench, changes: Changes) {
    standby.apply(&StreamCommand::Site { now: START, command: SiteCommand::Follow(changes) });
}

/// A standby with one replica that has the origin's consumers, and its messages up to `until`.
fn standby_of(origin: &Bench, until: u64) -> Bench {
    let (machine, config) = (&origin.machine, origin.machine.config().unwrap());
    let mut standby = stream(standby_config(config, "east", 1), machine.level());
    let consumers = machine
        .site()
        .replicated_consumers()
        .filter_map(|name| machine.site().replicated_consumer(name))
        .collect();
    follow(
        &mut standby,
        Changes {
            origin: Some(OriginState::new(machine.site().lineage(), config)),
            consumers,
            ..Changes::default()
        },
    );
    let request = FetchRequest { from: 1, until, bytes_max: u64::MAX, ..FetchRequest::default() };
    let answer = server::respond(machine, &origin.view, &request).unwrap();
    if let Some(block) = answer.messages().unwrap() {
        let (identity, seqs) = (&answer.identity, &answer.seqs);
        let copied = Copied {
            identity,
            born: answer.born,
            restored_to: 0,
            block: &block,
            seqs,
            through: answer.through,
        };
        let copier = Copier::of_mirror(&StreamSource::default()).unwrap();
        let block = copier.block(&standby.machine, &standby.view, &copied, START, &mut || 0);
        standby.apply(&StreamCommand::Publish(block.unwrap().unwrap().unwrap()));
    }
    standby
}

fn promoted(standby: &Bench) -> StreamConfig {
    promoted_config(standby.machine.config().unwrap(), standby.machine.site().origin_config().unwrap(), None)
}

/// Promotes and restarts a standby.
fn promote(standby: &mut Bench, now: Timestamp) {
    standby.checkpoint();
    standby.machine = standby.loaded();
    configure(standby, promoted(standby), now);
    standby.checkpoint();
    standby.machine = standby.loaded();
}

fn conflicts(stream: &Bench) -> Vec<(String, ConflictEffect)> {
    let conflicts = stream.machine.site().consumer_conflicts(&promoted(stream));
    conflicts.into_iter().map(|conflict| (conflict.consumer, conflict.effect)).collect()
}

#[test]
fn level_three_restores_the_consumers_that_level_two_drops() {
    for (level, restored) in [(FeatureLevel(2), 1), (FeatureLevel(3), 4)] {
        let mut origin = stream(config(RetentionPolicy::Interest), level);
        create(&mut origin, "first", ConsumerConfig::default());
        create(&mut origin, "limited", ConsumerConfig::default());
        create(
            &mut origin,
            "pushed",
            ConsumerConfig { deliver_subject: "d".into(), ..ConsumerConfig::default() },
        );
        create(&mut origin, "wide", ConsumerConfig { num_replicas: 3, ..ConsumerConfig::default() });
        let consumer_limits =
            ConsumerLimits { inactive_threshold: Nanos::from_secs(5), ..ConsumerLimits::default() };
        let subjects = vec!["s.>".into(), "d".into()];
        configure(
            &mut origin,
            StreamConfig { max_consumers: 1, subjects, consumer_limits, ..config(RetentionPolicy::Interest) },
            START,
        );
        let mut standby = standby_of(&origin, 0);

        assert_eq!(conflicts(&standby), [("wide".to_owned(), ConflictEffect::Adapted)]);
        promote(&mut standby, at(1));

        assert_eq!(standby.machine.consumers().count(), restored);
        let expires =
            standby.machine.consumers().any(|(_, ledger)| !ledger.config().inactive_threshold.is_zero());
        assert_eq!(expires, level == FeatureLevel(2));
    }
}

#[test]
fn a_consumer_with_an_option_above_the_level_of_the_standby_is_a_conflict_until_that_is_raised() {
    let mut origin = stream(config(RetentionPolicy::Limits), FeatureLevel(4));
    let (mut behind, mut raised) = (standby_of(&origin, 0), standby_of(&origin, 0));
    origin.apply(&StreamCommand::RaiseLevel { level: FeatureLevel(5) });
    let mut worker = ConsumerConfig::default();
    worker.metadata.insert("levee.keep_options".into(), "true".into());
    create(&mut origin, "worker", worker);
    for standby in [&mut behind, &mut raised] {
        let consumers = Vec::from_iter(origin.machine.site().replicated_consumer(&name("worker")));
        follow(standby, Changes { consumers, ..Changes::default() });
        assert_eq!(conflicts(standby), [("worker".to_owned(), ConflictEffect::Blocked)]);
    }

    raised.apply(&StreamCommand::RaiseLevel { level: FeatureLevel(5) });
    promote(&mut behind, at(1));
    promote(&mut raised, at(1));

    assert_eq!(
        (behind.machine.consumers().count(), behind.machine.site().stranded_consumers().count()),
        (0, 1)
    );
    assert_eq!(
        (raised.machine.consumers().count(), raised.machine.site().stranded_consumers().count()),
        (1, 0)
    );
}

#[test]
fn a_consumer_of_the_standby_that_a_promotion_replaces_is_reported() {
    let mut origin = stream(config(RetentionPolicy::Limits), FeatureLevel(3));
    let mut standby = standby_of(&origin, 0);
    create(&mut standby, "both", ConsumerConfig::default());
    create(&mut standby, "own", ConsumerConfig::default());
    create(&mut origin, "both", ConsumerConfig::default());

    let consumers = Vec::from_iter(origin.machine.site().replicated_consumer(&name("both")));
    follow(&mut standby, Changes { consumers, ..Changes::default() });

    assert_eq!(conflicts(&standby), [("both".to_owned(), ConflictEffect::Replaced)]);
}

#[test]
fn an_unreadable_consumer_stays_parked_and_holds_messages_until_it_is_deleted_or_created() {
    for (retention, is_deleted, left) in [
        (RetentionPolicy::Interest, true, 0),
        (RetentionPolicy::Interest, false, 2),
        (RetentionPolicy::WorkQueue, true, 1),
    ] {
        let mut origin = stream(config(retention), FeatureLevel(3));
        create(
            &mut origin,
            "worker",
            ConsumerConfig { filter_subject: "s.a".into(), ..ConsumerConfig::default() },
        );
        let mut standby = standby_of(&origin, 0);
        let unreadable = ConsumerState { name: "new".into(), document: "{}".into() };
        follow(&mut standby, Changes { consumers: vec![unreadable.clone()], ..Changes::default() });
        promote(&mut standby, at(1));

        publish(&mut standby, "s.a", "", at(2));
        publish(&mut standby, "s.b", "", at(2));
        finish(&mut standby, "worker", 1, Settlement::Acked);

        assert_eq!(standby.machine.messages(), 2);
        assert_eq!(conflicts(&standby), [("new".to_owned(), ConflictEffect::Blocked)]);
        assert_eq!(standby.machine.site().replicated_consumer(&name("new")), Some(unreadable));

        if is_deleted {
            standby.apply(&StreamCommand::DeleteConsumer {
                now: at(3),
                name: name("new"),
                incarnation: None,
            });
        } else {
            create(&mut standby, "new", ConsumerConfig::default());
        }
        standby.checkpoint();
        assert_eq!(
            (standby.machine.messages(), standby.loaded().site().stranded_consumers().count()),
            (left, 0)
        );
    }
}

#[test]
fn a_dead_letter_keeps_its_id_and_a_new_message_under_its_sequence_gets_another() {
    let letter = |stream: &Bench, seq| {
        let ledger = stream.machine.consumer(&name("worker")).unwrap();
        let record = stream.view.record(Seq(seq)).unwrap().unwrap();
        let letter = dead_letter::compose("S", ledger, "dead", record, &ledger.ack_state.dead[&Seq(seq)], 1);
        let id = levee_protocol::wire::headers::HeaderBlock(&letter.header)
            .get_str("Nats-Msg-Id")
            .unwrap()
            .to_owned();
        (id, ledger.ack_state.dead[&Seq(seq)].detail.clone())
    };
    let mut origin = stream(config(RetentionPolicy::WorkQueue), FeatureLevel(3));
    let metadata = [("levee.dead_letter".to_owned(), "dead".to_owned())].into();
    create(&mut origin, "worker", ConsumerConfig { metadata, ..ConsumerConfig::default() });
    for seq in 1..=2 {
        publish(&mut origin, "s.a", "", at(1));
        finish(&mut origin, "worker", seq, Settlement::Terminated);
    }

    let mut second = standby_of(&origin, 1);
    promote(&mut second, at(2));
    publish(&mut second, "s.a", "", at(3));
    finish(&mut second, "worker", 2, Settlement::Terminated);
    let mut third = standby_of(&second, 0);
    promote(&mut third, at(4));

    assert_eq!([letter(&second, 1), letter(&third, 1)], [letter(&origin, 1), letter(&origin, 1)]);
    assert_ne!(letter(&second, 2), letter(&origin, 2));
    assert_eq!(letter(&third, 2), letter(&second, 2));
}

#[test]
fn a_promotion_fires_the_occurrences_that_the_origin_has_not() {
    let fire = |stream: &mut Bench, now| {
        let due = stream.machine.due_schedules(now, &stream.view).unwrap();
        due.map(|block| stream.apply(&StreamCommand::Publish(block))).is_some()
    };
    // The occurrence at 100 s fires. The standby learns of that from its message or from the mark.
    for (has_message, has_mark, promoted_at, fires) in [
        (true, false, 150, false),
        (false, true, 150, false),
        (false, false, 150, true),
        (true, true, 250, true),
    ] {
        let schedules = StreamConfig {
            allow_msg_schedules: true,
            allow_rollup_hdrs: true,
            ..config(RetentionPolicy::Limits)
        };
        let mut origin = stream(schedules, FeatureLevel(3));
        let first_mark = origin.machine.schedule_mark().unwrap();
        publish(
            &mut origin,
            "s.in",
            "NATS/1.0\r\nNats-Schedule: @every 100s\r\nNats-Schedule-Target: s.out\r\n\r\n",
            START,
        );
        assert!(fire(&mut origin, at(100)));
        if !has_message {
            origin.apply(&StreamCommand::DeleteMessage { now: at(101), seq: Seq(2) });
        }
        publish(&mut origin, "s.other", "", at(102));
        let mut standby = standby_of(&origin, 0);
        standby.machine.follow_schedule_mark(if has_mark {
            origin.machine.schedule_mark().unwrap()
        } else {
            first_mark
        });

        promote(&mut standby, at(promoted_at));

        assert_eq!(fire(&mut standby, at(promoted_at)), fires, "{has_message} {has_mark} {promoted_at}");
        assert!(!fire(&mut standby, at(promoted_at + 1)) && fire(&mut standby, at(300)));
    }
}

#[test]
fn a_stream_that_is_set_aside_holds_no_messages_for_its_stranded_consumers() {
    let origin = config(RetentionPolicy::Interest);
    let mut promoted = standby_of(&stream(origin.clone(), FeatureLevel(4)), 0);
    let unreadable = ConsumerState { name: "new".into(), document: "{}".into() };
    follow(&mut promoted, Changes { consumers: vec![unreadable], ..Changes::default() });
    promote(&mut promoted, at(1));
    assert!(promoted.machine.consumers.has_stranded);

    configure(&mut promoted, diverged_config(&origin, "S-diverged"), at(2));

    promoted.checkpoint();
    assert!(!promoted.machine.consumers.has_stranded && !promoted.loaded().consumers.has_stranded);
}

fn put_ephemeral(stream: &mut Bench, text: &str, seconds: i64, config: ConsumerConfig) {
    let config = Box::new(ConsumerConfig { inactive_threshold: Nanos::from_secs(seconds), ..config });
    let (name, action) = (name(text), ConsumerCreateAction::CreateOrUpdate);
    let reply = stream
        .apply(&StreamCommand::CreateConsumer { now: START, name, config, action, default_max: 0 })
        .reply;
    assert!(matches!(reply, Reply::Consumer(_)), "{reply:?}");
}

#[test]
fn from_level_7_on_a_consumer_with_a_long_inactive_threshold_is_parked_and_promoted() {
    let acked = || ConsumerConfig { ack_policy: AckPolicy::Explicit, ..ConsumerConfig::default() };
    let ordered = ConsumerConfig { ack_policy: AckPolicy::None, mem_storage: true, ..acked() };
    for (level, expected) in [(FeatureLevel(6), vec![]), (FeatureLevel(7), vec![("long", Seq(1))])] {
        let mut origin = stream(config(RetentionPolicy::Limits), level);
        (0..2).for_each(|_| publish(&mut origin, "s.a", "", START));
        put_ephemeral(&mut origin, "long", 60, acked());
        put_ephemeral(&mut origin, "brief", 0, acked());
        put_ephemeral(&mut origin, "watcher", 300, ordered.clone());
        finish(&mut origin, "long", 1, Settlement::Acked);
        let mut standby = standby_of(&origin, 2);

        promote(&mut standby, at(1));
        origin.machine.site_mut().park_consumers();

        let floors =
            standby.machine.consumers().map(|(name, it)| (name.as_str(), it.ack_state().floor().stream));
        assert_eq!(floors.collect::<Vec<_>>(), expected);
        assert_eq!(origin.machine.site().state.parked.len(), expected.len());
    }
}
