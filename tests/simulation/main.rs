//! Deterministic simulation of a cluster: three nodes in one thread and in virtual time, running the real
//! rules, message store, Raft groups and consumer drivers. A seed decides how the disks and the network fail,
//! and an oracle checks the results. In some runs the nodes also run the broker's JetStream layer ([`node`]),
//! which serves one stream end to end ([`end_to_end`]).
//!
//! ```text
//! cargo sim                                    the default seeds
//! LEVEE_SIM_SEEDS=2000 cargo sim               more seeds
//! LEVEE_SIM_FIRST=5000 cargo sim               other seeds
//! LEVEE_SIM_SEED=17 cargo sim seeds            one seed; its trace is kept in a file
//! ```
//!
//! Every run is a separate process, which isolates it from earlier runs and lets a hang be detected.
//! [`entropy`] explains why a seed is reproducible. A run begins with a fault phase, in which clients work
//! while [`faults`] are injected. Then everything heals and the cluster must converge: one leader, and
//! identical replicas that hold every acknowledged write exactly once. The oracle checks throughout.
#![allow(clippy::disallowed_methods, reason = "everything here runs in virtual time and in one thread")]

mod atomic_batches;
mod bit_rot;
mod client_network;
mod clients;
mod consumer_host;
mod consumer_resets;
mod consumers;
mod counters;
mod deliveries;
mod dispatcher;
mod end_to_end;
mod entropy;
mod fast_batches;
mod faults;
mod ingest;
mod leader;
mod mirrors;
mod model;
mod node;
mod oracle;
mod peer_network;
mod plan;
mod process;
mod reopening;
mod replica;
mod restores;
mod rng;
mod run;
mod schedules;
mod sites;
mod source_consumers;
mod streams;
mod subscribers;
mod trace;
mod world;

use plan::InjectedBug;
use process::{Ended, Run, many, number};

/// Default number of seeds: a few dozen, which take well under a minute.
const SEEDS: u64 = 48;

#[test]
fn seeds_keep_every_promise() {
    let runs: Vec<Run> = match number("LEVEE_SIM_SEED") {
        Some(seed) => vec![Run { keep_trace: true, ..Run::of(seed) }],
        None => {
            let first = number("LEVEE_SIM_FIRST").unwrap_or(1);
            (first..first + number("LEVEE_SIM_SEEDS").unwrap_or(SEEDS)).map(Run::of).collect()
        }
    };

    let ended = many(&runs);

    let mut failed = Vec::new();
    for (run, ended) in runs.iter().zip(&ended) {
        match ended {
            Ended::Kept(summary) => println!("seed {}: {summary}", run.seed),
            Ended::Broken(why) => failed.push(format!(
                "seed {}: {why}\n  repeat it: LEVEE_SIM_SEED={} cargo sim seeds_keep_every_promise\n  trace: {}",
                run.seed,
                run.seed,
                run.trace_file().display()
            )),
        }
    }
    assert!(failed.is_empty(), "{} of {} seeds failed\n{}", failed.len(), runs.len(), failed.join("\n"));
}

#[test]
fn the_same_seed_writes_the_same_trace() {
    let seeds = (1..).filter(|seed| plan::Plan::draw(*seed, InjectedBug::None).repeats_exactly).take(4);
    for seed in seeds {
        let again = |label| Run { keep_trace: true, label, ..Run::of(seed) };
        let runs = [again("once"), again("again")];

        let ended = many(&runs);

        assert!(ended.iter().all(|ended| matches!(ended, Ended::Kept(_))), "seed {seed}: {ended:?}");
        let traces =
            runs.each_ref().map(|run| std::fs::read_to_string(run.trace_file()).expect("a trace was kept"));
        assert!(traces[0].lines().count() > 500, "seed {seed}: a trace says what happened");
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
fn flipped_bits_are_repaired_from_other_replicas() {
    let seeds = (1..).filter(|seed| plan::Plan::draw(*seed, InjectedBug::None).bit_rot).take(2);
    let runs: Vec<Run> = seeds.map(|seed| Run { label: "bit-rot", ..Run::of(seed) }).collect();

    let ended = many(&runs);

    let has_repaired = |summary: &str| summary.ends_with("items repaired") && !summary.contains(" 0 items");
    assert!(
        ended.iter().all(|ended| matches!(ended, Ended::Kept(summary) if has_repaired(summary))),
        "{ended:?}"
    );
}

#[test]
fn the_oracle_notices_a_read_that_returns_corrupt_bytes() {
    must_notice_in(2, InjectedBug::ChecksumsAreIgnored, &["returned corrupt bytes"]);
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
        &["there is a hole in it", "more is there than was counted", "is stored twice"],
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
    // Few lost deliveries end up as a gap: three of these seeds show it. The bug may also keep consumers from
    // finishing.
    must_notice_in(32, InjectedBug::GapsAreOverlooked, &["is not there", "come to no end"]);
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

/// Runs a few seeds. At least one must fail, and every failure must contain one of `words`.
fn must_notice(injected_bug: InjectedBug, words: &[&str]) {
    must_notice_in(8, injected_bug, words);
}

fn must_notice_in(seeds: u64, injected_bug: InjectedBug, words: &[&str]) {
    let runs: Vec<Run> =
        (1..=seeds).map(|seed| Run { injected_bug, label: injected_bug.name(), ..Run::of(seed) }).collect();

    let ended = many(&runs);

    let noticed: Vec<&String> = ended
        .iter()
        .filter_map(|ended| match ended {
            Ended::Broken(why) => Some(why),
            Ended::Kept(_) => None,
        })
        .collect();
    assert!(!noticed.is_empty(), "{injected_bug:?} went unnoticed in {} runs", runs.len());
    for why in noticed {
        assert!(words.iter().any(|word| why.contains(word)), "{injected_bug:?} was noticed as: {why}");
    }
}

/// The entry point of the child processes that the other tests start.
#[test]
#[ignore = "one run, as the other tests start it"]
fn one_run() {
    process::one_run();
}
