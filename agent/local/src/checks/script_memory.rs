//! Keeps a script check that leaks memory from taking the agent with it.
//!
//! Before the kernel kills a process, it evicts the code of all programs again and again. On a small device that stalls
//! the agent for longer than its watchdog waits, so the agent kills such a script first. The files in `/proc` are the
//! kernel's tables, and reading them waits for no disk.

use std::fs;
use std::path::Path;
use std::time::Duration;

use agent_core::health::script_memory::Memory;
use rustix::process::{Pid, Signal, kill_process_group};
use tokio::time::Instant;

/// On an exhausted host, the script is measured again when this much more memory is in use, or after `RESCAN`.
const STEP_KIB: u64 = 4 << 10;
const RESCAN: Duration = Duration::from_secs(1);

/// Makes the kernel prefer a script to the agent when it must kill one, even if the script is smaller.
pub(super) fn prefer_as_victim(process: u32) {
    // The script may have exited already.
    let _ = fs::write(format!("/proc/{process}/oom_score_adj"), "500");
}

/// Returns the memory of a process group, in MiB, once that group has exhausted the host's memory. The group may then
/// be stopped, and must be killed.
pub(super) async fn exhausted_by(group: u32) -> u64 {
    let (proc, mut peak_kib, mut scanned_at) = (Path::new("/proc"), 0, Instant::now());
    while let Some(memory) = host_memory(proc) {
        peak_kib = peak_kib.max(memory.available_kib);
        let is_falling = peak_kib - memory.available_kib >= STEP_KIB;
        if memory.is_exhausted() && (is_falling || scanned_at.elapsed() >= RESCAN) {
            // Reading the status of every process takes longer than a growing script needs to use up the rest. Other
            // scripts are not stopped, because that interrupts some system calls.
            if is_falling {
                signal(group, Signal::STOP);
            }
            if let Some(kib) = excessive_kib(proc, memory, group) {
                return kib >> 10;
            }
            if is_falling {
                signal(group, Signal::CONT);
            }
            (peak_kib, scanned_at) = (memory.available_kib, Instant::now());
        }
        tokio::time::sleep(memory.poll_interval()).await;
    }
    std::future::pending().await
}

fn signal(group: u32, signal: Signal) {
    if let Some(group) = Pid::from_raw(group.cast_signed()) {
        // The script may have exited already.
        let _ = kill_process_group(group, signal);
    }
}

fn host_memory(proc: &Path) -> Option<Memory> {
    let table = fs::read_to_string(proc.join("meminfo")).ok()?;
    Some(Memory { total_kib: field(&table, "MemTotal:")?, available_kib: field(&table, "MemAvailable:")? })
}

/// The memory of the group, if it must be killed.
fn excessive_kib(proc: &Path, memory: Memory, group: u32) -> Option<u64> {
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
