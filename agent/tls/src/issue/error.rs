//! Errors that occur while reading a CA or a key, or while issuing a certificate.

use rustls::pki_types::pem;
use rustls::server::VerifierBuilderError;

use crate::files::UNSUPPORTED_KEY_MESSAGE;

/// Why a certificate or a private key could not be parsed for use in issuing certificates.
#[derive(Debug, thiserror::Error)]
pub enum ParseError {
    /// The CA's certificate is not valid PEM.
    #[error("the CA file contains no certificate: {0}")]
    CaCertificatePem(pem::Error),
    /// The CA's certificate is not valid X.509.
    #[error("the CA file contains no valid X.509 certificate")]
    CaCertificate,
    /// The CA's key is not valid PEM.
    #[error("the CA key file contains no private key: {0}")]
    CaKeyPem(pem::Error),
    /// The CA's key has an unsupported type.
    #[error("could not use the CA's key: {UNSUPPORTED_KEY_MESSAGE}")]
    CaKeyType,
    /// A service mesh certificate is not valid PEM.
    #[error("no PEM-encoded certificate found: {0}")]
    MeshCertificatePem(pem::Error),
    /// The new root certificate of the service mesh is not valid X.509.
    #[error("could not parse the new root certificate")]
    MeshRoot,
    /// The key of a service mesh root is not valid PEM.
    #[error("PrivateKey contains no PEM-encoded key: {0}")]
    MeshKeyPem(pem::Error),
    /// The key that a template supplied is not valid PEM.
    #[error("the text contains no PEM private key")]
    SuppliedKeyPem,
    /// The key that a template supplied has an unsupported type.
    #[error("could not use the key: {UNSUPPORTED_KEY_MESSAGE}")]
    SuppliedKeyType,
}

/// Why a key or a certificate could not be created.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the message documents the fields")]
pub enum IssuanceError {
    /// A requested DNS name is invalid.
    #[error("{name:?} is not a valid DNS name")]
    InvalidDnsName { name: String },
    /// A requested URI is invalid.
    #[error("{uri:?} is not a valid URI")]
    InvalidUri { uri: String },
    /// The requested validity period cannot be encoded.
    #[error("the certificate's expiry date is out of range")]
    DateOutOfRange,
    /// The public key to be certified is malformed, or has an unsupported type.
    #[error("could not issue the certificate: unsupported public key type")]
    UnsupportedPublicKey,
    /// The new certificate would not be accepted, for example because of the CA's name constraints.
    #[error("the CA cannot issue a valid certificate for {name:?}: {cause}")]
    NotPermitted { name: String, cause: rustls::Error },
    /// The CA's certificate or key could not be parsed.
    #[error(transparent)]
    Parse(#[from] ParseError),
    /// The CA's certificate cannot serve as a trust anchor.
    #[error("the CA certificate is invalid: {0}")]
    InvalidCa(rustls::Error),
    /// The CA's key belongs to another certificate.
    #[error("the CA's private key does not match the CA certificate")]
    CaKeyMismatch,
    /// The verifier that checks the new certificate could not be built.
    #[error(transparent)]
    Verifier(#[from] VerifierBuilderError),
    /// rcgen could not generate or parse a key, or could not encode or sign data.
    #[error("could not issue the certificate: {0}")]
    Rcgen(rcgen::Error),
    /// The final signing step failed. That step replaces the issuer name with the exact bytes of the CA's subject, and
    /// signs the certificate again.
    #[error("the certificate could not be signed")]
    Signing,
    /// No random bytes are available.
    #[error("the system's random number generator failed")]
    Random,
}
