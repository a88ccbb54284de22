//! `plugin show` lists the status of each node: with ACLs, after a leader change, and for failed nodes.

use real::http::request;

use super::*;

#[test]
fn plugin_status_reports_are_filtered_by_acls() {
    let site = Site::new();
    let acl = |tokens: &str| format!(r#"acl {{ enabled = true default_policy = "deny" tokens {{ {tokens} }} }}"#);
    let _server = site.start_server(&[&acl(r#"initial_management = "root" agent = "root""#), PUBLISHED_PLUGIN_BLOCK]);
    let token = |name: &str, rules: &str| {
        let rules = format!(r#"key_prefix "lictor/plugins/" {{ policy = "read" }} {rules}"#);
        let create = ["acl", "policy", "create", "-token=root", "-name", name, "-rules", &rules];
        poll_until(WAIT_TIMEOUT, "the initial management token", || site.try_run(&create).ok());
        let created = site.run(&["acl", "token", "create", "-token=root", "-format=json", "-policy-name", name]);
        serde_json::from_str::<Value>(&created).unwrap()["SecretID"].as_str().unwrap().to_owned()
    };
    let agent_token = token("edge", r#"node "edge" { policy = "write" }"#);
    let _edge = site.start_edge_client(&[&acl(&format!("agent = {agent_token:?}")), PUBLISHED_PLUGIN_BLOCK]);
    site.run(&["plugin", "push", "-token=root", &site.write_working_version(1)]);
    let show = |token: &str| site.try_run(&["plugin", "show", "trivial", "-token", token]);

    let complete =
        |shown: &String| shown.contains("Nodes: 1 failed, 1 active") && shown.contains("no precompiled variant");
    poll_until(WAIT_TIMEOUT, "both reports", || show("root").ok().filter(complete));

    let limited = show(&agent_token).unwrap();
    assert!(limited.contains("lacks agent:read") && limited.contains("Nodes: 1 failed\n"), "{limited}");
    assert!(!limited.contains("no precompiled variant") && !limited.contains("\nserver "), "{limited}");
    assert!(show(&token("keys", "")).unwrap().contains("Nodes: none visible"));
    assert_eq!(request(site.server, "GET", "/v1/plugin/nodes/trivial", b"").status, 403);
    let report = |node: &str, token: &str| {
        request(site.edge, "PUT", &format!("/v1/internal/plugin-report/{node}?token={token}"), b"{}").status
    };
    assert_eq!((report("server", &agent_token), report("stranger", "root")), (403, 400));
}

#[test]
fn a_new_leader_reports_the_plugin_status_of_every_node() {
    let site = Site::new();
    let config =
        format!("-config-file={}", write_config_file(site.directory.path(), "plugin.hcl", PUBLISHED_PLUGIN_BLOCK));
    let names = ["s1", "s2", "s3"];
    let addresses = [unique_address(), unique_address(), unique_address()];
    let start = |place: usize| {
        let arguments = ["-server", "-bootstrap-expect=3", &config];
        Agent::start_member(site.directory.path(), names[place], addresses[place], &addresses, &arguments)
    };
    let mut servers: Vec<_> = (0..3).map(start).collect();
    // Commands go through a client agent without plugins.
    let mut client = Agent::start_member(site.directory.path(), "client", site.server, &addresses, &[]);
    client.wait_for_line("Adding server");
    site.run(&["plugin", "push", &site.write_working_version(1)]);
    let counts = |expected: &str| {
        poll_until(WAIT_TIMEOUT, expected, || {
            site.try_run(&["plugin", "show", "trivial"]).ok()?.contains(expected).then_some(())
        });
    };
    counts("Nodes: 3 active, 1 not-reported");

    let leader = poll_until(WAIT_TIMEOUT, "leader", || {
        let leader = get(client.address, "/v1/status/leader");
        addresses.iter().position(|address| leader == format!("{address}:8300"))
    });
    servers.remove(leader).kill();

    counts("Nodes: 1 unreachable, 2 active, 1 not-reported");
    site.wait_for_node_status_line(names[leader], &[" unreachable "]);
}
