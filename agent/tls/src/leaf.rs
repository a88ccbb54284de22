//! Finds the private key and the CAs that belong to a stored leaf certificate. Nothing here verifies a signature.

use std::net::IpAddr;

use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::GeneralName;
use x509_parser::public_key::PublicKey;

use crate::certificate::{Certificate, parse};
use crate::issue::template_keys::read_key;

/// An end-entity (non-CA) certificate.
pub struct LeafCertificate(CertificateDer<'static>);

impl LeafCertificate {
    /// Reads a PEM certificate. Returns `None` if the certificate is malformed or is a CA certificate.
    pub fn from_pem(pem: &str) -> Option<LeafCertificate> {
        let der = CertificateDer::from_pem_slice(pem.as_bytes()).ok()?;
        (!Certificate::read(&der)?.is_ca).then_some(LeafCertificate(der))
    }

    /// Whether `pem` is the certificate's private key.
    pub fn matches_key(&self, pem: &str) -> bool {
        let Some(leaf) = parse(&self.0) else { return false };
        if let Ok(key) = read_key(pem) {
            return key.public_key_der() == leaf.public_key().raw;
        }
        // ring cannot load P-521 keys or large RSA keys. The encoding of such a private key contains the public key, so
        // search the encoding for the certificate's public key.
        let Ok(key) = PrivateKeyDer::from_pem_slice(pem.as_bytes()) else { return false };
        let contains = |part: &[u8]| !part.is_empty() && key.secret_der().windows(part.len()).any(|at| at == part);
        match leaf.public_key().parsed() {
            Ok(PublicKey::RSA(public)) => contains(public.modulus),
            Ok(PublicKey::EC(point)) => contains(point.data()),
            _ => false,
        }
    }

    /// Whether `name` is the certificate's common name or one of its subject alternative names (a host name, an email
    /// address or an IP address).
    pub fn has_name(&self, name: &str) -> bool {
        parse(&self.0).is_some_and(|leaf| {
            let mut common = leaf.subject().iter_common_name().filter_map(|common| common.as_str().ok());
            common.any(|common| common.eq_ignore_ascii_case(name)) || has_alternative_name(&leaf, name)
        })
    }

    /// Selects the certificate's CAs from PEM `candidates`: the issuer first, then the issuer's issuer, and so on.
    pub fn select_issuer_chain(&self, candidates: &[String]) -> Vec<String> {
        let read = |pem: &str| Certificate::read(&CertificateDer::from_pem_slice(pem.as_bytes()).ok()?);
        let cas: Vec<_> = candidates.iter().filter_map(|pem| Some((pem, read(pem)?))).collect();
        let mut chain = Vec::new();
        let mut issuers = Vec::from_iter(Certificate::read(&self.0).map(|leaf| leaf.issuer));
        while let Some((pem, ca)) = cas
            .iter()
            .find(|(pem, ca)| (ca.is_ca || ca.version < 3) && issuers.contains(&ca.subject) && !chain.contains(*pem))
        {
            chain.push(String::clone(pem));
            issuers.push(ca.issuer.clone());
        }
        chain
    }
}

fn has_alternative_name(leaf: &X509Certificate<'_>, name: &str) -> bool {
    let Ok(Some(extension)) = leaf.subject_alternative_name() else { return false };
    extension.value.general_names.iter().any(|found| match (found, name.parse()) {
        (GeneralName::DNSName(found) | GeneralName::RFC822Name(found), _) => found.eq_ignore_ascii_case(name),
        (GeneralName::IPAddress(found), Ok(IpAddr::V4(address))) => *found == address.octets(),
        (GeneralName::IPAddress(found), Ok(IpAddr::V6(address))) => *found == address.octets(),
        _ => false,
    })
}
