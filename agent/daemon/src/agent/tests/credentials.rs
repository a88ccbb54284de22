//! Tests every way to obtain a certificate or to join the WAN federation, with requests that a well-behaved agent never
//! sends.

use agent_cluster::ca::{EnrollRequest, EnrollResponse, InvitationCredential, RenewalCredential};
use agent_cluster::wan::exchange;
use agent_core::ca::enrollment::AlternativeNames;
use agent_core::ca::invitation::{INVITATION_PREFIX, Invitation};
use agent_tls::issue::CertificateKeyPair;
use agent_tls::test_files::Files;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use hyper::Method;
use serde_json::{Value, json};
use tokio::task::spawn_blocking;

use super::secured_server::{SecuredServer, WanCaller, built_in_ca_tls, tls_with_certificate};
use super::*;

#[tokio::test]
async fn auto_encrypt_issues_only_client_certificates_and_requires_node_write() {
    let (server, root) = start_server_with_acls().await;
    let token = create_token_with_rules(&server, &root, r#"node "web" { policy = "write" }"#).await;
    let key = CertificateKeyPair::generate().unwrap();
    let with = |token: &str, node: &str| EnrollRequest { token: token.to_owned(), ..enroll_request(node, &key) };
    let issued = enroll(&server, with(&token, "web")).await.unwrap();
    let server_name = AlternativeNames { dns_names: vec!["server.dc1.consul".to_owned()], addresses: Vec::new() };
    for (request, reason) in [
        (with("", "web"), "requires node:write"),
        (with("unknown", "web"), "ACL not found"),
        (with(&token, "db"), "requires node:write"),
        (with(&root, ""), "node name must have"),
        (with(&root, "ONE"), "belongs to a server"),
        (EnrollRequest { server: true, ..with(&root, "web") }, "requires an invitation"),
        (EnrollRequest { https: Some(server_name), ..with(&root, "web") }, "reserved to identify agents"),
        (renewal_request("web", &key, &issued), "requires node:write"),
    ] {
        assert_refused(enroll(&server, request).await, reason);
    }
}

#[tokio::test]
async fn an_invitation_and_its_certificate_are_valid_for_only_one_node_and_role() {
    let (server, root) = start_server_with_acls().await;
    let Invitation { id, secret, .. } = invite(&server, &root, json!({})).await.unwrap();
    let key = CertificateKeyPair::generate().unwrap();
    let invited = |node: &str| EnrollRequest {
        invitation: Some(InvitationCredential { id, secret }),
        ..enroll_request(node, &key)
    };
    let issued = enroll(&server, invited("web")).await.unwrap();
    for repeated in [invited("web"), renewal_request("web", &key, &issued)] {
        enroll(&server, repeated).await.unwrap();
    }
    assert_refused(enroll(&server, invited("db")).await, "used by another agent");
    assert_refused(enroll(&server, EnrollRequest { server: true, ..invited("web") }).await, "is for a client");
    assert_refused(enroll(&server, renewal_request("db", &key, &issued)).await, "not issued to node db");
    assert_refused(
        enroll(&server, EnrollRequest { server: true, ..renewal_request("web", &key, &issued) }).await,
        "requires an invitation",
    );

    server.call(&root, Method::PUT, "/v1/operator/revocation/web", Value::Null).await.unwrap();
    for request in [
        invited("web"),
        renewal_request("web", &key, &issued),
        EnrollRequest { token: root.clone(), ..enroll_request("web", &key) },
    ] {
        assert_refused(enroll(&server, request).await, "revoked");
    }
}

#[tokio::test]
async fn inviting_a_server_or_a_datacenter_requires_acl_write() {
    let (server, root) = start_server_with_acls().await;
    let operator = create_token_with_rules(&server, &root, r#"operator = "write""#).await;
    assert!(invite(&server, &operator, json!({})).await.is_ok());
    for body in [json!({"Server": true}), json!({"Wan": true})] {
        assert_eq!(invite(&server, &operator, body.clone()).await.err(), Some(403));
        assert!(invite(&server, &root, body).await.is_ok());
    }
}

#[tokio::test]
async fn rotating_the_ca_or_revoking_a_server_requires_acl_write() {
    let (server, root) = start_server_with_acls().await;
    let operator = create_token_with_rules(&server, &root, r#"operator = "write""#).await;
    invite(&server, &root, json!({})).await.unwrap();
    for (method, path, allowed) in
        [(Method::POST, "/v1/operator/ca/rotate", None), (Method::PUT, "/v1/operator/revocation/one", Some(409))]
    {
        assert_eq!(server.call(&operator, method.clone(), path, Value::Null).await.err(), Some(403), "{path}");
        assert_eq!(server.call(&root, method, path, Value::Null).await.err(), allowed, "{path}");
    }
}

#[tokio::test]
async fn a_wan_join_with_an_invitation_requires_acl_write() {
    let (server, root) = start_server_with_acls().await;
    let token = create_token_with_rules(&server, &root, r#"agent_prefix "" { policy = "write" }"#).await;
    let [ListenAddress::Tcp(address)] = *server.agent.http_addresses() else { panic!("it has one TCP listener") };
    let status = move |token: &str| {
        let mut connection =
            real::http::Connection::from_stream(std::net::TcpStream::connect(address).unwrap()).unwrap();
        connection
            .request("PUT", &format!("/v1/agent/join/{INVITATION_PREFIX}damaged?wan=1&token={token}"), b"")
            .unwrap()
            .status
    };
    let statuses = spawn_blocking(move || [status(&token), status(&root)]).await.unwrap();
    assert_eq!(statuses, [403, 500], "only the management token gets as far as parsing the invitation");
}

#[tokio::test]
async fn a_datacenter_cannot_reuse_its_invitation_under_another_name() {
    let server = SecuredServer::start(built_in_ca_tls(), |_| {}).await;
    let join = async |files: &Files, datacenter: &str, invitation: &Invitation| {
        let caller =
            WanCaller::connect(&tls_with_certificate(files, &format!("server.{datacenter}.consul")), server.wan)
                .await
                .unwrap();
        let invited = exchange::WanInvitation {
            id: invitation.id,
            secret: invitation.secret,
            authority: caller.authority.clone(),
        };
        caller.send_handshake(datacenter, Some(invited)).await
    };
    let new_invitation = async || invite(&server, "", json!({"Wan": true})).await.unwrap();
    join(&Files::new(), "dc3", &new_invitation().await).await.unwrap();
    let files = Files::new();
    let invitation = new_invitation().await;
    join(&files, "dc2", &invitation).await.unwrap();
    for datacenter in ["dc3", "dc4"] {
        assert_refused(join(&files, datacenter, &invitation).await, "was used");
    }
    join(&files, "dc2", &invitation).await.unwrap();
}

/// Starts a server with `auto_encrypt` and a default ACL policy of `deny`. Returns the server and its management token.
async fn start_server_with_acls() -> (SecuredServer, String) {
    let server = SecuredServer::start(built_in_ca_tls(), |settings| {
        settings.config.agent_tls.gives_certificates = true;
        (settings.access.enabled, settings.access.default) = (true, agent_core::acl::DefaultPolicy::Deny);
    })
    .await;
    let root = server.call("", Method::PUT, "/v1/acl/bootstrap", json!({})).await.unwrap();
    (server, root["SecretID"].as_str().unwrap().to_owned())
}

async fn create_token_with_rules(server: &SecuredServer, root: &str, rules: &str) -> String {
    server.call(root, Method::PUT, "/v1/acl/policy", json!({"Name": "p", "Rules": rules})).await.unwrap();
    let token = server.call(root, Method::PUT, "/v1/acl/token", json!({"Policies": [{"Name": "p"}]})).await.unwrap();
    token["SecretID"].as_str().unwrap().to_owned()
}

async fn invite(server: &SecuredServer, token: &str, body: Value) -> Result<Invitation, u16> {
    let created = server.call(token, Method::PUT, "/v1/operator/invitation", body).await?;
    Ok(Invitation::parse(created["Invitation"].as_str().unwrap()).unwrap())
}

fn enroll_request(node: &str, key: &CertificateKeyPair) -> EnrollRequest {
    EnrollRequest {
        node: node.to_owned(),
        public_key: STANDARD.encode(key.public_key_der()),
        ..EnrollRequest::default()
    }
}

fn renewal_request(node: &str, key: &CertificateKeyPair, certificate: &str) -> EnrollRequest {
    let signature = STANDARD.encode(key.sign(&key.public_key_der()).unwrap());
    EnrollRequest {
        renewal: Some(RenewalCredential { certificate: certificate.to_owned(), signature, accepts_new_ca: true }),
        ..enroll_request(node, key)
    }
}

async fn enroll(server: &SecuredServer, request: EnrollRequest) -> Result<String, String> {
    let stream = Env::real().network.connect(server.rpc).await.unwrap();
    let answer = agent_cluster::rpc::enroll(stream, serde_json::to_vec(&request).unwrap().into())
        .await
        .map_err(|error| error.to_string())?;
    Ok(serde_json::from_slice::<EnrollResponse>(&answer).unwrap().certificate)
}

#[track_caller]
fn assert_refused<T: std::fmt::Debug>(result: Result<T, String>, reason: &str) {
    assert!(result.as_ref().is_err_and(|error| error.contains(reason)), "expected {reason:?}, got {result:?}");
}
