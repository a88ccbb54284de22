//! A directory that selects the hub's own datacenter, or those of its federation.

use real::address::unique_address;
use real::agent::Agent;
use real::http::request;
use serde_json::{Value, json};

use super::{
    Lab, ROOT_TOKEN, get_json, read_key, site_config, wait_for_json, wait_for_key_value, wait_until_converged,
};

fn directory(selectors: &str, motto: &str) -> String {
    format!(
        r#"assignment "all" {{
             {selectors}
             keys "plant/" {{ values = {{ motto = "{motto}" }} }}
             service {{ name = "freezer" }}
           }}"#
    )
}

const EVERY_DATACENTER: &str = r#"datacenters = { name = "*" }"#;

fn start_secondary(lab: &Lab, name: &str, invitation: &str, more: &str) -> Agent {
    let config =
        format!("server = true bootstrap = true datacenter = {name:?} retry_join_wan = [{invitation:?}] {more}");
    lab.start(name, unique_address(), &[], &config)
}

#[test]
fn a_cluster_without_a_wan_applies_a_directory_to_itself_through_any_server_and_undoes_it() {
    let lab = Lab::new();
    let addresses = [(); 3].map(|()| unique_address());
    let start = |place: usize| {
        lab.start(&format!("s{place}"), addresses[place], &addresses, "server = true bootstrap_expect = 3")
    };
    let mut servers = Vec::from([0, 1, 2].map(start));
    let leader =
        wait_for_json(&servers[0], "/v1/status/leader", |leader| leader.as_str().is_some_and(|it| !it.is_empty()));
    servers.sort_by_key(|server| leader == format!("{}:8300", server.address));
    let follower = &servers[0];
    follower.run_cli_ok(&["kv", "put", "plant/motto", "our own"]);

    let (code, output) = follower.apply_fleet(lab.0.path(), &directory("", "cold"), &[]);
    assert!(code == Some(1) && output.contains("selects nothing") && output.contains("can select dc1"), "{output}");
    let output = follower.apply_fleet_ok(lab.0.path(), &directory(EVERY_DATACENTER, "cold"), &["-wait=2m"]);
    assert!(output.contains("dc1  passing"), "{output}");
    assert_eq!(get_json(follower, "/v1/catalog/service/freezer").as_array().unwrap().len(), 3);
    assert_eq!(get_json(follower, "/v1/site/dc1")["Transport"], "local");
    assert!(std::net::UdpSocket::bind((follower.address, 8302)).is_ok(), "the WAN port stays closed");

    servers.pop().unwrap().kill();
    wait_for_json(&servers[0], "/v1/site/dc1", |site| site["Status"] == "online");
    servers[0].run_cli_ok(&["rollout", "undo"]);
    wait_for_key_value(&servers[0], "plant/motto", "", "our own");
    wait_for_json(&servers[0], "/v1/agent/services", |services| *services == json!({}));
}

