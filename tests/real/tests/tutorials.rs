//! The steps that introductory Consul tutorials take on the command line.
//!
//! Their other steps are in `clients/first_steps.py` (client libraries), `template_reloads.rs` (consul-template and
//! confd with nginx), `tests/containers` (Docker, Compose and charts) and `tests/ui` (the web UI).

use std::fs;

use real::servers::{free_address, start_fixed_http_server};
use serde_json::json;

use crate::authorization::api::{Api, dig, eventually};
use crate::backup::named_hosts::Lab;

fn wait_for_member(lab: &mut Lab, asked: &str, name: &str, status: &str) {
    eventually(&format!("{name} {status}"), || {
        lab.agent(asked).run_cli(&["members"]).1.lines().any(|line| line.starts_with(name) && line.contains(status))
    });
}

fn wait_for_three_voters(api: &Api) {
    eventually("voters", || api.call("GET operator/raft/configuration").text().matches(r#""Voter":true"#).count() == 3);
    eventually("write", || api.call_for_status("PUT kv/k v") == 200);
}

#[test]
fn servers_elect_a_leader_if_only_the_first_has_bootstrap_expect() {
    let mut lab = Lab::new();
    let first = lab.start("s1", &["--server=true", "--bootstrap-expect=3", "-ui"]);
    let address = first.address.to_string();
    let second = lab.start("s2", &["--server=true", "--join", &address]);
    let client = lab.start("c1", &["--server=false", "--join", &address]);
    assert_eq!(first.call_ok("GET status/peers"), json!([]));
    lab.start("s3", &["--server=true", "--join", &address]);
    wait_for_three_voters(&client);

    // After losing its data, the first server meets two new servers just before it finds the cluster.
    lab.destroy("s1");
    let new = ["s4", "s5"].map(|name| format!("-join={}", lab.start(name, &["-server"]).address));
    lab.start("s1", &["-server", "-bootstrap-expect=3", &new[0], &new[1]]);
    lab.run(&first, &format!("join {}", second.address));
    eventually("the old key", || first.call("GET kv/k?raw").text() == "v");
}

#[test]
fn servers_are_joined_by_hand() {
    let mut lab = Lab::new();
    let [first, others @ ..] =
        ["s1", "s2", "s3"].map(|name| lab.start(name, &["-server", "-bootstrap-expect", "3", "-ui", "-rejoin"]));
    for other in &others {
        assert_eq!(
            lab.run(other, &format!("join {}", first.address)),
            "Successfully joined cluster by contacting 1 nodes."
        );
    }
    wait_for_three_voters(&first);
    assert!(lab.agent("s1").run_cli(&["info"]).1.contains("num_peers = 2"));
    assert!(lab.run(&first, "agent -h").starts_with("Usage:"));
}

#[test]
fn members_shows_agents_that_join_fail_and_leave() {
    let mut lab = Lab::new();
    let clients = ["c1", "c2"].map(|name| lab.start(name, &[]));
    wait_for_member(&mut lab, "c1", "c1", "alive");
    let server = lab.bootstrap("s1", &[]);
    for client in &clients {
        lab.run(client, &format!("join {}", server.address));
    }
    wait_for_member(&mut lab, "c1", "c2", "alive");
    lab.kill("c2");
    wait_for_member(&mut lab, "c1", "c2", "failed");
    assert_eq!(lab.run(&clients[0], "leave"), "Graceful leave complete");
    wait_for_member(&mut lab, "s1", "c1", "left");
}

#[test]
fn services_come_from_files_at_start_and_at_reload() {
    let mut lab = Lab::new();
    fs::create_dir(lab.path("config")).unwrap();
    fs::write(
        lab.path("config/shop.json"),
        json!({"service": {"name": "shop", "tags": ["v1"], "port": 81}}).to_string(),
    )
    .unwrap();
    let api = lab.bootstrap("s1", &[&format!("-config-dir={}", lab.path("config"))]);
    eventually("DNS answer", || dig(lab.agent("s1"), "v1.shop.service.consul") == api.address.to_string());

    let services = [("up", start_fixed_http_server("200 OK", "")), ("down", free_address())].map(|(id, address)| {
        let check = json!({"http": format!("http://{address}/"), "method": "Get", "interval": "1s", "timeout": "1s"});
        json!({"id": id, "name": "cart", "address": address.ip(), "port": address.port(), "checks": [check]})
    });
    fs::write(lab.path("config/cart.json"), json!({"services": services}).to_string()).unwrap();
    lab.run(&api, "reload");

    eventually("one healthy instance", || api.list("health/service/cart?passing").len() == 1);
    eventually("failed check", || api.call("GET health/state/critical").text().contains("connection refused"));
}

#[test]
fn keys_are_written_with_check_and_set() {
    let mut lab = Lab::new();
    let api = lab.bootstrap("s1", &[]);
    assert_eq!(lab.run(&api, "kv put db/pool 5"), "Success! Data written to: db/pool");
    let detailed = lab.agent("s1").run_cli(&["kv", "get", "-detailed", "db/pool"]).1;
    let index = detailed.lines().find_map(|line| line.strip_prefix("ModifyIndex")).unwrap().trim();
    lab.run(&api, &format!("kv put -cas --modify-index={index} db/pool 6"));
    assert!(
        lab.try_run(&api, &format!("kv put -cas --modify-index={index} db/pool 7")).unwrap_err().contains("CAS failed")
    );
    assert_eq!(lab.run(&api, "kv get db/pool"), "6");
    lab.run(&api, "kv delete db/pool");
    assert!(lab.try_run(&api, "kv get db/pool").unwrap_err().contains("No key exists"));
}
