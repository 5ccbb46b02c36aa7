//! More removals than one update carries make room for a lower limit, or for new messages.

#![allow(clippy::unwrap_used, reason = "a failed unwrap fails the test")]

use levee_broker_core::feed::{FeedSender, Next, standby};
use levee_protocol::api::site::{refreshed_config, standby_config};
use levee_protocol::api::{PurgeRequest, RetentionPolicy, StreamConfig};
use levee_protocol::command::StreamCommand;
use levee_protocol::command::site::{Fence, RemoteStream, SiteCommand};
use levee_protocol::feature_level::FeatureLevel;
use levee_protocol::feed::{Runs, Subscribe};
use levee_protocol::ids::{ConsumerName, Seq};
use levee_protocol::record::BlockBuilder;
use levee_protocol::time::{Nanos, Timestamp};

use super::clients::plain_config;
use super::site::Site;

const NOW: Timestamp = Timestamp(1_000_000_000_000);
const KEPT: i64 = 9000;

/// An origin whose messages alternate between two subjects, a standby that has them all, and its feed.
fn sites() -> (Site, Site, FeedSender) {
    let mut origin = Site::new("east", plain_config(), FeatureLevel::LATEST, NOW);
    let mut copy = Site::new("west", standby_config(&plain_config(), "east", 1), FeatureLevel::FLOOR, NOW);
    origin.apply_site(SiteCommand::AddStandby(RemoteStream::default()));
    origin.create_consumer(&ConsumerName::parse("c").unwrap(), "s.kept");
    let mut block = BlockBuilder::default();
    for _ in 0..KEPT {
        block.push(b"s.kept", b"", b"");
        block.push(b"s.gone", b"", b"");
    }
    origin.apply(&StreamCommand::Publish(block.finish(NOW)));
    let mut feed = subscribe(&origin, &copy);
    while follow(&mut feed, &origin, &mut copy) {}
    assert_eq!(copy.info().messages, origin.info().messages);
    (origin, copy, feed)
}

fn subscribe(origin: &Site, copy: &Site) -> FeedSender {
    let standby = Some(standby::position(copy.machine(), Runs::default()));
    let request = Subscribe { window_bytes: u64::MAX, standby, ..Subscribe::default() };
    FeedSender::new(origin.machine(), request).unwrap()
}

/// Stores the next update. False if there is none.
fn follow(feed: &mut FeedSender, origin: &Site, copy: &mut Site) -> bool {
    let next = feed.poll(origin.machine(), &origin.stream.view, origin.now).unwrap();
    let Next::Send(mut update) = next else { return false };
    if let Some(changes) = standby::take_changes(copy.machine(), &mut update) {
        copy.apply_site(SiteCommand::Follow(changes));
    }
    let messages = update.answer.messages().unwrap();
    while let Some(block) = standby::next_block(copy.machine(), &update, messages.as_ref(), NOW).unwrap() {
        copy.apply(&StreamCommand::Publish(block));
    }
    // A feed that waits to begin sends only heartbeats.
    let Some(origin_config) = copy.machine().site().origin_config() else { return false };
    copy.configure(refreshed_config(&copy.config(), origin_config, "east"));
    true
}

/// Whether a promotion could evict a message after the origin has dropped a subject and lowered `max_msgs`.
fn may_evict(retention: RetentionPolicy, reconnects: bool) -> bool {
    let (mut origin, mut copy, mut feed) = sites();
    if retention == RetentionPolicy::Limits {
        let request = PurgeRequest { filter: "s.gone".into(), ..PurgeRequest::default() };
        origin.apply(&StreamCommand::Purge { now: NOW, request });
        while origin.machine().is_sweeping() {
            origin.apply(&StreamCommand::Tick { now: NOW });
        }
    }
    origin.configure(StreamConfig { retention, max_msgs: KEPT, ..plain_config() });
    if reconnects {
        feed = subscribe(&origin, &copy);
    }
    evicts_meanwhile(&mut feed, &mut origin, &mut copy)
}

