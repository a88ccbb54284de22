//! Measures what one event costs each datacenter of a large federation. Every datacenter has one server, with ACLs and a
//! gossip key, on a host of its own. The hosts form a full mesh without delay.

use std::fs;
use std::io::{self, Write};
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use real::namespaces::{Host, Network};
use tokio::time::Instant;

use super::federation::{CONFIGURATION, MONTHLY_TRAFFIC, ip};
use crate::options::{Options, SystemKind};
use crate::process_under_test::{LaunchMode, LoadTarget, ProcessUnderTest, Role};
use crate::report::{Figure, Metric, TIME};
use crate::wan_link::{run_on_host, wan_join_target};

/// The report label for a simultaneous start.
pub const START_LABEL: &str = "all datacenters start at once";
/// The report label for a federation without events.
pub const IDLE_LABEL: &str = "all datacenters are idle";
/// The report label for a restart.
pub const RESTART_LABEL: &str = "one datacenter restarts";
/// The report label for a short absence.
pub const ABSENCE_LABEL: &str = "one datacenter is off for a minute";
/// The report label for a long absence.
pub const STAYS_OFF_LABEL: &str = "one datacenter stays off";
/// The mean IP bytes of the uninvolved secondaries in both directions, beyond their idle traffic.
pub const EVENT_TRAFFIC: Metric = Metric { name: "WAN traffic", unit: "kB each" };

const SECURITY: &str = r#"
encrypt = "pUqJrVyVRj5jsiYEkM/tFQYfWyJIv4s3XkvDwy7Cu5s="
acl { default_policy = "deny" }
"#;

/// Consul would need certificate files, and does without TLS.
const BUILT_IN_TLS: &str = "verify_incoming = true verify_outgoing = true verify_server_hostname = true";

/// The time after an event that counts toward its cost, besides a second for each datacenter. It includes the second
/// handshake of a connection that needs no frequent keepalives.
const EVENT_TIME: Duration = Duration::from_secs(200);
const IDLE_TIME: Duration = Duration::from_secs(240);

/// Servers look for a lost datacenter more often during the first 15 minutes.
const LONG_ABSENCE_START: Duration = Duration::from_secs(960);
const LONG_ABSENCE_TIME: Duration = Duration::from_secs(600);

const ETHERNET_HEADER_BYTES: u64 = 14;

struct Federation<'a> {
    options: &'a Options,
    /// The primary is first. Events happen to the last.
    datacenters: Vec<(&'a Host, ProcessUnderTest)>,
}

/// Measures a federation of `--datacenters`.
pub fn measure(options: &Options, kind: SystemKind) -> io::Result<Vec<Figure>> {
    let network = Network::with_hosts(options.datacenters);
    let hosts: Vec<&Host> = (0..options.datacenters).map(|place| network.host(place)).collect();
    set_static_neighbors(&hosts)?;
    let mut federation = Federation::start(options, kind, &hosts)?;
    let mut convergence = Duration::ZERO;

    let start = federation.measure_event(|federation| {
        federation.datacenters.iter().try_for_each(|(_, server)| server.suspend())?;
        let started = Instant::now();
        for (host, server) in &mut federation.datacenters {
            run_on_host(host, || server.crash_and_restart(options))?;
        }
        federation.wait_until_converged().map(|()| convergence = started.elapsed())
    })?;
    let before = federation.mean_bytes()?;
    federation.pause(IDLE_TIME);
    let idle_per_second = (federation.mean_bytes()? - before) / IDLE_TIME.as_secs_f64();
    let restart = federation.measure_event(|federation| {
        let (host, server) = federation.subject();
        run_on_host(host, || server.restart(options))
    })?;
    let absence = federation.measure_event(|federation| {
        federation.power_off()?;
        federation.pause(Duration::from_secs(60));
        let (host, server) = federation.subject();
        ip(host, &format!("address add {}/24 dev eth0", host.address))?;
        set_static_neighbors(&hosts)?;
        run_on_host(host, || server.crash_and_restart(options))
    })?;

    federation.power_off()?;
    federation.pause(LONG_ABSENCE_START);
    let before = link_bytes(federation.subject().0)?;
    federation.pause(LONG_ABSENCE_TIME);
    let sent_to_absent = (link_bytes(federation.subject().0)? - before) as f64 / (hosts.len() - 1) as f64;

    let event = |line, (bytes, time): (f64, Duration)| {
        let value = (bytes - idle_per_second * time.as_secs_f64()).max(0.0) / 1e3;
        Figure { line, metric: EVENT_TRAFFIC, value }
    };
    let monthly =
        |line, per_second: f64| Figure { line, metric: MONTHLY_TRAFFIC, value: per_second * 30.0 * 86_400.0 / 1e6 };
    Ok(vec![
        event(START_LABEL, start),
        Figure { line: START_LABEL, metric: TIME, value: convergence.as_secs_f64() * 1e3 },
        monthly(IDLE_LABEL, idle_per_second),
        event(RESTART_LABEL, restart),
        event(ABSENCE_LABEL, absence),
        monthly(STAYS_OFF_LABEL, sent_to_absent / LONG_ABSENCE_TIME.as_secs_f64()),
    ])
}

