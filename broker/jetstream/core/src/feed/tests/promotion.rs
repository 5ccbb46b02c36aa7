//! The state that a promotion leaves: where it ends, and what it carries without the messages.

use levee_protocol::api::StreamSource;
use levee_protocol::command::OriginClaim;
use levee_protocol::topic::RunClaim;

use super::*;
use crate::mirror::copier::mirroring;
use crate::stream::topic::tests::{claim, produce};

fn origin_with(config: StreamConfig) -> Bench {
    let mut origin = stream(config, NOW);
    site(&mut origin, SiteCommand::AddStandby(RemoteStream::default()));
    origin
}

fn take_over(standby: &mut Bench) {
    let origin = standby.machine.site().origin_config().unwrap();
    let config = promoted_config(standby.machine.config().unwrap(), origin, None);
    configure(standby, config, NOW);
}

/// Stores the next update of a feed.
fn step(sender: &mut FeedSender, origin: &Bench, standby: &mut Bench) {
    let Next::Send(mut update) = sender.poll(&origin.machine, &origin.view, NOW).unwrap() else {
        panic!("no update")
    };
    if let Some(changes) = standby::take_changes(&standby.machine, &mut update) {
        site(standby, SiteCommand::Follow(changes));
    }
    let messages = update.answer.messages().unwrap();
    while let Some(block) = standby::next_block(&standby.machine, &update, messages.as_ref(), NOW).unwrap() {
        standby.apply(&StreamCommand::Publish(block));
    }
}

fn put(stream: &mut Bench, key: u64, headers: &str) -> PublishReply {
    let (mut block, header) = (BlockBuilder::default(), format!("NATS/1.0\r\n{headers}\r\n\r\n"));
    block.push(format!("s.{key}").as_bytes(), header.as_bytes(), b"x");
    let Reply::Publish(mut replies) = stream.apply(&StreamCommand::Publish(block.finish(NOW))).reply else {
        panic!("a publish has replies")
    };
    replies.remove(0)
}

/// Stores the next message of the source `A`.
fn source(stream: &mut Bench) {
    let source = stream.machine.config().unwrap().sources[0].key();
    let after = stream.machine.source(&source).seq;
    let (seqs, through) = (vec![after + 1], after + 1);
    let claim = OriginClaim { source, identity: "a".into(), after, seqs, through, ..OriginClaim::default() };
    let (mut block, mut message) = (mirroring(&claim, 0), BlockBuilder::default());
    message.push(b"a", b"", &[0; 64 << 10]);
    block.push_timed(RecordFlags::COPIED, &message.finish(NOW).record(0));
    stream.apply(&StreamCommand::Publish(block.finish(NOW)));
}

#[test]
fn a_bucket_returns_to_its_last_complete_state_and_keeps_the_later_values_until_they_are_released() {
    let keyed = StreamConfig { subjects: vec!["s.*".into()], max_msgs_per_subject: 1, ..config() };
    let (mut origin, mut standby) = (origin_with(keyed), empty_standby());
    let put_id = |stream: &mut Bench, key, id| put(stream, key, &format!("Nats-Msg-Id: {id}"));
    (0..20).for_each(|key| drop(put_id(&mut origin, key, key)));
    follow(&origin, &mut standby);
    // Sequence 21 arrives, and 22 is the first that is replaced before it is sent.
    put_id(&mut origin, 0, 100);
    (2..40).for_each(|number| drop(put_id(&mut origin, number / 2, 100 + number)));
    let mut sender = subscribe(&origin, &standby, Runs::default()).unwrap();
    step(&mut sender, &origin, &mut standby);
    let before = standby.machine.replication(&InfoRequest::default());
    assert_eq!((before.promotion_seq, before.last_seq, before.late_messages), (Some(21), 36, 7));

    take_over(&mut standby);

    assert_eq!(live(&standby), (vec![(2, 21)], Seq(36)));
    assert_eq!(standby.machine.log_end(), Seq(21));
    assert_eq!(standby.machine.site().lineage().promotions[0].after_seq, 21);
    assert_eq!(put_id(&mut standby, 0, 100), PublishReply::Duplicate { seq: Seq(21) });
    assert!(matches!(put(&mut standby, 0, "Nats-Expected-Last-Msg-Id: 100"), PublishReply::Stored { .. }));
    assert!(matches!(put_id(&mut standby, 1, 103), PublishReply::Stored { .. }));
    standby.checkpoint();
    standby.machine = standby.loaded();
    let late = standby.machine.site().late_arrivals().unwrap().clone();
    let read = standby.machine.site().read_late(&late, 0, &standby.view).unwrap();
    assert_eq!((read.seqs, read.through), (vec![23, 25, 27, 29, 31, 33, 35], 36));
    site(&mut standby, SiteCommand::ReleaseLate(late.last_seq));
    assert_eq!(standby.view.records().count() as u64, standby.machine.messages());
    assert!(standby.machine.site().late_arrivals().is_none());
}

