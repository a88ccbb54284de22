//! Tests that plugins can request only granted URLs, and connect only to the IP address that was checked against the
//! grants.

use crate::fixture::{Fixture, assert_report_contains, network_grants, url_grants};
use agent_wasm::{Grants, Limits};
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpListener;

async fn answer_http_request(mut stream: impl AsyncRead + AsyncWrite + Unpin) {
    let mut request = Vec::new();
    while !request.ends_with(b"\r\n\r\n") {
        let Ok(byte) = stream.read_u8().await else { return };
        request.push(byte);
    }
    let request = String::from_utf8(request).unwrap();
    let path = request.split(' ').nth(1).unwrap();
    let response = match path {
        "/api/large" => {
            let head = format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n", 64 << 20);
            let _ = stream.write_all(head.as_bytes()).await;
            let chunk = vec![b'x'; 64 << 10];
            while stream.write_all(&chunk).await.is_ok() {}
            return;
        }
        "/api/moved" => {
            "HTTP/1.1 302 Found\r\nlocation: /admin\r\ncontent-length: 0\r\nconnection: close\r\n\r\n".to_owned()
        }
        path => {
            let body = format!("you asked for {path}");
            format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\nconnection: close\r\n\r\n{body}", body.len())
        }
    };
    let _ = stream.write_all(response.as_bytes()).await;
    let _ = stream.shutdown().await;
}

/// Starts an HTTP server on loopback and returns its port.
async fn start_http_server() -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(answer_http_request(stream));
        }
    });
    port
}

#[tokio::test]
async fn a_granted_url_is_allowed_and_similar_urls_are_denied() {
    let fixture = Fixture::new();
    let at = format!("http://127.0.0.1:{}", start_http_server().await);
    let grants = url_grants(&[&format!("{at}/api")]);
    let limits = Limits::default();
    let ran = fixture.run_hostile_guest("get", &format!("{at}/api/status?full=1"), &grants, &limits).await;
    assert_report_contains(&ran, &["Passing: 200", "you asked for /api/status?full=1"]);
    for path in ["/admin", "/api/../admin", "/apis", "/api/%2e%2e/admin", "/api%2fstatus", "/"] {
        let ran = fixture.run_hostile_guest("get", &format!("{at}{path}"), &grants, &limits).await;
        assert_report_contains(
            &ran,
            &["Critical", "was not allowed to request http://127.0.0.1", "allow.urls does not grant it"],
        );
    }
    let ran = fixture.run_hostile_guest("get", &format!("{at}/api/moved"), &grants, &limits).await;
    assert_report_contains(&ran, &["Passing: 302"]);
    let ran = fixture.run_hostile_guest("get", &format!("{at}/api"), &Grants::default(), &limits).await;
    assert_report_contains(&ran, &["Critical", "allow.urls does not grant it"]);
}

#[tokio::test]
async fn a_host_name_is_denied_if_it_resolves_to_an_ip_address_that_is_not_allowed() {
    let fixture = Fixture::new();
    let port = start_http_server().await;
    let url = format!("http://api.example:{port}");
    let limits = Limits { wall: Duration::from_secs(2), ..Limits::default() };
    for special in ["127.0.0.1", "0.0.0.0", "::1", "::ffff:127.0.0.1"] {
        fixture.names.set("api.example", special);
        let ran = fixture.run_hostile_guest("get", &url, &url_grants(&[&url]), &limits).await;
        assert_report_contains(
            &ran,
            &["Critical", "was not allowed to connect to api.example: its address", "loopback, link-local"],
        );
    }
    fixture.names.set("api.example", "127.0.0.1");
    let mut grants = url_grants(&[&url]);
    grants.network = network_grants(&["127.0.0.1:*"]).network;
    assert_report_contains(&fixture.run_hostile_guest("get", &url, &grants, &limits).await, &["Passing: 200"]);
    fixture.names.set("api.example", "127.0.0.2");
    assert_report_contains(
        &fixture.run_hostile_guest("get", &url, &grants, &limits).await,
        &["Critical", "is not within allow.network"],
    );
    fixture.names.set("localhost", "127.0.0.1");
    let url = format!("http://localhost:{port}/");
    assert_report_contains(
        &fixture.run_hostile_guest("get", &url, &url_grants(&[&url]), &limits).await,
        &["Passing: 200"],
    );
}

#[tokio::test]
async fn the_body_size_and_the_number_of_requests_are_bounded() {
    let fixture = Fixture::new();
    let at = format!("http://127.0.0.1:{}", start_http_server().await);
    let limits =
        Limits { cpu: Duration::from_secs(30), wall: Duration::from_secs(60), sockets: 1, ..Limits::default() };
    let ran = fixture.run_hostile_guest("get", &format!("{at}/api/large"), &url_grants(&[&at]), &limits).await;
    assert_report_contains(&ran, &["Critical: 200 after"]);
    let ran = fixture.run_hostile_guest("gets", &format!("{at}/"), &url_grants(&[&at]), &limits).await;
    assert_report_contains(&ran, &["Critical", "exceeded its limit of 1024 sockets and requests in one run"]);
    let limits = Limits { sockets: 0, ..limits };
    let ran = fixture.run_hostile_guest("get", &format!("{at}/"), &url_grants(&[&at]), &limits).await;
    assert_report_contains(&ran, &["Critical", "open at once (limits.sockets)"]);
}

#[tokio::test]
async fn https_uses_the_agents_trusted_roots() {
    let signed = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
    let key = rustls::pki_types::PrivateKeyDer::try_from(signed.signing_key.serialize_der()).unwrap();
    let provider = Arc::new(agent_tls::ring_provider());
    let tls = rustls::ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions().unwrap();
    let tls = tls.with_no_client_auth().with_single_cert(vec![signed.cert.der().clone()], key).unwrap();
    let acceptor = tokio_rustls::TlsAcceptor::from(Arc::new(tls));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("https://localhost:{}/", listener.local_addr().unwrap().port());
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            if let Ok(stream) = acceptor.accept(stream).await {
                answer_http_request(stream).await;
            }
        }
    });
    let mut roots = rustls::RootCertStore::empty();
    roots.add(signed.cert.der().clone()).unwrap();
    let trusting = Fixture::with_settings(Some(crate::fixture::shared_cache()), 64 << 20, roots);
    trusting.names.set("localhost", "127.0.0.1");
    let ran = trusting.run_hostile_guest("get", &url, &url_grants(&[&url]), &Limits::default()).await;
    assert_report_contains(&ran, &["Passing: 200", "you asked for /"]);

    let other = Fixture::new();
    other.names.set("localhost", "127.0.0.1");
    let ran = other.run_hostile_guest("get", &url, &url_grants(&[&url]), &Limits::default()).await;
    assert_report_contains(&ran, &["Critical", "could not establish TLS with localhost:", "unknown authority"]);
}
