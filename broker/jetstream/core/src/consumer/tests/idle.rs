//! The wakeup conditions that an idle consumer registers, and its behavior when it is polled again.

use levee_protocol::api::StreamSource;
use levee_protocol::command::OriginClaim;

use super::*;
use crate::consumer::dispatch::WakeOn;
use crate::stream::mirror::ORIGIN_CLAIM;

fn waits(world: &mut World) {
    let request = PullRequest { batch: 10, expires: Nanos::from_secs(1000), ..PullRequest::default() };
    assert_eq!(world.pull(request), [""; 0]);
}

#[test]
fn a_match_is_found_without_reading_other_messages() {
    let mut world = World::empty(StreamConfig::default());
    let filter = vec!["c1.mine.*".into()];
    world.consumer(ConsumerConfig { filter_subjects: filter, ..explicit() });
    waits(&mut world);
    for number in 0..1000 {
        world.publish("c1.other.x", &number.to_string());
    }
    world.publish("c1.mine.x", "mine");
    let World { machine, view, now, dispatch, .. } = &mut world;
    let dispatch = dispatch.as_mut().unwrap();
    view.reads.set(0);

    let step = dispatch.poll(machine, view, &|_| true, *now).unwrap();

    assert!(matches!(&step, Step::Deliver(delivery) if delivery.record.seq == Seq(1001)), "{step:?}");
    assert!(view.reads.get() < 10, "{} messages were read", view.reads.get());
    assert_eq!(world.info().num_pending, 0);
}

#[test]
fn sequences_that_a_mirror_skips_are_no_reason_to_count_again() {
    let mirror = Some(StreamSource { name: "O".into(), ..StreamSource::default() });
    let mut world = World::empty(StreamConfig { mirror, ..StreamConfig::default() });
    for _ in 0..200 {
        world.publish_all(&[("c1.0", "x"), ("c1.1", "x")]);
    }
    world.consumer(ConsumerConfig { filter_subject: "c1.0".into(), ..no_acks() });
    assert_eq!(world.next(100).len(), 100);
    assert_eq!(world.info().num_pending, 100);
    world.view.reads.set(0);

    let claim = OriginClaim { after: 400, skipped_to: 500, ..OriginClaim::default() };
    let mut block = BlockBuilder::default();
    block.push_flagged(ORIGIN_CLAIM, b"", b"", &claim.encode());
    world.apply(StreamCommand::Publish(block.finish(world.now)));

    assert_eq!(world.machine.last_seq(), Seq(500));
    assert_eq!(world.info().num_pending, 100);
    assert!(world.view.reads.get() < 10, "{} messages were read", world.view.reads.get());
}

#[test]
fn a_consumer_registers_only_for_changes_that_affect_it() {
    let mut world = World::with_six_messages();
    world.consumer(explicit());
    assert_eq!(world.dispatch().wake_on(), WakeOn::None);
    assert_eq!(world.dispatch().open().count(), 0);
    let (first, last) = world.dispatch().open_between();
    assert!(first > last);

    world.next(2);
    world.run();
    assert_eq!(world.dispatch().wake_on(), WakeOn::Removals);
    assert_eq!(world.dispatch().open().collect::<Vec<_>>(), [Seq(1), Seq(2)]);

    world.fetch(9);
    waits(&mut world);
    assert_eq!(world.dispatch().wake_on(), WakeOn::All);
    assert_eq!(world.dispatch().num_open(), 6);
    assert_eq!(world.dispatch().open_between(), (Seq(1), Seq(6)));
}

#[test]
fn the_timer_is_the_earliest_valid_ack_deadline() {
    let mut world = World::with_six_messages();
    world.consumer(ConsumerConfig { ack_wait: Nanos::from_secs(30), ..explicit() });
    world.next(1);
    let first = world.now.plus(Nanos::from_secs(30));
    assert_eq!(world.run_until_sleep().1, Some(first));
    world.now = world.now.plus(Nanos::from_secs(10));
    world.next(1);
    assert_eq!(world.run_until_sleep().1, Some(first));

    world.ack(1, AckKind::Ack);
    assert_eq!(world.run_until_sleep().1, Some(first.plus(Nanos::from_secs(10))));
    world.ack(2, AckKind::Ack);
    assert_eq!(world.run_until_sleep().1, None);
}

#[test]
fn a_new_leader_knows_its_next_timer_without_polling() {
    let mut world = World::with_six_messages();
    world.consumer(ConsumerConfig { ack_wait: Nanos::from_secs(30), ..explicit() });
    world.next(1);
    world.commit();
    let due = world.now.plus(Nanos::from_secs(30));
    world.now = world.now.plus(Nanos::from_secs(5));

    world.lead();

    let now = world.now;
    assert!(!world.dispatch().has_output());
    assert_eq!(world.dispatch().wake_on(), WakeOn::Removals);
    assert_eq!(world.dispatch().next_timer(now), Some(due));
    world.now = due;
    world.run();
    assert_eq!(world.next(1), ["mine c1.0 2.1.2.5 0"]);
}

#[test]
fn info_omits_removed_unacked_messages_and_their_advisories_are_still_sent() {
    let mut world = World::with_six_messages();
    world.consumer(explicit());
    world.next(2);
    world.commit();
    world.delete(2);

    assert_eq!(world.info().num_ack_pending, 1);

    assert!(world.dispatch().has_output());
    let told = world.run();
    assert!(
        told.len() == 1 && told[0].starts_with("Terminated { consumer_seq: 2, stream_seq: Seq(2)"),
        "{told:?}"
    );
    world.commit();
    assert!(!world.dispatch().has_output());
    assert_eq!(world.machine.consumer(&world.name).unwrap().ack_state().num_unacked(), 1);
}

#[test]
fn abandoned_requests_are_dropped_when_it_matters() {
    let mut world = World::empty(StreamConfig::default());
    world.consumer(ConsumerConfig { max_waiting: 2, ..explicit() });
    let now = world.now;
    waits(&mut world);
    waits(&mut world);
    world.deaf.insert(b"mine".to_vec());
    let request = PullRequest { batch: 1, no_wait: true, ..PullRequest::default() };
    assert!(world.dispatch().is_full());

    let interest = |inbox: &[u8]| inbox != b"mine";
    world.dispatch().check_interest(&interest, now);
    assert!(!world.dispatch().is_full());
    world.deaf.clear();
    waits(&mut world);
    world.deaf.insert(b"mine".to_vec());

    // The request for ten messages has no subscriber.
    world.publish("c1.0", "one");
    assert_eq!(world.pull_from("other", request), ["other c1.0 1.1.1.0 one"]);
}

#[test]
fn a_push_consumer_without_subscribers_waits_for_them_and_not_for_messages() {
    let mut world = World::with_six_messages();
    world.deaf.insert(b"deliver".to_vec());
    world.consumer(ConsumerConfig { deliver_subject: "deliver".into(), ..explicit() });
    assert_eq!(world.run(), [""; 0]);
    assert_eq!(world.dispatch().wake_on(), WakeOn::None);
    assert_eq!(world.dispatch().deliver_subject().map(|subject| &subject[..]), Some(&b"deliver"[..]));

    world.deaf.clear();
    world.dispatch().on_interest_changed();
    assert_eq!(world.run().len(), 6);
    assert_eq!(world.dispatch().wake_on(), WakeOn::All);
}
