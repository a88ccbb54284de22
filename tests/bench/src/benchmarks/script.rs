//! Benchmarks 100 checks that use the precompiled `script` plugin under the `edge` profile. Each check reads a JSON
//! page.

use std::io::{self, Read, Write};
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use real::servers::start_mock_server;
use serde_json::{Map, Value, json};

use super::ping::precompile;
use crate::options::{Options, SystemKind};
use crate::process_under_test::{LaunchMode, LoadTarget, ProcessUnderTest};
use crate::report::{
    ANONYMOUS_MEMORY, CPU_PER_REQUEST, CPU_PERCENT, Figure, MEMORY_PER_ITEM, RESIDENT_MEMORY, bytes_to_mib,
};

/// The report label for the JavaScript checks.
pub const SCRIPT_CHECKS_LABEL: &str = "profile edge: 100 JavaScript checks every 10 s";

const CHECKS: u32 = 100;
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// The length of the measurement, in intervals.
const MEASURED_INTERVALS: u32 = 6;
/// The number of times that the agent's memory use is sampled in each interval.
const SAMPLES_PER_INTERVAL: u32 = 100;

const DEVICE_STATUS_JSON: &str = r#"{"status": "online", "load": 35, "battery": {"charge": 87, "runtime": 1260}}"#;
const SCRIPT: &str = r#"
    const ups = http.get(config.url).json();
    measure("battery_percent", ups.battery.charge, { warning_below: 50, critical_below: 20 });
    measure("runtime_minutes", ups.battery.runtime / 60, { critical_below: 5 });
    measure("load_percent", ups.load, { warning_above: 80 });
    if (ups.status !== "online") warning(`the UPS is ${ups.status}`);
"#;

/// Measures the whole agent while all checks pass. The reported CPU time per check run includes the agent's idle CPU
/// time.
pub fn measure_script_checks(options: &Options, kind: SystemKind) -> io::Result<Vec<Figure>> {
    let directory = tempfile::tempdir()?;
    let plugin = precompile(options, "script", directory.path())?;
    let (url, requests) = start_device();
    let mut subject = ProcessUnderTest::start_and_wait(options, kind, LaunchMode::Durable)?;
    subject.configure(options, &configuration(&plugin, &url))?;
    subject.pause(2 * CHECK_INTERVAL);
    verify_all_pass(&mut subject)?;

    let before = subject.usage()?;
    let requests_before = requests.load(Ordering::Relaxed);
    let mut resident = 0;
    let mut anonymous = 0;
    for _ in 0..MEASURED_INTERVALS * SAMPLES_PER_INTERVAL {
        subject.pause(CHECK_INTERVAL / SAMPLES_PER_INTERVAL);
        let usage = subject.usage()?;
        (resident, anonymous) = (resident.max(usage.resident), anonymous.max(usage.anonymous));
    }
    let cpu = subject.usage()?.cpu - before.cpu;
    let runs = requests.load(Ordering::Relaxed) - requests_before;
    verify_all_pass(&mut subject)?;
    if runs < CHECKS * (MEASURED_INTERVALS - 1) {
        return Err(io::Error::other(format!("the device got {runs} requests, not {}", CHECKS * MEASURED_INTERVALS)));
    }

    let figure = |metric, value| Figure { line: SCRIPT_CHECKS_LABEL, metric, value };
    Ok(vec![
        figure(CPU_PERCENT, 100.0 * cpu.div_duration_f64(CHECK_INTERVAL * MEASURED_INTERVALS)),
        figure(CPU_PER_REQUEST, cpu.as_secs_f64() * 1e6 / f64::from(runs)),
        figure(MEMORY_PER_ITEM, measure_sandbox_kib(options, &plugin, &url)?),
        figure(RESIDENT_MEMORY, bytes_to_mib(resident)),
        figure(ANONYMOUS_MEMORY, bytes_to_mib(anonymous)),
    ])
}

/// Starts a mock device that serves [`DEVICE_STATUS_JSON`]. Returns the page's URL and a counter of the requests
/// served.
fn start_device() -> (String, Arc<AtomicU32>) {
    let requests = Arc::new(AtomicU32::new(0));
    let counted = requests.clone();
    let address = start_mock_server(move |mut stream| {
        let response =
            format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{DEVICE_STATUS_JSON}", DEVICE_STATUS_JSON.len());
        if stream.read(&mut [0; 4096]).and_then(|_| stream.write_all(response.as_bytes())).is_ok() {
            counted.fetch_add(1, Ordering::Relaxed);
        }
    });
    (format!("http://{address}/status"), requests)
}

fn configuration(plugin: &Path, url: &str) -> String {
    let check = |number: u32| {
        format!(
            r#"check {{ name = "ups-{number}" plugin = "script" interval = "{}s"
               config {{ source = {SCRIPT:?} url = {url:?} }} }}"#,
            CHECK_INTERVAL.as_secs()
        )
    };
    let checks = (0..CHECKS).map(check).collect::<Vec<_>>().join("\n");
    format!("profile = \"edge\"\nplugin \"script\" {{ path = {plugin:?} allow {{ urls = [{url:?}] }} }}\n{checks}\n")
}

fn verify_all_pass(subject: &mut ProcessUnderTest) -> io::Result<()> {
    let checks: Map<String, Value> = serde_json::from_slice(&subject.caller.get("/v1/agent/checks")?)?;
    match checks.values().find(|check| check["Status"] != "passing") {
        Some(check) => Err(io::Error::other(format!("a script check does not pass: {check}"))),
        None => Ok(()),
    }
}

/// Returns the memory of one run's sandbox, as `plugin run` reports it.
fn measure_sandbox_kib(options: &Options, plugin: &Path, url: &str) -> io::Result<f64> {
    let config = json!({"source": SCRIPT, "url": url}).to_string();
    let mut command = Command::new(&options.lictor);
    let output = command.args(["plugin", "run", "-allow-url", url, "-config", &config]).arg(plugin).output()?;
    let report = String::from_utf8_lossy(&output.stderr);
    let kib = report.split_once(" KiB of memory").and_then(|(before, _)| before.rsplit(' ').next()?.parse().ok());
    kib.filter(|_| output.status.success()).ok_or_else(|| io::Error::other(format!("plugin run failed: {report}")))
}
