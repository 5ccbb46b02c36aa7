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
    limit_in(&read_file, &Path::new(ROOT).join("memory.max"))
}

fn lowest_limit(read: Read<'_>) -> Option<u64> {
    let limit_of = |membership: &str| {
        let (controllers, group) = membership.split_once(':')?.1.split_once(":/")?;
        let files: &[&str] = match controllers {
            "" => &["memory.max", "memory.high"],
            "memory" => &["memory.limit_in_bytes"],
            _ => return None,
        };
        let groups = Path::new(group).ancestors().map(|group| Path::new(ROOT).join(controllers).join(group));
        groups
            .filter_map(|group| files.iter().filter_map(|file| limit_in(read, &group.join(file))).min())
            .min()
    };
    read(Path::new("/proc/self/cgroup"))?.lines().filter_map(limit_of).min()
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
}
