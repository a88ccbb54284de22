//! Kills a check script that leaks memory, so that the resulting memory shortage does not get the agent killed.
//!
//! Before the kernel's OOM killer acts, the kernel repeatedly evicts the code pages of all processes. On a small
//! device, these evictions stall the agent for longer than the watchdog timeout, so the agent kills a leaking script
//! first. The agent measures memory through `/proc`, whose files are kernel tables and can be read without waiting for
//! a disk.

use std::fs;
use std::path::Path;
use std::time::Duration;

use agent_core::health::script_memory::Memory;
use rustix::process::{Pid, Signal, kill_process_group};
use tokio::time::Instant;

/// While the host is out of memory, a script is measured again each time the available memory falls by this many KiB,
/// and otherwise after `RESCAN_INTERVAL`.
const RESCAN_MEMORY_DROP_KIB: u64 = 4 << 10;
const RESCAN_INTERVAL: Duration = Duration::from_secs(1);

/// Makes the kernel's OOM killer choose the script before the agent, even if the script uses less memory.
pub(super) fn raise_oom_score(process: u32) {
    // Ignore errors, because the script may have exited already.
    let _ = fs::write(format!("/proc/{process}/oom_score_adj"), "500");
}

/// Waits until a process group has exhausted the host's memory, and returns the group's memory use in MiB. The group
/// may have been paused with `SIGSTOP`, and the caller must kill it.
pub(super) async fn until_group_exhausts_memory(group: u32) -> u64 {
    let (proc, mut peak_kib, mut scanned_at) = (Path::new("/proc"), 0, Instant::now());
    while let Some(memory) = host_memory(proc) {
        peak_kib = peak_kib.max(memory.available_kib);
        let is_falling = peak_kib - memory.available_kib >= RESCAN_MEMORY_DROP_KIB;
        if memory.is_exhausted() && (is_falling || scanned_at.elapsed() >= RESCAN_INTERVAL) {
            // Pause the script while the available memory is falling, because a growing script could use up the
            // remaining memory before the status of every process has been read. If the available memory is not
            // falling, do not pause the script, because `SIGSTOP` interrupts some system calls.
            if is_falling {
                signal_process_group(group, Signal::STOP);
            }
            if let Some(kib) = memory_kib_if_over_limit(proc, memory, group) {
                return kib >> 10;
            }
            if is_falling {
                signal_process_group(group, Signal::CONT);
            }
            (peak_kib, scanned_at) = (memory.available_kib, Instant::now());
        }
        tokio::time::sleep(memory.poll_interval()).await;
    }
    std::future::pending().await
}

fn signal_process_group(group: u32, signal: Signal) {
    if let Some(group) = Pid::from_raw(group.cast_signed()) {
        // Ignore errors, because the script may have exited already.
        let _ = kill_process_group(group, signal);
    }
}

fn host_memory(proc: &Path) -> Option<Memory> {
    let table = fs::read_to_string(proc.join("meminfo")).ok()?;
    Some(Memory {
        total_kib: parse_proc_field(&table, "MemTotal:")?,
        available_kib: parse_proc_field(&table, "MemAvailable:")?,
    })
}

/// Returns the process group's memory use in KiB if the group must be killed, and `None` otherwise.
fn memory_kib_if_over_limit(proc: &Path, memory: Memory, group: u32) -> Option<u64> {
    let is_process = |entry: &fs::DirEntry| entry.file_name().to_string_lossy().parse::<u32>().is_ok();
    let statuses = fs::read_dir(proc).ok()?.flatten().filter(is_process);
    let statuses = statuses.filter_map(|process| fs::read_to_string(process.path().join("status")).ok());
    let members = statuses.filter(|status| parse_proc_field(status, "NSpgid:") == Some(group.into()));
    Some(members.filter_map(|status| parse_proc_field(&status, "RssAnon:")).sum())
        .filter(|kib| memory.is_exhausted_by(*kib))
}

fn parse_proc_field(table: &str, name: &str) -> Option<u64> {
    table.lines().find_map(|line| line.strip_prefix(name)?.split_whitespace().next()?.parse().ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_script_memory_limit_applies_only_while_the_host_is_low_on_memory() {
        let proc = tempfile::tempdir().unwrap();
        for (process, group, kib) in [(7, 7, 10_000), (8, 7, 20_000), (9, 9, 20_000)] {
            let directory = proc.path().join(process.to_string());
            fs::create_dir(&directory).unwrap();
            fs::write(directory.join("status"), format!("NSpgid:\t{group}\t1\nRssAnon:\t {kib} kB\n")).unwrap();
        }
        let verdicts = |available: u32| {
            let table = format!("MemTotal: 100000 kB\nMemAvailable: {available} kB\n");
            fs::write(proc.path().join("meminfo"), table).unwrap();
            [7, 9].map(|group| memory_kib_if_over_limit(proc.path(), host_memory(proc.path()).unwrap(), group))
        };
        assert_eq!(verdicts(25_000), [None, None]);
        assert_eq!(verdicts(24_000), [Some(30_000), None]);
    }
}
