//! The everyday calls on hardware like that of users, for the `everyday` binary.
//!
//! The calls and the emulation are those of the tests, which assert the counts that this prints.

pub mod probe;
pub mod table;

use std::time::{Duration, Instant};

use anyhow::{Result, anyhow};
use clap::ValueEnum;
use levee_tests::cluster::Setup;
use levee_tests::everyday::{Call, Caller, Testbed, Wait};
use levee_tests::hardware::{Hardware, Limits};
use levee_tests::program::Program;

use crate::pace::{self, Pace};

const SYNC: Duration = Duration::from_millis(2);
const ROUND_TRIP: Duration = Duration::from_millis(1);
const LIMITS: Limits = Limits { operations_per_second: 3000, bytes_per_second: 125_000_000 };
const PACED_PER_SECOND: f64 = 500.0;
/// The unrecorded time before a measurement, as a part of its length.
const WARM_UP: f64 = 0.1;
/// The time of a sync or a hop while they are counted. It is long beside a call's CPU time.
pub const COUNT_DELAY: Duration = Duration::from_millis(10);
const COUNT_ATTEMPTS: usize = 4;

/// A disk and a network.
#[derive(Clone, Copy, Debug, Eq, PartialEq, ValueEnum)]
pub enum Profile {
    /// This machine's disk, and loopback.
    Local,
    /// A sync of 2 ms, and a round trip of 1 ms.
    Cloud,
    /// The same, with a disk that is limited to 3,000 operations and 125 MB a second.
    Limited,
}

impl Profile {
    /// The heading of its table.
    #[must_use]
    pub fn title(self) -> &'static str {
        match self {
            Self::Local => "This machine",
            Self::Cloud => "A sync of 2 ms and a round trip of 1 ms",
            Self::Limited => "A sync of 2 ms, a round trip of 1 ms, 3,000 operations and 125 MB a second",
        }
    }

    /// Sets the hardware to this profile, and returns it unless the profile emulates nothing.
    pub fn apply(self, hardware: &mut Hardware) -> Option<&Hardware> {
        hardware.syncs.set(SYNC);
        hardware.packets.set(ROUND_TRIP / 2);
        hardware.limits = (self == Self::Limited).then_some(LIMITS);
        (self != Self::Local).then_some(hardware)
    }
}

/// A server program with its settings, which has a column in the tables.
#[derive(Clone, Debug)]
pub struct Contender {
    /// The column's heading.
    pub name: String,
    /// The program.
    pub program: Program,
    /// Options for its `jetstream` block.
    pub jetstream: &'static str,
}

impl Contender {
    /// Starts new servers.
    pub fn start(&self, nodes: usize, hardware: Option<&Hardware>) -> Result<Testbed> {
        let (program, jetstream) = (Some(self.program.clone()), self.jetstream.to_owned());
        Testbed::start(Setup { nodes, program, jetstream, ..Setup::default() }, hardware)
    }
}

/// The name of a call's row.
#[must_use]
pub fn row_name(call: Call) -> &'static str {
    match call {
        Call::Publish => "publish, one caller",
        Call::PacedPublish => "publish, 500 a second",
        Call::BackgroundPublish => "publish, one caller, `fsync=background`",
        Call::BackgroundPacedPublish => "publish, 500 a second, `fsync=background`",
        Call::BackgroundPut => "key-value put, `fsync=background`",
        Call::LargePublish => "publish of 200 KB",
        Call::BatchPublish => "batch of 100 messages of 1 KiB",
        Call::CreateStream => "create a stream",
        Call::Get => "key-value get",
        Call::GetOnFollower => "key-value get on a follower",
        Call::ListKeys => "list 20 keys",
        Call::GetObject => "get an object of 10 KB",
        Call::Redeclare => "declare a stream and a consumer again",
    }
}

/// Repeats a call for `length`, and returns the time of each.
pub fn time(caller: &mut Caller, call: Call, length: Duration) -> Result<Vec<Duration>> {
    let mut run = |length| {
        if matches!(call, Call::PacedPublish | Call::BackgroundPacedPublish) {
            open_loop(caller, call, length)
        } else {
            repeat(length, || caller.call(call))
        }
    };
    run(length.mul_f64(WARM_UP))?;
    run(length)
}

/// The fewest syncs or hops in turn that a few attempts of a call have taken.
pub fn count(testbed: &mut Testbed, hardware: &Hardware, call: Call, wait: Wait) -> Result<u32> {
    (0..COUNT_ATTEMPTS).try_fold(u32::MAX, |fewest, _| Ok(fewest.min(testbed.count(hardware, call, wait)?)))
}

/// A publish is timed from when it was due, so that a stall shows in all that it delays.
fn open_loop(caller: &mut Caller, call: Call, length: Duration) -> Result<Vec<Duration>> {
    let publishes = (PACED_PER_SECOND * length.as_secs_f64()).ceil() as u64;
    let ((writer, publish), pace) = (caller.publisher(call), Pace::start(PACED_PER_SECOND).offset(1.0));
    std::thread::scope(|threads| {
        let sender = threads.spawn(|| {
            pace::sleep_exactly();
            (0..publishes).try_for_each(|n| {
                let _ = pace.wait_for(n);
                writer.write(&publish)
            })
        });
        let times =
            (0..publishes).map(|n| caller.receive_pub_ack().map(|()| pace.due(n).elapsed())).collect();
        sender.join().map_err(|_| anyhow!("the publisher panicked"))?.and(times)
    })
}

/// Does `work` until `length` has passed, and at least once. Returns the time of each.
fn repeat(length: Duration, mut work: impl FnMut() -> Result<()>) -> Result<Vec<Duration>> {
    let (end, mut times) = (Instant::now() + length, Vec::new());
    loop {
        let begun = Instant::now();
        work()?;
        let now = Instant::now();
        times.push(now - begun);
        if now >= end {
            return Ok(times);
        }
    }
}

/// The time in milliseconds that this percentage of some times does not exceed.
#[must_use]
pub fn percentile_ms(times: &mut [Duration], percent: usize) -> f64 {
    let rank = (times.len() * percent).div_ceil(100);
    times.select_nth_unstable(rank - 1).1.as_secs_f64() * 1e3
}
