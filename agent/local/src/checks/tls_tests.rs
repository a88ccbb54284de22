//! Checks over TLS: old, weak and self-signed certificates, and servers with unsupported protocols.

use std::io::{BufRead, BufReader};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;

use agent_core::state::tables::Status;
use agent_node_rules::health::spec::{CheckKind, CheckOutcome, CheckSpec, TlsOptions};
use agent_tls::{TlsConnector, TrustedRoots};
use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair, date_time_ymd};
use rustls::ServerConfig;
use rustls::crypto::ring;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;

use super::{Prober, SystemProber};

/// Options that skip certificate verification.
fn skip_verify_options() -> TlsOptions {
    TlsOptions { server_name: String::new(), skip_verify: true }
}

fn https_check(address: SocketAddr, tls: TlsOptions) -> CheckKind {
    let url = format!("https://{address}/");
    let (method, header, body) = Default::default();
    CheckKind::Http { url, method, header, body, disable_redirects: false, tls }
}

fn tcp_check(address: SocketAddr, tls: TlsOptions) -> CheckKind {
    CheckKind::Tcp { address: address.to_string(), use_tls: true, tls }
}

fn grpc_check(address: SocketAddr, tls: TlsOptions) -> CheckKind {
    CheckKind::Grpc { target: address.to_string(), use_tls: true, tls }
}

fn h2ping_check(address: SocketAddr, tls: TlsOptions) -> CheckKind {
    CheckKind::H2ping { address: address.to_string(), use_tls: true, tls }
}

async fn run(kind: CheckKind, trusted: &[CertificateDer<'_>]) -> CheckOutcome {
    let mut roots = TrustedRoots::none();
    for certificate in trusted {
        roots.add(certificate).unwrap();
    }
    SystemProber::new(TlsConnector::trusting(roots)).probe(&CheckSpec::new("c", kind)).await
}

/// Runs `openssl` in a directory.
fn run_openssl(folder: &Path, words: &str) {
    let made =
        Command::new("openssl").args(words.split(' ')).current_dir(folder).output().expect("openssl is installed");
    assert!(made.status.success(), "openssl {words}: {}", String::from_utf8_lossy(&made.stderr));
}

/// An `openssl s_server` process, which supports certificates that other servers reject.
struct OpensslServer {
    process: Child,
    address: SocketAddr,
}

impl OpensslServer {
    /// Starts the server with `server.pem` and `server.key`.
    fn start(folder: &Path, flags: &[&str]) -> OpensslServer {
        let mut command = Command::new("openssl");
        command.args("s_server -accept 127.0.0.1:0 -cert server.pem -key server.key -www".split(' ')).args(flags);
        let mut process = command.current_dir(folder).stdin(Stdio::null()).stdout(Stdio::piped()).spawn().unwrap();
        let lines = BufReader::new(process.stdout.take().unwrap()).lines();
        let address = lines.map_while(Result::ok).find_map(|line| line.strip_prefix("ACCEPT ")?.parse().ok());
        OpensslServer { process, address: address.expect("it says where it listens") }
    }
}

impl Drop for OpensslServer {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// Generates `server.key` and an X.509 version 1 `server.pem` in a new directory.
fn generate_v1_certificate() -> (tempfile::TempDir, PathBuf) {
    let folder = tempfile::tempdir().unwrap();
    run_openssl(
        folder.path(),
        "req -new -newkey rsa:2048 -nodes -keyout server.key -subj /CN=127.0.0.1 -out server.csr",
    );
    run_openssl(folder.path(), "x509 -req -in server.csr -signkey server.key -days 30 -out server.pem");
    let certificate = folder.path().join("server.pem");
    (folder, certificate)
}

/// Generates `server.key` of the given type and a `server.pem` for 127.0.0.1 in a new directory.
fn generate_self_signed_certificate(key: &str) -> tempfile::TempDir {
    let folder = tempfile::tempdir().unwrap();
    let words = format!("req -x509 -newkey {key} -nodes -keyout server.key -subj /CN=x -days 30 -out server.pem");
    run_openssl(folder.path(), &format!("{words} -addext subjectAltName=IP:127.0.0.1"));
    folder
}

#[tokio::test]
#[ignore = "needs openssl"]
async fn any_certificate_passes_with_skip_verify() {
    let (old, _) = generate_v1_certificate();
    let small = generate_self_signed_certificate("rsa:1024");
    let large = generate_self_signed_certificate("ec -pkeyopt ec_paramgen_curve:secp521r1");
    // Without these flags, OpenSSL rejects small keys.
    let any = ["-cipher", "DEFAULT@SECLEVEL=0"];
    for (folder, version) in
        [(&old, "-tls1_3"), (&old, "-tls1_2"), (&small, "-tls1_3"), (&small, "-tls1_2"), (&large, "-tls1_3")]
    {
        let server = OpensslServer::start(folder.path(), &[&any[..], &[version]].concat());
        for kind in
            [https_check(server.address, skip_verify_options()), tcp_check(server.address, skip_verify_options())]
        {
            let outcome = run(kind, &[]).await;
            assert_eq!(outcome.status, Status::Passing, "{}", outcome.output);
        }
    }
}

/// A resolver that presents a certificate without validating it, because rustls would reject an X.509 version 1
/// certificate.
#[derive(Debug)]
struct FixedCertResolver(Arc<CertifiedKey>);

impl ResolvesServerCert for FixedCertResolver {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(Arc::clone(&self.0))
    }
}

/// Starts a server that presents `certificate` and passes HTTPS, gRPC and HTTP/2 ping checks.
async fn serve(certificate: CertificateDer<'static>, key: PrivateKeyDer<'static>) -> SocketAddr {
    let key = ring::sign::any_supported_type(&key).unwrap();
    let mut config = ServerConfig::builder_with_provider(Arc::new(agent_tls::ring_provider()))
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_cert_resolver(Arc::new(FixedCertResolver(Arc::new(CertifiedKey::new(vec![certificate], key)))));
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    let acceptor = tokio_rustls::TlsAcceptor::from(Arc::new(config));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            if let Ok(stream) = acceptor.accept(stream).await {
                tokio::spawn(serve_passing_response(stream));
            }
        }
    });
    address
}

