//! Tests of the TLS flags against an in-process server that requires a client certificate.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::JoinHandle;

use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::WebPkiClientVerifier;
use rustls::{RootCertStore, ServerConfig, ServerConnection, StreamOwned};

/// The files of a CA and of a leaf certificate for `agent.test`, used by both client and server.
struct Pki {
    folder: tempfile::TempDir,
}

impl Pki {
    fn new() -> Pki {
        let folder = tempfile::tempdir().unwrap();
        let key = KeyPair::generate().unwrap();
        let mut authority = CertificateParams::new(Vec::new()).unwrap();
        authority.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        fs::create_dir(folder.path().join("authorities")).unwrap();
        let pem = authority.self_signed(&key).unwrap().pem();
        fs::write(folder.path().join("authorities/ca.pem"), pem).unwrap();
        let leaf_key = KeyPair::generate().unwrap();
        let leaf = CertificateParams::new(vec!["agent.test".to_owned()]).unwrap();
        let leaf = leaf.signed_by(&leaf_key, &Issuer::new(authority, key)).unwrap();
        fs::write(folder.path().join("leaf.pem"), leaf.pem()).unwrap();
        fs::write(folder.path().join("leaf.key"), leaf_key.serialize_pem()).unwrap();
        Pki { folder }
    }

    fn file_path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    fn tls_server_config(&self) -> ServerConfig {
        let provider = Arc::new(agent_tls::ring_provider());
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_pem_file(self.file_path("authorities/ca.pem")).unwrap()).unwrap();
        let clients = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider.clone()).build().unwrap();
        ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_client_cert_verifier(clients)
            .with_single_cert(
                vec![CertificateDer::from_pem_file(self.file_path("leaf.pem")).unwrap()],
                PrivateKeyDer::from_pem_file(self.file_path("leaf.key")).unwrap(),
            )
            .unwrap()
    }
}

/// Responds to one request with a list of datacenters. The thread returns the request line, or `None` if the handshake
/// fails.
fn serve_once(config: ServerConfig) -> (SocketAddr, JoinHandle<Option<String>>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let server = std::thread::spawn(move || {
        let (stream, _) = listener.accept().unwrap();
        let connection = ServerConnection::new(Arc::new(config)).unwrap();
        let mut stream = BufReader::new(StreamOwned::new(connection, stream));
        let mut line = String::new();
        stream.read_line(&mut line).ok()?;
        let mut header = String::new();
        while stream.read_line(&mut header).ok()? > 2 {
            header.clear();
        }
        let answer = "HTTP/1.1 200 OK\r\nContent-Length: 7\r\nConnection: close\r\n\r\n[\"dc1\"]";
        stream.get_mut().write_all(answer.as_bytes()).ok()?;
        stream.get_mut().conn.send_close_notify();
        stream.get_mut().flush().ok()?;
        Some(line.trim_end().to_owned())
    });
    (address, server)
}

/// Runs `catalog datacenters` with `flags`, and returns the exit code, stdout and stderr.
fn run_cli_over_https(address: SocketAddr, flags: &[String], verify: bool) -> (u8, String, String) {
    let mut args = vec!["catalog".to_owned(), "datacenters".to_owned(), format!("-http-addr=https://{address}")];
    args.extend_from_slice(flags);
    let variable = |name: &str| (name == "CONSUL_HTTP_SSL_VERIFY" && !verify).then(|| "false".to_owned());
    let shell = crate::cli::CliEnvironment { program: "lictor", variable: &variable };
    let mut out = Vec::new();
    let mut err = Vec::new();
    let code = crate::cli::run(&args, &shell, &mut out, &mut err);
    (code, String::from_utf8(out).unwrap(), String::from_utf8(err).unwrap())
}

fn format_path_flag(name: &str, path: &Path) -> String {
    format!("-{name}={}", path.display())
}

#[test]
fn a_command_sends_a_client_certificate_and_verifies_the_agent() {
    let pki = Pki::new();
    let identity = [
        format_path_flag("client-cert", &pki.file_path("leaf.pem")),
        format_path_flag("client-key", &pki.file_path("leaf.key")),
    ];
    let name = "-tls-server-name=agent.test".to_owned();
    for (trust, verify) in [
        (vec![format_path_flag("ca-file", &pki.file_path("authorities/ca.pem")), name.clone()], true),
        (vec![format_path_flag("ca-path", &pki.file_path("authorities")), name], true),
        (vec![], false),
    ] {
        let (address, server) = serve_once(pki.tls_server_config());
        let done = run_cli_over_https(address, &[&identity[..], &trust].concat(), verify);
        assert_eq!(done, (0, "dc1\n".to_owned(), String::new()), "{trust:?}");
        assert_eq!(server.join().unwrap().unwrap(), "GET /v1/catalog/datacenters HTTP/1.1");
    }
}

#[test]
fn a_command_rejects_an_untrusted_agent_certificate() {
    let pki = Pki::new();
    let identity = [
        format_path_flag("client-cert", &pki.file_path("leaf.pem")),
        format_path_flag("client-key", &pki.file_path("leaf.key")),
    ];
    let authority = format_path_flag("ca-file", &pki.file_path("authorities/ca.pem"));
    for (trust, reason) in [
        (vec![], "x509: certificate signed by unknown authority"),
        (vec![authority], "x509: certificate is not valid for 127.0.0.1"),
    ] {
        let (address, server) = serve_once(pki.tls_server_config());
        let (code, out, err) = run_cli_over_https(address, &[&identity[..], &trust].concat(), true);
        assert_eq!((code, out.as_str(), err.contains(reason)), (1, "", true), "{err}");
        assert_eq!(server.join().unwrap(), None);
    }
}

#[test]
fn a_cli_request_fails_if_the_required_client_certificate_is_missing() {
    let pki = Pki::new();
    let (address, server) = serve_once(pki.tls_server_config());
    let (code, _, err) = run_cli_over_https(address, &[], false);
    assert_eq!(code, 1, "{err}");
    assert_eq!(server.join().unwrap(), None);
}

#[test]
fn a_command_accepts_a_self_signed_agent_certificate_as_the_ca_file() {
    let folder = tempfile::tempdir().unwrap();
    let key = KeyPair::generate().unwrap();
    // Create a self-signed CA certificate like the one that `openssl req -x509` generates.
    let mut wanted = CertificateParams::new(vec!["agent.test".to_owned()]).unwrap();
    wanted.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let certificate = wanted.self_signed(&key).unwrap();
    let file = folder.path().join("agent.pem");
    fs::write(&file, certificate.pem()).unwrap();
    let config = ServerConfig::builder_with_provider(Arc::new(agent_tls::ring_provider()))
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(vec![certificate.der().clone()], PrivateKeyDer::try_from(key.serialize_der()).unwrap())
        .unwrap();
    let (address, server) = serve_once(config);
    let done = run_cli_over_https(
        address,
        &[format_path_flag("ca-file", &file), "-tls-server-name=agent.test".to_owned()],
        true,
    );
    assert_eq!(done, (0, "dc1\n".to_owned(), String::new()));
    assert_eq!(server.join().unwrap().unwrap(), "GET /v1/catalog/datacenters HTTP/1.1");
}
