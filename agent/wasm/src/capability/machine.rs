//! The host's uptime, CPU counters, mounts and processes, without the secrets that `/proc` also holds.

use std::path::Path;
use std::{fs, io};

use agent_runtime::isolated;
use agent_runtime::mount_table::{MountOrigin, MountTable};
use agent_runtime::unit_sandbox::{HOME_DIRECTORIES, REMEDY, TEMPORARY_DIRECTORIES, hiding_of_file_system};
use rustix::io::Errno;

use super::system::{check_grant, read_proc};
use super::{Reply, os_failure};
use crate::Grants;
use crate::bindings::machine::{self, CpuTimes, Mount, Process};
use crate::proc_files::{parse_cpu_times, parse_process};
use crate::state::RunState;

impl machine::Host for RunState {
    async fn uptime(&mut self) -> Reply<f64> {
        Ok(read_proc(self, "/proc/uptime", |text| text.split(' ').next()?.parse().ok()))
    }

    async fn cpu(&mut self) -> Reply<CpuTimes> {
        Ok(read_proc(self, "/proc/stat", parse_cpu_times))
    }

    async fn mounts(&mut self) -> Reply<Vec<Mount>> {
        if let Err(denial) = check_grant(self) {
            return Ok(Err(denial));
        }
        let listed = isolated::run(Path::new("/proc/self/mountinfo"), list_mounts).await.flatten();
        Ok(listed.map_err(os_failure("could not read /proc/self/mountinfo")))
    }

    async fn processes(&mut self) -> Reply<Vec<Process>> {
        if let Err(denial) = check_grant(self) {
            return Ok(Err(denial));
        }
        // A process that is stuck in the kernel can block its readers.
        let listed = isolated::run(Path::new("/proc"), list_processes).await.flatten();
        Ok(listed.map_err(os_failure("could not list the processes")))
    }
}

/// Lists the host's mounts, without those that the agent's own sandbox has added. Blocks.
fn list_mounts() -> io::Result<Vec<Mount>> {
    let table = MountTable::read()?;
    let of_host = table.topmost().into_iter().filter(|mount| mount.origin == MountOrigin::Host);
    let mounts = of_host.map(|mount| Mount {
        path: mount.path.display().to_string(),
        file_system: mount.file_system.clone(),
        read_only: mount.is_read_only || has_shut_down(&mount.file_system, &mount.path),
    });
    Ok(mounts.collect())
}

/// Returns a clause like those of denied operations, if a check's `output` names a directory at which the plugin could
/// not see whether anything is mounted. The list of mounts has no way to say so.
pub fn explain_hidden_mounts(grants: &Grants, output: &str) -> Option<String> {
    let can_be_hidden =
        |path: &&Path| HOME_DIRECTORIES.iter().chain(&TEMPORARY_DIRECTORIES).any(|it| path.starts_with(it));
    let mut paths = output.split([' ', '\n', ':', ',', '"']).map(Path::new).filter(can_be_hidden);
    let obstacle = grants.system.then(|| paths.find_map(hiding_of_file_system))??;
    Some(format!("cannot see all mounts, because {obstacle}: list the path in allow.disks, and {REMEDY}"))
}

/// Whether a file system has stopped after an error. XFS, and ext4 in Linux 6.12 to 6.14, show no mount option for that.
/// They fail the lookup of any extended attribute, which writes nothing. One in `security` needs no permission.
fn has_shut_down(file_system: &str, path: &Path) -> bool {
    let fails = |name| rustix::fs::getxattr(path, name, &mut [0_u8; 0]) == Err(Errno::IO);
    matches!(file_system, "ext2" | "ext3" | "ext4" | "xfs") && (fails("security.lictor") || fails("user.lictor"))
}

fn list_processes() -> io::Result<Vec<Process>> {
    let mut processes = Vec::new();
    for entry in fs::read_dir("/proc")? {
        let entry = entry?;
        let Some(id) = entry.file_name().to_str().and_then(|name| name.parse().ok()) else { continue };
        match fs::read(entry.path().join("status")) {
            Ok(status) => processes.extend(parse_process(id, &String::from_utf8_lossy(&status))),
            Err(error) if matches!(Errno::from_io_error(&error), Some(Errno::NOENT | Errno::SRCH)) => {}
            Err(error) => return Err(error),
        }
    }
    if processes.iter().all(|process| process.id != 1) {
        return Err(io::Error::other(
            "those of other users are hidden from the agent: run `lictor grant` as root, which sets ProtectProc=default \
             in the systemd sandbox, or mount /proc without hidepid",
        ));
    }
    Ok(processes)
}
