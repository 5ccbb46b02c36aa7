//! Wherever its feed stops, a standby has whole transactions and shows no open record.

use levee_broker_core::feed::{FeedReader, FeedSender, Next, standby};
use levee_protocol::api::site::{Role, promoted_config, standby_config};
use levee_protocol::command::site::{RemoteStream, SiteCommand};
use levee_protocol::feed::{Progress, Runs, Subscribe};

use super::*;

/// A standby, and its feed. Each update has one message.
struct Standby {
    stream: Stream,
    sender: Option<FeedSender>,
}

impl Stream {
    fn site(&mut self, command: SiteCommand) {
        self.apply(&StreamCommand::Site { now: self.now, command });
    }

    fn adopt(&mut self, config: StreamConfig) -> Reply {
        let (revision, config) = (self.machine.revision() + 1, Box::new(config));
        self.apply(&StreamCommand::Configure { now: self.now, created: Timestamp(1), revision, config }).reply
    }

    /// What a restore of its backup would have.
    fn committed(&self) -> Vec<u64> {
        let live: Runs = self.machine.stored().runs(0, u64::MAX).collect();
        live.without(&self.machine.site().uncommitted())
            .iter()
            .flat_map(|(first, last)| first..=last)
            .collect()
    }
}

impl Standby {
    fn of(origin: &mut Stream) -> Self {
        origin.site(SiteCommand::AddStandby(RemoteStream::default()));
        let mut stream = Stream { now: Timestamp(1), ..Stream::default() };
        stream.apply(&StreamCommand::RaiseLevel { level: FeatureLevel(4) });
        stream.adopt(standby_config(origin.machine.config().unwrap(), "east", 1));
        Self { stream, sender: None }
    }

    /// Stores up to so many updates, and merges those that it can.
    fn follow(&mut self, origin: &Stream, count: usize) {
        let Self { stream, sender } = self;
        if sender.is_none() {
            let standby = Some(standby::position(&stream.machine, Runs::default()));
            let subscribe = Subscribe { window_bytes: 1, standby, ..Subscribe::default() };
            *sender = FeedSender::new(&origin.machine, subscribe).ok();
        }
        let Some(sender) = sender else { return };
        let mut updates = Vec::new();
        while updates.len() < count
            && let Next::Send(update) = sender.poll(&origin.machine, &origin.store, origin.now).unwrap()
        {
            sender.on_progress(&Progress {
                consumed_bytes: u64::MAX,
                window_bytes: 1,
                ..Progress::default()
            });
            updates.push(*update);
        }
        while !updates.is_empty() {
            let mergeable = FeedReader::mergeable(&updates);
            let mut update = FeedReader::merge(updates.drain(..mergeable).collect()).unwrap();
            if let Some(changes) = standby::take_changes(&stream.machine, &mut update) {
                stream.site(SiteCommand::Follow(changes));
            }
            let messages = update.answer.messages().unwrap();
            while let Some(block) =
                standby::next_block(&stream.machine, &update, messages.as_ref(), stream.now).unwrap()
            {
                stream.apply(&StreamCommand::Publish(block));
            }
        }
    }
}

fn origin() -> Stream {
    Stream::new(FeatureLevel(4), StreamConfig { name: "S".into(), ..StreamConfig::default() })
}

proptest! {
    #[test]
    fn a_standby_and_its_own_standby_have_only_states_of_the_origin(
        steps in prop::collection::vec((step(), 0..3_usize, 0..3_usize), 1..60),
        catches_up in any::<bool>(),
    ) {
        let mut origin = origin();
        let mut near = Standby::of(&mut origin);
        let mut far = Standby::of(&mut near.stream);
        let mut states = BTreeSet::from([Vec::new()]);

        for (step, to_near, to_far) in steps {
            match step {
                Step::Publish(subject) => origin.publish(subject),
                Step::Append(id, subjects) => _ = origin.append(id, &subjects),
                Step::End(id, verdict) => drop(origin.end(id, verdict)),
                Step::Delete(_) => near.sender = None,
                Step::Restart => {
                    near.stream.restart();
                    (near.sender, far.sender) = (None, None);
                }
            }
            states.insert(origin.committed());
            near.follow(&origin, to_near);
            far.follow(&near.stream, to_far);
            for Standby { stream, .. } in [&near, &far] {
                let committed = stream.committed();
                prop_assert!(states.contains(&committed), "{committed:?}");
                prop_assert!(stream.readable(">").iter().all(|seq| committed.contains(seq)));
            }
        }

        if catches_up {
            near.follow(&origin, usize::MAX);
            far.follow(&near.stream, usize::MAX);
            prop_assert!(far.stream.machine.open_transactions().eq(origin.machine.open_transactions()));
            prop_assert_eq!(far.stream.readable(">"), origin.readable(">"));
        }
        for Standby { mut stream, .. } in [near, far] {
            let Some(config) = stream.machine.site().origin_config() else { continue };
            let (config, committed) = (promoted_config(stream.machine.config().unwrap(), config, None), stream.committed());
            stream.adopt(config);
            stream.apply(&StreamCommand::Tick { now: stream.now });
            prop_assert_eq!(stream.readable(">"), committed);
        }
    }
}

#[test]
fn a_standby_becomes_a_mirror_only_when_no_transaction_is_open() {
    let (mut origin, transaction) = (origin(), id(1, 0, 0));
    let mut near = Standby::of(&mut origin);
    let mirror = StreamConfig { metadata: BTreeMap::new(), ..near.stream.machine.config().unwrap().clone() };
    origin.append(transaction, &["s.a", "s.b"]).unwrap();

    for updates in [1, usize::MAX] {
        near.follow(&origin, updates);
        assert_eq!(refusal(near.stream.adopt(mirror.clone())), Some(code::TRANSACTIONS_OPEN));
    }
    origin.end(transaction, Verdict::Commit);
    near.follow(&origin, usize::MAX);
    near.stream.adopt(mirror);

    assert_eq!((near.stream.machine.site().role(), near.stream.readable(">")), (Role::Mirror, vec![1, 2]));
}
