//! An emulated WAN link between two network namespaces, with 100 ms of delay in each direction.

use std::io::{self, BufRead, BufReader};
use std::net::Ipv4Addr;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::thread;

use real::namespaces::Host;

use crate::options::SystemKind;
use crate::process_under_test::ProcessUnderTest;

const LINK_DELAY_MS: &str = "100";

/// The first host's address on the link.
pub const NEAR_IP: Ipv4Addr = Ipv4Addr::new(10, 78, 0, 1);
/// The second host's address on the link.
pub const FAR_IP: Ipv4Addr = Ipv4Addr::new(10, 78, 0, 2);

/// The emulated WAN link. Dropping it stops the emulator.
pub struct LinkEmulator(Child);

impl LinkEmulator {
    /// Connects two hosts. Each direction loses `loss_percent` of its packets.
    pub fn start_between(near: &Host, away: &Host, loss_percent: &str) -> io::Result<LinkEmulator> {
        let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("weather.py");
        let mut command = Command::new("python3");
        command.arg(script).args([near.namespace(), away.namespace(), LINK_DELAY_MS, loss_percent]);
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

/// Returns the `-retry-join-wan` value with which another datacenter joins the datacenter of `server`.
pub fn wan_join_target(server: &mut ProcessUnderTest) -> io::Result<String> {
    match server.kind {
        SystemKind::Lictor | SystemKind::Baseline => {
            let made = server.caller.put("/v1/operator/invitation", br#"{"Wan":true}"#)?;
            let made: serde_json::Value = serde_json::from_slice(&made)?;
            Ok(made["Invitation"].as_str().unwrap_or_default().to_owned())
        }
        SystemKind::Consul | SystemKind::Etcd | SystemKind::Limit => Ok(server.address.to_string()),
    }
}

/// Runs a closure in a host's network namespace, so that its sockets and processes belong to that host.
pub fn run_on_host<T: Send>(host: &Host, run: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
    let there = || {
        host.enter();
        run()
    };
    thread::scope(|scope| scope.spawn(there).join()).unwrap_or_else(|_| Err(io::Error::other("a turn panicked")))
}
