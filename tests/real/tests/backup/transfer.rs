//! A restore is all-or-nothing. It works through any agent, for archives of any size, and for archives from older
//! versions.

use std::fs;

use real::http::{Connection, request};
use serde_json::Value;

use super::named_hosts::Lab;
use crate::authorization::api::{Api, ROOT_TOKEN, default_deny_acl_flag, eventually, root_token_flag};

const VALUE_BYTES: usize = 500_000;

#[test]
fn a_client_agent_can_save_and_restore_a_large_snapshot_of_another_datacenter() {
    let mut lab = Lab::new();
    let hub = lab.bootstrap("hub", &[]);
    let site =
        lab.bootstrap("site", &["-datacenter=dc2", &format!("-retry-join-wan={}", lab.run(&hub, "invite -wan"))]);
    let client = lab.start("client", &[&format!("-retry-join={}", hub.address)]);
    eventually("federation", || client.call_for_status("PUT kv/k?dc=dc2 v") == 200);
    write_large_keys(&site, 140);

    save_delete_and_restore(&lab, &client, "-datacenter=dc2");

    assert!(fs::metadata(lab.path("backup.snap")).unwrap().len() > 64 << 20);
    assert_large_keys_exist(&site, 140);
    assert_eq!(hub.call_for_status("GET kv/big/0"), 404);
}

#[test]
fn the_backup_of_another_datacenter_needs_force_to_overwrite_data() {
    let mut lab = Lab::new();
    let staging = lab.bootstrap("staging", &["-datacenter=staging"]);
    let production = lab.bootstrap("production", &[]);
    lab.run(&staging, "snapshot save small.snap");
    write_large_keys(&staging, 4);
    lab.run(&staging, "snapshot save large.snap");
    // An empty datacenter has nothing to lose.
    lab.run(&production, "snapshot restore small.snap");
    production.call_ok("PUT kv/own 1");

    for file in ["small.snap", "large.snap"] {
        let error = lab.try_run(&production, &format!("snapshot restore {file}")).unwrap_err();
        assert!(error.contains("from datacenter staging") && error.contains("-force"), "{error}");
    }

    production.call_ok("GET kv/own");
    lab.run(&production, "snapshot restore -force large.snap");
    assert_large_keys_exist(&production, 4);
}

#[test]
fn snapshots_can_be_saved_and_restored_through_any_kind_of_agent() {
    let mut lab = Lab::new();
    let acl = default_deny_acl_flag("");
    let token = root_token_flag();
    let leader = lab.bootstrap("leader", &[&acl, &token]);
    let join = format!("-retry-join={}", leader.address);
    let follower = lab.start("follower", &["-server", &join, &acl, &token]);
    let client = lab.start("client", &[&join, &acl, &token]);
    write_large_keys(&leader, 8);
    for agent in [&leader, &follower, &client] {
        eventually("joined agent", || agent.call_for_status("GET kv/big/7") == 200);
        save_delete_and_restore(&lab, agent, "-datacenter=dc1");
        assert_large_keys_exist(&follower, 8);
        let saved = agent.call("GET snapshot");
        assert_eq!(saved.header("content-length"), Some(&*saved.body.len().to_string()));

        let anonymous = Api { secret: String::new(), ..agent.clone() };
        assert_eq!(begin_upload(&anonymous, 1 << 30).read_response().unwrap().status, 403, "rejected without a body");
        assert_eq!(anonymous.call_for_status("PUT snapshot/part?id=1&size=1&records=1&offset=0 x"), 403);
        let error = lab.try_run(&anonymous, "snapshot restore backup.snap").unwrap_err();
        assert!(error.contains("lacks permission 'acl:write'"), "{error}");
    }
}

#[test]
fn an_interrupted_or_damaged_restore_changes_nothing() {
    let mut lab = Lab::new();
    let server = lab.bootstrap("server", &[]);
    write_large_keys(&server, 60);
    let archive = server.call("GET snapshot").body;
    server.call_ok("DELETE kv/big?recurse");
    server.call_ok("PUT kv/newer v");
    let is_unchanged = || server.list("kv/?keys") == ["newer"];

    begin_upload(&server, archive.len()).send(&archive[..archive.len() - 1]).unwrap();
    let mut damaged = archive.clone();
    damaged[archive.len() / 2] ^= 1;
    for bad in [&damaged, &archive[..archive.len() - 1]] {
        assert_eq!(request(server.address, "PUT", "/v1/snapshot", bad).status, 500);
        assert!(is_unchanged());
    }

    let applied = || server.call_ok("GET agent/self")["Stats"]["raft"]["applied_index"].take();
    let before = applied();
    let mut upload = begin_upload(&server, archive.len());
    upload.send(&archive).unwrap();
    eventually("start of the restore", || applied() != before);
    lab.bootstrap("server", &[]);
    // On a fast machine the restore may finish before the kill.
    if !is_unchanged() {
        assert_large_keys_exist(&server, 60);
    }
    assert_eq!(request(server.address, "PUT", "/v1/snapshot", &archive).status, 200);
    assert_large_keys_exist(&server, 60);
}

