//! The ledger by itself: what a follower reports, and what retention learns from it.

use levee_protocol::api::{DeliverPolicy, RetentionPolicy};
use levee_protocol::command::progress::Settlement;

use super::*;
use crate::consumer::progress_batch::ProgressBatch;
use crate::consumer::settle::{Position, Sent};

fn ledger(config: ConsumerConfig) -> Ledger {
    let mut world = World::with_six_messages();
    world.consumer(config);
    world.machine.consumer(&world.name).unwrap().clone()
}

/// Has selected the messages 4 to 6.
fn last_per_subject() -> Ledger {
    ledger(ConsumerConfig {
        deliver_policy: DeliverPolicy::LastPerSubject,
        filter_subject: ">".into(),
        ..explicit()
    })
}

/// The delivered and the spanned runs that a report has settled.
type Runs = [Vec<(u64, u64)>; 2];
const NOTHING: Runs = [Vec::new(), Vec::new()];

fn report(ledger: &mut Ledger, fill: impl FnOnce(&mut ProgressBatch)) -> Runs {
    let mut batch = ProgressBatch::default();
    fill(&mut batch);
    let progress = batch.take(ledger.name(), ledger.incarnation()).unwrap();
    let settled = ledger.apply_progress(&progress, START, Seq(1), RetentionPolicy::Interest);
    [settled.delivered, settled.spanned]
        .map(|runs| runs.iter().map(|run| (run.first.0, run.last.0)).collect())
}

fn deliver(ledger: &mut Ledger, seqs: &[u64], attempt: u32) -> Runs {
    let next = ledger.ack_state.delivered.consumer + 1;
    report(ledger, |batch| {
        for (consumer_seq, seq) in (next..).zip(seqs) {
            batch.delivered(Sent { seq: Seq(*seq), consumer_seq, attempt, at: START });
        }
    })
}

fn settle(ledger: &mut Ledger, seq: u64, how: Settlement) -> Runs {
    report(ledger, |batch| batch.settled(Seq(seq), how))
}

fn needed(ledger: &Ledger) -> Vec<u64> {
    (1..=7).filter(|seq| ledger.needs(Seq(*seq), b"c1.0")).collect()
}

#[test]
fn a_follower_reports_the_consumer_and_its_pause() {
    let (mut ledger, now, until) = (ledger(explicit()), START.plus(Nanos(1)), START.plus(Nanos(5)));
    ledger.pause(until, START);

    let info = ledger.info("S", now);

    assert_eq!((&*info.stream_name, &*info.name, info.config.as_ref()), ("S", "C", Some(ledger.config())));
    assert_eq!((info.created, ledger.created(), info.ts), (START, START, now));
    assert_eq!((info.paused, info.pause_remaining), (true, Nanos(4)));
    assert_eq!(ledger.paused_until(until), None);
    ledger.pause(now, now);
    assert_eq!(ledger.config().pause_until, None);
}

#[test]
fn without_acks_a_message_is_settled_once_when_it_is_delivered_or_passed() {
    let mut ledger = ledger(no_acks());

    assert_eq!(deliver(&mut ledger, &[1, 2, 4], 1), [vec![], vec![(1, 2), (4, 4)]]);
    assert_eq!(deliver(&mut ledger, &[4], 1), NOTHING);
    assert_eq!(report(&mut ledger, |batch| batch.through(Seq(6))), [vec![], vec![(5, 6)]]);
    assert_eq!(report(&mut ledger, |batch| batch.through(Seq(6))), NOTHING);
}

#[test]
fn only_the_ack_of_a_delivered_message_counts_regardless_of_the_filters() {
    let mut ledger = ledger(explicit());
    deliver(&mut ledger, &[2], 1);

    assert_eq!(settle(&mut ledger, 1, Settlement::Acked), [vec![], vec![(1, 1)]]);
    assert_eq!(settle(&mut ledger, 2, Settlement::Acked), [vec![(2, 2)], vec![]]);
    assert_eq!(settle(&mut ledger, 3, Settlement::Acked), [vec![], vec![(3, 3)]]);
}

