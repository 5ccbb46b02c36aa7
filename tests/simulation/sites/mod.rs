//! Two simulated sites that replicate one stream, with the real stream machine and both real ends of the feed.
//!
//! Each site is one log, because the cluster simulation covers Raft. The link between them reorders, duplicates and loses
//! frames, and is cut at times. Clients publish, retry, delete, purge and consume; leaders restart from their checkpoints; an
//! operator switches over, promotes during cuts, and rejoins. After each log entry of the standby, an [oracle] promotes a
//! copy of it and checks that nothing is lost. `LEVEE_SIM_SEED` and `LEVEE_SIM_SEEDS` select runs as elsewhere.

mod clients;
mod feed;
mod limits;
mod oracle;
mod site;
mod sweeps;
mod world;

use self::world::World;
use crate::process::number;

/// A run takes some tens of milliseconds, so `LEVEE_SIM_SEEDS` only raises this.
const SEEDS: u64 = 200;

/// A deliberate fault in the protocol, to show that the checks notice it.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum InjectedBug {
    None,
    /// The standby takes updates in the order of their arrival.
    IgnoresOrder,
    /// The origin sends no ids of removed messages.
    OmitsRemovedIds,
    /// Zero-loss mode acknowledges without the standby.
    AcksEarly,
    /// The standby applies removals without waiting for the messages that caused them.
    RemovesAtOnce,
    /// The standby confirms a message that was replaced before it was sent, without having the replacement.
    ConfirmsGaps,
}

#[test]
fn sites_converge_through_reordering_duplication_and_loss() {
    levee_broker_core::invariants::check_any_size();
    let first = number("LEVEE_SIM_SEED").or_else(|| number("LEVEE_SIM_FIRST")).unwrap_or(1);
    let count = if number("LEVEE_SIM_SEED").is_some() {
        1
    } else {
        number("LEVEE_SIM_SEEDS").unwrap_or(0).max(SEEDS)
    };
    let mut totals = world::Counts::default();

    for seed in first..first + count {
        match World::new(seed, InjectedBug::None).run() {
            Ok(counts) => totals.add(&counts),
            Err(why) => {
                panic!("seed {seed}: {why}\n  repeat it: LEVEE_SIM_SEED={seed} cargo sim sites_converge")
            }
        }
    }

    println!("{totals:?}");
    assert!(count < SEEDS || totals.covers_everything(), "the seeds leave a case out: {totals:?}");
}

#[test]
fn the_checks_of_sites_notice_a_broken_protocol() {
    for injected_bug in [
        InjectedBug::IgnoresOrder,
        InjectedBug::OmitsRemovedIds,
        InjectedBug::AcksEarly,
        InjectedBug::RemovesAtOnce,
        InjectedBug::ConfirmsGaps,
    ] {
        let noticed = (1..=SEEDS).any(|seed| World::new(seed, injected_bug).run().is_err());

        assert!(noticed, "{injected_bug:?} went unnoticed");
    }
}

#[test]
fn a_standby_advances_in_bounded_space_under_overwrites_that_outrun_the_link() {
    for seed in 1..=8 {
        if let Err(why) = World::overwrite_without_pause(seed) {
            panic!("seed {seed}: {why}");
        }
    }
}
