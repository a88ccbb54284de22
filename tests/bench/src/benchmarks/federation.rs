//! Benchmarks a federation over a WAN with 100 ms of delay and 1% packet loss: how soon it works again after a remote
//! server or datacenter loses power, and the traffic of an idle secondary.

use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, TcpStream, UdpSocket};
use std::path::Path;
use std::time::Duration;
use std::{fs, thread};

use real::namespaces::{Host, Network};
use serde_json::json;
use tokio::time::Instant;

use crate::options::{Options, SystemKind};
use crate::process_under_test::{LaunchMode, LoadTarget, ProcessUnderTest, Role};
use crate::report::{Figure, Metric, TIME};
use crate::wan_link::{FAR_IP, LinkEmulator, NEAR_IP, run_on_host, wan_join_target};
use crate::{dns, wire};

/// The report label for the loss of a server.
pub const SERVER_LOSS_LABEL: &str = "a remote server dies, until ?dc reads succeed";
/// The report label for the loss of a datacenter.
pub const DATACENTER_LOSS_LABEL: &str = "a datacenter dies, until DNS fails over";
/// The report label for idle datacenters of one server.
pub const IDLE_SINGLE_LABEL: &str = "idle secondary, one server";
/// The report label for idle datacenters of three servers.
pub const IDLE_CLUSTER_LABEL: &str = "idle secondary, three servers";
/// The IP bytes in both directions, extrapolated to 30 days.
pub const MONTHLY_TRAFFIC: Metric = Metric { name: "WAN traffic", unit: "MB a month" };

/// All datacenters replicate ACLs and config entries from `dc1`.
pub(super) const CONFIGURATION: &str = r#"
primary_datacenter = "dc1"
acl {
  enabled = true
  enable_token_replication = true
  tokens {
    master = "00000000-0000-4000-8000-00000000be9c"
    default = "00000000-0000-4000-8000-00000000be9c"
    replication = "00000000-0000-4000-8000-00000000be9c"
  }
}
connect { enabled = true }
"#;

const PROBE_INTERVAL: Duration = Duration::from_millis(100);
/// A slower probe counts as failed. This is enough for a round trip with two retransmissions.
const PROBE_TIMEOUT: Duration = Duration::from_millis(1500);
/// How long probes are sent after a fault.
const PROBING_TIME: Duration = Duration::from_secs(90);
/// How long the connections get to settle after a server has started.
const SETTLING_TIME: Duration = Duration::from_secs(45);
const IDLE_SETTLING_TIME: Duration = Duration::from_secs(300);
const IDLE_TIME: Duration = Duration::from_secs(600);

/// The hosts at both ends of the link. The servers of `dcN` have addresses in 10.79.N.0/24, and only `dc1` is near.
struct Testbed<'a> {
    near: &'a Host,
    far: &'a Host,
    options: &'a Options,
    kind: SystemKind,
}

