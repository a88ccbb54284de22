//! Parses the files in `/proc` that `allow.system` exposes. Other users' processes control parts of them.

use crate::bindings::machine::{CpuTimes, Process};
use crate::bindings::system::MemoryUsage;

/// Parses `/proc/stat`.
pub fn parse_cpu_times(stat: &str) -> Option<CpuTimes> {
    let ticks = stat.strip_prefix("cpu ")?.split_whitespace().take(8).map(|ticks| ticks.parse().ok());
    let [user, nice, system, idle, iowait, irq, softirq, steal] = ticks.collect::<Option<Vec<u64>>>()?[..] else {
        return None;
    };
    let busy = [nice, system, irq, softirq].into_iter().try_fold(user, u64::checked_add)?;
    Some(CpuTimes { busy, idle, iowait, steal })
}

/// Parses `/proc/meminfo`.
pub fn parse_meminfo(meminfo: &str) -> Option<MemoryUsage> {
    Some(MemoryUsage {
        total: size_in_bytes(meminfo, "MemTotal")?,
        available: size_in_bytes(meminfo, "MemAvailable")?,
        swap_total: size_in_bytes(meminfo, "SwapTotal").unwrap_or(0),
        swap_free: size_in_bytes(meminfo, "SwapFree").unwrap_or(0),
    })
}

/// Parses `/proc/ID/status`.
pub fn parse_process(id: u32, status: &str) -> Option<Process> {
    let state = match field(status, "State")?.chars().next()? {
        // Only the main thread has exited.
        'Z' if !matches!(field(status, "Threads"), None | Some("0" | "1")) => 'S',
        'X' => return None,
        state => state,
    };
    Some(Process {
        id,
        state,
        name: field(status, "Name")?.to_owned(),
        memory: size_in_bytes(status, "VmRSS").unwrap_or(0),
    })
}

fn field<'a>(text: &'a str, name: &str) -> Option<&'a str> {
    text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':')).map(str::trim)
}

fn size_in_bytes(text: &str, name: &str) -> Option<u64> {
    field(text, name)?.split_whitespace().next()?.parse::<u64>().ok()?.checked_mul(1024)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_has_its_name_state_and_memory() {
        let parse = |state| parse_process(7, &format!("Name:\ta b\nState:\t{state}\nVmRSS:\t  2 kB\nThreads:\t1\n"));
        assert_eq!(parse("S (sleeping)"), Some(Process { id: 7, state: 'S', name: "a b".to_owned(), memory: 2048 }));
        assert_eq!(parse("Z (zombie)").unwrap().state, 'Z');
    }
}
