//! An IPv4 cluster whose hosts also have IPv6 addresses, with DNS clients of either family.

use std::path::Path;

use real::agent::Agent;
use real::namespaces::{Host, Network};
use real::tools::expect_success;

use crate::authorization::api::eventually;

fn run(host: &Host, program: &str, words: &str) -> String {
    expect_success(host.command(Path::new(program)).args(words.split(' ')).output().expect("the tool is installed"))
}

#[test]
fn clients_of_either_family_resolve_and_reach_a_service() {
    let network = Network::with_hosts(4);
    let directory = tempfile::tempdir().unwrap();
    let [server, member, ipv4_only, ipv6_only] = [0, 1, 2, 3].map(|place| network.host(place));
    for (host, number) in [(server, 1), (member, 2), (ipv6_only, 4)] {
        run(host, "ip", &format!("address add fd00::{number}/64 dev eth0 nodad"));
    }
    run(ipv4_only, "ip", "-6 address flush dev eth0");
    run(ipv6_only, "ip", "-4 address flush dev eth0");
    let start = |host: &Host, number: u8, more: &str| {
        let both = format!("{} fd00::{number}", host.address);
        let settings = format!(
            r#"-hcl=node_name = "n{number}" data_dir = "{}/{number}" advertise_addr_ipv6 = "fd00::{number}"
            addresses {{ dns = "{both}" http = "{both}" }} {more}"#,
            directory.path().display()
        );
        Agent::start_on_host(host, &[], &[settings])
    };
    let mut leader = start(server, 1, "server = true bootstrap = true");
    leader.wait_for_leadership();
    let mut client = start(member, 2, &format!(r#"retry_join = ["{}"] service {{ name = "web" }}"#, server.address));
    client.wait_for_line("Join cluster completed");

    let ipv4 = [server, member].map(|host| host.address.to_string());
    for (host, kind, agents) in [(ipv4_only, "A", ipv4), (ipv6_only, "AAAA", ["fd00::1", "fd00::2"].map(String::from))]
    {
        for agent in &agents {
            let question = format!("@{agent} -p 8600 +short web.service.consul {kind}");
            eventually(&question, || run(host, "dig", &question).trim() == agents[1]);
        }
        let address = std::net::SocketAddr::new(agents[1].parse().unwrap(), 8500);
        let members = run(host, "curl", &format!("-sfg --noproxy * http://{address}/v1/agent/members"));
        assert!(members.contains(&member.address.to_string()) && !members.contains("fd00"), "{members}");
    }
}