#[test]
fn a_bucket_loses_no_key_if_its_origin_has_stopped_replacing_values() {
    let unlimited = StreamConfig { subjects: vec!["s.*".into()], ..config() };
    let mut origin = origin_with(StreamConfig { max_msgs_per_subject: 1, ..unlimited.clone() });
    let mut standby = empty_standby();
    let put_id = |stream: &mut Bench, key, id| drop(put(stream, key, &format!("Nats-Msg-Id: {id}")));
    (0..5).for_each(|key| put_id(&mut origin, key, key));
    follow(&origin, &mut standby);
    // The first of these is replaced before it is sent, by the last.
    (0..=30).for_each(|number| put_id(&mut origin, number % 30, 100 + number));
    configure(&mut origin, unlimited, NOW);
    step(&mut subscribe(&origin, &standby, Runs::default()).unwrap(), &origin, &mut standby);

    take_over(&mut standby);

    assert_eq!(live(&standby), (vec![(1, 5)], Seq(21)));
}

#[test]
fn a_log_keeps_what_has_arrived_behind_messages_that_its_origin_has_evicted() {
    let (mut origin, mut standby) = (origin_with(StreamConfig { max_msgs: 40, ..config() }), empty_standby());
    (1..=5).for_each(|id| drop(publish(&mut origin, id)));
    follow(&origin, &mut standby);
    (6..=50).for_each(|id| drop(publish(&mut origin, id)));
    step(&mut subscribe(&origin, &standby, Runs::default()).unwrap(), &origin, &mut standby);

    take_over(&mut standby);

    assert_eq!(live(&standby), (vec![(11, 21)], Seq(21)));
    assert!(standby.machine.site().late_arrivals().is_none());
}

#[test]
fn a_promotion_splits_no_batch_and_below_level_4_completes_it_from_the_retry() {
    for (level, kept, retried_at) in [(FeatureLevel(3), 2050, 3), (FeatureLevel(4), 2, 2051)] {
        let (mut origin, mut standby) = (origin(0), Bench::default());
        standby.apply(&StreamCommand::RaiseLevel { level });
        configure(&mut standby, standby_config(&config(), "east", 1), NOW.plus(Nanos(1)));
        let batches = [claim((7, 0, 0), 2), claim((7, 0, 2), 5000)];
        assert_eq!(produce(&mut origin, batches[0]), Ok(1));
        let mut sender = follow(&origin, &mut standby);
        assert_eq!(produce(&mut origin, batches[1]), Ok(3));
        step(&mut sender, &origin, &mut standby);

        take_over(&mut standby);

        assert_eq!(standby.machine.messages(), kept);
        for _ in 0..2 {
            assert_eq!(batches.map(|batch| produce(&mut standby, batch)), [Ok(1), Ok(retried_at)]);
            assert_eq!(standby.machine.messages(), 5002);
        }
    }
}

