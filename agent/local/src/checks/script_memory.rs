//! Keeps a script check that leaks memory from taking the agent with it.
//!
//! Before the kernel kills a process, it evicts the code of all programs again and again. On a small device that stalls
//! the agent for longer than its watchdog waits, so the agent kills such a script first. The files in `/proc` are the
//! kernel's tables, and reading them waits for no disk.

use std::fs;
use std::path::Path;

use agent_core::health::script_memory::Memory;

/// Makes the kernel prefer a script to the agent when it must kill one, even if the script is smaller.
pub(super) fn prefer_as_victim(process: u32) {
    // The script may have exited already.
    let _ = fs::write(format!("/proc/{process}/oom_score_adj"), "500");
}

/// Returns the memory of a process group, in MiB, once that group has exhausted the host's memory.
pub(super) async fn exhausted_by(group: u32) -> u64 {
    let proc = Path::new("/proc");
    while let Some(memory) = host_memory(proc) {
        if let Some(kib) = excessive_kib(proc, memory, group) {
            return kib >> 10;
        }
        tokio::time::sleep(memory.poll_interval()).await;
    }
    std::future::pending().await
}

fn host_memory(proc: &Path) -> Option<Memory> {
    let table = fs::read_to_string(proc.join("meminfo")).ok()?;
    Some(Memory { total_kib: field(&table, "MemTotal:")?, available_kib: field(&table, "MemAvailable:")? })
}

/// The memory of the group, if it must be killed.
fn excessive_kib(proc: &Path, memory: Memory, group: u32) -> Option<u64> {
    if !memory.is_exhausted() {
        return None;
    }
    let is_process = |entry: &fs::DirEntry| entry.file_name().to_string_lossy().parse::<u32>().is_ok();
    let statuses = fs::read_dir(proc).ok()?.flatten().filter(is_process);
    let statuses = statuses.filter_map(|process| fs::read_to_string(process.path().join("status")).ok());
    let members = statuses.filter(|status| field(status, "NSpgid:") == Some(group.into()));
    Some(members.filter_map(|status| field(&status, "RssAnon:")).sum()).filter(|kib| memory.is_exhausted_by(*kib))
}

fn field(table: &str, name: &str) -> Option<u64> {
    table.lines().find_map(|line| line.strip_prefix(name)?.split_whitespace().next()?.parse().ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_large_script_on_an_exhausted_host_is_killed() {
        let proc = tempfile::tempdir().unwrap();
        for (process, group, kib) in [(7, 7, 10_000), (8, 7, 20_000), (9, 9, 20_000)] {
            let directory = proc.path().join(process.to_string());
            fs::create_dir(&directory).unwrap();
            fs::write(directory.join("status"), format!("NSpgid:\t{group}\t1\nRssAnon:\t {kib} kB\n")).unwrap();
        }
        let verdicts = |available: u32| {
            let table = format!("MemTotal: 100000 kB\nMemAvailable: {available} kB\n");
            fs::write(proc.path().join("meminfo"), table).unwrap();
            [7, 9].map(|group| excessive_kib(proc.path(), host_memory(proc.path()).unwrap(), group))
        };
        assert_eq!(verdicts(25_000), [None, None]);
        assert_eq!(verdicts(24_000), [Some(30_000), None]);
    }
}
