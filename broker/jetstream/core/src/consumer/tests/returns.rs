//! A settled message that is returned to its consumer is delivered again, as if for the first time.

use super::*;

impl World {
    fn give_back(&mut self, seq: u64) -> Reply {
        self.commit();
        let record = self.view.record(Seq(seq)).unwrap().unwrap();
        let command = self.machine.return_command(&self.name, &record, self.now).unwrap();
        self.apply(command).reply
    }
}

#[test]
fn a_returned_message_is_pending_once_and_is_stored_in_the_ledger() {
    let mut world = World::with_options(explicit(), &[]);
    world.next(6);
    for seq in 1..=6 {
        world.ack(seq, AckKind::Ack);
    }

    assert!(matches!(world.give_back(2), Reply::Reset { .. }));
    assert!(matches!(world.give_back(2), Reply::None));
    // A late ack of the earlier delivery.
    world.ack(2, AckKind::Ack);

    assert_eq!(world.numbers(), [6, 6, 6, 1, 0, 0, 1]);
    let ledger = world.machine.consumer(&world.name).unwrap();
    assert_eq!(Ledger::decode(&ledger.encode()).unwrap().ack_state, ledger.ack_state);
    world.lead();
    assert_eq!(world.next(9).len(), 1);
    world.ack(2, AckKind::Ack);
    world.commit();
    assert_eq!(world.numbers(), [7, 6, 7, 6, 0, 0, 0]);
}

#[test]
fn a_returned_message_waits_for_the_one_of_its_key_that_is_in_flight() {
    for has_new_leader in [false, true] {
        let mut world = World::with_options(explicit(), &[("levee.key", "token:1")]);
        world.next(2);
        assert_eq!(world.sent(), ["1/1"]);
        world.ack(1, AckKind::Terminate(b""));
        assert_eq!(world.sent(), ["2/1"]);

        world.give_back(1);
        if has_new_leader {
            world.lead();
        }

        world.next(9);
        assert_eq!(world.sent(), [""; 0]);
        world.ack(2, AckKind::Nak(Nanos::ZERO));
        assert_eq!(world.sent(), ["2/2"]);
        world.ack(2, AckKind::Ack);
        assert_eq!(world.sent(), ["1/1"]);
        world.ack(1, AckKind::Ack);
        assert_eq!(world.sent(), ["3/1"]);
    }
}

#[test]
fn a_returned_message_precedes_the_waiting_ones_of_its_key() {
    let mut world = World::with_options(explicit(), &[("levee.key", "token:2")]);
    world.publish("c1.9", "");
    world.next(4);
    assert_eq!(world.sent(), ["1/1", "2/1", "3/1", "7/1"]);
    world.ack(1, AckKind::Terminate(b""));

    world.give_back(1);

    world.next(9);
    assert_eq!(world.sent(), ["1/1"]);
    world.ack(1, AckKind::Ack);
    assert_eq!(world.sent(), ["4/1"]);
}
