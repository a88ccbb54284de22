//! HTTP to other datacenters and to peers.

use super::*;

fn run(mesh: &Mesh, words: &[&str]) -> String {
    let (succeeded, output) = mesh.agent.run_cli(words);
    assert!(succeeded, "{words:?}: {output}");
    output.lines().next().unwrap_or_default().to_owned()
}

/// Lets `web` read from `api`, but not write.
fn allow_reads(mesh: &Mesh, peer: &str) {
    let permissions =
        json!([{"Action": "allow", "HTTP": {"Methods": ["GET"]}}, {"Action": "deny", "HTTP": {"PathPrefix": "/"}}]);
    let source = json!({"Name": "web", "Peer": peer, "Permissions": permissions});
    mesh.write_config_entry(&json!({"Kind": "service-intentions", "Name": "api", "Sources": [source]}));
}

#[test]
fn requests_fail_over_to_another_datacenter_and_obey_its_intentions() {
    let west = Mesh::start_with_flags(&["-datacenter=west"]);
    let east = Mesh::start_with_flags(&["-datacenter=east", "-retry-join-wan", &run(&west, &["invite", "-wan"])]);
    poll_until(AGENT_TIMEOUT, "the federation", || {
        (real::http::get(east.agent.address, "/v1/catalog/datacenters")[1] == "west").then_some(())
    });
    allow_reads(&west, "");
    let _remote = west.add_instance("api", "west");
    east.write_config_entry(
        &json!({"Kind": "service-resolver", "Name": "api", "Failover": {"*": {"Datacenters": ["west"]}}}),
    );

    assert!(east.wait_for_instance("GET /", "west").text().contains("/dc/east/svc/web"));
    assert_eq!(east.send("POST /", "").status, 403);
    let _local = east.add_instance("api", "east");
    east.wait_for_instance("GET /", "east");
}

#[test]
fn requests_from_a_peer_obey_l7_intentions_and_fail_once_the_peering_is_deleted() {
    let west = Mesh::start();
    let east = Mesh::start();
    let token = run(&west, &["peering", "generate-token", "-name=east"]);
    run(&east, &["peering", "establish", "-name=west", "-peering-token", &token]);
    west.write_config_entry(
        &json!({"Kind": "exported-services", "Services": [{"Name": "api", "Consumers": [{"Peer": "east"}]}]}),
    );
    allow_reads(&west, "east");
    let backend = west.add_instance("api", "api");
    let mut upstream = east.upstream_definition("api", 9192);
    (upstream["DestinationPeer"], upstream["Config"]) = ("west".into(), json!({"protocol": "http"}));
    east.register_caller(&[upstream]);
    let status = |target: &str| east.send_to(9192, target, "", "").map_or(0, |response| response.status);
    poll_until(AGENT_TIMEOUT, "a response from the peer", || (status("GET /") == 200).then_some(()));
    assert_eq!(status("POST /"), 403);

    // After the peering is deleted, requests must be denied, even though the caller still knows the service's address
    // and the service's proxy still has the peer's CA roots.
    run(&west, &["peering", "delete", "-name=east"]);
    poll_until(AGENT_TIMEOUT, "a denied request", || (status("GET /") != 200).then_some(()));
    assert!((0..5).all(|_| status("GET /deleted") != 200));
    assert_eq!(backend.request_count("GET /deleted"), 0);
}

#[test]
fn a_tunnel_reaches_an_instance_by_its_translated_wan_address() {
    let east = Mesh::start_with_flags(&["-datacenter=east", "-hcl=translate_wan_addrs = true"]);
    let west = Mesh::start_with_flags(&["-datacenter=west", "-retry-join-wan", &run(&east, &["invite", "-wan"])]);
    let backend = Backend::start(west.agent.address, "west");
    let mut service = service_definition_with_sidecar(&west.agent, "api", "west", backend.port, json!({}));
    let unused = json!({"Address": real::address::unique_address().to_string(), "Port": 443});
    service["Connect"]["SidecarService"]["TaggedAddresses"] = json!({"wan": unused});
    west.send_api_write("PUT", "/v1/agent/service/register", &service);
    east.write_config_entry(&json!({"Kind": "service-resolver", "Name": "api", "Redirect": {"Datacenter": "west"}}));

    east.wait_for_instance("GET /", "west");
}

#[test]
#[expect(clippy::disallowed_types, reason = "processes run in real time")]
fn connections_do_not_keep_waiting_for_a_dead_datacenter() {
    let east = Mesh::start_with_flags(&["-datacenter=east"]);
    let [west, north] = ["west", "north"].map(|name| {
        Mesh::start_with_flags(&["-datacenter", name, "-retry-join-wan", &run(&east, &["invite", "-wan"])])
    });
    let _instances = [west.add_instance("api", "west"), north.add_instance("api", "north")];
    east.write_config_entry(
        &json!({"Kind": "service-resolver", "Name": "api", "Failover": {"*": {"Datacenters": ["west", "north"]}}}),
    );
    let mut upstream = east.upstream_definition("api", 9192);
    upstream["Config"] = json!({"protocol": "tcp"});
    east.register_caller(&[upstream]);
    let is_served_soon_by = |id: &str| {
        let started = std::time::Instant::now();
        let response = east.send_to(9192, "GET /", "", "");
        response.is_ok_and(|response| responding_instance_id(&response) == id) && started.elapsed().as_secs() < 1
    };
    poll_until(AGENT_TIMEOUT, "a response from west", || is_served_soon_by("west").then_some(()));

    west.agent.signal(rustix::process::Signal::KILL);

    poll_until(AGENT_TIMEOUT, "quick responses from north", || {
        (0..5).all(|_| is_served_soon_by("north")).then_some(())
    });
}
