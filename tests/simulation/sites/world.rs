//! One run: clients, faults and an operator act on two sites, and the promises are checked at each change of role.

use std::collections::BTreeMap;

use levee_broker_core::feed::rejoin::{Rejoin, plan};
use levee_broker_core::stream::PublishReply;
use levee_protocol::api::site::{Role, diverged_config, promoted_config, refreshed_config, standby_config};
use levee_protocol::api::{PurgeRequest, RetentionPolicy, StreamConfig};
use levee_protocol::command::StreamCommand;
use levee_protocol::command::site::{Fence, SiteCommand};
use levee_protocol::ids::{ConsumerName, Seq};
use levee_protocol::time::{Nanos, Timestamp};

use super::InjectedBug;
use super::feed::{Faults, Feed};
use super::site::{Site, messages_of};
use crate::rng::Rng;

const STEP: Nanos = Nanos::from_millis(10);
/// Steps within which a standby must catch up on a healed link.
const CATCH_UP_STEPS: u64 = 2000;

/// What runs have done.
#[derive(Debug, Default)]
pub(super) struct Counts {
    switchovers: u64,
    rejoins_in_place: u64,
    rebuilds: u64,
    diverged_messages: u64,
    seeded_messages: u64,
    retries_of_removed_messages: u64,
}

impl Counts {
    pub(super) fn add(&mut self, other: &Self) {
        self.switchovers += other.switchovers;
        self.rejoins_in_place += other.rejoins_in_place;
        self.rebuilds += other.rebuilds;
        self.diverged_messages += other.diverged_messages;
        self.seeded_messages += other.seeded_messages;
        self.retries_of_removed_messages += other.retries_of_removed_messages;
    }

    pub(super) fn covers_everything(&self) -> bool {
        let rejoins = [self.switchovers, self.rejoins_in_place, self.rebuilds];
        let messages = [self.diverged_messages, self.seeded_messages, self.retries_of_removed_messages];
        rejoins.iter().chain(&messages).all(|count| *count > 0)
    }
}

pub(super) struct World {
    rng: Rng,
    injected_bug: InjectedBug,
    origin: Site,
    /// The standby; between a promotion and the rejoin, the old origin.
    copy: Site,
    feed: Option<Feed>,
    faults: Faults,
    step: u64,
    next_id: u64,
    /// The ids that the origin has stored, by sequence, through all epochs.
    ids: BTreeMap<u64, u64>,
    /// The last sequence that zero-loss mode would have acknowledged.
    confirmed_seq: u64,
    /// Messages that the feeds have carried.
    transferred: u64,
    counts: Counts,
}

macro_rules! check {
    ($holds:expr, $($why:tt)+) => {
        if !$holds {
            return Err(format!($($why)+));
        }
    };
}

impl World {
    pub(super) fn new(seed: u64, injected_bug: InjectedBug) -> Self {
        let mut rng = Rng::new(seed, "sites");
        let retentions = [RetentionPolicy::Limits, RetentionPolicy::WorkQueue, RetentionPolicy::Interest];
        let mut config = StreamConfig {
            name: "S".into(),
            subjects: vec!["s.>".into()],
            retention: rng.pick(&retentions),
            duplicate_window: Nanos::from_secs(3600),
            ..StreamConfig::default()
        };
        draw_limits(&mut config, &mut rng);
        let (start, skew) = (Timestamp(1 << 60), Nanos::from_millis(rng.pick(&[-2000, 0, 2000])));
        Self {
            copy: Site::new("west", standby_config(&config, "east", 1), start.plus(skew)),
            origin: Site::new("east", config, start),
            feed: None,
            faults: Faults(0),
            step: 0,
            next_id: 0,
            ids: BTreeMap::new(),
            confirmed_seq: 0,
            transferred: 0,
            counts: Counts::default(),
            rng,
            injected_bug,
        }
    }

    pub(super) fn run(mut self) -> Result<Counts, String> {
        self.catch_up()?;
        for _ in 0..4 {
            self.faults = Faults(self.rng.pick(&[0, 3, 15]));
            for _ in 0..self.rng.between(50, 400) {
                self.work()?;
            }
            if self.rng.percent(30) { self.switch_over()? } else { self.fail_over()? }
        }
        self.switch_over()?;
        Ok(self.counts)
    }

    /// One step of clients, faults and replication.
    fn work(&mut self) -> Result<(), String> {
        if let Some((seq, id)) = act(&mut self.origin, &mut self.next_id, &mut self.rng) {
            self.ids.insert(seq, id);
        }
        if self.rng.percent(1) {
            if self.rng.percent(50) { &mut self.origin } else { &mut self.copy }.restart()?;
            self.end_feed();
        }
        self.replicate()
    }

