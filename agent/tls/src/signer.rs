//! Uses a certificate to identify the signer of a message. An expired certificate is accepted, because an agent must be
//! able to renew its certificate after a long outage.

use std::time::Duration;

use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, UnixTime};
use webpki::{EndEntityCert, KeyUsage};

use super::certificate::validity_of;

/// Why the signer of a message could not be identified.
#[derive(Debug, thiserror::Error)]
pub enum SignerError {
    /// The certificate or the CA certificate is not valid PEM.
    #[error(transparent)]
    InvalidPem(pem::Error),
    /// The certificate could not be parsed.
    #[error("could not parse the certificate")]
    Malformed,
    /// The certificate could not be verified against the CA.
    #[error("the certificate was not issued by this datacenter's CA: {0}")]
    Untrusted(webpki::Error),
    /// The certificate's key did not sign the message.
    #[error("the request's signature does not match the certificate that was sent with the request")]
    WrongSignature,
}

/// Returns the names in the certificate `pem`, after verifying that `authority` issued the certificate and that the
/// certificate's key signed `message`. Both certificates are PEM.
///
/// # Errors
/// A certificate is malformed, or either verification fails.
pub fn verify_and_get_signer_names(
    authority: &str,
    pem: &str,
    message: &[u8],
    signature: &[u8],
) -> Result<Vec<String>, SignerError> {
    let read = |pem: &str| CertificateDer::from_pem_slice(pem.as_bytes()).map_err(SignerError::InvalidPem);
    let authority = read(authority)?;
    let certificate = read(pem)?;
    let anchor = webpki::anchor_from_trusted_cert(&authority).map_err(SignerError::Untrusted)?;
    let signer = EndEntityCert::try_from(&certificate).map_err(SignerError::Untrusted)?;
    // Verify as of the start of the validity period, so that expiry is ignored.
    let (began_ms, _) = validity_of(pem).ok_or(SignerError::Malformed)?;
    let began = UnixTime::since_unix_epoch(Duration::from_millis(began_ms));
    let algorithms = webpki::ALL_VERIFICATION_ALGS;
    let anchors = [anchor];
    signer
        .verify_for_usage(algorithms, &anchors, &[], began, KeyUsage::client_auth(), None, None)
        .map_err(SignerError::Untrusted)?;
    signer
        .verify_signature(webpki::ring::ECDSA_P256_SHA256, message, signature)
        .map_err(|_| SignerError::WrongSignature)?;
    Ok(signer.valid_dns_names().chain(signer.valid_uri_names()).map(str::to_owned).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::issue::{CertificateKeyPair, CertificateNames, SigningCa, Validity, create_ca};

    #[test]
    fn a_signature_is_verified_even_if_the_signers_certificate_has_expired() {
        let long = Validity { from_ms: 0, until_ms: 10 * 86_400_000 };
        let [ours, theirs] = [create_ca("ours", &[], long).unwrap(), create_ca("theirs", &[], long).unwrap()];
        let key = CertificateKeyPair::generate().unwrap();
        let other_key = CertificateKeyPair::generate().unwrap();
        let names = CertificateNames {
            common_name: "client.dc1.consul".to_owned(),
            dns_names: vec!["client.dc1.consul".to_owned()],
            uris: vec!["spiffe://consul/agent/client/dc/dc1/id/n1".to_owned()],
            ..CertificateNames::default()
        };
        let signer = SigningCa::read(ours.certificate.as_bytes(), ours.key.as_bytes()).unwrap();
        let certificate =
            signer.sign(&key.public_key_der(), &names, Validity { from_ms: 1000, until_ms: 2000 }).unwrap();

        let signed = |key: &CertificateKeyPair| key.sign(b"message").unwrap();
        let ask = |authority: &str, message: &[u8], signature: &[u8]| {
            verify_and_get_signer_names(authority, &certificate, message, signature)
        };
        let known = ask(&ours.certificate, b"message", &signed(&key)).unwrap();
        assert_eq!(known, ["client.dc1.consul", "spiffe://consul/agent/client/dc/dc1/id/n1"]);
        assert!(ask(&ours.certificate, b"another", &signed(&key)).is_err());
        assert!(ask(&ours.certificate, b"message", &signed(&other_key)).is_err());
        assert!(ask(&theirs.certificate, b"message", &signed(&key)).is_err());
    }
}
