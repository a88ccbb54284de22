//! Benchmarks 500 ping checks. lictor uses its `ping` plugin, and Consul runs `check_ping` from the Monitoring Plugins.

use std::fs;
use std::io;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use real::plugins::built_component_path;
use real::tools::installed_tool_path;
use serde_json::Value;
use tokio::time::Instant;

use crate::options::{Options, SystemKind};
use crate::process_under_test::{LaunchMode, LoadTarget, ProcessUnderTest};
use crate::report::{ANONYMOUS_MEMORY, CPU_PER_REQUEST, CPU_PERCENT, Figure, RATE, RESIDENT_MEMORY, bytes_to_mib};

/// The report label for the ping checks.
pub const PING_CHECKS_LABEL: &str = "500 ping checks every 10 s";
/// The resident memory target of 32 MB, converted to MiB.
pub const RESIDENT_MIB_MAX: f64 = 32e6 / (1 << 20) as f64;

/// The program that `check_ping` runs. It must be installed on the system, because it needs a file capability.
const SYSTEM_PING_PATH: &str = "/bin/ping";
const CHECKS: u32 = 500;
/// Echo requests per run. This is the plugin's default.
const PACKETS_PER_RUN: u32 = 3;
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// The length of the measurement, in intervals.
const MEASURED_INTERVALS: u32 = 6;
/// The fraction of the expected check runs that must actually happen. Each check is expected to run once per
/// `CHECK_INTERVAL`.
///
/// The value leaves a margin below Consul's rate of 83%. Consul starts the 10 s interval only when a run ends, and
/// `check_ping` takes 2 s, so it runs each check every 12 s.
const EXPECTED_RUNS_FRACTION_MIN: f64 = 0.75;

/// Measures the whole agent and its child processes while all checks pass.
pub fn measure_ping_checks(options: &Options, kind: SystemKind) -> io::Result<Vec<Figure>> {
    let mut subject = ProcessUnderTest::start_and_wait(options, kind, LaunchMode::FastRaft)?;
    let directory = tempfile::tempdir()?;
    subject.configure(options, &configuration(options, kind, directory.path())?)?;
    wait_until_all_pass(&mut subject)?;
    subject.pause(CHECK_INTERVAL);

    let started = Instant::now();
    let before = subject.usage()?;
    let replies_before = count_echo_replies()?;
    let mut resident = 0;
    let mut anonymous = 0;
    for _ in 0..MEASURED_INTERVALS {
        subject.pause(CHECK_INTERVAL);
        // Polling once per interval misses no failure, because a failed check keeps its status until its next run.
        verify_no_check_fails(&mut subject)?;
        let usage = subject.usage()?;
        (resident, anonymous) = (resident.max(usage.resident), anonymous.max(usage.anonymous));
    }
    let seconds = started.elapsed().as_secs_f64();
    let after = subject.usage()?;
    let runs = (count_echo_replies()? - replies_before) as f64 / f64::from(PACKETS_PER_RUN);

    if let Some(check) = first_unsuccessful_check(&mut subject)? {
        return Err(io::Error::other(format!("a ping check does not pass: {check}")));
    }
    let nominal = f64::from(CHECKS) * seconds / CHECK_INTERVAL.as_secs_f64();
    if runs < EXPECTED_RUNS_FRACTION_MIN * nominal {
        return Err(io::Error::other(format!("the kernel counted the pings of {runs:.0} runs, not {nominal:.0}")));
    }
    let cpu = (after.cpu + after.children - before.cpu - before.children).as_secs_f64();
    let figure = |metric, value| Figure { line: PING_CHECKS_LABEL, metric, value };
    Ok(vec![
        figure(RATE, runs / seconds),
        figure(CPU_PERCENT, 100.0 * cpu / seconds),
        figure(CPU_PER_REQUEST, cpu * 1e6 / runs),
        figure(RESIDENT_MEMORY, bytes_to_mib(resident)),
        figure(ANONYMOUS_MEMORY, bytes_to_mib(anonymous)),
    ])
}

/// Precompiles a bundled plugin, as the packages do.
pub(super) fn precompile(options: &Options, name: &str, directory: &Path) -> io::Result<PathBuf> {
    let file = directory.join(format!("{name}.cwasm"));
    let mut command = Command::new(&options.lictor);
    command
        .args(["plugin", "compile", "-target", std::env::consts::ARCH, "-out"])
        .arg(&file)
        .arg(built_component_path(name));
    let output = command.output()?;
    match output.status.success() {
        true => Ok(file),
        false => Err(io::Error::other(String::from_utf8_lossy(&output.stderr).into_owned())),
    }
}

