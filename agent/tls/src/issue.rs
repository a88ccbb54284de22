//! Creates CAs and signs certificates. Callers are responsible for authorization.

pub(crate) mod der;
mod error;
pub mod mesh;
pub mod template_keys;

use std::net::IpAddr;
use std::sync::Arc;

use agent_core::state::tables::UnixMs;
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, GeneralSubtree, IsCa,
    Issuer, KeyIdMethod, KeyPair, KeyUsagePurpose, NameConstraints, PublicKeyData, SanType, SigningKey,
};
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::ServerCertVerifier;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::{CertificateError, Error, RootCertStore};
use time::OffsetDateTime;

use self::der::Tag;
pub use self::error::{IssuanceError, ParseError};
use super::certificate::Certificate;
use super::keys::{PublicKey, parse_key_pair};
use super::signature_length::Repeatable;

/// A certificate with its key, both as PEM.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CertificateWithKey {
    /// The certificate.
    pub certificate: String,
    /// The private key.
    pub key: String,
}

/// The validity period of a certificate, in Unix milliseconds.
#[derive(Clone, Copy, Debug)]
pub struct Validity {
    /// The start of the period.
    pub from_ms: UnixMs,
    /// The end of the period.
    pub until_ms: UnixMs,
}

/// The names in an agent's or operator's certificate.
#[derive(Clone, Debug, Default)]
pub struct CertificateNames {
    /// The subject common name, such as `server.dc1.consul`.
    pub common_name: String,
    /// The DNS subject alternative names. The common name is not added automatically.
    pub dns_names: Vec<String>,
    /// The IP subject alternative names.
    pub addresses: Vec<IpAddr>,
    /// The URI subject alternative names.
    pub uris: Vec<String>,
}

/// A key pair for which a certificate is requested.
pub struct CertificateKeyPair(KeyPair);

/// Generates a key on P-256, the only curve that agents accept in a signed request. rcgen's default is P-384.
fn generate_key() -> Result<KeyPair, IssuanceError> {
    KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).map_err(IssuanceError::Rcgen)
}

impl CertificateKeyPair {
    /// Generates a key pair.
    ///
    /// # Errors
    /// The system random number generator failed.
    pub fn generate() -> Result<CertificateKeyPair, IssuanceError> {
        generate_key().map(CertificateKeyPair)
    }

    /// Parses a PEM private key.
    ///
    /// # Errors
    /// The text is not a valid key.
    pub fn from_pem(text: &str) -> Result<CertificateKeyPair, IssuanceError> {
        KeyPair::from_pem(text).map(CertificateKeyPair).map_err(IssuanceError::Rcgen)
    }

    /// Returns the private key as PEM. The result is secret.
    pub fn pem(&self) -> String {
        self.0.serialize_pem()
    }

    /// Returns the public key as DER.
    pub fn public_key_der(&self) -> Vec<u8> {
        self.0.subject_public_key_info()
    }

    /// Signs a message.
    ///
    /// # Errors
    /// The system random number generator failed.
    pub fn sign(&self, message: &[u8]) -> Result<Vec<u8>, IssuanceError> {
        Repeatable(&self.0).sign(message).map_err(IssuanceError::Rcgen)
    }
}

/// Creates a CA that is name-constrained to `domains`, or unconstrained if the list is empty.
///
/// # Errors
/// A domain is invalid.
pub fn create_ca(name: &str, domains: &[String], validity: Validity) -> Result<CertificateWithKey, IssuanceError> {
    create_ca_with_uri(name, None, domains, validity)
}