    fn replicate(&mut self) -> Result<(), String> {
        self.step += 1;
        (self.origin.now, self.copy.now) = (self.origin.now.plus(STEP), self.copy.now.plus(STEP));
        self.copy.apply(&StreamCommand::Tick { now: self.copy.now });
        let Some(feed) = &mut self.feed else {
            if self.rng.percent(10) {
                let window_bytes = self.rng.pick(&[100, 2000, 1 << 20]);
                let feed = Feed::subscribe(&mut self.origin, &self.copy, window_bytes, self.injected_bug);
                self.feed = Some(feed.map_err(|error| format!("the origin refuses its standby: {error}"))?);
            }
            return Ok(());
        };
        let goes_on = feed.step((&self.origin, &mut self.copy), self.step, self.faults, &mut self.rng);
        self.confirmed_seq = self.confirmed_seq.max(feed.confirmed_seq);
        if self.injected_bug == InjectedBug::AcksEarly {
            self.confirmed_seq = self.origin.machine().last_seq().0;
        }
        if !goes_on {
            self.end_feed();
        }
        Ok(())
    }

    fn end_feed(&mut self) {
        self.transferred += self.feed.take().map_or(0, |feed| feed.transferred);
    }

    /// Heals the link, and waits until the standby equals its origin.
    fn catch_up(&mut self) -> Result<(), String> {
        self.faults = Faults(0);
        for _ in 0..CATCH_UP_STEPS {
            self.replicate()?;
            let (origin, copy) = (self.origin.info(), self.copy.info());
            let is_drained = origin.role != Role::Fenced || copy.is_drained;
            let counts = [&origin, &copy].map(|info| (info.last_seq, info.messages, info.lineage.clone()));
            if is_drained && counts[0] == counts[1] {
                check!(self.origin.messages() == self.copy.messages(), "the standby has other messages");
                check!(
                    origin.origin_config == copy.origin_config || !copy.is_drained,
                    "it has another configuration"
                );
                return Ok(());
            }
        }
        Err(format!("the standby does not catch up: {:?} against {:?}", self.copy.info(), self.origin.info()))
    }

    fn switch_over(&mut self) -> Result<(), String> {
        let (messages, mut consumers) = (self.origin.messages(), self.origin.consumers());
        fence(&mut self.origin, self.copy.name, None)?;
        self.catch_up()?;
        self.promote()?;
        consumers
            .values_mut()
            .for_each(|(_, pending)| pending.retain(|seq| self.origin.machine().is_live(*seq)));
        let promoted = self.origin.consumers();
        check!(
            promoted == consumers,
            "a switchover changed the consumers from {consumers:?} to {promoted:?}"
        );
        // Its limits are in force again, by its own clock.
        let is_kept = |(seq, message): (&u64, &_)| messages.get(seq) == Some(message);
        check!(self.origin.messages().iter().all(is_kept), "a switchover brought a message back");
        self.counts.switchovers += 1;
        check!(self.rejoin()? == Rejoin::InPlace, "a switchover needed a rebuild");
        Ok(())
    }

    /// The link is cut, and both sites accept writes until it heals.
    fn fail_over(&mut self) -> Result<(), String> {
        if self.rng.percent(20) {
            self.catch_up()?;
        }
        let (old, copy) = (self.origin.messages(), self.copy.messages());
        let last_seq = self.copy.machine().last_seq().0;
        let lacking = old.range(..=last_seq).find(|(seq, message)| copy.get(seq) != Some(message));
        check!(lacking.is_none(), "the standby lacks {lacking:?}");
        self.promote()?;
        for _ in 0..self.rng.pick(&[0, 30]) {
            act(&mut self.copy, &mut self.next_id, &mut self.rng);
            self.ids.extend(act(&mut self.origin, &mut self.next_id, &mut self.rng));
        }
        fence(&mut self.copy, self.origin.name, Some(self.origin.info().epoch))?;
        self.rejoin().map(drop)
    }

    fn promote(&mut self) -> Result<(), String> {
        self.end_feed();
        let (standby, old_epoch) = (self.copy.info(), self.origin.info().epoch);
        let config = standby.origin_config.ok_or("the standby lacks its origin's configuration")?;
        self.copy.configure(promoted_config(&self.copy.config(), &config, None));
        std::mem::swap(&mut self.origin, &mut self.copy);
        check!(self.origin.info().epoch == old_epoch + 1, "a promotion did not raise the epoch");
        check!(self.confirmed_seq <= standby.last_seq, "confirmed sequence {} is lost", self.confirmed_seq);
        let ahead = self.origin.consumers().into_values().find(|(seq, _)| seq.0 > standby.last_seq);
        check!(ahead.is_none(), "a consumer would skip new messages: {ahead:?}");
        self.ids.retain(|seq, _| *seq <= standby.last_seq);
        for (seq, id) in self.ids.clone() {
            let reply = self.origin.publish("s.0.0", id);
            check!(reply == PublishReply::Duplicate { seq: Seq(seq) }, "the retry of {seq} got {reply:?}");
            self.counts.retries_of_removed_messages += u64::from(!self.origin.machine().is_live(Seq(seq)));
        }
        Ok(())
    }

