//! A site's keepalives behind a firewall, and the hub's count of the site's traffic.

use std::net::Ipv4Addr;
use std::path::Path;
use std::time::Duration;

use real::address::unique_address;
use real::agent::{AGENT_TIMEOUT, Agent, Binary};
use real::http::request;
use real::namespaces::{Host, Network};
use real::nat_datacenters::request_on_host;
use real::pool::poll_until;
use rustix::process::Signal;
use serde_json::Value;

/// How long the site may take to switch to TCP. It first probes the firewall three times, for 6 seconds each, and then
/// reconnects. The rest is a margin for inconclusive probes.
const TCP_SWITCH_TIMEOUT: Duration = Duration::from_secs(120);

fn set_udp_flow_timeout(host: &Host, seconds: u32) {
    let write = || {
        host.enter();
        for name in ["nf_conntrack_udp_timeout", "nf_conntrack_udp_timeout_stream"] {
            std::fs::write(format!("/proc/sys/net/netfilter/{name}"), seconds.to_string())
                .expect("a conntrack setting");
        }
    };
    std::thread::scope(|scope| _ = scope.spawn(write));
}

#[test]
fn a_site_switches_to_tcp_if_its_firewall_expires_udp_flows_between_keepalives() {
    let network = Network::with_hosts(2);
    network.block_inbound(1);
    set_udp_flow_timeout(network.host(1), 3);
    let start = |place, arguments: &[&str]| {
        let arguments: Vec<String> = arguments.iter().map(|argument| (*argument).to_owned()).collect();
        let mut agent = Agent::start_on_host(network.host(place), &[], &arguments);
        agent.wait_for_leadership();
        agent
    };
    let _hub = start(0, &["-dev", "-datacenter=hub"]);
    let mut invite = network.host(0).command(&Binary::Lictor.path());
    invite.args(["invite", "-site"]).env("CONSUL_HTTP_ADDR", format!("{}:8500", network.host(0).address));
    let invitation = String::from_utf8(invite.output().expect("the binary starts").stdout).expect("text");
    let invitation = invitation.lines().next().expect("an invitation");
    let keep_alive = r#"-hcl=wan { keep_alive = "6s" }"#;
    let _site = start(1, &["-dev", "-datacenter=shop", "-retry-join-wan", invitation, keep_alive]);

    poll_until(TCP_SWITCH_TIMEOUT, "TCP connection with its keepalive interval", || {
        let site: Value = serde_json::from_str(&request_on_host(&network, 0, "GET", "/v1/site/shop", b"")).ok()?;
        (site["Transport"] == "tcp" && site["KeepAliveSeconds"] == 13).then_some(())
    });
    request_on_host(&network, 1, "PUT", "/v1/kv/where", b"shop");
    assert_eq!(request_on_host(&network, 0, "GET", "/v1/kv/where?raw&dc=shop", b""), "shop");
}

fn start_hub(directory: &Path, address: Ipv4Addr) -> Agent {
    let mut hub = Agent::start_member(directory, "one", address, &[], &["-server", "-bootstrap", "-datacenter=hub"]);
    hub.wait_for_leadership();
    hub
}

fn wait_for_monthly_traffic_count(hub: &Agent) -> u64 {
    poll_until(AGENT_TIMEOUT, "traffic count", || {
        let site: Value = serde_json::from_str(&request(hub.address, "GET", "/v1/site/shop", b"").text()).ok()?;
        site["BytesThisMonth"].as_u64()
    })
}

#[test]
fn the_monthly_traffic_of_a_site_survives_a_restart_of_the_hub() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let address = unique_address();
    let hub = start_hub(directory.path(), address);
    let (_, invitation) = hub.run_cli(&["invite", "-site"]);
    let invitation = invitation.lines().next().expect("an invitation");
    let site = Agent::start(Binary::Lictor, &["-dev", "-datacenter=shop", "-retry-join-wan", invitation]);
    assert!(wait_for_monthly_traffic_count(&hub) < 100_000);
    let (_, table) = hub.run_cli(&["site", "traffic"]);
    let row: Vec<&str> = table.lines().nth(1).expect("a row").split_whitespace().collect();
    assert_eq!(row, ["shop", "online", "quic", "25s", "0.0", "MB"]);

    assert_eq!(request(hub.address, "PUT", "/v1/kv/large?dc=shop", &vec![b'x'; 400_000]).status, 200);
    hub.signal(Signal::TERM);
    hub.wait();
    site.kill();

    let bytes = wait_for_monthly_traffic_count(&start_hub(directory.path(), address));
    assert!((400_000..1_000_000).contains(&bytes), "{bytes}");
}
