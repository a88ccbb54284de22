//! Replaces the real Consul as `docs/guide/migrate.md` describes.

mod federation;
mod repetition;
mod round_trip;

use real::agent::{Agent, Binary};
use serde_json::json;

use crate::authorization::api::{Api, eventually, json_str_or_empty};
use crate::backup::named_hosts::Lab;

const SINGLE_SERVER: [&str; 3] = ["-server", "-bootstrap", "-hcl=performance { raft_multiplier = 1 }"];

fn start_single_consul(lab: &mut Lab) -> Api {
    let api = lab.start_binary(Binary::Consul, "s1", &SINGLE_SERVER);
    eventually("registered server", || api.call("GET health/node/s1").text().contains("serfHealth"));
    api
}

/// Creates a certificate, and returns the flag for mutual TLS with it.
fn tls_flag(lab: &Lab, datacenter: &str, role: &str) -> String {
    let ca = lab.path("consul-agent-ca.pem");
    let name = lab.path(&format!("{datacenter}-{role}-consul-0"));
    let unused = Api { address: std::net::Ipv4Addr::LOCALHOST, secret: String::new() };
    if !std::path::Path::new(&ca).exists() {
        lab.run(&unused, "tls ca create");
    }
    lab.run(&unused, &format!("tls cert create -{role} -dc={datacenter}"));
    format!(
        r#"-hcl=ca_file = "{ca}" cert_file = "{name}.pem" key_file = "{name}-key.pem" datacenter = "{datacenter}"
        verify_incoming_rpc = true verify_outgoing = true verify_server_hostname = true primary_datacenter = "dc1""#
    )
}

fn create_lock(api: &Api, key: &str, settings: &str) -> String {
    let id = json_str_or_empty(&api.call_ok(&format!("PUT session/create {settings}"))["ID"]).to_owned();
    assert_eq!(api.call_ok(&format!("PUT kv/{key}?acquire={id} holder")), true);
    id
}

