//! A check of the agent's host: disk space, inodes, memory, load, CPU use, uptime, mounts, processes and temperatures.

mod machine;
mod sensors;

use findings::Findings;
use lictor_plugin::system::{self, DiskUsage, LoadAverage, MemoryUsage};
use lictor_plugin::{Outcome, Result, Status, Thresholds, ensure};
use serde::Deserialize;

#[derive(Deserialize)]
struct Config {
    #[serde(default)]
    disks: Vec<Disk>,
    memory: Option<Memory>,
    load: Option<Load>,
    cpu: Option<machine::Cpu>,
    uptime: Option<machine::Uptime>,
    #[serde(default)]
    mounts: Vec<machine::Mount>,
    #[serde(default)]
    processes: Vec<machine::Process>,
    #[serde(default)]
    temperatures: Vec<sensors::ThresholdRule>,
}

#[derive(Deserialize)]
struct Disk {
    path: String,
    #[serde(default = "default_usage_thresholds")]
    used_percent: Thresholds,
    #[serde(default = "default_usage_thresholds")]
    inodes_used_percent: Thresholds,
    #[serde(default)]
    available_bytes: Thresholds,
}

#[derive(Deserialize)]
struct Memory {
    #[serde(default = "default_usage_thresholds")]
    used_percent: Thresholds,
    #[serde(default)]
    swap_used_percent: Thresholds,
}

#[derive(Deserialize)]
struct Load {
    #[serde(default = "default_load_minutes")]
    minutes: u8,
    #[serde(default)]
    per_cpu: Thresholds,
}

fn default_usage_thresholds() -> Thresholds {
    Thresholds { warning_above: Some(85.0), critical_above: Some(95.0), ..Default::default() }
}

fn default_load_minutes() -> u8 {
    5
}

lictor_plugin::check! {
    summary: "Checks disk space, inodes, memory, load, CPU use, uptime, mounts, processes and temperatures.",
    schema: include_str!("../config.schema.json"),
    wants: { directories: ["/sys/class/thermal", "/sys/class/hwmon"] },
    run: run,
}

/// Runs the check. A measurement that fails adds a critical output line, and does not hide the other measurements.
fn run(config: Config) -> Result<Outcome> {
    let Config { disks, memory, load, cpu, uptime, mounts, processes, temperatures } = &config;
    let mut findings = Findings::default();
    let found = &mut findings;
    check_section(found, "memory", memory.as_ref(), |found, memory| {
        system::memory().map(|usage| check_memory(found, memory, &usage))
    });
    check_section(found, "load", load.as_ref(), |found, load| {
        system::load().map(|average| check_load(found, load, &average))
    });
    check_section(found, "uptime", uptime.as_ref(), machine::check_uptime);
    check_section(found, "mounts", unless_empty(mounts), machine::check_mounts);
    check_section(found, "processes", unless_empty(processes), machine::check_processes);
    check_section(found, "cpu", cpu.as_ref(), machine::check_cpu);
    for disk in disks {
        match system::disk(&disk.path) {
            Ok(usage) => check_disk(&mut findings, disk, &usage),
            Err(error) => findings.add(Status::Critical, format!("disk {}: {error}", disk.path)),
        }
    }
    check_section(&mut findings, "temperatures", unless_empty(temperatures), sensors::check_temperatures);
    let outcome = findings.outcome();
    ensure!(
        !outcome.output.is_empty(),
        "the config selects nothing to check: set disks, memory, load, cpu, uptime, mounts, processes or temperatures"
    );
    Ok(outcome)
}

fn check_section<T, E: std::fmt::Display>(
    findings: &mut Findings,
    name: &str,
    section: Option<T>,
    check: impl FnOnce(&mut Findings, T) -> Result<(), E>,
) {
    if let Some(Err(error)) = section.map(|section| check(findings, section)) {
        findings.add(Status::Critical, format!("{name}: {error:#}"));
    }
}

fn unless_empty<T>(entries: &[T]) -> Option<&[T]> {
    (!entries.is_empty()).then_some(entries)
}

