//! Deterministic simulation of the real cluster. Up to seven [servers](node) in two sites run the product's router, peers,
//! Raft transport, site links and JetStream, in [virtual time](clock). Their disks, their [network] and their [object
//! store](bucket) are simulated. A seed decides which [features](plan) the clients use, which [faults] occur, and which
//! [thresholds] are so low that small streams reach them.
//!
//! ```text
//! cargo sim                                    the default seeds
//! LEVEE_SIM_SEEDS=2000 cargo sim               more seeds
//! LEVEE_SIM_FIRST=5000 cargo sim               other seeds
//! LEVEE_SIM_SEED=17 cargo sim seeds            one seed; its trace is kept in a file
//! LEVEE_SIM_THRESHOLDS=sweep.step              lower only these thresholds
//! LEVEE_SIM_LOG=levee=debug                    more of the servers' logs in the trace
//! ```
//!
//! Every run is a separate process, which isolates it from earlier runs and lets a hang be detected.
//! [`scheduler`] and [`entropy`] explain why a seed repeats. A [run] begins with empty servers, whose clients then work
//! during faults. Then everything heals, and the cluster must converge.
//!
//! | checks | of |
//! |---|---|
//! | [`oracle`], [`model`] | every applied entry and every PubAck, against a reference model and the other replicas |
//! | [`deliveries`] | every delivery and ack |
//! | [`gets`], [`counters`], [`atomic_batches`], [`fast_batches`], [`schedules`], [`copies`], [`restores`] | one feature each |
//! | [`partitions`] | a partitioned stream that grows, and the consumers that span it |
//! | [`failover`] | an application through switchovers and promotions |
//! | [`catch_up`] | a diverged follower whose snapshot is interrupted |
//! | [`maintenance`] | the scrub, leader balancing, and recovery from a lost quorum |
//! | [`inspection`] | the contents of all replicas at the end, and again after a power cut |
//!
//! In [`generated`] runs, the seed draws the streams and their edges too, and takes them through the site and backup commands.
//! Runs of a third kind have Kafka [`transactions`], and those of a fourth check [`liveness`] while a fault stays. A fifth
//! kind cuts the power of streams with [`early_acks`]. A [`scripted`] run takes its steps from another program.
//!
//! The tests named `the_oracle_notices_*` [inject a bug](injected_bug) that these checks must find. [`sites`] is a separate,
//! much faster simulation of the replication protocol alone.
#![allow(clippy::disallowed_methods, reason = "everything here runs in virtual time and in one thread")]

mod atomic_batches;
mod bit_rot;
mod bucket;
mod catch_up;
mod clients;
mod clock;
mod connection;
mod consumer_resets;
mod consumers;
mod copies;
mod counters;
mod deliveries;
mod dispatcher;
mod early_acks;
mod entropy;
mod failover;
mod fast_batches;
mod faults;
mod fetch;
mod generated;
mod gets;
mod host;
mod injected_bug;
mod inspection;
mod liveness;
mod maintenance;
mod model;
mod network;
mod node;
mod oracle;
mod partitions;
mod plan;
mod process;
mod publishing;
mod replica;
mod restores;
mod rng;
mod run;
mod scheduler;
mod schedules;
mod scripted;
mod sites;
mod streams;
mod subscribers;
mod thresholds;
mod trace;
mod transactions;
mod world;

use injected_bug::InjectedBug;
use plan::{Feature, Plan};
use process::{Ended, Run, many, number};

/// Default number of seeds: a few dozen, of one or two CPU seconds each.
const SEEDS: u64 = 48;
/// Events that so many seeds must reach, or a part of the simulation has stopped working.
const EXERCISED: &[&str] = &[
    "PubAcks",
    "deliveries",
    "gets",
    "sweeps of purges",
    "sweeps of rollups",
    "sweeps of released messages",
    "sweeps for a limit per subject",
    "removals in chunks",
    "snapshots",
    "catch-ups by difference",
    "resumed catch-ups",
    "diverged followers",
    "repairs",
    "scrubs",
    "restores",
    "recoveries",
    "replicas moved",
    "disks replaced",
    "objects deleted",
    "lost responses",
    "switchovers",
    "promotions",
    "growths",
    "failovers of partitions",
    "restored partitions",
];
/// The same for generated topologies.
const TOPOLOGIES: u64 = 32;
const EXERCISED_BY_TOPOLOGIES: &[&str] =
    &["switchovers", "promotions", "rejoins", "recoveries", "restores", "deliveries over the leaf link"];
