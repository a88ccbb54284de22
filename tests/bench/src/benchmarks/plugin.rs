//! Benchmarks custom checks by running a no-op check 100 times per second. A custom check is a plugin in lictor and a
//! script in Consul.
//!
//! To measure how the custom checks affect built-in TCP checks, the benchmark runs TCP listeners and records when each
//! built-in check connects. The load time and memory of plugins are measured on an agent with a warm code cache.

use std::fmt::Write as _;
use std::io;
use std::net::Ipv4Addr;
use std::path::Path;
use std::time::Duration;

use real::guests::{guest_component, with_different_digest};
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::net::TcpListener;
use tokio::runtime::Builder;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};

use crate::options::{Options, SystemKind};
use crate::process::ResourceUsage;
use crate::process_under_test::{LaunchMode, LoadTarget, ProcessUnderTest, data_folder};
use crate::report::{CPU_PER_REQUEST, CPU_PERCENT, Figure, MEMORY_PER_ITEM, TIME, WORST_LATENCY};

/// The report label for 100 runs per second of a check that does nothing.
pub const NO_OP_CHECKS_LABEL: &str = "100 checks a second that do nothing";
/// The report label for 1,000 no-op checks per second. At this rate, the agent stays awake and its caches stay warm.
pub const HIGH_RATE_CHECKS_LABEL: &str = "1 000 checks a second that do nothing";
/// The report label for the jitter of the built-in TCP checks: how far they deviate from their interval. It is measured
/// while the custom checks are running.
pub const TCP_CHECK_JITTER_LABEL: &str = "10 TCP checks meanwhile, off their interval";
/// The report label for the plugin load time.
pub const PLUGIN_LOAD_TIME_LABEL: &str = "load a plugin that was compiled before";
/// The report label for the memory that a loaded, idle plugin uses.
pub const LOADED_PLUGIN_MEMORY_LABEL: &str = "a plugin that is loaded and idle";

/// The number of checks. Each runs once per [`CHECK_INTERVAL`].
const CHECK_COUNT: u32 = 100;
/// The number of checks in the scenario that keeps the agent continuously busy ([`HIGH_RATE_CHECKS_LABEL`]).
const HIGH_RATE_CHECK_COUNT: u32 = 1000;
/// The number of built-in TCP checks that run alongside the custom checks.
const NATIVE_CHECK_COUNT: u32 = 10;
/// The shortest interval that Consul allows for script checks.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The delay between the first run of all checks and the start of the measurement.
const WARM_UP: Duration = Duration::from_secs(3);
/// The measurement duration. Clock ticks are 10 ms, so a shorter measurement is imprecise for an agent that uses 1%
/// CPU.
const MEASUREMENT_DURATION: Duration = Duration::from_secs(15);
/// The number of plugins in the memory measurement.
const PLUGINS: u8 = 20;

fn figure(line: &'static str, metric: crate::report::Metric, value: f64) -> Figure {
    Figure { line, metric, value }
}

/// Measures checks on both agents. The 1,000-check load and plugin loading are measured only on lictor.
pub fn measure_plugins(options: &Options, kind: SystemKind) -> io::Result<Vec<Figure>> {
    let mut figures = measure_no_op_checks(options, kind)?;
    if kind == SystemKind::Lictor {
        figures.push(measure_high_rate_checks(options)?);
        figures.extend(measure_plugin_loading(options)?);
    }
    Ok(figures)
}

