//! One run: clients, faults and an operator act on two sites, and the promises are checked throughout.

use std::collections::BTreeMap;
use std::sync::Arc;

use levee_broker_core::feed::rejoin::{Rejoin, plan};
use levee_broker_core::feed::{CopyBudget, standby};
use levee_broker_core::stream::PublishReply;
use levee_protocol::api::site::{Role, diverged_config, refreshed_config, standby_config};
use levee_protocol::api::{DiscardPolicy, StreamConfig};
use levee_protocol::command::StreamCommand;
use levee_protocol::command::site::{Fence, SiteCommand};
use levee_protocol::feature_level::FeatureLevel;
use levee_protocol::ids::Seq;
use levee_protocol::time::{Nanos, Timestamp};

use super::InjectedBug;
use super::clients::{act, draw_config, plain_config};
use super::feed::{Faults, Feed, Watched};
use super::oracle::Oracle;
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
    promotions_between_cuts: u64,
    erasures: u64,
}

impl Counts {
    pub(super) fn add(&mut self, other: &Self) {
        self.switchovers += other.switchovers;
        self.rejoins_in_place += other.rejoins_in_place;
        self.rebuilds += other.rebuilds;
        self.diverged_messages += other.diverged_messages;
        self.seeded_messages += other.seeded_messages;
        self.retries_of_removed_messages += other.retries_of_removed_messages;
        self.promotions_between_cuts += other.promotions_between_cuts;
        self.erasures += other.erasures;
    }

    pub(super) fn covers_everything(&self) -> bool {
        let rejoins = [self.switchovers, self.rejoins_in_place, self.rebuilds, self.promotions_between_cuts];
        let messages =
            [self.diverged_messages, self.seeded_messages, self.retries_of_removed_messages, self.erasures];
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
    /// `None` while the copy is not a standby that follows the origin's history.
    oracle: Option<Oracle>,
    /// The sizes of a feed's window. A small one makes the link slower than the clients.
    windows: &'static [u64],
    copy_budget: Arc<CopyBudget>,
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
        // Some runs are of sites that have not finalized their upgrade.
        let level = if rng.percent(15) { FeatureLevel::FLOOR } else { FeatureLevel::LATEST };
        Self::of(draw_config(&mut rng), level, rng, injected_bug)
    }

    fn of(config: StreamConfig, level: FeatureLevel, mut rng: Rng, injected_bug: InjectedBug) -> Self {
        let (start, skew) = (Timestamp(1 << 60), Nanos::from_millis(rng.pick(&[-2000, 0, 2000])));
        Self {
            copy: Site::new("west", standby_config(&config, "east", 1), level, start.plus(skew)),
            origin: Site::new("east", config, level, start),
            oracle: None,
            windows: &[100, 400, 2000, 1 << 20],
            copy_budget: Arc::new(CopyBudget::new(rng.pick(&[0, 2000, 1 << 20, 1 << 20]))),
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
            self.watch();
            self.faults = Faults(self.rng.pick(&[0, 3, 15]));
            for _ in 0..self.rng.between(50, 400) {
                self.work()?;
            }
            if self.rng.percent(30) { self.switch_over()? } else { self.fail_over()? }
        }
        self.switch_over()?;
        Ok(self.counts)
    }

    /// Overwrites a few keys several times faster than the link carries them.
    pub(super) fn overwrite_without_pause(seed: u64) -> Result<(), String> {
        const KEYS: u64 = 30;
        let config = StreamConfig { max_msgs_per_subject: 1, discard: DiscardPolicy::New, ..plain_config() };
        let mut world =
            Self::of(config, FeatureLevel::LATEST, Rng::new(seed, "overwrites"), InjectedBug::None);
        // Without memory for copies the standby can confirm nothing, but must still take newer values.
        let has_memory = seed.is_multiple_of(2);
        (world.windows, world.copy_budget) =
            (&[400], Arc::new(CopyBudget::new(usize::from(has_memory) << 20)));
        world.catch_up()?;
        world.watch();
        for _ in 0..4 {
            let before = world.origin.machine().last_seq().0;
            for _ in 0..200 {
                for key in [0, 0, world.rng.below(KEYS), world.rng.below(KEYS), world.rng.below(KEYS)] {
                    world.next_id += 1;
                    world.origin.publish(&format!("s.0.{key}"), world.next_id, "");
                }
                world.replicate()?;
                let messages = world.copy.machine().state().messages;
                check!(messages <= 2 * KEYS, "the standby holds {messages} values of {KEYS} keys");
            }
            let reached = if has_memory { world.confirmed_seq } else { world.copy.machine().last_seq().0 };
            check!(reached > before, "the standby stays at {reached}, before {before}");
        }
        world.end_feed();
        check!(world.transferred < world.next_id / 2, "the link was not the bottleneck");
        world.catch_up()
    }

