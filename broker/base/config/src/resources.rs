//! Machine resources, for limits that default to a share of them.

use std::path::Path;

use crate::cgroup;

/// Total memory in bytes, capped by a container's limit. `u64::MAX` if unknown.
#[must_use]
pub fn memory_total() -> u64 {
    // Uses `sysinfo`, not /proc/meminfo: services may run with a /proc that shows only processes.
    let machine = rustix::system::sysinfo();
    let machine = machine.totalram.saturating_mul(u64::from(machine.mem_unit));
    least(machine, cgroup::container_limit())
}

fn least(machine: u64, granted: Option<u64>) -> u64 {
    let granted = granted.unwrap_or(u64::MAX);
    if machine == 0 { granted } else { granted.min(machine) }
}

/// Bytes available to this process on the disk that holds `path` or its nearest existing ancestor. 0 if
/// unknown.
#[must_use]
pub fn disk_free(path: &Path) -> u64 {
    let existing = path.ancestors().find(|path| path.exists());
    let existing = existing.filter(|path| !path.as_os_str().is_empty()).unwrap_or_else(|| Path::new("."));
    rustix::fs::statvfs(existing).map_or(0, |disk| disk.f_bavail.saturating_mul(disk.f_frsize))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_and_free_space_are_found_even_for_a_missing_path() {
        assert!(memory_total() > 0);
        assert!(disk_free(Path::new("a/directory/that/is/not/there")) > 0);
    }

    #[test]
    fn unknown_memory_is_no_limit() {
        assert_eq!(least(0, None), u64::MAX);
        assert_eq!(least(0, Some(4096)), 4096);
        assert_eq!(least(8192, Some(4096)), 4096);
        assert_eq!(least(8192, None), 8192);
    }
}
