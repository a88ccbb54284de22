//! Certificate fields that rustls does not expose, read with `x509-parser`. Nothing here verifies a signature.

use std::net::IpAddr;

use agent_core::digest::Digest;
use agent_core::state::tables::UnixMs;
use rustls::CertificateError;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, UnixTime};
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::GeneralName;
use x509_parser::extensions::ParsedExtension;
use x509_parser::public_key::PublicKey;
use x509_parser::time::ASN1Time;

/// The expiry times of a port's certificates.
#[derive(Clone, Copy, Debug, Default)]
pub struct CertificateExpiry {
    /// The expiry of the port's own certificate.
    pub certificate_ms: Option<UnixMs>,
    /// The earliest expiry among the trusted CAs. Of built-in CAs, only the newest counts, because it replaces the others.
    pub ca_ms: Option<UnixMs>,
    /// The earliest expiry among the known issuers of an HTTPS certificate from a file.
    pub issuer_ms: Option<UnixMs>,
}

/// The fields of one certificate.
#[derive(Debug, PartialEq, Eq)]
pub struct Certificate {
    /// The X.509 version: 1 to 3.
    pub version: u32,
    /// The start of the validity period.
    pub from_ms: UnixMs,
    /// The end of the validity period.
    pub until_ms: UnixMs,
    /// The size of the certificate's key in bits, if the key is an RSA key.
    pub rsa_bits: Option<usize>,
    /// Whether the certificate's basic constraints mark it as a CA.
    pub is_ca: bool,
    /// The subject name, as DER.
    pub subject: Vec<u8>,
    /// The issuer name, as DER.
    pub issuer: Vec<u8>,
    /// The `SubjectPublicKeyInfo`, as DER.
    pub public_key: Vec<u8>,
    /// The subject key identifier.
    pub key_id: Option<Vec<u8>>,
}

impl Certificate {
    /// Parses a DER certificate. Returns `None` if it is malformed.
    pub fn read(der: &[u8]) -> Option<Certificate> {
        let parsed = parse(der)?;
        let unix_ms = |time: ASN1Time| u64::try_from(time.timestamp()).unwrap_or(0).saturating_mul(1000);
        let key_id = parsed.iter_extensions().find_map(|extension| match extension.parsed_extension() {
            ParsedExtension::SubjectKeyIdentifier(id) => Some(id.0.to_vec()),
            _ => None,
        });
        Some(Certificate {
            version: parsed.version().0.checked_add(1)?,
            from_ms: unix_ms(parsed.validity().not_before),
            until_ms: unix_ms(parsed.validity().not_after),
            rsa_bits: rsa_bits(&parsed),
            is_ca: parsed.is_ca(),
            subject: parsed.subject().as_raw().to_vec(),
            issuer: parsed.issuer().as_raw().to_vec(),
            public_key: parsed.public_key().raw.to_vec(),
            key_id,
        })
    }

    /// Checks that the certificate is valid at `now`.
    ///
    /// # Errors
    /// The certificate is not yet valid or has expired.
    pub fn check_dates(&self, now: UnixTime) -> Result<(), CertificateError> {
        match now.as_secs().saturating_mul(1000) {
            now_ms if now_ms < self.from_ms => Err(CertificateError::NotValidYet),
            now_ms if now_ms > self.until_ms => Err(CertificateError::Expired),
            _ => Ok(()),
        }
    }
}

/// Returns whether a certificate can act as a CA. X.509 version 1 and 2 certificates can always act as a CA, because
/// they have no basic constraints.
pub fn can_act_as_ca(der: &[u8]) -> bool {
    Certificate::read(der).is_some_and(|certificate| certificate.is_ca || certificate.version < 3)
}

/// Returns whether a certificate names itself as its issuer, as a root CA does.
pub fn is_self_issued(der: &[u8]) -> bool {
    Certificate::read(der).is_some_and(|certificate| certificate.subject == certificate.issuer)
}

/// Returns the digest of a certificate's `SubjectPublicKeyInfo`, or `None` if the certificate is malformed.
pub fn public_key_digest(der: &[u8]) -> Option<Digest> {
    Some(Digest::of(parse(der)?.public_key().raw))
}

