//! Benchmarks cross-datacenter reads over a WAN with high latency and packet loss.

use std::io::{self, BufRead, BufReader};
use std::net::Ipv4Addr;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::thread;
use std::time::Duration;

use real::namespaces::{Host, Network};

use crate::http::run_http_load;
use crate::load::LoadPlan;
use crate::options::{Options, SystemKind};
use crate::process_under_test::{LaunchMode, ProcessUnderTest, Role};
use crate::report::Figure;
use crate::wire;

/// The report label for reads.
pub const REMOTE_READ_LABEL: &str = "KV GET ?dc, 200 ms away, 5 % lost each way";

/// The number of concurrent clients.
const CONCURRENT_CLIENTS: usize = 32;

/// The one-way delay of the emulated WAN link.
const LINK_DELAY_MS: &str = "100";
const PACKET_LOSS_PERCENT: &str = "5";

/// The local server's address on the emulated WAN link.
const LOCAL_SERVER_IP: Ipv4Addr = Ipv4Addr::new(10, 78, 0, 1);
const REMOTE_SERVER_IP: Ipv4Addr = Ipv4Addr::new(10, 78, 0, 2);

/// The emulated WAN link. Dropping it stops the emulator.
struct LinkEmulator(Child);

impl LinkEmulator {
    fn start_between(near: &Host, away: &Host) -> io::Result<LinkEmulator> {
        let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("weather.py");
        let mut command = Command::new("python3");
        command.arg(script).args([near.namespace(), away.namespace(), LINK_DELAY_MS, PACKET_LOSS_PERCENT]);
        let mut weather = LinkEmulator(command.stdout(Stdio::piped()).spawn()?);
        let said = weather.0.stdout.take().ok_or_else(|| io::Error::other("its output is piped"))?;
        match BufReader::new(said).lines().next() {
            Some(line) => line.map(|_| weather),
            None => Err(io::Error::other("weather.py makes no link")),
        }
    }
}

impl Drop for LinkEmulator {
    fn drop(&mut self) {
        // The process may have exited already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Measures reads of a key in the remote datacenter.
pub fn measure_remote_reads(options: &Options, kind: SystemKind) -> io::Result<Vec<Figure>> {
    let network = Network::with_hosts(2);
    let (near, away) = (network.host(0), network.host(1));
    let _weather = LinkEmulator::start_between(near, away)?;
    run_on_host(near, || measure_reads_between_hosts(near, away, options, kind))
}

fn measure_reads_between_hosts(
    near: &Host,
    away: &Host,
    options: &Options,
    kind: SystemKind,
) -> io::Result<Vec<Figure>> {
    let start = |host: &Host, address, words: Vec<String>| {
        run_on_host(host, || {
            ProcessUnderTest::start_with_address_and_role(
                address,
                Role::AloneWithArgs(words),
                &[],
                options,
                kind,
                LaunchMode::FastRaft,
            )
        })
    };
    let mut asked = start(near, LOCAL_SERVER_IP, vec!["-datacenter=near".to_owned()])?;
    asked.wait_for_leadership()?;
    let entrance = match kind {
        SystemKind::Lictor | SystemKind::Baseline => {
            let made = asked.caller.put("/v1/operator/invitation", br#"{"Wan":true}"#)?;
            let made: serde_json::Value = serde_json::from_slice(&made)?;
            made["Invitation"].as_str().unwrap_or_default().to_owned()
        }
        SystemKind::Consul | SystemKind::Etcd | SystemKind::Limit => LOCAL_SERVER_IP.to_string(),
    };
    let mut other =
        start(away, REMOTE_SERVER_IP, vec!["-datacenter=away".to_owned(), format!("-retry-join-wan={entrance}")])?;
    other.wait_for_leadership()?;
    other.caller.put("/v1/kv/far", &[b'v'; 100])?;
    asked.wait_for_response("/v1/kv/far?dc=away", |_| true)?;
    let plan =
        LoadPlan { clients: CONCURRENT_CLIENTS, warm_up: Duration::from_secs(5), length: Duration::from_secs(30) };
    let read = run_http_load(plan, &asked, |_, request| wire::encode_get(request, format_args!("/v1/kv/far?dc=away")))?;
    Ok(read.require_no_errors()?.figures(REMOTE_READ_LABEL))
}

/// Runs a closure in a host's network namespace, so that its sockets and processes belong to that host.
fn run_on_host<T: Send>(host: &Host, run: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
    let there = || {
        host.enter();
        run()
    };
    thread::scope(|scope| scope.spawn(there).join()).unwrap_or_else(|_| Err(io::Error::other("a turn panicked")))
}
