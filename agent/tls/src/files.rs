//! Reads certificates and keys from PEM files. The files are never held open.

use std::sync::Arc;

use agent_compat::{go, text};
use agent_core::state::tables::UnixMs;
use rustls::crypto::ring;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{CertificateError, Error, InconsistentKeys};

use super::certificate::Certificate;

/// The error message for a key type that ring cannot sign with, including the remedy.
pub(super) const UNSUPPORTED_KEY: &str =
    "the key type is not supported: use ECDSA P-256 or P-384, Ed25519, or RSA with 2048 to 4096 bits";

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
    pub fn read(certificate: &str, key: &str) -> Result<OwnCertificate, String> {
        let chain = certificates(certificate)?;
        if chain.is_empty() {
            return Err(format!("{certificate} contains no certificate"));
        }
        Ok(OwnCertificate { chain, key: private_key(key)? })
    }

    /// Converts the certificate and key to a rustls certificate resolver. rustls' own constructor rejects X.509 version
    /// 1.
    pub(super) fn resolver(&self) -> Result<Arc<SingleCertAndKey>, Error> {
        let key = ring::sign::any_supported_type(&self.key).map_err(|_| Error::General(UNSUPPORTED_KEY.to_owned()))?;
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
    pub(super) fn until_ms(&self) -> Option<UnixMs> {
        self.leaf().map(|leaf| leaf.until_ms)
    }

    /// Parses the chain and the key from PEM strings.
    ///
    /// # Errors
    /// The chain is empty, or either string is invalid.
    pub fn of_pem(chain: &str, key: &str) -> Result<OwnCertificate, String> {
        let chain = CertificateDer::pem_slice_iter(chain.as_bytes()).collect::<Result<Vec<_>, _>>();
        let key = PrivateKeyDer::from_pem_slice(key.as_bytes());
        match (chain, key) {
            (Ok(chain), Ok(key)) if !chain.is_empty() => Ok(OwnCertificate { chain, key }),
            _ => Err("could not parse the issued certificate or its key".to_owned()),
        }
    }
}

/// Reads all certificates from a PEM file. The result may be empty.
///
/// # Errors
/// The file is unreadable or invalid.
pub fn certificates(file: &str) -> Result<Vec<CertificateDer<'static>>, String> {
    let pem = read(file)?;
    CertificateDer::pem_slice_iter(&pem)
        .collect::<Result<_, _>>()
        .map_err(|error| format!("could not read the certificates in {file}: {error}"))
}

/// Explains why a certificate cannot be presented.
pub(super) fn describe_key_error(error: &Error, cert_file: &str, key_file: &str) -> String {
    match error {
        Error::InconsistentKeys(_) => {
            format!("the key in {key_file} does not belong to the certificate in {cert_file}")
        }
        Error::General(cause) => format!("could not use {cert_file} with {key_file}: {cause}"),
        error => format!("could not use {cert_file} with {key_file}: {error}"),
    }
}

fn private_key(file: &str) -> Result<PrivateKeyDer<'static>, String> {
    PrivateKeyDer::from_pem_slice(&read(file)?).map_err(|error| format!("could not read the key in {file}: {error}"))
}

/// Reads a PEM file, removing any byte order mark and converting UTF-16 to UTF-8.
fn read(file: &str) -> Result<Vec<u8>, String> {
    let bytes = std::fs::read(file).map_err(|error| format!("open {file}: {}", go::io_error(&error)))?;
    Ok(match text::decode(&bytes) {
        Ok(text) => text.into_owned().into_bytes(),
        // The text between PEM blocks may contain names in other encodings.
        Err(_) => bytes,
    })
}
