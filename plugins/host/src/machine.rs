//! Checks uptime, CPU use, mounts and processes.

use std::path::Path;
use std::time::Duration;

use findings::Findings;
use lictor_plugin::{Result, Status, Thresholds, system};
use serde::Deserialize;

#[derive(Deserialize)]
pub struct Uptime {
    #[serde(default)]
    seconds: Thresholds,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub struct Cpu {
    sample_seconds: Option<f64>,
    used_percent: Thresholds,
    iowait_percent: Thresholds,
}

#[derive(Deserialize)]
pub struct Mount {
    path: String,
    #[serde(default)]
    read_only: bool,
}

#[derive(Deserialize)]
pub struct Process {
    name: String,
    #[serde(default)]
    count: Thresholds,
    #[serde(default)]
    memory_bytes: Thresholds,
}

pub fn check_uptime(findings: &mut Findings, uptime: &Uptime) -> Result<()> {
    let seconds = system::uptime()?.as_secs() as f64;
    findings.add_threshold_result(format!("uptime is {seconds} s"), seconds, &uptime.seconds, " s");
    findings.add_gauge("uptime_seconds", seconds, &[]);
    Ok(())
}

pub fn check_cpu(findings: &mut Findings, cpu: &Cpu) -> Result<()> {
    let usage = system::cpu_usage(Duration::try_from_secs_f64(cpu.sample_seconds.unwrap_or(1.0))?)?;
    let used = usage.used_percent;
    let iowait = usage.iowait_percent;
    findings.add_threshold_result(format!("CPU is {used:.1}% used"), used, &cpu.used_percent, "%");
    findings.add_threshold_result(format!("I/O wait is {iowait:.1}%"), iowait, &cpu.iowait_percent, "%");
    findings.add_gauge("cpu_used_percent", used, &[]);
    findings.add_gauge("cpu_iowait_percent", iowait, &[]);
    Ok(())
}

pub fn check_mounts(findings: &mut Findings, wanted: &[Mount]) -> Result<()> {
    let mounts = system::mounts()?;
    for Mount { path, read_only } in wanted {
        // An automounter's entry is on top only while nothing is mounted.
        match mounts.iter().find(|mount| Path::new(&mount.path) == Path::new(path) && mount.file_system != "autofs") {
            None => findings.add(Status::Critical, format!("{path} is not mounted")),
            Some(mount) => {
                let status = if mount.read_only == *read_only { Status::Passing } else { Status::Critical };
                let mode = if mount.read_only { "read-only" } else { "read-write" };
                findings.add(status, format!("{path} is mounted {mode} ({})", mount.file_system));
            }
        }
    }
    Ok(())
}

pub fn check_processes(findings: &mut Findings, wanted: &[Process]) -> Result<()> {
    let processes = system::processes()?;
    for Process { name, count, memory_bytes } in wanted {
        let running = || processes.iter().filter(|process| process.has_name(name));
        let found = running().count() as f64;
        let memory = running().map(|process| process.memory).sum::<u64>();
        let is_unwanted = [count.warning_above, count.critical_above].contains(&Some(0.0));
        let count = Thresholds { critical_below: count.critical_below.or((!is_unwanted).then_some(1.0)), ..*count };
        findings.add_threshold_result(format!("processes named {name}: {found}"), found, &count, "");
        findings.add_gauge("processes", found, &[("name", name)]);
        if found > 0.0 {
            let line = format!("{name} uses {} of memory", crate::format_size(memory));
            findings.add_threshold_result(line, memory as f64, memory_bytes, " bytes");
            findings.add_gauge("process_memory_bytes", memory as f64, &[("name", name)]);
        }
    }
    Ok(())
}
