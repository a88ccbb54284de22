//! Connects to a server whose CA is known only by its digest, as in an invitation.

use std::sync::Arc;

use agent_core::health::spec::TlsOptions;
use agent_core::plugin::digest::Digest;
use agent_runtime::env::{Clock, Stream};
use rustls::client::danger::{ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{WebPkiSupportedAlgorithms, ring};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{ClientConfig, Error};

use super::clock::TlsClock;
use super::connector::handshake;
use super::roots::TrustedRoots;
use super::signatures::verifies_signatures;
use super::trusted_server::TrustedServer;

/// Shakes hands with a server that has to prove to be `server_name`, by an authority whose certificate it sends along.
///
/// # Errors
/// It does not; or it speaks no TLS.
pub async fn connect_with_pinned_ca(
    stream: Box<dyn Stream>,
    authority: Digest,
    server_name: &str,
    clock: Arc<dyn Clock>,
) -> Result<Box<dyn Stream>, String> {
    let provider = Arc::new(ring::default_provider());
    let verifier = PinnedServer { authority, algorithms: provider.signature_verification_algorithms };
    let mut config = ClientConfig::builder_with_provider(provider)
        // Every server supports TLS 1.3, which satisfies any `tls_min_version` and `tls_cipher_suites`.
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(|error| error.to_string())?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier))
        .with_no_client_auth();
    config.time_provider = Arc::new(TlsClock(clock));
    Ok(Box::new(handshake(Arc::new(config), stream, server_name, &TlsOptions::default()).await?))
}

#[derive(Debug)]
struct PinnedServer {
    authority: Digest,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for PinnedServer {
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
        let mut roots = TrustedRoots::none();
        roots.add(authority)?;
        let trusted = TrustedServer { roots: Arc::new(roots), verifies_name: true, algorithms: self.algorithms };
        trusted.verify_server_cert(sent, intermediates, name, response, now)
    }

    verifies_signatures!(algorithms);
}
