//! Disaster recovery after all servers are lost. The backup is restored on new servers, and no other host is touched.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;

use real::agent::AGENT_TIMEOUT;
use real::guests::{sha256_of_file, write_file};
use real::pool::poll_until;
use serde_json::json;

use super::named_hosts::Lab;
use crate::authorization::api::{Api, default_deny_acl_flag, eventually, json_str_or_empty, root_token_flag};

const GOSSIP_KEY_FLAG: &str = "-encrypt=pUqJrVyVRj5jsiYEkM/tFQYfWyJIv4s3XkvDwy7Cu5s=";
const VERIFY_TLS_FLAG: &str = "-hcl=verify_incoming = true verify_outgoing = true";
const ENABLE_MESH_FLAG: &str = "-hcl=connect { enabled = true sidecars = true }";
const SERVERS: [&str; 3] = ["s1", "s2", "s3"];
const UPSTREAM_PORT: u16 = 9191;

#[test]
fn all_agents_reconnect_after_a_hub_is_rebuilt_from_its_backup() {
    let mut lab = Lab::new();
    let hub = start_hub(&mut lab);
    let root = &hub[0];
    let client = lab.start(
        "client",
        &[&new_invitation_flag(&lab, root, "invite"), &default_deny_acl_flag(""), &root_token_flag(), ENABLE_MESH_FLAG],
    );
    let invitation = format!("-retry-join-wan={}", lab.run(root, "invite -wan"));
    let site = lab.bootstrap("site", &["-datacenter=dc2", &invitation]);
    let peer = lab.bootstrap("peer", &[ENABLE_MESH_FLAG]);
    let token = lab.run(root, "peering generate-token -name=east");
    lab.run(&peer, &format!("peering establish -name=hub -peering-token={token}"));
    root.call_ok(
        r#"PUT config {"Kind": "exported-services", "Services": [{"Name": "db", "Consumers": [{"Peer": "east"}]}]}"#,
    );
    let app = root.create_token_with_policy("app", r#"key_prefix "" { policy = "write" }"#);
    let plugin = publish_plugin(&lab, root);
    root.call_ok(r#"POST connect/intentions {"SourceName": "web", "DestinationName": "db", "Action": "allow"}"#);
    register_services(&client);
    let roots = root.call("GET connect/ca/roots?pem").text();
    let all_connected = || {
        for agent in hub.iter().chain([&client, &site]) {
            let app = Api { address: agent.address, ..app.clone() };
            wait_for_reconnection("write to the hub", || app.call_for_status("PUT kv/k?dc=dc1 v") == 200);
        }
        wait_for_reconnection("write to the site", || client.call_for_status("PUT kv/k?dc=dc2 v") == 200);
        wait_for_reconnection("exported service", || {
            peer.call("GET health/service/db?peer=hub").text().contains("client")
        });
        wait_for_reconnection("mesh roots", || client.call("GET agent/connect/ca/roots?pem").text() == roots);
        wait_for_reconnection("mesh connection", || read_greeting_through_mesh(&client).is_some());
        assert_eq!(client.call(&format!("GET plugin/chunk/{plugin}?offset=0")).text(), "component");
    };
    all_connected();
    lab.run(&client, "snapshot save backup.snap");

    SERVERS.iter().for_each(|name| lab.destroy(name));
    start_hub(&mut lab);
    assert_ne!(root.call("GET connect/ca/roots?pem").text(), roots);
    lab.run(&hub[1], "snapshot restore backup.snap");

    all_connected();
    for (name, server) in SERVERS.iter().zip(&hub) {
        let id = server.call_ok("GET agent/self")["Config"]["NodeID"].take();
        wait_for_reconnection("new node ID", || {
            root.call(&format!("GET catalog/node/{name}")).text().contains(json_str_or_empty(&id))
        });
    }
    // Test a restart too. Some servers joined by invitation, and their disks still hold a certificate from the replaced
    // CA.
    SERVERS.iter().for_each(|name| lab.kill(name));
    SERVERS.iter().for_each(|name| {
        _ = lab.start(
            name,
            &[
                "-server",
                GOSSIP_KEY_FLAG,
                VERIFY_TLS_FLAG,
                ENABLE_MESH_FLAG,
                &default_deny_acl_flag(""),
                &root_token_flag(),
            ],
        )
    });
    all_connected();
}

#[test]
fn old_and_new_clients_renew_their_certificates_after_a_restore() {
    let mut lab = Lab::new();
    let flags = [VERIFY_TLS_FLAG, r#"-hcl=certificate_lifetime = "1m""#];
    let server = lab.bootstrap("server", &flags);
    let [old, _] = ["old", "revoked"].map(|name| lab.start(name, &[&new_invitation_flag(&lab, &server, "invite")]));
    lab.run(&server, "revoke revoked");
    lab.run(&server, "snapshot save backup.snap");
    lab.destroy("server");
    lab.bootstrap("server", &flags);
    let early = lab.start("early", &[&new_invitation_flag(&lab, &server, "invite")]);

    lab.run(&server, "snapshot restore backup.snap");

    let certificates = || ["old", "early"].map(|name| fs::read(lab.path(&format!("{name}/tls/agent.pem"))).unwrap());
    let before = certificates();
    wait_for_reconnection("renewals", || certificates().iter().all(|certificate| !before.contains(certificate)));
    let late = lab.start("late", &[&new_invitation_flag(&lab, &server, "invite")]);
    for client in [old, early, late] {
        wait_for_reconnection("write", || client.call_for_status("PUT kv/k v") == 200);
    }
    wait_for_reconnection("rejection", || {
        lab.agent("revoked").output_lines().iter().any(|line| line.contains("was revoked"))
    });
}

#[test]
fn an_auto_encrypt_client_reconnects_after_a_restore() {
    let mut lab = Lab::new();
    let offline = Api { address: real::address::unique_address(), secret: String::new() };
    lab.run(&offline, "tls ca create");
    lab.run(&offline, "tls cert create -server");
    let ca = format!("-hcl=verify_outgoing = true ca_file = {:?}", lab.path("consul-agent-ca.pem"));
    let own = lab.path("dc1-server-consul-0");
    let own = format!(r#"-hcl=cert_file = "{own}.pem" key_file = "{own}-key.pem" auto_encrypt {{ allow_tls = true }}"#);
    let server = lab.bootstrap("server", &[VERIFY_TLS_FLAG, &ca, &own]);
    let client =
        lab.start("client", &[&ca, "-hcl=auto_encrypt { tls = true }", &format!("-retry-join={}", server.address)]);
    eventually("first write", || client.call_for_status("PUT kv/k v") == 200);
    lab.run(&server, "snapshot save backup.snap");
    lab.destroy("server");
    lab.bootstrap("server", &[VERIFY_TLS_FLAG, &ca, &own]);

    lab.run(&server, "snapshot restore backup.snap");

    wait_for_reconnection("read", || client.call("GET kv/k?raw").text() == "v");
}

#[test]
fn the_bootstrap_token_survives_the_restore_of_a_backup_made_without_acls() {
    let mut lab = Lab::new();
    let anonymous = Api { secret: String::new(), ..lab.bootstrap("server", &[]) };
    anonymous.call_ok("PUT kv/k v");
    lab.run(&anonymous, "snapshot save backup.snap");
    lab.destroy("server");
    lab.start("server", &["-server", "-bootstrap", &default_deny_acl_flag("")]);
    let root = Api {
        secret: json_str_or_empty(&anonymous.call_ok("PUT acl/bootstrap")["SecretID"]).to_owned(),
        ..anonymous.clone()
    };

    lab.run(&root, "snapshot restore backup.snap");

    assert_eq!(root.call("GET kv/k?raw").text(), "v");
    assert_eq!(["GET kv/k", "PUT acl/bootstrap"].map(|line| anonymous.call_for_status(line)), [403, 403]);
}

/// Polls until `holds` returns true. The timeout allows for the backoff of an agent that has lost its servers.
fn wait_for_reconnection(what: &str, mut holds: impl FnMut() -> bool) {
    poll_until(3 * AGENT_TIMEOUT, what, || holds().then_some(()));
}

fn new_invitation_flag(lab: &Lab, inviter: &Api, command: &str) -> String {
    format!("-join={}", lab.run(inviter, command))
}

fn start_hub(lab: &mut Lab) -> Vec<Api> {
    let flags = [
        GOSSIP_KEY_FLAG,
        VERIFY_TLS_FLAG,
        ENABLE_MESH_FLAG,
        &default_deny_acl_flag(""),
        &root_token_flag(),
        r#"-hcl=autopilot { server_stabilization_time = "1s" }"#,
    ];
    let mut hub = vec![lab.bootstrap(SERVERS[0], &flags)];
    for name in &SERVERS[1..] {
        let invitation = new_invitation_flag(lab, &hub[0], "invite -server");
        hub.push(lab.start(name, &[&flags[..], &["-server", &invitation]].concat()));
    }
    let voters = || hub[0].call("GET operator/raft/configuration").text().matches(r#""Voter":true"#).count();
    wait_for_reconnection("three voters", || voters() == SERVERS.len());
    hub
}

/// Publishes a plugin and returns its digest. Servers store a plugin without running it.
fn publish_plugin(lab: &Lab, root: &Api) -> String {
    let digest = sha256_of_file(&write_file(lab.path("").as_ref(), "plugin.wasm", b"component"));
    root.call_ok(&format!("PUT plugin/chunk/{digest}?offset=0&size=9 component"));
    root.call_ok(&format!("PUT plugin/name/probe {}", json!({"Digest": digest})));
    digest
}

/// Registers the service `db`, which greets its callers, and the service `web` with an upstream for `db`.
fn register_services(client: &Api) {
    let db = real::servers::start_mock_server(|mut stream| _ = stream.write_all(b"db"));
    let address = client.address.to_string();
    let upstream = json!({"DestinationName": "db", "LocalBindAddress": address, "LocalBindPort": UPSTREAM_PORT});
    for (name, proxy) in
        [("db", json!({"LocalServiceAddress": db.ip().to_string()})), ("web", json!({"Upstreams": [upstream]}))]
    {
        let connect = json!({"SidecarService": {"Proxy": proxy, "Check": {"TTL": "1h", "Status": "passing"}}});
        let service = json!({"Name": name, "Address": address, "Port": db.port(), "Connect": connect});
        eventually("registration", || client.call_for_status(&format!("PUT agent/service/register {service}")) == 200);
    }
}

fn read_greeting_through_mesh(client: &Api) -> Option<()> {
    let mut stream = TcpStream::connect((client.address, UPSTREAM_PORT)).ok()?;
    stream.set_read_timeout(Some(AGENT_TIMEOUT)).ok()?;
    stream.read_exact(&mut [0; 2]).ok()
}