    /// Starts to check the standby, which must equal the origin.
    fn watch(&mut self) {
        self.origin.forget_history();
        self.copy.forget_history();
        self.oracle = Some(Oracle::new(self.injected_bug == InjectedBug::ConfirmsGaps));
    }

    /// One step of clients, faults and replication.
    fn work(&mut self) -> Result<(), String> {
        self.ids.extend(act(&mut self.origin, &mut self.next_id, &mut self.rng));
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
                let limits = (self.rng.pick(self.windows), &self.copy_budget);
                let feed = Feed::subscribe(&mut self.origin, &self.copy, limits, self.injected_bug);
                self.feed = Some(feed.map_err(|error| format!("the origin refuses its standby: {error}"))?);
            }
            return Ok(());
        };
        let mut verdict = Ok(());
        let was_drained = self.origin.machine().site().fenced_by().is_some() && self.copy.info().is_drained;
        let mut check = |copy: &Site| {
            if was_drained && !copy.info().is_drained {
                verdict = Err("the standby of a fenced origin is no longer drained".to_owned());
            }
            if let Some(oracle) = self.oracle.as_mut().filter(|_| verdict.is_ok()) {
                verdict = oracle.check(&self.origin, copy, &self.ids);
            }
        };
        let mut copy = Watched { site: &mut self.copy, check: &mut check };
        let goes_on = feed.step(&self.origin, &mut copy, self.step, self.faults, &mut self.rng);
        verdict?;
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
                return self.check_erasures();
            }
        }
        Err(format!("the standby does not catch up: {:?} against {:?}", self.copy.info(), self.origin.info()))
    }

    /// A standby that has caught up has erased each message that it held and its origin has erased.
    fn check_erasures(&mut self) -> Result<(), String> {
        let oracle = self.oracle.as_ref();
        for seq in self
            .origin
            .history
            .erased
            .iter()
            .filter(|seq| oracle.is_some_and(|oracle| oracle.has_held(**seq)))
        {
            check!(self.copy.history.erased.contains(seq), "the standby has not erased message {seq}");
            self.counts.erasures += 1;
        }
        Ok(())
    }

    fn switch_over(&mut self) -> Result<(), String> {
        let (messages, mut consumers) = (self.origin.messages(), self.origin.consumers());
        fence(&mut self.origin, self.copy.name, None)?;
        self.catch_up()?;
        // A new feed may begin between the decision to promote and the promotion.
        self.end_feed();
        for _ in 0..self.rng.below(30) {
            self.replicate()?;
        }
        self.promote()?;
        consumers
            .values_mut()
            .for_each(|(_, pending)| pending.retain(|seq| self.origin.machine().stored().contains(*seq)));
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
        self.counts.promotions_between_cuts += self.oracle.take().map_or(0, |oracle| oracle.between_cuts);
        let confirmed_seq = standby::confirmed_seq(self.copy.machine()).ok_or("the copy is not a standby")?;
        let point = self.copy.promotion_point();
        let config = standby.origin_config.ok_or("the standby lacks its origin's configuration")?;
        self.copy.promote(&config)?;
        std::mem::swap(&mut self.origin, &mut self.copy);
        check!(self.origin.info().epoch == old_epoch + 1, "a promotion did not raise the epoch");
        check!(self.confirmed_seq <= confirmed_seq, "confirmed sequence {} is lost", self.confirmed_seq);
        let ahead = self.origin.consumers().into_values().find(|(seq, _)| seq.0 > standby.last_seq);
        check!(ahead.is_none(), "a consumer would skip new messages: {ahead:?}");
        self.ids.retain(|seq, _| *seq <= point);
        for (seq, id) in self.ids.clone() {
            let reply = self.origin.retry(id);
            check!(reply == PublishReply::Duplicate { seq: Seq(seq) }, "the retry of {seq} got {reply:?}");
            self.counts.retries_of_removed_messages +=
                u64::from(!self.origin.machine().stored().contains(Seq(seq)));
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
            // A message's own TTL still applies there.
            if !config.allow_msg_ttl {
                self.copy.apply(&StreamCommand::Tick { now: self.copy.now.plus(Nanos::from_secs(3600)) });
            }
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
    let lineage = site.machine().site().lineage();
    let (planned, epoch) = (epoch.is_none(), epoch.unwrap_or_else(|| lineage.epoch() + 1));
    site.apply_site(SiteCommand::Fence(Fence {
        site: by.to_owned(),
        identity: lineage.identity,
        epoch,
        planned,
    }));
    let reply = site.retry(u64::MAX);
    let names_site = matches!(&reply, PublishReply::Rejected(error) if error.description.contains(by));
    check!(names_site, "a fenced stream answered a publish with {reply:?}");
    Ok(())
}
