//! The memory that this process may use, and its division among caches and queues.

use std::sync::LazyLock;

use crate::cgroup;
use crate::resources::memory_total;

const MIB: usize = 1 << 20;
/// nats-server's runtime reads this variable, so its deployments already state their memory in it.
const VARIABLE: &str = "GOMEMLIMIT";
const STATUS_FILE: &str = "/proc/self/status";

/// A server's memory. Its parts leave more than half to indexes, connections and the entries that peers send.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Memory(usize);

impl Memory {
    /// The least of the machine's memory, the limits of this process's cgroups, and `GOMEMLIMIT`, as of the first call.
    #[must_use]
    pub fn of_process() -> Self {
        static MEMORY: LazyLock<Memory> = LazyLock::new(|| {
            let granted = cgroup::process_limit();
            let least =
                granted.into_iter().chain(stated_limit().ok().flatten()).fold(memory_total(), u64::min);
            Memory(usize::try_from(least).unwrap_or(usize::MAX))
        });
        *MEMORY
    }

    /// All of it.
    #[must_use]
    pub fn bytes(self) -> usize {
        self.0
    }

    /// The default size of the store's caches. Beyond the 184 MiB that a busy server needs, they grow more slowly, because
    /// replays, tables and memory streams need the page cache.
    #[must_use]
    pub(crate) fn caches(self) -> usize {
        (self.0 / 6).min(184 * MIB).max(self.0 / 16).max(16 * MIB)
    }

    /// The percentage of their size that the caches of messages keep beside this much state of streams, and with this much
    /// [spare](Self::spare_bytes) memory. It falls evenly from where the state takes a quarter of the memory to [`Self::state_max`],
    /// and from where a quarter is spare to where none is.
    #[must_use]
    pub fn cache_percent(self, state_bytes: usize, spare_bytes: usize) -> usize {
        let step = self.state_max().saturating_sub(self.0 / 4) / 100;
        let beside_state = self.state_max().saturating_sub(state_bytes) / step.max(1);
        // In tenths, because the spare memory changes all the time.
        let within_spare = (spare_bytes / (self.0 / 40).max(1)).saturating_mul(10);
        beside_state.min(within_spare).clamp(10, 100)
    }

    /// What this process may still take, and other processes have left on the machine. That includes the page cache, which the
    /// kernel reclaims by itself. It asks the kernel.
    #[must_use]
    pub fn spare_bytes(self) -> usize {
        let own = (self.0 as u64).saturating_sub(kernel_bytes(STATUS_FILE, "RssAnon:").unwrap_or(0));
        own.min(kernel_bytes("/proc/meminfo", "MemAvailable:").unwrap_or(own)) as usize
    }

    /// The state of streams from which the operator is warned.
    #[must_use]
    pub fn state_warning(self) -> usize {
        self.0 / 2
    }

    /// The most state of streams that leaves room for the queues and connections.
    #[must_use]
    pub fn state_max(self) -> usize {
        self.0 / 8 * 5
    }

    /// For the publishes of this server's clients that await their acks. More would only wait longer.
    #[must_use]
    pub fn unanswered_publishes(self) -> usize {
        (self.0 / 16).clamp(4 * MIB, 128 * MIB)
    }

    /// For the blocks that this server's leaders have proposed. Every write of every stream waits behind them, so they exceed
    /// one round of the store's writer and the next only on a large server.
    #[must_use]
    pub fn proposals(self) -> usize {
        (self.0 / 64).clamp(2 * MIB, (self.0 / 512).clamp(16 * MIB, 64 * MIB))
    }

    /// For the messages that clients have not read yet.
    #[must_use]
    pub fn unread_messages(self) -> usize {
        self.0 / 8
    }

    /// For the messages that a protocol has encoded for one reader, and keeps for the next ones.
    #[must_use]
    pub fn encoded_messages(self) -> usize {
        (self.0 / 32).min(256 * MIB)
    }

    /// For a protocol's buffer of deliveries that takes `most` on a large server.
    #[must_use]
    pub fn delivery_buffer(self, most: usize) -> usize {
        self.unread_messages().max(64 * MIB).min(most)
    }
}

/// The resident memory of this process.
#[must_use]
pub fn resident_bytes() -> Option<u64> {
    kernel_bytes(STATUS_FILE, "VmRSS:")
}

fn kernel_bytes(file: &str, label: &str) -> Option<u64> {
    let text = std::fs::read_to_string(file).ok()?;
    let line = text.lines().find_map(|line| line.strip_prefix(label))?;
    line.trim().strip_suffix("kB")?.trim().parse::<u64>().ok()?.checked_mul(1024)
}

/// Whether this process has less than an eighth of its memory left. It asks the kernel.
#[must_use]
pub fn is_nearly_full() -> bool {
    resident_bytes().is_some_and(|resident| resident > Memory::of_process().0 as u64 / 8 * 7)
}

/// The limit in `GOMEMLIMIT`, or why it is ignored.
pub fn stated_limit() -> Result<Option<u64>, String> {
    parse_limit(&std::env::var_os(VARIABLE).unwrap_or_default().to_string_lossy())
}

fn parse_limit(text: &str) -> Result<Option<u64>, String> {
    if matches!(text, "" | "off") {
        return Ok(None);
    }
    let units = [("", 0), ("B", 0), ("KiB", 10), ("MiB", 20), ("GiB", 30), ("TiB", 40)];
    let bytes =
        |(unit, shift): (&str, u32)| text.strip_suffix(unit)?.parse::<u64>().ok()?.checked_mul(1 << shift);
    let limit = units.into_iter().find_map(bytes);
    limit
        .map(Some)
        .ok_or_else(|| format!("{VARIABLE}={text:?} is ignored: write a size such as 512MiB or 4GiB"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_variable_has_the_syntax_of_go() {
        for text in ["1073741824", "1073741824B", "1024MiB", "1GiB"] {
            assert_eq!(parse_limit(text), Ok(Some(1 << 30)));
        }
        assert_eq!(parse_limit("off"), Ok(None));
        for text in ["1GB", "1.5GiB", "-1", "99999999TiB"] {
            assert!(parse_limit(text).unwrap_err().contains(text));
        }
    }

    #[test]
    fn caches_shrink_as_the_state_of_streams_grows() {
        let percents =
            [0, 200, 350, 500, 900].map(|state| Memory(800 * MIB).cache_percent(state * MIB, 800 * MIB));

        assert_eq!(percents, [100, 100, 50, 10, 10]);
    }

    #[test]
    fn caches_shrink_as_the_spare_memory_runs_out() {
        let percents = [800, 200, 110, 0].map(|spare| Memory(800 * MIB).cache_percent(0, spare * MIB));

        assert_eq!(percents, [100, 100, 50, 10]);
        assert_eq!(Memory(1).spare_bytes(), 0);
        assert!((1..memory_total()).contains(&(Memory(usize::MAX).spare_bytes() as u64)));
    }

    #[test]
    fn caches_grow_with_the_memory() {
        let caches = [64, 512, 2048, 65_536].map(|mebibytes| Memory(mebibytes * MIB).caches() / MIB);

        assert_eq!(caches, [16, 85, 184, 4096]);
    }

    #[test]
    fn proposals_grow_with_the_memory() {
        let sizes = [64, 512, 2048, 8192, 16_384, 262_144];

        assert_eq!(sizes.map(|mebibytes| Memory(mebibytes * MIB).proposals() / MIB), [2, 8, 16, 16, 32, 64]);
    }
}
