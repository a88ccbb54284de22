//! Accepts clients whose certificate is signed by a trusted CA, or is itself listed in `ca_file`.

use std::sync::Arc;

use rustls::crypto::WebPkiSupportedAlgorithms;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{CertificateError, DistinguishedName, Error};

use super::roots::TrustedRoots;
use super::signatures::verifies_signatures;

/// Verifies client certificates.
#[derive(Debug)]
pub(super) struct TrustedClientVerifier {
    roots: Arc<TrustedRoots>,
    /// The verifier that builds certificate paths, or `None` if no trusted certificate is a CA.
    paths: Option<Arc<dyn ClientCertVerifier>>,
    is_mandatory: bool,
    algorithms: WebPkiSupportedAlgorithms,
}

impl TrustedClientVerifier {
    /// Creates a verifier that fails the handshake of a client without a certificate.
    pub fn mandatory(roots: Arc<TrustedRoots>) -> TrustedClientVerifier {
        let provider = Arc::new(crate::ring_provider());
        let algorithms = provider.signature_verification_algorithms;
        let paths = WebPkiClientVerifier::builder_with_provider(Arc::new(roots.authorities().clone()), provider);
        TrustedClientVerifier { roots, paths: paths.build().ok(), is_mandatory: true, algorithms }
    }

    /// Creates a verifier that checks a certificate only if the client presents one.
    pub fn optional(roots: Arc<TrustedRoots>) -> TrustedClientVerifier {
        TrustedClientVerifier { is_mandatory: false, ..TrustedClientVerifier::mandatory(roots) }
    }
}

impl ClientCertVerifier for TrustedClientVerifier {
    fn client_auth_mandatory(&self) -> bool {
        self.is_mandatory
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.paths.as_ref().map_or(&[], |paths| paths.root_hint_subjects())
    }

    fn verify_client_cert(
        &self,
        sent: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.roots.verify_in_time(sent, now, |now| match self.roots.verify_pinned_or_v1_certificate(sent, now) {
            Some(result) => result.map(|()| ClientCertVerified::assertion()),
            None => {
                self.paths.as_ref().ok_or(CertificateError::UnknownIssuer)?.verify_client_cert(sent, intermediates, now)
            }
        })
    }

    verifies_signatures!(algorithms);
}