/// Returns the validity period of the first certificate in a PEM string, in Unix milliseconds, or `None` if there is no
/// certificate.
pub fn validity_of(pem: &str) -> Option<(UnixMs, UnixMs)> {
    let certificate = Certificate::read(&CertificateDer::from_pem_slice(pem.as_bytes()).ok()?)?;
    Some((certificate.from_ms, certificate.until_ms))
}

/// Returns the DNS names and URIs of a certificate. They are parsed with webpki, so that the result matches the names
/// that webpki verified.
pub(super) fn dns_names_and_uris(certificate: &CertificateDer<'_>) -> Vec<String> {
    let Ok(read) = webpki::EndEntityCert::try_from(certificate) else { return Vec::new() };
    read.valid_dns_names().chain(read.valid_uri_names()).map(str::to_owned).collect()
}

/// Returns the DNS names and IP addresses of a certificate.
pub(super) fn dns_names_and_addresses(certificate: &CertificateDer<'_>) -> Vec<String> {
    let Some(parsed) = parse(certificate) else { return Vec::new() };
    let Ok(Some(extension)) = parsed.subject_alternative_name() else { return Vec::new() };
    let text = |name: &GeneralName<'_>| match *name {
        GeneralName::DNSName(name) => Some(name.to_owned()),
        GeneralName::IPAddress(bytes) => {
            let version_4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
            Some(version_4.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from)).ok()?.to_string())
        }
        _ => None,
    };
    extension.value.general_names.iter().filter_map(text).collect()
}

pub(super) fn parse(der: &[u8]) -> Option<X509Certificate<'_>> {
    let (rest, parsed) = x509_parser::parse_x509_certificate(der).ok()?;
    rest.is_empty().then_some(parsed)
}

fn rsa_bits(certificate: &X509Certificate<'_>) -> Option<usize> {
    let PublicKey::RSA(key) = certificate.public_key().parsed().ok()? else { return None };
    let zeros = key.modulus.iter().take_while(|byte| **byte == 0).count();
    let first = key.modulus.get(zeros)?;
    Some((key.modulus.len() - zeros) * 8 - first.leading_zeros() as usize)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use jiff::civil::DateTime;
    use jiff::tz::TimeZone;
    use rcgen::{CertificateParams, KeyPair, date_time_ymd};

    use super::*;

    /// Returns midnight UTC of a date in 2000 or later.
    fn midnight_utc(year: i16, month: i8, day: i8) -> UnixTime {
        let start = DateTime::new(year, month, day, 0, 0, 0, 0).unwrap().to_zoned_datetime(TimeZone::UTC).unwrap();
        UnixTime::since_unix_epoch(Duration::from_secs(start.timestamp().as_second().try_into().unwrap()))
    }

    #[test]
    fn validity_is_parsed_from_utc_time_and_generalized_time() {
        // X.509 encodes years before 2050 as UTCTime (2-digit year), and later years as GeneralizedTime (4-digit year).
        // Test both encodings.
        for last_year in [2026, 2049, 2050, 9999] {
            let mut wanted = CertificateParams::new(vec!["a.test".to_owned()]).unwrap();
            (wanted.not_before, wanted.not_after) = (date_time_ymd(2025, 3, 1), date_time_ymd(last_year, 12, 31));
            let made = wanted.self_signed(&KeyPair::generate().unwrap()).unwrap();
            let read = Certificate::read(made.der()).unwrap();
            assert_eq!((read.version, read.rsa_bits), (3, None));
            assert_eq!(read.check_dates(midnight_utc(2025, 2, 28)), Err(CertificateError::NotValidYet));
            assert_eq!(read.check_dates(midnight_utc(2025, 3, 1)), Ok(()));
            assert_eq!(read.check_dates(midnight_utc(2026, 12, 31)), Ok(()));
            let after = if last_year == 2026 { Err(CertificateError::Expired) } else { Ok(()) };
            assert_eq!(read.check_dates(midnight_utc(2027, 1, 1)), after, "{last_year}");
        }
    }

    #[test]
    fn truncated_certificates_are_rejected() {
        let made = CertificateParams::new(vec!["a.test".to_owned()]).unwrap();
        let made = made.self_signed(&KeyPair::generate().unwrap()).unwrap();
        for length in 0..made.der().len() {
            assert_eq!(Certificate::read(&made.der()[..length]), None, "{length}");
        }
    }
}
