//! `retry_join` with auto-join providers, against a mock Kubernetes API server and an mDNS responder.

mod namespaces;

use std::fs;
use std::io::{BufRead, BufReader};
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use base64::prelude::{BASE64_STANDARD, Engine};
use real::agent::{Agent, Binary, write_config_file};
use real::tools::tools_dir;

const K8S_JOIN_STRING: &str = r#"provider=k8s namespace=infra label_selector="app in (a, b)""#;
const CA_FILE: &str = "consul-agent-ca.pem";

fn python_path() -> PathBuf {
    tools_dir().join("python/bin/python")
}

/// Creates a CA, a server certificate for `address`, and a client certificate.
fn create_certificates(directory: &Path, address: Ipv4Addr) {
    for line in ["ca create", &format!("cert create -server -additional-ipaddress={address}"), "cert create -cli"] {
        let output =
            Command::new(Binary::Lictor.path()).arg("tls").args(line.split(' ')).current_dir(directory).output();
        assert!(output.expect("the binary starts").status.success(), "{line}");
    }
}

/// The mock Kubernetes API server. The process is stopped on drop.
struct ApiServer {
    process: Child,
    port: u16,
}

impl ApiServer {
    fn start(mut python: Command, directory: &Path, address: Ipv4Addr, pod: Ipv4Addr) -> ApiServer {
        create_certificates(directory, address);
        python.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/clients/kubernetes_api.py"));
        python.args([address.to_string(), pod.to_string()]).args([
            "dc1-server-consul-0.pem",
            "dc1-server-consul-0-key.pem",
            CA_FILE,
        ]);
        let mut process =
            python.current_dir(directory).stdout(Stdio::piped()).spawn().expect("Python starts: run tests/setup");
        let line = BufReader::new(process.stdout.take().expect("it is piped")).lines().next();
        ApiServer { process, port: line.and_then(|line| line.ok()?.parse().ok()).expect("the server prints its port") }
    }
}

impl Drop for ApiServer {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

#[test]
fn an_agent_uses_a_kubeconfig_to_list_pods_and_joins_them() {
    let directory = tempfile::tempdir().unwrap();
    let mut server = Agent::start(Binary::Lictor, &["-dev", "-node=server"]);
    server.wait_for_leadership();
    let api = ApiServer::start(Command::new(python_path()), directory.path(), Ipv4Addr::LOCALHOST, server.address);
    let write_kubeconfig = |cluster: &str, user: &str| {
        let text = format!(
            "current-context: b\ncontexts:\n- name: a\n- name: b\n  context: {{cluster: c, user: u}}\n\
             clusters:\n- name: c\n  cluster:\n    server: https://127.0.0.1:{}\n    {cluster}\n\
             users:\n- name: u\n  user: {{{user}}}\n",
            api.port
        );
        fs::rename(write_config_file(directory.path(), "draft", &text), directory.path().join("kubeconfig")).unwrap();
    };
    let start = |name: &str| {
        let join = format!("-retry-join={K8S_JOIN_STRING} kubeconfig={:?}", directory.path().join("kubeconfig"));
        let node = format!("-node={name}");
        let data_dir = format!("-data-dir={}", directory.path().join(name).display());
        Agent::start(Binary::Lictor, &[&node, &data_dir, &join, "-retry-interval=100ms"])
    };
    let trust = format!("certificate-authority: {CA_FILE}");

    // The kubeconfig is read again for each join attempt.
    let mut client = start("token");
    client.wait_for_line("could not use the kubeconfig");
    for (cluster, user, expected) in [
        ("", "token: sesame", "unknown authority"),
        (trust.as_str(), "exec: {command: login}", "exec is not supported"),
        (trust.as_str(), "token: hunter2", "unknown credentials"),
        (trust.as_str(), "token: sesame", "Join cluster completed"),
    ] {
        write_kubeconfig(cluster, user);
        client.wait_for_line(expected);
    }
    assert!(client.run_cli(&["members"]).1.contains("server "));
    assert!(
        client
            .output_lines()
            .iter()
            .any(|line| line.contains("skipping pod") && line.contains("typo") && line.contains("sref"))
    );
    assert!(!client.output_lines().iter().any(|line| line.contains("sesame") || line.contains("hunter2")));

    let data = |file: &str| BASE64_STANDARD.encode(fs::read(directory.path().join(file)).unwrap());
    let user =
        format!("client-certificate: dc1-cli-consul-0.pem, client-key-data: {:?}", data("dc1-cli-consul-0-key.pem"));
    write_kubeconfig(&format!("certificate-authority-data: {}", data(CA_FILE)), &user);
    start("certificate").wait_for_line("Join cluster completed");
}

#[test]
fn the_unsupported_provider_warning_contains_the_provider_name_but_no_credentials() {
    let directory = tempfile::tempdir().unwrap();
    let config = r#"data_dir = "data" bind_addr = "127.0.0.1"
        retry_join = ["provider=aws secret_access_key=hunter2", "provider=mdns servce=a"]
        retry_join_wan = ["provider=azure secret_access_key=hunter2"]"#;
    let file = write_config_file(directory.path(), "agent.hcl", config);
    let output = Command::new(Binary::Lictor.path()).args(["validate", &file]).output().unwrap();
    let warnings = String::from_utf8_lossy(&output.stderr);
    for expected in
        ["retry_join: provider=aws is not", "provider=mdns: service is", "retry_join_wan: provider=azure is not"]
    {
        assert!(output.status.success() && warnings.contains(expected) && !warnings.contains("hunter2"), "{warnings}");
    }

    let data_dir = format!("-data-dir={}", directory.path().join("data").display());
    let mut agent =
        Agent::start(Binary::Lictor, &["-server", "-log-level=trace", &data_dir, &format!("-config-file={file}")]);
    agent.wait_for_line("Join cluster failed");
    assert!(!agent.output_lines().iter().any(|line| line.contains("hunter2")));
}
