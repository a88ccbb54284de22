//! Service mesh certificates: root CAs, cross-signing, and private keys in Consul's encoding.

use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair, KeyUsagePurpose, SerialNumber};
use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use x509_parser::public_key::PublicKey;

use super::{
    CertificateKeyPair, CertificateNames, CertificateWithKey, IssuanceError, ParseError, SigningCa, Validity,
    base_certificate_params, parse_key_pair, uri_name,
};
use crate::certificate::Certificate;
use crate::issue::der::{self, Tag};
use crate::signature_length::Repeatable;

/// The identifiers of a certificate, as the API reports them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CertificateIds {
    /// The SHA-1 fingerprint.
    pub id: String,
    /// The serial number.
    pub serial: String,
    /// The subject key identifier.
    pub key_id: String,
}

/// Creates a root CA for a trust domain, with the given key or a new one.
///
/// # Errors
/// The key is invalid or unsupported.
pub fn create_mesh_root(
    name: &str,
    trust_domain: &str,
    serial: u64,
    key: Option<&str>,
    validity: Validity,
) -> Result<CertificateWithKey, IssuanceError> {
    let key = match key {
        Some(pem) => read_key(pem)?,
        None => super::generate_key()?,
    };
    let mut wanted = add_mesh_ca_params(base_certificate_params(name, validity)?, trust_domain)?;
    wanted.serial_number = Some(SerialNumber::from(serial));
    let certificate = wanted.self_signed(&Repeatable(&key)).map_err(IssuanceError::Rcgen)?;
    Ok(CertificateWithKey { certificate: certificate.pem(), key: key.serialize_pem() })
}

/// Cross-signs the new root `next` with the old root `before`. Peers that trust only the old root can then accept
/// certificates issued by the new root.
///
/// # Errors
/// A root's certificate or key can't be parsed.
pub fn cross_sign_root(
    before: &CertificateWithKey,
    next: &CertificateWithKey,
    trust_domain: &str,
    validity: Validity,
) -> Result<String, IssuanceError> {
    let next_certificate = parse_first_certificate(&next.certificate)?;
    let known = Certificate::read(&next_certificate).ok_or(ParseError::MeshRoot)?;
    let mut wanted = add_mesh_ca_params(base_certificate_params("", validity)?, trust_domain)?;
    if let Some(id) = known.key_id {
        wanted.key_identifier_method = rcgen::KeyIdMethod::PreSpecified(id);
    }
    wanted.use_authority_key_identifier_extension = true;
    let signer = SigningCa::read(before.certificate.as_bytes(), before.key.as_bytes())?;
    let made = signer.sign_with_subject(&wanted, &read_key(&next.key)?, Some(&known.subject))?;
    Ok(super::certificate_to_pem(&made))
}

/// Checks that a user-supplied root and key can sign certificates.
///
/// # Errors
/// Issuing a test certificate failed.
pub fn check_root(root: &CertificateWithKey, validity: Validity) -> Result<(), IssuanceError> {
    let signer = SigningCa::read(root.certificate.as_bytes(), root.key.as_bytes())?;
    let name = "web.consul".to_owned();
    signer
        .issue(
            &CertificateNames { common_name: name.clone(), dns_names: vec![name], ..CertificateNames::default() },
            validity,
        )
        .map(drop)
}

fn add_mesh_ca_params(mut wanted: CertificateParams, trust_domain: &str) -> Result<CertificateParams, IssuanceError> {
    wanted.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    wanted.key_usages = vec![KeyUsagePurpose::DigitalSignature, KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    wanted.subject_alt_names = vec![uri_name(&format!("spiffe://{trust_domain}"))?];
    Ok(wanted)
}

fn read_key(pem: &str) -> Result<KeyPair, ParseError> {
    parse_key_pair(&PrivateKeyDer::from_pem_slice(pem.as_bytes()).map_err(ParseError::MeshKeyPem)?)
}

fn parse_first_certificate(pem: &str) -> Result<CertificateDer<'static>, ParseError> {
    CertificateDer::from_pem_slice(pem.as_bytes()).map_err(ParseError::MeshCertificatePem)
}

fn colon_separated_hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect::<Vec<_>>().join(":")
}

/// Returns the identifiers of the first certificate in a PEM string.
///
/// # Errors
/// The string contains no certificate.
pub fn certificate_ids(pem: &str) -> Result<CertificateIds, ParseError> {
    let certificate = parse_first_certificate(pem)?;
    let serial = || {
        let (_, parsed) = x509_parser::parse_x509_certificate(&certificate).ok()?;
        let number = parsed.raw_serial();
        Some(colon_separated_hex(number.strip_prefix(&[0]).unwrap_or(number)))
    };
    let key_id = Certificate::read(&certificate).and_then(|known| known.key_id).map(|id| colon_separated_hex(&id));
    Ok(CertificateIds {
        id: colon_separated_hex(digest(&SHA1_FOR_LEGACY_USE_ONLY, &certificate).as_ref()),
        serial: serial().unwrap_or_default(),
        key_id: key_id.unwrap_or_default(),
    })
}

