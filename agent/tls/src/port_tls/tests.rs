//! Tests a TLS port over loopback: accepted clients, rejected clients and PEM file encodings.

use std::fs;
use std::net::Ipv4Addr;

use agent_node_rules::health::spec::TlsOptions;
use agent_runtime::env::Env;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::*;
use crate::TlsConnector;
use crate::test_files::Files;

const PLAINTEXT_REFUSAL_MESSAGE: &str = "TLS only\n";

/// Returns port settings that use these files.
fn port_settings_for(files: &Files) -> PortTlsSettings {
    PortTlsSettings {
        cert_file: files.path("leaf.pem"),
        key_file: files.path("leaf.key"),
        ca_file: files.path("ca.pem"),
        handshake_timeout: Duration::from_secs(30),
        ..PortTlsSettings::default()
    }
}

/// Returns a client that trusts the test CA, optionally with a client certificate from that CA.
fn client_trusting_test_ca(files: &Files, with_certificate: bool) -> TlsConnector {
    let roots = TrustedRoots::read(&files.path("ca.pem"), "").expect("a good file").expect("there is one");
    let connector = TlsConnector::trusting(roots);
    let own = || OwnCertificate::read(&files.path("leaf.pem"), &files.path("leaf.key")).expect("good files");
    if with_certificate { connector.with_client_certificate(own()) } else { connector }
}

/// Starts an echo server that handles one connection at a time.
async fn start_echo_server(tls: &Arc<PortTls>, settings: &PortTlsSettings) -> std::net::SocketAddr {
    let env = Env::real();
    let listener = env.network.listen(&ListenAddress::Tcp((Ipv4Addr::LOCALHOST, 0).into())).await.expect("a free port");
    let ListenAddress::Tcp(address) = listener.local_address() else { panic!("it listens on TCP") };
    let listener = tls.wrap_listener(listener, settings.handshake_timeout, PLAINTEXT_REFUSAL_MESSAGE);
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let mut bytes = [0; 64];
            while let Ok(count @ 1..) = stream.read(&mut bytes).await {
                let _ = stream.write_all(&bytes[..count]).await;
                let _ = stream.flush().await;
            }
            let _ = stream.shutdown().await;
        }
    });
    address
}

/// Sends `hello` and returns the response.
async fn echo(address: std::net::SocketAddr, client: &TlsConnector) -> Result<String, String> {
    let stream = TcpStream::connect(address).await.map_err(|error| error.to_string())?;
    let mut session = client
        .connect(stream, "localhost", &TlsOptions::default(), &[b"http/1.1"])
        .await
        .map_err(|error| error.to_string())?;
    session.write_all(b"hello").await.map_err(|error| error.to_string())?;
    let mut read = [0; 5];
    session.read_exact(&mut read).await.map_err(|error| error.to_string())?;
    Ok(String::from_utf8_lossy(&read).into_owned())
}

#[tokio::test]
async fn a_tls_port_serves_only_tls_clients() {
    let files = Files::new();
    let tls = Arc::default();
    let settings = port_settings_for(&files);
    PortTls::load(&tls, &settings).await.expect("good files");
    let address = start_echo_server(&tls, &settings).await;
    assert_eq!(echo(address, &client_trusting_test_ca(&files, false)).await.as_deref(), Ok("hello"));

    let mut plain = TcpStream::connect(address).await.expect("it listens");
    plain.write_all(b"GET / HTTP/1.1\r\n\r\n").await.expect("it reads");
    let mut said = String::new();
    plain.read_to_string(&mut said).await.expect("it ends in order");
    assert_eq!(said, PLAINTEXT_REFUSAL_MESSAGE);
}

