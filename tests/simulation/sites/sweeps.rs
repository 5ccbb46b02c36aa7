//! Clients purge in turn, so that an origin with tiny steps always has a sweep. Its standby and its backups must have the states
//! of a twin that carries out each removal at once.

#![allow(clippy::unwrap_used, reason = "a failed unwrap fails the test")]

use std::sync::Arc;

use levee_protocol::api::backup::Page;
use levee_protocol::api::site::standby_config;
use levee_protocol::api::{PurgeRequest, RetentionPolicy, StreamConfig};
use levee_protocol::command::StreamCommand;
use levee_protocol::feature_level::FeatureLevel;
use levee_protocol::ids::ConsumerName;
use levee_protocol::time::{Nanos, Timestamp};
use levee_protocol::wire::headers::HeaderBlock;

use super::InjectedBug;
use super::clients::plain_config;
use super::feed::{Faults, Feed, Watched};
use super::site::Site;
use crate::rng::Rng;

const NOW: Timestamp = Timestamp(1_000_000_000_000);
const SUBJECTS: u64 = 8;

/// An origin with tiny steps, its twin, and its standby.
struct Sites {
    tiny: Site,
    whole: Site,
    copy: Site,
    feed: Feed,
    rng: Rng,
    step: u64,
}

impl Sites {
    fn new(seed: u64, config: &StreamConfig) -> Self {
        let [mut tiny, whole] =
            [(); 2].map(|()| Site::new("east", config.clone(), FeatureLevel::LATEST, NOW));
        tiny.stream.machine.set_sweep_step(1);
        let copy = Site::new("west", standby_config(config, "east", 1), FeatureLevel::LATEST, NOW);
        let mut rng = Rng::new(seed, "sweeps");
        // A small window keeps the standby between two cuts.
        let window = rng.pick(&[400, 1 << 20]);
        let feed = Feed::subscribe(&mut tiny, &copy, (window, &Arc::default()), InjectedBug::None).unwrap();
        Self { tiny, whole, copy, feed, rng, step: 0 }
    }

    fn in_both(&mut self, mut act: impl FnMut(&mut Site)) {
        act(&mut self.tiny);
        act(&mut self.whole);
    }

    fn publish(&mut self, headers: &str) {
        let (subject, id) = (format!("s.{}", self.rng.below(SUBJECTS)), self.tiny.machine().last_seq().0);
        self.in_both(|site| drop(site.publish(&subject, id, headers)));
    }

    /// Publishes, and purges or rolls up until two sweeps wait.
    fn keep_sweeping(&mut self) {
        self.publish("");
        while self.tiny.machine().sweeps().len() < 2 {
            (0..12).for_each(|_| self.publish(""));
            let (filter, last) =
                (format!("s.{}", self.rng.below(SUBJECTS)), self.tiny.machine().last_seq().0);
            let request = match self.rng.below(5) {
                0 => {
                    self.publish("Nats-Rollup: sub\r\n");
                    continue;
                }
                1 => PurgeRequest { filter, seq: 0, keep: 2 },
                2 => PurgeRequest { filter: String::new(), seq: last.saturating_sub(60).max(1), keep: 0 },
                _ => PurgeRequest { filter, seq: 0, keep: 0 },
            };
            self.in_both(|site| {
                drop(site.apply(&StreamCommand::Purge { now: site.now, request: request.clone() }))
            });
        }
    }

    /// Lets the feed work for a moment. `check` gets the standby after each of its log entries.
    fn follow(&mut self, check: &mut dyn FnMut(&Site)) {
        self.step += 1;
        self.in_both(|site| site.now = site.now.plus(Nanos::from_millis(50)));
        self.copy.now = self.tiny.now;
        let mut copy = Watched { site: &mut self.copy, check };
        assert!(self.feed.step(&self.tiny, &mut copy, self.step, Faults(0), &mut self.rng), "the feed ends");
    }

    /// Lets the standby get all that the origin stores, which takes no step meanwhile.
    fn catch_up(&mut self, check: &mut dyn FnMut(&Site)) {
        let state = |site: &Site| (site.machine().last_seq(), seqs(site), site.machine().sweeps());
        for _ in 0..5000 {
            if state(&self.copy) == state(&self.tiny) {
                // The consumers are due within this time.
                return (0..30).for_each(|_| self.follow(check));
            }
            self.follow(check);
        }
        panic!("the standby has {:?}, and its origin {:?}", state(&self.copy), state(&self.tiny));
    }
}

