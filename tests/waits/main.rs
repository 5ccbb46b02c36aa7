//! How many syncs and round trips each everyday call waits for, one after another.
//!
//! No test reads a clock. The emulated hardware counts syncs and packets with a logical clock, which load and background work
//! can only raise. So a call passes as soon as one attempt has the expected count, and a call that needs more never does.

use std::time::Duration;

use anyhow::{Result, ensure};
use levee_tests::cluster::Setup;
use levee_tests::everyday::{Call, Testbed, Wait};
use levee_tests::hardware::Hardware;
use levee_tests::program::Program;
use levee_tests::{network, skip};

/// Concurrent operations overlap only if they take longer than the machine's stalls. So the calls that have counted too many are
/// tried again on slower hardware.
const DELAYS_MS: [u64; 3] = [5, 25, 125];
/// For each call and delay.
const ATTEMPTS: usize = 12;

#[test]
fn syncs_on_one_server() -> Result<()> {
    let expected = [
        (Call::Publish, 1),
        (Call::PacedPublish, 1),
        (Call::BackgroundPublish, 0),
        (Call::BackgroundPut, 0),
        (Call::LargePublish, 1),
        (Call::BatchPublish, 1),
        (Call::Get, 0),
        (Call::ListKeys, 0),
        (Call::GetObject, 0),
        (Call::Redeclare, 0),
        // The entry of the meta group, and the new group's vote.
        (Call::CreateStream, 2),
    ];
    check(1, &Hardware::default(), Wait::Syncs, &expected)
}

#[test]
fn syncs_on_three_servers() -> Result<()> {
    if !network::is_within() {
        return network::run_within("syncs_on_three_servers");
    }
    let expected = [
        (Call::Publish, 1),
        (Call::BackgroundPublish, 0),
        (Call::BackgroundPut, 0),
        (Call::LargePublish, 1),
        (Call::BatchPublish, 1),
        (Call::Get, 0),
        (Call::GetOnFollower, 0),
        // The create and the delete of a consumer.
        (Call::ListKeys, 2),
        (Call::GetObject, 2),
        (Call::Redeclare, 0),
    ];
    check(3, &Hardware::with_network(3)?, Wait::Syncs, &expected)
}

#[test]
fn round_trips_on_three_servers() -> Result<()> {
    if !network::is_within() {
        return network::run_within("round_trips_on_three_servers");
    }
    let round_trips = [
        (Call::Publish, 1),
        (Call::BackgroundPublish, 1),
        (Call::LargePublish, 1),
        (Call::Get, 1),
        (Call::GetOnFollower, 1),
        (Call::ListKeys, 2),
        (Call::GetObject, 3),
        // The leaders of the meta group and of the stream confirm their leadership, and the peers that they know the stream.
        (Call::Redeclare, 3),
    ];
    check(3, &Hardware::with_network(3)?, Wait::Hops, &round_trips.map(|(call, trips)| (call, 2 * trips)))
}

/// Reports all calls whose count differs. A count that is too low means a lost guarantee, such as an ack before the sync.
fn check(nodes: usize, hardware: &Hardware, wait: Wait, expected: &[(Call, u32)]) -> Result<()> {
    if !Program::subject()?.is_levee() {
        skip::not_claimed(
            module_path!(),
            "nats-server acknowledges before it syncs, and reads from any replica",
        );
        return Ok(());
    }
    let mut fewest = vec![u32::MAX; expected.len()];

    for delay_ms in DELAYS_MS {
        wait.slow_down(hardware, Duration::from_millis(delay_ms));
        let mut testbed = Testbed::start(Setup { nodes, ..Setup::steady() }, Some(hardware))?;
        for (&(call, expected), fewest) in expected.iter().zip(&mut fewest) {
            for _ in 0..ATTEMPTS {
                if *fewest > expected {
                    *fewest = testbed.count(hardware, call, wait)?.min(*fewest);
                }
            }
        }
        if expected.iter().zip(&fewest).all(|((_, expected), fewest)| fewest <= expected) {
            break;
        }
    }

    let wrong = expected.iter().zip(fewest).filter(|((_, expected), fewest)| fewest != expected);
    let wrong: Vec<String> = wrong
        .map(|((call, expected), fewest)| format!("{call:?} waits for {fewest}, not {expected}"))
        .collect();
    ensure!(wrong.is_empty(), "{wait:?} in turn: {}", wrong.join("; "));
    Ok(())
}
