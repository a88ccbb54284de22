//! A new machine joins with a one-line invitation. A server that requires certificates rejects uninvited agents.

use std::path::Path;
use std::process::Command;

use real::address::unique_address;
use real::agent::{AGENT_TIMEOUT, Agent, Binary, write_config_file};
use real::http::{get, request};
use real::pool::poll_until;
use serde_json::{Value, json};

use crate::authorization::api::{Api, ROOT_TOKEN, default_deny_acl_flag, dig, eventually, root_token_flag};
use crate::backup::named_hosts::Lab;

const GOSSIP_KEY: &str = "pUqJrVyVRj5jsiYEkM/tFQYfWyJIv4s3XkvDwy7Cu5s=";

/// Starts a server that requires every agent to present a certificate from the datacenter's built-in CA.
fn start_server(folder: &Path) -> Agent {
    let settings = format!(
        r#"encrypt = "{GOSSIP_KEY}"
        datacenter = "plant-7"
        verify_incoming = true
        verify_outgoing = true
        performance {{ raft_multiplier = 1 }}"#
    );
    let settings = format!("-config-file={}", write_config_file(folder, "server.hcl", &settings));
    let data_dir = format!("-data-dir={}", folder.join("server").display());
    let mut server = Agent::start(Binary::Lictor, &["-server", "-bootstrap", "-node=first", &settings, &data_dir]);
    server.wait_for_leadership();
    server
}

/// Starts an agent that is configured with only an invitation.
fn join(folder: &Path, name: &str, invitation: &str) -> Agent {
    start_invited_agent_with_settings(folder, name, invitation, "")
}

fn start_invited_agent_with_settings(folder: &Path, name: &str, invitation: &str, settings: &str) -> Agent {
    let settings = format!("-config-file={}", write_config_file(folder, &format!("{name}.hcl"), settings));
    let node = format!("-node={name}");
    let data_dir = format!("-data-dir={}", folder.join(name).display());
    Agent::start_at(unique_address(), Binary::Lictor, &[&node, &data_dir, &settings, &format!("-join={invitation}")])
}

#[test]
fn an_unconfigured_machine_joins_with_an_invitation() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let server = start_server(folder.path());
    let invitation = server.invite(&[]);

    let mut second = join(folder.path(), "second", &invitation);
    second.wait_for_line("agent running!");
    poll_until(AGENT_TIMEOUT, "answer of a server", || {
        let written = request(second.address, "PUT", "/v1/kv/a", b"1");
        (written.status == 200).then_some(())
    });
    assert_eq!(request(server.address, "GET", "/v1/kv/a?raw", b"").text(), "1");
    assert_eq!(get(second.address, "/v1/agent/self")["Config"]["Datacenter"], "plant-7");
    poll_until(AGENT_TIMEOUT, "node of the new member", || {
        let nodes = get(server.address, "/v1/catalog/nodes");
        nodes.as_array().is_some_and(|nodes| nodes.iter().any(|node| node["Node"] == "second")).then_some(())
    });

    // Restart with the same arguments, including the used invitation, as a service manager would.
    second.kill();
    let mut again = join(folder.path(), "second", &invitation);
    again.wait_for_line("agent running!");
    poll_until(AGENT_TIMEOUT, "answer of a server", || {
        (request(again.address, "GET", "/v1/kv/a?raw", b"").text() == "1").then_some(())
    });
    let (code, said) = join(folder.path(), "third", &invitation).wait();
    assert_eq!(code, 1);
    assert!(said.contains("the invitation was used by another agent"), "{said}");
}

#[test]
fn invited_servers_and_clients_start_with_all_tls_verification_enabled() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let server = start_server(folder.path());
    for (name, words) in [("client", &[][..]), ("second", &["-server"])] {
        let settings = format!(
            "server = {} verify_incoming = true verify_outgoing = true verify_server_hostname = true",
            !words.is_empty()
        );
        let mut agent = start_invited_agent_with_settings(folder.path(), name, &server.invite(words), &settings);
        agent.wait_for_line("agent running!");
        poll_until(AGENT_TIMEOUT, "successful write", || {
            (request(agent.address, "PUT", "/v1/kv/a", b"1").status == 200).then_some(())
        });
    }
}