#[test]
fn a_message_that_is_exhausted_at_once_is_neither_settled_nor_redelivered() {
    let mut ledger = ledger(explicit());
    deliver(&mut ledger, &[2, 3], 1);

    settle(&mut ledger, 2, Settlement::Exhausted);

    assert_eq!((ledger.ack_state.settled_at, ledger.ack_state.num_redelivered()), (None, 0));
    assert_eq!(ledger.first_needed(), Seq(2));
    settle(&mut ledger, 2, Settlement::Acked);
    assert_eq!((ledger.ack_state.settled_at, ledger.first_needed()), (Some(START), Seq(3)));
}

#[test]
fn a_late_delivery_or_deferral_does_not_reopen_a_settled_message() {
    let mut ledger = ledger(explicit());
    deliver(&mut ledger, &[1], 1);
    settle(&mut ledger, 1, Settlement::Acked);
    settle(&mut ledger, 2, Settlement::Acked);

    deliver(&mut ledger, &[1], 2);
    report(&mut ledger, |batch| (1..=2).for_each(|seq| batch.deferred(Seq(seq))));

    assert_eq!(needed(&ledger), [3, 4, 5, 6, 7]);
}

#[test]
fn a_cumulative_ack_puts_the_floor_at_the_first_delivery_and_ends_the_redeliveries() {
    let mut ledger = ledger(ConsumerConfig { ack_policy: AckPolicy::All, ..explicit() });
    deliver(&mut ledger, &[1, 1], 1);
    deliver(&mut ledger, &[2, 2], 2);
    assert_eq!(ledger.ack_state.num_redelivered(), 1);

    assert_eq!(settle(&mut ledger, 2, Settlement::AckedAll), [vec![(1, 2)], vec![]]);
    assert_eq!(settle(&mut ledger, 2, Settlement::AckedAll), NOTHING);

    assert_eq!(ledger.ack_state.floor(), Position { consumer: 3, stream: Seq(2) });
    assert_eq!(ledger.ack_state.num_redelivered(), 0);
}

#[test]
fn a_selection_needs_its_unacked_messages_and_all_later_ones() {
    let mut ledger = last_per_subject();
    ledger.ack_state.selection.as_mut().unwrap().seqs.remove(Seq(5));

    settle(&mut ledger, 6, Settlement::Acked);

    assert_eq!(needed(&ledger), [4, 7]);
}

#[test]
fn a_reset_keeps_the_selected_messages_from_its_start_on() {
    let mut ledger = last_per_subject();
    deliver(&mut ledger, &[4, 5], 1);

    ledger.reset(Seq(5), 99, START);
    assert_eq!(ledger.ack_state.selection.as_ref().unwrap().seqs, [Seq(5), Seq(6)].into());

    ledger.reset(Seq(7), 100, START);
    assert_eq!(ledger.ack_state.selection, None);
}

#[test]
fn only_a_consumer_without_filters_selection_and_early_acks_needs_all_later_messages() {
    let filtered = ledger(ConsumerConfig { filter_subject: "c1.0".into(), ..explicit() });
    let mut plain = ledger(explicit());
    assert_eq!(plain.needs_all_from(), Some(Seq(1)));

    settle(&mut plain, 3, Settlement::Acked);

    assert_eq!([filtered, last_per_subject(), plain].map(|ledger| ledger.needs_all_from()), [None; 3]);
}

#[test]
fn a_new_history_skips_more_consumer_sequences_than_a_reader_can_have_seen() {
    let mut ledger = ledger(explicit());

    ledger.skip_consumer_seqs(99);

    assert_eq!((ledger.ack_state.delivered.consumer, ledger.incarnation()), (1 << 32, 99));
}

#[test]
#[cfg(debug_assertions)]
#[should_panic(expected = "lower the ack floor")]
fn a_floor_that_falls_is_noticed() {
    let earlier = Position { consumer: 1, stream: Seq(1) };

    ledger(explicit()).ack_state.debug_assert_follows(Position::default(), earlier);
}
