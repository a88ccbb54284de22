//! Migrates a cluster from plaintext to mTLS, and then to another CA, under write load.

use std::fs;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use real::address::unique_address;
use real::agent::{AGENT_TIMEOUT, Agent, Binary, write_config_file};
use real::http::{Connection, get, request};
use real::pool::poll_until;
use rustix::process::Signal;

/// The number of concurrent writers.
const WRITER_COUNT: usize = 64;

/// The agents: three servers and a client, each with its own certificate directory.
const NAMES: [&str; 4] = ["one", "two", "three", "client"];

struct TlsCluster {
    folder: PathBuf,
    addresses: Vec<Ipv4Addr>,
}

impl TlsCluster {
    /// Writes an agent's configuration file with these TLS settings, and returns the command-line argument for that
    /// file.
    fn configure(&self, place: usize, tls: &str) -> String {
        let own = self.folder.join(NAMES[place]);
        let certificates = format!(
            r#"tls {{ internal_rpc {{ {tls}
                ca_file = "{0}/ca.pem"
                cert_file = "{0}/agent.pem"
                key_file = "{0}/agent-key.pem"
            }} }}"#,
            own.display()
        );
        format!("-config-file={}", write_config_file(&own, "tls.hcl", &certificates))
    }

    /// Starts an agent with these TLS settings.
    fn start(&self, place: usize, tls: &str) -> Agent {
        let name = NAMES[place];
        let tls = self.configure(place, tls);
        let role: &[&str] = if name == "client" { &[] } else { &["-server", "-bootstrap-expect=3"] };
        let more = [&[tls.as_str()], role].concat();
        let servers = &self.addresses[..3];
        let mut agent = Agent::start_member(&self.folder, name, self.addresses[place], servers, &more);
        agent.wait_for_line("agent running!");
        agent
    }

    /// Issues every agent a certificate from the CA in `from`.
    fn issue_certificates(&self, from: &Path) {
        for name in NAMES {
            let role = if name == "client" { "client" } else { "server" };
            let own = self.folder.join(name);
            fs::create_dir_all(&own).expect("a folder");
            run_tls_command(from, &["cert", "create", &format!("-{role}")]);
            let made = |end: &str| from.join(format!("dc1-{role}-consul-0{end}.pem"));
            for (file, copy) in [(made(""), "agent.pem"), (made("-key"), "agent-key.pem")] {
                fs::rename(file, own.join(copy)).expect("both are there");
            }
        }
    }

    /// Makes every agent trust these CAs.
    fn write_trusted_cas(&self, authorities: &[&Path]) {
        let read = |folder: &&Path| fs::read_to_string(folder.join("consul-agent-ca.pem")).expect("it was made");
        let all: String = authorities.iter().map(read).collect();
        for name in NAMES {
            fs::create_dir_all(self.folder.join(name)).expect("a folder");
            fs::write(self.folder.join(name).join("ca.pem"), &all).expect("a folder");
        }
    }
}

/// Runs `lictor tls` in a folder.
fn run_tls_command(folder: &Path, words: &[&str]) {
    let made = Command::new(Binary::Lictor.path()).arg("tls").args(words).current_dir(folder).output();
    let made = made.expect("the binary can be started");
    assert!(made.status.success(), "{words:?}: {}", String::from_utf8_lossy(&made.stderr));
}

fn create_ca() -> tempfile::TempDir {
    let folder = tempfile::tempdir().expect("a temporary folder");
    run_tls_command(folder.path(), &["ca", "create"]);
    folder
}

/// Writes keys sequentially through the agent at `address` until `stop` is set. Returns the number written.
fn write_keys_until_stopped(address: Ipv4Addr, writer: usize, stop: &AtomicBool) -> usize {
    let mut connection = Connection::open(address).expect("the agent accepts connections");
    let mut written = 0;
    while !stop.load(Ordering::Relaxed) {
        let answer = connection.request("PUT", &format!("/v1/kv/{writer}/{written}"), b"x").expect("the agent answers");
        assert_eq!((answer.status, answer.text().trim_end()), (200, "true"), "write {written} of writer {writer}");
        written += 1;
    }
    written
}

/// Waits until the cluster can tolerate the loss of one server.
fn wait_until_healthy(address: Ipv4Addr) {
    poll_until(AGENT_TIMEOUT, "cluster that can lose a server", || {
        let answer = request(address, "GET", "/v1/operator/autopilot/health", b"");
        let report: serde_json::Value = serde_json::from_str(&answer.text()).ok()?;
        (report["FailureTolerance"] == 1 && report["Healthy"] == true).then_some(())
    });
}

/// Reloads all agents. Each agent rereads its certificates, and the client agent also rereads its changed TLS settings.
fn reload(agents: &[Option<Agent>]) {
    for agent in agents.iter().flatten() {
        let (succeeded, said) = agent.run_cli(&["reload"]);
        assert!(succeeded, "{said}");
    }
}

#[test]
fn no_request_fails_during_a_switch_to_mtls_and_a_ca_rotation() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let addresses: Vec<Ipv4Addr> = NAMES.iter().map(|_| unique_address()).collect();
    let site = TlsCluster { folder: folder.path().to_owned(), addresses };
    let old = create_ca();
    let new = create_ca();
    site.write_trusted_cas(&[old.path()]);
    site.issue_certificates(old.path());
    let mut agents: Vec<Option<Agent>> = (0..4).map(|place| Some(site.start(place, ""))).collect();
    let client = site.addresses[3];
    wait_until_healthy(client);

    let stop = AtomicBool::new(false);
    let written: usize = thread::scope(|scope| {
        let stop = &stop;
        let writers: Vec<_> = (0..WRITER_COUNT)
            .map(|writer| scope.spawn(move || write_keys_until_stopped(client, writer, stop)))
            .collect();
        for settings in ["verify_outgoing = true", "verify_outgoing = true\nverify_incoming = true"] {
            for (place, agent) in agents.iter_mut().enumerate().take(3) {
                let running = agent.take().expect("it runs");
                running.signal(Signal::TERM);
                running.wait();
                *agent = Some(site.start(place, settings));
                wait_until_healthy(client);
            }
            site.configure(3, settings);
            reload(&agents);
        }
        site.write_trusted_cas(&[old.path(), new.path()]);
        reload(&agents);
        site.issue_certificates(new.path());
        reload(&agents);
        site.write_trusted_cas(&[new.path()]);
        reload(&agents);
        wait_until_healthy(client);
        stop.store(true, Ordering::Relaxed);
        writers.into_iter().map(|writer| writer.join().expect("no request fails")).sum()
    });

    let keys = get(client, "/v1/kv/?keys");
    assert_eq!(keys.as_array().map(Vec::len), Some(written));
}
