//! A standby below feature level 8 gets the state before a sweep or the state after it, except in zero-loss mode.

use levee_protocol::api::{PurgeRequest, RetentionPolicy};
use levee_protocol::feed::StandbyPosition;
use levee_protocol::mirror::{FetchRequest, Reader};

use super::*;

#[test]
fn a_promotion_never_finds_a_part_of_a_sweep() {
    let name = ConsumerName::parse("c").unwrap();
    let removals = [
        StreamCommand::Purge { now: NOW, request: PurgeRequest { seq: 20, ..PurgeRequest::default() } },
        StreamCommand::DeleteConsumer { now: NOW, name, incarnation: None },
    ];
    for removal in removals {
        let (mut origin, mut standby) = (origin(0), Bench::default());
        standby.apply(&StreamCommand::RaiseLevel { level: FeatureLevel(7) });
        configure(&mut standby, standby_config(&config(), "east", 1), NOW.plus(Nanos(1)));
        configure(&mut origin, StreamConfig { retention: RetentionPolicy::Interest, ..config() }, NOW);
        create_consumer(&mut origin, "c");
        (1..=30).for_each(|id| drop(publish(&mut origin, id)));
        let mut sender = follow(&origin, &mut standby);
        let (before, mut now) = (standby.machine.all_rows(), NOW);
        origin.machine.set_sweep_step(1);

        origin.apply(&removal);
        publish(&mut origin, 31);
        assert!(origin.machine.is_sweeping());
        while origin.machine.is_sweeping() {
            now = now.plus(Nanos::from_secs(1));
            let heartbeat = sender.poll(&origin.machine, &origin.view, now).unwrap();
            assert!(
                matches!(heartbeat, Next::Send(update) if update.changes.is_none() && update.cut.is_none())
            );
            drain(&mut sender, &origin, &mut standby, &Bench::default(), now);
            follow(&origin, &mut standby);
            assert_eq!(standby.machine.all_rows(), before);
            origin.apply(&StreamCommand::Tick { now: NOW });
        }

        drain(&mut sender, &origin, &mut standby, &Bench::default(), now);
        assert_eq!(live(&standby), live(&origin));
    }
}

#[test]
fn a_sweep_delays_no_message_in_zero_loss_mode() {
    let (mut origin, mut standby) = (origin(30), empty_standby());
    let west = RemoteStream { site: "west".into(), stream: "S".into() };
    site(&mut origin, SiteCommand::AddStandby(west));
    let metadata = [("levee.sync_site".to_owned(), "west".to_owned())].into();
    configure(&mut origin, StreamConfig { metadata, ..config() }, NOW);
    origin.machine.set_sweep_step(1);
    origin.apply(&StreamCommand::Purge {
        now: NOW,
        request: PurgeRequest { seq: 20, ..PurgeRequest::default() },
    });
    publish(&mut origin, 31);

    let reader = Some(Reader { site: "west".into(), stream: "S".into(), ..Reader::default() });
    let request = FetchRequest { reader, ..FetchRequest::default() };
    let position = standby::position(&standby.machine, Runs::default());
    let position = Some(StandbyPosition { takes_sweeps: false, ..position });
    let subscribe = Subscribe { request, window_bytes: u64::MAX, standby: position, ..Subscribe::default() };
    let mut sender = FeedSender::new(&origin.machine, subscribe).unwrap();
    drain(&mut sender, &origin, &mut standby, &Bench::default(), NOW);

    assert!(origin.machine.is_sweeping());
    assert_eq!(standby.machine.last_seq(), Seq(31));
}
