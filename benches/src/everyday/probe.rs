//! Measures what a profile's disk and network deliver, without a server.

use std::fmt;
use std::fs::File;
use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, ensure};
use levee_tests::hardware::Hardware;
use levee_tests::place::Dir;
use rustix::fs::OFlags;

use super::{ROUND_TRIP, SYNC, percentile_ms, repeat};

const LENGTH: Duration = Duration::from_millis(300);
const SMALL_BYTES: usize = 4 << 10;
const LARGE_BYTES: usize = 1 << 20;
/// Enough to reach the limit of operations.
const THREADS: usize = 16;
/// By how much an emulation may be slower than its profile without a warning.
const TOLERANCE: f64 = 1.25;

/// The measured speed of a disk and a network. The times are medians.
#[derive(Clone, Copy, Debug)]
pub struct Delivered {
    sync_ms: f64,
    synced_write_ms: f64,
    syncs_per_second: f64,
    megabytes_per_second: f64,
    round_trip_ms: f64,
}

impl Delivered {
    /// Measures the emulated hardware, or this machine.
    pub fn measure(hardware: Option<&Hardware>) -> Result<Self> {
        let (round_trip_ms, dir) = (round_trip_ms(hardware)?, Dir::new("probe")?);
        let on_disk = move || {
            let time_ms = |flags| {
                anyhow::Ok(percentile_ms(&mut write(&dir.path().join("small"), SMALL_BYTES, flags)?, 50))
            };
            Ok(Self {
                sync_ms: time_ms(OFlags::empty())?,
                synced_write_ms: time_ms(OFlags::DSYNC)?,
                syncs_per_second: writes_per_second(dir.path(), SMALL_BYTES, THREADS)?,
                megabytes_per_second: writes_per_second(dir.path(), LARGE_BYTES, 2)? * LARGE_BYTES as f64
                    / 1e6,
                round_trip_ms,
            })
        };
        match hardware {
            Some(hardware) => hardware.disk()?.starter().run(on_disk),
            None => on_disk(),
        }
    }

    /// Fails if the emulation is faster than its profile, which load can not cause. Returns what is much slower.
    pub fn check(&self, hardware: &Hardware) -> Result<Vec<&'static str>> {
        let mut slowdowns = vec![
            ("a sync", self.sync_ms / 1e3 / SYNC.as_secs_f64()),
            ("a write with O_DSYNC", self.synced_write_ms / 1e3 / SYNC.as_secs_f64()),
            ("a round trip", self.round_trip_ms / 1e3 / ROUND_TRIP.as_secs_f64()),
        ];
        match hardware.limits {
            Some(limits) => slowdowns.extend([
                ("the rate of syncs", f64::from(limits.operations_per_second) / self.syncs_per_second),
                ("the throughput", f64::from(limits.bytes_per_second) / 1e6 / self.megabytes_per_second),
            ]),
            None => slowdowns
                .push(("the rate of syncs", THREADS as f64 / SYNC.as_secs_f64() / self.syncs_per_second)),
        }
        for (what, slowdown) in &slowdowns {
            ensure!(
                *slowdown >= 1.0,
                "{what} is faster than the profile allows; --scratch must not be on tmpfs. {self}"
            );
        }
        Ok(slowdowns
            .into_iter()
            .filter(|(_, slowdown)| *slowdown > TOLERANCE)
            .map(|(what, _)| what)
            .collect())
    }
}

impl fmt::Display for Delivered {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { sync_ms, synced_write_ms, syncs_per_second, megabytes_per_second, round_trip_ms } = self;
        write!(
            out,
            "Without a server, a sync took {sync_ms:.2} ms, a write with `O_DSYNC` {synced_write_ms:.2} ms, and a round trip \
             {round_trip_ms:.2} ms.\n{THREADS} threads made {syncs_per_second:.0} syncs a second, and two wrote \
             {megabytes_per_second:.0} MB a second."
        )
    }
}

/// Overwrites a file durably, again and again, and returns the time of each write.
fn write(path: &Path, bytes: usize, flags: OFlags) -> Result<Vec<Duration>> {
    let file = File::options()
        .write(true)
        .create(true)
        .custom_flags(flags.bits().cast_signed())
        .truncate(false)
        .open(path)?;
    let content = vec![1; bytes];
    let mut offsets = (0..16).map(|place| place * bytes as u64).cycle();
    repeat(LENGTH, || {
        file.write_all_at(&content, offsets.next().unwrap_or(0))?;
        if !flags.contains(OFlags::DSYNC) {
            file.sync_data().context("sync; the limits of a disk need Linux 6.5")?;
        }
        Ok(())
    })
}

fn writes_per_second(dir: &Path, bytes: usize, threads: usize) -> Result<f64> {
    let begun = Instant::now();
    let writes = std::thread::scope(|scope| {
        let start = |thread| {
            scope.spawn(move || write(&dir.join(format!("{bytes}-{thread}")), bytes, OFlags::empty()))
        };
        let mut writes = 0;
        for writer in Vec::from_iter((0..threads).map(start)) {
            writes += writer.join().map_err(|_| anyhow!("a writer panicked"))??.len();
        }
        anyhow::Ok(writes)
    })?;
    Ok(writes as f64 / begun.elapsed().as_secs_f64())
}

/// Echoes a byte over TCP between two servers' hosts.
fn round_trip_ms(hardware: Option<&Hardware>) -> Result<f64> {
    let (listener, mut near) = if let Some(network) = hardware.and_then(Hardware::network) {
        let listener =
            network.on_host(1, || Ok(TcpListener::bind((network.hosts()[1].address.as_str(), 0))?))?;
        let near = network.on_host(0, || Ok(TcpStream::connect(listener.local_addr()?)?))?;
        (listener, near)
    } else {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let near = TcpStream::connect(listener.local_addr()?)?;
        (listener, near)
    };
    let (far, _) = listener.accept()?;
    // It ends when `near` is closed.
    std::thread::spawn(move || std::io::copy(&mut &far, &mut &far));
    let mut times = repeat(LENGTH, || Ok(near.write_all(&[0]).and_then(|()| near.read_exact(&mut [0]))?))?;
    Ok(percentile_ms(&mut times, 50))
}
