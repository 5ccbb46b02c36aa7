//! `levee.nak_uses_backoff` and `levee.disconnect_grace`.

use levee_protocol::ids::NodeId;

use super::*;

const SECOND: Nanos = Nanos::from_secs(1);

/// Worker 1 has the messages 1 to 4, and worker 2 the others. The ack wait is 30 s.
fn two_workers(grace: &str) -> World {
    let mut world = World::with_options(explicit(), &[("levee.disconnect_grace", grace)]);
    for (worker, batch) in [(1, 4), (2, 2)] {
        pull(&mut world, worker, &format!("inbox.{worker}"), batch);
    }
    world
}

fn pull(world: &mut World, worker: u64, inbox: &str, batch: i64) {
    let (ticket, now) = (Ticket { owner: NodeId(1), id: worker, scope: PullScope::Whole }, world.now);
    let (request, inbox) = (PullRequest { batch, no_wait: true, ..PullRequest::default() }, inbox.to_owned());
    world.dispatch().set_worker(ticket, worker);
    world.dispatch().on_tracked_pull(&request, inbox.into(), Some(Tracking::new(ticket)), now);
    world.run();
    world.dispatch().clear_reports();
}

fn ack_as(world: &mut World, worker: u64, seq: u64) {
    let (ack, now) = (format!("$JS.ACK.S.C.1.{seq}.{seq}.0.0"), world.now);
    world.dispatch().on_worker_ack(&AckReply::parse(ack.as_bytes()).unwrap(), worker, now);
    world.ack(seq, AckKind::Ack);
}

fn disconnect(world: &mut World, worker: u64) {
    let now = world.now;
    world.dispatch().on_disconnect(worker, now);
}

/// The number of redeliveries within two grace periods.
fn redelivered(world: &mut World) -> usize {
    world.pass(Nanos::from_secs(6)).len()
}

#[test]
fn an_ack_or_a_pull_from_a_new_connection_saves_all_messages_until_that_closes_too() {
    type Sign = fn(&mut World);
    let signs: [(Sign, usize); 2] =
        [(|world| ack_as(world, 3, 1), 3), (|world| pull(world, 3, "inbox.1", 1), 4)];
    for (sign, left) in signs {
        for is_noticed_first in [true, false] {
            let mut world = two_workers("3s");
            if is_noticed_first {
                disconnect(&mut world, 1);
                world.pass(SECOND);
                sign(&mut world);
            } else {
                sign(&mut world);
                disconnect(&mut world, 1);
            }
            world.next(9);

            assert_eq!(world.dispatch().take_reconnects(), [(1, 3)]);
            assert_eq!(redelivered(&mut world), 0);
            disconnect(&mut world, 3);
            assert_eq!(redelivered(&mut world), left);
        }
    }
}

#[test]
fn a_connection_that_only_acks_takes_no_message_from_an_open_one() {
    let mut world = two_workers("3s");
    world.next(9);

    ack_as(&mut world, 3, 1);
    disconnect(&mut world, 3);

    assert_eq!(redelivered(&mut world), 0);
    disconnect(&mut world, 1);
    assert_eq!(redelivered(&mut world), 3);
}

#[test]
fn a_worker_that_its_server_sends_away_keeps_its_messages_until_its_next_connection_closes() {
    let mut world = two_workers("3s");
    world.next(9);

    world.dispatch().on_sent_away(1, START);

    assert_eq!(redelivered(&mut world), 0);
    ack_as(&mut world, 3, 1);
    disconnect(&mut world, 3);
    assert_eq!(redelivered(&mut world), 3);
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
