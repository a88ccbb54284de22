//! Gateway clients that try to exhaust the agent's memory or file descriptors, or that vanish without closing.

use std::io::Write;

use real::tools::{expect_success, installed_tool_command};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use super::ingress::ingress_gateway_entry;
use super::*;

/// Starts a gateway for the service `api`, in an agent whose hard limit on open files is `open_files`. Also raises the
/// test process's soft limit on open files to its hard limit.
fn start(open_files: Option<u64>, hcl: &str) -> (Mesh, Backend) {
    let maximum = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }).expect("within the hard limit");
    let limit = open_files.map(|files| format!("ulimit -n {files}; ")).unwrap_or_default();
    let mut command = std::process::Command::new("bash");
    command.args(["-c", &format!("{limit}exec \"$0\" \"$@\"")]).arg(Binary::Lictor.path());
    let mesh = Mesh::with_gateways_using_command(command, hcl);
    let backend = mesh.add_instance("api", "api");
    mesh.register_gateway("ingress-gateway", 0);
    mesh.write_config_entry(&ingress_gateway_entry(
        json!([{"Port": HTTP_GATEWAY_PORT, "Protocol": "http", "Services": {"Name": "api", "Hosts": ["*"]}}]),
    ));
    mesh.wait_for_status(HTTP_GATEWAY_PORT, "any", "/", 200);
    (mesh, backend)
}

/// Opens connections that each send `text` and then stay open.
fn open_stalled_connections(mesh: &Mesh, count: usize, text: &str) -> Vec<TcpStream> {
    let open = |_| {
        let mut stream = TcpStream::connect((mesh.agent.address, HTTP_GATEWAY_PORT)).ok()?;
        stream.write_all(text.as_bytes()).ok().map(|()| stream)
    };
    (0..count).filter_map(open).collect()
}

fn agent_memory_kib(mesh: &Mesh, field: &str) -> u64 {
    let status = fs::read_to_string(format!("/proc/{}/status", mesh.agent.id())).expect("the agent runs");
    let value = status.lines().find_map(|line| line.strip_prefix(field)?.trim().strip_suffix(" kB")?.parse().ok());
    value.expect("Linux reports the field")
}

#[test]
fn clients_cannot_push_the_agent_25_percent_over_its_memory_limit() {
    let limit_kib = 80 << 10;
    let (mut mesh, _backend) = start(None, &format!("limits {{ memory = \"{limit_kib}KiB\" }}"));
    let clients =
        open_stalled_connections(&mesh, 2000, &format!("GET / HTTP/1.1\r\nX-Padding: {}", "x".repeat(60_000)));
    mesh.agent.wait_for_line("memory usage is near limits.memory");
    // The agent's own measure of its memory use counts mapped files, such as its binary, only up to 25% of the limit.
    // The kernel's peak value (`VmHWM`) counts them in full. To estimate the agent's measure, subtract the mapped files
    // (`RssFile`), and add 25% of the limit instead.
    let peak_kib = agent_memory_kib(&mesh, "VmHWM:") - agent_memory_kib(&mesh, "RssFile:") + limit_kib / 4;
    assert!(peak_kib < limit_kib * 5 / 4, "{peak_kib} KiB");

    drop(clients);
    mesh.wait_for_status(HTTP_GATEWAY_PORT, "any", "/", 200);
}

#[test]
fn clients_cannot_use_up_the_file_descriptors_of_the_agent() {
    let (mut mesh, backend) = start(Some(256), "");
    let clients = open_stalled_connections(&mesh, 400, "GET /hang HTTP/1.1\r\nHost: any\r\n\r\n");
    mesh.agent.wait_for_line("gateways are rejecting clients");
    poll_until(AGENT_TIMEOUT, "the admitted requests", || (backend.request_count("GET /hang") >= 31).then_some(()));
    assert_eq!(request(mesh.agent.address, "PUT", "/v1/kv/key", b"value").status, 200);
    assert!(backend.request_count("GET /hang") <= 32);

    drop(clients);
    mesh.wait_for_status(HTTP_GATEWAY_PORT, "any", "/", 200);
}

#[test]
fn connections_to_clients_and_services_have_tcp_keepalive() {
    let (mesh, backend) = start(None, "");
    let mut held = mesh.open_connection(HTTP_GATEWAY_PORT).unwrap();
    assert_eq!(held.request("GET", "/", b"").unwrap().status, 200);
    for (end, port) in [("src", HTTP_GATEWAY_PORT), ("dst", backend.port)] {
        let filter = format!("{end} {}:{port}", mesh.agent.address);
        poll_until(AGENT_TIMEOUT, &format!("a keepalive timer at {filter}"), || {
            let listed =
                installed_tool_command("ss").args(["-Hnto", "state", "established", &filter]).output().unwrap();
            expect_success(listed).contains("timer:(keepalive").then_some(())
        });
    }
}