fn seqs(site: &Site) -> Vec<u64> {
    site.messages().into_keys().collect()
}

fn tick(site: &mut Site) {
    site.apply(&StreamCommand::Tick { now: site.now });
}

/// What a promotion gives once its sweeps have ended.
fn promoted(copy: &Site) -> Option<Site> {
    let mut promoted = copy.promoted_copy().unwrap()?;
    while promoted.machine().is_sweeping() {
        tick(&mut promoted);
    }
    Some(promoted)
}

/// The messages that a restore takes from a backup of this moment.
fn backed_up(site: &Site) -> Vec<u64> {
    let mut pages = site.machine().backup_draft(None, &site.stream.view).unwrap().finish().pages;
    let head = Page::from_response(&pages.remove(0).into()).unwrap().head.unwrap();
    let mut messages = site.messages();
    assert_eq!(messages.len() as u64, head.messages);
    messages.retain(|seq, record| !head.sweeps.iter().any(|sweep| sweep.has_taken(*seq, &record.subject)));
    messages.into_keys().collect()
}

/// Between two cuts a purge may be older or newer than the promotion point, but a rollup has a sequence.
fn check_rollups(copy: &Site) {
    let mut seen = Vec::new();
    for (seq, record) in promoted(copy).map(|site| site.messages()).unwrap_or_default() {
        let is_rollup = HeaderBlock(&record.header).get_str("Nats-Rollup").is_some();
        assert!(!(is_rollup && seen.contains(&record.subject)), "a promotion keeps what {seq} has replaced");
        seen.push(record.subject);
    }
}

#[test]
fn standbys_and_backups_have_whole_purges_while_the_sweeps_never_end() {
    levee_broker_core::invariants::check_any_size();
    let config = StreamConfig { allow_rollup_hdrs: true, ..plain_config() };
    for seed in 1..=20 {
        let mut sites = Sites::new(seed, &config);
        for round in 1..=90 {
            sites.keep_sweeping();
            tick(&mut sites.tiny);
            assert!(sites.tiny.machine().is_sweeping() && !sites.whole.machine().is_sweeping());
            assert_eq!(backed_up(&sites.tiny), seqs(&sites.whole), "seed {seed}, round {round}");
            sites.follow(&mut check_rollups);
            if round % 15 == 0 {
                sites.catch_up(&mut check_rollups);
                // Neither its own ticks nor a new configuration make a standby take a step.
                tick(&mut sites.copy);
                sites.copy.configure(sites.copy.config());
                sites.copy.restart().unwrap();
                assert_eq!(seqs(&sites.copy), seqs(&sites.tiny), "seed {seed}, round {round}");
                assert_eq!(backed_up(&sites.copy), seqs(&sites.whole), "seed {seed}, round {round}");
                let promoted = promoted(&sites.copy).unwrap();
                assert_eq!(seqs(&promoted), seqs(&sites.whole), "seed {seed}, round {round}");
            }
        }
    }
}

#[test]
fn a_promotion_completes_the_release_of_a_deleted_consumers_messages() {
    let config = StreamConfig { retention: RetentionPolicy::Interest, ..plain_config() };
    let mut sites = Sites::new(1, &config);
    let [all, one] = ["all", "one"].map(|name| ConsumerName::parse(name).unwrap());
    sites.in_both(|site| site.create_consumer(&all, "s.*"));
    sites.in_both(|site| site.create_consumer(&one, "s.1"));
    (0..30).for_each(|_| sites.publish(""));

    let delete = StreamCommand::DeleteConsumer { now: NOW, name: all, incarnation: None };
    sites.in_both(|site| drop(site.apply(&delete)));

    assert!(sites.tiny.machine().is_releasing());
    while sites.tiny.machine().is_sweeping() {
        sites.publish("");
        sites.catch_up(&mut |_| {});
        assert_eq!(seqs(&promoted(&sites.copy).unwrap()), seqs(&sites.whole));
        tick(&mut sites.tiny);
    }
}
