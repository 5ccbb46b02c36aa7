//! The problem of streams whose state outgrows the server's memory.

use std::cmp::Reverse;

use levee_config::memory::Memory;
use levee_replica::stream::{StreamHost, memory};
use levee_reports::problemz::{Affected, Problem, kinds};

/// The cause names this many streams.
const NAMED_MAX: usize = 3;

pub(super) fn problem(host: &StreamHost) -> Option<Problem> {
    let (used, limit) = (host.memory.bytes(), Memory::of_process());
    if used < limit.state_warning() {
        return None;
    }
    let mut replicas = host.replicas().all();
    // The sizes change during the sort.
    replicas.sort_by_cached_key(|replica| Reverse(memory::of_replica(replica)));
    let largest = replicas.iter().take(NAMED_MAX).map(|replica| {
        let (stream, mebibytes) = (replica.assignment(), memory::of_replica(replica).div_ceil(1 << 20));
        format!("{} of account {} ({mebibytes} MiB)", stream.config.name, stream.account)
    });
    let (kind, effect) = if host.memory.is_refusing() {
        (kinds::SUBJECTS_REFUSED, ", so it refuses new subjects")
    } else {
        (kinds::MEMORY_LOW, "")
    };
    let (used, limit, largest) =
        (used.div_ceil(1 << 20), limit.bytes() >> 20, Vec::from_iter(largest).join(", "));
    let cause =
        format!("its streams take about {used} of its {limit} MiB of memory{effect}; largest: {largest}");
    Some(kind.of(Affected::server(&host.nodes.identity().name), cause))
}
