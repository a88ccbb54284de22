//! The host's memory, load and disk usage.
//!
//! These values have dedicated host functions, because a grant for `/proc` would also expose the agent's environment
//! and memory.

use std::io;
use std::path::Path;

use agent_runtime::unit_sandbox::{REMEDY, obstacle_to_measuring, resolve_existing_part};
use agent_runtime::{isolated, mount_table};
use rustix::fs::StatVfs;

use super::{Reply, os_failure};
use crate::bindings::device::Failure;
use crate::bindings::system::{self, DiskUsage, LoadAverage, MemoryUsage};
use crate::proc_files::parse_meminfo;
use crate::state::RunState;

impl system::Host for RunState {
    async fn memory(&mut self) -> Reply<MemoryUsage> {
        Ok(read_proc(self, "/proc/meminfo", parse_meminfo))
    }

    async fn load(&mut self) -> Reply<LoadAverage> {
        Ok(read_proc(self, "/proc/loadavg", parse_loadavg))
    }

    async fn disk(&mut self, path: String) -> Reply<DiskUsage> {
        let granted = match self.granted_path(&self.grants.disks, "disks", &path) {
            Ok(granted) => granted,
            Err(failure) => return Ok(Err(failure)),
        };
        let measured = isolated::run(&granted.clone(), move || measure_disk(&granted)).await.flatten();
        let usage = measured.map(|disk| DiskUsage {
            total: disk.f_blocks.saturating_mul(disk.f_frsize),
            free: disk.f_bfree.saturating_mul(disk.f_frsize),
            available: disk.f_bavail.saturating_mul(disk.f_frsize),
            inodes_total: disk.f_files,
            inodes_free: disk.f_ffree,
        });
        Ok(usage.map_err(os_failure(format!("could not read the disk usage of {path}"))))
    }
}

/// Fails instead of measuring another file system in the place of the one at `path`. Blocks.
fn measure_disk(path: &Path) -> io::Result<StatVfs> {
    if let Some(obstacle) = obstacle_to_measuring(path) {
        return Err(io::Error::other(format!("{obstacle}: {REMEDY}")));
    }
    // This comes first, because it triggers an automount.
    let measured = rustix::fs::statvfs(path);
    match mount_table::missing_mount_point(&resolve_existing_part(path)) {
        Some(point) => {
            Err(io::Error::other(format!("{} is not mounted, although /etc/fstab lists it", point.display())))
        }
        None => Ok(measured?),
    }
}

/// Reads and parses a file in `/proc`. The kernel generates these files from memory, so reading them does not block.
pub(super) fn read_proc<T>(run: &RunState, path: &str, parse: fn(&str) -> Option<T>) -> Result<T, Failure> {
    check_grant(run)?;
    let bytes = std::fs::read(path).map_err(os_failure(format!("could not read {path}")))?;
    parse(&String::from_utf8_lossy(&bytes)).ok_or_else(|| Failure::Failed(format!("{path} has an unknown format")))
}

pub(super) fn check_grant(run: &RunState) -> Result<(), Failure> {
    match run.grants.system {
        true => Ok(()),
        false => Err(run.record_denial("was not allowed to read the host's state: set allow.system = true".to_owned())),
    }
}

fn parse_loadavg(loadavg: &str) -> Option<LoadAverage> {
    let mut averages = loadavg.split_whitespace().map(|average| average.parse().ok());
    // Count all CPUs of the host, regardless of the agent's own CPU affinity and quota, because the load average covers
    // the whole host.
    let stat = std::fs::read_to_string("/proc/stat").ok()?;
    let cpus = stat.lines().filter(|line| line.starts_with("cpu") && !line.starts_with("cpu ")).count();
    let cpus = u32::try_from(cpus).ok()?.max(1);
    Some(LoadAverage { one: averages.next()??, five: averages.next()??, fifteen: averages.next()??, cpus })
}
