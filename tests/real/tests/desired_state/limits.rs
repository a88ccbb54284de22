//! A hub cannot use a site's own API or plugins to bypass the limits that the site sets.

use real::guests::{guest_component, write_file};

use super::*;

#[test]
fn a_check_from_the_hub_can_call_the_agent_api_only_if_the_site_allows_it() {
    let lab = Lab::new();
    let hub = lab.start_hub("hub", "");
    let config = site_config(&[&hub], 1);
    let site = lab.start("site", unique_address(), &[], &config);
    let client = lab.start("client", unique_address(), &[site.address], "datacenter = \"shop\"");
    poll_until(WAIT_TIMEOUT, "a leader", || site.run_cli(&["kv", "put", "pin", "4711"]).0.then_some(()));
    let check = |id: &str, agent: &Agent, path: &str| {
        let url = format!("http://{}:8500/v1/{path}", agent.address);
        format!(
            r#"check {{ id = "{id}" name = "{id}" http = "{url}" interval = "1s" header {{ X-Lictor-Origin = ["api"] }} }}"#
        )
    };
    let checks = [
        check("own", &site, "kv/pin?raw"),
        check("other", &client, "kv/pin?raw"),
        check("leader", &site, "status/leader"),
    ];
    lab.apply(&hub, &format!("assignment \"all\" {{\n{}\n}}", checks.join("\n")));
    let until_output = |id: &str, part: &str| {
        wait_for_json(&site, "/v1/agent/checks", |checks| checks[id]["Output"].to_string().contains(part));
    };
    until_output("own", "403 Forbidden");
    until_output("other", "403 Forbidden");
    until_output("leader", "200 OK");

    lab.write("site.hcl", &(config + "fleet { allow_agent_api = true }"));
    site.run_cli_ok(&["reload"]);
    until_output("own", "Output: 4711");
}

#[test]
fn the_hub_can_replace_only_plugins_that_the_site_marks_as_replaceable() {
    let lab = Lab::new();
    let hub = lab.start_hub("hub", "");
    let config = site_config(&[&hub], 1) + r#"fleet { replaceable_plugins = ["listed"] }"#;
    let site = lab.start("site", unique_address(), &[], &config);
    poll_until(WAIT_TIMEOUT, "the site", || hub.run_cli(&["kv", "put", "-datacenter=shop", "ready"]).0.then_some(()));
    let file = write_file(&lab.path("fleet"), "trivial.wasm", &guest_component("trivial"));
    let push = |name: &str| hub.run_cli(&["plugin", "push", "-datacenter=shop", "-name", name, &file]);

    assert!(push("listed").0);
    let (succeeded, output) = push("own");
    assert!(!succeeded && output.contains("fleet.replaceable_plugins"), "{output}");
    site.run_cli_ok(&["plugin", "push", "-name=own", &file]);
    assert_eq!(request(hub.address, "DELETE", "/v1/kv/lictor/?recurse&dc=shop", b"").status, 403);
    let transaction = br#"[{"KV": {"Verb": "set", "Key": "lictor/plugins/own", "Value": "eA=="}}]"#;
    for (path, body) in [("kv/lictor/plugins/own", &b"x"[..]), ("txn", transaction)] {
        assert_eq!(request(hub.address, "PUT", &format!("/v1/{path}?dc=shop"), body).status, 403, "{path}");
    }
}

#[test]
fn acl_bootstrap_is_disabled_at_a_site_once_the_hub_creates_a_token_there() {
    let lab = Lab::new();
    let acl = r#"acl { enabled = true default_policy = "deny" }"#;
    let hub = lab.start_hub("hub", "");
    let policy = r#"wan { keep_alive = "5s" hub_policy = "acl = \"write\" node_prefix \"\" { policy = \"read\" }" }"#;
    let config = site_config(&[&hub], 1).replace(r#"wan { keep_alive = "5s" }"#, policy) + acl;
    let site = lab.start("site", unique_address(), &[], &config);
    let is_reported = |site: &Value| site["Report"]["Problems"].to_string().contains("acl:bootstrap");
    wait_for_json(&hub, "/v1/site/shop", is_reported);

    assert_eq!(request(hub.address, "PUT", "/v1/acl/token?dc=shop", b"{}").status, 200);

    let (succeeded, output) = site.run_cli(&["acl", "bootstrap"]);
    assert!(!succeeded && output.contains("ACL bootstrap no longer allowed"), "{output}");
    wait_for_json(&hub, "/v1/site/shop", |site| site["Report"].is_object() && !is_reported(site));
    let index = output.split("reset index: ").nth(1).and_then(|rest| rest.split(')').next()).expect("an index");
    lab.write("site/acl-bootstrap-reset", index);
    site.run_cli_ok(&["acl", "bootstrap"]);
    assert!(!site.run_cli(&["acl", "bootstrap"]).0);
}

#[test]
fn the_cli_escapes_control_characters_in_names_from_a_site() {
    let lab = Lab::new();
    let hub = lab.start_hub("hub", "");
    let site = lab.start("site", unique_address(), &[], &site_config(&[&hub], 1));
    let name = "x\u{1b}[2J\u{9b}";
    let operations = serde_json::json!([
        {"KV": {"Verb": "set", "Key": name, "Value": "G1sySg=="}},
        {"KV": {"Verb": "set", "Key": "plain", "Value": "G1sySg=="}},
        {"Node": {"Verb": "set", "Node": {"Node": name, "Address": name}}},
        {"Service": {"Verb": "set", "Node": name, "Service": {"ID": "a", "Service": name, "Tags": [name]}}},
    ]);
    let write = || request(site.address, "PUT", "/v1/txn", operations.to_string().as_bytes());
    poll_until(WAIT_TIMEOUT, "the records", || (write().status == 200).then_some(()));
    poll_until(WAIT_TIMEOUT, "the site", || hub.run_cli(&["kv", "put", "-datacenter=shop", "ready"]).0.then_some(()));

    for command in ["catalog services", "catalog services -tags", "catalog nodes", "kv get -keys"] {
        let output = hub.run_cli_ok(&[&command.split(' ').collect::<Vec<_>>()[..], &["-datacenter=shop"]].concat());
        assert!(
            output.contains(r"x\u001b[2J\u009b") && !output.contains(['\u{1b}', '\u{9b}']),
            "{command}: {output:?}"
        );
    }
    assert_eq!(hub.run_cli_ok(&["kv", "get", "-datacenter=shop", "plain"]), "\u{1b}[2J\n");
}
