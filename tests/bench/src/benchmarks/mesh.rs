//! Benchmarks service mesh proxies: the throughput and resource usage of a pair of proxies, and the memory that 10
//! sidecars add to an agent.

use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::process::{Child, Command, Stdio};
use std::thread;
use std::time::Duration;

use real::address::unique_address;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::Instant;

use crate::caller::AGENT_TIMEOUT;
use crate::load::{Client, LoadPlan, run};
use crate::options::{Options, SystemKind};
use crate::process::{ResourceUsage, read_usage};
use crate::process_under_test::{LaunchMode, LoadTarget, ProcessUnderTest};
use crate::report::{Figure, MEMORY_PER_ITEM};

/// The report label for echoing 16 KiB messages over persistent connections.
pub const ECHO_ROUND_TRIP_LABEL: &str = "16 KiB through two proxies and back";
/// The report label for one new connection per request.
pub const NEW_CONNECTIONS_LABEL: &str = "a new connection through two proxies";
/// The report label for the memory that 10 sidecars add to an agent.
pub const SIDECAR_MEMORY_LABEL: &str = "ten proxies in the agent";

const CLIENTS: usize = 16;
const ECHO_BLOCK_BYTES: usize = 16 << 10;

/// The port of the first upstream. The other upstreams use consecutive ports after this port.
const FIRST_UPSTREAM_PORT: u16 = 9191;
/// The port of the service behind all proxies.
const SERVICE_PORT: u16 = 9000;

/// Starts an echo server on its own address.
fn start_echo_server() -> io::Result<Ipv4Addr> {
    let address = unique_address();
    let listener = TcpListener::bind((address, SERVICE_PORT))?;
    thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            thread::spawn(move || {
                let mut buffer = vec![0; ECHO_BLOCK_BYTES];
                while let Ok(length @ 1..) = stream.read(&mut buffer) {
                    if stream.write_all(&buffer[..length]).is_err() {
                        break;
                    }
                }
            });
        }
    });
    Ok(address)
}

/// Registers a service with a sidecar. If `upstream` is set, the sidecar has a `db` upstream on port
/// `FIRST_UPSTREAM_PORT + upstream`.
fn register_service_with_sidecar(
    subject: &mut ProcessUnderTest,
    name: &str,
    service: Ipv4Addr,
    upstream: Option<u16>,
) -> io::Result<()> {
    let own = subject.address.to_string();
    let upstreams: Vec<Value> = upstream
        .iter()
        .map(|number| json!({"DestinationName": "db", "LocalBindAddress": own, "LocalBindPort": FIRST_UPSTREAM_PORT + number}))
        .collect();
    let proxy = json!({"LocalServiceAddress": service.to_string(), "Upstreams": upstreams});
    let sidecar = json!({"Proxy": proxy, "Check": {"TTL": "1h", "Status": "passing"}});
    let body = json!({"Name": name, "Address": own, "Port": SERVICE_PORT, "Connect": {"SidecarService": sidecar}});
    subject.caller.put("/v1/agent/service/register", body.to_string().as_bytes())?;
    Ok(())
}

/// Waits until data makes a round trip through the upstream on port `FIRST_UPSTREAM_PORT + number`.
fn wait_for_upstream(subject: &ProcessUnderTest, number: u16) -> io::Result<()> {
    let address = SocketAddr::from((subject.address, FIRST_UPSTREAM_PORT + number));
    let deadline = Instant::now() + AGENT_TIMEOUT;
    let once = || -> io::Result<()> {
        let mut stream = std::net::TcpStream::connect(address)?;
        stream.set_read_timeout(Some(AGENT_TIMEOUT))?;
        stream.write_all(b"x")?;
        stream.read_exact(&mut [0])
    };
    loop {
        match once() {
            Ok(()) => return Ok(()),
            Err(error) if Instant::now() > deadline => return Err(error),
            Err(_) => subject.caller.pause(Duration::from_millis(20)),
        }
    }
}

/// Two proxies, each in its own process.
struct Proxies {
    subject: ProcessUnderTest,
    processes: Vec<Child>,
}

