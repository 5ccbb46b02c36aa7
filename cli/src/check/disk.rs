//! The disk of the store directory: file system, free space, and the latency of fsync, which every PubAck waits for.

use std::fs::File;
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::time::Duration;

use indicatif::HumanBytes;
use levee_config::{JetStream, disk_free};
use levee_protocol::time::Nanos;
use levee_runtime::clock::monotonic;

use super::{Finding, Verdict};
use crate::table::duration;

const SYNCS_MAX: usize = 500;
const MEASURE_TIME: Duration = Duration::from_secs(2);
const WRITE_BYTES: usize = 4096;
/// A 99th percentile above this is typical of a hard disk or a throttled network volume.
const SYNC_WARNING: Duration = Duration::from_millis(10);
/// The server refuses publishes below this.
const RESERVE_BYTES: u64 = 256 << 20;

/// File systems by their number in `statfs(2)`.
const UNSUITABLE: [(u32, &str); 4] = [
    (0x0102_1994, "is on tmpfs, so a reboot loses all messages"),
    (0x8584_58f6, "is on ramfs, so a reboot loses all messages"),
    (0x6969, "is on NFS; use a local disk"),
    (0x794c_7630, "is on overlayfs, so its data ends with the container; mount a volume"),
];

pub(super) fn check(jetstream: &JetStream) -> Vec<Finding> {
    let dir = jetstream.data_dir();
    // The server creates what is missing.
    let existing = dir.ancestors().find(|path| path.exists()).unwrap_or_else(|| Path::new("."));
    let latencies = match measure_syncs(existing) {
        Ok(latencies) => latencies,
        Err(error) => {
            return vec![
                Verdict::Failed.of("store", format!("can not write to {}: {error}", existing.display())),
            ];
        }
    };
    vec![location(&dir, existing), space(jetstream, disk_free(existing)), sync_latency(latencies)]
}

fn location(dir: &Path, existing: &Path) -> Finding {
    let kind = rustix::fs::statfs(existing).map_or(0, |disk| disk.f_type as u32);
    match UNSUITABLE.iter().find(|(number, _)| *number == kind) {
        Some((_, reason)) => Verdict::Warning.of("store", format!("{} {reason}", dir.display())),
        None => Verdict::Ok.of("store", format!("{} is writable", dir.display())),
    }
}

fn space(jetstream: &JetStream, free: u64) -> Finding {
    const CHECK: &str = "free space";
    let shown = HumanBytes(free);
    match jetstream.max_storage {
        _ if free < RESERVE_BYTES => Verdict::Failed
            .of(CHECK, format!("{shown}; publishes are refused below {}", HumanBytes(RESERVE_BYTES))),
        Some(max) if max > free => {
            Verdict::Warning.of(CHECK, format!("{shown}, less than max_file ({})", HumanBytes(max)))
        }
        _ => Verdict::Ok.of(CHECK, shown.to_string()),
    }
}

/// Appends and syncs small writes, as a log does. Returns at least one latency.
fn measure_syncs(dir: &Path) -> io::Result<Vec<Duration>> {
    let path = dir.join(format!(".levee-check-{}", std::process::id()));
    let mut file = File::options().write(true).create_new(true).mode(0o600).open(&path)?;
    // Unlinked at once, so that an interrupted check leaves nothing.
    std::fs::remove_file(&path)?;
    let (started, mut latencies) = (monotonic(), Vec::new());
    loop {
        let before = monotonic();
        file.write_all(&[0xa5; WRITE_BYTES])?;
        file.sync_data()?;
        latencies.push(before.elapsed());
        if latencies.len() == SYNCS_MAX || started.elapsed() >= MEASURE_TIME {
            return Ok(latencies);
        }
    }
}

fn sync_latency(mut latencies: Vec<Duration>) -> Finding {
    latencies.sort_unstable();
    let percentile = |percent: usize| latencies[(latencies.len() * percent).div_ceil(100) - 1];
    let shown = |latency: Duration| duration(Nanos(i64::try_from(latency.as_nanos()).unwrap_or(i64::MAX)));
    let figures = format!(
        "median {}, p99 {} in {} syncs",
        shown(percentile(50)),
        shown(percentile(99)),
        latencies.len()
    );
    if percentile(99) > SYNC_WARNING {
        Verdict::Warning.of("fsync", format!("{figures}; every PubAck waits for a sync, so use a local SSD"))
    } else {
        Verdict::Ok.of("fsync", figures)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn more_than_one_slow_sync_in_a_hundred_is_a_warning() {
        let with_slow = |slow: usize| {
            sync_latency((0..100).map(|at| Duration::from_millis(if at < slow { 40 } else { 1 })).collect())
        };

        assert_eq!(with_slow(1).result, Verdict::Ok);
        assert_eq!(with_slow(2).result, Verdict::Warning);
        assert!(with_slow(2).detail.starts_with("median 1.0 ms, p99 40 ms in 100 syncs"));
    }
}
