//! Benchmarks HTTP through two mesh proxies in one agent. For comparison, also benchmarks one HAProxy process that is
//! configured with the same two hops, certificates and routes.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::process::{Child, Stdio};
use std::time::Duration;
use std::{fs, thread};

use real::tools::installed_tool_command;
use serde_json::{Value, json};
use tokio::time::Instant;

use crate::caller::AGENT_TIMEOUT;
use crate::http::{RequestId, run_http_load};
use crate::load::LoadPlan;
use crate::options::{Options, SystemKind};
use crate::process::{ResourceUsage, read_usage};
use crate::process_under_test::{LaunchMode, LoadTarget, ProcessUnderTest};
use crate::report::{ANONYMOUS_MEMORY, Figure, MEMORY_PER_ITEM, bytes_to_mib};

/// The report label for small requests through the agent's proxies.
pub const ROUTED_HTTP_LABEL: &str = "routed HTTP through two proxies";
/// The report label for small requests through HAProxy.
pub const HAPROXY_LABEL: &str = "routed HTTP through HAProxy";
/// The report label for the memory that each additional proxy adds.
pub const IDLE_PROXY_MEMORY_LABEL: &str = "an idle HTTP proxy";
/// The report label for the extra memory that the agent uses while it proxies a 1 GiB download to a slow reader.
pub const LARGE_DOWNLOAD_MEMORY_LABEL: &str = "memory added by 1 GiB to a slow reader";

const CLIENTS: usize = 32;
const LARGE_DOWNLOAD_BYTES: usize = 1 << 30;
const IDLE_PROXIES: u16 = 20;

const SERVICE_PORT: u16 = 9000;
/// The port of the agent's first upstream. The memory measurement adds idle proxies, which use the following ports.
const FIRST_UPSTREAM_PORT: u16 = 9200;

const HAPROXY_UPSTREAM_PORT: u16 = 9100;
const HAPROXY_INBOUND_PORT: u16 = 9101;

/// A pair of proxies under test (the agent's or HAProxy's): the port that clients connect to, and the proxy process.
struct ProxyPair<'a> {
    subject: &'a ProcessUnderTest,
    port: u16,
    process: u32,
}

impl LoadTarget for ProxyPair<'_> {
    fn api(&self) -> SocketAddr {
        (self.subject.address, self.port).into()
    }

    fn pause(&self, length: Duration) {
        self.subject.pause(length);
    }

    fn usage(&self) -> io::Result<ResourceUsage> {
        read_usage(self.process)
    }
}

struct Haproxy(Child);

