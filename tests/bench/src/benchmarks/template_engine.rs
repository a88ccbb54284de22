//! Compares the template engine with consul-template's, at two sizes of each workload.
//!
//! consul-template runs inside Vault Agent, and both read from the same kind of lictor server. To leave out the cost of
//! starting either program, that of a template without any action is subtracted.

mod workloads;

use std::fs;
use std::io;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use real::address::unique_address;
use real::servers::start_fixed_http_server;
use serde_json::json;
use tempfile::TempDir;
use tokio::time::Instant;

pub use self::workloads::WORKLOADS;
use self::workloads::{CHANGED_KEY, Setup, Workload};
use super::ping::precompile;
use crate::http::send_each_once;
use crate::options::{Options, SystemKind};
use crate::process::{CpuTimer, peak_resident_bytes};
use crate::process_under_test::{LaunchMode, LoadTarget, ProcessUnderTest, data_folder};
use crate::report::{Figure, Metric, bytes_to_mib};
use crate::wire;

/// The CPU time until all files exist, or for one change.
pub const ENGINE_CPU: Metric = Metric { name: "CPU", unit: "ms" };
/// The peak resident memory.
pub const ENGINE_MEMORY: Metric = Metric { name: "peak memory", unit: "MiB" };
/// The CPU time at the large size, divided by that at the small one.
pub const ENGINE_GROWTH: Metric = Metric { name: "CPU for 10 times the input", unit: "times" };

const CHANGES: u32 = 20;
const POLL_INTERVAL: Duration = Duration::from_millis(2);
const RENDER_TIMEOUT: Duration = Duration::from_secs(300);

/// The CPU time in milliseconds, and the peak memory in MiB.
#[derive(Clone, Copy)]
struct Cost(f64, f64);

/// Runs every workload. [`SystemKind::Consul`] stands for consul-template.
pub fn measure_engine(options: &Options, kind: SystemKind) -> io::Result<Vec<Figure>> {
    let idle = ProcessUnderTest::start_and_wait(options, SystemKind::Lictor, LaunchMode::Dev)?;
    let mut figures = Vec::new();
    for workload in WORKLOADS {
        let Some(setup) = (if kind == SystemKind::Lictor { Some(workload.lictor) } else { workload.peer }) else {
            continue;
        };
        let base = Renderer::start(options, kind, &idle, &setup(0).without_actions())?.cost()?;
        let [small, large] =
            [workload.size / 10, workload.size].map(|size| measure(options, kind, workload, setup(size), size));
        let net = |Cost(cpu, memory)| Cost(if workload.change.is_some() { cpu } else { cpu - base.0 }, memory - base.1);
        let costs = [net(small?), net(large?)];
        for (line, Cost(cpu, memory)) in workload.labels.into_iter().zip(costs) {
            figures.push(Figure { line, metric: ENGINE_CPU, value: cpu.max(0.0) });
            figures.push(Figure { line, metric: ENGINE_MEMORY, value: memory.max(0.0) });
        }
        if costs[0].0 > 0.0 {
            figures.push(Figure { line: workload.labels[1], metric: ENGINE_GROWTH, value: costs[1].0 / costs[0].0 });
        }
    }
    Ok(figures)
}

fn measure(options: &Options, kind: SystemKind, workload: &Workload, setup: Setup, size: u64) -> io::Result<Cost> {
    let mut server = ProcessUnderTest::start_and_wait(options, SystemKind::Lictor, LaunchMode::Dev)?;
    if let Some(record) = workload.record {
        send_each_once(&server, 16, size, move |number, request| {
            let (path, body) = record(number);
            wire::encode_put(request, format_args!("{path}"), body.as_bytes());
        })?;
    }
    let renderer = Renderer::start(options, kind, &server, &setup)?;
    let Some(change) = workload.change else { return renderer.cost() };
    renderer.wait_until_idle(&server)?;
    let timer = CpuTimer::start(renderer.process.id())?;
    for number in 0..CHANGES {
        let marker = (61_000 + number).to_string();
        let (path, body) = change(&marker);
        server.caller.put(&path, body.as_bytes())?;
        renderer.wait_for(&server, CHANGED_KEY, &marker)?;
    }
    Ok(Cost(timer.elapsed()?.as_secs_f64() * 1e3 / f64::from(CHANGES), renderer.cost()?.1))
}

/// A process that renders files into `out`. It is killed on drop.
struct Renderer {
    process: Child,
    folder: TempDir,
}

