//! Push consumers that are acked through flow control replies.

use levee_protocol::api::RetentionPolicy;

use super::*;

const REPLY: &[u8] = b"$JS.FC.S.C.DGXT";

fn flow_acked() -> ConsumerConfig {
    ConsumerConfig {
        durable_name: "C".into(),
        ack_policy: AckPolicy::FlowControl,
        deliver_subject: "pd".into(),
        max_ack_pending: 4,
        ..ConsumerConfig::default()
    }
}

fn work_queue() -> World {
    let retention = RetentionPolicy::WorkQueue;
    let mut world = World::empty(StreamConfig { retention, ..StreamConfig::default() });
    for number in 0..6 {
        world.publish("c1.0", &number.to_string());
    }
    world.consumer(flow_acked());
    world
}

fn header(through: u64) -> String {
    format!("NATS/1.0\r\nNats-Last-Consumer: {through}\r\nNats-Last-Stream: {through}\r\n\r\n")
}

impl World {
    fn answer(&mut self, subject: &[u8], through: u64) -> Vec<String> {
        let now = self.now;
        self.dispatch().on_flow_reply(subject, header(through).as_bytes(), now);
        self.run()
    }
}

#[test]
fn flow_control_is_requested_at_max_ack_pending_and_the_reply_resumes_delivery() {
    let mut world = work_queue();

    let lines = world.run();
    assert_eq!(lines.len(), 5);
    assert_eq!(lines[4], "pd 100 FlowControl Request reply $JS.FC.S.C.DGXT");
    assert_eq!(world.numbers(), [4, 4, 0, 0, 4, 0, 2]);

    assert_eq!(world.answer(REPLY, 3), ["pd c1.0 1.5.5.1 4", "pd c1.0 1.6.6.0 5"]);
    assert_eq!(world.numbers(), [6, 6, 3, 3, 3, 0, 0]);
}

#[test]
fn a_flow_control_reply_removes_stored_messages_from_a_work_queue() {
    let mut world = work_queue();
    world.run();
    world.commit();
    assert_eq!(world.machine.first_seq(), Seq(1));

    world.answer(REPLY, 3);
    world.commit();

    assert_eq!(world.machine.first_seq(), Seq(4));
    let ledger = world.machine.consumer(&world.name).unwrap();
    assert_eq!((ledger.ack_state().floor().stream, ledger.ack_state().num_unacked()), (Seq(3), 3));
}

#[test]
fn a_reply_removes_work_queue_messages_sent_before_the_filter_changed() {
    let retention = RetentionPolicy::WorkQueue;
    let mut world = World::empty(StreamConfig { retention, ..StreamConfig::default() });
    world.publish_all(&[("c1.a", "1"), ("c1.a", "2"), ("c1.b", "3")]);
    let config = ConsumerConfig { max_ack_pending: 2, ..flow_acked() };
    world.consumer(ConsumerConfig { filter_subject: "c1.a".into(), ..config.clone() });
    world.run();
    world.commit();
    world.consumer(ConsumerConfig { filter_subject: "c1.b".into(), ..config });

    world.answer(REPLY, 2);
    world.commit();

    assert_eq!([1, 2, 3].map(|seq| world.machine.stored().contains(Seq(seq))), [false, false, true]);
}

#[test]
fn an_idle_consumer_requests_flow_control_for_unacked_messages() {
    let mut world = World::with_six_messages();
    world.consumer(ConsumerConfig { max_ack_pending: 100, ..flow_acked() });
    assert_eq!(world.run().len(), 6);

    let idle = "pd 100 Idle Heartbeat, Nats-Last-Consumer: 6, Nats-Last-Stream: 6";
    let request = "pd 100 FlowControl Request reply $JS.FC.S.C.DGXT";
    assert_eq!(world.pass(Nanos::from_secs(1)), [idle, request]);
    let stalled = format!("{idle}, Nats-Consumer-Stalled: $JS.FC.S.C.DGXT, Levee-Pending: 0");
    assert_eq!(world.pass(Nanos::from_secs(1)), [stalled.as_str()]);

    world.answer(REPLY, 6);
    assert_eq!(world.pass(Nanos::from_secs(2)), [idle, idle], "nothing is unacked");
    assert_eq!(world.numbers(), [6, 6, 6, 6, 0, 0, 0]);
}

#[test]
fn only_the_reply_to_the_outstanding_request_counts() {
    let mut world = work_queue();
    world.run();

    assert_eq!(world.answer(b"$JS.FC.S.C.0000", 4), [""; 0]);
    assert_eq!(world.ack(1, AckKind::Ack).confirm, Confirm::NoResponders, "messages are not acked");
    assert_eq!(world.answer(REPLY, 7), [""; 0], "the stream has no such message");
    assert_eq!(world.numbers(), [4, 4, 0, 0, 4, 0, 2]);
}

#[test]
fn nothing_is_redelivered_before_a_reset() {
    let mut world = work_queue();
    world.run();
    world.answer(REPLY, 2);
    world.commit();
    let again = world.pass(Nanos::from_secs(3600)).iter().filter(|line| line.starts_with("pd c1.0 ")).count();
    assert_eq!(again, 0);

    let (now, name) = (world.now, world.name.clone());
    world.apply(StreamCommand::ResetConsumer { now, name, seq: Seq::NONE });

    let lines = world.run();
    assert_eq!(lines[0], "pd c1.0 1.3.1.3 2", "renumbered from the ack floor");
    assert_eq!(lines.len(), 5, "four messages, and a request for flow control");
}

#[test]
fn a_reply_that_is_ahead_settles_only_what_this_leader_has_delivered() {
    let mut world = work_queue();
    world.run();
    world.lead();
    world.deaf.insert(b"pd".to_vec());
    world.run();
    // The old leader's deliveries are uncommitted, but the client stored them. This leader resends some.
    world.deaf.clear();
    world.dispatch().on_interest_changed();
    assert_eq!(world.run().len(), 5);

    world.answer(REPLY, 6);
    world.commit();

    assert_eq!(world.numbers(), [6, 6, 4, 4, 2, 0, 0]);
    assert_eq!(world.machine.state().messages, 2);
}