fn check_memory(findings: &mut Findings, memory: &Memory, usage: &MemoryUsage) {
    if let Some(used) = percent(usage.total.saturating_sub(usage.available), usage.total) {
        let line = format!("memory ({} available) is {used:.1}% used", format_size(usage.available));
        findings.add_threshold_result(line, used, &memory.used_percent, "%");
        findings.add_gauge("memory_used_percent", used, &[]);
        findings.add_gauge("memory_available_bytes", usage.available as f64, &[]);
    } else {
        findings.add(Status::Critical, "memory: the kernel reports a size of 0 bytes".into());
    }
    if let Some(used) = percent(usage.swap_total.saturating_sub(usage.swap_free), usage.swap_total) {
        findings.add_threshold_result(format!("swap is {used:.1}% used"), used, &memory.swap_used_percent, "%");
        findings.add_gauge("swap_used_percent", used, &[]);
    }
}

fn check_load(findings: &mut Findings, load: &Load, average: &LoadAverage) {
    let value = match load.minutes {
        1 => average.one,
        15 => average.fifteen,
        _ => average.five,
    };
    let per_cpu = value / f64::from(average.cpus.max(1));
    let line = format!("{}-minute load average is {value:.2}, or {per_cpu:.2} per CPU", load.minutes);
    findings.add_threshold_result(line, per_cpu, &load.per_cpu, "");
    findings.add_gauge("load_per_cpu", per_cpu, &[]);
}

fn check_disk(findings: &mut Findings, disk: &Disk, usage: &DiskUsage) {
    let Disk { path, .. } = disk;
    let labels = [("path", path.as_str())];
    // As in df, the space that is reserved for root is not part of the capacity.
    let used_bytes = usage.total.saturating_sub(usage.free);
    let Some(used) = percent(used_bytes, used_bytes.saturating_add(usage.available)) else {
        return findings.add(Status::Critical, format!("disk {path} has a size of 0 bytes: check the mount point"));
    };
    findings.add_threshold_result(format!("disk {path} is {used:.1}% used"), used, &disk.used_percent, "%");
    let line = format!("disk {path} has {} available", format_size(usage.available));
    findings.add_threshold_result(line, usage.available as f64, &disk.available_bytes, " bytes");
    findings.add_gauge("disk_used_percent", used, &labels);
    findings.add_gauge("disk_available_bytes", usage.available as f64, &labels);
    if let Some(used) = percent(usage.inodes_total.saturating_sub(usage.inodes_free), usage.inodes_total) {
        findings.add_threshold_result(
            format!("disk {path} uses {used:.1}% of its inodes"),
            used,
            &disk.inodes_used_percent,
            "%",
        );
        findings.add_gauge("inodes_used_percent", used, &labels);
    }
}

fn percent(part: u64, whole: u64) -> Option<f64> {
    (whole > 0).then(|| 100.0 * part as f64 / whole as f64)
}

fn format_size(bytes: u64) -> String {
    let units = [("TiB", 1_u64 << 40), ("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10)];
    match units.into_iter().find(|(_, unit)| bytes >= *unit) {
        Some((name, unit)) => format!("{:.1} {name}", bytes as f64 / unit as f64),
        None => format!("{bytes} bytes"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disk_usage_excludes_reserved_space_and_a_missing_inode_count_is_ignored() {
        let disk = Disk {
            path: "/".into(),
            used_percent: default_usage_thresholds(),
            inodes_used_percent: default_usage_thresholds(),
            available_bytes: Thresholds::default(),
        };
        let usage =
            DiskUsage { total: 105 << 30, free: 15 << 30, available: 10 << 30, inodes_total: 0, inodes_free: 0 };
        let mut findings = Findings::default();
        check_disk(&mut findings, &disk, &usage);
        assert_eq!(findings.outcome().output, "disk / is 90.0% used, above 85%\ndisk / has 10.0 GiB available");
    }

    #[test]
    fn swap_has_its_own_thresholds() {
        let memory = Memory { used_percent: default_usage_thresholds(), swap_used_percent: default_usage_thresholds() };
        let usage = MemoryUsage { total: 1 << 30, available: 1 << 29, swap_total: 100, swap_free: 0 };
        let mut findings = Findings::default();
        check_memory(&mut findings, &memory, &usage);
        let expected = "swap is 100.0% used, above 95%\nmemory (512.0 MiB available) is 50.0% used";
        assert_eq!(findings.outcome().output, expected);
    }

    #[test]
    fn load_is_divided_by_the_number_of_cpus() {
        let mut findings = Findings::default();
        let load = Load { minutes: 15, per_cpu: Thresholds::default() };
        check_load(&mut findings, &load, &LoadAverage { one: 1.0, five: 2.0, fifteen: 6.0, cpus: 4 });
        assert_eq!(findings.outcome().output, "15-minute load average is 6.00, or 1.50 per CPU");
    }
}
