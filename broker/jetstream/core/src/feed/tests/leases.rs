//! An origin resumes from a snapshot of its memory, and so reuses sequences within a term.

use levee_protocol::api::StreamSource;
use levee_protocol::command::OriginClaim;
use levee_protocol::command::site::Registration;
use levee_protocol::feed::{MessageStamp, Progress, StandbyPosition};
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
    origin.apply(&StreamCommand::Publish(block.clone()));
    origin.checkpoint();
}

fn each_second(from: i64, count: i64) -> impl Iterator<Item = i64> {
    (0..count).map(move |second| from + second * 1000)
}

fn commit(origin: &mut Bench, registration: &Registration) {
    origin.apply(&StreamCommand::RenewLease { now: NOW, registration: registration.clone() });
    origin.checkpoint();
}

/// Records a contact after all writes so far.
fn register(origin: &mut Bench, standby: &RemoteStream) {
    let contact_seq = origin.machine.last_seq().0;
    commit(origin, &Registration { standby: standby.clone(), contact_seq });
}

fn protected() -> Bench {
    let mut origin = stream(config(), NOW);
    register(&mut origin, &STANDBY);
    origin
}

/// The standby reports that it has taken every update. Returns the renewal that is due then.
fn report(sender: &mut FeedSender, origin: &Bench, copy: &Bench) -> Option<Registration> {
    let (all, stored_seq) = (u64::MAX, copy.machine.last_seq().0);
    sender.on_progress(&Progress {
        consumed_bytes: all,
        window_bytes: all,
        stored_seq,
        ..Progress::default()
    });
    sender.renewal(&origin.machine)
}

fn sent(sender: &mut FeedSender, origin: &Bench, copy: &mut Bench) -> usize {
    drain(sender, origin, copy, &Bench::default(), NOW)
}

/// A protected mirror that has copied one block with these times. `None` is a removed message.
fn mirror_of(times: impl Iterator<Item = Option<i64>>) -> Bench {
    let source = StreamSource { name: "O".into(), ..StreamSource::default() };
    let mut mirror = stream(StreamConfig { mirror: Some(source), subjects: Vec::new(), ..config() }, NOW);
    register(&mut mirror, &STANDBY);
    let mut block = mirroring(&OriginClaim::default(), 0);
    for time in times {
        let record =
            time.map_or(ABSENT, |at| RecordRef { subject: b"s", timestamp: Timestamp(at), ..ABSENT });
        block.push_timed(RecordFlags::COPIED, &record);
    }
    store(&mut mirror, &block.finish(NOW));
    mirror
}

/// Whether the origin stops the standby, after it has removed all its messages and restarted.
fn is_stopped(origin: &mut Bench, copy: &Bench) -> bool {
    let last = origin.machine.last_seq().0;
    delete(origin, 1..=last);
    origin.checkpoint();
    let (restarted, newest) = (origin.loaded(), standby::newest(&copy.machine, &copy.view));
    let position = StandbyPosition { newest, ..standby::position(&copy.machine, Runs::default()) };
    standby::is_rolled_back(&restarted, &origin.view, &position)
        || standby::doubt(&restarted, &origin.view, &position, standby::last_term(&copy.machine), &STANDBY)
            .is_some()
}

#[test]
fn only_the_resumed_origin_stops_the_standby_whatever_its_clock_does() {
    // The snapshot is from before the standby, from within its lease, or from after that is full.
    for (is_protected, shared) in [(false, 2), (true, 2), (true, 1100)] {
        for (lost, resumed_at) in [(1, 2_000_000), (1, 4_000_000), (1100, 2_000_000), (1100, 4_000_000)] {
            let [mut former, mut resumed] = [(); 2].map(|()| {
                let mut origin = if is_protected { protected() } else { stream(config(), NOW) };
                write(&mut origin, each_second(0, shared));
                origin
            });
            let mut copy = empty_standby();
            write(&mut former, each_second(2_000_001, lost));
            register(&mut former, &STANDBY);
            follow(&former, &mut copy);

            write(&mut former, each_second(4_000_000, 1200));
            write(&mut resumed, each_second(resumed_at, 1200));

            let stopped = [&mut former, &mut resumed].map(|origin| is_stopped(origin, &copy));
            assert_eq!(stopped, [false, true], "{:?}", (is_protected, shared, lost, resumed_at));
        }
    }
}

#[test]
fn a_sequence_that_is_reused_a_millisecond_later_stops_the_standby() {
    let ([mut former, mut resumed], mut copy) = ([protected(), protected()], empty_standby());
    write(&mut former, [0, 10].into_iter());
    follow(&former, &mut copy);

    write(&mut former, [20].into_iter());
    write(&mut resumed, [0, 11, 20].into_iter());

    assert_eq!([&mut former, &mut resumed].map(|origin| is_stopped(origin, &copy)), [false, true]);
}

