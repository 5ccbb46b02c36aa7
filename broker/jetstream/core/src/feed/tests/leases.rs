//! An origin resumes from a snapshot of its memory, and so reuses sequences within a term.

use levee_protocol::api::StreamSource;
use levee_protocol::command::OriginClaim;
use levee_protocol::feed::{MessageStamp, StandbyPosition};
use levee_protocol::record::{Block, RecordRef};

use super::*;
use crate::mirror::copier::{ABSENT, mirroring};

const STANDBY: RemoteStream = RemoteStream { site: String::new(), stream: String::new() };

/// Stores a message at each of these milliseconds, all in one Raft term.
fn write(origin: &mut Bench, times: impl Iterator<Item = i64>) {
    for millis in times {
        let mut block = BlockBuilder::default();
        block.push(b"s", b"", b"x");
        store(origin, &block.finish(NOW.plus(Nanos(millis * 1_000_000))));
    }
}

fn store(origin: &mut Bench, block: &Block) {
    let (command, index) = (StreamCommand::Publish(block.clone()), origin.machine.last_seq().0);
    let outcome = origin.machine.apply_in_term((index, 1), &command, &origin.view).unwrap();
    origin.view.change(Some(block), &outcome.changes);
    origin.checkpoint();
}

fn each_second(from: i64, count: i64) -> impl Iterator<Item = i64> {
    (0..count).map(move |second| from + second * 1000)
}

fn register(origin: &mut Bench) {
    site(origin, SiteCommand::AddStandby(STANDBY));
}

/// Whether the origin stops the standby, after it has removed all its messages and restarted.
fn is_stopped(origin: &mut Bench, copy: &Bench) -> bool {
    let last = origin.machine.last_seq().0;
    delete(origin, 1..=last);
    origin.checkpoint();
    let (restarted, newest) = (origin.loaded(), standby::newest(&copy.machine, &copy.view));
    let position = StandbyPosition { newest, ..standby::position(&copy.machine, Runs::default()) };
    standby::is_rolled_back(&restarted, &origin.view, &position)
        || standby::doubt(&restarted, &origin.view, (&position, standby::last_term(&copy.machine)), &STANDBY)
            .is_some()
}

#[test]
fn only_the_resumed_origin_stops_the_standby_whatever_its_clock_does() {
    // The snapshot is from before the standby, from within its lease, or from after that has expired.
    for (is_protected, shared) in [(false, 2), (true, 2), (true, 300)] {
        for (lost, resumed_at) in [(1, 400_000), (1, 900_000), (300, 400_000), (300, 900_000)] {
            let [mut former, mut resumed] = [(); 2].map(|()| {
                let mut origin = if is_protected { origin(0) } else { stream(config(), NOW) };
                write(&mut origin, each_second(0, shared));
                origin
            });
            let mut copy = empty_standby();
            write(&mut former, each_second(400_001, lost));
            register(&mut former);
            follow(&former, &mut copy);

            write(&mut former, each_second(900_000, 400));
            write(&mut resumed, each_second(resumed_at, 400));

            let stopped = [&mut former, &mut resumed].map(|origin| is_stopped(origin, &copy));
            assert_eq!(stopped, [false, true], "{:?}", (is_protected, shared, lost, resumed_at));
        }
    }
}

#[test]
fn a_sequence_that_is_reused_a_millisecond_later_stops_the_standby() {
    let ([mut former, mut resumed], mut copy) = ([origin(0), origin(0)], empty_standby());
    write(&mut former, [0, 10].into_iter());
    follow(&former, &mut copy);

    write(&mut former, [20].into_iter());
    write(&mut resumed, [0, 11, 20].into_iter());

    assert_eq!([&mut former, &mut resumed].map(|origin| is_stopped(origin, &copy)), [false, true]);
}

#[test]
fn a_feed_waits_at_the_end_of_its_lease_and_ends_without_a_renewal() {
    let (mut origin, mut copy) = (origin(0), empty_standby());
    let mut sender = follow(&origin, &mut copy);
    let mut sent = |origin: &Bench| drain(&mut sender, origin, &mut copy, &Bench::default(), NOW);
    for millis in 0..300 {
        assert_eq!(origin.machine.is_lease_due(&STANDBY), millis >= 128);
        write(&mut origin, [millis].into_iter());
    }
    assert_eq!(sent(&origin), 256);

    register(&mut origin);
    assert_eq!(sent(&origin), 44);

    write(&mut origin, 300..600);
    assert_eq!(sent(&origin), 256);
    let ended = sender.poll(&origin.machine, &origin.view, NOW.plus(Nanos::from_secs(10)));
    assert_eq!(ended.unwrap_err(), ApiError::not_available());
    assert!(!is_stopped(&mut origin, &copy));
}

#[test]
fn a_standby_catches_up_with_an_origin_that_cannot_store_a_renewal() {
    let (mut origin, mut copy) = (origin(0), empty_standby());
    write(&mut origin, each_second(0, 300));

    follow(&origin, &mut copy);

    assert_eq!(live(&copy), live(&origin));
}

#[test]
fn neither_writes_out_of_order_nor_a_late_deregistration_stop_a_standby() {
    let times = [100, 200, 50, 400, 300, 1000];
    for copied in 1..=times.len() {
        let (mut origin, mut copy) = (origin(0), empty_standby());
        write(&mut origin, times.into_iter().take(copied));
        follow(&origin, &mut copy);

        site(&mut origin, SiteCommand::RemoveStandby(STANDBY));
        write(&mut origin, times.into_iter().skip(copied));

        assert!(!is_stopped(&mut origin, &copy), "after {copied} messages");
    }
}