/// The same for transactions, whose seeds take about three CPU seconds each.
const PIPELINES: u64 = 10;
const EXERCISED_BY_PIPELINES: &[&str] = &[
    "commits",
    "aborts",
    "zombies",
    "repeated requests",
    "late requests",
    "fetched records",
    "delivered records",
    "records for gets",
    "records for core subscribers",
    "switchovers",
    "zero-loss promotions",
    "lossy promotions",
];

#[test]
fn seeds_keep_every_promise() {
    run_seeds("seeds_keep_every_promise", Run::of, SEEDS, EXERCISED);
}

#[test]
fn topologies_keep_exact_copies() {
    run_seeds("topologies_keep_exact_copies", Run::generated, TOPOLOGIES, EXERCISED_BY_TOPOLOGIES);
}

#[test]
fn transactions_stay_whole() {
    run_seeds("transactions_stay_whole", Run::transactional, PIPELINES, EXERCISED_BY_PIPELINES);
}

#[test]
fn streams_serve_while_a_fault_stays() {
    run_seeds("streams_serve_while_a_fault_stays", Run::lasting, 14, &["PubAcks during a fault"]);
}

#[test]
fn early_acks_are_lost_only_with_a_quorum() {
    let exercised = [
        "lost messages",
        "reported gaps",
        "interrupted recoveries",
        "votes of survivors",
        "options turned off",
        "disposable consumers",
    ];
    run_seeds("early_acks_are_lost_only_with_a_quorum", Run::early, 24, &exercised);
}

#[test]
fn the_oracle_notices_early_acks_from_a_mere_quorum() {
    must_notice_in(Run::early, InjectedBug::QuorumOfReceiptsCommits, &["has lost the acknowledged", "twice"]);
}

/// Runs the seeds that the environment selects, or else the first `seeds`.
fn run_seeds(test: &str, run_of: fn(u64) -> Run, seeds: u64, exercised: &[&str]) {
    let runs: Vec<Run> = match number("LEVEE_SIM_SEED") {
        Some(seed) => vec![Run { keep_trace: true, ..run_of(seed) }],
        None => {
            let first = number("LEVEE_SIM_FIRST").unwrap_or(1);
            (first..first + number("LEVEE_SIM_SEEDS").unwrap_or(seeds)).map(run_of).collect()
        }
    };

    let ended = many(&runs);

    let mut failed = Vec::new();
    for (run, ended) in runs.iter().zip(&ended) {
        match ended {
            Ended::Kept(summary) => println!("seed {}: {summary}", run.seed),
            Ended::Broken(why) => failed.push(format!(
                "seed {}: {why}\n  repeat it: LEVEE_SIM_SEED={} cargo sim {test}\n  trace: {}",
                run.seed,
                run.seed,
                run.trace_file().display()
            )),
        }
    }
    assert!(failed.is_empty(), "{} of {} seeds failed\n{}", failed.len(), runs.len(), failed.join("\n"));
    if runs.len() as u64 >= seeds {
        for event in exercised {
            let has_event = |ended: &Ended| matches!(ended, Ended::Kept(summary) if summary.contains(event));
            assert!(ended.iter().any(has_event), "no run had {event}");
        }
    }
}

/// This seed has zero-loss writes in flight while a rejoin sets their stream aside.
#[test]
fn a_stream_that_is_set_aside_confirms_nothing() {
    let ended = many(&[Run::of(91).pinned("set-aside")]);
    assert!(matches!(&ended[..], [Ended::Kept(summary)] if summary.contains("promotions")), "{ended:?}");
}

#[test]
fn seeds_that_found_defects_pass() {
    let seeds = [
        (473, "deposed-leader-applies-reset"),
        (573, "retry-behind-refused-copy"),
        (887, "leader-starts-during-shutdown"),
        (1349, "appends-outlive-snapshot"),
        (1727, "retry-of-tiered-original"),
    ];
    let mut runs = Vec::from(seeds.map(|(seed, label)| Run::of(seed).pinned(label)));
    let topologies = [
        (739, "promoted-within-a-batch"),
        (1164, "reader-of-a-replaced-standby"),
        (1327, "replica-repeats-an-earlier-fork"),
    ];
    runs.extend(topologies.map(|(seed, label)| Run::generated(seed).pinned(label)));
    let ended = many(&runs);
    assert!(ended.iter().all(|ended| matches!(ended, Ended::Kept(_))), "{ended:?}");
}