impl Testbed<'_> {
    /// Runs `measure` on the near host of a new testbed.
    fn run<T: Send>(
        options: &Options,
        kind: SystemKind,
        measure: impl FnOnce(&Testbed<'_>) -> io::Result<T> + Send,
    ) -> io::Result<T> {
        let network = Network::with_hosts(2);
        let near = network.host(0);
        let far = network.host(1);
        let _link = LinkEmulator::start_between(near, far, "1")?;
        ip(near, &format!("route add 10.79.2.0/23 via {FAR_IP}"))?;
        ip(far, &format!("route add 10.79.1.0/24 via {NEAR_IP}"))?;
        run_on_host(near, || measure(&Testbed { near, far, options, kind }))
    }

    fn start_datacenter(
        &self,
        number: u8,
        servers: u8,
        primary: Option<&mut ProcessUnderTest>,
    ) -> io::Result<Vec<ProcessUnderTest>> {
        let host = if primary.is_some() { self.far } else { self.near };
        let mut arguments = vec![format!("-datacenter=dc{number}"), format!("-hcl={CONFIGURATION}")];
        if let Some(primary) = primary {
            arguments.push(format!("-retry-join-wan={}", wan_join_target(primary)?));
        }
        let addresses: Vec<_> = (1..=servers).map(|server| Ipv4Addr::new(10, 79, number, server)).collect();
        let start = |address: &Ipv4Addr| {
            ip(host, &format!("address add {address}/32 dev lo"))?;
            let role = Role::ServerWithArgs(addresses.clone(), arguments.clone());
            ProcessUnderTest::start_with_address_and_role(
                *address,
                role,
                &[],
                self.options,
                self.kind,
                LaunchMode::FastRaft,
            )
        };
        run_on_host(host, || {
            let mut servers = addresses.iter().map(start).collect::<io::Result<Vec<_>>>()?;
            for server in &mut servers {
                server.wait_for_response("/v1/acl/policies", |_| true)?;
                server.wait_for_response("/v1/catalog/nodes?dc=dc1", |_| true)?;
            }
            Ok(servers)
        })
    }

    /// Silences a remote server. Unlike after `kill -9`, no reset or ICMP message announces the failure.
    fn power_off(&self, server: &ProcessUnderTest) -> io::Result<()> {
        server.suspend()?;
        ip(self.far, &format!("address delete {}/32 dev lo", server.address))
    }

    fn power_on(&self, server: &mut ProcessUnderTest) -> io::Result<()> {
        ip(self.far, &format!("address add {}/32 dev lo", server.address))?;
        run_on_host(self.far, || server.crash_and_restart(self.options).and_then(|()| server.wait_for_leadership()))
    }
}

pub(super) fn ip(host: &Host, arguments: &str) -> io::Result<()> {
    match host.command(Path::new("ip")).args(arguments.split(' ')).status()?.success() {
        true => Ok(()),
        false => Err(io::Error::other(format!("`ip {arguments}` failed"))),
    }
}

/// Measures the outage after each server of `dc2` dies in turn, and after all of `dc2` dies.
pub fn measure_outages(options: &Options, kind: SystemKind) -> io::Result<Vec<Figure>> {
    Testbed::run(options, kind, |testbed| {
        let mut dc1 = testbed.start_datacenter(1, 3, None)?;
        let mut dc2 = testbed.start_datacenter(2, 3, Some(&mut dc1[0]))?;
        let _dc3 = testbed.start_datacenter(3, 1, Some(&mut dc1[0]))?;
        for number in [2, 3] {
            let datacenter = format!("dc{number}");
            let address = format!("192.0.2.{number}");
            let instance =
                json!({ "Datacenter": datacenter, "Node": "db", "Address": address, "Service": { "Service": "db" } });
            dc1[0].wait_for_response(&format!("/v1/catalog/nodes?dc=dc{number}"), |_| true)?;
            dc1[0].caller.put("/v1/catalog/register", instance.to_string().as_bytes())?;
        }
        dc1[0].caller.put("/v1/kv/far?dc=dc2", b"value")?;
        let query = r#"{"Name":"db","Service":{"Service":"db","Failover":{"Datacenters":["dc2","dc3"]}}}"#;
        send_http(dc1[0].address, "POST /v1/query", query)?;
        wait_until_dc2_answers(&dc1)?;

        let mut server_loss = Duration::ZERO;
        for server in &mut dc2 {
            server.pause(SETTLING_TIME);
            testbed.power_off(server)?;
            server_loss =
                server_loss.max(time_until_last_failure(&dc1, |to| send_http(to, "GET /v1/kv/far?dc=dc2", "")));
            testbed.power_on(server)?;
        }
        dc1[0].pause(SETTLING_TIME);
        wait_until_dc2_answers(&dc1)?;
        dc2.iter().try_for_each(|server| testbed.power_off(server))?;
        let datacenter_loss = time_until_last_failure(&dc1, |to| resolve(to, [192, 0, 2, 3]));
        let figure = |line, time: Duration| Figure { line, metric: TIME, value: time.as_secs_f64() * 1e3 };
        Ok(vec![figure(SERVER_LOSS_LABEL, server_loss), figure(DATACENTER_LOSS_LABEL, datacenter_loss)])
    })
}

fn wait_until_dc2_answers(servers: &[ProcessUnderTest]) -> io::Result<()> {
    let start = Instant::now();
    loop {
        match servers.iter().try_for_each(|server| resolve(server.address, [192, 0, 2, 2])) {
            Err(_) if start.elapsed() < PROBING_TIME => servers[0].pause(PROBE_INTERVAL),
            result => return result,
        }
    }
}