#[test]
fn one_directory_reaches_datacenters_and_sites_from_a_secondary_and_says_which_datacenter_refuses() {
    let lab = Lab::new();
    let north = lab.start_hub("north", "");
    let south = start_secondary(&lab, "south", &north.invite(&["-wan"]), r#"primary_datacenter = "north""#);
    let west = start_secondary(&lab, "west", &north.invite(&["-wan"]), "");
    let shop = lab.start("shop", unique_address(), &[], &site_config(&[&north], 1));
    wait_for_json(&north, "/v1/catalog/datacenters", |names| names.as_array().is_some_and(|names| names.len() == 4));
    wait_for_json(&north, "/v1/fleet/targets", |targets| targets["Datacenters"] == json!(["north", "south", "west"]));
    wait_for_json(&south, "/v1/sites", |sites| sites[0]["Name"] == "shop");

    south.apply_fleet_ok(lab.0.path(), &directory("", "only sites"), &["-wait=2m"]);
    assert_eq!(get_json(&north, "/v1/sites").as_array().unwrap().len(), 1);
    assert_eq!([&north, &south, &shop].map(|agent| read_key(agent, "plant/motto", "")), ["", "", "only sites"]);

    south.apply_fleet_ok(
        lab.0.path(),
        &directory(&format!("{EVERY_DATACENTER} sites = {{ name = \"*\" }}"), "all"),
        &[],
    );
    for agent in [&north, &south, &shop] {
        wait_for_key_value(agent, "plant/motto", "", "all");
    }
    let refusing = wait_for_json(&south, "/v1/site/west", |site| site["OfflineReason"].to_string().contains("primary"));
    assert_eq!((&refusing["Status"], read_key(&west, "plant/motto", "").as_str()), (&json!("offline"), ""));

    let (code, output) =
        south.apply_fleet(lab.0.path(), &directory(r#"datacenters = { name = "north" }"#, "one"), &["-wait=1s"]);
    assert!(code == Some(2) && output.contains("set primary_datacenter"), "{output}");
    wait_until_converged(&north, 3);
    for (agent, motto) in [(&north, "one"), (&south, ""), (&shop, "")] {
        wait_for_key_value(agent, "plant/motto", "", motto);
    }
}

#[test]
fn a_token_changes_only_the_datacenters_in_which_it_has_the_permissions() {
    let lab = Lab::new();
    let acls = |tokens: &str| {
        format!(
            r#"primary_datacenter = "north" acl {{ enabled = true enable_token_replication = true default_policy = "deny" tokens {{ {tokens} }} }}"#
        )
    };
    let config = format!(
        "server = true bootstrap = true datacenter = \"north\" {}",
        acls(&format!("initial_management = {ROOT_TOKEN:?}"))
    );
    let north = lab.start("north", unique_address(), &[], &config);
    wait_for_json(&north, &format!("/v1/acl/token/self?token={ROOT_TOKEN}"), Value::is_object);
    let root = format!("-token={ROOT_TOKEN}");
    let south = start_secondary(
        &lab,
        "south",
        &north.invite(&["-wan", &root]),
        &acls(&format!("agent = {ROOT_TOKEN:?} replication = {ROOT_TOKEN:?}")),
    );
    wait_for_json(&north, &format!("/v1/fleet/targets?token={ROOT_TOKEN}"), |targets| {
        targets["Datacenters"][1] == "south"
    });
    let create = |path: &str, body: Value| -> Value {
        let response =
            request(north.address, "PUT", &format!("/v1/acl/{path}?token={ROOT_TOKEN}"), body.to_string().as_bytes());
        serde_json::from_slice(&response.body).unwrap()
    };
    let rules = r#"operator = "read" fleet = "write" rollout = "write" key_prefix "plant/" { policy = "write" }
                   key_prefix "north/" { policy = "write" } service "freezer" { policy = "write" }"#;
    create("policy", json!({ "Name": "everywhere", "Rules": rules }));
    create("policy", json!({ "Name": "in-north", "Rules": rules, "Datacenters": ["north"] }));
    create("policy", json!({ "Name": "in-both", "Rules": rules, "Datacenters": ["north", "south"] }));
    let token = |policy: &str, is_local: bool| {
        let token = create("token", json!({ "Policies": [{ "Name": policy }], "Local": is_local }));
        format!("-token={}", token["SecretID"].as_str().unwrap())
    };
    let apply = |name: &str, token: &str| {
        north.apply_fleet(lab.0.path(), &directory(&format!("datacenters = {{ name = {name:?} }}"), name), &[token])
    };

    for (name, token) in [
        ("south", token("in-north", false)),
        ("south", token("global-management", true)),
        ("*", token("in-both", false)),
    ] {
        let (code, output) = apply(name, &token);
        assert!(code == Some(1) && output.contains("the revision selects the datacenter"), "{name}: {output}");
    }
    assert_eq!(read_key(&south, "plant/motto", ROOT_TOKEN), "");

    for (name, policy, agent) in
        [("north", "in-north", &north), ("south", "in-both", &south), ("*", "everywhere", &south)]
    {
        let (code, output) = apply(name, &token(policy, false));
        assert_eq!(code, Some(0), "{output}");
        wait_for_key_value(agent, "plant/motto", ROOT_TOKEN, name);
    }
    wait_for_json(&south, &format!("/v1/catalog/service/freezer?token={ROOT_TOKEN}"), |found| {
        found[0]["Node"] == "south"
    });
    let (is_undone, output) = north.run_cli(&["rollout", "undo", &token("in-north", false)]);
    assert!(!is_undone && output.contains("the revision selects the datacenter"), "{output}");
    let more = r#"assignment "own" { datacenters = { name = "north" } keys "north/" {} }"#;
    north.apply_fleet_ok(lab.0.path(), &(directory(EVERY_DATACENTER, "*") + more), &[&token("in-north", false)]);
}

#[test]
fn one_query_block_fails_over_in_every_datacenter_unless_one_has_its_own() {
    let lab = Lab::new();
    let north = lab.start_hub("north", "");
    let south = start_secondary(&lab, "south", &north.invite(&["-wan"]), r#"primary_datacenter = "north""#);
    wait_for_json(&north, "/v1/fleet/targets", |targets| targets["Datacenters"][1] == "south");
    let own = request(south.address, "POST", "/v1/query", br#"{"Name": "cold", "Service": {"Service": "own"}}"#);
    let own: Value = serde_json::from_slice(&own.body).unwrap();
    let directory = |selectors: &str, more: &str| {
        directory(r#"datacenters = { name = "north" }"#, "cold")
            + &format!(
                r#"assignment "queries" {{
                     {selectors}
                     query "cold" {{ service {{ service = "freezer" failover {{ nearest_n = 2 }} }} {more} }}
                   }}"#
            )
    };
    for (directory, code, text) in [
        (directory("", ""), 1, "only datacenters get queries"),
        (directory(EVERY_DATACENTER, r#"token = "secret""#), 1, "cannot set id, name, session or token"),
        (directory(EVERY_DATACENTER, ""), 2, "has its own prepared query"),
    ] {
        let (exit, output) = north.apply_fleet(lab.0.path(), &directory, &["-wait=2m"]);
        assert!(exit == Some(code) && output.contains(text), "{output}");
    }

    request(south.address, "DELETE", &format!("/v1/query/{}", own["ID"].as_str().unwrap()), b"");
    north.apply_fleet_ok(lab.0.path(), &directory(EVERY_DATACENTER, r#"dns { ttl = "5s" }"#), &["-wait=2m"]);
    for agent in [&north, &south] {
        let found = wait_for_json(agent, "/v1/query/cold/execute", |found| found["Nodes"][0].is_object());
        assert_eq!((&found["Datacenter"], &found["DNS"]["TTL"]), (&json!("north"), &json!("5s")));
    }
    assert_eq!(get_json(&north, "/v1/sites/summary")["IsHub"], true);

    north.apply_fleet_ok(lab.0.path(), &self::directory(EVERY_DATACENTER, "cold"), &["-wait=2m"]);
    assert_eq!(get_json(&south, "/v1/query"), json!([]));
}

#[test]
fn the_first_plan_prints_the_fleet_block_that_a_datacenter_needs() {
    let lab = Lab::new();
    let north = lab.start_hub("north", "");
    let check = r#"check { name = "a" http = "http://127.0.0.1:1" method = "POST" interval = "1h" }"#;
    let (code, output) =
        north.apply_fleet(lab.0.path(), &directory(&format!("{EVERY_DATACENTER} {check}"), "a"), &["-wait=2m"]);
    assert!(code == Some(2) && output.contains(r#"the nodes need: fleet { http_methods = ["POST"] }"#), "{output}");
    let (code, output) =
        north.apply_fleet(lab.0.path(), &directory(&format!("{EVERY_DATACENTER} {check}"), "a"), &["-wait=2m"]);
    assert!(code == Some(2) && output.contains("No changes") && output.contains("The nodes lack"), "{output}");
}

#[test]
fn one_crash_during_the_wait_fails_the_gate_and_the_hub_undoes_its_own_revision() {
    let lab = Lab::new();
    let address = unique_address();
    let start = || lab.start("box", address, &[], "server = true bootstrap = true");
    let agent = start();
    agent.apply_fleet_ok(lab.0.path(), &directory(EVERY_DATACENTER, "old"), &["-wait=2m"]);
    agent.apply_fleet_ok(
        lab.0.path(),
        &directory(EVERY_DATACENTER, "new"),
        &["-stages=100%", "-wait=1h", "-timeout=20s", "-detach"],
    );
    wait_for_json(&agent, "/v1/site/dc1", |site| {
        site["Report"]["AppliedRevision"] == 2 && site["Report"]["Converged"] == true
    });
    agent.kill();

    let agent = start();
    let status = wait_for_json(&agent, "/v1/fleet/rollout", |status| status["Rollout"]["Phase"] == "undone");
    assert!(status.to_string().contains("lictor:crashes"), "{status}");
    wait_for_key_value(&agent, "plant/motto", "", "old");
}

#[test]
fn a_datacenter_that_has_left_keeps_its_definitions_until_it_applies_its_own_directory() {
    let lab = Lab::new();
    let north = lab.start_hub("north", "");
    let south = start_secondary(&lab, "south", &north.invite(&["-wan"]), r#"primary_datacenter = "north""#);
    wait_for_json(&north, "/v1/fleet/targets", |targets| targets["Datacenters"][1] == "south");
    north.apply_fleet_ok(lab.0.path(), &directory(EVERY_DATACENTER, "cold"), &["-wait=2m"]);
    let address = south.address;
    drop(north);
    south.kill();

    let south = lab.start("south", address, &[], r#"server = true bootstrap = true datacenter = "south""#);
    south.run_cli_ok(&["operator", "datacenter", "remove", "north"]);
    wait_for_json(&south, "/v1/agent/services", |services| services["freezer"].is_object());
    let nothing = format!(r#"assignment "none" {{ {EVERY_DATACENTER} }}"#);
    let (code, output) = south.apply_fleet(lab.0.path(), &directory(EVERY_DATACENTER, "new"), &["-stages=100%"]);
    assert!(code == Some(1) && output.contains("former primary"), "{output}");
    south.apply_fleet_ok(lab.0.path(), &directory(EVERY_DATACENTER, "new"), &["-wait=2m"]);
    let (is_undone, output) = south.run_cli(&["rollout", "undo"]);
    assert!(!is_undone && output.contains("first rollout of a new primary"), "{output}");
    south.apply_fleet_ok(lab.0.path(), &directory(EVERY_DATACENTER, "newer"), &["-wait=2m"]);
    south.run_cli_ok(&["rollout", "undo"]);
    wait_for_key_value(&south, "plant/motto", "", "new");
    south.apply_fleet_ok(lab.0.path(), &nothing, &["-allow-empty", "-wait=2m"]);
    wait_for_json(&south, "/v1/agent/services", |services| *services == json!({}));
}