#[test]
fn a_snapshot_response_has_a_content_length_even_if_no_temp_file_can_be_created() {
    let mut lab = Lab::new();
    let server = lab.bootstrap("server", &[]);
    write_large_keys(&server, 4);
    // Rename the data directory, so that the server cannot create a temporary file for the snapshot. Files that are
    // already open keep working.
    fs::rename(lab.path("server"), lab.path("moved")).unwrap();
    let saved = server.call("GET snapshot");
    fs::rename(lab.path("moved"), lab.path("server")).unwrap();

    assert_eq!(saved.header("content-length"), Some(saved.body.len().to_string().as_str()));
    assert_eq!(request(server.address, "PUT", "/v1/snapshot", &saved.body).status, 200);
}

#[test]
fn the_block_endpoints_setting_rejects_a_large_snapshot_upload() {
    let mut lab = Lab::new();
    let server = lab.bootstrap("server", &[r#"-hcl=http_config { block_endpoints = ["/v1/snapshot"] }"#]);
    assert_eq!(begin_upload(&server, 1 << 30).read_response().unwrap().status, 403);
}

#[test]
fn an_archive_from_version_0_6_is_fully_restored_on_a_new_server() {
    let mut lab = Lab::new();
    let root = lab.bootstrap("server", &[&default_deny_acl_flag(""), &root_token_flag()]);
    let archive = include_bytes!("../../../cases/data/backup-0.6.snap");

    let restored = request(root.address, "PUT", &format!("/v1/snapshot?token={ROOT_TOKEN}"), archive);

    assert_eq!(restored.status, 200, "{}", restored.text());
    let mut expected: Value = serde_json::from_str(include_str!("../../../cases/data/backup-0.6.json")).unwrap();
    // Unlike Consul, lictor 0.6 copied a session's `NodeChecks` into the deprecated field `Checks`.
    let session = expected["session/list"][0].as_object_mut().unwrap();
    assert_eq!(session.remove("Checks").as_ref(), session.get("NodeChecks"));
    for (path, expected) in expected.as_object().unwrap() {
        assert!(
            json_contains(&root.call_ok(&format!("GET {path}")), expected),
            "{path}: {}",
            root.call_ok(&format!("GET {path}"))
        );
    }
}

/// Returns whether `found` equals `expected`, ignoring extra fields, which later versions may add.
fn json_contains(found: &Value, expected: &Value) -> bool {
    match (found, expected) {
        (_, Value::Object(fields)) => fields.iter().all(|(name, value)| json_contains(&found[name], value)),
        (Value::Array(found), Value::Array(items)) => {
            found.len() == items.len() && found.iter().zip(items).all(|(found, item)| json_contains(found, item))
        }
        _ => found == expected,
    }
}

fn save_delete_and_restore(lab: &Lab, agent: &Api, datacenter: &str) {
    lab.run(agent, &format!("snapshot save {datacenter} backup.snap"));
    lab.run(agent, &format!("kv delete {datacenter} -recurse big"));
    lab.run(agent, &format!("snapshot restore {datacenter} backup.snap"));
}

fn begin_upload(api: &Api, length: usize) -> Connection {
    let mut connection = Connection::open(api.address).expect("the agent listens");
    let head = format!("PUT /v1/snapshot?token={} HTTP/1.1\r\nHost: x\r\nContent-Length: {length}\r\n\r\n", api.secret);
    connection.send(head.as_bytes()).expect("the agent reads");
    connection
}

/// Generates an incompressible value: the repeated pattern is longer than gzip's window.
fn incompressible_value(seed: u64) -> Vec<u8> {
    let states =
        std::iter::successors(Some(seed), |state| Some(state.wrapping_mul(0x5851_f42d_4c95_7f2d).wrapping_add(1)));
    states.take(VALUE_BYTES / 10).map(|state| state.to_be_bytes()[0]).collect::<Vec<u8>>().repeat(10)
}

fn write_large_keys(api: &Api, keys: u64) {
    for key in 0..keys {
        assert_eq!(
            request(api.address, "PUT", &format!("/v1/kv/big/{key}?token={ROOT_TOKEN}"), &incompressible_value(key))
                .status,
            200
        );
    }
}

fn assert_large_keys_exist(api: &Api, keys: u64) {
    (0..keys).for_each(|key| {
        assert!(api.call(&format!("GET kv/big/{key}?raw")).body == incompressible_value(key), "key {key}")
    });
}