#[test]
fn batches_and_the_last_id_arrive_without_their_messages() {
    let (mut origin, mut standby) = (origin(0), empty_standby());
    let batches = [claim((7, 0, 0), 2), claim((8, 0, 0), 1), claim((7, 0, 2), 2)];
    assert_eq!(batches.map(|batch| produce(&mut origin, batch)), [Ok(1), Ok(3), Ok(4)]);
    publish(&mut origin, 9);
    delete(&mut origin, [1, 3, 4, 5, 6].into_iter());

    follow(&origin, &mut standby);
    take_over(&mut standby);

    assert_eq!(batches.map(|batch| produce(&mut standby, batch)), [Ok(1), Ok(3), Ok(4)]);
    assert_eq!((standby.machine.carried().last_msg_id, standby.machine.last_seq()), ("9", Seq(6)));
}

#[test]
fn a_producer_may_skip_the_batches_that_a_promotion_has_lost_but_not_overtake_a_failed_one() {
    let (mut origin, mut standby) = (origin(0), empty_standby());
    assert_eq!(produce(&mut origin, claim((7, 0, 0), 2)), Ok(1));
    assert_eq!(produce(&mut origin, claim((7, 0, 9), 1)), Err(ApiError::producer_out_of_order(9)));
    follow(&origin, &mut standby);

    take_over(&mut standby);

    let overtaking = RunClaim { follows_first: true, ..claim((7, 0, 10), 1) };
    assert_eq!(produce(&mut standby, overtaking), Err(ApiError::not_available()));
    assert_eq!(produce(&mut standby, claim((7, 0, 9), 1)), Ok(3));
    assert_eq!(produce(&mut standby, overtaking), Ok(4));
    assert_eq!(produce(&mut standby, claim((7, 0, 20), 1)), Err(ApiError::producer_out_of_order(20)));
}

#[test]
fn a_stream_with_sources_is_promoted_at_a_cut_with_the_positions_of_that_cut() {
    let sources = vec![StreamSource { name: "A".into(), ..StreamSource::default() }];
    let key = sources[0].key();
    let (mut origin, mut standby) = (origin_with(StreamConfig { sources, ..config() }), empty_standby());
    let mut sender = follow(&origin, &mut standby);
    (0..3).for_each(|_| source(&mut origin));
    delete(&mut origin, 1..=3);
    step(&mut sender, &origin, &mut standby);
    (0..20).for_each(|_| source(&mut origin));
    step(&mut sender, &origin, &mut standby);
    assert!((4..23).contains(&standby.machine.last_seq().0));

    take_over(&mut standby);

    assert_eq!((standby.machine.source(&key).seq, standby.machine.messages()), (3, 0));
}

#[test]
fn a_standby_has_caught_up_once_it_has_reached_a_cut_and_until_it_reconnects_or_is_recovered() {
    let (mut origin, mut standby) = (origin(20), empty_standby());
    let has_caught_up = |standby: &Bench| standby.machine.replication(&InfoRequest::default()).has_caught_up;
    let mut sender = subscribe(&origin, &standby, Runs::default()).unwrap();

    step(&mut sender, &origin, &mut standby);
    assert!(!has_caught_up(&standby));
    step(&mut sender, &origin, &mut standby);
    assert!(has_caught_up(&standby));

    (21..=40).for_each(|id| drop(publish(&mut origin, id)));
    let mut sender = subscribe(&origin, &standby, Runs::default()).unwrap();
    step(&mut sender, &origin, &mut standby);
    assert!(!has_caught_up(&standby));
    step(&mut sender, &origin, &mut standby);
    assert!(has_caught_up(&standby));

    let (revision, config) = (REVISION_JUMP + 1, Box::new(standby.machine.config().unwrap().clone()));
    standby.apply(&StreamCommand::Configure { now: NOW, created: NOW, revision, config });
    assert!(!has_caught_up(&standby));
}
