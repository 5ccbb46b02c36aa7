//! The old rules of standbys and promotions, each on both sides of the level that changed it.

use levee_protocol::api::backup::{RESTORING_KEY, staged_name};
use levee_protocol::api::schedule::ScheduleMark;
use levee_protocol::api::site::{IMPORT_SITE, STANDBY_KEY, diverged_config};
use levee_protocol::api::{AckPolicy, PurgeRequest, StreamSource};
use levee_protocol::feed::{Changes, OriginState, SourcePosition};

use super::*;
use crate::meta::recovery::REVISION_JUMP_WITH_GAP;
use crate::old_rules::tests::changes_at;
use crate::stream::topic::tests::{claim, produce};

fn stream_at(level: FeatureLevel, config: StreamConfig) -> Bench {
    let mut stream = Bench::default();
    stream.apply(&StreamCommand::RaiseLevel { level });
    configure(&mut stream, config, NOW.plus(Nanos(1)));
    stream
}

/// A standby that has caught up.
fn standby_at(level: FeatureLevel, origin: &Bench) -> Bench {
    let mut standby = stream_at(level, standby_config(&config(), "east", 1));
    follow(origin, &mut standby);
    standby
}

fn with_batch() -> Bench {
    let mut origin = origin(0);
    assert_eq!(produce(&mut origin, claim((7, 0, 0), 2)), Ok(1));
    origin
}

#[test]
fn a_standby_applies_the_removals_of_a_cut() {
    changes_at(3, [3, 2], |level| {
        let mut origin = origin(3);
        let mut standby = standby_at(level, &origin);
        delete(&mut origin, 2..=2);
        follow(&origin, &mut standby);
        standby.machine.messages()
    });
}

#[test]
fn a_secure_delete_is_one_on_the_standby_too() {
    changes_at(3, [(0, 0), (1, 1)], |level| {
        let [old, new] = [stream_at(level, config()), origin(0)].map(|mut origin| {
            site(&mut origin, SiteCommand::AddStandby(RemoteStream::default()));
            publish(&mut origin, 1);
            origin.apply(&StreamCommand::EraseMessage { now: NOW, seq: Seq(1) });
            origin
        });
        (old.machine.site().erasure_count(), standby_at(level, &new).machine.site().erasure_count())
    });
}

#[test]
fn a_standby_learns_how_far_the_schedules_have_fired() {
    let mark = ScheduleMark { due: Some(NOW.0), as_of_seq: 1 };
    changes_at(3, [None, Some(mark)], |level| {
        let mut standby = standby_at(level, &origin(1));
        site(&mut standby, SiteCommand::Follow(Changes { schedules: Some(mark), ..Changes::default() }));
        standby.machine.schedule_mark()
    });
}

#[test]
fn a_standby_learns_a_producer_from_its_records() {
    changes_at(3, [0, 1], |level| standby_at(level, &with_batch()).machine.producers().count());
}

#[test]
fn a_standby_learns_a_producer_whose_records_are_removed() {
    changes_at(4, [0, 1], |level| {
        let mut origin = with_batch();
        delete(&mut origin, 1..=2);
        standby_at(level, &origin).machine.producers().count()
    });
}

#[test]
fn a_producer_continues_behind_the_batches_that_a_promotion_has_lost() {
    changes_at(4, [Err(ApiError::producer_out_of_order(9)), Ok(3)], |level| {
        let mut standby = standby_at(level, &with_batch());
        promote(&mut standby);
        produce(&mut standby, claim((7, 0, 9), 1))
    });
}

#[test]
fn a_standby_inherits_the_home_of_its_origin() {
    changes_at(4, [false, true], |level| {
        standby_at(level, &origin(1)).machine.site().inherited_home().is_some()
    });
}

