//! A complete TLS 1.2 or 1.3 handshake with current cipher suites.

use std::io::{self, Read, Write};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use lictor_plugin::{Result, anyhow};
use rustls::client::ResolvesClientCert;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::sign::CertifiedKey;
use rustls::{ClientConfig, ClientConnection, DigitallySignedStruct, Error, SignatureScheme};

use crate::{Handshake, HandshakeOutcome, crypto};

/// The schemes for RSA-PSS keys, Brainpool curves and ML-DSA. A server with such a key accepts no other.
const RARE_SIGNATURE_SCHEMES: [u16; 9] = [0x0809, 0x080a, 0x080b, 0x081a, 0x081b, 0x081c, 0x0904, 0x0905, 0x0906];

/// Performs the handshake. Fails if the server has sent no certificates, or needs something that rustls lacks.
pub fn handshake(stream: &mut (impl Read + Write), name: ServerName<'static>) -> Result<Handshake> {
    let recorder = Arc::new(HandshakeRecorder::default());
    let config = ClientConfig::builder_with_provider(Arc::new(crypto::provider()))
        .with_safe_default_protocol_versions()?
        .dangerous()
        .with_custom_certificate_verifier(recorder.clone())
        .with_client_cert_resolver(recorder.clone());
    let mut connection = ClientConnection::new(Arc::new(config), name)?;
    let mut result = Ok(());
    while connection.is_handshaking() && result.is_ok() {
        result = connection.complete_io(stream).map(drop);
    }
    let ending = match result {
        Ok(()) => {
            // Close the connection properly, because some devices accept only one connection at a time and would
            // otherwise keep this connection open.
            connection.send_close_notify();
            let _ = connection.write_tls(stream);
            HandshakeOutcome::Normal
        }
        Err(error) if recorder.chain.get().is_none() || is_raised_by_rustls(&error) => {
            return Err(anyhow!(describe_handshake_error(&error)));
        }
        Err(_) if recorder.is_client_certificate_requested.load(Ordering::Relaxed) => {
            HandshakeOutcome::NeedsClientCertificate
        }
        Err(error) => HandshakeOutcome::Failed(describe_handshake_error(&error)),
    };
    Ok(Handshake { chain: recorder.chain.get().cloned().unwrap_or_default(), ending })
}

/// Whether the local rustls client ended the handshake, for example because the server chose an unsupported curve.
fn is_raised_by_rustls(error: &io::Error) -> bool {
    as_rustls_error(error).is_some_and(|error| !matches!(error, Error::AlertReceived(_)))
}

fn as_rustls_error(error: &io::Error) -> Option<&Error> {
    error.get_ref()?.downcast_ref()
}

/// Describes an error of a handshake.
pub fn describe_handshake_error(error: &io::Error) -> String {
    use io::ErrorKind::{BrokenPipe, ConnectionAborted, ConnectionReset, UnexpectedEof};
    match (error.kind(), as_rustls_error(error)) {
        (_, Some(Error::InvalidMessage(_))) => "the response is not TLS; check the port and starttls".to_owned(),
        (BrokenPipe | ConnectionAborted | ConnectionReset | UnexpectedEof, _) => {
            "the server closed the connection".to_owned()
        }
        _ if error.raw_os_error().is_some() => "the connection broke".to_owned(),
        _ => error.to_string(),
    }
}

/// Records what the server has sent, and accepts any certificate chain. Signatures are not verified either, because
/// they prove nothing unless the chain leads to a trusted CA.
#[derive(Debug, Default)]
struct HandshakeRecorder {
    chain: OnceLock<Vec<Vec<u8>>>,
    is_client_certificate_requested: AtomicBool,
}

impl ServerCertVerifier for HandshakeRecorder {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let rest = others.iter().map(|other| other.to_vec());
        self.chain.get_or_init(|| std::iter::once(leaf.to_vec()).chain(rest).collect());
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        let named = [
            SignatureScheme::ECDSA_NISTP256_SHA256,
            SignatureScheme::ECDSA_NISTP384_SHA384,
            SignatureScheme::ECDSA_NISTP521_SHA512,
            SignatureScheme::ED25519,
            SignatureScheme::ED448,
            SignatureScheme::RSA_PSS_SHA256,
            SignatureScheme::RSA_PSS_SHA384,
            SignatureScheme::RSA_PSS_SHA512,
            SignatureScheme::RSA_PKCS1_SHA256,
            SignatureScheme::RSA_PKCS1_SHA384,
            SignatureScheme::RSA_PKCS1_SHA512,
        ];
        named.into_iter().chain(RARE_SIGNATURE_SCHEMES.map(SignatureScheme::from)).collect()
    }
}

impl ResolvesClientCert for HandshakeRecorder {
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        self.is_client_certificate_requested.store(true, Ordering::Relaxed);
        None
    }

    fn has_certs(&self) -> bool {
        false
    }
}
