//! Messages that a purge has taken and that its sweep has not removed yet.

use levee_protocol::api::{AckKind, PurgeRequest};
use levee_protocol::command::entry::StreamCommand;
use levee_protocol::time::Nanos;

use super::{World, explicit};

#[test]
fn a_purged_message_is_neither_delivered_nor_redelivered() {
    let mut world = World::with_options(explicit(), &[]);
    world.machine.set_sweep_step(1);
    assert_eq!(world.next(1), ["mine c1.0 1.1.1.5 0"]);
    world.ack(1, AckKind::Nak(Nanos::ZERO));

    let request = PurgeRequest { filter: "c1.0".into(), ..PurgeRequest::default() };
    world.apply(StreamCommand::Purge { now: world.now, request });
    let lines = world.next(9);

    assert_eq!(world.machine.state().messages, 6);
    let (deliveries, advisories): (Vec<_>, Vec<_>) = lines.iter().partition(|line| line.starts_with("mine"));
    assert_eq!(
        deliveries,
        ["mine c1.1 1.2.2.3 1", "mine c1.2 1.3.3.2 2", "mine c1.1 1.5.4.1 4", "mine c1.2 1.6.5.0 5"]
    );
    assert!(matches!(advisories[..], [advisory] if advisory.starts_with("Terminated")), "{lines:?}");
    assert_eq!((world.info().num_pending, world.info().num_ack_pending), (0, 4));
}