#[test]
fn a_standby_keeps_the_history_and_the_witness_of_a_position() {
    changes_at(4, [(false, 0), (true, 5)], |level| {
        let (origin, source) = (origin(0), StreamSource { name: "A".into(), ..StreamSource::default() });
        let (mut standby, lineage, key) =
            (standby_at(level, &origin), origin.machine.site().lineage(), source.key());
        let sources =
            vec![SourcePosition { key: key.clone(), seq: 1, history: Some(lineage.history()), witness: 5 }];
        let origin = Some(OriginState::new(lineage, &StreamConfig { sources: vec![source], ..config() }));
        site(&mut standby, SiteCommand::Follow(Changes { origin, sources, ..Changes::default() }));
        let position = standby.machine.source_position(key);
        (position.history.is_some(), position.witness)
    });
}

#[test]
fn a_standby_that_becomes_a_mirror_knows_its_origin() {
    changes_at(4, [true, false], |level| {
        let mut standby = standby_at(level, &origin(0));
        let mut mirror = standby.machine.config().unwrap().clone();
        mirror.metadata.remove(STANDBY_KEY);
        configure(&mut standby, mirror, NOW);
        standby.machine.source("").label().is_empty()
    });
}

#[test]
fn a_staged_stream_is_promoted_when_it_takes_the_name() {
    changes_at(4, [1, 2], |level| {
        let mut staged = StreamConfig { name: staged_name("S"), ..standby_config(&config(), IMPORT_SITE, 1) };
        staged.metadata.insert(RESTORING_KEY.into(), "backup".into());
        let mut stream = stream_at(level, staged);
        follow(&origin(1), &mut stream);
        configure(&mut stream, config(), NOW);
        stream.machine.site().lineage().epoch()
    });
}

#[test]
fn a_standby_that_is_set_aside_ends_its_consumers() {
    changes_at(4, [1, 0], |level| {
        let mut standby = standby_at(level, &origin(1));
        create_consumer(&mut standby, "local");
        configure(&mut standby, diverged_config(&config(), "ASIDE"), NOW);
        standby.machine.consumers().count()
    });
}

#[test]
fn a_new_history_restarts_the_consumer_of_a_reader() {
    changes_at(4, [false, true], |level| {
        let (mut origin, name) = (stream_at(level, config()), ConsumerName::parse("reader").unwrap());
        let reader = ConsumerConfig {
            durable_name: "reader".into(),
            deliver_subject: "d".into(),
            ack_policy: AckPolicy::FlowControl,
            flow_control: true,
            idle_heartbeat: Nanos::from_secs(1),
            ..ConsumerConfig::default()
        };
        let (reader, action) = (Box::new(reader), ConsumerCreateAction::Create);
        origin.apply(&StreamCommand::CreateConsumer {
            now: NOW,
            name: name.clone(),
            config: reader,
            action,
            default_max: 0,
        });
        let before = origin.machine.consumer(&name).unwrap().incarnation();
        site(&mut origin, SiteCommand::RolledBack(1));
        origin.machine.consumer(&name).unwrap().incarnation() > before
    });
}

#[test]
fn an_origin_records_its_terms_and_a_standby_copies_them() {
    changes_at(5, [[0; 2], [1; 2]], |level| {
        let mut own = stream_at(level, config());
        publish(&mut own, 1);
        [own, standby_at(level, &origin(1))].map(|stream| stream.machine.site().terms().as_slice().len())
    });
}

#[test]
fn a_promotion_is_no_earlier_than_the_last_message() {
    let later = NOW.plus(Nanos::from_secs(10));
    changes_at(5, [NOW.0, later.0], |level| {
        let (mut origin, mut block) = (origin(0), BlockBuilder::default());
        block.push(b"s", b"", b"x");
        origin.apply(&StreamCommand::Publish(block.finish(later)));
        let mut standby = standby_at(level, &origin);
        promote(&mut standby);
        standby.machine.site().lineage().promotions[0].at
    });
}

#[test]
fn a_promoted_stream_knows_the_time_of_what_it_has_inherited() {
    changes_at(5, [None, Some(NOW.0)], |level| {
        let mut standby = standby_at(level, &origin(1));
        promote(&mut standby);
        standby.machine.site().inherited_time(1)
    });
}

fn promoted_with_gap(level: FeatureLevel, messages: u64) -> Bench {
    let mut standby = standby_at(level, &origin(messages));
    standby.apply(&StreamCommand::RequestGap { now: NOW });
    promote(&mut standby);
    standby
}

