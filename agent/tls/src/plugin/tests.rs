//! Handshakes with a server in the same process.

use rustls::ServerConfig;
use rustls::crypto::ring;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::*;
use crate::test_files::Files;

/// Connects to a server that uses this certificate and key, and returns the text that the server sends. The server then
/// closes the connection without `close_notify`.
async fn read_text_from_server(
    certificate: &str,
    key: &str,
    tls12_only: bool,
    settings: PluginTls,
) -> Result<String, String> {
    let own = OwnCertificate::from_pem(certificate, key).unwrap();
    let own = CertifiedKey::new(own.chain, ring::sign::any_supported_type(&own.key).unwrap());
    let version = if tls12_only { &rustls::version::TLS12 } else { &rustls::version::TLS13 };
    let config =
        ServerConfig::builder_with_provider(Protocols::default().provider()).with_protocol_versions(&[version]);
    let config = config.unwrap().with_no_client_auth().with_cert_resolver(Arc::new(SingleCertAndKey::from(own)));
    let (client, server) = tokio::io::duplex(64 << 10);
    tokio::spawn(async move {
        let mut stream = tokio_rustls::TlsAcceptor::from(Arc::new(config)).accept(server).await?;
        stream.write_all(b"hello").await?;
        stream.flush().await
    });
    let default = default_config().await.unwrap();
    let settings = Arc::new(settings);
    let session = connect(&default, Some(&settings), Box::new(client), "device.test").await;
    let mut text = String::new();
    session.map_err(|error| error.to_string())?.read_to_string(&mut text).await.unwrap();
    Ok(text)
}

fn settings_with_trust(trust: ServerTrust) -> PluginTls {
    PluginTls { trust, ..PluginTls::default() }
}

#[tokio::test]
async fn a_pinned_certificate_is_accepted_only_if_the_server_has_the_private_key() {
    let files = Files::new();
    let expired = files.issue_with_expiry("other.test", 1_000_000_000_000);
    let other = files.issue("other.test");
    let pinned =
        settings_with_trust(ServerTrust::Pins(vec![Digest::of(&parse_ca_pem(&expired.certificate).unwrap()[0])]));
    for tls12_only in [true, false] {
        assert_eq!(
            read_text_from_server(&expired.certificate, &expired.key, tls12_only, pinned.clone()).await.unwrap(),
            "hello"
        );
        assert!(read_text_from_server(&expired.certificate, &other.key, tls12_only, pinned.clone()).await.is_err());
        let error =
            read_text_from_server(&other.certificate, &other.key, tls12_only, pinned.clone()).await.unwrap_err();
        assert!(error.contains("is not pinned"), "{error}");
    }
}

#[tokio::test]
async fn a_certificate_from_a_private_ca_must_have_the_server_name_and_valid_dates() {
    let files = Files::new();
    let indented = settings_with_trust(ServerTrust::CaPem(files.ca.certificate.replace('\n', "\n    ")));
    let renamed = PluginTls { server_name: "other.test".to_owned(), ..indented.clone() };
    for (server, settings, expected) in [
        (files.issue("device.test"), &indented, "hello"),
        (files.issue("other.test"), &indented, "is not valid for device.test"),
        (files.issue("other.test"), &renamed, "hello"),
        (files.issue_with_expiry("device.test", 1_000_000_000_000), &indented, "has expired"),
        (Files::new().issue("device.test"), &indented, "unknown authority"),
    ] {
        let (Ok(text) | Err(text)) =
            read_text_from_server(&server.certificate, &server.key, false, settings.clone()).await;
        assert!(text.contains(expected), "{expected}: {text}");
    }
}

#[tokio::test]
async fn connecting_fails_if_the_ca_file_is_unusable() {
    let files = Files::new();
    let server = files.issue("device.test");
    for (name, expected) in [("missing", "no such file"), ("", "not a regular file"), ("leaf.key", "no certificate")] {
        let settings = settings_with_trust(ServerTrust::CaFile(files.path(name)));
        let error = read_text_from_server(&server.certificate, &server.key, false, settings).await.unwrap_err();
        assert!(error.contains(expected), "{error}");
    }
}
