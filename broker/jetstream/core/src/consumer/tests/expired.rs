//! Messages that have expired and that no tick has removed yet.

use levee_protocol::api::{AckKind, StreamConfig};
use levee_protocol::time::Nanos;

use super::{World, explicit};

fn aging() -> World {
    let mut world = World::empty(StreamConfig { max_age: Nanos::from_secs(2), ..StreamConfig::default() });
    world.consumer(explicit());
    world
}

fn wait(world: &mut World, secs: i64) {
    world.now = world.now.plus(Nanos::from_secs(secs));
}

#[test]
fn expired_messages_are_skipped_in_bounded_steps() {
    let mut world = aging();
    world.publish_all(&[("c1.a", "old"); 600]);
    wait(&mut world, 1);
    world.publish("c1.a", "new");
    wait(&mut world, 1);

    assert_eq!(world.next(1), [""; 0]);
    assert!(world.dispatch().has_yielded());

    assert_eq!(world.run(), ["mine c1.a 1.601.1.0 new"]);
    assert_eq!(world.info().num_pending, 0);
}

#[test]
fn an_expired_message_is_not_redelivered() {
    let mut world = aging();
    world.publish("c1.a", "old");
    assert_eq!(world.next(1).len(), 1);
    world.ack(1, AckKind::Nak(Nanos::ZERO));
    wait(&mut world, 2);

    let lines = world.next(1);

    assert!(matches!(&lines[..], [advisory] if advisory.starts_with("Terminated")), "{lines:?}");
    assert_eq!(world.info().num_ack_pending, 0);
}