impl Proxies {
    fn start(options: &Options, kind: SystemKind) -> io::Result<Proxies> {
        let mut subject = ProcessUnderTest::start_and_wait(options, kind, LaunchMode::Dev)?;
        let service = start_echo_server()?;
        register_service_with_sidecar(&mut subject, "db", service, None)?;
        register_service_with_sidecar(&mut subject, "web", service, Some(0))?;
        let binary = if kind == SystemKind::Consul { &options.consul } else { &options.lictor };
        let api = subject.api().to_string();
        let mut proxies = Proxies { subject, processes: Vec::new() };
        for name in ["db", "web"] {
            let mut command = Command::new(binary);
            command.args(["connect", "proxy", &format!("-sidecar-for={name}"), "-log-level=err"]);
            command.env("CONSUL_HTTP_ADDR", &api).stdout(Stdio::null()).stderr(Stdio::null());
            proxies.processes.push(command.spawn()?);
        }
        wait_for_upstream(&proxies.subject, 0)?;
        Ok(proxies)
    }

    fn upstream(&self) -> SocketAddr {
        (self.subject.address, FIRST_UPSTREAM_PORT).into()
    }
}

impl Drop for Proxies {
    fn drop(&mut self) {
        for process in &mut self.processes {
            // The process may have exited already.
            let _ = process.kill();
            let _ = process.wait();
        }
    }
}

impl LoadTarget for Proxies {
    fn api(&self) -> SocketAddr {
        self.subject.api()
    }

    fn pause(&self, length: Duration) {
        self.subject.pause(length);
    }

    /// Returns the combined usage of both proxies, excluding the agent.
    fn usage(&self) -> io::Result<ResourceUsage> {
        self.processes.iter().try_fold(ResourceUsage::default(), |all, process| {
            let one = read_usage(process.id())?;
            Ok(ResourceUsage {
                cpu: all.cpu + one.cpu,
                resident: all.resident + one.resident,
                anonymous: all.anonymous + one.anonymous,
                ..all
            })
        })
    }
}

/// A client that sends a block and reads the echo, over either a persistent connection or a new connection each time.
struct EchoClient {
    address: SocketAddr,
    open: Option<TcpStream>,
    block: Vec<u8>,
    stays: bool,
}

impl Client for EchoClient {
    async fn exchange(&mut self, _: u64) -> io::Result<()> {
        let mut stream = match self.open.take() {
            Some(open) => open,
            None => TcpStream::connect(self.address).await?,
        };
        stream.write_all(&self.block).await?;
        stream.read_exact(&mut self.block).await?;
        self.open = self.stays.then_some(stream);
        Ok(())
    }
}

/// Measures proxies that run as separate processes, as Consul's do.
pub fn measure_proxy_processes(options: &Options, kind: SystemKind) -> io::Result<Vec<Figure>> {
    let proxies = Proxies::start(options, kind)?;
    let address = proxies.upstream();
    let mut figures = Vec::new();
    for (line, block_bytes, stays) in
        [(ECHO_ROUND_TRIP_LABEL, ECHO_BLOCK_BYTES, true), (NEW_CONNECTIONS_LABEL, 1, false)]
    {
        let open = |_| async move { Ok(EchoClient { address, open: None, block: vec![7; block_bytes], stays }) };
        figures
            .extend(run(LoadPlan::from_options(options, CLIENTS), &proxies, open)?.require_no_errors()?.figures(line));
    }
    Ok(figures)
}

/// Measures the memory of 10 sidecars that run inside the agent, after each has proxied traffic.
pub fn measure_sidecar_memory(options: &Options, kind: SystemKind) -> io::Result<Vec<Figure>> {
    const SIDECAR_COUNT: u16 = 10;
    let mut subject = ProcessUnderTest::start_and_wait(options, kind, LaunchMode::Durable)?;
    subject.configure(options, "connect { sidecars = true }\n")?;
    let service = start_echo_server()?;
    subject.wait_until_idle()?;
    let before = subject.usage()?;
    register_service_with_sidecar(&mut subject, "db", service, None)?;
    for number in 1..SIDECAR_COUNT {
        register_service_with_sidecar(&mut subject, &format!("web-{number}"), service, Some(number))?;
    }
    for number in 1..SIDECAR_COUNT {
        wait_for_upstream(&subject, number)?;
    }
    subject.wait_until_idle()?;
    let added = subject.usage()?.resident.saturating_sub(before.resident);
    Ok(vec![Figure {
        line: SIDECAR_MEMORY_LABEL,
        metric: MEMORY_PER_ITEM,
        value: added as f64 / 1024.0 / f64::from(SIDECAR_COUNT),
    }])
}
