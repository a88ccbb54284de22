//! Connects to a server whose CA is not known yet. The caller authenticates the server's certificate afterward.

use std::sync::Arc;

use agent_node_rules::health::spec::TlsOptions;
use agent_runtime::env::Stream;
use rustls::pki_types::CertificateDer;
use rustls::{ClientConfig, version};

use super::PinnedCaError;
use super::connector::handshake;
use super::sites::AnyCertificateVerifier;

/// Performs the TLS handshake, and returns the server's certificate chain. The handshake verifies only that the server
/// has the private key of the first certificate.
///
/// # Errors
/// The handshake failed.
pub async fn connect_unverified(
    stream: Box<dyn Stream>,
) -> Result<(Box<dyn Stream>, Vec<CertificateDer<'static>>), PinnedCaError> {
    let provider = Arc::new(crate::ring_provider());
    let verifier = Arc::new(AnyCertificateVerifier(provider.signature_verification_algorithms));
    let config = ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&version::TLS13])?
        .dangerous()
        .with_custom_certificate_verifier(verifier)
        .with_no_client_auth();
    let session = handshake(Arc::new(config), stream, "localhost", &TlsOptions::default()).await;
    let session = session.map_err(PinnedCaError::Handshake)?;
    let chain = session.get_ref().1.peer_certificates().unwrap_or_default().to_vec();
    Ok((Box::new(session), chain))
}
