//! Intentions that allow or deny individual HTTP requests, and the validation of requests in the inbound proxy.

use std::io::{BufRead, BufReader, Write};
use std::net::SocketAddr;
use std::process::{Command, Stdio};
use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use rustls::pki_types::PrivateKeyDer;
use rustls::{ServerConfig, ServerConnection, StreamOwned};

use super::*;

/// The port of an upstream whose proxy forwards plain TCP. The inbound proxy therefore receives the client's bytes
/// unchanged.
const TCP_UPSTREAM_PORT: u16 = 9192;

fn start_mesh_with_tcp_upstream() -> (Mesh, Backend) {
    let mesh = Mesh::start();
    let backend = mesh.add_instance("api", "api");
    let mut raw = mesh.upstream_definition("api", TCP_UPSTREAM_PORT);
    raw["Config"] = json!({"protocol": "tcp"});
    mesh.register_caller(&[mesh.upstream_definition("api", UPSTREAM_PORT), raw]);
    for port in [UPSTREAM_PORT, TCP_UPSTREAM_PORT] {
        poll_until(AGENT_TIMEOUT, "a response", || {
            mesh.send_to(port, "GET /", "", "").ok().filter(|one| one.status == 200)
        });
    }
    (mesh, backend)
}

fn intentions_entry(source: Value) -> Value {
    json!({"Kind": "service-intentions", "Name": "api", "Sources": [source]})
}

#[test]
fn a_jwt_block_without_providers_is_rejected() {
    let mesh = Mesh::start();
    let write = |entry: &Value| request(mesh.agent.address, "PUT", "/v1/config", entry.to_string().as_bytes());
    let mut whole_entry = intentions_entry(json!({"Name": "web", "Action": "allow"}));
    whole_entry["JWT"] = json!({});
    let permission = json!({"Action": "allow", "HTTP": {"PathPrefix": "/"}, "JWT": {"Providers": []}});
    for entry in [whole_entry, intentions_entry(json!({"Name": "web", "Permissions": [permission]}))] {
        let response = write(&entry);
        assert!(response.status == 500 && response.text().contains("JWT.Providers is empty"), "{}", response.text());
    }

    // An entry without the block can be read and written back.
    mesh.write_config_entry(&intentions_entry(json!({"Name": "web", "Permissions": [{"Action": "allow"}]})));
    assert_eq!(write(&real::http::get(mesh.agent.address, "/v1/config/service-intentions/api")).status, 200);
}

#[test]
fn a_denied_path_never_reaches_the_service_under_any_spelling() {
    let (mesh, backend) = start_mesh_with_tcp_upstream();
    mesh.write_config_entry(&intentions_entry(json!({"Name": "web", "Permissions": [
        {"Action": "deny", "HTTP": {"PathPrefix": "/admin"}},
        {"Action": "allow", "HTTP": {"Methods": ["GET"]}},
        {"Action": "allow", "HTTP": {"Header": [{"Name": "X-Writer", "Exact": "yes"}]}},
        {"Action": "deny", "HTTP": {"PathPrefix": "/"}},
    ]})));
    mesh.wait_for_response("POST /", "", |response| response.status == 403);
    for port in [UPSTREAM_PORT, TCP_UPSTREAM_PORT] {
        for (target, headers, status) in [
            ("GET /public", "", 200),
            ("POST /public", "X-Writer: yes\r\n", 200),
            ("POST /public", "X-Writer: yes\r\nConnection: X-Writer\r\n", 403),
            ("GET /admin/users", "", 403),
            ("GET /public/../admin", "", 403),
            ("GET /public/%2e%2E/admin", "", 403),
            ("GET /%61dmin", "", 403),
            ("GET http://api/admin", "", 403),
        ] {
            assert_eq!(mesh.send_to(port, target, headers, "").unwrap().status, status, "{port}: {target} {headers}");
        }
        let forged = "X-Forwarded-Client-Cert: forged\r\nX_Forwarded_Client_Cert: forged\r\nConnection: Upgrade\r\nUpgrade: h2c\r\n";
        let echo = mesh.send_to(port, "GET /a/./b/../%63?d=/../e", forged, "").unwrap().text();
        assert!(echo.starts_with("GET /a/c?d=/../e HTTP/1.1\r\n") && echo.contains("/dc/dc1/svc/web\r\n"), "{echo}");
        assert!(!echo.contains("forged") && !echo.contains("h2c"), "{echo}");
    }
    assert_eq!(backend.request_count("GET /admin"), 0);
}