#[test]
fn a_client_keeps_working_after_a_server_is_revoked_but_not_after_its_own_revocation() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let server = start_server(folder.path());
    let run = |words: &[&str]| {
        let (succeeded, output) = server.run_cli(words);
        assert!(succeeded, "{output}");
        output
    };
    let settings = "server = true verify_incoming = true verify_outgoing = true";
    let mut second = start_invited_agent_with_settings(folder.path(), "second", &server.invite(&["-server"]), settings);
    second.wait_for_line("agent running!");
    let mut client = join(folder.path(), "client", &server.invite(&[]));
    client.wait_for_line("agent running!");
    let can_write = || request(client.address, "PUT", "/v1/kv/a", b"1").status == 200;
    let wait_for_current_ca = |nodes: &[&str]| {
        poll_until(AGENT_TIMEOUT, "certificates from the current CA", || {
            (get(server.address, "/v1/operator/ca")["CAs"][0]["Nodes"] == json!(nodes)).then_some(())
        });
    };
    poll_until(AGENT_TIMEOUT, "successful write", || can_write().then_some(()));

    assert!(run(&["operator", "ca", "rotate"]).contains("The new CA is"));
    wait_for_current_ca(&["client", "first", "second"]);
    assert!(run(&["operator", "ca", "list"]).contains("trusted until"));

    assert!(run(&["revoke", "second"]).contains("Mesh CA"));
    wait_for_current_ca(&["client", "first"]);
    assert!(!run(&["operator", "raft", "list-peers"]).contains("second"));
    assert!(!run(&["operator", "ca", "list"]).contains("trusted"));
    second.kill();
    poll_until(AGENT_TIMEOUT, "successful write", || can_write().then_some(()));

    assert!(run(&["revoke", "client"]).contains("Revoked client"));
    assert!(!can_write());
    let (succeeded, output) = server.run_cli(&["revoke", "first"]);
    assert!(!succeeded && output.contains("no other server is a voter"), "{output}");
}

#[test]
fn invalid_invitations_are_rejected_with_the_reason() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let server = start_server(folder.path());
    let for_a_server = server.invite(&["-server", "-ttl=10m"]);
    let (code, said) = join(folder.path(), "other", &for_a_server).wait();
    assert_eq!(code, 1);
    assert!(said.contains("the invitation is for a server: start the agent with -server"), "{said}");
    let cut_off = format!("-join={}", &for_a_server[..for_a_server.len() - 9]);
    let refused = Command::new(Binary::Lictor.path()).args(["agent", "-data-dir=/nowhere", &cut_off]).output();
    let refused = String::from_utf8_lossy(&refused.expect("the binary can be started").stderr).into_owned();
    assert!(refused.contains("the invitation is truncated or corrupted: copy the whole line"), "{refused}");
    let (succeeded, said) = server.run_cli(&["invite", "-ttl=x"]);
    assert!(!succeeded && said.contains("TTL \"x\" must be a duration from 1s to 720h"), "{said}");
}

#[test]
fn auto_encrypt_issues_certificates_to_clients() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let path = folder.path().display();
    for words in [&["tls", "ca", "create"][..], &["tls", "cert", "create", "-server"]] {
        let made = Command::new(Binary::Lictor.path()).args(words).current_dir(folder.path()).output();
        assert!(made.expect("the binary can be started").status.success(), "{words:?}");
    }
    let servers = format!(
        r#"auto_encrypt {{ allow_tls = true }}
        verify_incoming = true
        verify_server_hostname = true
        ca_file = "{path}/consul-agent-ca.pem"
        cert_file = "{path}/dc1-server-consul-0.pem"
        key_file = "{path}/dc1-server-consul-0-key.pem""#
    );
    let clients = format!(
        r#"auto_encrypt {{ tls = true }}
        verify_server_hostname = true
        ca_file = "{path}/consul-agent-ca.pem""#
    );
    let servers = format!("-config-file={}", write_config_file(folder.path(), "servers.hcl", &servers));
    let clients = format!("-config-file={}", write_config_file(folder.path(), "clients.hcl", &clients));
    let mut server = Agent::start(Binary::Lictor, &["-dev", "-node=server", &servers]);
    server.wait_for_leadership();
    let data_dir = format!("-data-dir={}", folder.path().join("client").display());
    let join = format!("-retry-join={}", server.address);
    let mut client = Agent::start(Binary::Lictor, &["-node=client", &clients, &data_dir, &join]);
    client.wait_for_line("agent running!");
    poll_until(AGENT_TIMEOUT, "answer of a server", || {
        (request(client.address, "PUT", "/v1/kv/a", b"1").status == 200).then_some(())
    });
}

