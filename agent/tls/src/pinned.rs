//! Connects to a server whose CA is known only by its digest, as in an invitation.

use std::sync::Arc;

use agent_core::digest::Digest;
use agent_core::state::tables::UnixMs;
use agent_node_rules::health::spec::TlsOptions;
use agent_runtime::env::{Clock, Stream};
use rustls::client::danger::{ServerCertVerified, ServerCertVerifier};
use rustls::crypto::WebPkiSupportedAlgorithms;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{ClientConfig, Error};

use super::clock::TlsClock;
use super::connector::handshake;
use super::explain::HandshakeError;
use super::roots::TrustedRoots;
use super::signatures::verifies_signatures;
use super::trusted_server::TrustedServerVerifier;

/// Why [`connect_with_pinned_ca`] failed.
#[derive(Debug, thiserror::Error)]
pub enum PinnedCaError {
    /// rustls rejects the client configuration.
    #[error(transparent)]
    Config(#[from] Error),
    /// The handshake failed.
    #[error(transparent)]
    Handshake(HandshakeError),
}

/// Performs the TLS handshake with `server_name`. The server's chain must include the CA whose digest is `authority`.
/// The clock may be slow, but `last_known_ms` has passed.
///
/// # Errors
/// The handshake or the verification failed.
pub async fn connect_with_pinned_ca(
    stream: Box<dyn Stream>,
    authority: Digest,
    server_name: &str,
    clock: Arc<dyn Clock>,
    last_known_ms: UnixMs,
) -> Result<Box<dyn Stream>, PinnedCaError> {
    let provider = Arc::new(crate::ring_provider());
    let verifier =
        Arc::new(PinnedCaVerifier { authority, algorithms: provider.signature_verification_algorithms, last_known_ms });
    let mut config = ClientConfig::builder_with_provider(provider)
        // Every server supports TLS 1.3, which satisfies any `tls_min_version` and `tls_cipher_suites`.
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .dangerous()
        .with_custom_certificate_verifier(verifier)
        .with_no_client_auth();
    config.time_provider = Arc::new(TlsClock(clock));
    match handshake(Arc::new(config), stream, server_name, &TlsOptions::default()).await {
        Ok(stream) => Ok(Box::new(stream)),
        Err(error) => Err(PinnedCaError::Handshake(error)),
    }
}

#[derive(Debug)]
struct PinnedCaVerifier {
    authority: Digest,
    algorithms: WebPkiSupportedAlgorithms,
    last_known_ms: UnixMs,
}

impl ServerCertVerifier for PinnedCaVerifier {
    fn verify_server_cert(
        &self,
        sent: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let authority = intermediates.iter().find(|found| Digest::of(found) == self.authority);
        let authority = authority.ok_or_else(|| {
            Error::General("the server's certificate is not signed by the CA in the invitation".to_owned())
        })?;
        let mut roots = TrustedRoots::none().allowing_for_slow_clock(self.last_known_ms);
        roots.add(authority)?;
        let trusted =
            TrustedServerVerifier { roots: Arc::new(roots), verifies_name: true, algorithms: self.algorithms };
        trusted.verify_server_cert(sent, intermediates, name, response, now)
    }

    verifies_signatures!(algorithms);
}
