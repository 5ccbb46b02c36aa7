//! Each test plants violations in a correct history.

use levee_tests::sites::Side;

use super::*;
use crate::history::{Cause, Conflict, Delivery, Durable, Moment, Read, Removal, Rollback};

const ORDERS: Name = Name { account: "A", stream: "ORDERS" };
const COPIES: Name = Name { account: "A", stream: "COPIES" };

/// The writes `m1` to `m4`, each sent at ten times its number, acknowledged, delivered and copied.
struct Case {
    checker: Checker,
    rules: [Rule; 2],
    history: History,
    orders: Snapshot,
    copies: Snapshot,
}

fn at(seconds: u64) -> Moment {
    Moment { site: Side::East, at: Duration::from_secs(seconds) }
}

fn stored(seq: u64, subject: &str, id: &str) -> Stored {
    Stored { seq, subject: subject.into(), id: id.into(), payload: "body".into() }
}

impl Case {
    fn new() -> Self {
        let feeds = vec![Feed { by: Mechanism::Trigger, from: ORDERS, subject: "copy" }];
        let rules = [
            Rule { is_consumed: true, consumers: vec!["worker"], ..Rule::new(ORDERS, Retention::Limits) },
            Rule { feeds, ..Rule::new(COPIES, Retention::Limits) },
        ];
        let copies = Snapshot { last_seq: 4, ..Snapshot::default() };
        let orders = Snapshot { consumers: [("worker".to_owned(), 0)].into(), ..copies.clone() };
        let mut case =
            Self { checker: Checker::default(), rules, history: History::default(), orders, copies };
        for seq in 1..=4 {
            let (id, sent) = (format!("m{seq}"), Write::new(ORDERS, "order", "body".into(), at(10 * seq)));
            case.orders.messages.push(stored(seq, "order", &id));
            case.copies.messages.push(stored(seq, "copy", &id));
            case.deliver(seq, 10 * seq + 2);
            case.history.confirmed.insert(id.clone(), at(10 * seq + 3));
            case.history.writes.insert(id, Write { acks: vec![at(10 * seq + 1)], seq: Some(seq), ..sent });
        }
        case
    }

    fn deliver(&mut self, seq: u64, time: u64) {
        let (id, payload) = (format!("m{seq}"), "body".into());
        self.history.deliveries.push(Delivery {
            stream: ORDERS,
            id,
            seq: Some(seq),
            payload,
            received: at(time),
        });
    }

    fn write(&mut self, id: &str) -> &mut Write {
        self.history.writes.get_mut(id).expect("one of the four writes")
    }

    /// Puts `m4` at risk.
    fn roll_back(&mut self, cause: Cause) -> &mut Self {
        self.history.rollbacks.push(Rollback { cause, site: Side::East, from: at(35).at, until: at(60).at });
        self
    }

    fn lose(&mut self, seq: u64) {
        self.orders.messages.retain(|one| one.seq != seq);
    }

    fn retain(&mut self, retention: Retention) -> &mut Self {
        self.rules[0].retention = retention;
        self
    }

    fn next_round(&mut self) -> &mut Self {
        self.checker.advance(self.contents(), at(50).at);
        self
    }

    fn contents(&self) -> Contents {
        [(ORDERS, self.orders.clone()), (COPIES, self.copies.clone())].into()
    }
}

fn findings<T>(plant: impl FnOnce(&mut Case) -> T) -> Findings {
    let mut case = Case::new();
    plant(&mut case);
    case.checker.check(&case.rules, &case.history, &case.contents())
}

#[track_caller]
fn finds<T>(expected: &str, plant: impl FnOnce(&mut Case) -> T) {
    let found = findings(plant).to_string();
    assert!(found.contains(expected), "{found}");
}

#[track_caller]
fn passes<T>(change: impl FnOnce(&mut Case) -> T) {
    let found = findings(change);
    assert!(found.is_empty(), "{found}");
}

#[test]
fn lost_repeated_changed_and_foreign_messages_are_found() {
    passes(|_| ());
    finds("m2 is lost", |case| case.lose(2));
    finds("m2 has vanished", |case| case.next_round().lose(2));
    finds("m2 is stored twice", |case| case.orders.messages.push(stored(5, "order", "m2")));
    finds("no client wrote", |case| case.orders.messages.push(stored(5, "order", "other")));
    finds("m1 has a wrong payload", |case| case.orders.messages[0].payload.clear());
    finds("m4 has moved", |case| case.orders.messages[3].seq = 5);
    finds("m2 is out of order", |case| case.write("m1").sent = at(25));
    finds("m2 has appeared", |case| case.next_round().copies.messages[0].id = "m2".into());
    finds("the counter is", |case| case.rules[0].retention = Retention::Counter);
    finds("m3 is stored without m4", |case| {
        case.write("m3").batch = vec!["m3".into(), "m4".into()];
        case.roll_back(Cause::Recovery).lose(4);
    });
}