impl<'a> Federation<'a> {
    fn start(options: &'a Options, kind: SystemKind, hosts: &[&'a Host]) -> io::Result<Federation<'a>> {
        let mut federation = Federation { options, datacenters: Vec::new() };
        for (number, &host) in (1..).zip(hosts) {
            let tls = if kind == SystemKind::Consul { "" } else { BUILT_IN_TLS };
            let mut arguments = vec![
                format!("-datacenter=dc{number}"),
                format!("-hcl={CONFIGURATION}"),
                format!("-hcl={SECURITY}{tls}"),
            ];
            if let Some((first, primary)) = federation.datacenters.first_mut() {
                arguments.push(format!("-retry-join-wan={}", run_on_host(first, || wan_join_target(primary))?));
            }
            let server = run_on_host(host, || {
                let role = Role::AloneWithArgs(arguments);
                let mode = LaunchMode::FastRaft;
                let mut server =
                    ProcessUnderTest::start_with_address_and_role(host.address, role, &[], options, kind, mode)?;
                server.wait_for_response("/v1/acl/policies?dc=dc1", |_| true).map(|()| server)
            })?;
            federation.datacenters.push((host, server));
        }
        federation.wait_until_converged()?;
        federation.pause(Duration::from_secs(30 + hosts.len() as u64));
        Ok(federation)
    }

    /// Waits until every server lists all as alive.
    fn wait_until_converged(&mut self) -> io::Result<()> {
        let count = self.datacenters.len();
        let has_all = |body: &[u8]| String::from_utf8_lossy(body).matches(r#""Status":1"#).count() == count;
        self.datacenters.iter_mut().try_for_each(|(host, server)| {
            run_on_host(host, || server.wait_for_response("/v1/agent/members?wan=1", has_all))
        })
    }

    /// Returns the mean bytes from the start of `event` until its effects are over, and that time.
    fn measure_event(&mut self, event: impl FnOnce(&mut Self) -> io::Result<()>) -> io::Result<(f64, Duration)> {
        let before = self.mean_bytes()?;
        let started = Instant::now();
        event(self)?;
        self.pause(EVENT_TIME + Duration::from_secs(self.options.datacenters as u64));
        self.wait_until_converged()?;
        Ok((self.mean_bytes()? - before, started.elapsed()))
    }

    fn pause(&self, length: Duration) {
        self.datacenters[0].1.pause(length);
    }

    fn mean_bytes(&self) -> io::Result<f64> {
        let uninvolved = &self.datacenters[1..self.datacenters.len() - 1];
        let bytes = uninvolved.iter().map(|(host, _)| link_bytes(host)).sum::<io::Result<u64>>()?;
        Ok(bytes as f64 / uninvolved.len() as f64)
    }

    fn subject(&mut self) -> (&'a Host, &mut ProcessUnderTest) {
        let (host, server) = self.datacenters.last_mut().expect("a federation has datacenters");
        (host, server)
    }

    /// The host then answers nothing, but its interface still counts the packets that arrive.
    fn power_off(&mut self) -> io::Result<()> {
        let (host, server) = self.subject();
        server.suspend()?;
        ip(host, &format!("address delete {}/24 dev eth0", host.address))
    }
}

/// The kernel has one small table of learned neighbors for all namespaces, which a mesh of 33 hosts would fill.
fn set_static_neighbors(hosts: &[&Host]) -> io::Result<()> {
    let mac = |host: &Host| format!("02:00:00:00:00:{:02x}", host.address.octets()[3]);
    let entry =
        |host: &&Host| format!("neighbor replace {} lladdr {} dev eth0 nud permanent\n", host.address, mac(host));
    let entries: String = hosts.iter().map(entry).collect();
    hosts.iter().try_for_each(|host| {
        let mut batch = host.command(Path::new("ip")).args(["-batch", "-"]).stdin(Stdio::piped()).spawn()?;
        let commands = format!("link set eth0 address {}\n{entries}", mac(host));
        batch.stdin.take().expect("the input is piped").write_all(commands.as_bytes())?;
        if batch.wait()?.success() { Ok(()) } else { Err(io::Error::other("`ip -batch` failed")) }
    })
}

/// The IP bytes that a host has received and sent.
fn link_bytes(host: &Host) -> io::Result<u64> {
    let devices = run_on_host(host, || fs::read_to_string("/proc/thread-self/net/dev"))?;
    let counters = devices.lines().find_map(|line| line.trim_start().strip_prefix("eth0:")).unwrap_or_default();
    match counters.split_ascii_whitespace().flat_map(str::parse).collect::<Vec<u64>>()[..] {
        [received, packets_in, _, _, _, _, _, _, sent, packets_out, ..] => {
            Ok(received + sent - ETHERNET_HEADER_BYTES * (packets_in + packets_out))
        }
        _ => Err(io::Error::other("the link is gone")),
    }
}
