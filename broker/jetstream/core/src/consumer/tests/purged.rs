//! Messages that a purge has taken and that its sweep has not removed yet.

use bytes::Bytes;
use levee_protocol::api::{AckKind, PullRequest, PurgeRequest, StreamConfig};
use levee_protocol::command::StreamCommand;
use levee_protocol::feature_level::FeatureLevel;
use levee_protocol::time::Nanos;

use super::{World, explicit, no_acks};
use crate::consumer::Step;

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

#[test]
fn the_last_message_before_purged_ones_reports_none_pending() {
    for is_read_ahead in [false, true] {
        let mut world = World::empty(StreamConfig::default());
        world.apply(StreamCommand::RaiseLevel { level: FeatureLevel::LATEST });
        world.machine.set_sweep_step(1);
        world.publish_all(&[("c1.kept", "x"); 2]);
        world.publish_all(&[("c1.old", "x"); 2000]);
        world.consumer(no_acks());
        let request = PullRequest { batch: 9, ..PullRequest::default() };
        let now = world.now;
        assert!(world.dispatch().on_pull(&request, Bytes::from_static(b"mine"), now).is_empty());
        if is_read_ahead {
            let World { machine, view, dispatch, .. } = &mut world;
            let step = dispatch.as_mut().unwrap().poll(machine, view, &|_| true, now).unwrap();
            assert!(matches!(step, Step::Deliver(_)));
        }

        let request = PurgeRequest { filter: "c1.old".into(), ..PurgeRequest::default() };
        world.apply(StreamCommand::Purge { now, request });
        let mut lines = world.run();
        while world.dispatch().has_yielded() {
            lines.extend(world.run());
        }

        assert!(world.machine.is_sweeping());
        assert_eq!(lines.last().unwrap(), "mine c1.kept 1.2.2.0 x");
    }
}
