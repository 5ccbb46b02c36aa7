//! The bounds of a feed, which are small in this build, and the refusals. The simulation has the random histories.

use levee_protocol::api::site::{InfoRequest, Role, promoted_config, standby_config};
use levee_protocol::api::{ApiError, ConsumerConfig, ConsumerCreateAction, StreamConfig};
use levee_protocol::command::StreamCommand;
use levee_protocol::command::site::{Fence, RemoteStream, SiteCommand};
use levee_protocol::feature_level::FeatureLevel;
use levee_protocol::feed::{Progress, Runs, Subscribe, Update};
use levee_protocol::ids::{ConsumerName, Seq};
use levee_protocol::record::{BlockBuilder, RecordFlags};
use levee_protocol::time::{Nanos, Timestamp};

use super::{FeedSender, Next, rejoin, seed, standby};
use crate::meta::recovery::REVISION_JUMP;
use crate::stream::{PublishReply, Reply};
use crate::testing::Bench;

mod erasures;
mod gaps;
mod leases;
mod old_levels;
mod promotion;

const NOW: Timestamp = Timestamp(1_000_000_000_000);

fn config() -> StreamConfig {
    let (subjects, duplicate_window) = (vec!["s".into()], Nanos::from_secs(3600));
    StreamConfig { name: "S".into(), subjects, duplicate_window, ..StreamConfig::default() }
}

fn configure(stream: &mut Bench, config: StreamConfig, created: Timestamp) {
    let (revision, config) = (stream.machine.revision() + 1, Box::new(config));
    stream.apply(&StreamCommand::Configure { now: NOW, created, revision, config });
}

fn stream(config: StreamConfig, created: Timestamp) -> Bench {
    let mut stream = Bench::default();
    stream.apply(&StreamCommand::RaiseLevel { level: FeatureLevel::LATEST });
    configure(&mut stream, config, created);
    stream
}

fn origin(messages: u64) -> Bench {
    let mut origin = stream(config(), NOW);
    site(&mut origin, SiteCommand::AddStandby(RemoteStream::default()));
    (1..=messages).for_each(|id| drop(publish(&mut origin, id)));
    origin
}

fn empty_standby() -> Bench {
    stream(standby_config(&config(), "east", 1), NOW.plus(Nanos(1)))
}

fn site(stream: &mut Bench, command: SiteCommand) -> Reply {
    stream.apply(&StreamCommand::Site { now: NOW, command }).reply
}

fn publish(stream: &mut Bench, id: u64) -> PublishReply {
    let mut block = BlockBuilder::default();
    block.push(b"s", format!("NATS/1.0\r\nNats-Msg-Id: {id}\r\n\r\n").as_bytes(), b"x");
    let Reply::Publish(mut replies) = stream.apply(&StreamCommand::Publish(block.finish(NOW))).reply else {
        panic!("a publish has replies")
    };
    replies.remove(0)
}

fn delete(stream: &mut Bench, seqs: impl Iterator<Item = u64>) {
    seqs.for_each(|seq| drop(stream.apply(&StreamCommand::DeleteMessage { now: NOW, seq: Seq(seq) })));
}

fn create_consumer(stream: &mut Bench, name: &str) -> Reply {
    let config = Box::new(ConsumerConfig { durable_name: name.into(), ..ConsumerConfig::default() });
    let (name, action) = (ConsumerName::parse(name).unwrap(), ConsumerCreateAction::Create);
    stream.apply(&StreamCommand::CreateConsumer { now: NOW, name, config, action, default_max: 0 }).reply
}

fn promote(standby: &mut Bench) {
    let config = promoted_config(standby.machine.config().unwrap(), &config(), None);
    configure(standby, config, NOW);
}

fn subscribe(origin: &Bench, standby: &Bench, seeded: Runs) -> Result<FeedSender, ApiError> {
    let standby = Some(standby::position(&standby.machine, seeded));
    FeedSender::new(&origin.machine, Subscribe { window_bytes: u64::MAX, standby, ..Subscribe::default() })
}

