//! Finds the certificate that limits how long clients can connect.
//!
//! Servers send certificates that clients do not use: leftovers of an earlier CA, and cross-signed copies of a root
//! that clients already have. A client needs only one path from the server's certificate to a root.

use crate::certificate::{Certificate, Name};

/// The maximum number of certificates to consider in a chain. Real chains have at most a handful.
const CHAIN_LENGTH_MAX: usize = 16;

/// Whether a CA in Mozilla's list of root certificates has this subject name.
pub fn is_public_root(name: Name<'_>) -> bool {
    webpki_roots::TLS_SERVER_ROOTS.iter().any(|root| name.matches(Name(root.subject.as_ref())))
}

/// Picks the certification path that stays valid the longest, and returns the index of the certificate that expires
/// first on that path. A certificate that is not valid yet counts as expired. A path ends at a self-issued certificate,
/// or at a certificate whose issuer is a root or is missing from `chain`.
pub fn limiting_certificate(chain: &[Certificate<'_>], now: i64, is_root: impl Fn(Name<'_>) -> bool) -> Option<usize> {
    let chain = &chain[..chain.len().min(CHAIN_LENGTH_MAX)];
    let issuers_of = |certificate: &Certificate<'_>| -> Vec<usize> {
        let mut issuers: Vec<_> =
            (0..chain.len()).filter(|index| chain[*index].subject.matches(certificate.issuer)).collect();
        if !issuers.is_empty() && (certificate.subject.matches(certificate.issuer) || is_root(certificate.issuer)) {
            issuers.clear();
        }
        issuers
    };
    let issuers: Vec<_> = chain.iter().map(issuers_of).collect();
    let lasts_until = |index: &usize| if chain[*index].start > now { now - 1 } else { chain[*index].end };
    // After n iterations, `limits[i]` is the index of the limiting certificate for paths that start at certificate `i`
    // and have at most n steps.
    let mut limits: Vec<usize> = (0..chain.len()).collect();
    for _ in 1..chain.len() {
        let limit_of = |index: usize| {
            let best_issuer = issuers[index].iter().map(|issuer| limits[*issuer]).max_by_key(lasts_until);
            best_issuer.filter(|limit| lasts_until(limit) < lasts_until(&index)).unwrap_or(index)
        };
        limits = (0..chain.len()).map(limit_of).collect();
    }
    limits.first().copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Encodes a name with only a common name.
    fn name(text: &str) -> Name<'static> {
        let length = text.len() as u8;
        let head = [0x31, length + 9, 0x30, length + 7, 6, 3, 0x55, 4, 3, 0x0c, length];
        Name([&head[..], text.as_bytes()].concat().leak())
    }

    fn certificate(subject: &str, issuer: &str, end: i64) -> Certificate<'static> {
        Certificate { subject: name(subject), issuer: name(issuer), start: -100, end }
    }

    /// Returns the index of the limiting certificate in a chain of a leaf certificate followed by `others`. The leaf is
    /// issued by `ca` and expires at time 50.
    fn limit(others: impl IntoIterator<Item = Certificate<'static>>) -> Option<usize> {
        let chain: Vec<_> = [certificate("leaf", "ca", 50)].into_iter().chain(others).collect();
        limiting_certificate(&chain, 0, |name| name.short() == "trusted")
    }

    #[test]
    fn a_ca_certificate_limits_the_validity_period_if_it_is_on_every_path() {
        assert_eq!(limit([certificate("root", "root", 10), certificate("CA", "root", 90)]), Some(1));
        assert_eq!(limit([certificate("ca", "trusted", -1)]), Some(1));
        assert_eq!(limit([Certificate { start: 5, ..certificate("ca", "trusted", 90) }]), Some(1));
    }

    #[test]
    fn an_expired_certificate_is_ignored_if_the_path_does_not_need_it() {
        assert_eq!(limit([certificate("other", "root", -1)]), Some(0));
        assert_eq!(limit([certificate("ca", "root", -1), certificate("ca", "root", 90)]), Some(0));
        assert_eq!(limit([certificate("ca", "trusted", 90), certificate("trusted", "old", -1)]), Some(0));
    }

    #[test]
    fn the_limiting_certificate_is_taken_from_the_path_that_expires_last() {
        let others = [certificate("ca", "old", 90), certificate("old", "old", -1), certificate("ca", "new", 40)];
        assert_eq!(limit(others), Some(3));
    }

    #[test]
    fn mutually_cross_signed_ca_certificates_do_not_cause_a_loop() {
        assert_eq!(limit([certificate("ca", "other", 90), certificate("other", "ca", 20)]), Some(2));
    }
}
