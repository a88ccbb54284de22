//! The host's uptime, CPU counters, mounts and processes, without the secrets that `/proc` also holds.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::{fs, io};

use agent_runtime::task::spawn_blocking;
use rustix::io::Errno;

use super::device_queues::Locks;
use super::system::{check_grant, read_proc};
use super::{Reply, os_failure};
use crate::bindings::machine::{self, CpuTimes, Mount, Process};
use crate::state::RunState;

/// A process that is stuck in the kernel can block its readers. With this lock, it blocks only one thread.
static LISTING_LOCK: Locks<()> = Locks::new();

impl machine::Host for RunState {
    async fn uptime(&mut self) -> Reply<f64> {
        Ok(read_proc(self, "/proc/uptime", |text| text.split(' ').next()?.parse().ok()))
    }

    async fn cpu(&mut self) -> Reply<CpuTimes> {
        Ok(read_proc(self, "/proc/stat", parse_cpu_times))
    }

    async fn mounts(&mut self) -> Reply<Vec<Mount>> {
        Ok(read_proc(self, "/proc/self/mountinfo", parse_mounts))
    }

    async fn processes(&mut self) -> Reply<Vec<Process>> {
        if let Err(denial) = check_grant(self) {
            return Ok(Err(denial));
        }
        let guard = LISTING_LOCK.lock(()).await;
        let listed = spawn_blocking(move || {
            let _guard = guard;
            list_processes()
        });
        Ok(listed.await?.map_err(os_failure("could not list the processes")))
    }
}

fn parse_cpu_times(stat: &str) -> Option<CpuTimes> {
    let ticks = stat.strip_prefix("cpu ")?.split_whitespace().take(8).map(|ticks| ticks.parse().ok());
    let [user, nice, system, idle, iowait, irq, softirq, steal] = ticks.collect::<Option<Vec<u64>>>()?[..] else {
        return None;
    };
    Some(CpuTimes { busy: user + nice + system + irq + softirq, idle, iowait, steal })
}

/// Reads the options of each file system, and not those of its mount point, which the agent's own sandbox may have made
/// read-only. The source is left out, because that of a network share can contain a password.
fn parse_mounts(mountinfo: &str) -> Option<Vec<Mount>> {
    let (mut mounts, mut places) = (Vec::new(), BTreeSet::new());
    for line in mountinfo.lines() {
        let (mount_point, file_system) = line.split_once(" - ")?;
        let escapes = [(r"\040", " "), (r"\011", "\t"), (r"\012", "\n"), (r"\134", r"\")];
        let mut fields = mount_point.split(' ');
        let (id, parent, path) = (fields.next()?, fields.next()?, fields.nth(2)?.to_owned());
        let path = escapes.iter().fold(path, |path, (escape, character)| path.replace(escape, character));
        let mut fields = file_system.split(' ');
        let (file_system, options) = (fields.next()?.to_owned(), fields.nth(1)?);
        // After an error, ext4 in newer kernels keeps `rw`, and adds one of the other two options.
        let read_only = options.split(',').any(|option| matches!(option, "ro" | "emergency_ro" | "shutdown"));
        places.extend((id != parent).then(|| (parent, PathBuf::from(&path))));
        mounts.push((parent, Mount { path, file_system, read_only }));
    }
    // A later mount on a directory above a mount point has the same parent, and hides it.
    mounts.retain(|(parent, it)| {
        !Path::new(&it.path).ancestors().skip(1).any(|up| places.contains(&(*parent, up.into())))
    });
    let topmost: BTreeMap<_, _> = mounts.into_iter().map(|(_, mount)| (mount.path.clone(), mount)).collect();
    Some(topmost.into_values().collect())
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
            "those of other users are hidden from the agent: set ProtectProc=default with `systemctl edit lictor`, or \
             mount /proc without hidepid",
        ));
    }
    Ok(processes)
}

fn parse_process(id: u32, status: &str) -> Option<Process> {
    let field = |name: &str| status.lines().find_map(|line| line.strip_prefix(name)).map(str::trim);
    let state = match field("State:")?.chars().next()? {
        // Only the main thread has exited.
        'Z' if !matches!(field("Threads:"), None | Some("0" | "1")) => 'S',
        'X' => return None,
        state => state,
    };
    let kibibytes = field("VmRSS:").and_then(|size| size.split(' ').next()?.parse().ok()).unwrap_or(0_u64);
    Some(Process { id, state, name: field("Name:")?.to_owned(), memory: kibibytes << 10 })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mount_is_read_only_only_if_its_file_system_is() {
        let mounts = parse_mounts(
            "1 0 8:1 / / ro shared:1 - ext4 /dev/sda1 rw,errors=remount-ro\n\
             2 1 8:2 / /a\\040b rw - autofs systemd-1 rw\n\
             3 2 8:2 / /a\\040b rw - vfat /dev/sda2 ro\n\
             5 1 8:4 / /data/hidden rw - ext4 /dev/sda4 rw\n\
             4 1 8:3 / /data rw - ext4 /dev/sda3 rw,emergency_ro\n",
        );
        let found: Vec<_> = mounts.iter().flatten().map(|it| (&*it.path, &*it.file_system, it.read_only)).collect();
        assert_eq!(found, [("/", "ext4", false), ("/a b", "vfat", true), ("/data", "ext4", true)]);
    }

    #[test]
    fn a_process_has_its_name_state_and_memory() {
        let parse = |state| parse_process(7, &format!("Name:\ta b\nState:\t{state}\nVmRSS:\t  2 kB\nThreads:\t1\n"));
        assert_eq!(parse("S (sleeping)"), Some(Process { id: 7, state: 'S', name: "a b".to_owned(), memory: 2048 }));
        assert_eq!(parse("Z (zombie)").unwrap().state, 'Z');
    }
}
