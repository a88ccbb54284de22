//! Join tests that need separate network namespaces, because they use multicast, a pod's service account or a wildcard
//! bind address. They require root.

use std::fs;
use std::path::Path;

use real::agent::Agent;
use real::namespaces::{Host, Network};

use super::{ApiServer, CA_FILE, K8S_JOIN_STRING, python_path};
use crate::discovery::mdns::Responder;

fn start_server(host: &Host) -> Agent {
    let mut server = Agent::start_on_host(host, &[], &["-dev".to_owned(), "-node=server".to_owned()]);
    server.wait_for_leadership();
    server
}

#[test]
fn an_agent_retries_joining_until_a_server_is_announced_over_mdns() {
    let network = Network::with_hosts(2);
    let directory = tempfile::tempdir().unwrap();
    let mut responder = Responder::start(network.host(1));
    responder.publish_or_withdraw_instance("Printer", "_ipp._tcp", 631);
    let mut server = start_server(network.host(1));
    // Another responder holds port 5353 on the client's host, as Avahi does.
    let mut neighbor = Responder::start(network.host(0));
    neighbor.publish_or_withdraw_instance("Shell", "_ssh._tcp", 22);
    let join = "-retry-join=provider=mdns service=_lictor._tcp timeout=3s".to_owned();
    let data_dir = format!("-data-dir={}", directory.path().display());
    let mut client = Agent::start_on_host(
        network.host(0),
        &[],
        &["-node=finder".to_owned(), data_dir, join, "-retry-interval=1s".to_owned()],
    );
    client.wait_for_line("Join cluster failed");

    responder.publish_or_withdraw_instance("Büro 1", "_lictor._tcp", 8301);
    client.wait_for_line(&format!("{}:8301", server.address));
    client.wait_for_line("Join cluster completed");
    server.wait_for_line("finder");
}

#[test]
fn a_server_announces_itself_by_mdns_once_its_interface_gets_an_address() {
    let network = Network::with_hosts(2);
    let directory = tempfile::tempdir().unwrap();
    let host = network.host(1);
    let ip = |words: &str| assert!(host.command(Path::new("ip")).args(words.split(' ')).status().unwrap().success());
    let mut neighbor = Responder::start(host);
    neighbor.publish_or_withdraw_instance("Shell", "_ssh._tcp", 22);
    ip("address flush dev eth0");
    ip(&format!("address add {}/32 dev lo", host.address));
    let mut server = Agent::start_on_host(host, &[], &["-dev".to_owned(), "-hcl=announce = true".to_owned()]);
    server.wait_for_leadership();
    let join = "-retry-join=provider=mdns service=_lictor._tcp timeout=1s".to_owned();
    let data_dir = format!("-data-dir={}", directory.path().display());
    let mut client = Agent::start_on_host(network.host(0), &[], &["-node=finder".to_owned(), data_dir, join]);
    client.wait_for_line("Join cluster failed");

    ip(&format!("address add {}/24 dev eth0", host.address));
    server.wait_for_line("finder");
}

#[test]
fn a_pod_joins_with_its_service_account() {
    let network = Network::with_hosts(2);
    let directory = tempfile::tempdir().unwrap();
    let pod = network.host(0);
    let other = network.host(1);
    let mut server = start_server(other);
    let api = ApiServer::start(other.command(&python_path()), directory.path(), other.address, other.address);
    fs::copy(directory.path().join(CA_FILE), directory.path().join("ca.crt")).unwrap();
    fs::write(directory.path().join("token"), "sesame\n").unwrap();
    let script = r#"d=/var/run/secrets/kubernetes.io; mount -t tmpfs none /var/run && mkdir -p $d &&
        ln -s "$HOME" $d/serviceaccount && exec "$0" "$@""#;
    let mut command = pod.command(Path::new("unshare"));
    command.args(["--mount", "sh", "-c", script]).arg(real::agent::Binary::Lictor.path());
    command.env("HOME", directory.path()).env_remove("KUBECONFIG");
    command
        .env("KUBERNETES_SERVICE_HOST", other.address.to_string())
        .env("KUBERNETES_SERVICE_PORT", api.port.to_string());
    let join = format!("-retry-join={K8S_JOIN_STRING}");
    let data_dir = format!("-data-dir={}/data", directory.path().display());
    let mut client = Agent::spawn(command, pod.address, &["-node=finder", &data_dir, &join, "-retry-interval=1s"]);
    client.wait_for_line("Join cluster completed");
    server.wait_for_line("finder");
}

#[test]
fn an_agent_starts_even_if_it_is_told_to_join_its_own_address() {
    let network = Network::with_hosts(1);
    let host = network.host(0);
    let own = r#"{{ GetAllInterfaces | include "network" "127.0.0.0/8" | attr "address" }}"#;
    let flags = ["-dev", "-bind=0.0.0.0", &format!("-advertise={}", host.address), &format!("-join={own}")];
    let mut agent = Agent::start_on_host(host, &[], &flags.map(str::to_owned));
    agent.wait_for_line("Join completed. Synced with 1 initial agents");
    agent.wait_for_line("agent running!");
    assert!(!agent.output_lines().iter().any(|line| line.contains("conflict")));
}