#[test]
fn a_promotion_leaves_the_requested_gap() {
    changes_at(6, [3, 2_000_000_000_000], |level| promoted_with_gap(level, 3).machine.last_seq().0);
}

#[test]
fn a_fork_records_the_end_of_its_gap_and_a_standby_keeps_that() {
    let recorded = |stream: &Bench| stream.machine.site().lineage().promotions[0].gap_end;
    let end = 200_500_000_000_000;
    changes_at(8, [(2_000_000_000_000, 0), (end, end)], |level| {
        let promoted = promoted_with_gap(level, 3);
        (promoted.machine.last_seq().0, recorded(&promoted))
    });
    changes_at(8, [0, end], |level| {
        let mut origin = promoted_with_gap(FeatureLevel::LATEST, 3);
        site(&mut origin, SiteCommand::AddStandby(RemoteStream::default()));
        recorded(&standby_at(level, &origin))
    });
}

#[test]
fn a_recovery_leaves_the_requested_gap() {
    changes_at(8, [[0, 0], [0, 200_500_000_000_000]], |level| {
        [REVISION_JUMP, REVISION_JUMP_WITH_GAP].map(|revision| {
            let (mut stream, config) = (stream_at(level, config()), Box::new(config()));
            stream.apply(&StreamCommand::Configure { now: NOW, created: NOW, revision, config });
            stream.machine.last_seq().0
        })
    });
}

#[test]
fn the_log_of_a_standby_starts_before_a_leading_gap() {
    changes_at(6, [2_000_000_000_001, 1], |level| {
        let mut origin = promoted_with_gap(FeatureLevel(7), 0);
        site(&mut origin, SiteCommand::AddStandby(RemoteStream::default()));
        publish(&mut origin, 1);
        standby_at(level, &origin).machine.log_start().0
    });
}

#[test]
fn a_standby_takes_no_size_limit_that_it_exceeds() {
    changes_at(6, [true, false], |level| {
        let origin = origin(5);
        let mut standby = standby_at(level, &origin);
        let origin =
            OriginState::new(origin.machine.site().lineage(), &StreamConfig { max_msgs: 2, ..config() });
        site(&mut standby, SiteCommand::Follow(Changes { origin: Some(origin), ..Changes::default() }));
        standby.machine.site().origin_config().unwrap().max_msgs == 2
    });
}

#[test]
fn a_standby_keeps_the_sweeps_of_its_origin() {
    changes_at(8, [0, 1], |level| {
        let mut origin = origin(30);
        let mut standby = standby_at(level, &origin);
        origin.machine.set_sweep_step(1);
        let request = PurgeRequest { seq: 20, ..PurgeRequest::default() };
        origin.apply(&StreamCommand::Purge { now: NOW, request });
        follow(&origin, &mut standby);
        standby.machine.sweeps().len()
    });
}

#[test]
fn a_stream_and_its_standby_record_an_erasure() {
    changes_at(8, [[false; 2], [true; 2]], |level| {
        let (mut alone, mut origin) = (stream_at(level, config()), origin(3));
        let mut standby = standby_at(level, &origin);
        for stream in [&mut alone, &mut origin] {
            erasures::erase(stream, 7, "s");
        }
        let mut sender = subscribe(&origin, &standby, Runs::default()).unwrap();
        for seconds in 0..2 {
            drain(&mut sender, &origin, &mut standby, &Bench::default(), NOW.plus(Nanos::from_secs(seconds)));
        }
        [alone, standby].map(|stream| stream.machine.has_erased(7))
    });
}

#[test]
fn an_origin_does_not_feed_a_standby_that_would_ignore_parts_of_its_cuts() {
    let mut position = standby::position(&empty_standby().machine, Runs::default());
    position.takes_sweeps = false;

    let fed =
        FeedSender::new(&origin(1).machine, Subscribe { standby: Some(position), ..Subscribe::default() });

    assert_eq!(fed.unwrap_err(), ApiError::not_available());
}
