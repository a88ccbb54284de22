//! Verifies a certificate chain without a clock, for devices that boot with the wrong date.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use rustls::pki_types::{CertificateDer, UnixTime};
use x509_parser::extensions::ParsedExtension;

use super::{VerifyError, verified_leaf_names};
use crate::certificate::Certificate;
use crate::{TrustedRoots, version1};

/// The maximum number of certificates that are read from a chain. This limit bounds the number of signature checks that
/// an unauthenticated chain can cause. A server sends its leaf certificate, its CA, and then one cross-signed
/// certificate for each former CA. The limit includes a margin, because a restore may raise the number of former CAs
/// above `FORMER_CAS_MAX`.
const CHAIN_CERTIFICATES_MAX: usize = agent_core::ca::rotation::FORMER_CAS_MAX + 4;

/// Verifies a chain against one CA like [`super::verify_chain_with_ca`], but ignores the current time. Returns the
/// leaf's names and its validity period in Unix milliseconds.
///
/// # Errors
/// The chain does not lead to the CA.
pub fn verify_ignoring_dates(
    ca: &CertificateDer<'_>,
    chain: &[CertificateDer<'_>],
) -> Result<(Vec<String>, Range<u64>), VerifyError> {
    let chain = &chain[..chain.len().min(CHAIN_CERTIFICATES_MAX)];
    let (leaf, intermediates) = chain.split_first().ok_or(VerifyError::NoCertificate)?;
    let leaf = Certificate::read(leaf).ok_or(VerifyError::Malformed)?;
    let validity = leaf.from_ms..leaf.until_ms;
    let at = |ms| UnixTime::since_unix_epoch(Duration::from_millis(ms));
    let mut roots = TrustedRoots::none();
    roots.add(ca).map_err(VerifyError::InvalidCa)?;
    let names = verified_leaf_names(&roots, chain, at(validity.start)).or_else(|error| {
        // webpki needs a time at which every certificate in the path is valid. If their validity periods overlap, the
        // overlap begins at the start date of one of them. So try each certificate's start date.
        let starts = chain.iter().filter_map(|der| Some(Certificate::read(der)?.from_ms));
        let starts: BTreeSet<_> = starts.filter(|start| validity.contains(start)).collect();
        // The validity periods may not overlap at all. A leaf that was issued before the clock was set is dated 1970,
        // and may have expired before a cross-signed CA in its chain became valid. webpki ignores the dates of roots,
        // so treat those CAs as roots.
        trust_cross_signed_cas(&mut roots, intermediates);
        starts.into_iter().find_map(|start| verified_leaf_names(&roots, chain, at(start)).ok()).ok_or(error)
    })?;
    Ok((names, validity))
}

/// Adds the cross-signed CAs in `intermediates` to `roots`.
///
/// A CA is added if one of the roots signed it. The added CA then counts as a root for the remaining ones.
///
/// Turning a CA into a root could bypass constraints, such as a path length limit. A CA is therefore not added if it
/// has constraints, or if the root that signed it has name constraints.
fn trust_cross_signed_cas(roots: &mut TrustedRoots, intermediates: &[CertificateDer<'_>]) {
    let mut pending: Vec<_> = intermediates.iter().filter(|der| is_unconstrained_ca(der)).collect();
    while let Some(index) = pending.iter().position(|der| version1::verify_issuer(der, roots.authorities()).is_ok()) {
        // Ignore errors: an unusable certificate stays untrusted.
        let _ = roots.add(pending.swap_remove(index));
    }
}

/// Returns whether a certificate is a CA without constraints, so that trusting it as a root drops no restriction.
fn is_unconstrained_ca(der: &[u8]) -> bool {
    x509_parser::parse_x509_certificate(der).is_ok_and(|(_, parsed)| {
        parsed.is_ca()
            && parsed.iter_extensions().all(|extension| match extension.parsed_extension() {
                ParsedExtension::BasicConstraints(constraints) => constraints.path_len_constraint.is_none(),
                ParsedExtension::KeyUsage(usage) => usage.key_cert_sign(),
                ParsedExtension::SubjectKeyIdentifier(_) | ParsedExtension::AuthorityKeyIdentifier(_) => true,
                _ => false,
            })
    })
}

#[cfg(test)]
mod tests {
    use rustls::pki_types::pem::PemObject;

    use super::*;
    use crate::issue::{CertificateNames, SigningCa, Validity, create_ca};

    const NAME: &str = "server.shop.consul";

    /// Returns a validity period of 2 years that starts `from` years after 1970.
    fn two_years_from(from: u64) -> Validity {
        const YEAR_MS: u64 = 365 * 86_400_000;
        Validity { from_ms: from * YEAR_MS, until_ms: (from + 2) * YEAR_MS }
    }

    fn pem_to_der(pem: &str) -> CertificateDer<'static> {
        CertificateDer::from_pem_slice(pem.as_bytes()).unwrap()
    }

    fn create_test_ca(name: &str, domains: &[String]) -> (CertificateDer<'static>, SigningCa) {
        let ca = create_ca(name, domains, two_years_from(0)).unwrap();
        (pem_to_der(&ca.certificate), SigningCa::read(ca.certificate.as_bytes(), ca.key.as_bytes()).unwrap())
    }

    fn issue_leaf_in_year(ca: &SigningCa, year: u64) -> CertificateDer<'static> {
        let names = CertificateNames { dns_names: vec![NAME.to_owned()], ..CertificateNames::default() };
        pem_to_der(&ca.issue(&names, two_years_from(year)).unwrap().certificate)
    }

    #[test]
    fn verify_ignoring_dates_accepts_direct_and_cross_signed_chains_from_any_year() {
        let [(root, first), (_, second), (own, third)] = ["a", "b", "c"].map(|name| create_test_ca(name, &[]));
        let older = pem_to_der(&first.cross_sign(&second, two_years_from(30)).unwrap());
        let newer = pem_to_der(&second.cross_sign(&third, two_years_from(56)).unwrap());
        for year in [0, 55, 56, 200] {
            let chain = [issue_leaf_in_year(&third, year), newer.clone(), older.clone(), own.clone()];
            let expected = Ok((vec![NAME.to_owned()], two_years_from(year).from_ms..two_years_from(year).until_ms));
            assert_eq!(verify_ignoring_dates(&own, &chain), expected);
            assert_eq!(verify_ignoring_dates(&root, &chain), expected);
            assert!(
                verify_ignoring_dates(&create_test_ca("a", &[]).0, &chain).is_err(),
                "the same name with another key"
            );
        }
        assert!(verify_ignoring_dates(&root, &[]).is_err());
    }

    #[test]
    fn a_slow_clock_accepts_a_later_certificate_unless_it_had_expired_at_the_last_known_time() {
        struct Year(u64);
        impl agent_runtime::env::Clock for Year {
            fn wall_ms(&self) -> u64 {
                two_years_from(self.0).from_ms
            }
        }
        let (root, ca) = create_test_ca("a", &[]);
        let chain = [issue_leaf_in_year(&ca, 50)];
        let verify = |root, (clock, last_known)| {
            crate::sites::verify_chain_with_ca(root, &chain, &Year(clock), two_years_from(last_known).from_ms)
        };
        for accepted in [(51, 0), (0, 0), (49, 51), (51, 60)] {
            assert_eq!(verify(&root, accepted), Ok(vec![NAME.to_owned()]), "{accepted:?}");
        }
        for expired in [(53, 0), (0, 53), (49, 53)] {
            assert!(verify(&root, expired).unwrap_err().is_about_dates(), "{expired:?}");
        }
        assert!(verify(&create_test_ca("a", &[]).0, (0, 0)).is_err());
    }

    #[test]
    fn name_constraints_apply_even_when_dates_are_ignored() {
        for (domain, is_valid) in [("consul", true), ("example", false)] {
            let (root, first) = create_test_ca("a", &[domain.to_owned()]);
            let (_, second) = create_test_ca("b", &[]);
            let chain =
                [issue_leaf_in_year(&second, 55), pem_to_der(&first.cross_sign(&second, two_years_from(56)).unwrap())];
            assert_eq!(verify_ignoring_dates(&root, &chain).is_ok(), is_valid);
        }
    }

    #[test]
    fn a_leaf_cannot_act_as_a_ca() {
        let (root, ca) = create_test_ca("a", &[]);
        let host = ca
            .issue(
                &CertificateNames { common_name: "host".to_owned(), ..CertificateNames::default() },
                two_years_from(0),
            )
            .unwrap();
        let signer = SigningCa::read(host.certificate.as_bytes(), host.key.as_bytes()).unwrap();
        assert!(
            verify_ignoring_dates(&root, &[issue_leaf_in_year(&signer, 0), pem_to_der(&host.certificate)]).is_err()
        );
    }
}
