//! The last delivery that `max_deliver` permits is committed before it is sent.

use super::*;

/// Pulls without committing anything.
fn ask(world: &mut World, batch: i64) -> Vec<String> {
    let now = world.now;
    world.dispatch().on_pull(&PullRequest { batch, ..PullRequest::default() }, "mine".into(), now);
    let mut lines = world.poll_until_sleep().0;
    lines.extend(world.released());
    lines
}

#[test]
fn no_leader_repeats_an_only_delivery() {
    let mut world = World::with_six_messages();
    world.consumer(ConsumerConfig { max_deliver: 1, ..explicit() });
    assert_eq!(ask(&mut world, 1), [""; 0]);

    world.lead();
    assert_eq!(world.next(1), ["mine c1.0 1.1.1.5 0"]);

    world.lead();
    assert_eq!(world.next(1), ["mine c1.1 1.2.2.4 1"]);
}

#[test]
fn other_deliveries_wait_only_for_a_last_one_before_them() {
    let mut world = World::with_six_messages();
    world.consumer(ConsumerConfig { max_deliver: 2, ..explicit() });
    assert_eq!(ask(&mut world, 1), ["mine c1.0 1.1.1.5 0"]);
    world.ack(1, AckKind::Nak(Nanos::ZERO));
    assert_eq!(ask(&mut world, 2), [""; 0]);

    world.commit();

    assert_eq!(ask(&mut world, 1), ["mine c1.0 2.1.2.5 0", "mine c1.1 1.2.3.4 1", "mine c1.2 1.3.4.3 2"]);
}

#[test]
fn a_consumer_without_acks_waits_for_no_commit() {
    let mut world = World::with_six_messages();
    world.consumer(ConsumerConfig { max_deliver: 1, ..no_acks() });

    assert_eq!(ask(&mut world, 1), ["mine c1.0 1.1.1.5 0"]);
}
