//! Tests of TLS between agents: which callers are accepted, the errors for rejected callers, and certificate rotation
//! without failed requests.

use agent_tls::test_files::Files;
use agent_tls::{AgentTls, AgentTlsSettings};

use super::*;

/// The TLS settings of an agent that uses the certificate `name` from these files.
fn tls_settings(files: &Files, name: &str) -> AgentTlsSettings {
    AgentTlsSettings {
        cert_file: files.path(&format!("{name}.pem")),
        key_file: files.path(&format!("{name}.key")),
        ca_file: files.path("ca.pem"),
        verify_outgoing: true,
        datacenter: "dc1".to_owned(),
        domain: "consul".to_owned(),
        ..AgentTlsSettings::default()
    }
}

async fn load_agent_tls(settings: &AgentTlsSettings) -> Arc<AgentTls> {
    Arc::new(AgentTls::open(settings.clone(), None).await.expect("good files"))
}

fn identity_with_tls(tls: &Arc<AgentTls>) -> PeerIdentity {
    PeerIdentity { tls: Arc::clone(tls), ..peer_identity("dc1", Some(7)) }
}

async fn send_test_request(pool: &Pool, server: std::net::SocketAddr) -> Result<Bytes, CallError> {
    pool.call_unary(server, TrafficLane::Urgent, &RequestHead::Raft(Rpc::Append), Bytes::new()).await
}

#[tokio::test]
async fn agents_without_a_certificate_are_served_until_verify_incoming_is_set() {
    let files = Files::new();
    let with = tls_settings(&files, "leaf");
    let server = load_agent_tls(&with).await;
    let (address, _) = start_with_identity(identity_with_tls(&server)).await;
    let plain = client_pool();
    let with_client_certificate = Pool::new(Env::real(), identity_with_tls(&load_agent_tls(&with).await));
    for pool in [&plain, &with_client_certificate] {
        assert!(send_test_request(pool, address).await.is_ok());
    }

    server.load(&AgentTlsSettings { verify_incoming: true, ..with }).await.expect("good files");

    assert!(send_test_request(&with_client_certificate, address).await.is_ok());
    let refused = send_test_request(&plain, address).await.unwrap_err().to_string();
    assert!(refused.contains("agent n presented no certificate"), "{refused}");
}

#[tokio::test]
async fn clients_verify_server_certificates() {
    let files = Files::new();
    let others = Files::new();
    files.write_certificate("server", &files.issue("server.dc1.consul"));
    let by_name = AgentTlsSettings { verify_server_name: true, ..tls_settings(&files, "leaf") };
    let cases = [
        (tls_settings(&files, "leaf"), tls_settings(&files, "leaf"), None),
        (tls_settings(&files, "server"), by_name.clone(), None),
        (tls_settings(&files, "leaf"), by_name, Some("x509: certificate is not valid for server.dc1.consul")),
        (
            tls_settings(&files, "leaf"),
            tls_settings(&others, "leaf"),
            Some("x509: certificate signed by unknown authority"),
        ),
        (AgentTlsSettings::default(), tls_settings(&files, "leaf"), Some("the server does not have TLS enabled")),
    ];
    for (server, client, reason) in cases {
        let (address, _) = start_with_identity(identity_with_tls(&load_agent_tls(&server).await)).await;
        let answer =
            send_test_request(&Pool::new(Env::real(), identity_with_tls(&load_agent_tls(&client).await)), address)
                .await;
        match reason {
            None => assert!(answer.is_ok(), "{answer:?}"),
            Some(reason) => assert!(answer.unwrap_err().to_string().contains(reason), "{reason}"),
        }
    }
}