/// Probes the servers in turn, without waiting for earlier probes. Returns when the last failed probe ended, or when
/// the first probe ended if none failed.
fn time_until_last_failure(servers: &[ProcessUnderTest], probe: fn(Ipv4Addr) -> io::Result<()>) -> Duration {
    let start = Instant::now();
    let mut probes = Vec::new();
    for server in servers.iter().cycle().take_while(|_| start.elapsed() < PROBING_TIME) {
        let address = server.address;
        let is_first = probes.is_empty();
        probes.push(thread::spawn(move || (probe(address).is_err() || is_first).then(|| start.elapsed())));
        server.pause(PROBE_INTERVAL);
    }
    probes.into_iter().filter_map(|probe| probe.join().expect("a probe does not panic")).max().unwrap_or_default()
}

fn send_http(server: Ipv4Addr, request: &str, body: &str) -> io::Result<()> {
    let mut stream = TcpStream::connect(wire::api_address(server))?;
    let mut response = String::new();
    stream.set_read_timeout(Some(PROBE_TIMEOUT))?;
    let length = body.len();
    let head = format!("{request} HTTP/1.1\r\nHost: {server}\r\nConnection: close\r\nContent-Length: {length}");
    stream.write_all(format!("{head}\r\n\r\n{body}").as_bytes())?;
    stream.read_to_string(&mut response)?;
    if response.starts_with("HTTP/1.1 200") { Ok(()) } else { Err(io::Error::other(response)) }
}

/// Checks that the failover query resolves to `expected`.
fn resolve(server: Ipv4Addr, expected: [u8; 4]) -> io::Result<()> {
    let socket = UdpSocket::bind((server, 0))?;
    let mut answer = [0; 512];
    socket.set_read_timeout(Some(PROBE_TIMEOUT))?;
    socket.send_to(&dns::encode_query("db.query.consul", dns::A), (server, 8600))?;
    let length = socket.recv(&mut answer)?;
    match answer[..length].windows(4).any(|bytes| bytes == expected) {
        true => Ok(()),
        false => Err(io::Error::other(format!("db.query.consul did not resolve to {expected:?}"))),
    }
}

/// Measures the traffic between an idle secondary and a primary of the same size.
pub fn measure_idle_traffic(options: &Options, kind: SystemKind) -> io::Result<Vec<Figure>> {
    let measure = |line, servers| {
        Testbed::run(options, kind, |testbed| {
            let mut dc1 = testbed.start_datacenter(1, servers, None)?;
            let _dc2 = testbed.start_datacenter(2, servers, Some(&mut dc1[0]))?;
            dc1[0].pause(IDLE_SETTLING_TIME);
            let before = link_bytes()?;
            dc1[0].pause(IDLE_TIME);
            let per_second = (link_bytes()? - before) as f64 / IDLE_TIME.as_secs_f64();
            send_http(dc1[0].address, "GET /v1/catalog/nodes?dc=dc2", "")?;
            Ok(Figure { line, metric: MONTHLY_TRAFFIC, value: per_second * 30.0 * 86_400.0 / 1e6 })
        })
    };
    thread::scope(|scope| {
        let single = scope.spawn(|| measure(IDLE_SINGLE_LABEL, 1));
        let cluster = measure(IDLE_CLUSTER_LABEL, 3)?;
        Ok(vec![single.join().map_err(|_| io::Error::other("a turn panicked"))??, cluster])
    })
}

/// The bytes that this thread's host has received and sent on the link.
fn link_bytes() -> io::Result<u64> {
    let devices = fs::read_to_string("/proc/thread-self/net/dev")?;
    let counters = devices.lines().find_map(|line| Some(line.trim_start().strip_prefix("far")?.split_once(':')?.1));
    let counter = |place| counters?.split_ascii_whitespace().nth(place)?.parse::<u64>().ok();
    counter(0)
        .zip(counter(8))
        .map(|(received, sent)| received + sent)
        .ok_or_else(|| io::Error::other("the link is gone"))
}
