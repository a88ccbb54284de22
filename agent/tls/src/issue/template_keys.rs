//! Key and certificate operations for template functions: generates keys, reads keys, and issues certificates for a key
//! that the template passes in. Error messages never contain a key.

use rcgen::{BasicConstraints, IsCa, KeyPair, KeyUsagePurpose};
use ring::rand::{SecureRandom, SystemRandom};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{PrivateKeyDer, alg_id};

use super::der::{self, Tag};
use super::{CertificateKeyPair, CertificateNames, IssuanceError, ParseError, Validity, leaf_params};
use crate::keys::parse_key_pair;

/// Generates an Ed25519 key and returns it as PEM in the PKCS#8 version 1 format. This function encodes the key itself,
/// because ring writes PKCS#8 version 2, which OpenSSL cannot read.
///
/// # Errors
/// The system random number generator failed.
pub fn generate_ed25519_key() -> Result<String, IssuanceError> {
    let mut seed = [0; 32];
    SystemRandom::new().fill(&mut seed).map_err(|_| IssuanceError::Random)?;
    let fields = [
        der::encode(Tag::Integer, &[0]),
        der::encode(Tag::Sequence, alg_id::ED25519.as_ref()),
        der::encode(Tag::OctetString, &der::encode(Tag::OctetString, &seed)),
    ];
    Ok(crate::pem::encode("PRIVATE KEY", &der::encode(Tag::Sequence, &fields.concat())))
}

/// Reads a PEM key in PKCS#8, PKCS#1 or SEC1 form.
///
/// # Errors
/// The text has no key of a supported type.
pub fn read_key(pem: &str) -> Result<CertificateKeyPair, ParseError> {
    let der = PrivateKeyDer::from_pem_slice(pem.as_bytes()).map_err(|_| ParseError::SuppliedKeyPem)?;
    let pair: KeyPair = parse_key_pair(&der).map_err(|_| ParseError::SuppliedKeyType)?;
    Ok(CertificateKeyPair(pair))
}

/// Issues a self-signed certificate, as PEM.
///
/// # Errors
/// A name or a date is invalid.
pub fn issue_self_signed(
    key: &CertificateKeyPair,
    names: &CertificateNames,
    validity: Validity,
    is_ca: bool,
) -> Result<String, IssuanceError> {
    let mut wanted = leaf_params(names, validity)?;
    if is_ca {
        wanted.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        wanted.key_usages.push(KeyUsagePurpose::KeyCertSign);
    }
    Ok(wanted.self_signed(&key.0).map_err(IssuanceError::Rcgen)?.pem())
}