/// Moves everything that the origin has at `now`. Returns how many messages it sent.
fn drain(
    sender: &mut FeedSender,
    origin: &Bench,
    standby: &mut Bench,
    seed: &Bench,
    now: Timestamp,
) -> usize {
    let mut sent = 0;
    while let Next::Send(mut update) = sender.poll(&origin.machine, &origin.view, now).unwrap() {
        sent += update.answer.seqs.len();
        standby::take_changes(&standby.machine, &mut update)
            .into_iter()
            .for_each(|changes| drop(site(standby, SiteCommand::Follow(changes))));
        while standby.machine.last_seq().0 < update.answer.through {
            let (from, block) = (standby.machine.last_seq().0 + 1, update.answer.messages().unwrap());
            let part: Update =
                seed::resolve(&update, block.as_ref(), from, &seed.machine, &seed.view).unwrap();
            let block = part.answer.messages().unwrap();
            let next = standby::next_block(&standby.machine, &part, block.as_ref(), NOW).unwrap();
            standby.apply(&StreamCommand::Publish(next.unwrap()));
        }
    }
    sent
}

fn follow(origin: &Bench, standby: &mut Bench) -> FeedSender {
    let mut sender = subscribe(origin, standby, Runs::default()).unwrap();
    drain(&mut sender, origin, standby, &Bench::default(), NOW);
    sender
}

fn live(stream: &Bench) -> (Vec<(u64, u64)>, Seq) {
    (stream.machine.stored().runs(0, u64::MAX).collect(), stream.machine.last_seq())
}

#[test]
fn removals_arrive_when_the_journal_has_dropped_them_and_when_no_feed_was_open() {
    let (mut origin, mut standby) = (origin(200), empty_standby());
    let mut sender = follow(&origin, &mut standby);

    delete(&mut origin, (2..200).step_by(4));
    drain(&mut sender, &origin, &mut standby, &Bench::default(), NOW.plus(Nanos::from_secs(1)));
    assert_eq!(live(&standby), live(&origin));

    delete(&mut origin, (1..200).step_by(4));
    follow(&origin, &mut standby);
    assert_eq!(live(&standby), live(&origin));
    assert_eq!(standby.machine.state().messages, 100);
}

#[test]
fn ids_of_messages_that_were_never_sent_are_duplicates_after_a_promotion() {
    let (mut origin, mut standby) = (origin(600), empty_standby());
    delete(&mut origin, (1..=600).filter(|seq| seq % 250 != 0));

    follow(&origin, &mut standby);
    promote(&mut standby);

    for id in 1..=600 {
        assert_eq!(publish(&mut standby, id), PublishReply::Duplicate { seq: Seq(id) });
    }
    assert!(matches!(publish(&mut standby, 601), PublishReply::Stored { seq: Seq(601), .. }));
}

#[test]
fn a_seeded_standby_is_sent_only_what_its_seed_lacks() {
    let (mut seed, mut origin, mut standby) = (origin(150), origin(150), empty_standby());
    delete(&mut seed, [1, 7, 90].into_iter().chain(40..60));
    delete(&mut origin, [7, 8, 100].into_iter());

    let mut sender = subscribe(&origin, &standby, seed::available(&seed.machine, 0, 120)).unwrap();
    let sent = drain(&mut sender, &origin, &mut standby, &seed, NOW);

    assert_eq!(sent, 2 + 20 + 30);
    assert_eq!(live(&standby), live(&origin));
}

#[test]
fn a_standby_keeps_its_origins_consumers_for_the_promotion() {
    let (mut origin, mut standby) = (origin(3), empty_standby());
    ["a", "b", "c"].into_iter().for_each(|name| drop(create_consumer(&mut origin, name)));
    follow(&origin, &mut standby);

    assert_eq!(create_consumer(&mut standby, "a"), Reply::Rejected(ApiError::stream_is_standby("east")));
    assert!(matches!(create_consumer(&mut standby, "local"), Reply::Consumer(_)));
    promote(&mut standby);

    let names: Vec<_> = standby.machine.consumers().map(|(name, _)| name.as_str()).collect();
    assert_eq!(names, ["a", "b", "c", "local"]);
}

