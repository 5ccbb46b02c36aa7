//! Samples the memory and file descriptors of the server that is never restarted, and judges whether they are flat.
//!
//! The server's read cache is filled before the run, because the load would take most of the run to fill it. Streams and
//! smaller caches fill during the first minutes, and after that memtables and leaderships make the values swing. So the first
//! two fifths of a run are ignored, and the median of the middle fifth is compared with that of the last fifth.

use std::fmt;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use async_nats::Client;
use bytes::Bytes;
use levee_tests::client::lead;
use levee_tests::cluster::Node;
use levee_tests::wait::wait_until;
use serde_json::json;
use tokio::task::JoinHandle;

use crate::load::{STALL_MAX, publish, request};

const INTERVAL: Duration = Duration::from_secs(1);
/// In a shorter run the middle fifth falls into the warm-up.
const JUDGED_SAMPLES_MIN: usize = 1100;
/// Under this load, RocksDB's 24 MiB of memtables take minutes to fill before each flush. The rest is for the allocator.
const MEMORY_GROWTH_MAX_MIB: u64 = 32;
/// A quarter more than the read cache, in messages of 512 KiB.
const BALLAST_MESSAGES: u64 = 160;
/// The number of table files and value segments varies by this much.
const DESCRIPTOR_GROWTH_MAX: u64 = 8;
/// Servers open some of their connections to each other on first use.
const SOCKET_GROWTH_MAX: u64 = 4;

pub(crate) struct Monitor {
    name: String,
    pid: u32,
    before_load: Sample,
    samples: Arc<Mutex<Vec<Sample>>>,
    task: JoinHandle<()>,
}

#[derive(Clone, Copy, Debug)]
struct Sample {
    /// Anonymous memory, resident or swapped out. The pages of the program's file do not count.
    memory_mib: u64,
    descriptors: u64,
    sockets: u64,
}

/// The course of one value over the run.
pub(crate) struct Trend {
    what: String,
    /// The median of each fifth of the run.
    medians: Vec<u64>,
    growth_max: u64,
    is_judged: bool,
}

/// Fills a server's read cache. A leader caches the blocks that it stores.
pub(crate) async fn warm_up(client: &Client, node: &Node) -> Result<()> {
    request(client, "STREAM.CREATE.BALLAST", &json!({ "name": "BALLAST", "num_replicas": 3 })).await?;
    lead(client, "BALLAST", node.name()).await?;
    let payload = Bytes::from(vec![b'x'; 512 << 10]);
    for number in 0..BALLAST_MESSAGES {
        publish(client, "BALLAST", &format!("ballast-{number}"), payload.clone()).await?;
    }
    Ok(())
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
        Ok(Self { name: node.name().to_owned(), pid, before_load: Sample::of(pid)?, samples, task })
    }

    pub(crate) fn latest(&self) -> String {
        let samples = self.samples.lock().unwrap_or_else(PoisonError::into_inner);
        let Sample { memory_mib, descriptors, .. } = samples.last().unwrap_or(&self.before_load);
        format!("{} has {memory_mib} MiB and {descriptors} descriptors", self.name)
    }

    pub(crate) fn trends(&self) -> [Trend; 2] {
        let samples = self.samples.lock().unwrap_or_else(PoisonError::into_inner);
        let trend = |what: &str, value: fn(&Sample) -> u64, growth_max| {
            let values: Vec<u64> = samples.iter().map(value).collect();
            Trend::of(format!("{what} of {}", self.name), &values, growth_max)
        };
        [
            trend("memory (MiB)", |sample| sample.memory_mib, MEMORY_GROWTH_MAX_MIB),
            trend("file descriptors", |sample| sample.descriptors, DESCRIPTOR_GROWTH_MAX),
        ]
    }

    /// Once the clients are gone, the server must return to the sockets that it had before them. This needs no warm-up, so
    /// short runs check it too. Returns a line for the summary.
    pub(crate) async fn sockets_are_released(&self) -> Result<String> {
        let before = self.before_load.sockets;
        // The clients are still closing, and the summary should not count them.
        tokio::time::sleep(3 * INTERVAL).await;
        wait_until("the server closes its sockets", STALL_MAX, async || {
            let after = Sample::of(self.pid)?.sockets;
            let line = format!("sockets of {}: {before} before the load, {after} after it", self.name);
            ensure!(after <= before + SOCKET_GROWTH_MAX, "{line}");
            Ok(Some(line))
        })
        .await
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
        let mut sample = Self { memory_mib: memory >> 10, descriptors: 0, sockets: 0 };
        for descriptor in std::fs::read_dir(format!("/proc/{pid}/fd"))?.flatten() {
            let target = std::fs::read_link(descriptor.path()).unwrap_or_default();
            sample.descriptors += 1;
            sample.sockets += u64::from(target.to_string_lossy().starts_with("socket:"));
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