#[test]
fn a_lock_stays_with_its_holder_and_ends_with_its_session() {
    let mut lab = Lab::new();
    let api = start_single_consul(&mut lab);
    let kept = create_lock(&api, "kept", r#"{"TTL": "1h", "LockDelay": "0s"}"#);
    create_lock(&api, "leader", r#"{"TTL": "10s", "Behavior": "delete", "Checks": []}"#);
    lab.run(&api, "snapshot save consul.snap");
    lab.stop("s1");
    lab.start("s1", &SINGLE_SERVER);

    lab.run(&api, "import-consul consul.snap");

    assert_eq!(api.call_ok(&format!("PUT session/renew/{kept}"))[0]["LockDelay"], 0);
    assert_eq!(api.call_ok("GET kv/kept")[0]["Session"], kept);
    assert!(api.call_ok("GET kv/leader")[0]["Session"].is_string());
    api.call_ok(&format!("PUT session/destroy/{kept}"));
    let next = create_lock(&api, "kept", "{}");
    lab.run(&api, "import-consul consul.snap");
    assert_eq!(api.call_ok("GET kv/kept")[0]["Session"], next);
    eventually("deleted key", || api.call_for_status("GET kv/leader") == 404);
}

#[test]
fn a_partial_import_is_not_served_until_the_operator_accepts_it() {
    let mut lab = Lab::new();
    let api = start_single_consul(&mut lab);
    api.call_ok(&format!("PUT kv/large {}", "x".repeat(5_000)));
    api.call_ok("PUT kv/small v");
    lab.run(&api, "operator autopilot set-config -min-quorum=3");
    lab.run(&api, "snapshot save consul.snap");
    let too_early = Agent::start_at(api.address, Binary::Lictor, &["-server", "-data-dir", &lab.path("s1")]);
    assert!(too_early.wait().1.contains("stop Consul first"));
    lab.stop("s1");
    let flags = [&SINGLE_SERVER[..], &["-hcl=limits { kv_max_value_size = 1000 }"]].concat();
    lab.start("s1", &flags);

    assert!(lab.try_run(&api, "import-consul consul.snap").unwrap_err().contains("-finish"));

    lab.start("s1", &flags);
    assert_eq!(api.call_for_status("GET kv/?keys"), 503);
    lab.run(&api, "import-consul -finish");
    lab.start("s1", &flags);
    assert_eq!(api.call_ok("GET kv/?keys&stale"), json!(["small"]));
    assert_eq!(api.call_ok("GET operator/autopilot/configuration")["MinQuorum"], 3);
    lab.stop("s1");
    lab.run(&api, "operator raft verify -data-dir=s1");
}

#[test]
fn a_former_consul_server_does_not_interrupt_a_cluster_that_is_in_use() {
    let mut lab = Lab::new();
    let late = start_single_consul(&mut lab);
    lab.stop("s1");
    let first = lab.bootstrap("s2", &[]);
    first.call_ok("PUT kv/k v");

    lab.start("s1", &["-server", &format!("-retry-join={}", first.address)]);

    eventually("answer", || {
        first.call_ok("GET kv/k");
        late.call_for_status("GET kv/k") == 200
    });
}

#[test]
fn neither_a_foreign_snapshot_nor_a_second_import_adds_wrong_services() {
    let mut lab = Lab::new();
    let mut other = Lab::new();
    lab.run(&start_single_consul(&mut other), "snapshot save other.snap");
    let api = start_single_consul(&mut lab);
    lab.run(&api, "services register -name=web");
    eventually("synced service", || api.list("catalog/service/web").len() == 1);
    lab.run(&api, "snapshot save consul.snap");
    lab.stop("s1");
    lab.start("s1", &SINGLE_SERVER);

    assert!(lab.try_run(&api, "import-consul other.snap").unwrap_err().contains("another cluster"));
    lab.run(&api, "import-consul consul.snap");
    lab.run(&api, "services deregister -id=web");
    eventually("removed service", || api.list("catalog/service/web").is_empty());
    lab.run(&api, "import-consul consul.snap");

    assert!(api.list("catalog/service/web").is_empty());
}

#[test]
fn a_restored_backup_ends_the_wait_for_an_import() {
    let mut lab = Lab::new();
    let api = start_single_consul(&mut lab);
    let other = lab.bootstrap("s2", &[]);
    other.call_ok("PUT kv/k v");
    lab.run(&other, "snapshot save backup.snap");
    lab.stop("s1");
    lab.start("s1", &SINGLE_SERVER);
    assert_eq!(api.call_for_status("GET kv/k"), 503);

    eventually("restore", || lab.try_run(&api, "snapshot restore backup.snap").is_ok());

    assert_eq!(api.call_for_status("GET kv/k"), 200);
}

#[test]
fn a_migrated_client_waits_for_the_import_while_a_server_on_a_new_machine_answers() {
    let mut lab = Lab::new();
    let old = start_single_consul(&mut lab);
    let client = lab.start_binary(Binary::Consul, "c1", &[&format!("-retry-join={}", old.address)]);
    eventually("joined client", || old.list("health/state/passing").len() == 2);
    client.call_ok("PUT kv/k v");
    lab.run(&client, "services register -name=web");
    lab.run(&old, "snapshot save consul.snap");
    ["c1", "s1"].into_iter().for_each(|name| lab.stop(name));
    let new = lab.bootstrap("s2", &[]);
    lab.run(&new, "services register -name=exporter");
    eventually("synced service", || new.list("catalog/service/exporter").len() == 1);

    lab.start("c1", &[&format!("-retry-join={}", new.address)]);

    eventually("answer", || client.call_for_status("GET kv/k?stale") != 500);
    assert_eq!([&client, &new].map(|api| api.call_for_status("GET kv/k?stale")), [503, 404]);
    assert_eq!(new.list("health/service/exporter").len(), 1);
    lab.agent("c1").wait_for_line("import-consul -finish");
    lab.run(&client, "import-consul consul.snap");
    assert_eq!(client.call("GET kv/k?raw").text(), "v");
    lab.run(&client, "force-leave s1");
    assert_eq!(new.list("catalog/nodes").len(), 2);
}

#[test]
fn new_servers_wait_for_an_announced_import_unless_they_are_in_use() {
    let mut lab = Lab::new();
    let new = lab.bootstrap("s1", &[]);

    lab.run(&new, "import-consul -expect");

    assert_eq!(new.call_for_status("GET kv/k"), 503);
    lab.run(&new, "import-consul -expect");
    lab.run(&new, "import-consul -finish");
    assert!(lab.try_run(&new, "import-consul -expect").unwrap_err().contains("in use"));
    assert_eq!(new.call_for_status("GET kv/k"), 404);
}