#[test]
fn an_origin_refuses_a_standby_that_is_not_a_prefix_of_it() {
    let (mut first, mut second, mut third) = (origin(5), empty_standby(), empty_standby());
    follow(&first, &mut second);
    publish(&mut first, 6);
    follow(&first, &mut third);
    promote(&mut second);
    let refusal = |origin: &Bench| subscribe(origin, &third, Runs::default()).unwrap_err().description;

    assert!(refusal(&second).contains("diverged from its origin after sequence 5"));
    assert!(refusal(&origin(4)).contains("has lost messages"));
    assert!(refusal(&stream(config(), NOW.plus(Nanos(7)))).contains("deleted and created again"));
}

#[test]
fn only_a_higher_epoch_of_the_same_stream_fences_and_a_reclaim_goes_beyond_it() {
    let mut origin = origin(1);
    create_consumer(&mut origin, "a");
    let identity = origin.machine.site().lineage().identity;
    let fence = |identity: &str, epoch| {
        SiteCommand::Fence(Fence { site: "west".into(), identity: identity.into(), epoch, planned: false })
    };

    site(&mut origin, fence("other", 2));
    site(&mut origin, fence(&identity, 1));
    assert_eq!(origin.machine.site().role(), Role::Origin);

    site(&mut origin, fence(&identity, 2));
    assert_eq!(publish(&mut origin, 2), PublishReply::Rejected(ApiError::stream_fenced("west", 2)));
    assert_eq!(origin.machine.consumers().count(), 0);

    site(&mut origin, SiteCommand::Reclaim(true));
    site(&mut origin, fence(&identity, 2));
    let info = origin.machine.replication(&InfoRequest::default());
    assert_eq!((info.role, info.epoch, info.unfenced_site.as_str()), (Role::Origin, 3, "west"));
    assert_eq!(origin.machine.consumers().count(), 1);
}

#[test]
fn level_1_takes_the_standby_key_for_ordinary_metadata() {
    let mut stream = Bench::default();
    configure(&mut stream, standby_config(&config(), "east", 1), NOW);
    assert_eq!(stream.machine.site().role(), Role::Mirror);

    stream.apply(&StreamCommand::RaiseLevel { level: FeatureLevel(2) });

    assert_eq!(stream.machine.site().role(), Role::Standby);
}

#[test]
fn a_standby_that_missed_more_secure_deletes_than_the_origin_keeps_erases_them_all() {
    let (mut origin, mut standby) = (origin(20), empty_standby());
    follow(&origin, &mut standby);
    let erased: Vec<Seq> = (2..20).step_by(2).map(Seq).collect();
    erased.iter().for_each(|seq| drop(origin.apply(&StreamCommand::EraseMessage { now: NOW, seq: *seq })));

    let (mut sender, mut erased_there) = (subscribe(&origin, &standby, Runs::default()).unwrap(), Vec::new());
    while let Next::Send(mut update) = sender.poll(&origin.machine, &origin.view, NOW).unwrap() {
        let command = SiteCommand::Follow(standby::take_changes(&standby.machine, &mut update).unwrap());
        erased_there.extend(standby.apply(&StreamCommand::Site { now: NOW, command }).erased);
    }

    assert_eq!(erased_there, erased);
}

#[test]
fn a_recovered_origin_refuses_a_standby_that_has_seen_more() {
    let recovered = |last: u64| {
        let (mut stream, config) = (origin(last), Box::new(config()));
        stream.apply(&StreamCommand::Configure {
            now: NOW,
            created: NOW,
            revision: REVISION_JUMP + 1,
            config,
        });
        (101..110).for_each(|id| drop(publish(&mut stream, id)));
        stream
    };
    let (mut origin, mut standby) = (origin(5), empty_standby());
    follow(&origin, &mut standby);
    let accepts = |origin: &Bench, standby: &Bench| subscribe(origin, standby, Runs::default()).is_ok();
    assert!(accepts(&recovered(5), &standby) && !accepts(&recovered(4), &standby));

    delete(&mut origin, 1..=2);
    follow(&origin, &mut standby);

    assert!(!accepts(&recovered(5), &standby), "the origin has messages again that the standby has removed");
}

