//! Verifies X.509 version 1 certificates. `openssl x509 -req` issues them when no extensions are given, and webpki
//! refuses to parse them.
//!
//! Such a certificate has no alternative names, so it never passes a hostname check. No path is built for it: its
//! issuer must be a trusted CA itself.

use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::WebPkiSupportedAlgorithms;
use rustls::pki_types::{SignatureVerificationAlgorithm, SubjectPublicKeyInfoDer, UnixTime};
use rustls::{CertificateError, DigitallySignedStruct, Error, RootCertStore};
use webpki::RawPublicKeyEntity;

use super::certificate::Certificate;
use crate::issue::der::{self, Tag};

/// Verifies that a version 1 certificate is within its validity period, and signed by one of the CAs.
pub(super) fn verify(der: &[u8], authorities: &RootCertStore, now: UnixTime) -> Result<(), Error> {
    parse_if_version1(der).ok_or(CertificateError::BadEncoding)?.check_dates(now)?;
    verify_issuer(der, authorities)
}

/// Verifies that one of `authorities` signed the certificate, which may have any X.509 version. CAs that have name
/// constraints are skipped. Nothing else is checked.
pub(super) fn verify_issuer(der: &[u8], authorities: &RootCertStore) -> Result<(), Error> {
    let certificate = Certificate::read(der).ok_or(CertificateError::BadEncoding)?;
    let (signed, algorithm, signature) = split_certificate_and_signature(der).ok_or(CertificateError::BadEncoding)?;
    let algorithms = webpki::ALL_VERIFICATION_ALGS.iter().copied();
    let algorithms: Vec<_> = algorithms.filter(|known| known.signature_alg_id().as_ref() == algorithm).collect();
    let is_signed = authorities.roots.iter().any(|authority| {
        // Skip CAs with name constraints, because the constraints cannot be checked without the certificate's
        // alternative names.
        authority.name_constraints.is_none()
            && der::encode(Tag::Sequence, &authority.subject) == certificate.issuer
            && is_signed_by(
                &der::encode(Tag::Sequence, &authority.subject_public_key_info).into(),
                &algorithms,
                signed,
                signature,
            )
    });
    if is_signed { Ok(()) } else { Err(CertificateError::UnknownIssuer.into()) }
}

/// Returns the public key of an X.509 version 1 certificate, or `None` for any other certificate.
pub(super) fn public_key(der: &[u8]) -> Option<SubjectPublicKeyInfoDer<'static>> {
    parse_if_version1(der).map(|certificate| certificate.public_key.into())
}

/// Verifies a TLS 1.2 handshake signature with a raw public key. rustls supports raw keys only for TLS 1.3.
pub(super) fn verify_tls12_signature(
    message: &[u8],
    key: &SubjectPublicKeyInfoDer<'_>,
    signed: &DigitallySignedStruct,
    supported: &WebPkiSupportedAlgorithms,
) -> Result<HandshakeSignatureValid, Error> {
    let mut of_scheme = supported.mapping.iter().filter(|(scheme, _)| *scheme == signed.scheme);
    match of_scheme.any(|(_, algorithms)| is_signed_by(key, algorithms, message, signed.signature())) {
        true => Ok(HandshakeSignatureValid::assertion()),
        false => Err(CertificateError::BadSignature.into()),
    }
}

fn parse_if_version1(der: &[u8]) -> Option<Certificate> {
    Certificate::read(der).filter(|certificate| certificate.version == 1)
}

/// Splits a certificate into its signed bytes, algorithm identifier and signature. The last two are returned without
/// their DER headers, as webpki expects.
fn split_certificate_and_signature(certificate: &[u8]) -> Option<(&[u8], &[u8], &[u8])> {
    let [signed, algorithm, signature] = der::elements(certificate)?[..] else { return None };
    let signature = der::contents(signature, Tag::BitString)?.strip_prefix(&[0])?;
    Some((signed, der::contents(algorithm, Tag::Sequence)?, signature))
}

fn is_signed_by(
    key: &SubjectPublicKeyInfoDer<'_>,
    algorithms: &[&dyn SignatureVerificationAlgorithm],
    message: &[u8],
    signature: &[u8],
) -> bool {
    RawPublicKeyEntity::try_from(key).is_ok_and(|key| {
        algorithms.iter().any(|algorithm| key.verify_signature(*algorithm, message, signature).is_ok())
    })
}