#[test]
fn the_same_seed_writes_the_same_trace() {
    let features = [Feature::Sites, Feature::Tier, Feature::Snapshots, Feature::Recovery];
    let seeds: std::collections::BTreeSet<u64> = features
        .into_iter()
        .filter_map(|feature| (1..).find(|seed| Plan::draw(*seed, InjectedBug::None).has(feature)))
        .collect();
    for run in seeds.into_iter().map(Run::of).chain([1, 2].map(Run::generated)).chain([Run::transactional(1)])
    {
        let (seed, again) = (run.seed, |label| Run { keep_trace: true, label, ..run.clone() });
        let runs = [again("once"), again("again")];

        let ended = many(&runs);

        assert!(ended.iter().all(|ended| matches!(ended, Ended::Kept(_))), "seed {seed}: {ended:?}");
        let traces =
            runs.each_ref().map(|run| std::fs::read_to_string(run.trace_file()).expect("a trace was kept"));
        assert!(traces[0].lines().count() > 200, "seed {seed}: a trace says what happened");
        let differs = traces[0].lines().zip(traces[1].lines()).position(|(once, again)| once != again);
        assert!(
            traces[0] == traces[1],
            "seed {seed}: the traces differ from line {}: {} and {}",
            differs.map_or(0, |line| line + 1),
            runs[0].trace_file().display(),
            runs[1].trace_file().display()
        );
    }
}

#[test]
fn the_oracle_notices_a_promotion_that_loses_acknowledged_writes() {
    must_notice(InjectedBug::StandbyIsNotAwaited, &["has lost"]);
}

#[test]
fn the_oracle_notices_an_object_store_that_loses_messages() {
    must_notice(InjectedBug::ObjectsAreLost, &["from the object store"]);
}

#[test]
fn the_oracle_notices_a_read_that_returns_corrupt_bytes() {
    must_notice(InjectedBug::ChecksumsAreIgnored, &["returned corrupt bytes"]);
}

#[test]
fn the_oracle_notices_acks_before_the_sync() {
    must_notice(
        InjectedBug::AckBeforeSync,
        &[
            "acknowledged",
            "was applied there before",
            "was not applied when",
            "comes next",
            // The lost entries may have recorded consumer progress.
            "was the last that the log or this leader had",
            "its ack was confirmed",
        ],
    );
}

#[test]
fn the_oracle_notices_a_retry_that_is_stored_twice() {
    must_notice(InjectedBug::RetryWithoutId, &["is stored twice"]);
}

#[test]
fn the_oracle_notices_a_replica_that_decides_differently() {
    must_notice(
        InjectedBug::OneReplicaDiffers,
        &["the outcome was", "the stream had", "the state is not", "the model"],
    );
}

#[test]
fn the_oracle_notices_a_disk_that_loses_synced_messages() {
    must_notice(
        InjectedBug::DiskForgetsBlocks,
        &["does not read", "is not there", "does not start", "failed"],
    );
}

#[test]
fn the_oracle_notices_deliveries_after_a_confirmed_ack() {
    must_notice(InjectedBug::AcksAreForgotten, &["its ack was confirmed", "in clients' hands"]);
}

#[test]
fn the_oracle_notices_unsent_messages_marked_as_delivered() {
    must_notice(
        InjectedBug::DeliveriesAreSkipped,
        &["never sent", "which nobody was sent", "never delivered", "could be had"],
    );
}

#[test]
fn the_oracle_notices_dead_letters_that_are_not_stored() {
    must_notice(InjectedBug::LettersAreLost, &["settled as Terminated without a reason"]);
}

#[test]
fn the_oracle_notices_a_consumer_that_ignores_its_configuration() {
    must_notice(
        InjectedBug::LeadersForgetOptions,
        &[
            "more often than",
            "is marked with attempt",
            "of the same key is not done",
            "has not heard of it",
            "in clients' hands",
            "without a reason",
        ],
    );
}

#[test]
fn the_oracle_notices_a_consumer_that_ignores_its_pause() {
    must_notice(InjectedBug::ChangesAreForgotten, &["is paused until", "in clients' hands", "could be had"]);
}