#[test]
fn http_requests_with_ambiguous_framing_never_reach_the_service() {
    let (mesh, backend) = start_mesh_with_tcp_upstream();
    let send = |port, headers: &str, body: &str| {
        let mut connection = mesh.open_connection(port).unwrap();
        connection.send(format!("POST /framed HTTP/1.1\r\nHost: api\r\n{headers}\r\n{body}").as_bytes()).unwrap();
        connection.read_response().unwrap()
    };
    for port in [UPSTREAM_PORT, TCP_UPSTREAM_PORT] {
        for headers in [
            "Content-Length: 5\r\nTransfer-Encoding: chunked\r\n",
            "Transfer-Encoding: chunked\r\nContent-Length: 5\r\n",
            "Content-Length: 5\r\nContent-Length: 6\r\n",
            "Transfer-Encoding: gzip, chunked\r\n",
            "Transfer-Encoding: chunked\r\nTransfer-Encoding: chunked\r\n",
            "Transfer-Encoding : chunked\r\n",
            "Host: other\r\nContent-Length: 5\r\n",
        ] {
            assert_eq!(send(port, headers, "0\r\n\r\n").status, 400, "{port}: {headers}");
        }
    }
    assert_eq!(backend.request_count("POST"), 0);
    let echo =
        send(UPSTREAM_PORT, "Transfer-Encoding: chunked\r\nTrailer: sum\r\n", "3\r\nabc\r\n0\r\nsum: 7\r\n\r\n").text();
    assert!(echo.ends_with("abc\r\n0\r\nSum: 7\r\n\r\n"), "{echo}");
}

#[test]
fn a_deny_intention_aborts_in_flight_requests() {
    let mesh = Mesh::start();
    let backend = mesh.add_instance("api", "api");
    mesh.wait_for_instance("GET /", "api");
    let mut hanging = mesh.open_connection(UPSTREAM_PORT).unwrap();
    hanging.send(b"POST /hang HTTP/1.1\r\nHost: api\r\n\r\n").unwrap();
    poll_until(AGENT_TIMEOUT, "the hanging request", || (backend.request_count("POST /hang") == 1).then_some(()));

    mesh.write_config_entry(&intentions_entry(json!({"Name": "web", "Action": "deny"})));
    assert_eq!(hanging.read_response().unwrap().status, 502);
    mesh.wait_for_response("GET /", "", |response| response.status == 403);
    mesh.write_config_entry(&intentions_entry(json!({"Name": "web", "Action": "allow"})));
    mesh.wait_for_instance("GET /", "api");
}

#[test]
fn a_tcp_proxy_rejects_http_requests_if_an_l7_intention_applies() {
    let mesh = Mesh::start();
    let backend = Backend::start(mesh.agent.address, "api");
    mesh.register("api", "api", backend.port, json!({"Config": {"protocol": "tcp"}}));
    assert!(!mesh.wait_for_instance("GET /", "api").text().contains("client-cert"));

    mesh.write_config_entry(&intentions_entry(
        json!({"Name": "web", "Permissions": [{"Action": "allow", "HTTP": {"PathPrefix": "/"}}]}),
    ));
    mesh.wait_for_response("GET /", "", |response| response.status >= 502);
    assert!(mesh.send("GET /denied", "").status >= 502);
    assert_eq!(backend.request_count("GET /denied"), 0);
}

/// Generates an Ed25519 key. Returns a key set that contains the key, and a JWT signed with the key.
fn key_set_and_token() -> (Value, String) {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let openssl = |arguments: &str| {
        let output =
            Command::new("openssl").args(arguments.split(' ')).current_dir(&folder).stdin(Stdio::null()).output();
        let output = output.expect("openssl is installed");
        assert!(output.status.success(), "{output:?}");
        output.stdout
    };
    openssl("genpkey -algorithm ed25519 -out key");
    let public = openssl("pkey -in key -pubout -outform DER");
    let key = json!({"kty": "OKP", "crv": "Ed25519", "x": URL_SAFE_NO_PAD.encode(&public[public.len() - 32..])});
    let parts = [json!({"alg": "EdDSA"}), json!({"iss": "idp", "exp": 99_999_999_999_u64})];
    let message = parts.map(|part| URL_SAFE_NO_PAD.encode(part.to_string())).join(".");
    std::fs::write(folder.path().join("message"), &message).expect("the folder is writable");
    let signature = URL_SAFE_NO_PAD.encode(openssl("pkeyutl -sign -rawin -inkey key -in message"));
    (json!({"keys": [key]}), format!("{message}.{signature}"))
}

