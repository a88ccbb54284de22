//! Reads the kernel's resource counters for a process: CPU time, memory and bytes written.
//!
//! All data comes from `/proc` (proc(5)). CPU time is reported there in 10 ms clock ticks, so CPU percentages are
//! accurate to 1% only over windows of seconds.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

use rustix::fs::{Advice, fadvise};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// The number of file descriptors that the agents and the load generator need for 10,000 watchers.
const FILE_DESCRIPTORS_NEEDED: u64 = 20_000;

/// A snapshot of a process's resource counters.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ResourceUsage {
    /// The user and system CPU time since the process started.
    pub cpu: Duration,
    /// The user and system CPU time of children that have exited and been waited for.
    pub children: Duration,
    /// The bytes written to disk since the process started (`write_bytes`).
    pub written: u64,
    /// The resident memory in bytes, including shared pages of the binary (`VmRSS`).
    pub resident: u64,
    /// The anonymous resident memory in bytes (`RssAnon`).
    pub anonymous: u64,
}

/// Reads the counters of the process `id`.
///
/// # Errors
/// The process has exited.
pub fn read_usage(id: u32) -> io::Result<ResourceUsage> {
    let read = |name: &str| fs::read_to_string(format!("/proc/{id}/{name}"));
    let status = read("status")?;
    let (cpu, children) =
        parse_cpu_times(&read("stat")?).ok_or_else(|| io::Error::other("/proc/PID/stat has an unknown shape"))?;
    Ok(ResourceUsage {
        cpu,
        children,
        written: number_after(&read("io")?, "write_bytes:"),
        resident: number_after(&status, "VmRSS:") * 1024,
        anonymous: number_after(&status, "RssAnon:") * 1024,
    })
}

/// Measures the CPU time of a process in nanoseconds, for measurement windows that are too short to measure in clock
/// ticks. The result excludes threads that exit during the window.
pub struct CpuTimer {
    id: u32,
    start: BTreeMap<OsString, u64>,
}

impl CpuTimer {
    /// Starts measuring the process `id`.
    ///
    /// # Errors
    /// The process has exited, or the kernel has no scheduler statistics.
    pub fn start(id: u32) -> io::Result<CpuTimer> {
        Ok(CpuTimer { id, start: read_thread_cpu_times(id)? })
    }

    /// Measures the process `id` from its own start.
    pub fn since_process_start(id: u32) -> CpuTimer {
        CpuTimer { id, start: BTreeMap::new() }
    }

    /// The CPU time since the start.
    ///
    /// # Errors
    /// Fails in the same cases as [`CpuTimer::start`].
    pub fn elapsed(&self) -> io::Result<Duration> {
        let since_start = |(thread, ns): (OsString, u64)| ns.saturating_sub(*self.start.get(&thread).unwrap_or(&0));
        Ok(Duration::from_nanos(read_thread_cpu_times(self.id)?.into_iter().map(since_start).sum()))
    }
}

/// The CPU time of each thread, in nanoseconds.
fn read_thread_cpu_times(id: u32) -> io::Result<BTreeMap<OsString, u64>> {
    let time = |thread: fs::DirEntry| {
        Some((thread.file_name(), number_after(&fs::read_to_string(thread.path().join("schedstat")).ok()?, "")))
    };
    let times: BTreeMap<_, _> = fs::read_dir(format!("/proc/{id}/task"))?.flatten().filter_map(time).collect();
    match times.values().any(|ns| *ns > 0) {
        true => Ok(times),
        false => {
            Err(io::Error::other("could not read /proc/PID/task/TID/schedstat: the kernel needs CONFIG_SCHED_INFO"))
        }
    }
}

/// The highest resident memory since the last [`reset_peak_resident_bytes`], in bytes.
///
/// # Errors
/// The process has exited.
pub fn peak_resident_bytes(id: u32) -> io::Result<u64> {
    Ok(number_after(&fs::read_to_string(format!("/proc/{id}/status"))?, "VmHWM:") * 1024)
}

