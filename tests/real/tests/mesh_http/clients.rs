//! Third-party clients, and bodies that are much larger than any buffer.

use std::io::{BufRead, BufReader, Read, Write};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::Ordering;

use real::tools::{expect_success, tools_dir};

use super::*;

pub(super) fn mesh_script_command(arguments: &[&str]) -> Command {
    let mut command = Command::new(tools_dir().join("python/bin/python"));
    command.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/clients/mesh.py")).args(arguments);
    command
}

/// The gRPC and WebSocket services.
pub(super) struct GrpcAndWebSocketServices(Child);

impl GrpcAndWebSocketServices {
    /// Starts the services, and also returns the gRPC port and the WebSocket port.
    pub(super) fn start(host: &str) -> (GrpcAndWebSocketServices, Vec<u16>) {
        let child = mesh_script_command(&["serve", host]).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
        let mut services = GrpcAndWebSocketServices(child.expect("Python is installed"));
        let mut ports = String::new();
        BufReader::new(services.0.stdout.take().expect("a pipe")).read_line(&mut ports).expect("the services start");
        (services, ports.split_whitespace().map(|port| port.parse().expect("a port")).collect())
    }
}

impl Drop for GrpcAndWebSocketServices {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
fn grpcio_and_a_websocket_client_work_through_two_proxies() {
    let mesh = Mesh::start();
    let host = mesh.agent.address.to_string();
    let (_services, ports) = GrpcAndWebSocketServices::start(&host);
    mesh.write_config_entry(&json!({"Kind": "service-defaults", "Name": "rpc", "Protocol": "grpc"}));
    // An intention with L7 permissions makes the inbound proxy inspect each request.
    let source = json!({"Name": "web", "Permissions": [{"Action": "allow", "HTTP": {"PathPrefix": "/"}}]});
    for name in ["rpc", "chat"] {
        mesh.write_config_entry(&json!({"Kind": "service-intentions", "Name": name, "Sources": [source]}));
    }
    // The services `legacy` and `plain` also speak gRPC, but are configured differently. `legacy` has the protocol
    // `http`, and the proxy of `plain` has the protocol `tcp`.
    let tcp = json!({"Config": {"protocol": "tcp"}});
    let cases = [
        ("rpc", ports[0], json!({}), "grpc", 9192),
        ("legacy", ports[0], json!({}), "grpc", 9193),
        ("plain", ports[0], tcp, "grpc", 9194),
        ("chat", ports[1], json!({}), "websocket", 9195),
    ];
    cases.iter().for_each(|(name, port, proxy, ..)| mesh.register(name, name, *port, proxy.clone()));
    mesh.register_caller(&cases.each_ref().map(|(name, .., port)| mesh.upstream_definition(name, *port)));
    for (name, .., client, port) in cases {
        // Wait until the service is reachable. A 502 also shows that it is reachable, because the service may not
        // understand this HTTP/1.1 probe.
        poll_until(AGENT_TIMEOUT, name, || {
            mesh.send_to(port, "GET /", "", "").ok().filter(|response| response.status != 503)
        });
        expect_success(mesh_script_command(&[client, &format!("{host}:{port}")]).output().unwrap());
    }
}

#[test]
fn curl_works_in_every_http_version() {
    let mesh = Mesh::start();
    let _backend = mesh.add_instance("api", "api");
    mesh.wait_for_instance("GET /", "api");
    let url = format!("http://{}:{UPSTREAM_PORT}/form?a=1", mesh.agent.address);
    for version in ["--http1.0", "--http1.1", "--http2", "--http2-prior-knowledge"] {
        let mut curl = Command::new("curl");
        curl.args([
            "-sSf",
            "--noproxy",
            "*",
            "-m",
            "30",
            version,
            "-H",
            "Expect: 100-continue",
            "-d",
            "name=ann",
            &url,
        ]);
        let echo = expect_success(curl.output().unwrap());
        assert!(
            echo.starts_with("POST /form?a=1 HTTP/1.1\r\n") && echo.ends_with("\r\n\r\nname=ann"),
            "{version}: {echo}"
        );
        assert!(echo.contains(&format!(": {}:{UPSTREAM_PORT}\r\n", mesh.agent.address)), "{version}: {echo}");
    }
}

fn anonymous_memory_mib(agent: &Agent) -> usize {
    let status = std::fs::read_to_string(format!("/proc/{}/status", agent.id())).expect("the agent runs");
    let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:")).expect("Linux reports it");
    line.trim().trim_end_matches(" kB").parse::<usize>().expect("a number") / 1024
}

#[test]
fn agent_memory_does_not_grow_with_a_large_body_or_a_slow_reader() {
    const BODY_SIZE_MIB: usize = 128;
    let mesh = Mesh::start();
    let backend = mesh.add_instance("api", "api");
    mesh.wait_for_instance("GET /", "api");
    let before = anonymous_memory_mib(&mesh.agent);
    let assert_flat = || assert!(anonymous_memory_mib(&mesh.agent) < before + 24, "{before} MiB before");
    let open = |head: String| {
        let mut stream = TcpStream::connect((mesh.agent.address, UPSTREAM_PORT)).unwrap();
        stream.set_read_timeout(Some(AGENT_TIMEOUT)).unwrap();
        stream.write_all(head.as_bytes()).unwrap();
        stream
    };
    let mut block = vec![0; 1 << 20];

    let mut download = open(format!("GET /bytes/{} HTTP/1.1\r\nHost: api\r\n\r\n", BODY_SIZE_MIB << 20));
    poll_until(AGENT_TIMEOUT, "backpressure", || backend.state.has_stalled.load(Ordering::Relaxed).then_some(()));
    for _ in 0..BODY_SIZE_MIB {
        assert_flat();
        download.read_exact(&mut block).unwrap();
    }

    let mut upload =
        open(format!("POST /count HTTP/1.1\r\nHost: api\r\nContent-Length: {}\r\n\r\n", BODY_SIZE_MIB << 20));
    for _ in 0..BODY_SIZE_MIB {
        upload.write_all(&block).unwrap();
        assert_flat();
    }
    assert_eq!(
        Connection::from_stream(upload).unwrap().read_response().unwrap().text(),
        (BODY_SIZE_MIB << 20).to_string()
    );
}
