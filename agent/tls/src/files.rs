//! Reads certificates and keys from PEM files. The files are never held open.

use std::io;
use std::sync::Arc;

use agent_compat::{go, text};
use agent_core::state::tables::UnixMs;
use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{CertificateError, Error, InconsistentKeys};

use super::certificate::Certificate;
use super::signature_length::load_key;

/// The error message for a key type that ring cannot sign with, including the remedy.
pub(super) const UNSUPPORTED_KEY_MESSAGE: &str =
    "the key type is not supported: use ECDSA P-256 or P-384, Ed25519, or RSA with 2048 to 4096 bits";

/// Why certificates or a private key could not be read from PEM.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the message documents the fields")]
pub enum PemError {
    /// The file could not be read.
    #[error("open {file}: {}", go::format_io_error(.cause))]
    Unreadable { file: String, cause: io::Error },
    /// The file has no certificate block.
    #[error("{file} contains no certificate")]
    NoCertificate { file: String },
    /// A certificate block of the file is malformed.
    #[error("could not read the certificates in {file}: {cause}")]
    InvalidCertificate { file: String, cause: pem::Error },
    /// The key block of the file is missing or malformed.
    #[error("could not read the key in {file}: {cause}")]
    InvalidKey { file: String, cause: pem::Error },
    /// A chain or key that was given as a string is missing or malformed.
    #[error("could not parse the issued certificate or its key")]
    InvalidText,
}

/// Why a certificate and its private key cannot be used together.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the message documents the fields")]
pub enum KeyError {
    /// The key belongs to another certificate.
    #[error("the key in {key_file} does not belong to the certificate in {cert_file}")]
    Mismatch { cert_file: String, key_file: String },
    /// The key type is unsupported, or the certificate is malformed.
    #[error("could not use {cert_file} with {key_file}: {cause}")]
    Unusable { cert_file: String, key_file: String, cause: String },
}

impl KeyError {
    pub(super) fn new(error: Error, cert_file: &str, key_file: &str) -> KeyError {
        let cert_file = cert_file.to_owned();
        let key_file = key_file.to_owned();
        match error {
            Error::InconsistentKeys(_) => KeyError::Mismatch { cert_file, key_file },
            Error::General(cause) => KeyError::Unusable { cert_file, key_file, cause },
            error => KeyError::Unusable { cert_file, key_file, cause: error.to_string() },
        }
    }
}

/// A certificate chain and private key to present to peers.
#[derive(Debug)]
pub struct OwnCertificate {
    /// The certificate chain, leaf first.
    pub chain: Vec<CertificateDer<'static>>,
    /// The private key of the leaf certificate.
    pub key: PrivateKeyDer<'static>,
}

impl OwnCertificate {
    /// Reads the chain and the key from PEM files.
    ///
    /// # Errors
    /// A file is unreadable or invalid.
    pub fn read(certificate: &str, key: &str) -> Result<OwnCertificate, PemError> {
        let chain = read_certificate_file(certificate)?;
        if chain.is_empty() {
            return Err(PemError::NoCertificate { file: certificate.to_owned() });
        }
        Ok(OwnCertificate { chain, key: read_private_key_file(key)? })
    }

    /// Converts the certificate and key to a rustls certificate resolver. Unlike rustls' own constructor, this function
    /// accepts X.509 version 1 certificates.
    pub(super) fn resolver(&self) -> Result<Arc<SingleCertAndKey>, Error> {
        let key = load_key(&self.key).map_err(|_| Error::General(UNSUPPORTED_KEY_MESSAGE.to_owned()))?;
        let leaf = self.leaf().ok_or(CertificateError::BadEncoding)?;
        if key.public_key().is_some_and(|public| *public != *leaf.public_key) {
            return Err(InconsistentKeys::KeyMismatch.into());
        }
        Ok(Arc::new(CertifiedKey::new(self.chain.clone(), key).into()))
    }

    /// Parses the leaf certificate.
    pub(super) fn leaf(&self) -> Option<Certificate> {
        Certificate::read(self.chain.first()?)
    }

    /// Returns the expiry time of the leaf certificate.
    pub(super) fn expiry_ms(&self) -> Option<UnixMs> {
        self.leaf().map(|leaf| leaf.until_ms)
    }

    /// Parses the chain and the key from PEM strings.
    ///
    /// # Errors
    /// The chain is empty, or either string is invalid.
    pub fn from_pem(chain: &str, key: &str) -> Result<OwnCertificate, PemError> {
        let chain = CertificateDer::pem_slice_iter(chain.as_bytes()).collect::<Result<Vec<_>, _>>();
        let key = PrivateKeyDer::from_pem_slice(key.as_bytes());
        match (chain, key) {
            (Ok(chain), Ok(key)) if !chain.is_empty() => Ok(OwnCertificate { chain, key }),
            _ => Err(PemError::InvalidText),
        }
    }
}

/// Reads all certificates from a PEM file. The result may be empty.
///
/// # Errors
/// The file is unreadable or invalid.
pub fn read_certificate_file(file: &str) -> Result<Vec<CertificateDer<'static>>, PemError> {
    let pem = read(file)?;
    CertificateDer::pem_slice_iter(&pem)
        .collect::<Result<_, _>>()
        .map_err(|cause| PemError::InvalidCertificate { file: file.to_owned(), cause })
}

fn read_private_key_file(file: &str) -> Result<PrivateKeyDer<'static>, PemError> {
    PrivateKeyDer::from_pem_slice(&read(file)?).map_err(|cause| PemError::InvalidKey { file: file.to_owned(), cause })
}

/// Reads a PEM file, removing any byte order mark and converting UTF-16 to UTF-8.
fn read(file: &str) -> Result<Vec<u8>, PemError> {
    let bytes = std::fs::read(file).map_err(|cause| PemError::Unreadable { file: file.to_owned(), cause })?;
    Ok(match text::decode(&bytes) {
        Ok(text) => text.into_owned().into_bytes(),
        // Keep the raw bytes if decoding fails, because the text between PEM blocks may contain names in other
        // encodings.
        Err(_) => bytes,
    })
}