#[test]
fn a_jwt_is_verified_with_the_latest_keys_fetched_from_its_provider() {
    let mesh = Mesh::start();
    let _backend = mesh.add_instance("api", "api");
    let provider = Backend::start(mesh.agent.address, "idp");
    mesh.wait_for_instance("GET /", "api");
    let [(old_keys, old), (new_keys, new)] = [(); 2].map(|()| key_set_and_token());
    let [old, new] = [old, new].map(|token| format!("Authorization: Bearer {token}\r\n"));
    let remote = json!({"URI": format!("http://{}:{}/keys", mesh.agent.address, provider.port), "CacheDuration": "1h"});
    mesh.write_config_entry(
        &json!({"Kind": "jwt-provider", "Name": "idp", "Issuer": "idp", "JSONWebKeySet": {"Remote": remote}}),
    );
    let mut entry = intentions_entry(json!({"Name": "web", "Action": "allow"}));
    entry["JWT"] = json!({"Providers": [{"Name": "idp"}]});
    mesh.write_config_entry(&entry);

    // The provider serves no valid key set yet.
    mesh.wait_for_response("GET /", &old, |response| response.status == 401);
    *provider.state.keys.lock().unwrap() = old_keys.to_string();
    mesh.wait_for_response("GET /", &old, |response| response.status == 200);
    assert_eq!(mesh.send("GET /", "").status, 401);

    // A token signed with an unknown key causes the key set to be fetched again, long before the cached set expires.
    *provider.state.keys.lock().unwrap() = new_keys.to_string();
    mesh.wait_for_response("GET /", &new, |response| response.status == 200);
    assert_eq!(mesh.send("GET /", &old).status, 401);
}

/// Starts an HTTPS server on 127.0.0.1 that responds with a key set. Returns its address and self-signed certificate.
fn start_https_jwks_server(keys: &Value) -> (SocketAddr, String) {
    let issued = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).expect("a certificate");
    let key = PrivateKeyDer::Pkcs8(issued.signing_key.serialize_der().into());
    let config = ServerConfig::builder_with_provider(agent_tls::ring_provider().into())
        .with_safe_default_protocol_versions()
        .expect("ring supports them")
        .with_no_client_auth()
        .with_single_cert(vec![issued.cert.der().clone()], key);
    let config = Arc::new(config.expect("the key belongs to the certificate"));
    let keys = keys.to_string();
    let address = real::servers::start_mock_server(move |stream| {
        let connection = ServerConnection::new(Arc::clone(&config)).expect("a valid configuration");
        let mut stream = StreamOwned::new(connection, stream);
        if BufReader::new(&mut stream).lines().map_while(Result::ok).any(|line| line.is_empty()) {
            let _ = write!(stream, "HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{keys}", keys.len());
        }
    });
    (address, issued.cert.pem())
}

/// Configures `api` to require a JWT. The service receives the JWT's payload in the `x-user` header.
fn require_jwt(mesh: &Mesh, provider: SocketAddr, ca: &str) {
    let cluster = json!({"TLSCertificates": {"TrustedCA": {"InlineString": ca}}});
    let keys = json!({"Remote": {"URI": format!("https://{provider}/keys"), "JWKSCluster": cluster}});
    mesh.write_config_entry(
        &json!({"Kind": "jwt-provider", "Name": "idp", "JSONWebKeySet": keys, "Forwarding": {"HeaderName": "x-user"}}),
    );
    let mut entry = intentions_entry(json!({"Name": "web", "Action": "allow"}));
    entry["JWT"] = json!({"Providers": [{"Name": "idp"}]});
    mesh.write_config_entry(&entry);
}

