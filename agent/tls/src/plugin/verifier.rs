//! A verifier that accepts pinned certificates. When it rejects a certificate, the error explains how to pin that
//! certificate.

use std::sync::Arc;

use agent_core::digest::Digest;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls13_signature_with_raw_key};
use rustls::pki_types::{CertificateDer, ServerName, SubjectPublicKeyInfoDer, UnixTime};
use rustls::{CertificateError, DigitallySignedStruct, Error, SignatureScheme};

use crate::certificate::Certificate;
use crate::trusted_server::RSA_BITS_MIN;
use crate::{HandshakeError, version1};

/// Accepts a pinned certificate whatever its version, extensions, names and dates. The server must still prove that it
/// holds the certificate's key.
#[derive(Debug)]
pub(super) struct PinningVerifier {
    pins: Vec<Digest>,
    /// The verifier for certificates that are not pinned. If `None`, all such certificates are rejected.
    issuers: Option<Arc<dyn ServerCertVerifier>>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl PinningVerifier {
    pub(super) fn new(pins: Vec<Digest>, issuers: Option<Arc<dyn ServerCertVerifier>>) -> PinningVerifier {
        PinningVerifier { pins, issuers, algorithms: crate::ring_provider().signature_verification_algorithms }
    }
}

impl ServerCertVerifier for PinningVerifier {
    fn verify_server_cert(
        &self,
        sent: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let certificate = Certificate::read(sent).ok_or(CertificateError::BadEncoding)?;
        if let Some(bits) = certificate.rsa_bits.filter(|bits| *bits < RSA_BITS_MIN) {
            return Err(Error::General(format!(
                "the server's RSA key has {bits} bits, but only keys of at least {RSA_BITS_MIN} bits can be verified: \
                 replace the key, or set tls_skip_verify"
            )));
        }
        let fingerprint = Digest::of(sent);
        if self.pins.contains(&fingerprint) {
            return Ok(ServerCertVerified::assertion());
        }
        let verdict =
            self.issuers.as_ref().map(|issuers| issuers.verify_server_cert(sent, intermediates, name, ocsp, now));
        let reason = match verdict {
            Some(Ok(verified)) => return Ok(verified),
            None => "the server's certificate is not pinned".to_owned(),
            Some(Err(_)) if certificate.subject == certificate.issuer => {
                "the server's certificate is self-signed".to_owned()
            }
            Some(Err(Error::InvalidCertificate(cause))) => {
                HandshakeError::InvalidCertificate { cause, server_name: name.to_str().into_owned() }.to_string()
            }
            Some(Err(other)) => HandshakeError::Other(other).to_string(),
        };
        Err(Error::General(format!("{reason}; if you trust this certificate, add \"{fingerprint}\" to tls_pins")))
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        version1::verify_tls12_signature(message, &public_key(certificate)?, signed, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature_with_raw_key(message, &public_key(certificate)?, signed, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

/// Extracts the key without webpki, which refuses to parse the certificates of many devices.
fn public_key(certificate: &[u8]) -> Result<SubjectPublicKeyInfoDer<'static>, Error> {
    Ok(Certificate::read(certificate).ok_or(CertificateError::BadEncoding)?.public_key.into())
}