impl Drop for Haproxy {
    fn drop(&mut self) {
        // The process may have exited already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Measures the agent's proxies, then HAProxy if it is installed, and finally the agent's memory.
pub fn measure_routed_http(options: &Options, kind: SystemKind) -> io::Result<Vec<Figure>> {
    let mut subject = ProcessUnderTest::start_and_wait(options, kind, LaunchMode::Durable)?;
    subject.configure(options, "connect { sidecars = true }\n")?;
    start_proxies(&mut subject)?;
    let folder = tempfile::tempdir()?;
    let haproxy = match start_haproxy(&mut subject, folder.path()) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => None,
        started => Some(started?),
    };
    let peer = haproxy.as_ref().map(|haproxy| (HAPROXY_LABEL, HAPROXY_UPSTREAM_PORT, haproxy.0.id()));
    let mut figures = Vec::new();
    for (line, port, process) in [(ROUTED_HTTP_LABEL, FIRST_UPSTREAM_PORT, subject.id())].into_iter().chain(peer) {
        wait_for_routes(&subject, port)?;
        let hops = ProxyPair { subject: &subject, port, process };
        figures.extend(
            run_http_load(LoadPlan::from_options(options, CLIENTS), &hops, encode_routed_request)?
                .require_no_errors()?
                .figures(line),
        );
    }
    drop(haproxy);
    figures.push(measure_large_download(&subject)?);
    figures.push(measure_idle_proxies(&mut subject)?);
    Ok(figures)
}

/// Starts a service behind two of the agent's proxies, and waits until they route requests.
pub(super) fn start_proxies(subject: &mut ProcessUnderTest) -> io::Result<impl LoadTarget> {
    start_service(subject.address)?;
    configure_http_mesh(subject)?;
    wait_for_routes(subject, FIRST_UPSTREAM_PORT)?;
    Ok(ProxyPair { process: subject.id(), subject, port: FIRST_UPSTREAM_PORT })
}

/// Encodes a request. Every second one takes the route that rewrites the path.
pub(super) fn encode_routed_request(turn: RequestId, request: &mut Vec<u8>) {
    let path = if turn.turn.is_multiple_of(2) { "/items" } else { "/v2/items" };
    request.extend_from_slice(format!("GET {path} HTTP/1.1\r\nHost: api\r\nAccept: */*\r\n\r\n").as_bytes());
}

fn configure_http_mesh(subject: &mut ProcessUnderTest) -> io::Result<()> {
    let permissions = json!([
        {"Action": "deny", "HTTP": {"PathPrefix": "/admin"}},
        {"Action": "allow", "HTTP": {"Methods": ["GET"]}},
    ]);
    let destination = json!({"PrefixRewrite": "/", "RequestHeaders": {"Set": {"x-version": "2"}}});
    let route = json!({"Match": {"HTTP": {"PathPrefix": "/v2/"}}, "Destination": destination});
    for entry in [
        json!({"Kind": "proxy-defaults", "Name": "global", "Config": {"protocol": "http"}}),
        json!({"Kind": "service-router", "Name": "api", "Routes": [route]}),
        json!({"Kind": "service-intentions", "Name": "api", "Sources": [{"Name": "*", "Permissions": permissions}]}),
    ] {
        subject.caller.put("/v1/config", entry.to_string().as_bytes())?;
    }
    register_service_with_sidecar(subject, "api", None)?;
    register_service_with_sidecar(subject, "web", Some(FIRST_UPSTREAM_PORT))
}

fn register_service_with_sidecar(subject: &mut ProcessUnderTest, name: &str, upstream: Option<u16>) -> io::Result<()> {
    let own = subject.address.to_string();
    let upstream =
        upstream.map(|port| json!({"DestinationName": "api", "LocalBindAddress": own, "LocalBindPort": port}));
    let proxy = json!({"LocalServiceAddress": own, "Upstreams": Vec::from_iter(upstream)});
    let sidecar = json!({"Proxy": proxy, "Check": {"TTL": "1h", "Status": "passing"}});
    let body = json!({"Name": name, "Address": own, "Port": SERVICE_PORT, "Connect": {"SidecarService": sidecar}});
    subject.caller.put("/v1/agent/service/register", body.to_string().as_bytes()).map(drop)
}

fn start_haproxy(subject: &mut ProcessUnderTest, folder: &std::path::Path) -> io::Result<Haproxy> {
    let mut read = |path: &str| -> io::Result<Value> { Ok(serde_json::from_slice(&subject.caller.get(path)?)?) };
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    fs::write(folder.join("ca.pem"), text(&read("/v1/agent/connect/ca/roots")?["Roots"][0]["RootCert"]))?;
    for service in ["api", "web"] {
        let leaf = read(&format!("/v1/agent/connect/ca/leaf/{service}"))?;
        fs::write(folder.join(format!("{service}.pem")), text(&leaf["CertPEM"]) + &text(&leaf["PrivateKeyPEM"]))?;
    }
    let address = subject.address;
    let config = format!(
        "global
           maxconn 1000
           expose-experimental-directives
         defaults
           mode http
           http-reuse always
           timeout connect 5s
           timeout client 1m
           timeout server 1m
         listen upstream
           bind {address}:{HAPROXY_UPSTREAM_PORT}
           http-request set-header x-version 2 if {{ path_beg /v2/ }}
           http-request replace-path ^/v2/(.*) /\\1 if {{ path_beg /v2/ }}
           server api {address}:{HAPROXY_INBOUND_PORT} ssl crt web.pem ca-file ca.pem verify required
         listen inbound
           bind {address}:{HAPROXY_INBOUND_PORT} ssl crt api.pem ca-file ca.pem verify required
           http-request normalize-uri percent-decode-unreserved
           http-request normalize-uri path-strip-dotdot
           http-request deny if {{ path_beg /admin }} || !METH_GET
           http-request set-header x-forwarded-client-cert %[ssl_c_s_dn]
           server local {address}:{SERVICE_PORT}\n"
    );
    fs::write(folder.join("haproxy.cfg"), config)?;
    installed_tool_command("haproxy")
        .args(["-db", "-f", "haproxy.cfg"])
        .current_dir(folder)
        .stdout(Stdio::null())
        .spawn()
        .map(Haproxy)
}

/// Sends a request, and reads the response up to its body.
fn request(address: SocketAddr, path: &str) -> io::Result<(String, BufReader<TcpStream>)> {
    let mut stream = TcpStream::connect(address)?;
    stream.set_read_timeout(Some(AGENT_TIMEOUT))?;
    stream.write_all(format!("GET {path} HTTP/1.1\r\nHost: api\r\n\r\n").as_bytes())?;
    let mut reader = BufReader::new(stream);
    Ok((read_head(&mut reader)?, reader))
}

fn read_head(reader: &mut BufReader<TcpStream>) -> io::Result<String> {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        if reader.read_line(&mut head)? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
    Ok(head)
}

/// Waits until the proxy on `port` forwards requests and applies both the path rewrite and the intention.
fn wait_for_routes(subject: &ProcessUnderTest, port: u16) -> io::Result<()> {
    let has_status = |path: &str, status: &str| {
        request((subject.address, port).into(), path).is_ok_and(|(head, _)| head.split(' ').nth(1) == Some(status))
    };
    let deadline = Instant::now() + AGENT_TIMEOUT;
    while !(has_status("/items", "200") && has_status("/v2/admin", "403")) {
        if Instant::now() > deadline {
            return Err(io::Error::other(format!("the proxy on port {port} does not apply its routes")));
        }
        subject.pause(Duration::from_millis(20));
    }
    Ok(())
}

fn measure_large_download(subject: &ProcessUnderTest) -> io::Result<Figure> {
    let before = subject.usage()?.anonymous;
    let (_, mut reader) = request((subject.address, FIRST_UPSTREAM_PORT).into(), "/large")?;
    let mut block = vec![0; 1 << 20];
    let mut peak = before;
    for number in 0..LARGE_DOWNLOAD_BYTES / block.len() {
        if number % 256 == 0 {
            subject.pause(Duration::from_secs(1));
        }
        peak = peak.max(subject.usage()?.anonymous);
        reader.read_exact(&mut block)?;
    }
    Ok(Figure { line: LARGE_DOWNLOAD_MEMORY_LABEL, metric: ANONYMOUS_MEMORY, value: bytes_to_mib(peak - before) })
}

/// Measures the memory per idle proxy. Each proxy first forwards some requests, so it holds a pooled connection.
fn measure_idle_proxies(subject: &mut ProcessUnderTest) -> io::Result<Figure> {
    subject.wait_until_idle()?;
    let before = subject.usage()?.resident;
    for number in 1..=IDLE_PROXIES {
        register_service_with_sidecar(subject, &format!("web-{number}"), Some(FIRST_UPSTREAM_PORT + number))?;
        wait_for_routes(subject, FIRST_UPSTREAM_PORT + number)?;
    }
    subject.wait_until_idle()?;
    let added = subject.usage()?.resident.saturating_sub(before);
    Ok(Figure {
        line: IDLE_PROXY_MEMORY_LABEL,
        metric: MEMORY_PER_ITEM,
        value: added as f64 / 1024.0 / f64::from(IDLE_PROXIES),
    })
}

/// Starts a service that responds to `/large` with [`LARGE_DOWNLOAD_BYTES`] bytes, and to every other path with 100
/// bytes.
fn start_service(address: Ipv4Addr) -> io::Result<()> {
    let listener = TcpListener::bind((address, SERVICE_PORT))?;
    thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            thread::spawn(move || respond(stream));
        }
    });
    Ok(())
}

fn respond(stream: TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let small = format!("HTTP/1.1 200 OK\r\nContent-Length: 100\r\n\r\n{}", "x".repeat(100));
    let mut reader = BufReader::new(stream);
    loop {
        let is_large = read_head(&mut reader)?.starts_with("GET /large ");
        let stream = reader.get_mut();
        if is_large {
            stream
                .write_all(format!("HTTP/1.1 200 OK\r\nContent-Length: {LARGE_DOWNLOAD_BYTES}\r\n\r\n").as_bytes())?;
            let block = vec![b'x'; 1 << 20];
            (0..LARGE_DOWNLOAD_BYTES / block.len()).try_for_each(|_| stream.write_all(&block))?;
        } else {
            stream.write_all(small.as_bytes())?;
        }
    }
}