#[test]
fn the_oracle_notices_a_consumer_that_ignores_its_reset() {
    must_notice(
        InjectedBug::ResetsAreForgotten,
        &["has heard of a reset", "after everything healed", "in clients' hands", "could be had"],
    );
}

#[test]
fn the_oracle_notices_an_increment_that_counts_twice() {
    must_notice(InjectedBug::RetriesCountAgain, &["shows"]);
}

#[test]
fn the_oracle_notices_a_partial_batch() {
    must_notice(InjectedBug::BatchesAreTorn, &["only part of", "part of it must not be"]);
}

#[test]
fn the_oracle_notices_a_hole_in_a_fast_batch() {
    must_notice(
        InjectedBug::ChainsAreLoose,
        &[
            "there is a hole in it",
            "acknowledged is not there",
            "more is there than was counted",
            "is stored twice",
        ],
    );
}

#[test]
fn the_oracle_notices_acks_of_unstored_messages() {
    must_notice(
        InjectedBug::OutcomesAreAssumed,
        &["acknowledged is not there", "a hole in it", "stored twice", "ends at another sequence"],
    );
}

#[test]
fn the_oracle_notices_a_missed_schedule() {
    must_notice(InjectedBug::SchedulesAreForgotten, &["nothing comes of what is scheduled"]);
}

#[test]
fn the_oracle_notices_a_pull_that_is_dropped() {
    must_notice(InjectedBug::StatusesAreDropped, &["neither its batch nor a status"]);
}

#[test]
fn the_oracle_notices_a_consumer_that_stalls() {
    must_notice(InjectedBug::LeadersUnderDeliver, &["could be had"]);
}

#[test]
fn the_oracle_notices_a_copy_that_lacks_messages() {
    must_notice(InjectedBug::OriginForgets, &["is not there", "lags behind"]);
}

#[test]
fn the_oracle_notices_an_ack_of_messages_that_the_copy_lacks() {
    must_notice(InjectedBug::AnswersAreEarly, &["is acked, and its copy has"]);
}

#[test]
fn the_oracle_notices_a_copy_that_ignores_delivery_gaps() {
    must_notice(InjectedBug::GapsAreOverlooked, &["is not there", "lags behind"]);
}

#[test]
fn the_oracle_notices_a_restore_that_lacks_messages() {
    must_notice(InjectedBug::RestoreLeavesOut, &["of the archive is not there"]);
}

#[test]
fn the_oracle_notices_a_stale_read() {
    must_notice(InjectedBug::ReadWithoutBarrier, &["a read returned before"]);
}

#[test]
fn the_oracle_notices_a_get_that_a_deposed_leader_answers() {
    must_notice(InjectedBug::LeaderReadsAlone, &["a direct get returned"]);
}

#[test]
fn the_checks_of_topologies_notice_duplicates_and_gaps() {
    must_notice_in(Run::generated, InjectedBug::RetryWithoutId, &["is stored twice"]);
    must_notice_in(Run::generated, InjectedBug::OriginForgets, &["it lacks", "never had"]);
}

#[test]
fn the_oracle_notices_anomalies_of_transactions() {
    must_notice_in(Run::transactional, InjectedBug::FetchesReadUncommitted, &["aborted read"]);
    must_notice_in(Run::transactional, InjectedBug::OnePartitionAborts, &["torn transaction"]);
    must_notice_in(Run::transactional, InjectedBug::OffsetsAreNotSent, &["repeats or skips input"]);
}

fn must_notice(injected_bug: InjectedBug, words: &[&str]) {
    must_notice_in(Run::of, injected_bug, words);
}

/// Runs seeds until one fails, whose failure must contain one of `words`.
fn must_notice_in(run_of: fn(u64) -> Run, injected_bug: InjectedBug, words: &[&str]) {
    for seed in 1..=32 {
        if let [Ended::Broken(why)] =
            &many(&[Run { injected_bug, label: injected_bug.name(), ..run_of(seed) }])[..]
        {
            assert!(words.iter().any(|word| why.contains(word)), "{injected_bug:?} was noticed as: {why}");
            return;
        }
    }
    panic!("{injected_bug:?} went unnoticed");
}

/// The entry point of the child processes that the other tests start.
#[test]
#[ignore = "one run, as the other tests start it"]
fn one_run() {
    process::one_run();
}