/// The type and the number of bits of the first certificate's key, as the API reports them.
pub fn key_type_and_bits(pem: &str) -> Option<(&'static str, usize)> {
    let der = parse_first_certificate(pem).ok()?;
    let (_, parsed) = x509_parser::parse_x509_certificate(&der).ok()?;
    match parsed.public_key().parsed().ok()? {
        PublicKey::RSA(key) => Some(("rsa", key.key_size())),
        PublicKey::EC(key) => Some(("ec", key.key_size())),
        _ => None,
    }
}

/// The common name of the first certificate in a PEM string.
pub fn common_name(pem: &str) -> Option<String> {
    let der = parse_first_certificate(pem).ok()?;
    let (_, parsed) = x509_parser::parse_x509_certificate(&der).ok()?;
    parsed.subject().iter_common_name().next()?.as_str().ok().map(str::to_owned)
}

impl CertificateKeyPair {
    /// Returns the private key as RFC 5915 PEM, which Consul uses and some programs expect.
    pub fn private_key_ec_pem(&self) -> String {
        /// The DER-encoded key parameters for the P-256 curve.
        const P256_CURVE_PARAMETERS: &[u8] = &[0xa0, 0x0a, 0x06, 0x08, 0x2a, 0x86, 0x48, 0xce, 0x3d, 0x03, 0x01, 0x07];
        let wrapped = self.0.serialize_der();
        let inner = || {
            let [_version, _algorithm, key, ..] = der::elements(&wrapped)?[..] else { return None };
            let [_version, secret, ..] = der::elements(der::contents(key, Tag::OctetString)?)?[..] else { return None };
            Some(secret.to_vec())
        };
        let Some(secret) = inner() else { return self.pem() };
        let point = [&[0][..], self.0.public_key_raw()].concat();
        let content = [
            der::encode(Tag::Integer, &[1]),
            secret,
            P256_CURVE_PARAMETERS.to_vec(),
            der::wrap_in_explicit_tag(1, &der::encode(Tag::BitString, &point)),
        ];
        crate::pem::encode("EC PRIVATE KEY", &der::encode(Tag::Sequence, &content.concat()))
    }
}

#[cfg(test)]
mod tests {
    use rcgen::PublicKeyData;

    use super::*;
    use crate::verify_and_get_signer_names;

    const TEN_DAY_VALIDITY: Validity = Validity { from_ms: 0, until_ms: 10 * 86_400_000 };

    #[test]
    fn a_cross_signed_root_can_verify_leaf_certificates_from_the_new_root() {
        let [old, new] = [1, 2].map(|serial| {
            create_mesh_root(&format!("mesh {serial}"), "a.consul", serial, None, TEN_DAY_VALIDITY).unwrap()
        });
        let vouched = cross_sign_root(&old, &new, "a.consul", TEN_DAY_VALIDITY).unwrap();
        let signer = SigningCa::read(new.certificate.as_bytes(), new.key.as_bytes()).unwrap();
        let names = CertificateNames {
            common_name: "web".to_owned(),
            uris: vec!["spiffe://a.consul/svc/web".to_owned()],
            ..CertificateNames::default()
        };
        let leaf = signer.issue(&names, TEN_DAY_VALIDITY).unwrap();
        let key = CertificateKeyPair::from_pem(&leaf.key).unwrap();
        let of =
            |root: &str| verify_and_get_signer_names(root, &leaf.certificate, b"hello", &key.sign(b"hello").unwrap());
        assert_eq!(of(&new.certificate).unwrap(), names.uris);
        assert!(of(&old.certificate).is_err(), "the chain is missing");
        // The cross-signed certificate of the new root acts as an intermediate CA under the old root. The leaf also
        // verifies against that certificate, because the certificate has the new root's name and key.
        assert_eq!(
            verify_and_get_signer_names(&vouched, &leaf.certificate, b"hello", &key.sign(b"hello").unwrap()).unwrap(),
            names.uris
        );
        assert_eq!(certificate_ids(&vouched).unwrap().key_id, certificate_ids(&new.certificate).unwrap().key_id);
        assert_eq!(certificate_ids(&new.certificate).unwrap().serial, "02");
    }

    #[test]
    fn a_key_round_trips_through_consuls_encoding() {
        let key = CertificateKeyPair::generate().unwrap();
        let text = key.private_key_ec_pem();
        assert!(text.starts_with("-----BEGIN EC PRIVATE KEY-----\n"), "{text}");
        assert_eq!(read_key(&text).unwrap().subject_public_key_info(), key.public_key_der());
        let again = create_mesh_root("mesh", "a.consul", 7, Some(&text), TEN_DAY_VALIDITY).unwrap();
        assert!(check_root(&again, TEN_DAY_VALIDITY).is_ok());
        let other = create_mesh_root("mesh", "a.consul", 7, None, TEN_DAY_VALIDITY).unwrap();
        assert!(check_root(&CertificateWithKey { key: other.key, ..again }, TEN_DAY_VALIDITY).is_err());
    }
}
