//! Reads how long the threads of this process have run and have waited for a CPU.

use std::fs;
use std::time::Duration;

use agent_monitor_rules::doctor::rates::CpuTimes;

/// Sums the scheduler's statistics of all threads. The kernel answers from memory, so this does not block.
pub(crate) fn read() -> CpuTimes {
    let mut total = CpuTimes::default();
    for thread in fs::read_dir("/proc/self/task").into_iter().flatten().flatten() {
        let text = fs::read_to_string(thread.path().join("schedstat")).unwrap_or_default();
        let mut times = text.split(' ').map_while(|field| field.parse().ok()).map(Duration::from_nanos);
        total.running += times.next().unwrap_or_default();
        total.waiting += times.next().unwrap_or_default();
    }
    total
}