#[test]
fn a_client_needs_an_unused_invitation_to_move_to_a_new_cluster() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let wait_for_write = |client: &mut Agent, server: &Agent, key: &str| {
        client.wait_for_line("agent running!");
        let path = format!("/v1/kv/{key}");
        let address = client.address;
        poll_until(AGENT_TIMEOUT, "write", || (request(address, "PUT", &path, b"1").status == 200).then_some(()));
        assert_eq!(request(server.address, "GET", &path, b"").status, 200);
    };
    let old = start_server(folder.path());
    let used = old.invite(&[]);
    wait_for_write(&mut join(folder.path(), "client", &used), &old, "before");

    let other_key = r#"-hcl=encrypt = "q83vEjRWeJCrze8SNFZ4kKvN7xI0VniQq83vEjRWeJA=""#;
    let mut new = Agent::start(Binary::Lictor, &["-dev", "-node=first", "-datacenter=plant-7", other_key]);
    new.wait_for_leadership();
    let mut client = join(folder.path(), "client", &new.invite(&[]));
    client.wait_for_line("the servers have a new CA");
    wait_for_write(&mut client, &new, "moved");
    client.kill();

    let mut client = start_invited_agent_with_settings(
        folder.path(),
        "client",
        &used,
        &format!(r#"retry_join = ["{}"]"#, new.address),
    );
    wait_for_write(&mut client, &new, "stayed");
    let has_tried = |line: &String| line.contains("keeping the stored certificate");
    poll_until(AGENT_TIMEOUT, "rejection", || client.output_lines().iter().any(has_tried).then_some(()));
}

#[test]
fn a_revoked_node_does_not_get_the_next_gossip_key() {
    const NEXT_KEY: &str = "AQIDBAUGBwgJCgsMDQ4PEBESExQVFhcYGRobHB0eHyA=";
    let folder = tempfile::tempdir().expect("a temporary folder");
    let server = start_server(folder.path());
    let [client, stolen] = ["client", "stolen"].map(|name| {
        let mut agent = join(folder.path(), name, &server.invite(&[]));
        agent.wait_for_line("agent running!");
        agent
    });
    poll_until(AGENT_TIMEOUT, "three members", || get(client.address, "/v1/agent/members").get(2).map(drop));
    let run = |agent: &Agent, words: &[&str]| {
        let (succeeded, output) = agent.run_cli(words);
        assert!(succeeded, "{output}");
        output
    };
    assert!(run(&server, &["revoke", "stolen"]).contains("Replaced the gossip key"));
    let keyring_of = |name: &str| std::fs::read_to_string(folder.path().join(name).join("serf/local.keyring")).unwrap();
    let keys = get(client.address, "/v1/operator/keyring")[0]["Keys"].take();
    let [(replacement, count)] = Vec::from_iter(keys.as_object().unwrap())[..] else { panic!("{keys}") };
    assert!(replacement != GOSSIP_KEY && count == 2 && !keyring_of("stolen").contains(replacement), "{keys}");

    run(&client, &["keyring", "-install", NEXT_KEY]);
    assert!(!stolen.run_cli(&["keyring", "-list"]).1.contains(NEXT_KEY));
    run(&server, &["keyring", "-use", NEXT_KEY]);
    run(&server, &["keyring", "-remove", replacement]);
    let listed = run(&client, &["keyring", "-list"]);
    assert!(listed.contains(&format!("{NEXT_KEY} [2/2]")) && !listed.contains(replacement), "{listed}");
    assert!(!keyring_of("stolen").contains(NEXT_KEY));
}

#[test]
fn revoking_a_mistyped_name_fails_and_changes_nothing() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let server = start_server(folder.path());

    let (succeeded, output) = server.run_cli(&["revoke", "frist"]);

    assert!(!succeeded && output.contains("no agent named") && !output.contains("Revoked"), "{output}");
    assert_eq!(get(server.address, "/v1/operator/keyring")[0]["Keys"], json!({ GOSSIP_KEY: 1 }));
    server.run_cli_ok(&["revoke", "-force", "frist"]);
}

#[test]
fn a_server_that_has_lost_its_keyring_does_not_keep_the_key_of_a_revoked_node() {
    let mut lab = Lab::new();
    let key = format!("-encrypt={GOSSIP_KEY}");
    let flags = [VERIFY_FLAG, &key, "-hcl=disable_keyring_file = true"];
    let server = lab.bootstrap("server", &flags);
    lab.run(&server, "revoke -force stolen");

    lab.bootstrap("server", &flags);

    eventually("a new key", || !lab.run(&server, "keyring -list").contains(GOSSIP_KEY));
}

