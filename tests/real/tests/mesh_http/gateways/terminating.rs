//! `terminating-gateway` entries.

use std::io::{BufRead, BufReader, Write};
use std::net::SocketAddr;
use std::sync::Arc;

use real::servers::start_mock_server;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::WebPkiClientVerifier;
use rustls::{RootCertStore, ServerConfig, ServerConnection, StreamOwned};

use super::*;

fn terminating_gateway_entry(services: Value) -> Value {
    json!({"Kind": "terminating-gateway", "Name": "gw", "Services": services})
}

/// Registers a service without a sidecar, on a node without an agent.
fn register_external_service(mesh: &Mesh, name: &str, address: SocketAddr) {
    let service = json!({"Service": name, "Port": address.port()});
    mesh.send_api_write(
        "PUT",
        "/v1/catalog/register",
        &json!({"Node": name, "Address": address.ip().to_string(), "Service": service}),
    );
}

#[test]
fn each_service_behind_a_terminating_gateway_is_subject_to_its_own_intentions() {
    let mesh = Mesh::with_gateways("");
    let (client, _data) = mesh.start_client_agent();
    let address = mesh.agent.address;
    let backends = ["billing", "mail", "billing-2"].map(|name| Backend::start(address, name));
    register_external_service(&mesh, "billing", (address, backends[0].port).into());
    let _inside = mesh.add_instance("api", "api");
    mesh.write_config_entry(&json!({"Kind": "service-defaults", "Name": "mail", "Protocol": "tcp"}));
    client.register_gateway("terminating-gateway", TLS_GATEWAY_PORT);
    mesh.register_caller(&[
        mesh.upstream_definition("billing", HTTP_GATEWAY_PORT),
        mesh.upstream_definition("mail", TCP_GATEWAY_PORT),
    ]);
    let until_listed =
        |name: &str, expected: &str| poll_until(AGENT_TIMEOUT, name, || (client.dig(name) == expected).then_some(()));
    until_listed("billing.connect.consul", "");

    mesh.write_config_entry(&terminating_gateway_entry(json!([{"Name": "billing"}, {"Name": "*"}])));
    register_external_service(&mesh, "mail", (address, backends[1].port).into());
    assert_eq!(responding_instance_id(&mesh.wait_for_status(HTTP_GATEWAY_PORT, "any", "/", 200)), "billing");
    assert_eq!(responding_instance_id(&mesh.wait_for_status(TCP_GATEWAY_PORT, "any", "/", 200)), "mail");
    // Poll, because the list may briefly include `api`. The wildcard `*` matches services without a sidecar, and the
    // sidecar of `api` may not be in the catalog yet.
    poll_until(AGENT_TIMEOUT, "the linked services", || {
        (mesh.gateway_services() == ["billing:0", "mail:0"]).then_some(())
    });
    assert_eq!(get(address, "/v1/health/connect/mail")[0]["Service"]["Service"], "gw");
    until_listed("billing.connect.consul", &client.agent.address.to_string());

    register_external_service(&mesh, "billing", (address, backends[2].port).into());
    poll_until(AGENT_TIMEOUT, "the new instance", || {
        mesh.get_with_host_header(HTTP_GATEWAY_PORT, "any", "/")
            .ok()
            .filter(|one| responding_instance_id(one) == "billing-2")
    });
    mesh.write_config_entry(
        &json!({"Kind": "service-intentions", "Name": "billing", "Sources": {"Name": "web", "Action": "deny"}}),
    );
    mesh.wait_for_status(HTTP_GATEWAY_PORT, "any", "/", 403);
    assert_eq!(responding_instance_id(&mesh.wait_for_status(TCP_GATEWAY_PORT, "any", "/", 200)), "mail");

    mesh.write_config_entry(&terminating_gateway_entry(json!([{"Name": "mail"}])));
    until_listed("billing.connect.consul", "");
    assert_eq!(get(address, "/v1/health/connect/billing"), json!([]));
}

/// Starts an HTTPS service that accepts only the client certificate `client`.
fn start_mutual_tls_service([chain, key]: &[String; 2], client: &str) -> SocketAddr {
    let certificate = |pem: &str| CertificateDer::from_pem_slice(pem.as_bytes()).expect("a certificate");
    let mut roots = RootCertStore::empty();
    roots.add(certificate(client)).expect("a trust anchor");
    let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), agent_tls::ring_provider().into())
        .build()
        .expect("a verifier");
    let key = PrivateKeyDer::from_pem_slice(key.as_bytes()).expect("a key");
    let config = ServerConfig::builder_with_provider(agent_tls::ring_provider().into())
        .with_safe_default_protocol_versions()
        .expect("ring supports them")
        .with_client_cert_verifier(verifier)
        .with_single_cert(vec![certificate(chain)], key);
    let config = Arc::new(config.expect("the key belongs to the certificate"));
    start_mock_server(move |stream| {
        let connection = ServerConnection::new(Arc::clone(&config)).expect("a valid configuration");
        let mut stream = StreamOwned::new(connection, stream);
        if BufReader::new(&mut stream).lines().map_while(Result::ok).any(|line| line.is_empty()) {
            let _ = stream.write_all(b"HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 0\r\n\r\n");
        }
    })
}

