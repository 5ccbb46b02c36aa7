//! The CPU and memory cost of idle servers and streams.

use std::time::{Duration, Instant};

use crate::figures::{Figure, Outcome};
use crate::load::{many_streams, mib};
use crate::servers::Servers;

/// Idle time before the first measurement.
const REST: Duration = Duration::from_secs(3);
/// Idle time of the streams before they are measured. Levee's replicas quiesce after 20 s.
const STREAMS_REST: Duration = Duration::from_secs(33);

/// Measures the memory and the store of servers that have only the stream of their readiness check.
pub fn empty(servers: &Servers) -> anyhow::Result<Outcome> {
    std::thread::sleep(REST);
    let mut outcome = Outcome::default();
    outcome.set(Figure::IdleMemoryMib, mib(servers.memory()?));
    outcome.set(Figure::DiskMib, mib(servers.disk_bytes()?));
    Ok(outcome)
}

/// Measures memory without and with the streams, and CPU over `lasting`.
pub fn run(servers: &Servers, streams: u64, lasting: Duration) -> anyhow::Result<Outcome> {
    std::thread::sleep(REST);
    let empty = servers.memory()?;
    let created = many_streams::create(servers, streams)?;
    std::thread::sleep(STREAMS_REST);
    let (cpu, start) = (servers.cpu_seconds()?, Instant::now());
    std::thread::sleep(lasting);
    let cpu = servers.cpu_seconds()? - cpu;
    let mut outcome = Outcome::default();
    outcome.set(Figure::IdleCores, cpu / start.elapsed().as_secs_f64());
    outcome.set(Figure::MemoryAboveEmptyMib, mib(servers.memory()?.saturating_sub(empty)));
    outcome.set(Figure::CreateSeconds, created.as_secs_f64());
    Ok(outcome)
}