    fn rejoin(&mut self) -> Result<Rejoin, String> {
        let (local, origin) = (self.copy.info(), self.origin.info());
        let (rejoin, common_seq) =
            plan(&local, &origin, self.origin.name).map_err(|error| error.to_string())?;
        let config = refreshed_config(&self.copy.config(), &self.origin.config(), self.origin.name);
        let (before, wanted) = (self.copy.messages(), self.origin.messages());
        if rejoin == Rejoin::Rebuild {
            self.copy.configure(diverged_config(&self.copy.config(), "S_DIVERGED"));
            self.copy.apply(&StreamCommand::Tick { now: self.copy.now.plus(Nanos::from_secs(3600)) });
            let set_aside = self.copy.create(config);
            check!(messages_of(&set_aside) == before, "setting a stream aside changed its messages");
            self.copy.seed = Some((set_aside, common_seq));
            self.counts.rebuilds += 1;
            self.counts.diverged_messages += before.range(common_seq + 1..).count() as u64;
        } else {
            self.copy.configure(config);
            self.counts.rejoins_in_place += 1;
        }
        self.transferred = 0;
        self.catch_up()?;
        self.end_feed();
        self.copy.seed = None;
        let had = wanted.range(..=common_seq).filter(|(seq, _)| before.contains_key(seq)).count() as u64;
        let lacked = wanted.len() as u64 - had;
        check!(self.transferred <= lacked, "{} messages were transferred, {lacked} lacked", self.transferred);
        self.counts.seeded_messages += if rejoin == Rejoin::Rebuild { had } else { 0 };
        Ok(rejoin)
    }
}

/// Fences a stream after a promotion to `epoch`, or for a switchover.
fn fence(site: &mut Site, by: &str, epoch: Option<u64>) -> Result<(), String> {
    let lineage = site.machine().lineage();
    let (planned, epoch) = (epoch.is_none(), epoch.unwrap_or_else(|| lineage.epoch() + 1));
    site.apply_site(SiteCommand::Fence(Fence {
        site: by.to_owned(),
        identity: lineage.identity,
        epoch,
        planned,
    }));
    let reply = site.publish("s.0.0", u64::MAX);
    let names_site = matches!(&reply, PublishReply::Rejected(error) if error.description.contains(by));
    check!(names_site, "a fenced stream answered a publish with {reply:?}");
    Ok(())
}

/// One action of a client. Returns the sequence and id of a message that was stored.
fn act(site: &mut Site, next_id: &mut u64, rng: &mut Rng) -> Option<(u64, u64)> {
    let (now, group) = (site.now, rng.below(3));
    let consumer = ConsumerName::parse(&format!("c{group}")).expect("a valid name");
    let some_seq = rng.between(0, site.machine().last_seq().0);
    match rng.below(100) {
        0..50 => {
            *next_id += 1;
            let reply = site.publish(&format!("s.{group}.{}", rng.below(6)), *next_id);
            return if let PublishReply::Stored { seq, .. } = reply { Some((seq.0, *next_id)) } else { None };
        }
        50..80 => site.consume(&consumer, rng.percent(80)),
        80..85 => site.create_consumer(&consumer, &format!("s.{group}.*")),
        85 => drop(site.apply(&StreamCommand::DeleteConsumer { now, name: consumer, incarnation: None })),
        86..93 => drop(site.apply(&StreamCommand::DeleteMessage { now, seq: Seq(some_seq) })),
        93 => {
            let filter = if rng.percent(70) { format!("s.{group}.*") } else { String::new() };
            site.apply(&StreamCommand::Purge {
                now,
                request: PurgeRequest { filter, seq: some_seq, keep: 0 },
            });
        }
        94 => {
            let mut config = site.config();
            draw_limits(&mut config, rng);
            site.configure(config);
        }
        _ => drop(site.apply(&StreamCommand::Tick { now })),
    }
    None
}

fn draw_limits(config: &mut StreamConfig, rng: &mut Rng) {
    config.max_msgs = rng.pick(&[-1, -1, 20, 200]);
    config.max_msgs_per_subject = rng.pick(&[-1, -1, 1, 5]);
    config.max_age = Nanos::from_secs(rng.pick(&[0, 0, 0, 2]));
    config.store_metadata();
}
