//! `levee.nak_uses_backoff` and `levee.disconnect_grace`.

use levee_protocol::ids::NodeId;

use super::*;

const SECOND: Nanos = Nanos::from_secs(1);

/// Worker 1 has the messages 1 to 4, and worker 2 the others. The ack wait is 30 s.
fn two_workers(grace: &str) -> World {
    let mut world = World::with_options(explicit(), &[("levee.disconnect_grace", grace)]);
    for (worker, batch) in [(1, 4), (2, 2)] {
        let ticket = Ticket { owner: NodeId(1), id: worker, scope: PullScope::Whole };
        let (request, inbox) = (PullRequest { batch, ..PullRequest::default() }, Bytes::from_static(b"mine"));
        world.dispatch().set_worker(ticket, worker);
        world.dispatch().on_tracked_pull(&request, inbox, Some(Tracking::new(ticket)), START);
        world.run();
        world.dispatch().clear_reports();
    }
    world
}

#[test]
fn only_what_a_disconnected_worker_left_unanswered_is_redelivered_also_by_the_next_leader() {
    let mut world = two_workers("3s");
    world.ack(1, AckKind::Nak(Nanos::from_secs(25)));
    world.ack(4, AckKind::InProgress);

    world.dispatch().on_disconnect(1, START);
    world.pass(SECOND);
    world.ack(2, AckKind::Ack);
    world.ack(3, AckKind::InProgress);
    world.commit();
    world.lead();

    world.next(9);
    assert_eq!(world.pass(SECOND), [""; 0]);
    assert_eq!(world.pass(SECOND).len(), 1);
    world.ack(4, AckKind::Ack);
    assert_eq!(world.info().num_redelivered, 0, "it was message 4");
    assert_eq!(world.pass(Nanos::from_secs(20)), [""; 0]);
}

#[test]
fn a_grace_period_does_not_extend_the_ack_wait() {
    let mut world = two_workers("1h");

    world.dispatch().on_disconnect(1, START);

    world.next(9);
    assert_eq!(world.pass(Nanos::from_secs(30)).len(), 6);
}

#[test]
fn a_nak_waits_for_the_backoff_of_its_attempt_except_after_the_last() {
    let config = ConsumerConfig {
        backoff: [2, 5].map(Nanos::from_secs).into(),
        max_deliver: 3,
        max_ack_pending: 1,
        ..explicit()
    };
    let mut world = World::with_options(config, &[("levee.nak_uses_backoff", "true")]);
    world.next(3);

    for backoff in [2, 5] {
        world.pass(SECOND);
        world.ack(1, AckKind::Nak(Nanos::ZERO));
        assert_eq!(world.pass(Nanos::from_secs(backoff - 1)), [""; 0]);
        assert_eq!(world.pass(SECOND).len(), 1);
    }

    world.ack(1, AckKind::Nak(Nanos::ZERO));
    assert_eq!(world.info().num_ack_pending, 0);
}

#[test]
fn a_stream_below_level_5_refuses_the_options() {
    let metadata = [("levee.disconnect_grace".to_owned(), "1s".to_owned())].into();

    let reply = World::with_six_messages()
        .request(ConsumerConfig { metadata, ..explicit() }, ConsumerCreateAction::Create);

    assert!(matches!(&reply, Reply::Rejected(error) if error.err_code == 60010), "{reply:?}");
}

#[test]
fn a_delivery_that_follows_the_disconnect_waits_only_for_the_grace_period() {
    let mut world = World::with_options(explicit(), &[("levee.disconnect_grace", "1s")]);
    let ticket = Ticket { owner: NodeId(1), id: 1, scope: PullScope::Whole };
    let (request, inbox) = (PullRequest { batch: 6, ..PullRequest::default() }, Bytes::from_static(b"mine"));
    world.dispatch().set_worker(ticket, 1);
    world.dispatch().on_tracked_pull(&request, inbox, Some(Tracking::new(ticket)), START);

    world.dispatch().on_disconnect(1, START);
    world.run();

    assert_eq!(world.next(9), [""; 0]);
    assert_eq!(world.pass(SECOND).len(), 6);
}
