//! DNS over TLS, HTTPS and QUIC, queried with Debian's DNS clients.

use std::collections::VecDeque;
use std::net::{Ipv4Addr, TcpStream, UdpSocket};
use std::path::Path;
use std::process::{Command, Stdio};
use std::thread;

use real::address::unique_address;
use real::agent::{Agent, Binary, write_config_file};
use real::tools::installed_tool_command;
use tempfile::TempDir;

/// The `dig` options that verify the server name against the CA in the working directory.
const VERIFY_SERVER_OPTIONS: [&str; 2] = ["+tls-ca=consul-agent-ca.pem", "+tls-hostname=server.dc1.consul"];

/// Starts an agent with the service `web`. Also returns the directory with the agent's certificate and the CA
/// certificate.
fn start_agent_with_certificate() -> (Agent, TempDir) {
    let folder = tempfile::tempdir().expect("a temporary folder");
    for words in [&["tls", "ca", "create"][..], &["tls", "cert", "create", "-server"]] {
        let made = Command::new(Binary::Lictor.path()).args(words).current_dir(folder.path()).output();
        assert!(made.expect("the binary can be started").status.success(), "{words:?}");
    }
    let at = folder.path().display();
    let config = format!(
        r#"ports {{ dns_tls = 8853, dns_https = 8443, dns_quic = 8853 }}
        cert_file = "{at}/dc1-server-consul-0.pem"
        key_file = "{at}/dc1-server-consul-0-key.pem"
        service {{ name = "web", address = "10.1.2.3", port = 80 }}"#
    );
    let config = format!("-config-file={}", write_config_file(folder.path(), "agent.hcl", &config));
    let mut agent = Agent::start_at(unique_address(), Binary::Lictor, &["-dev", &config]);
    // Syncing the service is the last step of startup, after the election.
    agent.wait_for_line("Synced service");
    (agent, folder)
}

/// Resolves `web` with `program` on this port, and returns the output.
fn resolve_web(program: &str, folder: &Path, server: Ipv4Addr, port: u16, options: &[&str]) -> String {
    let server = format!("@{server}");
    let port = port.to_string();
    let mut command = installed_tool_command(program);
    command.args([&server, "-p", &port, "+short", "web.service.consul"]).args(options).current_dir(folder);
    let answered = command.output().expect("tests/setup has installed it");
    String::from_utf8_lossy(&[answered.stdout, answered.stderr].concat()).into_owned()
}

fn resolve_web_over_each_protocol(agent: &Agent, folder: &Path) -> [String; 3] {
    [
        resolve_web("dig", folder, agent.address, 8853, &["+tls", VERIFY_SERVER_OPTIONS[0], VERIFY_SERVER_OPTIONS[1]]),
        resolve_web(
            "dig",
            folder,
            agent.address,
            8443,
            &["+https", VERIFY_SERVER_OPTIONS[0], VERIFY_SERVER_OPTIONS[1]],
        ),
        resolve_web("kdig", folder, agent.address, 8853, &["+quic"]),
    ]
}

#[test]
fn dig_and_kdig_get_answers_during_a_flood_of_10000_connections() {
    let (agent, folder) = start_agent_with_certificate();
    let answer = ["10.1.2.3\n"; 3];
    assert_eq!(resolve_web_over_each_protocol(&agent, folder.path()), answer);

    let address = agent.address;
    let crowd = thread::spawn(move || {
        let mut open = VecDeque::new();
        for number in 0..10_000 {
            let port = if number % 2 == 0 { 8853 } else { 8443 };
            open.push_back(TcpStream::connect((address, port)).expect("it listens"));
            // Keep 700 connections open: more than the agent's connection limit, but fewer than the file descriptor
            // limit.
            if open.len() > 700 {
                open.pop_front();
            }
        }
    });
    let mut rounds = 0;
    while !crowd.is_finished() || rounds == 0 {
        assert_eq!(resolve_web_over_each_protocol(&agent, folder.path()), answer, "round {rounds}");
        rounds += 1;
    }
    crowd.join().expect("every connection was accepted");
}

#[test]
fn a_stalled_handshake_does_not_block_other_clients() {
    let (agent, folder) = start_agent_with_certificate();
    // Capture a client's initial packet by pointing the client at a socket that never responds.
    let silent = UdpSocket::bind((unique_address(), 0)).expect("a free port");
    let port = silent.local_addr().expect("it is bound").port().to_string();
    let server = format!("@{}", silent.local_addr().expect("it is bound").ip());
    let asking = installed_tool_command("kdig")
        .args(["+quic", "+retry=0", "+time=1", &server, "-p", &port, "web.service.consul"])
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn();
    let mut first = [0; 2048];
    let (length, _) = silent.recv_from(&mut first).expect("kdig asks");
    asking.expect("tests/setup has installed it").wait().expect("our own child can be waited for");

    silent.send_to(&first[..length], (agent.address, 8853)).expect("the agent listens");
    let (answered, from) = silent.recv_from(&mut first).expect("it goes on with the handshake");
    assert!(answered > 0 && from.port() == 8853);
    // This query would hit its 1-second timeout if the stalled handshake blocked other handshakes.
    assert_eq!(
        resolve_web("kdig", folder.path(), agent.address, 8853, &["+quic", "+retry=0", "+time=1"]),
        "10.1.2.3\n"
    );
}