#[test]
fn an_https_fetch_of_jwt_keys_requires_a_trusted_server_certificate() {
    let mut mesh = Mesh::start();
    let (keys, token) = key_set_and_token();
    let [(provider, ca), (_, other_ca)] = [(); 2].map(|()| start_https_jwks_server(&keys));
    require_jwt(&mesh, provider, &other_ca);
    let _backend = mesh.add_instance("api", "api");
    let bearer = format!("Authorization: Bearer {token}\r\n");
    mesh.wait_for_response("GET /", &bearer, |response| response.status == 401);
    let logged = mesh.agent.wait_for_line("could not fetch the keys of a JWT provider");
    assert!(logged.contains("certificate"), "{logged}");

    require_jwt(&mesh, provider, &ca);
    mesh.wait_for_response("GET /", &bearer, |response| response.status == 200);
}

#[test]
fn a_caller_cannot_forge_identity_headers_in_trailers_or_by_using_underscores_for_hyphens() {
    let (mesh, _backend) = start_mesh_with_tcp_upstream();
    let (keys, token) = key_set_and_token();
    let (provider, ca) = start_https_jwks_server(&keys);
    require_jwt(&mesh, provider, &ca);
    let headers = format!("Authorization: Bearer {token}\r\nX_User: forged\r\n");
    mesh.wait_for_response("GET /", &headers, |response| response.text().contains("X-User: ey"));
    let framing = "Transfer-Encoding: chunked\r\nTrailer: x-user, x_user, x-forwarded-client-cert, sum\r\n";
    let forged = "x-user: forged\r\nx_user: forged\r\nx-forwarded-client-cert: forged\r\n";
    for (port, kept) in [(UPSTREAM_PORT, "Sum: 7\r\n"), (TCP_UPSTREAM_PORT, "Sum: 7\r\n"), (TCP_UPSTREAM_PORT, "")] {
        let mut connection = mesh.open_connection(port).unwrap();
        let sent = format!("POST / HTTP/1.1\r\nHost: api\r\n{headers}{framing}\r\n1\r\na\r\n0\r\n{forged}{kept}\r\n");
        connection.send(sent.as_bytes()).unwrap();
        let echo = connection.read_response().unwrap().text();
        assert!(echo.ends_with(&format!("a\r\n0\r\n{kept}\r\n")) && !echo.contains("forged"), "{echo}");
    }
}

#[test]
fn a_deny_rule_also_matches_repeated_headers_and_other_spellings_of_the_host() {
    let (mesh, _backend) = start_mesh_with_tcp_upstream();
    let deny =
        |name: &str, value: &str| json!({"Action": "deny", "HTTP": {"Header": [{"Name": name, "Exact": value}]}});
    mesh.write_config_entry(&intentions_entry(
        json!({"Name": "web", "Permissions": [deny("x-debug", "1"), deny("Host", "internal")]}),
    ));
    mesh.wait_for_response("GET /", "X-Debug: 1\r\n", |response| response.status == 403);
    for (target, headers, status) in [
        ("GET /", "X-Debug: 1\r\nX-Debug: 1\r\n", 403),
        ("GET /", "X-Debug: 0, 1\r\n", 403),
        ("GET /", "X-Debug: 0, 11\r\n", 200),
        ("GET http://INTERNAL/", "", 403),
        ("GET http://internal.:80/", "", 403),
        ("GET http://internal.test/", "", 200),
    ] {
        assert_eq!(mesh.send_to(TCP_UPSTREAM_PORT, target, headers, "").unwrap().status, status, "{target} {headers}");
    }
}

#[test]
fn an_http2_request_with_two_content_lengths_does_not_reach_an_http1_service() {
    let (mesh, backend) = start_mesh_with_tcp_upstream();
    for (path, more, expected) in [("one", "X-Other: 1", 1), ("two", "Content-Length: 1", 0)] {
        let mut curl = Command::new("curl");
        curl.args(["-sf", "--noproxy", "*", "-m", "30", "--http2-prior-knowledge", "-d", "abc"]);
        curl.args([
            "-H",
            "Content-Length: 3",
            "-H",
            more,
            &format!("http://{}:{TCP_UPSTREAM_PORT}/{path}", mesh.agent.address),
        ]);
        assert_eq!(curl.output().unwrap().status.success(), expected == 1, "{path}");
        assert_eq!(backend.request_count(&format!("POST /{path}")), expected);
    }
}