#[test]
fn a_lease_begins_with_feature_level_5() {
    let mut origin = Bench::default();
    origin.apply(&StreamCommand::RaiseLevel { level: FeatureLevel::V4 });
    configure(&mut origin, config(), NOW);
    register(&mut origin);
    write(&mut origin, each_second(0, 300));
    assert_eq!((origin.machine.lease_end(&STANDBY), origin.machine.is_lease_due(&STANDBY)), (None, false));

    origin.apply(&StreamCommand::RaiseLevel { level: FeatureLevel::V5 });
    write(&mut origin, each_second(300_000, 300));

    assert_eq!(origin.loaded().lease_end(&STANDBY), Some(556));
}

#[test]
fn the_lease_of_a_mirrors_standby_has_the_times_of_the_copied_messages() {
    let source = StreamSource { name: "O".into(), ..StreamSource::default() };
    let mut mirror = stream(StreamConfig { mirror: Some(source), subjects: Vec::new(), ..config() }, NOW);
    register(&mut mirror);
    let mut block = mirroring(&OriginClaim::default(), 0);
    for at in [20, 30] {
        block.push_timed(
            RecordFlags::COPIED,
            &RecordRef { subject: b"s", timestamp: Timestamp(at), ..ABSENT },
        );
    }

    store(&mut mirror, &block.finish(NOW));

    let stamps = [(1, 19), (1, 20), (2, 30), (2, 31)].map(|(seq, at)| MessageStamp { seq, at });
    assert_eq!(stamps.map(|stamp| mirror.loaded().never_sent(&STANDBY, stamp)), [true, false, false, true]);
}

#[test]
fn a_standby_without_a_message_since_the_last_contact_contradicts_its_lease() {
    let mut origin = origin(0);
    write(&mut origin, each_second(0, 2));
    register(&mut origin);
    write(&mut origin, each_second(2000, 2));
    delete(&mut origin, 3..=3);

    // A former mirror may lack the earlier ones.
    let contradicts = [2, 3, 4]
        .map(|last| standby::contradicts_lease(&origin.machine, &origin.view, (None, last), &STANDBY));

    assert_eq!(contradicts, [false, false, true]);
}

#[test]
fn a_former_origin_trusts_a_successor_whose_last_message_has_one_of_its_own_times() {
    let mut origin = origin(0);
    write(&mut origin, each_second(0, 1));
    register(&mut origin);
    write(&mut origin, each_second(1000, 3));
    let at = |millis: i64| Some(NOW.0 + millis * 1_000_000);

    for (last_seq, latest, expected) in [
        (1, None, false),
        (3, at(2000), false),
        (3, at(3000), false),
        (3, at(1000), true),
        (3, at(2500), true),
        (3, None, true),
    ] {
        assert_eq!(
            origin.machine.may_have_unsent(&STANDBY, last_seq, latest),
            expected,
            "{last_seq}, {latest:?}"
        );
    }
}

#[test]
fn a_renewal_concerns_only_one_standby_of_a_site() {
    let [first, second] =
        ["S", "T"].map(|stream| RemoteStream { site: "west".into(), stream: stream.into() });
    let (mut origin, lost) = (stream(config(), NOW), MessageStamp { seq: 1, at: NOW.0 + 1 });
    site(&mut origin, SiteCommand::AddStandby(first.clone()));
    write(&mut origin, each_second(0, 1));

    site(&mut origin, SiteCommand::AddStandby(second));

    assert!(origin.machine.never_sent(&first, lost));
    assert!(!origin.machine.never_sent(&first, MessageStamp { at: NOW.0, ..lost }));
}

#[test]
fn a_new_standby_ends_the_leases_of_those_that_have_left_its_site() {
    let standbys = [("north", "S"), ("west", "S"), ("west", "T")]
        .map(|(site, stream)| RemoteStream { site: site.into(), stream: stream.into() });
    let mut origin = stream(config(), NOW);

    for standby in &standbys {
        site(&mut origin, SiteCommand::AddStandby(standby.clone()));
        site(&mut origin, SiteCommand::RemoveStandby(standby.clone()));
    }

    assert_eq!(standbys.map(|standby| origin.machine.is_lease_due(&standby)), [false, true, false]);
}

#[test]
fn an_origin_that_resumes_from_before_a_switchover_does_not_trust_its_successor() {
    let ([mut former, mut resumed], mut copy) = ([origin(0), origin(0)], empty_standby());
    write(&mut former, each_second(500, 3));
    write(&mut resumed, each_second(0, 3));
    let identity = former.machine.lineage().identity;
    site(&mut former, SiteCommand::Fence(Fence { site: STANDBY.site, identity, epoch: 1, planned: true }));
    follow(&former, &mut copy);
    promote(&mut copy);
    assert!(copy.machine.lineage().promotions[0].is_lossless);
    delete(&mut copy, 1..=3);

    let latest = rejoin::Witnesses::around(&copy.machine, &copy.view, 3).latest;

    let doubts = [former, resumed].map(|origin| origin.machine.may_have_unsent(&STANDBY, 3, latest));
    assert_eq!(doubts, [false, true]);
}
