//! Benchmarks the built-in checks: the CPU time of each type, and the pace of the healthy ones while most checks hang.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

use real::address::unique_address;
use serde_json::{Value, json};
use tokio::time::Instant;

use super::ping::precompile;
use crate::options::{Options, SystemKind};
use crate::process::peak_resident_bytes;
use crate::process_under_test::{LaunchMode, LoadTarget, ProcessUnderTest, Role};
use crate::report::{CPU_PER_REQUEST, DELAY_PERCENT, Figure, RESIDENT_MEMORY, bytes_to_mib};

/// The report labels of the CPU time, on a server and on a client agent.
pub const COST_LABELS: [[&str; 2]; 5] = [
    ["an HTTP check", "an HTTP check on a client agent"],
    ["a TCP check", "a TCP check on a client agent"],
    ["a script check", "a script check on a client agent"],
    ["an update of a TTL check", "an update of a TTL check on a client agent"],
    ["a TTL update with an alias check", "a TTL update with an alias check on a client agent"],
];
/// The report label of the outage.
pub const OUTAGE_LABEL: &str = "5,000 checks, of which 80% hang";
/// The same with the `edge` profile and a memory limit.
pub const EDGE_OUTAGE_LABEL: &str = "5,000 checks, of which 80% hang, edge in 64 MiB";

const COST_CHECKS: usize = 200;
const COST_SECONDS: u32 = 10;

const OUTAGE_CHECKS: usize = 5000;
const OUTAGE_INTERVAL: Duration = Duration::from_secs(10);
const OUTAGE_INTERVALS: u32 = 12;

/// A device that responds to HTTP, TCP and UDP checks until it is switched off, and counts their runs.
struct Device {
    address: SocketAddr,
    runs: Arc<AtomicU64>,
    is_off: Arc<AtomicBool>,
}

impl Device {
    fn start() -> io::Result<Device> {
        let listener = TcpListener::bind((unique_address(), 0))?;
        let device = Device { address: listener.local_addr()?, runs: Arc::default(), is_off: Arc::default() };
        let socket = UdpSocket::bind(device.address)?;
        let runs = Arc::clone(&device.runs);
        let is_off = Arc::clone(&device.is_off);
        thread::spawn(move || {
            for mut stream in listener.incoming().flatten() {
                // Once the backlog is full, the kernel also leaves new connections unanswered.
                while is_off.load(Ordering::Relaxed) {
                    thread::park();
                }
                runs.fetch_add(1, Ordering::Relaxed);
                thread::spawn(move || -> io::Result<()> {
                    if stream.read(&mut [0; 2048])? > 0 {
                        stream.write_all(b"HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 2\r\n\r\n{}")?;
                    }
                    Ok(())
                });
            }
        });
        let runs = Arc::clone(&device.runs);
        let is_off = Arc::clone(&device.is_off);
        thread::spawn(move || -> io::Result<()> {
            loop {
                let (_, client) = socket.recv_from(&mut [0; 16])?;
                if !is_off.load(Ordering::Relaxed) {
                    runs.fetch_add(1, Ordering::Relaxed);
                    socket.send_to(b"ok", client)?;
                }
            }
        });
        Ok(device)
    }

    fn runs(&self) -> u64 {
        self.runs.load(Ordering::Relaxed)
    }
}

fn services(checks: impl Iterator<Item = Value>) -> Value {
    checks.enumerate().map(|(number, checks)| json!({"name": format!("s{number}"), "checks": checks})).collect()
}

/// Writes `config` to a file in `directory`, and returns the role's flag for it.
fn config_flag(directory: &tempfile::TempDir, config: &Value) -> io::Result<String> {
    let path = directory.path().join("checks.json");
    std::fs::write(&path, config.to_string())?;
    Ok(format!("-config-file={}", path.display()))
}

fn start(options: &Options, kind: SystemKind, role: Role) -> io::Result<ProcessUnderTest> {
    let mut agent = ProcessUnderTest::start_with_address_and_role(
        unique_address(),
        role,
        &[],
        options,
        kind,
        LaunchMode::FastRaft,
    )?;
    agent.wait_for_leadership()?;
    Ok(agent)
}

/// Measures the agent's own CPU time for one run or update. That of a script's process is the same for every agent.
pub fn measure_check_cost(options: &Options, kind: SystemKind) -> io::Result<Vec<Figure>> {
    let device = Device::start()?;
    let definition = |place: usize, number: usize| match place {
        0 => json!([{"http": format!("http://{}/", device.address), "interval": "1s"}]),
        1 => json!([{"tcp": device.address, "interval": "1s"}]),
        2 => json!([{"args": ["/bin/true"], "interval": "1s"}]),
        _ if number < COST_CHECKS => json!([{"id": format!("ttl{number}"), "ttl": "1h"}]),
        // In Consul, an alias of its own service stays critical.
        _ => json!([{"alias_service": format!("s{}", number - COST_CHECKS)}]),
    };
    let mut figures = Vec::new();
    for (place, labels) in COST_LABELS.into_iter().enumerate() {
        let directory = tempfile::tempdir()?;
        let count = if place == 4 { 2 * COST_CHECKS } else { COST_CHECKS };
        let checks = services((0..count).map(|number| definition(place, number)));
        let flag = config_flag(&directory, &json!({"enable_local_script_checks": true, "services": checks}))?;
        let is_ttl = place > 2;
        let mut alone = start(options, kind, Role::AloneWithArgs(vec![flag]))?;
        figures.push(measure_cost(&mut alone, labels[0], is_ttl)?);
        drop(alone);

        let server = start(options, kind, Role::Alone)?;
        let mut client = start(options, kind, Role::Client(vec![server.address]))?;
        client.configure(options, &std::fs::read_to_string(directory.path().join("checks.json"))?)?;
        figures.push(measure_cost(&mut client, labels[1], is_ttl)?);
    }
    Ok(figures)
}