#[test]
fn a_terminating_gateway_uses_mutual_tls_and_verifies_the_service_certificate() {
    let directory = tempfile::tempdir().unwrap();
    let mut mesh = Mesh::with_gateways(&format!("connect {{ gateway_key_dir = {:?} }}", directory.path()));
    let [server, client] = ["bank.test", "gw.test"].map(|host| write_self_signed_certificate(directory.path(), host));
    register_external_service(&mesh, "bank", start_mutual_tls_service(&server, &client[0]));
    mesh.register_gateway("terminating-gateway", TLS_GATEWAY_PORT);
    mesh.register_caller(&[mesh.upstream_definition("bank", HTTP_GATEWAY_PORT)]);
    let link = |ca: &str, sni: &str| {
        let [ca, chain, key] = [ca, "gw.test.pem", "gw.test.key"].map(|name| directory.path().join(name));
        terminating_gateway_entry(
            json!([{"Name": "bank", "CAFile": ca, "CertFile": chain, "KeyFile": key, "SNI": sni}]),
        )
    };
    for (ca, sni, error) in
        [("gw.test.pem", "bank.test", "unknown authority"), ("bank.test.pem", "other.test", "other.test")]
    {
        mesh.write_config_entry(&link("bank.test.pem", "bank.test"));
        mesh.wait_for_status(HTTP_GATEWAY_PORT, "any", "/", 200);
        mesh.write_config_entry(&link(ca, sni));
        poll_until(AGENT_TIMEOUT, error, || {
            let status = mesh.get_with_host_header(HTTP_GATEWAY_PORT, "any", "/").ok()?.status;
            (status == 503 && mesh.agent.output_lines().iter().any(|line| line.contains(error))).then_some(())
        });
    }
}

#[test]
fn a_gateway_stops_sending_plaintext_on_open_connections_once_a_service_requires_tls() {
    let mesh = Mesh::with_gateways("");
    let directory = tempfile::tempdir().unwrap();
    let backend = Backend::start(mesh.agent.address, "bank");
    register_external_service(&mesh, "bank", (mesh.agent.address, backend.port).into());
    mesh.register_gateway("terminating-gateway", TLS_GATEWAY_PORT);
    let mut raw = mesh.upstream_definition("bank", TCP_GATEWAY_PORT);
    raw["Config"] = json!({"protocol": "tcp"});
    mesh.register_caller(&[raw]);
    mesh.write_config_entry(&terminating_gateway_entry(json!([{"Name": "bank"}])));
    mesh.wait_for_status(TCP_GATEWAY_PORT, "any", "/", 200);
    let mut open = mesh.open_connection(TCP_GATEWAY_PORT).unwrap();
    assert_eq!(open.request("GET", "/", b"").unwrap().status, 200);

    mesh.write_config_entry(&terminating_gateway_entry(
        json!([{"Name": "bank", "CAFile": directory.path().join("absent.pem")}]),
    ));
    mesh.wait_for_status(TCP_GATEWAY_PORT, "any", "/", 503);
    // The gateway may already have closed the idle connection.
    assert!(open.request("GET", "/secret", b"").ok().is_none_or(|response| response.status == 503));
    assert_eq!(backend.request_count("GET /secret"), 0);
}

#[test]
fn a_terminating_gateway_refuses_to_forward_to_the_api_of_the_local_agent() {
    let mut mesh = Mesh::with_gateways("");
    register_external_service(&mesh, "billing", (mesh.agent.address, 8500).into());
    mesh.register_gateway("terminating-gateway", TLS_GATEWAY_PORT);
    mesh.write_config_entry(&terminating_gateway_entry(json!([{"Name": "billing"}])));
    mesh.register_caller(&[mesh.upstream_definition("billing", HTTP_GATEWAY_PORT)]);

    poll_until(AGENT_TIMEOUT, "a denied connection", || {
        assert!(
            !mesh
                .get_with_host_header(HTTP_GATEWAY_PORT, "any", "/v1/agent/self")
                .is_ok_and(|response| response.status == 200)
        );
        mesh.agent.output_lines().iter().any(|line| line.contains("belongs to the agent's API")).then_some(())
    });
}
