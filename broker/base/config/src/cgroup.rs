//! The memory limits of cgroups, in either version.

use std::path::Path;

const ROOT: &str = "/sys/fs/cgroup";

type Read<'a> = &'a dyn Fn(&Path) -> Option<String>;

/// The lowest limit of this process's cgroup and of those above it. Beyond `memory.high` the kernel throttles a process almost to
/// a halt, so that counts too.
pub(crate) fn process_limit() -> Option<u64> {
    lowest_limit(&read_file)
}

/// The hard limit of a container that sees its own cgroup as the root.
pub(crate) fn container_limit() -> Option<u64> {
    root_limit(&read_file)
}

fn root_limit(read: Read<'_>) -> Option<u64> {
    let root = Path::new(ROOT);
    limit_in(read, &root.join("memory.max")).or_else(|| limit_of_v1(read, &root.join("memory")))
}

fn lowest_limit(read: Read<'_>) -> Option<u64> {
    let limit_of = |membership: &str| {
        let (controllers, group) = membership.split_once(':')?.1.split_once(":/")?;
        let limit_of_group = match controllers {
            "" => limit_of_v2,
            _ if controllers.split(',').any(|name| name == "memory") => limit_of_v1,
            _ => return None,
        };
        let groups = Path::new(group).ancestors().map(|group| Path::new(ROOT).join(controllers).join(group));
        groups.filter_map(|group| limit_of_group(read, &group)).min()
    };
    read(Path::new("/proc/self/cgroup"))?.lines().filter_map(limit_of).min()
}

/// Version 2 has no file that shows the limits of the cgroups which a container cannot see.
fn limit_of_v2(read: Read<'_>, group: &Path) -> Option<u64> {
    ["memory.max", "memory.high"].into_iter().filter_map(|file| limit_in(read, &group.join(file))).min()
}

/// The statistics have the lowest limit of all cgroups above, also of those which a container cannot see.
fn limit_of_v1(read: Read<'_>, group: &Path) -> Option<u64> {
    let statistics = read(&group.join("memory.stat")).unwrap_or_default();
    let inherited =
        statistics.lines().find_map(|line| line.strip_prefix("hierarchical_memory_limit ")?.parse().ok());
    inherited.into_iter().chain(limit_in(read, &group.join("memory.limit_in_bytes"))).min()
}

/// An unlimited cgroup has `max` in the file.
fn limit_in(read: Read<'_>, file: &Path) -> Option<u64> {
    read(file)?.trim().parse().ok()
}

fn read_file(path: &Path) -> Option<String> {
    std::fs::read_to_string(path).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limit_of_a_container_a_service_or_its_slice_is_found() {
        let limit = |membership: &str, file: &str| {
            lowest_limit(&|path| match path.strip_prefix("/sys/fs/cgroup") {
                Ok(path) if path == Path::new(file) => Some("4096\n".to_owned()),
                Ok(_) => Some("max\n".to_owned()),
                Err(_) => Some(membership.to_owned()),
            })
        };

        assert_eq!(limit("0::/\n", "memory.max"), Some(4096));
        assert_eq!(limit("0::/a.slice/b.service\n", "a.slice/b.service/memory.max"), Some(4096));
        assert_eq!(limit("0::/a.slice/b.service\n", "a.slice/memory.max"), Some(4096));
        assert_eq!(limit("0::/a.slice/b.service\n", "a.slice/memory.high"), Some(4096));
        assert_eq!(limit("5:cpu:/\n4:memory:/docker/c\n0::/\n", "memory/memory.limit_in_bytes"), Some(4096));
        assert_eq!(limit("0::/a.slice/b.service\n", "a.slice/c.service/memory.max"), None);
    }

    #[test]
    fn a_limit_above_the_cgroups_that_a_container_sees_is_found() {
        let read = |path: &Path| {
            let text = match path.to_str()? {
                "/proc/self/cgroup" => "4:memory:/kubepods/pod/c\n",
                "/sys/fs/cgroup/memory/memory.limit_in_bytes" => "9223372036854771712\n",
                "/sys/fs/cgroup/memory/memory.stat" => {
                    "rss 1\nhierarchical_memory_limit 4096\nhierarchical_memsw_limit 8192\n"
                }
                _ => return None,
            };
            Some(text.to_owned())
        };

        assert_eq!((lowest_limit(&read), root_limit(&read)), (Some(4096), Some(4096)));
    }
}
