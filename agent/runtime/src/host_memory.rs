//! Reads how much memory the host and the process's cgroup have.

use std::fs;
use std::path::Path;

use agent_core::pressure::HostMemory;

/// The memory of this process's host. Blocks.
pub fn read() -> HostMemory {
    read_below(Path::new("/"))
}

fn read_below(root: &Path) -> HostMemory {
    let text = |path: &Path| fs::read_to_string(root.join(path)).unwrap_or_default();
    let total = text(Path::new("proc/meminfo")).lines().find_map(|line| {
        let kib: u64 = line.strip_prefix("MemTotal:")?.trim().strip_suffix(" kB")?.parse().ok()?;
        Some(kib << 10)
    });
    let mut limits = Vec::new();
    for line in text(Path::new("proc/self/cgroup")).lines() {
        let (mount, files, group): (_, &[_], _) = match line.splitn(3, ':').collect::<Vec<_>>()[..] {
            [_, "", group] => ("sys/fs/cgroup", &["memory.max", "memory.high"], group),
            [_, controllers, group] if controllers.split(',').any(|name| name == "memory") => {
                ("sys/fs/cgroup/memory", &["memory.limit_in_bytes"], group)
            }
            _ => continue,
        };
        // A container may see only its own cgroup, at the top of the mount.
        for group in Path::new(group.trim_start_matches('/')).ancestors() {
            let limit = |file: &&str| text(&Path::new(mount).join(group).join(file)).trim().parse::<u64>().ok();
            limits.extend(files.iter().filter_map(limit));
        }
    }
    HostMemory { total, cgroup: limits.into_iter().min() }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read_from(files: &[(&str, &str)]) -> HostMemory {
        let root = tempfile::tempdir().unwrap();
        for (path, content) in files {
            let path = root.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, content).unwrap();
        }
        read_below(root.path())
    }

    #[test]
    fn the_lowest_limit_of_the_cgroup_and_its_ancestors_applies() {
        let unified = read_from(&[
            ("proc/meminfo", "MemTotal:         90112 kB\nMemFree: 1 kB\n"),
            ("proc/self/cgroup", "0::/system.slice/lictor.service\n"),
            ("sys/fs/cgroup/system.slice/memory.max", "1000\n"),
            ("sys/fs/cgroup/system.slice/lictor.service/memory.max", "2000\n"),
            ("sys/fs/cgroup/system.slice/lictor.service/memory.high", "max\n"),
        ]);
        assert_eq!(unified, HostMemory { total: Some(88 << 20), cgroup: Some(1000) });
        let container = read_from(&[
            ("proc/self/cgroup", "5:cpu,cpuacct:/docker/1\n4:memory:/docker/1\n"),
            ("sys/fs/cgroup/memory/memory.limit_in_bytes", "3000\n"),
        ]);
        assert_eq!(container, HostMemory { total: None, cgroup: Some(3000) });
        assert!(read().total.is_some());
    }
}