/// Lets the standby catch up. True if a promotion after some update would evict the first message, which the origin keeps.
fn evicts_meanwhile(feed: &mut FeedSender, origin: &mut Site, copy: &mut Site) -> bool {
    let mut evicts = false;
    for _ in 0..4 {
        while follow(feed, origin, copy) {
            copy.restart().unwrap();
            evicts |= !copy.promoted_copy().unwrap().unwrap().machine().stored().contains(Seq(1));
        }
        origin.now = origin.now.plus(Nanos::from_millis(250));
        origin.apply(&StreamCommand::Tick { now: origin.now });
    }
    assert!(origin.machine().stored().contains(Seq(1)));
    assert_eq!(copy.machine().site().origin_config(), origin.machine().config());
    assert_eq!(copy.info().messages, origin.info().messages);
    evicts
}

#[test]
fn a_standby_takes_a_lower_limit_only_after_the_removals_that_made_room_for_it() {
    for retention in [RetentionPolicy::Limits, RetentionPolicy::Interest] {
        for reconnects in [false, true] {
            assert!(!may_evict(retention, reconnects), "{retention:?}, {reconnects}");
        }
    }
}

#[test]
fn a_standby_takes_a_lower_limit_per_subject_only_after_the_deletes_that_made_room_for_it() {
    for limit in [1, 3] {
        let (mut origin, mut copy, mut feed) = sites();
        // Each subject keeps its oldest messages.
        for seq in 2 * limit + 1..=2 * KEPT {
            origin.apply(&StreamCommand::DeleteMessage { now: NOW, seq: Seq(seq.unsigned_abs()) });
        }
        origin.configure(StreamConfig { max_msgs_per_subject: limit, ..plain_config() });

        assert!(!evicts_meanwhile(&mut feed, &mut origin, &mut copy), "{limit}");
    }
}

#[test]
fn a_new_standby_carries_the_sweep_that_makes_room_for_a_limit() {
    for level in [FeatureLevel::FLOOR, FeatureLevel::LATEST] {
        let (mut origin, ..) = sites();
        origin.configure(StreamConfig {
            retention: RetentionPolicy::Interest,
            max_msgs: KEPT,
            ..plain_config()
        });
        assert!(origin.machine().is_sweeping());
        let mut copy = Site::new("west", standby_config(&origin.config(), "east", 1), level, NOW);

        assert!(!evicts_meanwhile(&mut subscribe(&origin, &copy), &mut origin, &mut copy), "{level:?}");
    }
}

#[test]
fn messages_do_not_overtake_the_deletes_that_made_room_for_them() {
    for reconnects in [false, true] {
        let (mut origin, mut copy, mut feed) = sites();
        let half = origin.machine().bytes() / 2;
        origin.configure(StreamConfig { max_bytes: (2 * half).try_into().unwrap(), ..plain_config() });
        while follow(&mut feed, &origin, &mut copy) {}
        for n in 1..=KEPT.unsigned_abs() {
            origin.apply(&StreamCommand::DeleteMessage { now: NOW, seq: Seq(2 * n) });
        }
        let mut block = BlockBuilder::default();
        block.push(b"s.kept", b"", &vec![0; (half - 100).try_into().unwrap()]);
        origin.apply(&StreamCommand::Publish(block.finish(NOW)));
        if reconnects {
            feed = subscribe(&origin, &copy);
        }

        assert!(!evicts_meanwhile(&mut feed, &mut origin, &mut copy), "{reconnects}");
    }
}

#[test]
fn a_switchover_passes_on_a_limit_that_the_origin_still_exceeds() {
    let (mut origin, mut copy, mut feed) = sites();
    origin.configure(StreamConfig { max_msgs_per_subject: KEPT - 1, max_msgs: 10, ..plain_config() });
    let identity = origin.machine().site().lineage().identity;
    origin.apply_site(SiteCommand::Fence(Fence { identity, planned: true, ..Fence::default() }));

    for _ in 0..3 {
        while follow(&mut feed, &origin, &mut copy) {}
        origin.now = origin.now.plus(Nanos::from_millis(250));
    }

    assert!(copy.info().is_drained && copy.info().messages > 10);
    assert_eq!(copy.machine().site().origin_config(), origin.machine().config());
}
