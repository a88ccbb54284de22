//! Requests for a datacenter, a site or a peer that has failed.

#![expect(clippy::disallowed_types, reason = "processes run in real time")]

use std::io::Read;
use std::process::Stdio;
use std::time::{Duration, Instant};

use super::*;

fn start_client(host: &Host, server: &Agent) -> Agent {
    let mut client = host.spawn(&["-node=client", "-retry-join", &server.address.to_string()]);
    client.wait_for_line("Adding server");
    client
}

#[test]
fn a_failover_query_skips_a_dead_datacenter_and_never_reports_it_as_empty() {
    let hosts = ["hub", "east", "west", "east"].map(Host::new);
    let hub = hosts[0].start(&[]);
    let east = hosts[1].join(&hub);
    let west = hosts[2].join(&hub);
    let client = start_client(&hosts[3], &east);
    put(&west, "catalog/register", r#"{"Node": "n", "Address": "192.0.2.1", "Service": {"Service": "db"}}"#);
    let query = r#"{"Template": {"Type": "name_prefix_match"},
        "Service": {"Service": "${name.full}", "Failover": {"Datacenters": ["hub", "nowhere", "west"]}}}"#;
    request(east.address, "POST", "/v1/query", query.as_bytes());
    wait_for_status(&east, "west", "direct");
    assert_eq!(dns_response_code(&east, "web.query.consul"), "NXDOMAIN");

    hub.kill();

    for agent in [&east, &client] {
        assert_eq!(
            ["db", "web"].map(|name| dns_response_code(agent, &format!("{name}.query.consul"))),
            ["NOERROR", "SERVFAIL"]
        );
        assert!(get(agent, "query/web/execute").contains("could not query datacenter hub"));
    }
    assert_fails(&east, &["doctor"], "no WAN connection to box.hub");
}

#[test]
fn dns_does_not_report_the_services_of_a_dead_peer_as_missing() {
    let hosts = ["hub", "east"].map(Host::new);
    let [hub, east] = hosts.each_ref().map(|host| host.start(&[]));
    let token = hub.run_cli_ok(&["peering", "generate-token", "-name=east"]);
    east.run_cli_ok(&["peering", "establish", "-name=hub", "-peering-token", token.lines().next().unwrap()]);
    assert_eq!(dns_response_code(&east, "db.service.hub.peer.consul"), "NXDOMAIN");
    hub.kill();
    assert_eq!(dns_response_code(&east, "web.service.hub.peer.consul"), "SERVFAIL");
}

#[test]
fn a_write_to_a_dead_site_fails_long_before_the_idle_timeout() {
    let hosts = ["hub", "shop"].map(Host::new);
    let hub = hosts[0].start(&[]);
    let shop = hosts[1].start(&["-retry-join-wan", &hub.invite(&["-site"])]);
    wait_until_reachable(&hub, "shop");
    shop.kill();

    let killed = Instant::now();
    let write = ["kv", "put", "-datacenter=shop", "a", "1"];
    assert_fails(&hub, &write, "rpc error making call: datacenter shop is offline");
    assert_fails(&hub, &write, "failed to get conn: datacenter shop is offline");
    assert!(killed.elapsed() < Duration::from_secs(40));
}

#[test]
fn a_response_that_is_cut_off_fails_at_the_server_and_at_a_client_agent() {
    const CURL_PARTIAL_FILE: i32 = 18;
    let hosts = ["hub", "east", "east"].map(Host::new);
    let hub = hosts[0].start(&[]);
    let east = hosts[1].join(&hub);
    let client = start_client(&hosts[2], &east);
    wait_until_reachable(&client, "hub");
    // The response must not fit in the socket buffers.
    (0..40).for_each(|number| _ = put(&hub, &format!("kv/{number}"), &"x".repeat(500_000)));
    let downloads = [&east, &client].map(|agent| {
        let url = format!("http://{}:8500/v1/kv/?recurse&dc=hub", agent.address);
        let mut curl = installed_tool_command("curl").args(["-s", &url]).stdout(Stdio::piped()).spawn().unwrap();
        curl.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
        curl
    });

    hub.run_cli_ok(&["operator", "datacenter", "remove", "east"]);
    wait_for_text(&east, "catalog/nodes?dc=hub", "no route");

    assert_eq!(downloads.map(|curl| curl.wait_with_output().unwrap().status.code()), [Some(CURL_PARTIAL_FILE); 2]);
}