/// Returns the agent configuration. Both lictor and Consul warn at a round-trip time of 500 ms and at any packet loss.
fn configuration(options: &Options, kind: SystemKind, directory: &Path) -> io::Result<String> {
    let check_ping = installed_tool_path("check_ping").display().to_string();
    let head = match kind {
        SystemKind::Consul if !Path::new(&check_ping).exists() => {
            return Err(io::Error::other(format!("{check_ping} is missing: run tests/setup")));
        }
        SystemKind::Consul if !Path::new(SYSTEM_PING_PATH).exists() => {
            return Err(io::Error::other(format!("{SYSTEM_PING_PATH} is missing: install the package iputils-ping")));
        }
        SystemKind::Consul => "enable_local_script_checks = true".to_owned(),
        _ => format!(
            r#"plugin "ping" {{ path = {:?} allow {{ icmp = ["127.0.0.0/8"] }} }}"#,
            precompile(options, "ping", directory)?
        ),
    };
    let check = |number: u32| {
        let host = Ipv4Addr::from_bits(Ipv4Addr::new(127, 1, 0, 1).to_bits() + number);
        let probe = match kind {
            SystemKind::Consul => {
                format!(
                    r#"args = ["{check_ping}", "-H", "{host}", "-p", "{PACKETS_PER_RUN}", "-w", "500,1%", "-c", "900,100%"]"#
                )
            }
            _ => format!(
                r#"plugin = "ping" config = {{ host = "{host}" count = {PACKETS_PER_RUN}
                   rtt_seconds = {{ warning_above = 0.5 }} loss_percent = {{ warning_above = 0 }} }}"#
            ),
        };
        format!(r#"{{ name = "ping-{number}" interval = "{}s" {probe} }}"#, CHECK_INTERVAL.as_secs())
    };
    Ok(format!("{head}\nchecks = [\n{}\n]\n", (0..CHECKS).map(check).collect::<Vec<_>>().join(",\n")))
}

fn wait_until_all_pass(subject: &mut ProcessUnderTest) -> io::Result<()> {
    let mut attempts = 0;
    loop {
        subject.pause(CHECK_INTERVAL);
        attempts += 1;
        match first_unsuccessful_check(subject)? {
            None => return Ok(()),
            Some(check) if attempts == 6 => {
                return Err(io::Error::other(format!("a ping check does not pass: {check}")));
            }
            Some(_) => {}
        }
    }
}

/// Returns the first unsuccessful check. A check is successful if it is passing and its output reports a reply to every
/// ping.
fn first_unsuccessful_check(subject: &mut ProcessUnderTest) -> io::Result<Option<Value>> {
    let checks: serde_json::Map<String, Value> = serde_json::from_slice(&subject.caller.get("/v1/agent/checks")?)?;
    if checks.len() != CHECKS as usize {
        return Err(io::Error::other(format!("the agent has {} checks, not {CHECKS}", checks.len())));
    }
    let success = match subject.kind {
        SystemKind::Consul => "PING OK - Packet loss = 0%".to_owned(),
        _ => format!("{PACKETS_PER_RUN} of {PACKETS_PER_RUN} replies"),
    };
    let is_complete = |check: &Value| {
        check["Status"] == "passing" && check["Output"].as_str().is_some_and(|text| text.contains(&success))
    };
    Ok(checks.into_iter().map(|(_, check)| check).find(|check| !is_complete(check)))
}

fn verify_no_check_fails(subject: &mut ProcessUnderTest) -> io::Result<()> {
    for status in ["warning", "critical"] {
        let checks: Vec<Value> = serde_json::from_slice(&subject.caller.get(&format!("/v1/health/state/{status}"))?)?;
        if let Some(check) = checks.first() {
            return Err(io::Error::other(format!("{} checks are {status}, for example {check}", checks.len())));
        }
    }
    Ok(())
}

/// The number of ICMP echo replies that this network namespace has received.
fn count_echo_replies() -> io::Result<u64> {
    let table = fs::read_to_string("/proc/net/snmp")?;
    let mut rows = table.lines().filter(|line| line.starts_with("Icmp:")).map(str::split_whitespace);
    let mut columns = rows.next().zip(rows.next()).into_iter().flat_map(|(names, values)| names.zip(values));
    let count = columns.find(|(name, _)| *name == "InEchoReps").and_then(|(_, count)| count.parse().ok());
    count.ok_or_else(|| io::Error::other("/proc/net/snmp has no InEchoReps counter"))
}