#[test]
fn revoking_fails_while_any_server_accepts_agents_without_a_certificate() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let server = start_server(folder.path());
    let second =
        start_invited_agent_with_settings(folder.path(), "second", &server.invite(&["-server"]), "server = true");
    let _client = join(folder.path(), "client", &server.invite(&[]));
    eventually("three nodes", || get(server.address, "/v1/catalog/nodes").get(2).is_some());
    eventually("a leader", || request(second.address, "GET", "/v1/catalog/nodes", b"").status == 200);

    for agent in [&server, &second] {
        let (succeeded, output) = agent.run_cli(&["revoke", "client"]);
        assert!(!succeeded && output.contains("verify_incoming = true on second"), "{output}");
    }
}

const VERIFY_FLAG: &str = "-hcl=verify_incoming = true verify_outgoing = true";
const DNS_TOKEN_PATH: &str = "acl/token/646e7300-0000-0000-0000-000000000001";

fn dns_token(api: &Api) -> Value {
    serde_json::from_slice(&api.call(&format!("GET {DNS_TOKEN_PATH}")).body).unwrap_or_default()
}

fn start_server_with_dns_token(lab: &mut Lab) -> Api {
    let acl = default_deny_acl_flag("enable_dns_token = true");
    let server = lab.bootstrap("server", &[VERIFY_FLAG, &acl, &root_token_flag()]);
    eventually("the DNS token", || dns_token(&server).is_object());
    server
}

fn add_client_with_acls(lab: &mut Lab, server: &Api, name: &'static str) {
    let join = format!("-join={}", lab.run(server, "invite"));
    lab.start(name, &[&join, &default_deny_acl_flag("")]);
    eventually("the client", || server.call(&format!("GET health/node/{name}")).text().contains("serfHealth"));
}

#[test]
fn a_revocation_replaces_the_secret_of_the_dns_token_and_a_restore_does_not_bring_it_back() {
    let mut lab = Lab::new();
    let server = start_server_with_dns_token(&mut lab);
    for name in ["client", "stolen"] {
        add_client_with_acls(&mut lab, &server, name);
    }
    server.create_token_with_policy("nodes", r#"node_prefix "" { policy = "read" }"#);
    let limited = server.call_ok(&format!(r#"PUT {DNS_TOKEN_PATH} {{"Policies": [{{"Name": "nodes"}}]}}"#));
    let stolen = Api { secret: limited["SecretID"].as_str().unwrap().to_owned(), ..server };
    lab.run(&server, "snapshot save backup.snap");

    lab.run(&server, "revoke stolen");

    assert_eq!(stolen.call_for_status("GET acl/token/self"), 403);
    assert_eq!(dns_token(&server)["Policies"], limited["Policies"]);
    eventually("DNS", || dig(lab.agent("client"), "server.node.consul") == server.address.to_string());
    lab.run(&server, "snapshot restore backup.snap");
    assert_eq!(stolen.call_for_status("GET acl/token/self"), 403);
}

#[test]
fn a_revocation_in_a_secondary_datacenter_replaces_the_dns_token_at_the_primary() {
    let mut lab = Lab::new();
    let primary = start_server_with_dns_token(&mut lab);
    let join = format!("-retry-join-wan={}", lab.run(&primary, "invite -wan"));
    let acl =
        default_deny_acl_flag(&format!("enable_token_replication = true tokens {{ replication = {ROOT_TOKEN:?} }}"));
    let role = r#"-hcl=datacenter = "dc2" primary_datacenter = "dc1" server = true bootstrap = true"#;
    let secondary = lab.start("secondary", &[VERIFY_FLAG, role, &acl, &join]);
    eventually("the replica", || dns_token(&secondary).is_object() && secondary.call_for_status("PUT kv/a 1") == 200);
    add_client_with_acls(&mut lab, &secondary, "stolen");
    let stolen = dns_token(&primary)["SecretID"].as_str().unwrap().to_owned();

    lab.run(&secondary, "revoke stolen");

    let status_at = |api: &Api| Api { secret: stolen.clone(), ..*api }.call_for_status("GET acl/token/self");
    assert_eq!(status_at(&primary), 403);
    eventually("replication", || status_at(&secondary) == 403);
}