async fn serve_passing_response(mut stream: tokio_rustls::server::TlsStream<tokio::net::TcpStream>) {
    if stream.get_ref().1.alpn_protocol() != Some(b"h2") {
        // Respond only if the client sends data, because a TCP check sends nothing.
        if stream.read(&mut [0; 1024]).await.is_ok_and(|read| read > 0) {
            stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n").await.unwrap();
        }
        return;
    }
    let mut connection = h2::server::handshake(stream).await.unwrap();
    while let Some(Ok((_, mut respond))) = connection.accept().await {
        let head = hyper::Response::builder().header("content-type", "application/grpc").body(()).unwrap();
        let mut body = respond.send_response(head, false).unwrap();
        body.send_data(bytes::Bytes::from_static(b"\0\0\0\0\x02\x08\x01"), false).unwrap();
        let trailers = [("grpc-status", "0")].map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap()));
        body.send_trailers(trailers.into_iter().collect()).unwrap();
    }
}

#[tokio::test]
#[ignore = "needs openssl"]
async fn all_check_types_accept_a_v1_certificate_with_skip_verify() {
    let (folder, certificate) = generate_v1_certificate();
    let key = PrivateKeyDer::from_pem_file(folder.path().join("server.key")).unwrap();
    let address = serve(CertificateDer::from_pem_file(certificate).unwrap(), key).await;
    for kind in [https_check, tcp_check, grpc_check, h2ping_check] {
        let outcome = run(kind(address, skip_verify_options()), &[]).await;
        assert_eq!(outcome.status, Status::Passing, "{}", outcome.output);
    }
}

/// Generates a self-signed certificate for 127.0.0.1 that is marked as a CA, as `openssl req -x509` does.
fn self_signed_ca_certificate(last_year: i32) -> (CertificateDer<'static>, PrivateKeyDer<'static>) {
    let key = KeyPair::generate().unwrap();
    let mut wanted = CertificateParams::new(vec!["127.0.0.1".to_owned()]).unwrap();
    wanted.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    wanted.not_after = date_time_ymd(last_year, 1, 1);
    let certificate = wanted.self_signed(&key).unwrap();
    (certificate.der().clone(), PrivateKeyDer::from(PrivatePkcs8KeyDer::from(key.serialize_der())))
}

#[tokio::test]
async fn a_trusted_self_signed_certificate_passes() {
    let (certificate, key) = self_signed_ca_certificate(9999);
    let address = serve(certificate.clone(), key).await;
    for kind in [https_check, tcp_check, grpc_check, h2ping_check] {
        let outcome = run(kind(address, TlsOptions::default()), std::slice::from_ref(&certificate)).await;
        assert_eq!(outcome.status, Status::Passing, "{}", outcome.output);
    }
}