#[tokio::test]
async fn verify_incoming_requires_a_trusted_client_certificate() {
    let files = Files::new();
    let tls = Arc::default();
    let settings = PortTlsSettings { verify_incoming: true, ..port_settings_for(&files) };
    PortTls::load(&tls, &settings).await.expect("good files");
    let address = start_echo_server(&tls, &settings).await;
    assert_eq!(echo(address, &client_trusting_test_ca(&files, true)).await.as_deref(), Ok("hello"));
    let refused = echo(address, &client_trusting_test_ca(&files, false)).await.expect_err("it has no certificate");
    assert!(refused.contains("CertificateRequired"), "{refused}");
    let other = Files::new();
    fs::copy(files.path("ca.pem"), other.path("ca.pem")).expect("both are there");
    assert!(echo(address, &client_trusting_test_ca(&other, true)).await.is_err(), "another authority's");
}

#[tokio::test]
async fn an_idle_client_is_disconnected_after_the_handshake_timeout() {
    let files = Files::new();
    let tls = Arc::default();
    let settings = PortTlsSettings { handshake_timeout: Duration::from_millis(20), ..port_settings_for(&files) };
    PortTls::load(&tls, &settings).await.expect("good files");
    let mut silent = TcpStream::connect(start_echo_server(&tls, &settings).await).await.expect("it listens");
    assert_eq!(silent.read(&mut [0]).await.expect("it ends in order"), 0);
}

#[tokio::test]
async fn a_failed_reload_reports_the_file_name_and_keeps_the_old_configuration() {
    let files = Files::new();
    let tls = Arc::default();
    let settings = port_settings_for(&files);
    PortTls::load(&tls, &settings).await.expect("good files");
    let address = start_echo_server(&tls, &settings).await;
    files.write("other.key", &files.issue("localhost").key);
    files.write("empty.pem", "# nothing yet\n");
    let cert = files.path("leaf.pem");
    let key = files.path("leaf.key");
    let other = files.path("other.key");
    let empty = files.path("empty.pem");
    let missing = files.path("missing.pem");
    let with = |cert_file: &str, key_file: &str| PortTlsSettings {
        cert_file: cert_file.to_owned(),
        key_file: key_file.to_owned(),
        ..settings.clone()
    };
    for (settings, reason) in [
        (with("", ""), "no TLS certificate is configured: set cert_file and key_file".to_owned()),
        (with(&missing, &key), format!("open {missing}: no such file or directory")),
        (with(&empty, &key), format!("{empty} contains no certificate")),
        (with(&key, &key), format!("{key} contains no certificate")),
        (with(&cert, &other), format!("the key in {other} does not belong to the certificate in {cert}")),
        (
            PortTlsSettings { verify_incoming: true, ca_file: String::new(), ..settings.clone() },
            "verify_incoming needs a CA to verify clients: set ca_file or ca_path".to_owned(),
        ),
    ] {
        assert_eq!(PortTls::load(&tls, &settings).await.unwrap_err().to_string(), reason);
        assert_eq!(echo(address, &client_trusting_test_ca(&files, false)).await.as_deref(), Ok("hello"));
    }
}

#[tokio::test]
async fn pem_files_are_read_with_any_encoding_and_line_ending() {
    let files = Files::new();
    let certificate = fs::read_to_string(files.path("leaf.pem")).expect("it was written");
    let wide = |text: &str| {
        let units = text.encode_utf16().flat_map(u16::to_le_bytes);
        [0xFF, 0xFE].into_iter().chain(units).collect::<Vec<u8>>()
    };
    for saved in [
        certificate.replace('\n', "\r\n").into_bytes(),
        format!("\u{feff}{certificate}").into_bytes(),
        wide(&certificate),
        [b"subject=O = Caf\xe9\n", certificate.as_bytes()].concat(),
        format!("{certificate}\n{}", files.ca.certificate).into_bytes(),
    ] {
        fs::write(files.path("leaf.pem"), &saved).expect("the folder is there");
        assert_eq!(
            PortTls::default().load(&port_settings_for(&files)).await.map_err(|error| error.to_string()),
            Ok(()),
            "{:?}",
            String::from_utf8_lossy(&saved)
        );
    }
}
