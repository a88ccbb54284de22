//! Kills a check script that leaks memory, so that the resulting memory shortage does not get the agent killed.
//!
//! Before the kernel's OOM killer acts, the kernel repeatedly evicts the code pages of all processes. On a small
//! device, these evictions stall the agent for longer than the watchdog timeout, so the agent kills a leaking script
//! first. The agent measures memory through `/proc`, whose files are kernel tables and can be read without waiting for
//! a disk.

use std::fs;
use std::path::Path;
use std::time::Duration;

use agent_node_rules::health::script_memory::HostMemoryStats;
use rustix::process::{Pid, Signal, kill_process_group};
use tokio::time::Instant;

/// The drop in available memory, in KiB, that triggers a new measurement of a script's memory use while the host is low
/// on memory. Without such a drop, the script is measured every `REMEASURE_INTERVAL`.
const REMEASURE_THRESHOLD_KIB: u64 = 4 << 10;
const REMEASURE_INTERVAL: Duration = Duration::from_secs(1);

/// Makes the kernel's OOM killer choose the script before the agent, even if the script uses less memory.
pub(super) fn raise_oom_score(process: u32) {
    // Ignore errors, because the script may have exited already.
    let _ = fs::write(format!("/proc/{process}/oom_score_adj"), "500");
}

/// Waits until the host is running out of memory because of the process group `group`. Returns the group's memory use
/// in MiB.
///
/// The caller must then kill the group. This function may have left it paused with `SIGSTOP`.
pub(super) async fn wait_for_memory_exhaustion(group: u32) -> u64 {
    let proc = Path::new("/proc");
    let mut peak_kib = 0;
    let mut scanned_at = Instant::now();
    while let Some(memory) = host_memory(proc) {
        peak_kib = peak_kib.max(memory.available_kib);
        let is_falling = peak_kib - memory.available_kib >= REMEASURE_THRESHOLD_KIB;
        if memory.is_exhausted() && (is_falling || scanned_at.elapsed() >= REMEASURE_INTERVAL) {
            // If the available memory is falling, pause the script while measuring it. The measurement reads the status
            // of every process, and the script could use up the remaining memory meanwhile. Otherwise do not pause it,
            // because `SIGSTOP` interrupts some system calls.
            if is_falling {
                signal_process_group(group, Signal::STOP);
            }
            if let Some(kib) = group_memory_kib_if_excessive(proc, memory, group) {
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

fn host_memory(proc: &Path) -> Option<HostMemoryStats> {
    let table = fs::read_to_string(proc.join("meminfo")).ok()?;
    Some(HostMemoryStats {
        total_kib: parse_proc_field(&table, "MemTotal:")?,
        available_kib: parse_proc_field(&table, "MemAvailable:")?,
    })
}

/// Returns the process group's memory use in KiB if the group must be killed, and `None` otherwise.
fn group_memory_kib_if_excessive(proc: &Path, memory: HostMemoryStats, group: u32) -> Option<u64> {
    let is_process = |entry: &fs::DirEntry| entry.file_name().to_string_lossy().parse::<u32>().is_ok();
    let statuses = fs::read_dir(proc).ok()?.flatten().filter(is_process);
    let statuses = statuses.filter_map(|process| fs::read_to_string(process.path().join("status")).ok());
    let members = statuses.filter(|status| parse_proc_field(status, "NSpgid:") == Some(group.into()));
    Some(members.filter_map(|status| parse_proc_field(&status, "RssAnon:")).sum())
        .filter(|kib| memory.is_exhausted_by_script(*kib))
}

fn parse_proc_field(table: &str, name: &str) -> Option<u64> {
    table.lines().find_map(|line| line.strip_prefix(name)?.split_whitespace().next()?.parse().ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_script_may_exceed_its_memory_limit_until_the_host_is_low_on_memory() {
        let proc = tempfile::tempdir().unwrap();
        for (process, group, kib) in [(7, 7, 10_000), (8, 7, 20_000), (9, 9, 20_000)] {
            let directory = proc.path().join(process.to_string());
            fs::create_dir(&directory).unwrap();
            fs::write(directory.join("status"), format!("NSpgid:\t{group}\t1\nRssAnon:\t {kib} kB\n")).unwrap();
        }
        let verdicts = |available: u32| {
            let table = format!("MemTotal: 100000 kB\nMemAvailable: {available} kB\n");
            fs::write(proc.path().join("meminfo"), table).unwrap();
            [7, 9].map(|group| group_memory_kib_if_excessive(proc.path(), host_memory(proc.path()).unwrap(), group))
        };
        assert_eq!(verdicts(25_000), [None, None]);
        assert_eq!(verdicts(24_000), [Some(30_000), None]);
    }
}