#[tokio::test]
async fn a_trusted_self_signed_certificate_is_rejected_if_it_has_expired_or_has_the_wrong_name() {
    let refusal =
        async |last_year, server_name: &str, trusted: fn(&CertificateDer<'static>) -> Vec<CertificateDer<'static>>| {
            let (certificate, key) = self_signed_ca_certificate(last_year);
            let address = serve(certificate.clone(), key).await;
            let options = TlsOptions { server_name: server_name.to_owned(), skip_verify: false };
            let outcome = run(tcp_check(address, options), &trusted(&certificate)).await;
            assert_eq!(outcome.status, Status::Critical, "{}", outcome.output);
            outcome.output
        };
    let itself = |certificate: &CertificateDer<'static>| vec![certificate.clone()];
    let another = |_: &CertificateDer<'static>| vec![self_signed_ca_certificate(9999).0];
    assert_eq!(refusal(2020, "", itself).await, "x509: certificate has expired or is not yet valid");
    assert_eq!(refusal(9999, "b.test", itself).await, "x509: certificate is not valid for b.test");
    let stranger = refusal(9999, "", another).await;
    assert_eq!(stranger, "x509: the server's certificate is marked as a CA; reissue it with CA:FALSE");
}

#[tokio::test]
#[ignore = "needs openssl"]
async fn errors_explain_why_a_certificate_cannot_be_verified() {
    let (old, certificate) = generate_v1_certificate();
    let small = generate_self_signed_certificate("rsa:1024");
    for (folder, certificate, expected) in [
        (
            &old,
            certificate,
            "x509: a version 1 certificate has no subject alternative names, so the hostname cannot be verified",
        ),
        (
            &small,
            small.path().join("server.pem"),
            "x509: the server's RSA key has 1024 bits, but at least 2048 are required",
        ),
    ] {
        let server = OpensslServer::start(folder.path(), &["-cipher", "DEFAULT@SECLEVEL=0"]);
        let trusted = CertificateDer::from_pem_file(certificate).unwrap();
        let outcome = run(tcp_check(server.address, TlsOptions::default()), &[trusted]).await;
        assert_eq!(outcome, super::tests::logged_failure(expected.to_owned()));
    }
}

#[tokio::test]
#[ignore = "needs openssl"]
async fn the_check_output_explains_that_a_tls_version_or_cipher_suite_is_unsupported() {
    let folder = generate_self_signed_certificate("rsa:2048");
    let versions = "remote error: tls: protocol version not supported: the server supports neither TLS 1.2 nor TLS 1.3";
    let suites = "remote error: tls: handshake failure: the server may require a client certificate, or may accept \
         only cipher suites that lictor does not support (CBC or non-ECDHE suites)";
    for (flags, expected) in [
        (["-tls1_1", "-cipher", "DEFAULT@SECLEVEL=0"], versions),
        (["-tls1_2", "-cipher", "ECDHE-RSA-AES128-SHA"], suites),
        (["-tls1_2", "-cipher", "AES128-GCM-SHA256"], suites),
    ] {
        let server = OpensslServer::start(folder.path(), &flags);
        assert_eq!(
            run(tcp_check(server.address, skip_verify_options()), &[]).await,
            super::tests::logged_failure(expected.to_owned())
        );
    }
}

#[tokio::test]
async fn an_obsolete_server_tls_version_is_named_in_the_error() {
    for (version, name) in [([3, 0], "SSL 3.0"), ([3, 1], "TLS 1.0"), ([3, 2], "TLS 1.1")] {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        // The server ignores the version negotiation of newer TLS versions and replies with its own highest version
        // (RFC 2246, section 7.4.1.3). The reply contains the record and message headers, the version, 32 random bytes,
        // an empty session ID, a cipher suite and the null compression method.
        let greeting = [&[22, 3, 1, 0, 42, 2, 0, 0, 38], &version[..], &[7; 32], &[0, 0, 47, 0]].concat();
        let server = tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            assert!(stream.read(&mut [0; 4096]).await.unwrap() > 0);
            stream.write_all(&greeting).await.unwrap();
            // Wait for the client to disconnect.
            let _ = stream.read_to_end(&mut Vec::new()).await;
        });
        let expected = format!("tls: the server offers only {name}, which lictor does not support");
        assert_eq!(run(tcp_check(address, skip_verify_options()), &[]).await, super::tests::logged_failure(expected));
        server.await.unwrap();
    }
}