/// Measures an idle agent, and then the same agent with the checks running.
fn measure_no_op_checks(options: &Options, kind: SystemKind) -> io::Result<Vec<Figure>> {
    let files = tempfile::Builder::new().prefix("plugins-").tempdir_in(data_folder()?)?;
    let mut subject = ProcessUnderTest::start_and_wait(options, kind, LaunchMode::FastRaft)?;
    let (more, check) = match kind {
        SystemKind::Consul => ("enable_script_checks = true".to_owned(), json!({"Args": ["/bin/true"]})),
        _ => (write_plugin_versions(&files, "trivial", 1)?, json!({"Plugin": "trivial-0"})),
    };
    subject.configure(options, &more)?;
    if kind == SystemKind::Lictor {
        wait_for_plugin_load_times(&mut subject, 1)?;
    }
    subject.wait_until_idle()?;
    let before = subject.usage()?;
    subject.pause(MEASUREMENT_DURATION);
    let at_rest = cpu_time_with_children(before, subject.usage()?);
    let runtime = Builder::new_current_thread().enable_all().build()?;
    let servers = runtime.block_on(bind_check_listeners())?;
    for number in 0..CHECK_COUNT {
        register_check(&mut subject, &format!("does-nothing-{number}"), &check)?;
    }
    for (number, server) in servers.iter().enumerate() {
        register_check(&mut subject, &format!("native-{number}"), &json!({"TCP": server.local_addr()?.to_string()}))?;
    }
    let passing =
        |body: &[u8]| count_occurrences(body, br#""Status":"passing""#) == (CHECK_COUNT + NATIVE_CHECK_COUNT) as usize;
    subject.wait_for_response("/v1/agent/checks", passing)?;
    let watched = runtime.block_on(measure_running_checks(servers, &subject))?;
    // Estimate the number of runs from the interval alone, because a run takes much less time than the interval.
    let runs = f64::from(CHECK_COUNT) * MEASUREMENT_DURATION.as_secs_f64() / CHECK_INTERVAL.as_secs_f64();
    let spent = watched.cpu.saturating_sub(at_rest).as_secs_f64();
    Ok(vec![
        figure(NO_OP_CHECKS_LABEL, CPU_PER_REQUEST, spent * 1e6 / runs),
        figure(NO_OP_CHECKS_LABEL, CPU_PERCENT, 100.0 * spent / MEASUREMENT_DURATION.as_secs_f64()),
        figure(TCP_CHECK_JITTER_LABEL, WORST_LATENCY, watched.off.as_secs_f64() * 1e3),
    ])
}

/// Measures an agent that has so many checks that one check run directly follows another.
fn measure_high_rate_checks(options: &Options) -> io::Result<Figure> {
    let files = tempfile::Builder::new().prefix("plugins-").tempdir_in(data_folder()?)?;
    let mut subject = ProcessUnderTest::start_and_wait(options, SystemKind::Lictor, LaunchMode::FastRaft)?;
    subject.configure(options, &write_plugin_versions(&files, "trivial", 1)?)?;
    wait_for_plugin_load_times(&mut subject, 1)?;
    for number in 0..HIGH_RATE_CHECK_COUNT {
        register_check(&mut subject, &format!("does-nothing-{number}"), &json!({"Plugin": "trivial-0"}))?;
    }
    let passing = |body: &[u8]| count_occurrences(body, br#""Status":"passing""#) == HIGH_RATE_CHECK_COUNT as usize;
    subject.wait_for_response("/v1/agent/checks", passing)?;
    subject.pause(WARM_UP);
    let before = subject.usage()?;
    subject.pause(MEASUREMENT_DURATION);
    let spent = cpu_time_with_children(before, subject.usage()?).as_secs_f64();
    let runs = f64::from(HIGH_RATE_CHECK_COUNT) * MEASUREMENT_DURATION.as_secs_f64() / CHECK_INTERVAL.as_secs_f64();
    Ok(figure(HIGH_RATE_CHECKS_LABEL, CPU_PER_REQUEST, spent * 1e6 / runs))
}

/// Returns the CPU time of the agent and the scripts that it started.
fn cpu_time_with_children(before: ResourceUsage, after: ResourceUsage) -> Duration {
    after.cpu + after.children - before.cpu - before.children
}

fn count_occurrences(body: &[u8], part: &[u8]) -> usize {
    body.windows(part.len()).filter(|window| *window == part).count()
}

fn register_check(subject: &mut ProcessUnderTest, name: &str, what: &Value) -> io::Result<()> {
    let mut check = what.clone();
    check["Name"] = name.into();
    check["Interval"] = format!("{}s", CHECK_INTERVAL.as_secs()).into();
    subject.caller.put("/v1/agent/check/register", check.to_string().as_bytes()).map(drop)
}

/// Binds the listeners that the built-in TCP checks connect to.
async fn bind_check_listeners() -> io::Result<Vec<TcpListener>> {
    let mut servers = Vec::new();
    for _ in 0..NATIVE_CHECK_COUNT {
        servers.push(TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?);
    }
    Ok(servers)
}

/// The measurements taken while all checks were running.
struct MeasurementsUnderLoad {
    cpu: Duration,
    /// The largest amount by which a built-in TCP check ran early or late.
    off: Duration,
}

async fn measure_running_checks(
    servers: Vec<TcpListener>,
    subject: &ProcessUnderTest,
) -> io::Result<MeasurementsUnderLoad> {
    let from = Instant::now() + WARM_UP;
    let mut seen = JoinSet::new();
    for server in servers {
        seen.spawn(max_interval_deviation(server, from, from + MEASUREMENT_DURATION));
    }
    tokio::time::sleep_until(from).await;
    let before = subject.usage()?;
    tokio::time::sleep_until(from + MEASUREMENT_DURATION).await;
    let cpu = cpu_time_with_children(before, subject.usage()?);
    let mut off = Duration::ZERO;
    while let Some(one) = seen.join_next().await {
        off = off.max(one.map_err(io::Error::other)??);
    }
    Ok(MeasurementsUnderLoad { cpu, off })
}

/// Accepts a TCP check's connections until `until`, and measures the gaps between them. Returns the largest deviation
/// of a gap from `CHECK_INTERVAL`.
async fn max_interval_deviation(server: TcpListener, from: Instant, until: Instant) -> io::Result<Duration> {
    let mut off = Duration::ZERO;
    let mut runs = 0;
    let mut last = None::<Instant>;
    while let Ok(accepted) = timeout_at(until, server.accept()).await {
        drop(accepted?);
        let now = Instant::now();
        if let Some(last) = last.filter(|last| *last >= from) {
            off = off.max((now - last).abs_diff(CHECK_INTERVAL));
            runs += 1;
        }
        last = Some(now);
    }
    match runs {
        0 => Err(io::Error::other("a TCP check did not run")),
        _ => Ok(off.max(last.map_or(Duration::ZERO, |last| (until - last).saturating_sub(CHECK_INTERVAL)))),
    }
}

/// Measures plugin load time and memory, relative to an agent without plugins. The plugins are already compiled,
/// because the agent loaded them before a restart.
fn measure_plugin_loading(options: &Options) -> io::Result<Vec<Figure>> {
    let files = tempfile::Builder::new().prefix("plugins-").tempdir_in(data_folder()?)?;
    let mut subject = ProcessUnderTest::start_and_wait(options, SystemKind::Lictor, LaunchMode::FastRaft)?;
    subject.configure(options, "")?;
    subject.wait_until_idle()?;
    let without = subject.usage()?;
    // `hostile` is the largest test plugin in tests/guests, and has more code than a typical check.
    let more = write_plugin_versions(&files, "hostile", PLUGINS)?;
    subject.configure(options, &more)?;
    wait_for_plugin_load_times(&mut subject, PLUGINS)?;
    subject.configure(options, &more)?;
    let loads_ms = wait_for_plugin_load_times(&mut subject, PLUGINS)?;
    subject.wait_until_idle()?;
    let with = subject.usage()?;
    let kib = (with.resident as f64 - without.resident as f64) / 1024.0;
    let slowest_ms = loads_ms.into_iter().fold(0.0, f64::max);
    Ok(vec![
        figure(PLUGIN_LOAD_TIME_LABEL, TIME, slowest_ms),
        figure(LOADED_PLUGIN_MEMORY_LABEL, MEMORY_PER_ITEM, kib / f64::from(PLUGINS)),
    ])
}

/// Writes several versions of a test plugin, and returns the configuration that declares them.
fn write_plugin_versions(files: &TempDir, name: &str, versions: u8) -> io::Result<String> {
    let component = guest_component(name);
    let mut more = String::new();
    for version in 0..versions {
        let path = files.path().join(format!("{name}-{version}.wasm"));
        std::fs::write(&path, with_different_digest(&component, version))?;
        let path: &Path = &path;
        writeln!(more, "plugin \"{name}-{version}\" {{ path = {path:?} }}")
            .expect("a string takes all that is written");
    }
    Ok(more)
}

/// Waits until all plugins are serving, and returns each one's load time in milliseconds.
fn wait_for_plugin_load_times(subject: &mut ProcessUnderTest, plugins: u8) -> io::Result<Vec<f64>> {
    let loads_ms = |body: &[u8]| -> Option<Vec<f64>> {
        let body: Value = serde_json::from_slice(body).ok()?;
        let each = body.as_array()?.iter().map(|plugin| plugin["Serving"]["LoadMs"].as_f64());
        each.collect::<Option<Vec<f64>>>().filter(|each| each.len() == usize::from(plugins))
    };
    subject.wait_for_response("/v1/agent/plugins", |body| loads_ms(body).is_some())?;
    let body = subject.caller.get("/v1/agent/plugins")?;
    loads_ms(&body).ok_or_else(|| io::Error::other("a plugin that served does not any more"))
}
