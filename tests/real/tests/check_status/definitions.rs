//! No definition is dropped in silence, and none waits for long.

use real::agent::{Binary, write_config_file};
use real::servers::{free_address, start_fixed_http_server};
use serde_json::json;

use super::*;

const ROOT_TOKEN: &str = "5f0c6a0e-7d0b-4a55-9d53-1f6f3f6f2b10";

#[test]
fn every_check_runs_although_ids_collide_or_it_has_two_targets() {
    let up = start_fixed_http_server("200 OK", "");
    let down = free_address();
    let directory = tempfile::tempdir().unwrap();
    for (file, target) in [("a.hcl", down), ("b.hcl", up)] {
        let check = format!(r#"check {{ tcp = "{target}" interval = "1h" }}"#);
        let service = format!(r#"service {{ name = "web" address = "10.0.0.1" port = {} {check} }}"#, target.port());
        write_config_file(directory.path(), file, &service);
    }
    let services = format!(
        r#"service {{ name = "db" check {{ http = "http://{up}/" tcp = "{down}" interval = "1h" }} }}
           service {{ name = "cache" check {{ http = "http://{up}/" args = ["false"] interval = "1h" }} }}
           service {{ name = "far" check {{ alias_node = "missing" }} }}"#
    );
    write_config_file(directory.path(), "c.hcl", &services);

    let mut agent = Agent::start(Binary::Lictor, &["-dev", &format!("-config-dir={}", directory.path().display())]);
    agent.wait_for_leadership();

    wait_for_check(&agent, "service:web", "passing", "Success");
    wait_for_check(&agent, "service:web-2", "critical", "refused");
    wait_for_check(&agent, "service:db", "passing", "200 OK");
    wait_for_check(&agent, "service:db:also-tcp", "critical", "refused");
    wait_for_check(&agent, "service:cache:also-script", "warning", "cannot run");
    wait_for_check(&agent, "service:far", "critical", "Node missing could not be found");
    for healthy in ["web", "cache"] {
        poll_until(AGENT_TIMEOUT, healthy, || (look_up(agent.address, healthy).1.len() == 1).then_some(()));
    }
}

#[test]
fn an_hourly_check_from_the_api_follows_its_definition_within_seconds() {
    let url = format!("http://{}/", start_fixed_http_server("200 OK", ""));
    let down = free_address().to_string();
    let mut agent = Agent::start(Binary::Lictor, &["-dev"]);
    agent.wait_for_leadership();
    let ids = || Vec::from_iter(get(agent.address, "/v1/agent/checks").as_object().unwrap().keys().cloned());

    register(&agent, "check", json!({"Name": "up", "HTTP": format!("http://{down}/"), "TCP": down, "Interval": "1h"}));
    wait_for_check(&agent, "up", "critical", "refused");
    wait_for_check(&agent, "up:also-tcp", "critical", "refused");
    register(&agent, "check", json!({"Name": "up", "HTTP": url, "Interval": "1h"}));
    wait_for_check(&agent, "up", "passing", "200 OK");
    assert_eq!(ids(), ["up"]);

    register(&agent, "check", json!({"Name": "up", "HTTP": url, "TCP": down, "Interval": "1h"}));
    request(agent.address, "PUT", "/v1/agent/check/deregister/up", b"");
    assert_eq!(ids(), [""; 0]);
}

#[test]
fn a_reload_names_a_service_that_acls_keep_out_of_the_catalog_and_dns_refuses_without_a_token() {
    let directory = tempfile::tempdir().unwrap();
    let acl = format!(
        r#"acl {{ enabled = true default_policy = "deny" tokens {{ initial_management = "{ROOT_TOKEN}" agent = "{ROOT_TOKEN}" }} }}"#
    );
    let acl = format!("-config-file={}", write_config_file(directory.path(), "acl.hcl", &acl));
    let service = format!("-config-file={}", write_config_file(directory.path(), "web.hcl", ""));
    let address = real::address::unique_address();
    let server = Agent::start_member(directory.path(), "server", address, &[], &["-server", "-bootstrap", &acl]);
    let mut client =
        Agent::start_member(directory.path(), "client", real::address::unique_address(), &[address], &[&acl, &service]);
    client.wait_for_line("Synced node info");

    write_config_file(directory.path(), "web.hcl", r#"service { name = "web" port = 80 }"#);
    // A reload does not wait for slow servers.
    let printed = poll_until(AGENT_TIMEOUT, "a failed reload", || {
        let (is_success, printed) = client.run_cli(&["reload", "-token", ROOT_TOKEN]);
        (!is_success).then_some(printed)
    });
    assert!(printed.contains(r#"out of the catalog: "web""#), "{printed}");

    write_config_file(directory.path(), "web.hcl", &format!(r#"service {{ name = "web" token = "{ROOT_TOKEN}" }}"#));
    client.run_cli_ok(&["reload", "-token", ROOT_TOKEN]);
    // The client answers a repeated query from its view.
    for agent in [&server, &client, &client, &client] {
        assert_eq!(look_up(agent.address, "web").0, ResponseCode::Refused);
        assert_eq!(look_up(agent.address, "missing").0, ResponseCode::Refused);
    }
}

#[test]
fn a_certificate_ends_with_its_ca() {
    let directory = tempfile::tempdir().unwrap();
    let run = |words: &[&str]| real::plugins::lictor_command(words).current_dir(directory.path()).output().unwrap();
    assert!(run(&["tls", "ca", "create", "-days=10"]).status.success());

    let created = run(&["tls", "cert", "create", "-server"]);

    assert!(created.status.success() && String::from_utf8_lossy(&created.stderr).contains("valid for only 9 days"));
    let end =
        |file: &str| agent_tls::validity_of(&std::fs::read_to_string(directory.path().join(file)).unwrap()).unwrap().1;
    assert_eq!(end("dc1-server-consul-0.pem"), end("consul-agent-ca.pem"));
}