#[test]
fn a_renewal_from_before_the_snapshot_leaves_the_writes_after_it_in_doubt() {
    // The renewal is a routine one, or follows a probe. The writes that overtake it fit into the lease, or do not.
    for (shared, overtaking) in [(200, 3), (200, 1100), (1100, 3)] {
        let stopped = [false, true].map(|is_resumed| {
            let ([mut former, mut resumed], mut copy) = ([protected(), protected()], empty_standby());
            write(&mut former, each_second(0, shared));
            write(&mut resumed, each_second(0, shared));
            let mut sender = follow(&former, &mut copy);
            let renewal = report(&mut sender, &former, &copy).unwrap();
            commit(&mut former, &renewal);
            write(&mut former, each_second(2_000_001, 2));
            sent(&mut sender, &former, &mut copy);
            assert_eq!(live(&copy), live(&former));

            write(&mut resumed, each_second(2_000_000, overtaking));
            commit(&mut resumed, &renewal);

            is_stopped(if is_resumed { &mut resumed } else { &mut former }, &copy)
        });
        assert_eq!(stopped, [false, true], "{shared}, {overtaking}");
    }
}

#[test]
fn a_new_standby_gets_no_message_before_its_first_report() {
    let (mut origin, mut copy) = (stream(config(), NOW), empty_standby());
    write(&mut origin, 0..3);
    commit(&mut origin, &Registration { standby: STANDBY, contact_seq: 0 });
    let mut sender = follow(&origin, &mut copy);
    assert!(origin.machine.site().never_sent(&STANDBY, MessageStamp { seq: 1, at: NOW.0 }));
    sender.on_progress(&Progress::default());
    assert_eq!(sender.renewal(&origin.machine), None);

    let renewal = report(&mut sender, &origin, &copy).unwrap();
    commit(&mut origin, &renewal);

    assert_eq!(sent(&mut sender, &origin, &mut copy), 3);
}

#[test]
fn a_feed_that_keeps_up_is_renewed_once_in_128_writes() {
    let (mut origin, mut copy, mut renewed) = (protected(), empty_standby(), Vec::new());
    let mut sender = follow(&origin, &mut copy);

    for millis in 0..400 {
        write(&mut origin, [millis].into_iter());
        assert_eq!(sent(&mut sender, &origin, &mut copy), 1);
        if let Some(renewal) = report(&mut sender, &origin, &copy) {
            commit(&mut origin, &renewal);
            renewed.push(renewal.contact_seq);
        }
    }

    assert_eq!(renewed, [128, 256, 384]);
}

#[test]
fn writes_that_outrun_the_lease_are_sent_one_round_trip_later() {
    let (mut origin, mut copy) = (protected(), empty_standby());
    write(&mut origin, 0..1500);
    let mut sender = follow(&origin, &mut copy);
    assert_eq!(copy.machine.last_seq(), Seq(1000));

    for round in 1..4 {
        let probed = origin.machine.last_seq();
        write(&mut origin, round * 1500..(round + 1) * 1500);
        assert_eq!(sent(&mut sender, &origin, &mut copy), 0);
        let renewal = report(&mut sender, &origin, &copy).unwrap();
        commit(&mut origin, &renewal);
        sent(&mut sender, &origin, &mut copy);
        assert!((probed..origin.machine.last_seq()).contains(&copy.machine.last_seq()), "round {round}");
    }

    assert!(!is_stopped(&mut origin, &copy));
}

#[test]
fn a_waiting_feed_reports_its_lag_and_ends_with_the_registration() {
    let (mut origin, mut copy) = (protected(), empty_standby());
    write(&mut origin, 0..1100);
    let (mut sender, later) = (follow(&origin, &mut copy), NOW.plus(Nanos::from_secs(1)));

    let Ok(Next::Send(update)) = sender.poll(&origin.machine, &origin.view, later) else {
        panic!("no heartbeat")
    };
    assert_eq!((update.answer.through, update.answer.pending), (1000, Some(100)));

    site(&mut origin, SiteCommand::RemoveStandby(STANDBY));
    assert_eq!(report(&mut sender, &origin, &copy), None);
    assert!(sender.poll(&origin.machine, &origin.view, later).is_err());
}

#[test]
fn a_standby_catches_up_with_an_origin_that_cannot_store_a_renewal() {
    let (mut origin, mut copy) = (protected(), empty_standby());
    write(&mut origin, 0..1100);
    let mut sender = follow(&origin, &mut copy);
    report(&mut sender, &origin, &copy).unwrap();

    sender.waive_renewal();

    assert_eq!(sent(&mut sender, &origin, &mut copy), 100);
    assert_eq!(report(&mut sender, &origin, &copy).unwrap().contact_seq, 1100);
}