/// Creates a CA like [`create_ca`], with a URI as the subject alternative name.
///
/// # Errors
/// A domain or the URI is invalid.
pub fn create_ca_with_uri(
    name: &str,
    uri: Option<&str>,
    domains: &[String],
    validity: Validity,
) -> Result<CertificateWithKey, IssuanceError> {
    let mut wanted = base_certificate_params(name, validity)?;
    if let Some(uri) = uri {
        wanted.subject_alt_names.push(uri_name(uri)?);
    }
    wanted.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    wanted.key_usages = vec![KeyUsagePurpose::DigitalSignature, KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    if !domains.is_empty() {
        let permitted_subtrees = domains.iter().cloned().map(GeneralSubtree::DnsName).collect();
        wanted.name_constraints = Some(NameConstraints { permitted_subtrees, excluded_subtrees: Vec::new() });
    }
    let key = generate_key()?;
    let certificate = wanted.self_signed(&Repeatable(&key)).map_err(IssuanceError::Rcgen)?;
    Ok(CertificateWithKey { certificate: certificate.pem(), key: key.serialize_pem() })
}

/// A CA certificate and key that can sign certificates.
pub struct SigningCa {
    certificate: CertificateDer<'static>,
    /// The CA's subject name, as DER.
    subject: Vec<u8>,
    issuer: Issuer<'static, KeyPair>,
}

impl SigningCa {
    /// Parses a CA certificate and its key from PEM.
    ///
    /// # Errors
    /// The certificate or the key is invalid.
    pub fn read(certificate: &[u8], key: &[u8]) -> Result<SigningCa, ParseError> {
        let certificate = CertificateDer::from_pem_slice(certificate).map_err(ParseError::CaCertificatePem)?;
        let key = parse_key_pair(&PrivateKeyDer::from_pem_slice(key).map_err(ParseError::CaKeyPem)?)?;
        let fields = Certificate::read(&certificate).ok_or(ParseError::CaCertificate)?;
        let mut issuer = CertificateParams::default();
        if let Some(id) = fields.key_id {
            issuer.key_identifier_method = KeyIdMethod::PreSpecified(id);
        }
        Ok(SigningCa { certificate, subject: fields.subject, issuer: Issuer::new(issuer, key) })
    }

    /// Issues a certificate for `names` with a new key. It is valid for both server and client authentication.
    ///
    /// # Errors
    /// A name is invalid or not permitted for this CA, or the CA's key does not match its certificate.
    pub fn issue(&self, names: &CertificateNames, validity: Validity) -> Result<CertificateWithKey, IssuanceError> {
        let key = generate_key()?;
        Ok(CertificateWithKey {
            certificate: self.sign_leaf_certificate(&key, names, validity)?,
            key: key.serialize_pem(),
        })
    }

    /// Issues a certificate for an existing `public_key`, given as DER.
    ///
    /// # Errors
    /// Fails for the same reasons as [`SigningCa::issue`], and also if the key type is unsupported.
    pub fn sign(
        &self,
        public_key: &[u8],
        names: &CertificateNames,
        validity: Validity,
    ) -> Result<String, IssuanceError> {
        let key = PublicKey::read(public_key).ok_or(IssuanceError::UnsupportedPublicKey)?;
        self.sign_leaf_certificate(&key, names, validity)
    }

    /// Cross-signs another CA, so that an agent that trusts only this CA accepts the other CA's certificates.
    ///
    /// # Errors
    /// The certificate cannot be signed.
    pub fn cross_sign(&self, other: &SigningCa, validity: Validity) -> Result<String, IssuanceError> {
        let mut wanted = base_certificate_params("", validity)?;
        wanted.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        wanted.key_usages = vec![KeyUsagePurpose::KeyCertSign];
        wanted.use_authority_key_identifier_extension = true;
        Ok(certificate_to_pem(&self.sign_with_subject(&wanted, other.issuer.key(), Some(&other.subject))?))
    }

    fn sign_leaf_certificate(
        &self,
        key: &impl PublicKeyData,
        names: &CertificateNames,
        validity: Validity,
    ) -> Result<String, IssuanceError> {
        let mut wanted = leaf_params(names, validity)?;
        wanted.use_authority_key_identifier_extension = true;
        let certificate = self.sign_with_subject(&wanted, key, None)?;
        self.verify_issued_certificate(&certificate, names, validity)?;
        Ok(certificate_to_pem(&certificate))
    }

    /// Signs a certificate. `subject` is a DER-encoded name that replaces the subject name in `wanted`.
    fn sign_with_subject(
        &self,
        wanted: &CertificateParams,
        key: &impl PublicKeyData,
        subject: Option<&[u8]>,
    ) -> Result<CertificateDer<'static>, IssuanceError> {
        let draft = wanted.signed_by(key, &self.issuer).map_err(IssuanceError::Rcgen)?;
        let signed = sign_again_with_issuer_name(draft.der(), &self.subject, subject, self.issuer.key());
        signed.map(CertificateDer::from).ok_or(IssuanceError::Signing)
    }

    /// Verifies a newly issued certificate as a peer that trusts this CA would.
    fn verify_issued_certificate(
        &self,
        certificate: &CertificateDer<'_>,
        names: &CertificateNames,
        validity: Validity,
    ) -> Result<(), IssuanceError> {
        let mut roots = RootCertStore::empty();
        roots.add(self.certificate.clone()).map_err(IssuanceError::InvalidCa)?;
        let provider = Arc::new(crate::ring_provider());
        let verifier = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider).build()?;
        let now = UnixTime::since_unix_epoch(std::time::Duration::from_millis(validity.from_ms));
        for name in &names.dns_names {
            let host = name.strip_prefix("*.").map_or_else(|| name.clone(), |parent| format!("any.{parent}"));
            let server =
                ServerName::try_from(host).map_err(|_| IssuanceError::InvalidDnsName { name: name.clone() })?;
            match verifier.verify_server_cert(certificate, &[], &server, &[], now) {
                Ok(_) => {}
                Err(Error::InvalidCertificate(CertificateError::BadSignature)) => {
                    return Err(IssuanceError::CaKeyMismatch);
                }
                Err(cause) => return Err(IssuanceError::NotPermitted { name: name.clone(), cause }),
            }
        }
        Ok(())
    }
}

