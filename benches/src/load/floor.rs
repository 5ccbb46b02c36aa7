//! Lower bounds on publish latency for any server: a disk sync and a network round trip.

use crate::client::Client;
use crate::disk;
use crate::figures::{Figure, Outcome};
use crate::pace::{self, Pace};
use crate::servers::Servers;

const TIMES: u64 = 500;
/// A lower rate would take longer than the load itself.
const PER_SECOND_MIN: u64 = 250;

/// Measures both in turn, at the rate of the latency measurement, because idle CPUs and disks respond more
/// slowly.
pub fn measure(servers: &Servers, address: &str, per_second: u64) -> anyhow::Result<Outcome> {
    let mut client = Client::connect(address)?;
    let mut write = disk::small_writes(&servers.beside("disk.probe"))?;
    let mut outcome = Outcome::default();
    outcome.set(Figure::RoundTripP50Us, median_us(per_second, || client.flush_barrier())?);
    outcome.set(Figure::SyncP50Us, median_us(per_second, || Ok(write()?))?);
    Ok(outcome)
}

fn median_us(per_second: u64, mut once: impl FnMut() -> anyhow::Result<()>) -> anyhow::Result<f64> {
    pace::sleep_exactly();
    let pace = Pace::start(per_second.max(PER_SECOND_MIN) as f64);
    let mut times = pace::histogram();
    for n in 0..TIMES {
        let _due = pace.wait_for(n);
        let begun = pace.since_ns(0);
        once()?;
        times.saturating_record(pace.since_ns(begun));
    }
    Ok(times.value_at_quantile(0.5) as f64 / 1e3)
}