#[test]
fn a_recovered_origin_refuses_a_lagging_standby_that_got_its_messages_as_gaps() {
    // The survivor has all ten messages. The lost servers had also removed two of them.
    let (mut survivor, mut lost, mut standby) = (origin(10), origin(10), empty_standby());
    delete(&mut lost, [2, 9].into_iter());
    let mut sender = subscribe(&lost, &standby, Runs::default()).unwrap();
    let Next::Send(mut update) = sender.poll(&lost.machine, &lost.view, NOW).unwrap() else {
        panic!("no update")
    };
    let changes = standby::take_changes(&standby.machine, &mut update).unwrap();
    site(&mut standby, SiteCommand::Follow(changes));
    assert!(subscribe(&lost, &standby, Runs::default()).is_ok());
    let position = standby::position(&standby.machine, Runs::default());
    assert!(standby::is_rolled_back(&survivor.machine, &survivor.view, &position), "as with an older disk");

    let (revision, config) = (REVISION_JUMP + 1, Box::new(config()));
    survivor.apply(&StreamCommand::Configure { now: NOW, created: NOW, revision, config });

    let refusal = subscribe(&survivor, &standby, Runs::default()).unwrap_err().description;
    assert!(refusal.contains("the origin was recovered"), "{refusal}");
    let [local, origin] = [&standby, &survivor].map(|it| it.machine.replication(&InfoRequest::default()));
    assert_eq!(rejoin::plan(&local, &origin, "east"), Ok((rejoin::Rejoin::Rebuild, 0)));
}

#[test]
fn an_update_never_ends_inside_an_atomic_batch() {
    let mut origin = stream(StreamConfig { allow_atomic: true, ..config() }, NOW);
    for batch in 0..3 {
        let mut block = BlockBuilder::default();
        for number in 1..=5 {
            let (commit, end) = if number == 5 {
                ("Nats-Batch-Commit: 1\r\n", RecordFlags::ENDS_BATCH)
            } else {
                ("", RecordFlags::IN_BATCH)
            };
            let header = format!(
                "NATS/1.0\r\nNats-Batch-Id: {batch}\r\nNats-Batch-Sequence: {number}\r\n{commit}\r\n"
            );
            block.push_flagged(RecordFlags::IN_BATCH.and(end), b"s", header.as_bytes(), b"x");
        }
        origin.apply(&StreamCommand::Publish(block.finish(NOW)));
    }
    let standby = Some(standby::position(&empty_standby().machine, Runs::default()));
    let subscribe = Subscribe { window_bytes: 100, standby, ..Subscribe::default() };
    let (mut sender, mut ends) = (FeedSender::new(&origin.machine, subscribe).unwrap(), Vec::new());

    while let Next::Send(update) = sender.poll(&origin.machine, &origin.view, NOW).unwrap() {
        ends.push(update.answer.through);
        sender.on_progress(&Progress { consumed_bytes: u64::MAX, window_bytes: 100, ..Progress::default() });
    }

    assert_eq!(ends, [5, 10, 15]);
}

#[test]
fn a_new_consumer_arrives_no_later_than_the_next_message() {
    let (mut origin, mut standby) = (origin(1), empty_standby());
    let mut sender = follow(&origin, &mut standby);

    create_consumer(&mut origin, "a");
    publish(&mut origin, 2);
    drain(&mut sender, &origin, &mut standby, &Bench::default(), NOW);

    let state = standby.machine.replication(&InfoRequest::default());
    assert_eq!((state.last_seq, state.consumers), (2, 1));
}

#[test]
fn a_standby_below_level_3_stores_only_the_fields_of_a_promotion_that_older_replicas_know() {
    let (mut origin, mut standby) = (origin(3), Bench::default());
    standby.apply(&StreamCommand::RaiseLevel { level: FeatureLevel(2) });
    configure(&mut standby, standby_config(&config(), "east", 1), NOW.plus(Nanos(1)));
    let revision = origin.machine.revision() + REVISION_JUMP;
    origin.apply(&StreamCommand::Configure { now: NOW, created: NOW, revision, config: Box::new(config()) });

    follow(&origin, &mut standby);

    let newer_fields = |stream: &Bench| {
        let promotion = stream.machine.site().lineage().promotions[0];
        (promotion.is_rollback, promotion.last_time)
    };
    assert_eq!([&origin, &standby].map(newer_fields), [(true, NOW.0), (false, 0)]);
}