/// Resets [`peak_resident_bytes`] to the current resident memory.
///
/// # Errors
/// The process has exited.
pub fn reset_peak_resident_bytes(id: u32) -> io::Result<()> {
    fs::write(format!("/proc/{id}/clear_refs"), "5")
}

/// Drops `binary` from the page cache, as a reboot does. Otherwise, a process that runs a newly written binary has up
/// to 4 MB more resident memory, because the kernel caches a newly written file in larger chunks and maps more of the
/// file on each page fault.
///
/// # Errors
/// The file cannot be opened or synced.
pub fn drop_from_page_cache(binary: &Path) -> io::Result<()> {
    let file = fs::File::open(binary)?;
    file.sync_all()?;
    Ok(fadvise(&file, 0, None, Advice::DontNeed)?)
}

/// Reads the counters of this process.
///
/// # Errors
/// `/proc` is not mounted.
pub fn own_usage() -> io::Result<ResourceUsage> {
    read_usage(std::process::id())
}

/// Parses the CPU times of the process and its children from fields 14 to 17 of `/proc/PID/stat`. The parser splits
/// only the text after the process name into fields, because the name may contain any character.
fn parse_cpu_times(stat: &str) -> Option<(Duration, Duration)> {
    let (_, fields) = stat.rsplit_once(')')?;
    let mut fields = fields.split_ascii_whitespace().skip(11);
    let mut both = || -> Option<Duration> {
        let user: u64 = fields.next()?.parse().ok()?;
        let system: u64 = fields.next()?.parse().ok()?;
        Some(Duration::from_millis(10 * (user + system)))
    };
    Some((both()?, both()?))
}

/// Returns the number after a label at the start of a line, or 0 if the kernel does not report it.
fn number_after(text: &str, label: &str) -> u64 {
    let line = text.lines().find_map(|line| line.strip_prefix(label));
    line.and_then(|line| line.split_ascii_whitespace().next()?.parse().ok()).unwrap_or(0)
}

/// Returns the disk usage of a directory tree in bytes, counting whole blocks.
///
/// # Errors
/// A directory cannot be read.
pub fn size_on_disk(folder: &Path) -> io::Result<u64> {
    let mut size_bytes = 0;
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        match entry.metadata() {
            Ok(metadata) if metadata.is_dir() => size_bytes += size_on_disk(&entry.path())?,
            Ok(metadata) => size_bytes += metadata.blocks() * 512,
            // The file was removed after the listing, for example by log compaction.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
    }
    Ok(size_bytes)
}

/// Raises the open file limit of this process and its children.
///
/// # Errors
/// The system's limit is too low.
pub fn raise_open_file_limit() -> io::Result<()> {
    let limit = getrlimit(Resource::Nofile);
    let maximum = limit.maximum.map_or(FILE_DESCRIPTORS_NEEDED, |maximum| maximum.max(FILE_DESCRIPTORS_NEEDED));
    let wanted = Rlimit { current: Some(maximum), maximum: limit.maximum.map(|_| maximum) };
    setrlimit(Resource::Nofile, wanted).map_err(|error| {
        io::Error::other(format!("{FILE_DESCRIPTORS_NEEDED} open files are needed: {error}; raise `ulimit -Hn`"))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_time_is_parsed_even_if_the_process_name_contains_parentheses() {
        let stat = "12 (a) b (c) S 1 2 3 4 5 6 7 8 9 10 150 50 30 20 20 0 1 0 100";
        assert_eq!(parse_cpu_times(stat), Some((Duration::from_secs(2), Duration::from_millis(500))));
    }

    #[test]
    fn the_process_can_measure_its_own_memory_usage() {
        let usage = own_usage().unwrap();
        assert!(usage.resident >= usage.anonymous && usage.anonymous > 0, "{usage:?}");
    }
}