/// Builds the parameters of a leaf certificate for server and client authentication.
fn leaf_params(names: &CertificateNames, validity: Validity) -> Result<CertificateParams, IssuanceError> {
    let mut wanted = base_certificate_params(&names.common_name, validity)?;
    for name in &names.dns_names {
        let name = name.as_str().try_into().map_err(|_| IssuanceError::InvalidDnsName { name: name.clone() })?;
        wanted.subject_alt_names.push(SanType::DnsName(name));
    }
    wanted.subject_alt_names.extend(names.addresses.iter().copied().map(SanType::IpAddress));
    for uri in &names.uris {
        wanted.subject_alt_names.push(uri_name(uri)?);
    }
    wanted.key_usages = vec![KeyUsagePurpose::DigitalSignature, KeyUsagePurpose::KeyEncipherment];
    wanted.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    Ok(wanted)
}

/// Converts a URI to a subject alternative name.
fn uri_name(uri: &str) -> Result<SanType, IssuanceError> {
    uri.try_into().map(SanType::URI).map_err(|_| IssuanceError::InvalidUri { uri: uri.to_owned() })
}

fn base_certificate_params(common_name: &str, validity: Validity) -> Result<CertificateParams, IssuanceError> {
    let mut wanted = CertificateParams::default();
    // rcgen would derive the serial number from the key, which a renewal keeps. The first byte keeps it positive.
    let mut serial = [0x40; 20];
    crate::ring_provider().secure_random.fill(&mut serial[1..]).map_err(|_| IssuanceError::Signing)?;
    wanted.serial_number = Some(rcgen::SerialNumber::from_slice(&serial));
    wanted.distinguished_name = DistinguishedName::new();
    wanted.distinguished_name.push(DnType::CommonName, common_name);
    (wanted.not_before, wanted.not_after) =
        (to_offset_date_time(validity.from_ms)?, to_offset_date_time(validity.until_ms)?);
    Ok(wanted)
}

fn to_offset_date_time(at_ms: UnixMs) -> Result<OffsetDateTime, IssuanceError> {
    let seconds = i64::try_from(at_ms / 1000).map_err(|_| IssuanceError::DateOutOfRange)?;
    OffsetDateTime::from_unix_timestamp(seconds).map_err(|_| IssuanceError::DateOutOfRange)
}

/// Replaces a certificate's issuer name and, optionally, its subject name, and then signs the certificate again. This
/// step is needed because the issuer name must match the CA's subject byte for byte, and rcgen cannot encode repeated
/// or multi-valued name parts.
fn sign_again_with_issuer_name(draft: &[u8], issuer: &[u8], subject: Option<&[u8]>, key: &KeyPair) -> Option<Vec<u8>> {
    let mut fields = der::elements(der::elements(draft)?.first()?)?;
    let [_version, _serial, algorithm, draft_issuer, _validity, draft_subject, ..] = &mut fields[..] else {
        return None;
    };
    let algorithm = *algorithm;
    *draft_issuer = issuer;
    *draft_subject = subject.unwrap_or(*draft_subject);
    let signed = der::encode(Tag::Sequence, &fields.concat());
    let signature = der::encode(Tag::BitString, &[&[0], &Repeatable(key).sign(&signed).ok()?[..]].concat());
    Some(der::encode(Tag::Sequence, &[&signed, algorithm, &signature].concat()))
}

/// Encodes a certificate as PEM.
fn certificate_to_pem(certificate: &[u8]) -> String {
    crate::pem::encode("CERTIFICATE", certificate)
}
