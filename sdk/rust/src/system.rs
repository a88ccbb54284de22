//! The host's resource usage.

use std::io;
use std::time::Duration;

pub use crate::bindings::capabilities::lictor::plugin::machine::{Mount, Process};
pub use crate::bindings::capabilities::lictor::plugin::system::{DiskUsage, LoadAverage, MemoryUsage};
use crate::bindings::capabilities::lictor::plugin::{machine, system};
use crate::device::io_error;

/// Returns the host's memory and swap usage.
///
/// # Errors
/// `allow.system` is not set.
pub fn memory() -> io::Result<MemoryUsage> {
    system::memory().map_err(io_error)
}

/// Returns the host's load averages.
///
/// # Errors
/// `allow.system` is not set.
pub fn load() -> io::Result<LoadAverage> {
    system::load().map_err(io_error)
}

/// The capacity of the file system that contains `path`.
///
/// # Errors
/// `allow.disks` does not list the path, the path does not exist, or its file system in `/etc/fstab` is not mounted.
pub fn disk(path: &str) -> io::Result<DiskUsage> {
    system::disk(path).map_err(io_error)
}

/// Returns the time since the boot.
///
/// # Errors
/// `allow.system` is not set.
pub fn uptime() -> io::Result<Duration> {
    machine::uptime().map(Duration::from_secs_f64).map_err(io_error)
}

/// The shares of the time of all CPUs.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct CpuUsage {
    /// Running processes, the kernel or interrupts.
    pub used_percent: f64,
    /// Idle, with a pending disk request.
    pub iowait_percent: f64,
    /// Taken by the hypervisor.
    pub steal_percent: f64,
}

/// Measures the CPU use for a period, which counts against `limits.wall`.
///
/// # Errors
/// `allow.system` is not set, or the period is shorter than a clock tick.
pub fn cpu_usage(period: Duration) -> io::Result<CpuUsage> {
    let read = || machine::cpu().map(|times| [times.busy, times.iowait, times.steal, times.idle]).map_err(io_error);
    let before = read()?;
    std::thread::sleep(period);
    let after = read()?;
    let ticks: [u64; 4] = std::array::from_fn(|kind| after[kind].saturating_sub(before[kind]));
    let total: u64 = ticks.iter().sum();
    if total == 0 {
        return Err(io::Error::other("the CPU counters did not advance: measure for a longer time"));
    }
    let [used_percent, iowait_percent, steal_percent, _] = ticks.map(|ticks| (1000 * ticks / total) as f64 / 10.0);
    Ok(CpuUsage { used_percent, iowait_percent, steal_percent })
}

/// Returns the topmost file system at each mount point.
///
/// # Errors
/// `allow.system` is not set.
pub fn mounts() -> io::Result<Vec<Mount>> {
    machine::mounts().map_err(io_error)
}

/// Returns all processes that have not exited.
///
/// # Errors
/// `allow.system` is not set, or the processes of other users are hidden from the agent.
pub fn processes() -> io::Result<Vec<Process>> {
    Ok(machine::processes().map_err(io_error)?.into_iter().filter(|process| process.state != 'Z').collect())
}

/// Returns the processes that have exited, and that their parents have not collected.
///
/// # Errors
/// As for [`processes`].
pub fn zombies() -> io::Result<Vec<Process>> {
    Ok(machine::processes().map_err(io_error)?.into_iter().filter(|process| process.state == 'Z').collect())
}

impl Process {
    /// Whether the process has this name, of which Linux keeps only the first 15 bytes.
    pub fn has_name(&self, name: &str) -> bool {
        self.name == name || name.as_bytes().get(..15).is_some_and(|start| self.name == String::from_utf8_lossy(start))
    }
}
