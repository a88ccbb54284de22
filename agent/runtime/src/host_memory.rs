//! Reads the limits on this process's memory: the host's memory size, the cgroup limits and the resource limits.

use std::fs;
use std::path::Path;

use agent_node_rules::pressure::HostMemory;
use rustix::process::{Resource, getrlimit};

/// Reads the memory size and limits of this process's host. Blocks.
pub fn read() -> HostMemory {
    HostMemory { address_space: getrlimit(Resource::As).current, ..read_memory_limits_under(Path::new("/")) }
}

/// Parses a line such as `MemTotal: 1024 kB` from a file of procfs.
pub fn field_bytes(text: &str, field: &str) -> Option<u64> {
    let kib = text.lines().find_map(|line| line.strip_prefix(field)?.trim().strip_suffix(" kB"))?;
    Some(kib.parse::<u64>().ok()? << 10)
}

fn read_memory_limits_under(root: &Path) -> HostMemory {
    let text = |path: &Path| fs::read_to_string(root.join(path)).unwrap_or_default();
    let meminfo = text(Path::new("proc/meminfo"));
    let bytes = |field| field_bytes(&meminfo, field);
    let is_strict = text(Path::new("proc/sys/vm/overcommit_memory")).trim() == "2";
    let commit_limit = bytes("CommitLimit:").filter(|_| is_strict);
    let mut limits = Vec::new();
    for line in text(Path::new("proc/self/cgroup")).lines() {
        let (mount, files, group): (_, &[_], _) = match line.splitn(3, ':').collect::<Vec<_>>()[..] {
            [_, "", group] => ("sys/fs/cgroup", &["memory.max", "memory.high"], group),
            [_, controllers, group] if controllers.split(',').any(|name| name == "memory") => {
                ("sys/fs/cgroup/memory", &["memory.limit_in_bytes"], group)
            }
            _ => continue,
        };
        // Read the limits of the cgroup and all its ancestors. Inside a container, the only visible cgroup may be the
        // container's own, at the root of the mount.
        for group in Path::new(group.trim_start_matches('/')).ancestors() {
            let limit = |file: &&str| text(&Path::new(mount).join(group).join(file)).trim().parse::<u64>().ok();
            limits.extend(files.iter().filter_map(limit));
        }
    }
    HostMemory { total: bytes("MemTotal:"), cgroup: limits.into_iter().min(), address_space: None, commit_limit }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read_with_fake_files(files: &[(&str, &str)]) -> HostMemory {
        let root = tempfile::tempdir().unwrap();
        for (path, content) in files {
            let path = root.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, content).unwrap();
        }
        read_memory_limits_under(root.path())
    }

    #[test]
    fn the_memory_limit_is_the_minimum_over_the_cgroup_and_its_ancestors() {
        let unified = read_with_fake_files(&[
            ("proc/meminfo", "MemTotal:         90112 kB\nMemFree: 1 kB\n"),
            ("proc/self/cgroup", "0::/system.slice/lictor.service\n"),
            ("sys/fs/cgroup/system.slice/memory.max", "1000\n"),
            ("sys/fs/cgroup/system.slice/lictor.service/memory.max", "2000\n"),
            ("sys/fs/cgroup/system.slice/lictor.service/memory.high", "max\n"),
        ]);
        assert_eq!(unified, HostMemory { total: Some(88 << 20), cgroup: Some(1000), ..HostMemory::default() });
        let container = read_with_fake_files(&[
            ("proc/self/cgroup", "5:cpu,cpuacct:/docker/1\n4:memory:/docker/1\n"),
            ("sys/fs/cgroup/memory/memory.limit_in_bytes", "3000\n"),
        ]);
        assert_eq!(container, HostMemory { cgroup: Some(3000), ..HostMemory::default() });
        assert!(read().total.is_some());
    }

    #[test]
    fn the_memory_commit_limit_applies_only_if_overcommit_is_disabled() {
        let meminfo = ("proc/meminfo", "CommitLimit:  3 kB\n");
        let commit_limit =
            |mode| read_with_fake_files(&[meminfo, ("proc/sys/vm/overcommit_memory", mode)]).commit_limit;
        assert_eq!(["0\n", "2\n"].map(commit_limit), [None, Some(3 << 10)]);
    }
}
