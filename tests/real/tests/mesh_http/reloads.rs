//! Proxies during reloads and outages.

use real::address::unique_address;
use real::agent::write_config_file;
use real::http::get;

use super::*;

#[test]
fn an_open_connection_survives_both_successful_and_failed_config_reloads() {
    let folder = tempfile::tempdir().unwrap();
    let file = write_config_file(folder.path(), "services.json", "{}");
    let arguments = ["-dev", "-hcl=connect { sidecars = true }", &format!("-config-file={file}")];
    let mut mesh = Mesh { agent: Agent::start(Binary::Lictor, &arguments) };
    mesh.agent.wait_for_leadership();
    let backend = Backend::start(mesh.agent.address, "api");
    let reload = |api: Value, web: Value| {
        let services = [
            service_definition_with_sidecar(&mesh.agent, "api", "api", backend.port, api),
            service_definition_with_sidecar(&mesh.agent, "web", "web", 9001, web),
        ];
        write_config_file(folder.path(), "services.json", &json!({"services": services}).to_string());
        mesh.agent.run_cli(&["reload"])
    };
    let upstreams = |ports: &[u16]| json!({"Upstreams": ports.iter().map(|port| mesh.upstream_definition("api", *port)).collect::<Vec<_>>()});
    assert!(reload(json!({}), upstreams(&[UPSTREAM_PORT])).0);
    mesh.wait_for_instance("GET /", "api");
    // The protocol is `tcp`, so the client has a single end-to-end connection to the service.
    let mut open = mesh.open_connection(UPSTREAM_PORT).unwrap();
    assert_eq!(open.request("GET", "/", b"").unwrap().status, 200);

    assert!(reload(upstreams(&[9193]), upstreams(&[UPSTREAM_PORT, 9192])).0);
    for port in [9192, 9193] {
        poll_until(AGENT_TIMEOUT, "the new upstream", || mesh.send_to(port, "GET /", "", "").ok());
    }
    assert_eq!(open.request("GET", "/", b"").unwrap().status, 200);

    let (succeeded, output) = reload(json!({}), json!({"Upstrems": []}));
    assert!(!succeeded && output.contains("sidecar_service") && output.contains("Upstrems"), "{output}");
    assert!(get(mesh.agent.address, "/v1/agent/services").get("web-sidecar-proxy").is_some());
    assert_eq!(open.request("GET", "/", b"").unwrap().status, 200);
}

#[test]
fn a_client_agent_enforces_intentions_for_new_callers_while_servers_are_down() {
    let folder = tempfile::tempdir().unwrap();
    let addresses = [unique_address(), unique_address()];
    let sidecars = "-hcl=connect { sidecars = true }";
    let start = |name, address, more: &[&str]| Agent::start_member(folder.path(), name, address, &addresses[..1], more);
    let mut server = start("server", addresses[0], &["-server", "-bootstrap-expect=1", sidecars]);
    server.wait_for_leadership();
    let mesh = Mesh { agent: start("client", addresses[1], &[sidecars]) };
    let defaults = json!({"Kind": "proxy-defaults", "Name": "global", "Config": {"protocol": "http"}}).to_string();
    let write_defaults = || Connection::open(addresses[1])?.request("PUT", "/v1/config", defaults.as_bytes());
    poll_until(AGENT_TIMEOUT, "the client to join", || write_defaults().ok().filter(|response| response.status == 200));
    let permissions =
        json!([{"Action": "deny", "HTTP": {"PathPrefix": "/admin"}}, {"Action": "allow", "HTTP": {"PathPrefix": "/"}}]);
    let sources = json!([{"Name": "web", "Permissions": permissions}, {"Name": "other", "Action": "allow"}, {"Name": "*", "Action": "deny"}]);
    mesh.write_config_entry(&json!({"Kind": "service-intentions", "Name": "api", "Sources": sources}));
    // Route `/ping` to a separate service. The test can then confirm, without contacting `api`, that a caller has
    // loaded its routes and certificate.
    let route = json!({"Match": {"HTTP": {"PathExact": "/ping"}}, "Destination": {"Service": "ping"}});
    mesh.write_config_entry(&json!({"Kind": "service-router", "Name": "api", "Routes": [route]}));
    let _backends = [mesh.add_instance("api", "api"), mesh.add_instance("ping", "ping")];
    for (caller, port) in [("other", UPSTREAM_PORT), ("web", 9192), ("stranger", 9193)] {
        mesh.register(caller, caller, 9001, json!({"Upstreams": [mesh.upstream_definition("api", port)]}));
        poll_until(AGENT_TIMEOUT, "a ping", || {
            mesh.send_to(port, "GET /ping", "", "").ok().filter(|one| one.status == 200)
        });
        mesh.wait_for_instance("GET /", "api");
    }

    server.kill();
    let status = |port, target| mesh.send_to(port, target, "", "").unwrap().status;
    assert_eq!([status(9192, "GET /"), status(9192, "GET /admin"), status(9193, "GET /")], [200, 403, 403]);
}