impl Renderer {
    /// Returns once the last file has its last text.
    fn start(options: &Options, kind: SystemKind, server: &ProcessUnderTest, setup: &Setup) -> io::Result<Renderer> {
        let folder = tempfile::Builder::new().prefix("engine-").tempdir_in(data_folder()?)?;
        let address = wire::api_address(server.address).to_string();
        fs::create_dir(folder.path().join("out"))?;
        let mut command = match kind {
            SystemKind::Lictor => lictor_command(options, folder.path(), &address, setup)?,
            _ => vault_command(options, folder.path(), setup)?,
        };
        let output = fs::File::create(folder.path().join("output"))?;
        command.current_dir(folder.path()).env("CONSUL_HTTP_ADDR", address).stdout(Stdio::null()).stderr(output);
        let renderer = Renderer { process: command.spawn()?, folder };
        renderer.wait_for(server, &setup.last_file, &setup.last_text)?;
        Ok(renderer)
    }

    fn wait_for(&self, server: &ProcessUnderTest, file: &str, text: &str) -> io::Result<()> {
        let path = self.folder.path().join("out").join(file);
        let started = Instant::now();
        while !fs::read_to_string(&path).is_ok_and(|found| found.contains(text)) {
            if started.elapsed() > RENDER_TIMEOUT {
                let output = fs::read_to_string(self.folder.path().join("output"))?;
                return Err(io::Error::other(format!("{file} did not get {text:?}: {output}")));
            }
            server.pause(POLL_INTERVAL);
        }
        Ok(())
    }

    fn wait_until_idle(&self, server: &ProcessUnderTest) -> io::Result<()> {
        loop {
            let timer = CpuTimer::start(self.process.id())?;
            server.pause(Duration::from_millis(300));
            if timer.elapsed()? < Duration::from_millis(10) {
                return Ok(());
            }
        }
    }

    fn cost(&self) -> io::Result<Cost> {
        let cpu = CpuTimer::since_process_start(self.process.id()).elapsed()?;
        Ok(Cost(cpu.as_secs_f64() * 1e3, bytes_to_mib(peak_resident_bytes(self.process.id())?)))
    }
}

impl Drop for Renderer {
    fn drop(&mut self) {
        // The process may have exited already.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

fn lictor_command(options: &Options, folder: &Path, address: &str, setup: &Setup) -> io::Result<Command> {
    let mut command = Command::new(&options.lictor);
    let mut config = json!({"template": setup.templates, "consul": {"address": address}});
    if setup.templates[0].get("template_group").is_some() {
        config["template_group"] = json!({"all": {}});
    }
    if let Some(plugin) = setup.templates[0]["renderer"].as_str() {
        config["plugin"] = json!({plugin: {"path": precompile(options, plugin, folder)?}});
        let own = unique_address();
        command.args(["agent", "-dev", "-config-file=config.json", &format!("-bind={own}"), &format!("-client={own}")]);
    } else if setup.is_confd {
        fs::create_dir(folder.join("conf.d"))?;
        fs::create_dir(folder.join("templates"))?;
        fs::write(
            folder.join("conf.d/a.toml"),
            format!("[template]\nsrc = 'a'\ndest = 'out/{CHANGED_KEY}'\nkeys = ['/b']"),
        )?;
        fs::write(folder.join("templates/a"), setup.templates[0]["contents"].as_str().unwrap_or_default())?;
        command.args(["confd", "-confdir=.", "-backend=consul", "-watch", "-node", address]);
    } else {
        command.args(["template", "-config=config.json"]);
    }
    fs::write(folder.join("config.json"), config.to_string())?;
    Ok(command)
}

fn vault_command(options: &Options, folder: &Path, setup: &Setup) -> io::Result<Command> {
    let vault = start_fixed_http_server("200 OK", r#"{"data": {"id": "token", "type": "service", "ttl": 0}}"#);
    let config = json!({
        "vault": {"address": format!("http://{vault}")},
        "auto_auth": {"method": [{"type": "token_file", "config": {"token_file_path": "token"}}]},
        "template": setup.templates,
    });
    fs::write(folder.join("token"), "token")?;
    fs::write(folder.join("config.json"), config.to_string())?;
    let mut command = Command::new(&options.vault);
    command.args(["agent", "-log-level=error", "-config=config.json"]).env("HOME", folder);
    Ok(command)
}
