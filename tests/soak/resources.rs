//! Samples the memory and file descriptors of the server that is never restarted, and judges whether they are flat.
//!
//! The server's caches have their smallest sizes, because the load would take the whole run to fill larger ones. They and
//! the streams fill during the first minutes, and after that memtables and leaderships make the values swing. So the first
//! two fifths of a run are ignored, and the median of the middle fifth is compared with that of the last fifth.

use std::fmt;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use levee_tests::cluster::Node;
use tokio::task::JoinHandle;

const INTERVAL: Duration = Duration::from_secs(1);
/// In a shorter run the middle fifth falls into the warm-up.
const JUDGED_SAMPLES_MIN: usize = 1100;
/// Memtables, caches and leaderships make the memory swing. The rest is for the allocator.
const MEMORY_GROWTH_MAX_MIB: u64 = 32;
/// Write-ahead logs and requests to the tier make the number vary.
const DESCRIPTOR_GROWTH_MAX: u64 = 8;
/// The gateway starts its worker processes on demand, and each takes four descriptors.
const WORKER_DESCRIPTOR_GROWTH_MAX: u64 = 16;

pub(crate) struct Monitor {
    name: String,
    before_load: Sample,
    samples: Arc<Mutex<Vec<Sample>>>,
    task: JoinHandle<()>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Sample {
    /// Anonymous memory, resident or swapped out. The pages of the program's file do not count.
    memory_mib: u64,
    /// Without the sockets, which come and go with the clients at each failover, and the next two.
    descriptors: u64,
    /// Tables and value segments, whose number follows the data. One that stays open after its deletion counts in `descriptors`.
    data_files: u64,
    /// The pipes and process handles of worker processes.
    of_workers: u64,
}

/// The course of one value over the run.
pub(crate) struct Trend {
    what: String,
    /// The median of each fifth of the run.
    medians: Vec<u64>,
    growth_max: u64,
    is_judged: bool,
}

impl Monitor {
    pub(crate) fn start(node: &Node) -> Result<Self> {
        let pid = node.pid().context("the server does not run")?;
        let samples = Arc::<Mutex<Vec<Sample>>>::default();
        let shared = Arc::clone(&samples);
        let task = tokio::spawn(async move {
            let mut interval = tokio::time::interval(INTERVAL);
            while let Ok(sample) = Sample::of(pid) {
                shared.lock().unwrap_or_else(PoisonError::into_inner).push(sample);
                interval.tick().await;
            }
        });
        Ok(Self { name: node.name().to_owned(), before_load: Sample::of(pid)?, samples, task })
    }

    pub(crate) fn latest(&self) -> String {
        let samples = self.samples.lock().unwrap_or_else(PoisonError::into_inner);
        let Sample { memory_mib, descriptors, data_files, of_workers } =
            samples.last().unwrap_or(&self.before_load);
        format!(
            "{} has {memory_mib} MiB, {data_files} descriptors of data files, {of_workers} of workers and {descriptors} others",
            self.name
        )
    }

    pub(crate) fn trends(&self) -> [Trend; 3] {
        let samples = self.samples.lock().unwrap_or_else(PoisonError::into_inner);
        let trend = |what: &str, value: fn(&Sample) -> u64, growth_max| {
            let values: Vec<u64> = samples.iter().map(value).collect();
            Trend::of(format!("{what} of {}", self.name), &values, growth_max)
        };
        [
            trend("memory (MiB)", |sample| sample.memory_mib, MEMORY_GROWTH_MAX_MIB),
            trend("file descriptors", |sample| sample.descriptors, DESCRIPTOR_GROWTH_MAX),
            trend("worker descriptors", |sample| sample.of_workers, WORKER_DESCRIPTOR_GROWTH_MAX),
        ]
    }
}

impl Drop for Monitor {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Sample {
    fn of(pid: u32) -> Result<Self> {
        let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
        let kibibytes = |field: &str| -> Option<u64> {
            status.lines().find_map(|line| line.strip_prefix(field))?.split_whitespace().next()?.parse().ok()
        };
        let memory =
            kibibytes("RssAnon:").context("the server has exited")? + kibibytes("VmSwap:").unwrap_or(0);
        let mut sample = Self { memory_mib: memory >> 10, ..Self::default() };
        for descriptor in std::fs::read_dir(format!("/proc/{pid}/fd"))?.flatten() {
            let target = std::fs::read_link(descriptor.path()).unwrap_or_default();
            // The target of a deleted file ends with " (deleted)".
            match &*target.to_string_lossy() {
                target if target.starts_with("socket:") => {}
                target if target.starts_with("pipe:") || target.contains("pidfd") => sample.of_workers += 1,
                target if target.ends_with(".sst") || target.ends_with(".values") => sample.data_files += 1,
                _ => sample.descriptors += 1,
            }
        }
        Ok(sample)
    }
}

impl Trend {
    fn of(what: String, values: &[u64], growth_max: u64) -> Self {
        let median = |fifth: usize| {
            let mut part = values[values.len() * fifth / 5..values.len() * (fifth + 1) / 5].to_vec();
            part.sort_unstable();
            part.get(part.len() / 2).copied().unwrap_or(0)
        };
        Self {
            what,
            medians: (0..5).map(median).collect(),
            growth_max,
            is_judged: values.len() >= JUDGED_SAMPLES_MIN,
        }
    }

    fn is_flat(&self) -> bool {
        self.medians[4] <= self.medians[2] + self.growth_max
    }

    pub(crate) fn check(&self) -> Result<()> {
        ensure!(self.is_flat() || !self.is_judged, "{self}");
        Ok(())
    }
}

impl fmt::Display for Trend {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}, median of each fifth: {:?}, ", self.what, self.medians)?;
        match (self.is_judged, self.is_flat()) {
            (false, _) => write!(out, "not judged in a run under 20 minutes"),
            (true, true) => write!(out, "flat"),
            (true, false) => write!(out, "GROWING by more than {}", self.growth_max),
        }
    }
}

#[test]
fn a_leak_is_told_from_a_warm_up_and_from_swings() {
    let judged = |value: fn(u64) -> u64| {
        let values: Vec<u64> = (0..1800).map(value).collect();
        Trend::of(String::new(), &values, MEMORY_GROWTH_MAX_MIB).check()
    };

    assert!(judged(|second| second.min(600) / 3 + second % 60).is_ok());
    assert!(judged(|second| second.min(600) / 3 + second % 60 + second / 15).is_err());
}