#[test]
fn neither_writes_out_of_order_nor_a_late_deregistration_stop_a_standby() {
    let times = [100, 200, 50, 400, 300, 1000];
    for copied in 1..=times.len() {
        let (mut origin, mut copy) = (protected(), empty_standby());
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
    origin.apply(&StreamCommand::RaiseLevel { level: FeatureLevel(4) });
    configure(&mut origin, config(), NOW);
    register(&mut origin, &STANDBY);
    write(&mut origin, each_second(0, 300));
    assert_eq!(origin.machine.site().lease_end(&STANDBY), None);

    origin.apply(&StreamCommand::RaiseLevel { level: FeatureLevel(5) });
    write(&mut origin, each_second(300_000, 1100));

    assert_eq!(origin.loaded().site().lease_end(&STANDBY), Some(1300));
}

#[test]
fn the_lease_of_a_mirrors_standby_has_the_time_of_each_copied_message() {
    let times = [Some(20), Some(20), None, Some(30), Some(25), None];
    let mirror = mirror_of(times.into_iter()).loaded();

    for (seq, time) in (1..).zip(times).filter(|(_, time)| time.is_some()) {
        for at in 19..=31 {
            assert_eq!(
                mirror.site().never_sent(&STANDBY, MessageStamp { seq, at }),
                Some(at) != time,
                "{seq} at {at}"
            );
        }
    }
}

#[test]
fn a_lease_ends_within_a_block_but_not_among_messages_of_one_time() {
    let mirror = mirror_of((3..3300).map(|number| Some(number / 3)));

    assert_eq!(mirror.loaded().site().lease_end(&STANDBY), Some(3000));
}

#[test]
fn a_standby_without_a_message_since_the_last_contact_contradicts_its_lease() {
    let mut origin = protected();
    write(&mut origin, each_second(0, 2));
    register(&mut origin, &STANDBY);
    write(&mut origin, each_second(2000, 2));
    delete(&mut origin, 3..=3);

    // A former mirror may lack the earlier ones.
    let contradicts =
        [2, 3, 4].map(|last| standby::contradicts_lease(&origin.machine, &origin.view, None, last, &STANDBY));

    assert_eq!(contradicts, [false, false, true]);
}

#[test]
fn a_former_origin_trusts_a_successor_whose_last_message_has_one_of_its_own_times() {
    let mut origin = protected();
    write(&mut origin, each_second(0, 1));
    register(&mut origin, &STANDBY);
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
            origin.machine.site().may_have_unsent(&STANDBY, last_seq, latest),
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
    register(&mut origin, &first);
    write(&mut origin, each_second(0, 1));

    register(&mut origin, &second);

    assert!(origin.machine.site().never_sent(&first, lost));
    assert!(!origin.machine.site().never_sent(&first, MessageStamp { at: NOW.0, ..lost }));
}

#[test]
fn a_new_standby_ends_the_leases_of_those_that_have_left_its_site() {
    let standbys = [("north", "S"), ("west", "S"), ("west", "T")]
        .map(|(site, stream)| RemoteStream { site: site.into(), stream: stream.into() });
    let mut origin = stream(config(), NOW);

    for standby in &standbys {
        register(&mut origin, standby);
        site(&mut origin, SiteCommand::RemoveStandby(standby.clone()));
    }

    assert_eq!(standbys.map(|standby| origin.machine.site().is_lease_due(&standby, 0)), [false, true, false]);
}

#[test]
fn an_origin_that_resumes_from_before_a_switchover_does_not_trust_its_successor() {
    let ([mut former, mut resumed], mut copy) = ([protected(), protected()], empty_standby());
    write(&mut former, each_second(500, 3));
    write(&mut resumed, each_second(0, 3));
    let identity = former.machine.site().lineage().identity;
    site(&mut former, SiteCommand::Fence(Fence { site: STANDBY.site, identity, epoch: 1, planned: true }));
    follow(&former, &mut copy);
    promote(&mut copy);
    assert!(copy.machine.site().lineage().promotions[0].is_lossless);
    delete(&mut copy, 1..=3);

    let latest = rejoin::witnesses_around(&copy.machine, &copy.view, 3).latest;

    let doubts = [former, resumed].map(|origin| origin.machine.site().may_have_unsent(&STANDBY, 3, latest));
    assert_eq!(doubts, [false, true]);
}

#[test]
fn a_late_subscription_of_its_own_origin_does_not_spoil_a_standbys_promotion() {
    let east = RemoteStream { site: "east".into(), stream: config().name };

    let refuses_east = [FeatureLevel(6), FeatureLevel(7)].map(|level| {
        let (mut origin, mut copy) = (protected(), Bench::default());
        copy.apply(&StreamCommand::RaiseLevel { level });
        configure(&mut copy, standby_config(&config(), &east.site, 1), NOW.plus(Nanos(1)));
        write(&mut origin, each_second(0, 2));
        follow(&origin, &mut copy);
        // A server of that site was paused while it still had the standby.
        commit(&mut copy, &Registration { standby: east.clone(), contact_seq: 1 });
        promote(&mut copy);
        delete(&mut copy, 1..=2);

        let newest = standby::newest(&origin.machine, &origin.view);
        standby::contradicts_lease(&copy.machine, &copy.view, newest, 2, &east)
    });

    assert_eq!(refuses_east, [true, false]);
}