/// The CA rotation has three steps. First all agents trust both CAs. Then the agents present certificates from the new
/// CA. Finally the old CA is removed.
#[tokio::test]
async fn the_ca_is_rotated_without_interrupting_requests() {
    let old = Files::new();
    let new = Files::new();
    let mutual = |files: &Files| AgentTlsSettings { verify_incoming: true, ..tls_settings(files, "leaf") };
    let server = load_agent_tls(&mutual(&old)).await;
    let client = load_agent_tls(&mutual(&old)).await;
    let (address, counts) = start_with_identity(identity_with_tls(&server)).await;
    let pool = Pool::new(Env::real(), identity_with_tls(&client));
    let waits = tokio::spawn({
        let pool = pool.clone();
        async move { pool.call(address, TrafficLane::Requests, &head_of_get_request("/blocks"), Bytes::new()).await }
    });

    while counts.served.load(Ordering::Relaxed) == 0 {
        tokio::task::yield_now().await;
    }

    let both = format!("{}{}", old.ca.certificate, new.ca.certificate);
    let steps: [&dyn Fn(); 3] =
        [&|| old.write("ca.pem", &both), &|| old.write_certificate("leaf", &new.issue("localhost")), &|| {
            old.write("ca.pem", &new.ca.certificate)
        }];
    for step in steps {
        step();
        for agent in [&server, &client] {
            agent.load(&mutual(&old)).await.expect("good files");
            assert!(send_test_request(&pool, address).await.is_ok());
        }
    }
    assert!(!waits.is_finished(), "what was asked before goes on");
    waits.abort();
}

#[tokio::test]
async fn a_server_neither_accepts_nor_opens_plaintext_connections_while_waiting_for_the_built_in_ca() {
    let waiting =
        AgentTlsSettings { is_server: true, verify_incoming: true, verify_outgoing: true, ..Default::default() };
    let waiting = identity_with_tls(&load_agent_tls(&waiting).await);
    let (strict, _) = start_with_identity(waiting.clone()).await;
    let (plain, _) = start_with_identity(peer_identity("dc1", Some(7))).await;
    assert!(
        send_test_request(&client_pool(), strict).await.unwrap_err().to_string().contains("presented no certificate")
    );
    assert!(
        send_test_request(&Pool::new(Env::real(), waiting), plain)
            .await
            .unwrap_err()
            .to_string()
            .contains("verify_outgoing")
    );
}

#[tokio::test]
async fn a_client_cannot_impersonate_a_server_even_if_verify_server_hostname_is_off() {
    let files = Files::new();
    files.write_certificate("client", &files.issue("spiffe://consul/agent/client/dc/dc1/id/n"));
    let server = identity_with_tls(
        &load_agent_tls(&AgentTlsSettings { verify_incoming: true, ..tls_settings(&files, "leaf") }).await,
    );
    let client = identity_with_tls(&load_agent_tls(&tls_settings(&files, "client")).await);
    for (from, to, reason) in
        [(&client, &server, "does not permit this request"), (&server, &client, "issued to a client")]
    {
        let (address, _) = start_with_identity(to.clone()).await;
        let refused = send_test_request(&Pool::new(Env::real(), from.clone()), address).await.unwrap_err().to_string();
        assert!(refused.contains(reason), "{refused}");
    }
}

#[tokio::test]
async fn the_current_certificates_stay_in_use_if_a_reload_finds_invalid_files() {
    let files = Files::new();
    files.write_certificate("old", &files.issue_with_expiry("localhost", 1000));
    let good = tls_settings(&files, "leaf");
    let server = load_agent_tls(&good).await;
    let (address, _) = start_with_identity(identity_with_tls(&server)).await;
    let pool = Pool::new(Env::real(), identity_with_tls(&load_agent_tls(&good).await));
    let cases = [
        (AgentTlsSettings { cert_file: String::new(), ..good.clone() }, "key_file is set, but cert_file is not"),
        (AgentTlsSettings { key_file: files.path("ca.pem"), ..good.clone() }, "could not read the key in"),
        (AgentTlsSettings { ca_file: String::new(), ..good.clone() }, "set ca_file or ca_path"),
        (
            AgentTlsSettings { ca_file: files.path("leaf.pem"), ..good.clone() },
            "leaf.pem contains only host certificates",
        ),
        (tls_settings(&files, "old"), "old.pem has expired"),
        (
            AgentTlsSettings { ca_file: String::new(), verify_incoming: true, verify_outgoing: false, ..good.clone() },
            "verify_incoming needs ca_file (or ca_path), cert_file and key_file",
        ),
    ];
    for (settings, reason) in cases {
        let refused = server.load(&settings).await.expect_err(reason).to_string();
        assert!(refused.contains(reason), "{refused}");
        assert!(send_test_request(&pool, address).await.is_ok());
    }
}