#[test]
fn a_rule_explains_only_the_removals_that_it_causes() {
    let limit = |case: &mut Case, max, lost| {
        case.rules[0].max_msgs = Some(max);
        case.lose(lost);
    };
    passes(|case| limit(case, 3, 1));
    finds("m1 is lost", |case| limit(case, 4, 1));
    finds("m2 is lost", |case| limit(case, 2, 2));
    passes(|case| case.retain(Retention::PerSubject(3)).lose(1));
    finds("m2 is lost", |case| case.retain(Retention::PerSubject(3)).lose(2));
    finds("m3 is lost", |case| {
        case.retain(Retention::PerSubject(1)).roll_back(Cause::Promotion).orders.messages.clear()
    });
    finds("m1 is lost", |case| case.retain(Retention::Objects).lose(1));
    finds("m2 is still queued", |case| case.retain(Retention::Queue).lose(1));
    finds("m2 has not ended", |case| case.retain(Retention::Schedules).lose(1));
    finds("after its removal", |case| case.write("m1").removal = Some(Removal::Confirmed(at(45))));
}

#[test]
fn missing_repeated_and_unexpected_copies_are_found() {
    finds("m4 has no copy", |case| case.copies.messages.pop());
    finds("m1 was copied twice", |case| case.copies.messages.push(stored(5, "copy", "m1")));
    finds("m1 does not belong", |case| case.rules[1].feeds[0].by = Mechanism::DeadLetter);
    passes(|case| case.roll_back(Cause::Promotion).copies.messages.remove(2));
    for cause in [Cause::ZeroLossPromotion, Cause::Restore] {
        finds("m3 has no copy", |case| case.roll_back(cause).copies.messages.remove(2));
    }
    finds("m4 has no copy", |case| {
        case.rules[1].feeds[0].by = Mechanism::Source;
        case.roll_back(Cause::Promotion).copies.messages.pop()
    });
}

#[test]
fn consumers_that_vanish_skip_or_repeat_are_found() {
    finds("worker is gone", |case| case.orders.consumers.clear());
    finds("has not settled", |case| case.orders.consumers.insert("worker".into(), 1));
    finds("m4 was not delivered", |case| case.roll_back(Cause::Recovery).history.deliveries.pop());
    finds("under the sequence", |case| case.history.deliveries[0].seq = Some(9));
    finds("got a used sequence", |case| case.write("m2").seq = Some(1));
    finds("after its ack was confirmed", |case| case.deliver(4, 70));
    passes(|case| case.roll_back(Cause::ZeroLossPromotion).deliver(4, 70));
    finds("after its ack was confirmed", |case| case.next_round().roll_back(Cause::Promotion).deliver(1, 70));
    let repeat_after_pause = |case: &mut Case, resumed| {
        case.history.stale_leaders.push(at(resumed));
        case.deliver(4, 70);
    };
    passes(|case| repeat_after_pause(case, 69));
    finds("after its ack was confirmed", |case| repeat_after_pause(case, 60));
    let create = |case: &mut Case, cause| {
        let durable = Durable { stream: ORDERS, created: at(39), followed: at(41) };
        case.roll_back(cause).history.durables.insert("late".into(), durable);
    };
    passes(|case| create(case, Cause::Promotion));
    finds("late is gone", |case| create(case, Cause::ZeroLossPromotion));
}

#[test]
fn a_key_that_goes_back_is_found() {
    let read = Read { stream: ORDERS, written: "m4".into(), found: Some("m3".into()), received: at(45) };
    let conflict = || Conflict { stream: ORDERS, what: "refused".into(), earlier: at(41), later: at(70) };

    finds("a get", |case| case.history.reads.push(read));
    finds("refused", |case| case.history.conflicts.push(conflict()));
    passes(|case| case.roll_back(Cause::Restore).history.conflicts.push(conflict()));
}

#[test]
fn an_operation_may_lose_only_what_the_manual_allows() {
    for cause in [Cause::Recovery, Cause::Restore] {
        passes(|case| case.roll_back(cause).lose(4));
        finds("m3 is lost", |case| case.roll_back(cause).lose(3));
    }
    for cause in [Cause::ZeroLossPromotion, Cause::PowerCut] {
        finds("m4 is lost", |case| case.roll_back(cause).lose(4));
    }
    finds("m4 is not among the diverged", |case| case.roll_back(Cause::Promotion).lose(4));
    passes(|case| {
        case.history.diverged.insert((ORDERS, "m4".into()));
        case.roll_back(Cause::Promotion).lose(4);
    });
    finds("m4 is lost", |case| {
        case.write("m4").acks[0].site = Side::West;
        case.roll_back(Cause::Promotion).lose(4);
    });
}

#[test]
fn a_replica_that_differs_is_found() {
    let mut case = Case::new();
    case.next_round();
    assert!(case.checker.compare(&case.contents()).is_empty());

    case.lose(4);

    assert!(!case.checker.compare(&case.contents()).is_empty());
}
