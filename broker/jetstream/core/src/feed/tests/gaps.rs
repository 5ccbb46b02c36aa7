//! The sequences that a promotion skips.

use levee_protocol::feed::gap;

use super::*;

/// A standby of `origin` that is promoted with a gap, so many seconds after the stream's creation.
fn promoted(origin: &Bench, seconds: i64) -> Bench {
    let mut standby = empty_standby();
    follow(origin, &mut standby);
    standby.apply(&StreamCommand::RequestGap { now: NOW.plus(Nanos::from_secs(seconds)) });
    standby.checkpoint();
    standby.machine = standby.loaded();
    promote(&mut standby);
    site(&mut standby, SiteCommand::AddStandby(RemoteStream::default()));
    standby
}

#[test]
fn the_later_of_two_promotions_to_one_epoch_continues_at_the_higher_sequence() {
    let ends = [(5, 1), (3, 2)].map(|(messages, at)| promoted(&origin(messages), at).machine.last_seq().0);

    assert_eq!(ends, [200_500_004_000_000, 200_500_008_000_000]);
}

#[test]
fn a_stream_that_began_beyond_the_usual_gap_gets_one_too() {
    let mut origin = stream(StreamConfig { first_seq: 1 << 50, ..config() }, NOW);
    site(&mut origin, SiteCommand::AddStandby(RemoteStream::default()));
    publish(&mut origin, 1);

    assert_eq!(promoted(&origin, 0).machine.last_seq().0, (1 << 50) + gap::WIDTH_MIN);
}

#[test]
fn a_reader_before_a_leading_gap_stays_in_range_on_a_standby() {
    let (mut first, mut standby) = (promoted(&origin(0), 0), empty_standby());
    publish(&mut first, 1);

    follow(&first, &mut standby);

    assert_eq!(live(&standby), live(&first));
    assert_eq!([first.machine.log_start(), standby.machine.log_start()], [Seq(1); 2]);
}

#[test]
fn gaps_are_neither_counted_nor_sampled() {
    let mut first = promoted(&origin(32), 0);
    (33..=64).for_each(|id| drop(publish(&mut first, id)));
    let Bench { machine, view, .. } = &promoted(&first, 0);

    let ranges = machine.blank_inventory(Vec::new(), 0).ranges;

    assert!(
        ranges.iter().map(|range| machine.range_digest(1, range.last, view).messages).eq((2..=64).step_by(2))
    );
    assert_eq!(ranges.last().unwrap().last, 201_000_000_000_032);
    assert_eq!(gap::used(Some(&machine.site().lineage()), machine.last_seq().0), 64);
    assert_eq!((machine.state().num_deleted, machine.deleted_outside_gaps().next()), (0, None));
}