fn measure_cost(agent: &mut ProcessUnderTest, line: &'static str, is_ttl: bool) -> io::Result<Figure> {
    let run_for = |agent: &mut ProcessUnderTest, seconds: u32| -> io::Result<()> {
        for second in 0..seconds {
            let started = Instant::now();
            for number in (0..COST_CHECKS).filter(|_| is_ttl) {
                agent.caller.put(&format!("/v1/agent/check/pass/ttl{number}?note={second}"), b"")?;
            }
            agent.pause(Duration::from_secs(1).saturating_sub(started.elapsed()));
        }
        Ok(())
    };
    run_for(agent, COST_SECONDS)?;
    let before = agent.usage()?;
    run_for(agent, COST_SECONDS)?;
    let cpu = agent.usage()?.cpu - before.cpu;
    let checks: serde_json::Map<String, Value> = serde_json::from_slice(&agent.caller.get("/v1/agent/checks")?)?;
    if let Some(check) = checks.values().find(|check| check["Status"] != "passing") {
        return Err(io::Error::other(format!("{line} does not pass: {check}")));
    }
    let runs = COST_CHECKS as f64 * f64::from(COST_SECONDS);
    Ok(Figure { line, metric: CPU_PER_REQUEST, value: cpu.as_secs_f64() * 1e6 / runs })
}

/// Measures how much longer the interval of the healthy checks is, from the moment at which the others begin to hang.
pub fn measure_outage(options: &Options, kind: SystemKind) -> io::Result<Vec<Figure>> {
    let mut figures = measure_outage_with(options, kind, OUTAGE_LABEL, json!({}))?;
    if kind != SystemKind::Consul {
        let edge = json!({"profile": "edge", "limits": {"memory": "64MiB"}});
        figures.extend(measure_outage_with(options, kind, EDGE_OUTAGE_LABEL, edge)?);
    }
    Ok(figures)
}

fn measure_outage_with(
    options: &Options,
    kind: SystemKind,
    line: &'static str,
    mut config: Value,
) -> io::Result<Vec<Figure>> {
    let directory = tempfile::tempdir()?;
    let healthy = Device::start()?;
    let failing = Device::start()?;
    let switch = directory.path().join("off");
    let script_runs = directory.path().join("runs");
    std::fs::write(&script_runs, "")?;
    let is_consul = kind == SystemKind::Consul;
    if !is_consul {
        let allow = json!({"urls": [format!("http://{}/", healthy.address), format!("http://{}/", failing.address)]});
        config["plugin"] =
            json!({"script": {"path": precompile(options, "script", directory.path())?, "allow": allow}});
    }
    // Every fifth check is healthy. Consul 1.8 has neither UDP nor plugin checks, and runs HTTP checks instead.
    let check = |number: usize| {
        let is_healthy = number.is_multiple_of(5);
        let address = if is_healthy { healthy.address } else { failing.address };
        let mut check = match number / 5 % 50 {
            0 if is_healthy => json!({"args": ["sh", "-c", format!("printf . >>{}", script_runs.display())]}),
            0 => json!({"args": ["sh", "-c", format!("[ ! -e {} ] || exec sleep 60", switch.display())]}),
            1 if !is_consul => {
                json!({"plugin": "script", "config": {"source": format!("http.get('http://{address}/'); passing()")}})
            }
            2..10 if !is_consul => json!({"udp": address}),
            10..25 => json!({"tcp": address}),
            25..28 if !is_healthy => json!({"grpc": address}),
            28..31 if !is_healthy => json!({"http": format!("https://{address}/")}),
            _ => json!({"http": format!("http://{address}/")}),
        };
        check["interval"] = format!("{}s", OUTAGE_INTERVAL.as_secs()).into();
        check["timeout"] = "10s".into();
        json!([check])
    };
    config["enable_local_script_checks"] = true.into();
    config["services"] = services((0..OUTAGE_CHECKS).map(check));
    let agent = start(options, kind, Role::AloneWithArgs(vec![config_flag(&directory, &config)?]))?;
    agent.pause(3 * OUTAGE_INTERVAL);

    std::fs::write(&switch, "")?;
    failing.is_off.store(true, Ordering::Relaxed);
    let count_runs = || io::Result::Ok(healthy.runs() + script_runs.metadata()?.len());
    let before = count_runs()?;
    agent.pause(OUTAGE_INTERVALS * OUTAGE_INTERVAL);
    let runs = (count_runs()? - before) as f64;

    let expected = (OUTAGE_CHECKS / 5) as f64 * f64::from(OUTAGE_INTERVALS);
    Ok(vec![
        Figure { line, metric: DELAY_PERCENT, value: 100.0 * (expected / runs - 1.0).max(0.0) },
        Figure { line, metric: RESIDENT_MEMORY, value: bytes_to_mib(peak_resident_bytes(agent.id())?) },
    ])
}
