//! Detects the memory and the CPUs that this process may use.

use std::path::Path;

/// Returns the number of CPUs that the affinity mask and cgroup quota allow, or 1 if it is unknown.
pub(crate) fn processors() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

/// Returns the memory available to this process, in bytes. The result is the machine's memory, or a
/// cgroup limit if that is lower. The process's cgroup and all its ancestors are checked.
#[must_use]
pub fn memory_limit() -> Option<u64> {
    memory_limit_in(|path| std::fs::read_to_string(path).ok())
}

fn memory_limit_in(read: impl Fn(&Path) -> Option<String>) -> Option<u64> {
    let machine = read(Path::new("/proc/meminfo")).and_then(|page| {
        let line = page
            .lines()
            .find_map(|line| line.strip_prefix("MemTotal:"))?;
        let kib: u64 = line.split_whitespace().next()?.parse().ok()?;
        Some(kib.saturating_mul(1024))
    });
    let mut limits = Vec::from_iter(machine);
    for line in read(Path::new("/proc/self/cgroup"))
        .unwrap_or_default()
        .lines()
    {
        let [_, controllers, group] = line.splitn(3, ':').collect::<Vec<_>>()[..] else {
            continue;
        };
        let (root, files): (_, &[_]) = match controllers {
            // In cgroup v2, `memory.high` also counts as a limit: above it the kernel throttles the
            // group, which stalls Raft.
            "" => ("/sys/fs/cgroup", &["memory.max", "memory.high"]),
            v1 if v1.split(',').any(|name| name == "memory") => {
                ("/sys/fs/cgroup/memory", &["memory.limit_in_bytes"])
            }
            _ => continue,
        };
        // Check every ancestor, including the root: in a container, the process's own cgroup may be
        // mounted as the root.
        for group in Path::new(group.trim_start_matches('/')).ancestors() {
            for file in files {
                let limit = read(&Path::new(root).join(group).join(file));
                limits.extend(limit.and_then(|text| text.trim().parse::<u64>().ok()));
            }
        }
    }
    limits.into_iter().min()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn limit(groups: &str, limits: &[(&str, &str)]) -> Option<u64> {
        memory_limit_in(|path| match path.to_str()? {
            "/proc/meminfo" => Some("MemTotal:  16 kB\nMemFree:  1 kB\n".to_owned()),
            "/proc/self/cgroup" => Some(groups.to_owned()),
            path => {
                let path = path.strip_prefix("/sys/fs/cgroup/")?;
                let found = limits.iter().find(|(name, _)| *name == path)?;
                Some(format!("{}\n", found.1))
            }
        })
    }

    #[test]
    fn memory_limit_is_the_minimum_of_machine_memory_and_cgroup_limits() {
        assert_eq!(limit("", &[]), Some(16384));
        let nested = [("a/b/memory.max", "max"), ("a/memory.max", "500")];
        assert_eq!(limit("0::/a/b", &nested), Some(500));
        assert_eq!(limit("0::/", &[("memory.max", "600")]), Some(600));
        let v1 = "5:cpu:/x\n4:blkio,memory:/docker/1\n0::/";
        let container = [("memory/memory.limit_in_bytes", "700")];
        assert_eq!(limit(v1, &container), Some(700));
        let unlimited = [(
            "memory/docker/1/memory.limit_in_bytes",
            "9223372036854771712",
        )];
        assert_eq!(limit(v1, &unlimited), Some(16384));
        assert_eq!(memory_limit_in(|_| None), None);
    }

    #[test]
    fn cgroup_memory_high_is_the_limit_if_it_is_below_memory_max() {
        for (high, expected) in [("400", 400), ("600", 500), ("max", 500)] {
            let limits = [("a/b/memory.max", "500"), ("a/memory.high", high)];
            assert_eq!(limit("0::/a/b", &limits), Some(expected));
        }
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn memory_limit_is_detected_on_this_machine() {
        assert!(memory_limit() > Some(1 << 20));
    }
}
